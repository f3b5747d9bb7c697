"""The table `replaced`: who made each change of the history, and the row that the change replaced.

It is a table of its own, with the ids of the table `history` (sqlite_history.py), so that older versions can still use
the file. They ignore it, and leave it as it is while they add and drop changes. So a change may lack its row here, and
a row here may belong to a change that is long gone. The checksum `crc` covers the checksum of the change. A row that
does not fit counts as missing, and the history then does not know the user or the replaced row.

The column `leased` has the change's *old end* (state/kv.py). 5.2.0 writes 0 there for a row that expires, and does not
use the column for such a row.
"""

from __future__ import annotations

import sqlite3
from typing import Any, Final
from zlib import crc32

from ddb.state.history import NOT_KEPT
from ddb.state.table import CHECKSUM, Row, checksum
from ddb.storage.sqlite_rows import ends_column, insert

REPLACED: Final = (
    "CREATE TABLE IF NOT EXISTS replaced (id INTEGER PRIMARY KEY, user TEXT, leased INT, crc INT, value TEXT, rev INT, "
    "created INT, version INT, row_crc INT, ends INT)"
)
INSERT: Final = "(?, ?, ?, ?, CAST(? AS TEXT), ?, ?, ?, ?, ?)"
COLUMNS: Final = "r.user, r.leased, r.crc, CAST(r.value AS BLOB), r.rev, r.created, r.version, r.row_crc, r.ends"
NO_COLUMNS: Final = ", ".join(["NULL"] * 9)  # stands for COLUMNS in a file without the table
JOIN: Final = " LEFT JOIN replaced AS r USING (id)"
_NO_ROW: Final = (None,) * 6


def exists(connection: sqlite3.Connection) -> bool:
    """Whether the file has the table. It gets it when this version first has something to write there."""
    return connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'replaced'").fetchone() is not None


def fields_of(id: int, change_crc: int, user: str, old: Row | None, old_end: int) -> tuple[Any, ...]:
    """The fields to `write` for a change. There are none if it has neither a user nor a replaced row."""
    if old is None or old is NOT_KEPT:
        return (id, user, 0, _checksum(change_crc, user, 0, None), *_NO_ROW) if user else ()
    value, rev, *rest = old
    # A header has the revision 0. `write` fills in its value.
    return (
        id,
        user,
        old_end,
        _checksum(change_crc, user, old_end, old[CHECKSUM]),
        value if rev else None,
        rev,
        *rest,
    )


def write(connection: sqlite3.Connection, format: int, fields: list[Any]) -> None:
    """Write the `fields_of` some changes, inside the open transaction of a file of this `format`."""
    if not fields:
        return
    connection.execute(REPLACED)
    insert(connection, "replaced", INSERT, fields)
    # Complete the headers. The table `kv` still has their rows, because a put uses a header only for a key that has not
    # changed since the last checkpoint began.
    connection.execute(
        f"UPDATE replaced SET (value, rev, ends) = (SELECT value, rev, {ends_column(format)} FROM data "
        "WHERE key = (SELECT key FROM history WHERE id = replaced.id) AND data.crc = row_crc) "
        "WHERE id >= ? AND rev = 0",
        (fields[0],),
    )


def decoded(key: str, change_crc: int, fields: list[Any]) -> tuple[str, Row, int]:
    """Read the COLUMNS of a change. Returns its user or "", the replaced row or NOT_KEPT, and how that row was to
    end."""
    user, old_end, crc, value, rev, created, version, row_crc, ends_ms = fields
    try:
        if crc is None or crc != _checksum(change_crc, user, old_end, row_crc):
            return "", NOT_KEPT, 0
        if value is not None and checksum(key, value, rev, created, version, ends_ms) == row_crc:
            return user, (value, rev, created, version, row_crc, ends_ms), old_end
    except AttributeError, TypeError:  # damage has changed the type of a field
        return "", NOT_KEPT, 0
    return user, NOT_KEPT, 0


def _checksum(change_crc: int, user: str, old_end: int, row_crc: int | None) -> int:
    return crc32(b"%b %d %d" % (user.encode(), old_end, row_crc or 0), change_crc)
