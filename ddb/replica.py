"""One member: consensus, state machine and storage, in the one right order.

Each turn of the loop ends in `flush`, which takes all that has come up through four steps:

1. **Send** the new entries to the followers.
2. **Save** them, and whatever else must be on disk. Votes and acknowledgements are sent only after that.
3. **Apply** what a majority has saved.
4. **Answer** the clients (writes.py, reads.py).

Nothing here reads a clock, a socket or a file. Time comes in with each call, messages leave through `send`, and the
log's writer calls `saved`. So the simulator runs the same code as a real node.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from ddb import codec, wire
from ddb.config import Bounds
from ddb.digests import Digests
from ddb.errors import CorruptStore
from ddb.messages import (
    Append,
    AppendReply,
    Batch,
    DiskFull,
    Forward,
    ForwardReply,
    HardState,
    Member,
    Message,
    RaftMessage,
    ReadReply,
    Role,
    Room,
)
from ddb.raft import NOTHING, Raft, Ready
from ddb.reads import Reads
from ddb.state.commands import written_keys
from ddb.state.kv import StateMachine, answer
from ddb.storage.log_writer import STALLED_S, LogWriter
from ddb.writes import Writes

if TYPE_CHECKING:
    from ddb.engine.checkpoints import Checkpoints
    from ddb.engine.snapshot_transfer import SnapshotTransfer

log = logging.getLogger(__name__)

TURN_S: Final = 0.01  # after so long in one turn, no further batch is applied
EXPIRE_EVERY_S: Final = 0.05
FULL_FOR_S: Final = 0.5  # a member that has not said again that its disk is full has room
NOTE_COMMIT_AFTER_S: Final = 0.05  # without a save that takes the commit index along, it gets one of its own
MESSAGES_MAX: Final = 1000  # that wait for one save
AT_NEED_TIMEOUTS: Final = 6  # after so many without a leader, a member stands that distrusts its state
LARGE_SAVE_BYTES: Final = 1 << 20  # so much is not written on the loop's thread


@dataclass(slots=True)
class _Saving:
    """What becomes true, and may be sent, when the log's writer reports `ticket`."""

    ticket: int
    index: int
    term: int
    hard_state: HardState | None
    messages: list[RaftMessage]


class Replica:
    """One member of the cluster, without its sockets, clocks and files.

    `wall_ms` is the time that a leader stamps into entries. No earlier life of this member should have used the numbers
    that follow `first_ticket`.
    """

    def __init__(
        self,
        raft: Raft,
        machine: StateMachine,
        log_writer: LogWriter,
        send: Callable[[Message], None],
        wall_ms: Callable[[], int],
        bounds: Bounds | None = None,
        first_ticket: int = 0,
    ) -> None:
        self.state = self
        self.raft = raft
        self.machine = machine
        self.send = send
        self.bounds = bounds or Bounds()
        self.checkpoints: Checkpoints | None = None
        self.snapshots: SnapshotTransfer | None = None
        # Sends now what was sent so far, before the log's thread wakes up and competes for the interpreter. The way to
        # the followers' disks is the longer one, so a lone put takes a fifth less time.
        self.push: Callable[[], None] = lambda: None
        self.diverged = False  # the state here is known to be wrong, and nothing is answered from it
        self.room = Room.EVERYTHING  # on the disk here
        self.log_waits = False  # for room on the disk
        self.stalled = False  # the disk here has not finished a save for STALLED_S
        self.leader_field = b""  # of replies
        self.leader_ahead_s: float | None = None  # the leader's clock less this one, or a little less than that
        self.leader_changes = 0  # since the start
        self._led_at = 0.0  # when this member last heard a leader, while it distrusts its state
        self._full: dict[str, tuple[float, Room]] = {}  # members whose disks are full: when they said so, and what
        self._stalled: dict[str, float] = {}  # members whose disks have stalled: when they said so
        self._log_writer = log_writer
        self._saved_at = 0.0  # when the disk here last finished a save
        self._waited_s = 0.0  # for the next one
        self._hard_state = HardState(raft.term, raft.vote)  # that was saved last
        self._noted_commit = raft.known_commit  # as the disk knows it, or will
        self._ticked_at = 0.0
        self._saving: deque[_Saving] = deque()
        self._reachable: set[str] = set()
        self._leading = (raft.term, raft.leader)
        self._leader_shown: tuple[int, str | None, int] | None = None
        self._expire_at = 0.0
        self.digests = Digests()
        self.digests.applied(machine.applied, machine.table.digest)
        self.writes = Writes(self, wall_ms, first_ticket)
        self.reads = Reads(self, answer, first_ticket)

    def __repr__(self) -> str:
        return f"{self.raft!r} applied={self.machine.applied}"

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
        return self.raft.leader is not None and not self.diverged and self.can_save and self.raft.may_apply

    def reaches(self, peer: str) -> bool:
        """Whether a connection to `peer` stands."""
        return peer in self._reachable

    def leaders_ms(self, deadline: float) -> int:
        """`deadline` in milliseconds of the leader's clock, or a little less. 0 while that clock is not known."""
        return 0 if self.leader_ahead_s is None else int(1000 * (deadline + self.leader_ahead_s))

    def leaderless_s(self, now: float) -> float:
        """For how long this member has known of no leader."""
        return now - self.writes.led_since if self.raft.leader is None else 0.0

    @property
    def led_since(self) -> float:
        """When the leader last changed."""
        return self.writes.led_since

    @property
    def patience_s(self) -> float:
        """How long a healthy leader may take for an answer that waits for no disk."""
        return 3 * self.raft.timing.heartbeat_s

    @property
    def has_more(self) -> bool:
        """Whether `flush` left work for another turn: entries to apply, or reads that can be answered."""
        return self.raft.has_more or self.reads.has_more

    @property
    def idle(self) -> bool:
        """Whether nobody waits for anything."""
        return self.writes.idle and self.reads.idle

    # --- what happens to a member -------------------------------------------------------------------------------

    def step(self, m: RaftMessage | Forward | ForwardReply | DiskFull, now: float) -> None:
        """Take in a message of another member."""
        if isinstance(m, Forward):
            self.writes.on_forward(m)
        elif isinstance(m, ForwardReply):
            self.writes.on_forward_reply(m)
        elif isinstance(m, DiskFull) and m.stalled:
            self._stalled[m.src] = now
        elif isinstance(m, DiskFull):
            self._full[m.src] = now, Room(min(m.room, Room.REMOVALS))
        elif type(m) is Append:
            for batch in m.batches:
                self.machine.check(batch)
            asked = m.digest
            self.raft.digest = None if asked is None or self.diverged else self.digests.answer(asked)
            self.raft.step(m, now)
            if asked is not None and not self.is_leader and self.digests.is_wrong(asked):
                self.distrust(f"at revision {asked[0]} most members have the digest {asked[1]:016x}")
        else:
            self.raft.step(m, now)
            if type(m) is AppendReply and m.digest is not None:
                self.digests.answered(m.src, m.digest)
            elif type(m) is ReadReply and m.term == self.raft.term:
                self.leader_ahead_s = m.steady_ms / 1000 - now

    def tick(self, now: float) -> None:
        """Let time pass."""
        self.raft.tick(now)
        if self.diverged:
            self._lead_at_need(now)
        self.reads.tick(now)
        if self.is_leader and not self.diverged:
            if self.digests.is_outvoted(self.raft.config.voters, self.raft.id):
                self.distrust("a majority of the members has another digest")
            self.raft.digest = self.digests.ask(now, self.machine.applied, self.machine.table.digest)
        if now >= self._expire_at:
            self._expire_at = now + EXPIRE_EVERY_S
            self.writes.expire(now)
            self.reads.expire(now)
            self._look_at_disks(now)
            self._note_commit(now)

    def connected(self, peer: str) -> None:
        """A connection to `peer` stands."""
        self._reachable.add(peer)
        self.reads.connected()
        self.raft.connected(peer)

    def disconnected(self, peer: str, now: float) -> None:
        """The connection to `peer` broke."""
        self._reachable.discard(peer)
        self.raft.disconnected(peer, now)
        self.writes.disconnected(peer)

    def saved(self, ticket: int, now: float) -> None:
        """The log's writer reports that all saves up to `ticket` are durable."""
        self._saved_at, self._waited_s = now, 0.0
        if self.stalled:
            log.warning("%r: the disk here answers again", self)
            self._set_stalled(False)
        while self._saving and self._saving[0].ticket <= ticket:
            saving = self._saving.popleft()
            self.raft.saved(saving.index, saving.term, saving.hard_state, now)
            for message in saving.messages:
                self.send(message)

    def restored(self, machine: StateMachine) -> None:
        """A snapshot has replaced the state."""
        if machine is not self.machine:
            self.machine.close()
        self.machine = machine
        self.diverged = False
        self.raft.may_stand = self.can_save
        self.digests.forget()
        self.digests.applied(machine.applied, machine.table.digest)
        self.reads.restored()
        self.writes.restored()

    def distrust(self, why: str) -> None:
        """The state here is wrong, though the log is right. Answer nothing from it, and don't lead, until the leader's
        snapshot has replaced it. Raises CorruptStore if there is no other member."""
        if not self.diverged:
            log.error("%r: the data here can't be trusted (%s); the leader's snapshot is to replace it", self, why)
            self._need_others(why)
            self.diverged = True
            self._led_at = 0.0
            self.raft.may_stand = False
            self.raft.resign()
            self.writes.restored()

    def _need_others(self, why: str) -> None:
        if self.raft.config.voters in ((), (self.raft.id,)):
            raise CorruptStore(f"The data of this only member can't be trusted ({why}); restore a backup.")

    def _lead_at_need(self, now: float) -> None:
        """Perhaps only this member's log is complete, and then nobody else can win. To pass it on, no state is needed:
        lead until the others have it, and resign."""
        raft = self.raft
        if raft.hears_leader(now) or not self._led_at:
            self._led_at = now
        if raft.has_committed_in_term:
            self._need_others("the others were removed")
            raft.resign()
        patience_s = AT_NEED_TIMEOUTS * raft.timing.election_timeout_s
        raft.may_stand = self.can_save and now - self._led_at > patience_s

    # --- disks that are full, or have stalled --------------------------------------------------------------------

    @property
    def can_save(self) -> bool:
        """Whether the log here goes on. If not, this member can't even vote for itself."""
        return not self.log_waits and not self.stalled

    def wait_for_room(self, waits: bool) -> None:
        """The log waits for room on the disk, or does so no more."""
        self.log_waits = waits
        self.raft.may_stand = self.can_save and not self.diverged

    def _set_stalled(self, stalled: bool) -> None:
        self.stalled = stalled
        self.raft.may_stand = self.can_save and not self.diverged

    def _look_at_disks(self, now: float) -> None:
        """Notice when the disk here stalls, tell the others how it is, and forget what they no longer say of theirs."""
        if self._saving and not self.log_waits:
            # A process that was stopped must not blame its disk.
            self._waited_s += min(now - self._ticked_at, STALLED_S / 10)
        else:
            self._waited_s = 0.0
        self._ticked_at = now
        if self._waited_s >= STALLED_S:
            self._stall()
        elif self.stalled:  # the save has ended, and found the disk full
            self._set_stalled(False)
        elif self.read_only:
            self._tell_all(self.room, stalled=False)
        self._full = {id: said for id, said in self._full.items() if now - said[0] < FULL_FOR_S}
        self._stalled = {id: said_at for id, said_at in self._stalled.items() if now - said_at < FULL_FOR_S}

    def loop_stalled(self) -> None:
        """A save in place has stalled, in the middle of `flush`. Nothing else leaves this member until it ends."""
        self._stall()
        self.push()

    def _stall(self) -> None:
        if not self.stalled:
            log.error("%r: the disk here has not finished a save for %g s", self, STALLED_S)
            self._set_stalled(True)
        self._tell_all(Room.NOTHING, stalled=True)

    def _tell_all(self, room: Room, stalled: bool) -> None:
        for peer in sorted(self._reachable):  # the next leader should know, too
            self.send(DiskFull(self.raft.id, peer, room, stalled))

    @property
    def stalled_members(self) -> list[str]:
        """The members whose disks have stalled, as far as is known here."""
        return [*self._stalled, *([self.raft.id] if self.stalled else ())]

    @property
    def read_only(self) -> bool:
        """Whether the disk here is full."""
        return self.room is not Room.EVERYTHING

    @property
    def full_members(self) -> list[str]:
        """The members whose disks are full, as far as is known here."""
        return [*self._full, *([self.raft.id] if self.read_only else ())]

    @property
    def room_for_writes(self) -> Room:
        """What this leader and a majority with it have room for. Any other write would wait for room."""
        if not self.read_only and not self._full:
            return Room.EVERYTHING
        there = [voter for voter in self.raft.config.voters if voter in self._reachable and voter != self.raft.id]
        rooms = sorted((self._full.get(voter, (0.0, Room.EVERYTHING))[1] for voter in there), reverse=True)
        needed = len(self.raft.config.voters) // 2  # besides the leader
        return min(self.room, rooms[needed - 1]) if 0 < needed <= len(rooms) else self.room

    # --- send, save, apply, answer ------------------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Do all the work that has come up since the last call."""
        raft = self.raft
        if (raft.term, raft.leader, raft.config_index) != self._leader_shown:
            self._notice_leader(now)
        self.writes.send(now)
        if self.reads.waiting:
            self.reads.ask_leader(now)
        raft.may_apply = self._may_apply
        ready = raft.ready(now)
        if ready is not NOTHING:
            self._process(ready, now)
        self.reads.answer()
        if self.snapshots is not None:
            self.snapshots.work(ready, now)

    @property
    def _may_apply(self) -> bool:
        """Whether the checkpoints keep up. If not, a leader still applies its last batches, for reads wait for them."""
        if self.checkpoints is None or self.checkpoints.may_apply:
            return True
        return self.is_leader and self.raft.log.count_after(self.machine.applied) <= self.bounds.batches_in_flight_max

    def _process(self, ready: Ready, now: float) -> None:
        for message in ready.messages:
            self.send(message)
        if ready.batches and ready.messages:
            self.push()
        self._save(ready, now)
        if ready.committed:
            self._apply_some(ready.committed, now)
        for ticket, index in ready.reads:
            self.reads.confirmed(ticket, index)

    def _apply_some(self, committed: Sequence[Batch], now: float) -> None:
        """Apply as much of `committed` as one turn has time for."""
        if self.diverged:
            return
        began_at = self.reads.clock()
        if self.machine.table.cold:
            committed = [_decoded(batch) for batch in committed]
            # 10 µs for each key that only the file has, and 3.5 µs among some hundred others. A start takes half the
            # time.
            try:
                self.machine.table.prefetch(written_keys([*chain(*[batch.commands or () for batch in committed])]))
            except CorruptStore as error:
                self.distrust(error.message)
                return
        prepared_at = self.reads.clock()
        ends_at = prepared_at + max(TURN_S, prepared_at - began_at)  # what is put back has to be prepared again
        for batch in committed:
            if self.reads.clock() > ends_at:
                self.raft.put_back(batch)
                return
            self._apply(batch, now)

    def _notice_leader(self, now: float) -> None:
        raft = self.raft
        self._leader_shown = (raft.term, raft.leader, raft.config_index)
        leader = self.leader
        self.leader_field = b'"leader":%b' % wire.encode_string(leader.address) if leader else b""
        if (raft.term, raft.leader) != self._leading:
            if raft.leader is not None or self._leading[1] is not None:  # else it was lost in an earlier term
                self.writes.led_since = now
            self._leading = (raft.term, raft.leader)
            self.leader_changes += leader is not None
            self.leader_ahead_s = None
            self.reads.leader_changed(now)
            self.writes.leader_changed(now)

    def _save(self, ready: Ready, now: float) -> None:
        if ready.hard_state or ready.batches or ready.reset:
            # A leader takes in requests while the log's thread writes. A follower has nothing better to do than to
            # save, and to wake that thread takes longer than a good disk's fdatasync. But heartbeats may come while it
            # writes a large batch.
            in_place = not self.is_leader and sum([len(batch.data) for batch in ready.batches]) < LARGE_SAVE_BYTES
            hard_state = self._with_commit(ready.hard_state) if ready.hard_state or self._is_commit_new else None
            ticket = self._log_writer.save(hard_state, ready.batches, ready.reset, in_place=in_place)
            last = ready.batches[-1] if ready.batches else None
            index, term = (last.last, last.term) if last else (0, 0)
            self._saving.append(_Saving(ticket, index, term, ready.hard_state, ready.after_save))
            if self._log_writer.saved >= ticket:
                self.saved(ticket, now)
                self.push()  # the leader waits for the acknowledgement, and nobody for what is applied next
        elif self._saving:
            self._saving[-1].messages.extend(ready.after_save)
            del self._saving[-1].messages[:-MESSAGES_MAX]  # on a full disk, this may go on for days
        else:
            for message in ready.after_save:
                self.send(message)

    @property
    def _is_commit_new(self) -> bool:
        """Whether more entries on the disk here are committed than the log says."""
        return min(self.raft.commit, self.raft.durable) > self._noted_commit

    def _with_commit(self, changed: HardState | None) -> HardState:
        """The next record of term, vote and commit index. The index stays behind what is on disk, because a crash may
        tear the save, and leave entries that were about to be replaced."""
        raft = self.raft
        self._noted_commit = max(self._noted_commit, min(raft.commit, raft.durable))
        self._hard_state = changed or self._hard_state
        return HardState(self._hard_state.term, self._hard_state.vote, self._noted_commit)

    def _note_commit(self, now: float) -> None:
        """Save the commit index if no write comes that takes it along."""
        is_idle = not self._saving and now - self._saved_at >= NOTE_COMMIT_AFTER_S
        if is_idle and self._is_commit_new and not self.read_only:
            self._saving.append(_Saving(self._log_writer.save(self._with_commit(None)), 0, 0, None, []))

    def _apply(self, batch: Batch, now: float) -> None:
        if self.diverged:
            return
        batch = _decoded(batch)
        try:
            replies = self.machine.apply_batch(batch)
        except CorruptStore as error:
            self.distrust(error.message)
            return
        self.writes.applied(batch, replies, now)
        if batch.commands:
            batch.commands.clear()  # the bytes remain, and a second copy of everything is not needed
        self.digests.applied(batch.last, self.machine.table.digest)
        if self.checkpoints is not None:
            self.checkpoints.applied(batch)


def _decoded(batch: Batch) -> Batch:
    """`batch` with its commands. A batch from the disk has none, and neither has one that was applied already."""
    return batch if batch.commands or batch.config is not None else codec.decode_batch(batch.data)
