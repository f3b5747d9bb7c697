"""Judges whether a history is linearizable, and finds out where it stops being so.

A history is linearizable if its operations can be put in one order, each at a moment between its call and its return,
in which every reply is right (Herlihy and Wing 1990). An operation of unknown outcome may have taken effect at any
moment after its call, or never.

How it works:

1. `components` splits the keys into groups that no operation connects. Each is checked by itself.
2. `search` looks for an order, and asks `specification` at each step whether the reply is right.
3. If there is no order, it shows the shortest beginning of the history that has none. The operation whose return
   ends that part is the *culprit*: its reply is the first that can't be explained.
4. `revisions` finds contradictions between the revisions of different keys.

The verdicts "linearizable" and "not linearizable" are always proven. If the search is too large, the verdict is
"undecided".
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
    """The shortest beginning of the history of `keys` that is not linearizable. It ends with the return of `culprit`,
    the first operation whose reply no order explains."""

    keys: tuple[str, ...]
    operations: tuple[Operation, ...]
    """The operations that were called before the culprit returned. Those that returned after it count as having an
    unknown outcome."""
    culprit: Operation
    explained: tuple[Operation, ...]
    """A valid order of all operations that returned before the culprit."""
    rows: Mapping[str, str | None]
    """Each key's value after `explained`, as JSON. None means absent, and an empty string stands for a value that no
    client read."""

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
    """The result of checking a history."""

    linearizable: bool | None
    """None if the search gave up, because some group of keys needed more than `configurations_max` candidate orders."""
    judged: int
    tried: int
    """How many candidate orders of the operations (configurations) the search has tried, summed over all groups of
    keys."""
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
    """Check whether `history` is linearizable, and whether its revisions agree. None of its keys may have existed
    before it. Raises BadHistory if a reply makes no sense."""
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
    """The operations of `component` are not linearizable. Find the shortest beginning of them that is not linearizable
    either. It ends with the return of some operation, so this is a binary search over the returns."""
    returns = sorted((m.operation for m in component.moves if m.operation.outcome is Outcome.DONE), key=returned_at)

    def until(number: int) -> list[Component]:
        """The history up to the return with this `number`. Operations that returned later get an unknown outcome."""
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
    """Find a valid order for each of the `parts`, and return the operations in that order with the keys' final values.
    Returns None if some part has no valid order."""
    explained: tuple[Operation, ...] = ()
    rows: dict[str, str | None] = {}
    for component in parts:
        search = Search(component, configurations_max)
        order = search.run()
        if order is not None:
            explained += tuple(component.moves[number].operation for number in order)
            _, final_rows = search.final
            for key, row in zip(component.keys, final_rows, strict=True):
                rows[key], _, _, _ = row or (None, 0, 0, 0)
        elif search.exhausted:
            return None
    return explained, rows
