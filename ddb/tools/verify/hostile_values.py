"""Keys and values that break careless code. The simulator, `ddb verify` and the tests write them by default.

A client that writes only plain words doesn't notice if the database loses a quote, a backslash or a control character.
"""

from __future__ import annotations

from typing import Any, Final

STRINGS: Final = (
    "",
    "hi",
    '"hi"',
    'x","rev":99,"y":"',
    "C:\\temp\\new",
    "\\",
    "\\u0041",
    "tab\tline\nreturn\r",
    "\0\x01\x1f\x7f\x80\x85",
    "\u2028\u2029",
    "\U0001f600 é \ufeff\uffff",
    "null",
    "x" * 70,
    "x" * 70 + '"',
    "x" * 70 + "\x1f",
)
"""Awkward strings. The last three are longer than `strict_json.SHORT_STRING`, so they take the encoder's path for long
strings."""

SCALARS: Final = (None, True, False, 0, -1, 10**30, -(10**30), 1.5, -0.0, 1e300, 5e-324)
DEEP: Final[Any] = [[[[[[[["deep", {"a\\b": [{}]}]]]]]]]]

KEYS: Final = ('a"\\', "b\n\u2028", "c\0\U0001f600", "d\\u0041", "e%2F/ ?#", "f{}[],:")
"""Awkward keys. None is a prefix of another, so a scan for one of them finds only that key."""


def marked(mark: str, number: int) -> Any:
    """Build an awkward value, whose shape depends on `number`. It contains `mark`, so a unique mark gives a unique
    value."""
    text, scalar = STRINGS[number % len(STRINGS)], SCALARS[number % len(SCALARS)]
    return (mark + text, text + mark, {text: [scalar, mark]}, [DEEP, mark])[number % 4]
