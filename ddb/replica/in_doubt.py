"""Writes in doubt: why a read settles an unknown outcome. This goes beyond the paper.

Say leader A has x=1 in its log, but its followers are slow, so the client gives up and reads x to learn what happened.
A read at the commit index would find nothing. The client would write again, and then both writes would be committed.

So a write is *in doubt* once its deadline has passed, until it is committed or overwritten. The leader sends the index
of the last such write along with each read index, and a read waits if the entries up to there may change its keys.
Other reads don't wait, so they keep working while no write can be committed, as with stalled disks.

Only the leader's own term matters. It confirms no read before it has committed an entry of that term (Raft §8), which
decides all older entries. And no leader proposes a write after its deadline (writes.py).
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from ddb.protocol.codec import decode_batch
from ddb.protocol.commands import prefix_end
from ddb.protocol.grammar import KEY, KEY_WRITES, ON_QUEUES, OP, RANGE, Command, unwrapped, with_parts
from ddb.protocol.messages import Batch
from ddb.protocol.queue_keys import queue_prefix
from ddb.raft import Raft
from ddb.raftlog import RaftLog
from ddb.state.kv import StateMachine

SETTLES: Final = "settles"
"""In the range of a count that only precedes the real read: that read's range. For a read that has none, it is a string
instead, and the read waits for all operations whose names begin with that."""

Range = tuple[str, str | None]


class Deadlines:
    """At the leader: the earliest deadline in each batch that it has proposed, until that batch is committed."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._batches: list[tuple[float, int, int]] = []  # the deadline, the term and the last index
        self._in_doubt = (0, 0)  # the term and the last index of the latest batch that has missed its deadline

    def add(self, batch: Batch, deadline: float, now: float) -> None:
        """Note that a client may give up on `batch` at `deadline`."""
        self.in_doubt(batch.term, now)  # this forgets the committed batches, even if nobody reads
        self._batches.append((deadline, batch.term, batch.last))

    def in_doubt(self, term: int, now: float) -> int:
        """The last index in `term` that is in doubt, or 0. It stays after that entry is committed, because a read index
        that was noted just before the commit doesn't cover it."""
        if self._batches:
            waiting = []
            for deadline, its_term, last in self._batches:
                if deadline <= now:
                    self._in_doubt = max(self._in_doubt, (its_term, last))
                elif last > self._raft.commit:
                    waiting.append((deadline, its_term, last))
            self._batches = waiting
        return self._in_doubt[1] if self._in_doubt[0] == term else 0


class PendingKeys:
    """The keys that the entries of `log` up to the index `last` may change, once `machine` applies them."""

    def __init__(self, log: RaftLog, machine: StateMachine, last: int) -> None:
        commands: list[Command] = []
        for batch in log.batches(machine.applied):
            if batch.first <= last:
                commands += batch.commands or decode_batch(log.bytes_of(batch.first)).commands or ()
        keys: set[str] = set()
        self._ops: set[str] = set()
        self._ranges: set[Range] = set()
        self._queues: set[Range] = set()  # a queue's operation chooses its keys only when it is applied
        for part in with_parts(commands):
            self._ops.add(part[OP])
            if part[OP] in KEY_WRITES:
                keys.add(part[KEY])
            match part:
                case ["lease_revoke", lease]:
                    keys.update(machine.leases.keys(lease))
                case ["delete_range", start, end]:
                    self._ranges.add((start, end))
                case [op, name, *_] if op in ON_QUEUES:
                    self._queues.add((queue_prefix(name), prefix_end(queue_prefix(name))))
        self._keys = sorted(keys)

    def affect(self, command: Command) -> bool:
        """Whether the reply to the read `command` may depend on these keys."""
        read = unwrapped(command)
        if read[OP] == "at":  # the past doesn't change
            return False
        if read[OP] == "get":
            start, end = read[KEY], read[KEY] + "\0"
        else:
            bounds = read[RANGE].get(SETTLES, read[RANGE])
            if isinstance(bounds, str):
                return any(op.startswith(bounds) for op in self._ops)
            start, end = bounds["start"], bounds["end"]
        position = bisect_left(self._keys, start)
        if position < len(self._keys) and _is_before(self._keys[position], end):
            return True
        # A worker scans for the one key of its claim with each keep-alive. Writes to its queue must not stop that.
        is_keepalive = read[OP] == "scan" and end == start + "\0"
        ranges = self._ranges if is_keepalive else self._ranges | self._queues
        return any(_is_before(max(start, low), end) and _is_before(max(start, low), high) for low, high in ranges)


def _is_before(key: str, end: str | None) -> bool:
    return end is None or key < end
