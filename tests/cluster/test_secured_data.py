"""A node that has a secured cluster's data, but neither a certificate nor --insecure, serves only its Unix socket."""

from __future__ import annotations

import re
import shlex
import shutil
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import ddb
from ddb.errors import Unauthorized, Unreachable
from ddb.protocol.host_port import parse_address
from tests.support import processes
from tests.support.copies import TRANSIENT
from tests.support.harness import PATIENCE_S, Cluster, ask, exchange, wait

pytestmark = pytest.mark.slow

REFUSAL = "serves only its Unix socket"


def run(*words: object) -> str:
    done = processes.run("ddb.tools.cli.main", *words)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


@pytest.fixture(scope="module")
def stopped(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The directory of a secured cluster that has stopped, with a backup."""
    with Cluster(tmp_path_factory.mktemp("secured"), secure=True) as cluster:
        cluster.client().put("password", "hunter2")
        run("--server", cluster.nodes[0].socket, "backup", cluster.directory / "1.db")
        cluster.wait_equal()
    yield cluster.directory


def restore(source: Path, directory: Path) -> None:
    run("restore", source / "1.db", "--data-dir", directory)


def recover(source: Path, directory: Path) -> None:
    shutil.copytree(source / "n1", directory, ignore=TRANSIENT)
    (directory / "certificate.pem").unlink()
    run("recover", "--data-dir", directory, "--yes")


@pytest.mark.parametrize("fill", [restore, recover])
def test_the_port_is_closed_in_every_dialect_and_the_advice_works(stopped: Path, tmp_path: Path, fill) -> None:
    trial = tmp_path / "my trial"
    fill(stopped, trial)
    for _start in range(2):
        with ddb.start_node(trial) as node:
            with ddb.connect(node.address) as db, pytest.raises(Unauthorized, match=REFUSAL) as refusal:
                db.get("password")
            admin = ddb.connect(node.address, credentials=stopped / "registry" / "admin.ddb", unreachable_s=0)
            with admin, pytest.raises(Unreachable, match="use its Unix socket"):
                admin.get("password")
            browser = b"GET /kv/password HTTP/1.1\r\nHost: localhost\r\nUpgrade-Insecure-Requests: 1\r\n\r\n"
            for request in (b"get password\n", browser):
                with socket.create_connection(parse_address(node.address), timeout=30) as sock:
                    sock.sendall(request)
                    assert REFUSAL in sock.recv(4096).decode()
            assert REFUSAL in ask(node.address, op="peer")["message"]
            assert REFUSAL in node.log_path.read_text()
            advice = re.findall(r"`ddb (--server .*?)`", refusal.value.message)[0]
            assert run(*shlex.split(advice), "get", "password") == "hunter2\n"
    with ddb.start_node(trial, insecure=True) as node, ddb.connect(node.address) as db:
        assert db.get("password").value == "hunter2"


def test_a_node_closes_its_port_when_it_receives_such_data_from_another(stopped: Path, tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, 1, insecure=True)
    restore(stopped, cluster.nodes[0].directory)
    with cluster:
        wait(lambda: cluster.registry.ask(op="status")["cluster"], what="the registry adopts the cluster")
        newcomer = cluster.new_node()
        newcomer.flags = []
        cluster.nodes[0].stop_signal()
        newcomer.start()
        address = parse_address(newcomer.address)
        with socket.create_connection(address, 30) as polling, socket.create_connection(address, 30) as waiting:
            assert exchange(polling, {"op": "ping"})["ok"]
            waiting.sendall(b'{"op": "get", "key": "password", "timeout": 30}\n')
            cluster.nodes[0].cont()
            ends_at = time.monotonic() + PATIENCE_S
            with pytest.raises(ConnectionError):
                while time.monotonic() < ends_at:  # never pause, in order to ask right after the data has arrived
                    assert not exchange(polling, {"op": "get", "key": "password", "read": "stale"}).get("found")
            assert b"hunter2" not in waiting.recv(4096)
        assert REFUSAL in ask(newcomer.address, op="ping")["message"]
        assert REFUSAL in " ".join(ask(newcomer.socket, op="status")["warnings"])


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_an_anonymous_watch_sees_nothing_that_is_written_after_ddb_secure(tmp_path: Path, is_encrypted: bool) -> None:
    with Cluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        cluster.registry.is_secured = True
        for server in (cluster.registry, node):
            server.term()
            server.start()
        cluster.wait_ready()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        plain = socket.create_connection(parse_address(node.address), 30)
        with context.wrap_socket(plain) if is_encrypted else plain as watch, ddb.connect(node.socket) as db:
            assert exchange(watch, {"op": "watch", "key": "password"})["ok"]
            db.call({"op": "user_add", "name": "ada", "hash": "0" * 64, "allow": {"": "admin"}})
            db.call({"op": "secure"})
            db.put("password", "hunter2")
            assert b"hunter2" not in b"".join(iter(lambda: watch.recv(4096), b""))


def test_the_backup_of_an_open_cluster_is_served_on_loopback_even_if_it_has_users(tmp_path: Path) -> None:
    with ddb.start_node(tmp_path / "open") as node, ddb.connect(node.address) as db:
        db.put("city", "Oslo")
        db.call({"op": "user_add", "name": "ada", "hash": "0" * 64, "allow": {"": "admin"}})
        run("--server", node.address, "backup", tmp_path / "1.db")
    restore(tmp_path, tmp_path / "trial")
    with ddb.start_node(tmp_path / "trial") as node, ddb.connect(node.address) as db:
        assert db.get("city").value == "Oslo"
