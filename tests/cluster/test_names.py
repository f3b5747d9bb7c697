"""Secured clusters that are set up with names and by scripts, and nodes whose names change."""

from __future__ import annotations

import hashlib
import json
import re
import socket
import ssl
from dataclasses import replace
from pathlib import Path

import pytest

from ddb import connect
from ddb.config import node_settings
from ddb.errors import StartupError
from ddb.protocol.host_port import parse_address
from ddb.security.credentials import Credentials
from ddb.security.joining import own_certificate
from tests.support import processes
from tests.support.harness import Cluster, RegistryServer, hold_port, wait
from tests.support.loopback import needs_loopback_range
from tests.support.names.sitecustomize import resolver

VALUE = {"ü": ['"\\\0', 10**30, "😀"]}
NAMES = {
    "registry.example": ["::1", "127.0.0.20"],
    "n1.example": ["127.0.0.21", "127.0.0.31"],
    "n2.example": ["::1"],
    "n3.example": ["127.0.0.23", "::1"],
    "db.example": ["127.0.0.1"],
}


@pytest.fixture(autouse=True)
def names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", resolver(NAMES))


def invite(registry: RegistryServer, *flags: object) -> str:
    done = processes.run("ddb.tools.cli.main", "invite", "--data-dir", registry.directory, *flags)
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


@pytest.mark.release
@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="there is no IPv6 here")
@needs_loopback_range
def test_three_nodes_with_multi_address_hostnames_join_using_one_join_file(tmp_path: Path) -> None:
    cluster, file = Cluster(tmp_path, 3, secure=True), tmp_path / "join.txt"
    registry = cluster.registry
    assert registry
    path = f"{processes.REPOSITORY / 'tests/support/names'}:{processes.REPOSITORY}"
    for server in cluster.servers:
        server.address = f"{server.name}.example:{hold_port(server, '::')}"
        server.environment = processes.environment(PYTHONPATH=path, DDB_TEST_NAMES=json.dumps(NAMES))
    try:
        registry.start()
        file.write_text(invite(registry, "--uses", 3), encoding="utf-16")
        assert f"-ra registry.example:{registry.port} " in file.read_text(encoding="utf-16")
        for node in cluster.nodes:
            node.registry, node.is_secured = None, True  # so that it gets no code of its own
            node.flags += ["-ra", registry.address, "--join-file", str(file)]
        cluster.start_nodes()
        cluster.wait_ready(60)
        admin = Credentials.load(registry.directory / "admin.ddb")
        assert admin.servers == (f"registry=registry.example:{registry.port}",)
        replace(admin, servers=[f"registry=127.0.0.20:{registry.port}"]).save(tmp_path / "old.ddb")  # as 5.0.0 wrote it
        for credentials in (registry.directory / "admin.ddb", tmp_path / "old.ddb"):
            with connect(credentials=credentials, timeout_s=30) as db:
                assert db.put("k", VALUE).applied
        for node in cluster.nodes:
            for host in NAMES[node.host]:
                address = f"[{host}]:{node.port}" if ":" in host else f"{host}:{node.port}"
                with connect(address, credentials=tmp_path / "old.ddb", discover=False, timeout_s=30) as db:
                    assert db.status()["node"] == node.name
        (tmp_path / "n4").mkdir()
        with pytest.raises(StartupError, match="was used by another node"):
            own_certificate(tmp_path / "n4", parse_address(registry.address), file, "n4", ["n4.example"])
    except BaseException:
        cluster.print_logs()
        raise
    finally:
        cluster.close()


def test_the_join_file_can_be_set_by_an_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DDB_JOIN", "OLD")
    monkeypatch.setenv("DDB_JOIN_FILE", "join.txt")
    assert node_settings([]).join == Path("join.txt")
    assert node_settings(["--join", "CODE"]).join == "CODE"


@pytest.mark.slow
@needs_loopback_range
def test_a_new_name_needs_a_code_but_a_new_ip_address_does_not(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        (node,), registry, file = cluster.nodes, cluster.registry, tmp_path / "join.txt"
        assert registry
        id = node.status()["id"]
        assert cluster.client(timeout_s=30).put("k", VALUE).applied

        def serves_at(host: str) -> bool:
            credentials = registry.directory / "admin.ddb"
            with connect(f"{host}:{node.port}", credentials=credentials, discover=False, timeout_s=30) as db:
                return bool(db.get("k").value == VALUE and db.status()["id"] == id)

        def lacks(name: str) -> bool:
            return any(f"does not cover {name}, " in one and "--join" in one for one in node.status()["warnings"])

        node.flags += ["--allow-host", "db.example", "--join-file", str(file)]
        node.restart()  # there is no such file yet
        assert lacks("db.example")
        file.write_text(invite(registry))
        node.restart()
        assert serves_at("db.example") and not lacks("db.example")

        node.flags += ["--allow-host", "other.example"]
        node.restart()  # the code stays in its settings
        assert "This join code has already been used" in node.log and lacks("other.example")

        node.kill()
        node.address = "127.0.0.24:0"
        node.start()
        wait(lambda: "The certificate now covers 127.0.0.24" in node.log)
        assert serves_at("127.0.0.24") and lacks("other.example")

        node.kill()
        node.flags += ["--advertise", f"other.example:{node.port}"]
        node.spawn()
        assert node.wait_ended(30) == 1
        assert re.search("not valid for other.example, .* --join and a new code", node.log)
        del node.flags[-2:]
        file.write_text(invite(registry, "--json"))
        node.start()
        assert serves_at("127.0.0.24") and not lacks("other.example")
        served = ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(parse_address(node.address), timeout=30))
        assert f"SHA-256 fingerprint: {hashlib.sha256(served).hexdigest()}" in node.log, (
            "people compare it in a browser"
        )
        wait(lambda: [m["address"] for m in node.status()["members"]] == [node.address], 30, "the cluster knows")


@pytest.mark.slow
def test_a_join_code_cannot_take_over_a_node_id_after_the_registry_loses_its_join_records(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        (node,), registry = cluster.nodes, cluster.registry
        assert registry
        id = node.status()["id"]
        registry.kill()
        (registry.directory / "codes.json").unlink()
        registry.start()
        wait(lambda: registry.ask(op="nodes")["nodes"], 30, "the node registers again")
        code = registry.ask(op="invite")["code"]
        (tmp_path / "other").mkdir()
        with pytest.raises(StartupError, match="already joined with a different key"):
            own_certificate(tmp_path / "other", parse_address(registry.address), code, id, ["db.example"])
        node.flags += ["--allow-host", "db.example", "--join", code]
        node.restart()
        assert "Issued a certificate" in registry.log and "does not cover" not in node.log
        for uses in (0, 1001, 1.5, True, "3"):
            assert registry.ask(op="invite", uses=uses)["error"] == "bad_request"


@pytest.mark.slow
def test_a_node_reports_each_new_reason_why_its_registry_is_unreachable(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        (node,), registry = cluster.nodes, cluster.registry
        assert registry

        def tells(cause: str) -> None:
            wait(lambda: cause in node.log and cause in str(node.status()["warnings"]), 30, cause)

        registry.kill()
        tells("Connection refused")
        registry.wipe()
        registry.start()
        tells("its certificate is not from the authority that this cluster trusts")


@pytest.mark.slow
def test_a_node_tells_why_it_can_not_reach_a_member(tmp_path: Path) -> None:
    with Cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        told = f"127.0.0.1:{hold_port(cluster, '127.0.0.1')}"
        cluster.new_node(advertise=told).start()
        said = f"be reached at {told} (Connection refused)"
        wait(lambda: said in str(node.status()["warnings"]), 30, "status tells it")
        assert f"Node n2 at {told} can't be reached (Connection refused)" in node.log
