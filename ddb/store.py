"""The store: a node's table (state/table.py). Changed rows are in memory, and all rows are in a SQLite file.

A read looks in four places, the newest first:

    changed     rows that changed since the last checkpoint began
    flushing    rows that the running checkpoint writes
    cache       rows that were written or read lately
    file        all rows as of the last checkpoint (storage/snapshot_file.py)

A plain put needs only the header of the row that it replaces. Many more of those fit into memory than rows do
(storage/header_cache.py). All of these share one amount of memory: the cache shrinks as the others grow.

The file always holds the whole state at one index of the log, and the log holds what came later. So a crash leaves
either the previous checkpoint or the new one.

The store belongs to the loop's thread. The methods for worker threads say so, and open their own connections.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from heapq import merge
from operator import itemgetter
from pathlib import Path
from typing import Final

from ddb.errors import CorruptStore, ReadOnly, invariant
from ddb.protocol.messages import Configuration
from ddb.state.history import Extract, Record
from ddb.state.system_records import SystemRecords
from ddb.state.table import Row, Rows
from ddb.storage import checkpoint_writer, snapshot_file, sqlite_snapshot
from ddb.storage.checkpoint_writer import Checkpoint
from ddb.storage.disk import Disk, pause, remove_database
from ddb.storage.header_cache import HeaderCache
from ddb.storage.memtable import UNKNOWN, Memtable, RowCache
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_snapshot import Meta

PREFETCHED_AT_ONCE: Final = 512
HEADERS_PART: Final = 4  # headers may take a quarter of the memory
PREFETCHED_PART: Final = 4  # prefetching stops at a quarter of the memory


class Store:
    """A `Table` that is kept in the file `path` on `disk`. Create one with `Store.open`.

    `changed` holds the rows that no checkpoint has taken yet, and `flushing` those that the running one writes.
    """

    def __init__(self, path: Path, disk: Disk, cache_bytes_max: int) -> None:
        self.path = path
        self.disk = disk
        self.memory_bytes = cache_bytes_max  # for changed rows, cache and headers together
        self.digest = 0
        self.key_count = 0  # in the file and in memory together
        self.cold = False
        self.flushing: Memtable | None = None
        self.verified = False  # whether the whole file has been read since it was opened
        self.ending = False  # set when the process ends, so that workers give up their work on the file
        self.lend_space: Callable[[bool], object] = lambda grows: None  # a checkpoint calls it on a full disk
        self._file = SnapshotFile(path, disk)
        self._file_has_rows = False
        self._prefetched: Rows = {}
        self._checkpoint: Checkpoint | None = None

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

        A file of at most `verified_at_open_bytes_max` bytes (some 0.15 s) is verified before this returns. For a larger
        one, call `verify` on a worker thread. Until then, a row that was lost to damage looks like a missing key.
        `cache_bytes_max` is the `memory_bytes`.

        Raises CorruptStore if the file is damaged, StartupError if it can't be opened or belongs to a later version,
        and ReadOnly or OSError if the disk refuses.
        """
        store = cls(Path(path), disk or Disk(), cache_bytes_max)
        snapshot_file.prepare(store.disk, store.path)
        try:
            store._file.open(store._is_changed)
            store._load()
            if store.disk.size(store.handle) <= verified_at_open_bytes_max:
                sqlite_snapshot.verify(store.disk, store.path)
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
        """Close the file without writing the latest changes, which the log has. May be called twice."""
        self._file.close()

    @property
    def meta(self) -> Meta:
        """The last durable checkpoint."""
        return self._file.meta

    @property
    def handle(self) -> int:
        """The descriptor of the open file."""
        return self._file.handle

    # --- the table (see state/table.py) -------------------------------------------------------------------------

    def row(self, key: str) -> Row | None:
        """The row of `key`, or None. Raises CorruptStore."""
        row = self.recent.get(key, UNKNOWN)
        if row is UNKNOWN:
            if self.flushing is not None:
                row = self.flushing.rows.get(key, UNKNOWN)
            if row is UNKNOWN and (row := self._prefetched.get(key, UNKNOWN)) is UNKNOWN:
                row = self._cache.get(key)
                if row is UNKNOWN:
                    if not self._file_has_rows:
                        return None
                    self.cold = True
                    row = self._file.row(key)
                    self._cache.add(key, row)
        return row

    def header(self, key: str) -> Row | None:
        """Like `row`, but the value and the `rev` may be missing."""
        return (not self._is_changed(key) and self._headers.get(key)) or self.row(key)

    def prefetch(self, keys: Collection[str], overwritten: Collection[str] = ()) -> None:
        """Look up the unchanged rows among `keys` together, and keep them until the next call or `fit_memory`. Most are
        about to be replaced, so they stay out of the cache. For the `overwritten` ones, a header will do. Raises
        CorruptStore."""
        wanted = set(keys).difference(self.recent)
        if self.flushing is not None:
            wanted = wanted.difference(self.flushing.rows)
        wanted.difference_update([key for key in wanted.intersection(overwritten) if self._headers.get(key)])
        again = {key: self._prefetched[key] for key in wanted.intersection(self._prefetched)}
        self._prefetched = self._cache.pick(wanted) | again
        unknown = sorted(wanted.difference(self._prefetched))
        self.cold = bool(unknown)
        bytes_left = self.memory_bytes // PREFETCHED_PART
        for first in range(0, len(unknown), PREFETCHED_AT_ONCE):
            some = unknown[first : first + PREFETCHED_AT_ONCE]
            rows = self._file.rows_of(some)
            self._prefetched |= dict.fromkeys(some) | rows  # None says that a key does not exist
            bytes_left -= sum([len(row[0]) for row in rows.values()])
            if bytes_left < 0:
                break

    @property
    def memory_for_changes(self) -> int:
        """How many bytes `changed` may take before the cache has no more memory to give."""
        return self.memory_bytes - self._headers.size_bytes - (0 if self.flushing is None else self.flushing.bytes)

    def fit_memory(self) -> None:
        """Shrink the cache to the memory that the changed rows and the headers leave."""
        self._prefetched = {}
        self._cache.limit_to(self.memory_for_changes - self.changed.bytes)

    def put(self, key: str, row: Row, old: Row | None) -> None:
        """Store `row` under `key`. `old` is the present row."""
        if old is None:
            self.key_count += 1
        self.changed.put(key, row, old)

    def remove(self, key: str, old: Row) -> None:
        """Remove `key`. `old` is the present row."""
        self.key_count -= 1
        self.changed.put(key, None, old)

    def grown(self, by_bytes: int) -> None:
        """Account for values that were replaced in `recent`: together they are now `by_bytes` longer."""
        self.changed.bytes += by_bytes

    def rows(self, start: str = "", end: str | None = None, reverse: bool = False) -> Iterator[tuple[str, Row]]:
        """The keys in the range with their rows, in order or backwards.

        The iterator reads the file lazily, so exhaust or drop it before the next change. It may raise CorruptStore.
        """
        streams = [self.changed.ordered(start, end, reverse, {})]
        if self.flushing is not None:
            streams.append(self.flushing.ordered(start, end, reverse, self.changed.rows))
        if self._file_has_rows:
            has_changes = bool(self.changed.rows or self.flushing)
            streams.append(self._file.rows(start, end, reverse, skip_changed=has_changes))
        return merge(*streams, key=itemgetter(0), reverse=reverse)

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        """The number of keys in the range, or any number above `most` if there are more. SQLite counts a million rows
        in some 0.1 s."""
        if start == "" and end is None:
            return self.key_count
        if end is not None and end <= start:
            return 0
        return self._begin_count(start, end, most, for_worker=False)()

    def counting(self, start: str, end: str | None) -> Callable[[], int]:
        """A function that a worker thread calls, once, to learn what `count(start, end)` would return now."""
        return self._begin_count(start, end, None, for_worker=True)

    def _begin_count(self, start: str, end: str | None, most: int | None, *, for_worker: bool) -> Callable[[], int]:
        """Count the changes in memory now. Returns a function that adds the keys in the file."""
        applied, count_in_file = self._file.begin_count(start, end, for_worker=for_worker)
        growth = self.changed.growth(start, end)
        hidden = len(self.changed.removed)
        if self.flushing is not None and applied == self.meta.applied:  # the checkpoint has not been committed yet
            growth += self.flushing.growth(start, end)
            hidden += len(self.flushing.removed)
        limit = -1 if most is None else most + hidden + 1
        return lambda: count_in_file(limit) + growth

    def _is_changed(self, key: str) -> bool:
        """Whether memory has something newer for `key` than the file has."""
        return key in self.recent or (self.flushing is not None and key in self.flushing.rows)

    def _set_changed(self, memtable: Memtable) -> None:
        self.changed = memtable
        self.recent: Rows = memtable.rows

    # --- the stored history (see state/history.py) --------------------------------------------------------------

    @property
    def history_span(self) -> tuple[int, int]:
        """The file holds all changes after the first of these revisions, up to the second."""
        return self.meta.kept.floor, self.meta.applied

    def history(
        self, after: int, upto: int, start: str = "", end: str | None = None, reverse: bool = False
    ) -> Iterator[Record]:
        """The changes to the keys in the range, after the revision `after` and up to `upto`."""
        return self._file.history(after, upto, start, end, reverse)

    # --- checkpoints --------------------------------------------------------------------------------------------

    @property
    def checkpointing(self) -> bool:
        """Whether a checkpoint has begun and is neither finished nor abandoned."""
        return self._checkpoint is not None

    def begin_checkpoint(
        self, applied: int, term: int, configuration: Configuration | None, extract: Extract | None = None
    ) -> Checkpoint:
        """Freeze all changes so far as the state after the entry `applied`, with its `term` and `configuration`.

        `extract` is the history to keep; by default, none. This is quick. A worker thread then writes the checkpoint.
        """
        invariant(self._checkpoint is None, "one checkpoint at a time")
        invariant(applied >= self.meta.applied, "a checkpoint doesn't go back")
        self.flushing = self.changed
        self._set_changed(Memtable())
        if self.flushing.rows:
            self._file_has_rows = True
        self._checkpoint = Checkpoint(
            self._file,
            Meta(applied, term, configuration, self.digest, self.key_count),
            self.flushing.rows,
            self.system_records.take_changes(),
            extract or Extract([], applied, 0),
            headers=self._headers,
            go_on=self.go_on,
            lend_space=self.lend_space,
        )
        return self._checkpoint

    def finish_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Call this when `checkpoint.write()` has returned. Its rows move from `flushing` to the cache."""
        memtable = self._end_checkpoint(checkpoint)
        if checkpoint.new is not None:
            self._file.replace_with(checkpoint.new, self._is_changed)
        self._file.meta = checkpoint.meta
        self.fit_memory()  # and forget prefetched rows, which `memtable` may have hidden
        self._cache.absorb(memtable)

    def abandon_checkpoint(self, checkpoint: Checkpoint) -> None:
        """Call this when `checkpoint.write()` has raised. Its rows stay in memory for the next checkpoint.

        If the failure came after the commit, the checkpoint counts as finished.
        """
        remove_database(self.disk, Path(f"{self.path}.new"))
        checkpoint.new = None
        committed = self.meta
        with suppress(CorruptStore):  # the next read will find the damage, too
            committed = self._file.read_meta()
        if committed == checkpoint.meta:
            checkpoint.meta = committed  # this one also says how much history was kept
            self.finish_checkpoint(checkpoint)
        else:
            self._set_changed(self._end_checkpoint(checkpoint).under(self.changed))
            self.system_records.give_back(checkpoint.records)

    def _end_checkpoint(self, checkpoint: Checkpoint) -> Memtable:
        """Forget the running checkpoint, and return its rows."""
        memtable = self.flushing
        self.flushing = None
        invariant(checkpoint is self._checkpoint and memtable is not None, "only the checkpoint under way ends")
        assert memtable is not None
        self._checkpoint = None
        return memtable

    # --- the whole file -----------------------------------------------------------------------------------------

    def install(self, received: str | Path) -> None:
        """Replace the file with `received`, which has passed `IncomingFile.verify`, and start over from its state.

        No worker may be using the store. A crash at any point leaves the old file or the new one. Raises CorruptStore,
        StartupError or OSError; the store can't be used after that.
        """
        invariant(self._checkpoint is None, "no checkpoint is under way when a snapshot is installed")
        self._file.replace_with(Path(received), self._is_changed)
        self._load()

    def _load(self) -> None:
        """Take the state from the open file, and forget all rows in memory."""
        self._file.meta = self._file.read_meta()
        self.system_records = SystemRecords(self._file.read_system_records())
        self.digest = self.meta.digest
        self.key_count = self.meta.count
        self._file_has_rows = self.meta.count > 0
        self.flushing = None
        self._set_changed(Memtable())
        self._cache = RowCache(self.memory_bytes)
        self._headers = HeaderCache(self.memory_bytes // HEADERS_PART)
        self._prefetched = {}

    def verify(self) -> Meta:
        """Read the whole file and compare every checksum; for a worker thread.

        Returns the state that was verified. Raises CorruptStore, naming the first bad key.
        """
        meta = sqlite_snapshot.verify(self.disk, self.path, self.go_on)
        self.verified = True
        return meta

    def shrink(self) -> bool:
        """Return some unused pages of the file to the operating system; for a worker thread. Returns whether to call
        it again. Raises ReadOnly, CorruptStore or OSError."""
        return not self.ending and checkpoint_writer.shrink(self._file)

    def go_on(self) -> None:
        """Let the loop's thread run. A worker calls this every few hundred rows.

        Raises ReadOnly if the process is ending. Nothing is lost, because the log has what a checkpoint would write.
        """
        if self.ending:
            raise ReadOnly(f"The node ends, so its work on the snapshot {self.path} is given up.")
        pause()
