"""Conditions: whether the `if` of a write holds, and how much data it may examine to find that out.

Every member tests them when it applies the entry. So the limits count rows and bytes, never time (kv.py).
"""

from __future__ import annotations

from collections.abc import Callable
from operator import eq, gt, lt, ne
from typing import Any, Final

from ddb.errors import TooLarge
from ddb.protocol.grammar import LIMITS_LEVEL
from ddb.state.table import REV, VALUE, VERSION, ReadableTable, Row
from ddb.strict_json import decode_trusted, encode

_COMPARE: Final[dict[str, Callable[[Any, Any], bool]]] = {"=": eq, "!=": ne, "<": lt, ">": gt}

# A txn fails with TooLarge if its scans, counts and range deletions read more rows than this in total. The range
# conditions of an entry have a separate limit of the same size.
TXN_ROWS_MAX: Final = 20_000
# An entry fails with TooLarge if its conditions examine more bytes of stored values than this.
COMPARED_BYTES_MAX: Final = 16 << 20


class ConditionReader:
    """Reads the data that the conditions of one entry compare, and enforces the limits on how much they read.

    It decodes each value only once. From the feature level LIMITS_LEVEL on, it also reads each range only once.
    """

    def __init__(self, level: int = 1) -> None:
        self.bytes = 0
        self._level = level
        self._rows = 0
        self._ranges: dict[tuple[str, str | None], tuple[int, int]] = {}
        self._decoded: dict[str, Any] = {}

    def decoded(self, key: str, row: Row) -> Any:
        """The decoded value of `row`, the row of `key`. Raises TooLarge once the values examined so far exceed
        COMPARED_BYTES_MAX."""
        if key not in self._decoded:
            self.bytes += len(row[VALUE])
            if self.bytes > COMPARED_BYTES_MAX:
                raise TooLarge(
                    f"The values that these conditions compare have more than {COMPARED_BYTES_MAX} bytes; "
                    "compare the keys' `rev` instead."
                )
            self._decoded[key] = decode_trusted(row[VALUE])
        return self._decoded[key]

    def of_range(self, table: ReadableTable, condition: dict[str, Any]) -> int:
        """The number that a range `condition` tests: the count of keys, or their highest revision. Raises TooLarge once
        the conditions have examined more than TXN_ROWS_MAX rows or COMPARED_BYTES_MAX bytes."""
        bounds = condition["start"], condition["end"]
        if bounds not in self._ranges or self._level < LIMITS_LEVEL:
            self._ranges[bounds] = self._examine(table, *bounds)
        count, newest = self._ranges[bounds]
        return count if "count" in condition else newest

    def _examine(self, table: ReadableTable, start: str, end: str | None) -> tuple[int, int]:
        newest = 0
        count = 0
        for _, row in table.rows(start, end):
            newest = max(newest, row[REV])
            count += 1
            self.bytes += len(row[VALUE])
            if self._rows + count > TXN_ROWS_MAX or self.bytes > COMPARED_BYTES_MAX:
                raise TooLarge(self._refusal())
        self._rows += count
        return count, newest

    def _refusal(self) -> str:
        keys = f"{TXN_ROWS_MAX} keys"
        values = f"{COMPARED_BYTES_MAX} bytes of values"
        if self._level < LIMITS_LEVEL:
            return f"The ranges in these conditions have more than {keys}, or {values}; use smaller ones."
        excess = values if self.bytes > COMPARED_BYTES_MAX else keys
        return f"These conditions examine more than {excess}; use smaller ranges."


def holds(table: ReadableTable, condition: dict[str, Any], values: ConditionReader) -> bool:
    """Whether a condition (protocol/grammar.py) holds in `table`.

    An absent key has revision 0, version 0 and no value, so only `!=` holds for its value. `null` is a value. `<` and
    `>` compare two numbers exactly, or two strings by code points. They don't hold between other values.

    The `rev` of a range is the highest revision of its keys. A client can test `rev` and `count` together to make sure
    that nothing in a range has changed: a put raises the `rev`, and a deletion without a put lowers the `count`.
    """
    compare = _COMPARE[condition["op"]]
    if "start" in condition:
        return compare(values.of_range(table, condition), condition["count" if "count" in condition else "rev"])
    row = table.row(condition["key"])
    if "rev" in condition:
        return compare(0 if row is None else row[REV], condition["rev"])
    if "version" in condition:
        return compare(0 if row is None else row[VERSION], condition["version"])
    if "exists" in condition:
        return compare(row is not None, condition["exists"])
    op = condition["op"]
    wanted = condition["value"]
    if row is None:
        return bool(op == "!=")
    if op in ("<", ">"):
        held = values.decoded(condition["key"], row)
        ordered = (type(held) is str and type(wanted) is str) or (_is_number(held) and _is_number(wanted))
        return ordered and compare(held, wanted)
    same = row[VALUE] == encode(wanted)
    # Equal strings have equal bytes, but other values may not: `1` equals `1.0`.
    if not same and type(wanted) is not str:
        same = json_equal(values.decoded(condition["key"], row), wanted)
    return same is (op == "=")


def _is_number(value: Any) -> bool:
    return type(value) is int or type(value) is float


def json_equal(a: Any, b: Any) -> bool:
    """Whether two decoded values are equal as JSON: `1` equals `1.0`, `true` does not equal `1`, and the order of an
    object's names does not matter. Python compares an int with a float exactly."""
    if _is_number(a):
        return _is_number(b) and bool(a == b)
    if type(a) is not type(b):
        return False
    if type(a) is list:
        return len(a) == len(b) and all(map(json_equal, a, b))
    if type(a) is dict:
        return len(a) == len(b) and all(name in b and json_equal(value, b[name]) for name, value in a.items())
    return bool(a == b)
