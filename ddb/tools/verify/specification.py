"""The sequential specification: what a reply must say if operations are done one after the other.

It shares no code with the state machine that it checks, so a mistake there is not repeated here. It never rejects a
reply that may be right: a field that a reply leaves out is not checked, and a revision that no reply has revealed
matches any sufficiently high one.

A *row* is what is known of a key, and a *state* is all rows. A *command* changes a copy of the rows, and returns the
correct reply. `agrees` compares that with the reply that the client got.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

UNSEEN: Final = ""
"""Stands for a written string, boolean or null that appears in no reply and no condition. States that differ only in
such values are then equal, which shrinks the search. It is not used for a group of keys in which a condition compares
values with < or >. It can't clash with a real value, because JSON is never empty."""

Row = tuple[str, int, int, int]
"""A key's value (as JSON with sorted names), its revision, the revision of its creation, and its version.

If no reply has revealed a revision, it is stored as the negative number `~n`, which means "some revision above n".
"""

_ABSENT: Final[Row] = ("null", 0, 0, 0)
"""The value, revisions and version that replies and conditions use for a key that does not exist."""

Rows = list[Row | None]
State = tuple[int, tuple[Row | None, ...]]
"""A lower bound for the log's latest revision, and the row of each key, or None if the key is absent."""

Value = tuple[int, str]
"""A value in a particular key: the position of the key's row, and the value as JSON."""

Reply = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Stamp:
    """The search's assumptions about one run of a command: `rev` is its revision, and `choice` is the result of its
    condition in case that depends on an unknown revision."""

    rev: int
    choice: bool


class Command(Protocol):
    """A request, translated into an operation on rows."""

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        """Apply the command to `rows`, and return the reply that a correct database would give. Returns None if it
        would refuse the command, like an `incr` of a string."""
        ...


def is_integer(text: str) -> bool:
    """Whether a JSON text is that of an integer."""
    return text.removeprefix("-").isdigit()


def text_of(value: Any) -> str:
    """Encode a value as canonical JSON, with sorted names and no spaces, so that values can be compared as strings."""
    return json.dumps(value, ensure_ascii=False, sort_keys=True, separators=(",", ":"))


# -------------------------------------------------------------- conditions


@dataclass(frozen=True, slots=True)
class Condition:
    """One condition of an `if`. It compares the `subject` (rev, version, value or exists) of the row at `position` with
    `wanted`, which is a number, a boolean or the JSON text of a value."""

    position: int
    subject: str
    op: str
    wanted: Any

    def holds(self, rows: Rows) -> bool | None:
        """Whether the condition holds for `rows`. None if it depends on a revision that is unknown."""
        row = rows[self.position]
        if self.subject == "exists":
            return _compare(row is not None, self.op, self.wanted)
        if self.subject == "value":
            return self._value_holds(row)
        _, rev, _, version = row or _ABSENT
        number = rev if self.subject == "rev" else version
        return None if number < 0 else _compare(number, self.op, self.wanted)

    def _value_holds(self, row: Row | None) -> bool:
        text, _, _, _ = row or _ABSENT
        if row is None or text == UNSEEN:
            return self.op == "!="
        if self.op in ("=", "!="):
            return (text == self.wanted or same(json.loads(text), json.loads(self.wanted))) is (self.op == "=")
        held, wanted = json.loads(text), json.loads(self.wanted)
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
    """A `put` of `value` into the row at `position`, if its `conditions` hold."""

    position: int
    value: str
    conditions: tuple[Condition, ...] | None

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        old = rows[self.position]
        if self.conditions is not None and not _decided(self.conditions, rows, stamp):
            return _not_applied(old)
        _, _, _, version = rows[self.position] = _written(old, self.value, stamp)
        return {"applied": True, "rev": stamp.rev, "version": version}


@dataclass(frozen=True, slots=True)
class Delete:
    """A `delete` of the row at `position`, if its `conditions` hold."""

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
    """An `incr` of the row at `position`. An absent key counts as 0."""

    position: int
    by: int

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        old = rows[self.position]
        text, _, _, _ = old or ("0", 0, 0, 0)
        if not is_integer(text):
            return None
        value, _, _, version = rows[self.position] = _written(old, str(int(text) + self.by), stamp)
        return {"value": value, "rev": stamp.rev, "version": version}


@dataclass(frozen=True, slots=True)
class Get:
    """A `get` of the row at `position`."""

    position: int

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        row = rows[self.position]
        value, rev, created, version = row or _ABSENT
        return {"found": row is not None, "value": value, "rev": rev, "created": created, "version": version}


@dataclass(frozen=True, slots=True)
class Range:
    """`scan` and `count` of the keys at `positions`, in the order of the reply."""

    keys: tuple[str, ...]
    positions: tuple[int, ...]

    def run(self, rows: Rows, stamp: Stamp) -> Reply | None:
        items = []
        for key, position in zip(self.keys, self.positions, strict=True):
            if (row := rows[position]) is not None:
                value, rev, created, version = row
                items.append({"key": key, "value": value, "rev": rev, "created": created, "version": version})
        return {"items": items, "count": len(items), "rev": stamp.rev}


@dataclass(frozen=True, slots=True)
class Batch:
    """A `batch`: several puts and deletes at one revision."""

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
    value, rev, _, _ = old or _ABSENT
    return {"applied": False, "found": old is not None, "value": value, "rev": rev}


def _written(old: Row | None, value: str, stamp: Stamp) -> Row:
    if old is None:
        return value, stamp.rev, stamp.rev, 1
    _, _, created, version = old
    return value, stamp.rev, created, version + 1


def agrees(right: Reply, observed: Mapping[str, Any]) -> bool:
    """Whether the reply that a client has `observed` matches the `right` reply. Only the observed fields are
    compared."""
    for name, value in observed.items():
        if name == "more":
            continue
        if name not in right:
            return False
        if name == "results":
            if len(value) != len(right["results"]) or not all(map(agrees, right["results"], value)):
                return False
        elif name == "items":
            if not _items_agree(right["items"], value, observed["more"]):
                return False
        elif right[name] != value and not _is_later(value, right[name]):
            return False
    return True


def _is_later(observed: Any, unknown: Any) -> bool:
    """Whether `unknown` is an unknown revision `~n` (see `Row`), and `observed` is above n and so may be that
    revision."""
    return isinstance(unknown, int) and unknown < 0 and isinstance(observed, int) and observed > ~unknown


def _items_agree(right: list[Reply], observed: Sequence[Mapping[str, Any]], more: bool | None) -> bool:
    if len(observed) > len(right) or (more is not None and more is not (len(observed) < len(right))):
        return False
    return all(map(agrees, right, observed))
