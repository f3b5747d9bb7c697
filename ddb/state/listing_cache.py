"""The listing cache: items that `scan` has encoded, kept for the next listing of the same keys.

Most of a listing's time goes into finding and encoding each key. So the cache keeps *runs*: the encoded items of up to
RUN_KEYS neighbouring keys. A listing copies what it can from runs, and reads the rest from the table.

Invariants:
- A run has every key of its range as the table has it now. `Store` calls `invalidate` for each key that it changes,
  and `clear` when it replaces all of them.
- No run has an item with a `ttl`, because that field changes with the clock.
- Keys become runs only when they are listed again soon. So an export leaves the memory to the rows that gets need.
- The state machine never reads the cache, so it can't make the members' data differ.
"""

from __future__ import annotations

import sys
from bisect import bisect_left, bisect_right, insort
from typing import Final, NamedTuple

from ddb.protocol.commands import KEY_BYTES_MAX
from ddb.protocol.grammar import OP, RANGE, Command
from ddb.state.expiry import ReadClock
from ddb.state.queries import ScanPage, answer
from ddb.state.table import ReadableTable

RUN_KEYS: Final = 64
RANGE_BYTES: Final = 500  # the memory of a run without keys, or of the note about a range that was read
ITEM_OVERHEAD_BYTES: Final = 64  # the memory of an item in a run, besides its key and its encoded text
NO_END: Final = chr(sys.maxunicode) * 2 * KEY_BYTES_MAX  # sorts after every key, and after every bound of a request


class Run(NamedTuple):
    """All keys from `start` up to but not including `end`. `names`, `items` and `size` are as in a `ScanPage`."""

    start: str
    end: str
    keys: list[str]
    names: list[bytes]
    items: list[bytes]
    size: int

    @property
    def memory_bytes(self) -> int:
        """About how much memory the run takes."""
        texts = [self.start, "" if self.end is NO_END else self.end, *self.keys]
        return RANGE_BYTES + self.size + sum(map(sys.getsizeof, texts)) + ITEM_OVERHEAD_BYTES * len(self.keys)


class Runs:
    """Runs that don't overlap, all encoded in the same form."""

    def __init__(self) -> None:
        self.memory_bytes = 0
        self._starts: list[str] = []  # sorted
        self._by_start: dict[str, tuple[Run, int]] = {}  # each run with its `memory_bytes`

    def covering(self, key: str) -> Run | None:
        """The run whose range includes `key`, whether or not that key exists."""
        if index := bisect_right(self._starts, key):
            run, _ = self._by_start[self._starts[index - 1]]
            if key < run.end:
                return run
        return None

    def next_start(self, key: str) -> str:
        """The start of the first run after `key`."""
        index = bisect_right(self._starts, key)
        return self._starts[index] if index < len(self._starts) else NO_END

    def add(self, run: Run) -> None:
        """Add `run`, and join it with short neighbours. Otherwise short listings would leave thousands of tiny runs."""
        index = bisect_left(self._starts, run.start)
        for start in self._starts[max(index - 1, 0) : index + 1]:
            neighbour, _ = self._by_start[start]
            a, b = (neighbour, run) if start < run.start else (run, neighbour)
            if a.end == b.start and len(a.keys) + len(b.keys) <= RUN_KEYS:
                self.remove(neighbour)
                run = Run(a.start, b.end, a.keys + b.keys, a.names + b.names, a.items + b.items, a.size + b.size)
        insort(self._starts, run.start)
        self._by_start[run.start] = run, (memory_bytes := run.memory_bytes)
        self.memory_bytes += memory_bytes

    def remove(self, run: Run) -> None:
        """Drop `run`, which must be one of these."""
        del self._starts[bisect_left(self._starts, run.start)]
        _, memory_bytes = self._by_start.pop(run.start)
        self.memory_bytes -= memory_bytes


class ListingCache:
    """The runs of one table. If they would take more than `bytes_max`, the cache starts again empty."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.clear()

    def clear(self) -> None:
        """Forget everything."""
        self.by_form: dict[tuple[bool, bool], Runs] = {}
        self._listed: list[tuple[str, str]] = []  # the ranges that were read lately, as (start, last key), sorted
        self._listed_bytes = 0  # about how much memory their runs would take

    @property
    def memory_bytes(self) -> int:
        """About how much memory the cache takes."""
        return sum([runs.memory_bytes for runs in self.by_form.values()]) + RANGE_BYTES * len(self._listed)

    def invalidate(self, key: str) -> None:
        """Drop the runs that a change of `key` makes wrong."""
        for runs in self.by_form.values():
            if run := runs.covering(key):
                runs.remove(run)

    def answer(self, table: ReadableTable, command: Command, rev: int, clock_ms: ReadClock) -> bytes:
        """The same as `queries.answer`, but an ascending scan uses the cache."""
        if command[OP] != "scan" or command[RANGE]["reverse"]:
            return answer(table, command, rev, clock_ms)
        range = command[RANGE]
        page = ScanPage(range, clock_ms)
        runs = self.by_form.get(page.form) or Runs()
        start, end = range["start"], NO_END if range["end"] is None else range["end"]
        while start < end and page.room:
            run = runs.covering(start)
            upto = min(run.end if run else runs.next_start(start), end)
            if not (run and _copy(run, start, upto, page)):
                size = page.size
                keys = page.encode(table.rows(start, None if upto is NO_END else upto, False, page.room))
                # The key beyond a full page is left out, or the next page of an export would count as repeated.
                if not run and self._is_repeated(start, keys if page.room else keys[:-1], page.size - size):
                    self.by_form[page.form] = runs
                    _keep(page, keys, start, upto if page.room else keys[-1] + "\0", runs)
                if self.memory_bytes > self.bytes_max:
                    self.clear()
                    runs = Runs()
            start = upto
        return page.reply(rev)

    def _is_repeated(self, start: str, keys: list[str], size: int) -> bool:
        """Whether `start` lies among keys that a listing has read from the table lately. If not, remember that the
        `keys` from there on were read, and that their items had this `size`."""
        index = bisect_right(self._listed, (start, NO_END))
        if index and start <= self._listed[index - 1][1]:
            return True
        self._listed.insert(index, (start, keys[-1] if keys else start))
        self._listed_bytes += size + RANGE_BYTES + len(start)
        if self._listed_bytes > self.bytes_max:  # so many keys would not fit, even if they were all listed again
            self._listed, self._listed_bytes = [], 0
        return False


def _copy(run: Run, start: str, end: str, page: ScanPage) -> bool:
    """Add the items of `run` from `start` up to `end` to `page`. Returns False if they have too many bytes for it."""
    if start == run.start and end == run.end and len(run.keys) <= page.room:
        return page.extend(run.names, run.items, run.size)
    first = bisect_left(run.keys, start)
    part = slice(first, min(bisect_left(run.keys, end), first + page.room))
    names, items = run.names[part], run.items[part]
    return page.extend(names, items, page.size_of(names, items))


def _keep(page: ScanPage, keys: list[str], start: str, end: str, runs: Runs) -> None:
    """Cut the last items of `page` into runs. They are those of `keys`, which are all from `start` up to `end`."""
    at = len(page.items) - len(keys)
    for some in [keys[first : first + RUN_KEYS] for first in range(0, len(keys), RUN_KEYS)] or [[]]:
        part = slice(at, at := at + len(some))
        names, items = page.names[part], page.items[part]
        upto = end if at == len(page.items) else some[-1] + "\0"
        if page.with_ttl.isdisjoint(some):
            runs.add(Run(start, upto, some, names, items, page.size_of(names, items)))
        start = upto
