"""Reads, and blocking queries: reads that wait until their result has changed.

Each response has an *index*. A caller that sends it back gets an answer once the index has grown, or when its `wait` is
over. The index of an existing key is its revision. The revisions of a prefix's keys would not show a deletion, so a
prefix or a missing key gets the revision of the read. A caller keeps its index while the history shows no change.

A waiting query costs the cluster nothing. The front has one watch, which wakes the queries that a change concerns.

Invariants:
- Every read is linearizable, and shows the keys as of one revision.
- A query listens before it reads, so it misses no change. It holds no data while it waits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from ddb.aio import Client, Compacted, DdbError, Item, ScanResult
from ddb.net.http import HttpError

WAITING_MAX: Final = 2048
PAGE_KEYS: Final = 10_000
PAGES_MAX: Final = 64  # of one read. A page also ends after 4 MiB
PREFIX_READS_MAX: Final = 16  # at a time, because each may take much memory


class Scope(NamedTuple):
    """One ddb key, or all keys that begin with it."""

    key: str
    is_prefix: bool = False


class Queries:
    """Answers the reads of one front."""

    def __init__(self, db: Client) -> None:
        self._db = db
        self._listeners: dict[Scope, set[asyncio.Event]] = {}
        self._waiting = 0
        self._failure: DdbError | None = None
        self._unsent: dict[tuple[Scope, bool], asyncio.Task[ScanResult]] = {}
        self._prefix_reads = asyncio.Semaphore(PREFIX_READS_MAX)

    # --- changes ----------------------------------------------------------------------------------------------------

    def wake(self, key: str) -> None:
        """Wake the queries that concern `key`, which has changed."""
        for scope in [Scope(key), *(Scope(key[:end], True) for end in range(len(key) + 1))]:
            for changed in self._listeners.get(scope, ()):
                changed.set()

    def wake_all(self, failure: DdbError | None = None) -> None:
        """Wake all queries, because changes may have been missed. With a `failure`, they end with that: the holder of a
        lock must learn that it can no longer see it."""
        self._failure = failure
        for listeners in self._listeners.values():
            for changed in listeners:
                changed.set()

    @contextlib.contextmanager
    def _listening(self, scope: Scope) -> Iterator[asyncio.Event]:
        if self._waiting >= WAITING_MAX:
            raise HttpError(429, f"{WAITING_MAX} blocking queries are waiting already. Start another front for more.")
        changed = asyncio.Event()
        self._listeners.setdefault(scope, set()).add(changed)
        self._waiting += 1
        try:
            yield changed
        finally:
            self._waiting -= 1
            self._listeners[scope].remove(changed)
            if not self._listeners[scope]:
                del self._listeners[scope]

    # --- queries ----------------------------------------------------------------------------------------------------

    async def ask(self, scope: Scope, after: int, wait_s: float, keys_only: bool) -> tuple[tuple[Item, ...], int]:
        """The items in `scope` and their index, once that is above `after` or `wait_s` is over. Raises a DdbError."""
        if not after:
            read = await self._read(scope, keys_only)
            return read.items, read.items[0].rev if read.items and not scope.is_prefix else read.rev
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + wait_s
        index = seen_rev = after
        with self._listening(scope) as changed:
            while True:
                changed.clear()
                read = await self._read(scope, keys_only)
                if read.items and not scope.is_prefix:
                    index = read.items[0].rev
                elif await self._has_changed(scope, seen_rev, read):
                    index = read.rev
                if index > after or clock() >= deadline_s:
                    return read.items, index
                seen_rev = read.rev
                del read
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline_s):
                        await changed.wait()
                if self._failure is not None and changed.is_set():
                    raise DdbError(self._failure.message)

    async def _has_changed(self, scope: Scope, seen_rev: int, read: ScanResult) -> bool:
        """Whether a key in `scope` may have changed after `seen_rev`."""
        if seen_rev == read.rev:
            return False
        if seen_rev > read.rev or any(item.rev > seen_rev for item in read):  # the first comes from another cluster
            return True
        key, prefix = (None, scope.key) if scope.is_prefix else (scope.key, None)
        try:
            page = await self._db.history(key=key, prefix=prefix, from_rev=seen_rev + 1, to_rev=read.rev, limit=1)
        except Compacted:
            return True
        return bool(page.changes)

    # --- reads ------------------------------------------------------------------------------------------------------

    async def _read(self, scope: Scope, keys_only: bool) -> ScanResult:
        """Read `scope`. Queries that wake together share one read. None joins a read that was already sent, because
        that might miss a change."""
        if (scope, keys_only) not in self._unsent:
            task = self._unsent[scope, keys_only] = asyncio.create_task(self._send(scope, keys_only))
            task.add_done_callback(lambda done: done.cancelled() or done.exception())  # its callers may have hung up
        return await asyncio.shield(self._unsent[scope, keys_only])

    async def _send(self, scope: Scope, keys_only: bool) -> ScanResult:
        del self._unsent[scope, keys_only]
        if not scope.is_prefix:  # unlike `get`, a scan tells its revision even if the key is missing
            return await self._db.scan(start=scope.key, end=scope.key + "\0")
        try:
            await asyncio.wait_for(self._prefix_reads.acquire(), self._db.timeout_s)
        except TimeoutError:
            raise DdbError("Earlier reads are still waiting for the cluster, so this one was not sent.") from None
        try:
            first = await self._db.scan(scope.key, limit=PAGE_KEYS, keys_only=keys_only)
            return await self._read_rest(scope.key, first, keys_only) if first.more else first
        finally:
            self._prefix_reads.release()

    async def _read_rest(self, prefix: str, first: ScanResult, keys_only: bool) -> ScanResult:
        """All items with `prefix` as of the last page. The history supplies the changes to the earlier pages."""
        pages = [first]
        while pages[-1].more:
            if len(pages) == PAGES_MAX:
                raise HttpError(500, "This prefix has too much data for one response. Read it in parts.")
            start = pages[-1].items[-1].key + "\0"
            pages.append(await self._db.scan(prefix, start=start, limit=PAGE_KEYS, keys_only=keys_only))
        items = {item.key: item for page in pages for item in page}
        rev = first.rev
        last_rev = pages[-1].rev
        while rev < last_rev:
            history = await self._db.history(prefix=prefix, from_rev=rev + 1, to_rev=last_rev, limit=1000)
            for change in history:
                if change.created is None:
                    items.pop(change.key, None)
                else:
                    items[change.key] = Item(change.key, change.value, change.rev, change.created, change.version)
            rev = history.changes[-1].rev if history.more else last_rev
        return ScanResult(tuple(items[key] for key in sorted(items)), False, last_rev)
