"""The table `times`: one row of JSON from which a node tells ages and counts queues (activity/activity.py).

Older versions ignore the table, and leave it as it is. So the row names the revision up to which it goes. It is no part
of the replicated state, and a row whose checksum is wrong counts as missing.
"""

from __future__ import annotations

import sqlite3
from typing import Any, Final
from zlib import crc32

from ddb.storage.sqlite_history import CHANGE_BITS, Kept
from ddb.strict_json import decode_trusted, encode

IN_HISTORY: Final = (
    f"SELECT id >> {CHANGE_BITS}, at FROM history "
    f"WHERE id >= ? AND id < ? AND id % {1 << CHANGE_BITS} = 0 AND typeof(at) = 'integer'"
)


def write(connection: sqlite3.Connection, rev: int, times: dict[str, Any], table: str = "times") -> None:
    """Replace the row, inside the open transaction."""
    value = encode([rev, times])
    connection.execute(f"CREATE TABLE IF NOT EXISTS {table} (value TEXT, crc INT)")
    connection.execute(f"DELETE FROM {table}")
    connection.execute(f"INSERT INTO {table} VALUES (CAST(? AS TEXT), ?)", (value, crc32(value)))


def read(connection: sqlite3.Connection, table: str = "times") -> tuple[int, dict[str, Any]]:
    """The revision and the times that were written last, or 0 and nothing."""
    if connection.execute("SELECT 1 FROM sqlite_master WHERE name = ?", (table,)).fetchone():
        for value, crc in connection.execute(f"SELECT CAST(value AS BLOB), crc FROM {table}").fetchall():
            if value and crc32(value) == crc:
                rev, times = decode_trusted(value)
                return rev, times
    return 0, {}


def in_history(connection: sqlite3.Connection, kept: Kept, after: int, upto: int) -> list[tuple[int, int]]:
    """The revisions in the stored history with `after < revision <= upto`, each with its time."""
    ids = kept.first_id(max(after, kept.floor) + 1), kept.first_id(upto + 1)
    return sorted((kept.origin + rev, at_ms) for rev, at_ms in connection.execute(IN_HISTORY, ids))
