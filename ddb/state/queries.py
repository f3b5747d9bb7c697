"""The replies to `get`, `scan` and `count`. They serve ordinary reads, reads in a txn, and reads of the past."""

from __future__ import annotations

from typing import Any, Final

from ddb.errors import invariant
from ddb.protocol.grammar import KEY, OP, RANGE, Command
from ddb.state.commands import SCAN_BYTES_MAX, SCAN_LIMIT_MAX
from ddb.state.expiry import ReadClock, ttl_field
from ddb.state.table import ReadableTable, Row
from ddb.strict_json import encode_string, quote_string

ITEM: Final = b'{"key":%b,"value":%b,"rev":%d,"created":%d,"version":%d%b}'
ITEM_WITHOUT_VALUE: Final = ITEM.replace(b'"value":%b,', b"%.0b")  # takes the value, but prints 0 bytes of it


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
    template = ITEM_WITHOUT_VALUE if range["keys_only"] else ITEM
    items: list[bytes] = []
    size = 0
    more = b"false"
    for key, row in table.rows(range["start"], range["end"], range["reverse"], limit + 1):
        value, row_rev, created, version, _, ends_ms = row
        ttl = ttl_field(ends_ms, clock_ms) if ends_ms else b""
        item = template % (quote_string(key).encode(), value, row_rev, created, version, ttl)
        size += len(item)
        if len(items) == limit or (size > SCAN_BYTES_MAX and items):
            more = b"true"
            break
        items.append(item)
    count = len(items)
    # One `join` builds the whole reply, because each further copy of a few megabytes costs a millisecond.
    items = items or [b""]
    items[0] = b'{"ok":true,"items":[' + items[0]
    items[-1] += b'],"more":%b,"rev":%d}' % (more, rev)
    return b",".join(items), count
