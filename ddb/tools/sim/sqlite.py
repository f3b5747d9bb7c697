"""SQLite databases in simulated files.

A connection loads the content of the simulated file into a SQLite database in memory, and writes the whole database
back after each commit. So a connection sees what the file holds, or what it held when the transaction began. When a
statement returns, what it committed is in the file.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, Final, Protocol, cast

from ddb.errors import StartupError

SYNCHRONOUS_FULL: Final = 2
NOT_WRITING: Final = frozenset({"SELECT", "PRAGMA", "BEGIN", "ROLLBACK", "EXPLAIN", "VALUES"})

Parameters = Any


class File(Protocol):
    """The simulated file of a database."""

    now: bytearray
    version: int  # changes whenever `now` does


class Disk(Protocol):
    """The simulated disk with that file."""

    def expect_up(self) -> None:
        """Raise Crash if the disk is down."""

    def commit(self, file: Any, content: bytes, durable: bool) -> None:
        """Replace what `file` holds. Raises sqlite3.OperationalError if the disk refuses it."""

    def closed(self, handle: int) -> None:
        """Forget the connection `handle`, which has been closed."""


def expect_serialize() -> None:
    """Raise StartupError if this SQLite can't turn a database into bytes."""
    if not hasattr(sqlite3.Connection, "serialize"):
        raise StartupError(
            f"The simulator requires `serialize`, which this Python's SQLite {sqlite3.sqlite_version} lacks. Use a "
            "Python built with SQLite 3.36 or later."
        )


class SimConnection:
    """The part of `sqlite3.Connection` that ddb uses. A statement fetches all its rows at once, so they are consistent
    even if the file changes while the caller iterates."""

    __slots__ = ("_disk", "_file", "_handle", "_loaded", "_open", "_sqlite", "_synchronous", "_version")

    def __init__(self, disk: Disk, handle: int, file: File) -> None:
        self._disk = disk
        self._handle = handle
        self._file = file
        self._open = True
        self._sqlite = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        self._loaded = b""
        self._version = -1  # the file's version when it was last loaded
        self._synchronous = SYNCHRONOUS_FULL

    @property
    def in_transaction(self) -> bool:
        return self._open and self._sqlite.in_transaction

    def execute(self, sql: str, parameters: Parameters = (), /) -> sqlite3.Cursor:
        """Run a statement. The result supports only reading rows, not the rest of a cursor's interface."""
        self._refresh()
        cursor = self._sqlite.execute(sql, parameters)
        rows = None if cursor.description is None else _Rows(cursor.fetchall())
        if sql.startswith("PRAGMA synchronous="):
            (self._synchronous,) = self._sqlite.execute("PRAGMA synchronous").fetchone()
        self._write_back(sql)
        return cursor if rows is None else cast(sqlite3.Cursor, rows)

    def executemany(self, sql: str, parameters: Iterable[Parameters], /) -> sqlite3.Cursor:
        self._refresh()
        cursor = self._sqlite.executemany(sql, parameters)
        self._write_back(sql)
        return cursor

    def create_function(self, name: str, arguments: int, function: Callable[..., Any], /) -> None:
        self._sqlite.create_function(name, arguments, function)

    def set_progress_handler(self, handler: Callable[[], bool] | None, steps: int, /) -> None:
        self._sqlite.set_progress_handler(handler, steps)

    def getlimit(self, category: int, /) -> int:
        return self._sqlite.getlimit(category)

    def backup(self, target: SimConnection, **options: Any) -> None:
        self._refresh()
        target._refresh()
        self._sqlite.backup(target._sqlite, **options)
        target._write_back("BACKUP")

    def close(self) -> None:
        """Close the connection. This changes nothing on the disk, and works even if the disk is down."""
        if self._open:
            self._open = False
            self._sqlite.close()
            self._disk.closed(self._handle)

    def _refresh(self) -> None:
        """Reload the database if its file has changed, except within a transaction, which keeps its snapshot."""
        self._disk.expect_up()
        if not self._open:
            raise sqlite3.ProgrammingError("Cannot operate on a closed database.")
        file = self._file
        if self._version != file.version and not self._sqlite.in_transaction:
            content = bytes(file.now)
            self._sqlite.deserialize(content or _empty_database())
            self._loaded = content
            self._version = file.version

    def _write_back(self, sql: str) -> None:
        """Write what the statement has committed, if anything, into the file."""
        if self._sqlite.in_transaction or sql.split(None, 1)[0].upper() in NOT_WRITING:
            return
        content = _unsigned(self._sqlite.serialize())
        if content == (self._loaded or _empty_database()):
            return
        file = self._file
        version = self._version
        self._version = -1  # if the commit fails, this makes the next statement reload the file
        if version != file.version:
            raise sqlite_error(sqlite3.SQLITE_BUSY, "database is locked")
        self._disk.commit(file, content, self._synchronous >= SYNCHRONOUS_FULL)
        self._loaded = content
        self._version = file.version


class _Rows:
    """The rows of a statement, read as from a cursor."""

    def __init__(self, rows: list[Any]) -> None:
        self._rows = iter(rows)

    def __iter__(self) -> Iterator[Any]:
        return self._rows

    def fetchone(self) -> Any:
        return next(self._rows, None)

    def fetchall(self) -> list[Any]:
        return list(self._rows)


def sqlite_error(code: int, text: str) -> sqlite3.OperationalError:
    """Build an error as the sqlite3 module would raise it, with `code` as its `sqlite_errorcode`."""
    error = sqlite3.OperationalError(text)
    error.sqlite_errorcode = code
    return error


def _unsigned(content: bytes) -> bytes:
    """Zero the header field that records which version of SQLite wrote the database (fileformat2.html §1.3.14). So the
    bytes, and with them the simulation, are the same on every machine."""
    return content[:96] + bytes(4) + content[100:]


@cache
def _empty_database() -> bytes:
    """A database of one page without tables. SQLite can't load empty bytes."""
    connection = sqlite3.connect(":memory:", isolation_level=None)
    try:
        connection.execute("PRAGMA auto_vacuum=INCREMENTAL")  # as ddb sets it; it can't be changed later
        connection.execute("CREATE TABLE made (and_gone)")
        connection.execute("DROP TABLE made")
        connection.execute("VACUUM")
        return _unsigned(connection.serialize())
    finally:
        connection.close()
