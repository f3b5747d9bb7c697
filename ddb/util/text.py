"""Reads text however an editor has saved it. Use it to parse a file or standard input that a user has written.

Editors and shells on Windows write a byte order mark, UTF-16 and CR LF. Old programs on a Mac end lines with CR. This
module hides those differences from the parsers. Values that ddb stores unchanged don't go through it.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
from typing import IO, Any, Final

FILE_BYTES_MAX: Final = 64 << 20  # `read` is for small files, so a larger one was named by mistake
PIECE_BYTES: Final = 1 << 20
ENCODINGS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # must come first, because this mark starts with the UTF-16 LE mark
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def encoding_of(beginning: bytes) -> str:
    """The encoding that the byte order mark at the `beginning` of a file indicates. UTF-8 if there is no mark."""
    return next((name for mark, name in ENCODINGS if beginning.startswith(mark)), "utf-8-sig")


def decode(data: bytes, errors: str = "strict", keep_ends: bool = False) -> str:
    """Decode `data`, and drop its byte order mark. Unless `keep_ends` is set, each line ending becomes "\\n"."""
    return stream(io.BytesIO(data), errors, keep_ends).read()


def read(path: str | os.PathLike[str], errors: str = "strict") -> str:
    """The text of a file, as `decode` returns it. Raises OSError, also if it has more than FILE_BYTES_MAX."""
    with open(path, "rb") as file:
        content = read_within(file, FILE_BYTES_MAX)
    if content is None:
        raise OSError(errno.EFBIG, f"File is larger than {FILE_BYTES_MAX >> 20} MiB", os.fspath(path))
    return decode(content, errors)


def read_within(source: IO[bytes], bytes_max: int) -> bytes | None:
    """All bytes of the buffered stream `source`, or None as soon as it has given more than `bytes_max`."""
    content = io.BytesIO()
    # A single `read` would reserve memory for `bytes_max`, however short the input is.
    while wanted := min(PIECE_BYTES, bytes_max + 1 - content.tell()):
        if content.write(source.read(wanted)) < wanted:  # at a terminal, another read would need a second Ctrl-D
            return content.getvalue()
    return None


def stream(source: IO[bytes], errors: str = "strict", keep_ends: bool = False) -> io.TextIOWrapper:
    """Wrap `source` in a text file that decodes like `decode`. Closing the wrapper leaves `source` open.

    A line from a pipe can be read as soon as it has arrived. Only after a CR does the reader wait for one more
    character, which may be an LF.
    """
    beginning = b""
    while any(mark.startswith(beginning) and mark != beginning for mark, _ in ENCODINGS) and (byte := source.read(1)):
        beginning += byte
    whole = io.BufferedReader(_Rejoined(beginning, source))
    return io.TextIOWrapper(whole, encoding_of(beginning), errors, "" if keep_ends else None)


class _Rejoined(io.RawIOBase):
    """A stream that first returns the `beginning` that was already read from `rest`, and then continues with `rest`."""

    def __init__(self, beginning: bytes, rest: IO[bytes]) -> None:
        self._beginning = io.BytesIO(beginning)
        self._read = getattr(rest, "read1", rest.read)  # `read` would wait until a pipe has filled the buffer

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._beginning.read(len(buffer)) or self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)
