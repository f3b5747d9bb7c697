"""Barriers and double barriers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import errors
from ddb.client.generated.client import Client
from ddb.config import CheckpointPolicy
from tests.support.either_client import client_of
from tests.support.fake_server import WATCH_HEAD, FakeServer, failure
from tests.support.harness import wait
from tests.support.lost_replies import Relay
from tests.support.proving import examples, few, size
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HANG_S, HOUR_S, each_request_takes


def test_a_barrier_stands_until_the_outermost_of_its_blocks_ends(client: Client) -> None:
    with client.barrier("b") as barrier:
        with barrier:
            pass
        assert not client.barrier("b").wait(0)
    assert client.barrier("b").wait(-3), "less than no time is no time"


def test_entering_a_double_barrier_twice_without_leaving_is_an_error(client: Client) -> None:
    barrier = client.double_barrier("d", 1)
    assert barrier.enter()
    with pytest.raises(errors.BadRequest, match="'d' already"):
        barrier.enter()
    assert barrier.leave() and barrier.enter() and barrier.leave()
    assert not client.leases()


def test_leaving_a_double_barrier_after_losing_the_lease_raises_lock_lost(
    client: Client,
) -> None:
    barrier = client.double_barrier("d", 1)
    assert barrier.enter()
    client.lease_revoke(client.leases()[0].id)
    with pytest.raises(errors.LockLost, match="took it for dead"):
        barrier.leave()
    assert barrier.enter() and barrier.leave()


def test_a_thread_leaves_a_double_barrier_only_with_the_others(client: Client) -> None:
    barrier = client.double_barrier("d", 2, HOUR_S)
    with ThreadPoolExecutor(1) as other:
        entered = other.submit(barrier.enter)
        assert barrier.enter() and entered.result() and barrier.count == 2
        left = other.submit(barrier.leave)
        wait(lambda: len(barrier.contenders()) == 1 and client.status()["watchers"])
        assert not left.done()
        assert barrier.leave() and left.result()


def test_a_waiting_thread_polls_the_barrier_in_case_its_watch_misses_the_release(
    relay: Relay, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.generated.recipe.POLL_S", 0.01)
    relay.answer = lambda request: WATCH_HEAD if request["op"] == "watch" else relay.passed_on(request)
    with client_of(relay) as db, ThreadPoolExecutor(1) as other:
        with client.barrier("b"):
            waiting = other.submit(db.barrier("b").wait)
            wait(lambda: "watch" in relay.ops)  # it tells no change
        assert waiting.result()


def test_a_persistent_barrier_is_deleted_if_its_put_gets_no_reply(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)
    server.answer = lambda request: (
        {"ok": True, "client": 5, "deleted": 1, "rev": 1} if request["op"] != "put" else None
    )
    with client_of(server, timeout_s=250) as db, pytest.raises(errors.DdbError):
        db.barrier("b").hold()
    *_, raised, close, drop = server.requests
    assert raised["client"] == close["client"] == 5 and close["op"] == "session_close", "a late put is refused"
    assert drop["op"] == "delete" and drop["key"] == raised["key"]


def test_entering_a_double_barrier_succeeds_even_if_the_watch_history_was_compacted(
    server: FakeServer,
) -> None:
    keys: list[str] = []

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if request["op"] == "put":
            keys[:] = [request["key"], request["key"][:-1] + "f"]
        if request["op"] == "watch":
            return failure("compacted", oldest=40)
        items = [{"key": key, "value": 1, "rev": 8, "created": 8, "version": 1} for key in keys]
        return {"ok": True, "lease": 5, "ttl": 10, "rev": 8, "items": items, "more": False, "version": 1}

    server.answer = answer
    with client_of(server) as db:
        assert db.double_barrier("d", 2).enter(wait_s=HANG_S)


# On simulated time


SEEDS = st.integers(0, 10_000)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lasting barrier", "double barrier"])
@pytest.mark.parametrize("seed", few(range(5), 2))
@simulated()
async def test_concurrent_barrier_releases_from_other_tasks_each_release_a_different_hold(
    sim: Observed, kind: str, seed: int
) -> None:
    db = sim.connect()
    barrier, double = db.barrier("b"), db.double_barrier("d", 3)
    take, give_back = (barrier.hold, barrier.release) if kind == "lasting barrier" else (double.enter, double.leave)

    async def call(method: Callable[[], Any]) -> None:
        await method()

    await asyncio.gather(*(call(take) for _ in range(3)))
    assert await db.count("ddb/") == 3
    await asyncio.gather(*(call(give_back) for _ in range(3)))
    assert not await db.count("ddb/")


@pytest.mark.parametrize("then", ["cancel", "close"])
@simulated()
async def test_a_persistent_barrier_is_released_even_if_the_release_is_interrupted(sim: Observed, then: str) -> None:
    db = sim.connect()
    barrier = db.barrier("b")
    await barrier.hold()
    sim.line().hold(1.5)
    releasing = asyncio.create_task(barrier.release())
    await asyncio.sleep(0.01)
    sim.line().break_off()
    if then == "cancel":
        releasing.cancel()
    else:
        await db.close()
    await asyncio.wait([releasing])
    assert await sim.connect().barrier("b").wait(30)
    assert releasing.cancelled() or releasing.result() is None


@simulated()
async def test_a_barrier_shared_by_tasks_is_released_when_the_last_task_exits(sim: Observed) -> None:
    db = sim.connect()
    barrier = db.barrier("b", ttl_s=10)

    async def hold(seconds: float) -> None:
        async with barrier:
            async with barrier:
                pass
            await asyncio.sleep(seconds)

    tasks = [asyncio.create_task(hold(seconds)) for seconds in (1, 3)]
    await asyncio.sleep(2)
    assert not await db.barrier("b").wait(wait_s=0)
    await asyncio.gather(*tasks)
    assert await db.barrier("b").wait(wait_s=0)


@pytest.mark.slow
@given(seed=SEEDS, rounds=st.integers(1, 3), count=st.integers(1, 5), shared=st.booleans())
@examples(size(40, 240))
@simulated()
async def test_a_double_barrier_lets_all_in_together_and_out_together_round_after_round(
    sim: Observed, seed: int, rounds: int, count: int, shared: bool
) -> None:
    db, entered = sim.connect(), []
    one = db.double_barrier("d", count)

    async def take_part() -> None:
        barrier = one if shared else db.double_barrier("d", count)
        for number in range(rounds):
            await asyncio.sleep(sim.rng.uniform(0, 1))
            assert await barrier.enter()
            entered.append(number)
            assert entered.count(number - 1) in (0, count)
            assert await barrier.leave()

    await asyncio.gather(*(take_part() for _ in range(count)))
    assert sorted(entered) == sorted([*range(rounds)] * count)


@simulated()
async def test_the_last_participant_of_a_double_barrier_enters_without_waiting(sim: Observed) -> None:
    db = sim.connect()
    assert not await db.double_barrier("d", 2).enter(wait_s=0)
    first = asyncio.create_task(db.double_barrier("d", 2).enter())
    await asyncio.sleep(1)
    assert await db.double_barrier("d", 2).enter(wait_s=0) and await first


@simulated()
async def test_a_task_leaves_a_double_barrier_when_the_last_other_one_has_left_or_died(sim: Observed) -> None:
    async def enter() -> bool:
        return await sim.connect().double_barrier("d", 2, ttl_s=3).enter()

    other = sim.start(enter(), on="other")
    barrier = sim.connect().double_barrier("d", 2)
    assert await barrier.enter() and await sim.result(other)
    sim.clock.after(5.5, None, sim.kill, "other")
    with sim.takes(7.9, 8.3):  # its last keep-alive was after 5 s
        assert await barrier.leave()


@simulated(policy=CheckpointPolicy(entries=3, retain_entries=0))
async def test_a_waiter_rereads_the_barrier_if_the_watch_history_was_compacted(sim: Observed) -> None:
    async def wait_for_it() -> bool:
        return await sim.connect(timeout_s=30).barrier("b").wait()

    db = sim.connect()
    async with db.barrier("b"):
        sim.set_round_trip("other", 0.5)
        waiting = sim.start(wait_for_it(), on="other")
        await sim.until(lambda: "scan" in sim.ops)
        sim.pause("other", 3)
    for number in range(20):
        await db.put("k", number)
        await asyncio.sleep(0.1)
    assert await sim.result(waiting, 10)
