"""Reads text however an editor has saved it. Use it to parse a file or standard input that a user has written.

Editors and shells on Windows write a byte order mark, UTF-16 and CR LF. Old programs on a Mac end lines with CR. This
module hides those differences from the parsers. Values that ddb stores unchanged don't go through it.
"""

from __future__ import annotations

import codecs
import errno
import io
import os
from typing import IO, Final, cast

FILE_BYTES_MAX: Final = 64 << 20  # `read` is for small files, so a larger one was named by mistake
PIECE_BYTES: Final = 1 << 20


def encoding_of(beginning: bytes) -> str:
    """The codec for a file with this `beginning`. The codec itself reads the byte order mark, and drops it."""
    if beginning.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):  # one of them starts with a mark of UTF-16
        return "utf-32"
    return "utf-16" if beginning.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"


def decode(data: bytes, errors: str = "strict") -> str:
    """Decode `data`, and drop its byte order mark. Each line ending becomes "\\n"."""
    return io.TextIOWrapper(io.BytesIO(data), encoding_of(data), errors).read()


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
    """Wrap the buffered `source` in a text file that decodes like `decode`, and closes `source` at its end.

    With `keep_ends`, line endings stay as they are.

    A line from a pipe can be read as soon as it has arrived. Only after a CR does the reader wait for one more
    character, which may be an LF.
    """
    buffered = cast(io.BufferedReader, source)
    return io.TextIOWrapper(buffered, encoding_of(buffered.peek()), errors, "" if keep_ends else None)
