"""What a client decides of writes that a session numbers, of several calls at once, and of its own state."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import errors
from ddb.client.transport import failover, pipelines
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import Exchange, Failed, Outcome
from tests.support.proving import examples
from tests.support.scripted_servers import CUT, LOST, REFUSED, A, Answer, B, World, in_turn, knowing, no, ok

INCR = {"op": "incr", "key": "n", "by": 1, "client": 7, "seq": 3}
OPEN_CODES = ["timeout", "internal"]


# A numbered write is sent again over any failure, as long as there is time


@pytest.mark.parametrize("failure", [LOST, CUT, REFUSED, b"nonsense", *map(no, OPEN_CODES), no("no_leader")])
def test_a_numbered_write_is_sent_again_with_its_number_whatever_happened(failure: Answer) -> None:
    world = World(a=[failure], b=[ok(value=1, rev=9)])
    assert world.call(knowing(A, B), INCR)["value"] == 1
    sent = [json.loads(e.payloads[0]) for e in world.exchanges]
    assert len(sent) == 2 and all((s["client"], s["seq"]) == (7, 3) for s in sent)


@pytest.mark.parametrize("op", ["lease_grant", "frobnicate"])
def test_a_sequence_number_makes_only_data_writes_retryable(op: str) -> None:
    world = World(a=[no("internal")], b=[ok()])
    with pytest.raises(errors.Internal):
        world.call(knowing(A, B), {"op": op, "client": 7, "seq": 1})


@pytest.mark.parametrize("last", [no("no_leader"), no("read_only"), REFUSED, no("forbidden")])
def test_a_lost_reply_results_in_outcome_unknown_despite_later_rejections(last: Answer) -> None:
    world = World(a=[LOST, last])
    with pytest.raises(errors.OutcomeUnknown) as caught:
        world.call(knowing(A), INCR, timeout_s=3.0)
    assert caught.value.definite is False


def test_a_numbered_write_that_surely_did_nothing_says_so_when_time_is_up() -> None:
    with pytest.raises(errors.NoLeader) as caught:
        World(a=[no("no_leader")]).call(knowing(A), INCR, timeout_s=0.3)
    assert caught.value.definite


@pytest.mark.parametrize("code", ["bad_request", "too_large"])
def test_a_validation_error_on_a_retried_session_write_is_raised_as_is(code: str) -> None:
    world = World(a=[LOST, no(code)], b=[no("no_leader")])
    with pytest.raises(errors.BY_CODE[code]):
        world.call(knowing(A, B), INCR)


def test_session_expiry_before_a_write_is_a_definite_failure() -> None:
    with pytest.raises(errors.SessionExpired) as caught:
        World(a=[no("no_leader"), no("session_expired")]).call(knowing(A), INCR)
    assert caught.value.definite


def test_session_expiry_after_a_lost_reply_leaves_the_outcome_unknown() -> None:
    with pytest.raises(errors.SessionExpired) as caught:
        World(a=[LOST, no("session_expired")]).call(knowing(A), INCR)
    assert isinstance(caught.value, errors.SessionLost) and caught.value.definite is False


ATTEMPTS = st.sampled_from(
    [REFUSED, CUT, LOST, ok(value=1), b"nonsense"]
    + [no(c) for c in ("no_leader", "overloaded", "timeout", "internal", "read_only", "session_expired", "bad_request")]
)
NOTHING = {"no_leader", "overloaded", "read_only"}


@pytest.mark.slow
@given(outcomes=st.lists(ATTEMPTS, max_size=12), seed=st.integers(0, 99))
@examples(400)
def test_a_session_write_error_is_definite_only_if_no_attempt_could_have_been_applied(
    outcomes: list[Answer], seed: int
) -> None:
    told: list[Answer] = []
    script = in_turn([*outcomes, REFUSED])

    def serve(request: dict[str, Any]) -> Answer:
        answer = script(request)
        if request["op"] == "incr":  # a `ping` that gets lost leaves no doubt
            told.append(answer)
        return answer

    world = World(a=serve, b=serve)
    world.rng = random.Random(seed)
    began_at = world.now
    try:
        world.call(knowing(A, B), INCR, timeout_s=2.0)
        assert told[-1] == ok(value=1)
    except errors.BadRequest:
        assert told[-1] == no("bad_request")
    except errors.DdbError as error:
        interrupt_safe_exit = all(
            (isinstance(o, Failed) and not o.sent) or (isinstance(o, dict) and o.get("error") in NOTHING)
            for o in told
            if o != no("session_expired")
        )
        assert error.definite == interrupt_safe_exit
    assert world.now <= began_at + 2.0 + 1.0


# Several calls at once

PUTS = [{"op": "put", "key": "k", "value": n} for n in range(4)]
NUMBERED = [{**put, "client": 7, "seq": n + 1} for n, put in enumerate(PUTS)]


class Together(World):
    """A network by script for calls at once. Each exchange gets the next list, with an answer for each request."""

    def __init__(self, *answers: list[Answer]) -> None:
        super().__init__()
        self.answers = list(answers)
        self.sent: dict[str, list[int]] = {}  # the values that each server got
        self.told: dict[int, list[Answer]] = {}  # the answers for each value

    def perform(self, step: Any) -> Any:
        now = self.now
        self.servers = dict.fromkeys([A, B], lambda request: ok())
        if isinstance(step, Exchange) and b'"put"' in step.payloads[0]:
            values = [json.loads(payload)["value"] for payload in step.payloads]
            answers = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
            self.sent.setdefault(step.address, []).extend(values)
            for value, answer in zip(values, answers, strict=False):
                self.told.setdefault(value, []).append(answer)
            self.servers[step.address] = in_turn(answers[: len(values)])
        done = super().perform(step)
        self.now = min(self.now, now + 0.5)  # lost ones are noticed soon
        return done

    def fire(self, requests: list[dict[str, Any]], timeout_s: float = 2.0) -> list[Outcome]:
        known = knowing(A, B, leader=A)
        calls = [failover.Call(known, request, None, timeout_s, lambda: self.now, self.rng) for request in requests]
        return list(self.drive(pipelines.run_together(calls)))


def kinds(outcomes: list[Outcome]) -> list[str]:
    return [o.code if isinstance(o, errors.DdbError) else "ok" for o in outcomes]


def test_pipeline_results_are_returned_in_request_order() -> None:
    world = Together([ok(rev=n) for n in range(4)])
    assert world.fire(PUTS) == [ok(rev=n) for n in range(4)]
    assert world.sent == {A: [0, 1, 2, 3]}


def test_an_unsent_pipeline_is_retried_in_full_on_another_server() -> None:
    world = Together([REFUSED] * 4, [ok(rev=1)] * 4)
    assert kinds(world.fire(PUTS)) == ["ok"] * 4
    assert world.sent == {A: [0, 1, 2, 3], B: [0, 1, 2, 3]}


def test_a_broken_pipeline_reports_unanswered_writes_as_unknown_and_retries_unsent_ones() -> None:
    world = Together([ok(rev=1), LOST, CUT, CUT], [ok(rev=2)] * 4)
    assert kinds(world.fire(PUTS)) == ["ok", "outcome_unknown", "ok", "ok"]
    assert world.sent == {A: [0, 1, 2, 3], B: [2, 3]}


def test_a_rejected_pipelined_write_is_not_retried_if_a_later_write_succeeded() -> None:
    world = Together([no("overloaded"), ok(rev=1), no("overloaded"), no("overloaded")], [ok(rev=2)] * 4)
    assert kinds(world.fire(PUTS)) == ["overloaded", "ok", "ok", "ok"]
    assert world.sent == {A: [0, 1, 2, 3], B: [2, 3]}


def test_a_bad_request_among_them_harms_no_other() -> None:
    world = Together([ok(rev=1), no("bad_request"), no("overloaded"), no("overloaded")], [ok(rev=2)] * 4)
    assert kinds(world.fire(PUTS)) == ["ok", "bad_request", "ok", "ok"]


def test_numbered_writes_that_were_not_answered_are_all_sent_again() -> None:
    world = Together([ok(rev=1), LOST, LOST, CUT], [ok(rev=2)] * 4)
    assert kinds(world.fire(NUMBERED)) == ["ok"] * 4
    assert world.sent == {A: [0, 1, 2, 3], B: [1, 2, 3]}


def test_each_call_in_a_timed_out_pipeline_gets_its_own_outcome() -> None:
    world = Together([ok(rev=1), LOST, no("no_leader"), no("no_leader")], [no("no_leader")] * 4)
    assert kinds(world.fire(NUMBERED, 0.2)) == ["ok", "outcome_unknown", "no_leader", "no_leader"]


EACH = st.sampled_from([REFUSED, CUT, LOST, ok(rev=1), no("overloaded"), no("timeout"), no("bad_request")])


@given(rounds=st.lists(st.lists(EACH, min_size=4, max_size=4), min_size=1, max_size=6), once=st.booleans())
@examples(300)
def test_a_pipelined_write_that_may_have_been_applied_is_resent_only_in_a_session(
    rounds: list[list[Answer]], once: bool
) -> None:
    world = Together(*rounds, [ok(rev=1)] * 4)
    outcomes = world.fire(NUMBERED if once else PUTS, 1.0)
    assert len(outcomes) == 4
    for told in world.told.values():
        for earlier in told[:-1]:
            nothing = (isinstance(earlier, Failed) and not earlier.sent) or earlier == no("overloaded")
            assert nothing or once


# State


@pytest.mark.parametrize("address", [A, "/a/socket"])
def test_the_connection_state_reflects_the_outcome_of_each_call(address: str) -> None:
    def answering(answers: list[Answer]) -> World:
        world = World()
        world.servers[address] = in_turn(answers)
        return world

    told: list[str] = []
    known = ClusterView((address,), discover=False, on_state=[told.append])
    assert known.state == "suspended"
    answering([ok(rev=1)]).call(known, {"op": "put"})
    answering([no("no_leader"), ok(rev=1)]).call(known, {"op": "put"})
    with pytest.raises(errors.NoLeader):
        answering([no("no_leader")]).call(known, {"op": "put"}, timeout_s=0.2)
    answering([ok(rev=1)]).call(known, {"op": "put"})
    with pytest.raises(errors.OutcomeUnknown):
        answering([LOST]).call(known, {"op": "put"})
    assert told == ["connected", "suspended", "connected", "suspended", "lost", "connected", "suspended"]


def test_a_failed_request_to_a_pinned_address_does_not_change_the_connection_state() -> None:
    known = ClusterView((A,), discover=False)
    with pytest.raises(errors.Unreachable):
        World(b=[REFUSED]).call(known, {"op": "status"}, at=B, timeout_s=0.2)
    assert known.state == "suspended"
