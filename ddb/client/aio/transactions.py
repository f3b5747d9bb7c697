"""Pipelines, and transactions that read, compute and write.

A pipeline collects calls and sends them together. Each succeeds or fails on its own.

A transaction is repeated on a conflict (optimistic concurrency control). An attempt remembers the revisions of the keys
and ranges that it read, and buffers its writes. The commit is one `txn`, on the condition that these are unchanged. If
they are not, the attempt is repeated after a random pause that grows.

Invariants:
- A committed transaction appears to happen at a single instant.
- It sees its own writes. Nobody else sees them before the commit.
"""

from __future__ import annotations

import contextlib
import logging
import marshal
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

from ddb.client import deferred, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.queues.queues import Queue, enqueuing
from ddb.client.aio.sessions.numbering import is_write
from ddb.client.keywords import explains_attributes, explains_keywords
from ddb.client.requests import Condition, Conditions, HasId
from ddb.client.results import DeleteResult, IncrResult, Item, PutResult, ScanResult, TxnResult
from ddb.client.retrying import is_transient
from ddb.client.runtime.aio import Subscripts, sleep
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import seconds
from ddb.errors import BadRequest, Conflict, DdbError, OutcomeUnknown, TooLarge
from ddb.protocol.phrases import TRY_AGAIN
from ddb.protocol.queue_keys import PRIORITY
from ddb.util import real_time as time
from ddb.util.clock import now
from ddb.util.plural import plural

_log = logging.getLogger("ddb.client")
_ADVISED_CALLS: Final = 1000  # the length of a pipeline that the manual recommends

# After its first conflict, a transaction is retried at once. Later retries wait a random time, whose upper bound starts
# at PAUSE_FIRST_S and doubles up to PAUSE_MAX_S.
PAUSE_FIRST_S: Final = 0.002
PAUSE_MAX_S: Final = 0.25
MISSING: Final = object()
"""Stands for the value of a key that is not there."""


class Later[T]:
    """A placeholder for the result of a pipelined call, filled in when the pipeline is sent."""

    def __init__(self, request: dict[str, Any], read: Callable[[dict[str, Any]], T]) -> None:
        self.request = request
        self._read = read
        self._outcome: Outcome | None = None

    @property
    def result(self) -> T:
        """The call's result. Raises the call's error, or `BadRequest` if the pipeline has not been sent yet."""
        if self._outcome is None:
            raise BadRequest("This pipeline has not been sent yet. Read its results after the block exits.")
        if isinstance(self._outcome, DdbError):
            raise self._outcome
        return results.read(self.request, self._read, self._outcome)

    @property
    def error(self) -> DdbError | None:
        """The call's error, or None if it succeeded or has not been sent yet."""
        return self._outcome if isinstance(self._outcome, DdbError) else None


@explains_keywords
@explains_attributes
class Pipeline:
    """Buffers calls and sends them when its `async with` block exits. Returned by `Client.pipeline`.

    Nothing is sent if the block raises. Each call validates its arguments immediately and returns a `Later`.
    """

    def __init__(self, db: Core, timeout_s: float | None) -> None:
        self._db = db
        self._timeout_s = timeout_s
        self.calls: list[Later[Any]] = []  #: The buffered calls that have not been sent yet.

    def put(
        self,
        key: str,
        value: Any,
        *,
        if_: Conditions | None = None,
        lease: int | HasId | None = None,
        ttl_s: float | None = None,
        keep_ttl: bool = False,
    ) -> Later[PutResult]:
        """Buffer a `Client.put` call."""
        return self._add(requests.put(key, value, if_, lease, ttl_s, keep_ttl), results.put_result)

    def get(self, key: str) -> Later[Item | None]:
        """Buffer a `Client.get` call."""
        return self._add(requests.get(key), results.found_item)

    def delete(self, key: str, *, if_: Conditions | None = None) -> Later[DeleteResult]:
        """Buffer a `Client.delete` call."""
        return self._add(requests.delete(key, if_), results.delete_result)

    def incr(self, key: str, by: int = 1, *, ttl_s: float | None = None) -> Later[IncrResult]:
        """Buffer a `Client.incr` call."""
        return self._add(requests.incr(key, by, ttl_s), results.incr_result)

    def scan(self, prefix: str | None = None, *, limit: int | None = None) -> Later[ScanResult]:
        """Buffer a `Client.scan` call."""
        # `Later.result` reads the reply each time, and its results must not share their values.
        request = requests.ranged("scan", prefix, limit=limit)
        return self._add(request, lambda reply: results.scan_result(marshal.loads(marshal.dumps(reply))))

    def count(self, prefix: str | None = None) -> Later[int]:
        """Buffer a `Client.count` call."""
        return self._add(requests.ranged("count", prefix), lambda reply: int(reply["count"]))

    def txn(
        self,
        if_: Conditions = (),
        then: requests.Operations = (),
        else_: requests.Operations = (),
    ) -> Later[TxnResult]:
        """Buffer a `Client.txn` call."""
        return self._add(requests.txn(if_, then, else_), results.txn_result)

    def _add[T](self, request: dict[str, Any], read: Callable[[dict[str, Any]], T]) -> Later[T]:
        deferred.check(request)
        call = Later(request, read)
        self.calls.append(call)
        return call

    async def send(self) -> None:
        """Send the buffered calls now. Raises the first error, if any; each call still has its own result or error.

        >>> pipe = db.pipeline()
        >>> visits = pipe.incr("visits")
        >>> await pipe.send()
        >>> visits.result.value
        1
        """
        calls = self.calls
        self.calls = []
        if not calls:
            return
        # An interrupt may come at any moment from here on. No call may then claim that it was not sent.
        unknown = OutcomeUnknown(
            "The pipeline was sent, but this call received no reply. It may or may not have been applied."
        )
        for call in calls:
            call._outcome = unknown
        began_at = now()
        try:
            outcomes = await self._db._call_many([call.request for call in calls], self._timeout_s)
        except DdbError as error:  # nothing was sent
            outcomes = [error] * len(calls)
        for call, outcome in zip(calls, outcomes, strict=True):
            call._outcome = outcome
        for call in calls:
            if (failure := call.error) is not None:
                if len(calls) > 1 and is_transient(failure):
                    raise self._explained(failure, calls, now() - began_at)
                raise failure

    def _explained(self, error: DdbError, calls: list[Later[Any]], took_s: float) -> DdbError:
        """Return `error` with a message that says how far the pipeline got, and what to do if it ran out of time."""
        maybe_applied = (call for call in calls if call.error is None or not call.error.definite)
        if error.definite and any(is_write(call.request) for call in maybe_applied):
            # The failed call is safe to retry, but the whole pipeline is not.
            error = type(error)(error.message, **error.fields)
            error.definite = False
        timeout_s = self._db.timeout_s if self._timeout_s is None else self._timeout_s
        succeeded = sum(call.error is None for call in calls)
        progress = f"Calls known to have succeeded: {succeeded:,} of {len(calls):,}."
        # Retries stop well before the deadline. A short pipeline that got nowhere has met an outage instead.
        if took_s > timeout_s / 2 and (succeeded or len(calls) > _ADVISED_CALLS):
            cause = error.message.partition(TRY_AGAIN)[0].rstrip(".")  # the same pipeline would fail again
            error.message = (
                f"The pipeline timed out. {progress} `timeout_s` ({timeout_s:g} s) covers the whole pipeline; "
                f"increase it or send at most {_ADVISED_CALLS:,} calls at a time. First error: {cause}."
            )
        else:
            error.message += f" The pipeline is incomplete. {progress}"
        error.args = (error.message,)
        return error

    async def __aenter__(self) -> Pipeline:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            await self.send()


@explains_keywords
class Attempt(Subscripts):
    """One attempt at a transaction, used in an `async with` block. It tracks reads and buffers writes. On exit, it
    commits unless another client has changed the data it read."""

    def __init__(self, db: Core, deadline_at: float) -> None:
        self.committed: TxnResult | None = None  #: The result of the commit, or None until the block exits.
        self._db = db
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
        return default if value is MISSING else value

    async def item(self, key: str) -> Item | None:
        """Return the `Item` for `key` as first read by this attempt, or None if there is no such key. The attempt's own
        writes are not visible, since they have no revision yet.

        >>> rev = (await db.put("city", "Oslo")).rev
        >>> async for attempt in db.transaction():
        ...     async with attempt as tx:
        ...         tx.put("city", "Rome")
        ...         before = await tx.item("city")
        >>> before.value, before.rev == rev
        ('Oslo', True)
        """
        if key not in self._items and not self._knows(key):
            with self._explaining():
                item = await self._db.get(key, timeout_s=self._left_s())
            self._reads.append({"key": key, "rev": item.rev if item is not None else 0})
            self._remember(key, item)
        return self._items.get(key)

    async def items(self, prefix: str) -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the (key, value) pairs under `prefix`. The transaction is retried if another client adds,
        changes or deletes any of them. A transaction can read up to 20 prefixes.

        >>> await db.update({"seat/1": "Ada", "seat/2": "Bob"})
        >>> async for attempt in db.transaction():
        ...     async with attempt as tx:
        ...         tx.put("here", [name async for _, name in tx.items("seat/")])
        >>> (await db.get("here")).value
        ['Ada', 'Bob']
        """
        if not self._knows(prefix):
            with self._explaining():
                items, rev = await self._db._read(prefix, self._left_s())
            self._reads += [{"prefix": prefix, "op": "<", "rev": rev + 1}, {"prefix": prefix, "count": len(items)}]
            self._ranges.append(prefix)
            for item in items:
                self._remember(item.key, item)
        for key in sorted(key for key in self._values if key.startswith(prefix)):
            if self._values[key] is not MISSING:
                yield key, self._value(key)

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
        """Set `key` on commit. See `Client.put` for `lease`, `ttl_s` and `keep_ttl`. The value is validated and copied
        immediately; modifying the original afterwards logs a warning on commit.

        Only the last write to each key is sent, so `delete` followed by `put` is just a `put`. Pass `anew` to delete
        and recreate the key: `created` and `version` are reset, and watchers see both changes. `keep_ttl` preserves the
        expiry set by an earlier `put` in this block; `delete` clears it.

        >>> async for attempt in db.transaction():
        ...     async with attempt as tx:
        ...         tx.put("city", "Oslo")
        ...         await tx.get("city"), await db.get("city")
        ('Oslo', None)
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

        >>> async for attempt in db.transaction():
        ...     async with attempt as tx:
        ...         tx.put("order/1", "paid")
        ...         tx.enqueue(db.queue("parcels"), "order/1")
        >>> await db.queue("parcels").get()
        'order/1'
        """
        self._check_open()
        self._enqueued.add(enqueuing(self._db, queue, value, priority, delay_s))

    async def pop(self, key: str, default: Any = None) -> Any:
        """Delete `key` on commit. Returns its value, or `default` if there is no such key.

        >>> async for attempt in db.transaction():
        ...     async with attempt as tx:
        ...         print(await tx.pop("city", "none"))
        none
        """
        value = await self.get(key, MISSING)
        if value is MISSING:
            return default
        self.delete(key)
        return value

    def succeeded(self) -> bool:
        """Return True if this attempt committed. Raises `BadRequest` if its block has not completed."""
        if self.committed is None:
            raise BadRequest(
                "Each attempt needs an `async with` block that runs to its end. Catch exceptions outside the loop."
            )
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

    def _remember(self, key: str, item: Item | None) -> None:
        """Record that `item` was read. This never replaces an earlier read or write of `key`."""
        self._items.setdefault(key, item)
        self._values.setdefault(key, item.value if item is not None else MISSING)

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
        if self.committed is not None:
            raise BadRequest("This transaction has ended. Writes must be made inside its block.")

    def _write(self, request: dict[str, Any], anew: bool = False) -> None:
        self._check_open()
        write = deferred.checked_write(request)
        self._originals.note(write["key"], request.get("value"), write.get("value"))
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

    async def __aenter__(self) -> Attempt:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            return
        self._originals.warn_of_changes()
        committed = TxnResult(True, (), 0)
        writes = [*self._anew.values(), *self._writes.values(), *self._enqueued.operations]
        if self._reads or writes:
            with self._explaining():
                committed = await self._db.txn(self._reads, writes, timeout_s=self._left_s())
        self.committed = committed


class Attempts:
    """An iterator of `Attempt` objects, returned by `Client.transaction`. Each loop over it is a separate
    transaction."""

    def __init__(self, db: Core, timeout_s: float) -> None:
        self._db = db
        self._timeout_s = timeout_s
        self._latest = _attempts(db, timeout_s)

    def __aiter__(self) -> AsyncIterator[Attempt]:
        """Start a new transaction and iterate over its attempts."""
        self._latest = _attempts(self._db, self._timeout_s)
        return self._latest

    async def __anext__(self) -> Attempt:
        return await anext(self._latest)

    async def aclose(self) -> None:
        """Stop retrying the current transaction."""
        await self._latest.aclose()

    if not TYPE_CHECKING:  # so that type checkers still report this mistake

        def __aenter__(self, *_: object) -> None:
            raise TypeError(
                "A transaction may have to run again after a conflict, so it needs a loop:\n"
                "    async for attempt in db.transaction():\n"
                "        async with attempt as tx:\n"
                "            tx.put(KEY, VALUE)"
            )

        __aexit__ = __aenter__


async def _attempts(db: Core, timeout_s: float) -> AsyncGenerator[Attempt]:
    """Attempts at a transaction, until one is committed. Raises Conflict after `timeout_s`."""
    timeout_s = seconds(timeout_s, "timeout_s")
    deadline_at = time.monotonic() + timeout_s
    pause_s = 0.0
    while True:
        attempt = Attempt(db, deadline_at)
        try:
            yield attempt
        except GeneratorExit:
            if attempt.committed is not None and not attempt.committed:
                _log.warning("a transaction conflicted and its loop exited before retrying, so it did nothing")
            raise
        if attempt.succeeded():
            return
        wait_s = random.uniform(0, pause_s)
        # Don't begin an attempt in the last tenth of the time. Its commit could time out with an unknown outcome,
        # whereas Conflict tells the program that nothing was written.
        if time.monotonic() + wait_s >= deadline_at - timeout_s / 10:
            raise Conflict("The transaction conflicted on every attempt. Nothing was written.")
        await sleep(wait_s)
        pause_s = min(max(2 * pause_s, PAUSE_FIRST_S), PAUSE_MAX_S)
