r"""Java's `.properties` files, as `java.util.Properties.load` specifies them. Every value is a string.

They look like `.env` files, but mean something else: quotes and `#` belong to the value, a backslash escapes the next
character, and one at the end of a line continues it. A key ends at `=`, `:` or a space.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Final

from ddb.protocol.commands import KEY_BYTES_MAX
from ddb.tools.cli.import_export.import_formats import env_files
from ddb.tools.cli.import_export.import_formats.documents import (
    NOT_UTF8,
    Document,
    Entry,
    Refused,
    listed,
    shown,
    substituted,
)

BLANK: Final = " \t\f"
ESCAPES: Final = {"t": "\t", "n": "\n", "r": "\r", "f": "\f"}
_KEY: Final = re.compile(r"((?:[^\\=: \t\f]++|\\.)*+)[ \t\f]*[=:]?[ \t\f]*")
_ESCAPE: Final = re.compile(r"\\(u[0-9a-fA-F]{4}|.)")
# Values whose author may have expected the rules of a `.env` file.
_SURPRISING: Final = re.compile(r"""^["']|[ \t]#|[ \t]$|^[A-Za-z]:\\[^\\]""")
_DRIVE: Final = re.compile(r"=[ \t]*[A-Za-z]:\\$")  # Java joins `root=C:\` with the next line
# Lines like `colour = #336699` and `url=https\://…`, which nobody would write in a `.env` file. After the name of
# a variable, as in `SEP=a\:b`, such an escape fits both formats.
_JAVA_HASH: Final = re.compile(r"[^=]*[ \t]=[ \t]+#\S")
_JAVA_ESCAPE: Final = re.compile(r"""[^"'#]*\\(?:[:=]|u[0-9a-fA-F]{4})""")


class _InvalidEscape(Refused):
    """A backslash that Java would drop or reject."""


def read(text: str, is_guessed: bool) -> Document:
    """Parse a `.properties` file, whose `text` has surrogate escapes for bytes that are not UTF-8. Raises Refused if an
    escape is invalid, or if a key has two different values.

    If the format `is_guessed` from the file's name, an invalid escape suggests that it is really a `.env` file.
    """
    text, notes = _decoded(text)
    try:
        document = _as_java(text)
    except _InvalidEscape as error:
        as_env = _as_env(text, error.where) if is_guessed else None
        if as_env is None:
            raise
        document = as_env
    document.notes += notes
    return document


def _decoded(text: str) -> tuple[str, list[str]]:
    """Fall back to Latin-1 if `text` is not UTF-8, as Java's resource bundles do. Returns the text and any warning."""
    found = NOT_UTF8.search(text)
    if found is None:
        return text, []
    line = text.count("\n", 0, found.start()) + 1
    if "\0" in text:
        raise Refused("This is either binary data or UTF-16 without a byte order mark. Save it as UTF-8.")
    valid = text.encode(errors="ignore").decode()
    utf8_characters = len(valid) - len(valid.encode("ascii", "ignore"))
    if utf8_characters >= len(text) - len(valid):  # a few prove nothing: "É»" in Latin-1 happens to be valid UTF-8
        raise Refused(
            f"The byte 0x{ord(found[0]) & 0xFF:X} is not UTF-8, but other characters in the file are. "
            "Correct this line, and save the file as UTF-8.",
            line,
        )
    return text.encode(errors="surrogateescape").decode("latin-1"), [
        f"Line {line} is not UTF-8, so the whole file was read as Latin-1, as in Java. If it has characters that "
        "Latin-1 lacks, such as the euro sign, or parts in UTF-8, save it as UTF-8 and import it again."
    ]


def _as_env(text: str, invalid_line: int) -> Document | None:
    """Read `text` as a `.env` file, with a warning. Returns None if it also has lines that only Java would accept."""
    with contextlib.suppress(Refused):
        document = env_files.read(text)
        keys = listed(key for key, _ in _differences(text, document))
        document.notes.append(
            f"Line {invalid_line} has a backslash that is not a Java escape, so the file was read as .env, which "
            f"removes quotes and anything after ` #`. Check the values of {keys}. For Java's rules, write \\\\ for a "
            "backslash. Otherwise, save it as UTF-8 and add --format env to silence this warning."
        )
        return document
    return None


def _as_java(text: str) -> Document:
    document = Document("properties", [])
    surprising = []
    lines = text.split("\n")
    for number, line in logical_lines(text):
        _, key, value = _KEY.split(line, maxsplit=1)
        if len(key) > len(r"\u0000") * KEY_BYTES_MAX:  # too long even if it has only escapes, which are slow to decode
            raise Refused(f"The key {shown(key)} has more than {KEY_BYTES_MAX:,} bytes.", number)
        document.entries.append(Entry({"key": _unescaped(key, number), "value": _unescaped(value, number)}, number))
        if _SURPRISING.search(value) or _DRIVE.search(lines[number - 1]):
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
    if doubtful := [key for key, is_likely_java in _differences(text, as_env) if is_likely_java]:
        as_env.notes.append(
            f"If this is a Java .properties file, the values of {listed(doubtful)} were misread. Import it again "
            "with --format properties. Otherwise, add --format env to silence this warning."
        )


def _differences(text: str, as_env: Document) -> Iterator[tuple[str, bool]]:
    """Yield each key whose value Java would read differently, and whether its line looks like Java's. Raises Refused if
    a line can only be meant for Java."""
    lines = text.split("\n")
    for entry in as_env.entries:
        line = lines[entry.line - 1]
        name, _, written = line.partition("=")
        is_variable = name.isupper() or name.startswith("export ")
        if _JAVA_HASH.match(line) or (not is_variable and _JAVA_ESCAPE.match(written)):
            raise Refused(
                "This line means different things in .properties and .env files. Add --format properties, use a "
                "file name that ends in .properties, or add --format env.",
                entry.line,
            )
        if "\\" in written or written.strip(BLANK) != entry.record["value"]:
            yield entry.record["key"], not is_variable or bool(_JAVA_ESCAPE.match(written))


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
            raise _InvalidEscape(
                f"{escape[0]} is not a valid escape in a .properties file. Write \\\\ for a backslash. If this is "
                "really a .env file, where # starts a comment, add --format env.",
                line,
            )
        return ESCAPES.get(escape[1], escape[1])

    try:  # Java writes an emoji as two escapes, a UTF-16 surrogate pair
        return substituted(_ESCAPE, character, written).encode("utf-16", "surrogatepass").decode("utf-16")
    except UnicodeDecodeError:
        raise Refused(f"{shown(written)} contains an unpaired surrogate.", line) from None
