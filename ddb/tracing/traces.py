"""The operation `trace`: what all members say and do, as one stream of events.

A browser allows few connections to a server, and a node may be out of its reach. So the node that is asked collects
what the others have recorded: it asks each of them every quarter of a second, over the connections between members. A
member records for as long as it is asked, and a little longer. So if the node that collects dies, another one can tell
what led to that, and what came of it. These questions also reach a member that is isolated for a lesson.

Nothing waits for a slow reader. It is told how many events it has missed.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from ddb import wire
from ddb.errors import BadRequest, DdbError
from ddb.net.calls import Calls
from ddb.net.client_connection import Responder
from ddb.net.streams import Event, Stream
from ddb.protocol.messages import Command
from ddb.replica.replica_state import ReplicaState
from ddb.tracing import faults
from ddb.tracing.recorder import Recorder

ASK_EVERY_S: Final = 0.25
ANSWER_S: Final = 1.0  # a member that has not answered for so long is shown as silent
RECORD_S: Final = 10.0  # for so long after the last question, a member goes on recording
FOLLOW_S: Final = 1.0  # for so long, the steps of a write are collected, and then those of the latest one
EVENTS_A_SECOND: Final = 200
REVS_MAX: Final = 5
EVENTS_KEPT: Final = 1000  # for a reader that comes later


class Traces:
    """The traces that clients read at one node. `status` tells the present state of this node, and `check` raises an
    error if a user may not do something."""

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
        # A node that comes back from a lesson's fault catches up before anybody can ask it to record that.
        self._recorder = new_recorder() if faults.are_recent() else None
        self._readers: set[_Reader] = set()
        self._members = defaultdict[str, _Member](lambda: _Member(self._collected, now))
        self._followed: dict[int, float] = {}  # the revisions whose steps are told, and until when
        self._latest: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._wall_ahead_ms = 0.0  # the time of day, less that of the monotonic clock
        self._ask_at = 0.0
        self._first_answers_until = 0.0  # the first answers of the others have this long
        self._second = 0.0
        self._told = 0  # events in this second

    def trace(self, request: dict[str, Any], responder: Responder, user: int = 0) -> None:
        """The operation. Without `after` and `rev` it begins a stream."""
        if user:
            self._check(user, ["trace"])
        after = request.get("after")
        rev = request.get("rev")
        if after is not None:
            revs = request.get("revs", [])
            if type(after) is not int or type(revs) is not list or not all(type(one) is int for one in revs):
                raise BadRequest("`after` is the `last` of the earlier reply, and `revs` a list of revisions.")
            responder.reply(wire.encode({"ok": True, **self._report(after, revs)}))
        elif rev is not None:
            if type(rev) is not int:
                raise BadRequest("`rev` is the revision of a write.")
            self._follow(rev)
            self._ask_at = 0.0
            responder.reply(b'{"ok":true}')
        elif responder.connection.sock is not None:  # else nobody would end the stream
            responder.connection.await_reply(responder)  # from now on, the connection is only for the stream
            stream = responder.open(b'{"ok":true,"trace":true,"at":%d}' % self._wall_ms(), None, b"trace")
            reader = _Reader(stream, user)
            responder.connection.on_close = lambda: self._readers.discard(reader)
            if not self._readers:
                self._members.clear()
                self._latest.clear()
                self._first_answers_until = self._now() + ANSWER_S
                self._wall_ahead_ms = self._wall_ms() - 1000 * self._now()
            self._readers.add(reader)
            for event in self._latest:
                stream.send([event])

    def tick(self, now: float) -> None:
        """Collect what is new, if somebody reads it."""
        if self._recorder is not None and now - self._recorder.asked_at > RECORD_S:
            self._recorder.close()
            self._recorder = None
        if self._readers and now >= self._ask_at:
            self._ask_at = now + ASK_EVERY_S
            self._end_unallowed()
            self._ask_all(now)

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
        """The records of this node since the event `after`, and its status."""
        if self._recorder is None:
            self._recorder = self._new_recorder()
        return {**self._recorder.report(after, revs[-REVS_MAX:]), "status": self._status()}

    # --- collect ------------------------------------------------------------------------------------------------

    def _follow(self, rev: int) -> None:
        self._followed.setdefault(rev, self._now() + FOLLOW_S)
        if len(self._followed) > REVS_MAX:
            del self._followed[next(iter(self._followed))]

    def _ask_all(self, now: float) -> None:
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
            answers = now - member.answered_at < ANSWER_S and (one.id == raft.id or self._state.reaches(one.id))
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
            return  # they would be shown as silent
        at = round(1000 * now + self._wall_ahead_ms)
        self._tell({"event": "state", "node": raft.name, "at": at, "faults": faults.are_offered(), "members": shown})

    def _collected(self, member: _Member, reply: dict[str, Any], ahead_ms: float) -> None:
        """`member`, whose monotonic clock is `ahead_ms` of the one here, has told what is new."""
        now = self._now()
        applied = reply["status"]["log"]["applied"]
        if reply["status"]["role"] == "leader" and applied > member.applied and not self._followed:
            member.applied = applied
            self._follow(applied)
        if now - self._second >= 1.0:
            self._second = now
            self._told = 0
        new = [event for event in reply["events"] if event["n"] not in member.seen]
        allowed = EVENTS_A_SECOND - self._told
        if not member.seen:  # it tells the past, and so will the others
            allowed = min(allowed, EVENTS_A_SECOND // len(self._members))
        if missed := max(0, len(new) - allowed):
            self._tell({"event": "gap", "count": missed})
        for event in new[missed:]:
            self._told += 1
            self._tell({**event, "at": round(event["at"] - ahead_ms + self._wall_ahead_ms, 3)})
        member.seen.update(dict.fromkeys(event["n"] for event in new))
        while len(member.seen) > EVENTS_KEPT:
            del member.seen[next(iter(member.seen))]

    def _tell(self, event: dict[str, Any]) -> None:
        encoded = Event(event["event"].encode(), wire.encode(event), None)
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
    """One member's answers. It is the Waiter of each question."""

    is_writable = True

    def __init__(self, collect: Callable[[_Member, dict[str, Any], float], None], now: Callable[[], float]) -> None:
        self.last = 0  # the number of the last event that it has told
        self.applied = 0  # the latest revision that was followed
        self.seen: dict[int, None] = {}  # the numbers of the latest events
        self.done = True
        self.answered_at = float("-inf")
        self.status: dict[str, Any] | None = None
        self.links: dict[str, Any] = {}
        self.log: dict[str, Any] | None = None  # a node of 5.0.0 tells none
        self.is_isolated = False
        self.deadline = 0.0
        self._collect = collect
        self._now = now
        self._asked_at = 0.0
        self._quickest_s = float("inf")
        self._ahead_ms = 0.0

    def begin(self, now: float) -> None:
        """It is asked now."""
        self.done = False
        self._asked_at = now
        self.deadline = now + ANSWER_S

    def reply(self, body: bytes) -> None:
        """It has answered."""
        reply = wire.decode_trusted(body)
        if reply.get("ok") is False:
            self.done = True  # it is leaving, or of a version that has no traces
        else:
            self.take(reply)

    def take(self, reply: dict[str, Any]) -> None:
        """It has told what is new. The quickest answers tell best how its clock differs."""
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
        """It has not answered."""
        self.done = True
