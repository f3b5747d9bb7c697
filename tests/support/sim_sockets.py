"""Sockets and asyncio transports on the simulated network.

Each program's host has one link to the network (a `Line`), like a home internet connection. The link may have limited
bandwidth, which all connections share. Like a proxy, it can also hold back a connection's data and deliver it later,
even after the program has closed the connection. Latency, partitions and resets are simulated by
ddb/tools/sim/network.py.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections import deque
from collections.abc import Callable

from ddb.tools.sim.host import Host
from ddb.tools.sim.network import Connection

SEGMENT_BYTES = 8 << 10  # on a link with limited bandwidth, connections take turns sending this many bytes
CONNECT_S_MAX = 127.0  # Linux's default timeout for connecting
ERRORS = {
    "Connection refused": errno.ECONNREFUSED,
    "Connection reset by peer": errno.ECONNRESET,
    "Connection timed out": errno.ETIMEDOUT,
    "no answer in time": errno.ETIMEDOUT,
}


class Line:
    """A host's link to the network. `bytes_per_s` is its bandwidth in each direction, or 0 for no limit."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.bytes_per_s = 0.0
        self.sent_bytes = 0
        self.free_at = {"up": 0.0, "down": 0.0}

    def hold(self, for_s: float, direction: str = "up") -> None:
        """Hold back the data that open connections send ("up") or receive ("down").

        New connections are not affected.
        """
        for sock in self.host.ends.values():
            flow = sock.flows[direction]
            flow.held_until = max(flow.held_until, self.host.clock.now + for_s)

    def break_off(self) -> None:
        """Report a reset to the program on all its connections. Data that it has already sent still arrives."""
        for sock in self.host.ends.values():
            sock.end("Connection reset by peer")


class Flow:
    """One direction of a connection on a link. It passes data to `deliver` in order, with None marking EOF."""

    def __init__(self, line: Line, direction: str, deliver: Callable[[bytes | None], None]) -> None:
        self.held_until = 0.0
        self._line = line
        self._direction = direction
        self._deliver = deliver
        self._queue = deque[bytes | None]()

    def put(self, data: bytes | None) -> None:
        line = self._line
        if not (self._queue or line.bytes_per_s or self.held_until > line.host.clock.now):
            self._deliver(data)
            return
        is_idle = not self._queue
        self._queue += [data[at : at + SEGMENT_BYTES] for at in range(0, len(data), SEGMENT_BYTES)] if data else [data]
        if is_idle:
            self._begin_segment()

    def _begin_segment(self) -> None:
        line, clock = self._line, self._line.host.clock
        if clock.now < self.held_until:
            clock.at(self.held_until, None, self._begin_segment)
            return
        takes_s = len(self._queue[0] or b"") / line.bytes_per_s if line.bytes_per_s else 0.0
        line.free_at[self._direction] = max(line.free_at[self._direction], clock.now) + takes_s
        clock.at(line.free_at[self._direction], None, self._end_segment)

    def _end_segment(self) -> None:
        self._deliver(self._queue.popleft())
        if self._queue:
            self._begin_segment()


class Socket(Connection):
    """A program's end of a connection.

    It calls `on_event` on its host when it connects, receives data or reaches EOF.
    """

    def __init__(self, line: Line) -> None:
        super().__init__(line.host.network, line.host, dialled=True)
        self._line = line
        self.flows = {"up": Flow(line, "up", self._transmit), "down": Flow(line, "down", self._receive)}
        self.received = deque[bytes]()
        self.has_ended = False  # nothing more will be received
        self.error: OSError | None = None
        self.on_event: Callable[[], None] = lambda: None

    # -- methods called by the program

    def setblocking(self, blocking: bool) -> None:
        assert not blocking, "nothing may block on simulated time"

    def connect(self, address: tuple[str, int]) -> None:
        self.network.dial(self, address, CONNECT_S_MAX)

    def send(self, data: bytes) -> None:
        if not self.closed:
            self._line.sent_bytes += len(data)
            self.flows["up"].put(data)

    def close(self) -> None:
        """Close the socket. The peer sees EOF after any data that is still in flight."""
        self.on_event = lambda: None
        if not self.closed:
            self.flows["up"].put(None)
            self._over("closed here")

    @property
    def is_readable(self) -> bool:
        return bool(self.received) or self.has_ended

    # -- methods called by the network

    def opened(self) -> None:
        self.established = True
        self.on_event()

    def arrive(self, pieces: list[bytes]) -> None:
        if not self.closed:
            self.flows["down"].put(b"".join(pieces))

    def end(self, reason: str) -> None:
        if not self.closed:
            if reason in ERRORS:
                self.error = OSError(ERRORS[reason], os.strerror(ERRORS[reason]))
            self.flows["down"].put(None)

    def abandon(self, power: bool) -> None:
        if power:
            self.lose()
        self.close()

    def _transmit(self, data: bytes | None) -> None:
        if self.far is not self:
            self.network.transmit(self, [data] if data else [], data is None)
            if self.closed:
                self.network.orphan(self)

    def _receive(self, data: bytes | None) -> None:
        if data is None:
            self.has_ended = True
        else:
            self.received.append(data)
        self.on_event()


class Transport(asyncio.Transport):
    """Connects a socket to an asyncio protocol.

    Writes are accepted in full, as a real kernel accepts small messages.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, sock: Socket, protocol: asyncio.Protocol) -> None:
        super().__init__({"socket": sock})
        self._loop = loop
        self._sock = sock
        self._protocol = protocol
        self._is_reading = True
        self._is_closing = False
        sock.on_event = self._wake
        loop.call_soon(protocol.connection_made, self)
        self._wake()

    def write(self, data: bytes) -> None:
        self._sock.send(data)

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._wake()

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._close(None)

    abort = close

    def _close(self, error: OSError | None) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._sock.close()
            self._loop.call_soon(self._protocol.connection_lost, error)

    def _wake(self) -> None:
        if self._sock.is_readable:
            self._loop.call_soon(self._read)

    def _read(self) -> None:
        sock = self._sock
        if self._is_closing or not self._is_reading:
            return
        if sock.received:
            data = b"".join(sock.received)
            sock.received.clear()
            self._protocol.data_received(data)
            self._wake()
        elif sock.has_ended:
            self._close(sock.error)
