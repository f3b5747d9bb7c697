"""Transactions that read, compute and write.

A transaction is repeated on a conflict (optimistic concurrency control). An attempt remembers the revisions of the keys
and ranges that it read, and buffers its writes. The commit is one `txn`, on the condition that these are unchanged. If
they are not, the attempt is repeated after a random pause that grows.

Invariants:
- A committed transaction appears to happen at a single instant.
- It sees its own writes. Nobody else sees them before the commit.
- An attempt's reads may contradict each other, so its result or exception counts only if they are unchanged at its end.
"""

from __future__ import annotations

import contextlib
import inspect
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Final, NamedTuple

from ddb.client import deferred, requests
from ddb.client.aio.core import Core
from ddb.client.aio.iterators import RangeIterator, iterates_range
from ddb.client.aio.queues.queues import Queue, enqueuing
from ddb.client.keywords import explains_keywords
from ddb.client.requests import Condition, HasId
from ddb.client.results import Item, TxnResult
from ddb.client.retrying import is_transient
from ddb.client.runtime.aio import Subscripts, sleep
from ddb.client.transport.timeouts import BACKOFF_MAX_S, seconds
from ddb.errors import BadRequest, Conflict, DdbError, LockLost, TooLarge, Unreachable
from ddb.protocol.queue_keys import PRIORITY
from ddb.util import real_time as time
from ddb.util.plural import plural

# After its first conflict, a transaction is retried at once. Later retries wait a random time, whose upper bound starts
# at PAUSE_FIRST_S and doubles up to PAUSE_MAX_S.
PAUSE_FIRST_S: Final = 0.002
PAUSE_MAX_S: Final = 0.25
CONFLICTED: Final = "The transaction conflicted with other writes, and ran out of time. Nothing was written."
MISSING: Final = object()
"""Stands for the value of a key that is not there."""


@explains_keywords
class Attempt(Subscripts):
    """One attempt at a transaction, which `Client.transact` passes to your function. It tracks reads and buffers
    writes."""

    def __init__(self, db: Core, deadline_at: float) -> None:
        self.committed: TxnResult | None = None  #: The result of the commit, or None before it.
        self._db = db
        self._has_ended = False
        self._deadline_at = deadline_at
        self._allowed_s = self._left_s()
        self._reads: list[Condition] = []
        self._writes: dict[str, dict[str, Any]] = {}
        self._anew: dict[str, dict[str, Any]] = {}  # for `put(anew=True)`: deletes that precede the writes
        self._enqueued = deferred.Writes(0)
        self._originals = self._enqueued.originals
        self._items: dict[str, Item | None] = {}  # the items as they were read from the cluster
        self._values: dict[str, Any] = {}  # the values as this attempt sees them, including its own writes
        self._ranges: list[str] = []  # prefixes of which all keys were read

    async def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if there is no such key."""
        if key not in self._values:
            await self.item(key)
        value = self._value(key)
        if value is not MISSING:
            return value
        self._originals.note_reads({key: default})
        return default

    async def item(self, key: str) -> Item | None:
        """Return the `Item` for `key` as first read by this attempt, or None if there is no such key. The attempt's own
        writes are not visible, since they have no revision yet.

        >>> rev = (await db.put("city", "Oslo")).rev
        >>> async def move(tx):
        ...     tx.put("city", "Rome")
        ...     return await tx.item("city")
        >>> before = await db.transact(move)
        >>> before.value, before.rev == rev
        ('Oslo', True)
        """
        if key not in self._items and not self._knows(key):
            self._check_open()
            with self._explaining():
                item = await self._db.get(key, timeout_s=self._left_s())
            self._reads.append({"key": key, "rev": item.rev if item is not None else 0})
            self._remember({key: item})
        return self._items.get(key)

    @iterates_range
    async def items(self, prefix: str) -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the (key, value) pairs under `prefix`. The transaction is retried if another client adds,
        changes or deletes any of them. A transaction can read up to 20 prefixes.

        >>> await db.update({"seat/1": "Ada", "seat/2": "Bob"})
        >>> async def list_names(tx):
        ...     tx.put("here", [name async for _, name in tx.items("seat/")])
        >>> await db.transact(list_names)
        >>> (await db.get("here")).value
        ['Ada', 'Bob']
        """
        if not self._knows(prefix):
            self._check_open()
            with self._explaining():
                items, rev = await self._db._read(prefix, self._left_s())
            self._reads += [{"prefix": prefix, "op": "<", "rev": rev + 1}, {"prefix": prefix, "count": len(items)}]
            self._ranges.append(prefix)
            self._remember({item.key: item for item in items})
        for key in sorted(key for key in self._values if key.startswith(prefix)):
            if (value := self._value(key) if key in self._writes else self._values[key]) is not MISSING:
                yield key, value

    def put(
        self,
        key: str,
        value: Any,
        *,
        lease: int | HasId | None = None,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
        anew: bool = False,
    ) -> None:
        """Set `key` on commit. See `Client.put` for `lease`, `ttl_s` and `keep_ttl`. The value is copied immediately.

        Only the last write to each key is sent. Pass `anew` to delete and recreate the key: `created` and `version` are
        reset, and watchers see both changes.
        """
        end = requests.leased(lease) | requests.expiring(ttl_s, keep_ttl)
        self._write({"op": "put", "key": key, "value": value, **end}, anew)
        if anew:
            self._anew[key] = {"op": "delete", "key": key}

    def delete(self, key: str) -> None:
        """Delete `key` on commit."""
        self._write({"op": "delete", "key": key})

    def enqueue(self, queue: Queue, value: Any, *, priority: int = PRIORITY, delay_s: float | None = None) -> None:
        """Add `value` to `queue` as part of the commit. Accepts the same options as `Queue.put`, which would add a
        duplicate on every retry.

        >>> async def pay(tx):
        ...     tx.put("order/1", "paid")
        ...     tx.enqueue(db.queue("parcels"), "order/1")
        >>> await db.transact(pay)
        >>> await db.queue("parcels").get()
        'order/1'
        """
        self._check_open()
        self._enqueued.add(enqueuing(self._db, queue, value, priority, delay_s))

    async def pop(self, key: str, default: Any = None) -> Any:
        """Delete `key` on commit. Returns its value, or `default` if there is no such key.

        >>> await db.transact(lambda tx: tx.pop("city", "none"))
        'none'
        """
        value = await self.get(key, MISSING)
        if value is MISSING:
            return default
        self.delete(key)
        return value

    def succeeded(self) -> bool:
        """Return True if this attempt committed. Raises `BadRequest` if it has not reached its commit."""
        if self.committed is None:
            raise BadRequest("This attempt has not reached its commit. Call `succeeded` after `transact` returns.")
        return self.committed.succeeded

    @property
    def commit_rev(self) -> int:
        """The revision of the commit, usable as a fencing token, or 0 for an empty transaction. Raises `BadRequest`
        unless the attempt committed.

        >>> async def move(tx):
        ...     tx.put("city", "Rome")
        ...     return tx
        >>> (await db.transact(move)).commit_rev == (await db.get("city")).rev
        True
        """
        if not self.committed:
            raise BadRequest(
                "This attempt was not committed, so it has no revision. Read `commit_rev` after the transaction "
                "succeeds."
            )
        return self.committed.rev

    def _value(self, key: str) -> Any:
        """The value of `key` as this attempt sees it, or MISSING. If it comes from the attempt's own put, then the
        program's changes to it are written."""
        write = self._writes.get(key, {})
        if "value" in write:
            self._values[key] = write["value"] = self._originals.read_back(key, write["value"])
        return self._values.get(key, MISSING)

    def _remember(self, items: dict[str, Item | None]) -> None:
        """Record that `items` were read. This never replaces an earlier read or write of a key."""
        self._items.update({key: item for key, item in items.items() if key not in self._items})
        new = {key: MISSING if item is None else item.value for key, item in items.items() if key not in self._values}
        self._values.update(new)
        self._originals.note_reads(new)

    @contextlib.contextmanager
    def _explaining(self) -> Iterator[None]:
        """If a request fails at a limit of size or time, let the error say how large the transaction has become."""
        # If more than half of the time is left, earlier reads are not to blame for a timeout of this request.
        is_late = self._left_s() < self._allowed_s / 2
        try:
            yield
        except DdbError as error:
            singles = len(self._reads) - 2 * len(self._ranges)
            if isinstance(error, TooLarge):
                in_ranges = sum(read.get("count", 0) for read in self._reads)
                error.message += (
                    f" This transaction has {plural(len(self._writes), 'write')}. It read {plural(singles, 'key')} "
                    f"with `get` (one condition each), and {plural(in_ranges, 'key')} in "
                    f"{plural(len(self._ranges), 'range')} with `items` (two conditions for each range)."
                )
            elif singles and is_late and is_transient(error):
                error.message += (
                    f" This transaction read {plural(singles, 'key')} with `get`, and used most of its `timeout_s`. "
                    "Increase the timeout or read keys in bulk with `items`."
                )
            error.args = (error.message,)
            raise

    def _check_open(self) -> None:
        if self._has_ended:
            raise BadRequest("This transaction has ended. Read and write before its function returns.")

    def _write(self, request: dict[str, Any], anew: bool = False) -> None:
        self._check_open()
        write = deferred.checked_write(request)
        self._originals.note_write(write, request.get("value"))
        earlier = self._writes.get(write["key"])
        if earlier is not None and "keep_ttl" in write and not anew:
            # The earlier write is never sent, so the cluster would keep the end that the key had before that write.
            if earlier["op"] == "put":
                write = {**earlier, "value": write["value"]}
            else:
                del write["keep_ttl"]
        self._writes[write["key"]] = write
        self._values[write["key"]] = write.get("value", MISSING)

    def _knows(self, key: str) -> bool:
        return any(key.startswith(prefix) for prefix in self._ranges)

    def _left_s(self) -> float:
        return max(self._deadline_at - time.monotonic(), 0.0)

    async def _run[T](self, function: Callable[[Attempt], Awaitable[T]]) -> T | _Stale:
        """Call `function`, and commit. Returns its result, unless its reads were stale."""
        try:
            try:
                result = await function(self)
            finally:
                self._has_ended = True
            self._refuse_lazy(result)
            self._originals.check()
        except Exception as error:
            if isinstance(error, LockLost) or is_transient(error) or await self._are_reads_valid(error):
                raise
            return _Stale(error)
        writes = [*self._anew.values(), *self._writes.values(), *self._enqueued.operations]
        if self._reads or writes:
            with self._explaining():
                self.committed = await self._db.txn(self._reads, writes, timeout_s=self._left_s())
        else:
            self.committed = TxnResult(True, (), 0)
        return result if self.committed.succeeded else _Stale(None)

    def _refuse_lazy(self, result: object) -> None:
        """Raise BadRequest if the function's `result` is code that would only run after the commit."""
        if inspect.iscoroutine(result):
            result.close()
            raise BadRequest(
                "The function returned a coroutine, so nothing was written. The blocking client needs a plain `def`. "
                "With ddb.aio, an `await` is missing."
            )
        result = result.generator if isinstance(result, RangeIterator) else result
        frame = result.gi_frame if inspect.isgenerator(result) else None
        frame = result.ag_frame if inspect.isasyncgen(result) else frame
        if frame is not None and any(variable is self for variable in frame.f_locals.values()):
            raise BadRequest(
                "The function returned a generator that uses the transaction, so nothing was written. Return a list."
            )

    async def _are_reads_valid(self, error: Exception) -> bool:
        """Whether the function has raised `error` on data that the cluster really had."""
        try:
            with self._explaining():
                return not self._reads or (await self._db.txn(self._reads, timeout_s=self._left_s())).succeeded
        except DdbError as failure:
            if len(self._reads) == 1:  # a single read can't contradict itself
                return True
            kind = type(failure) if failure.definite else Unreachable  # the check has no outcome that could be unknown
            reason = failure.message if failure.definite else "The cluster did not answer."
            raise kind(
                f"The function raised {type(error).__name__}, perhaps because its reads were stale, and checking them "
                f"failed. Nothing was written. {reason}"
            ) from error


class _Stale(NamedTuple):
    """The outcome of an attempt that met a conflict, with the `error` that its function has raised, if any."""

    error: Exception | None


async def transact[T](db: Core, function: Callable[[Attempt], Awaitable[T]], timeout_s: float) -> T:
    """Run attempts until one commits, and return its result. Raises Conflict after `timeout_s`."""
    timeout_s = seconds(timeout_s, "timeout_s")
    deadline_at = time.monotonic() + timeout_s
    # Don't begin an attempt in the last tenth of the time. Its commit could time out with an unknown outcome, whereas
    # Conflict tells the program that nothing was written.
    last_at = deadline_at - timeout_s / 10
    pause_s = 0.0
    while True:
        try:
            outcome = await Attempt(db, deadline_at)._run(function)
        except DdbError as error:
            # A request gives up early if its next pause would last beyond the deadline.
            is_out_of_time = error.retry and error.definite and time.monotonic() >= last_at - BACKOFF_MAX_S
            if pause_s and is_out_of_time:  # earlier attempts have used up time, so the network may not be to blame
                raise Conflict(CONFLICTED) from error
            raise
        if not isinstance(outcome, _Stale):
            return outcome
        wait_s = random.uniform(0, pause_s)
        if time.monotonic() + wait_s >= last_at:
            raise Conflict(CONFLICTED) from outcome.error
        await sleep(wait_s)
        pause_s = min(max(2 * pause_s, PAUSE_FIRST_S), PAUSE_MAX_S)
