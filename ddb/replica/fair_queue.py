"""Fair queuing: small requests go first, and connections take turns with their large ones.

A member serves nobody else while it scans or writes 10,000 keys. If all requests shared one queue, the renewal of a
lock would wait behind every such request, and the lock could expire. So reads.py and writes.py put large requests into
a `FairQueue`, and alternate: first the small requests that wait, then one turn of that queue.
protocol/request_size.py defines which requests are large.

Invariants:
- A connection keeps its order: while it has requests in a `FairQueue`, its small ones join them there.
- No connection starves: at least every second turn goes to the one that has waited longest (util/turn_order.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain

from ddb.util.turn_order import turn_order


class FairQueue[T]:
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
