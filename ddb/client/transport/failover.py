"""How a request finds a server that serves it, and when it is sent again.

Any node takes any request. A call goes to the known leader. If a server does not answer or can't serve now, the call
asks the next one. After a round of all servers it pauses for a random time that grows (exponential backoff with full
jitter).

A call leaves a node that is silent, and waits for one that is busy. Heartbeats tell them apart (handshake.py). A call
that may be repeated leaves after READ_ATTEMPT_S, and allows twice as much in each further round. Any other write is
lost by leaving, so it waits for `ClusterView.silence_s`, or until its deadline if there is no other node. The measured
round trip is added to each of these limits.

Nothing here does I/O or reads a clock. A call is a generator: it yields an `Exchange` or a `Sleep`, and gets the
answers back. connections.py and aio_connections.py carry that out, and so do the simulator and tests.

Invariants:
- A write is never sent twice, unless the first attempt surely did nothing, the write has a session's number, or doing
  it twice does no harm. An attempt surely did nothing if its last byte was never sent, or if the server's error is
  `definite`.
- If such a write fails in the end, and any attempt may have been done, the error says so.
- When a call has ended, none of its attempts can begin any more (deadlines.py). If it is interrupted, the client's next
  writes and its `close` wait for that instead.
- The writes of a session that are sent together take effect in their order, because each names the one before it.
- A write that can't be repeated only goes to a server that has answered before. A new one is first asked something
  harmless.
- A request goes to a learnt address only in an `Exchange` with `check_cluster` (servers.py says why).
- Every call ends by its deadline, if each of its steps does.
"""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar

from ddb import wire
from ddb.client.transport.deadlines import SMALL_BYTES, Expiry
from ddb.client.transport.servers import ClusterView, is_local
from ddb.client.transport.steps import (
    CLOSED,
    Answer,
    Exchange,
    Failed,
    Outcome,
    Sleep,
    Steps,
    decoded,
    error_of,
    is_success,
)
from ddb.errors import (
    BadRequest,
    DdbError,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    SessionExpired,
    SessionLost,
    Timeout,
    TooLarge,
    Unauthorized,
    Unreachable,
)
from ddb.protocol.operations import Action, Retry, properties

T = TypeVar("T")

READ_ATTEMPT_S: Final = 1.0
PROBE_TIMEOUT_S: Final = 1.0
UNVERIFIED_TIMEOUT_S: Final = 0.2
PER_EXTRA_CALL_S: Final = 0.002
SLOW_BYTES_PER_S: Final = 1_000_000  # an attempt gets time for a large request, because nobody sees how it travels
PIGGYBACK_BYTES_MAX: Final = 4096  # of a read that travels with the handshake, before the node knows the user
SWITCH_ROUND_TRIPS: Final = 6  # to connect with TLS, shake hands, and have a write committed
POLL_S: Final = 0.005  # between two looks whether an interrupted write has been answered
BACKOFF_FIRST_S: Final = 0.01
BACKOFF_MAX_S: Final = 0.5
ANSWER_S: Final = 0.1  # that a server's answer gets to arrive, at least
LAST_ATTEMPT_S: Final = 0.5  # before its deadline, a write that was refused is not sent again
SERVER_TIMEOUT_MAX_S: Final = 3600.0  # what docs/protocol.md allows of `timeout`
# Each call looks at these, and looking up a member of an enum is slow.
_HARMLESS, _IDEMPOTENT, _IN_SESSION = Retry.HARMLESS, Retry.IDEMPOTENT, Retry.IN_SESSION
_QUERY, _ADMINISTER = Action.QUERY, Action.ADMINISTER


class Call:
    """A call: `run` sends `request` to the leader, or only to the address `at`, until it is served or `timeout_s` is
    over.

    `now` is a monotonic clock, and `rng` chooses the pauses. An unknown operation is treated like a write. With
    `repeat`, the write does no harm if it is done twice.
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
        self.sets_state = at is None  # its outcome sets the client's state
        self.now = now
        self.rng = rng
        self.began_at = now()
        self.deadline_at = self.began_at + timeout_s
        operation = properties(self.request.get("op"))
        self._is_idempotent = operation.retry is _IDEMPOTENT
        self.is_query = operation.action is _QUERY
        self.is_in_session = operation.retry is _IN_SESSION and "client" in self.request and "seq" in self.request
        self.is_harmless = operation.retry is _HARMLESS
        self.is_repeatable_write = repeat or self._is_idempotent or self.is_in_session
        self.may_resend = (
            self.is_harmless or self.is_repeatable_write
        )  # whether it may be sent again after an unknown outcome
        # At a node without deadlines, only a write that does no harm if it is begun late may wait for a busy leader.
        self.may_linger = self.is_in_session or (self.is_harmless and not self.is_query)
        self.is_node_local = operation.local or self.request.get("read") == "stale"
        self.tried: set[str] = set()  # in this round
        self.failures: dict[str, DdbError] = {}  # the last one of each server
        self.refused_at = 0.0  # when a server last answered with an error
        self.registry_failure: DdbError | None = None
        self.first_unknown_outcome: DdbError | None = (
            None  # what first left it open whether a write that is repeated was done
        )
        self.served_by: str | None = None
        self.gave_up = False  # no server has served it in time
        self.pause_s = BACKOFF_FIRST_S
        self.attempt_s = READ_ATTEMPT_S
        # It grows when a write comes too late. For a change of the cluster, the deadline also ends the node's wait.
        self.window_min_s = math.inf if operation.action is _ADMINISTER else 0.0
        self.expiry: Expiry | None = None  # of the latest attempt
        self.unanswered: list[Expiry] = []  # of the attempts that may be on their way still

    def run(self) -> Steps[dict[str, Any]]:
        """Ask one server after another, until one serves the request or time is up. Returns the reply, or raises the
        server's error, `OutcomeUnknown` if a write may have been done, or `Unreachable` if surely nothing was."""
        return self._attempts() if self.is_query else _leaving_nothing_behind([self], self._attempts())

    def _attempts(self) -> Steps[dict[str, Any]]:
        cluster = self.cluster
        if cluster.registry_due or not (cluster.given or cluster.learnt):
            yield from self._ask_registry()
        while True:
            if cluster.closed:
                raise self.first_unknown_outcome or BadRequest(CLOSED)
            address = self._next()
            if address is None:
                yield from self._rest()
                continue
            try:
                if self.at is None and cluster.is_unverified(address):
                    yield from self._greet(address, unverified_timeout_s(self.now() - self.began_at))
                elif address not in cluster.answering and self._greets:
                    yield from self._greet(address, max(PROBE_TIMEOUT_S, self.attempt_s))
                (answer,) = yield from self.exchange(together(address, [self]))
                reply = self.judge(address, answer)
            except DdbError as error:
                if (last := self.fail(address, error)) is not None:
                    raise last from None
                if not self.is_in_session:
                    # Let this attempt expire first, so that the next one's reply covers both. But that must not take
                    # the time of the next one, which a large write's might.
                    yield from _outwait(self, self.unanswered, (self.now() + self.deadline_at) / 2)
                continue
            self.served_by = address
            if cluster.learn_due and self.at is None:
                with contextlib.suppress(Failed, DdbError):  # it is useful, but not needed
                    yield from self._learn(address, PROBE_TIMEOUT_S)
            if self.first_unknown_outcome is not None and self.request["op"] == "delete_range":
                reply["repeated"] = True  # the attempt before may have deleted keys that `deleted` does not count
            return reply

    @property
    def _greets(self) -> bool:
        """Whether to ask a new server something harmless first. A write waits for the handshake anyway, so the question
        for the other members costs nothing there."""
        return not self.may_resend or (not self.is_query and self.cluster.learn_due and self.at is None)

    def _next(self) -> str | None:
        """Return the next server of this round, or None: first the only possible one, the leader or the last one used.
        Servers that didn't serve lately come last."""
        left_s = (self._last_attempt_at() if self.failures else self.deadline_at) - self.now()
        if left_s <= 0:
            return None
        cluster = self.cluster
        preferred = self.at or (cluster.sticky_node if self.is_node_local else cluster.leader)
        may_stay = preferred not in cluster.answering and self.at is None and cluster.sticky_node in cluster.answering
        if may_stay and left_s < SWITCH_ROUND_TRIPS * cluster.round_trip_s():
            preferred = cluster.sticky_node  # it passes the request on, and there is no time to connect to the leader
        if preferred is not None and preferred not in self.tried:
            return preferred
        others = () if self.at is not None else (cluster.sticky_node, *cluster.servers)
        left = [address for address in others if address is not None and address not in self.tried]
        if self.now() < self.began_at + PROBE_TIMEOUT_S and any(map(_has_answered, self.failures.values())):
            # A server can be reached, and most refusals pass quickly.
            left = [one for one in left if not (cluster.is_learnt(one) and cluster.should_back_off(one, self.now()))]
        return min(left, key=lambda address: cluster.failed_at.get(address, 0.0), default=None)

    def _last_attempt_at(self) -> float:
        """When it is too late to try again. Without time for an answer, nobody would know whether a write was done, and
        a node would look dead."""
        if self.may_resend and self.request.get("op") != "status":
            return self.deadline_at
        answer_s = 0.0 if self.expiry is None or not self.expiry.sent_at else 2 * ANSWER_S
        answer_s += self.cluster.round_trip_s()
        return self.deadline_at - max(min(LAST_ATTEMPT_S, (self.deadline_at - self.began_at) / 10), answer_s)

    def must_check(self, address: str) -> bool:
        """Whether another cluster may answer at `address`."""
        is_chosen = self.at is not None and self.at not in self.cluster.learnt  # and not taken from `servers`
        return not is_chosen and self.cluster.is_learnt(address)

    def exchange(self, step: Exchange) -> Steps[list[Answer]]:
        """Carry out `step`. If no answer comes, or the program gives up before, the next call asks another server."""
        answers: list[Answer] = []
        expiry = step.expiry
        pace = self.cluster.pace
        try:
            if expiry is not None and expiry.size >= SMALL_BYTES:
                pace.under_way.add(expiry)
            answers += yield step
            if expiry is not None and expiry.sent_at and is_success(answers[-1]):
                pace.answered(expiry, self.now())
            return answers
        finally:
            if expiry is not None:
                pace.under_way.discard(expiry)
                if not answers and not (self.is_harmless and len(step.payloads) == 1):  # it was interrupted
                    self.unanswered.append(expiry)
            if not answers or isinstance(answers[-1], Failed):
                late = any(isinstance(answer, Failed) and answer.late for answer in answers)
                self.cluster.missed(step.address, self.now(), late)

    def _rest(self) -> Steps[None]:
        """After a round in which nobody served: pause, and learn new addresses. Raises the error of the call if there
        is no time left."""
        pause_s = self.rng.uniform(0, self.pause_s)
        end_at = self._last_attempt_at()
        if not any(_has_answered(self.failures[address]) for address in self.tried):
            end_at = min(end_at, self.began_at + (0 if self.at is not None else self.cluster.unreachable_s))
        self.gave_up = self.now() + pause_s >= end_at
        if self.sets_state:
            self.cluster.set_state("lost" if self.gave_up else "suspended")
            self.cluster.registry_due = bool(self.tried)  # a silent registry must not take the time of all calls
        if self.gave_up:
            raise self.first_unknown_outcome or self.verdict()
        yield Sleep(pause_s)
        self.pause_s = min(2 * self.pause_s, BACKOFF_MAX_S)
        # Quick refusals are no reason for more patience. Else one silent node could later take all the time.
        self.attempt_s = min(2 * self.attempt_s, max(READ_ATTEMPT_S, 2 * (self.now() - self.began_at)))
        self.tried.clear()
        yield from self._ask_registry()

    def verdict(self) -> DdbError:
        """Why no server has served the call: the error that says most, first the answer of a server."""
        candidates = self.tried.union(self.cluster.servers)
        failures = [error for address, error in self.failures.items() if address in candidates]
        reached = [error for error in failures if _has_answered(error) or "silent" in error.fields]
        reached.sort(key=lambda error: "resend" in error.fields)  # "it came too late" says nothing about the cluster
        reasons = "; ".join(error.message for error in failures if error not in reached)
        if reached and isinstance(reached[0], NoLeader | Unreachable) and 2 * len(reached) <= len(failures):
            return NoLeader(
                f"Only {len(reached)} of {len(failures)} nodes can be reached, and without a majority ddb neither "
                f"reads nor writes: {reasons}."
            )
        for error in reached:
            if not isinstance(error, Unreachable):
                return error
        if failures:
            failures += [self.registry_failure] if self.registry_failure else []
            return Unreachable(f"No server answered: {'; '.join(error.message for error in failures)}.")
        if self.registry_failure is not None:
            return Unreachable(f"No node is known: {self.registry_failure.message}.")
        if self.at is None and not self.cluster.servers:
            return Unreachable(f"The registry at {self.cluster.registry} names no node; are the nodes running?")
        return Unreachable("Time ran out before any server was asked; allow more of it.")

    # -------------------------------------------------- what came of an attempt

    def judge(self, address: str, answer: Answer) -> dict[str, Any]:
        """Return the reply if it is a success, and learn from it where to send the next request. Raises a DdbError."""
        cluster = self.cluster
        try:
            reply = decoded(answer)
        except Failed as failure:
            if failure.sent and not self.is_harmless:
                raise OutcomeUnknown(
                    f"The write was sent to {address}, but no answer came ({failure.reason}): it may or may not have "
                    "happened. Wait a moment and read before you write again."
                ) from None
            raise _unreachable(address, failure) from None
        if not isinstance(reply, dict) or reply.get("ok") is not True:
            error = error_of(address, reply)
            if self.is_harmless and isinstance(error, Timeout):
                reason = error.message.rstrip(".")
                raise Unreachable(f"{address} could not answer in time ({reason})", reached=True)
            raise error
        cluster.heard(address)
        cluster.failed_at.pop(address, None)
        now = self.now()
        cluster.answered(address, now - self.began_at)
        if self.is_in_session:
            self.unanswered.clear()  # they would be repetitions now, which do nothing
        if self.sets_state:
            cluster.set_state("connected")
            cluster.sticky_node = cluster.sticky_node or address
            if not self.is_node_local:
                cluster.follow(reply.get("leader"), address, now)
        return reply

    def fail(self, address: str, error: DdbError) -> DdbError | None:
        """Note the `error` of an attempt at `address`. Returns the error with which the call ends, or None if it should
        be tried again."""
        if self.expiry is not None and not error.definite:
            self.unanswered.append(self.expiry)
        if self.is_repeatable_write and not error.definite:
            self.first_unknown_outcome = self.first_unknown_outcome or error
        elif self.first_unknown_outcome is not None:
            if isinstance(error, SessionExpired):
                return SessionLost(f"{error.message} An earlier attempt at this write may have been done before that.")
            if isinstance(error, BadRequest | TooLarge):  # the write was answered so at first, or would have been
                # Else the lease, of which the answer speaks, may have ended since the first attempt.
                error.definite = "seq" in self.request and not self._is_idempotent
                return error
        elif not error.retry:
            if isinstance(error, Timeout):  # the node may be cut off from its cluster
                self.cluster.avoid(address, self.now())
            if isinstance(error, OutcomeUnknown) and self.sets_state:
                self.cluster.set_state("suspended")
            return error
        cluster = self.cluster
        self.failures[address] = self._clearer(self.failures.get(address), error)
        if _has_answered(error):
            self.refused_at = self.now()
        if error.fields.get("resend") and self._allow_more_time():
            return None  # nothing is wrong with the node
        self.tried.add(address)
        cluster.learn_due = cluster.discover
        cluster.avoid(address, self.now())
        cluster.follow(error.fields.get("leader"), cluster.leader, self.now())
        return None

    def _allow_more_time(self) -> bool:
        """The latest attempt came too late. Give the next one twice as much time, and return whether there is more."""
        expiry = self.expiry
        if expiry is None or not expiry.sent_at:
            return False
        self.cluster.refused_late_at = self.now()
        self.window_min_s = 2 * max(expiry.window_s, self.now() - expiry.sent_at)
        return expiry.at < expiry.latest_at

    def _clearer(self, earlier: DdbError | None, latest: DdbError) -> DdbError:
        """Which of two failures of a server to tell. The last attempt has little time, and must not hide the cause."""
        if earlier is not None and "resend" in latest.fields:
            return earlier
        cut_short = "late" in latest.fields and self.deadline_at - self.now() < PROBE_TIMEOUT_S
        if not cut_short or earlier is None or "resend" in earlier.fields:
            return latest
        is_outdated = _has_answered(earlier) and self.now() > self.refused_at + 2 * PROBE_TIMEOUT_S  # it has hung since
        return latest if is_outdated else earlier

    # ------------------------------------------------- questions of its own

    def _ask(self, address: str, op: str, timeout_s: float) -> Steps[Answer]:
        """Ask something that the call itself does not need. The server may be silent for `timeout_s`."""
        silence_s = min((self.deadline_at - self.now()) / 2, timeout_s + 2 * self.cluster.round_trip_s(address))
        payloads = [wire.encode({"op": op})]  # it tells a stranger nothing, so it need not wait for the check
        step = Exchange(
            address, payloads, self.now() + silence_s, self.deadline_at, self.must_check(address), piggyback=True
        )
        (answer,) = yield from self.exchange(step)
        return answer

    def _greet(self, address: str, timeout_s: float) -> Steps[None]:
        """Find out whether the server at `address` answers at all. Raises Unreachable, or the error of a server that
        refuses the connection: it closes it, and a write would get no answer."""
        if address in self.cluster.answering:
            return
        try:
            if self.cluster.learn_due and self.at is None:
                reply = yield from self._learn(address, timeout_s)
            else:
                reply = decoded((yield from self._ask(address, "ping", timeout_s)))
        except Failed as failure:
            raise _unreachable(address, failure) from None
        if isinstance(reply, dict) and reply.get("error") in (Unauthorized.code, Overloaded.code):
            raise error_of(address, reply)
        self.cluster.heard(address)

    def _learn(self, address: str, timeout_s: float) -> Steps[Any]:
        """Ask the node at `address` for the other members. Returns its reply. Raises Failed or a DdbError."""
        cluster = self.cluster
        cluster.learn_due = False  # so that of the calls that overlap, one asks
        try:
            answer = yield from self._ask(address, "status", timeout_s)
        except BaseException:  # the call is given up
            cluster.learn_due = True
            raise
        status = decoded(answer)
        if isinstance(status, dict):
            cluster.learn(status.get("cluster"), status.get("members"))
            leader = status.get("leader")
            if isinstance(leader, dict):
                cluster.follow(leader.get("address"), address, self.now())
        return status

    def _ask_registry(self) -> Steps[None]:
        """Ask the registry for the nodes, if there is one. Raises BadRequest if it is none, and Unauthorized if it
        refuses this client, which knows no node."""
        cluster = self.cluster
        if cluster.registry is None or self.at is not None:
            return
        cluster.registry_due = False
        name = f"the registry at {cluster.registry}"
        try:
            reply = decoded((yield from self._ask(cluster.registry, "nodes", max(PROBE_TIMEOUT_S, self.attempt_s))))
        except Failed as failure:
            self.registry_failure = self._clearer(self.registry_failure, _unreachable(name, failure))
            return
        if isinstance(reply, dict) and reply.get("ok") is True:
            self.registry_failure = None
            cluster.learn(reply.get("cluster"), reply.get("nodes"))
            return
        error = error_of(cluster.registry, reply)
        if isinstance(error, BadRequest):
            raise BadRequest(f"{cluster.registry} is no registry. If it is a node, give it as a server.")
        if isinstance(error, Unauthorized) and not cluster.servers:
            raise error
        self.registry_failure = Unreachable(f"{name} did not list the nodes ({error.message.rstrip('.')})")


def unverified_timeout_s(waited_s: float) -> float:
    """How long a doubtful address may take to answer a caller that has `waited_s`. It may only be far away, so the time
    grows."""
    return min(max(waited_s / 3, UNVERIFIED_TIMEOUT_S), PROBE_TIMEOUT_S)


def together(address: str, calls: Sequence[Call]) -> Exchange:
    """The next attempt of `calls`, which began together, at one server."""
    first = calls[0]
    cluster = first.cluster
    now = first.now()
    round_trip_s = cluster.round_trip_s(address)
    left_s = max(first.deadline_at - now - round_trip_s, (first.deadline_at - now) / 2)  # for the server's work
    patience_s = first.attempt_s + round_trip_s
    writes = [call for call in calls if not call.is_query]
    attempt_s = left_s
    silence_s = None
    if first.may_resend and (len(calls) == 1 or all(call.may_resend for call in calls)):
        # A follower passes the request on, which takes as long again as it took to come, or as recent writes took.
        passing_s = max(2 * round_trip_s, 2 * cluster.pace.write_s - first.attempt_s if writes else 0.0)
        attempt_s = min(left_s, first.attempt_s + passing_s + PER_EXTRA_CALL_S * (len(calls) - 1))
        silence_s = patience_s
    elif first.at is None and cluster.has_choice:
        silence_s = cluster.silence_s + round_trip_s
    payloads = _encoded(calls, _server_timeout_s(attempt_s), left_s)
    size = sum(map(len, payloads))
    deadline_at = first.deadline_at
    if attempt_s < left_s:
        deadline_at = min(deadline_at, now + attempt_s + round_trip_s + size // SLOW_BYTES_PER_S)
    check_cluster = first.must_check(address)
    if not writes:
        piggyback = first.is_harmless and not check_cluster and len(calls) == 1 and size < PIGGYBACK_BYTES_MAX
        return Exchange(
            address, payloads, deadline_at, first.deadline_at, check_cluster, silence_s, patience_s, piggyback
        )
    expiry = cluster.pace.expiry(len(calls), size, round_trip_s, min(first.deadline_at, now + SERVER_TIMEOUT_MAX_S))
    expiry.window_s = max(expiry.window_s, first.window_min_s)
    if attempt_s < left_s and not first.may_linger:
        expiry.fields = b',"timeout_max":%r' % _server_timeout_s(left_s)
    for call in writes:
        call.expiry = expiry
    return Exchange(
        address, payloads, deadline_at, first.deadline_at, check_cluster, silence_s, patience_s, False, expiry
    )


def _encoded(calls: Sequence[Call], timeout_s: float, left_s: float) -> list[bytes]:
    """The requests of `calls`, for which the server has `timeout_s`. A busy leader may take `left_s` for some."""
    payloads = []
    before = None  # the latest write of a session
    for call in calls:
        request = call.request
        request["timeout"] = timeout_s
        if call.may_linger:
            request["timeout_max"] = _server_timeout_s(left_s)
        if call.is_in_session:
            if before is not None:
                request = {**request, "after": (before["client"], before["seq"])}
            before = request
        payloads.append(wire.encode(request))
    return payloads


def run_together(calls: Sequence[Call], optional: int = 0) -> Steps[list[Outcome]]:
    """Run `calls`, which began together, so that they take effect in this order. Returns the outcome of each.

    They go to the leader together. If it does not serve all of them, the first one that is left looks for a server that
    does, as any call, and the others follow it. The first `optional` calls are only sent along with the first attempt,
    so they never keep the others waiting.
    """
    steps = _attempts_together(calls, optional)
    return steps if all(call.is_query for call in calls) else _leaving_nothing_behind(calls, steps)


def _attempts_together(calls: Sequence[Call], optional: int) -> Steps[list[Outcome]]:
    outcomes: dict[Call, Outcome] = {}
    left = list(calls)
    served_by = None  # who served the call that went ahead: a follower, if there was no time to reach the leader
    while left:
        first = left[0]
        cluster = first.cluster
        address = first.at or (cluster.leader if cluster.leader in cluster.answering else served_by)
        if address in cluster.answering and not cluster.closed and first.now() < first.deadline_at:
            sent = left
            answers = yield from first.exchange(together(address, sent))
            left = _settle(address, dict(zip(sent, answers, strict=True)), outcomes)
            # A write that is not repeated must not come after the later ones, which go to another node now.
            yield from _outwait(first, [one for call in sent if not call.may_resend for one in call.unanswered])
        while left and left[0] in calls[:optional]:
            outcomes.setdefault(left.pop(0), Unreachable("No leader is known, so this was not sent."))
        if left:
            first = left.pop(0)
            try:
                outcomes[first] = yield from first._attempts()
                served_by = first.served_by
            except DdbError as error:
                outcomes[first] = error
                if first.gave_up or isinstance(error, Unauthorized):  # nobody serves the others, either
                    reason = error if error.definite else first.verdict()
                    return [outcomes.get(call, reason) for call in calls]
                yield from _outwait(first, first.unanswered)
    return [outcomes[call] for call in calls]


def _settle(address: str, answers: Mapping[Call, Answer], outcomes: dict[Call, Outcome]) -> list[Call]:
    """Note the outcome of each call that was sent to `address`. Returns those that may be sent again."""
    to_resend: list[Call] = []
    for call, answer in answers.items():
        try:
            outcomes[call] = call.judge(address, answer)
            if to_resend and call.is_query and call.is_harmless:  # it has to see what the calls before it will do
                to_resend.append(call)
                continue
        except DdbError as error:
            last = call.fail(address, error)
            outcomes[call] = last or call.first_unknown_outcome or error
            if last is None:
                to_resend.append(call)
            if last is None or last.definite:
                continue
        # It took effect, or may have. So nothing before it may come after it, unless that is in doubt, too.
        to_resend = [early for early in to_resend if early.first_unknown_outcome is not None]
    return to_resend


# ----------------------------------------- writes that were given up (deadlines.py)


def _leaving_nothing_behind(calls: Sequence[Call], steps: Steps[T]) -> Steps[T]:
    """Carry out the `steps` of `calls`, and end only when their unanswered attempts have expired. An interrupt must end
    them at once, so it leaves that wait to the client's next writes, and to its `close`."""
    first = calls[0]
    if first.cluster.interrupted:
        yield from outwait_interrupted(first.cluster, first.now, first.deadline_at)
    try:
        try:
            result = yield from steps
        except DdbError:
            yield from _outwait(first, _unanswered(calls))
            raise
        if unanswered := _unanswered(calls):
            yield from _outwait(first, unanswered)
        return result
    except BaseException:
        first.cluster.interrupted.update([one for one in _unanswered(calls) if one.at > first.now()])
        raise


def _unanswered(calls: Sequence[Call]) -> list[Expiry]:
    return [expiry for call in calls for expiry in call.unanswered]


def _outwait(call: Call, expiries: Sequence[Expiry], unless_after: float = math.inf) -> Steps[None]:
    """Wait until all `expiries` have passed. Don't wait at all if that is after `unless_after`."""
    at = max([expiry.at for expiry in expiries], default=-math.inf)
    if call.now() < at <= unless_after:
        yield Sleep(at - call.now())


def outwait_interrupted(cluster: ClusterView, now: Callable[[], float], end_at: float = math.inf) -> Steps[None]:
    """Wait until the writes that were interrupted so far have expired, or have been answered after all. Raises
    Overloaded if that takes until `end_at`."""
    interrupted = cluster.interrupted
    for expiry in list(interrupted):
        while now() < expiry.at:
            if now() + POLL_S >= end_at:
                raise Overloaded("An interrupted write may still be on its way, so this one was not sent; try again.")
            yield Sleep(POLL_S)
        interrupted.discard(expiry)


def _unreachable(address: str, failure: Failed) -> Unreachable:
    what = "did not answer" if failure.connected else "can't be reached"
    marks = {name: True for name, holds in (("silent", failure.sent), ("late", failure.late)) if holds}
    return Unreachable(f"{address} {what} ({failure.reason})", **marks)


def _has_answered(error: DdbError) -> bool:
    """Whether this failure is the answer of a server."""
    return not isinstance(error, Unreachable) or "reached" in error.fields


def _server_timeout_s(timeout_s: float) -> float:
    """The `timeout` that the server gets if the client waits for `timeout_s`. It is shorter, so that the server's
    answer still arrives."""
    if 10 * ANSWER_S <= timeout_s <= SERVER_TIMEOUT_MAX_S:  # as nearly always
        return round(900 * timeout_s) / 1000
    left_s = max(timeout_s / 10, min(ANSWER_S, timeout_s / 2))
    return min(max(round(timeout_s - left_s, 3), 0.001), SERVER_TIMEOUT_MAX_S)
