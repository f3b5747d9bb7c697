"""Raft, claim by claim: elections, replication and safety.

Each test checks one sentence of the paper ("In Search of an Understandable Consensus Algorithm", Ongaro and Ousterhout
2014). Its docstring names the section. The rules of figure 2, and figures 7 and 8, are scripts (tests/scripts). Here are
the tables of cases, and the claims that need a forged message or a look inside. After every step, the `Net` checks the
guarantees of figure 3. What the dissertation adds is in test_raft_dissertation.py.
"""

from __future__ import annotations

import pytest

from ddb.errors import BadRequest, Superseded
from ddb.protocol.messages import Append, AppendReply, HardState, RaftMessage, Role, VoteReply, VoteRequest
from tests.support.raft_net import Net, append, entry, led_by, take

pytestmark = pytest.mark.parametrize("election", ["bully", "raft"])


# --- §5.2 leader election --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("size", "granted", "wins"),
    [(1, 0, True), (2, 0, False), (2, 1, True), (3, 0, False), (3, 1, True), (4, 1, False), (4, 2, True),
     (5, 1, False), (5, 2, True), (5, 4, True)],
)  # fmt: skip
def test_a_majority_of_votes_makes_a_leader(election: str, size: int, granted: int, wins: bool) -> None:
    """§5.2: A candidate wins an election if it receives votes from a majority of the servers for the same term."""
    net = Net(size, election)
    net.provoke("n1")
    for voter in [f"n{i + 2}" for i in range(granted)]:
        for m in take(net, VoteRequest, voter):
            net.hand(m)
    for m in take(net, VoteReply):
        net.hand(m)
    assert (net["n1"].role is Role.LEADER) is wins


def test_nobody_leads_without_a_majority(election: str) -> None:
    """§5.2: The majority rule ensures that at most one candidate can win; without one, nobody does."""
    net = Net(4, election)
    net.crash("n1")
    net.crash("n2")
    assert not net.run(10.0, lambda: net.leader is not None)


# --- §5.3 log replication --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "nonsense",
    [
        Append("n1", "n2", 1, 1, 1, 1, 0, (entry(3, 1),)),
        Append("n1", "n2", 1, 1, 1, 1, 0, (entry(1, 1),)),
        Append("n1", "n2", 1, 1, 1, 1, 0, (entry(2, 1), entry(4, 1))),
        Append("n1", "n2", 5, 1, 1, 1, 0, (entry(2, 4), entry(3, 3))),
        Append("n1", "n2", 5, 1, 1, 1, 0, (entry(2, 6),)),
        AppendReply("n2", "n1", 1, True, 2, 0),
    ],
    ids=repr,
)
def test_a_message_that_contradicts_itself_is_refused_and_changes_nothing(election: str, nonsense: RaftMessage) -> None:
    """§5.3: a leader sends adjoining entries whose terms never go back; a follower acknowledges what it was sent."""
    net = led_by("n1", 3, election)
    before = repr(net[nonsense.dst])
    with pytest.raises(BadRequest):
        net[nonsense.dst].step(nonsense, net.now)
    assert repr(net[nonsense.dst]) == before
    assert net.peers[nonsense.dst].up.ready(net.now).messages == []


def test_logs_are_compared_by_whole_batches(election: str) -> None:
    """§5.3, Log Matching: two logs that share an entry share its whole batch, because one leader appended it."""
    net = Net(3, election, start=False)
    for id in ("n1", "n3"):
        net.peers[id].disk.records = [HardState(3), entry(1, 1), entry(2, 3, count=5)]
    net.peers["n2"].disk.records = [HardState(2), entry(1, 1), entry(2, 2), entry(3, 2, count=7)]
    for id in net.peers:
        net.start(id)
    net.elect("n1")
    assert [(b.first, b.last, b.term) for b in net["n2"].log.batches()] == [(1, 1, 1), (2, 6, 3), (7, 7, 4)]


# --- §5.4 safety -----------------------------------------------------------------------------------------------------


def test_a_new_leader_commits_with_an_entry_of_its_own(election: str) -> None:
    """§8: each leader commits a blank no-op entry into the log at the start of its term."""
    net = led_by("n1", 3, election)
    batch = net["n1"].log.batch_at(1)
    assert (batch.term, batch.data) == (1, b'{"first":1,"last":1,"term":1,"at":0,"entries":[["noop"]]}')


def test_a_committed_entry_is_never_removed(election: str) -> None:
    """§5.4, State Machine Safety: if a leader lacks what is committed here, a disk forgot it. Nothing is
    overwritten."""
    net = led_by("n1", 3, election)
    net.put()
    net.run(0.2)
    with pytest.raises(Superseded, match="without revisions 2 to 2, which n2 had"):
        net["n2"].step(Append("n3", "n2", 9, 1, 1, 0, 0, (entry(2, 9),)), net.now)


def test_entries_that_were_overwritten_before_they_were_saved_are_not_acknowledged(election: str) -> None:
    """Figure 2: an acknowledgement speaks of what is on disk, though two leaders were heard in one turn."""
    net = led_by("n1", 3, election)
    raft = net["n2"]
    raft.step(Append("n1", "n2", 1, 1, 1, 1, 0, (entry(2, 1), entry(3, 1))), net.now)
    raft.step(Append("n3", "n2", 2, 1, 1, 1, 0, (entry(2, 2),)), net.now)
    ready = raft.ready(net.now)
    assert [repr(b) for b in ready.batches] == ["entries 2..2@2"]
    assert [(m.dst, m.match) for m in ready.after_save if isinstance(m, AppendReply)] == [("n3", 2)]


def test_a_finished_disk_write_of_replaced_entries_does_not_advance_the_durable_index(election: str) -> None:
    """Figure 2: the disk reports entries that a new leader has replaced meanwhile; the replacements are not on it
    yet."""
    net = led_by("n1", 3, election)
    net.peers["n2"].disk.writes = False
    append(net, "n1", "n2", (1, 1), entry(2, 1), entry(3, 1))
    net.hand(Append("n3", "n2", 2, 1, 1, 1, 0, (entry(2, 2), entry(3, 2))))
    net.write("n2")
    assert net["n2"].durable == 1
    while net.write("n2"):
        pass
    assert net["n2"].durable == 3


def test_repr_summarizes_the_raft_state_in_one_line(election: str) -> None:
    """Logs, traces and tests all show a member in this form."""
    assert repr(led_by("n2", 3, election)["n2"]) == "n2@1 leader last=1@1 commit=1"
