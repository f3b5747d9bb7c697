"""Text as people save it. Everything that ddb parses, from a file or from standard input, is read here.

Editors and shells on Windows write a byte order mark, UTF-16 and CR LF. Old programs on a Mac end lines with CR. The
parsers behind this module see none of that. Values that ddb stores as they are don't come through here.
"""

from __future__ import annotations

import codecs
import io
import os
from typing import IO, Any, Final

ENCODINGS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is the beginning of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def encoding_of(beginning: bytes) -> str:
    """The encoding of a text with this `beginning`: the one that its byte order mark names, or else UTF-8."""
    return next((name for mark, name in ENCODINGS if beginning.startswith(mark)), "utf-8-sig")


def decode(data: bytes, errors: str = "strict", keep_ends: bool = False) -> str:
    """`data` as text, without a byte order mark, and with "\\n" at the end of each line, unless you `keep_ends`."""
    return stream(io.BytesIO(data), errors, keep_ends).read()


def read(path: str | os.PathLike[str], errors: str = "strict") -> str:
    """The text of a file, as `decode` returns it."""
    with open(path, "rb") as file:
        return decode(file.read(), errors)


def stream(source: IO[bytes], errors: str = "strict", keep_ends: bool = False) -> io.TextIOWrapper:
    """The text that `decode` would return, as a file. It never closes `source`.

    A line from a pipe is there as soon as it has arrived. Only after a CR does it wait for the next character.
    """
    beginning = b""
    while any(mark.startswith(beginning) and mark != beginning for mark, _ in ENCODINGS) and (byte := source.read(1)):
        beginning += byte
    whole = io.BufferedReader(_Rejoined(beginning, source))
    return io.TextIOWrapper(whole, encoding_of(beginning), errors, "" if keep_ends else None)


class _Rejoined(io.RawIOBase):
    """The `beginning` that was taken from a stream, and then its `rest`."""

    def __init__(self, beginning: bytes, rest: IO[bytes]) -> None:
        self._beginning = io.BytesIO(beginning)
        self._read = getattr(rest, "read1", rest.read)  # `read` would wait until a pipe has filled the buffer

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._beginning.read(len(buffer)) or self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)
