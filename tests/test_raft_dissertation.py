"""Raft, claim by claim: members, snapshots, reads, transfer, and leaders that are kept or dismissed.

Like test_raft_paper.py for section 5 of the paper, each test here checks one sentence: of the paper's later sections
(§), or of the dissertation ("Consensus: Bridging Theory and Practice", Ongaro 2014; diss.). The main rules are
scripts (tests/scripts).
"""

from __future__ import annotations

import pytest

from ddb.errors import BadRequest, NoLeader
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Configuration,
    ElectionReply,
    Member,
    Role,
    TimeoutNow,
)
from tests.support.raft_net import Net, append, appends, entry, led_by, take, terms, with_log

pytestmark = pytest.mark.parametrize("election", ["bully", "raft"])


# --- §6 and diss. §4: membership -------------------------------------------------------------------------------------


def member(id: str, voter: bool = True) -> Member:
    return Member(id, id, id, voter)


def promote(net: Net, id: str) -> Configuration:
    return net.leading.config.with_member(member(id))


def test_a_membership_change_may_add_or_remove_only_one_voter(election: str) -> None:
    """Diss. §4.1: majorities of old and new overlap only if one server is added or removed."""
    net = led_by("n1", 3, election)
    with pytest.raises(BadRequest):
        net.change(net["n1"].config.without("n2").without("n3"))
    with pytest.raises(BadRequest):
        net.change(net["n1"].config.without("n2").with_member(member("n4")))


def test_the_last_voter_cannot_be_removed(election: str) -> None:
    """Diss. §4.1: without any voter, there would be no majority to decide anything."""
    net = led_by("n1", 1, election, learners=["n2"])
    with pytest.raises(BadRequest):
        net.change(net["n1"].config.without("n1"))


def test_only_a_leader_changes_the_members(election: str) -> None:
    """Diss. §4.1: a change is a log entry, and only a leader appends entries."""
    net = led_by("n1", 3, election)
    with pytest.raises(NoLeader):
        net["n2"].change(net["n2"].config.without("n3"), 0)


def test_a_learner_never_starts_an_election(election: str) -> None:
    """Diss. §4.2.1: non-voting members don't start elections."""
    net = led_by("n1", 1, election, learners=["n2"])
    net.crash("n1")
    assert not net.run(10.0, lambda: net["n2"].role is not Role.FOLLOWER)
    net.hand(TimeoutNow("n1", "n2", 1))
    assert net["n2"].role_shown is Role.LEARNER


def test_a_new_member_catches_up_and_is_promoted(election: str) -> None:
    """Diss. §4.2.1: a server is first replicated to, and then made a voter."""
    net = led_by("n1", 3, election)
    for _ in range(20):
        net.put()
        net.settle()
    net.change(net["n1"].config.with_member(member("n4", voter=False)))
    net.join("n4")
    net.run(1.0)
    net.change(promote(net, "n4"))
    net.run(1.0)
    net.crash("n2")
    batch = net.put()
    net.run(1.0)
    assert net["n1"].commit == net["n4"].commit == batch.last


def test_a_removed_member_cannot_disrupt_the_cluster_by_starting_elections(election: str) -> None:
    """Diss. §4.2.3: a member that hears a leader neither follows the term of a candidate nor votes for it."""
    net = led_by("n1", 4, election)
    net.isolate("n4")
    net.change(net["n1"].config.without("n4"))
    net.run(1.0)
    net.heal()
    for _ in range(5):
        net.provoke("n4", transfer=False)
        net.run(0.3)
    assert net["n4"].term > 1
    assert (net.leading.id, net["n1"].term) == ("n1", 1)
    assert [net[id].leader for id in ("n1", "n2", "n3")] == ["n1"] * 3


# --- §7 snapshots (the consensus' side) ------------------------------------------------------------------------------


def test_a_follower_that_matches_the_last_compacted_entry_needs_no_snapshot(election: str) -> None:
    """§7: the index and term of the last entry that a snapshot replaces support the consistency check of the next."""
    net = Net(3, election, start=False)
    for id, log in (("n1", [1] * 4 + [3]), ("n2", [1] * 4 + [3]), ("n3", [1] * 4 + [2] * 3)):
        with_log(net, id, log)
        net.start(id)
    net.crash("n3")
    net.elect("n1")
    net.run(0.2)
    net.peers["n1"].checkpoint(keep=2)
    assert net["n1"].log.base_index == 4
    net.start("n3")
    net.run(1.0)
    assert terms(net["n3"]) == [1] * 4 + [3, 4]
    assert net["n3"].log.base_index == 0


def test_an_append_that_starts_before_the_snapshot_index_is_accepted(election: str) -> None:
    """§7: what the snapshot covers is committed, so it can't differ."""
    net = led_by("n1", 3, election)
    for _ in range(3):
        net.put()
    net.run(0.2)
    net.peers["n2"].checkpoint()
    assert net["n2"].log.base_index == 4
    append(net, "n1", "n2", (1, 1), *net["n1"].log.batches(1), entry(5, 1))
    assert [(m.ok, m.match) for m in take(net, AppendReply)] == [(True, 5)]
    assert (net["n2"].log.base_index, net["n2"].log.last_index) == (4, 5)


# --- §8 and diss. §6.4: linearizable reads ---------------------------------------------------------------------------


def answers(net: Net, id: str) -> list[tuple[int, int]]:
    """The reads that `id` may answer now: (ticket, index)."""
    return [*net[id].ready(net.now).reads]


def test_many_reads_share_one_exchange(election: str) -> None:
    """Diss. §6.4: to amortise the cost, any number of read-only queries share one round."""
    net = led_by("n1", 3, election)
    for ticket in range(100):
        net["n1"].read(ticket)
    net.peers["n1"].work()
    assert len(appends(net)) == 2


def test_a_read_is_refused_when_there_is_no_leader(election: str) -> None:
    """Diss. §6.4: no leader, no read index."""
    net = Net(3, election)
    assert not net["n1"].read(1)


def test_heartbeat_replies_from_an_earlier_term_do_not_confirm_a_read(election: str) -> None:
    """Diss. §6.4: the acknowledgements are of this term's heartbeats."""
    net = led_by("n1", 3, election)
    net["n1"].read(1)
    net.peers["n1"].work()
    for m in take(net, Append):
        net.hand(m)
    late = take(net, AppendReply)
    net.elect("n2")
    net.elect("n1")
    net["n1"].read(2)
    net.peers["n1"].work()
    net.wire.clear()
    for m in late:
        net["n1"].step(m, net.now)
    assert answers(net, "n1") == []


# --- diss. §3.10: leadership transfer --------------------------------------------------------------------------------


def test_a_leader_that_hands_over_takes_no_writes(election: str) -> None:
    """Diss. §3.10: the prior leader stops accepting new client requests."""
    net = led_by("n1", 3, election)
    net["n1"].transfer("n2", net.now)
    assert not net["n1"].accepts_writes
    with pytest.raises(NoLeader):
        net.change(net["n1"].config.without("n3"))


def test_a_member_that_cannot_serve_does_not_take_over(election: str) -> None:
    """Diss. §3.10: a member that could not lead ignores the call, and the transfer is called off."""
    net = led_by("n1", 3, election)
    net["n2"].may_campaign = False
    net["n1"].transfer("n2", net.now)
    net.run(2.0)
    assert (net.leader, net["n1"].accepts_writes) == ("n1", True)


# --- diss. §6.2 CheckQuorum, §9.6 PreVote, §4.2.3 stickiness ---------------------------------------------------------


def test_a_leader_without_a_majority_steps_down(election: str) -> None:
    """Diss. §6.2: a leader steps down if an election time-out elapses without a successful round to a majority."""
    net = led_by("n1", 5, election)
    net.isolate("n1", "n2")
    net.run(net.timing.election_timeout_s + 3 * net.timing.heartbeat_s)
    assert net["n1"].role is not Role.LEADER


def test_a_leader_resuming_from_a_long_pause_steps_down_at_its_next_tick(election: str) -> None:
    """Diss. §6.2: answers that queued up while the process was stopped are stale, although they were read just now."""
    net = led_by("n1", 3, election)
    net.tick("n1", net.timing.heartbeat_s)
    for m in take(net, Append):
        net.hand(m)
    queued = take(net, AppendReply)
    net.now += 5.0  # n1 is stopped
    for m in queued:
        net.hand(m)
    assert net["n1"].role is Role.LEADER
    net.tick("n1")
    assert net["n1"].role is Role.FOLLOWER


def test_a_deposed_leader_neither_commits_old_entries_nor_serves_stale_reads(election: str) -> None:
    """§5.4, diss. §6.4: whatever was sent before the stop, majorities overlap: the new leader has moved on."""
    net = led_by("n1", 3, election)
    net.put("old")
    old = [m for m in net.wire if isinstance(m, Append)]
    net.wire.clear()
    net.isolate("n1", noticed=True)
    net.elect("n2")
    net.put("new")
    net.settle()
    net.heal()
    for m in old:
        net.hand(m)
    net.read("n1", 1)
    net.settle()
    assert net["n1"].role is Role.FOLLOWER
    assert net.peers["n1"].answered == []
    net.run(1.0)
    assert [terms(p.up) for p in net.running] == [[1, 2, 2]] * 3


def test_the_leader_of_a_single_node_cluster_never_steps_down(election: str) -> None:
    """Diss. §6.2: a cluster of one has its majority at hand, whatever its clock does."""
    net = led_by("n1", 1, election)
    net.tick(seconds=60.0)
    assert net["n1"].role is Role.LEADER


def test_a_member_cut_off_does_not_raise_its_term(election: str) -> None:
    """Diss. §9.6: a candidate only increments its term if it first learns from a majority that they would vote for
    it."""
    net = led_by("n1", 3, election)
    net.isolate("n3", noticed=True)
    net.run(10.0)
    assert net["n3"].term == 1
    net.heal()
    net.run(1.0)
    assert (net.leader, net["n1"].term) == ("n1", 1)


def test_a_member_with_a_live_leader_rejects_pre_votes(election: str) -> None:
    """Diss. §9.6, §4.2.3: a server that has heard from a leader within the time-out grants no (pre-)vote."""
    net = led_by("n1", 3, election)
    net["n3"].disconnected("n1", net.now)  # n3 alone suspects the leader
    net.tick("n3", net.timing.heartbeat_s)
    net.settle(keep=lambda m: isinstance(m, ElectionReply))
    assert {m.answer for m in net.wire if isinstance(m, ElectionReply)} == {"leader"}
    net.settle()
    assert (net["n3"].term, net.leader) == (1, "n1")


def test_a_killed_leader_is_replaced_without_waiting_for_a_time_out(election: str) -> None:
    """A broken connection starts an election without a timeout, but the winner still needs a majority of votes."""
    net = led_by("n1", 3, election)
    net.crash("n1", noticed=True)
    assert net.run(net.timing.election_timeout_s / 2, lambda: net.leader in ("n2", "n3"))


def test_a_member_with_a_higher_term_accepts_pre_vote_replies_from_lower_terms(election: str) -> None:
    """Diss. §9.6: a pre-vote changes no term, so the answers may come from lower ones."""
    net = Net(3, election, start=False)
    with_log(net, "n3", [1, 1], term=7)
    for id in net.peers:
        net.start(id)
    net.crash("n1")
    assert net.elect().id == "n3"


def test_a_new_leader_tracks_which_followers_have_not_replied_yet(election: str) -> None:
    """A new leader must not count a voter as alive before it has answered (cluster/voters.py relies on that)."""
    net = Net(3, election=election)
    net.crash("n3")
    net.elect("n1")
    assert net["n1"].progress["n2"].has_answered
    assert not net["n1"].progress["n3"].has_answered


# --- beyond the paper: feature levels --------------------------------------------------------------------------------


def test_a_leaders_first_entry_raises_an_older_level_and_a_dead_voter_does_not_hold_it_up(election: str) -> None:
    net = Net(3, election)
    net.crash("n3")
    net["n1"]._level_min = net["n2"]._level_min = 5
    net.elect("n1")
    net.run(0.2)
    assert (net["n2"].config.level, net["n2"].commit, net["n2"].config.voters) == (5, 1, net.first_config.voters)
    net.start("n3")
    net.run(0.5)
    assert net["n3"].config.level == 5
