"""The writes that wait at one member until it proposes or forwards them (writes.py).

Small writes wait in the order of their arrival, and large ones take turns (fair_queue.py).

Invariants:
- The writes of one connection leave in the order of their arrival.
- Large writes can't take the room of small ones, and one user can't take that of the others.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from operator import attrgetter
from typing import Final

from ddb.config import Bounds
from ddb.protocol.grammar import Command, user_of
from ddb.protocol.waiter import Waiter
from ddb.replica.fair_queue import FairQueue

RESERVED_PART: Final = 16  # small writes can always use one part in this many of the queue's limits


@dataclass(slots=True)
class Write:
    """One write, from its arrival at this member until its reply."""

    entry: bytes  # the write as JSON, the form in which the log stores it
    command: Command  # the same write, decoded for the state machine
    waiter: Waiter  # gets the reply
    number: int  # writes are numbered in the order of their arrival at this member
    size: int  # the bytes that it counts towards the queue's limit, about half of the memory that it takes
    is_sure_put: bool  # a put without a condition or a lease: the most common write, which skips some steps
    begin_by: float  # the client's deadline: the write must not be proposed after this moment
    has_ttl: bool = False  # it needs a reading of the expiry clock
    connection: object = None  # its client's connection, or the id of the follower that forwarded it
    is_large: bool = False  # also true of a small write that must stay behind a large one
    may_overtake: bool = False  # its follower says that it need not stay behind that follower's large writes


class WriteQueue:
    """The waiting writes, within `bounds`. `cost` estimates the work of applying a command, in rows."""

    def __init__(self, bounds: Bounds, cost: Callable[[Command], int]) -> None:
        self.small: deque[Write] = deque()
        self.large = FairQueue[Write](attrgetter("size"))
        self.count = 0
        self._bounds = bounds
        self._cost = cost
        self._bytes = 0  # the sum of the sizes of all writes
        self._small_bytes = 0
        # By user id: the fraction of the queue that the user's writes take. `_admits` computes it when needed, and
        # `forget_shares` discards it.
        self._shares: dict[int, float] | None = None

    def __iter__(self) -> Iterator[Write]:
        return chain(self.small, self.large)

    @property
    def is_full(self) -> bool:
        """Whether a large write would be refused."""
        return self._share(self.count, self._bytes) >= 1

    # --- in ---------------------------------------------------------------------------------------------------------

    def add(self, write: Write, is_new: bool = False) -> bool:
        """Queue `write`. Returns False if it `is_new`, and there is no room for it."""
        bounds = self._bounds
        if write.connection in self.large.by_connection and not write.may_overtake:
            write.is_large = True
        # Backpressure: without a limit, clients that write faster than the cluster commits would use up the memory.
        is_half_full = 2 * self.count >= bounds.writes_waiting_max or 2 * self._bytes >= bounds.writes_waiting_bytes_max
        if is_half_full and is_new and not self._admits(write):
            return False
        self.count += 1
        self._bytes += write.size
        if write.is_large:
            self.large.add(write.connection, write)
        else:
            self.small.append(write)
            self._small_bytes += write.size
        return True

    def _admits(self, write: Write) -> bool:
        """Whether the queue, which is at least half full, accepts `write`. One user may fill only half of it, so that a
        flood of writes from that user leaves room for the others."""
        if not write.is_large and RESERVED_PART * self._share(len(self.small), self._small_bytes) < 1:
            return True
        if self.is_full:
            return False
        user = user_of(write.command)
        if not user:
            return True
        if self._shares is None:
            self._shares = defaultdict(float)
            for other in self:
                self._shares[user_of(other.command)] += self._share(1, other.size)
        self._shares[user] += self._share(1, write.size)
        return self._shares[user] <= 0.5

    def _share(self, count: int, size: int) -> float:
        return max(count / self._bounds.writes_waiting_max, size / self._bounds.writes_waiting_bytes_max)

    def forget_shares(self) -> None:
        """Count the users' shares again when they are next needed. Until then, they only grow."""
        self._shares = None

    # --- out --------------------------------------------------------------------------------------------------------

    def take_small(self, holds_ttl: bool = False) -> list[Write]:
        """Take one batch of small writes. With `holds_ttl`, a write with a `ttl` stays, and so do those behind it on
        its connection."""
        batch = _Batch(self._bounds, self._cost)
        if holds_ttl:
            blocked: set[object] = set()
            free, held = deque[Write](), deque[Write]()
            for write in self.small:
                if write.has_ttl:
                    blocked.add(write.connection)
                (held if write.connection in blocked else free).append(write)
            batch.fill(free)
            self.small = deque(sorted(free + held, key=attrgetter("number")))
        else:
            batch.fill(self.small)
        self.count -= len(batch.writes)
        self._bytes -= batch.size
        self._small_bytes -= batch.size
        return batch.writes

    def take_large(self, holds_ttl: bool = False) -> list[Write]:
        """Take one batch of large writes, from the connections whose turn it is. See `take_small` for `holds_ttl`."""
        oldest_small = {write.connection: write.number for write in reversed(self.small)}

        def must_wait(write: Write) -> bool:
            return (holds_ttl and write.has_ttl) or oldest_small.get(write.connection, write.number) < write.number

        batch = _Batch(self._bounds, self._cost, must_wait if holds_ttl or oldest_small else None)
        self.large.serve(batch.fill)
        self.count -= len(batch.writes)
        self._bytes -= batch.size
        return batch.writes

    def take_all(self) -> list[Write]:
        """Empty the queue, and return its writes in the order of their arrival."""
        writes = sorted(self, key=attrgetter("number"))
        self.keep(lambda write: False)
        return writes

    def keep(self, is_wanted: Callable[[Write], bool]) -> None:
        """Drop the writes that are not wanted."""
        self.small = deque(filter(is_wanted, self.small))
        self.large.keep(is_wanted)
        self.count = len(self.small) + self.large.count
        self._small_bytes = sum([write.size for write in self.small])
        self._bytes = self._small_bytes + sum([write.size for write in self.large])


@dataclass(slots=True)
class _Batch:
    """The writes for one batch. It is limited in bytes, and in the work of applying it, because a member serves no
    request while it applies a batch. A single write that exceeds the limits is still taken."""

    bounds: Bounds
    cost_of: Callable[[Command], int]
    must_wait: Callable[[Write], bool] | None = None
    writes: list[Write] = field(default_factory=list)
    size: int = 0
    entry_bytes: int = 0
    cost: int = 0

    def fill(self, waiting: deque[Write]) -> bool:
        """Take writes from the front of `waiting`. Returns whether there is room for more."""
        while waiting and not (self.must_wait and self.must_wait(waiting[0])):
            write = waiting[0]
            self.entry_bytes += len(write.entry)
            if self.entry_bytes > self.bounds.append_bytes_max and self.writes:
                return False
            self.writes.append(waiting.popleft())
            self.size += write.size
            self.cost += 1 if write.is_sure_put else self.cost_of(write.command)
            if self.cost >= self.bounds.batch_cost_max:
                return False
        return True
