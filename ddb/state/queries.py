"""The replies to `get`, `scan` and `count`. They serve ordinary reads, reads in a txn, and reads of the past."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from ddb.errors import invariant
from ddb.protocol.commands import SCAN_BYTES_MAX, SCAN_LIMIT_MAX
from ddb.protocol.grammar import KEY, OP, RANGE, Command
from ddb.state.expiry import ReadClock, ttl_field
from ddb.state.table import VALUE, ReadableTable, Row
from ddb.strict_json import encode_string, quote_string

ITEM: Final = b'{"key":%b,"value":%b,"rev":%d,"created":%d,"version":%d%b}'
ITEM_WITHOUT_VALUE: Final = ITEM.replace(b'"value":%b,', b"%.0b")  # takes the value, but prints 0 bytes of it
# About the size of an item without its key and value. A scan with `columns` counts this for each row, too, so that its
# pages end at about the same keys.
ITEM_BYTES: Final = len(ITEM)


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
    page = ScanPage(range, clock_ms, most)
    keys = page.encode(table.rows(range["start"], range["end"], range["reverse"], page.room))
    return page.reply(rev), len(keys) if page.room else len(keys) - 1


class ScanPage:
    """Collects the items for the reply to one scan. It takes one item more than fits, which shows that the range has
    more."""

    def __init__(self, range: dict[str, Any], clock_ms: ReadClock, most: int = SCAN_LIMIT_MAX) -> None:
        self.form: tuple[bool, bool] = range["keys_only"], "columns" in range
        self.names: list[bytes] = []  # the column of keys; empty without `columns`
        self.items: list[bytes] = []  # the whole items, or the column of values
        self.with_ttl: set[str] = set()  # the keys whose items have a `ttl`
        self.size = 0  # what counts against SCAN_BYTES_MAX
        self.room: int = min(range["limit"], most) + 1  # how many more items it takes
        self._clock_ms = clock_ms

    def encode(self, rows: Iterable[tuple[str, Row]]) -> list[str]:
        """Add `rows` until the page has no more room. Returns the keys that were added."""
        keys_only, in_columns = self.form
        template = ITEM_WITHOUT_VALUE if keys_only else ITEM
        keys: list[str] = []
        names, items, size, room = self.names, self.items, self.size, self.room
        for key, row in rows:
            name = quote_string(key).encode()
            if in_columns:
                names.append(name)
                item = b"" if keys_only else row[VALUE]
                size += len(name) + len(item) + ITEM_BYTES
            else:
                value, row_rev, created, version, _, ends_ms = row
                ttl = b""
                if ends_ms:
                    ttl = ttl_field(ends_ms, self._clock_ms)
                    self.with_ttl.add(key)
                item = template % (name, value, row_rev, created, version, ttl)
                size += len(item)
            keys.append(key)
            items.append(item)
            room -= 1
            if not room or (size > SCAN_BYTES_MAX and len(items) > 1):
                room = 0
                break
        self.size, self.room = size, room
        return keys

    def extend(self, names: list[bytes], items: list[bytes], size: int) -> bool:
        """Add up to `room` items that another page of this `form` has encoded. If they would exceed SCAN_BYTES_MAX,
        this adds none and returns False, so that `encode` decides where the page ends."""
        if self.size + size > SCAN_BYTES_MAX:
            return False
        self.names += names
        self.items += items
        self.size += size
        self.room -= len(items)
        return True

    @staticmethod
    def size_of(names: list[bytes], items: list[bytes]) -> int:
        """How much these items add to `size`."""
        return sum(map(len, items)) + sum(map(len, names)) + ITEM_BYTES * len(names)

    def reply(self, rev: int) -> bytes:
        """The reply, at the revision `rev`. This drops the item that doesn't fit, so call it only once."""
        keys_only, in_columns = self.form
        if not self.room:
            del self.names[-1:], self.items[-1]
        end = b'],"more":%b,"rev":%d}' % (b"false" if self.room else b"true", rev)
        if not in_columns:
            return _joined(b'{"ok":true,"items":[', self.items, end)
        keys = b'{"ok":true,"keys":[' + b",".join(self.names)
        return keys + end if keys_only else _joined(keys + b'],"values":[', self.items, end)


def _joined(start: bytes, texts: list[bytes], end: bytes) -> bytes:
    """Put `texts`, separated by commas, between `start` and `end`. This changes the list, so that one `join` can build
    the whole reply. Each further copy of a few megabytes would cost a millisecond."""
    texts = texts or [b""]
    texts[0] = start + texts[0]
    texts[-1] += end
    return b",".join(texts)
