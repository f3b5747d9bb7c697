"""Recipes decide rightly however their steps are mixed: many tasks at once, on the real state machine in memory."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import errors
from ddb.client import aio_recipes, aio_watch, spares
from ddb.client.aio_client import Client
from ddb.client.aio_session_pool import SessionPool
from ddb.client.recipe_keys import is_held
from ddb.client.retry import LATE, Failed
from ddb.client.servers import Knowledge
from ddb.state import kv
from ddb.verify.hostile_values import STRINGS
from tests.support import virtual_time
from tests.support.proving import examples, size
from tests.support.state_machines import Database

SEEDS = st.integers(0, 10_000)


class Cluster:
    """A cluster in memory that takes its time, and loses some answers (`trouble`)."""

    def __init__(self, seed: int, trouble: float = 0.0) -> None:
        self.rng = random.Random(seed)
        self.trouble = trouble
        self.database = Database()
        self.database.machine.on_changes = lambda _, changes: self._note(changes)
        self.changes: list[dict[str, Any]] = []
        self.changed = asyncio.Event()
        self.asked: list[dict[str, Any]] = []

    def _note(self, changes: list[Any]) -> None:
        for rev, key, row, *_ in changes:
            put = {} if row is None else {"value": json.loads(row[0]), "version": row[3]}
            self.changes.append({"event": "delete" if row is None else "put", "key": key, "rev": rev, **put})
        self.changed.set()
        self.changed.clear()

    def client(self) -> Client:
        db = Client(Knowledge(("memory:1",), discover=False), 5.0)
        db._connections = _Connections(self, db._known)  # type: ignore[assignment]
        db._known.leader = "memory:1" if self.rng.random() < 0.8 else None
        db._pool = _Pool(db._connections)
        return db

    async def ask(self, request: dict[str, Any], again: bool) -> dict[str, Any]:
        """Answer a request, as often as it takes until the answer arrives."""
        self.asked.append(request)
        while True:
            await asyncio.sleep(self.rng.uniform(0.001, 0.01))
            reply = self._answer(request)
            await asyncio.sleep(self.rng.uniform(0.001, 0.01))
            if not again or self.rng.random() >= self.trouble:
                return reply

    def _answer(self, request: dict[str, Any]) -> dict[str, Any]:
        leases = self.database.machine.leases
        if request["op"] == "lease_keepalive":
            known = request["lease"] in leases.ttl_ms
            return {"ok": True, "ttl": 10} if known else {"ok": False, "error": "bad_request", "lease": 0}
        try:
            return self.database(**request)
        except errors.DdbError as error:
            return {"ok": False, "error": error.code, "message": error.message, **error.fields}

    def end(self, lease: int) -> None:
        """Let a lease run out."""
        self.database("lease_revoke", lease=lease)


class _Pool(SessionPool):
    def _forget(self) -> None:
        """No server is there to close the sessions when the tests end."""


class _Connections:
    def __init__(self, cluster: Cluster, known: Knowledge) -> None:
        self.cluster = cluster
        self.known = known
        self.timeout_s = 5.0

    async def call(self, request: Mapping[str, Any], at: Any, timeout_s: Any, repeat: bool = False) -> dict[str, Any]:
        again = repeat or "seq" in request or request["op"] in ("get", "scan")
        # A request that was sent goes on, also if its caller is cancelled.
        reply = await asyncio.shield(asyncio.create_task(self.cluster.ask(dict(request), again)))
        if not reply["ok"]:
            fields = {name: value for name, value in reply.items() if name not in ("ok", "error", "message")}
            raise errors.BY_CODE[reply["error"]](reply.get("message", ""), **fields)
        return reply

    async def call_many(self, wanted: Sequence[Mapping[str, Any]], timeout_s: Any, optional: int = 0) -> list[Any]:
        calls = [self.call(request, None, timeout_s) for request in wanted]
        return await asyncio.gather(*calls, return_exceptions=True)


class _Stream:
    """Tells the changes of the cluster `of`, as a node would."""

    handshake = mock.Mock(has_heartbeats=False)
    of: Cluster

    def __init__(self, request: dict[str, Any]) -> None:
        self.request = request
        self.next = 0
        self.interrupted = False
        self.head = [{"ok": True, "rev": self.of.database.machine.applied}]
        if "from" not in request:
            self.next = len(self.of.changes)

    @classmethod
    async def open(cls, known: Knowledge, address: str, payload: bytes, deadline_s: float) -> _Stream:
        await asyncio.sleep(cls.of.rng.uniform(0.001, 0.01))
        return cls(json.loads(payload))

    async def receive(self, timeout_s: float) -> list[bytes]:
        try:
            async with asyncio.timeout(timeout_s):
                return await self._receive()
        except TimeoutError:
            if timeout_s > 5:  # a node says something every 5 s
                return [b'{"event":"progress","rev":0}']
            raise Failed(LATE, sent=True) from None

    async def _receive(self) -> list[bytes]:
        while not self.head:
            if self.interrupted:
                raise Failed("it closed the connection", sent=True)
            if self.next == len(self.of.changes):
                await self.of.changed.wait()
            elif self.of.rng.random() < self.of.trouble / 3:
                raise Failed("it closed the connection", sent=True)
            change = self.of.changes[self.next] if self.next < len(self.of.changes) else None
            if change is not None:
                self.next += 1
                self.head = [change] if self._wants(change) else []
        await asyncio.sleep(self.of.rng.uniform(0.001, 0.01))
        told, self.head = self.head, []
        return [json.dumps(message).encode() for message in told]

    def _wants(self, change: dict[str, Any]) -> bool:
        if change["rev"] < self.request.get("from", 0):
            return False
        if "key" in self.request:
            return bool(change["key"] == self.request["key"])
        return bool(change["key"].startswith(self.request["prefix"]))

    def interrupt(self) -> None:
        """Let `receive` fail."""
        self.interrupted = True
        self.of.changed.set()
        self.of.changed.clear()

    def close(self) -> None:
        """Nothing to do."""


def play(cluster: Callable[[], Cluster], game: Callable[[Cluster], Coroutine[Any, Any, None]]) -> None:
    """Play `game` on a cluster, in virtual time."""

    async def work() -> None:
        _Stream.of = cluster()
        await asyncio.wait_for(game(_Stream.of), 500)

    with mock.patch.object(aio_watch, "Stream", _Stream):
        virtual_time.run(work())


@given(
    seed=SEEDS,
    count=st.integers(1, 8),
    limit=st.integers(1, 3),
    trouble=st.sampled_from([0, 0.3]),
    shared=st.booleans(),
)
@examples(size(100, 320))
def test_no_more_than_the_limit_hold_at_a_time_and_tokens_grow(
    seed: int, count: int, limit: int, trouble: float, shared: bool
) -> None:
    async def game(cluster: Cluster) -> None:
        db, inside, tokens = cluster.client(), 0, []
        one = db.semaphore("s", limit)

        async def contend() -> None:
            nonlocal inside
            async with one if shared else db.semaphore("s", limit) as semaphore:
                inside += 1
                assert inside <= limit and semaphore.held
                tokens.append(semaphore.token)
                await asyncio.sleep(cluster.rng.uniform(0, 1))
                inside -= 1

        await asyncio.gather(*(contend() for _ in range(count)))
        assert len(set(tokens)) == count and not await db.count("ddb/") and (limit > 1 or tokens == sorted(tokens))

    play(lambda: Cluster(seed, trouble), game)


@given(seed=SEEDS, readers=st.integers(0, 5), writers=st.integers(0, 4))
@examples(size(100, 240))
def test_a_write_lock_excludes_everybody_and_a_read_lock_only_writers(seed: int, readers: int, writers: int) -> None:
    async def game(cluster: Cluster) -> None:
        db, reading, writing, most = cluster.client(), 0, 0, 0

        async def read() -> None:
            nonlocal reading, most
            async with db.read_lock("l"):
                reading += 1
                most = max(most, reading)
                assert not writing
                await asyncio.sleep(1)
                reading -= 1

        async def write() -> None:
            nonlocal writing
            async with db.write_lock("l"):
                writing += 1
                assert writing == 1 and not reading
                await asyncio.sleep(1)
                writing -= 1

        await asyncio.gather(*(read() for _ in range(readers)), *(write() for _ in range(writers)))
        assert writers or most == readers, "readers disturb no reader"

    play(lambda: Cluster(seed), game)


def test_when_a_holder_leaves_only_the_next_one_wakes_up() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        locks = [db.lock("l") for _ in range(6)]
        waiting = []
        for lock in locks:
            waiting.append(asyncio.create_task(lock.acquire()))
            await asyncio.sleep(1)
        for lock, task in zip(locks, waiting):
            assert task.done() and lock.held and sum(task.done() for task in waiting) == locks.index(lock) + 1
            before = len(cluster.asked)
            await lock.release()
            await asyncio.sleep(1)
            assert [request["op"] for request in cluster.asked[before:]].count("scan") <= 1

    play(lambda: Cluster(1), game)


def test_a_single_lock_takes_three_requests_and_leaves_no_lease() -> None:
    async def game(cluster: Cluster) -> None:
        async with cluster.client().lock("l"):
            pass
        assert [request["op"] for request in cluster.asked] == ["lease_grant", "txn", "lease_revoke"]
        assert not cluster.database.machine.leases

    play(lambda: Cluster(1), game)


async def series(db: Client, ttl_s: float = 10.0) -> None:
    """Take so many locks that the client has a spare lease."""
    for _ in range(spares.SERIES_MIN):
        async with db.lock("series", ttl_s):
            pass


@pytest.mark.parametrize("kind", ["lock", "read_lock", "write_lock", "election", "party", "semaphore"])
def test_in_a_series_each_hold_gets_its_own_lease_with_the_release_before(kind: str) -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        lock = db.semaphore("l", 2) if kind == "semaphore" else getattr(db, kind)("l")
        await series(db)
        held = []
        for _ in range(5):
            cluster.asked.clear()
            async with lock:
                assert [request["op"] for request in cluster.asked] == ["txn"]
                held.append((lock.token, lock.key, lock.lease, lock.guard))
            assert [request["op"] for request in cluster.asked] == ["txn", "lease_grant", "lease_revoke"]
        tokens, keys, leases, guards = zip(*held)
        assert list(tokens) == sorted(set(tokens)) and len(set(keys)) == 5
        async with lock:
            assert all(lease.lost for lease in leases) and not await db.put("k", 1, if_=guards[-1])
            await leases[-1].revoke()
            await asyncio.sleep(60)
            assert lock.held and await db.put("k", 1, if_=lock.guard)

    play(lambda: Cluster(1), game)


def test_a_spare_is_used_only_while_it_is_young_and_counts_from_before_it_was_asked_for() -> None:
    async def game(cluster: Cluster) -> None:
        db, leases = cluster.client(), cluster.database.machine.leases.ttl_ms
        await series(db)
        released_s = asyncio.get_running_loop().time()
        await asyncio.sleep(0.5)
        async with db.lock("l") as lock:
            assert lock.lease.until_s < released_s + 10
        (spare,) = leases
        await asyncio.sleep(spares.YOUNG_MAX_S)
        async with db.lock("l") as lock:
            assert lock.lease.id > spare
        assert not leases, "the series is over, and its spare was revoked"
        await series(db)
        async with db.lock("l", 20) as lock:
            assert leases[lock.lease.id] == 20_000

    play(lambda: Cluster(1), game)


def test_a_free_lock_is_got_at_once_though_the_spare_was_revoked() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        await series(db)
        cluster.end(*cluster.database.machine.leases.ttl_ms)
        assert await db.lock("l").acquire(wait_s=0)

    play(lambda: Cluster(1), game)


def test_a_client_that_releases_many_locks_keeps_few_spares() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        await series(db)
        locks = [db.lock(f"l{n}") for n in range(2 * spares.SPARES_MAX)]
        assert all(await asyncio.gather(*(lock.acquire() for lock in locks)))
        for lock in locks:
            await lock.release()
        assert len(cluster.database.machine.leases) == spares.SPARES_MAX

    play(lambda: Cluster(1), game)


@pytest.mark.parametrize("trouble", [0, 0.7])
@pytest.mark.parametrize("limit", [1, 2])
def test_a_line_that_is_too_long_for_the_transaction_keeps_its_order(limit: int, trouble: float) -> None:
    async def game(cluster: Cluster) -> None:
        db, tokens = cluster.client(), []

        async def work(value: Any) -> None:
            async with db.lock("l", 600, value=value) if limit == 1 else db.semaphore("l", 2, 600, value=value) as lock:
                holders = await lock.holders()
                assert (value, lock.token) in [(holder.value, holder.token) for holder in holders]
                tokens.append(lock.token)

        await asyncio.gather(*map(work, [*STRINGS[:8], b"\xff", 10**30, "x" * 100_000]))
        assert limit > 1 or tokens == sorted(tokens)

    with mock.patch.object(aio_recipes, "SHORT_LINE", 3):
        play(lambda: Cluster(1, trouble), game)


def test_a_waiter_asks_again_if_the_state_of_its_leader_is_old() -> None:
    async def game(cluster: Cluster) -> None:
        db, answer = cluster.client(), cluster._answer
        db._known.leader = "memory:1"
        old = {"ok": True, "items": [], "more": False, "rev": 1}
        async with db.lock("l"):
            cluster._answer = lambda request: old if request.get("read") == "stale" else answer(request)
            waiting = asyncio.create_task(db.lock("l").acquire())
            await asyncio.sleep(1)
            cluster.asked.clear()
        assert await waiting
        assert [request.get("read", request["op"]) for request in cluster.asked] == ["lease_revoke", "stale", "scan"]

    play(lambda: Cluster(1), game)


def test_who_loses_its_lease_while_it_waits_begins_again_at_the_end_of_the_line() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        async with db.lock("l"):
            first, second = db.lock("l"), db.lock("l")
            tasks = []
            for lock in (first, second):
                tasks.append(asyncio.create_task(lock.acquire()))
                await asyncio.sleep(1)
            cluster.end(sorted(cluster.database.machine.leases.ttl_ms)[1])
            await asyncio.sleep(1)
        await asyncio.sleep(1)
        assert second.held and not first.held
        await second.release()
        await asyncio.gather(*tasks)

    play(lambda: Cluster(1), game)


def test_who_waits_looks_again_from_time_to_time_for_its_node_may_be_cut_off() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        async with db.lock("l"):
            task = asyncio.create_task(db.lock("l").acquire())
            await asyncio.sleep(1)
            cluster.database.machine.on_changes = None
        await asyncio.sleep(2)
        assert not task.done()
        await asyncio.sleep(aio_recipes.LOOK_AGAIN_S)
        assert task.done()

    play(lambda: Cluster(1), game)


def test_who_got_a_lock_through_wait_for_holds_it_while_other_tasks_wait_in_vain() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        for recipe, ask in ((db.lock("l"), "acquire"), (db.election("e"), "campaign")):

            async def fail(recipe: Any = recipe, ask: str = ask) -> None:
                assert not await getattr(recipe, ask)(wait_s=0)
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(getattr(recipe, ask)(), 1)

            assert await asyncio.wait_for(getattr(recipe, ask)(), 5)
            await asyncio.create_task(fail())
            assert recipe.held
            with pytest.raises(errors.BadRequest, match="already"):
                await getattr(recipe, ask)()
            await asyncio.wait_for(recipe.release(), 5)
        assert not await db.count("ddb/")

    play(lambda: Cluster(1), game)


@pytest.mark.parametrize("kind", ["lasting barrier", "double barrier"])
def test_tasks_that_release_for_others_at_the_same_time_each_end_another_hold(kind: str) -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        barrier, double = db.barrier("b"), db.double_barrier("d", 3)
        take, give_back = (barrier.hold, barrier.release) if kind == "lasting barrier" else (double.enter, double.leave)

        async def call(method: Callable[[], Any]) -> None:
            await method()

        await asyncio.gather(*(call(take) for _ in range(3)))
        assert await db.count("ddb/") == 3
        await asyncio.gather(*(call(give_back) for _ in range(3)))
        assert not await db.count("ddb/")

    for seed in range(5):
        play(lambda: Cluster(seed), game)  # noqa: B023


@pytest.mark.parametrize("through", [asyncio.create_task, asyncio.shield, lambda work: asyncio.wait_for(work, 5)])
def test_another_task_may_carry_out_what_the_holder_calls(through: Callable[[Any], Any]) -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        election, double, barrier = db.election("e"), db.double_barrier("d", 1), db.barrier("b")
        for take, leave in (
            (election.campaign, election.resign),
            (double.enter, double.leave),
            (barrier.hold, barrier.release),
        ):
            await through(take())
            if take == barrier.hold:
                await through(take())  # holds it already
            assert await db.count("ddb/") == 1
            await through(leave())
            assert not await db.count("ddb/")

    play(lambda: Cluster(1), game)


def test_a_block_that_lost_its_lock_and_got_it_anew_gives_it_back() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        lock = db.lock("l", 3, on_lost=lambda: lock.acquire())
        async with lock:
            token, lease = lock.token, lock.lease
            cluster.end(lease.id)
            await asyncio.sleep(5)
            assert lock.held and lock.token > token and await db.lock("l").acquire(wait_s=0) is False
        assert not lock.held and not await db.count("ddb/")
        async with lock:
            cluster.end(lock.lease.id)
            while not lock.lost:
                await asyncio.sleep(0.01)
            await lock.release()
        await asyncio.sleep(5)
        assert not lock.held and not await db.count("ddb/"), "nobody wants it after the block"

    play(lambda: Cluster(1), game)


def test_a_lock_is_kept_alive_and_lost_in_the_moment_in_which_the_cluster_may_end_its_lease() -> None:
    async def game(cluster: Cluster) -> None:
        db, now, told = cluster.client(), asyncio.get_running_loop().time, []
        lock = db.lock("l", 3, on_lost=lambda: told.append(now()))
        assert await lock.acquire()
        await asyncio.sleep(30.5)
        assert lock.held

        async def unanswered(request: Any, at: Any, timeout_s: float, repeat: bool) -> None:
            await asyncio.sleep(timeout_s)
            raise errors.Unreachable("No server answered.")

        with mock.patch.object(db._connections, "call", unanswered):
            until_s = lock.lease.until_s
            assert now() < until_s <= now() + 3
            await asyncio.sleep(30)
        assert told == [pytest.approx(until_s)] and lock.lost

    play(lambda: Cluster(1), game)


def test_a_block_and_on_lost_may_both_ask_for_the_lost_lock_and_one_gets_it() -> None:
    async def game(cluster: Cluster) -> None:
        got = []

        async def again() -> None:
            got.append(await lock.acquire())

        lock = cluster.client().lock("l", 3, on_lost=again)
        async with lock:
            cluster.end(lock.lease.id)
            while not lock.lost:
                await asyncio.sleep(0.01)
            await again()
            await asyncio.sleep(aio_recipes.LOOK_AGAIN_S + 1)
            assert sorted(got) == [False, True] and lock.held

    play(lambda: Cluster(1), game)


@pytest.mark.parametrize("kind", ["lock", "barrier", "double_barrier", "take", "lease"])
def test_a_task_that_is_cancelled_at_any_moment_of_its_block_leaves_nothing_held(kind: str) -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        queue = db.queue("q")
        make = {
            "lock": lambda: db.lock("l", 60),
            "barrier": lambda: db.barrier("b", 60),
            "double_barrier": lambda: db.double_barrier("d", 1, 60),
            "take": lambda: queue.take(ttl_s=60),
            "lease": lambda: db.lease(60),
        }[kind]

        async def work() -> None:
            async with make():  # type: ignore[attr-defined]
                await asyncio.sleep(0.005)

        for moment in range(100):
            if not await queue.size():
                await queue.put("letter")
            task = asyncio.create_task(work())
            await asyncio.sleep(moment / 1000)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            await asyncio.sleep(1)
            assert {key async for key in db.keys("ddb/") if "/item/" not in key} == {"ddb/queue/q/tickets"}
            assert not [task for task in asyncio.all_tasks() if task.get_name().startswith("ddb-lease")]

    play(lambda: Cluster(1), game)


def test_a_semaphore_takes_as_few_writes_as_a_lock_and_no_export_keeps_its_keys() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        async with db.semaphore("s", 2):
            assert [request["op"] for request in cluster.asked] == ["lease_grant", "txn"]
            assert [is_held(key) async for key in db] == [True, True]

    play(lambda: Cluster(1), game)


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_who_loses_its_lease_before_it_stands_in_line_begins_again(kind: str) -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        acquiring = asyncio.create_task((db.lock("l") if kind == "lock" else db.semaphore("s", 1)).acquire())
        while len(cluster.asked) < 2:
            await asyncio.sleep(0.0001)
        cluster.end(*cluster.database.machine.leases.ttl_ms)
        assert await acquiring and [request["op"] for request in cluster.asked].count("lease_grant") == 2

    play(lambda: Cluster(1), game)


def test_a_semaphore_with_another_limit_is_refused() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        async with db.semaphore("s", 2):
            with pytest.raises(errors.BadRequest, match="the limit 2, and not 3"):
                await db.semaphore("s", 3).acquire()
        async with db.semaphore("s", 3):
            pass
        assert not await db.count("ddb/")

    play(lambda: Cluster(1), game)


def test_who_gives_no_other_time_waits_as_long_as_the_object_was_told() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        async with db.lock("l"), db.election("e"):
            for ask in (db.lock("l", wait_s=5).acquire, db.election("e", wait_s=5).campaign):
                began_s = asyncio.get_running_loop().time()
                assert not await ask()
                assert 5 <= asyncio.get_running_loop().time() - began_s < 6
                assert not await ask(wait_s=0)

    play(lambda: Cluster(1), game)


def test_a_wait_for_a_lock_can_be_cancelled() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        async with db.lock("l"):
            lock = db.lock("l")
            tasks = [asyncio.create_task(lock.acquire()) for _ in range(3)]
            await asyncio.sleep(1)
            await lock.cancel()
            assert await asyncio.gather(*tasks) == [False] * 3
        assert await lock.acquire(wait_s=0), "the lock can be used again"
        await lock.release()
        assert not await db.count("ddb/")

    play(lambda: Cluster(1), game)


def test_a_barrier_that_tasks_share_falls_when_the_last_one_has_left() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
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

    play(lambda: Cluster(1), game)


@given(seed=SEEDS, rounds=st.integers(1, 3), count=st.integers(1, 5), shared=st.booleans())
@examples(size(100, 240))
def test_a_double_barrier_lets_all_in_together_and_out_together_round_after_round(
    seed: int, rounds: int, count: int, shared: bool
) -> None:
    async def game(cluster: Cluster) -> None:
        db, entered = cluster.client(), []
        one = db.double_barrier("d", count)

        async def take_part() -> None:
            barrier = one if shared else db.double_barrier("d", count)
            for number in range(rounds):
                await asyncio.sleep(cluster.rng.uniform(0, 1))
                assert await barrier.enter()
                entered.append(number)
                assert entered.count(number - 1) in (0, count)
                assert await barrier.leave()

        await asyncio.gather(*(take_part() for _ in range(count)))
        assert sorted(entered) == sorted([*range(rounds)] * count)

    play(lambda: Cluster(seed), game)


def test_the_last_participant_of_a_double_barrier_enters_without_waiting() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        assert not await db.double_barrier("d", 2).enter(wait_s=0)
        first = asyncio.create_task(db.double_barrier("d", 2).enter())
        await asyncio.sleep(1)
        assert await db.double_barrier("d", 2).enter(wait_s=0) and await first

    play(lambda: Cluster(1), game)


@given(seed=SEEDS, items=st.integers(1, 12), consumers=st.integers(1, 5), trouble=st.sampled_from([0, 0.3]))
@examples(size(100, 320))
def test_each_item_of_a_queue_is_got_by_one_consumer_also_if_they_are_impatient(
    seed: int, items: int, consumers: int, trouble: float
) -> None:
    values = [(n, STRINGS[n % len(STRINGS)]) for n in range(items)]

    async def game(cluster: Cluster) -> None:
        db, got = cluster.client(), []
        queue = db.queue("q")

        async def consume() -> None:
            while len(got) < items:
                with contextlib.suppress(TimeoutError):
                    value = await asyncio.wait_for(queue.get(), cluster.rng.uniform(0, 0.2))
                    got.append(tuple(value))

        async def produce() -> None:
            for value in values:
                await queue.put(value)

        await asyncio.gather(produce(), *(consume() for _ in range(consumers)))
        assert sorted(got) == sorted(values) and not await queue.size()
        assert consumers > 1 or got == values

    play(lambda: Cluster(seed, trouble), game)


def test_a_large_item_is_got_though_somebody_claims_it_first_or_no_answer_comes() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        queue, call = db.queue("q"), db._connections.call
        await queue.put("x" * 40_000)
        trouble = ["claimed", "unanswered"]

        async def disturbed(request: Mapping[str, Any], *how: Any) -> dict[str, Any]:
            happens = trouble.pop(0) if "seq" in request and trouble else None
            if happens == "claimed":
                cluster.database("put", f"{queue.prefix}claim/64{1:014x}", value=1)
            reply = await call(request, *how)
            if happens == "unanswered":
                raise errors.OutcomeUnknown("No answer came in time.")
            return reply

        with mock.patch.object(db._connections, "call", disturbed):
            with pytest.raises(errors.NotInTime):
                await queue.get(wait_s=1)
            cluster.database("delete", f"{queue.prefix}claim/64{1:014x}")
            with pytest.raises(errors.OutcomeUnknown):
                await queue.get()
            assert len(await queue.get(wait_s=1)) == 40_000 and not await queue.size()

    play(lambda: Cluster(1), game)


@given(seed=SEEDS, items=st.integers(1, 8), workers=st.integers(1, 4), deaths=st.integers(0, 4))
@examples(size(100, 320))
def test_each_item_of_a_queue_is_finished_once_however_often_workers_lose_it(
    seed: int, items: int, workers: int, deaths: int
) -> None:
    async def game(cluster: Cluster) -> None:
        db, tokens, lost = cluster.client(), {}, 0
        queue = db.queue("q")
        await queue.put_all(range(items))

        async def work() -> None:
            nonlocal lost
            while await queue.size():
                with contextlib.suppress(errors.LockLost, errors.NotInTime):
                    async with queue.take(wait_s=1) as task:
                        assert task.token > tokens.get(task.value, 0), "tokens grow from worker to worker"
                        tokens[task.value] = task.token
                        task.put(f"done/{task.value}/{task.token}", 1)
                        await asyncio.sleep(cluster.rng.uniform(0, 1))
                        if lost < deaths and cluster.rng.random() < 0.3:
                            lost += 1
                            cluster.end(task.guard["value"])

        await asyncio.gather(*(work() for _ in range(workers)))
        assert [name async for name in db.children("done/")] == [f"{n}/" for n in range(items)]
        assert await db.count("done/") == items, "what was done is written once, with the end of the item"

    play(lambda: Cluster(seed), game)


def test_an_item_that_was_put_back_shortly_before_its_claim_is_finished() -> None:
    async def game(cluster: Cluster) -> None:
        queue = cluster.client().queue("q")
        await queue.put("letter")
        put_own = queue._put_own

        async def claim(*arguments: Any) -> Any:
            cluster.database("put", f"{queue.prefix}item/64{1:014x}", value="letter")
            return await put_own(*arguments)

        with mock.patch.object(queue, "_put_own", claim):
            async with queue.take() as task:
                assert task.value == "letter"
        assert not await queue.size()

    play(lambda: Cluster(1), game)


@pytest.mark.parametrize(("busy", "page_bytes"), [(1, kv.SCAN_BYTES_MAX), (3, kv.SCAN_BYTES_MAX), (3, 0)])
def test_a_queue_keeps_its_order_and_priorities_while_others_work(busy: int, page_bytes: int) -> None:
    async def game(cluster: Cluster) -> None:
        queue = cluster.client().queue("q")
        await queue.put_all(range(8))
        async with contextlib.AsyncExitStack() as workers:
            for _ in range(busy):
                await workers.enter_async_context(queue.take())
            await queue.put("urgent", priority=1)
            await queue.put("late", priority=200)
            for item in ["urgent", *range(busy, 8), "late"]:
                async with queue.take() as task:
                    assert task.value == item

    with mock.patch.object(kv, "SCAN_BYTES_MAX", page_bytes):  # with 0, each item fills a page, as large ones do
        play(lambda: Cluster(1), game)


def test_workers_take_different_items_instead_of_fighting_for_the_first() -> None:
    async def game(cluster: Cluster) -> None:
        queue = cluster.client().queue("q")
        await queue.put_all(range(120))
        taken = []

        async def work() -> None:
            for _ in range(10):
                async with queue.take() as task:
                    taken.append(task.value)
                    await asyncio.sleep(1)

        await asyncio.gather(*(work() for _ in range(12)))
        claims = [
            request for request in cluster.asked if "/claim/" in request.get("key", "") and request["op"] == "put"
        ]
        assert sorted(taken) == list(range(120)) and len(claims) < 3 * 120

    play(lambda: Cluster(1), game)


def test_a_block_writes_nothing_of_an_earlier_block_of_the_same_task() -> None:
    async def game(cluster: Cluster) -> None:
        db = cluster.client()
        await db.queue("q").put_all(["a", "b"])
        task = db.queue("q").take()
        for name in ("failed", "first", "second"):
            with contextlib.suppress(OSError):
                async with task:
                    task.put(f"done/{name}/{task.value}", 1)
                    if name == "failed":
                        raise OSError
        written = await db.scan("done/")
        assert [(item.key, item.version) for item in written] == [("done/first/a", 1), ("done/second/b", 1)]

    play(lambda: Cluster(1), game)


def test_a_worker_that_waits_longer_than_its_lease_lives_takes_another_one() -> None:
    async def game(cluster: Cluster) -> None:
        queue = cluster.client().queue("q")
        task = asyncio.create_task(queue.take().__aenter__())
        await asyncio.sleep(1)
        (lease,) = cluster.database.machine.leases.ttl_ms
        cluster.end(lease)
        await queue.put("letter")
        taken = await task
        assert taken.value == "letter" and not taken.lost
        await taken.__aexit__(None)

    play(lambda: Cluster(1), game)


def test_who_leads_follows_from_the_changes() -> None:
    async def game(cluster: Cluster) -> None:
        db, seen = cluster.client(), []

        async def look() -> None:
            async for leader in db.election("e").observe():
                seen.append(leader and leader.value)

        looking = asyncio.create_task(look())
        await asyncio.sleep(1)
        async with db.election("e", value="Ada") as ada:
            await db.put(f"{ada.prefix}x/{'0' * 16}", "Eve")
            bob = asyncio.create_task(db.election("e").campaign("Bob"))
            await asyncio.sleep(1)
            await ada.proclaim("Ada!")
            await asyncio.sleep(1)
        await bob
        await asyncio.sleep(1)
        looking.cancel()
        assert seen == [None, "Ada", "Ada!", "Bob"]

    play(lambda: Cluster(1), game)


def test_members_of_a_party_share_out_the_work_and_few_items_move() -> None:
    async def game(cluster: Cluster) -> None:
        db, items = cluster.client(), [str(n) for n in range(60)]
        async with db.party("p", value="a") as a, db.party("p", value="b") as b:
            before = [await party.share(items) for party in (a, b)]
            assert sorted(before[0] + before[1]) == sorted(items) and [*map(len, before)] == [30, 30]
            async with db.party("p", value="c") as c:
                after = [await party.share(items) for party in (a, b, c)]
                assert await c.members() == ["a", "b", "c"] and [*map(len, after)] == [20, 20, 20]
                assert sorted([*after[0], *after[1], *after[2]]) == sorted(items)
                assert len(set(after[0]) & set(before[0])) + len(set(after[1]) & set(before[1])) > 30
                assert [len(await party.share(items[:2])) for party in (a, b, c)].count(1) == 2

    play(lambda: Cluster(1), game)
