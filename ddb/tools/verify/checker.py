"""Judges whether a history is linearizable, and finds out where it stops being so.

A history is linearizable if its operations can be put in one order, each at a moment between its call and its return,
in which every reply is right (Herlihy and Wing 1990). An operation of unknown outcome may have taken effect at any
moment after its call, or never.

How it works:

1. `components` splits the keys into groups that no operation connects. Each is judged by itself.
2. `search` looks for an order, and asks `specification` at each step whether the reply is right.
3. If there is no order, the smallest part of the history without one is shown. The operation whose return ends it is
   the *culprit*: everything that returned before can be explained, so no client could have known earlier.
4. `revisions` finds contradictions between the revisions of different keys.

"Linearizable" and "not linearizable" are never guesses. If there is too much to try, the verdict is undecided.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from ddb.tools.verify.components import Component, components
from ddb.tools.verify.history import Operation, Outcome, validate
from ddb.tools.verify.revisions import Contradiction, contradictions, written_at
from ddb.tools.verify.search import CONFIGURATIONS_MAX, Search, returned_at
from ddb.util.plural import plural


@dataclass(frozen=True, slots=True)
class Counterexample:
    """The smallest part of a component's history that no order explains."""

    keys: tuple[str, ...]
    operations: tuple[Operation, ...]
    """Those called before the culprit returned. The outcome of those that returned later counts as unknown."""
    culprit: Operation
    explained: tuple[Operation, ...]
    """An order of all that returned before the culprit."""
    rows: Mapping[str, str | None]
    """The values after `explained`, as JSON texts: None if absent, empty if nobody saw the value."""

    def __str__(self) -> str:
        keys = ", ".join(self.keys[:5]) + (", …" if len(self.keys) > 5 else "")
        rows = [f"{key} {'absent' if row is None else row or 'a value nobody saw'}" for key, row in self.rows.items()]
        operations = plural(len(self.operations), "operation")
        return (
            f"No order of the {operations} on {keys} up to this one explains it: {self.culprit}. "
            f"What returned before can be explained, and may have left {', '.join(rows[:5]) or 'nothing'}."
        )


@dataclass(frozen=True, slots=True)
class Verdict:
    """What `check` found."""

    linearizable: bool | None
    """None if there was too much to try."""
    judged: int
    tried: int
    """How many configurations the search went through."""
    counterexample: Counterexample | None = None
    contradictions: tuple[Contradiction, ...] = ()

    @property
    def ok(self) -> bool:
        """Whether the history is linearizable, and no revisions contradict each other."""
        return self.linearizable is True and not self.contradictions

    def __str__(self) -> str:
        if self.linearizable is None:
            return (
                f"Undecided: gave up on {plural(self.judged, 'operation')} after {plural(self.tried, 'configuration')}."
            )
        details = [str(self.counterexample)] if self.counterexample is not None else []
        details += map(str, self.contradictions[:3])
        head = "Linearizable" if self.linearizable else "Not linearizable"
        if self.linearizable and not self.ok:
            head += ", except for the revisions"
        return f"{head}: {plural(self.judged, 'operation')}. {' '.join(details)}".rstrip()


def check(history: Iterable[Operation], configurations_max: int = CONFIGURATIONS_MAX) -> Verdict:
    """Judge a history that began without any keys. Raises BadHistory if a reply makes no sense."""
    operations = list(history)
    for operation in operations:
        validate(operation.reply or {})
    found = contradictions(operations)
    judged = tried = 0
    refuted: list[Counterexample] = []
    undecided = False
    for component in components(operations):
        search = Search(component, configurations_max)
        order = search.run()
        judged += len(component.moves)
        tried += search.tried
        if order is None and search.exhausted:
            refuted.append(_smallest(component, operations, configurations_max))
        elif order is None:
            undecided = True
    if refuted:
        first = min(refuted, key=lambda counterexample: returned_at(counterexample.culprit))
        return Verdict(False, judged, tried, counterexample=first, contradictions=found)
    return Verdict(None if undecided else True, judged, tried, contradictions=found)


def _smallest(component: Component, history: Sequence[Operation], configurations_max: int) -> Counterexample:
    """The smallest part of a refuted component that is refuted. It ends with a return, which a binary search finds."""
    returns = sorted((m.operation for m in component.moves if m.operation.outcome is Outcome.DONE), key=returned_at)

    def until(number: int) -> list[Component]:
        """What the clients knew when the return with this number came."""
        end = returned_at(returns[number])
        known = {id(operation) for operation in returns[: number + 1]}
        called = [move.operation for move in component.moves if move.operation.called <= end]
        part = [op if id(op) in known else replace(op, returned=None, reply=None) for op in called]
        revs = (written_at(operation) for operation in history if returned_at(operation) <= end)
        return components(part, (rev for rev in revs if rev is not None))

    low, high = 0, len(returns) - 1
    explained: tuple[Operation, ...] = ()
    rows: dict[str, str | None] = {}
    while low < high:
        middle = (low + high) // 2
        found = _explain(until(middle), configurations_max)
        if found is None:
            high = middle
        else:
            low = middle + 1
            explained, rows = found
    part = until(low)
    keys = sorted({key for each in part for key in each.keys})
    operations = sorted((move.operation for each in part for move in each.moves), key=lambda op: op.called)
    return Counterexample(tuple(keys), tuple(operations), returns[low], explained, rows)


def _explain(
    parts: Sequence[Component], configurations_max: int
) -> tuple[tuple[Operation, ...], dict[str, str | None]] | None:
    """An order that explains all parts, and the rows after it. None if there is no order."""
    explained: tuple[Operation, ...] = ()
    rows: dict[str, str | None] = {}
    for component in parts:
        search = Search(component, configurations_max)
        order = search.run()
        if order is not None:
            explained += tuple(component.moves[number].operation for number in order)
            rows.update(zip(component.keys, (row and row[0] for row in search.final[1]), strict=True))
        elif search.exhausted:
            return None
    return explained, rows
