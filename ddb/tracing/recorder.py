"""Records the messages and steps of one node, for as long as somebody reads a trace.

There are two kinds of records. *Events* are rare, and all are reported: elections, votes and why they were refused, and
changes of roles, connections, members and snapshots. *Steps* are the stages of a write, about twenty for each. A busy
node has too many to report, so it reports only those of the revisions that the collecting node asks for. That way, all
members report on the same writes. While writes are rare, all steps are reported.

A step that changes the log also records the last entries of the log at that moment (log_tail.py).

No event has a key or a value in it.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from operator import itemgetter
from typing import Any, Final, NamedTuple

from ddb.election import Vote, decide_vote
from ddb.net.peers import Peers
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Batch,
    ElectionReply,
    ElectionRequest,
    Forward,
    ForwardReply,
    InstallSnapshot,
    Role,
    SnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from ddb.raft_state import Ready
from ddb.replica.replica import Replica
from ddb.state.kv import StateMachine
from ddb.storage.group_commit import LogWriter
from ddb.tracing.log_tail import LogTail, kind_of
from ddb.tracing.observer import Observer, hook, observe

EVENTS_KEPT: Final = 500
STEPS_KEPT: Final = 4096
RECENT_S: Final = 2.0
# If the log was saved at most this many times in the last RECENT_S, the trace shows the steps of every recent write.
# Otherwise it shows only the writes that the collecting node asks for.
RECENT_SAVES_MAX: Final = 6

RARE: Final[Mapping[type[Any], tuple[str, tuple[str, ...]]]] = {
    ElectionRequest: ("election_request", ("term", "last_term", "last_index", "ask")),
    ElectionReply: ("election_reply", ("term", "answer", "ask")),
    VoteRequest: ("vote_request", ("term", "last_term", "last_index", "transfer")),
    VoteReply: ("vote_reply", ("term", "granted")),
    TimeoutNow: ("timeout_now", ("term",)),
    InstallSnapshot: ("install_snapshot", ("term", "index", "offset", "size")),
    SnapshotReply: ("snapshot_reply", ("term", "index", "offset", "installed")),
}
"""The types of messages that are always reported, each with its name in the trace and the fields to show."""

# A write's own revision comes after any value or list of results in its reply, which may have a `rev` too.
_REVISION = re.compile(rb'"rev":(\d+)[^{}]*}$')
_NOT_APPLIED: Final = b'{"ok":true,"applied":false'  # the `rev` of such a reply is that of an earlier write


class Step(NamedTuple):
    """One stage in the life of the log entries `first` to `last`, such as being sent, saved or applied.

    A forwarded write has no revision yet, so both are 0. Its `request_id` links it to the reply, which has one.
    """

    n: int
    at: float
    event: str
    first: int
    last: int
    message: str
    peer: str
    request_id: int
    kind: str
    log: dict[str, Any] | None


class Save(NamedTuple):
    """A write to the disk, of the log entries `first` to `last`, that has not finished yet."""

    id: int
    first: int
    last: int


class Recorder(Observer):
    """Records what one member does, until `close` is called."""

    def __init__(
        self,
        replica: Replica,
        log_writer: LogWriter,
        peers: Peers,
        now: Callable[[], float],
        wall_ms: Callable[[], int],
    ) -> None:
        self.asked_at = now()
        self._now = now
        self._raft = replica.raft
        self._peers = peers
        self._tail = LogTail(replica)
        # Numbers the events and steps. It starts at the time in microseconds, so it is above the numbers of earlier
        # recorders.
        self._number = wall_ms() * 1000
        self._reported = self._number  # the value of `_number` at the last call of `report`
        self._events: deque[dict[str, Any]] = deque(maxlen=EVENTS_KEPT)
        self._steps: deque[Step] = deque(maxlen=STEPS_KEPT)
        # For each peer, the counts of appends and entries sent to it, and of its answers.
        self._links = defaultdict[str, Counter[str]](Counter)
        self._saving: deque[Save] = deque()
        self._saved_at = deque([float("-inf")], maxlen=RECENT_SAVES_MAX + 1)
        # The first and last index of the entries that the append being handled has removed from the log, if any.
        self._truncated: tuple[int, int] | None = None
        # The commit index when this member took its current role. Progress up to this index is not recorded as a step.
        self._initial_commit = self._raft.known_commit
        # The last index that was seen, by (event, kind of message, peer). Only a higher index is recorded, so a
        # repeated heartbeat adds no step.
        self._last_indexes: dict[tuple[str, str, str], int] = {}
        # The number of the last pre-vote that was seen, by (event, message type, peer).
        self._last_pre_votes: dict[tuple[str, str, str], int] = {}
        self._state: object = None
        self._config: object = self._raft.config
        # Member names by id. Removed members stay, because old steps may still mention them.
        self._names = {member.id: member.name for member in self._raft.config.members}
        self._connected = {member.id for member in self._raft.config.members if replica.state.reaches(member.id)}
        self._undo = [
            observe(replica, log_writer, self),
            hook(peers.events, "greeted", before=lambda peer: self._note_peer(peer, True)),
            hook(replica, "disconnected", before=lambda peer, _: self._note_peer(peer, False)),
            hook(self._raft.log, "truncate", before=self._truncating),
            hook(replica.writes, "on_forward", before=self._forwarded),
            hook(replica.writes, "on_forward_reply", before=self._forwarded),
        ]
        self._is_isolated = peers.isolated
        self._note_role(at=round(1000 * (replica.state.led_since or self._now()), 3), log=self._tail.now())

    def close(self) -> None:
        """Stop recording, and remove the hooks from the node."""
        for undo in reversed(self._undo):
            undo()

    def report(self, after: int, revs: Collection[int]) -> dict[str, Any]:
        """Report the events whose number is above `after`, and all steps of the writes with the revisions `revs`. If
        writes are rare, the steps of all recent writes are included."""
        self.asked_at = self._now()
        self._reported = self._number
        events = [event for event in self._events if event["n"] > after]
        return {
            "events": sorted(events + self._steps_of(after, revs), key=itemgetter("n")),
            "log": self._tail.now(),
            "isolated": self._peers.isolated,
            "links": self._links,
            "last": self._number,
            "now": round(1000 * self._now(), 3),
        }

    # --- what is kept -------------------------------------------------------------------------------------------

    def _add(self, event: str, **fields: Any) -> None:
        self._number += 1
        common = {"event": event, "node": self._raft.name, "n": self._number, "at": round(1000 * self._now(), 3)}
        self._events.append({**common, **fields})

    def _step(
        self,
        event: str,
        first: int,
        last: int,
        message: str = "",
        peer: str = "",
        request_id: int = 0,
        kind: str = "",
        log: dict[str, Any] | None = None,
    ) -> None:
        self._number += 1
        self._steps.append(Step(self._number, self._now(), event, first, last, message, peer, request_id, kind, log))

    def _steps_of(self, after: int, revs: Collection[int]) -> list[dict[str, Any]]:
        steps = self._steps
        found = {step.n: step for rev in revs for step in steps if step.first <= rev <= step.last}
        since = self._now() - RECENT_S
        if self._saved_at[0] < since:
            found |= {step.n: step for step in steps if step.n > after and step.at >= since and step.last}
        forwarded = {step.request_id: step for step in found.values() if step.request_id}
        for step in steps if forwarded else ():
            # A forwarded write was recorded without a revision. Take that from the leader's reply to it.
            if not step.last and (reply := forwarded.get(step.request_id)):
                found[step.n] = step._replace(first=reply.first, last=reply.last)
        return [self._shown(step) for step in found.values()]

    def _shown(self, step: Step) -> dict[str, Any]:
        common = {"event": step.event, "node": self._raft.name, "n": step.n, "at": round(1000 * step.at, 3)}
        kind = step.kind or ("clock" if self._tail.is_clock(step.first, step.last) else "")
        more = {"message": step.message, "peer": self._name(step.peer), "kind": kind, "log": step.log}
        return {**common, "first": step.first, "last": step.last, **{name: one for name, one in more.items() if one}}

    def _name(self, id: str) -> str:
        member = self._raft.config.member(id)
        if member is not None:
            self._names[id] = member.name
        return self._names.get(id, id)

    # --- what the node does (Observer) --------------------------------------------------------------------------

    def sending(self, message: Any) -> None:
        kind = type(message)
        if kind is Append:
            self._replicated("sent", message, message.dst)
        elif kind is AppendReply:
            self._answered("sent", message, message.dst)
        elif kind is Forward or kind is ForwardReply:
            self._forward("sent", message, message.dst)
        elif kind in RARE:
            self._message("sent", message, message.dst)

    def receiving(self, message: Any, now: float) -> None:
        kind = type(message)
        if kind is AppendReply:
            self._answered("received", message, message.src)
        elif kind is VoteRequest:
            self._message("received", message, message.src, **self._decision(message, now))
        elif kind in RARE:
            self._message("received", message, message.src)

    def received(self, message: Any, now: float) -> None:
        if type(message) is Append:
            log = self._tail.now()
            self._replicated("received", message, message.src, None if self._truncated else log)
            if self._truncated:
                self._add("replaced", first=self._truncated[0], last=self._truncated[1], log=log)
                self._truncated = None

    def _truncating(self, first: int) -> None:
        self._truncated = first, self._raft.log.last_index

    def _message(self, event: str, m: Any, peer: str, **more: Any) -> None:
        if type(m) is InstallSnapshot and (not m.data or 0 < m.offset < m.size - len(m.data)):
            return  # record only the first and the last chunk of a snapshot
        if isinstance(m, ElectionRequest | ElectionReply):
            place = event, type(m).__name__, peer
            if self._last_pre_votes.get(place) == m.ask:
                return  # a pre-vote is resent until it is answered; record it only once
            self._last_pre_votes[place] = m.ask
        if type(m) is SnapshotReply and not m.installed:
            return
        name, shown = RARE[type(m)]
        fields = {field: getattr(m, field) for field in shown}
        self._add(event, message=name, peer=self._name(peer), **fields, **more)

    def _decision(self, m: VoteRequest, now: float) -> dict[str, Any]:
        """The decision that this node is about to make on a request for its vote, and why."""
        raft = self._raft
        decision = decide_vote(m, raft.term, raft.vote, raft.log.last_entry, raft.hears_leader(now))
        if decision is Vote.GRANT:
            return {"decision": decision.value}
        if decision is Vote.IGNORE:
            return {"decision": decision.value, "why": "leader", "leader": self._name(raft.leader or "")}
        if decision is Vote.REFUSE_VOTED:
            return {"decision": "refuse", "why": decision.value, "vote": self._name(raft.vote or "")}
        return {"decision": "refuse", "why": decision.value}

    def _replicated(self, event: str, m: Append, peer: str, log: dict[str, Any] | None = None) -> None:
        """Record a sent or received `Append`: one step for its entries, and one for its commit index if that has
        advanced."""
        if m.batches:
            self._step(event, m.batches[0].first, m.batches[-1].last, "append", peer, kind=_kind(m.batches), log=log)
            if event == "sent":
                self._links[self._name(peer)].update(appends=1, entries=m.batches[-1].last - m.prev_index)
        self._advance(event, "commit", peer, m.commit, log)

    def _answered(self, event: str, m: AppendReply, peer: str) -> None:
        """Record an `AppendReply`. A refusal is always reported. A success is recorded as a step of a write, and only
        if it acknowledges new entries."""
        if not m.ok:
            self._add(event, message="append_refused", peer=self._name(peer), term=m.term, rejected=m.rejected)
            return
        self._advance(event, "append_reply", peer, m.match)
        if event == "received":
            self._links[self._name(peer)]["answers"] += 1

    def _advance(self, event: str, message: str, peer: str, index: int, log: dict[str, Any] | None = None) -> None:
        place = event, message, peer
        before = self._last_indexes.get(place, self._initial_commit)
        self._last_indexes[place] = index
        if index > before:
            self._step(event, before + 1, index, message, peer, log=log)

    def _forwarded(self, m: Forward | ForwardReply) -> None:
        self._forward("received", m, m.src)

    def _forward(self, event: str, m: Forward | ForwardReply, peer: str) -> None:
        """Record a write that a follower forwards to the leader, or the reply. Only the reply has the revisions."""
        if isinstance(m, Forward):
            self._step(event, 0, 0, "forward", peer, request_id=m.ticket)
            return
        ends = m.replies[:1] + m.replies[-1:]
        found = [_REVISION.search(reply[-200:]) for reply in ends if not reply.startswith(_NOT_APPLIED)]
        revs = [int(one[1]) for one in found if one is not None]
        if revs:
            self._step(event, revs[0], revs[-1], "forward_reply", peer, request_id=m.ticket)

    def ready(self, ready: Ready) -> None:
        if self._peers.isolated != self._is_isolated:
            self._is_isolated = self._peers.isolated
            self._add("isolated" if self._is_isolated else "healed")
        self._note_role()
        if self._raft.role is Role.LEADER:
            if ready.batches:
                first, last = ready.batches[0].first, ready.batches[-1].last
                self._step("appended", first, last, kind=_kind(ready.batches), log=self._tail.now())
            if ready.committed:  # Raft may return a committed batch more than once, but `_advance` records it only once
                self._advance("committed", "", "", ready.committed[-1].last, self._tail.now())

    def _note_peer(self, peer: str, is_connected: bool) -> None:
        """Record that `peer` has connected or disconnected. Repeated failures to reach a dead peer are recorded
        once."""
        if (peer in self._connected) != is_connected:
            self._connected ^= {peer}
            self._add("connected" if is_connected else "disconnected", peer=self._name(peer))

    def _note_role(self, **more: Any) -> None:
        raft = self._raft
        state = raft.role, raft.term, raft.leader
        if state != self._state:
            self._state = state
            self._initial_commit = raft.known_commit
            self._last_indexes.clear()
            leader = self._name(raft.leader) if raft.leader else None
            self._add("role", role=raft.role_shown.value, term=raft.term, leader=leader, **more)
        if raft.config is not self._config:
            self._config = raft.config
            members = [{"name": m.name, "voter": m.voter} for m in raft.config.members]
            self._add("members", members=members, rev=raft.config_index)

    def saving(self, save_id: int, batches: Sequence[Batch]) -> None:
        if batches:
            self._saving.append(Save(save_id, batches[0].first, batches[-1].last))

    def saved(self, save_id: int) -> None:
        while self._saving and self._saving[0].id <= save_id:
            _, first, last = self._saving.popleft()
            self._saved_at.append(self._now())
            # Raft's own `durable` index is updated only after this hook, so put in the new value here.
            self._step("saved", first, last, log={**self._tail.now(), "persisted": last})

    def applied(self, machine: StateMachine, batch: Batch, replies: list[bytes]) -> None:
        first = batch.first
        if self._steps and self._steps[-1].event == "applied" and self._steps[-1].n > self._reported:
            # Merge with the previous step, because a member that catches up applies many batches in a row.
            first = self._steps.pop().first
        self._step("applied", first, batch.last, log=self._tail.now())

    def restored(self, machine: StateMachine) -> None:
        self._add("restored", rev=machine.applied, log=self._tail.now())


def _kind(batches: Sequence[Batch]) -> str:
    """The kind that all `batches` share, or "" if they differ."""
    kinds = set(map(kind_of, batches))
    return kinds.pop() if len(kinds) == 1 else ""
