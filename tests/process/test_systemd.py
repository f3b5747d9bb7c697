"""Servers tell systemd that they are ready and what they do, also when the units of systemd/ start them."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys

import pytest

import ddb
from ddb.process.systemd import Notifier
from tests.support.consul import Front
from tests.support.harness import Cluster, hold_port, wait
from tests.support.processes import DDB, Forked, environment
from tests.support.proving import few
from tests.support.systemd import Manager, command_of, unit

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="systemd runs only on Linux")
SERVERS = {"node": "DDB_OPTIONS", "registry": "DDB_REGISTRY_OPTIONS", "consul": "DDB_CONSUL_OPTIONS"}


@pytest.fixture
def manager(monkeypatch):
    monkeypatch.delenv("SYSTEMD_EXEC_PID", raising=False)
    with Manager() as manager:
        yield manager


@contextlib.contextmanager
def running(command, variables, start=Forked, **options):
    with start(command, env=variables, **options) as process:
        try:
            yield process
        finally:
            os.kill(process.pid, 9)


def as_service(server, manager, **variables):
    port = server.port or hold_port(server, server.host)
    server.address = f"{server.host}:{port}"
    command = [sys.executable, "-m", *server.arguments(), *server.listening_at(port), *server.flags]
    return running(command, environment(NOTIFY_SOCKET=manager.name, **variables))


@pytest.mark.parametrize("is_abstract", [False, True])
def test_a_status_is_flattened_to_one_line_and_truncated_to_fit_a_message(is_abstract, monkeypatch):
    with Manager(is_abstract) as manager:
        monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
        monkeypatch.setenv("SYSTEMD_EXEC_PID", str(os.getpid()))
        Notifier().report('"\\\0\udc80\nREADY=1', is_ready=False)
        assert manager.lines() == {'STATUS="\\   READY=1'}
        Notifier().report("😀" * 5000)
        assert manager.lines() == {"READY=1", "STATUS=" + "😀" * 1000}


def test_a_full_or_missing_notify_socket_does_not_block_and_the_report_is_retried(manager, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
    notifier = Notifier()
    for number in range(2000):
        notifier.report(str(number), is_ready=False)
    notifier.report("last")
    assert "READY=1" not in manager.lines()
    notifier.report("last")
    assert manager.lines() == {"READY=1", "STATUS=last"}
    manager.close()
    notifier.report("nobody listens")


@pytest.mark.slow
def test_a_node_is_ready_without_a_majority_and_its_status_follows_the_cluster(manager, tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        cluster.wait_equal()
        node, other = cluster.followers()
        leader = cluster.leader()
        for one in (node, other, leader):
            one.kill()
        with as_service(node, manager):
            manager.wait_for("READY=1")
            assert node.status()["leader"] is None
            manager.wait_for("STATUS=.*majority.*")
            leader.start()
            manager.wait_for(f"STATUS=(leader|follower, led by {leader.name})")
            leader.kill()
            manager.wait_for("STATUS=.*majority.*")


@pytest.mark.slow
def test_the_registry_reports_its_node_count_and_the_gateway_reports_waiting_for_the_cluster(manager, tmp_path):
    with contextlib.closing(Cluster(tmp_path, 1)) as cluster, Manager(is_abstract=True) as of_front:
        (node,) = cluster.nodes
        node.address = f"127.0.0.1:{hold_port(node, node.host)}"
        cluster.registry.remember_no_cluster()
        front = Front(tmp_path, node.address, "--timeout", "0.5")
        with as_service(cluster.registry, manager), as_service(front, of_front):
            manager.wait_for("READY=1")
            assert "STATUS=0 nodes registered" in manager.lines()
            of_front.wait_for("READY=1")
            assert front.send("GET", "/v1/status/leader").status == 200
            of_front.wait_for(r"STATUS=waiting for the cluster\. .+")
            node.start()
            manager.wait_for("STATUS=1 node registered")
            of_front.wait_for("STATUS=serving the Consul API")


def test_a_node_that_fails_to_start_is_never_ready(manager, tmp_path):
    (tmp_path / "file").touch()
    command = [*DDB, "node", "--port", "0", "--data-dir", tmp_path / "file/data"]
    assert subprocess.run(command, env=environment(NOTIFY_SOCKET=manager.name)).returncode == 1
    assert manager.lines() == {"STATUS=loading data and certificate"}


@pytest.mark.slow
def test_an_embedded_node_does_not_notify_systemd(manager, tmp_path, monkeypatch):
    monkeypatch.setenv("NOTIFY_SOCKET", manager.name)
    with ddb.start_node(tmp_path / "data", port=0):
        pass
    assert manager.lines() == set()


def test_a_server_that_inherits_the_notify_socket_from_its_parent_does_not_notify_systemd(manager, tmp_path):
    (node,) = Cluster(tmp_path, 1, registry=False).nodes
    with as_service(node, manager, SYSTEMD_EXEC_PID=str(os.getpid())):
        wait(lambda: node.status()["leader"])
    assert manager.lines() == set()


@pytest.mark.parametrize("name", SERVERS)
def test_a_unit_uses_no_unset_variable(name, tmp_path):
    for file in ("ddb.conf", "ddb-consul.conf"):
        (tmp_path / file).touch()
    assert command_of(unit(name, "ddb", tmp_path))[1][SERVERS[name]] == ""


@pytest.mark.slow
@pytest.mark.parametrize("name", few(["node", "registry", "consul"]))
def test_a_unit_becomes_ready(name, manager, tmp_path):
    program = tmp_path / "program"
    program.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m ddb "$@"\n')
    program.chmod(0o755)
    (tmp_path / "ddb-consul").mkdir()
    for file in ("ddb.conf", "ddb-consul.conf"):
        (tmp_path / file).write_text(
            f"{SERVERS[name]}=--port 0\nDDB_SERVER=127.0.0.1:{hold_port(manager, '127.0.0.1')}"
        )
    command, variables = command_of(unit(name, program, tmp_path))
    variables |= environment()
    variables["NOTIFY_SOCKET"] = manager.name
    command = ["sh", "-c", 'export SYSTEMD_EXEC_PID=$$; exec "$@"', "sh", *command]
    log = tmp_path / "log"
    with log.open("w") as output, running(command, variables, subprocess.Popen, stdout=output, stderr=output):
        manager.wait_for("READY=1")
        assert any(line.startswith("STATUS=") for line in manager.lines())
        wait(lambda: "listening on" in log.read_text())
