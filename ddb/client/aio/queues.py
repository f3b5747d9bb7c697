"""Queues and counters, whose writes are applied exactly once. docs/queues.md shows how to use them.

An item is a key below `item/`. Its name is the priority, followed by a sequence number. A consumer claims an item by
putting a key below `claim/` with a lease. The consumer that deletes the item's key owns the item.

A producer or a worker that is alone saves round trips by guessing the next number or the next item. The cluster checks
each guess in the transaction that relies on it, so a wrong guess only costs time.

Invariants:
- No put replaces an item, even if somebody has deleted the counter or set it back.
- If `get` fails after it may have deleted an item, the item is put back once (undo.py), or a warning is logged.
- The block of `take` never begins with a claim that is known to be lost.
"""

from __future__ import annotations

import logging
import random
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Self, TypeVar

from ddb.client import deferred, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease
from ddb.client.aio.numbering import Numbered, Request, end
from ddb.client.aio.recipe import Recipe, putting
from ddb.client.keywords import explains_keywords
from ddb.client.recipe_keys import TICKETS, is_numbered
from ddb.client.requests import Condition, HasId
from ddb.client.results import Event, Item
from ddb.client.runtime.aio import INTERRUPTS, Background, interrupt_safe_exit
from ddb.client.transport.timeouts import Deadline
from ddb.errors import BadRequest, DdbError, LockLost, NotInTime, TooLarge

_log = logging.getLogger("ddb.client")
T = TypeVar("T")
# A consumer asks for this many items in one scan, plus two for each item that another consumer has claimed.
PAGE: Final = 16
# A producer guesses the numbers for at most this many items. The reply to a transaction grows with each of its puts.
GUESSED_MAX: Final = 16
FINISH_WRITES: Final = 2  # the transaction that completes an item deletes it and its claim
PRIORITY: Final = 100  # the default priority of an item


class ExactlyOnceRecipe(Recipe):
    """A recipe whose writes are applied exactly once, in the caller's `session` block if there is one, or else in a
    session that the client opens. Tasks may share it. It works in an `async with` statement, but needs no closing."""

    def __init__(self, db: Core, name: str) -> None:
        super().__init__(db, name)
        self.client: Final = db

    async def close(self) -> None:
        """Does nothing, because the sessions belong to the client, which closes them."""

    async def _once(self, request: dict[str, Any], read: Callable[[dict[str, Any]], T]) -> T:
        """Apply the write `request` exactly once, and `read` the reply."""
        try:
            reply = await self._db.call_once(request)
        except BadRequest as error:
            requests.explain(error)
            raise
        return results.read(request, read, reply)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        pass


@dataclass(slots=True, eq=False)
class _Removal:
    """The progress of `Queue.get` in deleting `item`, so that an interrupted call can be undone. `begun` holds the
    deletes that have a sequence number and may have been sent, and `reply` the answer, if it has come. `put` is the
    write that restores the item."""

    item: Item | None = None
    begun: list[Request] = field(default_factory=list)
    reply: dict[str, Any] | None = None
    put: Numbered | None = None


class _Reserved(NamedTuple):
    """A producer has reserved the numbers up to `last` at the revision `rev`, for items with `priority`. `is_alone`
    says that no other producer has come since its previous put."""

    last: int
    rev: int
    priority: int
    is_alone: bool


@explains_keywords
class Queue(ExactlyOnceRecipe):
    """A queue, first in, first out, whose items go to one consumer each. Made by `Client.queue`."""

    kind = "queue"
    _prefetches = True

    def __init__(self, db: Core, name: str) -> None:
        super().__init__(db, name)
        self._reserved = _Reserved(0, 0, PRIORITY, False)  # by the last put through this object
        self._upcoming: deque[Item] = deque()  # the items that followed the last one taken, if no other was claimed

    async def put(self, value: Any, *, priority: int = PRIORITY) -> int:
        """Add `value` at the end, exactly once. Returns a number that grows from item to item.

        Items with a lower `priority`, from 0 to 255, are taken first.

        >>> async with db.queue("letters") as queue:
        ...     await queue.put("to Ada") < await queue.put("to Bob", priority=1)
        ...     await queue.get()
        True
        'to Bob'
        """
        return await self.put_all([value], priority=priority)

    async def put_all(self, values: Sequence[Any], *, priority: int = PRIORITY) -> int:
        """Append all `values` atomically. Returns the last one's number, which grows from item to item."""
        if not isinstance(priority, int) or not 0 <= priority <= 255:
            raise BadRequest("`priority` must be a whole number from 0 to 255. Lower ones come first.")
        values = requests.listed(values, "`values` must be a list")
        if not values:
            raise BadRequest("`values` must contain at least one item.")
        before = self._reserved
        if before.is_alone and before.priority == priority and len(values) <= GUESSED_MAX:
            # Reserve the numbers and put the items in one transaction, if nobody has touched the counter.
            last = before.last + len(values)
            untouched: Condition = {"key": self._counter, "rev": before.rev}
            reserve = requests.incr(self._counter, len(values))
            guess = _create(self._items(values, priority, last), [untouched], [reserve])
            if done := await self._once(guess, results.txn_result):
                self._reserved = _Reserved(last, done.rev, priority, True)
                return last
        while True:
            last = await self._reserve(len(values), priority)
            create = _create(self._items(values, priority, last))
            try:
                # This fails only if the counter has started over meanwhile, and another producer got the same numbers.
                if await self._once(create, results.txn_result):
                    return last
            except TooLarge as error:
                if requests.LONG_REPLY not in error.message:
                    raise
                # The keys are free, but at feature level 1 a session can't keep the reply to so many puts.
                await self._once({"op": "batch", "ops": create["then"]}, results.rev)
                return last

    @property
    def _counter(self) -> str:
        return f"{self.prefix}{TICKETS}"

    async def _reserve(self, count: int, priority: int) -> int:
        """Take `count` numbers from the counter, and return the last. They become part of the keys, so they must be
        higher than those of all queued items with this `priority`."""
        items = f"{self.prefix}item/"
        newest = requests.ranged("scan", f"{items}{priority:02x}", limit=1, reverse=True, keys_only=True)
        behind = 0  # how far the counter is behind the newest item, because somebody has deleted it or set it back
        while True:
            reserve = requests.incr(self._counter, behind + count)
            done = await self._once(requests.txn((), [reserve, newest], ()), results.txn_result)
            counted, found = done.results
            last = int(counted["value"])
            used = [int(item["key"][-14:], 16) for item in found["items"] if is_numbered(item["key"], items)]
            if last - count >= max(used, default=0):
                self._reserved = _Reserved(last, done.rev, priority, last - count == self._reserved.last > 0)
                return last
            behind = max(max(used, default=0) - last, 0)

    def _items(self, values: Sequence[Any], priority: int, last: int) -> dict[str, Any]:
        """Return `values` by their keys, as the items with the numbers up to `last`."""
        numbered = enumerate(values, last - len(values) + 1)
        return {f"{self.prefix}item/{priority:02x}{number:014x}": value for number, value in numbered}

    async def get(self, wait_s: float | None = None) -> Any:
        """Remove the first item and return its value. Raises NotInTime if there is none within `wait_s`. If the
        consumer then dies, the item is lost; `take` prevents that."""
        removal = _Removal()
        try:
            return (await self._first(lambda item: self._remove(item, removal), Deadline(wait_s), wait_s)).value
        except (DdbError, *INTERRUPTS) as error:
            try:
                putting = self._clean_up(removal, error)
            except INTERRUPTS:  # such as a second Ctrl-C
                self._clean_up(removal, error)
                raise
            # After an interrupt, wait until the item is back. After a DdbError, the call has used up its time.
            if putting is not None and not isinstance(error, DdbError):
                await putting.wait(self._db.timeout_s)
            raise

    async def _remove(self, item: Item, removal: _Removal) -> bool:
        """Delete `item`, unless another consumer has claimed or removed it. Returns whether this call deleted it.
        Records each step in `removal`."""
        free: list[Condition] = [{"key": item.key, "rev": item.rev}, {"key": self._claim(item), "exists": False}]
        # Use a transaction, because a conditional delete that fails would send the item's value back.
        delete = requests.txn(free, requests.delete(item.key), ())
        removal.begun = []
        removal.reply = None
        removal.item = item
        self._db._begin_risk(removal)
        removal.reply = await self._db._send(delete, removal.begun, True, self._db.timeout_s)
        self._db._end_risk(removal)
        end(removal.begun)
        return bool(removal.reply["succeeded"])

    def _clean_up(self, removal: _Removal, error: BaseException) -> Background | None:
        """Clean up after a `removal` that `error` has stopped. Returns the task that puts the item back, if one is
        needed. Calling this twice does no harm, because both tasks send the put with the same sequence number."""
        putting = None if getattr(error, "definite", False) else self._put_back(removal)
        self._db._end_risk(removal)
        if putting is None:
            end(removal.begun)
        return putting

    def _put_back(self, removal: _Removal) -> Background | None:
        """Put back the item that `removal` may have deleted, in a background task. Returns None if nothing was deleted,
        or if there is no session to undo the delete in."""
        item = removal.item
        if item is None or not removal.begun or (removal.reply and not removal.reply["succeeded"]):
            return None
        risk = f"the item {item.key} of the queue {self.name!r} may be lost"
        delete = removal.begun[-1]
        if not isinstance(delete, Numbered):
            _log.warning("%s: The cluster opens no session, so the client can't put it back.", risk)
            return None
        with delete.window.monitor.lock:
            put = removal.put = removal.put or delete.window.number(_create({item.key: item.value}))
        if removal.reply:
            end([delete])
            return self._db._undo([put], risk)
        # The delete's outcome is unknown, so send it again first. The session applies it at most once and repeats its
        # reply, which tells whether the item must be put back.
        return self._db._undo([delete, put], risk)

    def take(self, wait_s: float | None = None, ttl_s: float = 10.0) -> Task:
        """Return a `Task` for an `async with` block, which gets the first free item. Raises NotInTime if there is none
        within `wait_s`.

        The item is removed when the block ends. If the block raises an exception or the program dies, another consumer
        gets the item within `ttl_s`. So work on an item may start more than once, but it completes only once.

        >>> async with db.queue("letters") as queue:
        ...     _ = await queue.put("to Ada")
        ...     async with queue.take() as task:
        ...         task.put("last letter", task.value)  # in the transaction that removes the item
        ...     await queue.size(), (await db.get("last letter")).value
        (0, 'to Ada')
        """
        return Task(self, wait_s, ttl_s)

    async def finish(self, item: Item, lease: int, writes: Sequence[Mapping[str, Any]] = ()) -> None:
        """Remove an `item` that was claimed with `lease`, and apply `writes` in the same transaction, as the block of
        `take` does at its end. Raises LockLost if the claim is gone."""
        claim = self._claim(item)
        mine: list[Condition] = [{"key": claim, "value": lease}, {"key": item.key, "rev": item.rev}]
        remove = [requests.delete(item.key), requests.delete(claim)]  # `ddb undo` knows a completion by this order
        if not await self._once(requests.txn(mine, [*remove, *writes], ()), results.txn_result):
            raise LockLost(
                f"The claim on an item of the queue {self.name!r} ran out or was deleted before it was done."
            )

    async def size(self) -> int:
        """Count the items, including those that a consumer has claimed."""
        return await self._db.count(f"{self.prefix}item/")

    async def _first(self, take: Callable[[Item], Awaitable[bool]], deadline: Deadline, wait_s: float | None) -> Item:
        """Call `take` with one free item after another until it succeeds, and return that item. Wait if the queue has
        none. Raises NotInTime at the `deadline`."""

        def offers(event: Event) -> bool:
            return event.kind == ("put" if event.key.startswith(f"{self.prefix}item/") else "delete")

        while True:
            items, rev, is_alone = await self._unclaimed()
            for item in _in_order_to_try(items):
                if await take(item):
                    self._upcoming = deque(items[1:] if is_alone and item is items[0] else ())
                    return item
            if not items:  # if there were items, other consumers took them, so read again without waiting
                if not deadline.wait_s:
                    raise NotInTime(f"The queue {self.name!r} had nothing free for {wait_s} s.")
                await self._until(offers, rev, deadline)

    async def _unclaimed(self) -> tuple[list[Item], int, bool]:
        """Return the first items that no consumer has claimed, the revision from which to watch if there are none, and
        whether the queue has no claims at all."""
        claims, rev = await self._line("claim/")
        claimed = {claim.key[-16:] for claim in claims}
        prefix = f"{self.prefix}item/"
        wanted = requests.ranged("scan", prefix, limit=PAGE + 2 * len(claimed))
        # Read further pages if necessary. A page of large items is short, and all of them may be claimed.
        async for page in self._db._pages(wanted, self._db.timeout_s):
            free = [item for item in page if is_numbered(item.key, prefix) and item.key[-16:] not in claimed]
            if free:
                return free, rev, not claims
        return [], rev, not claims

    def _guess_first(self) -> Item | None:
        """Return the item that is probably the first by now, or None. No item is returned twice."""
        try:
            return self._upcoming.popleft()
        except IndexError:
            return None

    def _claim(self, item: Item) -> str:
        """Return the key with which a consumer claims `item`. Other consumers skip the item while that key exists."""
        return f"{self.prefix}claim/{item.key[-16:]}"


def _create(items: Mapping[str, Any], if_: Sequence[Condition] = (), then: Sequence[Request] = ()) -> dict[str, Any]:
    """Build the transaction that puts `items` unless one of their keys exists. `if_` and `then` are added to it."""
    absent: list[Condition] = [{"key": key, "exists": False} for key in items]
    puts = [{"op": "put", "key": key, "value": value} for key, value in items.items()]
    return requests.txn([*if_, *absent], [*puts, *then], ())


def _in_order_to_try(items: Sequence[Item]) -> Iterator[Item]:
    """Yield `items` in the order in which a consumer tries to get them.

    It tries the first item. If another consumer was faster, it picks at random among the next 3 with the same priority,
    then among the next 9, and so on. Otherwise all consumers would keep competing for the same item.
    """
    left = list(items)
    spread = 1
    while left:
        equal = sum(item.key[-16:-14] == left[0].key[-16:-14] for item in left)
        yield left.pop(random.randrange(min(spread, equal)))
        spread *= 3


class _Claim(NamedTuple):
    """A consumer's claim on an `item`. It lasts as long as `lease`, and was made at the revision `token`."""

    item: Item
    lease: Lease
    token: int


@explains_keywords
class Task:
    """An item of a queue on which this program works. Made by `Queue.take`."""

    def __init__(self, queue: Queue, wait_s: float | None, ttl_s: float) -> None:
        self._queue = queue
        self._db = queue._db
        self._wait_s = wait_s
        self._ttl_s = ttl_s
        self._claimed: _Claim | None = None
        self._writes = deferred.Writes(FINISH_WRITES)
        self._has_missed = False  # whether an attempt to claim an item has failed

    @property
    def _claim(self) -> _Claim:
        if self._claimed is None:
            raise BadRequest("Take an item in an `async with` statement, and use it within.")
        return self._claimed

    @property
    def value(self) -> Any:
        """The value of the item. Raises BadRequest outside of the block."""
        return self._claim.item.value

    @property
    def token(self) -> int:
        """The fencing token: a revision, higher than that of any earlier claim on this item."""
        return self._claim.token

    @property
    def lost(self) -> bool:
        """Whether the claim may be gone, so that the block can't complete the item."""
        return self._claim.lease.lost

    @property
    def guard(self) -> Condition:
        """A condition for `if_`. A write with it is applied only while this claim lasts."""
        item, lease, _ = self._claim
        return {"key": self._queue._claim(item), "value": lease.id}

    def put(
        self,
        key: str,
        value: Any,
        *,
        lease: int | HasId | None = None,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Set `key` at the end of the block, in the transaction that removes the item. `lease`, `ttl_s` and `keep_ttl`
        work as in the client's `put`. Raises BadRequest or TooLarge at once if `value` can't be stored."""
        end = requests.leased(lease) | requests.expiring(ttl_s, keep_ttl)
        self._writes.add({"op": "put", "key": key, "value": value, **end})

    def delete(self, key: str) -> None:
        """Delete `key` at the end of the block, in the transaction that removes the item."""
        self._writes.add({"op": "delete", "key": key})

    async def __aenter__(self) -> Task:
        deadline = Deadline(self._wait_s)
        self._has_missed = False

        async def claim(lease: Lease) -> bool:
            lease._on_lost = lambda: self._lost(lease)
            lease.keep()
            guess = self._queue._guess_first()
            if guess is None or not await self._take(guess, lease, must_be_first=True):
                self._queue._upcoming.clear()
                await self._queue._first(lambda item: self._take(item, lease), deadline, self._wait_s)
            return True

        await self._queue._with_lease(self._ttl_s, deadline, claim)
        return self

    async def _take(self, item: Item, lease: Lease, must_be_first: bool = False) -> bool:
        """Claim `item`, unless it has changed or another consumer was faster. Raises LockLost if the lease may have
        ended."""
        key = self._queue._claim(item)
        free: list[Condition] = [{"key": item.key, "rev": item.rev}, {"key": key, "exists": False}]
        if must_be_first:
            free.append({"start": f"{self._queue.prefix}item/", "end": item.key, "count": 0})
        claim = requests.txn(free, requests.put(key, lease.id, lease=lease), {"op": "get", "key": key})
        self._check(lease)
        with putting(key):
            done = await self._db._ask(claim, results.txn_result, self._db.timeout_s, repeat=True)
        (reply,) = done.results
        # If the reply to an earlier attempt was lost, the retry finds this worker's own claim.
        if not done and reply.get("value") != lease.id:
            self._has_missed = True
            return False
        self._check(lease)
        lease._stands_for = {key: reply["rev"], item.key: item.created}
        self._claimed = _Claim(item, lease, reply["rev"])
        return True

    def _check(self, lease: Lease) -> None:
        if lease.lost:
            raise LockLost(f"The lease for an item of the queue {self._queue.name!r} ran out; give it more `ttl_s`.")

    def _lost(self, lease: Lease) -> None:
        """Log the loss of a claim. A consumer that loses its lease while it waits for an item just gets a new one."""
        claimed = self._claimed
        if claimed is not None and claimed.lease is lease:
            _log.warning(
                "the claim on %s is lost: it was deleted, or lease %d may have ended", claimed.item.key, lease.id
            )

    def _holding(self) -> object:
        """Return the claim that the block holds, or None. `interrupt_safe_exit` uses this to tell whether the block's
        exit still has to run."""
        return self._claimed

    @interrupt_safe_exit
    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        item, lease, _token = self._claim
        is_finished = False
        try:
            lease._stands_for = {}  # deleting the claim and the item is no loss from here on
            if kind is None:
                if lease._owner.is_inherited:
                    raise LockLost("This item was taken by the process from which this one was forked.")
                await self._queue.finish(item, lease.id, self._writes.operations)
                is_finished = True
        finally:
            lease._stop_renewing()
            # Only a lease with a claim blocks an item. Its revocation must go on even if this task is interrupted.
            ending = None if is_finished else lease._give_back()
            self._writes = deferred.Writes(FINISH_WRITES)
            self._claimed = None
            if ending is not None:
                await ending.wait()
            elif self._has_missed:  # a delayed copy of the failed attempt could still claim an item with this lease
                await self._db._end_and_prefetch(lease)
            else:
                await self._db._reuse_or_end(lease)


class Counter(ExactlyOnceRecipe):
    """A counter, made by `Client.counter`. Each increment is applied exactly once."""

    kind = "counter"

    @property
    def key(self) -> str:
        """The key that stores the value."""
        return f"{self.prefix}value"

    async def get(self) -> int:
        """Return the counter's value, which is 0 before the first increment."""
        return int(await self._db.get(self.key, 0))

    async def incr(self, by: int = 1) -> int:
        """Add `by`, exactly once. Returns the new value."""
        return (await self._once(requests.incr(self.key, by), results.incr_result)).value
