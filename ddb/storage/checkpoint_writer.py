"""Writing a checkpoint: a worker thread brings the snapshot file up to date.

While this thread runs Python code, it holds the global lock, and the event loop has to wait. So it passes hundreds of
rows to SQLite in one statement (sqlite_rows.py), and pauses in between. It sorts the keys, so that SQLite fills one
page after another.
"""

from __future__ import annotations

import logging
import sqlite3
import time
from bisect import bisect_left
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from ddb.errors import CorruptStore, ReadOnly, StartupError
from ddb.state.history import Extract
from ddb.state.system_records import Records
from ddb.state.table import Rows
from ddb.storage import sqlite_history, sqlite_snapshot, sqlite_times, sqlite_versions
from ddb.storage.disk import pause, remove_database
from ddb.storage.header_cache import HeaderCache
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_rows import RowWriter
from ddb.storage.sqlite_snapshot import FREE_SPACE_FACTOR, Meta, errors, translated
from ddb.util.terminal import DETAIL

logger = logging.getLogger(__name__)


KEYS_AT_ONCE: Final = 512  # the worker writes this many keys, and then pauses so that the event loop can run
RUN_KEYS: Final = 2048  # the worker sorts this many keys, in under a millisecond, and then pauses
SAMPLED_EVERY: Final = 64
COPIED_AT_ONCE: Final = 32  # rows copied to a new file in one step; few, because their values may be large
# SQLite's page cache for a checkpoint. It can be small, because sorted keys seldom need the same page twice.
WRITER_CACHE_KIB: Final = 4 << 10
# `shrink` does nothing if the file has at most this many free pages (1 MiB), which the next checkpoint can reuse.
UNUSED_PAGES_MIN: Final = 256
SHRINK_PAGES: Final = 512  # how many pages one call of `shrink` returns to the operating system


class _VersionsDamaged(Exception):
    """A checkpoint found damage while it wrote the versions of keys, and must start over without them."""


class Checkpoint:
    """A running checkpoint. It writes the changed `rows`, the system `records`, an `extract` of the history, the
    `versions` and the `times` to `file`, as the state `meta`. It also updates these rows in the header cache `headers`.

    It calls `pause_or_cancel()` every few hundred rows, which may raise to cancel it. On a full disk it calls
    `lend_space(keeps_half)`, which returns whether it has freed some of the ballast (ballast.py).
    """

    def __init__(
        self,
        file: SnapshotFile,
        meta: Meta,
        rows: Rows,
        records: Records,
        extract: Extract,
        *,
        versions: sqlite_versions.Update,
        times: dict[str, Any],
        headers: HeaderCache,
        pause_or_cancel: Callable[[], None],
        lend_space: Callable[[bool], bool],
    ) -> None:
        self.meta = meta
        self.records = records
        self.new: Path | None = None  # a database that replaces the file when the checkpoint is finished
        self.failure = ""  # why `write_without` has made no `new` database
        self._file = file
        self._rows = rows
        self._extract = extract
        self._versions = versions
        self._writes_versions = False
        self._times = times
        self._headers = headers
        self._pause_or_cancel = pause_or_cancel
        self._lend_space = lend_space

    def __repr__(self) -> str:
        return f"checkpoint applied={self.meta.applied} rows={len(self._rows)}"

    def write(self) -> None:
        """Write the rows and the state in one transaction, durably; for a worker thread.

        On a full disk, this borrows reserved space (ballast.py) and tries again. Deleting keys must free space, but
        SQLite needs space to delete them. So an attempt that can't enlarge the file may borrow more, and the last one
        writes all remaining rows to a `new` file instead.

        Raises ReadOnly if the disk is full. The caller then abandons the checkpoint, and a later one may succeed.
        Raises CorruptStore or OSError if the file can't be used any more.
        """
        borrower = _Borrower(self._file, self._lend_space)
        for attempt, grows in self._attempts():
            try:
                return borrower.run(attempt, grows)
            except ReadOnly as error:
                if not sqlite_snapshot.is_full(error):
                    raise
                failure = error
            except _VersionsDamaged:
                return self.write()
        raise failure

    def write_without(self, keys: tuple[str, str | None]) -> None:
        """Like `write`, but drop the versions of a range of `keys`. Then make a `new` database without a trace of
        deleted rows."""
        self._versions = self._versions._replace(purged=keys)
        self.write()
        if self.new is not None:
            return  # it has neither history nor versions
        file = self._file
        try:
            if not self._writes_versions:
                raise ReadOnly("The disk is full. Free some space.")
            self.new = sqlite_snapshot.copy(file.disk, file.path, Path(f"{file.path}.new"), compacts=True).path
        except (ReadOnly, StartupError, OSError) as error:  # the checkpoint itself has succeeded
            self.failure = str(error)

    def _attempts(self) -> Iterator[tuple[Callable[[], None], bool]]:
        """The ways to write, in the order in which to try them, and whether each may keep the space that it takes."""
        file = self._file
        adds_keys = self.meta.count > file.meta.count
        grows = adds_keys or self._has_history or bool(self._versions.records)
        if file.has_damaged_versions:  # SQLite can't drop a damaged table
            file.expect_in_place()
            if file.disk.free_bytes(file.path.parent) > FREE_SPACE_FACTOR * file.disk.size(file.handle):
                logger.warning("The versions of keys in %s are damaged. Dropping them, and the history.", file.path)
                yield partial(self._write_new, may_grow=True), True
        yield self._write, grows
        # More keys may well take less space, for example if small results replace the large items of a queue.
        if not adds_keys or None in self._rows.values():
            if grows:
                yield partial(self._write, may_grow=False), False
            yield self._write_new, False

    @property
    def _has_history(self) -> bool:
        return self._extract.floor < self.meta.applied

    def _write(self, may_grow: bool = True) -> None:
        started = time.monotonic()
        file = self._file
        with (
            errors(file.path),
            file.disk.flushing(file.path, file.handle),
            closing(file.connect_to_write()) as connection,
        ):
            connection.execute(f"PRAGMA cache_size=-{WRITER_CACHE_KIB}")
            # SQLite saves each page that an INSERT of many rows changes, in case that statement fails. In a temporary
            # file, that would be more writing than the checkpoint itself.
            connection.execute("PRAGMA temp_store=MEMORY")
            # First move SQLite's write-ahead log into the database. On a full disk this raises, which keeps the
            # write-ahead log from growing further.
            connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
            if not may_grow:
                _limit_growth(connection, 0)
            elif self._has_history:
                # New pages must fit twice. A commit that is stuck in the write-ahead log blocks all later ones, even
                # those that delete. It is better to fail, because the next checkpoint then drops the history.
                _limit_growth(connection, file.disk.free_bytes(file.path.parent) // 2)
            try:
                connection.execute("BEGIN IMMEDIATE")
                sqlite_snapshot.raise_format(connection, file.path, self.meta.format)
                if self._times and may_grow:  # on a full disk, a later checkpoint makes up for them
                    sqlite_times.write(connection, self.meta.applied, self._times)
                self._writes_versions = may_grow and not file.has_damaged_versions
                if self._writes_versions:
                    self._write_versions(connection)
                self._write_changes(connection, RowWriter(connection, self.meta.format), self._extract)
            finally:  # a commit that ran out of space must not keep the space that it took
                if connection.in_transaction:
                    connection.execute("ROLLBACK")
                _empty_wal(connection, file)
        logger.info("%r written in %.3f s", self, time.monotonic() - started, extra=DETAIL)

    def _write_versions(self, connection: sqlite3.Connection) -> None:
        path = self._file.path
        try:
            with errors(path):
                # If a damaged pointer led to another table's page, deleting a version would free that page.
                may_check = sqlite3.sqlite_version_info >= (3, 33) and sqlite_versions.exists(connection)
                if may_check and (damage := sqlite_snapshot.page_damage(connection, path, "versions")):
                    raise sqlite_snapshot.corrupt(path, damage)
                sqlite_versions.write(connection, self._versions, self._file.meta.applied, self.meta.applied)
        except CorruptStore as error:
            self._file.has_damaged_versions = True
            raise _VersionsDamaged from error

    def _write_new(self, may_grow: bool = False) -> None:
        """Write all rows to a new file, without history and versions. Unless it `may_grow`, this raises ReadOnly if
        the file would be larger than the old one."""
        file = self._file
        new = sqlite_snapshot.make_new(file.disk, file.path)
        with (
            errors(file.path),
            closing(file.connect_to_write()) as old,
            closing(sqlite_snapshot.connect(file.disk, new)) as connection,
        ):
            (old_pages,) = old.execute("PRAGMA page_count").fetchone()
            connection.execute("BEGIN")
            if not may_grow:  # beyond this size, SQLite says that the disk is full
                connection.execute(f"PRAGMA max_page_count={old_pages}")
            sqlite_snapshot.raise_format(connection, new, self.meta.format)
            writer = RowWriter(connection, self.meta.format)
            old_rows = sqlite_snapshot.select_rows(old, file.path, file.meta.format)
            unchanged = ((key, row) for key, row in old_rows if key not in self._rows)
            while some := dict(islice(unchanged, COPIED_AT_ONCE)):
                self._pause_or_cancel()
                writer.write(list(some), some)
            sqlite_snapshot.write_records(connection, dict(sqlite_snapshot.select_records(old, file.path)))
            self._write_changes(connection, writer, Extract([], self.meta.applied, 0))
        self.new = new
        logger.info("%r written to a new file", self, extra=DETAIL)

    def _write_changes(self, connection: sqlite3.Connection, writer: RowWriter, extract: Extract) -> None:
        """Write the changed rows and system records, the history and `meta` in the open transaction, and commit it."""
        before = sqlite_snapshot.read_meta(connection, self._file.path)
        # The history comes first, because it copies some of the rows that are about to be replaced.
        kept = sqlite_history.write(connection, self.meta.format, extract, before.kept, before.applied)
        for keys in sorted_keys(self._rows):
            self._pause_or_cancel()
            self._headers.update(keys, self._rows)
            writer.write(keys, self._rows)
        sqlite_snapshot.write_records(connection, self.records)
        self.meta = replace(self.meta, kept=kept)
        sqlite_snapshot.write_meta(connection, self.meta)
        connection.execute("COMMIT")


class _Borrower:
    """Works on `file`, and on a full disk tries again for as long as `lend_space` frees more."""

    def __init__(self, file: SnapshotFile, lend_space: Callable[[bool], bool]) -> None:
        self._file = file
        self._lend_space = lend_space
        self._is_loan_gone = False

    def run[T](self, work: Callable[[], T], grows: bool) -> T:
        """Do `work`. Half of the ballast stays if it `grows` the file, or if another program takes what is lent."""
        file = self._file
        before_loan_bytes = -1
        while True:
            try:
                return work()
            except ReadOnly as error:
                if not sqlite_snapshot.is_full(error):
                    raise
                sqlite_snapshot.expect_full(file.disk, file.path)
                remove_database(file.disk, Path(f"{file.path}.new"))
                room_bytes = file.disk.free_bytes(file.path.parent) + file.disk.size(file.handle)
                if before_loan_bytes >= 0:
                    self._is_loan_gone = room_bytes <= before_loan_bytes
                before_loan_bytes = room_bytes
                if not self._lend_space(grows or self._is_loan_gone):
                    raise


def _limit_growth(connection: sqlite3.Connection, growth_bytes: int) -> None:
    """Have SQLite report a full disk if the database would grow by more than `growth_bytes`."""
    (pages,) = connection.execute("PRAGMA page_count").fetchone()
    (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
    (pages_max,) = connection.execute("PRAGMA max_page_count").fetchone()
    connection.execute(f"PRAGMA max_page_count={min(pages_max, pages + growth_bytes // page_bytes)}")


def shrink(file: SnapshotFile, lend_space: Callable[[bool], bool]) -> bool:
    """Return some unused pages of the file to the operating system; for a worker thread. It takes a few milliseconds.
    Returns whether to call it again. Raises ReadOnly if the disk is full or the file is locked, CorruptStore if the
    file is damaged, and OSError if the disk fails."""
    return _Borrower(file, lend_space).run(partial(_shrink, file), grows=False)


def _shrink(file: SnapshotFile) -> bool:
    with errors(file.path), closing(file.connect_to_write()) as connection:
        # The last commit may have had no room to move out of the write-ahead log.
        (_, wal_pages, moved_pages) = connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
        if moved_pages == wal_pages > 0:
            _empty_wal(connection, file)
        (pages,) = connection.execute("PRAGMA page_count").fetchone()
        (unused,) = connection.execute("PRAGMA freelist_count").fetchone()
        (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
        free_pages = file.disk.free_bytes(file.path.parent) // page_bytes
        if unused <= max(UNUSED_PAGES_MIN, min(pages // 10, free_pages)):
            return False
        connection.execute("BEGIN IMMEDIATE")
        for _ in range(min(SHRINK_PAGES, unused)):
            connection.execute("PRAGMA incremental_vacuum(1)")  # sqlite3 frees one page a call, whatever the number
        connection.execute("COMMIT")
        (left,) = connection.execute("PRAGMA freelist_count").fetchone()
        return _empty_wal(connection, file) and bool(left < unused)


def _empty_wal(connection: sqlite3.Connection, file: SnapshotFile) -> bool:
    """Move the committed pages from SQLite's write-ahead log (WAL) into the database file, and truncate the WAL.
    Returns whether that was possible.

    A full disk is no failure here, and neither is a reader that blocks the move. The commit is durable in the
    write-ahead log, and the next checkpoint tries again.
    """
    if file.is_scrubbing:
        return False  # SQLite would wait for that reader in vain
    path = file.path
    try:
        (busy, _, _) = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        if busy:
            logger.warning("%s has an active reader; its -wal file will grow until the reader finishes.", path)
        return not busy
    except sqlite3.OperationalError as error:
        if not isinstance(translated(error, path), ReadOnly):
            raise
        logger.warning("Could not truncate %s-wal because the disk is full. Free some space.", path)
        return False


def sorted_keys(rows: Rows) -> Iterator[list[str]]:
    """Yield the keys of `rows` in order, a few hundred at a time.

    One large sort would hold Python's global lock, and block the event loop. So this is a sample sort: it sorts short
    runs of keys, picks boundary keys from them, and then sorts the keys between two boundaries at a time.
    """
    keys = iter(rows)
    runs: list[list[str]] = []
    while run := sorted(islice(keys, RUN_KEYS)):
        runs.append(run)
        pause()
    samples = sorted([key for run in runs for key in run[::SAMPLED_EVERY]])
    starts = [0] * len(runs)
    for cut in [*samples[:: RUN_KEYS // SAMPLED_EVERY], None]:
        section: list[str] = []
        for number, run in enumerate(runs):
            end = len(run) if cut is None else bisect_left(run, cut, starts[number])
            section += run[starts[number] : end]
            starts[number] = end
        section.sort()
        for first in range(0, len(section), KEYS_AT_ONCE):
            yield section[first : first + KEYS_AT_ONCE]
