"""One member: consensus, state machine and storage, in the one right order.

Each turn of the loop ends in `flush`, which takes all that has come up through four steps:

1. **Send** the new entries to the followers.
2. **Save** them, and whatever else must be on disk. Votes and acknowledgements are sent only after that.
3. **Apply** what a majority has saved.
4. **Answer** the clients (writes.py, reads.py).

Nothing here touches a socket or a file. Time comes in with each call, messages leave through `state.send`, and the
log's writer calls `saved`. So the simulator runs the same code as a real node.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Final

from ddb.errors import CorruptStore
from ddb.protocol import codec
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Batch,
    DiskFull,
    Forward,
    ForwardReply,
    HardState,
    RaftMessage,
    ReadReply,
)
from ddb.raft import NOTHING
from ddb.raft_state import Ready
from ddb.replica.digests import Digests
from ddb.replica.reads import LookUp, Reads
from ddb.replica.replica_state import ReplicaState
from ddb.replica.writes import Writes
from ddb.state.commands import overwritten_keys, written_keys
from ddb.state.kv import StateMachine, answer
from ddb.storage.log_writer import STALLED_S, LogWriter

log = logging.getLogger(__name__)

TURN_S: Final = 0.01  # after so long in one turn, no further batch is applied
EXPIRE_EVERY_S: Final = 0.05
NOTE_COMMIT_AFTER_S: Final = 0.05  # without a save that takes the commit index along, it gets one of its own
MESSAGES_MAX: Final = 1000  # that wait for one save
LAST_RESORT_TIMEOUTS: Final = 6  # after so many without a leader, even a member with corrupt data campaigns
LARGE_SAVE_BYTES: Final = 1 << 20  # so much is not written on the loop's thread


@dataclass(slots=True)
class _Saving:
    """A save under way. Its `messages` may be sent when the log's writer reports `save_id`."""

    save_id: int
    index: int
    term: int
    hard_state: HardState | None
    messages: list[RaftMessage]


@dataclass(frozen=True, slots=True)
class Callbacks:
    """The calls that a replica makes to its engine. The defaults suit one without history and snapshot file."""

    look_up: LookUp = answer

    may_apply: Callable[[], bool] = lambda: True
    """Whether there is memory for more changes."""

    holds_writes: Callable[[float], bool] = lambda now: False
    """Whether a leader should propose nothing just now, so that the disk can keep up."""

    on_applied: Callable[[Batch], None] = lambda batch: None
    """The state machine has applied a batch."""

    on_ready: Callable[[Ready, float], None] = lambda ready, now: None
    """The end of each `flush`. It handles the snapshots of the `Ready`."""

    push: Callable[[], None] = lambda: None
    """Writes the messages that were sent so far to their sockets now, and not at the end of the turn."""


class Replica:
    """One member of the cluster, without its sockets, clocks and files.

    `wall_ms` is the time that a leader stamps into entries. `clock` only says when a turn has taken too long; in the
    simulator, no time passes in a turn. No earlier incarnation of this member should have used the numbers that follow
    `first_request_id`.
    """

    def __init__(
        self,
        state: ReplicaState,
        machine: StateMachine,
        log_writer: LogWriter,
        callbacks: Callbacks,
        wall_ms: Callable[[], int],
        clock: Callable[[], float] = lambda: 0.0,
        first_request_id: int = 0,
    ) -> None:
        raft = state.raft
        self.state = state
        self.raft = raft
        self.machine = machine
        self.writes = Writes(state, machine, callbacks.holds_writes, wall_ms, first_request_id)
        self.reads = Reads(state, machine, callbacks.look_up, self.mark_corrupt, clock, first_request_id)
        self.digests = Digests()
        self.digests.applied(machine.applied, machine.table.digest)
        self._log_writer = log_writer
        self._callbacks = callbacks
        self._clock = clock
        self._saving: deque[_Saving] = deque()
        self._saved_at = 0.0  # when the disk here last finished a save
        self._waited_s = 0.0  # for the next one
        self._hard_state = HardState(raft.term, raft.vote)  # that was saved last
        self._noted_commit = raft.known_commit  # as the disk knows it, or will
        self._noticed: tuple[int, str | None, int] | None = None  # term, leader and configuration at the last flush
        self._led_at = 0.0  # when this member last heard a leader, while its data is corrupt
        self._ticked_at = 0.0
        self._expire_at = 0.0

    def __repr__(self) -> str:
        return f"{self.raft!r} applied={self.machine.applied}"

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
        if type(m) is Append:
            for batch in m.batches:
                self.machine.check(batch)
            asked = m.digest
            self.raft.digest = None if asked is None or self.state.corrupt else self.digests.answer(asked)
            self.raft.step(m, now)
            if asked is not None and not self.state.is_leader and self.digests.is_wrong(asked):
                self.mark_corrupt(f"at revision {asked[0]} most members have the digest {asked[1]:016x}")
        elif isinstance(m, RaftMessage):
            self.raft.step(m, now)
            if type(m) is AppendReply and m.digest is not None:
                self.digests.answered(m.src, m.digest)
            elif type(m) is ReadReply and m.term == self.raft.term:
                self.state.leader_ahead_s = m.steady_ms / 1000 - now
        elif isinstance(m, Forward):
            self.writes.on_forward(m)
        elif isinstance(m, ForwardReply):
            self.writes.on_forward_reply(m)
        else:
            self.state.on_disk_report(m, now)

    def tick(self, now: float) -> None:
        """Let time pass."""
        self.raft.tick(now)
        if self.state.corrupt:
            self._lead_as_last_resort(now)
        self.reads.tick(now)
        if self.state.is_leader and not self.state.corrupt:
            if self.digests.is_outvoted(self.raft.config.voters, self.raft.id):
                self.mark_corrupt("a majority of the members has another digest")
            self.raft.digest = self.digests.ask(now, self.machine.applied, self.machine.table.digest)
        if now >= self._expire_at:
            self._expire_at = now + EXPIRE_EVERY_S
            self.writes.expire(now)
            self.reads.expire(now)
            self._look_at_disks(now)
            self._note_commit(now)

    def connected(self, peer: str) -> None:
        """There is a new connection to `peer`."""
        self.state.connected(peer)
        self.reads.connected()

    def disconnected(self, peer: str, now: float) -> None:
        """The connection to `peer` broke."""
        self.state.disconnected(peer, now)
        self.writes.disconnected(peer)

    def saved(self, save_id: int, now: float) -> None:
        """The log's writer reports that all saves up to `save_id` are durable."""
        self._saved_at = now
        self.raft.election.save_s = 0.0 if self.state.stalled else self._waited_s  # a stall is not the disk's pace
        self._waited_s = 0.0
        if self.state.stalled:
            log.warning("%r: the disk here answers again", self)
            self.state.set_stalled(False)
        while self._saving and self._saving[0].save_id <= save_id:
            saving = self._saving.popleft()
            self.raft.saved(saving.index, saving.term, saving.hard_state, now)
            for message in saving.messages:
                self.state.send(message)

    # --- corrupt data, and the snapshot that replaces it --------------------------------------------------------

    def restored(self, machine: StateMachine) -> None:
        """A snapshot has replaced the state."""
        if machine is not self.machine:
            self.machine.close()
        self.machine = machine
        self.state.set_corrupt(False)
        self.digests.forget()
        self.digests.applied(machine.applied, machine.table.digest)
        self.reads.restored(machine)
        self.writes.restored(machine)

    def mark_corrupt(self, why: str) -> None:
        """The state here is wrong, though the log is right. Answer nothing from it, and don't lead, until the leader's
        snapshot has replaced it. Raises CorruptStore if there is no other member."""
        if not self.state.corrupt:
            log.error("%r: the data here can't be trusted (%s); the leader's snapshot is to replace it", self, why)
            self._need_others(why)
            self.state.set_corrupt(True)
            self._led_at = 0.0
            self.raft.resign()
            self.writes.fail_proposed()

    def _need_others(self, why: str) -> None:
        if self.raft.config.voters in ((), (self.raft.id,)):
            raise CorruptStore(f"The data of this only member can't be trusted ({why}); restore a backup.")

    def _lead_as_last_resort(self, now: float) -> None:
        """This member's data is corrupt, but perhaps only its log is complete. Then nobody else can win an election.
        Passing the log on needs no data, so lead until the others have it, and then resign."""
        raft = self.raft
        if raft.hears_leader(now) or not self._led_at:
            self._led_at = now
        if raft.has_committed_in_term:
            self._need_others("the others were removed")
            raft.resign()
        timeout_s = LAST_RESORT_TIMEOUTS * raft.timing.election_timeout_s
        raft.may_campaign = self.state.can_save and now - self._led_at > timeout_s

    # --- disks that are full, or have stalled -------------------------------------------------------------------

    def _look_at_disks(self, now: float) -> None:
        """Notice when the disk here stalls, tell the others how it is, and forget what they no longer say of theirs."""
        if self._saving and not self.state.log_waits:
            # A process that was stopped must not blame its disk.
            self._waited_s += min(now - self._ticked_at, STALLED_S / 10)
        else:
            self._waited_s = 0.0
        self._ticked_at = now
        if self._waited_s >= STALLED_S:
            self._stall()
        elif self.state.stalled:  # the save has ended, and found the disk full
            self.state.set_stalled(False)
        elif self.state.read_only:
            self.state.report_disk()
        self.state.expire_disk_reports(now)

    def loop_held_up(self) -> None:
        """A save in place is slow, and heartbeats wait unread. The log writer's thread answers in the place of the
        loop, and acknowledges nothing. Otherwise the leader would step down when a majority of disks turns slow."""
        raft = self.raft
        if raft.leader is not None and raft.term_is_durable:
            self.state.send(AppendReply(raft.id, raft.leader, raft.term, True, 0, 0))
            self._callbacks.push()

    def loop_stalled(self) -> None:
        """A save in place has stalled, in the middle of `flush`. The log writer's thread calls this in the place of
        the loop, because nothing else leaves this member until the save ends."""
        self._stall()
        self._callbacks.push()

    def _stall(self) -> None:
        if not self.state.stalled:
            log.error("%r: the disk here has not finished a save for %g s", self, STALLED_S)
            self.state.set_stalled(True)
        self.state.report_disk()

    # --- send, save, apply, answer ------------------------------------------------------------------------------

    def flush(self, now: float) -> None:
        """Do all the work that has come up since the last call."""
        raft = self.raft
        leading = (raft.term, raft.leader, raft.config_index)
        if leading != self._noticed:
            self._noticed = leading
            self._notice_leader(now)
        self.writes.send(now)
        if self.reads.waiting:
            self.reads.ask_leader(now)
        raft.may_apply = self._callbacks.may_apply() or self._must_apply
        ready = raft.ready(now)
        if ready is not NOTHING:
            self._process(ready, now)
        if self._saving:
            self._log_writer.is_awaited = raft.awaits_save
        self.reads.answer()
        self._callbacks.on_ready(ready, now)

    def _notice_leader(self, now: float) -> None:
        if self.state.notice_leader(now):
            self.reads.leader_changed(now)
            self.writes.leader_changed(now)

    @property
    def _must_apply(self) -> bool:
        """A leader applies its last batches even if the checkpoints don't keep up, because reads wait for them."""
        if not self.state.is_leader:
            return False
        return self.raft.log.count_after(self.machine.applied) <= self.raft.bounds.batches_in_flight_max

    def _process(self, ready: Ready, now: float) -> None:
        for message in ready.messages:
            self.state.send(message)
        if ready.batches and ready.messages:
            # Before the log's thread wakes up and competes for the interpreter. The way to the followers' disks is the
            # longer one, so a lone put takes a fifth less time.
            self._callbacks.push()
        self._save(ready, now)
        if ready.committed:
            self._apply_some(ready.committed, now)
        for request_id, index in ready.reads:
            self.reads.confirmed(request_id, index)

    def _save(self, ready: Ready, now: float) -> None:
        if ready.hard_state or ready.batches or ready.reset:
            # A leader takes in requests while the log's thread writes. A follower has nothing better to do than to
            # save, and to wake that thread takes longer than a good disk's fdatasync. But heartbeats may come while it
            # writes a large batch.
            in_place = not self.state.is_leader and sum([len(batch.data) for batch in ready.batches]) < LARGE_SAVE_BYTES
            hard_state = self._with_commit(ready.hard_state) if ready.hard_state or self._is_commit_new else None
            save_id = self._log_writer.save(hard_state, ready.batches, ready.reset, in_place=in_place)
            index = ready.batches[-1].last if ready.batches else 0
            term = ready.batches[-1].term if ready.batches else 0
            self._saving.append(_Saving(save_id, index, term, ready.hard_state, ready.after_save))
            if self._log_writer.saved >= save_id:
                self.saved(save_id, now)
                self._callbacks.push()  # the leader waits for the acknowledgement, and nobody for what is applied next
        elif self._saving:
            self._saving[-1].messages.extend(ready.after_save)
            del self._saving[-1].messages[:-MESSAGES_MAX]  # on a full disk, this may go on for days
        else:
            for message in ready.after_save:
                self.state.send(message)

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
        if is_idle and self._is_commit_new and not self.state.read_only:
            self._saving.append(_Saving(self._log_writer.save(self._with_commit(None)), 0, 0, None, []))

    def _apply_some(self, committed: Sequence[Batch], now: float) -> None:
        """Apply as much of `committed` as one turn has time for."""
        if self.state.corrupt:
            return
        began_at = self._clock()
        if self.machine.table.cold:
            committed = [_decoded(batch) for batch in committed]
            # Reading a key from the file takes 10 µs alone, and 3.5 µs together with some hundred others. This halves
            # the time of a start.
            commands = [*chain(*[batch.commands or () for batch in committed])]
            try:
                self.machine.table.prefetch(written_keys(commands), overwritten_keys(commands))
            except CorruptStore as error:
                self.mark_corrupt(error.message)
                return
        prepared_at = self._clock()
        ends_at = prepared_at + max(TURN_S, prepared_at - began_at)  # what is put back has to be prepared again
        for batch in committed:
            if self._clock() > ends_at:
                self.raft.put_back(batch)
                return
            self._apply(batch, now)

    def _apply(self, batch: Batch, now: float) -> None:
        if self.state.corrupt:
            return
        batch = _decoded(batch)
        try:
            replies = self.machine.apply_batch(batch)
        except CorruptStore as error:
            self.mark_corrupt(error.message)
            return
        self.writes.applied(batch, replies, now)
        if batch.commands:
            batch.commands.clear()  # the bytes remain, and a second copy of everything is not needed
        self.digests.applied(batch.last, self.machine.table.digest)
        self._callbacks.on_applied(batch)


def _decoded(batch: Batch) -> Batch:
    """`batch` with its commands. A batch from the disk has none, and neither has one that was applied already."""
    return batch if batch.commands or batch.config is not None else codec.decode_batch(batch.data)
