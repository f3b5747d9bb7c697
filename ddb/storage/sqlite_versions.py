"""The table `versions`: the latest changes of each key, which outlast the history (versions.py).

Older releases ignore the table, and leave it as it is. A row is one change, and ids grow with each key's changes. The
JSON in `facts` has the fields that no statement needs, including the checksums of the new and the replaced row. `crc`
covers everything but those two rows.

Invariant: the table is no part of the replicated state. A row whose checksum is wrong counts as missing.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import Any, Final, NamedTuple
from zlib import crc32

from ddb.state.history import NOT_KEPT, Record
from ddb.state.table import CHECKSUM, CREATED, REV, VALUE, Row, checksum
from ddb.storage.disk import pause
from ddb.storage.fair_shares import fitting
from ddb.storage.sqlite_history import in_statements
from ddb.storage.sqlite_rows import execute_in, insert
from ddb.wire import decode_trusted, encode

VERSIONS_MAX: Final = 10  # of each key
VERSION_BYTES: Final = 500  # what a version counts as, besides its key and values; this also limits their number

SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS versions (id INTEGER PRIMARY KEY, key TEXT, rev INT, at INT, size INT, facts TEXT, "
    "crc INT, value TEXT, old_crc INT, old_rev INT, old_value TEXT)",
    "CREATE INDEX IF NOT EXISTS versions_by_key ON versions (key, rev, at, size)",
)
INSERT: Final = "(NULL, ?, ?, ?, ?, CAST(? AS TEXT), ?, CAST(? AS TEXT), ?, ?, CAST(? AS TEXT))"
SELECT: Final = (
    "SELECT CAST(key AS BLOB), rev, at, CAST(facts AS BLOB), crc, CAST(value AS BLOB), old_rev, "
    "CAST(old_value AS BLOB) FROM versions WHERE id = ? AND rev = ?"
)
# A plain put may have seen only the header of the row that it replaced. See sqlite_replaced.write.
COMPLETE_HEADERS: Final = (
    "UPDATE versions SET (old_rev, old_value) = "
    "(SELECT rev, value FROM data WHERE data.key = versions.key AND data.crc = old_crc) WHERE id > ? AND old_rev = 0"
)
DROP_SURPLUS: Final = (
    "DELETE FROM versions WHERE id IN (SELECT id FROM (SELECT id, row_number() OVER "
    "(PARTITION BY key ORDER BY id DESC) AS place FROM versions WHERE key IN (SELECT key FROM versions WHERE id > ?)) "
    f"WHERE place > {VERSIONS_MAX})"
)
# One result for all rows, because the worker waits for Python's global lock after each result.
SIZES: Final = "SELECT group_concat(printf('%s %d %d %d', hex(key), rev, id, size)) FROM versions"


class Update(NamedTuple):
    """The versions for one checkpoint to add. It drops those made up to `expired_ms`, and any beyond `bytes_max`."""

    records: list[Record]
    expired_ms: int
    bytes_max: int


def exists(connection: sqlite3.Connection) -> bool:
    """Whether the file has the table. It gets it with the first version."""
    return connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'versions'").fetchone() is not None


def sizes_of(records: list[Record]) -> list[int]:
    """How many bytes each of the versions counts as."""
    return [
        VERSION_BYTES + len(key) + (len(row[VALUE]) if row else 0) + (len(old[VALUE]) if old else 0)
        for _, key, row, _, _, _, _, old, _ in records
    ]


def write(connection: sqlite3.Connection, update: Update) -> None:
    """Write `update` inside the open transaction, before the changed rows. Raises sqlite3.Error."""
    if not update.records and not exists(connection):
        return
    for statement in SCHEMA:
        connection.execute(statement)
    (last_id,) = connection.execute("SELECT coalesce(max(id), 0) FROM versions").fetchone()
    sizes = iter(sizes_of(update.records))
    for some in in_statements(update.records):
        fields = [field for record, _ in some for field in _fields_of(record, next(sizes))]
        insert(connection, "versions", INSERT, fields)
        pause()
    connection.execute(COMPLETE_HEADERS, (last_id,))
    connection.execute(DROP_SURPLUS, (last_id,))
    connection.execute("DELETE FROM versions WHERE id IN (SELECT id FROM versions WHERE at <= ?)", (update.expired_ms,))
    (size,) = connection.execute("SELECT total(size) FROM versions").fetchone()
    if size > update.bytes_max:
        _shrink(connection, update.bytes_max * 3 // 4)  # so that the next checkpoint need not do this again


def _shrink(connection: sqlite3.Connection, bytes_max: int) -> None:
    (listing,) = connection.execute(SIZES).fetchone()
    lines = (line.split(" ") for line in listing.split(","))
    rows = sorted((int(rev), int(id), int(size), bytes.fromhex(key).decode("latin-1")) for key, rev, id, size in lines)
    _, ids, sizes, keys = zip(*rows, strict=True)
    kept = fitting(keys, sizes, bytes_max, drops_crowds=False)
    execute_in(connection, "DELETE FROM versions WHERE id IN", sorted(set(ids) - {ids[position] for position in kept}))


def _fields_of(record: Record, size: int) -> tuple[Any, ...]:
    rev, key, row, client, term, at_ms, user, old, _ = record
    facts = encode([client, term, user, row and row[CREATED:], old and old[CREATED:]])
    replaced = (old[CHECKSUM], old[REV], old[VALUE] if old[REV] else None) if old else (None, None, None)
    return key, rev, at_ms, size, facts, _checksum(key.encode(), rev, at_ms, facts), row and row[VALUE], *replaced


def has_any_from(connection: sqlite3.Connection, at_ms: int) -> bool:
    """Whether a version was made at or before `at_ms`."""
    sql = "SELECT 1 FROM versions WHERE at <= ? LIMIT 1"
    return exists(connection) and bool(connection.execute(sql, (at_ms,)).fetchall())


def read(
    connection: sqlite3.Connection, after: int, upto: int, start: str, end: str | None, reverse: bool
) -> Iterator[Record]:
    """The versions with `after < revision <= upto` and `start <= key < end`. Raises sqlite3.Error."""
    where = "key >= ? AND rev > ? AND rev <= ?" + ("" if end is None else " AND key < ?")
    order = "rev DESC, id DESC" if reverse else "rev, id"
    bounds = (start, after, upto) if end is None else (start, after, upto, end)
    if exists(connection):
        # No statement stays open, because it would hide later checkpoints from all reads on this connection.
        listing = connection.execute(f"SELECT id, rev FROM versions WHERE {where} ORDER BY {order}", bounds).fetchall()
        for found in listing:
            yield from filter(None, map(_decoded, connection.execute(SELECT, found).fetchall()))


def _decoded(fields: tuple[Any, ...]) -> Record | None:
    key, rev, at_ms, facts, crc, value, old_rev, old_value = fields
    try:
        if _checksum(key, rev, at_ms, facts) != crc:
            return None
    except TypeError:  # damage has changed the type of a field
        return None
    key = key.decode()
    client, term, user, new, old = decode_trusted(facts)
    row = new and _intact(key, value, rev, *new)
    if row is NOT_KEPT:
        return None
    return rev, key, row, client, term, at_ms, user, old and _intact(key, old_value, old_rev, *old), 0


def _intact(key: str, value: Any, rev: Any, created: int, version: int, crc: int, ends_ms: int) -> Row:
    if value is None or type(rev) is not int or checksum(key, value, rev, created, version, ends_ms) != crc:
        return NOT_KEPT
    return value, rev, created, version, crc, ends_ms


def _checksum(key: bytes, rev: int, at_ms: int, facts: bytes) -> int:
    return crc32(b"%d %d %b %b" % (rev, at_ms, facts, key))
