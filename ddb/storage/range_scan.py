"""Range scans: the rows between two keys, merged from memory and the snapshot file.

A scan first finds the keys. SQLite lists those in the file. The *memtables* (the store's `changed` and `flushing`) add
the new keys and hide the deleted ones. Then the scan looks up the rows in the memtables and the cache, and reads the
file only if some are missing. Both steps work on lists, which keeps most loops over single rows in C.

The range is scanned one *section* at a time, each with a limited number of changed keys, so that a page of ten rows
doesn't copy 100,000 of them. A section with only deleted keys becomes a *gap*, which later scans skip (gaps.py).

Invariant: values are read from the file one at a time, as the caller asks for them, because each may be up to 1 MiB.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, filterfalse, repeat
from typing import Any, Final

from ddb.state.table import Row, Rows
from ddb.storage.gaps import Gaps
from ddb.storage.memtable import Memtable, RowCache
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_snapshot import damaged_row

# The first section has this many changed keys, and later ones grow up to the maximum.
SECTION_KEYS_MIN: Final = 64
SECTION_KEYS_MAX: Final = 1024
SECTION_KEYS_PER_ROW: Final = 16  # a section may have this many changed keys for each row that the last one yielded


def has_many_changes(memtables: list[Memtable], start: str, end: str) -> bool:
    """Whether the range has enough changed keys to be worth skipping, which costs a scan one more query."""
    return sum([memtable.sorted_between(start, end) for memtable in memtables]) >= SECTION_KEYS_MIN


@dataclass(slots=True)
class RangeScan:
    """One scan over the parts of a store. It is valid until the store changes."""

    memtables: list[Memtable]  # one or two, the newest first
    cache: RowCache
    file: SnapshotFile
    gaps: Gaps
    reverse: bool

    def rows(self, start: str, end: str | None, expected: int) -> Iterator[tuple[str, Row]]:
        """The keys in the range with their rows; see `ReadableTable.rows`."""
        return chain.from_iterable(map(self._with_rows, self._keys(start, end, expected)))

    # --- finding the keys ---------------------------------------------------------------------------------------

    def _keys(self, start: str, end: str | None, expected: int) -> Iterator[list[str]]:
        """Yield the keys in the range as lists, and remember the empty sections as gaps."""
        changed_max = SECTION_KEYS_MIN
        while True:
            start, end = self.gaps.trim(start, end)
            cut = self._cut(start, end, changed_max)
            low, high = start, end  # this section; `start` and `end` become the rest of the range
            if cut is not None and self.reverse:
                low = end = cut
            elif cut is not None:
                high = start = cut
            found = 0
            for keys in self._keys_in_section(low, high, expected):
                found += len(keys)
                yield keys
            if not found and high is not None and (cut is not None or has_many_changes(self.memtables, low, high)):
                self.gaps.add(low, high)
            if cut is None:
                return
            expected = expected - found if expected > found else found  # if the caller wants more, guess
            # Each section costs a query, so they grow. They stay short where live keys are rare, because one live key
            # keeps a whole section from becoming a gap.
            wanted = SECTION_KEYS_PER_ROW * found if found else 2 * changed_max
            changed_max = min(max(wanted, SECTION_KEYS_MIN), SECTION_KEYS_MAX)

    def _cut(self, start: str, end: str | None, changed_max: int) -> str | None:
        """The end of the next section: at a gap, or after `changed_max` keys of a memtable. None if the range ends
        first."""
        cuts = [memtable.cut(start, end, self.reverse, changed_max) for memtable in self.memtables]
        cuts.append(self.gaps.cut(start, end, self.reverse))
        nearest = max if self.reverse else min
        return nearest(filter(None, cuts), default=None)

    def _keys_in_section(self, start: str, end: str | None, expected: int) -> Iterator[list[str]]:
        """Yield the keys of one section as lists, in the order of the scan."""
        # Each source leaves out the keys that a newer source has. Otherwise a scan would return an overwritten key
        # twice, and would still return a deleted key.
        changed: list[str] = []
        newer: list[Rows] = []
        for memtable in self.memtables:
            changed += _without(memtable.keys(start, end), newer)
            newer.append(memtable.rows)
        changed.sort()
        for stored in self.file.keys(start, end, self.reverse, expected):
            keys = _without(stored, newer)
            if changed:
                # The file may have more keys, so the changed keys beyond this list wait for the next one.
                last = stored[-1]
                reached = (
                    slice(bisect_left(changed, last), None) if self.reverse else slice(bisect_right(changed, last))
                )
                keys = sorted(keys + changed[reached], reverse=self.reverse)
                del changed[reached]
            yield keys
        if changed:
            yield sorted(changed, reverse=self.reverse)

    # --- finding their rows -------------------------------------------------------------------------------------

    def _with_rows(self, keys: list[str]) -> Iterable[tuple[str, Row]]:
        """Pair each of the existing `keys` with its row."""
        places = [memtable.rows for memtable in self.memtables] + self.cache.generations
        found: Iterable[Any] = repeat(None, len(keys))
        for place in filter(None, reversed(places)):
            found = map(place.get, keys, found)  # the row from the older places is the default
        rows = list(found)
        return zip(keys, rows, strict=True) if all(rows) else self._read_missing(keys, rows)

    def _read_missing(self, keys: list[str], rows: list[Row | None]) -> Iterator[tuple[str, Row]]:
        """Pair `keys` with `rows`, and replace each None by the row in the file."""
        first, last = sorted((keys[rows.index(None)], keys[-1]))
        skip_changed = any(memtable.sorted_between(first, last) for memtable in self.memtables)
        stored = self.file.rows(first, last + "\0", self.reverse, skip_changed=skip_changed)
        has_room = True
        for key, row in zip(keys, rows, strict=True):
            if row is not None:
                yield key, row
                continue
            for stored_key, stored_row in stored:
                if stored_key == key:
                    has_room = has_room and self.cache.add_scanned(key, stored_row)
                    yield key, stored_row
                    break
            else:
                raise damaged_row(self.file.path, key)


def _without(keys: list[str], places: list[Rows]) -> list[str]:
    for place in filter(None, places):
        keys = list(filterfalse(place.__contains__, keys))
    return keys
