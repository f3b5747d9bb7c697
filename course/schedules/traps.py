"""Holds actions until they are triggered.

Such an action is called a trap, and its trigger is called an occasion. A `Pause` is triggered when a thread reaches its
line, and a `Mishap` when a matching message is sent.
"""

from collections.abc import Callable, Hashable

from course.schedules.actions import Mishap, Pause
from course.simulation.scheduler import scheduler

SLACK_S = 0.02  # in a shrunk run, a trigger may occur this much earlier than it originally did
INSTANT_S = 1e-5


Offer = Callable[[float], object]
"""A callback that sets a trap for the current occasion.

Its argument is the time for the trap. That time is later than the previous matching occasion, so that a replay triggers
the trap at the same point.
"""


class Traps[Trap: (Pause, Mishap)]:
    """Holds the traps that haven't been triggered yet, keyed by the occasion that triggers them."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, list[Trap]] = {}
        self._seen_at: dict[Hashable, float] = {}

    def add(self, occasion: Hashable, trap: Trap) -> None:
        """Register a trap to be triggered by this occasion."""
        self._waiting.setdefault(occasion, []).append(trap)

    def spring(self, occasion: Hashable, offer: Offer | None) -> Trap | None:
        """Report that an occasion has occurred. Remove and return the trap that it triggers, if any."""
        now = scheduler.now
        if offer and (at := max(self._seen_at.get(occasion, 0.0) + INSTANT_S, now - SLACK_S)) <= now:
            offer(at)
        self._seen_at[occasion] = now
        if occasion in self._waiting:
            for trap in self._waiting[occasion]:
                if trap.at <= now:
                    self._waiting[occasion].remove(trap)
                    return trap
        return None
