"""The store holds a node's rows: the latest changes in memory, and all older data in an SQLite file.

The store implements the `Table` (state/table.py) that the state machine reads and writes. Without a snapshot, the log
would grow forever, and each start would replay all of it (Raft §7). The file is that snapshot. A *checkpoint* brings
it up to date by writing only the rows that have changed (Raft dissertation §5.2).

A read looks in four places, the newest first:

    changed     rows that changed since the last checkpoint began
    flushing    rows that the running checkpoint writes
    cache       copies of rows in the file that were written or read recently
    file        all rows as of the last checkpoint (storage/snapshot_file.py)

`Store.row` does this for one key, and storage/range_scan.py for a range. The rows in memory share one budget, so the
cache shrinks as the changes grow.

The file always holds the whole state at one index of the log, and the log holds what came later. A checkpoint commits
the rows and that index in one transaction. Suppose that the file had the rows of entry 100, but still named index 90.
After a crash, the node would replay entries 91 to 100, and apply each `incr` among them a second time.

Only the event loop's thread uses the store, so it needs no locks. The few methods for worker threads say so, and open
their own SQLite connections.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from ddb.errors import CorruptStore, ReadOnly, invariant
from ddb.protocol.messages import Configuration
from ddb.state.expiry import has_ended, was_ttl_used
from ddb.state.history import Extract, Record
from ddb.state.listing_cache import ListingCache
from ddb.state.system_records import SystemRecords
from ddb.state.table import PROGRESS_ROWS, VALUE, Row
from ddb.storage import checkpoint_writer, range_scan, snapshot_file, sqlite_snapshot
from ddb.storage.checkpoint_writer import Checkpoint
from ddb.storage.disk import Disk, pause, remove_database
from ddb.storage.expiry_index import KEYS_MAX, ExpiryIndex
from ddb.storage.gaps import Gaps
from ddb.storage.header_cache import HeaderCache
from ddb.storage.memtable import UNKNOWN, Memtable, RowCache
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_rows import ENDS_FORMAT
from ddb.storage.sqlite_snapshot import Meta
from ddb.storage.versions import Versions

PREFETCHED_AT_ONCE: Final = 512
HEADERS_PART: Final = 4  # the header cache may take 1/4 of the store's memory budget
LISTINGS_PART: Final = 8  # the listing cache may take 1/8 of it
PREFETCHED_PART: Final = 4  # `prefetch` stops once the values that it read exceed 1/4 of the memory budget
SHORT_RANGE_KEYS: Final = 20_000  # in a longer range, the expiry index finds an expired key sooner
REPLAY_PAUSE_FACTOR: Final = 200  # a worker pauses this many times as long while the node replays its log


class Store:
    """A `Table` that is kept in the file `path` on `disk`. Create one with `Store.open`.

    `changed` holds the rows that no checkpoint has taken yet, and `flushing` those that the running one writes.
    """

    def __init__(self, path: Path, disk: Disk, cache_bytes_max: int) -> None:
        self.path = path
        self.disk = disk
        self.memory_bytes = cache_bytes_max  # the budget that changed rows and all caches share
        self.digest = 0  # a checksum of all rows, which members compare
        self.key_count = 0  # the number of keys that exist, whether in the file or only in memory
        self.cold = False  # whether recent reads needed the file, so that `prefetch` would help
        self.on_progress: Callable[[], None] = lambda: None  # lets the node send heartbeats during long work
        self.changed = Memtable()
        self.flushing: Memtable | None = None
        self.verified = False  # whether all checksums in the file have been compared since it was opened
        self.ending = False  # set at shutdown, so that worker threads stop their work on the file
        # A checkpoint that finds the disk full calls this function to free reserved space (storage/ballast.py).
        self.lend_space: Callable[[bool], bool] = lambda keeps_half: False
        # Whether the event loop is busy with the log that it found at the start. Worker threads call this function.
        self.is_replaying: Callable[[], bool] = lambda: False
        # Each checkpoint saves what this function returns, for `saved_times` (activity/activity.py).
        self.times_to_save: Callable[[], dict[str, Any]] = dict
        self._file = SnapshotFile(path, disk)
        self.versions = Versions(self._file)
        self.listings = ListingCache(cache_bytes_max // LISTINGS_PART)
        self._file_has_rows = False
        self._rows_read = 0  # from the file, one by one
        self._gaps: Gaps = Gaps()  # ranges of deleted keys, which scans skip
        self._checkpoint: Checkpoint | None = None

    # --- reading and writing one key ----------------------------------------------------------------------------

    def row(self, key: str) -> Row | None:
        """The row of `key`, or None if the key does not exist. Raises CorruptStore if the row in the file is
        damaged."""
        # UNKNOWN means "look in the next place", and None means "this key does not exist". If both were None, a key
        # that was just deleted would be looked up in the file, which still has its old row.
        row = self.changed.rows.get(key, UNKNOWN)
        # The rows of a running checkpoint have left `changed`, but may not be in the file yet. Without this step, a
        # client that has put x=2 would read x=1 until the checkpoint ends.
        if row is UNKNOWN and self.flushing is not None:
            row = self.flushing.rows.get(key, UNKNOWN)
        if row is UNKNOWN:
            row = self._cache.get(key)
        if row is UNKNOWN:
            row = self._read_from_file(key) if self._file_has_rows else None
        return row

    def _read_from_file(self, key: str) -> Row | None:
        self.cold = True
        row = self._file.row(key)
        self._cache.add(key, row)
        self._rows_read += 1
        if not self._rows_read % PROGRESS_ROWS:
            self.on_progress()
        return row

    def put(self, key: str, row: Row | None, old: Row | None) -> None:
        """Store `row` under `key`. `old` is the row that it replaces, or None for a new key. Every change of a key
        passes through here."""
        if old is None:
            self.key_count += 1
            if self._gaps.bounds:
                self._gaps.split(key, self._has_many_changes)
        self.changed.put(key, row, old)
        if self.listings.by_form:
            self.listings.invalidate(key)

    def remove(self, key: str, old: Row) -> None:
        """Remove `key`, whose current row is `old`."""
        self.key_count -= 1
        # The None is a *tombstone*: it hides the row in the file until a checkpoint deletes that row.
        self.put(key, None, old)

    # --- checkpoints --------------------------------------------------------------------------------------------

    @property
    def checkpointing(self) -> bool:
        """Whether a checkpoint has begun and is neither finished nor abandoned."""
        return self._checkpoint is not None

    def begin_checkpoint(
        self, applied: int, term: int, configuration: Configuration | None, extract: Extract | None = None
    ) -> Checkpoint:
        """Begin a checkpoint of the state after the log entry `applied`, and return it for a worker thread to write.

        The snapshot replaces the log up to `applied`, so it must record what Raft still needs from there (Raft §7).
        Without the entry's `term`, a follower could not check that the leader's next entry follows it. Without the
        `configuration`, a restarted node would not know the members. `extract` is the history to keep; by default,
        none.
        """
        # A second checkpoint would replace `flushing`, and reads would miss the rows that the first has not written
        # yet.
        invariant(self._checkpoint is None, "one checkpoint at a time")
        # The log up to the last checkpoint may be gone. An older snapshot would leave a gap that no replay can fill.
        invariant(applied >= self.meta.applied, "a checkpoint doesn't go back")
        # Later writes go to a new table of changed rows, so the node keeps serving while the worker writes the old one.
        # If they shared one, the effect of entry 101 could slip into the snapshot of entry 100.
        self.flushing = self.changed
        self.changed = Memtable()
        if self.flushing.rows:
            self._file_has_rows = True
        format = ENDS_FORMAT if was_ttl_used(self.system_records) else self.meta.format
        self._checkpoint = Checkpoint(
            self._file,
            Meta(applied, term, configuration, self.digest, self.key_count, format=format),
            self.flushing.rows,
            self.system_records.take_changes(),
            extract or Extract([], applied, 0),
            versions=self.versions.update(),
            times=self.times_to_save(),
            headers=self._headers,
            pause_or_cancel=self.pause_or_cancel,
            lend_space=self.lend_space,
        )
        return self._checkpoint

    def finish_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Call this when `checkpoint.write()` has returned. Its rows move from `flushing` to the cache."""
        memtable = self._end_checkpoint(checkpoint)
        if checkpoint.new is not None:
            self._file.replace_with(checkpoint.new, self._is_changed)
        self._file.meta = checkpoint.meta
        self.versions.drop_written()
        self._gaps.prune(self._has_many_changes)
        self._expiry_index = ExpiryIndex(self._file.ends_after)
        # If x=1 was prefetched or cached before x=2 was put, only `flushing` has hidden the old row from reads. So drop
        # the prefetched rows (`fit_memory` does that), and let the written rows override those in the cache.
        self.fit_memory()
        self._cache.absorb(memtable)

    def abandon_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Call this when `checkpoint.write()` has raised. Its rows stay in memory for the next checkpoint.

        If the failure came after the commit, the checkpoint counts as finished.
        """
        remove_database(self.disk, Path(f"{self.path}.new"))
        checkpoint.new = None
        committed = self.meta
        with suppress(CorruptStore):  # the next read of the file reports the damage
            committed = self._file.read_meta()
        if committed == checkpoint.meta:
            # The file has the rows. If they also stayed among the changes, `count` would count each new key twice.
            checkpoint.meta = committed  # the file's copy also says how much history was kept
            self.finish_checkpoint(checkpoint)
        else:
            # A checkpoint writes only changed rows. If these rows did not count as changed again, the next checkpoint
            # would leave them out, and they would be lost when the log is dropped.
            self.changed = self._end_checkpoint(checkpoint).under(self.changed)
            self.system_records.give_back(checkpoint.records)

    def write_last_checkpoint(self, applied: int, term: int, configuration: Configuration) -> None:
        """Write a checkpoint without history on this thread, after the worker threads have ended."""
        if self._checkpoint is not None:
            self.abandon_checkpoint(self._checkpoint)
        self.ending = False
        checkpoint = self.begin_checkpoint(applied, term, configuration)
        checkpoint.write()
        self.finish_checkpoint(checkpoint)

    def _end_checkpoint(self, checkpoint: Checkpoint) -> Memtable:
        """Forget the running checkpoint, and return its rows."""
        memtable = self.flushing
        self.flushing = None
        invariant(checkpoint is self._checkpoint and memtable is not None, "only the running checkpoint ends")
        assert memtable is not None
        self._checkpoint = None
        return memtable

    # --- ranges -------------------------------------------------------------------------------------------------

    def rows(
        self, start: str = "", end: str | None = None, reverse: bool = False, expected: int = 1
    ) -> Iterator[tuple[str, Row]]:
        """The keys in the range with their rows, in order or backwards. The caller expects to take `expected` rows.

        The iterator reads the file lazily, so exhaust or drop it before the next change. Raises CorruptStore at a
        damaged row.
        """
        if end == start + "\0":  # each renewal of a lock scans its one key, and must not sort all new keys for that
            row = self.row(start)
            return iter([(start, row)] if row else [])
        scan = range_scan.RangeScan(self._memtables, self._cache, self._file, self._gaps, reverse)
        return scan.rows(start, end, expected)

    def _has_many_changes(self, start: str, end: str) -> bool:
        return range_scan.has_many_changes(self._memtables, start, end)

    @property
    def _memtables(self) -> list[Memtable]:
        return [self.changed] if self.flushing is None else [self.changed, self.flushing]

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        """The number of keys in the range. Counting may stop early: if the range has more than `most` keys, the result
        is some number above `most`. SQLite counts a million rows in about 0.1 s."""
        if start == "" and end is None:
            return self.key_count
        if end is not None and end <= start:
            return 0
        return self._begin_count(start, end, most, for_worker=False)()

    def counting(self, start: str, end: str | None) -> Callable[[], int]:
        """Prepare a count that is too slow for the event loop. Returns a function that a worker thread must call
        exactly once. Its result is the number of keys that the range has now, even if writes follow."""
        return self._begin_count(start, end, None, for_worker=True)

    def _begin_count(self, start: str, end: str | None, most: int | None, *, for_worker: bool) -> Callable[[], int]:
        """Count the changes in memory now. Returns a function that adds the keys in the file."""
        start, end = self._gaps.trim(start, end)
        applied, count_in_file = self._file.begin_count(start, end, for_worker=for_worker)
        growth = self.changed.growth(start, end)
        hidden = len(self.changed.removed)
        # A worker may commit the running checkpoint at any moment. If it has, the count in the file includes the rows
        # in `flushing`, and adding them here would count each new key twice.
        if self.flushing is not None and applied == self.meta.applied:
            growth += self.flushing.growth(start, end)
            hidden += len(self.flushing.removed)
        # The file may still have `hidden` keys that are deleted, so SQLite must count that many beyond `most`.
        limit = -1 if most is None else most + hidden + 1
        return lambda: count_in_file(limit) + growth

    def ended(self, clock_ms: int, keys_max: int = KEYS_MAX) -> tuple[list[str], int | None]:
        """The first keys that have expired when the expiry clock shows `clock_ms`; see `ExpiryIndex.ended`."""
        heaps = [memtable.ends for memtable in self._memtables]
        return self._expiry_index.ended(clock_ms, heaps, self.row, keys_max)

    def has_ended(self, start: str, end: str | None, earliest_ms: int, clock_ms: int) -> bool:
        """Whether a key in the range has expired at `clock_ms`, given that none expires before `earliest_ms`.
        This costs about as much as a count."""
        for memtable in self._memtables:
            rows = map(self.row, memtable.may_have_ended(start, end, clock_ms))
            if any(row is not None and has_ended(row, clock_ms) for row in rows):
                return True
        is_long = self.count(start, end, SHORT_RANGE_KEYS) > SHORT_RANGE_KEYS
        return self._file.has_ended(start, end, earliest_ms, clock_ms, by_ends=is_long)

    def _is_changed(self, key: str) -> bool:
        """Whether memory has something newer for `key` than the file has."""
        return key in self.changed.rows or (self.flushing is not None and key in self.flushing.rows)

    # --- reading less from the file -----------------------------------------------------------------------------

    def header(self, key: str) -> Row | None:
        """Like `row`, but the result may be only a *header*: the few fields that a plain put needs from the row that
        it replaces. Headers are much smaller than rows, so they have their own cache (storage/header_cache.py)."""
        # Only checkpoints update the header cache. If a key went from version 3 to 4 since then, the cache still says
        # 3, and the next put would create version 4 again.
        return self.changed.rows.get(key) or (not self._is_changed(key) and self._headers.get(key)) or self.row(key)

    def prefetch(self, keys: Collection[str], overwritten: Collection[str] = (), blind: Collection[str] = ()) -> None:
        """Read the rows of `keys` with a few large queries, which is faster than one query for each key.

        The cache keeps them only until the next call of `prefetch` or `fit_memory`, because most of them are about to
        be replaced. A key in `overwritten` is skipped if its header is cached, because a put needs no more (see
        `header`). Raises CorruptStore if a row is damaged.
        """
        if not self._file_has_rows:
            return
        wanted = set(keys).difference(self.changed.rows)
        if self.flushing is not None:
            wanted = wanted.difference(self.flushing.rows)
        wanted.difference_update(self._headers.cached(wanted.intersection(overwritten)))
        self._cache.prefetched = self._cache.pick(wanted)
        unknown = sorted(wanted.difference(self._cache.prefetched))
        self.cold = bool(unknown)
        bytes_left = self.memory_bytes // PREFETCHED_PART
        for first in range(0, len(unknown), PREFETCHED_AT_ONCE):
            some = unknown[first : first + PREFETCHED_AT_ONCE]
            rows = self._file.rows_of(some, bytes_left, blind)
            self._cache.prefetched |= rows
            if len(some) >= PROGRESS_ROWS:
                self.on_progress()
            bytes_left -= sum([len(row[VALUE]) for row in rows.values() if row])
            if bytes_left < 0:
                break

    @property
    def memory_for_changes(self) -> int:
        """The bytes that `changed` and the row cache share: the memory budget, less the header cache and the rows that
        the running checkpoint writes."""
        return self.memory_bytes - self._headers.size_bytes - (0 if self.flushing is None else self.flushing.bytes)

    def fit_memory(self) -> None:
        """Drop the prefetched rows, and shrink the row cache so that the store stays within its memory budget."""
        self._cache.prefetched = {}
        self._cache.limit_to(self.memory_for_changes - self.changed.bytes - self.listings.memory_bytes)

    # --- the stored history (see state/history.py) --------------------------------------------------------------

    @property
    def history_span(self) -> tuple[int, int]:
        """Two revisions `(after, upto)`. The file has the history of all changes with `after < revision <= upto`."""
        return self.meta.kept.floor, self.meta.applied

    def history(
        self, after: int, upto: int, start: str = "", end: str | None = None, reverse: bool = False
    ) -> Iterator[Record]:
        """The changes to the keys in the range, after the revision `after` and up to `upto`."""
        return self._file.history(after, upto, start, end, reverse)

    def replaced(self, rev: int, key: str) -> Row | None:
        """The row that the put of `key` at `rev` has replaced, if that put has seen only its header."""
        return self._file.replaced(rev, key)

    def saved_times(self) -> tuple[int, dict[str, Any]]:
        """The revision of the last checkpoint that has saved `times_to_save()`, and those times."""
        return self._file.read_times()

    def times_in_history(self, after: int) -> list[tuple[int, int]]:
        """Each revision after `after` that the stored history has, with its time."""
        return self._file.times_in_history(after)

    # --- opening and closing ------------------------------------------------------------------------------------

    @classmethod
    def open(
        cls,
        path: str | Path,
        *,
        disk: Disk | None = None,
        cache_bytes_max: int = 256 << 20,
        verified_at_open_bytes_max: int = 32 << 20,
    ) -> Store:
        """Open the store in the file `path`, or create an empty one if there is no file.

        A file of at most `verified_at_open_bytes_max` bytes is verified before this returns, which takes about 0.15 s
        at the default. For a larger file, call `verify` on a worker thread. Until then, a row that was lost to damage
        looks like a missing key. `cache_bytes_max` is the memory budget for changed rows and caches together.

        Raises CorruptStore if the file is damaged, StartupError if it can't be opened or belongs to a later version,
        and ReadOnly or OSError if the disk refuses.
        """
        store = cls(Path(path), disk or Disk(), cache_bytes_max)
        snapshot_file.prepare(store.disk, store.path)
        try:
            store._file.open(store._is_changed)
            store._load()
            if store.disk.size(store.handle) <= verified_at_open_bytes_max:
                store.versions.note(sqlite_snapshot.verify(store.disk, store.path))
                store.verified = True
        except BaseException:
            store.close()
            raise
        return store

    def __enter__(self) -> Store:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"store applied={self.meta.applied} keys={self.key_count} changed={len(self.changed.rows)}"

    def close(self) -> None:
        """Close the file. The changes in memory are not written, because the next start replays them from the log. May
        be called twice."""
        self._file.close()

    @property
    def meta(self) -> Meta:
        """The description of the last durable checkpoint: its log index, term, configuration and so on."""
        return self._file.meta

    @property
    def handle(self) -> int:
        """The descriptor of the open file."""
        return self._file.handle

    def open_files(self) -> dict[Path, int]:
        """The handles of the file and of SQLite's side files, by their paths."""
        return self._file.open_files

    @contextmanager
    def file_closed(self) -> Iterator[None]:
        """Close the file during the block, which may replace it by a copy. No worker thread may use it."""
        self._file.close()
        yield
        self._file.open(self._is_changed)

    # --- the whole file -----------------------------------------------------------------------------------------

    def install(self, received: str | Path | None) -> None:
        """Replace all data with the leader's snapshot in the file `received` (InstallSnapshot, Raft §7), or go back to
        the store's own snapshot if that is None.

        A member needs this if it lags so far that the leader has dropped the entries that it lacks. The file must have
        passed `IncomingFile.verify`, or a damaged copy could replace good data.

        No worker may be using the store. A crash at any point leaves the old file or the new one. Raises CorruptStore,
        StartupError or OSError; the store can't be used after that.
        """
        # A running checkpoint would write its older rows, and its older index, over the new state.
        invariant(self._checkpoint is None, "no checkpoint is running when a snapshot is installed")
        if received is not None:
            self._file.replace_with(Path(received), self._is_changed)
        self._load()

    def _load(self) -> None:
        """Take the state from the open file, and forget all rows in memory. After an `install`, any row left in memory
        would hide the newer row in the leader's snapshot."""
        self._file.meta = self._file.read_meta()
        self.system_records = SystemRecords(self._file.read_system_records())
        self.digest = self.meta.digest
        self.key_count = self.meta.count
        self._file_has_rows = self.meta.count > 0
        self.flushing = None
        self.changed = Memtable()
        self.versions.clear()
        self.listings.clear()
        self._expiry_index = ExpiryIndex(self._file.ends_after)
        self._gaps = Gaps()
        self._cache = RowCache(self.memory_bytes)
        self._headers = HeaderCache(self.memory_bytes // HEADERS_PART)

    def verify(self) -> Meta:
        """Read the whole file and compare every checksum; for a worker thread.

        SQLite does not notice when a disk flips a bit. A read checks the row that it finds, but only this full pass
        notices that a row is missing. Returns the state that was verified. Raises CorruptStore, naming the first bad
        key.
        """
        meta = sqlite_snapshot.verify(self.disk, self.path, self.pause_or_cancel)
        self.versions.note(meta)
        self.verified = True
        return meta

    @property
    def is_scrubbing(self) -> bool:
        """Set this before `scrub`, so that checkpoints don't wait for it to finish. Clear it to cancel the scrub."""
        return self._file.is_scrubbing

    @is_scrubbing.setter
    def is_scrubbing(self, value: bool) -> None:
        self._file.is_scrubbing = value

    def scrub(self) -> None:
        """Like `verify`, but it can be cancelled, and then raises ReadOnly or StartupError (engine/scrub.py). Raises
        OSError if the file can't be read."""

        def pause() -> None:
            if not self.is_scrubbing:
                raise ReadOnly("The scrub was cancelled.")
            self.pause_or_cancel()

        self._file.expect_in_place()
        try:
            meta = sqlite_snapshot.verify(self.disk, self.path, pause, lambda: self.ending or not self.is_scrubbing)
        except CorruptStore:
            # SQLite also reports EIO as damage. Read the file directly, which then raises OSError.
            for offset in range(0, self.disk.size(self.handle), 1 << 20):
                self.disk.pread(self.handle, 1 << 20, offset)
                pause()
            raise
        finally:
            self._file.expect_in_place()  # a verdict on another file says nothing about this one
        self.versions.note(meta)

    def shrink(self) -> bool:
        """Return some unused pages of the file to the operating system; for a worker thread. Returns whether to call
        it again. See `checkpoint_writer.shrink` for the errors."""
        return not self.ending and checkpoint_writer.shrink(self._file, self.lend_space)

    def pause_or_cancel(self) -> None:
        """Sleep briefly, so that the event loop gets Python's global lock. A worker thread calls this every few hundred
        rows, or a long checkpoint would delay requests and heartbeats.

        Raises ReadOnly at shutdown, which cancels the worker's job. Nothing is lost, because the log has every change
        that a checkpoint would write.
        """
        if self.ending:
            raise ReadOnly(f"Work on the snapshot {self.path} was aborted because the node is shutting down.")
        # The replay and a worker both give up the global lock for each row that they read from SQLite. Side by side,
        # they take twice as long as one after the other.
        pause(REPLAY_PAUSE_FACTOR if self.is_replaying() else 1)
