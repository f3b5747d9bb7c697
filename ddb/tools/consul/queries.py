"""Reads, and blocking queries: reads that wait until their result has changed.

Each response has an *index*. A caller that sends it back gets its answer after the next change, or when its `wait` is
over. The index of an existing key is its revision. A prefix or a missing key gets the revision of the read instead,
because the revisions of the remaining keys would not show a deletion. If the history shows no change since the caller's
index, the caller gets the same index back. Only the index 1 always counts as out of date.

A waiting query costs the cluster nothing. The gateway has one watch, and each change wakes the queries that it affects.

Invariants:
- Every read is linearizable, and shows the keys as of one revision.
- A query registers for changes before it reads, so it misses none. It keeps no data in memory while it waits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Hashable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from ddb.aio import Client, Compacted, DdbError, Item, ScanResult
from ddb.client.results import scan_result
from ddb.net.http import HttpError

# The most blocking queries that may wait at once. A further one gets status 429.
WAITING_MAX: Final = 2048
# A prefix with more keys than this counts as a large read.
SMALL_KEYS_MAX: Final = 200
PAGE_KEYS: Final = 10_000
# A read that needs more pages than this fails with status 500. A page ends after PAGE_KEYS keys or 4 MiB.
PAGES_MAX: Final = 64
LARGE_READS_MAX: Final = 2  # how many large reads may run at once, since each takes much memory and processor time


class Scope(NamedTuple):
    """One ddb key, or all keys that begin with it."""

    key: str
    is_prefix: bool = False
    keys_only: bool = False


class Snapshot:
    """The result of a read: the `items` of a scope at the revision `rev`. Several queries may share it, so `bodies`
    caches the encoded response for each output format."""

    def __init__(self, items: tuple[Item, ...], rev: int) -> None:
        self.items = items
        self.rev = rev
        self.newest_rev = max((item.rev for item in items), default=0)
        self.bodies: dict[Hashable, bytes] = {}


class Queries:
    """Reads keys for Consul's clients, and holds each blocking query until its keys change."""

    def __init__(self, db: Client) -> None:
        self._db = db
        self._listeners: dict[tuple[str, bool], set[asyncio.Event]] = {}  # by (key, is_prefix)
        self._waiting = 0
        self._failure: DdbError | None = None
        self._unsent: dict[Hashable, asyncio.Task[Any]] = {}
        self._large_reads = asyncio.Semaphore(LARGE_READS_MAX)

    # --- changes ----------------------------------------------------------------------------------------------------

    def wake(self, key: str) -> None:
        """Wake the queries that concern `key`, which has changed."""
        for keys in [(key, False), *((key[:end], True) for end in range(len(key) + 1))]:
            for changed in self._listeners.get(keys, ()):
                changed.set()

    def wake_all(self, failure: DdbError | None = None) -> None:
        """Wake all queries, because the watch may have missed changes. With a `failure`, they end with that error, so
        that a lock's holder learns that it can no longer observe its lock."""
        self._failure = failure
        for listeners in self._listeners.values():
            for changed in listeners:
                changed.set()

    @contextlib.contextmanager
    def _listening(self, scope: Scope) -> Iterator[asyncio.Event]:
        if self._waiting >= WAITING_MAX:
            raise HttpError(429, f"{WAITING_MAX} blocking queries are waiting already. Start another gateway for more.")
        changed = asyncio.Event()
        keys = scope.key, scope.is_prefix
        self._listeners.setdefault(keys, set()).add(changed)
        self._waiting += 1
        try:
            yield changed
        finally:
            self._waiting -= 1
            self._listeners[keys].remove(changed)
            if not self._listeners[keys]:
                del self._listeners[keys]

    # --- queries ----------------------------------------------------------------------------------------------------

    async def ask(self, scope: Scope, after: int, wait_s: float) -> tuple[Snapshot, int]:
        """Read `scope`, and return the result with its index. If `after` is not 0, first wait until the scope has
        changed since that index, for at most `wait_s`. Raises a DdbError."""
        if not after:
            read = await self._read(scope)
            return read, read.newest_rev if read.items and not scope.is_prefix else read.rev
        clock = asyncio.get_running_loop().time
        deadline = clock() + wait_s
        with self._listening(scope) as changed:
            read = await self._read(scope)
            # An index beyond the cluster's revision is treated as the current one, so the query waits for the next
            # change.
            index = seen_rev = min(after, read.rev)
            while True:
                exists = bool(read.items) and not scope.is_prefix
                is_same = exists and read.newest_rev == after
                has_changed = not is_same and await self._has_changed(scope, seen_rev, read)
                if has_changed or clock() >= deadline:
                    index = read.rev if has_changed else index
                    return read, read.newest_rev if exists else index
                seen_rev = read.rev
                del read
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await changed.wait()
                if self._failure is not None and changed.is_set():
                    raise type(self._failure)(self._failure.message)
                changed.clear()
                read = await self._read(scope)

    async def _has_changed(self, scope: Scope, seen_rev: int, read: Snapshot) -> bool:
        """Whether a key in `scope` may have changed after `seen_rev`."""
        if seen_rev == read.rev:
            return False
        if seen_rev == 1:  # a client that has read nothing yet may send the lowest index, and Consul answers it at once
            return True
        if read.newest_rev > seen_rev or read.rev < seen_rev:  # the revision goes back if a new cluster has taken over
            return True
        key, prefix = (None, scope.key) if scope.is_prefix else (scope.key, None)
        try:
            page = await self._db.history(key=key, prefix=prefix, from_rev=seen_rev + 1, to_rev=read.rev, limit=1)
        except Compacted:
            # The history can't tell, so assume a change. This also happens after a restore, which brings back old keys
            # with their old revisions.
            return True
        return bool(page.changes)

    # --- reads ------------------------------------------------------------------------------------------------------

    async def _read(self, scope: Scope) -> Snapshot:
        """Read `scope`. Try one small page first. Only a larger result has to queue for one of the LARGE_READS_MAX
        slots, so that small reads and session renewals don't wait behind large reads."""
        return await self._share(self._read_small, scope) or await self._share(self._read_large, scope)

    async def _share[T](self, read: Callable[[Scope], Coroutine[None, None, T]], scope: Scope) -> T:
        """Run `read(scope)`, or join an equal read whose request has not been sent yet. Joining one that was already
        sent would be wrong: its result might lack a write that finished before this query arrived."""
        if (read, scope) not in self._unsent:
            task = self._unsent[read, scope] = asyncio.create_task(read(scope))
            # Retrieve the task's exception, so that asyncio logs no warning if all callers have hung up.
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
        result: T = await asyncio.shield(self._unsent[read, scope])
        return result

    async def _page(self, **fields: Any) -> ScanResult:
        """Read one page, which has about 4 MiB at most. `Client.scan` would read up to its `limit` at any size."""
        return scan_result(await self._db.call({"op": "scan", **fields}))

    async def _read_small(self, scope: Scope) -> Snapshot | None:
        del self._unsent[self._read_small, scope]
        if scope.is_prefix:
            page = await self._page(prefix=scope.key, limit=SMALL_KEYS_MAX, keys_only=scope.keys_only)
        else:  # unlike `get`, a scan returns the current revision even if the key is missing
            page = await self._db.scan(start=scope.key, end=scope.key + "\0")
        return None if page.more else Snapshot(page.items, page.rev)

    async def _read_large(self, scope: Scope) -> Snapshot:
        """Read a large prefix page by page. Keys may change meanwhile, so the changes from the history are then applied
        to the earlier pages. The result is a consistent snapshot at the last page's revision."""
        scan = partial(self._page, prefix=scope.key, limit=PAGE_KEYS, keys_only=scope.keys_only)
        async with self._large_reads:
            del self._unsent[self._read_large, scope]
            pages = [await scan()]
            while pages[-1].more:
                if len(pages) == PAGES_MAX:
                    raise HttpError(500, "This prefix has too much data for one response. Read it in parts.")
                pages.append(await scan(start=pages[-1].items[-1].key + "\0"))
            items = {item.key: item for page in pages for item in page}
            await self._catch_up(items, scope.key, pages[0].rev, pages[-1].rev)
            return Snapshot(tuple(items[key] for key in sorted(items)), pages[-1].rev)

    async def _catch_up(self, items: dict[str, Item], prefix: str, rev: int, last_rev: int) -> None:
        while rev < last_rev:
            history = await self._db.history(prefix=prefix, from_rev=rev + 1, to_rev=last_rev, limit=1000)
            for change in history:
                if change.created is None:
                    items.pop(change.key, None)
                else:
                    items[change.key] = Item(change.key, change.value, change.rev, change.created, change.version)
            rev = history.changes[-1].rev if history.more else last_rev
