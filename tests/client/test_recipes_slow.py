"""Recipes on a cluster that is slow, or away for a while. The cluster is in memory, and its time is virtual."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import pytest

from ddb import errors
from ddb.client.aio_client import Client
from tests.client.test_recipes_mixed import Cluster, _Connections, _Pool, play
from tests.client.test_replicated import TO_NUMBERED, Journal, Numbered

TIMEOUT_S = 30.0


class SlowCluster(Cluster):
    """Each request takes `delay_s`, unless `delays_s` has another time for its operation. While the cluster `is_away`,
    it serves nothing. Leases expire only if the test ends them."""

    def __init__(self, delay_s: float = 0.0) -> None:
        super().__init__(1)
        self.delay_s = delay_s
        self.delays_s: dict[str, float] = {}
        self.is_away = False

    def client(self, timeout_s: float = TIMEOUT_S) -> Client:
        db = super().client()
        db._connections = _Limited(self, db._known)  # type: ignore[assignment]
        db.timeout_s = db._connections.timeout_s = timeout_s
        db._pool = _Pool(db._connections)
        return db

    @property
    def leases(self) -> list[int]:
        return list(self.database.machine.leases.ttl_ms)


class _Limited(_Connections):
    """A request that takes longer than its time-out is not served."""

    cluster: SlowCluster

    async def call(self, request: Mapping[str, Any], at: Any, timeout_s: Any, repeat: bool = False) -> dict[str, Any]:
        delay_s = self.cluster.delays_s.get(request["op"], self.cluster.delay_s)
        try:
            async with asyncio.timeout(self.timeout_s if timeout_s is None else timeout_s):
                while self.cluster.is_away:
                    await asyncio.sleep(0.1)
                await asyncio.sleep(delay_s)
        except TimeoutError:
            raise errors.Unreachable("No server answered.") from None
        return await super().call(request, at, timeout_s, repeat)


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


@pytest.mark.parametrize("kind", WAITS)
def test_a_call_that_waits_for_nobody_else_succeeds_on_a_slow_cluster(kind: str) -> None:
    async def game(cluster: Any) -> None:
        db = cluster.client()
        await db.queue("q").put("letter")
        assert await WAITS[kind](db, 0)

    play(lambda: SlowCluster(2.5), game)


def test_a_failed_acquire_leaves_nothing_on_a_slow_cluster() -> None:
    async def game(cluster: Any) -> None:
        db = cluster.client()
        async with db.lock("l") as lock:
            assert not await db.lock("l").acquire(wait_s=0)
            assert cluster.leases == [lock.lease.id]

    play(lambda: SlowCluster(1.1), game)


def test_a_lock_is_kept_though_each_keep_alive_is_slow() -> None:
    async def game(cluster: Any) -> None:
        async with cluster.client().lock("l") as lock:
            cluster.delay_s = 2.5
            await asyncio.sleep(60)
            assert lock.held

    play(SlowCluster, game)


@pytest.mark.parametrize("kind", ["lease", "lock", "barrier"])
def test_a_grant_that_takes_longer_than_the_ttl_gives_a_lease_that_lives(kind: str) -> None:
    async def game(cluster: Any) -> None:
        cluster.delays_s["lease_grant"] = 12
        db = cluster.client()
        async with db.lease(10) if kind == "lease" else getattr(db, kind)("name", 10) as held:
            assert not (held if kind == "lease" else held._hold).lost

    play(SlowCluster, game)


def test_a_ttl_that_is_shorter_than_a_round_trip_ends_the_call() -> None:
    async def game(cluster: Any) -> None:
        db = cluster.client()
        await db.queue("q").put("letter")
        with pytest.raises(errors.LockLost, match="more `ttl_s`"):
            await db.lock("l", 0.1).acquire(wait_s=1)
        for block in (db.barrier("b", 0.1), db.queue("q").take(1, 0.1)):
            with pytest.raises(errors.LockLost):
                await block.__aenter__()

    play(lambda: SlowCluster(0.5), game)


def test_the_block_of_a_lost_lease_does_not_begin() -> None:
    async def game(cluster: Any) -> None:
        lease = await cluster.client().lease(10)
        await asyncio.sleep(11)
        with pytest.raises(errors.BadRequest, match="lost"):
            await lease.__aenter__()

    play(SlowCluster, game)


@pytest.mark.parametrize("kind", WAITS)
@pytest.mark.parametrize("waited_s", [1, 14])
def test_a_waiter_goes_on_after_an_outage_that_is_longer_than_its_ttl(kind: str, waited_s: float) -> None:
    async def game(cluster: Any) -> None:
        other = cluster.client()
        held = [other.lock("l", 600), other.semaphore("s", 1, 600), other.election("e", 600), other.barrier("b")]
        for one in held:
            await one.__aenter__()
        waiting = asyncio.ensure_future(WAITS[kind](cluster.client(5), None))
        await asyncio.sleep(waited_s)
        cluster.is_away = True
        await asyncio.sleep(14)
        cluster.is_away = False
        await asyncio.sleep(1)
        assert not waiting.done()
        for one in held:
            await one.release()
        await other.queue("q").put("letter")
        if kind == "double barrier":
            assert await other.double_barrier("d", 2).enter()
        assert await waiting

    play(SlowCluster, game)


@pytest.mark.parametrize("kind", ["double barrier", "get", "take"])
def test_a_waiter_raises_an_error_if_the_outage_lasts(kind: str) -> None:
    async def game(cluster: Any) -> None:
        waiting = asyncio.ensure_future(WAITS[kind](cluster.client(5), None))
        await asyncio.sleep(1)
        cluster.is_away = True
        with pytest.raises(errors.Unreachable):
            await asyncio.wait_for(waiting, 30 + 5 + 1)

    play(SlowCluster, game)


@pytest.mark.parametrize("kind", ["barrier", "take"])
def test_no_block_begins_with_a_lease_that_was_lost_while_its_key_was_put(kind: str) -> None:
    async def game(cluster: Any) -> None:
        db = cluster.client()
        await db.queue("q").put("letter")
        cluster.delays_s = {"put": 12, "lease_keepalive": 60}
        asyncio.get_running_loop().call_later(11, cluster.delays_s.clear)
        async with db.barrier("b", 10) if kind == "barrier" else db.queue("q").take() as held:
            assert not (held._hold if kind == "barrier" else held).lost
            assert len(cluster.leases) == 1

    play(SlowCluster, game)


def test_an_object_is_migrated_though_the_lease_of_the_pause_ends_first() -> None:
    async def game(cluster: Any) -> None:
        db = cluster.client()
        await db.replicated("o", Journal).call(Journal.add, "a")
        cluster.delays_s["txn"] = 4
        migrating = asyncio.create_task(db.replicated("o", Numbered, **TO_NUMBERED).read())
        await asyncio.sleep(3)
        cluster.end(*cluster.leases)
        assert isinstance(await migrating, Numbered)

    play(SlowCluster, game)


def test_a_client_gets_more_sessions_on_a_slow_cluster() -> None:
    async def game(cluster: Any) -> None:
        db = cluster.client()
        await db.counter("n").incr()
        write = {"op": "put", "key": "k", "value": 1, "if": [{"key": "k", "exists": False}]}
        await asyncio.gather(*(db.call_once(write) for _ in range(4)))
        assert len(db._pool._windows) > 1

    play(lambda: SlowCluster(1.1), game)
