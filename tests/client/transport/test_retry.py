"""A client's decisions, step by step, in a world without sockets: what it does, in which order, and what it never
does."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import subprocess
import sys
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import errors
from ddb.client.transport import failover, pipelines, timeouts
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import Exchange, Failed
from ddb.service.handlers import TIMEOUT_MAX_S
from tests.support.processes import REPOSITORY, environment
from tests.support.proving import examples, size
from tests.support.scripted_servers import (
    CUT,
    GET,
    LOST,
    MOMENT_S,
    PUT,
    REFUSED,
    REGISTRY,
    STALE,
    A,
    Answer,
    B,
    C,
    Step,
    World,
    eventful,
    in_turn,
    knowing,
    no,
    ok,
)

# Law 1: a write is never sent twice unless the first attempt surely did nothing


def test_a_write_that_got_no_answer_is_not_sent_again() -> None:
    world = World(a=[LOST], b=[ok(rev=1)])
    with pytest.raises(errors.OutcomeUnknown, match="may or may not have happened") as caught:
        world.call(knowing(A, B), PUT)
    assert caught.value.definite is False
    assert world.asked == [(A, "put")] and world.pauses == []


@pytest.mark.parametrize("failure", [REFUSED, CUT])
def test_a_write_that_surely_did_nothing_is_sent_to_the_next_server_at_once(failure: Failed) -> None:
    world = World(a=[failure], b=[ok(rev=1)])
    assert world.call(knowing(A, B), PUT)["rev"] == 1
    assert world.asked == [(A, "put"), (B, "put")] and world.pauses == []


@pytest.mark.parametrize("code", ["timeout", "internal", "read_only", "bad_request", "too_large", "a_new_one"])
def test_a_write_is_not_resent_after_a_non_retryable_error(code: str) -> None:
    world = World(a=[no(code)], b=[ok(rev=1)])
    with pytest.raises(errors.BY_CODE.get(code, errors.Internal)):
        world.call(knowing(A, B), PUT)
    assert world.asked == [(A, "put")]


@pytest.mark.parametrize("answer", [b"220 mail ESMTP", b"[1]", b"", b"\xff"])
def test_a_write_that_was_answered_with_nonsense_is_not_sent_again(answer: bytes) -> None:
    world = World(a=[answer], b=[ok(rev=1)])
    with pytest.raises(errors.DdbError) as caught:
        world.call(knowing(A, B), PUT)
    assert caught.value.definite is False
    assert world.asked == [(A, "put")]


@pytest.mark.parametrize("unknown", ["frobnicate", ["get"], None])
def test_an_unknown_operation_is_treated_like_a_write(unknown: Any) -> None:
    world = World(a=[LOST], b=[ok()])
    with pytest.raises(errors.OutcomeUnknown):
        world.call(knowing(A, B), {"op": unknown})
    assert world.asked == [(A, unknown)]


OUTCOMES = st.sampled_from(
    [REFUSED, CUT, LOST, ok(), ok(leader=B), b"nonsense"]
    + [no(code, leader=C) for code in ("no_leader", "not_leader", "overloaded", "shutting_down", "timeout", "internal")]
)


SURELY_NOTHING = {"no_leader", "not_leader", "overloaded", "shutting_down"}


@given(outcomes=st.lists(OUTCOMES, max_size=30), seed=st.integers(0, 99), data=st.booleans())
@examples(300)
def test_a_write_that_may_have_been_applied_is_never_resent_under_random_failures(
    outcomes: list[Answer], seed: int, data: bool
) -> None:
    script = in_turn([*outcomes, LOST])
    told: list[Answer] = []

    def serve(request: dict[str, Any]) -> Answer:
        if request["op"] != "put":
            return ok(nodes=[{"address": A}, {"address": C}], members=[{"address": B}], leader={"address": C})
        told.append(script(request))
        return told[-1]

    world = World(a=serve, b=serve, c=serve, registry=serve)
    world.rng = random.Random(seed)
    cluster = ClusterView([] if data else [A, B], REGISTRY if data else None)
    began_at = world.now
    try:
        world.call(cluster, PUT, timeout_s=2.0)
    except errors.DdbError:
        pass
    for outcome in told[:-1]:
        refused = isinstance(outcome, dict) and outcome.get("error") in SURELY_NOTHING
        assert refused or (isinstance(outcome, Failed) and not outcome.sent)
    assert world.now <= began_at + 2.0 + MOMENT_S


@pytest.mark.parametrize("lost", [LOST, no("timeout"), CUT])
def test_delete_range_reports_whether_an_earlier_attempt_may_have_deleted_keys(lost: Answer) -> None:
    request = {"op": "delete_range", "prefix": "a"}
    world = World(a=[lost, ok(deleted=5)])
    assert world.call(knowing(A), request) == ok(deleted=5, **({} if lost is CUT else {"repeated": True}))
    assert "repeated" not in world.call(knowing(A), request)


@pytest.mark.parametrize("lost", [LOST, no("timeout"), CUT])
@pytest.mark.parametrize("last", [LOST, no("read_only")])
def test_an_error_is_not_definite_if_an_earlier_attempt_may_have_changed_something(lost: Answer, last: Answer) -> None:
    # A session or a lease that nobody was told of does nothing, and runs out by itself.
    for op in ("lease_revoke", "lease_grant", "session_open", "get"):
        with pytest.raises(errors.DdbError) as raised:
            World(a=[lost, last]).call(knowing(A), {"op": op})
        assert raised.value.definite == (op != "lease_revoke" or (lost is CUT and last is not LOST))


def test_a_rejected_retry_of_a_leased_write_is_not_a_definite_failure() -> None:
    world = World(a=[LOST, no("bad_request")])
    call = failover.Call(knowing(A), {**PUT, "lease": 7}, None, 5.0, lambda: world.now, world.rng, repeat=True)
    with pytest.raises(errors.BadRequest) as raised:
        world.drive(call.run())
    assert not raised.value.definite


# Law 2: a read is repeated until its time is up


@pytest.mark.parametrize("answer", [REFUSED, CUT, LOST, no("timeout"), no("no_leader"), b"nonsense"])
def test_a_read_goes_on_to_the_next_server(answer: Answer) -> None:
    world = World(a=[answer], b=[ok(found=False)])
    assert world.call(knowing(A, B), GET) == ok(found=False)
    assert world.asked == [(A, "get"), (B, "get")]


def test_the_attempt_timeout_doubles_each_round_for_an_unresponsive_server() -> None:
    world = World(a=[LOST, LOST, LOST, ok(found=False)])
    began_at = world.now
    world.call(knowing(A, unreachable_s=60), GET, timeout_s=60)
    spans = [e.deadline_at for e in world.exchanges]
    assert spans[0] == began_at + timeouts.READ_ATTEMPT_S
    given_s = [1, 2, 4, 8]
    assert [json.loads(e.payloads[0])["timeout"] for e in world.exchanges] == [0.9 * s for s in given_s]


def test_an_unanswered_read_raises_unreachable_with_the_reason_for_each_server() -> None:
    world = World(a=[REFUSED], b=[CUT])
    with pytest.raises(errors.Unreachable) as caught:
        world.call(knowing(A, B), GET)
    assert caught.value.message == (
        "No server answered: a:1 can't be reached (connection refused); b:2 did not answer (connection reset by peer)."
    )


@pytest.mark.parametrize(("request_", "answer"), [(GET, no("timeout")), (GET, no("no_leader")), (PUT, no("no_leader"))])
def test_without_a_majority_the_error_says_how_many_nodes_answer(request_: dict[str, Any], answer: Answer) -> None:
    with pytest.raises(errors.NoLeader) as caught:
        World(a=[REFUSED], b=[answer], c=[CUT]).call(knowing(A, B, C), request_)
    assert caught.value.message == (
        "Only 1 of 3 nodes can be reached, and without a majority ddb neither reads nor writes: "
        "a:1 can't be reached (connection refused); c:3 did not answer (connection reset by peer)."
    )


def test_a_server_that_reports_a_timeout_counts_as_having_answered() -> None:
    with pytest.raises(errors.Unreachable, match=r"^a:1 reported a timeout \("):
        World(a=[no("timeout")]).call(knowing(A), GET)


def test_the_error_lists_only_the_failures_from_the_last_retry_round() -> None:
    world = World(a=[no("not_leader", leader=C), REFUSED], c=[CUT])
    with pytest.raises(errors.Unreachable) as caught:
        world.call(knowing(A, unreachable_s=0.1), PUT)
    assert caught.value.message == "No server answered: a:1 can't be reached (connection refused)."


def test_a_server_error_takes_precedence_over_connection_errors() -> None:
    world = World(a=[REFUSED], b=[no("overloaded")], c=[CUT])
    with pytest.raises(errors.Overloaded, match="The script says overloaded"):
        world.call(knowing(A, B, C), PUT)


# Law 3: it ends by its deadline; and patience


@pytest.mark.parametrize("code", ["no_leader", "overloaded", "shutting_down"])
def test_transient_rejections_are_retried_with_backoff(code: str) -> None:
    world = World(a=[no(code), no(code), no(code), ok(rev=4)])
    assert world.call(knowing(A), PUT)["rev"] == 4
    assert len(world.pauses) == 3


def test_the_pauses_double_up_to_a_limit_and_the_last_one_ends_before_the_deadline() -> None:
    world = World(a=[no("no_leader")])
    began_at = world.now
    with pytest.raises(errors.NoLeader):
        world.call(knowing(A), PUT, timeout_s=3.0)
    doubling = [0.01, 0.02, 0.04, 0.08, 0.16, 0.32]
    assert world.pauses[:6] == doubling and set(world.pauses[6:]) == {timeouts.BACKOFF_MAX_S}
    assert began_at + 3.0 - timeouts.BACKOFF_MAX_S - MOMENT_S < world.now < began_at + 3.0


def test_backoff_uses_full_jitter() -> None:
    drawn: list[list[float]] = []
    for seed in range(200):
        world = World(a=[no("no_leader")] * 4 + [ok(rev=1)])
        world.rng = random.Random(seed)
        world.call(knowing(A), PUT)
        drawn.append(world.pauses)
    for bound_s, pauses in zip([0.01, 0.02, 0.04, 0.08], zip(*drawn, strict=True), strict=True):
        assert 0 <= min(pauses) < 0.1 * bound_s and 0.9 * bound_s < max(pauses) <= bound_s


def test_a_refused_write_is_not_sent_again_if_there_is_no_time_for_an_answer() -> None:
    def late(request: dict[str, Any]) -> Answer:
        if request["op"] == "put":
            world.now += 4.6
        return no("no_leader")

    world = World(a=late)
    with pytest.raises(errors.NoLeader):
        world.call(knowing(A), PUT, timeout_s=5.0)
    assert [op for _, op in world.asked].count("put") == 1


def test_the_timeout_starts_when_the_call_is_created() -> None:
    world = World(a=[ok(rev=1)])
    began_at = world.now
    steps = world.begin(knowing(A), PUT, timeout_s=2.0)
    world.now += 1.5
    effect = next(steps)
    assert isinstance(effect, Exchange) and effect.deadline_at == began_at + 2.0
    assert json.loads(effect.payloads[0])["timeout"] == 0.4


def test_a_large_request_gets_extra_time_for_transmission() -> None:
    world = World(a=[ok(rev=1)])
    began_at = world.now
    world.call(knowing(A), {**PUT, "value": "x" * 8_000_000, "client": 7, "seq": 1}, timeout_s=30.0)
    (exchange,) = world.exchanges
    assert exchange.deadline_at == began_at + timeouts.READ_ATTEMPT_S + 8 and exchange.end_at == began_at + 30
    assert b'"timeout":0.9' in exchange.payloads[0][-40:], "which begins when the server has read it"


def test_the_server_timeout_is_shorter_than_the_client_timeout() -> None:
    world = World(a=[ok(rev=1)])
    began_at = world.now
    world.call(knowing(A), PUT, timeout_s=2.0)
    (exchange,) = world.exchanges
    assert exchange[:4] == (A, [b'{"op":"put","key":"k","value":1,"timeout":1.8}'], began_at + 2.0, began_at + 2.0)


def test_the_call_timeout_overrides_the_request_timeout_without_mutating_the_request() -> None:
    world = World(a=[ok(rev=1)])
    request = {**PUT, "timeout": 77}
    world.call(knowing(A), request, timeout_s=1.0)
    assert json.loads(world.exchanges[0].payloads[0])["timeout"] == 0.9 and request["timeout"] == 77


def test_nothing_is_sent_when_the_timeout_is_zero() -> None:
    world = World(a=[ok(rev=1)])
    with pytest.raises(errors.Unreachable, match="Time ran out before any server was asked"):
        world.call(knowing(A), PUT, timeout_s=0)
    assert world.effects == []


def test_once_time_is_up_no_other_server_is_asked() -> None:
    world = World(a=[LOST], b=[ok(found=False)])
    with pytest.raises(errors.Unreachable, match="a:1 did not answer"):
        world.call(knowing(A, B), GET, timeout_s=0.5)
    assert world.asked == [(A, "get")]


def test_a_call_gives_up_early_when_no_server_is_reachable() -> None:
    world = World(a=[REFUSED], b=[CUT])
    began_at = world.now
    with pytest.raises(errors.Unreachable):
        world.call(knowing(A, B, unreachable_s=0.3), PUT, timeout_s=60)
    assert world.now < began_at + 0.3 and len(world.exchanges) > 4


def test_a_call_uses_its_full_timeout_when_a_server_is_reachable_but_has_no_leader() -> None:
    world = World(a=[REFUSED], b=[no("no_leader")])
    began_at = world.now
    with pytest.raises(errors.NoLeader):
        world.call(knowing(A, B, unreachable_s=0.3), PUT, timeout_s=20)
    assert world.now > began_at + 19


# Where it goes


def test_the_leader_that_a_reply_names_gets_the_next_request() -> None:
    world = World(a=[ok(rev=1, leader=B)], b=[ok(rev=2)])
    cluster = knowing(A, B)
    world.call(cluster, PUT)
    world.call(cluster, GET)
    world.call(cluster, PUT)
    assert world.asked == [(A, "put"), (B, "get"), (B, "put")]


def test_a_hint_to_an_unlisted_leader_is_ignored_when_discovery_is_off() -> None:
    world = World(a=[ok(leader=B), no("not_leader", leader=B), ok()], b=[ok()])
    cluster = knowing(A)
    for _ in range(2):
        world.call(cluster, PUT)
    assert world.asked == [(A, "put")] * 3 and cluster.leader == A


def test_the_leader_that_a_refusal_names_is_asked_at_once() -> None:
    world = World(a=[no("not_leader", leader=C)], b=[ok(rev=1)], c=[ok(rev=2)])
    cluster = knowing(A, B, C)
    assert world.call(cluster, PUT)["rev"] == 2
    assert world.asked == [(A, "put"), (C, "put")] and world.pauses == []
    assert cluster.leader == C


def test_two_servers_that_redirect_to_each_other_are_each_tried_once_per_round() -> None:
    world = World(a=[no("not_leader", leader=B), no("not_leader", leader=B), ok(rev=1)], b=[no("not_leader", leader=A)])
    world.call(knowing(A, B), PUT)
    assert world.asked == [(A, "put"), (B, "put"), (A, "put"), (B, "put"), (A, "put")]
    assert len(world.pauses) == 2


def test_a_leader_that_fails_is_forgotten() -> None:
    world = World(a=[ok(rev=1, leader=B), ok(rev=2)], b=[REFUSED])
    cluster = knowing(A, B)
    world.call(cluster, PUT)
    assert cluster.leader == B
    assert world.call(cluster, PUT)["rev"] == 2
    assert cluster.leader == A and cluster.sticky_node == A


@pytest.mark.parametrize("request_", [PUT, GET, STALE])
def test_a_server_that_never_answered_a_cancelled_call_is_tried_last(request_: dict[str, Any]) -> None:
    world, cluster = World(a=[ok()], b=[ok(leader=A)]), knowing(A, B, C, leader=A, sticky_node=A)
    asked = []
    for _ in range(4):
        call = failover.Call(cluster, request_, None, 5.0, lambda: world.now, world.rng)
        steps = pipelines.run_together([call]) if len(asked) % 2 else call.run()
        step = next(steps)
        assert isinstance(step, Exchange)
        asked.append(step.address)
        world.now += 1
        steps.close()
    assert asked == [A, B, C, A]


@pytest.mark.parametrize("request_", [PUT, GET, STALE])
def test_after_a_call_times_out_on_a_silent_server_the_next_call_uses_another(
    request_: dict[str, Any],
) -> None:
    world, cluster = World(a=[LOST], b=[ok()]), knowing(A, B, answering=set())
    with contextlib.suppress(errors.Unreachable):  # a write asks first whether the server is there
        world.call(cluster, request_, timeout_s=0.5)
    assert world.call(cluster, request_, timeout_s=0.5) == ok()


@pytest.mark.parametrize("hint", ["nonsense", "host:99999", "", 7, None, ["a:1"], {"address": B}])
def test_a_malformed_leader_hint_is_ignored(hint: Any) -> None:
    world = World(a=[no("no_leader", leader=hint), ok(rev=1, leader=hint)])
    cluster = knowing(A)
    world.call(cluster, PUT)
    assert cluster.leader == A


@pytest.mark.parametrize("request_", [STALE, {"op": "ping"}, {"op": "status"}, {"op": "log"}, {"op": "snapshot"}])
def test_stale_reads_and_status_requests_stay_on_the_same_node_instead_of_following_the_leader(
    request_: dict[str, Any],
) -> None:
    world = World(a=[ok(leader=B)], b=[ok()])
    cluster = knowing(A, B)
    world.call(cluster, PUT)
    world.call(cluster, request_)
    world.call(cluster, PUT)
    assert [address for address, _ in world.asked] == [A, A, B]
    assert (cluster.sticky_node, cluster.leader) == (A, B)


def test_the_client_switches_its_preferred_node_after_a_failed_stale_read() -> None:
    world = World(a=[ok(), CUT, ok()], b=[ok()])
    cluster = knowing(A, B)
    world.call(cluster, STALE)
    world.call(cluster, STALE)
    world.call(cluster, STALE)
    assert [address for address, _ in world.asked] == [A, A, B, B]


def test_the_client_switches_its_preferred_node_after_a_failed_write() -> None:
    world = World(a=[ok(), CUT, ok()], b=[ok()])
    cluster = knowing(A, B)
    world.call(cluster, PUT)
    world.call(cluster, PUT)
    world.call(cluster, STALE)
    assert [address for address, _ in world.asked] == [A, A, B, B]


def test_the_cached_leader_is_dropped_after_it_fails_a_stale_read() -> None:
    world = World(a=[ok(), CUT, ok()], b=[ok()])
    cluster = knowing(A, B)
    world.call(cluster, PUT)
    world.call(cluster, STALE)
    world.call(cluster, PUT)
    assert [address for address, _ in world.asked] == [A, A, B, B]


def test_a_request_pinned_to_an_address_does_not_update_routing_state() -> None:
    world = World(a=[ok()], c=[ok(leader=B)])
    cluster = ClusterView([A], REGISTRY)
    world.call(cluster, {"op": "status"}, at=C)
    assert world.asked == [(C, "status")]
    assert (cluster.sticky_node, cluster.leader, cluster.servers) == (None, None, (A,))


def test_a_request_pinned_to_an_unreachable_address_fails_immediately() -> None:
    world = World(a=[ok()], c=[REFUSED])
    with pytest.raises(errors.Unreachable, match="c:3 can't be reached"):
        world.call(knowing(A), {"op": "status"}, at=C)
    assert world.asked == [(C, "status")] and world.pauses == []


def test_a_request_pinned_to_an_address_is_retried_only_on_that_server() -> None:
    world = World(c=[no("no_leader"), no("no_leader", leader=A), ok()], a=[ok()], registry=[ok(nodes=[])])
    world.call(ClusterView([A], REGISTRY), GET, at=C)
    assert world.asked == [(C, "get")] * 3


# What it learns


def test_the_member_list_is_fetched_once_from_the_first_server_that_responds() -> None:
    members = [{"address": A}, {"address": "http://b:2/"}, {"address": "nonsense"}, {"address": None}, 7]
    world = World(a=lambda r: ok(members=members, leader={"address": B}) if r["op"] == "status" else ok(), b=[ok()])
    cluster = ClusterView([A])
    world.call(cluster, GET)
    world.call(cluster, GET)
    assert world.asked == [(A, "get"), (A, "status"), (B, "ping"), (B, "get")]
    assert cluster.servers == (A, B) and cluster.is_known(B)


def test_a_failure_refreshes_the_member_list_and_drops_removed_members() -> None:
    members = in_turn([ok(members=[{"address": A}, {"address": B}]), ok(members=[{"address": A}, {"address": C}])])
    world = World(a=lambda r: members(r) if r["op"] == "status" else ok(leader=B), b=[CUT])
    cluster = ClusterView([A])
    world.call(cluster, GET)
    assert cluster.servers == (A, B)
    world.call(cluster, GET)
    assert world.asked[2:] == [(B, "ping"), (A, "get"), (A, "status")]
    assert cluster.servers == (A, C)


def test_the_leader_counts_as_a_known_server_even_if_missing_from_the_member_list() -> None:
    world = World(a=lambda r: ok(members=[{"address": A}]) if r["op"] == "status" else ok(leader=B))
    cluster = ClusterView([A])
    world.call(cluster, GET)
    assert cluster.is_known(A) and cluster.is_known(B) and not cluster.is_known(C)


@pytest.mark.parametrize("status", [REFUSED, LOST, b"nonsense", b"[1]", no("internal"), ok(members=7), ok(members=[])])
def test_failed_discovery_affects_neither_the_reply_nor_the_known_servers(status: Answer) -> None:
    world = World(a=lambda r: status if r["op"] == "status" else ok(rev=1))
    cluster = ClusterView([A], learnt=(B,))
    began_at = world.now
    assert world.call(cluster, GET, timeout_s=9) == ok(rev=1)
    assert cluster.servers == (A, B)
    assert world.now <= began_at + timeouts.PROBE_TIMEOUT_S + MOMENT_S


def test_only_one_of_several_concurrent_calls_fetches_the_member_list() -> None:
    world = World(a=[ok(members=[])])
    cluster = ClusterView([A])
    first, second = world.begin(cluster, GET), world.begin(cluster, GET)
    assert [op(next(first)), op(next(second))] == ["get", "get"]
    assert op(first.send([b'{"ok":true}'])) == "status"
    with pytest.raises(StopIteration):
        second.send([b'{"ok":true}'])


def test_the_registry_is_asked_where_no_server_is_known() -> None:
    world = World(registry=[ok(nodes=[{"address": B}, {"address": A}])], b=[ok(rev=1)])
    cluster = knowing(registry=REGISTRY, answering={A, B})
    assert world.call(cluster, PUT)["rev"] == 1
    assert world.asked == [(REGISTRY, "nodes"), (B, "put")]
    world.call(cluster, PUT)
    assert world.asked[2:] == [(B, "put")]


def test_the_registry_is_asked_again_after_each_round_that_failed() -> None:
    world = World(registry=[ok(nodes=[{"address": B}])], a=[REFUSED], b=[REFUSED, ok(rev=1)])
    world.call(knowing(A, registry=REGISTRY), GET)
    registry, a, b = (REGISTRY, "nodes"), (A, "get"), (B, "get")
    assert world.asked == [a, registry, (B, "ping"), a, registry, b]


def test_a_call_queries_the_registry_first_if_the_previous_call_reached_no_server() -> None:
    world = World(registry=[LOST, ok(nodes=[{"address": B}])], a=[LOST], b=[ok(rev=1)])
    cluster = knowing(learnt=(A,), registry=REGISTRY)
    for _ in range(2):  # the second one has time left for the server, though the registry is silent, too
        with pytest.raises(errors.Unreachable):
            world.call(cluster, GET, timeout_s=1)
    world.call(cluster, GET, timeout_s=1)
    registry, a, b = (REGISTRY, "nodes"), (A, "get"), (B, "get")
    assert world.asked == [a, registry, a, registry, b]


@pytest.mark.parametrize(
    ("nodes", "cause"),
    [
        (REFUSED, "registry at registry:9 can't be reached .connection refused"),
        (LOST, "registry at registry:9 did not answer .no answer in time"),
        (b"nonsense", "not valid JSON"),
        (b"[1]", "is it a ddb server"),
        (no("internal"), "The script says internal"),
        (ok(nodes=[]), "registry at registry:9 names no node"),
        (ok(nodes={"a": 1}), "registry at registry:9 names no node"),
    ],
)
def test_a_failing_or_empty_registry_is_retried_until_timeout_and_the_cause_is_reported(
    nodes: Answer, cause: str
) -> None:
    world = World(registry=[nodes])
    began_at = world.now
    with pytest.raises(errors.Unreachable, match=cause):
        world.call(knowing(registry=REGISTRY), PUT, timeout_s=4)
    assert len(world.exchanges) > 2 and world.now <= began_at + 4 + MOMENT_S


def test_an_unauthorized_error_from_the_registry_is_raised_immediately() -> None:
    world = World(registry=[no("unauthorized")])
    with pytest.raises(errors.Unauthorized):
        world.call(knowing(registry=REGISTRY), GET)
    assert len(world.effects) == 1


@pytest.mark.parametrize("registry", [None, REGISTRY])
def test_a_timeout_on_the_last_attempt_does_not_mask_the_real_error(registry: str | None) -> None:
    def answer(request: dict[str, Any]) -> Answer:
        return REFUSED if world.now < 104.1 else LOST

    world = World(a=answer, registry=answer)
    with pytest.raises(errors.Unreachable, match="connection refused"):
        world.call(knowing(*([] if registry else [A]), registry=registry), GET)
    assert world.now > 104.1


def test_the_cluster_id_is_checked_only_for_discovered_addresses() -> None:
    world = World(a=[no("not_leader", leader=B)], b=[ok()], c=[ok()], registry=[ok(nodes=[{"address": C}])])
    cluster = knowing(A, registry=REGISTRY, discover=True, registry_due=True, answering={A, B})
    world.call(cluster, PUT)
    world.drive(pipelines.run_together([failover.Call(cluster, PUT, None, 5, lambda: world.now, world.rng)]))
    world.call(cluster, GET, at=C)  # the caller has it from `servers`
    assert {(e.address, e.check_cluster) for e in world.exchanges} == {
        (REGISTRY, False),
        (A, False),
        (B, True),
        (C, True),
    }
    cluster.learnt = ()
    world.call(cluster, GET, at=C)  # the caller gives it
    assert (world.exchanges[-1].address, world.exchanges[-1].check_cluster) == (C, False)


def balanced(*answers: Answer) -> World:
    """A world in which A leads to a follower, and what the nodes call themselves leads nowhere."""
    status, script = (
        ok(members=[{"address": B}, {"address": C}], leader={"address": B}),
        in_turn([*answers, ok(leader=B)]),
    )
    return World(a=lambda request: status if request["op"] == "status" else script(request), b=[LOST], c=[LOST])


@pytest.mark.parametrize("request_", [PUT, GET])
def test_a_leader_that_drops_packets_is_probed_briefly_and_with_backoff(request_: dict[str, Any]) -> None:
    world, cluster = balanced(), ClusterView([A])
    for _ in range(600):
        world.now += 1
        began_at = world.now
        world.call(cluster, request_)
        assert world.now - began_at < 0.25
    assert {address for address, _ in world.asked} == {A, B} and world.asked.count((B, "ping")) <= 10
    world.servers[B] = in_turn([ok()])
    world.now += 120
    for _ in range(2):
        world.call(cluster, request_)
    assert world.asked[-1] == (B, request_["op"]), "it is followed when it can be reached"


@pytest.mark.parametrize("hiccup", [CUT, no("no_leader"), no("shutting_down")])
def test_after_a_transient_failure_a_call_quickly_returns_to_the_working_address(hiccup: Answer) -> None:
    world, cluster = balanced(hiccup), ClusterView([A])
    world.call(cluster, PUT)
    assert world.now < 100.5


def test_brief_overload_does_not_cause_repeated_attempts_on_silent_addresses() -> None:
    world, cluster = balanced(*[no("overloaded")] * 5), ClusterView([A])
    world.call(cluster, PUT)
    assert [address for address, _ in world.asked if address != A] == [B, C] and world.now < 101


def test_a_slow_server_gets_longer_timeouts_while_another_keeps_rejecting_the_write() -> None:
    def far(request: dict[str, Any]) -> Answer:
        return ok() if world.exchanges[-1].deadline_at - world.now > 0.5 else LOST

    world = World(a=[no("no_leader")], b=far)
    assert world.call(ClusterView([A], learnt=[B]), PUT) == ok()


def test_a_discovered_address_gets_the_full_attempt_timeout_if_no_other_server_responds() -> None:
    def far(request: dict[str, Any]) -> Answer:
        return ok() if world.exchanges[-1].deadline_at - world.now > 0.9 else LOST

    world = World(a=[LOST], b=far)
    world.call(ClusterView([A], learnt=[B]), GET)
    assert world.pauses == []


def test_an_empty_registry_reply_does_not_erase_known_servers() -> None:
    world = World(registry=[ok(nodes=[])], a=[REFUSED, ok(rev=1)])
    assert world.call(ClusterView([], REGISTRY, discover=False, learnt=(A,)), PUT)["rev"] == 1


def test_error_reply_fields_are_exposed_on_the_exception_whatever_their_names() -> None:
    world = World(a=[no("compacted", oldest=7, self=1, kind=2, id=3)])
    with pytest.raises(errors.Compacted) as caught:
        world.call(knowing(A), PUT)
    assert caught.value.fields == {"oldest": 7, "self": 1, "kind": 2}


# How it is driven


def op(effect: Step) -> str:
    assert isinstance(effect, Exchange)
    return str(json.loads(effect.payloads[0])["op"])


def test_the_client_pings_a_server_before_its_first_write_to_it() -> None:
    world = World(a=[LOST], b=[ok()])
    cluster = knowing(A, B, answering=set())
    for _ in range(2):
        assert world.call(cluster, PUT) == ok()
    assert (
        world.asked == [(A, "ping"), (B, "ping"), (B, "put"), (B, "put")]
        and world.now < 100 + timeouts.PROBE_TIMEOUT_S + 1
    )


@pytest.mark.parametrize("discover", [False, True])
def test_nothing_is_written_to_a_server_that_refuses_the_connection(discover: bool) -> None:
    """It closes the connection after its refusal, so nobody would know whether the write was done."""
    harmless = "status" if discover else "ping"
    world = World(a=[no("unauthorized")], b=[no("overloaded")])
    with pytest.raises(errors.Unauthorized):
        world.call(knowing(B, A, answering=set(), discover=discover), PUT)
    cluster = knowing(A, answering=set(), discover=discover)
    calls = [failover.Call(cluster, PUT, None, 5, lambda: 0.0, world.rng) for _ in range(2)]
    assert [type(outcome) for outcome in world.drive(pipelines.run_together(calls))] == [errors.Unauthorized] * 2
    assert world.asked == [(B, harmless), (A, harmless), (A, harmless)]


def test_a_server_that_timed_out_is_pinged_before_the_next_write() -> None:
    world = World(a=lambda r: LOST if world.now < 101 and r["op"] == "put" else ok())
    cluster = knowing(A)
    with pytest.raises(errors.OutcomeUnknown):
        world.call(cluster, PUT, timeout_s=2)
    world.call(cluster, PUT)
    assert world.asked == [(A, "put"), (A, "ping"), (A, "put")]


def steps_of(world: World, cluster: ClusterView) -> int:
    world.call(cluster, PUT)
    return len(world.effects)


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, asyncio.CancelledError, GeneratorExit])
@pytest.mark.parametrize("at", range(steps_of(*eventful())))
def test_a_call_interrupted_at_any_step_does_not_affect_the_next_call(at: int, interrupt: type[BaseException]) -> None:
    world, cluster = eventful()
    steps = world.begin(cluster, PUT)
    effect = next(steps)
    for _ in range(at):
        effect = steps.send(world.perform(effect))
    with pytest.raises(interrupt):
        steps.throw(interrupt())
    assert steps.gi_frame is None  # type: ignore[attr-defined]  # it wants nothing any more
    world.effects.clear()
    assert world.call(cluster, PUT)["rev"] in (1, 2)
    assert cluster.servers == (A, B), "what was to be learnt is learnt the next time"


def test_the_server_timeout_is_clamped_to_the_allowed_range() -> None:
    for patience_s, given_s in ((10.0, 9.0), (1e-9, 0.001), (1e6, TIMEOUT_MAX_S)):
        world = World(a=[ok()])
        world.now = 0.0
        world.call(knowing(A), PUT, patience_s)
        assert json.loads(world.exchanges[0].payloads[0])["timeout"] == given_s


def test_closing_a_pending_call_stops_its_generator() -> None:
    world = World(a=[ok()])
    steps = world.begin(ClusterView([A]), PUT)
    next(steps)
    steps.close()
    with pytest.raises(StopIteration):
        next(steps)


def test_a_request_that_is_no_json_is_refused_before_anything_is_sent() -> None:
    world = World(a=[ok()])
    with pytest.raises(errors.BadRequest):
        world.call(knowing(A), {"op": "put", "key": "k", "value": float("nan")})
    assert world.effects == []


# Law 4: the same seed makes the same steps


TRACE = """
import random
from tests.support.scripted_servers import PUT, eventful, no
for seed in range(20):
    world, cluster = eventful()
    world.rng = random.Random(seed)
    world.call(cluster, PUT)
    print(world.effects, cluster)
"""


@pytest.mark.slow
@pytest.mark.proof
def test_the_same_seed_makes_the_same_steps_in_every_process() -> None:
    traces = {
        subprocess.run(
            [sys.executable, "-c", TRACE],
            cwd=REPOSITORY,
            env=environment(PYTHONHASHSEED=seed),
            capture_output=True,
            check=True,
        ).stdout
        for seed in size("01", "012")
    }
    assert len(traces) == 1 and traces.pop().count(b"Sleep(") >= 40
