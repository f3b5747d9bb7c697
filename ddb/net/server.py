"""The server: it listens on one port, accepts connections, and keeps what they hold within limits.

It also listens on a Unix socket in its data directory, for programs of the same user on the same machine.

Invariants:
- Everything has a limit (`Limits`): a message, the requests and the output of a connection, the number of connections,
  and what they hold together. A connection at its limit is not read until it has room, or is closed with an error.
- Clients on the network can't lock out those at the Unix socket: RESERVED_MAX connections are kept for them.
- Whatever a client sends, it gets an error message, and the other connections get their replies.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import resource
import socket
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path
from selectors import EVENT_READ
from typing import Any, Final, Protocol
from weakref import WeakSet

from ddb.net.addresses import BACKLOG, listen_at
from ddb.net.client_connection import ClientConnection
from ddb.net.connection import RECV_BYTES, Connection
from ddb.net.http_api import Routes
from ddb.net.loop import Loop
from ddb.net.replies import Responder
from ddb.wire import format_address

log = logging.getLogger(__name__)

SOCKET: Final = "ddb.sock"
"""The name of the Unix socket in a server's data directory."""
ACCEPTS_A_TURN: Final = 64
ACCEPT_PAUSE_S: Final = 0.25
SWEEP_S: Final = 10.0
STRANGER_S: Final = 10.0  # for so long a client of a closed server may keep back who it is
SURPLUS_MAX: Final = 16  # connections above the maximum, which are accepted to be told so in their dialect
RESERVED_MAX: Final = 8  # connections at the Unix socket that are served above the maximum
DESCRIPTORS_KEPT: Final = 128  # for the log, the snapshot, the reserve, and the connections that we open
WARNING_EVERY_S: Final = 60.0
FULL: Final = (
    "all %d connections are taken, so new clients wait or are refused (%d refused since the start); "
    "look for a program that does not close its connections, or raise `ulimit -n`"
)


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one server. docs/protocol.md names those that a client may meet."""

    frame_bytes_max: int = 16 << 20  # a payload, a line, an HTTP body
    in_flight_max: int = 1024  # requests of one connection; above that, it is not read
    output_bytes_max: int = 16 << 20  # unsent output of one connection; above that, it is not read
    held_bytes_max: int = 256 << 20  # unfinished messages and stuck output of all connections together
    connections_max: int = 16_384  # if there are so many, those that have been idle for SWEEP_S are ended
    host_names: tuple[str, ...] = ()  # that HTTP requests may be sent to, besides the server's own
    allow_hosts: tuple[str, ...] = ()  # the same, and their web pages may write
    idle_message_s: float = 30.0  # an unfinished message may stand still for so long, and up to SWEEP_S more


@dataclass(frozen=True, slots=True)
class Access:
    """How clients reach a server besides plain TCP, and whether they may use that."""

    socket_path: Path | None = None  # of the Unix socket
    encrypt: Callable[[socket.socket], socket.socket] | None = None  # makes a socket that speaks TLS
    is_closed: Callable[[], bool] = lambda: False  # whether plain TCP is refused
    is_known: Callable[[str], bool] = lambda token: False  # whether somebody has this token
    admits: Callable[[str], bool] = lambda machine: False  # whether its certificate is enough to stay connected


class Service(Protocol):
    """What a server serves."""

    @property
    def routes(self) -> Routes:
        """The HTTP paths of this service."""

    def request(self, request: dict[str, Any], responder: Responder) -> None:
        """Work on `request`, and give `responder` the reply, now or later. A DdbError raised here becomes the reply."""


class Server:
    """The listening sockets, and the connections that they have accepted."""

    def __init__(
        self,
        loop: Loop,
        service: Service,
        host: str,
        port: int,
        limits: Limits | None = None,
        access: Access | None = None,
    ) -> None:
        """Listen on `host` and `port`. Port 0 means any free one, which is then in `address`. Raises StartupError."""
        self.loop = loop
        self.service = service
        self.limits = limits or Limits()
        self.access = access or Access()
        names = ("localhost", host, socket.gethostname(), *self.limits.host_names, *self.limits.allow_hosts)
        self.host_names = frozenset(name.lower().removesuffix(".") for name in names)
        self.pages: Collection[str] = ()  # HOST:PORT of other servers whose pages may read and write here
        self.connections: set[ClientConnection] = set()
        self.plain_members: WeakSet[Connection] = WeakSet()  # other members that speak to this one without TLS
        self.held_bytes = 0
        self._accepted = 0
        self._reserved: WeakSet[ClientConnection] = WeakSet()  # local connections that came when the server was full
        self._refused = 0
        self._warned_at: dict[str, float] = {}
        self._listening: set[socket.socket] = set()  # the listeners that don't pause
        self._closed = False
        self._listeners = listen_at(host, port)
        self.addresses: list[str] = [sock.getsockname()[0] for sock in self._listeners]
        self.address: tuple[str, int] = self._listeners[0].getsockname()[:2]
        if self.access.socket_path is not None and (local := _unix_listener(self.access.socket_path)):
            self._listeners.append(local)
        for listener in self._listeners:
            self._listen(listener)
        loop.every(SWEEP_S, self._sweep)
        loop.every(1.0, self._end_strangers)

    def serve(self, service: Service, access: Access | None = None) -> None:
        from dataclasses import replace

        self.service = service
        self.access = replace(access or Access(), socket_path=self.access.socket_path)

    # -- accept

    def _listen(self, listener: socket.socket) -> None:
        if not self._closed:
            self._listening.add(listener)
            self.loop.watch(listener, 0, EVENT_READ, self)

    def _pause(self, listener: socket.socket) -> None:
        self._listening.remove(listener)
        self.loop.watch(listener, EVENT_READ, 0, self)

    def on_events(self, mask: int) -> None:
        for listener in self._listeners:
            if listener in self._listening:
                self._accept(listener)

    def _accept(self, listener: socket.socket) -> None:
        surplus_max = SURPLUS_MAX + (RESERVED_MAX + 1 if listener.family == socket.AF_UNIX else 0)
        for _ in range(ACCEPTS_A_TURN):
            if len(self.connections) >= self._connections_max + surplus_max:
                self._warn(FULL, self._connections_max, self._refused)
                self._pause_for_a_moment(listener)
                return
            try:
                sock, address = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM):
                    self._warn("no connection can be accepted for now: %s; raise `ulimit -n`", error.strerror)
                    self._pause_for_a_moment(listener)  # the selector would report the waiting client again and again
                    return
                continue  # the client has gone already
            self._accepted += 1
            most = self._connections_max
            if self._accepted % (most // 8 + 1) == 0 and len(self.connections) > most // 2:
                self._end_strangers(are_many=True)
            peer = "this machine" if sock.family == socket.AF_UNIX else format_address(*address[:2])
            try:
                self.connections.add(ClientConnection(self, sock, peer))
            except OSError as error:
                log.info("the connection with %s could not be served: %s", peer, error)
                sock.close()

    def _pause_for_a_moment(self, listener: socket.socket) -> None:
        self._pause(listener)
        self.loop.call_later(ACCEPT_PAUSE_S, lambda: self._listen(listener))

    def _warn(self, message: str, *values: object) -> None:
        """Log `message`, unless it was logged within the last WARNING_EVERY_S."""
        now = self.loop.now()
        if message not in self._warned_at or now >= self._warned_at[message] + WARNING_EVERY_S:
            self._warned_at[message] = now
            log.warning(message, *values)

    # -- what connections need

    @property
    def _connections_max(self) -> int:
        """How many connections there may be now. The limit of the process may change while it runs."""
        descriptors_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if descriptors_max == resource.RLIM_INFINITY:
            return self.limits.connections_max
        # A log that can't open its next segment would end the process, so it keeps some descriptors.
        left = max(descriptors_max - DESCRIPTORS_KEPT, descriptors_max // 2)
        return min(self.limits.connections_max, max(left - SURPLUS_MAX, 1))

    @property
    def is_full(self) -> bool:
        """Whether a connection that says its first word now is one too many."""
        return len(self.connections) > self._connections_max

    def refuses(self, connection: ClientConnection) -> bool:
        """Whether `connection`, which says its first word now, must be turned away. The log tells of that."""
        if not self.is_full:
            return False
        if connection.is_local and sum(one in self.connections for one in self._reserved) < RESERVED_MAX:
            self._reserved.add(connection)
            return False
        self._refused += 1
        self._warn(FULL, self._connections_max, self._refused)
        return True

    def has_too_many(self, user: int | None) -> bool:
        """Whether `user` has more connections than are left for all others."""
        left = self._connections_max - len(self.connections)
        if user is None or len(self.connections) <= left:
            return False
        return sum(connection.user == user for connection in self.connections) > left + 1

    def make_room(self, newest: ClientConnection) -> bool:
        """The connections hold too much: end some of the user who holds most, first those that don't read their
        replies. Returns False if that is the user of `newest`, which should take no more then."""
        held_bytes = Counter[int | None]()  # by the connections of each user
        for connection in self.connections:
            held_bytes[connection.user] += connection.held_bytes
        for connection in sorted(
            self.connections, key=lambda c: (held_bytes[c.user], c.stuck_bytes, c.held_bytes), reverse=True
        ):
            is_slow = connection.stuck_bytes > RECV_BYTES
            if connection.user == newest.user and not is_slow:
                return False
            connection.end("does not read its replies" if is_slow else "made room for others")
            if self.held_bytes <= self.limits.held_bytes_max * 7 // 8:
                break
        return True

    def _end_strangers(self, are_many: bool = False) -> None:
        """On a closed server, end the connections of clients that have not said in time who they are. If there
        `are_many`, end the older half of them now."""
        if self.access.is_closed():
            strangers = sorted((c for c in self.connections if c.is_stranger), key=lambda c: c.accepted_at)
            latest = self.loop.now() - STRANGER_S
            for number, connection in enumerate(strangers):
                if connection.accepted_at < latest or (are_many and 2 * number < len(strangers)):
                    connection.end("did not say who it is")

    def end_plain(self) -> None:
        """Plain access is closed now: end all plain connections. Replies that are under way still leave."""
        for member in list(self.plain_members):
            member.end("is not encrypted")
        for connection in list(self.connections):
            if connection.is_encrypted:
                continue
            if connection.stream is not None:
                connection.end("is not encrypted")
            elif connection.parser is not None:  # else it may still begin with TLS
                connection.finish()

    def _sweep(self) -> None:
        patience = int(self.limits.idle_message_s / SWEEP_S)
        is_full = len(self.connections) >= self._connections_max
        for connection in list(self.connections):
            if is_full and connection.is_idle:  # a program that forgets its connections must not lock out everybody
                connection.end("made room for others")
            else:
                connection.sweep(patience)

    # -- the end

    def stop_accepting(self) -> None:
        """Close the listening sockets. Open connections go on."""
        if not self._closed:
            self._closed = True
            for listener in self._listeners:
                if listener in self._listening:
                    self._pause(listener)
                listener.close()

    def close(self) -> None:
        """Close the listening sockets and all connections. May be called twice."""
        self.stop_accepting()
        for connection in list(self.connections):
            connection.close()


def raise_descriptor_limit() -> None:
    """Let this process open as many connections as the system allows."""
    with contextlib.suppress(OSError, ValueError):
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def _unix_listener(path: Path) -> socket.socket | None:
    """A listening socket in the file system, for this user alone. The path of a socket has some 100 bytes at most, but
    it may be relative to the present directory."""
    shortest = min(str(path), os.path.relpath(path), key=len)
    sock = socket.socket(socket.AF_UNIX)
    try:
        path.unlink(missing_ok=True)  # of a process that was killed
        sock.setblocking(False)
        sock.bind(shortest)
        path.chmod(0o600)  # nobody can connect before `listen`
        sock.listen(BACKLOG)
        return sock
    except OSError as error:
        log.warning("There is no socket for local programs at %s: %s.", path, error.strerror or error)
        sock.close()
        return None
