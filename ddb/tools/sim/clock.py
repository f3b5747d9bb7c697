"""Simulated time: a queue of events that a single thread processes in order.

Time jumps from one event to the next, so waiting costs nothing. Events that are due at the same time happen in the
order in which they were scheduled, so a run depends on its seed alone.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Protocol


class Actor(Protocol):
    """A simulated host that events can belong to. Its pending events are dropped when its program ends."""

    # Counts how often the host's program has ended. An event that was scheduled under an older count is dropped.
    life: int

    def happens(self, fn: Callable[..., None], args: tuple[Any, ...]) -> None:
        """Call `fn(*args)` on this host, now or as soon as it can."""


class Clock:
    """The time `now` in simulated seconds, and the events to come. `steps` counts the events so far."""

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self._heap: list[tuple[float, int, Actor | None, int, Callable[..., None], tuple[Any, ...]]] = []
        self._number = 0

    def at(self, when: float, actor: Actor | None, fn: Callable[..., None], *args: Any) -> None:
        """Schedule `fn(*args)` for the time `when`. With an `actor`, the call runs on that host, and is dropped if the
        host's program has ended by then."""
        self._number += 1
        heappush(self._heap, (when, self._number, actor, 0 if actor is None else actor.life, fn, args))

    def after(self, delay_s: float, actor: Actor | None, fn: Callable[..., None], *args: Any) -> None:
        """Schedule `fn(*args)` for `delay_s` from now."""
        self.at(self.now + delay_s, actor, fn, *args)

    def run(self, until: float, steps: int) -> bool:
        """Run up to `steps` events that are due before the time `until`. If fewer are due, advance the time to `until`
        and return False."""
        heap = self._heap
        while steps > 0:
            if not heap or heap[0][0] >= until:
                self.now = max(self.now, until)
                return False
            when, _, actor, life, fn, args = heappop(heap)
            if actor is not None and actor.life != life:
                continue
            self.now = when
            self.steps += 1
            steps -= 1
            if actor is None:
                fn(*args)
            else:
                actor.happens(fn, args)
        return True

    def step(self, until: float) -> bool:
        """Run the next event if it is due before the time `until`. Returns whether there was one."""
        return self.run(until, 1)
