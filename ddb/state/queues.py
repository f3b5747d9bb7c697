"""Queues: which number an item gets, which item a worker gets, and what becomes of an item whose attempt fails.

Items are ordinary keys (protocol/queue_keys.py). The method with a command's name decides which of them to write, and
kv.py writes them. docs/queues.md draws the states of an item.

Invariants:
- A take gets the free item with the lowest priority and number.
- Only a completion, `queue_get`, `queue_drop` and `queue_clear` remove an item. No item replaces another.
- An attempt counts from its claim. It fails by the same rule whether its worker gives it back or its lease ends.
- Below QUEUE_LEVEL, a queue's keys are keys like any others, as they are for the older members.
- From QUEUE_REPAIR_LEVEL on, no *plain write* strands an item or gives it an attempt. That is any change to a queue's
  keys that this module has not decided. `repairs` answers it within its entry.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import merge
from typing import Any, Final, NamedTuple

from ddb.errors import BadRequest
from ddb.protocol.commands import milliseconds
from ddb.protocol.grammar import QUEUE_LEVEL, QUEUE_REPAIR_LEVEL, Command
from ddb.protocol.queue_keys import (
    CLAIM,
    DEAD,
    INFO,
    ITEM,
    LATER,
    TICKETS,
    WITH_VALUE,
    Info,
    ItemKey,
    Write,
    counted_by,
    folder_end,
    info_from,
    parse,
    place_of,
)
from ddb.state.expiry import LoggedClock, was_ttl_used
from ddb.state.leases import Leases
from ddb.state.queue_fronts import Fronts
from ddb.state.queue_numbers import Numbers, counter_value
from ddb.state.queue_orders import completing, dropping, getting, moving
from ddb.state.queue_priorities import Priorities
from ddb.state.table import ENDS, REV, VALUE, Row, Table
from ddb.strict_json import decode_trusted, encode

BACKOFF_MS_MAX: Final = 3600 * 1000  # a backoff doubles up to this
CLEARED_ROWS_MAX: Final = 1000  # one step of a clear, retry or promote looks at this many keys
CLEARED_BYTES_MAX: Final = 4 << 20  # or at values of this size
INFO_BYTES_MAX: Final = 16 << 10  # the cluster writes no longer `Info`, and reads none
WORKER_LOST: Final = "The worker's lease ended before the item was done."
CLAIM_LOST: Final = "The worker's claim was deleted or replaced before the item was done."
NOT_FOUND: Final = b'"found":false'

_LEVEL: Final = "feature_level"
_FAILING: Final = "failing/"


Decision = tuple[list[Write], bytes]
"""A command's writes, and the fields of its reply."""


class _Page(NamedTuple):
    """The `keys` for one step of a command on many items. The next step starts at the place `following`."""

    keys: list[ItemKey]
    following: str | None
    upto: int

    def fields(self, verb: bytes, count: int) -> bytes:
        """The fields of the step's reply."""
        return b'"%b":%d,"next":%b,"upto":%d' % (verb, count, encode(self.following), self.upto)


class Queues:
    """All queues in `table`. `on_change` is called with a queue's prefix when its first free item may have changed.

    `plainly_written` has the keys that the current entry has changed by plain writes, each with its row before them.
    """

    def __init__(self, table: Table, leases: Leases, clock: LoggedClock) -> None:
        self.fronts = Fronts(table)
        self.numbers = Numbers(table)
        self.on_change: Callable[[str], None] = lambda prefix: None
        self.plainly_written: dict[str, Row | None] = {}
        self._table = table
        self._leases = leases
        self._clock = clock
        self._priorities = Priorities(table, leases.of)

    # --- producers and workers ----------------------------------------------------------------------------------

    def queue_put(self, rev: int, prefix: str, values: list[Any], priority: int, delay_s: float) -> Decision:
        """Add `values` with the next numbers."""
        ends_ms = self._clock.read_ms() + milliseconds(delay_s) if delay_s else 0
        items = self._new_keys(prefix, LATER if delay_s else ITEM, priority, len(values))
        last = items[-1].number
        puts = [Write(item.key, encode(value), ends_ms) for item, value in zip(items, values, strict=True)]
        return [Write(prefix + TICKETS, b"%d" % last), *puts], b'"number":%d' % last

    def queue_take(
        self, rev: int, prefix: str, lease: int, worker: str, attempts_max: int | None, backoff_s: float
    ) -> Decision:
        """Claim the first free item. The worker's options are stored, because they must also hold if it dies.

        If that item has no attempt left, this only sets it aside, and the caller tries again. An undo or an import can
        bring such an item back. It must not move any earlier, because in a mirror every running item lacks its claim.
        """
        item = self.fronts.first_free(prefix)
        if item is None:
            return [], NOT_FOUND
        old = self._info(item)
        if old.is_used_up and self.level >= QUEUE_REPAIR_LEVEL:
            return self._move(item, DEAD, old.with_error(CLAIM_LOST)), NOT_FOUND
        since_ms, backoff_ms = self._clock.batch_at_ms, milliseconds(backoff_s)
        info = Info(old.attempts + 1, old.error, rev, worker, since_ms, attempts_max or 0, backoff_ms, old.traceback)
        claim = Write(item.within(CLAIM), b"%d" % lease, lease=lease)
        return [claim, _info_write(item, info)], b'%b,"attempt":%d' % (self._found(item), info.attempts)

    def queue_get(self, rev: int, prefix: str) -> Decision:
        """Remove the first free item, and reply with it."""
        item = self.fronts.first_free(prefix)
        if item is None:
            return [], NOT_FOUND
        return getting(item.key, item.within(INFO), self._counter(prefix)), self._found(item)

    def queue_complete(self, rev: int, prefix: str, number: int, lease: int) -> Decision:
        """Remove a claimed item."""
        item, _ = self._claimed(prefix, number, lease)
        return [*completing(item.key, item.within(CLAIM)), Write(item.within(INFO))], b'"state":"completed"'

    def queue_give_back(
        self, rev: int, prefix: str, number: int, lease: int, error: str, traceback: str = ""
    ) -> Decision:
        """End a claim whose attempt has failed."""
        item, claim = self._claimed(prefix, number, lease)
        writes, state = self._after_failure(item, claim, error, traceback)
        return [*writes, Write(item.within(CLAIM))], b'"state":"%b"' % state

    def queue_release(self, rev: int, prefix: str, lease: int) -> Decision:
        """Take back the takes of `lease`. Its worker may not have seen their replies, so it names no item."""
        claims = [claim for key in self._leases.keys(lease) if key.startswith(prefix + CLAIM) and (claim := parse(key))]
        writes = [Write(claim.key) for claim in claims]
        for claim in claims:
            info = self._info(claim)
            if info.token == self._row(claim)[REV]:
                writes.append(
                    _info_write(claim, Info(max(info.attempts - 1, 0)).with_error(info.error, info.traceback))
                )
        return writes, b'"released":%d' % len(claims)

    def _after_failure(self, item: ItemKey, claim: Row, error: str, traceback: str = "") -> tuple[list[Write], bytes]:
        """Decide what becomes of `item` after a failed attempt. Returns the writes, and the name of its new state."""
        info = self._info(item).with_error(error, traceback)
        self._note_failure(item, info)
        if info.token != claim[REV]:
            return [], b"waiting"  # an older client has claimed it, which has no options
        if info.is_used_up:
            return self._move(item, DEAD, info), b"failed"
        # A take with a backoff has started the expiry clock, unless somebody has made this `info` up.
        if info.backoff_ms and was_ttl_used(self._table.system_records):
            doublings = min(max(info.attempts - 1, 0), BACKOFF_MS_MAX.bit_length())
            wait_ms = max(min(info.backoff_ms << doublings, BACKOFF_MS_MAX), info.backoff_ms)
            return self._move(item, LATER, info, self._clock.read_ms() + wait_ms), b"delayed"
        return [_info_write(item, info)], b"waiting"

    # --- operators ----------------------------------------------------------------------------------------------

    def queue_retry(self, rev: int, prefix: str, number: int) -> Decision:
        """Let an item that has failed, or that waits for its next attempt, start anew in its old place."""
        item = self._find(prefix, (DEAD, LATER), number)
        if item is None or (self._row(item)[ENDS] and not self._info(item).attempts):  # a producer's delay stays
            return [], NOT_FOUND
        return self._move(item, ITEM, Info()), b'"found":true'

    def queue_drop(self, rev: int, prefix: str, number: int) -> Decision:
        """Remove an item, whatever its state."""
        item = self._find(prefix, WITH_VALUE, number)
        if item is None:
            return [], NOT_FOUND
        keys = [item._replace(folder=folder) for folder in (INFO, item.folder, CLAIM)]
        return dropping(keys, self._counter(prefix)), b'"found":true'

    def queue_clear(self, rev: int, prefix: str, start: str, upto: int | None) -> Decision:
        """Remove a page of the items that don't run."""
        page = self._page(prefix, WITH_VALUE, start, upto)
        found = [item for item in page.keys if self._table.row(item.within(CLAIM)) is None]
        writes = dropping(found, self._counter(prefix)) if found else []
        return writes, page.fields(b"dropped", sum(item.folder != INFO for item in found))

    def queue_retry_all(self, rev: int, prefix: str, start: str, upto: int | None) -> Decision:
        """Let a page of the failed items start anew in their old places."""
        return self._put_in_line(self._page(prefix, (DEAD,), start, upto), b"retried", lambda item: Info())

    def queue_promote(self, rev: int, prefix: str, number: int | None, start: str, upto: int | None) -> Decision:
        """End the delay of the item `number`, or else of a page of items. They keep their attempts."""
        if number is None:
            page = self._page(prefix, (LATER,), start, upto)
        else:
            item = self._find(prefix, (LATER,), number)
            page = _Page([item] if item else [], None, number)
        return self._put_in_line(page, b"promoted", self._info)

    def _put_in_line(self, page: _Page, verb: bytes, info_for: Callable[[ItemKey], Info]) -> Decision:
        items = [item for item in page.keys if item.folder != INFO]
        writes: list[Write] = []
        for count, item in enumerate(items, 1):
            writes += self._move(item, ITEM, info_for(item))
            # An item whose key is taken gets the next number. A second one in this step would get the same.
            if count < len(items) and self._table.row(item.within(ITEM)):
                return writes, page._replace(following=items[count].place).fields(verb, count)
        return writes, page.fields(verb, len(items))

    def _page(self, prefix: str, folders: tuple[str, ...], start: str, upto: int | None) -> _Page:
        """Some keys of `folders` and of INFO, from the place `start` on, and up to the number `upto`.

        The client repeats its command from the reply's `next`, so it passes each place once. A page goes through all
        folders together, so that no item escapes by moving to another folder between two steps.
        """
        upto = self.numbers.last(prefix) if upto is None else upto
        found: list[ItemKey] = []
        following = previous = None
        size = 0
        places = [self._places(prefix + folder, start) for folder in (*folders, INFO)]
        for seen, (place, key, row) in enumerate(merge(*places)):
            if place != previous and (seen >= CLEARED_ROWS_MAX or size > CLEARED_BYTES_MAX):
                following = place
                break
            item = parse(key)
            if item and item.number > upto:  # skip the newer items, or a quick producer would keep this from ending
                following = f"{item.priority:02x}~"
                break
            previous = place
            size += len(row[VALUE])
            if item:
                found.append(item)
        return _Page(found, following, upto)

    # --- what other commands do to a queue ----------------------------------------------------------------------

    def set_level(self, level: int) -> None:
        """Apply the cluster's feature `level`, which each change of the configuration names."""
        if level >= QUEUE_LEVEL or self._is_upgraded:
            self._table.system_records.set(_LEVEL, b"%d" % level if level >= QUEUE_LEVEL else None)

    @property
    def level(self) -> int:
        """The cluster's feature level at this point of the log, or 0 if it is below QUEUE_LEVEL."""
        return int(self._table.system_records.by_name.get(_LEVEL, 0))

    @property
    def _is_upgraded(self) -> bool:
        return _LEVEL in self._table.system_records.by_name

    def changed(self, rev: int, key: str, old: Row | None, row: Row | None) -> None:
        """Note that `row` has replaced `old` under a key below QUEUES."""
        item = parse(key)
        if item is None:
            if self._is_upgraded and (prefix := counted_by(key)):
                self.numbers.note(rev, prefix, counter_value(row or old))
            return
        self.plainly_written.setdefault(key, old)
        if item.folder != INFO:
            self._priorities.note(item, row is not None)
            if item.folder == (CLAIM if row is None else ITEM):
                self.fronts.offer(item)
            if item.folder != CLAIM and self._is_upgraded:
                self.numbers.note(rev, item.prefix, item.number)
            self.on_change(item.prefix)

    def count_from(self, key: str, value: int) -> int:
        """The number to which an `incr` adds, if `key` holds `value`. Older clients number their items that way."""
        prefix = counted_by(key) if self._is_upgraded else None
        return value if prefix is None else max(value, self.numbers.last(prefix))

    def after_delete(self, key: str) -> str | None:
        """The key to delete with `key`. An older client completes an item that way, and would leave its `Info`."""
        item = self._in(ITEM, key)
        return None if item is None else item.within(INFO)

    def after_lease(self, key: str, row: Row) -> list[Write]:
        """`key` has ended with its lease. If it was a claim, its attempt has failed."""
        claim = self._in(CLAIM, key)
        if claim is None or self._table.row(claim.within(ITEM)) is None:
            return []
        writes, _ = self._after_failure(claim._replace(folder=ITEM), row, WORKER_LOST)
        return writes

    def when_due(self, key: str) -> list[Write]:
        """If `key` is a delayed item, the writes that take the place of its expiry."""
        item = self._in(LATER, key)
        return [] if item is None else self._move(item, ITEM, self._info(item))

    def needs_clock(self, command: Command) -> bool:
        """Whether `command` may lead to a backoff, so that the leader must log the expiry clock with it."""
        is_running = was_ttl_used(self._table.system_records)
        match command:
            case ["queue_take", *_, backoff_s]:
                return bool(backoff_s)
            case ["queue_give_back", *_]:
                return is_running
            case ["lease_revoke", *leases] | ["lease_expire", leases] if is_running:
                return any(self._in(CLAIM, key) for lease in leases for key in self._leases.keys(lease))
        return False

    # --- repairs after plain writes -----------------------------------------------------------------------------

    def repairs(self) -> Iterator[list[Write]]:
        """Answer the plain writes of an entry. The caller applies each list before it asks for the next.

        This waits for the end of the entry, because a txn or a range may well delete a claim together with its item.
        """
        before, self.plainly_written = self.plainly_written, {}
        if self.level < QUEUE_REPAIR_LEVEL:
            return
        written = list(filter(None, map(parse, before)))
        yield from (self._keep_attempts(one, before) for one in written if one.folder == INFO)
        yield from (self._end_claim(one, before[one.key]) for one in written if one.folder == CLAIM)
        yield from (self._keep_delay(one, before[one.key]) for one in written if one.folder == LATER)

    def expect_deletion(self, end: str | None) -> None:
        """Note that further entries will delete the rest of a range, up to `end`. Its items need no repair. That would
        write to the part of the range that is done, and so leave keys behind."""
        for one in list(filter(None, map(parse, self.plainly_written))):
            if end is None or one.within(LATER) < end:
                del self.plainly_written[one.key]

    def _keep_attempts(self, info: ItemKey, before: dict[str, Row | None]) -> list[Write]:
        """Write the `info` of an item back if the item stays, and would have more attempts ahead."""

        def existed(folder: str) -> bool:
            key = info.within(folder)
            return before.get(key, self._table.row(key)) is not None

        old, new = info_in(before[info.key]), self._info(info)
        if not old.attempts or (new.attempts >= old.attempts and new.attempts_max == old.attempts_max):
            return []
        # A queue without workers may be a mirror, which must follow its source when that takes an attempt back.
        has_workers = _FAILING + info.prefix in self._table.system_records.by_name or existed(CLAIM)
        is_queued = any(self._table.row(info.within(folder)) for folder in (ITEM, LATER))
        stays = is_queued and (existed(ITEM) or existed(LATER))
        return [_info_write(info, old)] if has_workers and stays else []

    def _end_claim(self, claim: ItemKey, old: Row | None) -> list[Write]:
        """Delete a `claim` that would never end. If the claim of a last attempt is gone, set its item aside."""
        row = self._table.row(claim.key)
        if row is not None and (row[ENDS] or claim.key in self._leases.of):
            return []
        writes = [] if row is None else [Write(claim.key)]
        if old is not None and self._table.row(claim.within(ITEM)):
            info = self._info(claim)
            self._note_failure(claim, info)
            if info.is_used_up:
                writes += self._move(claim._replace(folder=ITEM), DEAD, info.with_error(CLAIM_LOST))
        return writes

    def _keep_delay(self, item: ItemKey, old: Row | None) -> list[Write]:
        """A delayed `item` without a `ttl` would never be due. It keeps the time that it had, or else is due now."""
        row = self._table.row(item.key)
        if row is None or row[ENDS]:
            return []
        return [Write(item.key, row[VALUE], old[ENDS])] if old and old[ENDS] else self.when_due(item.key)

    def _note_failure(self, item: ItemKey, info: Info) -> None:
        records = self._table.system_records
        if info.attempts and _FAILING + item.prefix not in records.by_name and self.level >= QUEUE_REPAIR_LEVEL:
            records.set(_FAILING + item.prefix, b"true")

    # --- shared steps -------------------------------------------------------------------------------------------

    def _in(self, folder: str, key: str) -> ItemKey | None:
        item = parse(key)
        return item if item and item.folder == folder and self._is_upgraded else None

    def _counter(self, prefix: str) -> Write:
        return Write(prefix + TICKETS, b"%d" % self.numbers.last(prefix))

    def _new_keys(self, prefix: str, folder: str, priority: int, count: int) -> list[ItemKey]:
        """The keys for the next `count` numbers. Only a number that `Numbers` has ignored can be taken."""
        last = self.numbers.last(prefix)
        while True:
            items = [ItemKey(prefix, folder, place_of(priority, last + n)) for n in range(1, count + 1)]
            if not any(self._table.row(item.key) for item in items):
                return items
            last += count

    def _move(self, item: ItemKey, folder: str, info: Info, ends_ms: int = 0) -> list[Write]:
        """Move `item` to `folder`, with this `info`."""
        value = self._row(item)[VALUE]
        moved = item._replace(folder=folder)
        there = self._table.row(moved.key)
        if there is not None and there[VALUE] != value:  # somebody has copied another queue's item to that key
            (moved,) = self._new_keys(item.prefix, folder, item.priority, 1)
        return [*moving(item.key, Write(moved.key, value, ends_ms)), _info_write(moved, info)]

    def _claimed(self, prefix: str, number: int, lease: int) -> tuple[ItemKey, Row]:
        """The item that `lease` has claimed, and the row of the claim. Raises BadRequest if one of them is gone, or if
        the item was written since, because its worker has not seen that value."""
        claims = self._priorities.claims(prefix, number)
        found = next((claim for claim in claims if self._leases.of.get(claim.key) == lease), None)
        if found is not None:
            item = ItemKey(prefix, ITEM, found.place)
            claim, row = self._row(found), self._table.row(item.key)
            if row is not None and row[REV] <= claim[REV]:
                return item, claim
        raise BadRequest(f"Lease {lease} has no claim on item {number} (any more), so nothing was done.", number=number)

    def _find(self, prefix: str, folders: tuple[str, ...], number: int) -> ItemKey | None:
        """The key with `number` in one of `folders`, whatever its priority."""
        items = self._priorities.candidates(prefix, folders, number)
        return next((item for item in items if self._table.row(item.key)), None)

    def _places(self, folder: str, start: str) -> Iterator[tuple[str, str, Row]]:
        return ((key[len(folder) :], key, row) for key, row in self._table.rows(folder + start, folder_end(folder)))

    def _row(self, item: ItemKey) -> Row:
        row = self._table.row(item.key)
        assert row is not None, "the caller has found this key"
        return row

    def _info(self, item: ItemKey) -> Info:
        info = info_in(self._table.row(item.within(INFO)))
        if info.traceback and self.level < QUEUE_REPAIR_LEVEL:  # older members would not write this field back
            return info.with_error(info.error)
        return info

    def _found(self, item: ItemKey) -> bytes:
        value, _, created, *_ = self._row(item)
        fields = item.number, value, item.priority, created
        return b'"found":true,"number":%d,"value":%b,"priority":%d,"created":%d' % fields


def info_in(row: Row | None) -> Info:
    """The `Info` in the `row` of a key below `info/`."""
    return info_from(decode_trusted(row[VALUE])) if row and len(row[VALUE]) <= INFO_BYTES_MAX else Info()


def _info_write(item: ItemKey, info: Info) -> Write:
    fields = {name: value for name, value in zip(Info._fields, info, strict=True) if value}
    return Write(item.within(INFO), encode(fields) if fields else None)
