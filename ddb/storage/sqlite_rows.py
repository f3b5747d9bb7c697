"""How keys and values are stored in the snapshot file, so that it takes little more space than the data.

SQLite keeps a row on one page only if four such rows fit there. The rest of a longer one gets pages of its own, so
1,000 bytes would take 4,500. Therefore a longer value goes to the table `parts`, cut into up to four equal parts that
fill the pages. Its row in `kv` says where they begin. The view `data` shows every key with its value.

Format 6 adds the column `ends` for keys that expire. A file stays in format 5 until the first write with a `ttl`, so
that an older version can still open it. `ends_column` and `insert_with_ends` hide this difference.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Generator, Mapping, Sequence
from typing import Any, Final

from ddb.errors import invariant
from ddb.state.table import Row

PARTS_MAX: Final = 4  # the most parts that one value is cut into
PART_BYTES_MAX: Final = 1008  # four parts of this size fill one 4 KiB page of SQLite
# A key and its value stay in one row of `kv` up to this size. SQLite's limit is 1,002 bytes, which includes the other
# columns.
ROW_BYTES_MAX: Final = 960
# An INSERT has one of these numbers of rows, so that sqlite3 can reuse a few compiled statements.
STATEMENT_ROWS: Final = (512, 64, 8, 1)

KV: Final = (
    "CREATE TABLE kv (key TEXT PRIMARY KEY, value TEXT, rev INT, created INT, version INT, crc INT, parts INT) "
    "WITHOUT ROWID"
)
PARTS: Final = "CREATE TABLE parts (id INTEGER PRIMARY KEY, part BLOB)"
DATA: Final = (
    "CREATE VIEW data AS SELECT key, coalesce(value, (SELECT group_concat(part, '') FROM (SELECT part FROM parts "
    f"WHERE id BETWEEN kv.parts AND kv.parts + {PARTS_MAX - 1} ORDER BY id))) AS value, "
    "rev, created, version, crc FROM kv"
)

ENDS_FORMAT: Final = 6
ENDS_COLUMN: Final = "ends INT DEFAULT 0"
DATA_WITH_ENDS: Final = DATA.replace("crc FROM kv", "crc, ends FROM kv")
EXPIRING: Final = "CREATE INDEX expiring ON kv (ends) WHERE ends > 0"


class RowWriter:
    """Writes rows inside the open transaction of `connection`, to a file of this `format`.

    One statement writes hundreds of rows. SQLite releases Python's global lock during a statement, so with one
    statement for each row, this thread would have to wait for the lock after every row.
    """

    def __init__(self, connection: sqlite3.Connection, format: int) -> None:
        self._connection = connection
        self._format = format
        (last,) = connection.execute("SELECT max(id) FROM parts").fetchone()
        self._has_parts = last is not None
        self._next = 0 if last is None else (last // PARTS_MAX + 1) * PARTS_MAX

    def write(self, keys: Sequence[str], rows: Mapping[str, Row | None]) -> None:
        """Write the `rows` of a few hundred `keys`. A key whose row is None is deleted. Raises sqlite3.Error."""
        places = self._places(keys)
        unused = {part for place in places.values() for part in range(place, place + PARTS_MAX)}
        written: list[Any] = []
        parts: list[Any] = []
        removed: list[str] = []
        for key in keys:
            row = rows[key]
            if row is None:
                removed.append(key)
                continue
            value, rev, created, version, crc, ends_ms = row
            if len(value) + 4 * len(key) <= ROW_BYTES_MAX or len(value) + len(key.encode()) <= ROW_BYTES_MAX:
                written += (key, value, rev, created, version, crc, None, ends_ms)
                continue
            place = places.get(key)
            if place is None:
                place = self._next
                self._next += PARTS_MAX
            written += (key, None, rev, created, version, crc, place, ends_ms)
            if len(value) > PARTS_MAX * PART_BYTES_MAX:
                insert(self._connection, "parts", "(?, ?)", [place, value])
                unused.discard(place)
                continue
            part_count = -(-len(value) // PART_BYTES_MAX)  # both divisions round up
            part_bytes = -(-len(value) // part_count)
            for part, first in enumerate(range(0, len(value), part_bytes), place):
                parts += (part, value[first : first + part_bytes])
                unused.discard(part)
        insert_with_ends(self._connection, self._format, "kv", "(?, CAST(? AS TEXT), ?, ?, ?, ?, ?, ?)", written)
        insert(self._connection, "parts", "(?, ?)", parts)
        if removed:
            execute_in(self._connection, "DELETE FROM kv WHERE key IN", removed)
        if unused:
            execute_in(self._connection, "DELETE FROM parts WHERE id IN", sorted(unused))

    def _places(self, keys: Sequence[str]) -> dict[str, int]:
        """For each of `keys` whose value is stored in the table `parts`, the id of its first part."""
        if not self._has_parts:
            return {}
        return dict(execute_in(self._connection, "SELECT key, parts FROM kv WHERE parts IS NOT NULL AND key IN", keys))


def ends_column(format: int) -> str:
    """The SQL that selects when a row ends, in a file of this `format`."""
    return "ends" if format >= ENDS_FORMAT else "0"


def insert_with_ends(connection: sqlite3.Connection, format: int, table: str, row: str, fields: list[Any]) -> None:
    """Like `insert`, for rows whose last field is `ends`. That field is left out if the file's `format` lacks it."""
    if format < ENDS_FORMAT:
        width = row.count("?")
        invariant(not any(fields[width - 1 :: width]), "only a file of format 6 has keys that expire")
        del fields[width - 1 :: width]
        row = row.removesuffix(", ?)") + ")"
    insert(connection, table, row, fields)


def insert(connection: sqlite3.Connection, table: str, row: str, fields: list[Any]) -> None:
    """Insert or replace rows with a few statements. `row` is the SQL for one row, such as "(?, ?)". `fields` has the
    values of all rows in one flat list."""
    first = 0
    width = row.count("?")
    rows_max = max(1, _variables_max(connection) // width)
    for count in (min(count, rows_max) for count in STATEMENT_ROWS):
        while len(fields) - first >= count * width:
            last = first + count * width
            connection.execute(f"INSERT OR REPLACE INTO {table} VALUES {', '.join([row] * count)}", fields[first:last])
            first = last


def execute_in(connection: sqlite3.Connection, sql: str, values: Sequence[Any]) -> list[Any]:
    """Execute `sql`, which ends in IN, for all `values`, with as few statements as possible. Returns the rows."""
    return list(select_in(connection, sql, values))


def select_in(connection: sqlite3.Connection, sql: str, values: Sequence[Any]) -> Generator[Any]:
    """Like `execute_in`, but it reads the rows one by one. Closing it ends the statement."""
    most = _variables_max(connection)
    for first in range(0, len(values), most):
        some = values[first : first + most]
        # Pad the list to a power of two by repeating its last value, so that sqlite3 can reuse a compiled statement.
        # Compiling one costs as much as looking up five keys.
        count = min(1 << (len(some) - 1).bit_length(), most)
        yield from connection.execute(f"{sql} ({','.join('?' * count)})", [*some, *[some[-1]] * (count - len(some))])


def _variables_max(connection: sqlite3.Connection) -> int:
    """How many `?` a statement may have. That is 999 before SQLite 3.32, and each build may choose its own number."""
    return connection.getlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER)


def in_range(start: str, end: str | None) -> tuple[str, list[str]]:
    """The SQL condition for the keys in a range, and its parameters."""
    return ("key >= ?", [start]) if end is None else ("key >= ? AND key < ?", [start, end])
