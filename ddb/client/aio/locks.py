"""Locks, semaphores, elections and parties. docs/recipes.md shows how to use them.

Each program that holds a lock or waits for it (a *contender*) has a key with a lease. These keys, oldest first, are the
lock's *waiting line*. A contender holds the lock when fewer than `limit` keys are ahead of its own.

A free lock takes two round trips: one transaction puts the key and reads the others, and the release revokes the lease.
Getting the lease takes a third, unless it came with the previous release (prefetched_leases.py).

Invariants:
- The log alone decides who holds what. Tokens grow from holder to holder.
- A contender's key is named after its lease, so nobody else ever creates it. That makes its put safe to retry.
- With a `limit` of 1, a waiter watches only the nearest key that blocks it. So a release does not wake all waiters.
- Each task that acquires a lock has its own key, even if tasks share the object.
- `release` ends the caller's own hold. If the caller has none, it ends another task's, unless that task is still inside
  its `async with` block.
- A holder whose key is deleted learns of it with the next renewal of its lease (leases.py).
- An interrupt leaves nothing held: a background task gives back what was taken.
- A waiter whose lease is lost starts again behind all others, with a new lease. `acquire` never succeeds with a lease
  that is known to be lost.
- `wait_s` limits only the wait for other programs. Each request has the client's `timeout_s`.
"""

from __future__ import annotations

import contextlib
import hashlib
import itertools
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final, Self, TypedDict, TypeVar, Unpack

from ddb.client import deferred, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease, end_all
from ddb.client.aio.watch import DirectWatch, Watch
from ddb.client.keywords import explains_keywords
from ddb.client.recipe_keys import (
    Leader,
    at_least_one,
    is_numbered,
    leader_of,
    limit_key,
    limit_of,
    line_of,
    prefix_of,
    whoami,
)
from ddb.client.requests import Condition
from ddb.client.results import Event, Item, PutResult
from ddb.client.runtime.aio import (
    INTERRUPTS,
    Background,
    Monitor,
    has_ended,
    interrupt_safe_exit,
    run_callback,
    share_thread,
    sleep,
    this_task,
)
from ddb.client.runtime.owner import Owner
from ddb.client.transport.timeouts import SECONDS_MAX, Deadline
from ddb.errors import BadRequest, Compacted, DdbError, LockLost, NotInTime, Timeout
from ddb.util.clock import now

T = TypeVar("T")
POLL_S: Final = 15.0  # a waiter rereads the recipe's keys this often, even if its watch reports nothing
# A waiter retries for this long while the cluster does not answer, and then raises. It exceeds the default `ttl_s`.
OUTAGE_S: Final = 15.0
OUTAGE_PAUSE_S: Final = 0.1
# `acquire` raises LockLost after LOSSES_MAX leases in a row were lost early. A loss is early if it comes within
# SOON_TTLS times `ttl_s`, plus the client's `timeout_s`, of the request for the lease.
LOSSES_MAX: Final = 10
SOON_TTLS: Final = 5
# The transaction that puts a contender's key also reads up to this many keys of the lock's holders and waiters. If
# there are more, a separate scan reads them. The limit is small, because every node executes that transaction.
SHORT_LINE: Final = 100


@contextlib.contextmanager
def putting(key: str) -> Iterator[None]:
    """Wrap the request that puts `key` with a lease, and turn the error "no such lease" into LockLost."""
    try:
        yield
    except BadRequest as error:
        if "lease" not in error.fields:
            raise
        raise LockLost(f"The lease of {key} has ended.") from None


async def outlast_outage(db: Core, prefix: str, deadline: Deadline) -> None:
    """Wait until the cluster answers a read of `prefix`. A waiter calls this when its watch has been quiet, because an
    outage may be the reason, and its next request would then fail. Raises the last error after OUTAGE_S, or at the
    `deadline`."""
    end_at = now() + OUTAGE_S
    while deadline.wait_s:
        try:
            await db.get(prefix)
            return
        except DdbError as error:
            if not (error.retry or isinstance(error, Timeout)) or now() >= end_at or not deadline.wait_s:
                raise
        await sleep(OUTAGE_PAUSE_S)


class Recipe:
    """The base of locks, barriers and queues: a name, and the keys below their prefix."""

    kind: ClassVar[str]
    _prefetches: ClassVar[bool] = False  # whether it uses the client's prefetched leases

    def __init__(self, db: Core, name: str) -> None:
        self.name = name
        self.prefix = prefix_of(self.kind, name)
        self._db = db
        self._state = Monitor()
        self._waiting: dict[Deadline, Watch | None] = {}  # the waits in progress, which `cancel` ends

    async def _line(self, below: str = "") -> tuple[list[Item], int]:
        """Return the items of all holders and waiters, oldest first, and the revision of that state."""
        prefix = self.prefix + below
        items, rev = await self._db._read(prefix, self._db.timeout_s)  # a watch from `rev` on reports later changes
        return line_of(items, prefix), rev

    async def _put_own(self, key: str, value: Any, lease: Lease, exists: bool = False) -> PutResult:
        """Put `key`, attached to `lease`. The key must not exist yet, or with `exists`, it must. Only this program
        writes the key, so the put is safe to retry. Raises LockLost if the lease has ended."""
        request = requests.put(key, value, {"exists": exists}, lease)
        with putting(key):
            return await self._db._ask(request, results.put_result, self._db.timeout_s, repeat=True)

    async def _with_lease(self, ttl_s: float, deadline: Deadline, take: Callable[[Lease], Awaitable[bool]]) -> bool:
        """Get a new lease, and call `take` to acquire something with it, such as a lock. Returns whether `take`
        succeeded. If not, the lease is revoked.

        If `take` raises LockLost, this tries again with another lease. That would never end if `ttl_s` is too short for
        this cluster. So it raises LockLost if the losses continue for `timeout_s` beyond the `deadline`, or if many
        leases in a row are lost soon after they were granted.
        """
        end_at = math.inf
        losses = 0
        while True:
            asked_at = now()
            lease = await self._new_lease(ttl_s)
            try:
                if await take(lease):
                    return True
                await lease.give_back()
                return False
            except BaseException as error:
                await lease._abandon()
                if not deadline.wait_s:
                    end_at = min(end_at, now() + self._db.timeout_s)
                losses = losses + 1 if now() < asked_at + SOON_TTLS * ttl_s + self._db.timeout_s else 0
                if not isinstance(error, LockLost) or now() > end_at or losses == LOSSES_MAX:
                    raise

    async def _new_lease(self, ttl_s: float) -> Lease:
        """Get a lease for `_with_lease`: a prefetched one if possible."""
        prefetched = self._db._take_prefetched(ttl_s) if self._prefetches else None
        if prefetched is None:
            return await self._db.lease(ttl_s, timeout_s=self._db.timeout_s)
        return Lease(self._db, prefetched.id, prefetched.ttl_s, prefetched.asked_at, None, is_brief=True)

    async def _until(
        self,
        wanted: Callable[[Event], object],
        rev: int,
        deadline: Deadline,
        lease: Lease | None = None,
        key: str | None = None,
        kind: type[Watch] = Watch,
    ) -> bool:
        """Watch `key`, or all keys of this recipe, until a change after `rev` is `wanted`, the deadline passes, or the
        `lease` ends. Returns False if the cluster no longer has the changes since `rev`.

        It also returns after POLL_S, because a node that is cut off from the others reports no changes. So the caller
        must always read the keys again afterwards.
        """
        end_at = now() + POLL_S
        try:
            prefix = self.prefix if key is None else None
            async with await self._db._watch(kind, key, prefix, rev + 1, None) as watch:
                if deadline in self._waiting:
                    self._waiting[deadline] = watch
                while not watch.closed:
                    left_s = min(deadline.wait_s, end_at - now(), SECONDS_MAX if lease is None else lease.remaining_s)
                    event = await watch.wait(max(left_s, 0.0))
                    if event is None and left_s <= 0:
                        break
                    if event is not None and wanted(event):
                        return True
        except Compacted:
            return False
        await outlast_outage(self._db, self.prefix, deadline)
        return True

    async def _until_left(
        self, keys: Iterable[str], rev: int, deadline: Deadline, count: int = 0, lease: Lease | None = None
    ) -> bool:
        """Wait until at most `count` of the `keys` that existed at `rev` are left. Returns whether that is so. It
        also returns after POLL_S, at the `deadline`, or when the `lease` ends."""
        left = set(keys)

        def enough(event: Event) -> bool:
            if event.kind == "delete":
                left.discard(event.key)
            return len(left) <= count

        await self._until(enough, rev, deadline, lease, min(left) if len(left) == 1 else None, DirectWatch)
        return len(left) <= count


@dataclass(slots=True, eq=False)
class Hold:
    """One acquisition of a lock or a barrier by the task `holder`. It lasts as long as `key` exists. Only a barrier can
    be held without a lease."""

    holder: object
    key: str
    token: int
    lease: Lease | None
    owner: Owner = field(default_factory=Owner)

    @property
    def lost(self) -> bool:
        """Whether another program may hold the lock now, because the lease is lost or this process is a forked
        child."""
        return self.owner.is_inherited or (self.lease is not None and self.lease.lost)


class Holdable(Recipe):
    """The base of locks and barriers. Several tasks may share one such object, and each gets a `Hold` of its own."""

    def __init__(self, db: Core, name: str) -> None:
        super().__init__(db, name)
        self._holds: tuple[Hold, ...] = ()
        self._blocks: list[object] = []  # the tasks that are inside an `async with` block of this object
        # Maps a task that is running `on_lost` to the task that lost its hold. If the callback acquires the lock again,
        # it does so on that task's behalf.
        self._acts_for: dict[object, object] = {}

    def _holder(self) -> object:
        """Return the task on whose behalf the current task acts, which is usually itself.

        Call this before the first suspension of a public method. `asyncio.wait_for(lock.acquire(), 5)` may run the
        coroutine in a helper task, but the lock must belong to the task that called `acquire`.
        """
        task = this_task()
        return self._acts_for.get(task, task)

    def _taken(self, holder: object = None) -> Hold | None:
        """Return the latest `Hold` of `holder`, or None if it has none. `holder` defaults to the current task."""
        holder = holder or self._holder()
        return next((hold for hold in reversed(self._holds) if hold.holder is holder), None)

    def _own(self) -> Hold | None:
        """Return the current task's hold. If it has none, return another task's, because a helper task may be working
        under that one's lock."""
        holder = self._holder()
        return self._taken(holder) or min(
            self._holds, key=lambda hold: not share_thread(hold.holder, holder), default=None
        )

    @property
    def _hold(self) -> Hold:
        hold = self._own()
        if hold is None:
            raise BadRequest(f"The {self.kind} {self.name!r} is not held here.")
        return hold

    @property
    def token(self) -> int:
        """The fencing token: a revision that grows from holder to holder. Raises BadRequest if it is not held."""
        return self._hold.token

    async def _lost_before(self, holder: object) -> Hold | None:
        """Prepare for `holder` to acquire again. Returns its earlier hold if that was lost, or None if it has none.
        Raises BadRequest if it still holds the lock, because it would wait for itself."""
        hold = self._taken(holder)
        if hold is not None:
            if hold.lease is None or not hold.lost:
                raise BadRequest(f"You hold {self.name!r} already through this object; make another one to wait.")
            await hold.lease._abandon()  # the old key may still exist in the cluster, and would block the new one
        return hold

    def _take(self, hold: Hold, lost: Hold | None) -> bool:
        """Record the new `hold`, which replaces the `lost` one if there is any. Returns False, and records nothing, if
        the lost hold has been released or replaced meanwhile, because nobody would then release the new one."""
        with self._state.lock:
            if lost is not None and lost not in self._holds:
                return False
            if hold.lease is not None:
                hold.lease._stands_for = {hold.key: hold.token}
            self._holds = (*(other for other in self._holds if other is not lost), hold)
        return True

    def _releasable(self, holder: object) -> Hold | None:
        """Return the hold that a `release` by `holder` should end: its own, or else one that it takes over from another
        task. Raises BadRequest if all holds belong to tasks that are still inside their `async with` blocks."""
        with self._state.lock:
            free = [hold for hold in self._holds if hold.holder not in self._blocks or has_ended(hold.holder)]
            hold = self._taken(holder) or self._take_over(holder, free)
            if hold is None and self._holds:
                raise BadRequest(f"Only the task or thread that holds {self.name!r} in a block can release it.")
            return hold

    def _take_over(self, holder: object, holds: list[Hold]) -> Hold | None:
        """Transfer one of `holds` to `holder`, and return it. Prefer a hold from the same thread, and then one whose
        task has ended, because a task that still runs may release its own."""
        if not holds:
            return None
        hold = min(holds, key=lambda hold: (not share_thread(hold.holder, holder), not has_ended(hold.holder)))
        hold.holder = holder
        # Move it to the end, so that a concurrent `release` picks a different hold.
        self._holds = (*(other for other in self._holds if other is not hold), hold)
        return hold

    def _begin_block(self) -> None:
        """Record that the current task has entered an `async with` block, so that no other task releases its hold."""
        with self._state.lock:
            self._blocks.append(self._holder())

    def _end_block(self) -> Hold | None:
        """Record that an `async with` block ends, and return the hold to release, if any. The program may have released
        the lock within the block, and acquired it again in a helper task that has ended since. That hold then counts as
        the block's."""
        holder = self._holder()
        with self._state.lock:
            if holder not in self._blocks and self._taken(holder) is None and self._blocks:
                holder = self._blocks[0]  # the block began in another task
            if holder in self._blocks:
                self._blocks.remove(holder)
            return self._taken(holder) or self._take_over(
                holder, [hold for hold in self._holds if has_ended(hold.holder)]
            )

    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock or barrier. If no node can be reached, it is released when its lease expires, if it has one.
        Any task may release what another one acquired through this object. Raises BadRequest if that other task is
        still inside its `async with` block."""
        return self._release(self._holder())

    async def _release(self, holder: object) -> None:
        lease = None
        try:
            # One atomic step. Otherwise `on_lost` could acquire the lock again in between, and nobody would release it.
            with self._state.lock:
                hold = self._releasable(holder)
                if hold is not None and (lease := hold.lease) is not None:
                    lease._stop_renewing()
                    self._forget(hold)
            if lease is not None:
                await self._end(lease)
        except INTERRUPTS:
            if lease is not None:
                lease._give_back()
            raise
        if hold is not None and lease is None:
            try:
                if not hold.owner.is_inherited:
                    self._db._begin_risk(hold)
                    await self._db.delete(hold.key, repeat=True)
            except BaseException:
                self._drop(hold.key)
                raise
            finally:
                self._db._end_risk(hold)
                self._forget(hold)

    def _drop(self, key: str) -> Background:
        """Delete `key` in the background, and keep trying. It has no lease, so it would otherwise stay for ever."""
        risk = f"the {self.kind} {self.name!r} may stay held until somebody clears it"
        return self._db._undo([requests.delete(key)], risk)

    async def _end(self, lease: Lease) -> None:
        """Revoke the `lease` of a released lock or barrier, which deletes its key."""
        await end_all(self._db, [lease], None)

    def _forget(self, hold: Hold) -> None:
        with self._state.lock:
            self._holds = tuple(other for other in self._holds if other is not hold)


class Options(TypedDict, total=False):
    """The options of a lock. `Client.lock` explains them."""

    wait_s: float | None
    value: Any
    on_lost: Callable[[], object] | None


@explains_keywords
class Semaphore(Holdable):
    """A lock that `limit` programs hold at a time, first come, first served. Made by `Client.semaphore`."""

    kind = "semaphore"
    _prefetches = True
    mark: ClassVar[str] = ""  # the letter before the lease id in its keys: "r" or "w" for read and write locks

    def __init__(
        self,
        db: Core,
        name: str,
        limit: int,
        ttl_s: float = 10.0,
        *,
        wait_s: float | None = None,
        value: Any = None,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(db, name)
        self.limit = at_least_one(limit, "limit", "how many may hold it at a time")
        self.ttl_s = ttl_s
        deferred.checked_value(value)
        self.value = value
        self._wait_s = wait_s
        self._on_lost = on_lost

    def acquire(self, wait_s: float | None = None) -> Coroutine[Any, Any, bool]:
        """Wait up to `wait_s` seconds for the lock. None means the object's own `wait_s`. Returns whether this call
        acquired it."""
        return self._acquire(wait_s, self._holder())

    async def _acquire(self, wait_s: float | None, holder: object) -> bool:
        mine = self._taken(holder)
        wait_s = self._wait_s if wait_s is None else wait_s
        if wait_s == 0 and mine is not None and not mine.lost:
            return False
        lost = await self._lost_before(holder)
        deadline = Deadline(wait_s)
        self._waiting[deadline] = None
        try:
            return await self._with_lease(self.ttl_s, deadline, lambda lease: self._join(lease, deadline, holder, lost))
        except LockLost:  # returning False would wrongly say that another program holds the lock
            raise LockLost(
                f"Each lease for {self.name!r} ran out before the cluster answered; give it more `ttl_s`."
            ) from None
        finally:
            self._waiting.pop(deadline, None)

    async def _join(self, lease: Lease, deadline: Deadline, holder: object, lost: Hold | None) -> bool:
        """Put this contender's key with `lease`, and wait until it holds the lock. Returns False if the `deadline`
        passes first."""
        lease._on_lost = lambda: self._lost(lease)
        lease.keep()
        key = f"{self.prefix}{self.mark}{lease.id:016x}"
        token = await self._wait_for_turn(key, lease, deadline, lost)
        return token is not None and self._take(Hold(holder, key, token, lease), lost)

    async def _wait_for_turn(self, key: str, lease: Lease, deadline: Deadline, lost: Hold | None) -> int | None:
        """Put `key`, and wait until fewer than `limit` older keys conflict with it. Returns the fencing token, or None
        if the `deadline` passes first. Raises LockLost if the lease has ended."""
        items, rev = await self._stand_in_line(key, lease) or await self._read_keys()
        while True:
            line = line_of(items, self.prefix)
            mine = next((item for item in line if item.key == key), None)
            if mine is None or lease.lost:
                raise LockLost(f"The lease of {key} ran out while it waited.")
            limit = limit_of(line[0].key, items)
            if limit not in (None, self.limit):
                raise BadRequest(f"Others give the semaphore {self.name!r} the limit {limit}, and not {self.limit}.")
            before = [item.key for item in line if item.created < mine.created and self._excludes(item.key)]
            if len(before) < self.limit:
                return mine.created
            # Stop waiting at the deadline, or if the lost hold that this call should replace has been released or
            # replaced.
            if not deadline.wait_s or lost not in (None, *self._holds):
                return None
            awaited = before[-1:] if self.limit == 1 else before
            has_moved = await self._until_left(awaited, rev, deadline, self.limit - 1, lease)
            stale = await self._read_keys_stale(max(key, *before), rev) if has_moved else None
            items, rev = stale or await self._read_keys()

    async def _stand_in_line(self, key: str, lease: Lease) -> tuple[list[Item], int] | None:
        """Put `key`, and read the keys of all holders and waiters in the same transaction, which saves a round trip.
        Returns what `_read_keys` would. Returns None if there are more than SHORT_LINE keys, or if an earlier attempt
        has already put the key."""
        puts = [requests.put(key, whoami() if self.value is None else self.value, lease=lease)]
        scans = [requests.ranged("scan", self.prefix, limit=SHORT_LINE, keys_only=True)]
        if self.kind == Semaphore.kind:  # a semaphore stores its limit, so that others can detect a mismatch
            puts.append(requests.put(limit_key(key), self.limit, lease=lease))
            scans.insert(0, requests.ranged("scan", limit_key(self.prefix), limit=SHORT_LINE))
        request = {"op": "txn", "if": [{"key": key, "exists": False}], "then": puts + scans}

        def read(reply: dict[str, Any]) -> tuple[list[Item], int] | None:
            pages = [results.scan_result(page) for page in reply["results"][len(puts) :]]
            if not pages or any(page.more for page in pages):
                return None
            return [item for page in pages for item in page.items], reply["rev"]

        # Bypass any session. The transaction is safe to retry without one, and a session would store its large reply.
        with putting(key):
            reply = await self._db._connections.call(request, None, self._db.timeout_s, True)
        return results.read(request, read, reply)

    async def _read_keys(self) -> tuple[list[Item], int]:
        """Return all keys of this recipe, and the revision of that state. Only a semaphore needs values: the limits."""
        return await self._db._read(self.prefix, self._db.timeout_s, keys_only=self.kind != Semaphore.kind)

    async def _read_keys_stale(self, last: str, after: int) -> tuple[list[Item], int] | None:
        """Like `_read_keys`, but with a stale read at the leader, so the leader need not first ask a
        majority whether it still leads. Returns None if that fails, or if the leader's state is not newer than the
        revision `after`.

        A stale read is safe here, because a new contender always waits behind the existing ones. An old state can only
        show too many keys ahead of this one, never too few. For the same reason, the scan may stop at `last`, the
        greatest key among this contender's and those ahead of it.
        """
        leader = self._db._cluster.leader
        if leader not in self._db.servers:  # a call to an unlisted address would skip the check of the cluster's id
            return None
        request = requests.ranged("scan", self.prefix, read="stale")
        if self.kind != Semaphore.kind:  # a semaphore needs the whole range, with the values of its limit keys
            request |= {"end": last + "\0", "keys_only": True}
        try:
            page = await self._db._ask(request, results.scan_result, min(self._db.timeout_s, self._db._brief_s), leader)
        except DdbError:
            return None
        return None if page.more or page.rev <= after else (list(page.items), page.rev)

    async def _end(self, lease: Lease) -> None:
        await self._db._end_and_prefetch(lease)

    def _excludes(self, key: str) -> bool:
        """Whether the contender with `key` conflicts with this one. Only two read locks don't conflict."""
        return True

    async def cancel(self) -> None:
        """Cancel all calls to `acquire` that are waiting on this object. They return False."""
        for deadline, watch in list(self._waiting.items()):
            deadline.end()
            if watch is not None:
                await watch.close()

    async def holders(self) -> list[Leader]:
        """Return the values and tokens of the holders, oldest first."""
        return (await self.contenders())[: self.limit]

    async def contenders(self) -> list[Leader]:
        """Return the values and tokens of all holders and waiters, in order of arrival."""
        line, _ = await self._line()
        return [leader_of(item) for item in line]

    @property
    def held(self) -> bool:
        """Whether the lock was acquired through this object, and is not `lost`."""
        hold = self._own()
        return hold is not None and not hold.lost

    @property
    def lost(self) -> bool:
        """Whether the lock was acquired through this object, but another client may hold it now."""
        hold = self._own()
        return hold is not None and hold.lost

    @property
    def lease(self) -> Lease:
        """The lease of this holder's key. Raises BadRequest if the lock is not held."""
        lease = self._hold.lease
        assert lease is not None, "only a barrier is held without one"
        return lease

    @property
    def key(self) -> str:
        """This holder's key, which exists as long as it holds the lock. Raises BadRequest if the lock is not held."""
        return self._hold.key

    @property
    def guard(self) -> Condition:
        """A condition for `if_`. A write with it is applied only while this holder still has the lock."""
        return {"key": self.key, "exists": True}

    def check(self) -> None:
        """Raise LockLost if the lock is `lost`, so that another client may hold the lock."""
        if self.lost:
            raise LockLost(f"The {self.kind} {self.name!r} may be held by somebody else by now.")

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            when = "before the wait was cancelled" if self._wait_s is None else f"within {self._wait_s} s"
            raise NotInTime(f"The {self.kind} {self.name!r} did not become free {when}.")
        self._begin_block()
        return self

    @interrupt_safe_exit
    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        hold = self._end_block()
        if hold is None:
            return
        lost = hold.lost
        await self._release(hold.holder)
        if lost and kind is None:
            raise LockLost(f"The {self.kind} {self.name!r} was lost within its block: what that did may have collided.")

    async def _lost(self, lease: Lease) -> None:
        """Call the program's `on_lost` if the lock was held with `lease`. A waiter that loses its lease just gets a
        new one. The callback may acquire the lock again, on behalf of the task that lost it."""
        hold = next((hold for hold in self._holds if hold.lease is lease), None)
        if hold is not None and self._on_lost is not None:
            self._acts_for[this_task()] = hold.holder
            await run_callback("on_lost", self._on_lost)
            del self._acts_for[this_task()]

    def __repr__(self) -> str:
        state = self.token if self.held else "lost" if self.lost else "not held"
        return f"<{type(self).__name__} {self.name!r} {state}>"


class Lock(Semaphore):
    """A lock that one program at a time holds, first come, first served. Made by `Client.lock`."""

    kind = "lock"

    def __init__(self, db: Core, name: str, limit: int = 1, ttl_s: float = 10.0, **options: Unpack[Options]) -> None:
        if limit != 1:  # in 4.0.0 this argument was `ttl_s`, so `Lock(db, "a", 30)` must not admit 30 holders
            raise BadRequest(f"A lock has one holder, not {limit}. Give its time to live as `ttl_s=`.")
        super().__init__(db, name, limit, ttl_s, **options)


class WriteLock(Lock):
    """An exclusive lock, which also excludes the ReadLock of the same name. Made by `Client.write_lock`."""

    kind = "rwlock"
    mark = "w"

    async def holders(self) -> list[Leader]:
        """Return the values and tokens of all readers that hold it, or of the writer.

        >>> async with db.read_lock("ledger", value="Ada"), db.read_lock("ledger", value="Bob"):
        ...     [holder.value for holder in await db.write_lock("ledger").holders()]
        ['Ada', 'Bob']
        """
        line, _ = await self._line()
        readers = itertools.takewhile(lambda item: item.key[len(self.prefix)] == ReadLock.mark, line)
        return [leader_of(item) for item in readers] or [leader_of(item) for item in line[:1]]


class ReadLock(WriteLock):
    """A lock that excludes only the WriteLock of the same name. Made by `Client.read_lock`."""

    mark = "r"

    def _excludes(self, key: str) -> bool:
        return key[len(self.prefix)] == WriteLock.mark


@explains_keywords
class Election(Lock):
    """An election, made by `Client.election`. Its `async with` block campaigns, and resigns at the end."""

    kind = "election"

    def campaign(self, value: Any = None, wait_s: float | None = None) -> Coroutine[Any, Any, bool]:
        """Wait up to `wait_s` seconds to become the leader. Returns whether this candidate leads. Other clients can
        read `value`."""
        if value is not None:
            self.value = value
        return self._acquire(wait_s, self._holder())

    async def run(self, function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Wait until this candidate leads, call `function`, and resign. Returns the function's result.

        >>> async def govern(town):
        ...     return f"{town} is governed"
        >>> await db.election("mayor").run(govern, "Oslo")
        'Oslo is governed'
        """
        async with self:
            return await function(*arguments)

    async def proclaim(self, value: Any) -> None:
        """Change this leader's value, which other clients can read. Raises LockLost if it no longer leads.

        >>> async with db.election("mayor", value="Ada") as election:
        ...     await election.proclaim("Ada, for the people")
        ...     (await election.leader()).value
        'Ada, for the people'
        """
        if not await self._put_own(self.key, value, self.lease, exists=True):
            raise LockLost("This candidate leads no more; campaign again.")
        self.value = value

    def resign(self) -> Coroutine[Any, Any, None]:
        """Stop leading, so that the next candidate leads."""
        return self.release()

    async def leader(self) -> Leader | None:
        """Return the leader's value and fencing token, or None if there is no candidate."""
        return next(iter(await self.holders()), None)

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader and each later one, or None while there is none. Never ends; break out of the loop.

        >>> async with db.election("mayor", value="Ada"):
        ...     async for leader in db.election("mayor").observe():
        ...         print(leader.value)
        ...         break
        Ada
        """
        last_yielded: list[Leader | None] = []
        async for candidates in _lines(self):
            leader = candidates[0] if candidates else None
            if last_yielded != [leader]:
                last_yielded = [leader]
                yield leader


class Party(Semaphore):
    """A group of programs that can list each other. Made by `Client.party`. Its `async with` block joins, and leaves at
    the end."""

    kind = "party"

    async def members(self) -> list[Any]:
        """Return the values of all members, the oldest first."""
        return [member.value for member in await self.holders()]

    async def share(self, items: Iterable[str]) -> list[str]:
        """Divide `items` among the members, and return this member's share."""
        return self._share(await self.holders(), items)

    async def shares(self, items: Iterable[str]) -> AsyncIterator[list[str]]:
        """Iterate over this member's share, now and each time that it changes. Never ends; break out of the loop.

        Members learn of a change at different moments. If two must never work on one item, take a lock for it.

        >>> async with db.party("workers") as party:
        ...     async for mine in party.shares(["a", "b"]):
        ...         print(mine)
        ...         break
        ['a', 'b']
        """
        items = list(items)
        last_yielded = None
        async for members in _lines(self):
            mine = self._share(members, items)
            if mine != last_yielded:
                last_yielded = mine
                yield mine

    def _share(self, members: list[Leader], items: Iterable[str]) -> list[str]:
        """Return this member's share of `items`, by rendezvous hashing with a cap.

        Each item goes to the member with the highest hash for it, among those whose share is not full yet. So the
        shares differ by at most one item, and few items move when a member joins or leaves.
        """

        def weight(item: str, token: int) -> bytes:
            return hashlib.sha256(f"{token}/{item}".encode(errors="surrogatepass")).digest()

        items = list(items)
        token = self.token
        left = {member.token: len(set(items)) // len(members) for member in members}
        assigned: dict[str, int] = {}
        for item in sorted(set(items)) if members else ():
            free = [token for token in left if left[token] > 0] or [token for token in left if left[token] == 0]
            chosen = max(free, key=lambda token: weight(item, token))
            assigned[item] = chosen
            left[chosen] -= 1
        return [item for item in items if assigned.get(item) == token]


async def _lines(recipe: Semaphore) -> AsyncIterator[list[Leader]]:
    """Yield the list of all holders and waiters, oldest first: once now, and again after each change."""
    while True:
        line, rev = await recipe._line()
        standing = {item.key: leader_of(item) for item in line}
        try:
            async with recipe._db.watch(prefix=recipe.prefix, from_rev=rev + 1) as watch:
                yield list(standing.values())
                async for event in watch:
                    if not is_numbered(event.key, recipe.prefix):
                        continue
                    if event.kind == "delete":
                        standing.pop(event.key, None)
                    elif event.version == 1:
                        standing[event.key] = Leader(event.value, event.rev)
                    elif event.key in standing:
                        standing[event.key] = Leader(event.value, standing[event.key].token)
                    yield list(standing.values())
            return
        except Compacted:
            continue  # the watch has fallen too far behind, so read all holders and waiters again
