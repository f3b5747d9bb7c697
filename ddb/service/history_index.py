"""An index of the history by key, which the watchers that catch up share.

After a failover, a thousand watchers of different keys may resume at once. Each would read all changes since its
revision to find its few. Instead, the first one sorts a *stretch* of the history by key, and the others search that.

Invariant: a stretch has all changes of its revisions. They never change, so it is valid until the history is replaced.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import itemgetter
from typing import Final

from ddb.state.history import RECORD_KEY, RECORD_REV, History, Record
from ddb.state.table import VALUE

STRETCH_BYTES_MAX: Final = 1 << 20  # a stretch ends with the revision at which its keys and values reach this size
STRETCHES_MAX: Final = 64
UNUSED_S: Final = 1.0  # a stretch is freed when no watcher has used it for this long


class Stretch:
    """The `records` of all changes with `after < revision <= upto`."""

    def __init__(self, after: int, upto: int, records: list[Record]) -> None:
        self.after = after
        self.upto = upto
        self.used_at = 0.0
        self._records = records
        self._key_at = [record[RECORD_KEY] for record in records].__getitem__
        self._by_key = sorted(range(len(records)), key=self._key_at)  # positions in `records`

    def count_after(self, rev: int) -> int:
        """How many changes come after the revision `rev`."""
        return len(self._records) - bisect_right(self._records, rev, key=itemgetter(RECORD_REV))

    def find(self, after: int, start: str, end: str | None) -> list[Record]:
        """The changes to the keys in the range after the revision `after`, in the order of the log."""
        first = bisect_left(self._by_key, start, key=self._key_at)
        last = None if end is None else bisect_left(self._by_key, end, key=self._key_at)
        found = map(self._records.__getitem__, sorted(self._by_key[first:last]))
        return [record for record in found if record[RECORD_REV] > after]


class HistoryIndex:
    """The stretches of `history` that were used lately. Each has about `changes_max` changes at most."""

    def __init__(self, history: History, changes_max: int) -> None:
        self._history = history
        self._changes_max = changes_max
        self._stretches: list[Stretch] = []  # the one that was used last comes first

    def stretch_after(self, seen: int, applied: int, now: float) -> Stretch:
        """A stretch with the revision that follows `seen`. The history must have that revision, and ends at `applied`.
        Raises Compacted as `History.records` does."""
        for stretch in self._stretches:
            if stretch.after <= seen < stretch.upto:
                self._stretches.remove(stretch)
                break
        else:
            stretch = self._read(seen, applied)
        stretch.used_at = now
        self._stretches.insert(0, stretch)
        del self._stretches[STRETCHES_MAX:]
        return stretch

    def _read(self, after: int, applied: int) -> Stretch:
        records: list[Record] = []
        size = 0
        upto = after
        for record in self._history.records(after):
            rev, key, row, _, _, _, _, old, _ = record
            if rev != upto and (len(records) >= self._changes_max or size >= STRETCH_BYTES_MAX):
                return Stretch(after, upto, records)
            upto = rev
            records.append(record)
            size += len(key) + (len(row[VALUE]) if row else 0) + (len(old[VALUE]) if old else 0)
        return Stretch(after, max(upto, applied), records)

    def free_unused(self, now: float) -> None:
        """Free the stretches that no watcher has used for UNUSED_S."""
        while self._stretches and self._stretches[-1].used_at + UNUSED_S <= now:
            self._stretches.pop()

    def clear(self) -> None:
        """Forget all stretches, because the history is being replaced."""
        self._stretches.clear()
