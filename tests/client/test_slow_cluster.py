"""Recipes on a cluster that is slow, or away for a while. Time is simulated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from ddb import errors
from ddb.client.aio.client import Client
from ddb.protocol.operations import OPERATIONS
from tests.support.proving import few
from tests.support.simulated_tests import Asked, Observed, simulated

TIMEOUT_S = 30.0


def client(sim: Observed) -> Client:
    return sim.connect(timeout_s=TIMEOUT_S)


def slow_down(sim: Observed, delay_s: float) -> None:
    """From now on, each request takes so long."""
    sim.delays_s = dict.fromkeys(OPERATIONS, delay_s)


async def take(db: Client, wait_s: float | None = None) -> bool:
    async with db.queue("q").take(wait_s) as task:
        return not task.lost


WAITS: dict[str, Callable[[Client, float | None], Awaitable[Any]]] = {
    "lock": lambda db, wait_s: db.lock("l").acquire(wait_s),
    "semaphore": lambda db, wait_s: db.semaphore("s", 1).acquire(wait_s),
    "election": lambda db, wait_s: db.election("e").campaign("Ada", wait_s),
    "barrier": lambda db, wait_s: db.barrier("b").wait(wait_s),
    "double barrier": lambda db, wait_s: db.double_barrier("d", 1 if wait_s == 0 else 2).enter(wait_s),
    "get": lambda db, wait_s: db.queue("q").get(wait_s),
    "take": take,
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", WAITS)
@simulated()
async def test_an_uncontended_non_blocking_call_succeeds_on_a_slow_cluster(sim: Observed, kind: str) -> None:
    slow_down(sim, 2.5)
    db = client(sim)
    await db.queue("q").put("letter")
    assert await WAITS[kind](db, 0)


@simulated()
async def test_a_failed_acquire_leaves_nothing_on_a_slow_cluster(sim: Observed) -> None:
    slow_down(sim, 1.1)
    db = client(sim)
    async with db.lock("l") as lock:
        assert not await db.lock("l").acquire(wait_s=0)
        assert list(sim.leases) == [lock.lease.id]


@pytest.mark.slow
@simulated()
async def test_a_lock_is_kept_though_each_keep_alive_is_slow(sim: Observed) -> None:
    async with client(sim).lock("l") as lock:
        slow_down(sim, 2.5)
        await asyncio.sleep(60)
        assert lock.held


@pytest.mark.parametrize("kind", ["lease", "lock", "barrier"])
@simulated()
async def test_a_lease_is_usable_even_if_granting_it_takes_longer_than_its_ttl(sim: Observed, kind: str) -> None:
    sim.delays_s["lease_grant"] = 12
    db = client(sim)
    async with db.lease(10) if kind == "lease" else getattr(db, kind)("name", 10) as held:
        assert not (held if kind == "lease" else held._required_hold).lost


@simulated()
async def test_a_ttl_shorter_than_a_round_trip_raises_lock_lost(sim: Observed) -> None:
    sim.set_round_trip("main", 0.5)
    db = sim.connect(timeout_s=10)
    await db.queue("q").put("letter")
    with pytest.raises(errors.LockLost, match="more `ttl_s`"):
        await db.lock("l", 0.1).acquire(wait_s=1)
    for block in (db.barrier("b", 0.1), db.queue("q").take(1, 0.1)):
        with pytest.raises(errors.LockLost):
            await block.__aenter__()


@simulated()
async def test_a_ttl_shorter_than_a_round_trip_raises_lock_lost_even_without_a_wait_limit(sim: Observed) -> None:
    sim.set_round_trip("main", 0.5)
    db = sim.connect(timeout_s=10)
    await db.queue("q").put("letter")
    for block in (db.lock("l", 0.1), db.queue("q").take(None, 0.1)):
        with pytest.raises(errors.LockLost), sim.takes(0, 60):
            await block.__aenter__()


@simulated()
async def test_entering_a_with_block_on_a_lost_lease_raises(sim: Observed) -> None:
    lease = await client(sim).lease(10)
    await asyncio.sleep(11)
    with pytest.raises(errors.BadRequest, match="lost"):
        await lease.__aenter__()


@pytest.mark.slow
@pytest.mark.parametrize("kind", WAITS)
@pytest.mark.parametrize("waited_s", few([14, 1]))
@simulated()
async def test_a_waiter_goes_on_after_an_outage_that_is_longer_than_its_ttl(
    sim: Observed, kind: str, waited_s: float
) -> None:
    other = client(sim)
    held = [other.lock("l", 600), other.semaphore("s", 1, 600), other.election("e", 600), other.barrier("b")]
    for one in held:
        await one.__aenter__()
    waiting = asyncio.ensure_future(WAITS[kind](sim.connect(), None))
    await asyncio.sleep(waited_s)
    sim.pause("n1", 14)
    await asyncio.sleep(15)
    assert not waiting.done()
    for one in held:
        await one.release()
    await other.queue("q").put("letter")
    if kind == "double barrier":
        assert await other.double_barrier("d", 2).enter()
    assert await waiting


@pytest.mark.parametrize("kind", ["double barrier", "get", "take"])
@simulated()
async def test_a_waiter_raises_an_error_if_the_outage_lasts(sim: Observed, kind: str) -> None:
    waiting = asyncio.ensure_future(WAITS[kind](sim.connect(), None))
    await asyncio.sleep(1)
    sim.pause("n1", 600)
    with pytest.raises(errors.Unreachable):
        await asyncio.wait_for(waiting, 30 + 5 + 1)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["barrier", "take"])
@pytest.mark.parametrize("is_renewed", [True, False], ids=["for the client", "for the cluster too"])
@simulated()
async def test_a_lease_lost_while_acquiring_is_replaced_before_the_with_block_starts(
    sim: Observed, kind: str, is_renewed: bool
) -> None:
    db = client(sim)
    await db.queue("q").put("letter")
    sim.delays_s.update(put=12, queue_take=12)
    sim.clock.after(11, None, sim.delays_s.clear)
    trouble = Asked.lose_reply if is_renewed else lambda request: request.responder.fail(errors.NoLeader("None."))
    sim.on_request = lambda request: sim.delays_s and request["op"] == "lease_keepalive" and trouble(request)
    async with db.barrier("b", 10) if kind == "barrier" else db.queue("q").take() as held:
        assert not (held._required_hold if kind == "barrier" else held).lost
        assert len(sim.leases) == 1


@simulated()
async def test_the_session_pool_grows_on_a_slow_cluster(sim: Observed) -> None:
    slow_down(sim, 1.1)
    db = client(sim)
    await db.counter("n").incr()
    write = {"op": "put", "key": "k", "value": 1, "if": [{"key": "k", "exists": False}]}
    await asyncio.gather(*(db.call_once(write) for _ in range(4)))
    assert len(db._pool._windows) > 1


@simulated(3)
async def test_a_node_pause_during_the_last_retry_does_not_mask_the_no_leader_error(sim: Observed) -> None:
    left, other = sim.followers
    sim.kill(sim.leader), sim.kill(other)
    await asyncio.sleep(5)
    sim.on_request = lambda request: request.responder.fail(errors.NoLeader("There is no leader."))
    sim.clock.after(4.3, None, sim.pause, left, 2.0)
    with pytest.raises(errors.NoLeader):
        await sim.connect(left, discover=False).get("k")


@simulated(3)
async def test_an_unresponsive_node_does_not_use_up_the_timeout_after_many_refused_connections(sim: Observed) -> None:
    silent, *others = sim.cluster.nodes
    for node in sim.cluster.nodes:
        sim.kill(node, restart_s=4)
    sim.clock.after(3, None, sim.cluster.network.block, [("main", silent)])
    with sim.takes(4, 20):
        await sim.connect(silent, *others, timeout_s=60, exactly_once=True).put("k", 1)
