"""Durations, numbers, session ids and JSON objects, read by the rules of Go, in which Consul is written."""

from __future__ import annotations

import re
from collections.abc import Collection
from fractions import Fraction
from typing import Any, Final

from ddb.errors import DdbError
from ddb.strict_json import decode_value

SECOND_NS: Final = 10**9
UNITS_NS: Final = {
    "ns": 1,
    "us": 1000,
    "µs": 1000,
    "μs": 1000,
    "ms": 10**6,
    "s": SECOND_NS,
    "m": 60 * SECOND_NS,
    "h": 3600 * SECOND_NS,
}
ESCAPES: Final = {character: "\\" + name for character, name in zip('"\\\a\b\f\n\r\t\v', '"\\abfnrtv')}
KINDS: Final = {str: "a string", int: "a whole number", list: "a list"}
NO_SESSION: Final = "00000000-0000-0000-0000-000000000000"

_TERM: Final = re.compile(rf"([0-9]{{1,20}}(?:\.[0-9]{{0,30}})?|\.[0-9]{{1,30}})({'|'.join(UNITS_NS)})")
_DURATION: Final = re.compile(rf"[+-]?(?:0|(?:{_TERM.pattern}){{1,10}})")
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def duration_ns(text: str) -> int:
    """Read a duration like `20.0s` or `1m30s`. Raises ValueError."""
    if _DURATION.fullmatch(text):
        total_ns = sum(int(Fraction(number) * UNITS_NS[unit]) for number, unit in _TERM.findall(text))
        if total_ns < 1 << 63:
            return -total_ns if text.startswith("-") else total_ns
    raise ValueError(f"time: invalid duration {quoted(text)}")


def unsigned(text: str) -> int:
    """Read an unsigned 64-bit integer. Raises ValueError with Go's wording if `text` is not one."""
    if not (text.isascii() and text.isdigit()):
        raise ValueError(f"strconv.ParseUint: parsing {quoted(text)}: invalid syntax")
    number = int(text.lstrip("0")[:21] or "0")
    if number >= 1 << 64:
        raise ValueError(f"strconv.ParseUint: parsing {quoted(text)}: value out of range")
    return number


def session_id(text: str) -> str:
    """Return the id of a session in lower case. If `text` is not a UUID, return an id that no session has. So the
    caller finds an unknown session, and the text never becomes part of a ddb key."""
    return text.lower() if _UUID.fullmatch(text.lower()) else NO_SESSION


def quoted(text: str) -> str:
    """Quote `text` for an error message as Go does, with escapes for all unprintable characters."""
    return '"' + "".join(ESCAPES.get(one, one if one.isprintable() else _code_of(one)) for one in text) + '"'


def _code_of(character: str) -> str:
    code = ord(character)
    return f"\\x{code:02x}" if code < 0x80 else f"\\u{code:04x}" if code < 0x10000 else f"\\U{code:08x}"


def json_of(body: bytes) -> Any:
    """Decode the `body` of a request. Raises ValueError if it is not valid JSON."""
    try:
        return decode_value(body)
    except DdbError as error:
        raise ValueError(error.message) from None


class Fields:
    """The fields of a JSON object, read as Go reads them: names are case-insensitive, and null counts as missing. If
    `known` is given, any other name raises ValueError."""

    def __init__(self, given: Any, known: Collection[str] | None = None) -> None:
        if not isinstance(given, dict | None):
            raise ValueError("an object is expected")
        self.given: dict[str, Any] = {}
        for name, value in (given or {}).items():
            if known is not None and name.lower() not in known:
                raise ValueError(f"json: unknown field {quoted(name)}")
            self.given[name.lower()] = value

    def get[T](self, name: str, default: T) -> T:
        """The field `name`, or `default` if it is missing. Raises ValueError if its type is not that of `default`."""
        value = self.given.get(name.lower())
        if value is None:
            return default
        if not isinstance(value, type(default)) or isinstance(value, bool):
            raise ValueError(f"{name} must be {KINDS[type(default)]}")
        return value

    def listed(self, name: str) -> list[Any]:
        """The field `name`, which must be a list."""
        return self.get(name, [])
