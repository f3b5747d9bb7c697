"""The history: what has changed lately, for watches and for requests that look at the past.

The state machine hands over the changes of each batch that it has applied, and they are kept as one *page*. Memory has
the newest pages. Each checkpoint writes the pages that the snapshot file does not have yet, together with the rows.

    file      the changes after the file's own floor, up to the last checkpoint; they survive a restart
    memory    the changes after the revision `base`, up to the last applied entry

Normally these two overlap. If memory drops a page before a checkpoint has written it, there is a gap between them, and
the history in the file is ignored.

Invariants:
- The history has every change after the revision `floor`. Older changes have been *compacted*, that is, dropped.
- A change keeps the row that it replaced. So each key can be read at each revision from `floor` on, however long ago
  it was written.
- A revision is never split: a reader gets all changes of a revision, or none.
- A reader gets no value that was replaced up to its revision `past_begins`. So a new user can't read a secret that was
  moved out of its prefix earlier.
"""

from __future__ import annotations

import logging
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from heapq import merge
from itertools import chain, islice, takewhile
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple, Protocol

from ddb.config import CheckpointPolicy
from ddb.errors import BadRequest, Compacted, CorruptStore, TooLarge
from ddb.protocol.commands import END_OF_KEY, HISTORY_LIMIT_MAX, SCAN_BYTES_MAX, prepare_read, whole
from ddb.protocol.grammar import KEY, OP, RANGE, Command
from ddb.protocol.messages import Batch
from ddb.protocol.queue_keys import QUEUES, folder_end
from ddb.state.expiry import EXPIRED, ReadClock, ttl_field
from ddb.state.kv import Change
from ddb.state.queries import answer, get_reply
from ddb.state.queue_orders import Intent, intent_of
from ddb.state.table import CHECKSUM, CREATED, REV, VALUE, Row, Rows, Table
from ddb.strict_json import encode, encode_string, optional, splice

log = logging.getLogger(__name__)

Record = tuple[int, str, Row | None, int, int, int, str, Row | None, int]
"""One change in the history: `(rev, key, row, session, term, at_ms, user, old row, old end)`. `at_ms` is the
leader's time of day, in milliseconds since 1970. The other fields are those of `kv.Change`, but the old row may be
NOT_KEPT. In a version (storage/versions.py), so may the new row, and the old end is 0 or one of these:"""
COMPLETES: Final = -1  # the change's revision has completed a queue's item
UNRECORDED: Final = -2  # an older release has stored the version, and has not recorded that

NOT_KEPT: Final[Row] = (b"", 0, 0, 0, 0, 0)
"""Stands for a replaced row that the history lacks, for example because an older version has written the change."""

# Positions in a `Record`, for code that needs only one field.
RECORD_REV: Final = 0
RECORD_KEY: Final = 1
RECORD_ROW: Final = 2
RECORD_SESSION: Final = 3
RECORD_AT: Final = 5

CHANGE_BYTES: Final = 300  # the estimated memory of one change, besides the bytes of its key and value
HISTORY_LIMIT: Final = 100  # changes in one reply, if the request gives no limit
VERSIONS_MAX: Final = 10  # how many changes of each key outlast the history (storage/versions.py)
# A page of the history fails with TooLarge beyond this size. Only the replaced values of one revision can make it so
# long.
PAGE_BYTES_MAX: Final = 48 << 20
# A read at a past revision searches the history forwards, and backwards for replaced rows that were not kept. It fails
# with TooLarge if either search needs more changes than this. Reading so many from the snapshot file takes about 0.15
# s.
LOOKED_AT_MAX: Final = 5000

_first = attrgetter("first")
_last = attrgetter("last")
_rev = itemgetter(RECORD_REV)


class Page(NamedTuple):
    """The changes of the batch with the revisions `first` to `last`. They take about `size_bytes` of memory."""

    first: int
    last: int
    records: tuple[Record, ...]
    size_bytes: int

    @property
    def entries(self) -> int:
        """How many entries the batch has."""
        return self.last - self.first + 1


@dataclass(frozen=True, slots=True)
class Extract:
    """The history for one checkpoint to write. The checkpoint adds the changes in `pages` to the file, and drops all
    changes up to the revision `floor`. If the rest takes more than `bytes_max`, or has more than `revisions_max`
    revisions, it drops more of the oldest."""

    pages: list[Page]
    floor: int
    bytes_max: int
    revisions_max: int = 1 << 62


class StoredHistory(Protocol):
    """The part of the history that checkpoints have written to the snapshot file. `Store` implements this."""

    @property
    def history_span(self) -> tuple[int, int]:
        """Two revisions `(after, upto)`. All changes with `after < revision <= upto` are stored."""

    def history(self, after: int, upto: int, start: str, end: str | None, reverse: bool) -> Iterator[Record]:
        """The changes to the keys in the range, after the revision `after` and up to `upto`. Raises CorruptStore if
        they are damaged, and Compacted if a checkpoint has dropped some of them meanwhile."""

    def replaced(self, rev: int, key: str) -> Row | None:
        """The row that the put of `key` at `rev` has replaced, if that put has seen only its header."""


def within(records: Iterator[Record], start: str, end: str | None) -> Iterator[Record]:
    """The `records` whose keys are in the range."""
    if start == "" and end is None:
        return records
    return (record for record in records if start <= record[RECORD_KEY] and (end is None or record[RECORD_KEY] < end))


def completes(of_queues: Iterable[Record]) -> bool:
    """Whether a revision that made these changes to the keys of queues has completed an item."""
    changes = [
        {"key": key, "event": "put" if row else "delete", **({"client": client} if client > 0 else {})}
        for _, key, row, client, *_ in of_queues
    ]
    return intent_of(changes) is Intent.CONSUMED


class History:
    """All changes after the revision `floor`. Those after the revision `base` are in memory, and `stored` has older
    ones that checkpoints have written.

    `on_page(page)` is called after each batch that changed something. `on_reset(old_applied)` is called before a
    snapshot or a restore replaces the history; `old_applied` is the last revision that watchers could get from the old
    history. `clock_ms` reads the expiry clock, for the `ttl` in replies. `wall_ms` reads the time of day, and
    `leads_in(term)` says whether this member is still the leader of that term. `versions` reads like
    `StoredHistory.history`, but finds only some changes, and `version_gaps` and `trimmed` say where
    (storage/versions.py). For `revision_before`, see activity/revision_times.py.
    """

    def __init__(
        self, base: int = 0, policy: CheckpointPolicy | None = None, stored: StoredHistory | None = None
    ) -> None:
        self.base = base
        self.policy = policy or CheckpointPolicy()
        self.stored = stored
        self.on_page: Callable[[Page], object] | None = None
        self.on_reset: Callable[[int], None] | None = None
        self.read_table = answer  # a node puts its listing cache in front of this (listing_cache.py)
        self.clock_ms: ReadClock = lambda: 0
        self.wall_ms: Callable[[], int] = lambda: 0
        self.leads_in: Callable[[int], bool] = lambda term: True
        self.versions: Callable[[int, int, str, str | None, bool], Iterator[Record]] = lambda *bounds: iter(())
        self.version_gaps: Callable[[str, str | None], list[tuple[str, int]]] = lambda start, end: [(start, self.floor)]
        self.trimmed: Callable[[Collection[str]], dict[str, int]] = lambda keys: {}
        self.revision_before: Callable[[int, int], int] = lambda at_ms, applied: 0
        self._pages: deque[Page] = deque()
        self._bytes = 0
        self._entries = 0  # how many entries the batches of `_pages` have

    # --- record -------------------------------------------------------------------------------------------------

    def take(self, batch: Batch, changes: list[Change]) -> Page:
        """Record the `changes` that applying `batch` has made, and return their page. The state machine calls this."""
        size = len(batch.data) + CHANGE_BYTES * len(changes)
        if len(changes) > batch.last - batch.first + 1:  # one short entry may delete thousands of long keys
            size += sum([len(key) for _, key, *_ in changes])
        replaced_bytes = sum([len(old[VALUE]) for _, _, _, old, _, _, _ in changes if old])
        if replaced_bytes <= self.policy.retain_bytes:
            size += replaced_bytes
        else:  # the newest page is kept at any size, so leave these values out
            changes = [(rev, key, row, old and NOT_KEPT, *rest) for rev, key, row, old, *rest in changes]  # type: ignore[misc]
        term = batch.term
        at_ms = batch.at_ms
        # Records are plain tuples, which the garbage collector skips.
        records = tuple(
            [
                (rev, key, row, client, term, at_ms, user, old, old_end)
                for rev, key, row, old, client, user, old_end in changes
            ]
        )
        page = Page(batch.first, batch.last, records, size)
        pages = self._pages
        pages.append(page)
        self._bytes += size
        # A batch that changes no key does not count. Otherwise the readings of the expiry clock would push a quiet
        # cluster's changes out of the history.
        self._entries += page.entries
        policy = self.policy
        while self._entries - pages[0].entries >= policy.retain_entries or (
            self._bytes > policy.retain_bytes and len(pages) > 1
        ):
            self._drop_oldest()
            if not pages:
                break
        if self.on_page is not None:
            self.on_page(page)
        return page

    def reset(self, old_applied: int, base: int, stored: StoredHistory | None = None) -> None:
        """Start over, because the state at the revision `base` has replaced the state at `old_applied`. `stored` is the
        history that came with the new state."""
        if self.on_reset is not None:
            self.on_reset(old_applied)
        self._pages.clear()
        self._bytes = self._entries = 0
        self.base = base
        self.stored = stored

    def forget(self, upto: int) -> bool:
        """Drop the pages that have revisions up to `upto`. Returns whether the history had any such revision."""
        before = self.floor
        while self._pages and self._pages[0].first <= upto:
            self._drop_oldest()
        self.base = max(self.base, upto)
        return before < upto

    def _drop_oldest(self) -> None:
        old = self._pages.popleft()
        self._bytes -= old.size_bytes
        self._entries -= old.entries
        self.base = old.last

    def extract(self, applied: int) -> Extract:
        """The history to write with a checkpoint of the state after `applied`, the last index recorded."""
        written = self.base
        if self.stored is not None:
            _, written = self.stored.history_span
        policy = self.policy
        # If memory alone has all that is kept, the checkpoint need not count the file's older changes.
        floor = self.base if self._entries >= policy.retain_entries else self.floor
        begin = bisect_right(self._pages, max(written, floor), key=_last)
        # The file must keep all that memory has, because memory relies on it for some of the replaced rows.
        revisions_max = max(policy.retain_entries, self._entries)
        return Extract(list(islice(self._pages, begin, None)), floor, policy.retain_bytes, revisions_max)

    # --- read ---------------------------------------------------------------------------------------------------

    @property
    def floor(self) -> int:
        """The revision after which the history is complete. Changes up to this revision have been dropped."""
        if self.stored is not None:
            stored_floor, stored_last = self.stored.history_span
            if stored_floor < self.base <= stored_last:  # there is no gap between the file and memory
                return stored_floor
        return self.base

    def records(self, after: int, start: str = "", end: str | None = None, upto: int = 1 << 63) -> Iterator[Record]:
        """The changes after the revision `after` of the keys from `start` up to but not including `end`, in order.

        `after` must not be below `floor`. The iterator is valid until the next batch is applied. Raises Compacted if
        the file is damaged. The search ends with the page that has the revision `upto`.
        """
        if after < min(self.base, upto) and self.stored is not None:
            yield from self._read(after, min(self.base, upto), start, end, reverse=False)
        for page in islice(self._pages, bisect_right(self._pages, after, key=_last), None):
            if page.first > upto:
                return
            yield from within((record for record in page.records if record[RECORD_REV] > after), start, end)

    def backwards(self, before: int, start: str = "", end: str | None = None) -> Iterator[Record]:
        """Like `records`, but newest first: the changes before the revision `before`, down to `floor`."""
        for i in range(bisect_left(self._pages, before, key=_first) - 1, -1, -1):
            older = (record for record in reversed(self._pages[i].records) if record[RECORD_REV] < before)
            yield from within(older, start, end)
        floor = self.floor
        upto = min(self.base, before - 1)
        if floor < upto and self.stored is not None:
            yield from self._read(floor, upto, start, end, reverse=True)

    def _read(self, after: int, upto: int, start: str, end: str | None, *, reverse: bool) -> Iterator[Record]:
        """Read changes from the snapshot file. If the history there is damaged, this raises Compacted and stops using
        it. The rows in the file stay in use, because they have checksums of their own."""
        assert self.stored is not None
        try:
            yield from self.stored.history(after, upto, start, end, reverse)
        except CorruptStore as error:
            raise self._without_file(error) from error

    def _without_file(self, damage: CorruptStore) -> Compacted:
        log.error("%s The history stored in it is no longer available.", damage.message)
        self.stored = None
        return self.compacted()

    def _replaced(self, record: Record) -> Row | None:
        """The row that the change `record` has replaced, None if it created the key, or NOT_KEPT."""
        rev, key, *_, old, _ = record
        if old is None or old[REV] or old is NOT_KEPT:
            return old
        # The put has seen only the header of the old row, which saved it a read. The snapshot file has the rest.
        try:
            row = None if self.stored is None else self.stored.replaced(rev, key)
        except CorruptStore as error:
            raise self._without_file(error) from error
        return row if row is not None and row[CHECKSUM] == old[CHECKSUM] else NOT_KEPT

    def compacted(self) -> Compacted:
        """The error that says which revision is the first one kept."""
        oldest = self.floor + 1
        return Compacted(
            f"The history before revision {oldest} has been compacted. Use that revision or a later one.", oldest=oldest
        )

    def _floor_for(self, start: str, end: str | None, past_begins: int) -> int:
        """The `floor` for a reader of the keys in the range: the last revision up to `past_begins` that replaced one of
        their values. A user whose keys were only created until then can still resume its predecessor's watch."""
        for count, (rev, *_, old, _) in enumerate(self.backwards(past_begins + 1, start, end)):
            if old is not None or count == LOOKED_AT_MAX:
                return rev
        return self.floor

    def check_past(self, rev: int, start: str, end: str | None, past_begins: int) -> None:
        """Raise Compacted unless a reader can get the keys in the range as of `rev`, and their later changes."""
        if rev < past_begins and rev < (floor := self._floor_for(start, end, past_begins)) > self.floor:
            raise Compacted(
                f"These keys had values before revision {floor + 1} that were replaced before your user was created, "
                "so only administrators can read them. Use that revision or a later one.",
                oldest=floor + 1,
            )
        if rev < self.floor:
            raise self.compacted()

    # --- answer -------------------------------------------------------------------------------------------------

    def answer(self, table: Table, command: Command, applied: int, past_begins: int = 0) -> bytes:
        """The reply to a read, from `prepare_history` or from `commands.prepare_read`. `applied` is the last revision
        of `table`. Raises BadRequest for a read at a future revision, Compacted if the history that it needs was
        dropped, and TooLarge if it exceeds LOOKED_AT_MAX."""
        op = command[OP]
        if op not in ("history", "at"):
            return self.read_table(table, command, applied, self.clock_ms)
        floor = self.floor
        try:
            if op == "history":
                _, query = command
                return self._history(query, applied, past_begins)
            _, rev, read = command
            return self._at(table, rev, read, applied, past_begins)
        except Compacted:
            if self.floor == floor:
                raise
            # A checkpoint dropped the oldest changes during the read, so try again with the history that is left.
            return self.answer(table, command, applied, past_begins)

    def _history(self, asked: dict[str, Any], applied: int, past_begins: int) -> bytes:
        start = asked["start"]
        end = asked["end"]
        floor = self.floor if (asked["from"] or 0) > past_begins else self._floor_for(start, end, past_begins)
        first = asked["from"] or (1 if asked["versions"] else floor + 1)
        if first <= floor and not asked["versions"]:
            self.check_past(first - 1, start, end, past_begins)
        last = applied if asked["to"] is None else min(asked["to"], applied)
        limit = asked["limit"]
        found: list[bytes] = []
        keys: set[str] = set()
        size = 0
        rev = 0
        notes: list[bytes] = []
        more = b"false"
        after = max(first - 1, past_begins)
        older = self.versions(after, min(last, floor), start, end, asked["reverse"]) if after < floor else ()
        if asked["reverse"]:
            records = chain(takewhile(lambda one: _rev(one) > floor, self.backwards(last + 1, start, end)), older)
        else:
            records = chain(older, self.records(max(first - 1, floor), start, end, last))
        for record in records:
            if not first <= record[RECORD_REV] <= last:
                break
            if record[RECORD_ROW] is NOT_KEPT and not asked["gaps"]:
                continue  # older clients expect each put to have a value
            if record[RECORD_REV] != rev:
                if len(found) >= limit or size > SCAN_BYTES_MAX:
                    more = b"true"
                    break
                rev = record[RECORD_REV]
                notes = list(self._notes(record, asked, is_version=rev <= floor))
            keys.add(record[RECORD_KEY])
            change = _change_json(record, self.clock_ms)
            if notes:
                change = splice(change, b",".join(notes))
            found.append(self._with_previous(change, record) if asked["previous"] else change)
            size += len(found[-1])
            if asked["previous"] and size > PAGE_BYTES_MAX:
                raise TooLarge(
                    f"The values replaced by revision {rev} are too large for one reply. Request fewer keys."
                )
        changes = b",".join(found)
        reply = b'{"ok":true,"changes":[%b],"more":%b,"oldest":%d,"rev":%d}' % (changes, more, floor + 1, applied)
        if asked["locate"] is not None:
            reply = splice(reply, b'"located":%d' % self.revision_before(asked["locate"], applied))
        if not asked["gaps"]:
            return reply
        gaps = [*self.version_gaps(start, end), (start, past_begins)] if first <= floor else []
        listed = [_gap(prefix, min(upto, floor)) for prefix, upto in gaps if upto >= first]
        trimmed = {key: min(upto, floor) for key, upto in self.trimmed(keys if floor else ()).items()}
        return splice(reply, b'"gaps":%b,"trimmed":%b' % (encode(listed), encode(trimmed)))

    def _notes(self, record: Record, asked: dict[str, Any], is_version: bool) -> Iterator[bytes]:
        """The fields that describe the whole revision of `record`."""
        rev, _, _, client, *_, mark = record
        may_be_partial = asked["previous"] and client > 0 and not is_version
        if may_be_partial and self._reaches_beyond(rev, asked["start"], asked["end"]):
            yield b'"partial":true'
        if asked["completes"] and not is_version:
            yield b'"completes":%b' % encode(completes(self._changes_at(rev, QUEUES, folder_end(QUEUES))))
        elif asked["completes"] and mark != UNRECORDED:
            yield b'"completes":%b' % encode(mark == COMPLETES)

    def _reaches_beyond(self, rev: int, start: str, end: str | None) -> bool:
        """Whether the revision `rev` has also changed a key outside of the range."""
        before, after = [("", start)] if start else [], [(end, None)] if end else []
        return any(any(self._changes_at(rev, *outside)) for outside in (*before, *after))

    def _changes_at(self, rev: int, start: str, end: str | None) -> Iterator[Record]:
        if rev <= self.base:
            return self._read(rev - 1, rev, start, end, reverse=False)
        page = self._pages[bisect_left(self._pages, rev, key=_last)].records
        return within(iter(page[bisect_left(page, rev, key=_rev) : bisect_right(page, rev, key=_rev)]), start, end)

    def _with_previous(self, change: bytes, record: Record) -> bytes:
        """Add the field `previous` to the encoded `change`, if the history knows the row that it replaced."""
        old = self._replaced(record)
        if old is None or old is NOT_KEPT:
            return change if old else splice(change, b'"previous":null')
        *_, term, _, _, _, old_end = record
        value, rev, created, version, _, ends_ms = old
        if ends_ms and old_end and not self.leads_in(term):
            # Nobody logs the expiry clock while no key expires, so a restart may have set it back by days. An undo
            # would then revive a login that has long ended.
            ends_ms = max(min(ends_ms, self.clock_ms() + old_end - self.wall_ms()), 1)
        more = ttl_field(ends_ms, self.clock_ms) if ends_ms else b',"leased":true' if old_end > 0 else b""
        fields = b'"value":%b,"rev":%d,"created":%d,"version":%d%b' % (value, rev, created, version, more)
        return splice(change, b'"previous":{%b}' % fields)

    def _at(self, table: Table, rev: int, read: Command, applied: int, past_begins: int) -> bytes:
        """Answer the get, scan or count `read` from the data as it was at the past revision `rev`."""
        if rev > applied:
            raise BadRequest(f"Revision {rev} does not exist on this node yet; the latest is {applied}.")
        if read[OP] == "get":
            start = read[KEY]
            end = start + "\0"
            now = table.row(start)
            if now is not None and now[REV] <= rev and rev >= self.floor:
                return get_reply(start, now, self.clock_ms)
            most = 1  # only the key's first change after `rev` is needed
        else:
            start = read[RANGE]["start"]
            end = read[RANGE]["end"]
            most = None
        self.check_past(rev, start, end, past_begins)
        before = self._rows_before_change(rev, start, end, most)
        if before:
            return answer(PastRows(table, before), read, rev, self.clock_ms)
        return self.read_table(table, read, rev, self.clock_ms)

    def _rows_before_change(self, rev: int, start: str, end: str | None, most: int | None) -> Rows:
        """Find the keys in the range that changed after the revision `rev`, and return the rows that they had at `rev`.
        Only the first `most` changes after `rev` are considered."""
        rows: Rows = {}
        changed: dict[str, int] = {}  # keys whose old row is not found yet, each with its first revision after `rev`
        for record in _limited(islice(self.records(rev, start, end), most)):
            next_rev, key, *_ = record
            if key not in rows and key not in changed:
                old = self._replaced(record)
                if old is NOT_KEPT:
                    changed[key] = next_rev
                else:
                    rows[key] = old
        for _, key, row, *_ in _limited(self.backwards(rev + 1, start, end)) if changed else ():
            if changed.pop(key, None) is not None:
                rows[key] = row
                if not changed:
                    break
        if changed:
            oldest = max(changed.values())
            raise Compacted(
                f"An earlier value of a requested key is no longer in the history. Use revision {oldest} or later.",
                oldest=oldest,
            )
        return rows


def _gap(prefix: str, upto: int) -> dict[str, Any]:
    exact = {"exact": True} if prefix.endswith(END_OF_KEY) else {}
    return {"prefix": prefix.removesuffix(END_OF_KEY), "to": upto, **exact}


def _limited(records: Iterator[Record]) -> Iterator[Record]:
    """The `records`. Raises TooLarge after LOOKED_AT_MAX of them, so that other requests don't wait long."""
    for count, record in enumerate(records):
        if count == LOOKED_AT_MAX:
            raise TooLarge(f"This read would scan more than {LOOKED_AT_MAX} changes. Request fewer keys.")
        yield record


class PastRows:
    """A `ReadableTable` that shows a past revision. Keys that have changed since then come from `before`, which has
    their old rows. All other keys come from the current `table`."""

    def __init__(self, table: Table, before: Rows) -> None:
        self._table = table
        self._before = before

    def row(self, key: str) -> Row | None:
        return self._before[key] if key in self._before else self._table.row(key)

    def rows(
        self, start: str = "", end: str | None = None, reverse: bool = False, expected: int = 1
    ) -> Iterator[tuple[str, Row]]:
        same = ((key, row) for key, row in self._table.rows(start, end, reverse, expected) if key not in self._before)
        before = [(key, row) for key, row in self._before.items() if row is not None]
        return merge(same, sorted(before, reverse=reverse), key=itemgetter(0), reverse=reverse)

    def count(self, start: str = "", end: str | None = None, most: int | None = None) -> int:
        self._table.prefetch(self._before)
        more = sum((row is not None) - (self._table.row(key) is not None) for key, row in self._before.items())
        return self._table.count(start, end) + more


def event(record: Record, clock_ms: ReadClock, keys_only: bool = False) -> bytes:
    """A change, encoded for watchers."""
    rev, key, row, client, _, _, user, _, _ = record
    name = encode_string(key)
    writer = b',"user":%b' % encode_string(user) if user else b""
    if row is None:
        reason = b',"reason":"expired"' if client == EXPIRED else b""
        return b'{"event":"delete","key":%b,"rev":%d%b%b}' % (name, rev, reason, writer)
    if row is NOT_KEPT:
        return b'{"event":"put","key":%b,"rev":%d%b}' % (name, rev, writer)
    value, _, _, version, _, ends_ms = row
    ttl = ttl_field(ends_ms, clock_ms) if ends_ms else b""
    if keys_only:
        return b'{"event":"put","key":%b,"rev":%d,"version":%d%b%b}' % (name, rev, version, ttl, writer)
    return b'{"event":"put","key":%b,"value":%b,"rev":%d,"version":%d%b%b}' % (name, value, rev, version, ttl, writer)


def _change_json(record: Record, clock_ms: ReadClock) -> bytes:
    """A change, encoded for a reply to `history`."""
    _, _, row, client, term, at_ms, *_ = record
    writer = b',"client":%d' % client if client > 0 else b""
    created = b"" if row is None or row is NOT_KEPT else b',"created":%d' % row[CREATED]
    return b'%b%b,"term":%d,"at":%d%b}' % (event(record, clock_ms)[:-1], created, term, at_ms, writer)


# ---------------------------------------------------------------- requests


def prepare_history(request: dict[str, Any]) -> Command:
    """Check a `history`, or another read with a `rev`. `History.answer` answers the command. Raises BadRequest if
    the request is malformed, and TooLarge if a key is too long."""
    if request.get("op") != "history":
        return ["at", whole(request, "rev", 0), prepare_read(request)]
    limit = whole(request, "limit", 1, HISTORY_LIMIT_MAX, HISTORY_LIMIT)
    flags = {name: optional(request, name, False) for name in ("reverse", "previous", "versions", "gaps", "completes")}
    for name, value in flags.items():
        if type(value) is not bool:
            raise BadRequest(f"`{name}` must be true or false.")
    bounds = {name: None if request.get(name) is None else whole(request, name, 0) for name in ("to", "locate")}
    asked = {"from": first_revision(request), "limit": limit, **bounds, **flags}
    return ["history", {**key_range(request), **asked}]


def key_range(request: dict[str, Any]) -> dict[str, Any]:
    """Turn the request's `key` or `prefix` into a range with `start` and `end`. With neither, it covers all keys."""
    key = request.get("key")
    prefix = request.get("prefix")
    if key is None:
        range: dict[str, Any] = prepare_read({"op": "count", "prefix": prefix})[RANGE]
        return range
    if prefix is not None:
        raise BadRequest("Specify either a `key` or a `prefix`, not both.")
    key = prepare_read({"op": "get", "key": key})[KEY]
    return {"start": key, "end": key + "\0"}


def first_revision(request: dict[str, Any]) -> int | None:
    """The revision in the request's `from`, or None. Revisions begin at 1, so 0 is treated as 1."""
    return None if request.get("from") is None else max(1, whole(request, "from", 0))
