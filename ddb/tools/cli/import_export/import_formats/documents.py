"""The results and errors of the readers of all formats, and the checks that they share.

Invariant: a reader never drops data silently. It refuses the file, or adds a warning to `Document.notes` that says what
it has left out.
"""

from __future__ import annotations

import io
import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from ddb.tools.cli.console import printable_json

SHOWN_MAX: Final = 60  # a message shortens a key or a value to this many characters
LISTED_MAX: Final = 10
NOT_UTF8: Final = re.compile("[\udc80-\udcff]")  # an invalid byte, after decoding with "surrogateescape"


class Refused(Exception):
    """The file can't be imported. `where` is the number of the faulty line, or 0 if the error concerns no single
    line."""

    def __init__(self, message: str, where: int = 0) -> None:
        super().__init__(message)
        self.message = message
        self.where = where


class Entry(NamedTuple):
    """A `record` like {"key":…,"value":…}, and the `line` in which it begins, or 0 if that is not known. `has_type`
    marks a row of CSV that states its type."""

    record: dict[str, Any]
    line: int = 0
    has_type: bool = False


@dataclass(slots=True)
class Document:
    """A file that was parsed as a whole. `form` is its `--format`, and `notes` are warnings for the user about anything
    that was left out or changed."""

    form: str
    entries: list[Entry]
    notes: list[str] = field(default_factory=list)
    is_scan: bool = False  # whether `ddb scan -o csv` has written it

    def refuse_duplicates(self) -> None:
        """Raise Refused if a key appears twice with different values."""
        seen: dict[str, Entry] = {}
        for entry in self.entries:
            key = entry.record.get("key")
            first = seen.setdefault(key, entry) if isinstance(key, str) else entry
            if first is not entry and repr(first.record) != repr(entry.record):  # repr, because 1 == True in Python
                also = f" (also on line {first.line})" if first.line else ""
                raise Refused(
                    f"The key {shown(key)} appears twice{also}, with different values. Remove one.", entry.line
                )


def refuse_unread_ttl(ttl: str, line: int = 0) -> None:
    """Raise Refused if the text `ttl` may stand for a duration. Leaving it out would make the key permanent."""
    if re.match(r"[^-1-9]*[1-9]", ttl):
        raise Refused(
            f'ddb reads a TTL only as a JSON number of seconds, as in {{"key":"a","value":1,"ttl":60}}, but not as '
            f"{shown(ttl)}. For keys that never expire, remove or rename `ttl`.",
            line,
        )


def substituted(pattern: re.Pattern[str], replacement: Callable[[re.Match[str]], str], text: str) -> str:
    """Like `pattern.sub`, which would need up to 80 bytes of memory for each match."""
    result, at = io.StringIO(), 0
    for found in pattern.finditer(text):
        result.write(text[at : found.start()] + replacement(found))
        at = found.end()
    return result.getvalue() + text[at:]


def shown(value: Any) -> str:
    """Format `value` for an error message: as JSON, and shortened if it is long."""
    if isinstance(value, str):
        value = value[:SHOWN_MAX].encode(errors="replace").decode()
    return shortened(printable_json(value))


def shortened(text: str) -> str:
    """Cut `text` off after SHOWN_MAX characters."""
    return text if len(text) <= SHOWN_MAX else f"{text[: SHOWN_MAX - 1]}…"


def listed(names: Iterable[str]) -> str:
    """Join `names` for a message. After the first LISTED_MAX, "…" stands for the rest."""
    all_names = list(names)
    return ", ".join(map(shown, all_names[:LISTED_MAX])) + (", …" if len(all_names) > LISTED_MAX else "")
