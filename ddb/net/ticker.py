"""A node's periodic tick, which *rests* while the node is idle.

Waking up costs an idle process more than the tick itself. So a node that has nothing to do ticks only about once for
each heartbeat. The usual rate returns in the turn of the event loop that brings work.

Invariants:
- No two ticks are planned more than REST_MAX_S apart. So a rest is never mistaken for a pause of the process (PAUSE_S
  in loop.py, LATE_S in engine/lease_expiry.py).
- After a turn that brings work, the next tick comes within `tick_s`, as it would without a rest.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ddb.net.loop import Loop

REST_MAX_S: Final = 0.125
REST_MIN_TICKS: Final = 3  # a node whose rests would be shorter than this many ticks gains too little, and takes none
TURNS_MAX: Final = 20  # with more turns in one rest, asking after each whether it brought work costs more than ticking
AWAKE_S: Final = 0.5  # after it has found work, the ticker keeps the usual rate for this long before it asks again


class Ticker:
    """Calls `tick` every `tick_s`, but less often while `is_idle()`.

    `rest_s()` says how long an idle node can wait for its next tick, which is about `heartbeat_s`. The owner calls
    `turn` at the end of each turn of the `loop`.
    """

    def __init__(
        self,
        loop: Loop,
        tick_s: float,
        heartbeat_s: float,
        tick: Callable[[], None],
        is_idle: Callable[[], bool],
        rest_s: Callable[[], float],
    ) -> None:
        self.is_resting = False
        self._loop = loop
        self._tick_s = tick_s
        self._tick = tick
        self._is_idle = is_idle
        self._rest_s = rest_s
        self._may_rest = min(heartbeat_s, REST_MAX_S) >= REST_MIN_TICKS * tick_s
        self._ask_at = loop.now() + AWAKE_S
        self._due_at: float | None = None  # when the current rest ends; None until `turn` has planned it
        self._turns = 0  # since the last tick
        self._timer = loop.every(tick_s, self._on_tick)

    def _on_tick(self) -> None:
        self._tick()
        now = self._loop.now()
        if self._may_rest and now >= self._ask_at:
            self._ask_at = now + AWAKE_S
            if self._is_idle():
                self._timer.cancel()
                self._due_at = None
                self._turns = 0
                self.is_resting = True

    def turn(self) -> None:
        """While resting: wake up if this turn has brought work, and otherwise plan the next tick."""
        self._turns += 1
        if self._turns > TURNS_MAX or not self._is_idle():
            self.wake()
        elif self._due_at is None:
            rest_s = min(self._rest_s(), REST_MAX_S)
            self._due_at = self._loop.now() + rest_s
            self._timer = self._loop.call_later(rest_s, self._on_rested)

    def _on_rested(self) -> None:
        self._due_at = None
        self._turns = 0
        self._tick()

    def wake(self) -> None:
        """Return to the usual rate, if the ticker rests."""
        if not self.is_resting:
            return
        self.is_resting = False
        now = self._loop.now()
        self._ask_at = now + AWAKE_S
        # Half a tick is the average wait at the usual rate. A tick at once would be too early after the leader's death:
        # the other members would get this one's pre-vote before they have noticed, and refuse it.
        delay_s = self._tick_s / 2
        if self._due_at is not None:
            delay_s = min(delay_s, max(0.0, self._due_at - now))
        self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, self._resume)

    def _resume(self) -> None:
        self._timer = self._loop.every(self._tick_s, self._on_tick)
        self._tick()
