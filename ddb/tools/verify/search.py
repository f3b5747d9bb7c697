"""Searches for an order of the operations in which every reply is correct.

An operation takes effect at one moment between its call and its return. The algorithm of Wing and Gong (1993) tries at
each step all operations that may come next, and backtracks if none fits. Three additions keep that fast:
- A *configuration* (a point in the search) that was tried before is not tried again (Lowe 2017).
- An operation is placed as late as possible: only when the search reaches a return (Lowe 2017).
- An operation that changed nothing is placed as soon as its reply fits, because that can't rule out any other.

The revisions in the replies suggest which moves to try first. As a safeguard, `explains` replays each order that the
search finds.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from ddb.errors import invariant
from ddb.tools.verify.components import Component, Move
from ddb.tools.verify.history import Operation, Outcome
from ddb.tools.verify.specification import Command, State

CONFIGURATIONS_MAX: Final = 500_000
"""By default, a search gives up without a verdict after trying this many candidate orders (`_Configuration`). That
bounds the memory, since each takes about 500 bytes."""


def explains(component: Component, order: Sequence[int]) -> bool:
    """Check an `order` of moves: it must contain every acknowledged operation, respect the times of calls and returns,
    and make every reply correct."""
    moves = component.moves
    placed = set(order)
    done = {number for number, move in enumerate(moves) if move.operation.outcome is Outcome.DONE}
    if len(placed) != len(order) or not done <= placed:
        return False
    latest_call = float("-inf")
    states = {component.initial}
    for number in order:
        latest_call = max(latest_call, moves[number].operation.called)
        if returned_at(moves[number].operation) < latest_call:
            return False
        states = {after for state in states for after in component.successors(state, moves[number])}
    return bool(states)


def returned_at(operation: Operation) -> float:
    """When `operation` returned. If its outcome is unknown, it may take effect at any later time, so this is
    infinity."""
    if operation.returned is None or operation.outcome is not Outcome.DONE:
        return float("inf")
    return operation.returned


_Path = tuple["_Path", int] | None
"""The moves placed so far, as a linked list: (the earlier path, the number of the last move)."""


@dataclass(frozen=True, slots=True)
class _Configuration:
    """A point in the search, at which some operations are already placed in the order (`path`). `state` is their
    result, and `event` is the index of the next call or return to look at."""

    event: int
    state: State
    waiting: frozenset[int]
    """The acknowledged operations that were called before `event`, and are not placed in the order yet."""
    used: frozenset[int]
    """The operations of unknown outcome that are placed in the order, and so are assumed to have taken effect."""
    path: _Path


class Search:
    """Searches for an order of the operations on one group of keys in which every reply is correct. Call `run` once."""

    def __init__(self, component: Component, configurations_max: int) -> None:
        self.component = component
        self.configurations_max = configurations_max
        self.tried = 0
        self.exhausted = False
        """True if the search has tried everything, which proves that no valid order exists."""
        self.final = component.initial
        """The state after the order that was found."""
        self._moves = component.moves
        times = []
        for number, move in enumerate(self._moves):
            times.append((move.operation.called, False, number))
            if move.observed is not None:
                times.append((returned_at(move.operation), True, number))
        self._events = [(number, is_return) for _, is_return, number in sorted(times)]
        """Calls and returns in the order of time. At equal times calls come first, because the two may overlap."""
        self._unknown = [
            (event, number) for event, (number, _) in enumerate(self._events) if self._moves[number].observed is None
        ]

    def run(self) -> list[int] | None:
        """Return a valid order, as a list of move numbers. Returns None if there is none (`exhausted` is then set), or
        if the search has given up after trying `configurations_max` candidate orders."""
        visited: dict[tuple[int, State, frozenset[int]], list[frozenset[int]]] = {}
        start = _Configuration(0, self.component.initial, frozenset(), frozenset(), None)
        stack: list[Iterator[_Configuration]] = [iter([start])]
        while stack:
            configuration = next(stack[-1], None)
            if configuration is None:
                stack.pop()
                continue
            configuration = self._advance(configuration)
            if configuration.event == len(self._events):
                self.final = configuration.state
                order = _order(configuration.path)
                invariant(explains(self.component, order), "an order that is found explains every reply")
                return order
            key = configuration.event, configuration.state, configuration.waiting
            before = visited.setdefault(key, [])
            if any(used <= configuration.used for used in before):
                # An earlier visit to this point could place all operations of unknown outcome that this one can.
                continue
            if self.tried >= self.configurations_max:
                return None
            self.tried += 1
            before.append(configuration.used)
            stack.append(self._next(configuration))
        self.exhausted = True
        return None

    def _advance(self, at: _Configuration) -> _Configuration:
        """Skip ahead to the first return of a move that is not placed yet, or to the end. Moves that are called on the
        way become `waiting`, except for those that change nothing and already fit, which are placed at once."""
        waiting, path = set(at.waiting), at.path
        for event in range(at.event, len(self._events)):
            number, is_return = self._events[event]
            if is_return:
                if number in waiting:
                    return _Configuration(event, at.state, frozenset(waiting), at.used, path)
            elif self._moves[number].observed is not None:
                if self._fits(at.state, self._moves[number]):
                    path = path, number
                else:
                    waiting.add(number)
        return _Configuration(len(self._events), at.state, frozenset(waiting), at.used, path)

    def _fits(self, state: State, move: Move) -> bool:
        return move.changes_nothing and bool(self.component.successors(state, move))

    def _next(self, at: _Configuration) -> Iterator[_Configuration]:
        """Yield the ways to extend the order by one operation. Operations with the lowest revisions come first, because
        they most likely happened next."""
        unknown = [number for called, number in self._unknown if called < at.event and number not in at.used]
        known = [*at.waiting, *(number for number in unknown if self._moves[number].rev is not None)]
        for number in sorted(known, key=lambda number: self._moves[number].order):
            yield from self._place(at, number, known)
        # Operations of unknown outcome that have equal commands are interchangeable, so try only the first.
        guesses: dict[Command, int] = {}
        for number in unknown:
            if self._moves[number].rev is None:
                guesses.setdefault(self._moves[number].command, number)
        for number in guesses.values():
            yield from self._place(at, number, known)

    def _place(self, at: _Configuration, number: int, known: Sequence[int]) -> Iterator[_Configuration]:
        """Yield the configurations that result from placing the move `number` next. There are none if its reply doesn't
        fit, or if it would use up the revision of another move in `known`."""
        move, moves = self._moves[number], self._moves
        _, rows_before = at.state
        for state in self.component.successors(at.state, move):
            last_rev, rows = state
            if move.observed is None and rows == rows_before:
                continue  # if an operation of unknown outcome changes no key, it can just as well be left out
            if any((rev := moves[n].rev) is not None and rev <= last_rev for n in known if n != number):
                continue
            fitting = [n for n in at.waiting if n != number and self._fits(state, moves[n])]
            path: _Path = (at.path, number)
            for n in fitting:
                path = path, n
            used = at.used | {number} if move.observed is None else at.used
            yield _Configuration(at.event, state, at.waiting.difference(fitting, (number,)), used, path)


def _order(path: _Path) -> list[int]:
    order = []
    while path is not None:
        path, number = path
        order.append(number)
    return order[::-1]
