"""Streams of events, and how an event looks as a frame, as a line and in HTTP.

A watch or a trace turns its connection into a stream. From then on the connection serves only that stream, and ignores
whatever else the client sends. A client that has shut down its sending side (`echo … | nc`) still gets its events.

Invariants:
- A stream buffers little output. If it is full, the sender waits for `on_drain` (backpressure).
- An event is encoded once for each dialect, and all its readers share the bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from typing import Final, Protocol

from ddb.strict_json import splice

STREAM_BYTES_MAX: Final = 1 << 20  # a stream with more unsent output than this takes no events until it has drained
JOINED_BYTES_MAX: Final = 1 << 14  # events up to this total size are joined and sent as one piece
LAST_CHUNK: Final = b"0\r\n\r\n"  # without it, an HTTP client reports that the response was cut off
# JSON allows these in a string, but Python's `splitlines`, and so `requests`, would end the event's line there.
_LINE_BREAKS: Final = tuple((one.encode(), b"\\u%04x" % ord(one)) for one in "\x85\u2028\u2029")


class Event:
    """One event: its `kind`, its JSON in `body`, and its revision, if it has one."""

    __slots__ = ("_encoded", "body", "kind", "rev")

    def __init__(self, kind: bytes, body: bytes, rev: int | None) -> None:
        self.kind = kind
        self.body = body
        self.rev = rev
        self._encoded: dict[tuple[Encoding, bool], bytes] = {}

    def encoded(self, encoding: Encoding, last: bool) -> bytes:
        """The event as bytes in this `encoding`. If it is not the `last` event of its revision, it gets the field
        `"more":true`."""
        out = self._encoded.get((encoding, last))
        if out is None:
            body = self.body if last else splice(self.body, b'"more":true')
            out = encoding(self, body, last)
            self._encoded[encoding, last] = out
        return out


Encoding = Callable[[Event, bytes, bool], bytes]


def as_frame(event: Event, body: bytes, last: bool) -> bytes:
    """Encode an event as a frame."""
    return b"%d\n%b\n" % (len(body), body)


def as_line(event: Event, body: bytes, last: bool) -> bytes:
    """Encode an event as a line."""
    return body + b"\n"


def as_sse(event: Event, body: bytes, last: bool) -> bytes:
    """Encode an event as a server-sent event (HTML Living Standard §9.2)."""
    # A browser that reconnects resumes after the last `id` that it saw. If an earlier event of the revision had the
    # `id`, the browser could miss the rest of that revision. So only the last event has one.
    id = b"id: %d\n" % event.rev if last and event.rev is not None else b""
    if not body.isascii():
        for line_break, escape in _LINE_BREAKS:
            body = body.replace(line_break, escape)
    return b"event: %b\n%bdata: %b\n\n" % (event.kind, id, body)


def as_sse_chunk(event: Event, body: bytes, last: bool) -> bytes:
    """Encode an event as a server-sent event in a chunk of its own (RFC 9112 §7.1). Many HTTP libraries pass a chunk on
    at once, but hold other bytes back until their buffer is full."""
    data = as_sse(event, body, last)
    return b"%x\r\n%b\r\n" % (len(data), data)


class Output(Protocol):
    """The sending side of a connection, real or simulated."""

    output_bytes: int

    @property
    def pending(self) -> Sized:
        """The replies that must be sent before the next event."""

    def send(self, data: bytes) -> None:
        """Send `data` at the end of this iteration of the event loop."""

    def mark_dirty(self) -> None:
        """Flush at the end of this iteration of the event loop, and then resume the stream if it is ready."""

    def end_stream(self) -> None:
        """Close the connection once all output has been sent."""


class Stream:
    """Sends events on one connection, and tells the sender when the connection's buffer has room again. The
    `ending` follows the last event."""

    __slots__ = ("_encoding", "_ending", "_is_waiting", "_output", "on_drain")

    def __init__(self, output: Output, encoding: Encoding, ending: bytes = b"") -> None:
        self.on_drain: Callable[[], None] = lambda: None
        self._is_waiting = False  # the sender has called `wait_for_drain`, and `on_drain` has not run yet
        self._output = output
        self._encoding = encoding
        self._ending = ending

    @property
    def is_writable(self) -> bool:
        """Whether events may be sent now: all earlier replies have left, and the buffer is not full."""
        output = self._output
        return not output.pending and output.output_bytes <= STREAM_BYTES_MAX

    @property
    def is_ready(self) -> bool:
        """Whether `on_drain` should be called now. The buffer must be half empty, or it would be full again at once."""
        return self._is_waiting and self.is_writable and self._output.output_bytes <= STREAM_BYTES_MAX // 2

    def wait_for_drain(self) -> None:
        """Call `on_drain` once, when the buffer has drained. That is in a later iteration of the event loop, so other
        clients are served first."""
        self._is_waiting = True
        self._output.mark_dirty()

    def resume(self) -> None:
        """Call `on_drain` if the sender waits for it and the buffer has drained. The connection calls this after a
        flush, in a later iteration of the event loop."""
        if self.is_ready:
            self._is_waiting = False
            self.on_drain()

    def send(self, events: Sequence[Event]) -> None:
        """Send `events` in order. They must include all events of their last revision."""
        pieces = []
        for number, event in enumerate(events, 1):
            last = number == len(events) or events[number].rev != event.rev
            pieces.append(event.encoded(self._encoding, last))
        if len(pieces) > 1 and sum(map(len, pieces)) <= JOINED_BYTES_MAX:
            pieces = [b"".join(pieces)]
        for piece in pieces:
            self._output.send(piece)

    def close(self) -> None:
        """End the stream once all replies and events have been sent."""
        if self._ending:
            self._output.send(self._ending)
        self._output.end_stream()
