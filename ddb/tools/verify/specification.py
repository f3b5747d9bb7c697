"""The sequential specification: what a reply must say if operations are done one after the other.

It shares no code with the state machine that it judges, so a mistake made there is not repeated here. It never blames
what may be right: a field that a reply leaves out is not checked, and a revision that nobody was told agrees with every
later one.

A *row* is what is known of a key, a *state* is all rows, and a *command* changes a copy of the rows and returns the
right reply. `agrees` compares that with what a client was told.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

UNSEEN: Final = ""
"""Stands for all values that nobody saw. No JSON text is empty."""

Row = tuple[str, int, int, int]
"""Value (JSON text with sorted names), revision, revision of the creation, version.

A revision that nobody was told is `~n`, a negative number. It is higher than `n`, and nothing else is known of it."""

Rows = list[Row | None]
State = tuple[int, tuple[Row | None, ...]]
"""The lowest revision that the log can have reached, and a row for each key, None if it is absent."""

Value = tuple[int, str]
"""The position of a row, and its value."""

Reply = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Stamp:
    """A command's revision, and whether its condition holds if that can't be known."""

    rev: int
    choice: bool


class Command(Protocol):
    """A request in terms of rows."""

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        """Change `rows`, and return the right reply. None if the command is refused, like an `incr` of a string."""
        ...


def is_integer(text: str) -> bool:
    """Whether a JSON text is that of an integer."""
    return text.removeprefix("-").isdigit()


def text_of(value: Any) -> str:
    """A JSON value as the one text that stands for it here."""
    return json.dumps(value, ensure_ascii=False, sort_keys=True, separators=(",", ":"))


# -------------------------------------------------------------- conditions


@dataclass(frozen=True, slots=True)
class Condition:
    """One condition of an `if`. `wanted` is a number, a boolean or the JSON text of a value."""

    position: int
    subject: str
    op: str
    wanted: Any

    def holds(self, rows: Rows) -> bool | None:
        """Whether it holds. None if nobody knows."""
        row = rows[self.position]
        if self.subject == "exists":
            return _compare(row is not None, self.op, self.wanted)
        if self.subject == "value":
            return self._value_holds(row)
        number = 0 if row is None else row[1] if self.subject == "rev" else row[3]
        return None if number < 0 else _compare(number, self.op, self.wanted)

    def _value_holds(self, row: Row | None) -> bool:
        if row is None or row[0] == UNSEEN:
            return self.op == "!="
        if self.op in ("=", "!="):
            return (row[0] == self.wanted or same(json.loads(row[0]), json.loads(self.wanted))) is (self.op == "=")
        held, wanted = json.loads(row[0]), json.loads(self.wanted)
        ordered = (isinstance(held, str) and isinstance(wanted, str)) or (_is_number(held) and _is_number(wanted))
        return ordered and _compare(held, self.op, wanted)


def _all_hold(conditions: Sequence[Condition], rows: Rows) -> bool | None:
    known: bool | None = True
    for condition in conditions:
        held = condition.holds(rows)
        if held is False:
            return False
        known = known and held
    return known


def _compare(held: Any, op: str, wanted: Any) -> bool:
    if op == "=":
        return bool(held == wanted)
    if op == "!=":
        return bool(held != wanted)
    return bool(held < wanted) if op == "<" else bool(held > wanted)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def same(one: Any, other: Any) -> bool:
    """Whether two JSON values are equal as docs/protocol.md says: 1 is 1.0, true is not 1, names have no order."""
    if _is_number(one) and _is_number(other):
        return bool(one == other)
    if type(one) is not type(other):
        return False
    if isinstance(one, list):
        return len(one) == len(other) and all(map(same, one, other))
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(same(value, other[name]) for name, value in one.items())
    return bool(one == other)


# ---------------------------------------------------------------- commands


@dataclass(frozen=True, slots=True)
class Put:
    """`put`."""

    position: int
    value: str
    conditions: tuple[Condition, ...] | None

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        old = rows[self.position]
        if self.conditions is not None and not _decided(self.conditions, rows, stamp):
            return _not_applied(old)
        row = rows[self.position] = _written(old, self.value, stamp)
        return {"applied": True, "rev": stamp.rev, "version": row[3]}


@dataclass(frozen=True, slots=True)
class Delete:
    """`delete`."""

    position: int
    conditions: tuple[Condition, ...] | None

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        old = rows[self.position]
        if self.conditions is not None and not _decided(self.conditions, rows, stamp):
            return {**_not_applied(old), "deleted": 0}
        rows[self.position] = None
        return {"applied": True, "deleted": int(old is not None), "rev": stamp.rev}


@dataclass(frozen=True, slots=True)
class Incr:
    """`incr`. An absent key counts as 0."""

    position: int
    by: int

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        old = rows[self.position]
        text = "0" if old is None else old[0]
        if not is_integer(text):
            return None
        row = rows[self.position] = _written(old, str(int(text) + self.by), stamp)
        return {"value": row[0], "rev": stamp.rev, "version": row[3]}


@dataclass(frozen=True, slots=True)
class Get:
    """`get`."""

    position: int

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        row = rows[self.position]
        if row is None:
            return {"found": False, "value": "null", "rev": 0, "created": 0, "version": 0}
        return {"found": True, "value": row[0], "rev": row[1], "created": row[2], "version": row[3]}


@dataclass(frozen=True, slots=True)
class Range:
    """`scan` and `count` of the keys at `positions`, in the order of the reply."""

    keys: tuple[str, ...]
    positions: tuple[int, ...]

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        items = [
            {"key": key, "value": row[0], "rev": row[1], "created": row[2], "version": row[3]}
            for key, position in zip(self.keys, self.positions, strict=True)
            if (row := rows[position]) is not None
        ]
        return {"items": items, "count": len(items), "rev": stamp.rev}


@dataclass(frozen=True, slots=True)
class Batch:
    """`batch`: puts and deletes."""

    commands: tuple[Command, ...]

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        for command in self.commands:
            command.run(rows, stamp)
        return {"rev": stamp.rev}


@dataclass(frozen=True, slots=True)
class Txn:
    """`txn`: one list of commands or the other, depending on the conditions."""

    conditions: tuple[Condition, ...]
    then: tuple[Command, ...]
    otherwise: tuple[Command, ...]

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        succeeded = _decided(self.conditions, rows, stamp)
        results = []
        for command in self.then if succeeded else self.otherwise:
            result = command.run(rows, stamp)
            if result is None:
                return None
            results.append(result)
        return {"succeeded": succeeded, "results": results, "rev": stamp.rev}


def _decided(conditions: Sequence[Condition], rows: Rows, stamp: Stamp) -> bool:
    held = _all_hold(conditions, rows)
    return stamp.choice if held is None else held


def _not_applied(old: Row | None) -> Reply:
    if old is None:
        return {"applied": False, "found": False, "value": "null", "rev": 0}
    return {"applied": False, "found": True, "value": old[0], "rev": old[1]}


def _written(old: Row | None, value: str, stamp: Stamp) -> Row:
    if old is None:
        return value, stamp.rev, stamp.rev, 1
    return value, stamp.rev, old[2], old[3] + 1


def agrees(right: Reply, told: Mapping[str, Any]) -> bool:
    """Whether a client can have been `told` this if the reply on the `right` is correct."""
    for name, value in told.items():
        if name == "more":
            continue
        if name not in right:
            return False
        if name == "results":
            if len(value) != len(right["results"]) or not all(map(agrees, right["results"], value)):
                return False
        elif name == "items":
            if not _items_agree(right["items"], value, told["more"]):
                return False
        elif right[name] != value and not _is_later(value, right[name]):
            return False
    return True


def _is_later(told: Any, unknown: Any) -> bool:
    """Whether `unknown` is a revision that nobody was told before, and may be the one `told` here."""
    return isinstance(unknown, int) and unknown < 0 and isinstance(told, int) and told > ~unknown


def _items_agree(right: list[Reply], told: Sequence[Mapping[str, Any]], more: bool | None) -> bool:
    if len(told) > len(right) or (more is not None and more is not (len(told) < len(right))):
        return False
    return all(map(agrees, right, told))
