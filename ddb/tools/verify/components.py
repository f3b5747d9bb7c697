"""Prepares a history for the search: splits its keys into components, and turns its operations into moves.

A component is a set of keys that no operation connects with any other key. A history is linearizable if each component
is (Herlihy and Wing 1990, theorem 1), and small components are quick to search. Most have one key. A transaction, a
batch or a scan connects several.

Operations that surely never happened, and reads without a reply, say nothing. They become no moves.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from ddb.tools.verify.history import BadHistory, Operation, Outcome
from ddb.tools.verify.specification import (
    UNSEEN,
    Batch,
    Command,
    Condition,
    Delete,
    Get,
    Incr,
    Put,
    Range,
    Reply,
    Stamp,
    State,
    Txn,
    Value,
    agrees,
    text_of,
)

CONDITION_SUBJECTS: Final = ("rev", "version", "value", "exists")
JUDGED_FIELDS: Final = frozenset(
    {"found", "value", "rev", "created", "version", "applied", "deleted", "succeeded", "count"}
)
NUMBERS: Final = frozenset({"rev", "created", "version"})


@dataclass(slots=True)
class Move:
    """An operation that the search can place."""

    operation: Operation
    command: Command
    told: Reply | None
    """What the reply said, as far as it is judged. None if the outcome is unknown."""
    rev: int | None
    """The revision of the write, if its client or a reader was told it."""
    seen_rev: int | None
    """The revision of the state that a scan or count saw."""
    choices: tuple[bool, ...]
    """Whether its condition held. Both if nobody knows."""
    steady: bool
    """Whether it changed nothing."""

    @property
    def order(self) -> float:
        """Where it should be in the order of revisions, as far as that is known."""
        if self.rev is not None:
            return self.rev
        seen = self.seen_rev if self.seen_rev is not None else (self.told or {}).get("rev")
        return float("inf") if seen is None else seen + 0.5


@dataclass(slots=True)
class Component:
    """Some keys, and the moves that touch them in the order of their calls."""

    keys: tuple[str, ...]
    moves: list[Move]
    free_revs: Mapping[int, int] = field(default_factory=dict)
    """For each revision that is known to be of some write, the next one that is not."""

    @property
    def initial(self) -> State:
        """The state without any keys."""
        return 0, (None,) * len(self.keys)

    def successors(self, state: State, move: Move) -> tuple[State, ...]:
        """The states after `move`. There are none if its reply can't be right in `state`."""
        last, before = state
        if (move.rev is not None and move.rev <= last) or (move.seen_rev is not None and move.seen_rev < last):
            return ()
        if not move.steady:
            last = self.free_revs.get(last + 1, last + 1) if move.rev is None else move.rev
        found: dict[State, None] = {}
        for choice in move.choices:
            rows = list(before)
            reply = move.command.run(rows, Stamp(~(last - 1) if move.rev is None else move.rev, choice))
            if reply is not None and (move.told is None or agrees(reply, move.told)):
                found[last, tuple(rows)] = None
        return tuple(found)


def components(history: Sequence[Operation], revs: Iterable[int] = ()) -> list[Component]:
    """The components of `history`, sorted by their first keys. `revs` are revisions of writes that are not in it.

    Raises BadHistory if a reply makes no sense.
    """
    judged = [operation for operation in history if _is_evidence(operation)]
    found = [_Reader(keys, operations).component() for keys, operations in _connected(judged)]
    free_revs: dict[int, int] = {}
    known = {move.rev for component in found for move in component.moves if move.rev is not None}
    for rev in sorted(known.union(revs), reverse=True):
        free_revs[rev] = free_revs.get(rev + 1, rev + 1)
    for component in found:
        component.free_revs = free_revs
    return sorted(found, key=lambda component: component.keys)


def _is_evidence(operation: Operation) -> bool:
    request = operation.request
    if request.get("op") in ("get", "scan", "count"):
        of_now = request.get("read", "linearizable") == "linearizable" and request.get("rev") is None
        return operation.outcome is Outcome.DONE and of_now
    return operation.outcome is not Outcome.NOT_DONE


def _connected(history: Sequence[Operation]) -> Iterator[tuple[tuple[str, ...], list[Operation]]]:
    """The finest division of the keys that no operation crosses: union-find, over keys and operations."""
    touched = [set(_keys_of(operation.request)) | set(_keys_told(operation.reply)) for operation in history]
    every = sorted(set().union(*touched))
    parents: dict[str | int, str | int] = {key: key for key in every}

    def root(item: str | int) -> str | int:
        while (parent := parents[item]) != item:
            parents[item] = item = parents[parent]
        return item

    for number, operation in enumerate(history):
        parents[number] = number
        for inside in _ranges_of(operation.request):
            touched[number].update(filter(inside, every))
        for key in touched[number]:
            parents[root(key)] = root(number)
    members: dict[str | int, tuple[list[str], list[Operation]]] = {}
    for key in every:
        members.setdefault(root(key), ([], []))[0].append(key)
    for number, operation in enumerate(history):
        members.setdefault(root(number), ([], []))[1].append(operation)
    for keys, operations in members.values():
        if operations:
            yield tuple(keys), sorted(operations, key=lambda operation: operation.called)


def _keys_of(request: Mapping[str, Any]) -> Iterator[str]:
    """The keys that a request names."""
    if "key" in request:
        yield request["key"]
    for condition in _listed(request.get("if")):
        if "key" in condition:
            yield condition["key"]
    for part in ("ops", "then", "else"):
        for operation in _listed(request.get(part)):
            yield from _keys_of(operation)


def _keys_told(reply: Mapping[str, Any] | None) -> Iterator[str]:
    """The keys that a reply's items name."""
    if reply is not None:
        for item in _listed(reply.get("items")):
            yield item["key"]
        for result in _listed(reply.get("results")):
            yield from _keys_told(result)


def _ranges_of(request: Mapping[str, Any]) -> Iterator[Callable[[str], bool]]:
    """For each range of keys that a request reads, what is inside."""
    if request.get("op") in ("scan", "count"):
        yield _range(request)
    for part in ("then", "else"):
        for operation in _listed(request.get(part)):
            yield from _ranges_of(operation)


def _range(request: Mapping[str, Any]) -> Callable[[str], bool]:
    prefix, start, end = (request.get(name) for name in ("prefix", "start", "end"))
    if prefix is not None:
        return lambda key: key.startswith(prefix)
    return lambda key: (start or "") <= key and (end is None or key < end)


def _listed(value: Any) -> Sequence[Mapping[str, Any]]:
    return [] if value is None else value if isinstance(value, list | tuple) else [value]


# ----------------------------------------------------- from requests to moves


class _Reader:
    """Turns the operations of one component into moves."""

    def __init__(self, keys: tuple[str, ...], operations: list[Operation]) -> None:
        self._keys = keys
        self._positions = {key: position for position, key in enumerate(keys)}
        self._operations = operations
        self._seen: set[str] = set()  # JSON texts of values that a client was told, or compares with
        self._ordered = False  # whether a condition asks for the order of values, so that all strings matter

    def component(self) -> Component:
        told = [self._told(op.reply) if op.outcome is Outcome.DONE else None for op in self._operations]
        for operation in self._operations:
            self._note_uses(operation.request)
        moves = []
        for operation, reply in zip(self._operations, told, strict=True):
            try:
                moves.append(self._move(operation, reply))
            except (TypeError, ValueError, AttributeError, KeyError) as error:
                raise BadHistory(f"{dict(operation.request)!r} can't be judged: {error!r}.") from None
        _find_revisions(moves)
        return Component(self._keys, moves)

    def _told(self, reply: Mapping[str, Any] | None) -> Reply:
        """The fields of a reply that are judged, with values as texts."""
        told: Reply = {}
        for name, value in (reply or {}).items():
            if name in JUDGED_FIELDS:
                if name in NUMBERS and type(value) is not int:
                    raise BadHistory(f"`{name}` is a whole number, not {value!r}.")
                told[name] = self._saw(value) if name == "value" else value
        if reply and "results" in reply:
            told["results"] = [self._told(result) for result in _listed(reply["results"])]
        if reply and "items" in reply:
            told["more"] = reply.get("more")
            told["items"] = [{"key": item["key"], **self._told(item)} for item in _listed(reply["items"])]
        return told

    def _saw(self, value: Any) -> str:
        text = text_of(value)
        self._seen.add(text)
        return text

    def _note_uses(self, request: Mapping[str, Any]) -> None:
        """Note with which values a request compares."""
        for condition in _listed(request.get("if")):
            if "value" in condition:
                self._saw(condition["value"])
                self._ordered = self._ordered or condition.get("op") in ("<", ">")
        for part in ("ops", "then", "else"):
            for operation in _listed(request.get(part)):
                self._note_uses(operation)

    def _text_to_write(self, value: Any) -> str:
        """The text of a value. All strings that nobody saw become the same, so that fewer states differ."""
        text = text_of(value)
        unseen = isinstance(value, str | bool | None) and text not in self._seen and not self._ordered
        return UNSEEN if unseen else text

    def _move(self, operation: Operation, told: Reply | None) -> Move:
        request, reply = operation.request, operation.reply or {}
        command = self._command(request)
        conditional = isinstance(command, Txn) or getattr(command, "conditions", None) is not None
        seen_rev = None
        if told is not None:
            if conditional and not isinstance(command, Txn):
                told.setdefault("applied", True)
            if reply.get("key", request.get("key")) != request.get("key"):
                told["key"] = reply["key"]  # the answer to another request, which no right reply has
            if isinstance(command, Range):
                seen_rev = told.pop("rev", None)
        steady = told is not None and _changes_nothing(command, told)
        held = (told or {}).get("applied", (told or {}).get("succeeded"))
        choices = (True,) if not conditional else (True, False) if held is None else (bool(held),)
        rev = None if told is None or isinstance(command, Get) or told.get("applied") is False else told.get("rev")
        return Move(operation, command, told, rev, seen_rev, choices, steady and rev is None)

    def _command(self, request: Mapping[str, Any]) -> Command:
        op = request.get("op")
        if op in ("scan", "count"):
            inside = _range(request)
            keys = [key for key in self._keys if inside(key)]
            if request.get("reverse"):
                keys.reverse()
            return Range(tuple(keys), tuple(self._positions[key] for key in keys))
        if op == "batch":
            return Batch(tuple(self._command(operation) for operation in _listed(request["ops"])))
        if op == "txn":
            then, otherwise = (tuple(self._command(o) for o in _listed(request.get(part))) for part in ("then", "else"))
            return Txn(self._conditions(request, None) or (), then, otherwise)
        position = self._positions[request["key"]]
        if op == "get":
            return Get(position)
        if op == "incr":
            return Incr(position, request.get("by", 1))
        if op == "delete":
            return Delete(position, self._conditions(request, position))
        return Put(position, self._text_to_write(request["value"]), self._conditions(request, position))

    def _conditions(self, request: Mapping[str, Any], own: int | None) -> tuple[Condition, ...] | None:
        if request.get("if") is None:
            return None
        found = []
        for condition in _listed(request["if"]):
            (subject,) = (name for name in CONDITION_SUBJECTS if name in condition)
            position = self._positions[condition["key"]] if "key" in condition or own is None else own
            wanted = condition[subject]
            wanted = text_of(wanted) if subject == "value" else wanted
            found.append(Condition(position, subject, condition.get("op", "="), wanted))
        return tuple(found)


def _write(commands: Sequence[Command]) -> bool:
    return any(not isinstance(part, Get | Range) for command in commands for part in _parts(command))


def _parts(command: Command) -> Iterator[Command]:
    if isinstance(command, Batch | Txn):
        inner = command.commands if isinstance(command, Batch) else command.then + command.otherwise
        for part in inner:
            yield from _parts(part)
    else:
        yield command


def _changes_nothing(command: Command, told: Reply) -> bool:
    if isinstance(command, Txn):
        taken = command.then if told.get("succeeded", True) else command.otherwise
        return "succeeded" in told and not _write(taken)
    return not _write([command]) or told.get("applied") is False or told.get("deleted") == 0


def _find_revisions(moves: Sequence[Move]) -> None:
    """Find the revisions of writes with an unknown outcome. If only one move can have written a value, and somebody was
    told the value and its revision, that write happened, and its revision is known."""
    writers: dict[Value, Move | None] = {}
    counters = {part.position for move in moves for part in _parts(move.command) if isinstance(part, Incr)}
    for move in moves:
        for part in _parts(move.command) if not move.steady else ():
            if isinstance(part, Put):
                value = part.position, part.value
                writers[value] = None if value in writers or part.position in counters else move
    for move in moves:
        told = move.told or {}
        if isinstance(move.command, Get) and "value" in told and told.get("rev"):
            writer = writers.get((move.command.position, told["value"]))
            if writer is not None and writer.told is None:
                writer.rev = told["rev"]
