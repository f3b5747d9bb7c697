"""The table `versions`: the latest changes of each key, which outlast the history (versions.py).

Older releases ignore the table, and leave it as it is. A row is one change, and ids grow with each key's changes. The
JSON in `facts` has the fields that no statement needs, including the checksums of the new and the replaced row. `crc`
covers everything but those two rows. A put of a value with a TTL or lease has the row NOT_KEPT, whose checksum is
wrong, so 5.8.0 skips it. The JSON ends in one of the MARKS, which older releases take for whitespace.

Invariant: the table is no part of the replicated state. A row whose checksum is wrong is never served.
"""

from __future__ import annotations

import math
import sqlite3
from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from zlib import crc32

from ddb.state.history import COMPLETES, NOT_KEPT, UNRECORDED, VERSIONS_MAX, Record
from ddb.state.table import CHECKSUM, CREATED, REV, VALUE, Row, checksum
from ddb.storage import sqlite_times, version_gaps
from ddb.storage.disk import pause
from ddb.storage.fair_shares import fitting
from ddb.storage.sqlite_history import in_statements
from ddb.storage.sqlite_rows import execute_in, in_range, insert
from ddb.storage.version_gaps import VersionGaps
from ddb.strict_json import decode_trusted, encode

VERSION_BYTES: Final = 500  # what a version counts as, besides its key and values; this also limits their number
LISTED_AT_FIRST: Final = 128  # a read lists this many versions, and then eight times as many at each step
SHRUNK_AT_ONCE: Final = 40_000  # the table is shrunk in slices of about this many versions, to save memory
MARKS: Final = {0: b" ", COMPLETES: b"\t"}  # whether a version is the result of a queue's item

SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS versions (id INTEGER PRIMARY KEY, key TEXT, rev INT, at INT, size INT, facts TEXT, "
    "crc INT, value TEXT, old_crc INT, old_rev INT, old_value TEXT)",
    "CREATE INDEX IF NOT EXISTS versions_by_key ON versions (key, rev, at, size)",
    "CREATE INDEX IF NOT EXISTS versions_by_rev ON versions (rev, id, key)",
)
INSERT: Final = "(NULL, ?, ?, ?, ?, CAST(? AS TEXT), ?, CAST(? AS TEXT), ?, ?, CAST(? AS TEXT))"
SELECT: Final = (
    "SELECT CAST(key AS BLOB), rev, at, CAST(facts AS BLOB), crc, CAST(value AS BLOB), old_rev, "
    "CAST(old_value AS BLOB) FROM versions WHERE rev = ? AND id = ?"
)
# A plain put may have seen only the header of the row that it replaced. See sqlite_replaced.write.
COMPLETE_HEADERS: Final = (
    "UPDATE versions SET (old_rev, old_value) = "
    "(SELECT rev, value FROM data WHERE data.key = versions.key AND data.crc = old_crc) WHERE id > ? AND old_rev = 0"
)
# A header may have hidden that a put changed nothing.
DROP_UNCHANGED: Final = "DELETE FROM versions WHERE id > ? AND value = old_value AND substr(facts, -1) = ' '"
DROP_SURPLUS: Final = (
    "DELETE FROM versions WHERE id IN (SELECT id FROM (SELECT id, row_number() OVER "
    "(PARTITION BY key ORDER BY id DESC) AS place FROM versions WHERE key IN (SELECT key FROM versions WHERE id > ?)) "
    f"WHERE place > {VERSIONS_MAX})"
)
# One result for all rows, because the worker waits for Python's global lock after each result.
SIZES: Final = "SELECT group_concat(printf('%s %d %d %d', hex(key), rev, id, size)) FROM versions WHERE rev % ? = ?"
LATEST: Final = "SELECT CAST(rev AS INT) FROM versions WHERE key = ? AND rev <= ? ORDER BY rev"


class Update(NamedTuple):
    """The versions, `gaps` and `losses` for one checkpoint to add. It drops the versions made up to `expired_ms`, and
    any beyond `bytes_max`."""

    records: list[Record]
    gaps: VersionGaps
    losses: VersionGaps
    now_ms: int
    expired_ms: int
    bytes_max: int
    purged: tuple[str, str | None] | None = None  # the keys in this range lose all their versions


def exists(connection: sqlite3.Connection) -> bool:
    """Whether the file has the table. It gets it with the first version."""
    return connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'versions'").fetchone() is not None


def sizes_of(records: list[Record]) -> list[int]:
    """How many bytes each of the versions counts as."""
    return [
        VERSION_BYTES + len(key) + (len(row[VALUE]) if row else 0) + (len(old[VALUE]) if old else 0)
        for _, key, row, _, _, _, _, old, _ in records
    ]


def write(connection: sqlite3.Connection, update: Update, before: int, applied: int) -> None:
    """Write `update` inside the open transaction, ahead of the changed rows. The checkpoint takes the file from the
    revision `before` to `applied`. Raises sqlite3.Error."""
    expired, shrunk = _write_table(connection, update) if update.records or exists(connection) else (0, {})
    gaps = version_gaps.merged(version_gaps.read(connection, before), update.gaps, shrunk, {"": expired})
    version_gaps.write(connection, applied, gaps)
    _, earlier = sqlite_times.read(connection, "losses")
    lost = version_gaps.losses(earlier, update.losses, dict.fromkeys(shrunk, update.now_ms), after_ms=update.expired_ms)
    if lost != earlier:
        sqlite_times.write(connection, applied, lost, "losses")


def _write_table(connection: sqlite3.Connection, update: Update) -> tuple[int, VersionGaps]:
    """Returns the last revision that has expired, and the gaps that the lack of space has made."""
    for statement in SCHEMA:
        connection.execute(statement)
    (last_id,) = connection.execute("SELECT coalesce(max(id), 0) FROM versions").fetchone()
    sizes = iter(sizes_of(update.records))
    for some in in_statements(update.records):
        fields = [field for record, _ in some for field in _fields_of(record, next(sizes))]
        insert(connection, "versions", INSERT, fields)
        pause()
    connection.execute(COMPLETE_HEADERS, (last_id,))
    connection.execute(DROP_UNCHANGED, (last_id,))
    connection.execute(DROP_SURPLUS, (last_id,))
    if update.purged is not None:
        where, bounds = in_range(*update.purged)
        connection.execute(f"DELETE FROM versions WHERE {where}", bounds)
    expired = newest_from(connection, update.expired_ms)
    connection.execute("DELETE FROM versions WHERE id IN (SELECT id FROM versions WHERE at <= ?)", (update.expired_ms,))
    count, size = connection.execute("SELECT count(*), total(size) FROM versions").fetchone()
    gaps: VersionGaps = {}
    slices = math.ceil(count / SHRUNK_AT_ONCE) if size > update.bytes_max else 0
    for number in range(slices):  # leave a quarter free, so that the next checkpoint need not do this again
        _shrink(connection, (slices, number), update.bytes_max * 3 // 4 // slices, gaps)
    return expired, gaps


def _shrink(connection: sqlite3.Connection, part: tuple[int, int], bytes_max: int, gaps: VersionGaps) -> None:
    (listing,) = connection.execute(SIZES, part).fetchone()
    if not listing:
        return
    lines = (line.split(" ") for line in listing.split(","))
    rows = sorted((int(rev), int(id), int(size), bytes.fromhex(key).decode("latin-1")) for key, rev, id, size in lines)
    revs, ids, sizes, keys = zip(*rows, strict=True)

    def note(dropped: list[int]) -> None:
        names = [keys[position].encode("latin-1").decode(errors="replace") for position in dropped]
        version_gaps.add(gaps, version_gaps.covering(names), revs[dropped[-1]])

    kept = fitting(keys, sizes, bytes_max, drops_crowds=False, on_dropped=note)
    execute_in(connection, "DELETE FROM versions WHERE id IN", sorted(set(ids) - {ids[position] for position in kept}))


def _fields_of(record: Record, size: int) -> tuple[Any, ...]:
    rev, key, row, client, term, at_ms, user, old, mark = record
    facts = encode([client, term, user, row and row[CREATED:], old and old[CREATED:]]) + MARKS[mark]
    replaced = (old[CHECKSUM], old[REV], old[VALUE] if old[REV] else None) if old else (None, None, None)
    return key, rev, at_ms, size, facts, _checksum(key.encode(), rev, at_ms, facts), row and row[VALUE], *replaced


def newest_from(connection: sqlite3.Connection, at_ms: int, start: str = "", end: str | None = None) -> int:
    """The highest revision of the versions in the range that were made at or before `at_ms`, or 0."""
    where, bounds = in_range(start, end)
    sql = f"SELECT coalesce(max(CAST(rev AS INT)), 0) FROM versions WHERE {where} AND at <= ?"
    return int(connection.execute(sql, (*bounds, at_ms)).fetchone()[0]) if exists(connection) else 0


def latest(connection: sqlite3.Connection, key: str, upto: int) -> list[int]:
    """The revisions of the versions of `key` up to `upto`, in order. Raises sqlite3.Error."""
    return [rev for (rev,) in connection.execute(LATEST, (key, upto))] if exists(connection) else []


def read(
    connection: sqlite3.Connection, after: int, upto: int, start: str, end: str | None, reverse: bool
) -> Iterator[Record | None]:
    """The versions with `after < revision <= upto` and `start <= key < end`, with None for each damaged one. Raises
    sqlite3.Error."""
    where, bounds = in_range(start, end)
    if end == start + "\0":
        where, bounds = "key = ?", [start]  # so that SQLite chooses the index of keys
    beyond, order = ("<", "rev DESC, id DESC") if reverse else (">", "rev, id")
    sql = f"SELECT rev, id FROM versions WHERE {where} AND rev > ? AND rev <= ? AND (rev, id) {beyond} (?, ?)"
    last = (upto + 1 if reverse else after, 0)
    limit = LISTED_AT_FIRST
    while exists(connection):
        # No statement stays open, because it would hide later checkpoints from all reads on this connection.
        listing = connection.execute(f"{sql} ORDER BY {order} LIMIT {limit}", (*bounds, after, upto, *last)).fetchall()
        for last in listing:
            for fields in connection.execute(SELECT, last).fetchall():
                yield (record := _decoded(fields))
                key, rev, at_ms, *_ = fields
                # Without a stand-in, an earlier write of the same transaction would pass for the last one.
                if record is None and (type(key), type(rev), type(at_ms)) == (bytes, int, int):
                    yield rev, key.decode(errors="replace"), NOT_KEPT, 0, 0, at_ms, "", NOT_KEPT, UNRECORDED
        if len(listing) < limit:
            return
        limit *= 8


def _decoded(fields: tuple[Any, ...]) -> Record | None:
    key, rev, at_ms, facts, crc, value, old_rev, old_value = fields
    try:
        if _checksum(key, rev, at_ms, facts) != crc:
            return None
    except TypeError:  # damage has changed the type of a field
        return None
    key = key.decode()
    client, term, user, new, old = decode_trusted(facts.rstrip())
    mark = next((mark for mark, ending in MARKS.items() if facts.endswith(ending)), UNRECORDED)
    row = new and _intact(key, value, rev, *new)
    return rev, key, row, client, term, at_ms, user, old and _intact(key, old_value, old_rev, *old), mark


def _intact(key: str, value: Any, rev: Any, created: int, version: int, crc: int, ends_ms: int) -> Row:
    if value is None or type(rev) is not int or checksum(key, value, rev, created, version, ends_ms) != crc:
        return NOT_KEPT
    return value, rev, created, version, crc, ends_ms


def _checksum(key: bytes, rev: int, at_ms: int, facts: bytes) -> int:
    return crc32(b"%d %d %b %b" % (rev, at_ms, facts, key))
