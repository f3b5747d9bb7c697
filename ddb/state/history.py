"""The history: what has changed lately, for watches and for requests that look at the past.

The state machine hands over the changes of each batch that it has applied, and they are kept as one *page*. Memory has
the newest pages. Each checkpoint writes the pages that the snapshot file does not have yet, together with the rows.

    file      (its floor, its applied index]     survives a restart, and is part of a snapshot
    memory    (base, applied]                    `base` is at most the file's applied index

If memory is full and drops a page that the file does not have, that leaves a gap, and the file's history is ignored.

Invariants:
- All changes after the revision `floor` are here.
- A revision is never split: a reader gets all changes of a revision, or none.
"""

from __future__ import annotations

import logging
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from heapq import merge
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple, Protocol

from ddb.config import CheckpointPolicy
from ddb.errors import BadRequest, Compacted, CorruptStore, TooLarge
from ddb.protocol.messages import Batch, Command
from ddb.state.commands import prepare_read, whole
from ddb.state.kv import SCAN_BYTES_MAX, Change, answer, get_reply
from ddb.state.table import Row, Rows, Table
from ddb.wire import encode_string, optional

log = logging.getLogger(__name__)

Record = tuple[int, str, Row | None, int, int, int]
"""rev, key, the row it put (None: a deletion), the session that wrote (0: none), term, at (ms since 1970)"""

CHANGE_BYTES: Final = 300  # about what a change takes in memory besides its key and value
HISTORY_LIMIT: Final = 100  # changes in one reply, if the request gives no limit
HISTORY_LIMIT_MAX: Final = 1000
LOOKED_AT_MAX: Final = 5000  # changes, to find out what a range was; about 0.15 s if they are in the file

_first = attrgetter("first")
_last = attrgetter("last")


class Page(NamedTuple):
    """The changes of one batch, `first` to `last`. They take about `size_bytes`."""

    first: int
    last: int
    records: tuple[Record, ...]
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Extract:
    """What a checkpoint writes: the changes of `pages`. Then it may drop everything up to `floor`, and more until the
    rest takes at most `bytes_max`."""

    pages: list[Page]
    floor: int
    bytes_max: int


class StoredHistory(Protocol):
    """The changes that checkpoints have written. The `Store` has them."""

    @property
    def history_span(self) -> tuple[int, int]:
        """All changes after the first of these revisions are stored, up to the second."""

    def history(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record]:
        """The changes to the keys in the range, after the revision `after` and up to `upto`. Raises CorruptStore, and
        Compacted if a checkpoint has dropped some of them meanwhile."""


def _within(records: Iterator[Record], start: str, end: str | None) -> Iterator[Record]:
    """The `records` whose keys are in the range."""
    if start == "" and end is None:
        return records
    return (record for record in records if start <= record[1] and (end is None or record[1] < end))


class History:
    """The changes after `floor`. `base` is the last revision before those in memory. `stored` has those that the last
    checkpoint has written.

    `on_page(page)` is called after each batch that changed something. `on_reset(told)` is called before another
    history replaces this one; `told` is the last revision that this one had for watchers.
    """

    def __init__(
        self, base: int = 0, policy: CheckpointPolicy | None = None, stored: StoredHistory | None = None
    ) -> None:
        self.base = base
        self.policy = policy or CheckpointPolicy()
        self.stored = stored
        self.on_page: Callable[[Page], object] | None = None
        self.on_reset: Callable[[int], None] | None = None
        self._pages: deque[Page] = deque()
        self._bytes = 0

    # --- record -------------------------------------------------------------------------------------------------

    def take(self, batch: Batch, changes: list[Change]) -> None:
        """Record the `changes` that applying `batch` has made. The state machine calls this."""
        size = len(batch.data) + CHANGE_BYTES * len(changes)
        if len(changes) > batch.last - batch.first + 1:  # one short entry may delete thousands of long keys
            size += sum([len(change[1]) for change in changes])
        term = batch.term
        at_ms = batch.at_ms
        # The garbage collector does not walk tuples of atoms. The replaced rows are not kept, because it is quicker to
        # free them while they are in the processor's cache.
        records = tuple([(rev, key, row, client, term, at_ms) for rev, key, row, _, client in changes])
        page = Page(batch.first, batch.last, records, size)
        pages = self._pages
        pages.append(page)
        self._bytes += size
        policy = self.policy
        while pages[0].last <= batch.last - policy.retain_entries or (
            self._bytes > policy.retain_bytes and len(pages) > 1
        ):
            old = pages.popleft()
            self._bytes -= old.size_bytes
            self.base = old.last
            if not pages:
                break
        if self.on_page is not None:
            self.on_page(page)

    def reset(self, told: int, base: int, stored: StoredHistory | None = None) -> None:
        """Start over: the state at `base`, with the history `stored`, has replaced the state at `told`."""
        if self.on_reset is not None:
            self.on_reset(told)
        self.forget(base)
        self.stored = stored

    def forget(self, applied: int) -> bool:
        """Drop everything up to `applied`, the last index recorded. Returns whether there was anything."""
        before = self.floor
        self.base = applied
        self._pages.clear()
        self._bytes = 0
        return before < applied

    def extract(self, applied: int) -> Extract:
        """The history to write with a checkpoint of the state after `applied`, the last index recorded."""
        written = self.base if self.stored is None else self.stored.history_span[1]
        floor = max(self.floor, applied - self.policy.retain_entries)
        begin = bisect_right(self._pages, max(written, floor), key=_last)
        return Extract(list(islice(self._pages, begin, None)), floor, self.policy.retain_bytes)

    # --- read ---------------------------------------------------------------------------------------------------

    @property
    def floor(self) -> int:
        """All changes after this revision are here."""
        if self.stored is not None:
            stored_floor, stored_last = self.stored.history_span
            if stored_floor < self.base <= stored_last:  # there is no gap between the file and memory
                return stored_floor
        return self.base

    def records(self, after: int, start: str = "", end: str | None = None) -> Iterator[Record]:
        """The changes after the revision `after` of the keys from `start` up to but not including `end`, in order.

        `after` must not be below `floor`. The iterator is valid until the next batch. Raises Compacted if the file is
        damaged.
        """
        if after < self.base and self.stored is not None:
            yield from self._read(after, self.base, start, end, reverse=False)
        for page in islice(self._pages, bisect_right(self._pages, after, key=_last), None):
            yield from _within((record for record in page.records if record[0] > after), start, end)

    def backwards(self, before: int, start: str = "", end: str | None = None) -> Iterator[Record]:
        """The same changes before the revision `before`, down to `floor`, the last one first."""
        for i in range(bisect_left(self._pages, before, key=_first) - 1, -1, -1):
            yield from _within((r for r in reversed(self._pages[i].records) if r[0] < before), start, end)
        floor = self.floor
        upto = min(self.base, before - 1)
        if floor < upto and self.stored is not None:
            yield from self._read(floor, upto, start, end, reverse=True)

    def _read(self, after: int, upto: int, start: str, end: str | None, *, reverse: bool) -> Iterator[Record]:
        """The changes that the file has. If its history is damaged, nothing more is read from it. The rows in the file
        have checksums of their own, and stay."""
        assert self.stored is not None
        try:
            yield from self.stored.history(after, upto, start, end, reverse)
        except CorruptStore as error:
            log.error("%s What it holds of history is told no more.", error.message)
            self.stored = None
            raise self.compacted() from error

    def compacted(self) -> Compacted:
        """The error that says which revision is the first one kept."""
        oldest = self.floor + 1
        return Compacted(f"The history before revision {oldest} has been compacted; start there.", oldest=oldest)

    # --- answer -------------------------------------------------------------------------------------------------

    def answer(self, table: Table, command: Command, applied: int) -> bytes:
        """The reply to a read, from `prepare_history` or from `commands.prepare_read`. `applied` is the last revision
        of `table`. Raises BadRequest and Compacted."""
        op = command[0]
        if op not in ("history", "at"):
            return answer(table, command, applied)
        floor = self.floor
        try:
            if op == "history":
                return self._history(command[1], applied)
            return self._at(table, command[1], command[2], applied)
        except Compacted:
            if self.floor == floor:
                raise
            return self.answer(table, command, applied)  # a checkpoint has dropped the oldest; answer from what is left

    def _history(self, asked: dict[str, Any], applied: int) -> bytes:
        floor = self.floor
        first = floor + 1 if asked["from"] is None else asked["from"]
        if first <= floor:
            raise self.compacted()
        last = applied if asked["to"] is None else min(asked["to"], applied)
        start = asked["start"]
        end = asked["end"]
        limit = asked["limit"]
        found: list[bytes] = []
        size = 0
        rev = 0
        more = b"false"
        records = self.backwards(last + 1, start, end) if asked["reverse"] else self.records(first - 1, start, end)
        for record in records:
            if not first <= record[0] <= last:
                break
            if record[0] != rev:
                if len(found) >= limit or size > SCAN_BYTES_MAX:
                    more = b"true"
                    break
                rev = record[0]
            found.append(_change_json(record))
            size += len(found[-1])
        changes = b",".join(found)
        return b'{"ok":true,"changes":[%b],"more":%b,"oldest":%d,"rev":%d}' % (changes, more, floor + 1, applied)

    def _at(self, table: Table, rev: int, read: Command, applied: int) -> bytes:
        """The reply that the get, scan or count `read` had at the revision `rev`."""
        if rev > applied:
            raise BadRequest(f"Revision {rev} does not exist here yet; the latest is {applied}.")
        if read[0] == "get":
            start = read[1]
            end = start + "\0"
            now = table.row(start)
            if now is not None and now[1] <= rev and rev >= self.floor:
                return get_reply(start, now)
            most = 1  # later changes of the key don't matter
        else:
            start = read[1]["start"]
            end = read[1]["end"]
            most = None
        return answer(PastRows(table, self._rows_before_change(rev, start, end, most)), read, rev)

    def _rows_before_change(self, rev: int, start: str, end: str | None, most: int | None) -> Rows:
        """The rows at `rev` of those keys in the range that changed later. Reads only the first `most` changes."""
        if rev < self.floor:
            raise self.compacted()
        rows: Rows = {}
        changed: dict[str, int] = {}  # keys whose old row is still to be found, with their first change
        for next_rev, key, row, *_ in _limited(islice(self.records(rev, start, end), most)):
            if key not in rows and key not in changed:
                if row is not None and row[3] == 1:  # its first version
                    rows[key] = None
                else:
                    changed[key] = next_rev
        for _, key, row, *_ in _limited(self.backwards(rev + 1, start, end)) if changed else ():
            if changed.pop(key, None) is not None:
                rows[key] = row
                if not changed:
                    break
        if changed:
            oldest = max(changed.values())
            raise Compacted(
                f"A key was last written before revision {self.floor + 1}, where what is kept begins; "
                f"this can be told from {oldest} on.",
                oldest=oldest,
            )
        return rows


def _limited(records: Iterator[Record]) -> Iterator[Record]:
    """The `records`. Raises TooLarge after LOOKED_AT_MAX of them, so that other requests don't wait long."""
    for count, record in enumerate(records):
        if count == LOOKED_AT_MAX:
            raise TooLarge(f"More than {LOOKED_AT_MAX} changes would have to be looked at; ask for fewer keys.")
        yield record


class PastRows:
    """A `ReadableTable` of the past: `table`, overlaid with the old rows in `before`."""

    def __init__(self, table: Table, before: Rows) -> None:
        self._table = table
        self._before = before

    def row(self, key: str) -> Row | None:
        return self._before[key] if key in self._before else self._table.row(key)

    def rows(self, start: str = "", end: str | None = None, reverse: bool = False) -> Iterator[tuple[str, Row]]:
        same = (item for item in self._table.rows(start, end, reverse) if item[0] not in self._before)
        before = [(key, row) for key, row in self._before.items() if row is not None]
        return merge(same, sorted(before, reverse=reverse), key=itemgetter(0), reverse=reverse)

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        self._table.prefetch(self._before)
        more = sum((row is not None) - (self._table.row(key) is not None) for key, row in self._before.items())
        return self._table.count(start, end) + more


def event(key: str, row: Row | None, rev: int) -> bytes:
    """A change, encoded for watchers."""
    if row is None:
        return b'{"event":"delete","key":%b,"rev":%d}' % (encode_string(key), rev)
    return b'{"event":"put","key":%b,"value":%b,"rev":%d,"version":%d}' % (encode_string(key), row[0], rev, row[3])


def _change_json(record: Record) -> bytes:
    """A change, encoded for a reply to `history`."""
    rev, key, row, client, term, at_ms = record
    writer = b',"client":%d' % client if client else b""
    created = b"" if row is None else b',"created":%d' % row[2]
    return b'%b%b,"term":%d,"at":%d%b}' % (event(key, row, rev)[:-1], created, term, at_ms, writer)


# ---------------------------------------------------------------- requests


def prepare_history(request: dict[str, Any]) -> Command:
    """Check a `history`, or another read with a `rev`. `History.answer` answers the command. Raises BadRequest and
    TooLarge."""
    if request.get("op") != "history":
        return ["at", whole(request, "rev", 0), prepare_read(request)]
    limit = whole(request, "limit", 1, HISTORY_LIMIT_MAX, HISTORY_LIMIT)
    reverse = optional(request, "reverse", False)
    if type(reverse) is not bool:
        raise BadRequest("`reverse` must be true or false.")
    last = whole(request, "to", 0) if request.get("to") is not None else None
    asked = {"from": first_revision(request), "to": last, "limit": limit, "reverse": reverse}
    return ["history", {**key_range(request), **asked}]


def key_range(request: dict[str, Any]) -> dict[str, Any]:
    """The `start` and `end` of the keys that `key` or `prefix` means. Without either, that is all keys."""
    key = request.get("key")
    prefix = request.get("prefix")
    if key is None:
        range: dict[str, Any] = prepare_read({"op": "count", "prefix": prefix})[1]
        return range
    if prefix is not None:
        raise BadRequest("Give either a `key` or a `prefix`, not both.")
    key = prepare_read({"op": "get", "key": key})[1]
    return {"start": key, "end": key + "\0"}


def first_revision(request: dict[str, Any]) -> int | None:
    """The revision in `from`, if there is one. No revision is 0, so 0 means the same as 1."""
    return None if request.get("from") is None else max(1, whole(request, "from", 0))
