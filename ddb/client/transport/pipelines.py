"""Failover for several calls that are sent together, and must take effect in their order.

One connection keeps the order by itself. The difficulty is a retry: if a node refuses the first write and applies the
second, a retry of the first would undo the second. In a session that can't happen, because each write names the one
before it (attempts.py). Without a session, the refused write is not retried.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

from ddb.client.transport.abandoned_writes import leaving_nothing_behind, outwait
from ddb.client.transport.attempts import next_attempt
from ddb.client.transport.failover import Call
from ddb.client.transport.final_error import final_error
from ddb.client.transport.steps import (
    Answer,
    Outcome,
    Steps,
)
from ddb.errors import (
    BadRequest,
    DdbError,
    SessionExpired,
    Unauthorized,
    Unreachable,
)


def run_together(calls: Sequence[Call], optional: int = 0) -> Steps[list[Outcome]]:
    """Run `calls` so that they take effect in this order. Returns the outcome of each. It never raises the error of one
    call, because that would hide what the others have done.

    They go to the leader together. If it does not serve all of them, the first unserved call looks for a server on its
    own, like any call, and the others then follow it there. The first `optional` calls get one attempt at most, so they
    never keep the others waiting.
    """
    steps = _attempts_together(calls, optional)
    return steps if all(call.is_query for call in calls) else leaving_nothing_behind(calls, steps)


def _attempts_together(calls: Sequence[Call], optional: int) -> Steps[list[Outcome]]:
    outcomes: dict[Call, Outcome] = {}
    left = list(calls)
    # The server that served the last call that was sent on its own. The remaining calls go there unless the leader is
    # known to answer.
    served_by = None
    while left:
        first = left[0]
        cluster = first.cluster
        address = first.at or (cluster.leader if cluster.leader in cluster.answering else served_by)
        attempt = None
        is_open = not cluster.closed and not (cluster.availability.resume_monitor and first.refusal())
        if address in cluster.answering and is_open and first.now() < first.deadline_at:
            # If a request can't be encoded, the calls go one by one until that one has failed on its own.
            with contextlib.suppress(BadRequest):
                attempt = next_attempt(address, left)
        if attempt is not None:
            sent = left
            answers = yield from first.exchange(attempt)
            left = _settle(attempt.address, dict(zip(sent, answers, strict=True)), outcomes)
            left = _stop_after_expiry(left, outcomes)
            # An unanswered write that won't be resent may still arrive. Wait until it has expired, or it could
            # overwrite the later writes, which now go to another node.
            yield from outwait(first, [one for call in sent if not call.may_resend for one in call.unanswered])
        while left and left[0] in calls[:optional]:
            outcomes.setdefault(left.pop(0), Unreachable("The request was not sent because there is no known leader."))
        if left:
            first = left.pop(0)
            try:
                outcomes[first] = yield from first.try_servers()
                served_by = first.served_by
            except DdbError as error:
                outcomes[first] = error
                if first.gave_up or isinstance(error, Unauthorized):  # the other calls would fail in the same way
                    reason = error if error.definite else final_error(first)
                    if error.definite:  # it says more than the errors of their own first attempts
                        outcomes |= {call: error for call in left if call.first_unknown_outcome is None}
                    return [outcomes.get(call, reason) for call in calls]
                yield from outwait(first, first.unanswered)
                left = _stop_after_expiry(left, outcomes)
    return [outcomes[call] for call in calls]


def _stop_after_expiry(left: list[Call], outcomes: dict[Call, Outcome]) -> list[Call]:
    """Return the calls in `left` that may still be sent. If an expired session has refused a write, the writes of other
    sessions must not overtake it. They fail likewise, so that the caller can send them all in a new session."""
    error = next((one for one in outcomes.values() if isinstance(one, SessionExpired) and one.definite), None)
    stopped = {call: error for call in left if error and call.is_in_session and call.first_unknown_outcome is None}
    outcomes |= stopped
    return [call for call in left if call not in stopped]


def _settle(address: str, answers: Mapping[Call, Answer], outcomes: dict[Call, Outcome]) -> list[Call]:
    """Record in `outcomes` the answer to each call that was sent to `address`. Returns the calls to send again."""
    to_resend: list[Call] = []
    for call, answer in answers.items():
        try:
            outcomes[call] = call.judge(address, answer)
            # This read must see the earlier writes, which are about to be retried. So repeat the read after them.
            if to_resend and call.is_query and call.is_harmless:
                to_resend.append(call)
                continue
        except DdbError as error:
            final = call.note_failure(address, error)
            outcomes[call] = final or call.first_unknown_outcome or error
            if final is None:
                to_resend.append(call)
            if final is None or final.definite:
                continue
        # This call took effect, or may have. So an earlier call that was refused must not be retried, because it would
        # take effect out of order. An earlier call whose outcome is unknown is still retried, to find that out.
        if to_resend:
            to_resend = [early for early in to_resend if early.first_unknown_outcome is not None]
    return to_resend
