"""Fair queuing: small requests go first, and connections take turns with their large ones.

A member serves nobody else while it scans or writes 10,000 keys. If all requests shared one queue, the renewal of a
lock would wait behind every such request, and the lock could expire. So reads.py and writes.py put large requests into
a `FairQueue`, and alternate: first the small requests that wait, then one turn of that queue.

A request is *large* if it touches more than SMALL_ROWS rows, where each KiB counts as another row. The requests of a
pipeline share that allowance, because a thousand puts are as much work as a batch of a thousand.

Invariants:
- A connection keeps its order: while it has requests in a `FairQueue`, its small ones join them there.
- No connection starves: at least every second turn goes to the one that has waited longest (util/turn_order.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping
from itertools import chain, islice
from typing import Any, Final, Generic, TypeVar

from ddb.errors import CorruptStore
from ddb.protocol.grammar import OP, Command, conditions_in, cost, unwrapped
from ddb.state.kv import StateMachine
from ddb.state.queue_keys import folder_end, queue_prefix
from ddb.state.table import VALUE, Table
from ddb.util.turn_order import turn_order

SMALL_ROWS: Final = 128
ROW_BYTES: Final = 1024

T = TypeVar("T")


class FairQueue(Generic[T]):
    """Requests that wait for the turn of their connection."""

    def __init__(self, cost: Callable[[T], int] = lambda request: 1) -> None:
        self.by_connection: dict[object, deque[T]] = {}  # the first has waited longest for a turn
        self.count = 0
        self._cost = cost
        self._turn = 0

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self.by_connection.values())

    def add(self, connection: object, request: T) -> None:
        """Queue `request` behind the others of its `connection`."""
        if connection not in self.by_connection:
            self.by_connection[connection] = deque()
        self.by_connection[connection].append(request)
        self.count += 1

    def serve(self, take: Callable[[deque[T]], bool]) -> None:
        """Run one turn. `take` removes requests from the front of a connection's queue, and returns whether the turn
        has room for those of the next connection."""
        count = self.count
        order = turn_order(self._turn, self.by_connection.items(), lambda item: self._cost(item[1][0]))
        for connection, requests in order:
            is_first = self.count == count
            self.count -= len(requests)
            has_room = take(requests)
            self.count += len(requests)
            if not requests:
                del self.by_connection[connection]
            elif is_first and self.count < count:  # the others got only the rest of a turn, and keep their places
                self.by_connection[connection] = self.by_connection.pop(connection)
            if not has_room:
                break
        if self.count < count:
            self._turn += 1

    def keep(self, is_wanted: Callable[[T], bool]) -> None:
        """Drop the requests that are not wanted. The connections keep their places."""
        kept = {connection: deque(filter(is_wanted, requests)) for connection, requests in self.by_connection.items()}
        self.by_connection = {connection: requests for connection, requests in kept.items() if requests}
        self.count = sum(map(len, kept.values()))


def rows_touched(machine: StateMachine, command: Command) -> int:
    """Estimate how many rows a read or write touches. Counting stops soon after SMALL_ROWS.

    Ranges are looked up, because the command alone can't tell a scan of a lock's three waiters from one of all keys.
    """
    command = unwrapped(command)
    table = machine.table
    parts: list[Command] = [["count", condition] for condition in conditions_in(command) if "start" in condition]
    rows = 1
    match command:
        case ["txn", conditions, then, otherwise]:
            rows = len(conditions)
            parts += then + otherwise
        case ["at", _, read]:
            parts = [read]
        case ["get", key]:
            rows = _rows_in(table, {"start": key, "end": key + "\0"})
        case ["scan", range]:
            rows = _rows_in(table, range)
        case ["count", range] if range["start"] or range["end"]:  # the table knows the number of all keys
            rows = _rows_in(table, {**range, "keys_only": True})
        case ["delete_range", start, end]:
            rows = _rows_in(table, {"start": start, "end": end})
        case ["lease_revoke", lease] | ["queue_release", _, lease]:
            rows += machine.leases.key_count(lease)
        case ["queue_retry" | "queue_drop" | "queue_clear" | "queue_retry_all" | "queue_promote", name, *_]:
            rows = _rows_in(table, {"start": queue_prefix(name), "end": folder_end(queue_prefix(name))})
        case ["history", _]:
            rows += SMALL_ROWS  # even a short reply may need a long search
        case _ if command[OP] not in ("put", "delete", "count"):
            rows = cost(command)
    for part in parts:
        if rows > SMALL_ROWS:
            break
        rows += rows_touched(machine, part)
    return rows


def _rows_in(table: Table, range: Mapping[str, Any]) -> int:
    rows = 0
    try:
        for _, row in islice(table.rows(range["start"], range["end"], range.get("reverse", False)), range.get("limit")):
            rows += 1 if range.get("keys_only") else 1 + len(row[VALUE]) // ROW_BYTES
            if rows > SMALL_ROWS:
                break
    except CorruptStore:
        pass  # the request itself will find the damage, and report it
    return max(rows, 1)
