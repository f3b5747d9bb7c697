"""The rows of the state machine. Changed rows are in memory, and all rows are in a SQLite file.

A read looks into four places, the newest first:

    changed     rows that changed since the last checkpoint began
    flushing    rows that the present checkpoint writes
    cache       rows that were written or read lately
    file        all rows as of the last checkpoint

The file is always the whole state at one index of the log, and the log has what came later. So a crash leaves the
previous checkpoint or the new one. No row is served from the file before its checksum was compared.

Everything here belongs to the loop's thread, except for `verify`, which opens its own connection.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, suppress
from dataclasses import replace
from heapq import merge
from operator import itemgetter
from pathlib import Path
from typing import Any, Final

from ddb.errors import Compacted, CorruptStore, ReadOnly, invariant
from ddb.messages import Configuration
from ddb.state.history import Extract, Record
from ddb.state.kv import Row
from ddb.state.system_records import SystemRecords
from ddb.storage import sqlite_history, sqlite_snapshot
from ddb.storage.checkpoint_writer import Checkpoint
from ddb.storage.disk import Disk, pause
from ddb.storage.memtable import UNKNOWN, Memtable, RowCache, Rows
from ddb.storage.sqlite_rows import execute_in
from ddb.storage.sqlite_snapshot import Meta, corrupt, errors, translated

POINT: Final = "SELECT CAST(value AS BLOB), rev, created, version, crc FROM data WHERE key = ?"
MANY: Final = "SELECT key, CAST(value AS BLOB), rev, created, version, crc FROM data WHERE key IN"
PREFETCHED_AT_ONCE: Final = 512
READER_CACHE_KIB: Final = 8 << 10  # the inner pages of some two million rows; with 2 MiB, a look-up took twice the time


class Store:
    """The table of the state machine, kept in the file `path`. Made by `Store.open`; `close()` may be called twice.

    `meta` is the last checkpoint that is durable. `changed` has the rows that no checkpoint has taken up, `flushing`
    those that the present one writes. `key_count` is how many keys there are now, `system_records` what is remembered
    beside them, and `digest` the digest of both, which the machine keeps up to date. `disk` is where the file is, and
    `handle` keeps it open. `verified` says whether the file has been read whole since it was opened, and `cold` that
    the last row came from the disk, so that a `prefetch` of the next ones pays.
    """

    def __init__(self, path: Path, disk: Disk, cache_bytes_max: int) -> None:
        self.path = path
        self.disk = disk
        self.handle = -1
        self.meta = Meta()
        self.digest = 0
        self.key_count = 0
        self.cold = False
        self.verified = False
        self.lend_room: Callable[[bool], object] = lambda grows: None  # called by a checkpoint on a full disk
        self._on_disk = False  # whether the file has any row
        self._cache_bytes_max = cache_bytes_max
        self.ending = False  # of the process: workers give up what they do with the file
        self._checkpoint: Checkpoint | None = None
        self.flushing: Memtable | None = None
        self._reader: sqlite3.Connection | None = None

    @classmethod
    def open(
        cls,
        path: str | Path,
        *,
        disk: Disk | None = None,
        cache_bytes_max: int = 256 << 20,
        verified_at_open_bytes_max: int = 32 << 20,
    ) -> Store:
        """Open the store in the file `path`, or make an empty one where there is no file.

        A file of at most `verified_at_open_bytes_max` bytes (some 0.15 s) is verified before this returns. A larger one
        should be, by `verify` on a worker thread: until then, a row that rotted away looks like a key that isn't there.
        `cache_bytes_max` bounds the memory for rows that are on disk, too.

        Raises CorruptStore for a damaged file; StartupError where it can't be opened, or belongs to a later version;
        ReadOnly or OSError from the disk.
        """
        path, disk = Path(path), disk or Disk()
        try:
            sqlite_snapshot.finish_replacement(disk, path)
            sqlite_snapshot.remove_database(disk, Path(f"{path}.new"))
            if not disk.exists(path):
                sqlite_snapshot.put_in_place(disk, sqlite_snapshot.make_new(disk, path), path)
            for file in filter(disk.exists, (path, Path(f"{path}-wal"))):  # what only memory has may get lost
                handle = disk.open(file)
                disk.fdatasync(handle)
                disk.close(handle)
        except OSError as error:
            raise sqlite_snapshot.not_writable(path, error) from error
        store = cls(path, disk, cache_bytes_max)
        try:
            store._load()
            if disk.size(store.handle) <= verified_at_open_bytes_max:
                sqlite_snapshot.verify(disk, path)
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
        """Close the file. What has changed since the last checkpoint is not written: the log has it."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        if self.handle >= 0:
            self.disk.close(self.handle)
            self.handle = -1

    # ---------------------------------------------------------------- rows

    def row(self, key: str) -> Row | None:
        """The row under `key`, or None. Raises CorruptStore."""
        row = self.recent.get(key, UNKNOWN)
        if row is UNKNOWN:
            if self.flushing is not None:
                row = self.flushing.rows.get(key, UNKNOWN)
            if row is UNKNOWN:
                row = self._cache.get(key)
                if row is UNKNOWN:
                    return self._row_on_disk(key)
        return row

    def prefetch(self, keys: Collection[str]) -> None:
        """Have the rows of `keys` in memory, as far as they are on disk alone. Raises CorruptStore."""
        on_disk = sorted([key for key in keys if not self._is_changed(key) and self._cache.get(key) is UNKNOWN])
        self.cold = bool(on_disk)
        for first in range(0, len(on_disk), PREFETCHED_AT_ONCE):
            some = on_disk[first : first + PREFETCHED_AT_ONCE]
            with errors(self.path):
                found = execute_in(self._connection, MANY, some)
            rows = {key: self._sound(key, tuple(fields)) for key, *fields in found}
            for key in some:
                self._cache.add(key, rows.get(key))  # None: it is not there

    def put(self, key: str, row: Row, old: Row | None) -> None:
        """Store `row` under `key`, in the place of `old`, which is what `row(key)` returned just now."""
        if old is None:
            self.key_count += 1
        self.changed.put(key, row, old)

    def remove(self, key: str, old: Row) -> None:
        """Remove `key`; `old` is what `row(key)` returned just now."""
        self.key_count -= 1
        self.changed.put(key, None, old)

    def grown(self, by_bytes: int) -> None:
        """Values that were replaced in `recent` are longer by so many bytes than those before, together."""
        self.changed.bytes += by_bytes

    def rows(self, start: str = "", end: str | None = None, reverse: bool = False) -> Iterator[tuple[str, Row]]:
        """The keys from `start` up to and without `end` (None: to the last) with their rows, in order or backwards.

        To be used up, or dropped, before the next change: it reads the file row by row as it is asked to. Raises
        CorruptStore on the way.
        """
        changed, flushing = self.changed, self.flushing
        streams = [changed.ordered(start, end, reverse, {})]
        if flushing is not None:
            streams.append(flushing.ordered(start, end, reverse, changed.rows))
        if self._on_disk:
            unchanged = bool(changed.rows or flushing)
            streams.append(
                sqlite_snapshot.select_rows(self._connection, self.path, start, end, reverse, unchanged=unchanged)
            )
        return merge(*streams, key=itemgetter(0), reverse=reverse)

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        """How many keys `rows(start, end)` has, or any number above `most` if they are more. SQLite counts 1 M rows in
        some 0.1 s; the number of all keys is known."""
        if start == "" and end is None:
            return self.key_count
        if end is not None and end <= start:
            return 0
        with errors(self.path):
            return self._begin_count(self._connection, start, end, most)()

    def counting(self, start: str, end: str | None) -> Callable[[], int]:
        """A function that a worker thread calls, once, to learn what `count(start, end)` would return now."""
        with errors(self.path):
            connection = sqlite_snapshot.connect(self.disk, self.path)
            count = self._begin_count(connection, start, end, None)

        def work() -> int:
            with errors(self.path), closing(connection):
                return count()

        return work

    # ------------------------------------------------------------- history

    def history(
        self, after: int, upto: int, start: str = "", end: str | None = None, reverse: bool = False
    ) -> Iterator[Record]:
        """The changes after the revision `after` up to `upto`, of the keys in the range, in order or backwards."""
        low, high = self.meta.kept.first_id(after + 1), self.meta.kept.first_id(upto + 1)
        while found := self._changes(low, high, start, end, reverse):
            for _, record in found:
                yield record
            last = found[-1][0]
            low, high = (low, last) if reverse else (last + 1, high)

    def _changes(self, low: int, high: int, start: str, end: str | None, reverse: bool) -> list[tuple[int, Record]]:
        """See sqlite_history.read. Raises Compacted if a worker has dropped some of them; `meta` says then what is
        left."""
        connection = self._connection
        with errors(self.path):
            connection.execute("BEGIN")
            try:
                kept = sqlite_snapshot.read_meta(connection, self.path).kept
                if kept.origin != self.meta.kept.origin or low < kept.first_id(kept.floor + 1):
                    self.meta = replace(self.meta, kept=kept)
                    oldest = kept.floor + 1
                    raise Compacted(f"What was before revision {oldest} is not kept any more.", oldest=oldest)
                return sqlite_history.read(connection, kept.origin, low, high, start, end, reverse)
            finally:
                connection.execute("ROLLBACK")

    # --------------------------------------------------------- checkpoints

    @property
    def checkpointing(self) -> bool:
        """Whether a checkpoint has begun and is neither finished nor abandoned."""
        return self._checkpoint is not None

    def begin_checkpoint(
        self, applied: int, term: int, configuration: Configuration | None, extract: Extract | None = None
    ) -> Checkpoint:
        """Take all changes so far as the state after the entry `applied`, which is of `term`, when `configuration`
        held.

        `extract` is what is to be kept of history (nothing when left out). Quick; the returned checkpoint is then to be
        written by a worker thread.
        """
        invariant(self._checkpoint is None, "one checkpoint at a time")
        invariant(applied >= self.meta.applied, "a checkpoint doesn't go back")
        self.flushing = memtable = self.changed
        self._set_changed(Memtable())
        meta = Meta(applied, term, configuration, self.digest, self.key_count)
        self._on_disk = self._on_disk or bool(memtable.rows)
        self._checkpoint = Checkpoint(
            self, meta, memtable.rows, self.system_records.take_changes(), extract or Extract([], applied, 0)
        )  # fmt: skip
        return self._checkpoint

    def finish_checkpoint(self, checkpoint: Checkpoint) -> None:
        """`checkpoint.write()` has returned: from now on the file answers for its rows."""
        memtable = self._end_checkpoint(checkpoint)
        if checkpoint.new is not None:
            self._replace_file(checkpoint.new)
        self.meta = checkpoint.meta
        self._cache.absorb(memtable)

    def abandon_checkpoint(self, checkpoint: Checkpoint) -> None:
        """`checkpoint.write()` has raised: its rows stay in memory, and the next checkpoint includes them.

        Where the failure came after the commit, the checkpoint counts as finished.
        """
        sqlite_snapshot.remove_database(self.disk, Path(f"{self.path}.new"))
        checkpoint.new = None
        meta = self.meta
        with suppress(CorruptStore), errors(self.path):  # its next reader will find the damage, too
            meta = sqlite_snapshot.read_meta(self._connection, self.path)
        if meta == checkpoint.meta:
            checkpoint.meta = meta  # it also says what was kept of history
            self.finish_checkpoint(checkpoint)
        else:
            self._set_changed(self._end_checkpoint(checkpoint).under(self.changed))
            self.system_records.give_back(checkpoint.records)

    def _end_checkpoint(self, checkpoint: Checkpoint) -> Memtable:
        """Nothing is being written any more. Returns the rows that were."""
        memtable, self.flushing = self.flushing, None
        invariant(checkpoint is self._checkpoint and memtable is not None, "only the checkpoint under way ends")
        assert memtable is not None
        self._checkpoint = None
        return memtable

    # ----------------------------------------------------- the whole file

    def install(self, received: str | Path) -> None:
        """Put the file `received`, which `IncomingFile.verify` has passed, in the place of this one, and forget all
        rows.

        No worker may be at work on this store. A crash at any point leaves the old file or the new one. Afterwards the
        state is that of the new `meta`. Raises CorruptStore, StartupError or OSError; the store is then closed.
        """
        invariant(self._checkpoint is None, "no checkpoint is under way when a snapshot is installed")
        self._replace_file(Path(received))
        self._load()

    def _replace_file(self, new: Path) -> None:
        """Put the database `new` in the place of this one, and open it. What is in memory stays."""
        self.close()
        sqlite_snapshot.put_in_place(self.disk, new, self.path)
        with errors(self.path):
            self._open()

    def verify(self) -> Meta:
        """Read the whole file and compare every checksum; for a worker thread.

        Returns the state that was verified. Raises CorruptStore, naming the first bad key.
        """
        meta = sqlite_snapshot.verify(self.disk, self.path, self.go_on)
        self.verified = True
        return meta

    def go_on(self) -> None:
        """Called by a worker every few hundred rows. Raises ReadOnly if the process is about to end: the log has what a
        checkpoint would write."""
        if self.ending:
            raise ReadOnly(f"The node ends, so its work on the snapshot {self.path} is given up.")
        pause()

    # ------------------------------------------------------------- within

    @property
    def _connection(self) -> sqlite3.Connection:
        invariant(self._reader is not None, "a closed store is not used")
        assert self._reader is not None
        return self._reader

    def _load(self) -> None:
        """Open the file, if it is not open yet, and forget everything else."""
        with errors(self.path):
            reader = self._reader or self._open()
            self.meta = sqlite_snapshot.read_meta(reader, self.path)
            self.system_records = SystemRecords(dict(sqlite_snapshot.select_records(reader, self.path)))
        self.digest, self.key_count = self.meta.digest, self.meta.count
        self._on_disk = self.meta.count > 0
        self.flushing = None
        self._set_changed(Memtable())
        self._cache = RowCache(self._cache_bytes_max)

    def _open(self) -> sqlite3.Connection:
        # SQLite would open a write-protected file, too, and fail at the first checkpoint. Closed before the
        # connections, the handle would cost them their locks: see Disk.database.
        try:
            self.handle = self.disk.open(self.path)
        except OSError as error:
            raise sqlite_snapshot.not_writable(self.path, error) from error
        self._reader = reader = sqlite_snapshot.connect(self.disk, self.path)
        sqlite_snapshot.check_schema(reader, self.path)
        reader.execute("PRAGMA journal_mode=WAL")
        reader.execute(f"PRAGMA cache_size=-{READER_CACHE_KIB}")
        reader.create_function("changed", 1, self._is_changed)
        return reader

    def _set_changed(self, memtable: Memtable) -> None:
        self.changed = memtable
        self.recent: Rows = memtable.rows

    def _is_changed(self, key: str) -> bool:
        """Whether memory hides the row of `key` in the file."""
        return key in self.recent or (self.flushing is not None and key in self.flushing.rows)

    def _row_on_disk(self, key: str) -> Row | None:
        if not self._on_disk:
            return None
        try:
            fields = self._connection.execute(POINT, (key,)).fetchone()
        except sqlite_snapshot.FAILURES as error:
            raise translated(error, self.path) from error
        self.cold = True
        row = None if fields is None else self._sound(key, fields)
        self._cache.add(key, row)
        return row

    def _sound(self, key: str, fields: tuple[Any, ...]) -> Row:
        """`fields` as a row, where they are what was written under `key`. Raises CorruptStore."""
        if not sqlite_snapshot.sound(key, fields):
            raise corrupt(self.path, f"the row of {key!r} is not what was written")
        return fields

    def _begin_count(
        self, connection: sqlite3.Connection, start: str, end: str | None, most: int | None
    ) -> Callable[[], int]:
        """See `count`. What is returned counts the range in the file, in the transaction that begins here."""
        connection.execute("BEGIN")
        applied = sqlite_snapshot.read_meta(connection, self.path).applied  # what is seen is fixed by the first read
        growth = self.changed.growth(start, end)
        hidden = len(self.changed.removed)
        if self.flushing is not None and applied == self.meta.applied:
            growth += self.flushing.growth(start, end)  # not yet in the file
            hidden += len(self.flushing.removed)
        limit = -1 if most is None else most + hidden + 1
        where, keys = ("key >= ?", [start]) if end is None else ("key >= ? AND key < ?", [start, end])
        sql = f"SELECT count(*) FROM (SELECT 1 FROM kv WHERE {where} LIMIT ?)"

        def count() -> int:
            try:
                (on_disk,) = connection.execute(sql, (*keys, limit)).fetchone()
            finally:
                connection.execute("ROLLBACK")
            return int(on_disk) + growth

        return count
