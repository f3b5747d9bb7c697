"""Gives each exactly-once write a sequence number in a session, by which the cluster recognises a retry (Raft
dissertation §6.3). `Session` and `SessionPool` share this code.

Invariants (docs/protocol-sessions.md, "Exactly once"):
- Each number of a session is used for one write. A repeated write keeps its number.
- Number N is sent only when all numbers up to N - 64 are answered, because the cluster keeps only a session's last 64
  replies. A write whose reply may be large is sent alone.
- Writes that must wait for a number get it first come, first served.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from ddb.client.guards import Guarded
from ddb.client.runtime.aio import Monitor
from ddb.client.runtime.owner import Owner
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.final_error import cause
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import seconds
from ddb.errors import BadRequest, Overloaded, Unreachable
from ddb.protocol.operations import OPERATIONS, Retry
from ddb.util import real_time as time
from ddb.util.clock import now

# The cluster keeps this many of a session's latest replies. So a write waits if its sequence number would be this far
# above that of the oldest unanswered write.
WINDOW: Final = 64
OF_LEASES: Final = ("lease_grant", "lease_revoke")
_WRITES: Final = frozenset(op for op, one in OPERATIONS.items() if one.retry is Retry.IN_SESSION).union(OF_LEASES)

Request = Mapping[str, Any]


class Numbered(dict[str, Any]):
    """A write with a session's sequence number. It counts as under way until it is passed to `end`, or is garbage
    collected. The latter covers an interrupt that comes before the `try` block whose `finally` would call `end`."""

    __slots__ = ("__weakref__", "window")
    window: Window


class Window:
    """The sliding window of sequence numbers of one session. `client` is the session's id in the cluster, and `used_at`
    is when the cluster last served a write in it."""

    def __init__(self, client: int, monitor: Monitor) -> None:
        self.client = client
        self.monitor = monitor
        self.used_at = now()
        self.expired = False
        # The writes without an outcome, by sequence number, lowest first.
        self._writes: dict[int, weakref.ref[Numbered]] = {}
        self._next = 1
        self._alone = False  # True if the write under way may get a large reply, so that no other may be sent

    @property
    def under_way(self) -> int:
        """How many numbers were given out from the oldest unanswered write on. It is 0 if all writes are answered. The
        caller must hold the monitor's lock."""
        while self._writes:
            oldest, write = next(iter(self._writes.items()))
            if write() is not None:
                return self._next - oldest
            self._writes.pop(oldest, None)  # it was garbage collected
        return 0

    def admits(self, write: Request) -> bool:
        """Whether `write` may be sent now: its number must be less than WINDOW above the oldest unanswered one. A write
        whose reply may be large must be the only one under way."""
        under_way = self.under_way
        return not under_way or (under_way < WINDOW and not self._alone and not _may_reply_much(write))

    def fill(self, requests: Sequence[Request], begun: list[Request]) -> None:
        """Append the next of `requests` to `begun`, as long as they are writes that this session `admits`. Each
        gets its `number`."""
        under_way = self.under_way
        for write in requests[len(begun) : len(begun) + max(WINDOW - under_way, 0)]:
            if not is_write(write) or (under_way and (self._alone or _may_reply_much(write))):
                return
            begun.append(self.number(write))
            under_way += 1

    def number(self, write: Request) -> Numbered:
        """Return a copy of `write` with the session's next sequence number, and count it as under way."""
        numbered = Numbered(write, client=self.client, seq=self._next)
        numbered.window = self
        self._next += 1
        self._alone = _may_reply_much(write)
        self._writes[numbered["seq"]] = weakref.ref(numbered)
        return numbered

    def end(self, write: Numbered) -> None:
        """Stop counting `write` as under way, and wake a task that waits for room."""
        with self.monitor.lock:
            self._writes.pop(write["seq"], None)
            self.monitor.notify(1)


class Numbering(ABC):
    """Gives sequence numbers to the writes of one process. Any number of tasks may share it."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._owner = Owner()
        self._state = Monitor()
        self._served_at = 0.0  # when the cluster last served one of the writes
        self._opened_at = 0.0  # when a session was last opened

    @abstractmethod
    async def begin(self, requests: Sequence[Request], timeout_s: float | None) -> list[Request]:
        """Return as many of the first `requests` as may be sent now. The first one must be a write. Each write gets a
        sequence number, and counts as under way until it is passed to `end`.

        Raises Overloaded if none can begin within `timeout_s`, or Unreachable if the client is not connected by then.
        If `timeout_s` is None, it raises only when no write has been served for the client's default timeout.
        """

    def _note(self, begun: Request, outcome: Outcome) -> bool:
        """Record the `outcome` of a request that `begin` has returned. Returns whether to send it again with a new
        number."""
        if isinstance(begun, Numbered) and isinstance(outcome, dict):
            self._served_at = begun.window.used_at = now()
        return False

    def _left_s(self, began_at: float, timeout_s: float | None) -> float | None:
        """Return what is left of a call's `timeout_s`, or None if the call still has the client's whole default
        timeout.

        Waiting behind other writes does not count against the default timeout, or a busy client would fail its own
        calls. Waiting for a session to open does count.
        """
        if timeout_s is None and not self._served_at < began_at <= self._opened_at:
            return None
        return self._wait_s(began_at, timeout_s)

    def _wait_s(self, began_at: float, timeout_s: float | None) -> float:
        """Return how many more seconds a call that began at `began_at` may wait for a sequence number."""
        if timeout_s is None:
            return max(max(began_at, self._served_at) + self._connections.timeout_s - now(), 0.0)
        return max(began_at + seconds(timeout_s, "timeout_s") - now(), 0.0)

    async def _wait_for(self, ready: Callable[[], object], began_at: float, timeout_s: float | None) -> None:
        """Wait until `ready()` is true. Waiters are woken in order of arrival. The caller must hold `_state.lock`."""

        def is_ready() -> object:
            # Check this each time, because a waiting green thread survives a fork and continues in the child.
            if self._owner.is_inherited:
                raise BadRequest(
                    "This session belongs to the parent process. A forked child needs its own; call `db.session` to "
                    "open one here."
                )
            return ready()

        cluster = self._connections.cluster
        if cluster.availability.resume_monitor is not None:
            cluster.availability.require(time.monotonic())
        try:
            while not await self._state.wait_for(is_ready, self._wait_s(began_at, timeout_s), in_line=True):
                if self._wait_s(began_at, timeout_s):
                    continue
                failures = list(cluster.availability.failures(time.monotonic()).values())
                if failures or cluster.state != "connected":
                    raise Unreachable(
                        "The write was not sent: it timed out behind earlier requests while the cluster was "
                        f"unavailable.{f' {cause(failures).message}' if failures else ''}"
                    )
                raise Overloaded("The write was not sent because too many earlier writes are still awaiting replies.")
        finally:
            self._state.notify(1)  # the next waiter may be able to begin, too


def take(requests: Sequence[Request], windows: Iterable[Window], begun: list[Request]) -> bool:
    """Append the first `requests` to `begun`: as many writes as the sessions in `windows` have room for, each with a
    sequence number, and then the reads that follow them. Returns whether `begun` has any. It stops at a write that
    follows a read, because a retry of that read would see the later write."""
    for window in windows:
        if len(begun) < len(requests):
            window.fill(requests, begun)
    while begun and len(begun) < len(requests) and not is_write(requests[len(begun)]):
        begun.append(requests[len(begun)])
    return bool(begun)


def next_write(requests: Sequence[Request], begun: Sequence[Request]) -> Request | None:
    """Return the first of `requests` that is not in `begun` yet, or None if that is not a write."""
    if len(begun) < len(requests) and is_write(requests[len(begun)]):
        return requests[len(begun)]
    return None


def end(begun: Iterable[Request]) -> None:
    """Stop counting the writes that `begin` returned as under way, so that their sessions have room for more. Call it
    when they have an outcome, or were given up."""
    for request in begun:
        if isinstance(request, Numbered):
            request.window.end(request)


def is_write(request: Request) -> bool:
    """Whether `request` is a write that can take a sequence number, and does not have one yet."""
    op = request.get("op")
    return isinstance(op, str) and op in _WRITES and "client" not in request


def _may_reply_much(write: Request) -> bool:
    """Whether the reply to a write may contain stored values, so that it may be large."""
    if isinstance(write, Guarded):
        # If the lock is lost, a refusal may evict earlier replies. At worst, a retry then reports an unknown outcome.
        return not write.is_brief
    return write.get("op") in ("txn", "queue_take", "queue_get") or "if" in write
