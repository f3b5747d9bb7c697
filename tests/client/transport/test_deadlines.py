"""The client outwaits writes that got no answer, and allows for distance. Time is simulated here, so the bounds are
exact. tests/cluster/test_late_writes.py has real nodes."""

from __future__ import annotations

import json

import pytest

from ddb import errors, strict_json
from ddb.client.transport import abandoned_writes, failover, pipelines, timeouts
from ddb.client.transport.deadlines import WINDOW_MIN_S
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
            handshake.learn(
                [PING], [strict_json.encode(ok(leaderless=0, clock=int(1000 * self.now)))], self.now, self.now
            )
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
def test_an_unknown_outcome_is_raised_only_after_the_write_deadline_passes(failure):
    world = Dated(a=[failure])
    with pytest.raises((errors.OutcomeUnknown, errors.Timeout)):
        world.call(knowing(A, B), PUT)
    assert world.deadline_at(0) <= world.now < 100 + WINDOW_MIN_S + 0.01


def test_an_idempotent_write_is_retried_only_after_its_first_attempt_expires():
    world = Dated(a=[RESET], b=[ok()])
    world.call(knowing(A, B), DELETE_RANGE)
    assert world.sent[1][0] >= world.deadline_at(0)
    assert world.sent[1][1]["timeout_max"] > 4, "so it can wait for a slow disk"


def test_a_large_write_is_retried_immediately_but_returns_only_after_its_first_attempt_expires():
    world = Dated(a=[RESET], b=[ok()])
    large = {**PUT, "value": "x" * 400_000}
    world.drive(failover.Call(knowing(A, B), large, None, 5.0, lambda: world.now, world.rng, True).run())
    assert world.sent[1][0] < 100.01 and 103 < world.deadline_at(0) <= world.now


@pytest.mark.parametrize("request_", [GET, numbered(1), {"op": "lease_grant", "ttl": 1}])
def test_a_request_that_is_harmless_if_delivered_late_is_retried_without_waiting(request_):
    world = Dated(a=[RESET], b=[ok()])
    world.call(knowing(A, B), request_)
    assert world.pauses == []


def test_failover_from_an_unresponsive_node_adds_no_delay_beyond_the_attempt_timeout():
    world = Dated(a=[LOST], b=[ok()])
    world.call(knowing(A, B), DELETE_RANGE)
    assert world.pauses == [] and world.exchanges[0].silence_s == timeouts.READ_ATTEMPT_S


def test_a_write_that_arrives_late_is_retried_on_the_same_node_with_double_the_time():
    world = Dated(a=[LATE, LATE, ok()])
    world.call(knowing(A, B), PUT)
    windows_s = [world.deadline_at(position) - at for position, (at, _) in enumerate(world.sent)]
    assert windows_s == pytest.approx([0.2, 0.4, 0.8], abs=0.01) and world.pauses == []


def test_the_client_fails_over_from_a_node_that_rejects_every_write_as_late():
    world = Dated(a=[LATE], b=[ok(rev=1)])
    assert world.call(knowing(A, B), PUT)["rev"] == 1
    assert max(world.deadline_at(position) for position in range(len(world.sent))) <= 105


def test_a_missed_deadline_on_the_last_attempt_does_not_mask_the_real_error():
    world = Dated(a=[no("no_leader"), LATE])
    with pytest.raises(errors.NoLeader):
        world.call(knowing(A), numbered(1))


def test_a_missed_deadline_on_the_first_attempt_does_not_mask_the_real_error():
    world = Dated(a=[LATE, LOST], b=[REFUSED])
    with pytest.raises(errors.NoLeader, match="Only 1 of 2 nodes"):
        world.call(knowing(B, A), {"op": "session_open"}, timeout_s=1.0)


def test_a_missed_deadline_on_one_node_does_not_mask_the_error_from_another():
    world = Dated(a=[LATE], b=[no("no_leader")])
    with pytest.raises(errors.NoLeader):
        world.call(knowing(A, B), PUT)


def test_an_interrupted_write_delays_the_next_write_but_not_reads():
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


def test_concurrent_large_writes_get_longer_deadlines_because_they_share_bandwidth():
    world = Dated(a=[ok()])
    cluster = knowing(A)
    calls = [world.begin(cluster, {**PUT, "value": "x" * 100_000}, 60.0) for _ in range(3)]
    windows_s = [next(steps).expiry.window_s for steps in calls]
    assert windows_s[0] < 1 and min(windows_s[1:]) > 3 * 0.8, "all three take that long at 1 Mbit/s"
    for steps in calls:
        steps.close()
    assert not cluster.pace.under_way


def test_each_pipelined_session_write_references_its_predecessor():
    world = Dated(a=[ok(), LATE, LATE, LATE, ok()])
    world.pipeline(knowing(A, leader=A), *map(numbered, (1, 2, 3, 4)))
    assert [(request["seq"], request.get("after")) for _, request in world.sent] == [
        (1, None), (2, [7, 1]), (3, [7, 2]), (4, [7, 3]), (2, None), (3, None), (4, [7, 3]),
    ]  # fmt: skip


def test_a_read_pipelined_after_a_rejected_write_is_retried_with_the_write():
    world = Dated(a=[LATE, ok(value="old"), ok(rev=1), ok(value="new")])
    assert world.pipeline(knowing(A, leader=A), PUT, GET) == [ok(rev=1), ok(value="new")]


def test_the_rest_of_a_pipeline_waits_until_a_write_of_unknown_outcome_has_expired():
    world = Dated(a=[RESET, Failed("connection reset by peer", sent=False)], b=[ok()])
    first, second = world.pipeline(knowing(A, B, leader=A), PUT, PUT)
    assert isinstance(first, errors.OutcomeUnknown) and second == ok()
    assert world.sent[2][0] >= world.deadline_at(0)


def test_the_server_clock_is_reread_when_the_reading_is_stale_or_a_write_arrives_late():
    cluster = knowing(A)
    handshake = Handshake(cluster, A)
    handshake.learn([PING], [strict_json.encode(ok(leaderless=0, clock=1))], 0.0, 0.3)
    assert cluster.round_trip_s(A) == 0.3
    assert handshake.questions(False, True, 1.0) == handshake.questions(False, False, 1000.0) == []
    assert handshake.questions(False, True, READING_FRESH_S + 1) == [PING]
    cluster.refused_late_at = 0.5
    assert handshake.questions(False, True, 1.0) == [PING]


@pytest.mark.parametrize("round_trip_s", [0.0, 0.5])
def test_attempt_timeouts_scale_with_the_round_trip_time(round_trip_s):
    world = Dated(a=[ok()])
    world.call(knowing(A, B, round_trips_s={A: round_trip_s}), PUT)
    (exchange,) = world.exchanges
    assert exchange.silence_s == NO_HEARTBEAT_S + round_trip_s
    assert exchange.connect_s == timeouts.READ_ATTEMPT_S + round_trip_s
    assert world.deadline_at(0) == pytest.approx(100 + WINDOW_MIN_S + 4 * round_trip_s, abs=0.01)


@pytest.mark.parametrize(("timeout_s", "asked"), [(5.0, B), (2.0, A)])
def test_a_high_latency_client_switches_to_the_leader_only_if_its_timeout_allows(timeout_s, asked):
    world = Dated(a=[ok()], b=[ok()])
    world.call(knowing(A, B, answering={A}, sticky_node=A, leader=B, round_trips_s={A: 0.5}), PUT, timeout_s)
    assert world.asked[-1] == (asked, "put")
