"""The log explains elections and changes of membership, on simulated time."""

from __future__ import annotations

import logging
from collections import Counter

import pytest

from ddb.config import CheckpointPolicy
from ddb.protocol.messages import ElectionRequest, VoteRequest
from ddb.replica import narrator
from tests.support.simulated import CALM, Simulated

pytestmark = pytest.mark.slow


class Told(Simulated):
    """A settled cluster. If it has three nodes, n3 leads."""

    def __init__(self, caplog, nodes=3, **plan):
        super().__init__(nodes, **{"expect": nodes, "timing": CALM, **plan})
        self._caplog = caplog
        caplog.set_level(logging.INFO, narrator.__name__)
        self.settle()
        if nodes == 3 and self.leader != "n3":
            self.raft(self.leader).transfer(self.raft("n3").id, self.node(self.leader).loop.now())
        self.start = self.lines(7)

    def lines(self, for_s):
        """Let time pass, and return the sentences since the last call."""
        self.run(for_s)
        lines = [record.getMessage() for record in self._caplog.records if record.name == narrator.__name__]
        self._caplog.clear()
        return lines


def assert_told(lines, *parts):
    rest = iter(lines)
    for part in parts:
        assert any(part in line for line in rest), "\n".join([f"missing: {part}", *lines])


@pytest.mark.parametrize(("power", "how"), [(False, "lost its connection to"), (True, "has not heard from")])
def test_an_election_tie_broken_by_node_name_is_explained_in_the_log(caplog, power, how):
    sim = Told(caplog)
    assert sim.lines(10) == []
    sim.cluster.kill("n3", power, 1e9)
    assert_told(
        sim.lines(6),
        f"n2 {how} the leader n3",
        "n2 is asking n1 and n3 whether",
        "n1 deferred to n2: their logs are equal, and the name n2 sorts after n1.",
        "n2 is running for leader",
        "n1 voted for n2",
        "n2 wins with 2 of 3 votes (n1 and n2)",
        "n1 is now following n2",
        "n2 has had no response from n3",
    )


def test_an_election_won_by_the_most_up_to_date_node_is_explained_in_the_log(caplog):
    sim = Told(caplog)
    sim.cluster.network.block([("n3", "n2")])
    rev = sim.put("n3")["rev"]
    assert_told(sim.lines(2), "n1 told n2 that no election is needed: it is still in contact with the leader n3.")
    sim.cluster.kill("n3", True, 1e9)
    lines = sim.lines(3)
    assert_told(lines, f"n1's log is newer (it ends at revision {rev}, and n2's at {rev - 1})", "n1 wins")
    assert "sorts after" not in str(lines)


def test_log_messages_for_raft_elections_mention_random_timeouts_and_not_rank(caplog):
    sim = Told(caplog, election="raft")
    sim.cluster.kill("n3", False, 1e9)
    lines = sim.lines(3)
    assert_told(lines, "at least as up to date", "random timeout")
    assert "rank" not in str(lines) and "sorts after" not in str(lines)


def test_a_leadership_handover_is_explained_in_the_log(caplog):
    sim = Told(caplog)
    sim.cluster.terminate("n3", 1e9)
    lines = sim.lines(3)
    assert_told(lines, "to take over", "at the leader's request", "n3 stepped down", "The previous leader chose it")
    assert "rank" not in str(lines)


def test_a_paused_leader_logs_stepping_down_without_blaming_its_followers(caplog):
    sim = Told(caplog)
    sim.pause("n3", 5)
    lines = sim.lines(7)
    assert_told(lines, "n2 wins", "n3 stepped down", "n3 is now following n2")
    assert "n3 has had no response" not in str(lines) and "learned from n3" not in str(lines)


def test_each_refused_vote_is_logged_with_its_reason(caplog):
    sim = Told(caplog)
    raft, n2, now = sim.raft("n1"), sim.raft("n2").id, sim.node("n1").loop.now()
    term = raft.term
    for asked, at in [(term + 1, now), (term - 1, now), (term, now), (term + 1, now + 1)]:
        raft.step(VoteRequest(n2, raft.id, asked, 0, 0), at)
    raft.step(ElectionRequest(n2, raft.id, term, 0, 99, "n2", 1), now + 1)
    raft.may_campaign = False
    raft.step(ElectionRequest(n2, raft.id, term, 0, 99, "n2", 2), now + 1)
    assert_told(
        sim.lines(0),
        "the leader n3 is alive",
        "a newer term has started",
        "already voted for n3",
        "its own log is newer",
        "n1 told n2 to wait: n1's log is newer (it ends in term",
        "n1 ranks higher than n2 but can't lead right now",
    )


@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_long_partition_is_reported_once(caplog, election):
    sim = Told(caplog, election=election)
    links = sim.cut_off("n3")
    lines = sim.lines(20)
    assert len(set(lines)) == len(lines)
    assert_told(lines, "n3 stepped down because it lost contact", "n3 got no response from n1 and n2.")
    assert sim.lines(120) == []
    sim.cluster.network.unblock(links)
    assert_told(sim.lines(20), "regained contact with n3")


def test_repeated_messages_about_a_flapping_link_are_suppressed_but_elections_are_still_logged(caplog):
    sim = Told(caplog)
    flaps = []
    for _ in range(15):
        links = sim.cut_off("n1")
        sim.put("n3")
        sim.run(4)
        sim.cluster.network.unblock(links)
        flaps.append(sim.lines(7))
    counts = Counter(line for lines in flaps for line in lines)
    assert flaps[1] and not flaps[-1] and max(counts.values()) <= narrator.REPEATS_MAX
    assert_told(counts, "Suppressing repeats")
    sim.cluster.kill("n3", False, 1e9)
    assert_told(sim.lines(3), "n2 lost its connection", "n1 voted for n2", "n2 wins")


def test_a_suppressed_message_is_logged_again_in_the_next_period():
    repeats = narrator._Repeats(retry_s=6)
    logged = [at for at in range(0, 700, 50) if repeats.filter(f"n1 leads term {at}.", at, at)]
    assert logged == [0, 50, 100, 150, 200, 600, 650]


def test_a_second_node_says_why_it_does_not_vote_yet(caplog):
    sim = Told(caplog, nodes=1)
    assert_told(sim.start, "because it is the only voter")
    sim.cluster.join()
    lines = sim.lines(5)
    assert_told(lines, "n2 caught up from revision 0", "waits briefly for a third node")
    assert sim.lines(10) == ["n2 is up to date and was promoted to voter. Voters: n1 and n2."] * 2


@pytest.mark.parametrize(
    ("source", "entries", "is_killed"), [("log", 1000, True), ("log", 1000, False), ("snapshot", 5, True)]
)
def test_a_returning_node_catches_up_without_logging_old_membership_changes(caplog, source, entries, is_killed):
    sim = Told(caplog, replace_after_s=1e6, policy=CheckpointPolicy(entries=entries, retain_entries=1))
    if is_killed:
        sim.cluster.kill("n1", False, 50)
    else:
        sim.pause("n1", 50)
    sim.cluster.join()
    assert_told(sim.lines(5), "n4 joined as a learner", "it remains a spare")
    sim.cluster.kill("n4", False, 1e9)
    assert_told(sim.lines(35), "n4 was dropped from the cluster because it stopped responding")
    for _ in range(50):
        sim.put("n3")
    sim.cluster.join()
    assert_told(sim.lines(5), "n5 joined")
    lines = sim.lines(15)
    assert "n4" not in str(lines) and "n5" not in str(lines)
    assert_told([line for line in lines if line.startswith("n1 caught up")], f"using the leader's {source}")
    assert ("n3 is sending n1 a full snapshot" in str(lines)) == (source == "snapshot")
