"""Deadlines: a client says by when its write must begin, on this node's own clock (docs/protocol.md, "Deadlines").

A node can't know how old a request is. It may have waited in a proxy, or the kernel may have retransmitted it, long
after the client gave up on it and wrote something newer. So the client reads the node's clock with `ping`, adds the
time that it is willing to wait, and sends the sum with its write. The two machines' clocks need not agree.

Invariant: a deadline that was computed for another node, or before a restart, is refused. Each start adds a new random
offset to the clock, so such a deadline is years in the past or in the future.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ddb.errors import BadRequest, Overloaded

AHEAD_MS_MAX: Final = 3_600_000  # a deadline more than an hour ahead is refused: it must come from another clock


class DeadlineClock:
    """The clock that a node shows its clients: the monotonic clock `now` in milliseconds, plus `random_ms`."""

    def __init__(self, now: Callable[[], float], random_ms: int) -> None:
        self._now = now
        self._random_ms = random_ms

    def read_ms(self) -> int:
        """The current time on this clock, as `ping` reports it."""
        return self._random_ms + int(1000 * self._now())

    def begin_by(self, deadline_ms: object, now: float) -> float:
        """Convert the `deadline` of a request to a time on the monotonic clock.

        Raises BadRequest if it is not an integer, and Overloaded if it has passed or comes from another clock.
        """
        if type(deadline_ms) is not int:
            raise BadRequest(
                "`deadline` must be an integer: the `clock` from this node's ping reply plus a timeout in milliseconds."
            )
        now_ms = self._random_ms + int(1000 * now)
        if not now_ms < deadline_ms <= now_ms + AHEAD_MS_MAX:
            raise Overloaded(
                "The write was not applied because its deadline has passed or is not based on this node's clock. Send "
                "it again.",
                resend=True,
            )
        return (deadline_ms - self._random_ms) / 1000
