"""ddb.testing: a real cluster for the tests of an application, with faults that last until they are healed."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import ddb
import ddb.aio
from ddb.errors import BadRequest, DdbError, NoLeader, StartupError
from ddb.testing import Cluster, Node
from ddb.tools.local import local_cluster
from tests.support.harness import ask, wait
from tests.support.processes import environment, gone, run
from tests.support.proving import few
from tests.support.up import forked_servers

KEY = 'a "key" \\ 🙂'
VALUE = {'"\\🙂': [10**30, ""]}
FAULTS = {"killed": Node.kill, "frozen": Node.freeze, "isolated": Node.isolate}

on_linux = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="it needs /proc, or the ports of Linux")


@pytest.fixture(scope="module", autouse=True)
def quick_starts() -> Iterator[None]:
    """Only PROGRAM starts a new Python for each server."""
    with forked_servers():
        yield


@pytest.fixture(scope="module")
def shared() -> Iterator[Cluster]:
    """It is secured, because that is the harder case: without a leader, its nodes can't check credentials."""
    with Cluster(3, secure=True) as cluster:
        yield cluster


@pytest.fixture
def three(shared: Cluster) -> Iterator[Cluster]:
    yield shared
    print(shared.logs())
    shared.heal()


@pytest.mark.slow
@pytest.mark.parametrize("fault", few(FAULTS))
def test_another_node_leads_after_a_fault_and_a_healed_node_has_all_writes(three: Cluster, fault: str) -> None:
    old = three.leader()
    pid = old.pid
    FAULTS[fault](old)
    FAULTS[fault](old)
    assert old.fault == fault and f"{old.name} is {fault}" in repr(three)

    new = three.leader()
    [follower] = three.followers()
    assert old not in (new, follower)
    with new.connect(timeout_s=30) as db, db.session():  # on a busy machine, the leader may change again
        db.put(KEY + fault, VALUE)
    if fault == "isolated":
        assert old.connect(timeout_s=30).get(KEY + fault, read="stale") is None

    old.heal()
    assert old.fault is None and (old.pid != pid) == (fault == "killed")
    assert old.connect(timeout_s=30).get(KEY + fault, None, read="stale") == VALUE


@pytest.mark.slow
def test_without_a_majority_leader_lookup_fails_but_faults_can_still_be_injected_and_healed(three: Cluster) -> None:
    leader = three.leader()
    one, other = (node for node in three.nodes if node is not leader)
    one.kill()
    other.freeze()
    with pytest.raises(NoLeader, match=f"no majority.*{one.name} is killed"):
        three.leader()
    leader.restart()
    leader.isolate()
    with pytest.raises(NoLeader, match="no majority"):
        three.followers()
    three.heal()
    assert len(three.followers()) == 2


@pytest.mark.slow
def test_a_node_has_one_fault_at_a_time_and_a_restart_clears_it(three: Cluster) -> None:
    node = three.followers()[0]
    node.heal()
    node.isolate()
    with pytest.raises(BadRequest, match=f"{node.name} is isolated, so it can't be frozen. Heal it first."):
        node.freeze()
    node.heal()
    node.freeze()
    with pytest.raises(BadRequest, match="is frozen, so it can't be isolated"):
        node.isolate()
    node.restart()
    assert node.fault is None and node.connect(timeout_s=30).status()["address"] == node.address

    os.kill(node.pid, signal.SIGKILL)
    wait(lambda: node.fault == "killed")
    with pytest.raises(BadRequest, match="is killed, so it can't be frozen"):
        node.freeze()


@pytest.mark.slow
def test_a_node_can_be_isolated_while_another_thread_restarts_it(three: Cluster) -> None:
    node = three.followers()[0]
    node.kill()
    with ThreadPoolExecutor() as threads:
        healing = threads.submit(node.heal)
        wait(lambda: node.fault is None)
        node.isolate()
        healing.result()
    assert node.fault == "isolated"


def test_a_subprocess_finds_the_cluster_in_its_environment(three: Cluster) -> None:
    with ddb.connect(registry=three.registry, credentials=three.credentials, timeout_s=30) as db, db.session():
        db.put(KEY, "hi")
    assert run("ddb", "get", "--timeout", "30", KEY, **three.environment()).stdout.strip() == b"hi"


@pytest.mark.slow
@on_linux
def test_a_test_cluster_ignores_ddb_variables_and_leaves_no_global_side_effects(
    three: Cluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for name, value in (("SERVER", three.address), ("CREDENTIALS", str(tmp_path / "none")), ("ELECTION", "wrong")):
        monkeypatch.setenv(f"DDB_{name}", value)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = dict(os.environ), [signal.getsignal(number) for number in signal.valid_signals()]
    with ThreadPoolExecutor() as threads:  # they end before the clusters do
        first, second = threads.map(Cluster, [1, 1])
    with first, second:
        db = first.connect(timeout_s=30)
        db.put(KEY, VALUE)
        assert KEY not in second.connect(timeout_s=30)
        assert "DDB_CREDENTIALS" not in first.environment()
        assert (dict(os.environ), [signal.getsignal(number) for number in signal.valid_signals()]) == before
        assert "--- registry\n" in first.logs() and "listening on" in first.logs().partition("--- n1\n")[2]
        second.leader().freeze()

    assert gone(first.nodes[0].pid) and gone(second.nodes[0].pid) and not list(tmp_path.iterdir())
    first.close()
    node = first.nodes[0]
    uses: list[Callable[[], Any]] = [first.connect, first.leader, first.heal, first.logs, node.restart, node.isolate]
    for use in (*uses, lambda: db.get(KEY)):
        with pytest.raises(DdbError, match="closed"):
            use()


@pytest.mark.slow
@on_linux
def test_a_killed_node_reserves_its_port_and_a_failed_restart_reports_the_reason() -> None:
    with Cluster() as cluster:
        node = cluster.leader()
        for wrong in ({"isolated": 1}, {"isolated": True, "do": "kill"}):
            assert ask(node.address, 30, op="fault", name="n1", **wrong)["error"] == "bad_request"
        node.kill()
        address = ("127.0.0.1", int(node.address.rpartition(":")[2]))
        with socket.socket() as other, pytest.raises(OSError, match="in use"):
            other.bind(address)
        with socket.create_server(address), pytest.raises(StartupError, match=r"n1 did not recover: .*in use"):
            node.restart()
        assert node.fault == "killed"


@pytest.mark.slow
def test_data_dir_persists_data_and_options_are_passed_to_the_nodes(tmp_path: Path) -> None:
    with Cluster(data_dir=tmp_path / "a b,é", election="raft") as cluster:
        cluster.connect(timeout_s=30).put(KEY, VALUE)
        assert cluster.connect(timeout_s=30).status()["election"] == "raft"
    with Cluster(data_dir=cluster.data_dir) as cluster:
        assert cluster.connect(timeout_s=30)[KEY] == VALUE
        with pytest.raises(StartupError, match="already running"):
            Cluster(data_dir=cluster.data_dir)
    with pytest.raises(StartupError, match="is not secured"):
        Cluster(secure=True, data_dir=cluster.data_dir)


@pytest.mark.slow
def test_a_spare_does_not_count_for_the_majority() -> None:
    with Cluster(4) as cluster:
        members = cluster.leader().connect(timeout_s=30).status()["members"]
        role_of = {member["name"]: member["role"] for member in members}
        spare, voter, *others = sorted(cluster.nodes, key=lambda node: role_of[node.name])
        spare.kill()
        voter.kill()
        assert cluster.leader() in others


@pytest.mark.parametrize("nodes", [0, -1, 100, 1.0, "3", True, None])
def test_a_wrong_number_of_nodes_is_refused(nodes: Any) -> None:
    with pytest.raises(BadRequest, match="1 to 99 nodes"):
        Cluster(nodes)


def test_a_failed_start_reports_the_reason_and_leaves_no_files_behind(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(StartupError, match="'vote': must be bully or raft"):
        Cluster(election="vote")
    command = local_cluster.server_command
    monkeypatch.setattr(local_cluster, "server_command", lambda *words: command(*words, "--wrong"))
    with pytest.raises(StartupError, match=r"(?s)Last lines of registry's log:.*--wrong") as raised:
        Cluster()
    assert not list(tmp_path.iterdir()) and str(tmp_path) not in str(raised.value)


@pytest.mark.slow
def test_a_cluster_that_is_not_ready_in_time_quotes_its_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    await_ready = local_cluster._await_ready
    monkeypatch.setattr(local_cluster, "_joined", lambda *_: False)
    monkeypatch.setattr(
        local_cluster, "_await_ready", lambda settings, nodes: await_ready(replace(settings, ready_timeout_s=0), nodes)
    )
    with pytest.raises(StartupError, match=r"(?s)not ready.*Last lines of n1's log:.*INFO") as raised:
        Cluster()
    assert ".out" not in str(raised.value)


@pytest.mark.slow
@on_linux
def test_a_secured_cluster_works_in_a_deep_directory(tmp_path: Path) -> None:
    """The kernel takes only 107 bytes as the name of a Unix socket."""
    deep = tmp_path / ("long" * 30) / ("🙂" * 30)
    with Cluster(1, secure=True, data_dir=deep):
        path = str(deep / "n1" / "ddb.sock")
        with ddb.connect(path) as db:
            db.put(KEY, VALUE)

        async def read() -> Any:
            async with ddb.aio.connect(path) as db:
                return await db.get(KEY)

        assert asyncio.run(read()).value == VALUE
        assert b"--join" in run("ddb.tools.cli.main", "invite", "--data-dir", deep / "registry").stdout


PROGRAM = """
import os, sys, ddb
cluster = ddb.testing.Cluster()
assert "pytest" not in sys.modules
if os.fork() == 0:
    sys.exit()
os.wait()
assert cluster.data_dir.exists()
cluster.leader().freeze()
print(*(server.pid for server in cluster._servers), flush=True)
input()
"""


@pytest.mark.slow
@on_linux
@pytest.mark.parametrize("killed", [True, False], ids=["killed", "forgets to close"])
def test_no_server_outlives_the_program(tmp_path: Path, killed: bool) -> None:
    env = environment(TMPDIR=str(tmp_path))
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "start_new_session": True}
    with subprocess.Popen([sys.executable, "-c", PROGRAM], env=env, **pipes) as program:
        assert program.stdout is not None
        pids = [int(pid) for pid in program.stdout.readline().split()]
        assert len(pids) == 2
        if killed:
            program.kill()
        program.communicate(b"\n")
    wait(lambda: all(map(gone, pids)), 30, "the servers end")
    assert killed or (program.returncode == 0 and not list(tmp_path.iterdir()))
