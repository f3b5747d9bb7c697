"""Whether a member has so little to do that its tick may rest (net/ticker.py), and for how long.

A member is *idle* if only heartbeats and regular checks depend on its tick. It is not idle while a request waits, a
lease or a key may expire, or an election timeout draws near. So all of those are timed as exactly as in a busy member.
"""

from __future__ import annotations

from typing import Final

from ddb.protocol.messages import FreeSpace
from ddb.replica.replica import Replica

# A leader is not idle once a follower has been silent for this share of the election timeout. A follower is not idle
# once its election is due within that time.
SILENT_SHARE: Final = 0.5
# A follower rests for this share of `heartbeat_s`. After a longer gap between two ticks, Raft would assume that the
# process was busy, and put off an election by one tick.
FOLLOWER_REST_SHARE: Final = 0.8


class Idleness:
    """Watches the `replica` of one member."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._position: object = None

    def check(self, now: float) -> bool:
        """Return whether the member is idle, and its log and its leader are the same as at the previous call."""
        replica = self._replica
        state = replica.state
        raft = replica.raft
        last_index = raft.log.last_index
        previous = self._position
        self._position = (raft.term, raft.leader, last_index, replica.machine.applied)
        if self._position != previous or replica.machine.applied != last_index or not replica.idle:
            return False
        if not state.follows or state.free_space is not FreeSpace.EVERYTHING:
            return False
        silent_s = SILENT_SHARE * raft.timing.election_timeout_s
        if not state.is_leader:
            return now + silent_s < raft.election.due_at
        if replica.machine.leases.ttl_ms or raft.transfer_to is not None:
            return False
        return all(one.match == last_index and now - one.heard_at < silent_s for one in raft.progress.values())

    def rest_s(self, now: float) -> float:
        """How long the idle member can wait for its next tick. A leader waits until its next heartbeat is due."""
        raft = self._replica.raft
        timing = raft.timing
        if not self._replica.state.is_leader:
            return FOLLOWER_REST_SHARE * timing.heartbeat_s
        sent_at = min((min(one.sent_at, one.urgent_sent_at) for one in raft.progress.values()), default=now)
        # At the usual rate, too, a heartbeat waits for half a tick on average.
        return max(0.0, sent_at + timing.heartbeat_s - now) + timing.tick_s / 2
