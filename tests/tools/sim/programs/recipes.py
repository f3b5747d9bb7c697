"""Workloads of locks, semaphores, elections, barriers and queues."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator

from ddb import aio
from ddb.client.recipe_keys import is_numbered
from tests.tools.sim.programs.faults import FAULTS_S, LATE_BYTES, Conditions, Scenario
from tests.tools.sim.programs.keys import Write
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import END, FAR_FAILOVER, Workload

ONE_HOLDER = "no more programs hold it than its limit, as far as they know (docs/recipes.md)"
TOKENS_GROW = "tokens grow from holder to holder, and a guard keeps earlier holders out (docs/recipes.md)"
NOT_LOST = "no block begins with a lock or a claim that is known to be lost (docs/recipes.md)"
FREE = "`wait_s` limits only the wait for other programs, so a free lock is acquired (docs/recipes.md)"
NOTHING_LEFT = "a call that fails or is cancelled leaves nothing held (docs/client.md)"
RELEASED = "`close` releases the locks of its client, and waits for a slow cluster (docs/client.md)"
DROPPED = "a program that has dropped its client keeps its lock (docs/recipes.md)"
ONCE = "each item is done once or still queued (docs/recipes.md)"
WARNED = "a client gives up an undo only if no node answers (docs/recipes.md)"
BARRED = "nobody passes a barrier that is held, or enters or leaves a double barrier alone (docs/recipes.md)"
OUTLASTS = "a waiter keeps waiting through an outage of up to 15 seconds (docs/recipes.md)"
WAKES = "a waiter goes on as soon as it is its turn (docs/recipes.md)"
COUNTED = "a lease's time counts from before its keep-alive was sent (docs/client.md)"
IN_LINE = "a queue is first in, first out (docs/recipes.md)"
LOCK = 'the "lock" 😀'
QUEUE = 'the "jobs" 😀'


@contextlib.contextmanager
def _within(leases: list[aio.Lease], lease: aio.Lease) -> Iterator[None]:
    leases.append(lease)
    try:
        yield
    finally:
        leases.remove(lease)


def _live(leases: list[aio.Lease]) -> int:
    return sum(not lease.lost for lease in leases)


class Leased(Workload):
    """A workload whose recipes have leases of `ttl_s`."""

    aims = (
        FAR_FAILOVER,
        Scenario(Conditions(fsync_s=2.4), timeouts_s=(30.0,)),  # a save takes up to 2.9 s; at 3 s the node has failed
        Scenario(kinds=(LATE_BYTES,), cancels=True, closes=True),
        Scenario(Conditions(round_trip_s=0.5, members_round_trip_s=0.5)),
    )

    def begin(self) -> None:
        self.ttl_s = self.run.rng.choice([1.0, 3.0, 10.0, 10.0, 10.0])
        self.run.note("all programs", f"use ttl_s={self.ttl_s}")

    @contextlib.contextmanager
    def expecting(self, me: Program, what: str) -> Iterator[None]:
        try:
            with me.expecting(what):
                yield
        except aio.LockLost:
            me.explain_loss(self.ttl_s)
            raise

    async def check_nothing_is_left(self, db: aio.Client) -> None:
        """The programs' clients are still open, so a lease that one has forgotten to end would live on."""
        end_at = self.run.sim.now + 2 * self.ttl_s + 10
        while (held := [lease for lease in await db.leases() if lease.keys]) and self.run.sim.now < end_at:
            await asyncio.sleep(1)
        self.require(not held, NOTHING_LEFT, held)


class Locks(Leased):
    """Programs take turns at a lock, and write their tokens with its guard."""

    limit = 1

    def begin(self) -> None:
        super().begin()
        self._holders: list[aio.Lease] = []
        self._token = 0
        self._guards: list[aio.Condition] = []
        self._turn_at: dict[str, float] = {}  # when each key was first seen at the front of the line
        self._look_at_line(self.make(self.run.programs[0].db, LOCK, None).prefix)

    def _look_at_line(self, prefix: str) -> None:
        """Note whose turn it is, and check the holders' leases. This runs four times a second."""
        sim = self.run.sim
        for key in [key for key in self.run.stored(prefix) if is_numbered(key, prefix)][: self.limit]:
            self._turn_at.setdefault(key, sim.now)
        for lease in self._holders:
            remaining_s = lease.until_s - sim.now
            self.require(remaining_s <= lease.ttl_s - self.run.conditions.round_trip_s, COUNTED, f"{remaining_s} s")
        sim.clock.after(0.25, None, self._look_at_line, prefix)

    def make(self, db: aio.Client, name: str, wait_s: float | None) -> aio.Semaphore:
        return db.lock(name, self.ttl_s, wait_s=wait_s)

    async def step(self, me: Program) -> None:
        if me.rng.random() < 0.4:
            await self._take_a_free_one(me)
            return
        wait_s = me.rng.choice([None, None, 0, 2.0])
        lock = self.make(me.db, LOCK, wait_s)
        async with contextlib.AsyncExitStack() as block:
            began_at = self.run.sim.now
            with me.waiting(wait_s), self.expecting(me, "acquire"):
                await block.enter_async_context(lock)
            late_s = self.run.sim.now - self._turn_at.get(lock.key, self.run.sim.now)
            is_late = late_s > self.run.conditions.request_s() and me.was_undisturbed(began_at)
            me.require(not is_late, WAKES, f"it came {late_s:.2f} s after its turn")
            self._guards.append(lock.guard)
            me.require(not lock.lost, NOT_LOST, lock)
            with _within(self._holders, lock.lease):
                me.require(_live(self._holders) <= self.limit, ONE_HOLDER, self._holders)
                me.require(lock.token > self._token or self.limit > 1, TOKENS_GROW, f"{lock} after {self._token}")
                self._token = lock.token
                await asyncio.sleep(me.rng.choice([0.0, 0.3, 0.3, 0.6 * self.ttl_s]))
                if lock.lost:
                    me.explain_loss(self.ttl_s)
                await self.work(me, lock)

    async def _take_a_free_one(self, me: Program) -> None:
        """Acquire a lock that nobody wants, with a client of its own, whose `close` has to release it."""
        async with me.connect() as db:
            lock = self.make(db, f"free {me.rng.random()}", 0)
            with self.expecting(me, "acquire a free lock"):
                me.require(await lock.acquire(), FREE, "it returned False")
            key, began_at = lock.key, self.run.sim.now
        had_time = me.timeout_s > self.run.conditions.request_s()
        if had_time and not me.was_unserved(self.run.sim.now - began_at + self.run.conditions.request_s()):
            me.require(not self.run.stored(key), RELEASED, key)

    async def work(self, me: Program, lock: aio.Semaphore) -> None:
        with me.expecting("a guarded put", retried=me.exactly_once, limited=True):
            done = await me.db.put("token", lock.token, if_=lock.guard)
        me.require(done or lock.lost, ONE_HOLDER, "the guard failed, but the holder does not know of a loss")

    async def check(self, db: aio.Client) -> None:
        tokens = [change.value for change in await self.changes(db, "token")]
        self.require(tokens == sorted(tokens) or self.limit > 1, TOKENS_GROW, tokens)
        await self.check_nothing_is_left(db)
        self.ttl_s = 30.0  # enough for the slowest cluster
        async with self.make(db, LOCK, None):
            for guard in self._guards[-2:]:
                self.require(not await db.put("token", 0, if_=guard), TOKENS_GROW, f"{guard} still lets a write in")


class Semaphores(Locks):
    """The same with two holders."""

    programs = 4
    limit = 2

    def make(self, db: aio.Client, name: str, wait_s: float | None) -> aio.Semaphore:
        return db.semaphore(name, self.limit, self.ttl_s, wait_s=wait_s)


class Elections(Locks):
    """The same with an election, whose leader finds itself when it asks."""

    def make(self, db: aio.Client, name: str, wait_s: float | None) -> aio.Semaphore:
        return db.election(name, self.ttl_s, wait_s=wait_s)

    async def work(self, me: Program, lock: aio.Election) -> None:
        await super().work(me, lock)
        with self.expecting(me, "proclaim"):
            await lock.proclaim(me.name)
        with me.expecting("leader"):
            leader = await lock.leader()
        me.require(leader == aio.Leader(me.name, lock.token) or lock.lost, ONE_HOLDER, f"{leader} leads, not {lock}")


class Barriers(Leased):
    """Two programs hold a barrier and wait at it. Every few seconds they try to meet in a new double barrier."""

    programs = 2

    def begin(self) -> None:
        super().begin()
        self._holders: list[tuple[float, aio.Lease | None]] = []  # since when
        self._arrived = set[tuple[int, str]]()
        self._inside: dict[int, list[aio.Lease]] = {}

    async def step(self, me: Program) -> None:
        meeting = int(self.run.sim.now / 6)
        if (meeting, me.name) not in self._arrived and meeting % 2:
            await self._meet(me, meeting)
        elif me.rng.random() < 0.5:
            await self._hold(me)
        else:
            began_at, wait_s = self.run.sim.now, me.rng.choice([0, 2.0])
            with me.expecting("wait at the barrier"):
                is_open = await self._within_time(me, me.db.barrier("gate").wait, wait_s)
            held = [lease for since_at, lease in self._holders if since_at < began_at and not (lease and lease.lost)]
            me.require(not (is_open and held), BARRED, held)

    async def _within_time(self, me: Program, wait: Callable[[float], Awaitable[bool]], wait_s: float) -> bool:
        began_at = self.run.sim.now
        if not (is_in_time := await wait(wait_s)):
            me.explain_giving_up(wait_s, began_at)
        return is_in_time

    async def _hold(self, me: Program) -> None:
        barrier = me.db.barrier("gate", me.rng.choice([None, self.ttl_s]))
        with self.expecting(me, f"hold the barrier with {barrier.ttl_s}"):
            await barrier.hold()
        hold = (self.run.sim.now, barrier._required_hold.lease)
        self._holders.append(hold)
        try:
            await asyncio.sleep(me.rng.choice([0.1, 1.0]))
        finally:
            self._holders.remove(hold)
            with me.expecting("release the barrier"):
                await barrier.release()

    async def _meet(self, me: Program, meeting: int) -> None:
        self._arrived.add((meeting, me.name))
        inside = self._inside.setdefault(meeting, [])
        barrier = me.db.double_barrier(str(meeting), 2, self.ttl_s)
        with self.expecting(me, "enter"):
            if not await self._within_time(me, barrier.enter, 4.0):
                return
        try:
            me.require(all((meeting, one.name) in self._arrived for one in self.run.programs), BARRED, "it is alone")
            with _within(inside, barrier.lease):
                await asyncio.sleep(me.rng.choice([0.0, 1.0]))
            with self.expecting(me, "leave"):
                have_all_left = await self._within_time(me, barrier.leave, 4.0)
            me.require(not (have_all_left and _live(inside)), BARRED, "the other one is inside")
        finally:
            await barrier.release()

    async def check(self, db: aio.Client) -> None:
        await self.check_nothing_is_left(db)
        if not await db.barrier("gate").wait(30):
            self.require(self.run.gave_up("may stay held"), NOTHING_LEFT, await db.scan("ddb/barrier/"))


class Queues(Leased):
    """Programs put items into a queue, and get or take them."""

    aims = (*Leased.aims, Scenario(kinds=("slow disks",), closes=True, timeouts_s=(1.0,)))
    work_s: tuple[float, ...] = (0.0, 0.5)

    def begin(self) -> None:
        super().begin()
        self._items: list[Write] = []
        self._got: list[int] = []
        self._claims: dict[int, list[aio.Lease]] = {}
        self.run.sim.start(self._feed(), on="feeder").add_done_callback(self.run.ended)

    async def _feed(self, count: int = 8) -> None:
        items = [Write(len(self._items) + number) for number in range(count)]
        self._items += items
        async with self.run.sim.connect(timeout_s=60) as db:
            await db.queue(QUEUE).put_all([item.number for item in items])

    async def step(self, me: Program) -> None:
        await self.use(me, me.db.queue(QUEUE), me.rng.choice(["put", "put", "get", "get", "take"]))

    async def use(self, me: Program, queue: aio.Queue, kind: str) -> None:
        wait_s = me.rng.choice([0, 2.0])
        if kind == "put":
            item = Write(len(self._items))
            self._items.append(item)
            with item.trying(), me.expecting(f"put {item.number}"):
                await queue.put(item.number)
        elif kind == "get":
            with me.waiting(wait_s), me.expecting("get"):
                self._got.append(await queue.get(wait_s))
        else:
            await self.take(me, queue, wait_s)

    async def take(self, me: Program, queue: aio.Queue, wait_s: float | None) -> None:
        with me.waiting(wait_s), self.expecting(me, "take"):
            async with queue.take(wait_s, self.ttl_s) as task:
                me.require(not task.lost, NOT_LOST, task.value)
                claims = self._claims.setdefault(task.value, [])
                with _within(claims, task._attempt.claim.lease):
                    me.require(_live(claims) == 1, ONE_HOLDER, claims)
                    await asyncio.sleep(me.rng.choice(self.work_s))
                task.put("done", task.value)

    async def check(self, db: aio.Client) -> None:
        await self.check_nothing_is_left(db)
        prefix = db.queue(QUEUE).prefix + "item/"
        keys = {change.value: change.key for change in await self.changes(db, prefix) if change.kind == "put"}
        await db.delete(prefix + END)
        stored = {*keys, *(item.number for item in self._items if item.outcome == "done")}
        end_at = self.run.sim.now + 30  # for items that are being put back
        while True:
            queued = [value async for value in db.values(prefix)]
            done = [change.value for change in await self.changes(db, "done")]
            counts = Counter([*self._got, *queued, *done])
            missing = [number for number in stored if not counts[number]]
            if not missing or self.run.sim.now > end_at:
                break
            await asyncio.sleep(3)
        self.require(stored == keys.keys(), ONCE, f"{stored - keys.keys()} were never queued")
        # A `get` without any reply can't name the item that it may have lost.
        unnamed = [number for number in missing if not self.run.gave_up(f"the item {keys.get(number)} ")]
        self.require(len(unnamed) <= self.run.gave_up("an item of the queue"), ONCE, f"{unnamed} are gone")
        for item in self._items:
            self.require(counts[item.number] <= (item.outcome != "refused"), ONCE, f"{counts[item.number]} of {item}")
        if not missing:
            await db.queue(QUEUE).put_all(["last but one", "last"])
            firsts = [await db.queue(QUEUE).get(0) for _ in range(2)]
            self.require(firsts == [*queued, "last but one", "last"][:2], IN_LINE, f"{firsts} came from {queued}")


class Series(Queues):
    """Programs put or take several items in a row through one object, which then reuses its lease."""

    work_s = (0.0, 0.0, 0.0, 0.0, 0.5)

    async def step(self, me: Program) -> None:
        queue = me.db.queue(QUEUE)
        kind = me.rng.choice(["put", "take"])
        for _ in range(6):
            await self.use(me, queue, kind)
        await asyncio.sleep(me.rng.uniform(0, 3))  # so that others are sometimes alone


class Waiters(Queues):
    """Programs wait through all faults, at an empty queue or for a lock. One has dropped a client that holds a lock."""

    aims = (Scenario(kinds=("outage",), timeouts_s=(5.0,)),)

    def begin(self) -> None:
        super().begin()
        self._has_dropped = False
        self._is_dropped_held = False  # as far as its program was told

    async def _feed(self) -> None:
        async with self.run.sim.connect(timeout_s=60) as db, db.lock("busy", ttl_s=100):
            await asyncio.sleep(FAULTS_S)
            await asyncio.sleep(self.run.faults.over_at - self.run.sim.now)
            await super()._feed(self.programs)

    async def step(self, me: Program) -> None:
        if not self._has_dropped:
            self._has_dropped = True
            await self._lock_and_drop(me)
        conditions = self.run.conditions
        waits_from = self.run.sim.now + 3 * conditions.request_s() - 2
        try:
            if me.rng.random() < 0.5:
                await self.take(me, me.db.queue(QUEUE), None)
            else:
                await asyncio.sleep(0.1)  # behind the holder
                with me.waiting(None), self.expecting(me, "wait for the lock"):
                    async with me.db.lock("busy", self.ttl_s):
                        await asyncio.sleep(1)
        except aio.DdbError as error:
            faults = [one for one in self.run.faults.troubles if one.program in (None, me.name)]
            is_outage = len(faults) == 1 and faults[0].kind == "outage" and faults[0].began_at > waits_from
            had_time = conditions.request_s() < min(me.timeout_s, self.ttl_s / 2)
            me.require(self.run.fail_fast or not (is_outage and had_time and not self._items), OUTLASTS, repr(error))
            raise

    async def _lock_and_drop(self, me: Program) -> None:
        def on_lost() -> None:
            self._is_dropped_held = False

        with me.expecting("acquire and drop"):
            self._is_dropped_held = await me.connect().lock("dropped", on_lost=on_lost).acquire(0)
        await asyncio.sleep(0.01)
        gc.collect()

    async def check(self, db: aio.Client) -> None:
        holders = [item async for item in db.scan_all(db.lock("dropped").prefix)]
        self.require(holders or not self._is_dropped_held, DROPPED, "the lock is free, and on_lost was not called")
        for holder in holders:
            await db.delete(holder.key)
        await super().check(db)
