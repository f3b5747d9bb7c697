"""The history in the snapshot file: a row for each change.

The first change of a revision has the `id` revision * 2^20, and further changes of the same revision count up from
there. After `ddb restore`, revisions are too high for that, so a base revision, the `origin`, is subtracted first.

A deletion has no `value`. `client` is the session that wrote (0: none, -1: the key expired), `at` is the leader's time
in milliseconds, and `crc` is the checksum of the change. The table `meta` stores the count and the sum of these
checksums (`Kept`), which reveals a missing row. Format 6 adds the column `ends` (sqlite_rows.py). Another table has
the user and the replaced row of each change (sqlite_replaced.py).
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from zlib import crc32

from ddb.state.history import RECORD_REV, Extract, Record
from ddb.state.table import CHECKSUM, VALUE, checksum
from ddb.storage import sqlite_replaced
from ddb.storage.disk import pause
from ddb.storage.sqlite_rows import ends_column, in_range, insert_with_ends

HISTORY: Final = (
    "CREATE TABLE history (id INTEGER PRIMARY KEY, key TEXT, created INT, version INT, client INT, term INT, at INT, "
    "size INT, crc INT, value TEXT)"
)
INSERT: Final = "(?, ?, ?, ?, ?, ?, ?, ?, ?, CAST(? AS TEXT), ?)"
SELECT: Final = (
    "SELECT id, key, h.created, h.version, client, term, at, h.crc, CAST(h.value AS BLOB), {}, {} FROM history AS h"
)
TOTALS: Final = "SELECT count(*), coalesce(sum(crc), 0), coalesce(sum(size), 0) FROM history"
CHANGE_BITS: Final = 20
# Skips the given number of revisions from the newest on, and finds the first change of the next one.
NEWEST_SURPLUS: Final = f"SELECT id FROM history WHERE id % {1 << CHANGE_BITS} = 0 ORDER BY id DESC LIMIT 1 OFFSET ?"
# Adds up sizes from the oldest change on, and stops at the change that reaches the given sum.
OLDEST_BYTES: Final = (
    "SELECT id FROM (SELECT id, sum(size) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING) AS size FROM history) "
    "WHERE size >= ? LIMIT 1"
)
# Ids are computed from `revision - origin`. If that difference reaches this value while no stored change is kept,
# `write` raises the origin, so that ids still fit into 63 bits.
ORIGIN_STEP: Final = 1 << 42
CHANGE_BYTES: Final = 50  # the estimated size of one change in the file, besides its key and value
WRITTEN_AT_ONCE: Final = 512
# Python holds its global lock while it copies the values of a statement to SQLite, so large ones go a few at a time.
WRITTEN_BYTES_AT_ONCE: Final = 512 << 10
READ_AT_ONCE: Final = 50


class Kept(NamedTuple):
    """A summary of the history in the file. It has all changes after the revision `floor`. `change_count` is their
    number, and `sum` the sum of their checksums. Their ids are relative to the revision `origin`."""

    floor: int = 0
    change_count: int = 0
    sum: int = 0
    origin: int = 0

    def first_id(self, rev: int) -> int:
        """The id of the first change of the revision `rev`."""
        return (rev - self.origin) << CHANGE_BITS


@dataclass(slots=True)
class _Totals:
    """The TOTALS of the stored changes. A checkpoint reads them once, and adjusts them as it adds and drops changes."""

    count: int = 0
    sum: int = 0
    size: int = 0


def read(
    connection: sqlite3.Connection,
    format: int,
    origin: int,
    low: int,
    high: int,
    start: str = "",
    end: str | None = None,
    reverse: bool = False,
) -> list[tuple[int, Record]]:
    """Read up to READ_AT_ONCE changes with `low <= id < high` and `start <= key < end`, each with its id, from a
    file of this `format`.

    Raises sqlite3.Error, and ValueError if a change has a wrong checksum.
    """
    keys, bounds = in_range(start, end)
    where = f" WHERE id >= ? AND id < ? AND {keys} ORDER BY id {'DESC' if reverse else 'ASC'} LIMIT ?"
    found: list[tuple[int, Record]] = []
    ends = ends_column(format).replace("ends", "h.ends")
    if sqlite_replaced.exists(connection):
        select = SELECT.format(ends, sqlite_replaced.COLUMNS) + sqlite_replaced.JOIN
    else:
        select = SELECT.format(ends, sqlite_replaced.NO_COLUMNS)
    for fields in connection.execute(select + where, (low, high, *bounds, READ_AT_ONCE)):
        id, key, created, version, client, term, at_ms, crc, value, ends_ms, *more = fields
        rev = origin + (id >> CHANGE_BITS)
        try:
            row = None
            if value is not None:
                row = (value, rev, created, version, checksum(key, value, rev, created, version, ends_ms), ends_ms)
            user, old, old_end = sqlite_replaced.decoded(key, crc, more)
            is_new_key = row is not None and version == 1
            record = (rev, key, row, client, term, at_ms, user, None if is_new_key else old, old_end)
            is_intact = _checksum(id, record) == crc
        except AttributeError, TypeError:
            is_intact = False  # damage has changed the type of a field
        if not is_intact:
            raise ValueError(f"the history of revision {rev} failed its integrity check")
        found.append((id, record))
    return found


def write(connection: sqlite3.Connection, format: int, extract: Extract, before: Kept, applied: int) -> Kept:
    """Write `extract` inside the open transaction, and drop the oldest changes as its `floor` and its limits require.
    `before` describes the history that the file has so far, which ends at the revision `applied`. Returns the new
    summary. Call this before the changed rows are written. Raises sqlite3.Error."""
    floor = extract.floor
    totals = _Totals(*connection.execute(TOTALS).fetchone()) if floor < applied else _Totals()
    if (totals.count, totals.sum) != (before.change_count, before.sum):
        # Some stored changes are missing. Drop the whole stored history, because a new sum would hide the gap.
        floor = max(floor, applied)
    if floor < applied:
        _drop_below(connection, before.first_id(floor + 1), totals)
    else:
        _delete(connection)
        totals = _Totals()
        if floor - before.origin >= ORIGIN_STEP:
            before = Kept(origin=floor)
    records = (record for page in extract.pages for record in page.records if record[RECORD_REV] > floor)
    id = 0
    for some in in_statements(records):
        fields: list[Any] = []
        replaced: list[Any] = []
        for record, size in some:
            rev, key, row, client, term, at_ms, user, old, old_end = record
            id = max(id + 1, before.first_id(rev))
            value, _, created, version, _, ends_ms = row or (None, 0, 0, 0, 0, 0)
            crc = _checksum(id, record)
            fields += (id, key, created, version, client, term, at_ms, size, crc, value, ends_ms)
            replaced += sqlite_replaced.fields_of(id, crc, user, old, old_end)
            totals.sum += crc
            totals.size += size
        totals.count += len(some)
        insert_with_ends(connection, format, "history", INSERT, fields)
        sqlite_replaced.write(connection, format, replaced)
        pause()
    (newest,) = connection.execute("SELECT coalesce(max(id), 0) FROM history").fetchone()
    limits: list[tuple[int]] = []  # for each limit that is exceeded, the id of a change that must go
    if totals.size > extract.bytes_max:
        limits += connection.execute(OLDEST_BYTES, (totals.size - extract.bytes_max,))
    if newest >= before.first_id(floor + extract.revisions_max + 1):  # or there can't be too many revisions
        limits += connection.execute(NEWEST_SURPLUS, (extract.revisions_max,))
    if limits:
        (surplus,) = max(limits)
        floor = before.origin + (surplus >> CHANGE_BITS)
        _drop_below(connection, before.first_id(floor + 1), totals)
    return Kept(floor, totals.count, totals.sum, before.origin)


def in_statements(records: Iterable[Record]) -> Iterator[list[tuple[Record, int]]]:
    """Divide `records` into lists for one statement each. Each record comes with its size in the file."""
    some = []
    total = 0
    for record in records:
        _, key, row, _, _, _, _, old, _ = record
        size = CHANGE_BYTES + len(key) + (len(row[VALUE]) if row else 0) + (len(old[VALUE]) if old else 0)
        some.append((record, size))
        total += size
        if len(some) == WRITTEN_AT_ONCE or total >= WRITTEN_BYTES_AT_ONCE:
            yield some
            some = []
            total = 0
    if some:
        yield some


def _drop_below(connection: sqlite3.Connection, id: int, totals: _Totals) -> None:
    where = f" WHERE id < {id}"
    count, total, size = connection.execute(TOTALS + where).fetchone()
    totals.count -= count
    totals.sum -= total
    totals.size -= size
    _delete(connection, where)


def _delete(connection: sqlite3.Connection, where: str = "") -> None:
    """Delete changes. Without a condition, SQLite frees whole pages instead of one row after another."""
    connection.execute("DELETE FROM history" + where)
    if sqlite_replaced.exists(connection):
        connection.execute("DELETE FROM replaced" + where)


def _checksum(id: int, record: Record) -> int:
    _, key, row, client, term, at_ms, _, _, _ = record
    return crc32(b"%d %d %d %d" % (id, client, term, at_ms), crc32(key.encode()) if row is None else row[CHECKSUM])
