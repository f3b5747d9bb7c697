"""The operation `trace`: what all members say and do, as one stream of events.

A browser may be unable to reach every node, and can open only a few connections. So the node that serves the trace
collects the records of all others: it polls each of them four times a second, over the connections between members. A
member keeps recording for RECORD_S after the last poll. So if the collecting node dies, the client can switch to
another one and still see what happened in between. The polls also reach a member that is isolated (faults.py).

Nothing waits for a slow reader. It misses events, and gets a `gap` event that says how many.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from ddb import strict_json
from ddb.errors import BadRequest, DdbError
from ddb.net.calls import Calls
from ddb.net.client_connection import Responder
from ddb.net.streams import Event, Stream
from ddb.protocol.grammar import Command
from ddb.replica.replica_state import ReplicaState
from ddb.tracing import faults
from ddb.tracing.recorder import Recorder

POLL_EVERY_S: Final = 0.25
POLL_TIMEOUT_S: Final = 1.0  # a member that has not answered a poll for this long is shown as silent
RECORD_S: Final = 10.0  # how long a member keeps recording after the last poll
# The trace collects the steps of one write (sent, saved, applied and so on) for this long. Then it moves on to the
# leader's latest write.
FOLLOW_S: Final = 1.0
EVENTS_A_SECOND: Final = 200
REVS_MAX: Final = 5
EVENTS_KEPT: Final = 1000  # how many recent events are kept, to replay them to a reader that connects later


class Traces:
    """Serves `trace` at one node. `status` returns this node's status, and `check` raises an error if a user lacks the
    right to a command."""

    def __init__(
        self,
        state: ReplicaState,
        calls: Calls,
        new_recorder: Callable[[], Recorder],
        status: Callable[[], dict[str, Any]],
        check: Callable[[int, Command], None],
        now: Callable[[], float],
        wall_ms: Callable[[], int],
    ) -> None:
        self._state = state
        self._new_recorder = new_recorder
        self._now = now
        self._wall_ms = wall_ms
        self._calls = calls
        self._status = status
        self._check = check
        # A node that restarts after an injected fault catches up before the first poll reaches it. So start recording
        # now, or the trace would miss that.
        self._recorder = new_recorder() if faults.are_recent() else None
        self._readers: set[_Reader] = set()
        self._members = defaultdict[str, _Member](lambda: _Member(self._collected, now))
        self._followed: dict[int, float] = {}  # the revisions of the writes that are traced, and until when
        self._latest: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._wall_ahead_ms = 0.0  # add this to the monotonic clock, in milliseconds, to get the wall clock
        self._poll_at = 0.0
        # Until this time, a new trace waits for the members' first answers before it reports their state.
        self._first_answers_until = 0.0
        self._second_began_at = 0.0
        self._sent_this_second = 0  # events sent since `_second_began_at`; any beyond EVENTS_A_SECOND are dropped

    def trace(self, request: dict[str, Any], responder: Responder, user: int = 0) -> None:
        """Handle `trace`, which has three forms.

        With `after`, it is another member's poll, and gets this node's records. With `rev`, it asks the running trace
        to collect the steps of that write. With neither, it starts a stream of events.
        """
        if user:
            self._check(user, ["trace"])
        after = request.get("after")
        rev = request.get("rev")
        if after is not None:
            revs = request.get("revs", [])
            if type(after) is not int or type(revs) is not list or not all(type(one) is int for one in revs):
                raise BadRequest(
                    "`after` must be the `last` value from the previous reply, and `revs` must be a list of revisions."
                )
            responder.reply(strict_json.encode({"ok": True, **self._report(after, revs)}))
        elif rev is not None:
            if type(rev) is not int:
                raise BadRequest("`rev` must be the revision of a write.")
            self._follow(rev)
            self._poll_at = 0.0
            responder.reply(b'{"ok":true}')
        elif responder.connection.sock is not None:  # a stream on a closed connection would never be removed
            responder.connection.await_reply(responder)  # from now on, the connection is only for the stream
            stream = responder.open(b'{"ok":true,"trace":true,"at":%d}' % self._wall_ms(), None, b"trace")
            reader = _Reader(stream, user)
            responder.connection.on_close = lambda: self._readers.discard(reader)
            if not self._readers:
                self._members.clear()
                self._latest.clear()
                self._first_answers_until = self._now() + POLL_TIMEOUT_S
                self._wall_ahead_ms = self._wall_ms() - 1000 * self._now()
            self._readers.add(reader)
            for event in self._latest:
                stream.send([event])

    def tick(self, now: float) -> None:
        """Poll the members if a client reads a trace. Stop recording if no poll has come for RECORD_S."""
        if self._recorder is not None and now - self._recorder.asked_at > RECORD_S:
            self._recorder.close()
            self._recorder = None
        if self._readers and now >= self._poll_at:
            self._poll_at = now + POLL_EVERY_S
            self._end_unallowed()
            self._poll_all(now)

    def leave(self) -> None:
        """The node is leaving: end all streams."""
        for reader in self._readers:
            reader.stream.close()
        self._readers.clear()

    def _end_unallowed(self) -> None:
        """End the streams of users who may no longer read them."""
        for reader in [reader for reader in self._readers if reader.user]:
            try:
                self._check(reader.user, ["trace"])
            except DdbError:
                reader.stream.close()
                self._readers.discard(reader)

    def _report(self, after: int, revs: list[int]) -> dict[str, Any]:
        """This node's answer to a poll: its status, and its records since the event number `after`."""
        if self._recorder is None:
            self._recorder = self._new_recorder()
        return {**self._recorder.report(after, revs[-REVS_MAX:]), "status": self._status()}

    # --- collect ------------------------------------------------------------------------------------------------

    def _follow(self, rev: int) -> None:
        self._followed.setdefault(rev, self._now() + FOLLOW_S)
        if len(self._followed) > REVS_MAX:
            del self._followed[next(iter(self._followed))]

    def _poll_all(self, now: float) -> None:
        raft = self._state.raft
        self._followed = {rev: until for rev, until in self._followed.items() if until > now}
        revs = list(self._followed)
        shown = []
        are_awaited = False
        for one in sorted(raft.config.members, key=lambda one: one.name):
            member = self._members[one.id]
            if one.id == raft.id:
                member.begin(now)
                member.take(self._report(member.last, revs))
            elif member.done and self._state.reaches(one.id):
                member.begin(now)
                request = {"op": "trace", "after": member.last, "revs": revs}
                self._calls.ask(one.id, request, 0, member)
            answers = now - member.answered_at < POLL_TIMEOUT_S and (one.id == raft.id or self._state.reaches(one.id))
            are_awaited = are_awaited or not (answers or member.done)
            shown.append(
                {
                    "name": one.name,
                    "id": one.id,
                    "address": one.address,
                    "voter": one.voter,
                    "answers": answers,
                    "status": member.status,
                    "links": member.links,
                    "log": member.log,
                    "isolated": member.is_isolated,
                }
            )
        if are_awaited and now < self._first_answers_until:
            return  # send no state yet, or members whose first answer is still on its way would look silent
        at = round(1000 * now + self._wall_ahead_ms)
        self._broadcast(
            {"event": "state", "node": raft.name, "at": at, "faults": faults.are_offered(), "members": shown}
        )

    def _collected(self, member: _Member, reply: dict[str, Any], ahead_ms: float) -> None:
        """Send the new events in the `reply` of `member` to the readers, at most EVENTS_A_SECOND a second from all
        members together.

        The member's monotonic clock is `ahead_ms` ahead of this node's. The events' times are converted to this node's
        wall clock.
        """
        now = self._now()
        applied = reply["status"]["log"]["applied"]
        if reply["status"]["role"] == "leader" and applied > member.applied and not self._followed:
            member.applied = applied
            self._follow(applied)
        if now - self._second_began_at >= 1.0:
            self._second_began_at = now
            self._sent_this_second = 0
        new = [event for event in reply["events"] if event["n"] not in member.seen]
        allowed = EVENTS_A_SECOND - self._sent_this_second
        if not member.seen:  # each member's first reply has a backlog of events, so share the limit among them
            allowed = min(allowed, EVENTS_A_SECOND // len(self._members))
        if missed := max(0, len(new) - allowed):
            self._broadcast({"event": "gap", "count": missed})
        for event in new[missed:]:
            self._sent_this_second += 1
            self._broadcast({**event, "at": round(event["at"] - ahead_ms + self._wall_ahead_ms, 3)})
        member.seen.update(dict.fromkeys(event["n"] for event in new))
        while len(member.seen) > EVENTS_KEPT:
            del member.seen[next(iter(member.seen))]

    def _broadcast(self, event: dict[str, Any]) -> None:
        encoded = Event(event["event"].encode(), strict_json.encode(event), None)
        if event["event"] != "state":
            self._latest.append(encoded)
        for reader in self._readers:
            if not reader.stream.is_writable:
                reader.missed += 1
                continue
            if reader.missed:
                reader.stream.send([Event(b"gap", b'{"event":"gap","count":%d}' % reader.missed, None)])
                reader.missed = 0
            reader.stream.send([encoded])


@dataclass(eq=False)
class _Reader:
    """A client that reads the trace."""

    stream: Stream
    user: int  # 0 if the cluster is not secured
    missed: int = 0  # events that were left out, because it reads too slowly


class _Member:
    """The polls of one member, and its latest answer. This object is also the `Waiter` that gets each poll's reply."""

    is_writable = True
    connection = None

    def __init__(self, collect: Callable[[_Member, dict[str, Any], float], None], now: Callable[[], float]) -> None:
        self.last = 0  # the number of the last event that the member has reported
        self.applied = 0  # if the member leads, the revision of its last write that was picked for tracing
        self.seen: dict[int, None] = {}  # the numbers of recently received events, to drop duplicates
        self.done = True
        self.answered_at = float("-inf")
        self.status: dict[str, Any] | None = None
        self.links: dict[str, Any] = {}
        self.log: dict[str, Any] | None = None  # the end of the member's log
        self.is_isolated = False
        self.reply_by = 0.0
        self._collect = collect
        self._now = now
        self._asked_at = 0.0
        self._quickest_s = float("inf")
        self._ahead_ms = 0.0

    def begin(self, now: float) -> None:
        """Record that a poll is being sent now. No other is sent until this one is answered or has failed."""
        self.done = False
        self._asked_at = now
        self.reply_by = now + POLL_TIMEOUT_S

    def reply(self, body: bytes) -> None:
        """Handle the member's encoded reply to a poll."""
        reply = strict_json.decode_trusted(body)
        if reply.get("ok") is False:
            self.done = True  # the member is shutting down
        else:
            self.take(reply)

    def take(self, reply: dict[str, Any]) -> None:
        """Store the member's answer to a poll, and pass its events on.

        It also estimates the offset of the member's clock, assuming that the member answered halfway through the round
        trip. The fastest round trips give the best estimate, so slower ones are ignored.
        """
        self.done = True
        now = self._now()
        self.answered_at = now
        took_s = now - self._asked_at
        self._quickest_s *= 1.02
        if took_s <= self._quickest_s:
            self._quickest_s = took_s
            self._ahead_ms = reply["now"] - 500 * (now + self._asked_at)
        self.last = reply["last"]
        self.status = reply["status"]
        self.links = reply.get("links", {})
        self.log = reply.get("log")
        self.is_isolated = reply.get("isolated", False)
        self._collect(self, reply, self._ahead_ms)

    def fail(self, error: DdbError) -> None:
        """Note that the poll has failed or timed out, so that the next one may be sent."""
        self.done = True
