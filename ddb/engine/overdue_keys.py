"""Finds the *overdue* keys that a command would use: those whose time is over, but that are not deleted yet.

A command uses a key if its reply or its effect depends on the key's row. A put without a condition uses none.

A key that a command names is simply looked up. A range is searched only if some key in the store is overdue by more
than GRACE_MS. So in a healthy cluster, no range is read twice.

Invariant: a range without overdue keys is never refused, however large it is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from ddb.errors import Overloaded
from ddb.protocol.commands import SCAN_BYTES_MAX
from ddb.protocol.grammar import OP, RANGE, Command, conditions_in, is_sure_put, named_keys, with_parts
from ddb.state.expiry import BEHIND, has_ended
from ddb.state.table import VALUE
from ddb.store import PREFETCHED_AT_ONCE, Store

GRACE_MS: Final = 500  # a read, or a write that looks at a range, may use a key for this long after its end
FEW_KEYS: Final = 50  # if no more keys than this are overdue, they are compared with a range instead of searching it
SEARCHED_ROWS_MAX: Final = 2000  # a search gives up after this many rows beyond those that a scan returns
SEARCHED_BYTES_MAX: Final = 16 << 20
STANDS_FOR: Final = "stands_for"  # in a count's range: the range that a worker will really count (service/reading.py)


def overdue_keys(
    store: Store, command: Command, clock_ms: int, late_ms: int, deleted_before: Callable[[], int] = lambda: 0
) -> Iterator[str]:
    """Yield the keys that `command` would use, and that have ended before `clock_ms`. In a range, those that have ended
    since `late_ms` may be missing.

    `deleted_before()` bounds how many keys are deleted before a scan runs, so that it reaches further than it would
    now. Raises Overloaded if a range has overdue keys and is too large to search, and CorruptStore.
    """
    uses = list(_used_by(command))
    if len(uses) > PREFETCHED_AT_ONCE:
        store.prefetch([used["key"] for used in uses if "key" in used])
    for used in uses:
        if "key" in used:
            if is_overdue(store, used["key"], clock_ms):
                yield used["key"]
            continue
        late, next_ms = store.ended(late_ms, FEW_KEYS)
        in_range = [key for key in late if used["start"] <= key and (used["end"] is None or key < used["end"])]
        if next_ms is None or next_ms >= late_ms:
            yield from in_range
        else:
            try:
                yield from _search(store, used, clock_ms, deleted_before())
            except Overloaded:
                # A waiting read comes here at every tick, so `next_ms` spares it the keys that are already deleted.
                if in_range or store.has_ended(used["start"], used["end"], next_ms, late_ms):
                    raise


def is_overdue(store: Store, key: str, clock_ms: int) -> bool:
    """Whether `key` is still in `store`, though it has ended before `clock_ms`."""
    row = store.row(key)
    return row is not None and has_ended(row, clock_ms)


def _used_by(command: Command) -> Iterator[Mapping[str, Any]]:
    """Yield an object for each key or range that `command` uses: with `key`, or with `start` and `end`."""
    for part in with_parts([command]):
        if is_sure_put(part):
            continue
        yield from conditions_in(part)
        for key in named_keys(part):
            yield {"key": key}
        if part[OP] in ("scan", "count"):
            yield part[RANGE].get(STANDS_FOR, part[RANGE])


def _search(store: Store, range: Mapping[str, Any], clock_ms: int, deleted_before: int) -> Iterator[str]:
    start, end, limit = range["start"], range["end"], range.get("limit", 0)
    if not limit and store.count(start, end, SEARCHED_ROWS_MAX) > SEARCHED_ROWS_MAX:
        raise Overloaded(BEHIND)
    seen_bytes = returned_bytes = 0
    returned = -deleted_before
    for seen, (key, row) in enumerate(store.rows(start, end, range.get("reverse", False))):
        if seen > limit + SEARCHED_ROWS_MAX or seen_bytes > SEARCHED_BYTES_MAX:
            raise Overloaded(BEHIND)
        seen_bytes += len(row[VALUE])
        if has_ended(row, clock_ms):
            yield key
        elif limit and (returned := returned + 1) > 0:
            returned_bytes += 0 if range["keys_only"] or deleted_before else len(row[VALUE])
            if returned > limit or returned_bytes > SCAN_BYTES_MAX:
                return  # the scan ends here
