"""The table: what the state machine needs of the place where its data is kept.

A table maps each key to a *row*. The row holds the value as compact JSON, the revision of its last change, the revision
that created it, its version (how often it was written since), and a checksum over all of these and the key.

A node's table is its `Store` (store.py). Simulations and tests also use a `MemoryTable` (tools/sim/memory_table.py).
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final, Protocol
from zlib import crc32

from ddb.state.system_records import SystemRecords

Row = tuple[bytes, int, int, int, int]
"""The value (compact JSON), rev, created (a rev), version, checksum. A row is a plain tuple because the garbage
collector skips those. A million objects would add 155 ms to each collection."""

Rows = dict[str, Row | None]
"""Rows by key. None means that the key does not exist."""

DIGEST_MASK: Final = 2**64 - 1
"""The digest of a table is the sum of the squares of its rows' checksums. A change updates it without reading the
other rows. In a sum without squares, two differences could cancel each other."""


def checksum(key: str, value: bytes, rev: int, created: int, version: int) -> int:
    """The CRC-32 of a row: of the key, LF, the value, LF, and `rev created version` in decimal. Compact JSON holds no
    line feed, so different rows give different bytes."""
    return crc32(b"%b\n%b\n%d %d %d" % (key.encode(), value, rev, created, version))


class ReadableTable(Protocol):
    """Rows in the order of their keys. Every read may raise CorruptStore.

    A range includes `start` and excludes `end`. If `end` is None, the range has no upper bound.
    """

    def row(self, key: str) -> Row | None:
        """The row of `key`, or None if the key does not exist."""

    def rows(self, start: str = "", end: str | None = None, reverse: bool = False) -> Iterator[tuple[str, Row]]:
        """The keys in the range with their rows. The iterator is valid until the next change."""

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        """The number of keys in the range. If there are more than `most`, any number above `most` will do."""


class Table(ReadableTable, Protocol):
    """The rows and system records that the state machine changes."""

    system_records: SystemRecords

    digest: int
    """Covers the rows and the system records. The state machine keeps it up to date."""

    recent: Rows
    """The fast path for puts. The state machine may replace a row in this dict directly, instead of calling `row` and
    `put`. It then calls `grown`. It never adds or removes a key here."""

    cold: bool
    """Whether rows came from the disk lately, so that a `prefetch` is likely to save time."""

    def header(self, key: str) -> Row | None:
        """Like `row`, but only `created`, the version and the checksum need be right. That is enough to replace the
        row, and not enough to undo that."""

    def put(self, key: str, row: Row, old: Row | None) -> None:
        """Store `row` under `key`. `old` is the present row."""

    def remove(self, key: str, old: Row) -> None:
        """Remove `key`. `old` is the present row."""

    def grown(self, by_bytes: int) -> None:
        """Account for values that were replaced in `recent`: together they are now `by_bytes` longer."""

    def prefetch(self, keys: Collection[str], overwritten: Collection[str] = ()) -> None:
        """Load the rows of `keys` in one go, because they are about to be read one by one. Of those that are also
        `overwritten`, only the `header` is."""
