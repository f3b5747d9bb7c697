"""The client outwaits writes that got no answer, and allows for distance. Time is simulated here, so the bounds are
exact. tests/cluster/test_late_writes.py has real nodes."""

from __future__ import annotations

import json

import pytest

from ddb import errors, wire
from ddb.client.transport import abandoned_writes, failover, pipelines, timeouts
from ddb.client.transport.deadlines import WINDOW_MIN_S, Expiry
from ddb.client.transport.handshake import PING, READING_FRESH_S, Handshake
from ddb.client.transport.servers import NO_HEARTBEAT_S, ClusterView
from ddb.client.transport.steps import Exchange, Failed
from tests.support.scripted_servers import GET, LOST, PUT, REFUSED, A, B, World, knowing, no, ok

RESET = Failed("connection reset by peer", sent=True)
LATE = no("overloaded", resend=True)
DELETE_RANGE = {"op": "delete_range", "prefix": "jobs/"}


class Dated(World):
    """A world whose nodes know deadlines, and have the client's clock. `sent` has each request, and when it left."""

    def __init__(self, **servers):
        super().__init__(**servers)
        self.sent = []

    def perform(self, step):
        if isinstance(step, Exchange):
            handshake = Handshake(ClusterView([A]), A)
            handshake.learn([PING], [wire.encode(ok(clock=int(1000 * self.now)))], self.now, self.now)
            step = step._replace(payloads=handshake.with_deadline(step.payloads, step.expiry, self.now))
            self.sent += [(self.now, json.loads(payload)) for payload in step.payloads]
        return super().perform(step)

    def deadline_at(self, position):
        return self.sent[position][1]["deadline"] / 1000

    def pipeline(self, cluster, *requests):
        calls = [failover.Call(cluster, request, None, 5.0, lambda: self.now, self.rng) for request in requests]
        return self.drive(pipelines.run_together(calls))


def numbered(seq):
    return {**PUT, "client": 7, "seq": seq}


@pytest.mark.parametrize("failure", [RESET, no("timeout")])
def test_an_unknown_outcome_is_raised_once_the_write_can_not_begin_any_more(failure):
    world = Dated(a=[failure])
    with pytest.raises((errors.OutcomeUnknown, errors.Timeout)):
        world.call(knowing(A, B), PUT)
    assert world.deadline_at(0) <= world.now < 100 + WINDOW_MIN_S + 0.01


def test_a_write_without_a_number_is_repeated_after_its_first_attempt_has_expired():
    world = Dated(a=[RESET], b=[ok()])
    world.call(knowing(A, B), DELETE_RANGE)
    assert world.sent[1][0] >= world.deadline_at(0)
    assert world.sent[1][1]["timeout_max"] > 4, "so it can wait for a slow disk"


def test_a_large_write_is_repeated_at_once_and_returns_when_its_first_attempt_has_expired():
    world = Dated(a=[RESET], b=[ok()])
    large = {**PUT, "value": "x" * 400_000}
    world.drive(failover.Call(knowing(A, B), large, None, 5.0, lambda: world.now, world.rng, True).run())
    assert world.sent[1][0] < 100.01 and 103 < world.deadline_at(0) <= world.now


@pytest.mark.parametrize("request_", [GET, numbered(1), {"op": "lease_grant", "ttl": 1}])
def test_a_request_that_does_no_harm_later_does_not_wait(request_):
    world = Dated(a=[RESET], b=[ok()])
    world.call(knowing(A, B), request_)
    assert world.pauses == []


def test_a_silent_node_costs_no_more_time_than_its_silence():
    world = Dated(a=[LOST], b=[ok()])
    world.call(knowing(A, B), DELETE_RANGE)
    assert world.pauses == [] and world.exchanges[0].silence_s == timeouts.READ_ATTEMPT_S


def test_a_write_that_came_too_late_goes_to_the_same_node_with_twice_the_time():
    world = Dated(a=[LATE, LATE, ok()])
    world.call(knowing(A, B), PUT)
    windows_s = [world.deadline_at(position) - at for position, (at, _) in enumerate(world.sent)]
    assert windows_s == pytest.approx([0.2, 0.4, 0.8], abs=0.01) and world.pauses == []


def test_a_node_that_refuses_every_deadline_is_left():
    world = Dated(a=[LATE], b=[ok(rev=1)])
    assert world.call(knowing(A, B), PUT)["rev"] == 1
    assert max(world.deadline_at(position) for position in range(len(world.sent))) <= 105


def test_a_last_attempt_that_comes_too_late_does_not_hide_the_cause():
    world = Dated(a=[no("no_leader"), LATE])
    with pytest.raises(errors.NoLeader):
        world.call(knowing(A), numbered(1))


def test_a_first_attempt_that_came_too_late_does_not_hide_the_cause():
    world = Dated(a=[LATE, LOST], b=[REFUSED])
    with pytest.raises(errors.NoLeader, match="Only 1 of 2 nodes"):
        world.call(knowing(B, A), {"op": "session_open"}, timeout_s=1.0)


def test_a_node_that_says_only_that_the_write_came_late_does_not_hide_another_nodes_reason():
    world = Dated(a=[LATE], b=[no("no_leader")])
    with pytest.raises(errors.NoLeader):
        world.call(knowing(A, B), PUT)


def test_the_write_after_an_interrupted_one_waits_for_it_and_a_read_does_not():
    world = Dated(a=[ok()])
    cluster = knowing(A)
    steps = world.begin(cluster, PUT)
    world.perform(next(steps))
    steps.close()
    world.call(cluster, GET)
    assert world.pauses == []
    with pytest.raises(errors.Overloaded, match="interrupted write"):
        world.call(cluster, PUT, timeout_s=0.1)
    world.call(cluster, PUT)
    assert world.sent[-1][0] >= world.deadline_at(0) and not cluster.interrupted


def test_closing_waits_for_an_interrupted_write():
    world = Dated(a=[ok()])
    cluster = knowing(A)
    steps = world.begin(cluster, PUT)
    world.perform(next(steps))
    steps.close()
    world.drive(abandoned_writes.outwait_interrupted(cluster, lambda: world.now))
    assert world.now >= world.deadline_at(0)


def test_large_writes_that_share_the_link_get_time_for_each_other():
    world = Dated(a=[ok()])
    cluster = knowing(A)
    calls = [world.begin(cluster, {**PUT, "value": "x" * 100_000}, 60.0) for _ in range(3)]
    windows_s = [next(steps).expiry.window_s for steps in calls]
    assert windows_s[0] < 1 and min(windows_s[1:]) > 3 * 0.8, "all three take that long at 1 Mbit/s"
    for steps in calls:
        steps.close()
    assert not cluster.pace.under_way


def test_each_numbered_write_of_an_attempt_names_the_one_before_it():
    world = Dated(a=[ok(), LATE, LATE, LATE, ok()])
    world.pipeline(knowing(A, leader=A), *map(numbered, (1, 2, 3, 4)))
    assert [(request["seq"], request.get("after")) for _, request in world.sent] == [
        (1, None), (2, [7, 1]), (3, [7, 2]), (4, [7, 3]), (2, None), (3, None), (4, [7, 3]),
    ]  # fmt: skip


def test_a_read_behind_a_refused_write_is_repeated_with_it():
    world = Dated(a=[LATE, ok(value="old"), ok(rev=1), ok(value="new")])
    assert world.pipeline(knowing(A, leader=A), PUT, GET) == [ok(rev=1), ok(value="new")]


def test_the_rest_of_a_pipeline_waits_until_a_write_of_unknown_outcome_has_expired():
    world = Dated(a=[RESET, Failed("connection reset by peer", sent=False)], b=[ok()])
    first, second = world.pipeline(knowing(A, B, leader=A), PUT, PUT)
    assert isinstance(first, errors.OutcomeUnknown) and second == ok()
    assert world.sent[2][0] >= world.deadline_at(0)


def test_a_node_of_an_earlier_release_gets_no_deadline():
    handshake = Handshake(knowing(A), A)
    handshake.learn([PING], [wire.encode(ok(heartbeats=True))], 0.0, 0.0)
    assert handshake.with_deadline([b"{}"], Expiry(1.0, 5.0, 2, fields=b',"timeout_max":4'), 0.0) == [b"{}"]
    assert handshake.questions(False, True, 1000.0) == []


def test_the_clock_is_read_again_when_it_is_old_or_a_write_came_too_late():
    cluster = knowing(A)
    handshake = Handshake(cluster, A)
    handshake.learn([PING], [wire.encode(ok(clock=1))], 0.0, 0.3)
    assert cluster.round_trip_s(A) == 0.3
    assert handshake.questions(False, True, 1.0) == handshake.questions(False, False, 1000.0) == []
    assert handshake.questions(False, True, READING_FRESH_S + 1) == [PING]
    cluster.refused_late_at = 0.5
    assert handshake.questions(False, True, 1.0) == [PING]


@pytest.mark.parametrize("round_trip_s", [0.0, 0.5])
def test_the_limits_of_an_attempt_follow_the_round_trip(round_trip_s):
    world = Dated(a=[ok()])
    world.call(knowing(A, B, round_trips_s={A: round_trip_s}), PUT)
    (exchange,) = world.exchanges
    assert exchange.silence_s == NO_HEARTBEAT_S + round_trip_s
    assert exchange.connect_s == timeouts.READ_ATTEMPT_S + round_trip_s
    assert world.deadline_at(0) == pytest.approx(100 + WINDOW_MIN_S + 4 * round_trip_s, abs=0.01)


@pytest.mark.parametrize(("timeout_s", "asked"), [(5.0, B), (2.0, A)])
def test_a_far_client_connects_to_the_leader_only_if_there_is_time(timeout_s, asked):
    world = Dated(a=[ok()], b=[ok()])
    world.call(knowing(A, B, answering={A}, sticky_node=A, leader=B, round_trips_s={A: 0.5}), PUT, timeout_s)
    assert world.asked[-1] == (asked, "put")
