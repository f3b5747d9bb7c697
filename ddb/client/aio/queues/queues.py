"""Queues and counters, whose writes are applied exactly once. docs/queues.md shows how to use them.

The cluster numbers the items and hands them out (state/queues.py). So a put is one request, and a take with its
completion two.

This file has the public classes. queue_line.py waits for an item, queue_attempt.py claims and ends it, and
queue_worker.py does so in a loop.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from ddb.client import requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.queues.queue_attempt import Attempt
from ddb.client.aio.queues.queue_line import QueueLine, checked_wait_s
from ddb.client.aio.queues.queue_removal import Removal
from ddb.client.aio.queues.queue_worker import Worker
from ddb.client.aio.recipe import ExactlyOnceRecipe
from ddb.client.aio.recipe_support import RecipeSupport
from ddb.client.job_endings import Failure
from ddb.client.keywords import explains_keywords
from ddb.client.requests import Condition, HasId, given
from ddb.client.results import FailedItem, Item
from ddb.client.runtime.aio import INTERRUPTS, check_callback, interrupt_safe_exit
from ddb.client.runtime.runner import CutShort
from ddb.client.transport.timeouts import Deadline
from ddb.client.values import to_wire
from ddb.errors import BadRequest, DdbError
from ddb.protocol.queue_keys import (
    DEAD,
    INFO,
    ITEM,
    LATER,
    PRIORITY,
    PRIORITY_MAX,
    folder_end,
    info_from,
    number_of,
    parse,
)


class StopEvent(Protocol):
    """An event of `threading`, `multiprocessing` or `asyncio`."""

    def is_set(self) -> bool:
        """Whether the worker must stop."""


@explains_keywords
class Queue(ExactlyOnceRecipe):
    """A FIFO queue that delivers each item to one consumer. Returned by `Client.queue`."""

    kind = QueueLine.kind

    def __init__(
        self,
        db: Core,
        name: str,
        *,
        attempts_max: int | None = None,
        backoff_s: float | None = None,
        time_limit_s: float | None = None,
    ) -> None:
        super().__init__(db, name)
        self._inner = QueueLine(db, name, attempts_max, backoff_s, time_limit_s)
        self._request = self._inner.request

    async def put(self, value: Any, *, priority: int = PRIORITY, delay_s: float | None = None) -> int:
        """Append `value` exactly once and return the item's sequence number.

        `priority` ranges from 0 to 255; lower values are delivered first. `delay_s` postpones delivery by that many
        seconds.
        """
        return await self.put_all([value], priority=priority, delay_s=delay_s)

    async def put_all(self, values: Sequence[Any], *, priority: int = PRIORITY, delay_s: float | None = None) -> int:
        """Append all `values` atomically and return the last item's sequence number."""
        options = _put_options(priority, delay_s)
        values = requests.listed(values, "`values` must be a list")
        if not values:
            raise BadRequest("`values` must contain at least one item.")
        put = self._request("queue_put", values=to_wire(values), **options)
        return await self._once(put, lambda reply: int(reply["number"]))

    async def get(self, wait_s: float | None = None) -> Any:
        """Remove the first item and return its value. Raises `NotInTime` if none is available within `wait_s`. The item
        is lost if the consumer then crashes; use `take` to avoid this."""
        removal = Removal(self._inner)
        try:
            await self._inner.first(removal.send, Deadline(wait_s), wait_s)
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
        """Claim the first available item as a `Task`, in an `async with` block. Raises `NotInTime` if none is
        available within `wait_s`.

        The item is removed when the block exits normally. If the block raises or the process dies (detected within
        `ttl_s`), the attempt fails and the queue's retry options apply. Attempts interrupted by Ctrl-C or a SIGTERM
        handler's exception are not counted. During an outage, completion is retried for `ttl_s`.

        >>> async with db.queue("letters") as queue:
        ...     _ = await queue.put("to Ada")
        ...     async with queue.take() as task:
        ...         task.put("last letter", task.value)  # in the transaction that removes the item
        ...     await queue.size(), (await db.get("last letter")).value
        (0, 'to Ada')
        """
        return Task(self, wait_s, ttl_s)

    async def work(self, function: Callable[[Task], object], *, stop: StopEvent | None = None) -> None:
        """Run a worker that calls `function` with a `Task` for each item. If the function returns, the item is
        completed. If it raises, the attempt fails and the traceback is logged. The worker keeps running through
        failures and cluster outages.

        Set the `stop` event to return after the current item. Without `stop`, SIGTERM and Ctrl-C have that effect in
        the main thread; see docs/queues.md#deploy-a-worker.
        """
        check_callback("The function passed to `work`", function, 1)
        if stop is not None and not hasattr(stop, "is_set"):
            raise BadRequest(f"`stop` must be an Event, not {type(stop).__name__}.")
        is_stopped = None if stop is None else stop.is_set
        await Worker(self._inner, lambda: unwrapped(self.take()), function, is_stopped).run()

    async def finish(self, item: Item, lease: int, writes: Sequence[Mapping[str, Any]] = ()) -> None:
        """Atomically remove an `item` claimed with `lease` and apply `writes`, as `take` does on exit. Raises
        `LockLost` if the claim was lost."""
        try:
            await self._once(self._inner.completion(number_of(item.key), lease, writes), dict)
        except BadRequest as error:
            self._inner.check_claim(error)
            raise

    async def size(self) -> int:
        """Return the number of waiting, running and delayed items, excluding failed ones."""
        # A single count can't miss an item that moves.
        return await self._db.count(start=self.prefix + ITEM, end=folder_end(self.prefix + LATER))

    async def failed(self) -> list[FailedItem]:
        """Return the items that have no attempts left, sorted by number. They are kept until you call `retry`, `drop`
        or `clear`.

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
        dead, _ = await self._support.read(self.prefix + DEAD, None)
        infos = (
            {item.key: item.value for item in (await self._support.read(self.prefix + INFO, None))[0]} if dead else {}
        )
        failed = []
        for item in dead:
            if key := parse(item.key):
                info = info_from(infos.get(key.within(INFO)))
                if info.error or await self._db.get(item.key) is not None:  # or it has left between the reads
                    failed.append(
                        FailedItem(key.number, item.value, info.attempts, info.error, traceback=info.traceback)
                    )
        return sorted(failed, key=lambda item: item.number)

    async def retry(self, number: int) -> bool:
        """Requeue a failed item at its original position, resetting its attempt count and any backoff. Returns False if
        there is no such item."""
        return await self._once(self._request("queue_retry", number=number), lambda reply: bool(reply["found"]))

    async def promote(self, number: int | None = None) -> int:
        """Skip the remaining delay or backoff of item `number` (default: all delayed items). Attempt counts, priorities
        and positions are unchanged. Returns the number of items promoted.

        >>> queue = db.queue("reminders")
        >>> _ = await queue.put("call Ada", delay_s=3600)
        >>> await queue.promote(), await queue.get()
        (1, 'call Ada')
        """
        return await self._in_steps("queue_promote", "promoted", number=number)

    async def drop(self, number: int) -> bool:
        """Remove an item, regardless of its state. Returns False if there is no such item.

        Its worker keeps running unless it checks `Task.lost`. When it finishes, `take` raises `LockLost` and `work`
        logs a warning.
        """
        return await self._once(self._request("queue_drop", number=number), lambda reply: bool(reply["found"]))

    async def clear(self) -> int:
        """Remove all waiting, delayed and failed items, and return the number removed. Running items are unaffected.
        Items added in the meantime are kept."""
        return await self._in_steps("queue_clear", "dropped")

    async def _in_steps(self, op: str, verb: str, show: Callable[[int], None] | None = None, **fields: Any) -> int:
        """Repeat `op` until it has passed all items. Returns the sum of `verb`, and `show`s it as it grows."""
        count = 0
        fields["start"] = ""
        while fields["start"] is not None:
            reply = await self._once(self._request(op, **fields), dict)
            count += reply[verb]
            fields.update(start=reply["next"], upto=reply["upto"])
            if show is not None:
                show(count)
        return count


def enqueuing(db: Core, queue: Queue, value: Any, priority: int, delay_s: float | None) -> dict[str, Any]:
    """Build the operation that adds `value` to `queue` within a transaction of `db`."""
    if not isinstance(queue, Queue):
        raise BadRequest(f"`queue` must be a Queue from `db.queue(name)`, not {type(queue).__name__}.")
    if queue.client.given != db.given and queue._support.cluster.cluster_id not in RecipeSupport(db).cluster.ids:
        raise BadRequest("This queue may belong to another cluster. Create it with the same client as the transaction.")
    return queue._request("queue_put", value=value, **_put_options(priority, delay_s))


def _put_options(priority: int, delay_s: float | None) -> dict[str, Any]:
    if not isinstance(priority, int) or not 0 <= priority <= PRIORITY_MAX:
        raise BadRequest(f"`priority` must be an integer from 0 to {PRIORITY_MAX} (lower values are delivered first).")
    return given(priority=int(priority), delay=checked_wait_s(delay_s, "delay_s"))


@explains_keywords
class Task:
    """A claimed queue item, provided by `Queue.take` or `Queue.work`."""

    def __init__(self, queue: Queue, wait_s: float | None, ttl_s: float) -> None:
        self._queue = queue
        self._attempt = Attempt(queue._inner, wait_s, ttl_s)

    @property
    def value(self) -> Any:
        """The item's value. Raises `BadRequest` outside the block."""
        return self._attempt.claim.item.value

    @property
    def number(self) -> int:
        """The item's number, as returned by `Queue.put`. It stays the same across attempts."""
        return self._attempt.claim.number

    @property
    def attempt(self) -> int:
        """The attempt number, starting at 1. Includes attempts whose worker was killed."""
        return self._attempt.claim.attempt

    @property
    def token(self) -> int:
        """The fencing token, a revision that increases with each claim on this item."""
        return self._attempt.claim.token

    @property
    def lost(self) -> bool:
        """Whether the claim may have been lost, in which case the item can't be completed. Your code is not
        interrupted, so check this during long jobs."""
        return self._attempt.is_lost

    @property
    def guard(self) -> Condition:
        """A condition for `if_` that allows a write only while you still hold the claim."""
        claim = self._attempt.claim
        return {"key": claim.key, "value": claim.lease.id}

    def put(
        self,
        key: str,
        value: Any,
        *,
        lease: int | HasId | None = None,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
    ) -> None:
        """Set `key` in the transaction that completes the item. See `Client.put` for the options.

        Raises `BadRequest` or `TooLarge` immediately if `value` can't be stored. The value is copied.
        """
        end = requests.leased(lease) | requests.expiring(ttl_s, keep_ttl)
        self._attempt.write({"op": "put", "key": key, "value": value, **end})

    def delete(self, key: str) -> None:
        """Delete `key` in the transaction that completes the item."""
        self._attempt.write({"op": "delete", "key": key})

    def enqueue(self, queue: Queue, value: Any, *, priority: int = PRIORITY, delay_s: float | None = None) -> None:
        """Add `value` to `queue` in the transaction that completes the item. See `Queue.put` for the options.

        >>> _ = await db.queue("letters").put("to Ada")
        >>> async with db.queue("letters").take() as task:
        ...     task.enqueue(db.queue("receipts"), f"sent {task.value}")
        >>> await db.queue("receipts").get()
        'sent to Ada'
        """
        self._attempt.writes.add(enqueuing(self._queue.client, queue, value, priority, delay_s))

    async def __aenter__(self) -> Task:
        await self._attempt.take(Deadline(self._attempt.wait_s))
        self._attempt.begin_work()
        return self

    def _holding(self) -> object:
        """Return the claim that the block holds, or None. `interrupt_safe_exit` uses this to tell whether the block's
        exit still has to run."""
        return self._attempt.claimed

    @interrupt_safe_exit
    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None = None, *_: object) -> None:
        if kind is not None and error is None:  # GeneratorExit says that a signal has hit the block's entry or exit
            error = CutShort() if kind is GeneratorExit else Failure(kind.__name__)
        is_own_interrupt = self._attempt.takes_back(error)
        late = self._attempt.end_work(error)
        await self._attempt.end(late or error)
        if late is not None and (error is None or is_own_interrupt):
            raise late


def unwrapped(task: Task) -> tuple[Attempt, Task]:
    """The attempt that a worker drives, and the `task` that its function gets."""
    return task._attempt, task


class Counter(ExactlyOnceRecipe):
    """A counter that applies each increment exactly once. Returned by `Client.counter`."""

    kind = "counter"

    @property
    def key(self) -> str:
        """The key that stores the value."""
        return f"{self.prefix}value"

    async def get(self) -> int:
        """Return the counter's value, which is 0 before the first increment."""
        return int(await self._db.get(self.key, 0))

    async def incr(self, by: int = 1) -> int:
        """Add `by` exactly once and return the new value."""
        return (await self._once(requests.incr(self.key, by), results.incr_result)).value
