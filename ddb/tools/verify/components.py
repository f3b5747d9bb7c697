"""Prepares a history for the search: splits its keys into components, and turns its operations into `Move`s.

A component is a set of keys that no operation connects with any other key. A history is linearizable if each component
is (Herlihy and Wing 1990, theorem 1), and small components are quick to search. A transaction, a batch or a scan
connects the keys that it touches.

Operations that definitely failed and reads without a reply give no information, so they are left out. So are stale
reads and reads at a given revision, which need not see the latest state.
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
    """An operation as the search uses it: one step that can be placed somewhere in the order."""

    operation: Operation
    command: Command
    observed: Reply | None
    """The fields of the client's reply that are checked. None if the outcome is unknown."""
    rev: int | None
    """The revision of the write, if its own reply or a later read has revealed it."""
    seen_rev: int | None
    """The revision of the state that a scan or count saw."""
    choices: tuple[bool, ...]
    """The results of its condition that the search must try: the one in the reply, or both if the outcome is
    unknown."""
    changes_nothing: bool
    """Whether the operation is known to have left the state unchanged, like a read."""

    @property
    def order(self) -> float:
        """A sort key that estimates the move's position from its revision. A read sorts just after the write that it
        saw, and a move without a revision comes last."""
        if self.rev is not None:
            return self.rev
        seen = self.seen_rev if self.seen_rev is not None else (self.observed or {}).get("rev")
        return float("inf") if seen is None else seen + 0.5


@dataclass(slots=True)
class Component:
    """A group of keys that no operation connects with any other key, so it can be checked by itself. `moves` are the
    operations on these keys, in the order of their calls."""

    keys: tuple[str, ...]
    moves: list[Move]
    free_revs: Mapping[int, int] = field(default_factory=dict)
    """Maps each revision that a known write has taken to the next higher revision that none has. A write whose revision
    is unknown can only have such a free one."""

    @property
    def initial(self) -> State:
        """The state without any keys."""
        return 0, (None,) * len(self.keys)

    def successors(self, state: State, move: Move) -> tuple[State, ...]:
        """The possible states after applying `move` in `state`. There are none if its reply is impossible there."""
        last, before = state
        if (move.rev is not None and move.rev <= last) or (move.seen_rev is not None and move.seen_rev < last):
            return ()
        if not move.changes_nothing:
            last = self.free_revs.get(last + 1, last + 1) if move.rev is None else move.rev
        found: dict[State, None] = {}
        for choice in move.choices:
            rows = list(before)
            reply = move.command.run(rows, Stamp(~(last - 1) if move.rev is None else move.rev, choice))
            if reply is not None and (move.observed is None or agrees(reply, move.observed)):
                found[last, tuple(rows)] = None
        return tuple(found)


def components(history: Sequence[Operation], revs: Iterable[int] = ()) -> list[Component]:
    """Split `history` into groups of keys that can be checked separately, sorted by their first keys. `revs` are
    revisions that writes outside of this history have taken.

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
    """Group the keys into the smallest sets such that no operation touches two sets, and yield each set with its
    operations. This is union-find over keys and operations."""
    touched = [set(_keys_of(operation.request)) | set(_keys_in_reply(operation.reply)) for operation in history]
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


def _keys_in_reply(reply: Mapping[str, Any] | None) -> Iterator[str]:
    """The keys that a reply's items name."""
    if reply is not None:
        for item in _listed(reply.get("items")):
            yield item["key"]
        for result in _listed(reply.get("results")):
            yield from _keys_in_reply(result)


def _ranges_of(request: Mapping[str, Any]) -> Iterator[Callable[[str], bool]]:
    """For each range of keys that a request reads, yield a function that tests whether a key is in that range."""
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
    """Turns the recorded operations on one group of keys into the `Move`s that the search puts in order."""

    def __init__(self, keys: tuple[str, ...], operations: list[Operation]) -> None:
        self._keys = keys
        self._positions = {key: position for position, key in enumerate(keys)}
        self._operations = operations
        self._seen: set[str] = set()  # the values, as JSON, that a client has read or used in a condition
        # Whether a condition compares values with < or >. Then even a value that no client has read can decide a
        # condition, so none is replaced by UNSEEN.
        self._ordered = False

    def component(self) -> Component:
        observed = [self._observed(op.reply) if op.outcome is Outcome.DONE else None for op in self._operations]
        for operation in self._operations:
            self._note_uses(operation.request)
        moves = []
        for operation, reply in zip(self._operations, observed, strict=True):
            try:
                moves.append(self._move(operation, reply))
            except (TypeError, ValueError, AttributeError, KeyError) as error:
                raise BadHistory(f"Can't check {dict(operation.request)!r}: {error!r}.") from None
        _find_revisions(moves)
        return Component(self._keys, moves)

    def _observed(self, reply: Mapping[str, Any] | None) -> Reply:
        """Extract the fields of `reply` that are checked, with each value encoded as JSON."""
        observed: Reply = {}
        for name, value in (reply or {}).items():
            if name in JUDGED_FIELDS:
                if name in NUMBERS and type(value) is not int:
                    raise BadHistory(f"`{name}` must be an integer, not {value!r}.")
                observed[name] = self._saw(value) if name == "value" else value
        if reply and "results" in reply:
            observed["results"] = [self._observed(result) for result in _listed(reply["results"])]
        if reply and "items" in reply:
            observed["more"] = reply.get("more")
            observed["items"] = [{"key": item["key"], **self._observed(item)} for item in _listed(reply["items"])]
        return observed

    def _saw(self, value: Any) -> str:
        text = text_of(value)
        self._seen.add(text)
        return text

    def _note_uses(self, request: Mapping[str, Any]) -> None:
        """Add the values in the conditions of `request` to `_seen`, so that they are never replaced by UNSEEN."""
        for condition in _listed(request.get("if")):
            if "value" in condition:
                self._saw(condition["value"])
                self._ordered = self._ordered or condition.get("op") in ("<", ">")
        for part in ("ops", "then", "else"):
            for operation in _listed(request.get(part)):
                self._note_uses(operation)

    def _text_to_write(self, value: Any) -> str:
        """Encode a written value as JSON. A string, boolean or null that appears in no reply and no condition becomes
        UNSEEN, unless some condition compares values with < or >. States that differ only in such values are then
        equal, which shrinks the search."""
        text = text_of(value)
        unseen = isinstance(value, str | bool | None) and text not in self._seen and not self._ordered
        return UNSEEN if unseen else text

    def _move(self, operation: Operation, observed: Reply | None) -> Move:
        request, reply = operation.request, operation.reply or {}
        command = self._command(request)
        conditional = isinstance(command, Txn) or getattr(command, "conditions", None) is not None
        seen_rev = None
        if observed is not None:
            if conditional and not isinstance(command, Txn):
                observed.setdefault("applied", True)
            if reply.get("key", request.get("key")) != request.get("key"):
                # The reply is about another key, and this extra field makes it fail the check.
                observed["key"] = reply["key"]
            if isinstance(command, Range):
                seen_rev = observed.pop("rev", None)
        changes_nothing = observed is not None and _changes_nothing(command, observed)
        held = (observed or {}).get("applied", (observed or {}).get("succeeded"))
        choices = (True,) if not conditional else (True, False) if held is None else (bool(held),)
        rev = (
            None
            if observed is None or isinstance(command, Get) or observed.get("applied") is False
            else observed.get("rev")
        )
        return Move(operation, command, observed, rev, seen_rev, choices, changes_nothing and rev is None)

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


def _changes_nothing(command: Command, observed: Reply) -> bool:
    if isinstance(command, Txn):
        taken = command.then if observed.get("succeeded", True) else command.otherwise
        return "succeeded" in observed and not _write(taken)
    return not _write([command]) or observed.get("applied") is False or observed.get("deleted") == 0


def _find_revisions(moves: Sequence[Move]) -> None:
    """Fill in the revisions of writes whose outcome is unknown. If a `get` returned a value that only one operation can
    have written, then that write happened, at the revision that the `get` reported."""
    writers: dict[Value, Move | None] = {}
    counters = {part.position for move in moves for part in _parts(move.command) if isinstance(part, Incr)}
    for move in moves:
        for part in _parts(move.command) if not move.changes_nothing else ():
            if isinstance(part, Put):
                value = part.position, part.value
                writers[value] = None if value in writers or part.position in counters else move
    for move in moves:
        observed = move.observed or {}
        if isinstance(move.command, Get) and "value" in observed and observed.get("rev"):
            writer = writers.get((move.command.position, observed["value"]))
            if writer is not None and writer.observed is None:
                writer.rev = observed["rev"]
