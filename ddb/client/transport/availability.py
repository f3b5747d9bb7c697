"""One record of the cluster's availability, which all calls of a client share.

Calls note when a majority last served them, and how each node has failed since. So a call that had no time to ask every
node can still report the real cause (final_error.py).

With `fail_fast`, the record is also a *circuit breaker*: aio/outages/outage_monitor.py declares an outage, and calls
then fail without waiting. That verdict expires unless the monitor renews it, so a monitor that has stopped, as after a
fork, can't block a client forever.

Nothing here does I/O or reads a clock.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Container
from typing import Final

from ddb.errors import DdbError, Overloaded, Unreachable

EMPTY_READ: Final = {"op": "count", "start": "", "end": ""}
"""The cheapest request that needs a majority. Every user may send it."""
PROBE: Final = dict(EMPTY_READ)
"""The monitor's copy, which calls recognize by its identity."""
RECENT_S: Final = 10.0  # an older failure is not reported any more
ANSWER_KEPT_S: Final = 2.0  # a timeout doesn't replace a failure that is this recent, as its call may have had no time


class Availability:
    """The recent successes and failures of one client's calls."""

    def __init__(self) -> None:
        self.served_at = -math.inf  # when a majority last served a call
        self.served_by: str | None = None  # through the node at this address
        self._failures: dict[str, tuple[float, DdbError]] = {}  # by address: when and how that node last failed
        # The fields below are set only with `fail_fast`.
        self.resume_monitor: Callable[[], None] | None = None
        self.monitored_until = -math.inf
        self.needs_survey = False  # True until a node reports a recent leader, or the monitor has asked all nodes
        self.failing_since = -math.inf  # when the first probe since `served_at` began, or the nodes lost their leader
        self.failover_s = math.inf  # how long probes must fail before that counts as an outage
        self.cause: DdbError = Unreachable("No server has answered.")  # the error of the latest probe

    def note_failure(self, address: str, error: DdbError, now: float) -> None:
        """Record the `error` of an attempt at `address`, if any other call would have failed there, too."""
        at, earlier = self._failures.get(address, (-math.inf, error))
        if "late" in error.fields and "late" not in earlier.fields and at > max(self.served_at, now - ANSWER_KEPT_S):
            return
        if is_outage(error):
            self._failures[address] = (now, copy.copy(error))  # without its traceback

    def failures(self, now: float) -> dict[str, DdbError]:
        """By address, how each node has failed since a majority last served a call."""
        since = max(self.served_at, now - RECENT_S)
        return {address: copy.copy(error) for address, (at, error) in self._failures.copy().items() if at > since}

    def is_down(self, now: float) -> bool:
        """Whether the monitor has declared an outage."""
        is_failing = self.served_at < self.failing_since <= now - self.failover_s
        return is_failing and now < self.monitored_until and self.resume_monitor is not None

    def refusal(self, now: float, needs_majority: bool = True, tried: Container[str] = ()) -> DdbError | None:
        """The error with which a request fails fast, or None if it should be sent. Starts the monitor if necessary.

        A request that needs no majority fails only if it has `tried` all nodes that still answer.
        """
        if (resume_monitor := self.resume_monitor) is not None and now >= self.monitored_until:
            resume_monitor()
        if not self.is_down(now):
            return None
        if not needs_majority and any(is_answer(error) for at, error in self.failures(now).items() if at not in tried):
            return None
        return type(self.cause)(
            f"The cluster has been unavailable for {now - self.failing_since:.0f} s, so calls fail without "
            f"waiting for it (`fail_fast`). {self.cause.message}"
        )

    def require(self, now: float) -> None:
        """Raise the `refusal` of a request that needs a majority, if there is one."""
        if self.resume_monitor is not None and (error := self.refusal(now)):
            raise error


def is_outage(error: DdbError) -> bool:
    """Whether `error` shows that a node or its majority is missing. An overloaded cluster still works."""
    return error.retry and not isinstance(error, Overloaded)


def is_answer(error: DdbError) -> bool:
    """Whether a server has sent `error`, as opposed to not answering at all."""
    return not isinstance(error, Unreachable) or "reached" in error.fields
