"""Non-blocking TCP connections that buffer their output and cut their input into frames.

Output is buffered during an iteration of the event loop and sent at its end. If the kernel does not take all of it, the
rest is sent when the socket is writable again.

Invariants:
- Each event reads a limited number of bytes from its socket, so no connection starves the others.
- `on_close` is posted to the loop, so it never runs in the middle of the call that closed the connection.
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
from typing import Any, Final, Protocol

from ddb.net.addresses import Encrypt, Ends, dial, ends_of, why
from ddb.net.streams import Stream
from ddb.protocol.phrases import CLOSED_BY_PEER, CLOSED_HERE
from ddb.wire import FrameBuffer

log = logging.getLogger(__name__)

# `recv` allocates all that it may read, and from 128 KiB on, the C library maps and unmaps that memory each time.
RECV_BYTES: Final = 1 << 16
RECV_BULK_BYTES: Final = 1 << 18  # takes the place of RECV_BYTES while a member's frame is incomplete
SEND_BYTES: Final = 1 << 20  # small pieces of output are joined up to about this size, to save system calls
# A piece of output that is longer than this is not joined with others: copying it would cost more than a system call.
LARGE_BYTES: Final = 1 << 16
LINGER_S: Final = 1.0  # how long a closing connection keeps reading and discarding input (see `_linger`)
PEER_FRAME_BYTES_MAX: Final = 80 << 20  # the largest frame between members; several of the largest requests fit in it
PEER_TIMEOUT_S: Final = 10.0  # the kernel closes a member's connection after this long without a TCP acknowledgement
_PEER_OPTIONS: Final = {
    "TCP_USER_TIMEOUT": int(PEER_TIMEOUT_S * 1000),
    "TCP_KEEPIDLE": int(PEER_TIMEOUT_S / 2),  # seconds of silence before the first probe; the default is two hours
    "TCP_KEEPINTVL": 1,
    "TCP_KEEPCNT": int(PEER_TIMEOUT_S / 2),
}


class Watched(Protocol):
    """The owner of a socket, such as a connection or a server. The event loop calls it when the socket is ready."""

    def on_events(self, mask: int) -> None:
        """The socket is readable or writable, as `mask` says."""

    def close(self) -> None:
        """Close the socket, because the loop is closing."""


class Scheduler(Protocol):
    """The part of the event loop (loop.py) that a connection calls."""

    dirty: list[Connection]
    """The connections to flush at the end of this iteration of the event loop."""

    def watch(self, sock: socket.socket, before: int, after: int, who: Watched) -> None:
        """Change the events of `sock` that are reported to `who`."""

    def post(self, fn: Callable[..., None], *args: Any) -> None:
        """Call `fn(*args)` soon."""

    def call_later(self, delay_s: float, fn: Callable[[], None]) -> object:
        """Call `fn` after `delay_s` seconds."""


def log_exception(message: str, *args: object) -> str:
    """Log the exception that is being handled, with its traceback. Returns a reference to search the log for."""
    reference = secrets.token_hex(4)
    log.exception("reference %s: " + message, reference, *args)
    return reference


class Connection:
    """A TCP connection that carries frames. Members use it as it is, and `ClientConnection` extends it."""

    __slots__ = (
        "__weakref__",
        "_blocked",
        "_dirty",
        "_interest",
        "_lingering",
        "_out",
        "_paused",
        "_recv_bytes",
        "closed",
        "ended",
        "loop",
        "on_close",
        "on_open",
        "on_payload",
        "output_bytes",
        "parser",
        "peer",
        "reason",
        "sock",
    )

    _recv_flags = 0
    # Set if the connection streams events. A busy loop may then put off sending its output until a later iteration.
    stream: Stream | None = None

    def __init__(self, loop: Scheduler, sock: socket.socket | None, peer: str, frame_bytes_max: int) -> None:
        self.loop = loop
        self.sock = sock  # None while it is being dialled, and after it has ended
        self.peer = peer
        self.parser: Any = FrameBuffer(frame_bytes_max)
        self.on_open: Callable[[], None] | None = None
        self.on_close: Callable[[], None] | None = None
        self.on_payload: Callable[[bytes], None] | None = None  # called for each frame
        self.output_bytes = 0  # the number of bytes that wait to be sent
        self.closed = False  # this connection is closing or has ended, so `send` does nothing
        self.reason = ""  # why the connection has ended; empty until then
        self.ended = False  # the other side has finished sending
        self._out: list[bytes | memoryview] = []
        self._blocked = sock is None  # the socket is not writable
        self._lingering = False  # our side has shut down, and input is discarded (see `_linger`)
        self._dirty = False  # this connection is in `loop.dirty`, and will be flushed
        self._paused = False  # the socket is not being read (backpressure)
        self._recv_bytes = RECV_BYTES
        self._interest = 0  # the events for which the loop watches the socket
        if sock is not None:
            prepare(sock)
            self.watch()

    def __repr__(self) -> str:
        return f"connection with {self.peer}"

    @property
    def partial_bytes(self) -> int:
        """How many bytes of an unfinished frame have arrived."""
        return len(self.parser)

    @property
    def ends(self) -> Ends:
        """The IP addresses at both ends."""
        return ends_of(self.sock)

    def dial(self, address: tuple[str, int], timeout_s: float, bind_host: str | None, encrypt: Encrypt | None) -> None:
        """Open this connection. That happens in a thread, because resolving a host name can block for long."""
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
                self.end(CLOSED_HERE)
                return
            prepare(sock)
            prepare_for_peer(sock)
            self.sock = sock
            self._blocked = False
            self.watch()
            self.mark_dirty()  # send the output that was buffered in the meantime
            if self.on_open is not None:
                self.on_open()

        threading.Thread(target=connect, name="dial", daemon=True).start()

    # -- output

    def send(self, data: bytes) -> None:
        """Send `data` at the end of this iteration of the event loop. Does nothing once the connection is closed."""
        if not self.closed:
            self._out.append(data)
            self.output_bytes += len(data)
            self.mark_dirty()

    def mark_dirty(self) -> None:
        """Make the loop call `flush` at the end of its current iteration."""
        if not self._dirty:
            self._dirty = True
            self.loop.dirty.append(self)

    def flush(self) -> None:
        """Send as much output as the kernel takes. The loop calls this."""
        self._dirty = False
        if self._blocked or self.sock is None:
            return
        while self._out:
            data = self._out.pop() if len(self._out) == 1 else self._next_piece()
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
            self._linger()

    def _next_piece(self) -> bytes | memoryview:
        """Remove and return the output for one `send` call: small pieces joined together, or one large piece as it
        is."""
        out = self._out
        if self.output_bytes <= LARGE_BYTES:
            joined = b"".join(out)
            out.clear()
            return joined
        size = 0
        count = 0
        while count < len(out) and len(out[count]) <= LARGE_BYTES and size < SEND_BYTES:
            size += len(out[count])
            count += 1
        data: bytes | memoryview = b"".join(out[:count]) if count > 1 else out[0]
        del out[: max(1, count)]
        return data

    # -- input

    def watch(self) -> None:
        """Tell the loop which events this connection is waiting for now."""
        reading = EVENT_READ if not self._paused and not self.ended else 0
        interest = reading | (EVENT_WRITE if self._blocked else 0)
        if interest != self._interest and self.sock is not None:
            self.loop.watch(self.sock, self._interest, interest, self)
            self._interest = interest

    def on_events(self, mask: int) -> None:
        mask &= self._interest  # if the event was deferred, the connection may no longer want it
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
            elif data is None:
                self.receive_part()
            else:
                self._input_ended()
        if mask & EVENT_WRITE and self.sock is not None:
            self._blocked = False
            self.flush()
            self.watch()

    def _input_ended(self) -> None:
        self.ended = True
        if self._lingering:
            self.end(CLOSED_HERE)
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
        self._recv_bytes = RECV_BULK_BYTES if self.parser.missing_bytes else RECV_BYTES
        if self.parser.error is not None:
            self.end(f"received an invalid frame: {self.parser.error.message}")

    def receive_part(self) -> None:
        """Called when bytes have arrived but there is nothing to read yet, because their TLS record is incomplete."""

    def receive_end(self) -> None:
        """The other side has finished sending. Between members, that ends the connection."""
        self.end(CLOSED_BY_PEER)

    # -- closing

    def close(self) -> None:
        self.end(CLOSED_HERE)

    def close_when_flushed(self) -> None:
        """End the connection once all output has been sent."""
        if not self.closed:
            self.closed = True
            self.mark_dirty()

    def _linger(self) -> None:
        """Shut down the sending side, and discard input for a moment before closing.

        Closing with unread input would reset the connection, and the client would lose its last reply (RFC 9112 §9.6).
        """
        if self.sock is None or self._lingering:
            return
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)  # with TLS, this sends close_notify (RFC 8446 §6.1)
        if self.ended:
            self.end(CLOSED_HERE)
            return
        self._lingering = True
        self._paused = False
        self.watch()
        self.loop.call_later(LINGER_S, self.close)

    def end(self, reason: str) -> None:
        """End the connection now, for `reason`. Unsent output is lost. Only the first call counts."""
        if self.reason:
            return
        self.reason = reason
        self.closed = True
        sock = self.sock
        self.sock = None
        if sock is not None:
            if self._interest:
                self.loop.watch(sock, self._interest, 0, self)
                self._interest = 0
            sock.close()
        self._out.clear()
        self.output_bytes = 0
        self.on_payload = None
        if self.on_close is not None:
            self.loop.post(self.on_close)
            self.on_close = None


def prepare(sock: socket.socket) -> None:
    """Set the options of every TCP connection."""
    sock.setblocking(False)
    with contextlib.suppress(AttributeError, OSError):  # not every address family or system has these options
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if sys.platform != "darwin":  # macOS has no such option
            # Send TCP keepalives after 15 idle seconds. Without them, a connection on which nothing is sent would never
            # notice that its client has vanished.
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 15)


def prepare_for_peer(sock: socket.socket) -> None:
    """Make the kernel give up on a member that has vanished, for example behind a dropped route.

    A side that only receives has no unacknowledged data that could time out, so it needs keepalives to notice.
    """
    for name, value in _PEER_OPTIONS.items():
        with contextlib.suppress(AttributeError, OSError):  # not every system has them all
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
