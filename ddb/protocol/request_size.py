"""How large a request is.

The unit is the *row*: the work of reading or writing one small key. Each KiB of data counts as another row. A request
of more than SMALL_ROWS rows is *large*, and must let other connections' small requests go first
(replica/fair_queue.py). The requests of a pipeline share that allowance, because a thousand puts are as much work as a
batch of a thousand.

Every command has an entry in FIXED_ROWS or a case in `rows_touched`. Until a request is decoded, only its text is
known, so a node goes by LONG_BYTES and `values_in`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, Protocol

from ddb.errors import CorruptStore
from ddb.protocol.grammar import OP, Command, conditions_in, unwrapped
from ddb.strict_json import VALUES_MAX

ROW_BYTES: Final = 1024
SMALL_ROWS: Final = 128
LONG_BYTES: Final = SMALL_ROWS * ROW_BYTES  # a longer request is large, whatever it contains
ITEM_ROWS: Final = 8  # an operation on a queue item reads and writes several keys
MANY_ROWS: Final = 4096  # assumed for work that has not been measured; enough to fill a batch

FIXED_ROWS: Final = {
    "incr": 1,
    "session_open": 1,
    "session_close": 1,
    "lease_grant": 1,
    "user_add": 1,
    "user_allow": 1,
    "user_remove": 1,
    "queue_take": ITEM_ROWS,
    "queue_get": ITEM_ROWS,
    "queue_complete": ITEM_ROWS,
    "queue_give_back": ITEM_ROWS,
    "history": MANY_ROWS,  # even a short reply may need a long search
    # A node's own commands count as small, so that they don't wait behind large requests.
    **dict.fromkeys(("noop", "expire", "session_expire", "lease_expire", "lease_time", "outcome"), 1),
}


class StoredData(Protocol):
    """The facts about stored data that a size can depend on. The state machine supplies them."""

    def value_lengths(self, start: str, end: str | None, reverse: bool, expected: int) -> Iterator[int]:
        """The length in bytes of each value in a range. The caller takes about `expected` of them."""

    def lease_key_count(self, lease: int) -> int:
        """The number of keys that are attached to `lease`."""

    def queue_range(self, name: str) -> Mapping[str, Any]:
        """The range that holds all keys of a queue."""


def rows_touched(data: StoredData, command: Command, look_up: bool = True) -> int:
    """Estimate how many rows a read or write touches.

    Ranges are looked up, because the command alone can't tell a scan of a lock's three waiters from one of all keys.
    Counting then stops soon after SMALL_ROWS. Without `look_up`, no row is read, and a range counts as MANY_ROWS.
    """
    command = unwrapped(command)
    if command[OP] in FIXED_ROWS:
        return FIXED_ROWS[command[OP]]
    match command:
        case ["put" | "delete", *_]:
            return 1 + _rows_of_parts(data, command, [], look_up)
        case ["txn", _, then, otherwise]:
            return _rows_of_parts(data, command, then + otherwise, look_up)
        case ["batch", writes]:
            return len(writes)
        case ["at", _, read]:
            return 1 + rows_touched(data, read, look_up)
        case ["get", key]:
            return _rows_in(data, {"start": key, "end": key + "\0"}) if look_up else 1
        case ["lease_revoke", lease]:
            return 1 + data.lease_key_count(lease)
        case ["queue_put", _, values, *_]:
            return ITEM_ROWS + len(values)
        case _ if not look_up:  # all remaining commands work on ranges
            return MANY_ROWS
        case ["scan", range]:
            return _rows_in(data, range)
        case ["count", range]:  # the table knows the number of all keys
            return _rows_in(data, {**range, "keys_only": True}) if range["start"] or range["end"] else 1
        case ["delete_range", start, end]:
            return _rows_in(data, {"start": start, "end": end})
        case ["queue_release", _, lease]:
            return 1 + data.lease_key_count(lease)
        case ["queue_retry" | "queue_drop" | "queue_clear" | "queue_retry_all" | "queue_promote", name, *_]:
            return _rows_in(data, data.queue_range(name))
    return MANY_ROWS  # a command that declares no size must not delay others


def _rows_of_parts(data: StoredData, command: Command, parts: list[Command], look_up: bool) -> int:
    """The rows that the conditions of `command` and its nested `parts` touch."""
    conditions = conditions_in(command)
    counts: list[Command] = [["count", condition] for condition in conditions if "start" in condition]
    rows = len(conditions)
    for part in counts + parts:
        if rows > (SMALL_ROWS if look_up else MANY_ROWS):
            break
        rows += 1 if part[OP] in ("put", "delete") else rows_touched(data, part, look_up)
    return rows


def _rows_in(data: StoredData, range: Mapping[str, Any]) -> int:
    rows = 0
    most = min(range.get("limit", MANY_ROWS), SMALL_ROWS + 1)
    try:
        lengths = data.value_lengths(range["start"], range["end"], range.get("reverse", False), most)
        for length in islice(lengths, most):
            rows += 1 if range.get("keys_only") else 1 + length // ROW_BYTES
            if rows > SMALL_ROWS:
                break
    except CorruptStore:
        pass  # the request itself will find the damage, and report it
    return max(rows, 1)


def values_in(text: bytes) -> int:
    """Estimate the number of values in JSON `text` without decoding it. Memory limits need this, because a decoded
    transaction of tiny operations takes ten times more memory than its text."""
    return min(text.count(b",") + text.count(b"["), VALUES_MAX)
