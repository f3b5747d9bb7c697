"""Text as people save it. Everything that ddb parses, from a file or from standard input, is read here.

Editors and shells on Windows write a byte order mark, UTF-16 and CR LF. Old programs on a Mac end lines with CR. The
parsers behind this module see none of that. Values that ddb stores as they are don't come through here.
"""

from __future__ import annotations

import codecs
import io
import os
from typing import Final

ENCODINGS: Final = (
    (codecs.BOM_UTF32_LE, "utf-32"),  # before UTF-16, whose mark is the beginning of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)


def encoding_of(beginning: bytes) -> str:
    """The encoding of a text with this `beginning`: the one that its byte order mark names, or else UTF-8."""
    return next((name for mark, name in ENCODINGS if beginning.startswith(mark)), "utf-8-sig")


def decode(data: bytes, errors: str = "strict") -> str:
    """`data` as text, without a byte order mark, and with "\\n" at the end of each line."""
    return io.TextIOWrapper(io.BytesIO(data), encoding_of(data), errors).read()


def read(path: str | os.PathLike[str], errors: str = "strict") -> str:
    """The text of a file, as `decode` returns it."""
    with open(path, "rb") as file:
        return decode(file.read(), errors)
