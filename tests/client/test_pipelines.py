"""A pipeline sends its calls together, and they take effect in order."""

from __future__ import annotations

import pytest

from ddb import errors
from ddb.config import Bounds
from tests.support.either_client import client_of
from tests.support.fake_server import FakeServer, failure
from tests.support.simulated_tests import Observed, simulated


@pytest.mark.slow
def test_a_pipeline_larger_than_the_socket_buffers_does_not_deadlock(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "found": False, "key": "k", "pad": "x" * 100_000}
    with client_of(server, timeout_s=30) as db:
        with db.pipeline() as pipe:
            calls = [pipe.put("k", "y" * 100_000) if n % 2 else pipe.get("k") for n in range(300)]
        server.answer = lambda request: {"ok": True, "rev": 1, "found": False}
        assert all(call.error is None for call in calls) and len(server.ops) == 300


def test_a_pipeline_raises_the_first_error_and_keeps_the_others_with_their_calls(server: FakeServer) -> None:
    server.answer = lambda r: failure("bad_request") if r["key"] == "bad" else {"ok": True, "rev": 1, "value": 1}
    with client_of(server) as db:
        with pytest.raises(errors.BadRequest), db.pipeline() as pipe:
            good, bad = pipe.incr("good"), pipe.incr("bad")
            with pytest.raises(errors.BadRequest, match="not been sent"):
                good.result
        assert good.result.value == 1 and isinstance(bad.error, errors.BadRequest)
        with pytest.raises(ZeroDivisionError), db.pipeline() as pipe:
            pipe.incr("never")
            1 / 0
    assert len(server.requests) == 2


@pytest.mark.parametrize("exactly_once", [False, True])
@simulated(3)
async def test_a_pipeline_sent_to_a_follower_over_a_slow_link_finishes_within_a_tight_timeout(
    sim: Observed, exactly_once: bool
) -> None:
    sim.set_round_trip("main", 0.5)
    pipe = sim.connect(sim.followers[0], exactly_once=exactly_once).pipeline(timeout_s=3)
    puts = [pipe.put(f"k{number}", number) for number in range(30)]
    await pipe.send()
    assert all(put.result for put in puts)


@pytest.mark.parametrize("exactly_once", [False, True])
@simulated(bounds=Bounds(batch_cost_max=10))
async def test_a_pipeline_timeout_reports_how_many_calls_succeeded(sim: Observed, exactly_once: bool) -> None:
    sim.cluster.hosts["n1"].fsync_s = 0.7
    db = sim.connect(exactly_once=exactly_once)
    pipe = db.pipeline()
    puts = [pipe.put(f"k{number}", number) for number in range(400)]
    with pytest.raises(errors.DdbError, match=r"`timeout_s` \(5 s\) covers the whole pipeline") as raised:
        await pipe.send()
    succeeded = sum(put.error is None for put in puts)
    assert f"known to have succeeded: {succeeded} of 400." in raised.value.message
    assert 0 < succeeded <= await db.count() and type(raised.value) is type(puts[succeeded].error)
    assert "try again" not in str(raised.value)


@simulated()
async def test_an_outage_is_not_blamed_on_the_length_of_a_pipeline(sim: Observed) -> None:
    sim.kill("n1")
    with pytest.raises(errors.Unreachable, match=r"^No server answered.* 0 of 2\.$"):
        async with sim.connect().pipeline() as pipe:
            pipe.put("a", 1), pipe.get("a")


@pytest.mark.parametrize("exactly_once", [False, True])
@pytest.mark.parametrize("first", ["incr", "get"])
@simulated()
async def test_a_pipeline_that_stopped_after_a_write_is_not_safe_to_repeat(
    sim: Observed, first: str, exactly_once: bool
) -> None:
    sim.on_request = lambda asked: asked.get("key") == "b" and asked.responder.fail(errors.Overloaded("No."))
    with pytest.raises(errors.Overloaded) as raised:
        async with sim.connect(exactly_once=exactly_once).pipeline() as pipe:
            getattr(pipe, first)("a")
            refused = pipe.incr("b")
    assert refused.error.definite and raised.value.definite is (first == "get")
