"""The table: what the state machine needs of the place where its data is kept.

A table maps each key to a *row*. The row holds the value as compact JSON, the revision of its last change, the revision
that created it, its version (how often it was written since), and when the key ends, if it has a `ttl` (expiry.py). A
checksum covers all of these and the key.

A node's table is its `Store` (store.py). Simulations and tests also use a `MemoryTable` (tools/sim/memory_table.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Final, Protocol
from zlib import crc32

from ddb.state.system_records import SystemRecords

Row = tuple[bytes, int, int, int, int, int]
"""The data of one key: `(value, rev, created, version, checksum, ends)`. `ends` is a reading of the expiry clock in
milliseconds, or 0 if the key does not expire. A row is a plain tuple because the garbage collector skips tuples of
bytes and numbers. A million objects of a class would add 155 ms to each collection."""

# The positions in a `Row`, for code that needs only one field.
VALUE: Final = 0
REV: Final = 1
CREATED: Final = 2
VERSION: Final = 3
CHECKSUM: Final = 4
ENDS: Final = 5

Rows = dict[str, Row | None]
"""Rows by key. None means that the key does not exist."""

PROGRESS_ROWS: Final = 256  # see `Table.on_progress`

DIGEST_MASK: Final = 2**64 - 1
"""The *digest* of a table is the sum of the squares of its rows' checksums, cut to 64 bits. Members compare their
digests to find corrupt data. Because it is a sum, a write can update it without reading the other rows. Without the
squares, two wrong checksums could more easily cancel each other."""


def checksum(key: str, value: bytes, rev: int, created: int, version: int, ends_ms: int = 0) -> int:
    """The CRC-32 of a row's key and fields. Line feeds separate the key, the value and the numbers. Compact JSON holds
    no line feed, so two different rows never give the same input."""
    if ends_ms:
        return crc32(b"%b\n%b\n%d %d %d %d" % (key.encode(), value, rev, created, version, ends_ms))
    return crc32(b"%b\n%b\n%d %d %d" % (key.encode(), value, rev, created, version))


class ReadableTable(Protocol):
    """Rows in the order of their keys. A read raises CorruptStore if it finds damaged data.

    A range includes `start` and excludes `end`. If `end` is None, the range has no upper bound.
    """

    def row(self, key: str) -> Row | None:
        """The row of `key`, or None if the key does not exist."""

    def rows(
        self, start: str = "", end: str | None = None, reverse: bool = False, expected: int = 1
    ) -> Iterator[tuple[str, Row]]:
        """The keys in the range with their rows. The iterator is valid until the next change. `expected` is how many
        rows the caller will probably take, and affects only the speed."""

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        """The number of keys in the range. Counting may stop early: if the range has more than `most` keys, the result
        is some number above `most`."""


class Table(ReadableTable, Protocol):
    """The rows and system records that the state machine changes."""

    system_records: SystemRecords

    digest: int
    """A checksum of all rows and system records (see DIGEST_MASK). The state machine keeps it up to date."""

    cold: bool
    """Whether the last `prefetch`, or a read since then, needed rows that were not in memory. If so, the next
    `prefetch` is likely to save time."""

    on_progress: Callable[[], None]
    """Called after every few hundred rows that were changed, or read from a disk. It must not use the table."""

    def header(self, key: str) -> Row | None:
        """A cheaper form of `row`. A *header* has the revision 0, and only its `created`, its version, its checksum,
        its end and the length of its value are right. A put needs no more than these to overwrite the row. A write that
        may be undone needs the old value, too."""

    def put(self, key: str, row: Row, old: Row | None) -> None:
        """Store `row` under `key`. `old` is the row that it replaces, or None for a new key."""

    def remove(self, key: str, old: Row) -> None:
        """Remove `key`, whose current row is `old`."""

    def prefetch(self, keys: Collection[str], overwritten: Collection[str] = (), blind: Collection[str] = ()) -> None:
        """Load the rows of `keys` together, because the caller is about to read them one by one. For the keys that are
        also in `overwritten`, the caller will need only the `header`. Those in `blind` are put whether or not they
        exist."""
