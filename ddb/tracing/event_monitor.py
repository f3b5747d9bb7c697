"""Records what one member sees happening to its cluster (events.py).

Each tick compares the member's state with the previous one, so requests cause no work here. An event states only what
this member saw. timeline.py draws the conclusions.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from ddb.net.peers import Peers
from ddb.protocol.messages import Member
from ddb.replica.narrator import ABSENT_TIMEOUTS
from ddb.replica.replica import Replica
from ddb.tracing.events import Event, RecentEvents


class EventMonitor:
    """Adds to `events` and shares them, once `begin` is called."""

    def __init__(self, events: RecentEvents, replica: Replica, peers: Peers, started_at: float) -> None:
        self._events = events
        self._state = replica.state
        self._raft = replica.raft
        self._narrator = replica.narrator
        self._peers = peers
        self._has_begun = False
        self._is_leaving = False
        self._leader: Member | None = None  # the one that this member is in contact with
        self._term = 0  # that leader's term
        self._contact_at = started_at
        self._first_heard_at: float | None = None  # while the contact is not confirmed yet
        self._unanswered = ""
        self._conditions: dict[str, str] = {}  # by member id: "responding", "silent" or "stopping"
        if self._raft.term:
            self._add(started_at, "started")

    def begin(self) -> None:
        self._has_begun = True
        self._narrator.on_membership = lambda at, member, sentence: self._add(at, "membership", member, detail=sentence)

    def tick(self, now: float, is_leaving: bool, others_leaving: Collection[str]) -> None:
        if not self._has_begun:
            return
        if is_leaving and not self._is_leaving:
            self._is_leaving = True
            self._add(now, "stopping")
        if self._leader is not None:
            self._check_contact(self._leader, now)
        if self._leader is None:
            self._await_leader(now)
        if self._leader and not is_leaving and self._state.is_leader:
            self._check_members(now, others_leaving)
        self._events.share(
            [id for id in self._peers.introduced() if self._state.reaches(id) and self._raft.config.member(id)]
        )

    def _check_contact(self, leader: Member, now: float) -> None:
        raft = self._raft
        is_recent = now - self._contact_at < raft.timing.election_timeout_s
        if (raft.term, raft.leader) != (self._term, leader.id) or not is_recent:
            how = self._why_stepped_down() if leader.id == raft.id else self._how_lost(leader)
            log_end = self._log_at(raft.log.last_index)
            self._add(self._contact_at, "lost", detail=how, term=self._term, leader=leader.name, **log_end)
            self._leader = None
            self._conditions.clear()
        elif raft.is_in_touch(self._contact_at):
            self._contact_at = now

    def _how_lost(self, leader: Member) -> str:
        if self._narrator.handover_term == self._term + 1:
            return "handover"
        if self._narrator.paused_at > self._contact_at:
            return "paused"
        return "silence" if self._state.reaches(leader.id) else "connection"

    def _why_stepped_down(self) -> str:
        state = self._state
        if state.corrupt:
            return "damage"
        if self._narrator.handover_term == self._term + 1 or self._raft.id not in self._raft.config.voters:
            if state.read_only or state.stalled:
                return "disk"
            return "shutdown" if self._is_leaving else "handover"
        if self._narrator.paused_at > self._contact_at:
            return "paused"
        return "majority" if self._raft.term == self._term else "deposed"

    def _await_leader(self, now: float) -> None:
        raft = self._raft
        leader = self._state.leader
        if leader is None or not raft.is_in_touch(now - raft.timing.election_timeout_s):
            self._first_heard_at = None
            if self._narrator.unanswered not in ("", self._unanswered):
                self._unanswered = self._narrator.unanswered
                self._add(now, "no_majority", detail=self._unanswered)
            return
        if self._first_heard_at is None:
            self._first_heard_at = now
        if leader.id == raft.id and raft.term != self._term:
            log = raft.log
            before = self._log_at(
                log.term_begin(log.last_index) - 1 if log.last_index > log.base_index else log.base_index
            )
            self._add(now, "elected", term=raft.term, leader=leader.name, **before)
        elif raft.is_in_touch(self._first_heard_at + raft.timing.heartbeat_s):
            self._add(self._first_heard_at, "led", term=raft.term, leader=leader.name)
        else:
            return  # wait for another heartbeat: after a pause, the first ones may be from a leader that is long dead
        self._leader, self._term, self._contact_at = leader, raft.term, now
        self._first_heard_at = None
        self._unanswered = ""

    def _check_members(self, now: float, leaving: Collection[str]) -> None:
        raft = self._raft
        for member in raft.config.members:
            at = now
            progress = raft.progress.get(member.id)
            if member.id in leaving:
                condition = "stopping"
            elif progress is None:
                condition = "responding" if member.id == raft.id or self._state.reaches(member.id) else "silent"
            elif now - progress.excused_until > ABSENT_TIMEOUTS * raft.timing.election_timeout_s:
                condition, at = "silent", progress.heard_at
            elif progress.has_answered:
                condition = "responding"
            else:
                continue
            if self._conditions.get(member.id) != condition:
                self._conditions[member.id] = condition
                self._add(at, condition, member)

    def _log_at(self, index: int) -> dict[str, Any]:
        log = self._raft.log
        return {"log_term": log.term_at(index), "log_ms": log.batch_at(index).at_ms if index > log.base_index else 0}

    def _add(self, at: float, kind: str, member: Member | None = None, **fields: Any) -> None:
        who = member or self._raft
        voters = self._raft.config.voters
        self._events.add(Event(at, kind, who.id, who.name, voters=len(voters) if who.id in voters else 0, **fields))
