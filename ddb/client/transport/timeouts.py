"""How long calls may wait."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from ddb.errors import BadRequest
from ddb.util.clock import now

READ_ATTEMPT_S: Final = 1.0  # the timeout of the first attempt at a request that may be resent
PROBE_TIMEOUT_S: Final = 1.0  # for the client's own ping, status and nodes requests
UNVERIFIED_TIMEOUT_S: Final = 0.2  # for the first probe of an address that may lead nowhere
BACKOFF_FIRST_S: Final = 0.01  # the longest pause after the first round of failures; it doubles with each round
BACKOFF_MAX_S: Final = 0.5
BRIEF_S: Final = 1.0
BRIEF_ROUND_TRIPS: Final = 4  # about as many as it takes to open a TLS connection and get a reply
SECONDS_MAX: Final = 1e6  # eleven days; system calls take their timeouts as milliseconds in 31 bits


def seconds(given: float, name: str) -> float:
    """Check the number of seconds `given` as the argument `name`, and limit it to SECONDS_MAX. Raises BadRequest."""
    if not isinstance(given, int | float) or isinstance(given, bool):
        raise BadRequest(f"`{name}` must be a number of seconds, not of type {type(given).__name__}.")
    if given != given:
        raise BadRequest(f"`{name}` must be a number of seconds, not NaN.")
    return given if given < SECONDS_MAX else SECONDS_MAX


def countdown(timeout_s: float | None) -> Callable[[], float | None]:
    """Start a timer of `timeout_s`, and return a function that tells how much of it is left. A call that makes several
    requests uses it to share one timeout among them."""
    if timeout_s is None:
        return lambda: None
    end_at = now() + seconds(timeout_s, "timeout_s")
    return lambda: max(end_at - now(), 0.0)


def brief_s(round_trip_s: float) -> float:
    """Return a short timeout for a request whose failure does not fail the call, because the call has a fallback."""
    return BRIEF_S + BRIEF_ROUND_TRIPS * round_trip_s


class Deadline:
    """The limit on how long a call waits for other programs, for example for a lock: `wait_s` from now, or for ever if
    that is None.

    It does not limit the call's requests. Each of them has the client's `timeout_s`.
    """

    def __init__(self, wait_s: float | None) -> None:
        for_ever = wait_s is None or seconds(wait_s, "wait_s") >= SECONDS_MAX
        self._end_at = math.inf if for_ever else now() + max(wait_s or 0.0, 0.0)

    def end(self) -> None:
        """Let the deadline pass now."""
        self._end_at = now()

    @property
    def wait_s(self) -> float:
        """The seconds that are left, or 0 if the deadline has passed."""
        return min(max(self._end_at - now(), 0.0), SECONDS_MAX)
