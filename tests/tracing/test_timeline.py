"""The timeline explains what happened to a simulated cluster."""

from __future__ import annotations

import random
import re

import pytest

from ddb.node import Node
from ddb.tracing import events, timeline
from tests.support.simulated import CALM, Simulated

NEVER = 1e9


class Watched(Simulated):
    """A settled cluster whose last node leads, and whose hosts' clocks differ by hours."""

    def __init__(self, nodes, **plan):
        super().__init__(nodes, **{"expect": nodes, "timing": CALM, **plan})
        for number, name in enumerate(self.cluster.nodes):
            self.cluster.hosts[name].wall_ahead_ms = number * 7_000_000
        self.settle()
        self.run(1)
        if self.leader != (last := f"n{nodes}"):
            self.ask({"op": "transfer", "to": last}, "n1")
        self.run(4)
        self._began_at = self.clock.now

    def ask(self, request, at):
        replies = []
        self.cluster.ask(request, at, done=replies.append)
        self.wait(lambda: replies)
        return replies[0]

    def timeline(self, at="n1"):
        return self.ask({"op": "health", "timeline": True}, at)["timeline"]

    def story(self, at="n1"):
        """The entries since the cluster settled, oldest first."""
        timeline = self.timeline(at)
        since_ms = timeline["now"] - 1000 * (self.clock.now - self._began_at + 1)
        entries = [entry for entry in reversed(timeline["entries"]) if entry["at"] > since_ms]
        return [" ".join([f"{entry['kind']}: {entry['text']}.", *entry["details"]]) for entry in entries]

    def expect(self, *patterns, at="n1"):
        story = self.story(at)
        assert len(story) == len(patterns), "\n".join(story)
        for pattern in patterns:
            assert any(re.match(pattern, line) for line in story), "\n".join([pattern, *story])

    def partition(self, for_s, *names):
        links = [link for name in names for link in self.cut_off(name)]
        self.run(for_s)
        self.cluster.network.unblock(links)
        self.run(9)


@pytest.fixture
def watch(monkeypatch):
    """Starts a cluster. The `forgetful` nodes record no events."""
    start = Node._start

    def new_cluster(nodes=3, forgetful=(), **plan):
        def start_recording(node, settings):
            start(node, settings)
            if settings.name not in forgetful:
                node.service.event_monitor.begin()

        monkeypatch.setattr(Node, "_start", start_recording)
        return Watched(nodes, **plan)

    return new_cluster


def test_a_new_cluster_has_had_no_outage(watch):
    sim = watch()
    assert {entry["kind"] for entry in sim.timeline()["entries"]} <= {"election", "membership"}
    assert "timeline" not in sim.ask({"op": "health"}, "n1")
    assert sim.ask({"op": events.SHARE_OP, "events": {}}, "n1").code == "bad_request"
    sim.run(5)
    sim.expect()


@pytest.mark.parametrize("election", ["bully", "raft"])
@pytest.mark.parametrize(
    ("dead", "power", "told"),
    [
        ("n1 n2", False, r"3[678] s\. The leader, n3, lost contact"),
        ("n2 n3", False, r"3[678] s\. n1 lost the connection to the leader, n3\."),
        ("n2 n3", True, r"up to 3[678] s\. n1 stopped hearing from the leader, n3\. The outage may have begun later"),
    ],
)
def test_losing_the_majority_appears_as_one_outage_entry_on_every_member(watch, election, dead, power, told):
    sim = watch(election=election)
    for name in dead.split():
        sim.cluster.kill(name, power, 36)
    sim.run(45)
    names = dead.replace(" ", " and ")
    for name in sim.cluster.nodes:
        sim.expect(
            rf"outage: No leader for {told}.* {names} stopped with no clean.* no response from {names}\.", at=name
        )


def test_an_outage_names_the_member_that_had_failed_earlier(watch):
    sim = watch()
    sim.cluster.kill("n2", False, 20)
    sim.run(10)
    sim.cluster.kill("n3", False, 20)
    sim.run(25)
    sim.expect(
        "absence: n2 was unreachable for 2[01] s",
        "outage: .* n2 had already been unavailable for 10 s.* n2 and n3 stopped with no clean",
        "absence: n3 was unreachable for 2[01] s",
    )


def test_a_wiped_member_is_not_confused_with_its_successor(watch):
    sim = watch()
    sim.cluster.kill("n2", False, 4)
    sim.cluster.wipe("n2")
    sim.run(40)
    story = "\n".join(sim.story())
    assert "A new node with no data took the name n2" in story and "The previous n2 was dropped" in story


def test_a_partition_that_all_members_saw_is_one_entry(watch):
    sim = watch()
    sim.partition(10, "n1", "n2")
    sim.expect(r"outage: No leader for 1[0-3] s.* n1 got no response from n2 and n3; n2 got .*; n3 got")


def test_old_heartbeats_do_not_shorten_an_outage(watch):
    sim = watch()
    sim.pause("n1", 20)
    sim.run(0.5)
    sim.cluster.kill("n3", True, NEVER)
    sim.run(28)
    sim.expect(
        r"outage: No leader for (19|2[01]) s.* n1 was frozen", "absence: n3 stopped responding. It has not returned"
    )


def test_an_isolated_follower_is_not_reported_as_an_outage(watch):
    sim = watch()
    links = sim.cut_off("n1")
    sim.run(12)
    sim.expect("absence: n1 has had no leader for 12 s.* Either the cluster is down, or n1 is cut off")
    assert not sim.timeline()["has_leader"]
    assert sim.timeline()["entries"][0]["leaderless"]
    sim.cluster.network.unblock(links)
    sim.run(9)
    sim.expect(r"absence: n1 was (unreachable|out of contact with the leader) for 1\d s")
    assert not sim.timeline()["entries"][0]["leaderless"]


def test_an_isolated_leader_is_not_reported_as_an_outage(watch):
    sim = watch()
    sim.partition(12, "n3")
    sim.expect("election: n2 was elected.* n3, lost contact", r"absence: n3 was unreachable for 1\d s. It kept running")


def test_an_isolated_leader_is_not_reported_as_an_outage_even_if_no_peer_recorded_the_election(watch):
    sim = watch(forgetful=("n1", "n2"))
    sim.partition(12, "n3")
    sim.expect(r"absence: n3 had no leader for 1\d s.* Either the cluster was down, or n3 was cut off", at="n3")


def test_writes_during_a_partition_rule_out_an_outage_even_if_the_majority_lost_its_events(watch):
    sim = watch()
    links = sim.cut_off("n1")
    sim.run(20)
    sim.put("n3")
    for name in ("n2", "n3"):
        sim.cluster.kill(name, True, 1)
    sim.cluster.network.unblock(links)
    sim.run(9)
    sim.expect("election: .* No member remembers", r"absence: n1 was .* for 2\d s")


def test_a_majority_confirms_an_outage_even_if_the_new_leader_has_recorded_nothing(watch):
    sim = watch(forgetful=("n3",))
    for name in ("n1", "n2"):
        sim.raft(name).may_campaign = False
    sim.partition(10, "n1", "n2")
    assert sim.leader == "n3"
    sim.expect(r"outage: No leader for 1\d s")


@pytest.mark.parametrize(
    ("clean", "how"),
    [(True, "down for 1[01] s. It was shut down"), (False, "unreachable for 1[01] s. It stopped with no clean")],
)
def test_a_member_that_left_and_returned_is_one_entry(watch, clean, how):
    sim = watch()
    sim.cluster.terminate("n2", 10) if clean else sim.cluster.kill("n2", False, 10)
    sim.run(6)
    sim.expect("absence: n2 (was shut down|stopped responding). It has not returned")
    sim.run(9)
    sim.expect(f"absence: n2 was {how}")


def test_a_quick_restart_is_noticed(watch):
    sim = watch()
    sim.cluster.kill("n2", False, 0.5)
    sim.run(5)
    sim.expect("absence: n2 restarted. It stopped with no clean shutdown")


@pytest.mark.parametrize(
    ("fault", "cause", "absence"),
    [
        (
            lambda sim: sim.cluster.kill("n3", False, 8),
            "n1 and n2 lost the connection to the leader, n3",
            "unreachable",
        ),
        (lambda sim: sim.cluster.kill("n3", True, 8), "n1 and n2 stopped hearing from the leader, n3", "unreachable"),
        (lambda sim: sim.cluster.terminate("n3", 8), "n3 handed over .* because it was shutting down", "down"),
        (lambda sim: sim.pause("n3", 8), "The leader, n3, was frozen or overloaded", "unreachable"),
        (lambda sim: sim.ask({"op": "transfer"}, "n3"), r"n3 handed over the leadership\.", None),
    ],
)
def test_an_election_entry_states_its_cause(watch, fault, cause, absence):
    sim = watch()
    fault(sim)
    sim.run(13)
    more = [f"absence: n3 was {absence} for [89] s"] if absence else []
    sim.expect(rf"election: n[12] was elected leader \(term \d\)\. {cause}", *more)


def test_the_record_survives_a_rolling_restart_but_not_a_power_failure(watch):
    sim = watch()
    sim.partition(10, "n1", "n2")
    before = sim.story()
    for name in sim.cluster.nodes:
        sim.cluster.terminate(name, 1)
        sim.run(6)
    assert [line for line in sim.story() if line.startswith("outage")] == before
    sim.put("n1")
    writer, late = sim.leader, sim.followers[0]
    for name in sim.cluster.nodes:
        sim.cluster.kill(name, True, 70 if name == late else 60)
    sim.run(75)
    sim.expect(
        "outage: All members were down.* The last write was 1 min before",
        f"absence: {late} was unreachable for at least",
        at=writer,
    )
    record = sim.timeline()
    assert record["now"] - record["since"] == pytest.approx(15_000, abs=500)


def test_a_frozen_member_reports_correct_times_for_the_events_it_missed(watch):
    sim = watch(5, replace_after_s=NEVER)
    sim.pause("n1", 14)
    sim.cluster.terminate("n2", 6)
    sim.run(20)
    sim.expect("absence: n2 was down for [67] s", "absence: n1 was unreachable for 14 s. It was frozen")


def test_each_change_of_membership_is_listed_once(watch):
    sim = watch()
    sim.cluster.join()
    sim.run(4)
    sim.cluster.kill("n2", False, NEVER)
    sim.run(40)
    sim.expect(
        "membership: n4 joined as a learner.$",
        "absence: n2 stopped responding. It never returned",
        "membership: n4 .* promoted to voter",
        "membership: n2 was dropped",
        at="n4",
    )


def test_the_only_voter_reports_its_own_pause(watch):
    sim = watch(1)
    sim.pause("n1", 10)
    sim.run(13)
    sim.expect("outage: .*10 s")


def test_the_oldest_events_are_dropped_at_the_limit_and_an_idle_cluster_sends_no_events(watch, monkeypatch):
    monkeypatch.setattr(events, "EVENTS_MAX", 25)
    monkeypatch.setattr(timeline, "EVENTS_MAX", 25)
    monkeypatch.setattr(events, "PER_MESSAGE_MAX", 4)
    sim = watch()
    first_ms = sim.timeline()["since"]
    for _ in range(6):
        sim.cluster.kill(sim.leader, False, 1)
        sim.run(5)
        assert all(line.startswith(("election", "absence")) for line in sim.story())
    assert sim.timeline()["since"] > first_ms + 15_000
    monkeypatch.setattr(events.RecentEvents, "_send", lambda *_: pytest.fail("an idle cluster sends no events"))
    sim.run(5)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 15, 19, 56, 59, 131])
def test_reported_outages_match_the_actual_outages_under_random_faults(watch, seed):
    """Random faults overlap. n1 is never killed, so somebody remembers them."""
    rng = random.Random(seed)
    sim = watch(rng.choice([3, 5]), seed=seed, election=rng.choice(["bully", "raft"]))
    real = []
    led_at = sim.clock.now

    def observe(for_s):
        nonlocal led_at
        for _ in range(10 * for_s):
            sim.run(0.1)
            awake = [node for node in sim.cluster.running if not sim.cluster.hosts[node.identity.name].paused]
            states = [(node.engine.replica.state, node.loop.now()) for node in awake]
            if any(state.is_leader and state.is_in_touch(now) for state, now in states):
                if sim.clock.now - led_at > 0.15:
                    real.append((led_at, sim.clock.now))
                led_at = sim.clock.now

    for _ in range(3):
        for name in rng.sample(sim.cluster.nodes, rng.randint(1, len(sim.cluster.nodes))):
            for_s = rng.uniform(1, 15)
            match rng.randrange(2 if name == "n1" else 4):
                case 0:
                    sim.clock.after(for_s, None, sim.cluster.network.unblock, sim.cut_off(name))
                case 1:
                    sim.pause(name, for_s)
                case 2:
                    sim.cluster.kill(name, rng.random() < 0.5, for_s)
                case 3:
                    sim.cluster.terminate(name, for_s)
            observe(rng.randrange(3))
        observe(25)

    record = sim.timeline()
    story = "\n".join(sim.story())
    offset_s = sim.clock.now - record["now"] / 1000
    assert all(entry["until"] for entry in record["entries"]), story
    outages = [entry for entry in record["entries"] if entry["kind"] == "outage"]
    told = [(one["at"] / 1000 + offset_s, one["until"] / 1000 + offset_s, "up to" in one["text"]) for one in outages]

    def agree(at, until, is_bound, real_at, real_until):
        return abs(until - real_until) < 1 and -1.5 < real_at - at < (NEVER if is_bound else 1.5)

    for outage in told:
        assert any(agree(*outage, *gap) for gap in real), f"{outage} {real}\n{story}"
    for gap in real:
        assert gap[1] - gap[0] < 5 or any(agree(*outage, *gap) for outage in told), f"{gap} {told}\n{story}"


@pytest.mark.parametrize(
    ("seconds", "text"), [(0, "0.1 s"), (36.4, "36 s"), (59.6, "1 min"), (3605, "1 h"), (90_100, "1 d 1 h")]
)
def test_a_duration_is_formatted_with_at_most_two_units(seconds, text):
    assert timeline._length(seconds) == text
