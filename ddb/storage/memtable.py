"""Rows in memory: those that have changed since the last checkpoint began, and a cache of the snapshot's rows.

A write costs one entry in a dict. Sorted keys are needed only for scans, so a scan sorts what has been added since the
last one.
"""

from __future__ import annotations

import math
import threading
from bisect import bisect_left
from collections.abc import Collection
from heapq import heapify, heappush
from itertools import chain, filterfalse, groupby, islice
from typing import Any, Final

from ddb.state.table import ENDS, VALUE, Row, Rows
from ddb.storage.disk import pause
from ddb.storage.expiry_index import End

ROW_OVERHEAD_BYTES: Final = 420  # the measured memory of a row in a dict, besides the bytes of its key and value
END_BYTES: Final = 100  # the memory of an entry in the heap `ends`, besides the bytes of its key
INSERTED_MAX: Final = 512  # up to this many new keys are inserted into the sorted list; more need a sort
MOVES_PER_COMPARISON: Final = 64  # a list moves about this many keys in the time that a sort takes to compare two
# Removed keys are purged from the sorted list after REMOVALS_MIN removals, plus one for every REMOVALS_PART keys in it.
REMOVALS_MIN: Final = 200
REMOVALS_PART: Final = 16
# The row cache copies or evicts at most this many rows one by one, which takes about a millisecond. For more, it adopts
# or drops a whole dict.
MOVED_MAX: Final = 10_000
GENERATIONS_MAX: Final = 4
# The row cache may always use 1/16 of its `bytes_max`, even if changed rows take the whole memory budget.
KEPT_PART: Final = 16
SCANNED_PART: Final = 8  # scans may add 1/8 of the cache's limit to each generation
SLACK_PART: Final = 1024  # a cache that is over its limit shrinks to 1/1024 below it
# A dropped dict with more rows than this is freed on a background thread. That thread frees this many rows, in about
# 0.3 ms, and then pauses so that the event loop can run.
SLICE_KEYS: Final = 1000

UNKNOWN: Final[Any] = object()
"""The result of a look-up that misses the cache. It differs from None, which means that the key does not exist."""


def row_bytes(key: str, row: Row | None) -> int:
    """About how much memory `key` and `row` take, in bytes."""
    return len(key) + ROW_OVERHEAD_BYTES + (0 if row is None else len(row[VALUE]))


class Memtable:
    """The keys that have changed since a checkpoint began, with their new rows. The row of a removed key is None.

    `created` has the keys that did not exist when that checkpoint began, and `removed` has those that don't exist now.
    With these sets, keys can be counted without reading their old rows. No key is ever deleted from `rows`. `ends`
    is a heap of the keys that expire (expiry_index.py).

    Locks and queues create many keys and soon remove them again. Such keys would slow scans down, so they are dropped
    from the sorted list of keys from time to time.
    """

    __slots__ = ("_dropped", "_order", "_removals", "_returned", "bytes", "created", "ends", "removed", "rows")

    def __init__(self) -> None:
        self.rows: Rows = {}
        self.created: set[str] = set()
        self.removed: set[str] = set()
        self.ends: list[End] = []
        self.bytes = 0
        self._order: list[str] = []
        self._dropped: set[str] = set()  # keys that were created and removed, and then left out of `_order`
        self._returned: list[str] = []  # dropped keys that exist again, and must go back into `_order`
        self._removals = 0  # the number of removals since keys were last dropped from `_order`

    def put(self, key: str, row: Row | None, old: Row | None) -> None:
        """Set `key` to `row` (None: removed). `old` is the row that it replaces, or None."""
        if key in self.rows:
            self.bytes += (0 if row is None else len(row[VALUE])) - (0 if old is None else len(old[VALUE]))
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
        elif row[ENDS] and not (old and key in self.rows and 0 < old[ENDS] <= row[ENDS]):
            # A key whose end only moves later keeps its entry, so a key that is renewed often has only one.
            heappush(self.ends, (row[ENDS], key))
            self.bytes += END_BYTES + len(key)
        self.rows[key] = row

    def under(self, newer: Memtable) -> Memtable:
        """A new memtable with the changes of this one and those of `newer`, which are later."""
        both = Memtable()
        both.rows = {**self.rows, **newer.rows}
        both.created = self.created | {key for key in newer.created if key not in self.rows}
        both.removed = (self.removed - newer.rows.keys()) | newer.removed
        both.bytes = sum(row_bytes(key, row) for key, row in both.rows.items())
        both.ends = self.ends + newer.ends
        heapify(both.ends)
        return both

    def keys(self, start: str, end: str | None) -> list[str]:
        """The keys that exist from `start` up to `end` (None: to the last), in order."""
        first, last = self._bounds(start, end)
        keys = self._order[first:last]
        return list(filterfalse(self.removed.__contains__, keys)) if self.removed else keys

    def cut(self, start: str, end: str | None, reverse: bool, count: int) -> str | None:
        """The key at which a scan of the range has passed `count` changed keys, or None if it has no more."""
        first, last = self._bounds(start, end)
        if last - first <= count:
            return None
        return self._order[last - count if reverse else first + count]

    def sorted_between(self, start: str, end: str) -> int:
        """How many changed keys the range had at the last scan. This sorts nothing."""
        return bisect_left(self._order, end) - bisect_left(self._order, start)

    def growth(self, start: str, end: str | None) -> int:
        """How many more keys the range has with these changes than without them."""
        first, last = self._bounds(start, end)
        keys = self._order[first:last]
        return sum(map(self.created.__contains__, keys)) - sum(map(self.removed.__contains__, keys))

    def may_have_ended(self, start: str, end: str | None, clock_ms: int) -> list[str]:
        """Changed keys of the range, among which are all that have ended before `clock_ms`. They come from the range or
        from `ends`, whichever is shorter."""
        first, last = self._bounds(start, end)
        if last - first <= len(self.ends):
            return self._order[first:last]
        return [key for ends_ms, key in self.ends if ends_ms < clock_ms and start <= key and (end is None or key < end)]

    def _bounds(self, start: str, end: str | None) -> tuple[int, int]:
        order = self._order
        rows = self.rows
        missing = len(rows) - len(order) - len(self._dropped)
        if missing:
            # A dict keeps the order of insertion, and `rows` never loses a key. So the unsorted keys are its last ones.
            new = chain(islice(reversed(rows), missing - len(self._returned)), self._returned)
            self._returned = []
            _insert_sorted(order, sorted(new))
        if self._removals > REMOVALS_MIN + len(order) // REMOVALS_PART:
            self._removals = 0
            self._dropped |= self.created & self.removed.intersection(order)
            self._order = order = list(filterfalse(self._dropped.__contains__, order))
        return bisect_left(order, start), len(order) if end is None else bisect_left(order, end)


def _insert_sorted(order: list[str], new: list[str]) -> None:
    """Add the sorted keys `new` to the sorted list `order`. An insertion moves all later keys, and a sort compares all
    keys. This takes the cheaper way."""
    if len(new) <= INSERTED_MAX:
        runs = [(place, list(keys)) for place, keys in groupby(new, lambda key: bisect_left(order, key))]
        if sum([len(order) - place for place, _ in runs]) <= MOVES_PER_COMPARISON * len(order):
            for place, keys in reversed(runs):
                order[place:place] = keys
            return
    order.extend(new)
    order.sort()


class RowCache:
    """Copies of rows in the snapshot file, which save look-ups there. They take about `bytes_max` bytes of memory, or
    what `limit_to` says.

    The rows are kept in a few dicts, the *generations*, the newest first. A hit in an older generation copies the row
    to the newest, and rows are evicted from the oldest. That comes close to LRU without the cost of a linked list.
    After a large checkpoint, the dict of its memtable becomes a generation without being copied.

    Only the oldest generation may lose rows. Evicting a row from a newer one could expose an outdated row of the same
    key in an older one.
    """

    __slots__ = ("_limit", "_scanned_bytes", "_share", "_sizes", "bytes_max", "generations", "prefetched")

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self._limit = bytes_max
        self._share = bytes_max // GENERATIONS_MAX
        self.generations: list[Rows] = [{}]
        self._sizes: list[int] = [0]
        self._scanned_bytes = 0  # how much scans have added to the newest generation
        self.prefetched: Rows = {}  # rows that are kept only briefly, outside the generations (`Store.prefetch`)

    @property
    def bytes(self) -> int:
        """The estimated memory that the cached rows take, in bytes."""
        return sum(self._sizes)

    def pick(self, keys: Collection[str]) -> Rows:
        """The cached rows among `keys`. Unlike `get`, this does not mark them as recently used."""
        found: Rows = {}
        for generation in (*reversed(self.generations), self.prefetched):
            for key in filter(generation.__contains__, keys):
                found[key] = generation[key]
        return found

    def get(self, key: str) -> Any:
        """The cached row of `key`, None if the key is known not to exist, or UNKNOWN if it is not in the cache."""
        if key in self.prefetched:
            return self.prefetched[key]
        generations = self.generations
        row = generations[0].get(key, UNKNOWN)
        if row is UNKNOWN:
            for generation in generations[1:]:
                row = generation.get(key, UNKNOWN)
                if row is not UNKNOWN:
                    self.add(key, row)
                    break
        return row

    def add(self, key: str, row: Row | None) -> None:
        """Cache `row` as the current row of `key`. None records that the key does not exist."""
        self.generations[0][key] = row
        self._sizes[0] += row_bytes(key, row)
        self._grown()

    def add_scanned(self, key: str, row: Row) -> bool:
        """Cache a row that a scan has read, unless scans have used up their part of the newest generation. Returns
        whether it was cached. Scans never begin a generation, so an export can evict only the oldest few rows."""
        size = row_bytes(key, row)
        if self._scanned_bytes + size > self._limit // SCANNED_PART:
            return False
        self._scanned_bytes += size
        self.generations[0][key] = row
        self._sizes[0] += size
        self._shrink()
        return True

    def absorb(self, memtable: Memtable) -> None:
        """Cache all rows of `memtable`, which a checkpoint has just written. They override older rows of the same
        keys."""
        if len(memtable.rows) > MOVED_MAX:
            self._begin(memtable.rows, memtable.bytes)
        else:
            self.generations[0].update(memtable.rows)
            self._sizes[0] += memtable.bytes
        self._grown()

    def limit_to(self, size_bytes: int) -> None:
        """Limit the cache to `size_bytes` from now on, but never to less than a sixteenth of `bytes_max`."""
        self._limit = max(size_bytes, self.bytes_max // KEPT_PART)
        self._shrink()

    def _grown(self) -> None:
        if self._sizes[0] > self._share:
            self._begin({}, 0)
        self._shrink()

    def _begin(self, rows: Rows, size: int) -> None:
        """Make `rows` the newest of the cache's dicts. If there are then more than GENERATIONS_MAX, drop the oldest."""
        self.generations.insert(0, rows)
        self._sizes.insert(0, size)
        self._scanned_bytes = 0
        if len(self._sizes) > GENERATIONS_MAX:
            self._drop_oldest()

    def _shrink(self) -> None:
        """Evict old rows until the cache is a little below its limit, so that the next few additions evict nothing."""
        while (excess := sum(self._sizes) - self._limit) > 0:
            oldest = self.generations[-1]
            share = (excess + self._limit // SLACK_PART) / max(1, self._sizes[-1])
            count = math.ceil(share * len(oldest))
            if count >= len(oldest) or count > MOVED_MAX:
                self._drop_oldest()
            else:
                self._sizes[-1] -= sum([row_bytes(*oldest.popitem()) for _ in range(count)])

    def _drop_oldest(self) -> None:
        dropped = self.generations.pop()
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
