"""How long calls may wait."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from ddb.errors import BadRequest
from ddb.util.clock import now

READ_ATTEMPT_S: Final = 1.0  # the timeout of the first attempt at a request that may be resent
PROBE_TIMEOUT_S: Final = 1.0  # the timeout of a probe: the client's own `ping`, `status` or `nodes` request
UNVERIFIED_TIMEOUT_S: Final = 0.2  # the timeout of the first probe of an address that is not known to work
# When all servers have failed, a call pauses for a random time up to this limit. The limit doubles after each pause, up
# to BACKOFF_MAX_S.
BACKOFF_FIRST_S: Final = 0.01
BACKOFF_MAX_S: Final = 0.5
FAR_S: Final = 0.5  # background work assumes that a round trip takes this long, until the client has measured one
BRIEF_S: Final = 1.0
# `brief_s` adds this many round trips to BRIEF_S: about as many as it takes to open a TLS connection and get a reply.
BRIEF_ROUND_TRIPS: Final = 4
# A longer timeout is cut to this, about eleven days, because system calls take timeouts as milliseconds in 31 bits.
SECONDS_MAX: Final = 1e6
LOOK_S: Final = 0.2
POLL_S: Final = 0.005  # how often a call checks on something that it expects within moments


def seconds(given: float, name: str) -> float:
    """Return the seconds `given` as the argument `name`, cut to SECONDS_MAX. Raises BadRequest if that is not a
    number."""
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

    @property
    def is_endless(self) -> bool:
        """Whether it never passes by itself."""
        return self._end_at == math.inf

    @property
    def is_withdrawn(self) -> bool:
        """Whether the caller no longer wants what it has waited for, even if that is free now."""
        return False


class Until(Deadline):
    """A deadline that passes as soon as `is_over()` is true. Until then it is always LOOK_S away, so that a waiter
    asks again. That works with any kind of event, and with a flag that a signal's handler sets."""

    def __init__(self, is_over: Callable[[], bool]) -> None:
        super().__init__(None)
        self._is_over = is_over

    @property
    def wait_s(self) -> float:
        return 0.0 if self._is_over() else LOOK_S

    @property
    def is_withdrawn(self) -> bool:
        return self._is_over()
