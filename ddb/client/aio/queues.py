"""Queues and counters, whose writes are applied exactly once. docs/queues.md shows how to use them.

The cluster numbers the items and hands them out (state/queues.py). So a put is one request, and a take with its
completion two. A cluster that has not had `ddb upgrade` refuses those requests, and plain_queue.py then steps in.

A take is a log entry even if it finds nothing. So a consumer that polls reads first, and takes only if an item is free.

Invariant: the block of `take` never begins with a claim that is known to be lost.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from ddb.client import deferred, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease
from ddb.client.aio.plain_queue import PlainQueue
from ddb.client.aio.queue_removal import Removal
from ddb.client.aio.recipe import POLL_S, ExactlyOnceRecipe, outlast_outage, putting
from ddb.client.aio.watch import DirectWatch
from ddb.client.keywords import explains_keywords
from ddb.client.recipe_keys import whoami
from ddb.client.requests import Condition, HasId, given
from ddb.client.results import FailedItem, Item, ScanResult
from ddb.client.runtime.aio import INTERRUPTS, interrupt_safe_exit
from ddb.client.transport.timeouts import Deadline
from ddb.client.values import from_wire, to_wire
from ddb.errors import BadRequest, DdbError, Forbidden, LockLost, NotInTime
from ddb.state.commands import NOTE_LENGTH_MAX, TTL_MS_MAX, WHOLE_MAX
from ddb.state.queue_keys import (
    CLAIM,
    DEAD,
    INFO,
    ITEM,
    LATER,
    PRIORITY,
    PRIORITY_MAX,
    folder_end,
    info_from,
    parse,
    place_of,
)

_log = logging.getLogger("ddb.client")
FINISH_WRITES: Final = 2  # the transaction that completes an item needs at most this many operations for that
UPGRADE: Final = "`ddb upgrade`"  # each error that refuses an operation as too new names this command
LOOKED_AT_MAX: Final = 200  # if a queue has more items than this, a consumer takes without reading their claims
REMEMBERED_MAX: Final = 10_000  # a client remembers of this many queues whether they were empty


@explains_keywords
class Queue(ExactlyOnceRecipe):
    """A queue, first in, first out, whose items go to one consumer each. Made by `Client.queue`."""

    kind = "queue"
    _prefetches = True

    def __init__(self, db: Core, name: str, *, attempts_max: int | None = None, backoff_s: float | None = None) -> None:
        super().__init__(db, name)
        self._plain = PlainQueue(db, name)
        self._options = given(attempts_max=attempts_max, backoff=_wait_s(backoff_s, "backoff_s"))
        is_whole = isinstance(attempts_max, int) and not isinstance(attempts_max, bool)
        if attempts_max is not None and not (is_whole and 1 <= attempts_max <= WHOLE_MAX):
            raise BadRequest(f"`attempts_max` must be a whole number from 1 to {WHOLE_MAX}, or None for no limit.")

    def _request(self, op: str, **fields: Any) -> dict[str, Any]:
        return {"op": op, "queue": self.name, **fields}

    def _goes_plainly(self, error: DdbError) -> bool:
        """Whether `error` has refused an operation on the queue that `PlainQueue` may yet carry out: because the
        cluster is too old, or because the user has the right to only some of the queue's keys."""
        is_too_new = isinstance(error, BadRequest) and UPGRADE in error.message
        return not self._options and (is_too_new or (isinstance(error, Forbidden) and error.definite))

    async def put(self, value: Any, *, priority: int = PRIORITY, delay_s: float | None = None) -> int:
        """Add `value` at the end, exactly once. Returns the item's number, which grows from item to item.

        Items with a lower `priority`, from 0 to 255, are taken first. With `delay_s`, nobody gets the item before that
        many seconds have passed.

        >>> async with db.queue("letters") as queue:
        ...     await queue.put("to Ada") < await queue.put("to Bob", priority=1)
        ...     await queue.get()
        True
        'to Bob'
        """
        return await self.put_all([value], priority=priority, delay_s=delay_s)

    async def put_all(self, values: Sequence[Any], *, priority: int = PRIORITY, delay_s: float | None = None) -> int:
        """Append all `values` atomically. Returns the last one's number, which grows from item to item."""
        options = _put_options(priority, delay_s)
        values = requests.listed(values, "`values` must be a list")
        if not values:
            raise BadRequest("`values` must contain at least one item.")
        put = self._request("queue_put", values=to_wire(values), **options)
        try:
            return await self._once(put, lambda reply: int(reply["number"]))
        except DdbError as error:
            if delay_s or not self._goes_plainly(error):
                raise
        return await self._plain.put_all(values, priority)

    async def get(self, wait_s: float | None = None) -> Any:
        """Remove the first item and return its value. Raises NotInTime if there is none within `wait_s`. If the
        consumer then dies, the item is lost; `take` prevents that."""
        removal = Removal(self._db, self.name)

        async def remove_first() -> bool:
            try:
                return await removal.send(self._request("queue_get"), self._item)
            except DdbError as error:
                if self._goes_plainly(error):
                    removal.forget()
                raise

        async def remove(item: Item) -> bool:
            request = self._plain.removal(item)
            return await removal.send(request, lambda reply: item if reply["succeeded"] else None, item)

        try:
            await self._first(remove_first, remove, Deadline(wait_s), wait_s)
            item = removal.item
            assert item is not None
            return item.value
        except (DdbError, *INTERRUPTS) as error:
            try:
                putting = removal.clean_up(error)
            except INTERRUPTS:  # such as a second Ctrl-C
                removal.clean_up(error)
                raise
            # After an interrupt, wait until the item is back. After a DdbError, the call has used up its time.
            if putting is not None and not isinstance(error, DdbError):
                await putting.wait(self._db.timeout_s)
            raise

    def take(self, wait_s: float | None = None, ttl_s: float = 10.0) -> Task:
        """Return a `Task` for an `async with` block, which gets the first free item. Raises NotInTime if there is none
        within `wait_s`.

        The item is removed when the block ends. If the block raises an exception or the program dies, the attempt has
        failed, and the queue's options say what follows. The cluster notices a death within `ttl_s`. So work on an item
        may start more than once, but it completes only once.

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
        if not await self._plain.complete(item, lease, writes):
            raise self._claim_lost()

    def _claim_lost(self) -> LockLost:
        return LockLost(f"The claim on an item of the queue {self.name!r} ran out or was deleted before it was done.")

    async def size(self) -> int:
        """Count the items that are still to be done: those that wait, run or are delayed. Failed ones don't count."""
        try:  # in one count, which can't miss an item that moves
            return await self._db.count(start=self.prefix + ITEM, end=folder_end(self.prefix + LATER))
        except Forbidden:
            return await self._db.count(self.prefix + ITEM)

    async def failed(self) -> list[FailedItem]:
        """Return the items that have used up `attempts_max`, by number. They stay until `retry`, `drop` or `clear`.

        >>> queue = db.queue("letters", attempts_max=1)
        >>> number = await queue.put("to Ada")
        >>> try:
        ...     async with queue.take():
        ...         raise OSError("no paper")
        ... except OSError:
        ...     pass
        >>> [(item.value, item.attempts, item.error) for item in await queue.failed()]
        [('to Ada', 1, 'OSError: no paper')]
        """
        dead, _ = await self._db._read(self.prefix + DEAD, None)
        infos = {item.key: item.value for item in (await self._db._read(self.prefix + INFO, None))[0]} if dead else {}
        failed = []
        for item in dead:
            if key := parse(item.key):
                info = info_from(infos.get(key.within(INFO)))
                if info.error or await self._db.get(item.key):  # otherwise it has left between the two reads
                    failed.append(FailedItem(key.number, item.value, info.attempts, info.error))
        return sorted(failed, key=lambda item: item.number)

    async def retry(self, number: int) -> bool:
        """Let the failed item `number` wait in its old place, with all its attempts ahead. That also ends a
        backoff. Returns False if there is no such item."""
        return await self._once(self._request("queue_retry", number=number), lambda reply: bool(reply["found"]))

    async def drop(self, number: int) -> bool:
        """Remove the item `number`, whatever its state. If a worker has it, that worker gets LockLost. Returns False if
        there is no such item."""
        return await self._once(self._request("queue_drop", number=number), lambda reply: bool(reply["found"]))

    async def clear(self) -> int:
        """Remove the items that wait, are delayed or have failed, and return how many. Workers keep the items that they
        have. A long queue takes several steps, and items that are put meanwhile stay."""
        return await self._clear(None)

    async def _clear(self, upto: int | None) -> int:
        dropped = 0
        start: str | None = ""
        while start is not None:
            reply = await self._once(self._request("queue_clear", start=start, upto=upto), dict)
            dropped += reply["dropped"]
            start, upto = reply["next"], reply["upto"]
        return dropped

    async def _first(
        self,
        take_first: Callable[[], Awaitable[bool]],
        take_plainly: Callable[[Item], Awaitable[bool]],
        deadline: Deadline,
        wait_s: float | None,
    ) -> None:
        """Call `take_first` until it has got an item, and wait while there is none. If the cluster refuses that, call
        `take_plainly` with one free item after another. Raises NotInTime at the `deadline`."""
        # A consumer that will wait must have tried one take, which shows whether the cluster can tell it of an item.
        reads_first = self._db._was_empty.get(self.prefix, not deadline.wait_s)
        while True:
            rev = None
            try:
                if not (reads_first and await self._has_nothing_free()):
                    is_taken = await take_first()
                    self._remember(was_empty=not is_taken)
                    if is_taken:
                        return
            except DdbError as error:
                if not self._goes_plainly(error):
                    raise
                self._remember(was_empty=False)  # `race` reads first anyway
                if (rev := await self._plain.race(take_plainly)) is None:
                    return
            if not deadline.wait_s:
                raise NotInTime(f"The queue {self.name!r} had nothing free for {wait_s} s.")
            if rev is None:
                await self._wait_for_turn(deadline)
            else:
                await self._plain.wait(rev, deadline)
            reads_first = rev is None and not deadline.wait_s

    def _remember(self, was_empty: bool) -> None:
        if len(self._db._was_empty) > REMEMBERED_MAX:
            self._db._was_empty.clear()
        self._db._was_empty[self.prefix] = was_empty

    async def _has_nothing_free(self) -> bool:
        """Whether reads prove that no item was free at some moment of this call."""
        try:
            items = await self._first_keys(ITEM)
            if items.more or not items.items:
                return not items.more
            claims = await self._first_keys(CLAIM)
        except Forbidden:
            return False
        # A newer claim does not count, because its item was free at the first read.
        claimed = {claim.key for claim in claims.items if claim.rev <= items.rev}
        return claimed.issuperset(map(self._plain.claim_key, items.items))

    async def _first_keys(self, folder: str) -> ScanResult:
        request = requests.ranged("scan", self.prefix + folder, limit=LOOKED_AT_MAX, keys_only=True)
        return await self._db._ask(request, results.scan_result, self._db.timeout_s)

    async def _wait_for_turn(self, deadline: Deadline) -> None:
        """Wait until a node tells this consumer of a free item (service/idle_workers.py), or until the `deadline`."""
        async with await self._db._open_watch(DirectWatch, self._request("watch"), None, self._db.timeout_s) as watch:
            while deadline.wait_s and not watch.closed and not await watch.wait(min(deadline.wait_s, POLL_S)):
                await outlast_outage(self._db, self.prefix, deadline)

    def _item(self, reply: Mapping[str, Any]) -> Item | None:
        """Read the reply to `queue_take` or `queue_get`."""
        if not reply["found"]:
            return None
        key = self.prefix + ITEM + place_of(reply["priority"], reply["number"])
        return Item(key, from_wire(reply["value"]), reply["created"], reply["created"], 1)


def enqueuing(db: Core, queue: Queue, value: Any, priority: int, delay_s: float | None) -> dict[str, Any]:
    """Build the operation that adds `value` to `queue` within a transaction of `db`."""
    if not isinstance(queue, Queue):
        raise BadRequest(f"`queue` must come from `db.queue(name)`, and not be of type {type(queue).__name__}.")
    if queue._db.given != db.given and queue._db._cluster.cluster_id not in db._cluster.ids:
        raise BadRequest("This queue may be in another cluster. Make it with the client that runs the transaction.")
    return queue._request("queue_put", value=value, **_put_options(priority, delay_s))


def _put_options(priority: int, delay_s: float | None) -> dict[str, Any]:
    if not isinstance(priority, int) or not 0 <= priority <= PRIORITY_MAX:
        raise BadRequest(f"`priority` must be a whole number from 0 to {PRIORITY_MAX}. Lower ones come first.")
    return given(priority=int(priority), delay=_wait_s(delay_s, "delay_s"))


def _wait_s(wait_s: float | None, name: str) -> float | None:
    """Check the argument `name`. Returns None if it asks for no wait."""
    if wait_s is None:
        return None
    if isinstance(wait_s, bool) or not isinstance(wait_s, int | float) or not 0 <= wait_s <= TTL_MS_MAX // 1000:
        raise BadRequest(f"`{name}` must be a number of seconds from 0 to {TTL_MS_MAX // 1000}, not {wait_s!r:.60}.")
    return wait_s or None


def _described(error: BaseException) -> str:
    """The text that the cluster keeps of `error`."""
    try:
        text = str(error)[:NOTE_LENGTH_MAX]
    except Exception:
        text = ""
    return f"{type(error).__name__}: {text}".removesuffix(": ").encode(errors="backslashreplace").decode()


class _Claim(NamedTuple):
    """A consumer's claim on an `item`. It lasts as long as `lease`, and was made at the revision `token`. `attempt` is
    0 if the cluster does not count them."""

    item: Item
    lease: Lease
    token: int
    attempt: int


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
    def number(self) -> int:
        """The number that `put` has returned for the item. It is the same in each attempt."""
        key = parse(self._claim.item.key)
        assert key is not None
        return key.number

    @property
    def attempt(self) -> int:
        """How often the item has been taken, from 1. An attempt whose worker was killed counts, too."""
        self._require_upgrade("attempt")
        return self._claim.attempt

    def _require_upgrade(self, name: str) -> None:
        if not self._claim.attempt:
            raise BadRequest(f"`task.{name}` works only after {UPGRADE}, and with the right to all keys of the queue.")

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
        claim = self._claim
        return {"key": self._queue._plain.claim_key(claim.item), "value": claim.lease.id}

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
        work as in the client's `put`. Raises BadRequest or TooLarge at once if `value` can't be stored. The value is
        copied now. If you change the original afterwards, the end of the block logs a warning."""
        end = requests.leased(lease) | requests.expiring(ttl_s, keep_ttl)
        self._writes.add({"op": "put", "key": key, "value": value, **end})

    def delete(self, key: str) -> None:
        """Delete `key` at the end of the block, in the transaction that removes the item."""
        self._writes.add({"op": "delete", "key": key})

    def enqueue(self, queue: Queue, value: Any, *, priority: int = PRIORITY, delay_s: float | None = None) -> None:
        """Add `value` to `queue` at the end of the block, in the transaction that removes the item. `priority` and
        `delay_s` work as in `Queue.put`.

        >>> _ = await db.queue("letters").put("to Ada")
        >>> async with db.queue("letters").take() as task:
        ...     task.enqueue(db.queue("receipts"), f"sent {task.value}")
        >>> await db.queue("receipts").get()
        'sent to Ada'
        """
        self._require_upgrade("enqueue")
        self._writes.add(enqueuing(self._db, queue, value, priority, delay_s))

    async def __aenter__(self) -> Task:
        deadline = Deadline(self._wait_s)

        async def claim(lease: Lease) -> bool:
            lease._on_lost = lambda: self._lost(lease)
            lease.keep()
            await self._queue._first(
                lambda: self._take_first(lease), lambda item: self._take_plainly(item, lease), deadline, self._wait_s
            )
            return True

        await self._queue._with_lease(self._ttl_s, deadline, claim)
        return self

    async def _take_first(self, lease: Lease) -> bool:
        """Claim the first free item, and return whether there was one. Raises LockLost if the lease may have ended."""
        queue = self._queue

        def read(reply: dict[str, Any]) -> _Claim | None:
            item = queue._item(reply)
            return None if item is None else _Claim(item, lease, reply["rev"], reply["attempt"])

        self._check(lease)
        take = queue._request("queue_take", lease=lease.id, worker=whoami(), **queue._options)
        # If this call fails or is cancelled, the block never runs, and the item must not lose an attempt.
        if queue._options:
            lease._last_requests = [queue._request("queue_release", lease=lease.id)]
        try:
            with putting(queue.prefix):
                is_held = self._hold(await queue._once(take, read))
        except BadRequest:  # an old node would also refuse the release, and the revocation with it
            lease._last_requests = []
            raise
        lease._last_requests = []
        return is_held

    async def _take_plainly(self, item: Item, lease: Lease) -> bool:
        self._check(lease)
        token = await self._queue._plain.claim(item, lease)
        return self._hold(None if token is None else _Claim(item, lease, token, 0))

    def _hold(self, claim: _Claim | None) -> bool:
        if claim is not None:
            item, lease, token, _ = claim
            self._check(lease)
            lease._stands_for = {self._queue._plain.claim_key(item): token, item.key: item.created}
            self._claimed = claim
        return claim is not None

    async def _complete(self) -> None:
        item, lease, _, attempt = self._claim
        queue, writes = self._queue, self._writes.operations
        if lease._owner.is_inherited:
            raise LockLost("This item was taken by the process from which this one was forked.")
        self._writes.originals.warn_of_changes()
        if not attempt:
            await queue.finish(item, lease.id, writes)
            return
        complete = queue._request("queue_complete", number=self.number, lease=lease.id)
        try:
            await queue._once(requests.txn((), [complete, *writes], ()) if writes else complete, results.rev)
        except BadRequest as error:
            if "number" not in error.fields:
                raise
            raise queue._claim_lost() from None

    def _report(self, error: BaseException) -> None:
        """Tell the cluster why the attempt has failed, in the round trip that revokes the lease."""
        _, lease, _, attempt = self._claim
        if attempt:
            fields = {"number": self.number, "lease": lease.id, "error": _described(error)}
            lease._last_requests = [self._queue._request("queue_give_back", **fields)]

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
    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        _item, lease, _token, attempt = self._claim
        is_finished = False
        try:
            lease._stands_for = {}  # deleting the claim and the item is no loss from here on
            if kind is None:
                await self._complete()
                is_finished = True
            elif error is not None:
                self._report(error)
        except DdbError as failure:
            self._report(failure)
            raise
        finally:
            lease._stop_renewing()
            # Only a lease with a claim blocks an item. Its revocation must go on even if this task is interrupted.
            ending = None if is_finished else lease._give_back()
            self._writes = deferred.Writes(FINISH_WRITES)
            self._claimed = None
            if ending is not None:
                await ending.wait()
            elif not attempt:  # without a session, a delayed copy of a failed claim could still use this lease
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
