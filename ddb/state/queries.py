"""The replies to `get`, `scan` and `count`. They serve ordinary reads, reads in a txn, and reads of the past."""

from __future__ import annotations

from typing import Any, Final

from ddb.errors import invariant
from ddb.protocol.grammar import KEY, OP, RANGE, Command
from ddb.state.commands import SCAN_LIMIT_MAX
from ddb.state.expiry import ReadClock, ttl_field
from ddb.state.table import ReadableTable, Row
from ddb.wire import encode_string

# A scan stops with `more: true` before its items exceed this many bytes. It returns its first item at any size.
SCAN_BYTES_MAX: Final = 4 << 20


def answer(table: ReadableTable, command: Command, rev: int, clock_ms: ReadClock) -> bytes:
    """The reply to a read from `commands.prepare_read`. `rev` is the last revision of `table`, and `clock_ms` is asked
    only about keys that expire. Raises CorruptStore if a stored row is damaged."""
    op = command[OP]
    if op == "get":
        return get_reply(command[KEY], table.row(command[KEY]), clock_ms)
    if op == "count":
        reply, _ = count_reply(table, command[RANGE], rev)
        return reply
    invariant(op == "scan", f"{op!r} is a read")
    reply, _ = scan_reply(table, command[RANGE], rev, clock_ms)
    return reply


def get_reply(key: str, row: Row | None, clock_ms: ReadClock) -> bytes:
    """The reply to a `get` of `key`, which has this `row`."""
    name = encode_string(key)
    if row is None:
        return b'{"ok":true,"found":false,"key":%b,"value":null,"rev":0,"created":0,"version":0}' % name
    value, rev, created, version, _, ends_ms = row
    ttl = ttl_field(ends_ms, clock_ms) if ends_ms else b""
    end = b',"rev":%d,"created":%d,"version":%d%b}' % (rev, created, version, ttl)
    # `join` allocates the exact size. Formatting with `%` allocates a quarter more at first, which fragments the heap
    # if values are large.
    return b"".join((b'{"ok":true,"found":true,"key":', name, b',"value":', value, end))


def count_reply(table: ReadableTable, range: dict[str, Any], rev: int, most: int | None = None) -> tuple[bytes, int]:
    """Answer a count. Returns the reply and the number of rows read, which is 0 for a count of all keys because the
    table knows that total. If the range has more than `most` keys, both numbers may be too low."""
    count = table.count(range["start"], range["end"], most)
    rows_read = 0 if range["start"] == "" and range["end"] is None else count
    return b'{"ok":true,"count":%d,"rev":%d}' % (count, rev), rows_read


def scan_reply(
    table: ReadableTable, range: dict[str, Any], rev: int, clock_ms: ReadClock, most: int = SCAN_LIMIT_MAX
) -> tuple[bytes, int]:
    """Answer a scan with at most `most` rows. Returns the reply and the number of rows in it."""
    limit = min(range["limit"], most)
    keys_only = range["keys_only"]
    items: list[bytes] = []
    size = 0
    more = b"false"
    for key, row in table.rows(range["start"], range["end"], range["reverse"]):
        data, row_rev, created, version, _, ends_ms = row
        value = b"" if keys_only else b'"value":%b,' % data
        item = b'{"key":%b,%b"rev":%d,"created":%d,"version":%d%b}' % (
            encode_string(key),
            value,
            row_rev,
            created,
            version,
            ttl_field(ends_ms, clock_ms) if ends_ms else b"",
        )
        size += len(item)
        if len(items) == limit or (items and size > SCAN_BYTES_MAX):
            more = b"true"
            break
        items.append(item)
    return b'{"ok":true,"items":[%b],"more":%b,"rev":%d}' % (b",".join(items), more, rev), len(items)
