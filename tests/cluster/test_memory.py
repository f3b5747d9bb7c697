"""The memory of a node follows its data: nothing large waits for the garbage collector, and nothing waits without a
limit."""

from __future__ import annotations

import contextlib
import socket
import sqlite3
import struct
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest

from ddb.config import Bounds
from tests.support.alone import memory_bytes, memory_peak_bytes
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.processes import ddb, environment
from tests.support.raw_connection import Talk, frame, http
from tests.support.replica_cluster import ReplicaCluster
from tests.support.uncollected_node import garbage

MIB = 1 << 20
PATIENCE_S = 60.0
LARGE = '"\\😀' + "x" * MIB


def done(node: NodeServer, **request: object) -> dict[str, object]:
    """The reply to `request`, which is repeated until it succeeds."""
    return wait(lambda: (reply := node.ask(PATIENCE_S, **request))["ok"] and reply, PATIENCE_S, str(request)[:80])


def reset(talk: Talk) -> None:
    """Have the end of `talk` reset its connection."""
    talk.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@pytest.mark.slow
def test_no_reference_cycle_holds_data(cluster: Callable[..., Cluster], tmp_path: Path) -> None:
    some = cluster(3, start=False, retain=0, election_timeout=3)
    for node in some.nodes:
        node.module = "tests.support.uncollected_node"
    some.start()
    leader, (follower, absent) = some.leader(), some.followers()

    def expect_little_garbage(after: str) -> None:
        for node in some.running:
            found = garbage(node)
            assert found["bytes"] < MIB // 2, (after, node.name, found)

    for node in some.nodes:
        garbage(node)
    for node in (leader, follower):
        done(node, op="put", key="large", value=LARGE)
        done(node, op="snapshot")
    expect_little_garbage("checkpoints")

    with contextlib.closing(sqlite3.connect(follower.directory / "state.db", timeout=PATIENCE_S)) as other:
        other.execute("BEGIN IMMEDIATE")
        done(follower, op="put", key="large", value=LARGE)
        done(follower, op="get", key="large")
        assert not follower.ask(PATIENCE_S, op="snapshot")["ok"]
    done(follower, op="snapshot")
    expect_little_garbage("a checkpoint that failed")

    for wrong in ({"op": "put", "value": LARGE}, {"op": LARGE}, {"op": "incr", "key": "large", "junk": LARGE}):
        assert not follower.ask(PATIENCE_S, **wrong)["ok"]
    with Talk(follower.address, PATIENCE_S) as talk:
        assert talk.send(frame(b'{"op":"%b' % (b"x" * MIB))).reply()["error"] == "bad_request"
        talk.send(frame({"op": "put", "key": "small", "value": 1}), frame({"op": "get", "key": "large"}))
        talk.reply(), talk.reply()
    with Talk(follower.address, PATIENCE_S) as talk:
        assert talk.send(http("POST", "/nowhere", b"x" * MIB)).response().status == 404
    for begun in (frame({"op": "put", "key": "k", "value": LARGE}), http("PUT", "/kv/k", b"x" * MIB)):
        with Talk(follower.address, PATIENCE_S) as talk:
            talk.send(frame({"op": "put", "key": "small", "value": 1}) + frame({"op": "get", "key": "small"}))
            talk.reply(), talk.reply()
            talk.send(begun[:-10]).finish().rest()
    with Talk(follower.address, PATIENCE_S) as talk:
        talk.send(frame({"op": "watch", "prefix": "", "timeout": PATIENCE_S, "junk": LARGE})).reply()
        done(leader, op="put", key="large", value=LARGE)
        wait(lambda: talk.reply()["event"] == "put", PATIENCE_S)
        reset(talk)
    wait(lambda: follower.status(PATIENCE_S)["watchers"] == 0, PATIENCE_S)
    expect_little_garbage("wrong requests, watches and closed connections")

    assert ddb(leader.address, "backup", str(tmp_path / "backup.db")).returncode == 0
    lease = done(leader, op="lease_grant", ttl=3600)["lease"]
    leased = [{"op": "put", "key": f"{n:01000}", "value": 0, "lease": lease} for n in range(1000)]
    done(leader, op="txn", then=leased)
    done(absent, op="get", key="small")
    done(absent, op="snapshot")
    absent.kill()
    for node in (leader, follower):
        done(node, op="put", key="large", value=LARGE)
        done(node, op="get", key="small")
    for node in (leader, follower):
        done(node, op="snapshot")
    absent.start()
    wait(lambda: "installed the snapshot" in absent.log, PATIENCE_S)
    expect_little_garbage("a backup, and a snapshot for a member")


def test_a_checkpoint_leaves_no_garbage(tmp_path: Path) -> None:
    node = NodeServer("n1", tmp_path / "n1")
    node.module = "tests.support.uncollected_node"
    try:
        node.start()
        done(node, op="put", key="large", value=LARGE)
        done(node, op="snapshot")
        found = garbage(node)
        assert found["bytes"] < MIB // 2, found
    finally:
        node.kill()


@pytest.mark.slow
def test_a_node_that_sets_its_data_aside_frees_the_memory_of_its_old_state(tmp_path: Path) -> None:
    program = """if True:
        import sys, weakref
        from ddb import errors, node
        lives = []
        def run(self):
            lives.append(weakref.ref(self))
            if len(lives) == 1:
                raise errors.Superseded("The cluster has other data.")
            print("freed" if lives[0]() is None else "kept")
        node.Node.run = run
        node.main(sys.argv[1:])
    """
    command = [sys.executable, "-c", program, "--data-dir", str(tmp_path), "--port", "0"]
    ended = subprocess.run(command, env=environment(), capture_output=True, timeout=PATIENCE_S, check=False)
    assert ended.stdout == b"freed\n", ended.stderr


# ------------------------------------------------- a follower's checkpoints


def test_a_follower_that_cannot_apply_entries_keeps_them_on_disk_and_counts_toward_the_majority() -> None:
    some = ReplicaCluster()
    leader = some.leader()
    slow, other = sorted(some.replicas.keys() - {leader})
    follower, term = some.replicas[slow], some.replicas[leader].raft.term
    some.until(lambda: follower.machine.applied)
    some.checkpoints[slow].may_apply = False
    follower.raft.log._bytes_max = 10_000
    applied = follower.machine.applied
    some.isolate(other)
    for n in range(20):
        assert some.answer(some.write(leader, key=f"k{n}", value=LARGE[:5000]))["ok"]
    some.until(lambda until=some.now + 3: some.now > until)
    assert some.replicas[leader].state.is_leader and follower.raft.term == term, "it has answered the heartbeats"
    assert follower.machine.applied == applied and not follower.raft.has_more and not follower.state.follows
    assert sum(len(batch.data) for batch in follower.raft.log.batches()) <= 10_000
    read = some.read(slow, "k19")
    some.checkpoints[slow].may_apply = True
    assert some.answer(read)["value"] == LARGE[:5000] and follower.state.follows


def test_a_leader_at_its_memory_limit_still_applies_entries_it_already_proposed() -> None:
    some = ReplicaCluster()
    leader = some.leader()
    write = some.write(leader, key="k", value=1)
    some.turn()
    some.checkpoints[leader].may_apply = False
    assert some.answer(write)["ok"] and some.answer(some.read(leader, "k"))["value"] == 1


@pytest.mark.slow
def test_a_follower_with_stalled_checkpoints_stops_applying_and_catches_up_later(
    cluster: Callable[..., Cluster],
) -> None:
    some = cluster(3, election_timeout=3, tuned={"policy.bytes": MIB // 16})
    leader, (slow, _) = some.leader(), some.followers()
    with contextlib.closing(sqlite3.connect(slow.directory / "state.db", timeout=PATIENCE_S)) as other:
        other.execute("BEGIN IMMEDIATE")
        for n in range(10):
            rev = done(leader, op="put", key=f"k{n}", value=LARGE[: MIB // 16])["rev"]
            wait(lambda rev=rev: slow.status(PATIENCE_S)["log"]["commit"] >= rev, PATIENCE_S)
        status = slow.status(PATIENCE_S)
        assert status["keys"] < 10 and any("is falling behind" in warning for warning in status["warnings"])
    assert done(slow, op="count", prefix="k")["count"] == 10


# ------------------------------------------ requests that wait for a leader


@pytest.mark.release
def test_requests_waiting_for_a_leader_use_bounded_memory(cluster: Callable[..., Cluster]) -> None:
    (node,) = cluster(1, start=False, expect=3).start(ready=False).nodes
    before_bytes = memory_bytes(node)
    read = http("GET", "/kv/k?timeout=3600", b"x" * (4 * MIB))
    with contextlib.ExitStack() as stack:
        for _ in range(130):
            with contextlib.suppress(ConnectionError):  # it was refused
                stack.enter_context(Talk(node.address, PATIENCE_S)).send(read)
        assert node.ask(PATIENCE_S, op="ping")["ok"]
        assert memory_peak_bytes(node) - before_bytes < 420 * MIB  # the limit is 256, and the allocator takes some more


def test_queued_batches_of_many_small_operations_use_bounded_memory() -> None:
    some = ReplicaCluster(bounds=Bounds(writes_waiting_bytes_max=MIB))
    ops = [{"op": "put", "key": f"k{n}", "value": n} for n in range(300)]
    tracemalloc.start()
    try:
        while not (write := some.write("a", "batch", ops=ops)).done:
            pass
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert write.body is not None and write.body["error"] == "overloaded"
    assert held_bytes < 3 * MIB
