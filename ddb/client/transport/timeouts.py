"""How long calls may wait."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from ddb.errors import BadRequest
from ddb.util.clock import now

BRIEF_S: Final = 1.0
BRIEF_ROUND_TRIPS: Final = 4  # a new secured connection takes about as many
SECONDS_MAX: Final = 1e6  # eleven days: systems count milliseconds in 31 bits


def seconds(given: float, name: str) -> float:
    """Check the number of seconds `given` as the argument `name`, and limit it to SECONDS_MAX. Raises BadRequest."""
    if not isinstance(given, int | float) or isinstance(given, bool):
        raise BadRequest(f"`{name}` must be a number of seconds, not of type {type(given).__name__}.")
    if given != given:
        raise BadRequest(f"`{name}` must be a number of seconds, not NaN.")
    return given if given < SECONDS_MAX else SECONDS_MAX


def countdown(timeout_s: float | None) -> Callable[[], float | None]:
    """A function that returns what is left of a `timeout_s` that begins now, for a call of several requests."""
    if timeout_s is None:
        return lambda: None
    end_at = now() + seconds(timeout_s, "timeout_s")
    return lambda: max(end_at - now(), 0.0)


def brief_s(round_trip_s: float) -> float:
    """How long to wait for a step whose lateness ends no call, because there is another way to go on."""
    return BRIEF_S + BRIEF_ROUND_TRIPS * round_trip_s


class Deadline:
    """Until when a call waits for other programs: for `wait_s` from now on, or for ever if that is None.

    It does not limit the call's requests. Each of them has the client's `timeout_s`.
    """

    def __init__(self, wait_s: float | None) -> None:
        for_ever = wait_s is None or seconds(wait_s, "wait_s") >= SECONDS_MAX
        self._end_at = math.inf if for_ever else now() + max(wait_s or 0.0, 0.0)

    def end(self) -> None:
        """Wait for others no longer."""
        self._end_at = now()

    @property
    def wait_s(self) -> float:
        """How long to wait for others from now on."""
        return min(max(self._end_at - now(), 0.0), SECONDS_MAX)
