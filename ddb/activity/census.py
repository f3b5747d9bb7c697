"""A running count of the items of each queue, and the list of jobs, so that no request has to read a million keys.

A checkpoint saves the count. If a snapshot has none, `read_more` goes through the keys once, a few at a time, while
writes go on.

Invariant: the count has exactly the keys before `_unread`. A change to a later key is left to `read_more`.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from typing import Any, Final

from ddb.activity.revision_times import RevisionTimes
from ddb.protocol.queue_keys import CLAIM, DEAD, INFO, ITEM, LATER, PLACE_LENGTH, QUEUES, counted_by, folder_end, parse
from ddb.protocol.recipe_lines import RECORD, ROOT
from ddb.state.kv import Change
from ddb.state.queues import info_in
from ddb.state.table import CREATED, VALUE, ReadableTable, Row

FAILING_ATTEMPTS: Final = 3  # an item is *failing* from this attempt on, unless the attempt is its last
READ_ROWS: Final = 250  # one step reads this many keys, or fewer if their values exceed READ_BYTES
READ_BYTES: Final = 1 << 20
SAVED_MAX: Final = 5000  # copying more queues and jobs for a checkpoint would hold requests up

JOBS: Final = f"{ROOT}once/"
_RECORD: Final = re.compile(f"({JOBS}[^/]+/){RECORD}")
_END: Final = folder_end(QUEUES)


class Arrivals:
    """How many items of a queue have each age. The first in line need not be the oldest, because an item returns to its
    old place after a delay or a retry."""

    __slots__ = ("_times", "counts", "starts")

    def __init__(self, times: RevisionTimes) -> None:
        self._times = times
        self.starts: list[int] = []  # the first revision of each group; no group is empty
        self.counts: list[int] = []

    def add(self, rev: int, count: int) -> None:
        """Count items that were created at `rev`. A negative `count` removes them."""
        group = bisect_right(self.starts, rev) - 1
        if group >= 0 and (count < 0 or self.starts[group] >= self._times.span_start(rev)):
            self.counts[group] += count
            if not self.counts[group]:
                del self.starts[group], self.counts[group]
            return
        self.starts.insert(group + 1, self._times.span_start(rev))
        self.counts.insert(group + 1, count)
        if len(self.starts) > 2 * len(self._times.spans):  # merge the groups whose spans have merged
            groups = zip(self.starts, self.counts, strict=True)
            self.starts, self.counts = [], []
            for start, size in groups:
                self.add(start, size)

    def oldest(self, without: Iterable[int] = ()) -> int | None:
        """A revision as old as the oldest item, if one item is left out for each revision in `without`."""
        left_out = Counter(bisect_right(self.starts, rev) - 1 for rev in without) if without else {}
        return next((rev for n, rev in enumerate(self.starts) if self.counts[n] > left_out.get(n, 0)), None)


class Tally:
    """The number of `keys` of one queue, and those in each of its `folders`. `claims` has the revision of each claim,
    by its place."""

    __slots__ = ("arrivals", "claims", "failing", "folders", "keys")

    def __init__(self, times: RevisionTimes) -> None:
        self.keys = 0
        self.folders = {ITEM: 0, LATER: 0, DEAD: 0}
        self.failing = 0
        self.claims: dict[str, int] = {}
        self.arrivals = Arrivals(times)

    def to_save(self) -> list[Any]:
        """A copy of the fields, for `load`."""
        groups = [*self.arrivals.starts], [*self.arrivals.counts]
        return [self.keys, {**self.folders}, self.failing, {**self.claims}, *groups]

    def load(self, saved: list[Any]) -> None:
        """Take the `saved` fields."""
        self.keys, self.folders, self.failing, self.claims, self.arrivals.starts, self.arrivals.counts = saved


class Census:
    """The `queues` and `jobs` in `table`, by their prefixes. `served_ms` says when a claim of a queue last began or
    ended, or an item left the line. That shows a worker that is between two items, and a consumer that uses `get`."""

    def __init__(self, table: ReadableTable, times: RevisionTimes, served_ms: dict[str, int]) -> None:
        self.queues: dict[str, Tally] = {}
        self.jobs: set[str] = set()
        self.served_ms = served_ms
        self._table = table
        self._times = times
        self._unread = JOBS

    @property
    def is_complete(self) -> bool:
        """Whether all keys are counted."""
        return self._unread == _END

    def to_save(self) -> dict[str, Any] | None:
        """A copy of the count, for `load`. None if it is incomplete or too large."""
        if not self.is_complete or len(self.queues) + len(self.jobs) > SAVED_MAX:
            return None
        return {"jobs": sorted(self.jobs), "queues": {prefix: one.to_save() for prefix, one in self.queues.items()}}

    def load(self, saved: dict[str, Any]) -> None:
        """Take the count that was saved with the table's present state."""
        self.jobs = set(saved["jobs"])
        for prefix, fields in saved["queues"].items():
            self.queues[prefix] = Tally(self._times)
            self.queues[prefix].load(fields)
        self._unread = _END

    def read_more(self) -> None:
        """Count the next few keys. Raises CorruptStore."""
        end, following = (folder_end(JOBS), QUEUES) if self._unread < QUEUES else (_END, _END)
        size = 0
        for seen, (key, row) in enumerate(self._table.rows(self._unread, end, expected=READ_ROWS), 1):
            self._count(key, row, 1)
            self._unread = key + "\0"
            size += len(row[VALUE])
            if seen == READ_ROWS or size > READ_BYTES:
                return
        self._unread = following

    def take(self, changes: list[Change], at_ms: int) -> None:
        """Follow the `changes` of one batch."""
        for _, key, row, old, _, _, _ in changes:
            prefix, folder = _split(key[:-PLACE_LENGTH])
            if folder == CLAIM or (folder == ITEM and row is None):
                self.served_ms[prefix] = at_ms
            if key < self._unread and (row is None or old is None or folder == INFO):
                if row:
                    self._count(key, row, 1)
                if old:
                    self._count(key, old, -1)

    def _count(self, key: str, row: Row, sign: int) -> None:
        prefix, folder = _split(key[:-PLACE_LENGTH])
        prefix = prefix or counted_by(key) or ""  # an empty queue still has its counter
        if not prefix:
            if job := _RECORD.fullmatch(key):
                (self.jobs.add if sign > 0 else self.jobs.discard)(job[1])
            return
        tally = self.queues.get(prefix) or self.queues.setdefault(prefix, Tally(self._times))
        tally.keys += sign
        if not tally.keys:
            del self.queues[prefix]
            self.served_ms.pop(prefix, None)
        elif folder == CLAIM:
            if sign > 0:
                tally.claims[key[-PLACE_LENGTH:]] = row[CREATED]
            else:
                tally.claims.pop(key[-PLACE_LENGTH:], None)
        elif folder == INFO:
            if not row[VALUE].startswith(b'{"attempts":1,'):  # the usual case needs no decoding
                info = info_in(row)
                tally.failing += sign * (info.attempts >= FAILING_ATTEMPTS and not info.is_used_up)
        elif folder:
            tally.folders[folder] += sign
            if folder == ITEM:
                tally.arrivals.add(row[CREATED], sign)


@lru_cache(maxsize=1024)
def _split(path: str) -> tuple[str, str]:
    """The prefix and the folder in `path`, which is a key without its place. Both are empty for any other key."""
    item = parse(path + "0" * PLACE_LENGTH)
    return (item.prefix, item.folder) if item else ("", "")
