"""The autopilot: the leader watches the health of the members, and keeps the configuration as it should be.

voters.py decides which change comes next. This file gathers the facts for that decision and proposes the change. It
also chooses a successor when the leader has to hand over.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from ddb.cluster.voters import MemberHealth, Timeouts, failures_survived, next_change
from ddb.config import NodeSettings
from ddb.errors import BadRequest, NoLeader, Overloaded
from ddb.protocol.messages import Contact, Leaving, Member, Message
from ddb.replica.replica_state import ReplicaState
from ddb.replication import Sending

log = logging.getLogger("ddb.node")

CAUGHT_UP_ENTRIES: Final = 1000  # a member that lacks at most this many of the leader's entries counts as caught up
# The leader waits this long before it demotes a voter that is shutting down. If the whole cluster is being stopped, the
# leader gets its own signal meanwhile, and the voters stay as they are.
STOP_TOGETHER_S: Final = 0.2


def timeouts_for(settings: NodeSettings) -> Timeouts:
    """How long a leader with these `settings` lets a member be silent before it acts. Slower heartbeats lengthen the
    short timeouts."""
    heartbeat_s = settings.timing.heartbeat_s
    return Timeouts(
        unsure_after_s=max(0.5, 3 * heartbeat_s),
        dead_after_s=max(2.0, 5 * heartbeat_s),
        replace_after_s=settings.replace_after_s,
    )


class Autopilot:
    """Proposes changes of membership, and chooses the next leader. Only the leader does that, but every member tracks
    who is connected and who is leaving, because it may lead next."""

    def __init__(
        self,
        state: ReplicaState,
        timeouts: Timeouts,
        send: Callable[[Message], None],
        now: Callable[[], float],
        wall_ms: Callable[[], int],
    ) -> None:
        self.timeouts = timeouts
        self._state = state
        self._send = send
        self._now = now
        self._wall_ms = wall_ms
        self._connected_at: dict[str, float] = {}
        self._leaving_since: dict[str, float] = {}

    # --- the health of the members ------------------------------------------------------------------------------

    def connected(self, peer: str) -> None:
        """A connection to `peer` is open."""
        self._connected_at[peer] = self._now()

    def disconnected(self, peer: str) -> None:
        """A connection with `peer` has closed."""
        self._connected_at.pop(peer, None)

    def on_leaving(self, peer: str) -> None:
        """`peer` says that it is about to stop."""
        self._leaving_since.setdefault(peer, self._now())

    def on_return(self, peer: str) -> None:
        """`peer` has introduced itself, so it runs again."""
        self._leaving_since.pop(peer, None)

    @property
    def leaving(self) -> Collection[str]:
        """The members that said that they would stop, and have not returned."""
        return self._leaving_since.keys()

    def health(self) -> dict[str, MemberHealth]:
        """The health of the other members, by id. Only the leader knows it."""
        state = self._state
        now = self._now()
        stalled = state.stalled_members
        unable_to_save = {*state.full_members, *stalled}
        return {
            id: MemberHealth(
                silent_s=now - progress.heard_at,
                caught_up=(
                    progress.sending is Sending.REPLICATE
                    and state.raft.log.last_index - progress.match <= CAUGHT_UP_ENTRIES
                    and now - progress.saved_at < self.timeouts.unsure_after_s
                    and id not in unable_to_save
                ),
                connected=progress.has_answered and state.reaches(id),
                present_s=now - self._connected_at.get(id, now),
                leaving=now - self._leaving_since.get(id, now) >= STOP_TOGETHER_S,
                stalled=id in stalled,
                has_applied=progress.has_applied,
            )
            for id, progress in state.raft.progress.items()
        }

    def has_majority_without(self, id: str) -> bool:
        """Whether this node leads, and has a healthy majority even without the member `id`."""
        raft = self._state.raft
        if not self._state.is_leader or not raft.has_committed_in_term:
            return False
        others = {other: health for other, health in self.health().items() if other != id}
        return failures_survived(raft.config, raft.id, others, self.timeouts) >= 0

    # --- the configuration --------------------------------------------------------------------------------------

    def reconfigure(self, present: Mapping[str, Contact]) -> None:
        """As the leader, propose the next change of the configuration, if one is due. `present` are the reachable nodes
        that are allowed to be members."""
        raft = self._state.raft
        if not raft.has_committed_in_term or raft.config_index > raft.commit or raft.transfer_to is not None:
            return
        if self._state.stalled:  # each change is planned on the assumption that the leader's own disk works
            return
        health = self.health()
        change = next_change(raft.config, raft.id, present, health, self.timeouts)
        if change is None:
            self.release(id for id in health if health[id].leaving)
            return
        try:
            raft.change(change, self._wall_ms())
        except (NoLeader, Overloaded, BadRequest) as error:
            log.warning("%r: could not change the cluster membership: %s", raft, error)

    def release(self, ids: Iterable[str]) -> None:
        """Tell the leaving members `ids` that they may stop: their votes are not needed, or the whole cluster is
        stopping."""
        for id in ids:
            if self._state.reaches(id):
                self._send(Leaving(self._state.raft.id, id, may_go=True))

    # --- the next leader ----------------------------------------------------------------------------------------

    def best_successor(self, silent_s: float | None = None, but: Collection[str] = ()) -> Member | None:
        """The voter that should lead next, or None. It must have answered within `silent_s`, and not be listed in
        `but`.

        Voters that have applied their log come first, because they can answer clients at once. Among them, the longest
        log wins.
        """
        raft = self._state.raft
        if silent_s is None:
            silent_s = self.timeouts.unsure_after_s
        able = {
            id
            for id, health in self.health().items()
            if health.connected and health.silent_s < silent_s and not health.stalled and id not in but
        }

        def rank(member: Member) -> tuple[bool, int, str]:
            progress = raft.progress[member.id]
            return progress.has_applied, progress.match, member.name

        voters = [member for member in raft.config.members if member.voter and member.id in able]
        return max(voters, key=rank, default=None)

    def transfer_leadership(self) -> bool:
        """Hand the leadership to a voter whose disk is neither full nor stalled. Returns whether there is such a
        voter."""
        successor = self.best_successor(but=self._state.full_members)
        if successor is not None:
            self._state.raft.transfer(successor.id, self._now())
        return successor is not None
