"""Each invariant can be violated: a healthy cluster violates none, and each function here makes it violate one."""

from __future__ import annotations

import logging
import pickle
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

import pytest

from ddb.protocol.messages import (
    Append,
    AppendReply,
    Batch,
    Configuration,
    ElectionReply,
    ElectionRequest,
    HardState,
    Member,
    ReadReply,
    ReadRequest,
    Role,
    VoteReply,
    VoteRequest,
)
from ddb.raft import Raft
from ddb.tools.sim import invariants
from ddb.tools.sim.invariants import Invariants, Violation
from ddb.tools.sim.trace import brief
from tests.support.proving import few
from tests.support.simulated import Simulated


class Healthy(Simulated):
    """A cluster of three nodes that agree. `first` leads, `follower` and `other` follow."""

    is_traced = True

    def __init__(self) -> None:
        super().__init__(3, expect=3)
        self.settle()
        self.first = self.leader
        self.follower, self.other = self.followers

    def id(self, name: str) -> str:
        return self.node(name).identity.id

    def turn(self, name: str) -> None:
        """Let the invariants see what was changed on `name`."""
        host = self.cluster.hosts[name]
        host.on_turn_done(host)

    def sends(self, src: str, kind: type[Any], dst: str, **fields: Any) -> None:
        self.node(src).engine.replica.state.send(kind(self.id(src), self.id(dst), **fields))

    def receives(self, dst: str, kind: type[Any], src: str, **fields: Any) -> None:
        self.raft(dst).step(kind(self.id(src), self.id(dst), **fields), self.node(dst).loop.now())

    def applies(self, name: str, batch: Batch) -> None:
        """The node applies `batch` as if it were committed."""
        raft = self.raft(name)
        raft.log.append(batch)
        raft.commit = max(raft.commit, batch.last)
        self.node(name).engine.replica._apply(batch, 0.0)

    def restart(self, name: str) -> None:
        self.cluster.hosts[name].die(power=False)
        self.cluster.hosts[name].start()
        self.wait(lambda: self.cluster.node(name) is not None)

    def write_alone(self) -> None:
        """The leader appends an entry that nobody else receives."""
        self.cut_off(self.first)
        before = self.raft(self.first).log.last_index
        self.cluster.ask({"op": "put", "key": "a", "value": 1}, at=self.first)
        self.wait(lambda: self.raft(self.first).log.last_index > before)


@pytest.fixture
def healthy() -> Iterator[Healthy]:
    level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        found = Healthy()
        yield found
        for host in found.cluster.hosts.values():
            host.disk.wipe()
    finally:
        logging.disable(level)


def a_batch(index: int, term: int, value: int = 1) -> Batch:
    data = b'{"first":%d,"last":%d,"term":%d,"at":1,"entries":[["put","k",%d]]}' % (index, index, term, value)
    return Batch(index, index, term, data, 1, [["put", "k", value]])


# --- a way to violate each invariant

Breach = Callable[[Healthy], None]
BREACHES: Final[list[tuple[str, Breach]]] = []


def violates(invariant: str) -> Callable[[Breach], Breach]:
    """The function makes a healthy cluster violate `invariant`."""

    def remember(breach: Breach) -> Breach:
        BREACHES.append((invariant, breach))
        return breach

    return remember


@violates(invariants.ONE_LEADER)
def two_members_lead_in_one_term(c: Healthy) -> None:
    c.raft(c.follower).role = Role.LEADER
    c.turn(c.follower)


@violates(invariants.ONE_LEADER)
def a_follower_sends_entries(c: Healthy) -> None:
    term = c.raft(c.follower).term
    c.sends(c.follower, Append, c.other, term=term, prev_index=0, prev_term=0, commit=0, round=1, batches=())


@violates(invariants.ONE_VOTE)
def a_member_votes_twice_with_a_crash_in_between(c: Healthy) -> None:
    c.sends(c.follower, VoteReply, c.first, term=1, granted=True)
    c.restart(c.follower)
    c.sends(c.follower, VoteReply, c.other, term=1, granted=True)


@violates(invariants.ONE_VOTE)
def a_member_votes_for_another_and_for_itself(c: Healthy) -> None:
    c.sends(c.follower, VoteReply, c.first, term=1, granted=True)
    c.sends(c.follower, VoteRequest, c.other, term=1, last_index=9, last_term=9, transfer=True)


@violates(invariants.VOTE_ON_DISK)
def a_vote_is_not_on_disk(c: Healthy) -> None:
    state = c.node(c.follower).engine.log.hard_state
    assert state.vote != c.id(c.other)
    c.sends(c.follower, VoteReply, c.other, term=state.term, granted=True)


@violates(invariants.TERM_ON_DISK)
def a_term_is_not_on_disk(c: Healthy) -> None:
    term = c.node(c.follower).engine.log.hard_state.term + 1
    c.sends(c.follower, AppendReply, c.first, term=term, ok=False, match=0, round=1)


@violates(invariants.TERM_BACK)
def a_term_decreases(c: Healthy) -> None:
    c.raft(c.follower).term -= 1
    c.turn(c.follower)


@violates(invariants.TERM_BACK)
def a_disk_forgets_a_term_that_was_sent(c: Healthy) -> None:
    disk = c.cluster.hosts[c.follower].disk
    before, term = disk.copy(), c.raft(c.follower).term
    id = c.id(c.follower)
    c.cluster.hosts[c.first].die(power=False)
    c.wait(lambda: c.cluster.history.terms[id] > term)
    c.cluster.hosts[c.follower].die(power=False)
    disk.wipe()
    for path in before.names:
        disk.put(path, before.content(path))
    c.cluster.hosts[c.follower].start()
    c.wait(lambda: c.cluster.node(c.follower))


@violates(invariants.NOT_BESIDE)
def a_member_that_hears_a_leader_supports_a_candidate(c: Healthy) -> None:
    c.receives(c.follower, ElectionRequest, c.other, term=1, last_term=9, last_index=9, name="x", ask=7)
    c.sends(c.follower, ElectionReply, c.other, term=1, answer="yield", ask=7)


@violates(invariants.ASKED_FIRST)
def a_member_stands_without_support(c: Healthy) -> None:
    raft = c.raft(c.follower)
    raft.term, raft.vote = raft.term + 1, raft.id
    c.turn(c.follower)


@violates(invariants.ACK_ON_DISK)
def an_acknowledged_entry_is_not_on_disk(c: Healthy) -> None:
    raft = c.raft(c.follower)
    c.sends(c.follower, AppendReply, c.first, term=raft.term, ok=True, match=raft.log.last_index + 1, round=1)


@violates(invariants.ACK_CHECKED)
def a_member_acknowledges_what_the_leader_has_not_named(c: Healthy) -> None:
    raft = c.raft(c.follower)
    c.restart(c.follower)  # so that it has not compared anything yet
    c.sends(c.follower, AppendReply, c.first, term=raft.term, ok=True, match=raft.log.last_index, round=1)


@violates(invariants.DURABLE)
def an_entry_counts_as_durable_too_early(c: Healthy) -> None:
    raft = c.raft(c.follower)
    raft.log.append(a_batch(raft.log.last_index + 1, raft.term))
    raft.durable = raft.log.last_index
    c.turn(c.follower)


@violates(invariants.COMMIT_BACK)
def a_commit_index_decreases(c: Healthy) -> None:
    c.raft(c.follower).commit -= 1
    c.turn(c.follower)


@violates(invariants.APPEND_ONLY)
def a_leader_truncates_its_log(c: Healthy) -> None:
    c.write_alone()
    c.turn(c.first)
    log = c.raft(c.first).log
    log.truncate(log.last_index)
    c.turn(c.first)


@violates(invariants.LOG_MATCHING)
def two_entries_have_one_index_and_term(c: Healthy) -> None:
    last = c.raft(c.follower).log.batches()[-1]
    c.node(c.follower).engine.log_writer.save(None, [a_batch(last.first, last.term)])


@violates(invariants.LOG_MATCHING)
def one_entry_has_two_pasts(c: Healthy) -> None:
    raft, other = c.raft(c.follower), c.raft(c.other)
    index = raft.log.last_index + 1
    batch = a_batch(index, raft.term)
    raft.log.append(batch)
    c.node(c.follower).engine.log_writer.save(None, [batch])
    other.log.truncate(index - 1)
    other.log.append(a_batch(index - 1, raft.term - 1))
    other.log.append(batch)
    c.node(c.other).engine.log_writer.save(None, [batch])


@violates(invariants.COMPLETENESS)
def a_leader_lacks_a_committed_entry(c: Healthy) -> None:
    raft = c.raft(c.follower)
    raft.log.truncate(raft.log.last_index)
    raft.role, raft.term = Role.LEADER, raft.term + 1
    c.turn(c.follower)


@violates(invariants.MACHINE_SAFETY)
def two_members_apply_different_entries(c: Healthy) -> None:
    index, term = c.raft(c.follower).commit + 1, c.raft(c.follower).term
    c.applies(c.follower, a_batch(index, term, 1))
    c.applies(c.other, a_batch(index, term, 2))


@violates(invariants.MAJORITY)
def a_leader_commits_an_entry_that_others_have_not_saved(c: Healthy) -> None:
    c.write_alone()
    raft = c.raft(c.first)
    c.raft(c.follower).log.append(raft.log.batches()[-1])  # in memory
    raft.commit = raft.log.last_index
    c.turn(c.first)


@violates(invariants.OWN_TERM)
def a_leader_commits_an_entry_of_another_term_by_counting(c: Healthy) -> None:
    c.write_alone()
    raft = c.raft(c.first)
    raft.term += 1
    raft.commit = raft.log.last_index
    c.turn(c.first)


@violates(invariants.DIGEST)
def two_members_have_different_digests(c: Healthy) -> None:
    machine = c.node(c.other).engine.replica.machine
    machine.table.digest ^= 1
    c.node(c.other).engine.replica.restored(machine)


@violates(invariants.READ_INDEX)
def a_read_sees_the_past(c: Healthy) -> None:
    raft = c.raft(c.first)
    raft.read(4711)
    raft._out.reads.append((4711, raft.commit - 1))
    c.node(c.first).engine.replica.flush(c.node(c.first).loop.now())


@violates(invariants.CONFIRMED)
def a_leader_answers_a_read_without_asking_anybody(c: Healthy) -> None:
    raft = c.raft(c.first)
    c.receives(c.first, ReadRequest, c.other, term=raft.term, ticket=4711)
    c.sends(c.first, ReadReply, c.other, term=raft.term, ticket=4711, index=raft.commit, steady_ms=1)


def _candidate(c: Healthy, *voters: str) -> Raft:
    """The follower stands in the next term, and these members vote for it."""
    raft = c.raft(c.follower)
    raft.role, raft.term, raft.vote = Role.CANDIDATE, raft.term + 1, raft.id
    raft._saved = HardState(raft.term, raft.id)
    c.turn(c.follower)
    for voter in voters:
        c.receives(c.follower, VoteReply, voter, term=raft.term, granted=True)
    return raft


@violates(invariants.ELECTED)
def a_leader_has_votes_of_an_older_term(c: Healthy) -> None:
    raft = _candidate(c, c.other)
    raft.role = Role.CANDIDATE
    raft.term += 1
    c.receives(c.follower, VoteReply, c.other, term=raft.term - 1, granted=True)
    raft.role = Role.LEADER
    c.turn(c.follower)


@violates(invariants.MEMBER_LEADS)
def a_learner_leads(c: Healthy) -> None:
    raft = _candidate(c, c.other, c.first)
    raft.role = Role.LEADER
    raft._set_configs([(raft.config_index, raft.config.with_member(Member(raft.id, "x", "x:1", False)))])
    c.turn(c.follower)


@violates(invariants.REMOVED)
def a_leader_leads_after_its_removal(c: Healthy) -> None:
    raft = c.raft(c.first)
    raft._set_configs([(raft.config_index, raft.config.without(raft.id))])
    c.turn(c.first)


@violates(invariants.SNAPSHOT_CONFIG)
def a_snapshot_has_a_later_configuration(c: Healthy) -> None:
    replica = c.node(c.follower).engine.replica
    replica.raft._set_configs([(0, Configuration("x"))])
    replica.restored(replica.machine)


@violates(invariants.SNAPSHOT_LOGGED)
def a_snapshot_is_ahead_of_the_log(c: Healthy) -> None:
    node = c.node(c.follower)
    store: Any = node.engine.replica.machine.table
    store.begin_checkpoint(node.engine.log.last[0] + 1, 1, None)
    c.turn(c.follower)


@violates(invariants.ONE_CLUSTER)
def two_clusters_are_founded(c: Healthy) -> None:
    data = c.node(c.follower).identity.data
    data.identity = replace(data.identity, cluster="another")
    c.turn(c.follower)


# --- tests


@pytest.mark.parametrize(("invariant", "breach"), few(BREACHES, 5), ids=[breach.__name__ for _, breach in BREACHES])
def test_a_violation_is_noticed_at_once(
    healthy: Healthy, invariant: str, breach: Breach, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = list[str]()  # some breaches violate others as well
    monkeypatch.setattr(Invariants, "fail", lambda self, invariant, evidence: found.append(invariant))
    breach(healthy)
    assert invariant in found


def test_every_invariant_has_a_violation_test_and_cites_its_source() -> None:
    names = {value for name, value in vars(invariants).items() if name.isupper() and isinstance(value, str)}
    assert names - {invariant for invariant, _ in BREACHES} == {invariants.ASSERTIONS}
    assert {name for name in names if not name.endswith(")")} == {invariants.ASSERTIONS, invariants.ONE_CLUSTER}


def test_a_violation_can_be_sent_between_processes() -> None:
    copy = pickle.loads(pickle.dumps(Violation(invariants.DIGEST, "n1", "why")))
    assert str(copy) == f"{invariants.DIGEST}\n    noticed on n1: why"


def test_repeated_and_refused_votes_violate_nothing(healthy: Healthy) -> None:
    for _ in range(2):
        healthy.sends(healthy.follower, VoteReply, healthy.first, term=1, granted=True)
    healthy.sends(healthy.follower, VoteReply, healthy.other, term=1, granted=False)


def test_an_acknowledged_entry_still_counts_toward_a_majority_after_a_disk_is_replaced(
    healthy: Healthy,
) -> None:
    healthy.write_alone()
    raft, history = healthy.raft(healthy.first), healthy.cluster.history
    last = raft.log.batches()[-1]
    history.on_disk[healthy.id(healthy.follower)][last.last] = last.term
    history.forget(healthy.id(healthy.follower))
    history.on_disk[healthy.id(healthy.follower)] = {}
    history.on_disk[raft.id][last.last] = last.term
    raft.commit = last.last
    healthy.turn(healthy.first)


def test_the_trace_says_what_is_sent_received_saved_and_applied(healthy: Healthy) -> None:
    text, name = "\n".join(healthy.trace), healthy.first
    for part in (f"{name} > ", f"{name} < ", f"{name} has saved ", f"{name} applies ", f"{name} is leader in term "):
        assert part in text
    request = VoteRequest("a", "b", 3, 2, 9, False)
    assert brief(request) == "VoteRequest(term=3, last_term=2, last_index=9)"
