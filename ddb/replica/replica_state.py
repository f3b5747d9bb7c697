"""One member's view of its cluster: who leads, whom it reaches, and whose disks are full or have stalled.

`Replica` (replica.py) keeps this up to date. reads.py, writes.py and `cluster/` read it. It knows no keys:
nothing here imports the state machine or the store.

Every message of the replica leaves through `send`. Tracing and the simulator replace that attribute to watch the
messages, so always call `state.send(…)`, and never keep the function in a variable.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from ddb import strict_json
from ddb.protocol.messages import DiskFull, FreeSpace, Member, Message, Role
from ddb.raft import Raft

DISK_REPORT_S: Final = 0.5  # a report of a full or stalled disk expires unless it is repeated within this time


class _FullDisk(NamedTuple):
    """Another member's latest report that its disk is full."""

    reported_at: float
    space: FreeSpace  # the kinds of writes that the disk still has space for


class ReplicaState:
    """The leader, the connections and the disks, as the member that runs `raft` knows them. `now` is its start."""

    def __init__(self, raft: Raft, send: Callable[[Message], None], now: float) -> None:
        self.raft = raft
        self.send = send
        self.corrupt = False  # this member's rows are known to be wrong, so it answers nothing from them
        self.has_diverged = False  # they differ from the majority's, which no checksum would reveal
        self.free_space = FreeSpace.EVERYTHING  # the kinds of writes that this member's disk has space for
        self.log_waits = False  # the log can't be written until the disk has free space again
        self.stalled = False  # the disk here has not finished a save for a long time
        self.slow_apply_s = 0.0  # how long the latest slow batch took to apply; 0 if there was none lately
        self.led_since = now  # when the leader last changed or was lost
        self.leader_changes = 0  # how many new leaders this member has seen since it started
        self._led_term = 0  # the term of the last of them
        self.leader_field = b""  # the JSON field `"leader":ADDRESS`, encoded once, to be added to replies
        # How far the leader's monotonic clock is ahead of this member's. The estimate may be low, but is never high.
        self.leader_ahead_s: float | None = None
        self._stepped_down_at = now  # when this member last stopped leading, or else its start
        self._term = raft.term  # the term at the last call of `notice_leader`
        self._leader_id = raft.leader  # the leader at that call
        self._reachable: set[str] = set()
        self._full: dict[str, _FullDisk] = {}  # by member id
        self._stalled: dict[str, float] = {}  # by member id: when the member last reported that its disk has stalled

    # --- the leader ---------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this member believes that it leads. The others may have elected a new leader without its noticing."""
        return self.raft.role is Role.LEADER

    @property
    def leader(self) -> Member | None:
        """The member that leads, as far as this one knows."""
        return self.raft.config.member(self.raft.leader) if self.raft.leader is not None else None

    def is_in_touch(self, now: float) -> bool:
        """Whether the leader, or at the leader a majority, still responds. A frozen member stays connected."""
        return self.raft.is_in_touch(now - self.reply_timeout_s)

    def is_busy(self, now: float) -> bool:
        """Whether load explains a long wait for other members: they respond, but all are applying slow batches."""
        return self.slow_apply_s > 0 and self.is_in_touch(now)

    @property
    def follows(self) -> bool:
        """Whether this member keeps up with the cluster: it knows a leader, and can save and apply that leader's
        entries."""
        return self.raft.leader is not None and not self.corrupt and self.can_save and self.raft.may_apply

    @property
    def reply_timeout_s(self) -> float:
        """How long a healthy leader may take to answer a request that needs no disk write, such as one for a read
        index."""
        return 3 * self.raft.timing.heartbeat_s

    def leaders_ms(self, deadline: float) -> int:
        """Convert `deadline` from this member's clock to milliseconds on the leader's clock. The result may be a little
        early, but never late. It is 0 while the leader's clock is unknown."""
        return 0 if self.leader_ahead_s is None else int(1000 * (deadline + self.leader_ahead_s))

    def leaderless_s(self, now: float) -> float:
        """For how long this member has known of no leader."""
        return now - self.led_since if self.raft.leader is None else 0.0

    def out_of_touch_s(self, now: float) -> float:
        """For how long this member has neither heard from a leader nor been one. Unlike `leaderless_s`, this also
        counts while a known leader is silent."""
        return 0.0 if self.raft.hears_leader(now) else now - max(self._stepped_down_at, self.raft.heard_leader_at)

    def notice_leader(self, now: float) -> bool:
        """Update the fields that depend on Raft's term, leader and configuration. Returns whether the term or the
        leader has changed since the last call."""
        raft = self.raft
        leader = self.leader
        self.leader_field = b'"leader":%b' % strict_json.encode_string(leader.address) if leader else b""
        if raft.term == self._term and raft.leader == self._leader_id:
            return False
        # A failed election raises the term and brings no leader. It must not reset the time since the last leader.
        if raft.leader is not None or self._leader_id is not None:
            self.led_since = now
        if self._leader_id == raft.id:
            self._stepped_down_at = now
        if leader is not None and raft.term != self._led_term:  # reconnecting to the same leader is no change
            self._led_term = raft.term
            self.leader_changes += 1
        self._term = raft.term
        self._leader_id = raft.leader
        self.leader_ahead_s = None
        return True

    # --- connections --------------------------------------------------------------------------------------------

    def reaches(self, peer: str) -> bool:
        """Whether there is a connection to `peer`."""
        return peer in self._reachable

    def connected(self, peer: str) -> None:
        """There is a new connection to `peer`."""
        self._reachable.add(peer)
        self.raft.connected(peer)

    def disconnected(self, peer: str, now: float) -> None:
        """The connection to `peer` broke."""
        self._reachable.discard(peer)
        self.raft.disconnected(peer, now)

    # --- this member's disk and data ----------------------------------------------------------------------------

    @property
    def read_only(self) -> bool:
        """Whether the disk here is full."""
        return self.free_space is not FreeSpace.EVERYTHING

    @property
    def can_save(self) -> bool:
        """Whether this member can append to its log. If not, it can't even vote for itself, because a vote must be on
        disk (§5.2)."""
        return not self.log_waits and not self.stalled

    def set_log_waits(self, waits: bool) -> None:
        """Note that the log has begun, or has ceased, to wait for free space on the disk."""
        self.log_waits = waits
        self._update_may_campaign()

    def set_stalled(self, stalled: bool) -> None:
        """Note that this member's disk has stalled, or that it works again."""
        self.stalled = stalled
        self._update_may_campaign()

    def set_corrupt(self, corrupt: bool) -> None:
        """Note that this member's data has proved wrong, or that a snapshot has replaced the wrong data."""
        self.corrupt = corrupt
        self._update_may_campaign()

    def _update_may_campaign(self) -> None:
        """Keep this member out of elections while it could not serve as leader. This goes beyond the paper."""
        self.raft.may_campaign = self.can_save and not self.corrupt

    def report_disk(self) -> None:
        """Tell the others that the disk here is full or has stalled."""
        space = FreeSpace.NOTHING if self.stalled else self.free_space
        for peer in sorted(self._reachable):  # not only the leader, because any member may be the next leader
            self.send(DiskFull(self.raft.id, peer, space, self.stalled))

    # --- the disks of all members -------------------------------------------------------------------------------

    def on_disk_report(self, m: DiskFull, now: float) -> None:
        """Another member says that its disk is full or has stalled."""
        if m.stalled:
            self._stalled[m.src] = now
        else:
            self._full[m.src] = _FullDisk(now, FreeSpace(min(m.room, FreeSpace.WORKERS)))

    def expire_disk_reports(self, now: float) -> None:
        """Forget the reports of full or stalled disks that were not repeated in time. Those disks have recovered."""
        self._full = {id: disk for id, disk in self._full.items() if now - disk.reported_at < DISK_REPORT_S}
        self._stalled = {id: at for id, at in self._stalled.items() if now - at < DISK_REPORT_S}

    @property
    def stalled_members(self) -> list[str]:
        """The members whose disks have stalled, as far as is known here."""
        return [*self._stalled, *([self.raft.id] if self.stalled else ())]

    @property
    def full_members(self) -> list[str]:
        """The members whose disks are full, as far as is known here."""
        return [*self._full, *([self.raft.id] if self.read_only else ())]

    @property
    def is_majority_full(self) -> bool:
        """Whether most voters' disks are full, so that any leader would refuse an ordinary write."""
        voters = self.raft.config.voters
        return sum(id in voters for id in self.full_members) > len(voters) // 2

    @property
    def space_for_writes(self) -> FreeSpace:
        """At the leader: the kinds of writes that both its own disk and a majority's disks have space for.

        Say A leads. If only C's disk is full, A and B still commit everything. If B's is full too, an ordinary write
        could not be committed, so it is better refused at once.
        """
        if not self.read_only and not self._full:
            return FreeSpace.EVERYTHING
        voters = self.raft.config.voters
        reached = [voter for voter in voters if voter in self._reachable and voter != self.raft.id]
        spaces = [self._full[voter].space if voter in self._full else FreeSpace.EVERYTHING for voter in reached]
        spaces.sort(reverse=True)
        needed = len(voters) // 2  # the followers that the leader needs for a majority
        return min(self.free_space, spaces[needed - 1]) if 0 < needed <= len(spaces) else self.free_space
