"""Which dialect a client speaks: its first bytes decide between frames, lines and HTTP (docs/protocol.md).

A line holds JSON or words (protocol/words.py). Blank lines and spaces before the first request don't count.

Invariants:
- Every complete first line gets an answer, unless it begins an HTTP request. `GET city` and `PING` are taken for words,
  so their sender is told what to type instead.
- No web page can make a browser speak lines. A page chooses the method and the body of a request, so it could send
  `incr /a HTTP/1.1`, and words in the body. But a browser always begins with a request line and a `Host` header, and
  each of these ends a connection that speaks lines (`is_other_protocol`).
"""

from __future__ import annotations

import enum
import re
from typing import Final

BLANK: Final = b" \t\r\n"
UNKNOWN: Final = (
    b"This port speaks frames (LENGTH LF JSON LF), lines (JSON or words, LF) and HTTP/1.1. To learn more, send: help\n"
)
OTHER_PROTOCOL: Final = (
    "Closing the connection: it uses the line protocol, but this input looks like HTTP or binary data. HTTP methods "
    "must be uppercase. If you meant a text command, put its last word in double quotes."
)
# A first line in capitals is taken for HTTP if it is longer than this, because nobody types so much.
TYPED_BYTES_MAX: Final = 4096

_HTTP: Final = re.compile(rb"host:|[^ ]++ (?:[/*]|https?://)[^ ]*+ HTTP/[0-9.]++$", re.IGNORECASE)


class Dialect(enum.Enum):
    """The ways to speak to a server."""

    FRAMES = enum.auto()
    LINES = enum.auto()
    HTTP = enum.auto()
    UNKNOWN = enum.auto()


def choose(start: bytes, is_complete: bool = False) -> Dialect | None:
    """The dialect of a client whose input begins with `start`, which has no leading blanks. Returns None if more bytes
    are needed. `is_complete` says that no more will come."""
    first = start[:1]
    if not first:
        return None
    if first in b"123456789":
        return Dialect.FRAMES
    if first == b"{" or first.islower():
        return Dialect.LINES
    if not first.isupper():
        return Dialect.UNKNOWN
    line, line_feed, _ = start[:TYPED_BYTES_MAX].partition(b"\n")
    if b" HTTP/" in line or len(line) == TYPED_BYTES_MAX:
        return Dialect.HTTP
    return Dialect.LINES if line_feed or is_complete else None


def is_words(line: bytes) -> bool:
    """Whether `line` holds words and not JSON."""
    return line.lstrip(BLANK)[:1].isalpha()


def is_other_protocol(line: bytes) -> bool:
    """Whether `line` is an HTTP request line, a `Host` header, or binary data. Nothing that follows it may be run."""
    return 0 in line or _HTTP.match(line) is not None
