"""A member's order of work: send, save, apply, answer. Whole replicas on virtual time
(tests/support/replica_cluster.py)."""

from __future__ import annotations

import copy
import itertools
import random
from collections.abc import Collection
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest

from ddb import strict_json
from ddb.election import Bully
from ddb.errors import BadRequest, CorruptStore
from ddb.protocol.codec import decode_message, encode_batch, encode_message
from ddb.protocol.commands import prepare_read
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Batch,
    Configuration,
    ElectionRequest,
    Forward,
    ForwardReply,
    FreeSpace,
    HardState,
    Member,
    SnapshotRequest,
    TimeoutNow,
    VoteRequest,
)
from ddb.raft import Raft
from ddb.raftlog import RaftLog
from ddb.replica.writes import NOT_DONE
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.tools.sim.invariants import DIGEST, MAJORITY
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tools.verify import hostile_values
from ddb.tracing.observer import hook
from tests.support.replica_cluster import Asked, ReplicaCluster


@pytest.fixture(params=["bully", "raft"])
def cluster(request: pytest.FixtureRequest) -> ReplicaCluster:
    return ReplicaCluster(election=request.param)


def followers(cluster: ReplicaCluster) -> list[str]:
    leader = cluster.leader()
    return [name for name in cluster.replicas if name != leader]


def a_follower(cluster: ReplicaCluster) -> str:
    """A follower that forwards writes at once, because a read has told it the leader's clock."""
    name = followers(cluster)[0]
    cluster.answer(cluster.read(name, "k"))
    return name


def test_a_write_at_any_member_is_done_once_and_seen_at_every_member(cluster: ReplicaCluster) -> None:
    cluster.leader()
    for at in cluster.replicas:
        reply = cluster.answer(cluster.write(at, "incr", key="n"))
        assert reply["ok"] is True
    for at in cluster.replicas:
        assert cluster.answer(cluster.read(at, "n"))["value"] == 3


@pytest.mark.parametrize("names", ["a", "ab", "abc", "abcde"])
def test_a_leader_waits_for_its_own_fsync_when_commit_depends_on_it(names: str) -> None:
    cluster = ReplicaCluster(names)
    leader = cluster.leader()
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"]
    disk = cluster.disks[leader]
    disk.writes = False
    for name in followers(cluster)[1:]:
        cluster.disks[name].writes = False
    asked = cluster.write(leader, key="k", value=2)
    cluster.replicas[leader].flush(cluster.now)
    assert disk.is_awaited is (names == "a")
    cluster.until(lambda: disk.is_awaited)
    assert not asked.done
    assert all(cluster.disks[name].is_awaited for name in followers(cluster))


def test_a_restarted_follower_ignores_replies_to_writes_forwarded_before_the_restart(cluster: ReplicaCluster) -> None:
    """A restarted follower must not take a late reply to an old Forward for the reply to a new one."""
    leader = cluster.leader()
    follower = a_follower(cluster)
    cluster.write(follower, "incr", key="n")
    cluster.replicas[follower].flush(cluster.now)  # forwarded; then it dies
    cluster.net.peers[follower].begin(cluster.replicas[follower].machine, first_request_id=1 << 40)
    cluster.replicas[follower].connected(leader)
    asked = cluster.write(follower, key="k", value=1)
    reply = cluster.answer(asked)
    assert "value" not in reply
    cluster.until(lambda: cluster.answer(cluster.read(leader, "n"))["value"] == 1)


@pytest.mark.parametrize(
    "command",
    [
        ["frobnicate", 1],
        ["once", 1, 1, ["frobnicate", 1]],
        ["txn", [], [["put", "a", 1]], [["frobnicate"]]],
        ["batch", [["put", "a", 1], ["frobnicate"]]],
        [],
        7,
    ],
)
def test_a_follower_rejects_log_entries_that_it_cannot_apply(command: Any) -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"]
    follower = cluster.replicas[followers(cluster)[0]]
    log = follower.raft.log
    term, last = follower.raft.term, log.last_index
    good = encode_batch(last + 1, term, 1, [b'["put","frobnicate",{"if":["x"]}]', b'["txn",[],[["get","a"]],[]]'])
    bad = encode_batch(last + 3, term, 1, [b'["put","a",1]', strict_json.encode(command)])
    for batches in ([bad], [good, bad]):
        message = Append(leader, follower.raft.id, term, last, log.last_term, last, 1, tuple(batches))
        payload = encode_message(message)
        with pytest.raises(BadRequest, match=r"can't apply.*the version that the leader has"):
            follower.step(decode_message(payload, leader, follower.raft.id), cluster.now)
        assert log.last_index == last
    follower.step(
        decode_message(encode_message(replace(message, batches=(good,))), leader, follower.raft.id), cluster.now
    )
    assert log.last_index == last + 2


def test_a_follower_names_the_leader_in_its_replies_and_the_leader_does_not(cluster: ReplicaCluster) -> None:
    leader = cluster.leader()
    follower = followers(cluster)[0]
    for asked in (cluster.write(follower, key="k", value=1), cluster.read(follower, "k")):
        assert cluster.answer(asked)["leader"] == f"{leader}:1"
    for asked in (cluster.write(leader, key="k", value=1), cluster.read(leader, "k")):
        assert "leader" not in cluster.answer(asked)


def test_nothing_is_answered_before_a_majority_has_it_on_disk() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    for name in followers(cluster):
        cluster.disks[name].writes = False
    asked = cluster.write(leader, key="k", value=1)
    for _ in range(300):
        cluster.turn()
    assert not asked.done
    cluster.disks[followers_of(cluster, leader)[0]].writes = True
    assert cluster.answer(asked)["ok"] is True


def test_a_write_commits_without_the_leaders_fsync_if_both_followers_have_saved_it() -> None:
    """The leader's fsync runs beside the followers', and is one vote of the majority like any other."""
    cluster = ReplicaCluster()
    leader = cluster.leader()
    cluster.disks[leader].writes = False
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"] is True


def followers_of(cluster: ReplicaCluster, leader: str) -> list[str]:
    return [name for name in cluster.replicas if name != leader]


def test_writes_of_one_turn_share_one_batch() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    before = cluster.replicas[leader].raft.log.count_after(0)
    asked = [cluster.write(leader, key=f"k{i}", value=i) for i in range(50)]
    revs = [cluster.answer(a)["rev"] for a in asked]
    assert len(set(revs)) == 50, "each write has a revision of its own"
    assert cluster.replicas[leader].raft.log.count_after(0) == before + 1


class Filed(MemoryTable):
    """A table whose rows are on a disk, and that notes what it was asked to look up together."""

    def __init__(self) -> None:
        super().__init__()
        self.cold = True
        self.prefetched: list[set[str]] = []

    def prefetch(self, keys: Collection[str], overwritten: Collection[str] = (), blind: Collection[str] = ()) -> None:
        self.prefetched.append(set(keys))


def test_rows_that_are_not_in_memory_are_prefetched_together_for_a_batch_of_writes() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    table = Filed()
    cluster.replicas[leader].machine.table = table
    asked = [cluster.write(leader, key=f"k{i}", value=i) for i in range(50)]
    assert all(cluster.answer(a)["ok"] for a in asked)
    assert {f"k{i}" for i in range(50)} in table.prefetched
    looked_up, table.cold = len(table.prefetched), False
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"] is True
    assert len(table.prefetched) == looked_up, "in memory, that would be work for nothing"
    ops = [{"op": "put", "key": f"k{i}", "value": "x" * 100} for i in range(2000)]
    assert cluster.answer(cluster.write(leader, "batch", ops=ops))["ok"] is True
    assert table.prefetched[-1] == {op["key"] for op in ops}, "one by one, these could take a second"


def test_a_lagging_checkpoint_on_the_leader_blocks_writes_but_not_reads() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    cluster.answer(cluster.write(leader, key="k", value=1))
    cluster.checkpoints[leader].holds_writes = True
    asked = [cluster.write(name, key="k", value=2, timeout_s=60) for name in cluster.replicas]
    assert cluster.answer(cluster.read(leader, "k"))["value"] == 1
    for _ in range(100):
        cluster.turn()
    assert not any(write.done for write in asked)
    cluster.checkpoints[leader].holds_writes = False
    assert all(cluster.answer(write)["ok"] for write in asked)


def test_a_write_without_a_leader_waits_for_one(cluster: ReplicaCluster) -> None:
    asked = cluster.write("a", key="k", value=1)
    assert cluster.answer(asked)["ok"] is True


def test_a_write_that_was_never_proposed_fails_and_is_never_applied() -> None:
    cluster = ReplicaCluster()
    cluster.isolate("a")
    asked = cluster.write("a", key="k", value=1, timeout_s=0.3)
    assert cluster.answer(asked)["error"] == "no_leader"
    cluster.heal()
    cluster.leader()
    assert cluster.answer(cluster.read("b", "k"))["found"] is False


def test_new_terms_do_not_hide_how_long_there_was_no_leader(cluster: ReplicaCluster) -> None:
    leader, member = cluster.leader(), cluster.replicas[a_follower(cluster)]
    cluster.isolate(member.raft.id)
    member.disconnected(leader, cluster.now)
    cluster.until(lambda: member.raft.leader is None)
    lost_at = cluster.now
    for term in (10, 20, 30):  # others campaign, and get no majority
        member.step(VoteRequest(leader, member.raft.id, term, 0, 0), cluster.now)
        cluster.until(lambda end=lost_at + term / 10: cluster.now > end)
    assert member.raft.term >= 30 and member.state.leaderless_s(cluster.now) > 2.9


def test_a_stale_leader_answers_neither_a_write_nor_a_read(cluster: ReplicaCluster) -> None:
    old = cluster.leader()
    cluster.isolate(old)
    write = cluster.write(old, key="k", value="old", timeout_s=2.0)
    read = cluster.read(old, "k", timeout_s=2.0)
    new = cluster.leader(other_than=old)
    assert cluster.answer(cluster.write(new, key="k", value="new"))["ok"] is True
    assert cluster.answer(write)["error"] == "timeout"
    assert cluster.answer(read)["error"] == "no_leader"


def test_an_overwritten_write_is_proposed_again_and_done_once() -> None:
    """The old leader's entry loses its place to another's: it was never done, so it may be done now."""
    cluster = ReplicaCluster()
    old = cluster.leader()
    cluster.isolate(old)
    lost = cluster.write(old, "incr", key="n", timeout_s=60.0)
    new = cluster.leader(other_than=old)
    assert cluster.answer(cluster.write(new, "incr", key="n"))["value"] == 1
    cluster.heal()
    assert cluster.answer(lost)["value"] == 2
    assert cluster.answer(cluster.read(new, "n"))["value"] == 2


def test_a_forwarded_write_whose_leader_is_lost_is_of_unknown_outcome() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    follower = a_follower(cluster)
    cluster.isolate(leader)
    asked = cluster.write(follower, key="k", value=1)
    cluster.turn()
    cluster.replicas[follower].disconnected(leader, cluster.now)
    assert cluster.answer(asked)["error"] == "timeout"


def test_a_forwarded_write_whose_leader_was_replaced_is_of_unknown_outcome(cluster: ReplicaCluster) -> None:
    """The old leader is frozen, or cut off: its connection stands, and it may have done the write all the same."""
    leader = cluster.leader()
    follower = a_follower(cluster)
    cluster.isolate(leader)
    asked = cluster.write(follower, "incr", key="n", timeout_s=60.0)
    cluster.leader(other_than=leader)
    assert cluster.answer(asked)["error"] == "timeout"
    cluster.heal()
    assert cluster.answer(cluster.read(follower, "n"))["found"] is False


def test_a_lost_reply_to_a_forwarded_write_does_not_block_later_writes_after_a_reelection() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    follower, other = followers(cluster)
    assert cluster.answer(cluster.write(follower, "incr", key="n"))["value"] == 1
    cluster.net.cut.add((leader, follower))
    asked = cluster.write(follower, "incr", key="n", timeout_s=60.0)
    cluster.until(lambda: cluster.answer(cluster.read(leader, "n"))["value"] == 2)
    cluster.heal()
    for old, new in ((leader, other), (other, leader)):
        cluster.until(lambda old=old: cluster.replicas[old].raft.has_committed_in_term)
        cluster.replicas[old].raft.transfer(new, cluster.now)
        cluster.until(lambda new=new: cluster.replicas[new].state.is_leader)
    assert cluster.answer(cluster.write(follower, "incr", key="n", timeout_s=5.0))["value"] == 3
    assert cluster.answer(asked)["error"] == "timeout"


def test_reads_are_retried_when_the_leader_changes(cluster: ReplicaCluster) -> None:
    old = cluster.leader()
    follower = followers(cluster)[0]
    assert cluster.answer(cluster.write(old, key="k", value=1))["ok"] is True
    cluster.isolate(old)
    asked = cluster.read(follower, "k")
    cluster.replicas[follower].disconnected(old, cluster.now)
    reply = cluster.answer(asked)
    assert reply["value"] == 1


def test_a_refused_forward_goes_to_the_next_leader() -> None:
    """A leader that hands over takes nothing more; the follower tries whoever leads then."""
    cluster = ReplicaCluster()
    leader = cluster.leader()
    target, follower = followers(cluster)
    cluster.disks[target].writes = False  # so that the transfer takes its time
    blocker = cluster.write(leader, key="x", value=0)
    cluster.answer(blocker)
    cluster.replicas[leader].raft.transfer(target, cluster.now)
    asked = cluster.write(follower, key="k", value=1)
    for _ in range(20):
        cluster.turn()
    assert not asked.done
    cluster.disks[target].writes = True
    cluster.until(lambda: cluster.replicas[target].state.is_leader)
    assert cluster.answer(asked)["ok"] is True


def test_forwarded_writes_returned_out_of_order_are_resent_in_their_original_order() -> None:
    cluster = ReplicaCluster()
    leader, follower = cluster.leader(), a_follower(cluster)
    replica = cluster.replicas[follower]
    cluster.net.cut.add((follower, leader))
    sent, asked = [], []
    hook(replica.state, "send", before=sent.append)
    for value in range(4):
        asked.append(cluster.write(follower, key="k", value=value))
        replica.flush(cluster.now)
    tickets = [message.ticket for message in sent if type(message) is Forward]
    for position in (3, 0, 2, 1):  # the last one belongs neither at the front of the queue nor at its end
        replica.step(ForwardReply(leader, follower, tickets[position], (NOT_DONE,)), cluster.now)
    assert [write.waiter for write in replica.writes.queue] == asked
    cluster.heal()
    assert all(cluster.answer(write)["ok"] for write in asked)
    assert cluster.answer(cluster.read(leader, "k"))["value"] == 3


def test_new_writes_wait_until_earlier_ones_are_decided() -> None:
    """The old leader may still have the first write, but is cut off, so the follower can't learn its outcome."""
    cluster = ReplicaCluster()
    leader, follower = cluster.leader(), a_follower(cluster)
    cluster.isolate(leader)
    first = cluster.write(follower, key="k", value=1)
    cluster.leader(other_than=leader)
    second = cluster.write(follower, key="k", value=2)
    cluster.until(lambda: second.done)
    assert first.done and first.body["error"] == "timeout"
    cluster.heal()
    cluster.leader()
    assert cluster.answer(cluster.read(follower, "k"))["value"] == 2


def test_a_follower_with_a_mismatched_digest_stops_serving_reads_and_cannot_campaign() -> None:
    cluster = ReplicaCluster()
    cluster.net.waived.add(DIGEST)
    leader = cluster.leader()
    follower = followers(cluster)[0]
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"] is True
    cluster.until(lambda: cluster.replicas[follower].machine.applied == cluster.replicas[leader].machine.applied)
    cluster.replicas[follower].machine.table.digest += 1
    assert cluster.answer(cluster.write(leader, key="k", value=2))["ok"] is True
    cluster.until(lambda: cluster.replicas[follower].state.corrupt)
    asked = cluster.read(follower, "k")
    assert cluster.answer(asked)["error"] == "no_leader"
    assert not cluster.replicas[follower].raft.may_campaign


@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_corrupt_member_leads_only_to_replicate_entries_that_no_other_member_has(election: str) -> None:
    cluster = ReplicaCluster(election=election)
    leader = cluster.leader()
    distrusting, behind = followers(cluster)
    cluster.net.cut |= {(leader, behind), (behind, leader)}
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"] is True
    cluster.replicas[distrusting].mark_corrupt("the test says so")
    cluster.isolate(leader)
    cluster.until(lambda: cluster.replicas[behind].raft.has_committed_in_term, within_s=20.0)
    assert cluster.answer(cluster.read(behind, "k"))["value"] == 1
    end = cluster.now + 10.0
    cluster.until(lambda: cluster.now > end or not cluster.replicas[behind].state.is_leader, within_s=11.0)
    assert cluster.replicas[behind].state.is_leader, "it leads from now on"


def test_a_leader_tracks_corrupt_followers_and_a_corrupt_sole_voter_stops() -> None:
    cluster = ReplicaCluster("ab")
    leader = cluster.replicas[cluster.leader()]
    (other,) = followers(cluster)
    cluster.until(lambda: leader.raft.progress[other].has_applied)
    cluster.replicas[other].mark_corrupt("the test says so")
    cluster.replicas[other].state.send(SnapshotRequest(other, leader.raft.id, leader.raft.term))
    cluster.until(lambda: not leader.raft.progress[other].has_applied)
    leader.writes.change(leader.raft.config.without(leader.raft.id), Asked(cluster.now + 5), cluster.now)
    with pytest.raises(CorruptStore, match="no other voter"):
        cluster.until(lambda: False, within_s=30.0)


@pytest.mark.slow
def test_a_leader_that_hears_nobody_steps_down_soon_after_many_large_writes() -> None:
    cluster = ReplicaCluster()
    name = cluster.leader()
    for _ in range(20):
        assert cluster.answer(cluster.write(name, key="k", value="x" * (1 << 21)))["ok"] is True
    cluster.net.cut |= {(other, name) for other in followers(cluster)}
    cluster.until(lambda: not cluster.replicas[name].state.is_leader, within_s=2.0)


def test_a_leader_allows_extra_time_for_a_large_write_even_after_an_earlier_write_is_acknowledged() -> None:
    cluster = ReplicaCluster()
    cluster.net.waived.add(MAJORITY)  # the acknowledgements are forged
    name = cluster.leader()
    leader = cluster.replicas[name]
    cluster.net.cut |= {(other, name) for other in followers(cluster)}
    for value in ("small", "x" * (12 << 20)):
        cluster.write(name, key="k", value=value)
        leader.flush(cluster.now)
    for other in followers(cluster):
        leader.step(AppendReply(other, name, leader.raft.term, True, leader.raft.log.last_index - 1, 0), cluster.now)
    began = cluster.now
    cluster.until(lambda: not leader.state.is_leader)
    assert 1.5 < cluster.now - began < 5.0


def test_reads_deferred_by_backpressure_are_answered_over_several_loop_iterations() -> None:
    cluster = ReplicaCluster("a")
    reads = cluster.replicas[cluster.leader()].reads
    asked = [Asked(cluster.now + 5) for _ in range(100)]
    for one in asked:
        one.is_writable = True  # type: ignore[attr-defined]
        reads._deferred.append((prepare_read({"op": "get", "key": "k"}), one))
    seconds = itertools.count(0.0, 0.004)
    cluster.turn_clock = lambda: next(seconds)
    reads.tick(cluster.now)
    done = [0]
    has_more = True
    while has_more:
        has_more = reads.answer()
        done.append(sum(one.done for one in asked))
        assert done[-1] - done[-2] <= 3
    assert done[-1] == 100


def test_a_read_deferred_by_backpressure_never_sees_an_older_snapshot_installed_while_it_waited() -> None:
    cluster = ReplicaCluster()
    leader, follower = cluster.leader(), a_follower(cluster)
    replica = cluster.replicas[follower]
    assert cluster.answer(cluster.write(leader, key="k", value="old"))["ok"]
    cluster.until(lambda: replica.machine.applied == cluster.replicas[leader].machine.applied)
    old = copy.deepcopy(replica.machine)
    assert cluster.answer(cluster.write(follower, key="k", value="new"))["ok"]
    asked = Asked(cluster.now + 60)
    asked.is_writable = False  # type: ignore[attr-defined]
    replica.reads._deferred.append((prepare_read({"op": "get", "key": "k"}), asked))
    replica.raft.reapply(old.applied)
    replica.restored(old)
    asked.is_writable = True  # type: ignore[attr-defined]
    replica.reads.tick(cluster.now)
    replica.reads.answer()  # before the log is applied again
    assert cluster.answer(asked)["value"] == "new"


def test_a_write_forwarded_to_a_follower_is_never_applied() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    follower, other = followers(cluster)
    replica = cluster.replicas[follower]
    replica.step(Forward(other, follower, replica.raft.term, 7, (1 << 40,), (b'["put","k",1]',)), cluster.now)
    cluster.answer(cluster.write(leader, key="x", value=0))
    for _ in range(50):
        cluster.turn()
    assert cluster.answer(cluster.read(leader, "k"))["found"] is False


def test_a_leader_whose_digest_differs_from_the_majority_marks_itself_as_corrupt() -> None:
    cluster = ReplicaCluster()
    cluster.net.waived.add(DIGEST)
    leader = cluster.leader()
    cluster.replicas[leader].machine.table.digest += 1
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"] is True
    cluster.until(lambda: cluster.replicas[leader].state.corrupt)
    new = cluster.leader(other_than=leader)
    assert not any(cluster.replicas[name].state.corrupt for name in followers(cluster) if name != leader), new


def test_a_digest_mismatch_in_a_two_member_cluster_marks_neither_member_as_corrupt() -> None:
    cluster = ReplicaCluster("ab")
    cluster.net.waived.add(DIGEST)
    leader = cluster.leader()
    (follower,) = followers(cluster)
    cluster.replicas[follower].machine.table.digest += 1
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"] is True
    cluster.until(lambda: all(replica.digests.disputed for replica in cluster.replicas.values()))
    for _ in range(100):
        cluster.turn()
    assert not any(replica.state.corrupt for replica in cluster.replicas.values())


def test_a_corrupt_leader_hands_over_and_the_new_leader_accepts_its_snapshot_request() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    cluster.replicas[leader].mark_corrupt("the test says so")
    cluster.until(lambda: any(r.state.is_leader for n, r in cluster.replicas.items() if n != leader))
    new = cluster.leader(other_than=leader)
    assert cluster.answer(cluster.write(new, key="k", value=1))["ok"] is True
    replica = cluster.replicas[leader]
    replica.state.send(SnapshotRequest(leader, new, replica.raft.term))
    seen: list[str] = []
    original = cluster.replicas[new].raft.ready

    def ready(now: float) -> object:
        out = original(now)
        seen.extend(out.needs_snapshot)
        return out

    cluster.replicas[new].raft.ready = ready  # type: ignore[method-assign, assignment]
    cluster.until(lambda: seen)
    assert seen == [leader]


def test_a_replaced_state_machine_catches_up_by_replaying_the_log() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    follower = followers(cluster)[0]
    for i in range(5):
        assert cluster.answer(cluster.write(leader, "incr", key="n"))["value"] == i + 1
    replica = cluster.replicas[follower]
    cluster.until(lambda: replica.machine.applied == cluster.replicas[leader].machine.applied)
    replica.mark_corrupt("the test says so")
    fresh = StateMachine(MemoryTable(), 0)
    replica.raft.reapply(0)
    replica.restored(fresh)
    cluster.until(lambda: fresh.applied == cluster.replicas[leader].machine.applied)
    assert fresh.table.digest == cluster.replicas[leader].machine.table.digest
    assert cluster.answer(cluster.read(follower, "n"))["value"] == 5


@pytest.mark.parametrize("together", [False, True], ids=["one batch after another", "looked up together"])
def test_replay_after_a_restart_produces_the_same_rows_and_history_size(together: bool) -> None:
    cluster = ReplicaCluster("a")
    histories = [History(), History()]
    cluster.replicas["a"].machine.on_changes = histories[0].take
    cluster.leader()
    values = [*hostile_values.STRINGS, *hostile_values.SCALARS, hostile_values.DEEP]
    for number, value in enumerate(values):
        cluster.write("a", key=f"key {number} {value if type(value) is str else ''}", value=value)
        if together:
            cluster.turn()  # so that many batches come of it
    cluster.until(lambda: cluster.replicas["a"].idle)
    before = cluster.replicas["a"].machine
    cluster.start("a")
    after = cluster.replicas["a"].machine
    after.on_changes = histories[1].take
    cluster.until(lambda: after.applied >= before.applied)
    assert dict(after.table.rows()) == dict(before.table.rows())
    assert after.table.count() == len(values)
    assert [strict_json.decode_value(row[0]) for _, row in before.table.rows()] == [
        value for _, value in sorted((f"key {n} {v if type(v) is str else ''}", v) for n, v in enumerate(values))
    ]
    sizes = [sum(page.size_bytes for page in history._pages) for history in histories]
    assert sizes[0] == sizes[1] > 0


def test_while_a_majority_of_the_disks_is_full_only_deletions_are_taken() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    full, follower = followers(cluster)
    assert cluster.answer(cluster.write(leader, key="k", value=1))["ok"] is True
    cluster.replicas[full].state.free_space = FreeSpace.REMOVALS
    cluster.until(lambda: cluster.replicas[leader].state.full_members == [full])
    assert cluster.answer(cluster.write(full, key="k", value=2))["ok"] is True, "two have room"
    cluster.replicas[follower].state.free_space = FreeSpace.REMOVALS
    cluster.until(lambda: len(cluster.replicas[leader].state.full_members) == 2)
    for name in (leader, full):
        reply = cluster.answer(cluster.write(name, key="k", value=3))
        assert reply["error"] == "read_only"
        assert f"The disk is full on {min(full, follower)}, {max(full, follower)}: free some" in str(reply["message"])
        assert (
            cluster.answer(
                cluster.write(name, "txn", then=[{"op": "delete", "key": "k"}, {"op": "put", "key": "k", "value": 1}])
            )["error"]
            == "read_only"
        )
        assert (
            cluster.answer(cluster.write(name, "txn", then=[{"op": "delete", "key": "k"}, {"op": "get", "key": "k"}]))[
                "ok"
            ]
            is True
        )
        assert cluster.answer(cluster.write(name, "delete", key="k"))["ok"] is True
    cluster.replicas[full].state.free_space = cluster.replicas[follower].state.free_space = FreeSpace.NOTHING
    cluster.until(lambda: cluster.replicas[leader].state.space_for_writes is FreeSpace.NOTHING)
    assert cluster.answer(cluster.write(full, "delete", key="k"))["error"] == "read_only"
    cluster.replicas[full].state.free_space = FreeSpace.EVERYTHING
    cluster.until(lambda: cluster.replicas[leader].state.full_members == [follower])
    assert cluster.answer(cluster.write(leader, key="k", value=4))["ok"] is True


@pytest.mark.parametrize("full,error", [(1, "no_leader"), (2, "read_only"), (3, "read_only")])
def test_a_leaderless_member_reports_read_only_if_a_majority_of_disks_are_full(full: int, error: str) -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    states = [cluster.replicas[name].state for name in (leader, *followers(cluster))]
    for state in states:
        state.set_log_waits(True)  # so nobody campaigns
    for state in states[:full]:
        state.free_space = FreeSpace.NOTHING
    states[0].raft.resign()
    cluster.until(lambda: len(states[0].full_members) == full)
    assert cluster.answer(cluster.write(leader, key="k", value=1))["error"] == error
    assert cluster.answer(cluster.write(leader, "delete", key="k"))["error"] == "no_leader", "a leader may take it"


# --------------------------------------------- large messages, busy members


def test_a_follower_does_not_acknowledge_entries_truncated_by_a_newer_term() -> None:
    """In one turn, the follower gets a leader's last entries, a TimeoutNow, and the entries of another new leader."""

    def entries(first: int, last: int, term: int) -> Batch:
        count = last - first + 1
        return encode_batch(first, term, 0, [b'["noop"]'] * count, [["noop"]] * count)

    members = tuple(Member(id, id, f"{id}:1", voter=True) for id in "fwxyz")
    raft = Raft(
        "f", "f", RaftLog(lambda index: b"", batches=[entries(1, 90, 4)]), HardState(4, "w"),
        Configuration("c", "bully", members), Bully(0.75, random.Random(1)), 0.0,
    )  # fmt: skip
    raft.step(Append("w", "f", 4, 90, 4, 90, 0, (entries(91, 100, 4),)), 0.1)
    raft.step(TimeoutNow("w", "f", 4), 0.1)
    raft.step(Append("x", "f", 5, 90, 4, 90, 0, (entries(91, 91, 5),)), 0.1)
    acknowledged = [m.match for m in raft.ready(0.1).after_save if isinstance(m, AppendReply)]
    assert acknowledged == [91] == [raft.log.last_index]


@pytest.mark.parametrize("turn_s", [0.025, 0.09, 0.11, 0.4])
def test_a_follower_with_a_slow_event_loop_still_starts_an_election(cluster: ReplicaCluster, turn_s: float) -> None:
    follower = cluster.replicas[a_follower(cluster)].raft
    now = cluster.now
    follower.disconnected(str(follower.leader), now)
    for _ in range(int(5 / turn_s)):
        now += turn_s
        follower.tick(now)
        if any(isinstance(message, ElectionRequest) for message in follower.ready(now).messages):
            return
    pytest.fail("it asks for no election")


@pytest.mark.slow
@pytest.mark.parametrize("beside", [False, True])
def test_a_leader_does_not_step_down_while_a_large_message_delays_replies(beside: bool) -> None:
    cluster = ReplicaCluster()
    leader = cluster.replicas[cluster.leader()]
    for name in followers(cluster):
        cluster.answer(cluster.write(name, key="k", value=1))
    if beside:
        cluster.write(leader.raft.id, key="small", value=1)
    cluster.write(leader.raft.id, key="large", value="x" * (12 << 20))
    leader.flush(cluster.now)
    for _ in range(60):  # 1.5 s, in which a link of 64 Mbit/s takes that, and the followers' answers wait behind it
        cluster.net.now += 0.025
        leader.tick(cluster.now)
    assert leader.state.is_leader
    for _ in range(120):  # now a part of a large message comes from each of them every now and then
        cluster.net.now += 0.025
        for name in followers(cluster) if leader.state.is_leader else ():
            leader.raft.receiving(name, cluster.now)
        leader.tick(cluster.now)
    assert leader.state.is_leader


def test_a_follower_limits_pending_forwarded_bytes_and_rejects_the_excess_as_overloaded() -> None:
    cluster = ReplicaCluster()
    replica = cluster.replicas[a_follower(cluster)]
    replica.state.send = lambda message: None
    asked = []
    for number in range(100):
        asked.append(cluster.write(replica.raft.id, timeout_s=3600, key="k", value=f"{number}" + "x" * (1 << 20)))
        replica.flush(cluster.now)
    refused = [one.body["error"] for one in asked if one.body is not None]
    assert len(refused) >= 100 - 64 - 17 and set(refused) == {"overloaded"}


def test_a_timed_out_write_does_not_block_later_writes() -> None:
    """A leader that was cut off with a write under way, and will learn what came of it only from a snapshot."""
    cluster = ReplicaCluster()
    name = cluster.leader()
    replica = cluster.replicas[name]
    cluster.isolate(name)
    under_way = cluster.write(name, timeout_s=1.0, key="k", value=1)
    cluster.until(lambda: under_way.done)
    replica.machine = mock.Mock(applied=1 << 40, wraps=replica.machine)  # so nothing is applied here
    cluster.leader(other_than=name)
    cluster.heal()
    cluster.until(lambda: not replica.state.is_leader and replica.state.leader is not None)
    assert cluster.answer(cluster.write(name, key="k", value=2))["ok"] is True


def test_a_leader_whose_disk_hangs_takes_only_so_many_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ddb.raft.UNSAVED_BATCHES_MAX", 10)
    cluster = ReplicaCluster()
    name = cluster.leader()
    cluster.disks[name].writes = False
    large = [cluster.write(name, key="large", value="x" * (1 << 20)) for _ in range(4)]
    for _ in range(100):
        cluster.turn()
    assert sum(one.done for one in large) == 2, "the first one was more than enough, but two may be under way"
    cluster.disks[name].writes = True
    cluster.until(lambda: all(one.done for one in large))
    cluster.disks[name].writes = False
    asked = [cluster.write(name, key="k", value=0)]
    for number in range(100):
        asked.append(cluster.write(name, key="k", value=number))
        for _ in range(5):
            cluster.turn()
    done = sum(one.done for one in asked)
    assert 5 <= done < 20
    cluster.disks[name].writes = True
    cluster.until(lambda: all(one.done for one in asked))


def test_revoking_a_lease_with_many_keys_gets_its_own_batch() -> None:
    cluster = ReplicaCluster("a")
    replica = cluster.replicas[cluster.leader()]
    leases = [int(str(cluster.answer(cluster.write("a", "lease_grant", ttl=600))["lease"])) for _ in range(3)]
    for lease in leases:
        cluster.answer(cluster.write("a", "batch", ops=[
            {"op": "put", "key": f"{lease}/{number}", "value": 1, "lease": lease} for number in range(5000)
        ]))  # fmt: skip
    before = replica.raft.log.count_after(0)
    ended = [cluster.write("a", "lease_revoke", lease=lease) for lease in leases]
    assert [cluster.answer(asked)["deleted"] for asked in ended] == [5000] * 3
    assert replica.raft.log.count_after(0) == before + 3


def test_a_corrupt_leader_fails_its_in_flight_writes_and_forwards_new_ones() -> None:
    cluster = ReplicaCluster()
    name = cluster.leader()
    replica = cluster.replicas[name]
    under_way, change = cluster.write(name, key="k", value=1), Asked(cluster.now + 5)
    replica.flush(cluster.now)
    replica.writes.change(replace(replica.raft.config, removed=("gone",)), change, cluster.now)
    replica.mark_corrupt("the test says so")
    assert [one.body and one.body["error"] for one in (under_way, change)] == ["timeout", "timeout"]
    cluster.leader(other_than=name)
    assert cluster.answer(cluster.write(name, key="k", value=2))["ok"] is True


def test_a_configuration_change_overwritten_by_a_new_leader_is_reported_as_not_applied() -> None:
    cluster = ReplicaCluster()
    old = cluster.leader()
    raft, asked = cluster.replicas[old].raft, Asked(cluster.now + 60)
    cluster.until(lambda: raft.has_committed_in_term)
    cluster.isolate(old)
    cluster.replicas[old].writes.change(replace(raft.config, removed=("gone",)), asked, cluster.now)
    cluster.leader(other_than=old)
    cluster.heal()
    refused = cluster.answer(asked)
    assert refused["error"] == "no_leader" and "was not applied" in str(refused["message"])
    assert raft.config.removed == ()


def test_a_damaged_row_found_during_prefetch_marks_the_member_as_corrupt() -> None:
    class Damaged(Filed):
        def prefetch(
            self, keys: Collection[str], overwritten: Collection[str] = (), blind: Collection[str] = ()
        ) -> None:
            raise CorruptStore("damaged")

    cluster = ReplicaCluster()
    leader, follower = cluster.leader(), cluster.replicas[followers(cluster)[0]]
    follower.machine = StateMachine(Damaged(), follower.machine.applied)
    for value in (1, 2):
        assert cluster.answer(cluster.write(leader, key="k", value=value))["ok"] is True
        cluster.until(lambda: follower.state.corrupt)


def test_a_follower_restored_from_an_up_to_date_snapshot_reports_the_log_as_applied() -> None:
    cluster = ReplicaCluster()
    leader = cluster.replicas[cluster.leader()]
    assert cluster.answer(cluster.write(leader.raft.id, key="k", value=1))["ok"] is True
    for name in followers(cluster):
        cluster.until(lambda name=name: cluster.replicas[name].machine.applied == leader.machine.applied)  # type: ignore[misc]
        cluster.replicas[name].restored(cluster.replicas[name].machine)
        leader.disconnected(name, cluster.now)
        leader.connected(name)
    cluster.until(lambda: all(progress.has_applied for progress in leader.raft.progress.values()))
