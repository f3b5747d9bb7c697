"""How long calls may wait."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ddb.clock import now
from ddb.errors import BadRequest

LAST_S: Final = 2.0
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
    end_s = now() + seconds(timeout_s, "timeout_s")
    return lambda: max(end_s - now(), 0.0)


class Deadline:
    """When a call that waits for others must end. It begins now.

    `wait_s` limits how long it waits for other programs (None: for ever). The cluster has LAST_S more to answer, and
    `timeout_s` for each request.
    """

    def __init__(self, wait_s: float | None, timeout_s: float) -> None:
        for_ever = wait_s is None or seconds(wait_s, "wait_s") >= SECONDS_MAX
        self._timeout_s = timeout_s
        self._until_s = None if for_ever else now() + max(wait_s or 0.0, 0.0)

    def end(self) -> None:
        """Wait for others no longer."""
        self._until_s = now()

    @property
    def wait_s(self) -> float:
        """How long to wait for others from now on."""
        return SECONDS_MAX if self._until_s is None else max(self._until_s - now(), 0.0)

    @property
    def timeout_s(self) -> float:
        """How long the next request may take."""
        if self._until_s is None:
            return self._timeout_s
        return max(min(self._until_s + LAST_S - now(), self._timeout_s), 0.0)
