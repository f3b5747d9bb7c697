"""A state machine's table in memory. It stands in for a `Store` in simulations and tests."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Collection, Iterator

from ddb.state.system_records import SystemRecords
from ddb.state.table import Row, Rows


class MemoryTable:
    """A `Table` that is kept in a dict, with a sorted list of the keys for scans."""

    def __init__(self) -> None:
        self.digest = 0
        self.system_records = SystemRecords()
        self.cold = False
        self.on_progress: Callable[[], None] = lambda: None
        self._rows: Rows = {}
        self._order: list[str] = []

    def row(self, key: str) -> Row | None:
        return self._rows.get(key)

    header = row

    def prefetch(self, keys: Collection[str], overwritten: Collection[str] = (), blind: Collection[str] = ()) -> None:
        pass

    def put(self, key: str, row: Row, old: Row | None) -> None:
        if old is None:
            insort(self._order, key)
        self._rows[key] = row

    def remove(self, key: str, old: Row) -> None:
        del self._rows[key]
        del self._order[bisect_left(self._order, key)]

    def rows(
        self, start: str = "", end: str | None = None, reverse: bool = False, expected: int = 1
    ) -> Iterator[tuple[str, Row]]:
        keys = self._order[self._slice(start, end)]
        if reverse:
            keys.reverse()
        return ((key, row) for key in keys if (row := self._rows[key]) is not None)

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        return len(self._order[self._slice(start, end)])

    def _slice(self, start: str, end: str | None) -> slice:
        return slice(bisect_left(self._order, start), None if end is None else bisect_left(self._order, end))
