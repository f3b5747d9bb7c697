"""Rows in memory: those that have changed since the last checkpoint began, and those that are worth keeping at hand.

A write costs one entry in a dict. Sorted keys are needed only for scans, so a scan sorts what has been added since the
last one.
"""

from __future__ import annotations

import math
import threading
from bisect import bisect_left, insort
from collections.abc import Collection, Iterator
from itertools import chain, filterfalse, islice
from typing import Any, Final

from ddb.state.table import Row, Rows
from ddb.storage.disk import pause

ROW_OVERHEAD_BYTES: Final = 420  # of a row in a dict, beside its key's and its value's bytes, as measured in a node
INSERTED_MAX: Final = 64  # more new keys than this are sorted in, not inserted one by one
REMOVALS_MIN: Final = 200  # after so many, and a part of the sorted keys more, it pays to drop removed keys from those
REMOVALS_PART: Final = 16
MOVED_MAX: Final = 10_000  # rows that one call may move between dicts: about a millisecond
GENERATIONS_MAX: Final = 4
KEPT_PART: Final = 16  # the cache keeps a sixteenth of its memory, however much has changed
SLACK_PART: Final = 1024
SLICE_KEYS: Final = 1000  # handled without a pause: some 0.3 ms

UNKNOWN: Final[Any] = object()
"""The result of a look-up that knows nothing of the key. None means that the key is known to be absent."""


def row_bytes(key: str, row: Row | None) -> int:
    """About how much memory `key` and `row` take, in bytes."""
    return len(key) + ROW_OVERHEAD_BYTES + (0 if row is None else len(row[0]))


class Memtable:
    """The keys that have changed since some moment, and their rows (None: removed).

    `created` has the keys that did not exist at that moment, so that keys can be counted without reading the file.
    `removed` has those that don't exist now. Keys are only ever added to `rows`.

    Locks and queues create and remove key after key. Those mean nothing to a scan, so they are dropped from the sorted
    keys from time to time.
    """

    __slots__ = ("_dropped", "_order", "_removals", "_returned", "bytes", "created", "removed", "rows")

    def __init__(self) -> None:
        self.rows: Rows = {}
        self.created: set[str] = set()
        self.removed: set[str] = set()
        self.bytes = 0
        self._order: list[str] = []
        self._dropped: set[str] = set()  # from `_order`
        self._returned: list[str] = []  # dropped, and then created again
        self._removals = 0  # since keys were last dropped

    def put(self, key: str, row: Row | None, old: Row | None) -> None:
        """Set `key` to `row` (None: removed). `old` is the present row."""
        if key in self.rows:
            self.bytes += (0 if row is None else len(row[0])) - (0 if old is None else len(old[0]))
            if old is None:
                self.removed.discard(key)
                if key in self._dropped:
                    self._dropped.remove(key)
                    self._returned.append(key)
        else:
            self.bytes += row_bytes(key, row)
            if old is None:
                self.created.add(key)
        if row is None:
            self.removed.add(key)
            self._removals += 1
        self.rows[key] = row

    def under(self, newer: Memtable) -> Memtable:
        """A new memtable with the changes of this one and those of `newer`, which are later."""
        both = Memtable()
        both.rows = {**self.rows, **newer.rows}
        both.created = self.created | {key for key in newer.created if key not in self.rows}
        both.removed = (self.removed - newer.rows.keys()) | newer.removed
        both.bytes = sum(row_bytes(key, row) for key, row in both.rows.items())
        return both

    def ordered(self, start: str, end: str | None, reverse: bool, newer: Rows) -> Iterator[tuple[str, Row]]:
        """The keys that exist from `start` up to `end` (None: to the last) and their rows, in order or backwards. Keys
        in `newer` are left out."""
        first, last = self._bounds(start, end)
        indexes = range(last - 1, first - 1, -1) if reverse else range(first, last)
        keys: Iterator[str] = map(self._order.__getitem__, indexes)
        for hidden in (self.removed, newer):
            if hidden:  # many keys may have been deleted, so no Python runs for each of them
                keys = filterfalse(hidden.__contains__, keys)
        rows: dict[str, Any] = self.rows
        return ((key, rows[key]) for key in keys)

    def growth(self, start: str, end: str | None) -> int:
        """How many more keys the range has with these changes than without them."""
        first, last = self._bounds(start, end)
        keys = self._order[first:last]
        return sum(map(self.created.__contains__, keys)) - sum(map(self.removed.__contains__, keys))

    def _bounds(self, start: str, end: str | None) -> tuple[int, int]:
        order = self._order
        rows = self.rows
        missing = len(rows) - len(order) - len(self._dropped)
        if missing:
            # A dict keeps the order of insertion, and this one loses no key: the last ones are those not yet sorted.
            new = chain(islice(reversed(rows), missing - len(self._returned)), self._returned)
            self._returned = []
            if missing <= INSERTED_MAX:
                for key in new:
                    insort(order, key)
            else:
                order.extend(new)
                order.sort()
        if self._removals > REMOVALS_MIN + len(order) // REMOVALS_PART:
            self._removals = 0
            self._dropped = self.created & self.removed
            self._order = order = list(filterfalse(self._dropped.__contains__, order))  # a scan may read the old list
        return bisect_left(order, start), len(order) if end is None else bisect_left(order, end)


class RowCache:
    """Copies of rows in the snapshot file, which save look-ups there. They take about `bytes_max` bytes of memory, or
    what `limit_to` says.

    They are in a few generations of dicts, the newest first. A hit in an older one copies the row to the newest, and
    rows are dropped from the oldest. That is nearly LRU, and costs a dict look-up rather than a linked list. After a
    checkpoint, its memtable becomes a generation as it is.

    A generation may hide an outdated row in an older one. So it loses no row while an older one exists.
    """

    __slots__ = ("_generations", "_limit", "_share", "_sizes", "bytes_max")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._limit = bytes_max
        self._share = bytes_max // GENERATIONS_MAX
        self._generations: list[Rows] = [{}]
        self._sizes: list[int] = [0]

    @property
    def bytes(self) -> int:
        """How much memory the rows take, about."""
        return sum(self._sizes)

    def pick(self, keys: Collection[str]) -> Rows:
        """The rows of those `keys` that are here. That does not count as a use."""
        found: Rows = {}
        for generation in reversed(self._generations):
            for key in filter(generation.__contains__, keys):
                found[key] = generation[key]
        return found

    def get(self, key: str) -> Any:
        """The row. None: the key is known to be absent. UNKNOWN: nothing is known of it."""
        generations = self._generations
        row = generations[0].get(key, UNKNOWN)
        if row is UNKNOWN:
            for generation in generations[1:]:
                row = generation.get(key, UNKNOWN)
                if row is not UNKNOWN:
                    self.add(key, row)
                    break
        return row

    def add(self, key: str, row: Row | None) -> None:
        """Remember `row`, the newest that is known of `key`."""
        self._generations[0][key] = row
        self._sizes[0] += row_bytes(key, row)
        self._grown()

    def absorb(self, memtable: Memtable) -> None:
        """Take over all rows of `memtable`, which is newer than anything here."""
        if len(memtable.rows) > MOVED_MAX:
            self._begin(memtable.rows, memtable.bytes)
        else:
            self._generations[0].update(memtable.rows)
            self._sizes[0] += memtable.bytes
        self._grown()

    def limit_to(self, size_bytes: int) -> None:
        """Take at most `size_bytes` from now on, or a small part of `bytes_max` if that is more."""
        self._limit = max(size_bytes, self.bytes_max // KEPT_PART)
        self._shrink()

    def _grown(self) -> None:
        if self._sizes[0] > self._share:
            self._begin({}, 0)
        self._shrink()

    def _begin(self, rows: Rows, size: int) -> None:
        """Make `rows` the newest generation."""
        self._generations.insert(0, rows)
        self._sizes.insert(0, size)
        if len(self._sizes) > GENERATIONS_MAX:
            self._drop_oldest()

    def _shrink(self) -> None:
        """Drop the oldest rows until the rest is within the limit. A little more goes, so that this seldom has work."""
        while (excess := sum(self._sizes) - self._limit) > 0:
            oldest = self._generations[-1]
            share = (excess + self._limit // SLACK_PART) / max(1, self._sizes[-1])
            count = math.ceil(share * len(oldest))
            if count >= len(oldest) or count > MOVED_MAX:
                self._drop_oldest()
            else:
                self._sizes[-1] -= sum([row_bytes(*oldest.popitem()) for _ in range(count)])

    def _drop_oldest(self) -> None:
        dropped = self._generations.pop()
        self._sizes.pop()
        if not self._sizes:
            self._begin({}, 0)
        if len(dropped) > SLICE_KEYS:  # freeing a million rows at once would block the loop for 0.1 s
            threading.Thread(target=_free, args=(dropped,), name="ddb-free", daemon=True).start()


def _free(rows: Rows) -> None:
    while rows:
        for _ in range(min(len(rows), SLICE_KEYS)):
            rows.popitem()
        pause()
