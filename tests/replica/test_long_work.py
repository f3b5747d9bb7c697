"""Work that takes longer than an election timeout causes no election, as long as it makes progress."""

import itertools
import math

import pytest

from ddb.config import Timing
from ddb.protocol.commands import OPERATIONS_MAX, PROGRESS_PARTS, prepare
from ddb.protocol.grammar import LEVELS
from ddb.replica import writes
from ddb.tracing.observer import hook
from tests.support.replica_cluster import ReplicaCluster

TIMING = Timing()
TIMEOUT_S = TIMING.election_timeout_s
PUTS = [{"op": "put", "key": f'"{n}\\🌊', "value": 10**30, "ttl": 60} for n in range(OPERATIONS_MAX)]
REQUESTS = {
    "batch": {"ops": PUTS},
    "txn": {"then": PUTS},
    "queue_put": {"queue": "q", "values": list(range(5000))},
}


def started(names="abc"):
    cluster = ReplicaCluster(names, level=LEVELS[-1])
    cluster.turn_clock = lambda: cluster.now
    return cluster, cluster.leader()


def be_busy(cluster, name, for_s):
    """Let time pass for the others, while `name` neither reads nor ticks."""
    net = cluster.net
    for _ in range(round(for_s / TIMING.tick_s)):
        net.now += TIMING.tick_s
        arriving = [message for message in net.wire if message.dst != name]
        net.wire = [message for message in net.wire if message.dst == name]
        for message in arriving:
            net.receive(message)
        for peer in net.peers.values():
            if peer.id != name:
                while peer.write():
                    pass
                peer.tick()
                peer.work()


def slow_down(cluster, name, rows, take_s):
    count = itertools.count(1)

    def before(*_):
        if not next(count) % rows:
            be_busy(cluster, name, take_s)

    hook(cluster.replicas[name].machine.table, "put", before=before)


def terms_after(cluster, asked):
    cluster.until(lambda: all(one.done for one in asked), 60)
    cluster.until(lambda: len({replica.machine.applied for replica in cluster.replicas.values()}) == 1, 60)
    return cluster.replicas[cluster.leader()].raft.term


@pytest.mark.slow
@pytest.mark.parametrize("op", REQUESTS)
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_an_entry_that_takes_seconds_to_apply_causes_no_election(op, role):
    cluster, leader = started("abc" if role == "leader" else "ab")  # of two members, the leader needs its follower
    term, began_at = cluster.replicas[leader].raft.term, cluster.now
    slow_down(cluster, leader if role == "leader" else "ab".replace(leader, ""), rows=50, take_s=TIMING.tick_s)
    asked = cluster.write(leader, op, timeout_s=60, **REQUESTS[op])
    assert terms_after(cluster, [asked]) == term
    assert asked.body["ok"] and cluster.now - began_at > 3 * TIMEOUT_S


def test_checking_several_large_forwarded_writes_in_a_row_causes_no_election(monkeypatch):
    cluster, leader = started()
    term = cluster.replicas[leader].raft.term
    followers = "abc".replace(leader, "")
    cluster.until(lambda: all(cluster.replicas[name].state.leader_ahead_s is not None for name in followers))
    check = writes.well_formed
    monkeypatch.setattr(writes, "well_formed", lambda *args: be_busy(cluster, leader, 0.6 * TIMEOUT_S) or check(*args))
    asked = [cluster.write(name, "batch", timeout_s=60, ops=PUTS[:3000]) for name in followers]
    assert terms_after(cluster, asked) == term and all(one.body["ok"] for one in asked)


@pytest.mark.parametrize("count", [1, PROGRESS_PARTS, PROGRESS_PARTS + 1, 4 * PROGRESS_PARTS])
@pytest.mark.parametrize(("op", "field"), [("batch", "ops"), ("txn", "then"), ("txn", "else"), ("txn", "if")])
def test_checking_a_large_write_reports_progress_and_has_the_same_result(op, field, count):
    parts = [{"key": put["key"], "exists": False} if field == "if" else put for put in PUTS[:count]]
    request, calls = {"op": op, field: parts}, []
    assert prepare(request, on_progress=lambda: calls.append(1)) == prepare(request)
    assert len(calls) == (math.ceil(count / PROGRESS_PARTS) if count > PROGRESS_PARTS else 0)


def test_a_confirmed_read_does_not_wait_for_a_large_entry_that_came_with_it():
    cluster, leader = started()
    asked = cluster.write(leader, "batch", ops=PUTS[:3000])
    read = cluster.read(leader, PUTS[0]["key"])
    answered_before = []
    hook(cluster.replicas[leader].machine, "apply_batch", before=lambda _: answered_before.append(read.done))
    assert cluster.answer(asked)["ok"] and answered_before == [True] and not read.body["found"]


def test_a_leader_that_hangs_while_applying_an_entry_is_replaced_and_the_entry_survives():
    cluster, leader = started()
    term = cluster.replicas[leader].raft.term
    slow_down(cluster, leader, rows=600, take_s=4 * TIMEOUT_S)
    asked = cluster.write(leader, "batch", timeout_s=60, ops=PUTS[:1000])
    assert terms_after(cluster, [asked]) > term and cluster.leader() != leader
    assert [replica.machine.table.count() for replica in cluster.replicas.values()] == [1000] * 3


def test_a_leader_that_is_always_busy_and_hears_nobody_steps_down(caplog):
    caplog.set_level("INFO")
    cluster, leader = started()
    replica = cluster.replicas[leader]
    cluster.net.cut.update((other, leader) for other in "abc")
    end_at = cluster.now + 3 * TIMEOUT_S
    while cluster.now < end_at:
        be_busy(cluster, leader, 2 * TIMING.heartbeat_s)
        replica.keep_alive()
        cluster.turn()
    assert not replica.state.is_leader and caplog.text.count("a majority did not respond") == 1
