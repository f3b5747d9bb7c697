"""Finds the first free item of a queue, without passing the claimed ones again for each take.

The *front* of a queue is a heap of candidates, and the key from which the table has not been read yet. It is only a
cache: a member that has just started finds the same item as the others, and passes the claimed ones once.

Invariant: each free item whose key is before `unread` is among the candidates.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final

from ddb.protocol.queue_keys import CLAIM, ITEM, ItemKey, folder_end, parse
from ddb.state.table import VALUE, ReadableTable

READ_ROWS: Final = 32  # one query reads this many candidates, or fewer if their values exceed READ_BYTES
READ_BYTES: Final = 64 << 10
CANDIDATES_MAX: Final = 256  # a front with more forgets the later half
FRONTS_MAX: Final = 2000  # with more queues in use, the front that was used longest ago is forgotten


@dataclass(slots=True)
class _Front:
    unread: str
    places: list[str] = field(default_factory=list)


class Fronts:
    """The fronts of the queues in `table`. Call `offer` whenever an item may have become free."""

    def __init__(self, table: ReadableTable) -> None:
        self._table = table
        self._by_prefix: dict[str, _Front] = {}

    def first_free(self, prefix: str) -> ItemKey | None:
        """The first item without a claim in the queue at `prefix`. Raises CorruptStore."""
        front = self._by_prefix.pop(prefix, None) or _Front(prefix + ITEM)
        self._by_prefix[prefix] = front
        if len(self._by_prefix) > FRONTS_MAX:
            del self._by_prefix[next(iter(self._by_prefix))]
        while front.places or self._read_more(front, folder_end(prefix + ITEM)):
            item = ItemKey(prefix, ITEM, front.places[0])
            if self._table.row(item.within(CLAIM)) is None and self._table.row(item.key) is not None:
                return item
            heappop(front.places)
        return None

    def offer(self, item: ItemKey) -> None:
        """Note that `item` was put, or that its claim was deleted."""
        front = self._by_prefix.get(item.prefix)
        if front is not None and item.within(ITEM) < front.unread:
            heappush(front.places, item.place)
            if len(front.places) > CANDIDATES_MAX:
                places = sorted(front.places)
                first_forgotten = places[CANDIDATES_MAX // 2]
                front.unread = item.prefix + ITEM + first_forgotten
                front.places = places[: places.index(first_forgotten)]

    def _read_more(self, front: _Front, end: str) -> bool:
        """Fill the empty heap of `front` from the table. Returns whether there was an item."""
        size = 0
        for key, row in self._table.rows(front.unread, end, expected=READ_ROWS) if front.unread < end else ():
            if item := parse(key):
                front.places.append(item.place)
                front.unread = key + "\0"
                size += len(row[VALUE])
                if len(front.places) == READ_ROWS or size > READ_BYTES:
                    return True
        front.unread = end
        return bool(front.places)
