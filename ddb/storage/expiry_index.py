"""Finds the keys that end next, without holding all keys that expire in memory.

The ends come from three heaps of `(end, key)`. Each of the store's two memtables has one for its rows. The third is the
next page of the snapshot file's index `expiring`. A write never searches a heap for the key's old entry. Instead, an
entry is compared with the key's row when it comes to the top. It is dropped if the key no longer expires, and moved if
the key now ends later.

Invariant: each key that expires has an entry that is not later than its end. That includes the keys whose end the
leader has proposed, because the log may lose that proposal.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import heappop, heappush, heapreplace
from operator import itemgetter
from typing import Final

from ddb.state.table import ENDS, VALUE, Row

End = tuple[int, str]
"""When a key ends on the expiry clock, and that key."""

# One search returns at most KEYS_MAX keys by default. It also stops after BYTES_MAX of keys and values, or after
# STEPS_MAX entries of the heaps, outdated ones included.
KEYS_MAX: Final = 1000
BYTES_MAX: Final = 1 << 20
STEPS_MAX: Final = 5 * KEYS_MAX


class ExpiryIndex:
    """The search for one state of the snapshot file; make a new one when a checkpoint has changed that file.

    `ends_after(end)` returns the file's next few ends after `end`, in order.
    """

    def __init__(self, ends_after: Callable[[End], list[End]]) -> None:
        self._ends_after = ends_after
        self._page: list[End] = []
        self._last_read: End | None = (0, "")  # None once the file has no more ends

    def ended(
        self, clock_ms: int, in_memory: Sequence[list[End]], row_of: Callable[[str], Row | None], keys_max: int
    ) -> tuple[list[str], int | None]:
        """Search the file and the heaps `in_memory`. Returns the first keys whose time is over at `clock_ms`, and a
        time before which no other key ends. That time is None if no other key expires. `row_of` returns a key's row."""
        taken: list[tuple[End, list[End]]] = []  # each with the heap that it came from
        size = 0
        for _ in range(STEPS_MAX):
            heap = self._earliest(in_memory)
            if heap is None:
                break
            ends_ms, key = heap[0]
            row = row_of(key)
            # A row that differs from the file is in a memtable, and has an entry there. So has one that ends earlier.
            if row is None or row[ENDS] < ends_ms or (heap is self._page and row[ENDS] != ends_ms):
                heappop(heap)
            elif ends_ms >= clock_ms or len(taken) == keys_max or size >= BYTES_MAX:
                break
            elif row[ENDS] > ends_ms:
                heapreplace(heap, (row[ENDS], key))
            else:
                taken.append((heappop(heap), heap))
                size += len(key) + len(row[VALUE])
        heap = self._earliest(in_memory)
        next_ms = None if heap is None else heap[0][0]
        for end, heap in taken:
            heappush(heap, end)
        return list(dict.fromkeys(key for (_, key), _ in taken)), next_ms  # a key may be in several heaps

    def _earliest(self, in_memory: Sequence[list[End]]) -> list[End] | None:
        """The heap with the earliest end on top, or None if all are empty."""
        if not self._page and self._last_read is not None:
            self._page += self._ends_after(self._last_read)  # a sorted list is a heap
            self._last_read = self._page[-1] if self._page else None
        return min(filter(None, (*in_memory, self._page)), key=itemgetter(0), default=None)
