"""Waits until the writes that a call has given up can no longer be applied.

Suppose that `put("x", 1)` gets no answer and raises, and the program goes on with `put("x", 2)`. If the first put was
only delayed, it could arrive last and overwrite the second. So each attempt carries a deadline (deadlines.py), and a
call does not end before the deadlines of its unanswered attempts have passed.

Ctrl-C or a cancellation must end a call at once. Then the client's next writes and its `close` wait instead.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from ddb.client.transport.call_state import CallState
from ddb.client.transport.deadlines import Expiry
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import (
    Sleep,
    Steps,
)
from ddb.client.transport.timeouts import POLL_S
from ddb.errors import (
    DdbError,
    Overloaded,
)


def leaving_nothing_behind[T](calls: Sequence[CallState], steps: Steps[T]) -> Steps[T]:
    """Run the `steps` of `calls`, and then wait until their unanswered attempts have expired. If they are interrupted,
    record those attempts in `ClusterView.interrupted`, so that later writes wait for them."""
    first = calls[0]
    if first.cluster.interrupted:
        yield from outwait_interrupted(first.cluster, first.now, first.deadline_at)
    try:
        try:
            result = yield from steps
        except DdbError:
            yield from outwait(first, _unanswered(calls))
            raise
        if unanswered := _unanswered(calls):
            yield from outwait(first, unanswered)
        return result
    except BaseException:
        first.cluster.interrupted.update([one for one in _unanswered(calls) if one.at > first.now()])
        raise


def outwait(call: CallState, expiries: Sequence[Expiry], unless_after: float = math.inf) -> Steps[None]:
    """Sleep until all `expiries` have passed. Don't sleep at all if the last one is later than `unless_after`."""
    at = max([expiry.at for expiry in expiries], default=-math.inf)
    if call.now() < at <= unless_after:
        yield Sleep(at - call.now())


def outwait_interrupted(cluster: ClusterView, now: Callable[[], float], end_at: float = math.inf) -> Steps[None]:
    """Wait until the writes that were interrupted so far have expired, or have been answered after all. Raises
    Overloaded if the wait would last beyond `end_at`."""
    interrupted = cluster.interrupted
    for expiry in list(interrupted):
        while now() < expiry.at:
            if now() + POLL_S >= end_at:
                raise Overloaded(
                    "This write was not sent because an interrupted write may still be in flight; try again."
                )
            yield Sleep(POLL_S)
        interrupted.discard(expiry)


def _unanswered(calls: Sequence[CallState]) -> list[Expiry]:
    return [expiry for call in calls for expiry in call.unanswered]
