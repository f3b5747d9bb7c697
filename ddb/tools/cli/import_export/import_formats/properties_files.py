r"""Java's `.properties` files, as `java.util.Properties.load` specifies them. Every value is a string.

They look like `.env` files, but mean something else: quotes and `#` belong to the value, a backslash escapes the next
character, and one at the end of a line continues it. A key ends at `=`, `:` or a space.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from ddb.tools.cli.import_export.import_formats.documents import Document, Entry, Refused, listed, shown

BLANK: Final = " \t\f"
ESCAPES: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_KEY: Final = re.compile(r"((?:[^\\=: \t\f]|\\.)*)[ \t\f]*[=:]?[ \t\f]*")
_ESCAPE: Final = re.compile(r"\\(u[0-9a-fA-F]{4}|.)")
# Values whose author may have expected the rules of a `.env` file.
_SURPRISING: Final = re.compile(r"""^["']|[ \t]#|[ \t]$|^[A-Za-z]:\\[^\\]""")
# Lines like `colour = #336699` and `url=https\://…`, which nobody would write in a `.env` file.
_JAVA_ONLY: Final = re.compile(r"""[^=]*(?:[ \t]=[ \t]+#\S|=[^"'#]*\\(?:[:=]|u[0-9a-fA-F]{4}))""")


def read(text: str) -> Document:
    """Parse a `.properties` file. Raises Refused if an escape is invalid, or if a key has two different values."""
    document = Document("properties", [])
    surprising = []
    for number, line in logical_lines(text):
        _, key, value = _KEY.split(line, maxsplit=1)
        document.entries.append(Entry({"key": _unescaped(key, number), "value": _unescaped(value, number)}, number))
        if _SURPRISING.search(value):
            surprising.append(key)
    if surprising:
        document.notes.append(
            f"Check the values of {listed(surprising)}. As in Java, quotes, # and trailing spaces are part of a value, "
            "and a backslash starts an escape. To read the file as .env instead, add --format env."
        )
    document.refuse_duplicates()
    return document


def check_lookalike(text: str, as_env: Document) -> None:
    """Raise Refused if `text`, which was only guessed to be a `.env` file, has a line in Java's format.
    Add a warning to `as_env` for lines that could be either."""
    doubtful = []
    lines = text.split("\n")
    for entry in as_env.entries:
        if _JAVA_ONLY.match(lines[entry.line - 1]):
            raise Refused(
                "This line means different things in .properties and .env files. Import it from a file whose "
                "name ends in .properties, or add --format env.",
                entry.line,
            )
        name, _, written = lines[entry.line - 1].partition("=")
        is_variable = name.isupper() or name.startswith("export ")
        if not is_variable and ("\\" in written or written.strip(BLANK) != entry.record["value"]):
            doubtful.append(entry.record["key"])
    if doubtful:
        as_env.notes.append(
            f"If this is a Java .properties file, the values of {listed(doubtful)} were misread. Rename it to end "
            "in .properties and import it again. Otherwise, add --format env to silence this warning."
        )


def logical_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number and text of each line that sets a key, joined with the lines that continue it."""
    lines = enumerate((line.lstrip(BLANK) for line in text.split("\n")), 1)
    for number, first in lines:
        if first.startswith(("#", "!")):
            continue
        parts = [first]
        while (len(parts[-1]) - len(parts[-1].rstrip("\\"))) % 2:
            _, following = next(lines, (0, ""))
            parts[-1:] = [parts[-1][:-1], following]
        if line := "".join(parts):
            yield number, line


def _unescaped(written: str, line: int) -> str:
    def character(escape: re.Match[str]) -> str:
        if len(escape[1]) > 1:
            return chr(int(escape[1][1:], 16))
        if escape[1].isalnum() and escape[1] not in ESCAPES:  # Java would silently turn C:\data into C:data
            raise Refused(
                f"{escape[0]} is not a valid escape in a .properties file. Write \\\\ for a backslash. If this is "
                "really a .env file, where # starts a comment, add --format env.",
                line,
            )
        return ESCAPES.get(escape[1], escape[1])

    try:  # Java writes an emoji as two escapes, a UTF-16 surrogate pair
        return _ESCAPE.sub(character, written).encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        raise Refused(f"{shown(written)} contains an unpaired surrogate.", line) from None
