"""Numbering: which write gets which number of which session, and when. A `Session` and a `SessionPool` share this.

Invariants (docs/protocol.md, "Exactly once"):
- Each number of a session is used for one write. A repeated write keeps its number.
- Number N is sent only when all numbers up to N - 64 are answered, because the cluster keeps 64 replies. A write with
  a possibly large reply goes alone.
- Writes that must wait for a number get it first come, first served.
"""

from __future__ import annotations

import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from ddb.client.runtime.aio import Monitor
from ddb.client.runtime.owner import Owner
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import seconds
from ddb.errors import BadRequest, Overloaded, Unreachable
from ddb.protocol.operations import Retry, properties
from ddb.util.clock import now

WINDOW: Final = 64
OF_LEASES: Final = ("lease_grant", "lease_revoke")

Request = Mapping[str, Any]


class Numbered(dict[str, Any]):
    """A write with a session's number. It is under way until `end`, or until nobody has it any more: an interrupt may
    come between `begin` and the `try` whose end would call that."""

    __slots__ = ("__weakref__", "window")
    window: Window


class Window:
    """The numbers of the cluster's session `client`. The cluster last used that session at `used_at`."""

    def __init__(self, client: int, monitor: Monitor) -> None:
        self.client = client
        self.monitor = monitor
        self.used_at = now()
        self.expired = False
        self.under_way: weakref.WeakValueDictionary[int, Numbered] = weakref.WeakValueDictionary()  # lowest first
        self._next = 1
        self._alone = False  # the one under way has a reply that may be large

    def admits(self, write: Request) -> bool:
        """Whether `write` may be sent now."""
        if not self.under_way:
            return True
        if self._alone or _may_reply_much(write):
            return False
        return self._next - next(iter(self.under_way), self._next) < WINDOW

    def number(self, write: Request) -> Numbered:
        """Give `write` the next number."""
        numbered = Numbered(write, client=self.client, seq=self._next)
        numbered.window = self
        self._next += 1
        self._alone = _may_reply_much(write)
        self.under_way[numbered["seq"]] = numbered
        return numbered


class Numbering(ABC):
    """Gives numbers to the writes of one process. Any number of tasks may share it."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._owner = Owner()
        self._state = Monitor()
        self._served_at = 0.0  # when the cluster last served one of the writes
        self._opened_at = 0.0  # when a session was last opened

    @abstractmethod
    async def begin(self, requests: Sequence[Request], timeout_s: float | None) -> list[Request]:
        """Return as many of the first `requests` as may be sent now. The first one is a write. Writes get numbers, and
        count as under way until `end`.

        Raises Overloaded if none may begin within `timeout_s`, or without it, if no other write is served for the
        client's time-out.
        """

    def _note(self, begun: Request, outcome: Outcome) -> bool:
        """Learn from the `outcome` of a request that has `begun`. Returns whether to begin it anew."""
        if isinstance(begun, Numbered) and isinstance(outcome, dict):
            self._served_at = begun.window.used_at = now()
        return False

    def _left_s(self, began_at: float, timeout_s: float | None) -> float | None:
        """The rest of a call's `timeout_s`. None stands for the client's timeout, which does not run while the call
        waits for its turn, but does while it waits for a session to open."""
        if timeout_s is None and not self._served_at < began_at <= self._opened_at:
            return None
        return self._wait_s(began_at, timeout_s)

    def _wait_s(self, began_at: float, timeout_s: float | None) -> float:
        """How much longer a call may wait for a number."""
        if timeout_s is None:
            return max(max(began_at, self._served_at) + self._connections.timeout_s - now(), 0.0)
        return max(began_at + seconds(timeout_s, "timeout_s") - now(), 0.0)

    async def _wait_for(self, ready: Callable[[], object], began_at: float, timeout_s: float | None) -> None:
        """Wait in line until `ready()` is true. Call it with the lock."""

        def is_ready() -> object:
            if self._owner.is_inherited:  # asked each time, because a green thread goes on waiting after a fork
                raise BadRequest(
                    "This session is that of another process, from which this one was forked; open one here."
                )
            return ready()

        try:
            while not await self._state.wait_for(is_ready, self._wait_s(began_at, timeout_s), in_line=True):
                if self._wait_s(began_at, timeout_s):
                    continue
                if self._connections.cluster.state != "connected":
                    raise Unreachable("No server has served the calls before this write in time, so it was not sent.")
                raise Overloaded(
                    "Earlier writes of this client still wait for their replies, so this one was not sent."
                )
        finally:
            self._state.notify(1)  # perhaps the next one may begin, too


def take(requests: Sequence[Request], windows: Iterable[Window], begun: list[Request]) -> bool:
    """Add the first `requests` to `begun`: as many writes as the `windows` admit, and the reads that follow them.
    Returns whether there are any. No write goes behind a read, because the read would see it if it were repeated."""
    for window in windows:
        while (write := next_write(requests, begun)) is not None and window.admits(write):
            begun.append(window.number(write))
    while begun and len(begun) < len(requests) and not is_write(requests[len(begun)]):
        begun.append(requests[len(begun)])
    return bool(begun)


def next_write(requests: Sequence[Request], begun: Sequence[Request]) -> Request | None:
    """The first of `requests` that has not `begun`, if it is a write."""
    if len(begun) < len(requests) and is_write(requests[len(begun)]):
        return requests[len(begun)]
    return None


def end(begun: Iterable[Request]) -> None:
    """The requests that `begin` returned have an outcome, or were given up."""
    for request in begun:
        if isinstance(request, Numbered):
            with request.window.monitor.lock:
                request.window.under_way.pop(request["seq"], None)
                request.window.monitor.notify(1)


def is_write(request: Request) -> bool:
    """Whether `request` is a write that can have a number, and has none."""
    op = request.get("op")
    return (properties(op).retry is Retry.IN_SESSION or op in OF_LEASES) and "client" not in request


def _may_reply_much(write: Request) -> bool:
    """Whether the reply to a write contains values, so that it may be large."""
    return write.get("op") == "txn" or "if" in write
