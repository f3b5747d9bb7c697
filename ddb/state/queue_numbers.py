"""Remembers the highest number of each queue, so that no number is used twice.

The counter `tickets` is an ordinary key, which somebody may delete or set back. If new items then got old numbers, an
undo or an import could not bring the old items back. So a system record follows each number that is written to a
queue's keys or deleted from them, by whichever command.

A restored or recovered cluster can't know which numbers the old one gave out later, nor in which queues. So all its
queues go on from its first revision, the microseconds since 1970 (tools/admin/recovery.py). No queue gets a million
items a second. Such a number fits into a place, and stays below 2**53 until the year 2255.
"""

from __future__ import annotations

from typing import Final

from ddb.protocol.commands import OPERATIONS_MAX, WHOLE_MAX
from ddb.protocol.grammar import QUEUE_REPAIR_LEVEL
from ddb.protocol.queue_keys import ITEM, PRIORITY_MAX, TICKETS, folder_end, parse
from ddb.state.table import VALUE, Row, Table

JUMP_MAX: Final = WHOLE_MAX // 2  # a jump to a number above this is ignored, or one wrong put could use up all numbers
EARLIEST_US: Final = 1_700_000_000_000_000  # November 2023; only a restore or a recovery leads to higher revisions
_DIGITS_MAX: Final = len(str(WHOLE_MAX))
_KIND: Final = "numbered/"
_FLOOR: Final = "numbered_from"


class Numbers:
    """The highest numbers of the queues in `table`, by their prefixes."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._records = table.system_records
        self._rev = 0
        self._before: dict[str, bytes | None] = {}  # the records as they were before the entry `_rev`

    def last(self, prefix: str) -> int:
        """The highest number of a queue. If it has not changed since QUEUE_LEVEL, only its keys can tell."""
        floor = int(self._records.by_name.get(_FLOOR, 0))
        if remembered := self._records.by_name.get(_KIND + prefix):
            return max(floor, int(remembered))
        counted = counter_value(self._table.row(prefix + TICKETS))
        return max([floor, counted if counted <= JUMP_MAX else 0, *self._newest_of_each_priority(prefix + ITEM)])

    def jump(self, rev: int, level: int, begins_cluster: bool) -> dict[str, int]:
        """Apply the change of the configuration at `rev`. Numbers jump if it `begins_cluster`. Members below
        QUEUE_REPAIR_LEVEL would not follow, so a cluster from older data makes up for that at its upgrade.

        Returns the counters that a new cluster must set. A client of 5.2.0 that finds its own last number there would
        use the next one.
        """
        records = self._records.by_name
        if level < QUEUE_REPAIR_LEVEL:
            return {}
        if begins_cluster or (rev > EARLIEST_US and _FLOOR not in records):
            self._records.set(_FLOOR, b"%d" % rev)
        if not begins_cluster:
            return {}
        prefixes = [name.removeprefix(_KIND) for name in records if name.startswith(_KIND)]
        return {prefix + TICKETS: self.last(prefix) for prefix in sorted(prefixes)}

    def note(self, rev: int, prefix: str, number: int) -> None:
        """Remember that the entry `rev` has met `number` in a key of a queue."""
        name = _KIND + prefix
        last = self.last(prefix)
        is_higher = last < number <= max(JUMP_MAX, last + OPERATIONS_MAX)
        if is_higher or name not in self._records.by_name:
            if rev != self._rev:
                self._rev, self._before = rev, {}
            self._before.setdefault(name, self._records.by_name.get(name))
            self._records.set(name, b"%d" % (number if is_higher else last))

    def undo(self, rev: int) -> None:
        """Forget the numbers of the entry `rev`, which is refused."""
        while rev == self._rev and self._before:
            self._records.set(*self._before.popitem())

    def _newest_of_each_priority(self, items: str) -> list[int]:
        numbers = []
        end = folder_end(items)
        for _ in range(2 * PRIORITY_MAX):  # this leaves room for stray keys
            end, _row = next(self._table.rows(items, end, reverse=True), ("", None))
            if not end:
                break
            if (item := parse(end)) and item.number <= JUMP_MAX:
                numbers.append(item.number)
                end = f"{items}{item.priority:02x}"
        return numbers


def counter_value(row: Row | None) -> int:
    """The number in the `row` of a queue's counter, or 0 if it holds none."""
    return int(row[VALUE]) if row and len(row[VALUE]) <= _DIGITS_MAX and row[VALUE].isdigit() else 0
