"""One member's view of its cluster: who leads, whom it reaches, and whose disks are full or have stalled.

`Replica` (replica.py) keeps this up to date. Its reads and writes look at it, and so does `cluster/`. It knows no keys:
nothing here imports the state machine or the store.

Every message of the replica leaves through `send`. Tracing and the simulator replace that attribute to watch the
messages, so look it up for each call.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ddb import wire
from ddb.protocol.messages import DiskFull, FreeSpace, Member, Message, Role
from ddb.raft import Raft

DISK_REPORT_S: Final = 0.5  # a member that has not repeated for so long that its disk is full or stalled has recovered


class ReplicaState:
    """The knowledge of the member that runs `raft`, from `now` on."""

    def __init__(self, raft: Raft, send: Callable[[Message], None], now: float) -> None:
        self.raft = raft
        self.send = send
        self.corrupt = False  # the data here is known to be wrong, and nothing is answered from it
        self.free_space = FreeSpace.EVERYTHING  # which writes the disk here still takes
        self.log_waits = False  # for free space on the disk
        self.stalled = False  # the disk here has not finished a save for a long time
        self.led_since = now  # when the leader last changed or was lost
        self.leader_changes = 0  # since the start
        self.leader_field = b""  # of replies
        self.leader_ahead_s: float | None = None  # the leader's clock less this one, or a little less than that
        self._term = raft.term  # as of the last `notice_leader`
        self._leader_id = raft.leader  # the same
        self._reachable: set[str] = set()
        self._full: dict[str, tuple[float, FreeSpace]] = {}  # members whose disks are full: when they said so, and what
        self._stalled: dict[str, float] = {}  # members whose disks have stalled: when they said so

    # --- the leader ---------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        """Whether this member leads, as far as it knows."""
        return self.raft.role is Role.LEADER

    @property
    def leader(self) -> Member | None:
        """The member that leads, as far as this one knows."""
        return self.raft.config.member(self.raft.leader) if self.raft.leader is not None else None

    @property
    def follows(self) -> bool:
        """Whether this member knows a leader, and applies what that has committed."""
        return self.raft.leader is not None and not self.corrupt and self.can_save and self.raft.may_apply

    @property
    def reply_timeout_s(self) -> float:
        """How long a healthy leader may take for an answer that waits for no disk."""
        return 3 * self.raft.timing.heartbeat_s

    def leaders_ms(self, deadline: float) -> int:
        """`deadline` in milliseconds of the leader's clock, or a little less. 0 while that clock is not known."""
        return 0 if self.leader_ahead_s is None else int(1000 * (deadline + self.leader_ahead_s))

    def leaderless_s(self, now: float) -> float:
        """For how long this member has known of no leader."""
        return now - self.led_since if self.raft.leader is None else 0.0

    def notice_leader(self, now: float) -> bool:
        """Catch up with Raft's term, leader and configuration. Returns whether the term or the leader has changed."""
        raft = self.raft
        leader = self.leader
        self.leader_field = b'"leader":%b' % wire.encode_string(leader.address) if leader else b""
        if raft.term == self._term and raft.leader == self._leader_id:
            return False
        if raft.leader is not None or self._leader_id is not None:  # else it was lost in an earlier term
            self.led_since = now
        if leader is not None:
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
        """Whether the log here goes on. If not, this member can't even vote for itself."""
        return not self.log_waits and not self.stalled

    def set_log_waits(self, waits: bool) -> None:
        """The log waits for free space on the disk, or no longer does."""
        self.log_waits = waits
        self._update_may_campaign()

    def set_stalled(self, stalled: bool) -> None:
        """The disk here has stalled, or answers again."""
        self.stalled = stalled
        self._update_may_campaign()

    def set_corrupt(self, corrupt: bool) -> None:
        """The data here has proved wrong, or a snapshot has replaced it."""
        self.corrupt = corrupt
        self._update_may_campaign()

    def _update_may_campaign(self) -> None:
        self.raft.may_campaign = self.can_save and not self.corrupt

    def report_disk(self) -> None:
        """Tell the others that the disk here is full or has stalled."""
        space = FreeSpace.NOTHING if self.stalled else self.free_space
        for peer in sorted(self._reachable):  # not only the leader: the next one should know, too
            self.send(DiskFull(self.raft.id, peer, space, self.stalled))

    # --- the disks of all members -------------------------------------------------------------------------------

    def on_disk_report(self, m: DiskFull, now: float) -> None:
        """Another member says that its disk is full or has stalled."""
        if m.stalled:
            self._stalled[m.src] = now
        else:
            self._full[m.src] = (now, FreeSpace(min(m.room, FreeSpace.REMOVALS)))

    def expire_disk_reports(self, now: float) -> None:
        """Forget what the others no longer say of their disks."""
        self._full = {id: said for id, said in self._full.items() if now - said[0] < DISK_REPORT_S}
        self._stalled = {id: said_at for id, said_at in self._stalled.items() if now - said_at < DISK_REPORT_S}

    @property
    def stalled_members(self) -> list[str]:
        """The members whose disks have stalled, as far as is known here."""
        return [*self._stalled, *([self.raft.id] if self.stalled else ())]

    @property
    def full_members(self) -> list[str]:
        """The members whose disks are full, as far as is known here."""
        return [*self._full, *([self.raft.id] if self.read_only else ())]

    @property
    def space_for_writes(self) -> FreeSpace:
        """The writes that this leader and a majority with it have space for. Any other write would have to wait."""
        if not self.read_only and not self._full:
            return FreeSpace.EVERYTHING
        voters = self.raft.config.voters
        reached = [voter for voter in voters if voter in self._reachable and voter != self.raft.id]
        spaces = [self._full[voter][1] if voter in self._full else FreeSpace.EVERYTHING for voter in reached]
        spaces.sort(reverse=True)
        needed = len(voters) // 2  # besides the leader
        return min(self.free_space, spaces[needed - 1]) if 0 < needed <= len(spaces) else self.free_space
