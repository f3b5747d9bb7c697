"""Locks, semaphores, elections and parties. docs/recipes.md shows how to use them.

Each program that holds a lock or waits for it (a *contender*) has a key with a lease. These keys, oldest first, are the
lock's *waiting line*. A contender holds the lock when fewer than `limit` keys are ahead of its own.

A free lock takes two round trips: one transaction puts the key and reads the others, and the release revokes the lease.
Getting the lease takes a third, unless it came with the previous release (prefetched_leases.py).

recipe.py has the leases and waits that all recipes share. holds.py records which task holds what, and releases it.

Invariants:
- The log alone decides who holds what. Tokens grow from holder to holder.
- A contender's key is named after its lease, so nobody else ever creates it. That makes its put safe to retry.
- With a `limit` of 1, a waiter watches only the nearest key that blocks it. So a release does not wake all waiters.
- Each task that acquires a lock has its own key, even if tasks share the object.
- A holder whose key is deleted learns of it with the next renewal of its lease (leases.py).
- An interrupt leaves nothing held: a background task gives back what was taken.
- A waiter whose lease is lost starts again behind all others, with a new lease. `acquire` never succeeds with a lease
  that is known to be lost.
- `wait_s` limits only the wait for other programs. Each request has the client's `timeout_s`.
"""

from __future__ import annotations

import hashlib
import itertools
import logging
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from typing import Any, ClassVar, Final, Self

from ddb.client import deferred, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease
from ddb.client.aio.locks.holds import Hold, Holdable
from ddb.client.aio.recipe import putting
from ddb.client.callbacks import check_result
from ddb.client.keywords import explains_attributes, explains_keywords
from ddb.client.recipe_keys import (
    Leader,
    at_least_one,
    is_numbered,
    leader_of,
    limit_key,
    limit_of,
    line_of,
    whoami,
)
from ddb.client.requests import Condition
from ddb.client.results import Item
from ddb.client.runtime.aio import (
    Background,
    check_callback,
    interrupt_safe_exit,
    run_callback,
    this_task,
)
from ddb.client.transport.timeouts import Deadline
from ddb.errors import BadRequest, Compacted, DdbError, LockLost, NotInTime

_log = logging.getLogger("ddb.client")
# The transaction that puts a contender's key also reads up to this many keys of the lock's holders and waiters. If
# there are more, a separate scan reads them. The limit is small, because every node executes that transaction.
SHORT_LINE: Final = 100


@explains_keywords
class Semaphore(Holdable):
    """A fair lock with up to `limit` concurrent holders, returned by `Client.semaphore`."""

    kind = "semaphore"
    _prefetches = True
    _stores_limit: ClassVar[bool] = True  # whether each contender stores its `limit`, so that others detect a mismatch
    _excludes_others: ClassVar[bool] = True  # whether a loss lets in a program that would otherwise wait
    mark: ClassVar[str] = ""  #: The letter before the lease ID in its keys: "r" or "w" for read-write locks.

    def __init__(
        self,
        db: Core,
        name: str,
        *,
        limit: int = 1,
        ttl_s: float = 10.0,
        wait_s: float | None = None,
        value: Any = None,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(db, name)
        self.limit = at_least_one(limit, "limit", "the maximum number of holders")  #: The maximum number of holders.
        self.ttl_s = ttl_s  #: The TTL of the holder's lease, in seconds.
        deferred.checked_value(value)
        self.value = value  #: The value that identifies the holder to other clients.
        self._wait_s = wait_s
        if on_lost is not None:
            check_callback("`on_lost`", on_lost, 0)
        self._on_lost = on_lost

    def acquire(self, wait_s: float | None = None) -> Coroutine[Any, Any, bool]:
        """Wait up to `wait_s` seconds for the lock, and return True if it was acquired. Defaults to the `wait_s` the
        lock was created with."""
        return self._acquire(wait_s, self._holder())

    async def _acquire(self, wait_s: float | None, holder: object) -> bool:
        mine = self._hold_of(holder)
        wait_s = self._wait_s if wait_s is None else wait_s
        if wait_s == 0 and mine is not None and not mine.lost:
            return False
        lost = await self._prepare_to_acquire(holder)
        deadline = Deadline(wait_s)
        self._waiting[deadline] = None
        try:
            return await self._with_lease(self.ttl_s, deadline, lambda lease: self._join(lease, deadline, holder, lost))
        except LockLost:  # returning False would wrongly say that another program holds the lock
            raise LockLost(
                f"The lease for {self.name!r} repeatedly expired before the cluster responded. Allow more `ttl_s`."
            ) from None
        finally:
            self._waiting.pop(deadline, None)
            if holder is not None and self._hold_of(holder) is None:
                for hold in self._holds:
                    hold.is_misled[holder] = False

    async def _join(self, lease: Lease, deadline: Deadline, holder: object, lost: Hold | None) -> bool:
        """Put this contender's key with `lease`, and wait until it holds the lock. Returns False if the `deadline`
        passes first."""
        lease._on_lost = lambda: self._lost(lease)
        lease.keep()
        key = f"{self.prefix}{self.mark}{lease.id:016x}"
        token = await self._wait_for_turn(key, lease, deadline, lost)
        return token is not None and self._record_hold(Hold(holder, key, token, lease), lost)

    async def _wait_for_turn(self, key: str, lease: Lease, deadline: Deadline, lost: Hold | None) -> int | None:
        """Put `key`, and wait until fewer than `limit` older keys conflict with it. Returns the fencing token, or None
        if the `deadline` passes first. Raises LockLost if the lease has ended."""
        items, rev = await self._stand_in_line(key, lease) or await self._read_keys()
        has_warned = False
        while True:
            line = line_of(items, self.prefix)
            mine = next((item for item in line if item.key == key), None)
            if mine is None or lease.lost:
                raise LockLost(f"The lease expired while waiting for {self.name!r}.")
            limit = limit_of(line[0].key, items)
            if limit not in (None, self.limit):
                raise BadRequest(
                    f"Other clients opened semaphore {self.name!r} with the limit {limit}, and not {self.limit}. All "
                    "clients must use the same limit."
                )
            before = [item.key for item in line if item.created < mine.created and self._excludes(item.key)]
            if len(before) < self.limit:
                return mine.created
            # Stop waiting at the deadline, or if the lost hold that this call should replace has been released or
            # replaced.
            if not deadline.wait_s or lost not in (None, *self._holds):
                return None
            # A read lock of its own counts too: it blocks the writer behind which this reader waits.
            tokens = (item.created for item in line)
            has_warned = has_warned or self._check_deadlock(tokens, deadline.is_endless, self.limit)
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
        if self._stores_limit:
            puts.append(requests.put(limit_key(key), self.limit, lease=lease))
            scans.insert(0, requests.ranged("scan", limit_key(self.prefix), limit=SHORT_LINE))
        request = {"op": "txn", "if": [{"key": key, "exists": False}], "then": puts + scans}

        def read(reply: dict[str, Any]) -> tuple[list[Item], int] | None:
            pages = [results.scan_result(page) for page in reply["results"][len(puts) :]]
            if not pages or any(page.more for page in pages):
                return None
            return [item for page in pages for item in page.items], reply["rev"]

        # The transaction is safe to retry without a session, and a session would store its large reply.
        with putting(key):
            reply = await self._support.call_outside_sessions(request, self._db.timeout_s)
        return results.read(request, read, reply)

    async def _read_keys(self) -> tuple[list[Item], int]:
        """Return all keys of this recipe, and the revision of that state. Only a semaphore needs values: the limits."""
        return await self._support.read(self.prefix, self._db.timeout_s, keys_only=not self._stores_limit)

    async def _read_keys_stale(self, last: str, after: int) -> tuple[list[Item], int] | None:
        """Like `_read_keys`, but with a stale read at the leader. Returns None if that fails, or if the leader's
        state is not newer than the revision `after`.

        A stale read is safe here, because a new contender always waits behind the existing ones. An old state can only
        show too many keys ahead of this one, never too few. For the same reason, the scan may stop at `last`, the
        greatest key among this contender's and those ahead of it.
        """
        request = requests.ranged("scan", self.prefix)
        if not self._stores_limit:  # a semaphore needs the whole range, with the values of its limit keys
            request |= {"end": last + "\0", "keys_only": True}
        page = await self._support.read_stale_at_leader(request, results.scan_result)
        return None if page is None or page.more or page.rev <= after else (list(page.items), page.rev)

    async def _end(self, lease: Lease) -> None:
        await self._support.end_and_prefetch(lease)

    def _excludes(self, key: str) -> bool:
        """Whether the contender with `key` conflicts with this one. Only two read locks don't conflict."""
        return True

    def release(self) -> Coroutine[Any, Any, None]:
        """Release the lock. If that fails, the client finishes it in the background.

        Raises `LockLost` if the lock was lost, unless your program is handling an exception, or has learnt of the loss
        from `lost`, `check` or `on_lost`. Raises `BadRequest` if another task holds it in an `async with` block.
        """
        return self._release(self._holder(), must_be_held=self._excludes_others and sys.exception() is None)

    async def cancel(self) -> None:
        """Cancel all pending `acquire` calls on this object, making them return False."""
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
        """Whether this object holds the lock and has not `lost` it."""
        hold = self._current_hold()
        if hold is not None and hold.is_misled and (holder := self._holder()) in hold.is_misled:
            hold.is_misled[holder] = True
        return hold is not None and not self.lost

    @property
    def lost(self) -> bool:
        """Whether this object acquired the lock but may no longer hold it."""
        hold = self._current_hold()
        if hold is None:
            return self._is_released_by_mistake(self._holder())
        if is_lost := hold.lost:
            hold.lose()
        return is_lost

    @property
    def lease(self) -> Lease:
        """The holder's lease. Raises `BadRequest` if the lock is not held."""
        lease = self._required_hold.lease
        assert lease is not None, "only a barrier is held without one"
        return lease

    @property
    def key(self) -> str:
        """The holder's key, which exists while it holds the lock. Raises `BadRequest` if the lock is not held."""
        return self._required_hold.key

    @property
    def guard(self) -> Condition:
        """A condition for `if_` that allows a write only while you hold the lock. Writes inside the block of a lock or
        an election need none. Raises `BadRequest` after a release."""
        return {"key": self.key, "exists": True}

    def check(self) -> None:
        """Raise `LockLost` if the lock has been `lost`, or if another task has released the caller's hold."""
        if self._holder() in self._deprived and self._current_hold() is None:
            raise LockLost(f"Another thread or task has released the {self.kind} {self.name!r}.")
        if self.lost:
            raise LockLost(f"The {self.kind} {self.name!r} was lost; another client may now hold it.")

    async def __aenter__(self) -> Self:
        if not await self.acquire():
            when = "before the wait was cancelled" if self._wait_s is None else f"within {self._wait_s} s"
            raise NotInTime(f"The {self.kind} {self.name!r} did not become free {when}.{await self._who_holds()}")
        self._begin_block()
        return self

    async def _who_holds(self) -> str:
        """A sentence that names the first holders. It is empty if there are none, or if the cluster does not say so
        soon."""
        try:
            items, _ = await self._support.read(self.prefix, min(self._db.timeout_s, self._support.brief_s))
        except DdbError:
            return ""
        who = ", ".join(f"{item.value!r:.100}" for item in line_of(items, self.prefix)[: min(self.limit, 3)])
        return who and f" It is held by {who}."

    @interrupt_safe_exit
    async def __aexit__(self, kind: type[BaseException] | None, error: object = None, *_: object) -> None:
        hold = self._end_block(error)
        if hold is None:
            return
        lost = hold.lost
        await self._release(hold.holder)
        if (lost or (hold.lease and hold.lease._had_no_keys)) and kind is None:
            raise LockLost(
                f"The {self.kind} {self.name!r} was lost before the block finished; another holder may have run "
                "concurrently."
            )

    async def _lost(self, lease: Lease) -> None:
        """Call the program's `on_lost` if the lock was held with `lease`. A waiter that loses its lease just gets a
        new one. The callback may acquire the lock again, on behalf of the task that lost it."""
        hold = next((hold for hold in self._holds if hold.lease is lease), None)
        if hold is not None and self._on_lost is not None:
            hold.lose()
            await self._call_on_lost(hold.holder)

    async def _call_on_lost(self, holder: object) -> None:
        if self._on_lost is not None:
            self._acts_for[this_task()] = holder
            await run_callback("on_lost", self._on_lost)
            del self._acts_for[this_task()]

    def _deprive(self, holder: object, by_mistake: bool) -> None:
        super()._deprive(holder, by_mistake)
        if by_mistake:
            _log.warning("A thread or task that did not hold %r has released it, so its holder has lost it.", self.name)
            Background(lambda _: self._call_on_lost(holder), "ddb on_lost", cleans_up=True)

    def __repr__(self) -> str:
        hold = self._current_hold()  # `held` and `lost` would record that the caller has asked
        state = ("lost" if self.lost else "not held") if hold is None else "lost" if hold.lost else hold.token
        return f"<{type(self).__name__} {self.name!r} {state}>"


@explains_attributes
class Lock(Semaphore):
    """A fair, exclusive lock, returned by `Client.lock`."""

    kind = "lock"
    _guards_writes = True
    _stores_limit = False


class WriteLock(Lock):
    """An exclusive lock that also excludes the `ReadLock` of the same name. Returned by `Client.write_lock`."""

    kind = "rwlock"
    mark = "w"

    async def holders(self) -> list[Leader]:
        """Return the values and tokens of the current readers or writer.

        >>> async with db.read_lock("ledger", value="Ada"), db.read_lock("ledger", value="Bob"):
        ...     [holder.value for holder in await db.write_lock("ledger").holders()]
        ['Ada', 'Bob']
        """
        line, _ = await self._line()
        readers = itertools.takewhile(lambda item: item.key[len(self.prefix)] == ReadLock.mark, line)
        return [leader_of(item) for item in readers] or [leader_of(item) for item in line[:1]]


class ReadLock(WriteLock):
    """A shared lock that excludes only the `WriteLock` of the same name. Returned by `Client.read_lock`."""

    mark = "r"

    def _excludes(self, key: str) -> bool:
        return key[len(self.prefix)] == WriteLock.mark


@explains_keywords
class Election(Lock):
    """A leader election, returned by `Client.election`. An `async with` block campaigns on entry and resigns on
    exit."""

    kind = "election"

    def campaign(self, value: Any = None, wait_s: float | None = None) -> Coroutine[Any, Any, bool]:
        """Wait up to `wait_s` seconds to become the leader, and return True if elected. `value` is visible to other
        clients."""
        if value is not None:
            self.value = value
        return self._acquire(wait_s, self._holder())

    async def run[T](self, function: Callable[..., Awaitable[T]], *arguments: Any) -> T:
        """Wait to become the leader, call `function`, then resign. Returns the function's result.

        >>> async def govern(town):
        ...     return f"{town} is governed"
        >>> await db.election("mayor").run(govern, "Oslo")
        'Oslo is governed'
        """
        check_callback("The function passed to `run`", function, None)
        async with self:
            return check_result("The function passed to `run`", await function(*arguments))

    async def proclaim(self, value: Any) -> None:
        """Update the leader's published value. Raises `LockLost` if leadership was lost.

        >>> async with db.election("mayor", value="Ada") as election:
        ...     await election.proclaim("Ada, for the people")
        ...     (await election.leader()).value
        'Ada, for the people'
        """
        hold = self._required_hold
        try:
            if not await self._put_own(hold.key, value, self.lease, exists=True):
                raise LockLost("This candidate is no longer the leader. Call `campaign` again.")
        except LockLost:
            hold.lose()
            raise
        self.value = value

    def resign(self) -> Coroutine[Any, Any, None]:
        """Give up leadership to the next candidate."""
        return self.release()

    async def leader(self) -> Leader | None:
        """Return the leader's value and fencing token, or None if there is no candidate."""
        return next(iter(await self.holders()), None)

    async def observe(self) -> AsyncIterator[Leader | None]:
        """Yield the current leader, then each new one (None if there is no leader). Runs until you exit the loop.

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
    """A membership group, returned by `Client.party`. An `async with` block joins on entry and leaves on exit."""

    kind = "party"
    _excludes_others = False
    _stores_limit = False

    async def members(self) -> list[Any]:
        """Return the values of all members, oldest first."""
        return [member.value for member in await self.holders()]

    async def share(self, items: Iterable[str]) -> list[str]:
        """Divide `items` among the members and return this member's share."""
        return self._share(await self.holders(), items)

    async def shares(self, items: Iterable[str]) -> AsyncIterator[list[str]]:
        """Yield this member's share now and whenever it changes. Runs until you exit the loop.

        Members see changes at different times, so lock any item that must never be processed concurrently.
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
