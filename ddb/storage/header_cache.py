"""The headers of rows that checkpoints have written, so that a plain put need not read the row that it replaces.

A row's *header* is all that such a put needs of it: `created`, `version`, the checksum, and for the history the
length of the value and the end. A row in a dict takes 420 bytes besides its value. In this cache, a header takes only
about 27 bytes besides its key, because many headers are packed into one byte string, a *bucket*:

    FF key FE created version checksum length end FF key FE …

The bytes FF and FE can serve as separators because they never occur in UTF-8. The newest header of a bucket comes
first, and a full bucket drops its oldest.

Invariant: a header here is that of the key's newest row, unless the key has changed since the last checkpoint began. So
the store asks only for unchanged keys, and a running checkpoint may update the headers of its keys from its own thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final
from zlib import crc32

from ddb.state.table import Row, Rows

BUCKET_BYTES_MAX: Final = 1024
# A header that takes more bytes than this with its key is not cached, because it would evict many others.
HEADER_BYTES_MAX: Final = 256
BUCKET_OVERHEAD_BYTES: Final = 120  # the memory that Python needs for a bucket, besides its content


class HeaderCache:
    """A cache of row headers that takes at most about `bytes_max` bytes of memory."""

    def __init__(self, bytes_max: int) -> None:
        self._bucket_count = max(1, bytes_max // (BUCKET_BYTES_MAX + BUCKET_OVERHEAD_BYTES))
        self._buckets: dict[int, bytes] = {}
        self._bytes = 0

    @property
    def size_bytes(self) -> int:
        """The estimated memory that the cache takes, in bytes."""
        return self._bytes + BUCKET_OVERHEAD_BYTES * len(self._buckets)

    def get(self, key: str) -> Row | None:
        """The header of `key`, as a row with the revision 0. Returns None if it is not cached."""
        if not self._buckets:  # the cache is empty from a start until the first checkpoint
            return None
        name = b"\xff%b\xfe" % key.encode()
        _, found, rest = self._buckets.get(crc32(name) % self._bucket_count, b"").partition(name)
        if not found:
            return None
        created, version, crc, length, ends_ms = rest.partition(b"\xff")[0].split()
        value: Any = range(int(length))  # this has the `len` of the value, but takes no memory
        return value, 0, int(created), int(version), int(crc), int(ends_ms)

    def cached(self, keys: Iterable[str]) -> list[str]:
        """Those of `keys` whose headers are cached."""
        return list(filter(self.get, keys)) if self._buckets else []

    def update(self, keys: Iterable[str], rows: Rows) -> None:
        """Cache the headers of `keys`, taken from `rows`. A key whose row is None is dropped from the cache. Only one
        thread at a time may call this."""
        buckets = self._buckets
        for key in keys:
            name = b"\xff%b\xfe" % key.encode()
            number = crc32(name) % self._bucket_count
            old = buckets.get(number, b"")
            before, _, rest = old.partition(name)
            _, mark, after = rest.partition(b"\xff")
            row = rows[key]
            header = b""
            if row is not None:
                value, _, created, version, crc, ends_ms = row
                header = b"%b%d %d %d %d %d" % (name, created, version, crc, len(value), ends_ms)
            new = b"".join((header if len(header) <= HEADER_BYTES_MAX else b"", before, mark, after))
            if len(new) > BUCKET_BYTES_MAX:
                new = new[: new.rfind(b"\xff", 0, BUCKET_BYTES_MAX + 1)]
            buckets[number] = new
            self._bytes += len(new) - len(old)
