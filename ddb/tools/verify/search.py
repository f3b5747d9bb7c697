"""The search for an order of operations that explains what all clients were told.

An operation takes effect at one moment between its call and its return. Wing and Gong (1993) try at each step all
operations that may come next, and go back when none fits. Three additions keep that fast:

- A configuration that was tried before is not tried again (Lowe 2017).
- An operation is placed as late as possible: only when one must be, because it returns now (Lowe 2017).
- Operations that changed nothing are placed as soon as they fit, because that can't prevent anything.

The revisions that clients were told say where to look first. It never decides that an order is right: `explains` plays
each order that was found once more.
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
"""A configuration takes some 500 bytes."""


def explains(component: Component, order: Sequence[int]) -> bool:
    """Whether this `order` of moves contains all that were done, respects their times, and makes each reply right."""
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
    """When an operation returned. One of unknown outcome may still take effect, so it never returned."""
    if operation.returned is None or operation.outcome is not Outcome.DONE:
        return float("inf")
    return operation.returned


_Path = tuple["_Path", int] | None
"""The path before, and the move that was placed last."""


@dataclass(frozen=True, slots=True)
class _Configuration:
    """A point in the search: the next event, the state, and what can be placed."""

    event: int
    state: State
    waiting: frozenset[int]
    """Moves that were called, are not placed, and will return."""
    used: frozenset[int]
    """Moves of unknown outcome that were placed."""
    path: _Path


class Search:
    """Searches an order of one component's moves. Call `run` once."""

    def __init__(self, component: Component, configurations_max: int) -> None:
        self.component = component
        self.configurations_max = configurations_max
        self.tried = 0
        self.exhausted = False
        """Whether there is no order, because everything was tried."""
        self.final = component.initial
        """The state after the order that was found."""
        self._moves = component.moves
        times = []
        for number, move in enumerate(self._moves):
            times.append((move.operation.called, False, number))
            if move.told is not None:
                times.append((returned_at(move.operation), True, number))
        self._events = [(number, is_return) for _, is_return, number in sorted(times)]
        """Calls and returns in the order of time. At equal times calls come first, because the two may overlap."""
        self._unknown = [
            (event, number) for event, (number, _) in enumerate(self._events) if self._moves[number].told is None
        ]

    def run(self) -> list[int] | None:
        """An order that explains everything, as numbers of moves. None if there is none, or too much to try."""
        met: dict[tuple[int, State, frozenset[int]], list[frozenset[int]]] = {}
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
            before = met.setdefault(key, [])
            if any(used <= configuration.used for used in before):
                continue  # with more unknown moves left, nothing was found either
            if self.tried >= self.configurations_max:
                return None
            self.tried += 1
            before.append(configuration.used)
            stack.append(self._next(configuration))
        self.exhausted = True
        return None

    def _advance(self, at: _Configuration) -> _Configuration:
        """Go on to the next return of a move that is not placed, or to the end."""
        waiting, path = set(at.waiting), at.path
        for event in range(at.event, len(self._events)):
            number, is_return = self._events[event]
            if is_return:
                if number in waiting:
                    return _Configuration(event, at.state, frozenset(waiting), at.used, path)
            elif self._moves[number].told is not None:
                if self._fits(at.state, self._moves[number]):
                    path = path, number
                else:
                    waiting.add(number)
        return _Configuration(len(self._events), at.state, frozenset(waiting), at.used, path)

    def _fits(self, state: State, move: Move) -> bool:
        return move.steady and bool(self.component.successors(state, move))

    def _next(self, at: _Configuration) -> Iterator[_Configuration]:
        """The configurations after placing one more move, the most promising first."""
        unknown = [number for called, number in self._unknown if called < at.event and number not in at.used]
        known = [*at.waiting, *(number for number in unknown if self._moves[number].rev is not None)]
        for number in sorted(known, key=lambda number: self._moves[number].order):
            yield from self._place(at, number, known)
        guesses: dict[Command, int] = {}  # of moves that ask for the same, the one called first
        for number in unknown:
            if self._moves[number].rev is None:
                guesses.setdefault(self._moves[number].command, number)
        for number in guesses.values():
            yield from self._place(at, number, known)

    def _place(self, at: _Configuration, number: int, known: Sequence[int]) -> Iterator[_Configuration]:
        """The configurations after placing this move. There are none if it doesn't fit, or if another one can't any
        more."""
        move, moves = self._moves[number], self._moves
        for state in self.component.successors(at.state, move):
            if move.told is None and state[1] == at.state[1]:
                continue  # it may as well not have happened
            if any((rev := moves[n].rev) is not None and rev <= state[0] for n in known if n != number):
                continue
            fitting = [n for n in at.waiting if n != number and self._fits(state, moves[n])]
            path: _Path = (at.path, number)
            for n in fitting:
                path = path, n
            used = at.used | {number} if move.told is None else at.used
            yield _Configuration(at.event, state, at.waiting.difference(fitting, (number,)), used, path)


def _order(path: _Path) -> list[int]:
    order = []
    while path is not None:
        path, number = path
        order.append(number)
    return order[::-1]
