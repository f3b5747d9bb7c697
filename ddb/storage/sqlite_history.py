"""The history in the snapshot file: a row for each change.

The first change of a revision has the `id` revision * 2^20, and further changes of the same revision count up from
there. After `ddb restore`, revisions are too high for that, so a base revision, the `origin`, is subtracted first.

A deletion has no `value`. `client` is the session that wrote (0: none, -1: the key expired), `at` is the leader's time
in milliseconds, and `crc` is the checksum of the change. The table `meta` stores the count and the sum of these
checksums (`Kept`), which reveals a missing row. Format 6 adds the column `ends` (sqlite_rows.py).
"""

from __future__ import annotations

import sqlite3
from itertools import islice
from typing import Any, Final, NamedTuple
from zlib import crc32

from ddb.state.history import RECORD_REV, Extract, Record
from ddb.state.table import CHECKSUM, checksum
from ddb.storage.disk import pause
from ddb.storage.sqlite_rows import ends_column, insert_with_ends

HISTORY: Final = (
    "CREATE TABLE history (id INTEGER PRIMARY KEY, key TEXT, created INT, version INT, client INT, term INT, at INT, "
    "size INT, crc INT, value TEXT)"
)
INSERT: Final = "(?, ?, ?, ?, ?, ?, ?, ?, ?, CAST(? AS TEXT), ?)"
SELECT: Final = "SELECT id, key, created, version, client, term, at, crc, CAST(value AS BLOB), {} FROM history"
TOTALS: Final = "SELECT count(*), coalesce(sum(crc), 0), coalesce(sum(size), 0) FROM history"
CHANGE_BITS: Final = 20
# Skips the given number of revisions from the newest on, and finds the first change of the next one.
NEWEST_SURPLUS: Final = f"SELECT id FROM history WHERE id % {1 << CHANGE_BITS} = 0 ORDER BY id DESC LIMIT 1 OFFSET ?"
# Ids are computed from `revision - origin`. If that difference reaches this value while no stored change is kept,
# `write` raises the origin, so that ids still fit into 63 bits.
ORIGIN_STEP: Final = 1 << 42
CHANGE_BYTES: Final = 50  # the estimated size of one change in the file, besides its key and value
WRITTEN_AT_ONCE: Final = 512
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
    keys = "key >= ?" if end is None else "key >= ? AND key < ?"
    bounds = (start,) if end is None else (start, end)
    where = f" WHERE id >= ? AND id < ? AND {keys} ORDER BY id {'DESC' if reverse else 'ASC'} LIMIT ?"
    found: list[tuple[int, Record]] = []
    for fields in connection.execute(SELECT.format(ends_column(format)) + where, (low, high, *bounds, READ_AT_ONCE)):
        id, key, created, version, client, term, at_ms, crc, value, ends_ms = fields
        rev = origin + (id >> CHANGE_BITS)
        try:
            row = None
            if value is not None:
                row = (value, rev, created, version, checksum(key, value, rev, created, version, ends_ms), ends_ms)
            record = (rev, key, row, client, term, at_ms)
            is_intact = _checksum(id, record) == crc
        except (AttributeError, TypeError):
            is_intact = False  # damage has changed the type of a field
        if not is_intact:
            raise ValueError(f"what it tells of revision {rev} is not what was written")
        found.append((id, record))
    return found


def write(connection: sqlite3.Connection, format: int, extract: Extract, before: Kept, applied: int) -> Kept:
    """Write `extract` inside the open transaction, and drop the oldest changes as its `floor` and its limits require.
    `before` describes the history that the file has so far, which ends at the revision `applied`. Returns the new
    summary. Raises sqlite3.Error."""
    floor = extract.floor
    count, total, _ = connection.execute(TOTALS).fetchone()
    if (count, total) != (before.change_count, before.sum):
        # Some stored changes are missing. Drop the whole stored history, because a new sum would hide the gap.
        floor = max(floor, applied)
    if floor >= applied and floor - before.origin >= ORIGIN_STEP:
        connection.execute("DELETE FROM history")
        before = Kept(origin=floor)
    connection.execute("DELETE FROM history WHERE id < ?", (before.first_id(floor + 1),))
    records = (record for page in extract.pages for record in page.records if record[RECORD_REV] > floor)
    id = 0
    while some := list(islice(records, WRITTEN_AT_ONCE)):
        fields: list[Any] = []
        for record in some:
            rev, key, row, client, term, at_ms = record
            id = max(id + 1, before.first_id(rev))
            value, _, created, version, _, ends_ms = row or (None, 0, 0, 0, 0, 0)
            size = CHANGE_BYTES + len(key) + len(value or b"")
            fields += (id, key, created, version, client, term, at_ms, size, _checksum(id, record), value, ends_ms)
        insert_with_ends(connection, format, "history", INSERT, fields)
        pause()
    for (surplus,) in connection.execute(NEWEST_SURPLUS, (extract.revisions_max,)).fetchall():  # at most one
        floor = before.origin + (surplus >> CHANGE_BITS)
        connection.execute("DELETE FROM history WHERE id < ?", (before.first_id(floor + 1),))
    count, total, size = connection.execute(TOTALS).fetchone()
    if size > extract.bytes_max:
        (last,) = connection.execute(
            "SELECT max(id) FROM (SELECT id, sum(size) OVER (ORDER BY id DESC) AS size FROM history) WHERE size > ?",
            (extract.bytes_max,),
        ).fetchone()
        floor = before.origin + (last >> CHANGE_BITS)
        connection.execute("DELETE FROM history WHERE id < ?", (before.first_id(floor + 1),))
        count, total, _ = connection.execute(TOTALS).fetchone()
    return Kept(floor, count, total, before.origin)


def _checksum(id: int, record: Record) -> int:
    _, key, row, client, term, at_ms = record
    return crc32(b"%d %d %d %d" % (id, client, term, at_ms), crc32(key.encode()) if row is None else row[CHECKSUM])
