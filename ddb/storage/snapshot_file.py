"""A node's open snapshot file, and the reads that the store makes from it.

sqlite_snapshot.py defines the format. checkpoint_writer.py writes the file on a worker thread, through a connection of
its own. The connection here only reads, and belongs to the loop's thread.

Invariants:
- No row is returned before its checksum has been compared.
- A read or a condition finds a key missing only after the checksums of its two neighbours have been compared.
- A read of the history notices if a checkpoint has dropped the changes that it wants.
"""

from __future__ import annotations

import sqlite3
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import filterfalse, islice, takewhile
from operator import gt, le
from pathlib import Path
from typing import Any, Final

from ddb.errors import Compacted, StartupError, invariant
from ddb.state.history import Record
from ddb.state.table import VALUE, Row, Rows
from ddb.storage import sqlite_history, sqlite_snapshot, sqlite_times, sqlite_versions, version_gaps
from ddb.storage.disk import Disk, remove_database
from ddb.storage.expiry_index import End
from ddb.storage.sqlite_rows import ENDS_FORMAT, ends_column, in_range, select_in
from ddb.storage.sqlite_snapshot import Meta, corrupt, errors, translated

POINT: Final = {
    format: f"SELECT CAST(value AS BLOB), rev, created, version, crc, {ends_column(format)} FROM data WHERE key = ?"
    for format in sqlite_snapshot.SCHEMAS
}
MANY: Final = sqlite_snapshot.SELECT + " WHERE key IN"
NEIGHBOURS: Final = (
    f"SELECT * FROM ({sqlite_snapshot.SELECT} WHERE key < ?1 ORDER BY key DESC LIMIT 1) UNION ALL "
    f"SELECT * FROM ({sqlite_snapshot.SELECT} WHERE key > ?1 ORDER BY key LIMIT 1)"
)
# SQLite seeks by the first of the two conditions. The second only allows it to use the partial index.
ENDS_AFTER: Final = "SELECT ends, key FROM kv WHERE (ends, key) > (?, ?) AND ends > 0 ORDER BY ends, key LIMIT 500"
# SQLite's page cache for reads. It holds the inner B-tree pages of about two million rows. With 2 MiB, a look-up takes
# twice as long.
READER_CACHE_KIB: Final = 8 << 10
LISTED_KEYS_MAX: Final = 1024  # a scan fetches at most this many keys at a time
GAPS_KEPT: Final = 16

type Gap = tuple[str | None, str | None]  # two keys with none between them; None stands for an end of the file


def prepare(disk: Disk, path: Path) -> None:
    """Make sure that a whole, durable database is at `path`: clean up after a crash, or create an empty one. Raises
    StartupError if the file can't be opened or created, and ReadOnly if SQLite finds the disk full."""
    try:
        sqlite_snapshot.finish_replacement(disk, path)
        remove_database(disk, Path(f"{path}.new"))
        if not disk.exists(path):
            sqlite_snapshot.put_in_place(disk, sqlite_snapshot.make_new(disk, path), path)
        for file in filter(disk.exists, (path, Path(f"{path}-wal"))):  # the last process may not have synced them
            handle = disk.open(file)
            disk.fdatasync(handle)
            disk.close(handle)
    except OSError as error:
        raise sqlite_snapshot.not_writable(path, error) from error


class SnapshotFile:
    """The snapshot file at `path`. `handle` is its descriptor while it is open, and `meta` its last durable checkpoint.

    A read raises CorruptStore if it finds damage. `sqlite_snapshot.translated` lists the other errors.
    """

    def __init__(self, path: Path, disk: Disk) -> None:
        self.path = path
        self.disk = disk
        self.handle = -1
        self.open_files: dict[Path, int] = {}  # the handles of the file and of SQLite's side files, by their paths
        self.meta = Meta()
        self.is_scrubbing = False  # see Store.is_scrubbing
        self.has_damaged_versions = False  # if so, nothing writes to their table, and a checkpoint replaces the file
        self._reader: sqlite3.Connection | None = None
        self._gaps: deque[Gap] = deque(maxlen=GAPS_KEPT)  # checked in the checkpoint `_gaps_of`, the newest first
        self._gaps_of = self.meta

    # --- opening and closing ------------------------------------------------------------------------------------

    def open(self, is_changed: Callable[[str], bool]) -> None:
        """Open the file and check its format. Call `close` even if this raises.

        `is_changed(key)` tells whether memory has something newer for a key than the file has. It is registered as the
        SQL function `changed`, so that scans can skip such keys.
        """
        # SQLite would open a write-protected file, too, and fail only at the first checkpoint. The handle must stay
        # open for as long as the connections, or they lose their locks: see Disk.database.
        try:
            self.handle = self.open_files[self.path] = self.disk.open(self.path)
        except OSError as error:
            raise sqlite_snapshot.not_writable(self.path, error) from error
        with errors(self.path):
            self._reader = sqlite_snapshot.connect(self.disk, self.path)
            sqlite_snapshot.check_schema(self._reader, self.path)
            self._reader.execute("PRAGMA journal_mode=WAL")
            self._reader.execute(f"PRAGMA cache_size=-{READER_CACHE_KIB}")
            self._reader.create_function("changed", 1, is_changed)
            self._reader.execute("PRAGMA schema_version").fetchall()  # the first read creates the side files
        for side in filter(self.disk.exists, (Path(f"{self.path}-wal"), Path(f"{self.path}-shm"))):
            self.open_files[side] = self.disk.open(side)

    def connect_to_write(self) -> sqlite3.Connection:
        """Another connection, for a worker thread. Raises StartupError if the path leads to another file by now. A
        checkpoint would go into that one, and the log that this one needs would be dropped."""
        self.expect_in_place()
        return sqlite_snapshot.connect(self.disk, self.path)

    def expect_in_place(self) -> None:
        """Raise StartupError if the file or one of its side files is no longer at its path."""
        for path, handle in self.open_files.items():
            with suppress(PermissionError):  # `connect` reports that
                if not self.disk.is_at(handle, path):
                    raise StartupError(f"Another program deleted or replaced {path}.")

    def close(self) -> None:
        """Close the file. May be called twice."""
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        self.handle = -1
        while self.open_files:
            self.disk.close(self.open_files.popitem()[1])

    def replace_with(self, new: Path, is_changed: Callable[[str], bool]) -> None:
        """Replace the file with the database at `new`, durably, and open that. The caller updates `meta`."""
        self.close()
        sqlite_snapshot.put_in_place(self.disk, new, self.path)
        self.has_damaged_versions = False
        self.open(is_changed)

    @property
    def _connection(self) -> sqlite3.Connection:
        invariant(self._reader is not None, "a closed store is not used")
        assert self._reader is not None
        return self._reader

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        """Let several statements see the same checkpoint, and lock the file only once."""
        self._connection.execute("BEGIN")
        try:
            yield self._connection
        finally:
            self._connection.execute("ROLLBACK")

    # --- the state ----------------------------------------------------------------------------------------------

    def read_meta(self) -> Meta:
        """The last checkpoint that was committed to the file."""
        with errors(self.path):
            return sqlite_snapshot.read_meta(self._connection, self.path)

    def read_system_records(self) -> dict[str, bytes]:
        """All system records, by name."""
        return dict(sqlite_snapshot.select_records(self._connection, self.path))

    def read_times(self) -> tuple[int, dict[str, Any]]:
        """See `sqlite_times.read`."""
        with errors(self.path):
            return sqlite_times.read(self._connection)

    def times_in_history(self, after: int) -> list[tuple[int, int]]:
        """See `sqlite_times.in_history`."""
        with errors(self.path):
            return sqlite_times.in_history(self._connection, self.meta.kept, after, self.meta.applied)

    def row(self, key: str) -> Row | None:
        """The row of `key`, or None."""
        try:  # this is the hot path, and `try` is cheaper than the context manager `errors`
            fields = self._connection.execute(POINT[self.meta.format], (key,)).fetchone()
        except sqlite_snapshot.FAILURES as error:
            raise translated(error, self.path) from error
        if fields is None:
            self._check_missing([key])
        return None if fields is None else self._checked(key, fields)

    def _check_missing(self, keys: Iterable[str]) -> None:
        """Raise CorruptStore if damage may be hiding one of `keys`, which SQLite has not found.

        Say a flipped bit has turned "k5" into "k7". The search for "k5" then fails, and so may that for "k6", which the
        false "k7" sends the wrong way. But a search that a damaged key has misled always ends right beside that key.
        """
        if self._gaps_of is not self.meta:
            self._gaps.clear()
            self._gaps_of = self.meta
        with errors(self.path), self._transaction() as connection:
            for key in keys:
                for low, high in self._gaps:
                    if (low is None or low < key) and (high is None or key < high):
                        break  # its neighbours were checked recently, and may be large
                else:
                    self._gaps.appendleft(self._gap_around(connection, key))

    def _gap_around(self, connection: sqlite3.Connection, key: str) -> Gap:
        """The keys before and after `key`. Raises CorruptStore if one of their rows is damaged."""
        low = high = None
        for fields in connection.execute(NEIGHBOURS.format(*[ends_column(self.meta.format)] * 2), (key,)).fetchall():
            # A checkpoint may just have written the row in a newer format than `meta` knows.
            if not sqlite_snapshot.is_intact(fields[0], fields[1:]) and (
                sqlite_snapshot.read_meta(connection, self.path).format == self.meta.format
            ):
                raise sqlite_snapshot.damaged_row(self.path, fields[0])
            low, high = (fields[0], high) if fields[0] < key else (low, fields[0])
        return low, high

    def rows_of(self, keys: Sequence[str], bytes_max: int, blind: Collection[str] = ()) -> Rows:
        """The rows of `keys`, with None for those that don't exist. Once the values exceed `bytes_max`, it stops, and
        leaves the other keys out. The keys in `blind` are about to be put, whether or not they exist."""
        rows: Rows = {}
        try:
            with closing(select_in(self._connection, MANY.format(ends_column(self.meta.format)), keys)) as found:
                for fields in found:
                    row = rows[fields[0]] = self._checked(fields[0], fields[1:])  # the key, then the row
                    bytes_max -= len(row[VALUE])
                    if bytes_max < 0:
                        return rows
        except sqlite_snapshot.FAILURES as error:
            raise translated(error, self.path) from error
        # Checking the neighbours of each new key, too, would slow plain puts down by a third.
        if missing := [key for key in filterfalse(blind.__contains__, keys) if key not in rows]:
            self._check_missing(missing)
        return dict.fromkeys(keys) | rows

    def keys(self, start: str, end: str | None, reverse: bool, expected: int) -> Iterator[list[str]]:
        """Yield the keys in the range as lists: first the `expected` number, and then more at a time. The keys of a
        running checkpoint may be missing.

        No checksum is compared here, but a key that is out of order raises CorruptStore. Any other damaged key in the
        range has no cached row, so the scan reads its row and compares the checksum then.
        """
        if not self.meta.count:
            return
        keys: list[str] = []
        count = 0
        try:
            cursor, is_inside = self._keys_from(start, end, reverse)
            inside = takewhile(is_inside, cursor)
            while True:
                count = min(expected if expected > 0 else 4 * count + 1, LISTED_KEYS_MAX)
                expected -= count
                # One extra key is held back, so that each key is compared with both of its neighbours.
                keys += [key for (key,) in islice(inside, count + 1 - len(keys))]
                self._check_order(keys, reverse)
                if len(keys) <= count:
                    break
                yield keys[:count]
                del keys[:count]
            # If a flipped bit turns "p/150" into "q/150", the prefix "p/" seems to end there. But "p/151" follows.
            if (following := cursor.fetchone()) and is_inside(following):
                raise corrupt(self.path, f"the key next to {following[0]!r} is out of order")
        except TypeError:
            raise corrupt(self.path, "a key is not text") from None
        except sqlite_snapshot.FAILURES as error:
            raise translated(error, self.path) from error
        if keys:
            yield keys

    def _keys_from(self, start: str, end: str | None, reverse: bool) -> tuple[sqlite3.Cursor, Callable[[Any], bool]]:
        """A cursor that begins where a scan does and runs past its range, and a test for the results in the range."""
        where, bounds = in_range("", end) if reverse else in_range(start, None)
        order = "DESC" if reverse else "ASC"
        cursor = self._connection.execute(f"SELECT key FROM kv WHERE {where} ORDER BY key {order}", bounds)
        if reverse:
            return cursor, partial(le, (start,))
        return cursor, bool if end is None else partial(gt, (end,))

    def _check_order(self, keys: list[str], reverse: bool) -> None:
        previous = None
        for key in reversed(keys) if reverse else keys:
            if type(key) is not str or (previous is not None and previous >= key):
                raise sqlite_snapshot.damaged_row(self.path, key)
            previous = key

    def rows(self, start: str, end: str | None, reverse: bool, *, skip_changed: bool) -> Iterator[tuple[str, Row]]:
        """The rows in the range, read lazily. With `skip_changed`, keys with a newer row in memory are left out."""
        return sqlite_snapshot.select_rows(
            self._connection, self.path, self.meta.format, start, end, reverse, skip_changed=skip_changed
        )

    def ends_after(self, end: End) -> list[End]:
        """The next few keys that expire after `end`, in the order of their ends."""
        if self.meta.format < ENDS_FORMAT:
            return []
        with errors(self.path):
            found: list[End] = self._connection.execute(ENDS_AFTER, end).fetchall()
        if not all(type(ends_ms) is int and type(key) is str for ends_ms, key in found):
            raise corrupt(self.path, "invalid entry in the expiry index")
        return found

    def has_ended(self, start: str, end: str | None, earliest_ms: int, clock_ms: int, *, by_ends: bool) -> bool:
        """Whether a key in the range has `earliest_ms <= ends < clock_ms`, and no newer row in memory. SQLite goes
        through the range, or `by_ends` through all keys that have ended."""
        if self.meta.format < ENDS_FORMAT:
            return False
        # SQLite uses no index for a column with a `+`.
        key, ends = ("+key", "ends") if by_ends else ("key", "+ends")
        where = f"{ends} >= :earliest AND {ends} > 0 AND {ends} < :clock AND {key} >= :start"
        if end is not None:
            where += f" AND {key} < :end"
        bounds = {"earliest": earliest_ms, "clock": clock_ms, "start": start, "end": end}
        sql = f"SELECT 1 FROM kv WHERE {where} AND NOT changed(key) LIMIT 1"
        with errors(self.path):
            return bool(self._connection.execute(sql, bounds).fetchall())

    def _checked(self, key: str, fields: tuple[Any, ...]) -> Row:
        """`fields` as a row. Raises CorruptStore if their checksum, which also covers `key`, is wrong."""
        if not sqlite_snapshot.is_intact(key, fields):
            raise sqlite_snapshot.damaged_row(self.path, key)
        return fields

    def begin_count(self, start: str, end: str | None, *, for_worker: bool) -> tuple[int, Callable[[int], int]]:
        """Begin a transaction that counts the keys in the range. With `for_worker`, it gets a connection of its own,
        for use on a worker thread.

        Returns the applied index that the transaction sees, and a function that the caller must call once. The function
        counts up to the limit that it is given (-1: no limit), and ends the transaction.
        """
        with errors(self.path), ExitStack() as opened:
            connection = sqlite_snapshot.connect(self.disk, self.path) if for_worker else self._connection
            if for_worker:
                opened.callback(connection.close)
            connection.execute("BEGIN")
            opened.callback(connection.execute, "ROLLBACK")  # an open transaction would hide later checkpoints
            # The first read pins the version of the database that this transaction sees.
            applied = sqlite_snapshot.read_meta(connection, self.path).applied
            transaction = opened.pop_all()
        where, bounds = in_range(start, end)
        sql = f"SELECT count(*) FROM (SELECT 1 FROM kv WHERE {where} LIMIT ?)"

        def count(limit: int) -> int:
            with errors(self.path), transaction:
                (found,) = connection.execute(sql, (*bounds, limit)).fetchone()
            return int(found)

        return applied, count

    # --- the history --------------------------------------------------------------------------------------------

    def history(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record]:
        """The changes to the keys in the range, after the revision `after` and up to `upto`. Raises Compacted if a
        checkpoint has dropped some of them."""
        low = self.meta.kept.first_id(after + 1)
        high = self.meta.kept.first_id(upto + 1)
        while found := self._changes(low, high, start, end, reverse):
            for _, record in found:
                yield record
            last_id, _ = found[-1]
            if reverse:
                high = last_id
            else:
                low = last_id + 1

    def replaced(self, rev: int, key: str) -> Row | None:
        """The row that the put of `key` at `rev` has replaced, if that was the key's first change after a checkpoint.

        Until the next checkpoint, it is the key's row in the file, and then it is in the history. A worker may commit
        that checkpoint at any moment, so this asks the file itself how far it is.
        """
        with errors(self.path), self._transaction() as connection:
            meta = sqlite_snapshot.read_meta(connection, self.path)
            if meta.applied < rev:
                fields = connection.execute(POINT[meta.format], (key,)).fetchone()
                return None if fields is None else self._checked(key, fields)
            id = meta.kept.first_id(rev)
            found = sqlite_history.read(connection, meta.format, meta.kept.origin, id, id + 1)
            return next((old for _, (*_, old, _) in found), None)

    def _changes(self, low: int, high: int, start: str, end: str | None, reverse: bool) -> list[tuple[int, Record]]:
        """The next few changes with `low <= id < high`; see sqlite_history.read. If a checkpoint has dropped some of
        them meanwhile, this updates `meta` and raises Compacted."""
        with errors(self.path), self._transaction() as connection:
            kept = sqlite_snapshot.read_meta(connection, self.path).kept
            if kept.origin != self.meta.kept.origin or low < kept.first_id(kept.floor + 1):
                self.meta = replace(self.meta, kept=kept)
                oldest = kept.floor + 1
                raise Compacted(f"The history before revision {oldest} has been compacted.", oldest=oldest)
            return sqlite_history.read(connection, self.meta.format, kept.origin, low, high, start, end, reverse)

    # --- the versions of keys -----------------------------------------------------------------------------------

    def versions(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record | None]:
        """See `sqlite_versions.read`."""
        with errors(self.path):
            yield from sqlite_versions.read(self._connection, after, upto, start, end, reverse)

    def newest_version_from(self, at_ms: int, start: str = "", end: str | None = None) -> int:
        """See `sqlite_versions.newest_from`."""
        with errors(self.path):
            return sqlite_versions.newest_from(self._connection, at_ms, start, end)

    def latest_versions(self, key: str) -> list[int]:
        """See `sqlite_versions.latest`."""
        with errors(self.path):
            return sqlite_versions.latest(self._connection, key, self.meta.applied)

    def version_losses(self) -> dict[str, int]:
        """See `version_gaps.losses`."""
        with errors(self.path):
            return sqlite_times.read(self._connection, "losses")[1]

    def version_gaps(self) -> dict[str, int]:
        """See `version_gaps.read`."""
        with errors(self.path):
            return version_gaps.read(self._connection, self.meta.applied)
