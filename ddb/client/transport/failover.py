"""Failover: how a request finds a server that serves it, and when it is sent again.

Any node takes any request, and a follower forwards it to the leader if necessary. A call repeats these steps:

1. Choose a server, normally the leader (routing.py).
2. Send the request, with a timeout for this attempt (attempts.py).
3. Judge the answer. A success or a lasting error ends the call. After any other failure, try the next server.
4. When all servers have failed, sleep for a random time that grows (exponential backoff with full jitter), and begin a
   new round. If the time is up, raise the most helpful error (final_error.py).

Nothing here does I/O or reads a clock. A call is a generator: it yields an `Exchange` or a `Sleep` (steps.py), and gets
the answers back. connections.py and aio_connections.py carry out these steps, and so do the simulator and tests.

Invariants:
- A write is never sent twice, unless the first attempt certainly did nothing, the write has a session's sequence
  number, or doing it twice does no harm. An attempt certainly did nothing if its last byte was never sent, or if the
  server's error is `definite`.
- If a write fails, and any of its attempts may have been applied, the error is not `definite`.
- When a call has ended, no node can begin one of its attempts any more (abandoned_writes.py).
- A write that can't be repeated only goes to a server that has answered before (probes.py).
- A request to an address that the user did not give has `check_cluster` in its `Exchange` (servers.py says why).
- With `fail_fast`, no attempt begins during an outage (availability.py).
- Every call ends by its deadline, if each of its steps does.
"""

from __future__ import annotations

import contextlib
from typing import Any

from ddb.client.transport import timeouts
from ddb.client.transport.abandoned_writes import leaving_nothing_behind, outwait
from ddb.client.transport.attempts import next_attempt
from ddb.client.transport.availability import is_answer
from ddb.client.transport.call_state import CallState
from ddb.client.transport.final_error import clearer, final_error, trusts_nobody, unreachable
from ddb.client.transport.probes import ask_registry, greet, learn_members
from ddb.client.transport.routing import fair_share_s, next_server, unverified_timeout_s
from ddb.client.transport.steps import (
    CLOSED,
    Answer,
    Failed,
    Sleep,
    Steps,
    decoded,
    error_of,
)
from ddb.errors import (
    BadRequest,
    DdbError,
    OutcomeUnknown,
    SessionExpired,
    SessionLost,
    Timeout,
    TooLarge,
    Unreachable,
)
from ddb.protocol.operations import Retry, properties


class Call(CallState):
    """One request on its way to a server that serves it. `CallState` explains the arguments and the attributes."""

    def run(self) -> Steps[dict[str, Any]]:
        """Ask one server after another, until one serves the request or the time is up. Returns the reply. Raises the
        server's error, OutcomeUnknown if a write may have been applied, or Unreachable if it certainly was not."""
        return self.try_servers() if self.is_query else leaving_nothing_behind([self], self.try_servers())

    def try_servers(self) -> Steps[dict[str, Any]]:
        """The failover loop. Unlike `run`, it may end while an unanswered write can still reach a node."""
        cluster = self.cluster
        asks_registry = cluster.registry_due or not (cluster.given or cluster.learnt)
        while True:
            if cluster.closed:
                raise self.first_unknown_outcome or BadRequest(CLOSED)
            if cluster.availability.resume_monitor is not None and (refusal := (yield from self._await_verdict())):
                self.gave_up = True
                cluster.set_state("lost")
                raise self.first_unknown_outcome or refusal
            if asks_registry:
                yield from ask_registry(self)
                asks_registry = False
            address = next_server(self)
            if address is None and self._owes_registry_a_turn():
                yield from ask_registry(self)
                address = next_server(self)
            if address is None:
                yield from self._back_off()
                asks_registry = True
                continue
            try:
                if address not in cluster.answering:
                    yield from self._probe(address)
                    # A write that is sent at the very end of the call's time would have an unknown outcome.
                    if cluster.availability.resume_monitor is not None and (
                        (yield from self._await_verdict()) or self.now() >= self.deadline_at
                    ):
                        continue
                (answer,) = yield from self.exchange(next_attempt(address, [self]))
                reply = self.judge(address, answer)
            except DdbError as error:
                if (final := self.note_failure(address, error)) is not None:
                    raise final from None
                if not self.is_in_session:
                    # An unanswered attempt may still arrive. Wait until it has expired, or it could be applied after
                    # the retry, at a later revision than the retry's reply reports. Skip the wait if it would take more
                    # than half of the time that is left, as it may for a large write. A session needs no wait, because
                    # it ignores duplicates.
                    yield from outwait(self, self.unanswered, (self.now() + self.deadline_at) / 2)
                continue
            self.served_by = address
            if cluster.learn_due and self.at is None:
                # The request was served, so a failure here must not fail the call.
                with contextlib.suppress(Failed, DdbError):
                    yield from learn_members(self, address, timeouts.PROBE_TIMEOUT_S)
            if self.first_unknown_outcome is not None and self.request["op"] == "delete_range":
                # An earlier attempt may have deleted keys that this reply's `deleted` does not count.
                reply["repeated"] = True
            return reply

    def judge(self, address: str, answer: Answer) -> dict[str, Any]:
        """Return the reply if it is a success, and learn from it where to send the next request. Otherwise raise a
        DdbError, whose class tells whether a write may have been applied."""
        cluster = self.cluster
        try:
            reply = decoded(answer)
        except Failed as failure:
            # The server may have committed the write, and died before its reply. If the client reported a plain
            # failure, the program would send the write again, and an `incr` would count twice.
            if failure.sent and not self.is_harmless:
                needs_session = not self.may_resend and properties(self.request.get("op")).retry is Retry.IN_SESSION
                advice = " In Python, pass `exactly_once=True` to `connect`, and the client retries safely for you."
                raise OutcomeUnknown(
                    f"The write was sent to {address} but not acknowledged ({failure.reason}), so it may or may not "
                    "have happened. Read the data to check before retrying."
                    f"{advice if needs_session else ''}"
                ) from None
            raise unreachable(address, failure) from None
        if not isinstance(reply, dict) or reply.get("ok") is not True:
            error = error_of(address, reply)
            # A node that is cut off from its cluster answers with a timeout. A read may then try another node. For a
            # write the error must stay a Timeout, because the write may be in the log and still be committed.
            if self.is_harmless and isinstance(error, Timeout):
                reason = error.message.rstrip(".")
                raise Unreachable(f"{address} reported a timeout ({reason})", reached=True)
            raise error
        cluster.heard(address)
        cluster.failed_at.pop(address, None)
        now = self.now()
        cluster.answered(address, now - self.began_at)
        if self.is_in_session:
            # If an earlier attempt still arrives, the session ignores it as a duplicate. So don't wait for those.
            self.unanswered.clear()
        if self.needs_majority:
            cluster.availability.served_at = now
            cluster.availability.served_by = address
        if self.sets_state:
            cluster.set_state("connected")
            cluster.sticky_node = cluster.sticky_node or address
            if not self.is_node_local:
                cluster.follow(reply.get("leader"), address, now)
        return reply

    def note_failure(self, address: str, error: DdbError) -> DdbError | None:
        """Record the `error` of an attempt at `address`. Returns the error with which the call ends, or None if the
        call should try again."""
        if self.expiry is not None and not error.definite:
            self.unanswered.append(self.expiry)
        # The write may have been applied, but it is safe to retry. Remember this error. If all retries fail, even with
        # definite errors, the program must still learn that the outcome is unknown.
        if self.is_repeatable_write and not error.definite:
            self.first_unknown_outcome = self.first_unknown_outcome or error
        elif self.first_unknown_outcome is not None:
            # Only the session knew whether the earlier attempt was applied. SessionExpired would claim that it was not.
            if isinstance(error, SessionExpired):
                return SessionLost(f"{error.message} An earlier attempt at this write may already have been applied.")
            if isinstance(error, BadRequest | TooLarge):  # a retry would get the same error
                # In a session, a retry gets the first attempt's reply again, so the error proves that no attempt was
                # applied. Otherwise it proves nothing: a put may have succeeded at first, and its retry fails because
                # the lease has ended since.
                error.definite = "seq" in self.request and not self.is_idempotent
                return error
        elif not error.retry:
            if isinstance(error, Timeout):  # the node may be cut off, so the next call should ask another
                self.cluster.avoid(address, self.now())
            if isinstance(error, OutcomeUnknown) and self.sets_state:
                self.cluster.set_state("suspended")
            return error
        cluster = self.cluster
        self.failures[address] = clearer(self, self.failures.get(address), error)
        if self.needs_majority:
            cluster.availability.note_failure(address, error, self.now())
        if is_answer(error):
            self.refused_at = self.now()
        if error.fields.get("resend") and self._widen_window():
            return None  # the write only missed its deadline, so the same node may get it again
        self.tried.add(address)
        cluster.learn_due = cluster.discover  # the members may have changed
        cluster.avoid(address, self.now())
        cluster.follow(error.fields.get("leader"), cluster.leader, self.now())
        return None

    def _back_off(self) -> Steps[None]:
        """Sleep after a round in which no server has served the call. Raises the call's final error if there is no time
        for another round."""
        # The pause is random. Otherwise all clients that have lost their leader would retry at the same moment.
        pause_s = self.rng.uniform(0, self.pause_s)
        end_at = self.last_attempt_at()
        # If no server answers at all, the addresses may be wrong, so give up after `unreachable_s`. A call with `at`
        # then gives up immediately. A cluster that answers may be electing a leader, and gets all the time.
        if not any(is_answer(self.failures[address]) for address in self.tried):
            end_at = min(end_at, self.began_at + (self.cluster.unreachable_s if self.sets_state else 0))
        if trusts_nobody(self):  # waiting won't help, but a few tries may find another server behind a load balancer
            end_at = min(end_at, self.began_at + timeouts.BRIEF_S)
        self.gave_up = self.now() + pause_s >= end_at
        if self.sets_state:
            is_lost = (self.gave_up and not self.is_probe) or self.cluster.availability.is_down(self.now())
            self.cluster.set_state("lost" if is_lost else "suspended")
            # Make the next call ask the registry first, unless this call had no time left to try any server. In that
            # case a silent registry may have used up the time, and would do so in every call.
            self.cluster.registry_due = bool(self.tried)
        if self.gave_up:
            raise self.first_unknown_outcome or final_error(self)
        yield Sleep(pause_s)
        self.pause_s = min(2 * self.pause_s, timeouts.BACKOFF_MAX_S)
        # Give the next round's attempts more time, in case the nodes are only slow. But allow at most twice the time
        # that the call has taken so far. Otherwise many quick refusals would raise the limit, and one silent node could
        # then use up the whole call.
        self.attempt_s = min(2 * self.attempt_s, max(timeouts.READ_ATTEMPT_S, 2 * (self.now() - self.began_at)))
        self.tried.clear()

    # ------------------------------------------------------ special cases

    def _owes_registry_a_turn(self) -> bool:
        """Whether the call would give up after `unreachable_s`, although the client has never asked its registry. The
        nodes that it was given may all have been replaced."""
        has_asked = self.cluster.listed_by is not None or bool(self.registry_failures)
        gives_up_at = self.began_at + self.cluster.unreachable_s - self.pause_s
        return not has_asked and gives_up_at <= self.now() < self.deadline_at

    def _await_verdict(self) -> Steps[DdbError | None]:
        """Return the error with which the call fails fast, if any. If a new client has found only nodes without a
        leader, first wait until the monitor has asked the others."""
        cluster = self.cluster
        end_at = min(self.deadline_at, cluster.availability.monitored_until)
        while cluster.availability.needs_survey and self.now() < end_at:
            if not (cluster.answering and self.sets_state and (self.needs_majority or self.failures)):
                break
            yield Sleep(timeouts.POLL_S)
        return self.refusal()

    def _probe(self, address: str) -> Steps[None]:
        """Test a server that is not known to answer, if sending it the request at once would be a risk."""
        cluster = self.cluster
        # With `fail_fast`, the monitor must not spend all its time on one node. And a new client must find out whether
        # the node has a leader, or the node would hold the request until it times out.
        is_wary = self.is_probe or (self.needs_majority and cluster.availability.needs_survey)
        if self.at is None and cluster.is_unverified(address):
            # The address may lead nowhere, and another one probably works. A short probe wastes less time than a full
            # attempt would.
            yield from greet(self, address, unverified_timeout_s(self.now() - self.began_at))
        elif (share_s := fair_share_s(self, address)) < timeouts.PROBE_TIMEOUT_S:
            yield from greet(self, address, share_s)
        elif is_wary or not self.may_resend or (not self.is_query and cluster.learn_due and self.at is None):
            # If the server never answered a write that can't be resent, the call would have to end with OutcomeUnknown.
            # Other writes probe only if the client needs the list of members. They must wait for the handshake anyway,
            # and the probe gets that list in the same round trip.
            yield from greet(self, address, max(timeouts.PROBE_TIMEOUT_S, self.attempt_s))

    def _widen_window(self) -> bool:
        """Give the next attempt twice as much time to arrive, because the node has refused the latest one as too late.
        Returns False if the latest one already had all the time that the call allows."""
        expiry = self.expiry
        if expiry is None or not expiry.sent_at:
            return False
        self.cluster.refused_late_at = self.now()
        self.window_min_s = 2 * max(expiry.window_s, self.now() - expiry.sent_at)
        return expiry.at < expiry.latest_at
