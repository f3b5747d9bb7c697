"""The server: it listens on one port, accepts connections, and closes those that time out.

It also listens on a Unix socket in its data directory, for programs of the same user on the same machine.

Invariants:
- Everything has a limit (limits.py): a message, the requests and the output of a connection, the number of connections,
  and the memory that they hold together. A connection at its limit is paused, or closed with an error.
- A client that sends bad input gets an error message, and the other clients still get their replies.
- If the server requires TLS, a client must authenticate within AUTHENTICATION_TIMEOUT_S.
"""

from __future__ import annotations

import errno
import logging
import socket
from collections.abc import Collection
from pathlib import Path
from selectors import EVENT_READ
from typing import Final
from weakref import WeakSet

from ddb.net.access import Access, HttpHosts
from ddb.net.addresses import BACKLOG, listen_at
from ddb.net.client_connection import ClientConnection, Service
from ddb.net.connection import Connection
from ddb.net.limits import Limiter, Limits, ThrottledWarning
from ddb.net.loop import Loop
from ddb.net.unix_socket import short_name
from ddb.protocol.host_port import format_address

log = logging.getLogger(__name__)

SOCKET: Final = "ddb.sock"
"""The name of the Unix socket in a server's data directory."""
ACCEPTS_A_TURN: Final = 64
ACCEPT_PAUSE_S: Final = 0.25
SWEEP_S: Final = 10.0  # how often the server looks for idle and stalled connections
AUTHENTICATION_TIMEOUT_S: Final = 10.0
CANNOT_ACCEPT: Final = "could not accept a connection: %s; raise `ulimit -n`"
OUT_OF_RESOURCES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class Server:
    """The listening sockets, and the connections that they have accepted.

    Clients wait in the kernel's backlog until `serve` is called. So the caller can first learn the server's address,
    and then build a service that needs it.
    """

    service: Service
    access: Access

    def __init__(
        self, loop: Loop, host: str, port: int, limits: Limits | None = None, socket_path: Path | None = None
    ) -> None:
        """Listen on `host` and `port`, and on the Unix socket at `socket_path`. Port 0 means any free port, and
        `address` says which. Raises StartupError if it can't listen on `host` and `port`."""
        self.loop = loop
        self.limits = limits or Limits()
        self.limiter: Limiter[ClientConnection] = Limiter(self.limits, loop.now)
        self._hosts = HttpHosts(_names_of(host, self.limits), self.limits.allow_hosts)
        self._plain_members: WeakSet[Connection] = WeakSet()  # connections from other members that don't use TLS
        self._accepted = 0
        self._accept_warning = ThrottledWarning(CANNOT_ACCEPT, loop.now)
        self._closed = False

        self._listeners = listen_at(host, port)
        self._listening: set[socket.socket] = set()  # the listeners that are not paused
        self.addresses: list[str] = [sock.getsockname()[0] for sock in self._listeners]
        self.address: tuple[str, int] = self._listeners[0].getsockname()[:2]
        if socket_path is not None:
            local = _unix_listener(socket_path)
            if local is not None:
                self._listeners.append(local)

    def serve(self, service: Service, access: Access | None = None) -> None:
        """Accept clients, and pass their requests to `service`."""
        self.service = service
        self.access = access or Access()
        for listener in self._listeners:
            self._listen(listener)
        self.loop.every(SWEEP_S, self._sweep)
        self.loop.every(1.0, self._end_unauthenticated)

    @property
    def connections(self) -> Collection[ClientConnection]:
        """The open connections of clients."""
        return self.limiter.connections

    @property
    def pages(self) -> Collection[str]:
        """HOST:PORT of the other servers whose web pages may read and write here."""
        return self._hosts.pages

    @pages.setter
    def pages(self, pages: Collection[str]) -> None:
        self._hosts.pages = pages

    # -- accepting

    def _listen(self, listener: socket.socket) -> None:
        if not self._closed:
            self._listening.add(listener)
            self.loop.watch(listener, 0, EVENT_READ, self)

    def _pause(self, listener: socket.socket) -> None:
        self._listening.remove(listener)
        self.loop.watch(listener, EVENT_READ, 0, self)

    def _pause_briefly(self, listener: socket.socket) -> None:
        """Ignore `listener` for a moment. Otherwise the selector would report its waiting client again and again, and
        the loop would spin."""
        self._pause(listener)
        self.loop.call_later(ACCEPT_PAUSE_S, lambda: self._listen(listener))

    def on_events(self, mask: int) -> None:
        for listener in self._listeners:
            if listener in self._listening:
                self._accept(listener)

    def _accept(self, listener: socket.socket) -> None:
        is_local = listener.family == socket.AF_UNIX
        for _ in range(ACCEPTS_A_TURN):
            if not self.limiter.may_accept(is_local):
                self._pause_briefly(listener)
                return
            try:
                sock, address = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno in OUT_OF_RESOURCES:
                    self._accept_warning.log(error.strerror)
                    self._pause_briefly(listener)
                    return
                continue  # the client is already gone
            self._accepted += 1
            # A flood of unauthenticated clients could fill the server before the first of them times out. So while it
            # is more than half full, close the older half of them after each batch of new connections (an eighth of the
            # limit).
            connections_max = self.limiter.connections_max
            if self._accepted % (connections_max // 8 + 1) == 0 and len(self.connections) > connections_max // 2:
                self._end_unauthenticated(is_crowded=True)
            self._serve(sock, "this machine" if is_local else format_address(*address[:2]))

    def _serve(self, sock: socket.socket, peer: str) -> None:
        try:
            connection = ClientConnection(
                self.loop,
                sock,
                peer,
                service=self.service,
                access=self.access,
                hosts=self._hosts,
                limiter=self.limiter,
                plain_members=self._plain_members,
            )
        except OSError as error:
            log.info("could not set up the connection with %s: %s", peer, error)
            sock.close()
        else:
            self.limiter.add(connection)

    # -- timeouts

    def _end_unauthenticated(self, is_crowded: bool = False) -> None:
        """Close the connections of clients that have not authenticated in time, if the server requires TLS.

        If the server `is_crowded`, close the older half of them without waiting for the timeout.
        """
        if not self.access.requires_tls():
            return
        unauthenticated = [connection for connection in self.connections if connection.is_unauthenticated]
        unauthenticated.sort(key=lambda connection: connection.accepted_at)
        cutoff = self.loop.now() - AUTHENTICATION_TIMEOUT_S
        for number, connection in enumerate(unauthenticated):
            is_in_older_half = 2 * number < len(unauthenticated)
            if connection.accepted_at < cutoff or (is_crowded and is_in_older_half):
                connection.end("did not authenticate")

    def _sweep(self) -> None:
        timeout_sweeps = int(self.limits.idle_message_s / SWEEP_S)
        is_full = len(self.connections) >= self.limiter.connections_max
        for connection in list(self.connections):
            if is_full and connection.is_idle:  # a program that leaks connections must not lock out everybody else
                connection.end("evicted")
            else:
                connection.sweep(timeout_sweeps)

    # -- closing

    def end_anonymous(self) -> None:
        """End anonymous streams, and all connections without TLS. Pending replies are still sent."""
        for member in list(self._plain_members):
            member.end("encryption is now required")
        for connection in list(self.connections):
            is_plain = not connection.is_encrypted
            if connection.stream is not None and (is_plain or connection.is_unauthenticated):
                connection.end("encryption and credentials are now required")
            elif is_plain and connection.parser is not None:  # a client that has sent nothing yet may still start TLS
                connection.finish()

    def end_network_clients(self) -> None:
        """Close the connections of all clients, except those on the Unix socket."""
        for connection in list(self.connections):
            if not connection.is_local:
                connection.close()

    def stop_accepting(self) -> None:
        """Close the listening sockets. Open connections stay open."""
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


def _names_of(host: str, limits: Limits) -> frozenset[str]:
    """The names by which HTTP clients may address a server that listens on `host`."""
    names = ("localhost", host, socket.gethostname(), *limits.host_names, *limits.allow_hosts)
    return frozenset(name.lower().removesuffix(".") for name in names)


def _unix_listener(path: Path) -> socket.socket | None:
    """A listening socket in the file system that only this user can connect to. None if that fails."""
    sock = socket.socket(socket.AF_UNIX)
    try:
        path.unlink(missing_ok=True)  # left behind by a process that was killed
        sock.setblocking(False)
        with short_name(str(path)) as name:
            sock.bind(name)
        path.chmod(0o600)  # nobody can connect before `listen`
        sock.listen(BACKLOG)
        return sock
    except OSError as error:
        log.warning("Could not create the Unix socket %s: %s.", path, error.strerror or error)
        sock.close()
        return None
