r"""Frames: how messages travel over a connection.

A *frame* is the payload's length in bytes, a line feed, the payload (a JSON object), and another line feed:

    >>> frame(b'{"op":"get","key":"city"}')
    b'25\n{"op":"get","key":"city"}\n'

TCP delivers a stream of bytes, so one read may return half a message, or several. The length shows where each one ends:

    >>> buffer = FrameBuffer(payload_bytes_max=1000)
    >>> buffer.feed(b'25\n{"op":"get",')
    []
    >>> buffer.feed(b'"key":"city"}\n13\n{"op":"ping"}\n')
    [b'{"op":"get","key":"city"}', b'{"op":"ping"}']

A person at a terminal can leave out the length, and send one request per line (`LineBuffer`).

Invariants:
- A message that is too long is refused as soon as its length is known, without waiting for the rest.
- No input takes more than linear time, however the network splits it into pieces.
"""

from __future__ import annotations

from typing import Final

from ddb.errors import BadFrame, DdbError, TooLarge
from ddb.strict_json import LF

LENGTH_DIGITS_MAX: Final = 20  # a longer length field is malformed
SHORT_INPUT_BYTES: Final = 4096  # input up to this size is probably a single frame, so `feed` tries that first


def frame(payload: bytes) -> bytes:
    """Wrap `payload` in a frame."""
    return b"%d\n%b\n" % (len(payload), payload)


class FrameBuffer:
    """Splits a byte stream into frames, and returns their payloads.

    A malformed frame, or a payload longer than `payload_bytes_max`, sets `error`. After that, the buffer returns no
    more payloads. `len()` is the number of buffered bytes of an incomplete frame.
    """

    __slots__ = ("_length", "_parts", "_rest", "error", "missing_bytes", "payload_bytes_max")

    def __init__(self, payload_bytes_max: int) -> None:
        self.payload_bytes_max = payload_bytes_max
        self.error: DdbError | None = None
        self._rest = b""  # the length field of an incomplete frame, or all unread input after a frame was too large
        # The incomplete payload is kept in parts, and copied only once, when its end arrives.
        self._parts: list[bytearray | memoryview] = []
        self._length = 0  # the length of that payload
        self.missing_bytes = 0  # how much of its frame has yet to arrive; 0 unless a payload is incomplete

    def __len__(self) -> int:
        return len(self._rest) + (self._length + 1 - self.missing_bytes if self.missing_bytes else 0)

    def feed(self, data: bytes) -> list[bytes]:
        """Add `data` from the stream. Returns the payload of each frame whose closing line feed has now arrived."""
        if self.error is not None:
            return []
        if self.missing_bytes:
            return self._continue_payload(data)
        if self._rest:
            data = self._rest + data
            self._rest = b""
        elif len(data) <= SHORT_INPUT_BYTES:
            # Fast path: a short read is usually exactly one frame. `_split` handles the general case.
            head, _, tail = data.partition(b"\n")
            length = len(tail) - 1
            if head == b"%d" % length and 0 < length <= self.payload_bytes_max and tail[length] == LF:
                return [tail[:length]]
        return self._split(data, 0, [])

    def _split(self, data: bytes, start: int, payloads: list[bytes]) -> list[bytes]:
        """Add the payloads of the frames in `data[start:]` to `payloads`, and keep an incomplete frame for later."""
        end = len(data)
        while start < end:
            # 1. Read the length, which ends at the first line feed.
            lf = data.find(b"\n", start, start + LENGTH_DIGITS_MAX + 1)
            head = data[start:lf] if lf >= 0 else data[start : start + LENGTH_DIGITS_MAX + 1]
            if not head.isdigit() or data[start] == 48 or len(head) > LENGTH_DIGITS_MAX:  # 48 is a leading "0"
                self.error = _bad_length(head)
                return payloads
            if lf < 0:  # more digits may follow
                self._rest = head
                break
            # 2. Check it before waiting for the payload. Otherwise one client could fill the server's memory.
            length = int(head)
            stop = lf + 1 + length
            if length > self.payload_bytes_max:
                self._rest = data[start:]  # keep the frame, because `raise_limit` may still allow it
                self.error = too_large(length, self.payload_bytes_max)
                return payloads
            # 3. If part of the frame is still missing, save what has arrived and wait for more.
            if stop >= end:
                self._rest = data[start : lf + 1]
                self._length = length
                self.missing_bytes = length + 1
                self._keep(data, lf + 1)
                break
            # 4. Check the closing line feed. It catches a sender that counted characters instead of bytes.
            if data[stop] != LF:
                self.error = _no_line_feed(length)
                return payloads
            payloads.append(data[lf + 1 : stop])
            start = stop + 1
        return payloads

    def _continue_payload(self, data: bytes) -> list[bytes]:
        """Add `data` to the incomplete payload. If that completes it, also read the frames that follow."""
        missing = self.missing_bytes
        if len(data) < missing:
            self._keep(data, 0)
            return []
        if data[missing - 1] != LF:
            self.error = _no_line_feed(self._length)
            return []
        payload = b"".join([*self._parts, memoryview(data)[: missing - 1]])
        self._parts.clear()
        self._rest = b""
        self.missing_bytes = 0
        return self._split(data, missing, [payload])

    def _keep(self, data: bytes, start: int) -> None:
        """Add `data[start:]` to the incomplete payload."""
        part = memoryview(data)[start:]
        self.missing_bytes -= len(part)
        # A view costs some memory of its own, and holds on to all of `data`. So copy the part if either would matter.
        if len(part) > SHORT_INPUT_BYTES and start <= LENGTH_DIGITS_MAX + 1:
            self._parts.append(part)
        elif self._parts and type(self._parts[-1]) is bytearray:
            self._parts[-1] += part
        else:
            self._parts.append(bytearray(part))

    def finish(self) -> list[bytes]:
        """Handle the end of the stream. An incomplete frame sets `error`."""
        if self._rest and self.error is None:
            self.error = BadFrame(
                "The stream ended in the middle of a frame. Check that the length is in bytes and that the frame ends "
                "with a line feed."
            )
        return []

    def raise_limit(self, payload_bytes_max: int) -> None:
        """Accept longer payloads from now on. A frame that was just refused as too large gets another chance."""
        self.payload_bytes_max = payload_bytes_max
        if isinstance(self.error, TooLarge):
            self.error = None


def _no_line_feed(length: int) -> BadFrame:
    return BadFrame(f"Expected a line feed after {length} bytes of payload. Check that the length is in bytes.")


def _bad_length(head: bytes) -> BadFrame:
    shown = head.decode("ascii", "backslashreplace")
    return BadFrame(f"A frame must start with a decimal length and a line feed, not {shown!r}.")


def too_large(size: int | None, limit: int) -> TooLarge:
    """Build the error for a message that exceeds `limit` bytes. `size` is None if its length is unknown."""
    what = "The message" if size is None else f"A message of {size} bytes"
    return TooLarge(f"{what} exceeds the limit of {limit} bytes. Send it in smaller parts.")


# --- lines -------------------------------------------------------------------------------------------------------


class LineBuffer:
    """Like `FrameBuffer`, but splits the stream into lines. It drops empty lines, and a CR before an LF."""

    __slots__ = ("_rest", "error", "line_bytes_max")

    def __init__(self, line_bytes_max: int) -> None:
        self.line_bytes_max = line_bytes_max
        self.error: DdbError | None = None
        self._rest = bytearray()

    def __len__(self) -> int:
        return len(self._rest)

    def feed(self, data: bytes) -> list[bytes]:
        if self.error is not None:
            return []
        rest = self._rest
        cut = data.rfind(b"\n") + 1
        if not cut:
            rest += data
            lines = []
        else:
            lines = (bytes(rest) + data[: cut - 1]).split(b"\n")
            rest[:] = data[cut:]
        if len(rest) > self.line_bytes_max:
            rest.clear()
            self.error = too_large(None, self.line_bytes_max)
        return self._checked(lines)

    def finish(self) -> list[bytes]:
        """Handle the end of the stream. The last line needs no line feed, which is easy to forget with `printf`."""
        last = bytes(self._rest)
        self._rest.clear()
        return self._checked([last])

    def _checked(self, lines: list[bytes]) -> list[bytes]:
        """The lines that are not empty, up to the first one that is too long."""
        taken: list[bytes] = []
        for line in lines:
            stripped = line.rstrip(b"\r")
            if len(stripped) > self.line_bytes_max:
                self.error = too_large(len(stripped), self.line_bytes_max)
                self._rest.clear()
                break
            if stripped:
                taken.append(stripped)
        return taken
