"""Raft when something is lost or late: replies, entries that a disk had saved, or a member whose reply is awaited."""

from __future__ import annotations

import pytest

from ddb.errors import BadRequest, Fatal, Superseded
from ddb.protocol.messages import Append, RaftMessage, VoteRequest
from ddb.replication import Sending
from tests.support.raft_net import Net


def unheard(probing: bool) -> Net:
    """n1 leads, and all replies from n3 are lost. n1 has compacted the entries that n3 has yet to acknowledge."""
    net = Net(3)
    net.elect("n1")
    net.put()
    net.settle()
    if probing:
        net.disconnect("n1", "n3")
    net.cut.add(("n3", "n1"))
    for _ in range(8):
        net.put()
        net.settle()
    net.peers["n1"].checkpoint()
    assert net["n1"].log.base_index == 10
    return net


@pytest.mark.parametrize("probing", [False, True])
def test_a_member_whose_replies_were_lost_catches_up_by_snapshot_once_the_link_heals(probing: bool) -> None:
    net = unheard(probing)
    net.cut.clear()  # the link heals without any member seeing a new connection
    net.put()
    assert net.run(1.0, lambda: net.peers["n3"].applied == 11)


@pytest.mark.parametrize("probing", [False, True])
def test_no_snapshot_is_sent_to_an_unresponsive_member(probing: bool) -> None:
    net = unheard(probing)
    assert not net.run(5.0, lambda: net["n1"].progress["n3"].sending is Sending.SNAPSHOT)
    assert net.leader == "n1"


def forgetful(dispensable: bool) -> Net:
    """n3 has acknowledged an entry, and its disk has lost it. If `dispensable`, n2 is reachable, so that the leader
    has a majority without n3."""
    net = Net(3)
    net.elect("n1")
    net.put()
    net.run(0.2)
    if not dispensable:
        net.isolate("n2")
    net.put()
    net.settle()
    net.crash("n3", forget=1)
    return net


def test_a_member_that_lost_acknowledged_entries_gives_up_its_data() -> None:
    with pytest.raises(Superseded, match="acknowledged 3 log entries, but only 2 are on its disk"):
        net = forgetful(dispensable=True)
        net.start("n3")
        net.run(0.5)


def test_a_member_that_lost_entries_keeps_its_data_if_it_is_needed_for_a_majority() -> None:
    with pytest.raises(Fatal, match="Start another node") as ended:
        net = forgetful(dispensable=False)
        net.now += 0.8  # n2 has now been silent for more than an election timeout
        net.start("n3")
        net.settle()
    assert not isinstance(ended.value, Superseded)


def test_a_term_that_no_election_can_have_reached_is_refused() -> None:
    net = Net(3)
    net.elect("n1")
    for message in (VoteRequest("n3", "n2", 1 << 61, 9, 9, transfer=True), Append("n3", "n2", 1 << 61, 0, 0, 0, 0)):
        with pytest.raises(BadRequest, match="implausibly far ahead"):
            net["n2"].step(message, net.now)
    assert net["n2"].term == 1


@pytest.mark.parametrize(("voters", "removed"), [(2, "n2"), (4, "n4")])
def test_a_pending_read_completes_after_the_member_it_was_waiting_for_is_removed(voters: int, removed: str) -> None:
    net = Net(voters)
    net.elect("n1")
    net.put()
    net.run(0.2)
    net.read("n1", 7)
    missing = {"n2"} if voters == 2 else {"n3", "n4"}
    net.wire = [m for m in net.wire if m.dst not in missing]  # these members never get the round, so they don't answer
    net.settle()
    assert (7, 2) not in net.peers["n1"].answered
    net.cut |= {(removed, "n1"), ("n3", "n1")}
    net.change(net.leading.config.without(removed))
    net.cut.clear()
    net.settle()
    assert (7, 2) in net.peers["n1"].answered


@pytest.mark.slow
@pytest.mark.parametrize("election", ["bully", "raft"])
@pytest.mark.parametrize("delay_s", [0.1, 0.2, 0.3])
def test_an_election_completes_despite_high_network_latency(election: str, delay_s: float) -> None:
    """Answers to a pre-vote still count if they arrive after it was repeated."""
    for seed in range(5):
        net = Net(5, election=election, seed=seed)
        net.crash("n5")
        under_way: list[tuple[float, RaftMessage]] = []
        while net.leader is None or not net.leading.has_committed_in_term:
            assert net.now < 20.0, f"seed {seed}: nobody leads after 20 s: {net.running}"
            net.tick(seconds=net.timing.tick_s)
            under_way += [(net.now + delay_s, m) for m in net.wire]
            net.wire.clear()
            while under_way and under_way[0][0] <= net.now:
                net.hand(under_way.pop(0)[1])
