"""The state of one call: what kind of request it has, and what has happened to its attempts so far.

failover.py has the loop that drives a call. The other files of the failover read and update this state.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping
from typing import Any, Final

from ddb.client.transport import timeouts
from ddb.client.transport.availability import PROBE
from ddb.client.transport.deadlines import SMALL_BYTES, Expiry
from ddb.client.transport.servers import ClusterView, is_local
from ddb.client.transport.steps import (
    Answer,
    Exchange,
    Failed,
    Steps,
    is_success,
)
from ddb.errors import (
    DdbError,
)
from ddb.protocol.operations import Action, Ordering, Retry, properties

# The time that the client reserves for a reply to travel back. A very short timeout reserves less.
ANSWER_S: Final = 0.1
# A write that can't be repeated starts no retry this close to the call's deadline, because the reply might come too
# late. A short call keeps a smaller margin (`last_attempt_at`).
LAST_ATTEMPT_S: Final = 0.5
# These aliases save time in every call, because looking up a member of an enum is slow.
_HARMLESS, _IDEMPOTENT, _IN_SESSION = Retry.HARMLESS, Retry.IDEMPOTENT, Retry.IN_SESSION
_QUERY, _ADMINISTER, _READ = Action.QUERY, Action.ADMINISTER, Ordering.READ


class CallState:
    """The state of a call that sends `request` to the leader, or only to the address `at`, until it is served or
    `timeout_s` is over.

    `now` is a monotonic clock, and `rng` chooses the pauses. An unknown operation is treated like a write. With
    `repeat`, the program declares that applying the write twice does no harm.
    """

    def __init__(
        self,
        cluster: ClusterView,
        request: Mapping[str, Any],
        at: str | None,
        timeout_s: float,
        now: Callable[[], float],
        rng: random.Random,
        repeat: bool = False,
    ) -> None:
        self.cluster = cluster
        self.request = dict(request)
        self.at = at or next(filter(is_local, cluster.given), None)
        # Whether this call updates `ClusterView.state`. A call to one chosen node does not, because its outcome says
        # nothing about the cluster as a whole.
        self.sets_state = at is None
        self.now = now
        self.rng = rng
        self.began_at = now()
        self.deadline_at = self.began_at + timeout_s
        operation = properties(self.request.get("op"))
        self.is_idempotent = operation.retry is _IDEMPOTENT
        self.is_query = operation.action is _QUERY
        self.is_in_session = operation.retry is _IN_SESSION and "client" in self.request and "seq" in self.request
        self.is_harmless = operation.retry is _HARMLESS  # a read, or a request such as a lease's keep-alive
        self.is_repeatable_write = repeat or self.is_idempotent or self.is_in_session
        # True if the request may be sent again although an earlier attempt may have been applied.
        self.may_resend = self.is_harmless or self.is_repeatable_write
        self.is_node_local = operation.local or self.request.get("read") == "stale"  # True if it needs no leader
        # True if only a majority can serve the call, so that its outcome shows whether the cluster is available.
        self.needs_majority = (
            at is None and not self.is_node_local and (not self.is_query or operation.ordering is _READ)
        )
        self.is_probe = request is PROBE
        # A program's choice of an address overrides what the client knows. `at` may also come from `Client.servers`.
        self.is_chosen = self.at is not None and (self.at not in cluster.learnt or self.at in cluster.given)
        self.tried: set[str] = set()  # the servers that have failed since the call's last backoff pause
        self.failures: dict[str, DdbError] = {}  # the most telling error of each server, by address
        self.refused_at = 0.0  # when a server last answered with an error
        self.registry_failures: dict[str, DdbError] = {}  # why the registry did not answer, by address
        # The error of the first attempt at a repeatable write that may have been applied.
        self.first_unknown_outcome: DdbError | None = None
        self.served_by: str | None = None  # the address of the server that has served the call
        self.gave_up = False  # True once the call has run out of time
        # The upper limit of the next random pause. Probes continue throughout an outage, so they must be gentle.
        self.pause_s = timeouts.BACKOFF_MAX_S if self.is_probe else timeouts.BACKOFF_FIRST_S
        self.attempt_s = timeouts.READ_ATTEMPT_S  # the timeout of one attempt, if the request may be resent
        # The least time between sending a write and its deadline. It grows when a node refuses the write as too late. A
        # request that changes the members or the leader gets the call's whole time, because the node waits for such a
        # change to finish only until the write's deadline.
        self.window_min_s = math.inf if operation.action is _ADMINISTER else 0.0
        self.expiry: Expiry | None = None  # the deadline of the latest attempt at a write
        self.unanswered: list[Expiry] = []  # the deadlines of attempts that may still reach a node

    def last_attempt_at(self) -> float:
        """Return the last moment at which a retry may begin.

        Two kinds of request stop early, to leave time for the reply. Without its reply, a write that can't be repeated
        would end as OutcomeUnknown, and a `status` request would make a healthy node look dead.
        """
        if self.may_resend and self.request.get("op") != "status":
            return self.deadline_at
        answer_s = 0.0 if self.expiry is None or not self.expiry.sent_at else 2 * ANSWER_S
        answer_s += self.cluster.round_trip_s()
        return self.deadline_at - max(min(LAST_ATTEMPT_S, (self.deadline_at - self.began_at) / 10), answer_s)

    def must_check_cluster(self, address: str) -> bool:
        """Whether the node at `address` must first show that it belongs to the client's cluster. An address that the
        user has chosen needs no check."""
        return not self.is_chosen and self.cluster.is_learnt(address)

    def refusal(self) -> DdbError | None:
        """The error with which the call fails fast, if any. A keep-alive never does, because its lease could expire
        before the monitor notices that the cluster is back."""
        if self.is_probe or not self.sets_state or self.request.get("op") == "lease_keepalive":
            return None
        return self.cluster.availability.refusal(self.now(), self.needs_majority, self.failures)

    def exchange(self, step: Exchange) -> Steps[list[Answer]]:
        """Yield `step`, and return its answers. Also record how long writes take. If no answer comes, or the call is
        interrupted, mark the server as failed, so that the next call prefers another one."""
        answers: list[Answer] = []
        expiry = step.expiry
        pace = self.cluster.pace
        try:
            if expiry is not None and expiry.size >= SMALL_BYTES:
                pace.under_way.add(expiry)
            answers += yield step._replace(chosen=True) if self.is_chosen else step
            if expiry is not None and expiry.sent_at and is_success(answers[-1]):
                pace.answered(expiry, self.now())
            return answers
        finally:
            if expiry is not None:
                pace.under_way.discard(expiry)
                if not answers and not (self.is_harmless and len(step.payloads) == 1):  # interrupted, but maybe sent
                    self.unanswered.append(expiry)
            if not answers or isinstance(answers[-1], Failed):
                late = any(isinstance(answer, Failed) and answer.late for answer in answers)
                self.cluster.missed(step.address, self.now(), late)
