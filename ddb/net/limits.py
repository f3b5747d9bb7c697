"""The limits of a server, and the accounting that enforces those that all its connections share.

A connection enforces its own limits (client_connection.py). The `Limiter` counts the connections and the memory that
they hold together, and decides which client is refused or evicted.

Invariants:
- Clients on the network can't lock out those at the Unix socket: RESERVED_MAX connections are kept for them.
- Clients can't take the file descriptors that the log needs.
- One user can't lock out the others. The user who holds the most memory is evicted first.
"""

from __future__ import annotations

import contextlib
import logging
import resource
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol
from weakref import WeakSet

from ddb.net.connection import RECV_BYTES

log = logging.getLogger(__name__)

# A full server still accepts this many connections beyond `connections_max`, only to send them an "overloaded" error.
SURPLUS_MAX: Final = 16
RESERVED_MAX: Final = 8  # this many connections to the Unix socket are served even when the server is full
# File descriptors that ordinary clients can't take. They are for the log, the snapshot, the reserved connections, and
# outgoing connections.
DESCRIPTORS_KEPT: Final = 128
WARNING_EVERY_S: Final = 60.0
FULL: Final = (
    "all %d connection slots are in use, so new clients must wait or are refused (%d refused since startup); check "
    "for a client that leaks connections, or raise `ulimit -n`"
)


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one server. docs/limits.md lists those that a client may run into."""

    frame_bytes_max: int = 16 << 20  # the largest request: a frame's payload, a line or an HTTP body
    in_flight_max: int = 1024  # a connection with this many unanswered requests is paused
    output_bytes_max: int = 16 << 20  # a connection with more unsent output than this is paused
    # The memory that all connections together may hold in unfinished messages, waiting requests and unsent output.
    # Above it, the server closes connections of the user who holds the most.
    held_bytes_max: int = 256 << 20
    connections_max: int = 16_384  # with this many open, the server refuses new clients and closes idle ones
    # An HTTP request may name these hosts in its `Host` header, besides the server's own names.
    host_names: tuple[str, ...] = ()
    # These hosts are valid in `Host`, too. In addition, web pages that were loaded from them may send writes.
    allow_hosts: tuple[str, ...] = ()
    # A connection is closed if a half-received request or an unread reply makes no progress for this long. The server
    # checks only every SWEEP_S (server.py), so it may take that much longer.
    idle_message_s: float = 30.0


class ThrottledWarning:
    """A warning that is logged at most once in WARNING_EVERY_S."""

    def __init__(self, message: str, now: Callable[[], float]) -> None:
        self._message = message
        self._now = now
        self._logged_at: float | None = None

    def log(self, *values: object) -> None:
        now = self._now()
        if self._logged_at is None or now >= self._logged_at + WARNING_EVERY_S:
            self._logged_at = now
            log.warning(self._message, *values)


class Accounted(Protocol):
    """A connection as the limiter sees it: whose it is, and how much memory it holds."""

    user: int | None
    held_bytes: int

    @property
    def stuck_bytes(self) -> int:
        """The part of `held_bytes` that is output which can't be sent yet."""

    def end(self, reason: str) -> None:
        """Close the connection now. It must then call `Limiter.remove`."""


class Limiter[C: Accounted]:
    """The open connections of one server, and the memory that they hold together."""

    def __init__(self, limits: Limits, now: Callable[[], float]) -> None:
        self.limits = limits
        self.connections: set[C] = set()
        self.held_bytes = 0  # the memory of all connections; each one reports its own changes
        self._reserved: WeakSet[C] = WeakSet()  # local connections that were admitted while the server was full
        self._refused = 0
        self._full_warning = ThrottledWarning(FULL, now)

    def add(self, connection: C) -> None:
        self.connections.add(connection)

    def remove(self, connection: C) -> None:
        self.connections.discard(connection)
        self.held_bytes -= connection.held_bytes

    # -- the number of connections

    @property
    def connections_max(self) -> int:
        """How many connections are allowed now. The descriptor limit may change while the process runs."""
        descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if descriptors_max == resource.RLIM_INFINITY:
            return self.limits.connections_max
        # The process would end if the log could not open its next segment, so clients don't get all descriptors.
        left = max(descriptors_max - DESCRIPTORS_KEPT, descriptors_max // 2)
        return min(self.limits.connections_max, max(left - SURPLUS_MAX, 1))

    def may_accept(self, is_local: bool) -> bool:
        """Whether the server may accept another connection. Logs a warning if not.

        It accepts a few more than it will serve, so that those clients get an error message instead of silence.
        """
        surplus_max = SURPLUS_MAX + (RESERVED_MAX + 1 if is_local else 0)
        if len(self.connections) < self.connections_max + surplus_max:
            return True
        self._full_warning.log(self.connections_max, self._refused)
        return False

    def admit(self, connection: C, is_local: bool) -> bool:
        """Decide whether to serve `connection`, which has just sent its first bytes. Logs a warning if not."""
        if len(self.connections) <= self.connections_max:
            return True
        if is_local and sum(one in self.connections for one in self._reserved) < RESERVED_MAX:
            self._reserved.add(connection)
            return True
        self._refused += 1
        self._full_warning.log(self.connections_max, self._refused)
        return False

    def has_too_many(self, user: int | None) -> bool:
        """Whether `user` has more connections than the server still has free. This keeps one user from taking all."""
        left = self.connections_max - len(self.connections)
        if user is None or len(self.connections) <= left:
            return False
        return sum(connection.user == user for connection in self.connections) > left + 1

    # -- memory

    def evict_for(self, newest: C) -> bool:
        """Free memory for `newest` by closing connections of the user who holds the most. Slow readers, whose unsent
        output has piled up, go first.

        Returns False if the next connection to close belongs to the same user as `newest` and is not a slow reader.
        That user is then the one who holds too much, and the caller must refuse `newest`.
        """
        held_by_user = Counter[int | None]()
        for connection in self.connections:
            held_by_user[connection.user] += connection.held_bytes

        def weight(connection: C) -> tuple[int, int, int]:
            return held_by_user[connection.user], connection.stuck_bytes, connection.held_bytes

        for connection in sorted(self.connections, key=weight, reverse=True):
            is_slow = connection.stuck_bytes > RECV_BYTES
            if connection.user == newest.user and not is_slow:
                return False
            connection.end("client is not reading replies" if is_slow else "evicted")
            if self.held_bytes <= self.limits.held_bytes_max * 7 // 8:
                break
        return True


def raise_descriptor_limit() -> None:
    """Let this process open as many connections as the system allows."""
    with contextlib.suppress(OSError, ValueError):
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
