"""TCP connections: what is sent goes out at the end of the turn, and what comes is cut into frames.

Output is only appended during a turn, and sent at its end. If the kernel does not take all of it, the loop waits until
it does. Each turn reads a limited number of bytes from each socket. The selector reports a socket again if more has
come, so no connection starves the others.

`on_close` is posted, so nobody is called back in the middle of a call of their own.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import socket
import sys
import threading
from collections.abc import Callable
from selectors import EVENT_READ, EVENT_WRITE
from typing import TYPE_CHECKING, Any, Final, Protocol

from ddb.net.addresses import dial, why
from ddb.wire import FrameBuffer

if TYPE_CHECKING:
    from ddb.net.loop import Loop
    from ddb.net.replies import Stream

log = logging.getLogger(__name__)

RECV_BYTES: Final = 1 << 16  # that a client's connection may bring in one turn
RECV_BULK_BYTES: Final = 1 << 18  # the same for a member's connection
SEND_BYTES: Final = 1 << 20  # to about this size, small pieces of output are joined before they are sent
LARGE_BYTES: Final = 1 << 16  # a longer piece is sent alone: to copy it would cost more than another system call
LINGER_S: Final = 1.0  # for so long we read a connection that we have ended
PEER_FRAME_BYTES_MAX: Final = 80 << 20  # several of the largest requests fit into it
PEER_TIMEOUT_S: Final = 10.0  # without an acknowledgement, until the kernel ends a connection between members
_PEER_OPTIONS: Final = {
    "TCP_USER_TIMEOUT": int(PEER_TIMEOUT_S * 1000),
    "TCP_KEEPIDLE": int(PEER_TIMEOUT_S / 2),  # two hours by default
    "TCP_KEEPINTVL": 1,
    "TCP_KEEPCNT": int(PEER_TIMEOUT_S / 2),
}

Encrypt = Callable[[socket.socket], socket.socket]
"""Makes a socket that speaks TLS of one that is connected and has a timeout. Raises OSError."""


class Watched(Protocol):
    """What the loop calls when a socket is ready."""

    def on_events(self, mask: int) -> None:
        """The socket is readable or writable, as `mask` says."""

    def close(self) -> None:
        """The loop ends: close the socket."""


def log_exception(message: str, *args: object) -> str:
    """Log the exception that is being handled, with its traceback. Returns the reference under which it can be
    found."""
    reference = secrets.token_hex(4)
    log.exception("reference %s: " + message, reference, *args)
    return reference


class Connection:
    """A TCP connection that speaks frames. After its end, `reason` says why in a few words.

    Connections of clients build on it.
    """

    __slots__ = (
        "__weakref__", "_blocked", "_dirty", "_interest", "_lingering", "_out", "_paused", "closed",
        "ended", "loop", "on_close", "on_open", "on_payload", "output_bytes", "parser", "peer", "reason", "sock",
    )  # fmt: skip

    _recv_bytes = RECV_BULK_BYTES
    _recv_flags = 0
    stream: Stream | None = None  # of events, which may leave in a later turn

    def __init__(self, loop: Loop, sock: socket.socket | None, peer: str, frame_bytes_max: int) -> None:
        self.loop = loop
        self.sock = sock  # None before it is dialled, and after the end
        self.peer = peer
        self.parser: Any = FrameBuffer(frame_bytes_max)
        self.on_open: Callable[[], None] | None = None
        self.on_close: Callable[[], None] | None = None
        self.output_bytes = 0  # waiting to be sent
        self.reason = ""
        self.ended = False  # the other side will send no more
        self.on_payload: Callable[[bytes], None] | None = None  # is called with the payload of each frame
        self._out: list[bytes | memoryview] = []
        self._blocked = sock is None  # the kernel takes no more now
        self.closed = False  # asked to close, or over
        self._lingering = False
        self._dirty = False
        self._paused = False
        self._interest = 0
        if sock is not None:
            prepare(sock)
            self.watch()

    def __repr__(self) -> str:
        return f"connection with {self.peer}"

    @property
    def partial_bytes(self) -> int:
        """How many bytes of an unfinished frame have come."""
        return len(self.parser)

    def dial(self, address: tuple[str, int], timeout_s: float, bind_host: str | None, encrypt: Encrypt | None) -> None:
        """Open this connection. A thread does that, because to look up a host name can take any time."""
        post = self.loop.post

        def connect() -> None:
            try:
                sock = dial(address, timeout_s, bind_host, encrypt)
            except OSError as error:
                post(self.end, why(error))
            else:
                post(connected, sock)

        def connected(sock: socket.socket) -> None:
            if self.closed:
                sock.close()
                self.end("closed here")
                return
            prepare(sock)
            prepare_for_peer(sock)
            self.sock = sock
            self._blocked = False
            self.watch()
            self.mark_dirty()  # output that was sent before goes out now
            if self.on_open is not None:
                self.on_open()

        threading.Thread(target=connect, name="dial", daemon=True).start()

    # -- output

    def send(self, data: bytes) -> None:
        """Send `data` at the end of this turn. Ignored after the end."""
        if not self.closed:
            self._out.append(data)
            self.output_bytes += len(data)
            self.mark_dirty()

    def mark_dirty(self) -> None:
        """Make the loop call `flush` at the end of this turn."""
        if not self._dirty:
            self._dirty = True
            self.loop.dirty.append(self)

    def flush(self) -> None:
        """Send the output, as far as the kernel takes it. The loop calls this."""
        self._dirty = False
        if self._blocked or self.sock is None:
            return
        while self._out:
            data = self._next_piece()
            try:
                sent = self.sock.send(data)
            except BlockingIOError:
                sent = 0
            except OSError as error:
                self.end(error.strerror or type(error).__name__)
                return
            self.output_bytes -= sent
            if sent < len(data):
                self._out.insert(0, memoryview(data)[sent:])
                self._blocked = True
                self.watch()
                return
        if self.closed:
            self._end_politely()

    def _next_piece(self) -> bytes | memoryview:
        """Take the output for one system call."""
        out = self._out
        if len(out) > 1 and self.output_bytes <= LARGE_BYTES:
            joined = b"".join(out)
            out.clear()
            return joined
        size = count = 0
        while count < len(out) and len(out[count]) <= LARGE_BYTES and size < SEND_BYTES:
            size += len(out[count])
            count += 1
        data: bytes | memoryview = b"".join(out[:count]) if count > 1 else out[0]
        del out[: max(1, count)]
        return data

    # -- input

    def watch(self) -> None:
        reading = EVENT_READ if not self._paused and not self.ended else 0
        interest = reading | (EVENT_WRITE if self._blocked else 0)
        if interest != self._interest and self.sock is not None:
            self.loop.watch(self.sock, self._interest, interest, self)
            self._interest = interest

    def on_events(self, mask: int) -> None:
        mask &= self._interest  # which may have changed since the event was put off
        if mask & EVENT_READ and self.sock is not None:
            try:
                data = self.sock.recv(self._recv_bytes, self._recv_flags)
            except BlockingIOError:
                data = None
            except OSError as error:
                self.end(error.strerror or type(error).__name__)
                return
            if data:
                if not self.closed:
                    self.receive(data)
            elif data is not None:
                self._input_ended()
        if mask & EVENT_WRITE and self.sock is not None:
            self._blocked = False
            self.flush()
            self.watch()

    def _input_ended(self) -> None:
        self.ended = True
        if self._lingering:
            self.end("closed here")
        else:
            self.watch()
            self.receive_end()

    def receive(self, data: bytes) -> None:
        """Handle `data`, which is not empty."""
        on_payload = self.on_payload
        for payload in self.parser.feed(data):
            if on_payload is None or self.sock is None:
                return
            on_payload(payload)
        if self.parser.error is not None:
            self.end(f"sent something that is no frame: {self.parser.error.message}")

    def receive_end(self) -> None:
        """The other side sends no more. Between members that is the end."""
        self.end("closed by the other side")

    # -- the end

    def close(self) -> None:
        self.end("closed here")

    def close_when_flushed(self) -> None:
        """End the connection once all output has been sent."""
        if not self.closed:
            self.closed = True
            self.mark_dirty()

    def _end_politely(self) -> None:
        """All output is sent. To close with unread input would reset the connection, and the client would lose our last
        reply (RFC 9112 §9.6). So input is read and ignored for a moment."""
        if self.sock is None or self._lingering:
            return
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)  # with TLS, this sends close_notify (RFC 8446 §6.1)
        if self.ended:
            self.end("closed here")
            return
        self._lingering = True
        self._paused = False
        self.watch()
        self.loop.call_later(LINGER_S, self.close)

    def end(self, reason: str) -> None:
        """End the connection now, for `reason`. Output that waits is lost. Only the first call counts."""
        if self.reason:
            return
        self.reason = reason
        self.closed = True
        sock, self.sock = self.sock, None
        if sock is not None:
            if self._interest:
                self.loop.watch(sock, self._interest, 0, self)
                self._interest = 0
            sock.close()
        self._out.clear()
        self.output_bytes = 0
        self.on_payload = None
        on_close, self.on_close = self.on_close, None
        if on_close is not None:
            self.loop.post(on_close)


def prepare(sock: socket.socket) -> None:
    """Set the options of every TCP connection."""
    sock.setblocking(False)
    with contextlib.suppress(AttributeError, OSError):  # not every family of sockets knows these, nor every system
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if sys.platform != "darwin":  # macOS has no such option
            # Only a keepalive tells a silent stream that its client has gone.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 15)


def prepare_for_peer(sock: socket.socket) -> None:
    """Make the kernel give up on a member that has vanished, for example behind a dropped route. Keepalives notice that
    even if we only listen, and so have nothing on the way that could stay unacknowledged."""
    for name, value in _PEER_OPTIONS.items():
        with contextlib.suppress(AttributeError, OSError):  # not every system has them all
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
