"""Implements Python's `socket` and `select` on top of connections.py.

`selectors`, `socketserver` and `asyncio` are built on these two modules, so they run unmodified.
"""

import errno
import os
import select
import selectors
import socket
from collections.abc import Iterable
from typing import Any, NoReturn, Self

from course.simulation import unsimulated
from course.simulation.connections import FIRST_DESCRIPTOR, LATENCY_S, End, network
from course.simulation.scheduler import Owner, scheduler

HOST = "127.0.0.1"  # every host name resolves to this address
PEEK, DONT_WAIT, WAIT_FOR_ALL = int(socket.MSG_PEEK), int(socket.MSG_DONTWAIT), int(socket.MSG_WAITALL)

_RealSocket = socket.socket
_default_timeouts: dict[Owner, float | None] = {}


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


class Socket:
    """A TCP-only replacement for `socket.socket`. Its methods behave as described in the Python documentation."""

    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, 0
    makefile = _RealSocket.makefile

    def __init__(
        self, family: int = -1, type: int = -1, proto: int = -1, fileno: int | None = None, *, end: End | None = None
    ) -> None:
        if family not in (-1, socket.AF_INET) or type not in (-1, socket.SOCK_STREAM) or fileno is not None:
            unsimulated.give_up("a socket other than a newly created IPv4 TCP socket")
        self.end = end or End(scheduler.current.owner)
        self.timeout = _getdefaulttimeout()
        self._error = 0  # the pending error from a non-blocking `connect`
        self._io_refs = 0  # the number of open `makefile` objects, which keep the connection open
        self._closed = False

    def __hash__(self) -> int:
        return self.end.descriptor

    def __repr__(self) -> str:
        return f"<socket fd={self.fileno()}>"

    # --- connecting ----------------------------------------------------------------------------------------------

    def bind(self, address: tuple[str, int]) -> None:
        port = _port_in(address)
        if port in network.listeners:
            raise _error(errno.EADDRINUSE)
        self.end.port = port or next(network.free_ports)

    def listen(self, backlog: int = 0) -> None:
        network.listeners[self.end.port] = self.end

    def accept(self) -> tuple[Socket, tuple[str, int]]:
        self._wait(self.timeout)
        if not self.end.backlog:
            raise _error(errno.EINVAL)
        connection = Socket(end=self.end.backlog.pop(0))
        return connection, connection.getpeername()

    def connect_ex(self, address: tuple[str, int]) -> int:
        if self.end.peer is not None:
            return errno.EISCONN
        if self._error:
            return self.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        self.end.port = self.end.port or next(network.free_ports)
        error = 0 if network.connect(self.end, _port_in(address)) else errno.ECONNREFUSED
        self.end.is_at_end = bool(error)
        if self.timeout == 0:
            self._error = error
            return errno.EINPROGRESS
        if error:
            scheduler.wait(bool, 2 * LATENCY_S)
        return error

    def connect(self, address: tuple[str, int]) -> None:
        if error := self.connect_ex(address):
            raise _error(error)

    # --- reading and writing -------------------------------------------------------------------------------------

    def _wait(self, timeout_s: float | None) -> None:
        end = self.end
        if end.is_closed or self._error:
            raise _error(self._error or errno.EBADF)
        # Clock jumps don't affect this timeout. Otherwise, a delayed reply could never arrive after an election.
        if not (end.is_readable() or scheduler.wait(end.is_readable, timeout_s, end.waiters, by_own_clock=False)):
            raise TimeoutError("timed out") if timeout_s else _error(errno.EAGAIN)

    def recv(self, size: int, flags: int = 0) -> bytes:
        self._wait(0 if flags & DONT_WAIT else self.timeout)
        data = bytes(self.end.inbox[:size])
        if data and not flags & PEEK:
            del self.end.inbox[:size]
            scheduler.current.rounds.clear()  # a loop that reads data is making progress
            scheduler.current.cause = self.end.label
            if flags & WAIT_FOR_ALL and len(data) < size:
                data += self.recv(size - len(data), flags)
        return data

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        data = self.recv(nbytes or len(buffer), flags)
        buffer[: len(data)] = data
        return len(data)

    def send(self, data: Any, flags: int = 0) -> int:
        if isinstance(data, str):
            raise TypeError("a bytes-like object is required, not 'str'")
        end, content = self.end, bytes(memoryview(data))
        if end.is_closed or end.is_broken or end.peer is None:
            raise _error(errno.EBADF if end.is_closed else self._error or errno.EPIPE)
        if content:
            end.send(content)
        return len(content)

    def sendall(self, data: Any, flags: int = 0) -> None:
        self.send(data)

    def sendmsg(self, buffers: Iterable[bytes]) -> int:
        return self.send(b"".join(buffers))

    # --- closing -------------------------------------------------------------------------------------------------

    def shutdown(self, how: int) -> None:
        if how != socket.SHUT_RD:
            self.end.send(b"")
            self.end.is_broken = True
        if how != socket.SHUT_WR:
            self.end.is_at_end = True
            self.end.notify()

    def close(self, *_: object) -> None:
        self._closed = True
        if not self._io_refs:
            self.end.close()

    def _decref_socketios(self) -> None:
        self._io_refs -= 1
        if self._closed:
            self.close()

    def __enter__(self) -> Self:
        return self

    __exit__ = __del__ = close

    # --- settings ------------------------------------------------------------------------------------------------

    def settimeout(self, timeout: float | None) -> None:
        if timeout is not None and timeout < 0:
            raise ValueError("Timeout value out of range")
        self.timeout = timeout

    def gettimeout(self) -> float | None:
        return self.timeout

    def setblocking(self, flag: bool) -> None:
        self.timeout = None if flag else 0.0

    def getblocking(self) -> bool:
        return self.timeout != 0

    def setsockopt(self, level: int, option: int, value: object) -> None:
        if level == socket.SOL_SOCKET and option == socket.SO_RCVTIMEO:
            unsimulated.give_up("SO_RCVTIMEO")

    def getsockopt(self, level: int, option: int, *_: int) -> int:
        if (level, option) != (socket.SOL_SOCKET, socket.SO_ERROR):
            unsimulated.give_up("socket.getsockopt")
        error, self._error = self._error, 0
        return error

    def getsockname(self) -> tuple[str, int]:
        return HOST, self.end.port

    def getpeername(self) -> tuple[str, int]:
        if self.end.peer is None:
            raise _error(errno.ENOTCONN)
        return HOST, self.end.peer.port

    def fileno(self) -> int:
        return -1 if self.end.is_closed else self.end.descriptor


class _Missing:
    """A descriptor that aborts the run if the program uses a socket attribute that `Socket` lacks.

    Using `__getattr__` instead would slow down access to all the other attributes.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: Socket | None, owner: type | None = None) -> NoReturn:
        if instance is None:
            raise AttributeError(self._name)
        unsimulated.give_up(f"socket.{self._name}")


def _port_in(address: tuple[str, int]) -> int:
    if not isinstance(address, tuple) or not isinstance(address[1], int):
        raise TypeError("AF_INET address must be a tuple of a host and an integer")
    return address[1]


def _setdefaulttimeout(timeout: float | None) -> None:
    _default_timeouts[scheduler.current.owner] = timeout


def _getdefaulttimeout() -> float | None:
    return _default_timeouts.get(scheduler.current.owner)


def _socketpair(*_: object) -> tuple[Socket, Socket]:
    one, other = Socket(), Socket()
    one.end.peer, other.end.peer = other.end, one.end
    one.end.latency_s = other.end.latency_s = 0.0
    return one, other


def _getaddrinfo(host: object, port: str | int | None, *_: object, **__: object) -> list[tuple[Any, ...]]:
    return [(Socket.family, Socket.type, 0, "", (HOST, int(port or 0)))]


# --- waiting for several sockets ------------------------------------------------------------------------------------


def _descriptor_of(file: Any) -> int:
    descriptor: int = file if isinstance(file, int) else file.fileno()
    if descriptor < 0:
        raise ValueError("file descriptor cannot be a negative integer (-1)")
    if descriptor < FIRST_DESCRIPTOR:
        unsimulated.give_up("select on a pipe or a file")
    return descriptor


class Poll:
    """A replacement for `select.poll`. Sockets are always writable."""

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}

    def register(self, file: Any, mask: int = select.POLLIN | select.POLLOUT) -> None:
        self._masks[_descriptor_of(file)] = mask

    modify = register

    def unregister(self, file: Any) -> None:
        del self._masks[_descriptor_of(file)]

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        ends = [(network.ends[number], mask) for number, mask in self._masks.items() if number in network.ends]

        def ready() -> list[tuple[int, int]]:
            return [
                (end.descriptor, events)
                for end, mask in ends
                if (events := mask & (select.POLLOUT | select.POLLIN if end.is_readable() else select.POLLOUT))
            ]

        timeout_s = None if timeout_ms is None or timeout_ms < 0 else timeout_ms / 1000
        return scheduler.wait(ready, timeout_s, *[end.waiters for end, _ in ends])


def _select(
    readers: Iterable[Any], writers: Iterable[Any], _others: Iterable[Any], timeout_s: float | None = None
) -> tuple[list[Any], list[Any], list[Any]]:
    if timeout_s is not None and timeout_s < 0:
        raise ValueError("timeout must be non-negative")
    files, writable, poll = {_descriptor_of(file): file for file in readers}, list(writers), Poll()
    for descriptor in files:
        poll.register(descriptor, select.POLLIN)
    ready = poll.poll(0 if writable else timeout_s and timeout_s * 1000)
    return [files[descriptor] for descriptor, _ in ready], writable, []


def install() -> None:
    """Replace Python's sockets and selectors with the simulated ones."""
    Socket.__name__ = "socket"  # for error messages
    for name in set(dir(_RealSocket)) - set(dir(Socket)):
        if not name.startswith("__"):
            setattr(Socket, name, _Missing(name))
    vars(socket).update(socket=Socket, socketpair=_socketpair, getaddrinfo=_getaddrinfo)
    vars(socket).update(gethostbyname=lambda name: HOST, getfqdn=lambda name="": "localhost")
    vars(socket).update(setdefaulttimeout=_setdefaulttimeout, getdefaulttimeout=_getdefaulttimeout)
    vars(select).update(poll=Poll, select=_select)
    selector = type("Selector", (selectors.PollSelector,), {"_selector_cls": Poll})
    for name in ("DefaultSelector", "SelectSelector", "PollSelector", "EpollSelector", "KqueueSelector"):
        setattr(selectors, name, selector)
