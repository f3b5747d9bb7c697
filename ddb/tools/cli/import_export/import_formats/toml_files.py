"""TOML files. Each top-level name becomes a key, and a table becomes an object. JSON has no dates, so they are stored
as strings."""

from __future__ import annotations

import datetime
import re
import tomllib
from typing import Any, Final

from ddb.errors import BadRequest
from ddb.strict_json import DEPTH_MAX, DIGITS_MAX, exact_float
from ddb.tools.cli.import_export.import_formats.documents import (
    LISTED_MAX,
    Document,
    Entry,
    Refused,
    listed,
    shortened,
    substituted,
)

WORD_MAX: Final = 4 * DIGITS_MAX  # enough for any integer in binary
_TOO_DEEP: Final = f"The TOML is nested more than {DEPTH_MAX} levels deep. Each dot in a key is a level."
# The closing quotes are optional, so that no text is searched twice.
_STRING_OR_COMMENT: Final = re.compile(
    r'"""(?:[^"\\]++|\\.|"(?!""))*+"{0,5}|"(?:[^"\\\n]++|\\.)*+"?|'
    r"'''(?:[^']++|'(?!''))*+'{0,5}|'[^'\n]*+'?|#[^\n]*",
    re.DOTALL,
)
# These patterns are refused before tomllib runs. It needs quadratic memory for the dots of a key, and over 100 bytes
# for each digit of a number. It also drops the digits of a time beyond microseconds.
_UNREADABLE: Final = {
    rf"\.(?:[^.=,\n]*+\.){{{DEPTH_MAX}}}": _TOO_DEEP,
    rf"\b\w{{{WORD_MAX + 1}}}": f"A key or a number has more than {WORD_MAX:,} characters, so ddb can't store it.",
    r"\d\d:\d\d:\d\d\.\d{6}0*+[1-9]\d*": 'ddb can\'t read the time {0} exactly. Put it in quotes, like "{0}".',
}


def read(text: str) -> Document:
    """Parse a TOML file. Raises Refused if it is invalid, or has a number or a time that would lose digits."""
    _check(text)
    dated: dict[tuple[str, ...], None] = {}  # a set that keeps its order

    def as_json(value: Any, path: tuple[str, ...]) -> Any:
        if isinstance(value, dict):
            return {name: as_json(one, (*path, name)) for name, one in value.items()}
        if isinstance(value, list):
            return [as_json(one, path) for one in value]
        if not isinstance(value, datetime.date | datetime.time):
            return value
        if len(dated) <= LISTED_MAX:
            dated[path] = None
        return value.isoformat()

    try:
        table = as_json(tomllib.loads(text, parse_float=exact_float), ())
    except BadRequest as error:
        raise Refused(error.message) from None
    except RecursionError:
        raise Refused(_TOO_DEEP) from None
    except tomllib.TOMLDecodeError as error:
        cause = str(error).replace(error.msg, shortened(error.msg))  # it may quote a key
        raise Refused(f'This is not valid TOML: {cause}. Expected lines like city = "Oslo".') from None
    except ValueError:
        raise Refused("A number has too many digits. Put it in quotes.") from None
    notes = [f"Dates and times were stored as text in {listed(map('.'.join, dated))}."] if dated else []
    return Document("toml", [Entry({"key": name, "value": value}) for name, value in table.items()], notes)


def _check(text: str) -> None:
    """Raise Refused if `text` has something _UNREADABLE outside of its strings and comments."""
    bare = substituted(_STRING_OR_COMMENT, lambda found: " " + "\n" * found[0].count("\n"), text)
    for pattern, message in _UNREADABLE.items():
        if found := re.search(pattern, bare):
            raise Refused(message.format(shortened(found[0])), bare.count("\n", 0, found.start()) + 1)
