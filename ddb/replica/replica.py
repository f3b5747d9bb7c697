"""One member: it connects Raft, the log on disk and the state machine, and makes them act in a safe order.

Messages of other members come in through `step`. Each turn of the event loop ends in `flush`, which takes the work that
the turn has caused through four steps:

1. **Send** the new entries to the followers.
2. **Save** them, and a new term or vote. Votes and acknowledgements are sent only once the save is durable (`saved`).
3. **Apply** the entries that a majority has saved.
4. **Answer** the clients (writes.py, reads.py).

The later sections of `Replica` go beyond the paper: the commit index on disk, corrupt data, and full or stalled disks.

Nothing here touches a socket or a file. Time comes in with each call, messages leave through `state.send`, and the
log's writer calls `saved`. So the simulator runs the same code as a real node.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from ddb.errors import CorruptStore
from ddb.protocol import codec
from ddb.protocol.grammar import Command, blindly_put_keys, overwritten_keys, written_keys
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
from ddb.protocol.request_size import LONG_BYTES
from ddb.raft import NOTHING
from ddb.raft_state import Ready
from ddb.replica.digests import Digests
from ddb.replica.narrator import Narrator
from ddb.replica.reads import LookUp, Reads
from ddb.replica.replica_state import ReplicaState
from ddb.replica.running_clock import RunningClock
from ddb.replica.write_queue import Write
from ddb.replica.writes import Writes
from ddb.state.expiry import was_ttl_used
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.storage.group_commit import STALLED_S, LogWriter
from ddb.util.terminal import DETAIL

log = logging.getLogger(__name__)

TURN_S: Final = 0.01  # one turn of the event loop starts no further batch after applying for this long
SLOW_APPLY_S: Final = 0.1  # applying for longer than this is slow (`ReplicaState.slow_apply_s`)
SLOW_APPLY_KEPT_S: Final = 3.0
EXPIRE_EVERY_S: Final = 0.05
SAVE_COMMIT_AFTER_S: Final = 0.05  # after this long without a save, a new commit index gets a save of its own
HELD_MESSAGES_MAX: Final = 1000  # at most this many messages wait for one save; older ones are dropped
LAST_RESORT_TIMEOUTS: Final = 6  # a member with corrupt data campaigns after this many election timeouts
LARGE_SAVE_BYTES: Final = 1 << 20  # a save of this size or more is never done on the event loop's thread


@dataclass(slots=True)
class _Saving:
    """A save that is not durable yet. `index` and `term` are those of its last entry, or 0 if it has no entries. Its
    `messages` are held back until the log's writer reports `save_id`."""

    save_id: int
    index: int
    term: int
    hard_state: HardState | None
    messages: list[RaftMessage]


@dataclass(frozen=True, slots=True)
class Callbacks:
    """The calls that a replica makes to its engine. The defaults suit one without history and snapshot file."""

    look_up: LookUp = History().answer

    may_apply: Callable[[], bool] = lambda: True
    """Whether more entries may be applied. False while too many changed rows wait in memory for a checkpoint."""

    holds_writes: Callable[[float, bool], bool] = lambda now, may_use_reserve: False
    """Whether a leader should propose nothing just now, so that the disk can keep up."""

    holds_ttl: Callable[[], bool] = lambda: False
    """Whether a leader should propose no write with a `ttl` just now, so that expiry can keep up."""

    holds_read: Callable[[Command], bool] = lambda command: False
    """Whether a linearizable read must wait, because it would see a key whose time is over."""

    clear_way: Callable[[list[Write]], list[Write]] = lambda writes: writes
    """Called before a leader proposes writes, to end such keys first. Returns the writes that may follow."""

    on_applied: Callable[[Batch], None] = lambda batch: None
    """Called after the state machine has applied a batch."""

    on_ready: Callable[[Ready, float], None] = lambda ready, now: None
    """Called at the end of each `flush`, to send and receive the snapshots that the `Ready` asks for."""

    push: Callable[[], None] = lambda: None
    """Writes the messages that were sent so far to their sockets now, and not at the end of the turn."""


class Replica:
    """One member of the cluster, without its sockets, clocks and files.

    `wall_ms` returns the time of day that a leader stamps into entries. `clock` is the monotonic clock. It runs the
    expiry clock, and measures how long a turn has taken. Requests to the leader are numbered from `first_request_id`
    on. These numbers must differ from those before a restart, because replies to old requests may still arrive.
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
        self.on_long_work: list[Callable[[float], None]] = []  # `keep_alive` calls these with the time
        machine.table.on_progress = self.keep_alive
        self.clock = RunningClock(raft, machine.clock, clock)
        self.writes = Writes(
            state,
            machine,
            self.clock,
            callbacks.holds_writes,
            wall_ms,
            first_request_id,
            callbacks.holds_ttl,
            callbacks.clear_way,
            self.keep_alive,
        )
        self.reads = Reads(
            state, machine, callbacks.look_up, callbacks.holds_read, self.mark_corrupt, clock, first_request_id
        )
        self.narrator = raft.events = Narrator(raft)
        self.digests = Digests()
        self.digests.applied(machine.applied, machine.table.digest)
        self._log_writer = log_writer
        self._callbacks = callbacks
        self._clock = clock
        self._saving: deque[_Saving] = deque()
        self._saved_at = 0.0  # when this member's disk last finished a save
        self._save_wait_s = 0.0  # how long this member has waited for its disk to finish the next save
        self._hard_state = HardState(raft.term, raft.vote)  # the term and vote that were last given to the log's writer
        self._saved_commit = raft.known_commit  # the commit index that was last given to the log's writer
        # The term, the leader and the index of the configuration at the last `flush`, to detect a change.
        self._noticed: tuple[int, str | None, int] | None = None
        self._heard_leader_at = 0.0  # when this member last heard a leader; kept only while its data is corrupt
        self._disks_checked_at = 0.0
        self._expire_at = 0.0
        self._slow_apply_at = 0.0

    def __repr__(self) -> str:
        return f"{self.raft!r} applied={self.machine.applied}"

    @property
    def idle(self) -> bool:
        """Whether no read and no write waits for its reply."""
        return self.writes.idle and self.reads.idle

    # --- the ordinary path: receive, then send, save, apply, answer -----------------------------------------------

    def step(self, m: RaftMessage | Forward | ForwardReply | DiskFull, now: float) -> None:
        """Take in a message of another member. Saving and applying wait for the next `flush`."""
        if type(m) is Append:
            # Refuse entries that this version of ddb can't apply. In the log, they would stop it at every start.
            for batch in m.batches:
                self.machine.check(batch)
                if len(batch.data) > LONG_BYTES:
                    self.keep_alive()
            question = m.digest  # the leader asks for the digest of this member's rows (digests.py)
            self.raft.digest = None if question is None or self.state.corrupt else self.digests.answer(question)
            self.raft.step(m, now)
            if question is not None and not self.state.is_leader and self.digests.is_wrong(question):
                index, digest, _ = question
                self.state.has_diverged = True
                self.mark_corrupt(f"its digest at revision {index} differs from the majority's, {digest:016x}")
        elif isinstance(m, RaftMessage):
            self.raft.step(m, now)
            if type(m) is AppendReply and m.digest is not None:
                self.digests.answered(m.src, m.digest)
            elif type(m) is ReadReply and m.term == self.raft.term:
                # The reply took some time to arrive, so this underestimates the leader's clock. That is the safe side:
                # the deadline of a forwarded write comes a little early, and never late.
                self.state.leader_ahead_s = m.steady_ms / 1000 - now
                self.clock.tell(m.term, m.expiry_ms)
                self.reads.in_doubt = max(self.reads.in_doubt, m.in_doubt)
        elif isinstance(m, Forward):
            self.writes.on_forward(m)
        elif isinstance(m, ForwardReply):
            self.writes.on_forward_reply(m)
        else:
            self.state.on_disk_report(m, now)

    def flush(self, now: float) -> bool:
        """Send, save, apply and answer: do the work that has come up since the last call. Returns whether some is left
        for another turn: entries to apply, or reads that can be answered."""
        raft = self.raft
        leading = (raft.term, raft.leader, raft.config_index)
        if leading != self._noticed:
            self._noticed = leading
            self._notice_leader(now)
        if self.writes.queue.count:
            self.writes.send(now)
        if self.reads.waiting:
            self.reads.ask_leader(now)
        if raft.commit > self.machine.applied or not raft.may_apply:
            raft.may_apply = self._callbacks.may_apply() or self._must_apply
        ready = raft.ready(now)
        if ready is not NOTHING:
            self._process(ready, now)
        if self._saving:
            # The end of a save wakes the event loop only if something can go on because of it.
            self._log_writer.is_awaited = raft.awaits_save
        has_more = self.reads.answer()
        if self.reads.large.count:
            self._callbacks.push()  # the replies to small requests, and the messages that others wait for
            has_more |= self.reads.answer_large(has_more)
        if ready.committed and self.writes.queue.large.count:
            has_more = True  # applying may have made room for the next large write
        self._callbacks.on_ready(ready, now)
        return has_more or raft.has_more

    def _process(self, ready: Ready, now: float) -> None:
        """Carry out what Raft asks for in `ready`."""
        # These messages don't depend on the save, so they go first. A leader thus saves its entries in parallel with
        # the followers (diss. §10.2.1). It counts its own copy only once that is durable.
        for message in ready.messages:
            if type(message) is ReadReply:
                message = self._completed(message, now)
            self.state.send(message)
        if ready.reads:
            self.reads.in_doubt = max(self.reads.in_doubt, self.writes.deadlines.in_doubt(self.raft.term, now))
        if ready.batches and ready.messages:
            # Write to the sockets before the log's thread wakes up and competes for Python's global lock. The
            # followers' disks are further away than the leader's own, so this head start makes a single put a fifth
            # faster.
            self._callbacks.push()
        self._save(ready, now)
        for request_id, index in ready.reads:
            self.reads.confirmed(request_id, index)
        if ready.committed:
            self._apply_some(ready.committed, now)

    def _completed(self, reply: ReadReply, now: float) -> ReadReply:
        """Add the fields that Raft itself doesn't know to the leader's `reply`."""
        if self.clock.may_log and was_ttl_used(self.machine.table.system_records):
            reply = replace(reply, expiry_ms=self.clock.read_ms())
        in_doubt = self.writes.deadlines.in_doubt(reply.term, now)
        return replace(reply, in_doubt=in_doubt) if in_doubt > reply.index else reply

    def _save(self, ready: Ready, now: float) -> None:
        """Start saving the new term, vote and entries of `ready`. Its `after_save` messages wait until they are
        durable.

        A member must save before it replies (Figure 2). Say B acknowledged an entry first, and lost it in a power cut.
        Leader A would count B's copy and commit, and B and C could then elect a leader that lacks the entry. Likewise,
        a member that forgot its vote could vote twice in one term, and so elect two leaders (§5.2).
        """
        if ready.hard_state or ready.batches or ready.reset:
            # A leader leaves the save to the log's thread, and accepts more requests meanwhile. A follower saves *in
            # place*, on the event loop's thread, because waking the other thread takes longer than a good disk's
            # fdatasync. A large save is the exception: it would keep the follower from answering heartbeats.
            in_place = not self.state.is_leader and sum([len(batch.data) for batch in ready.batches]) < LARGE_SAVE_BYTES
            hard_state = self._with_commit(ready.hard_state) if ready.hard_state or self._has_unsaved_commit else None
            save_id = self._log_writer.save(hard_state, ready.batches, ready.reset, in_place=in_place)
            index = ready.batches[-1].last if ready.batches else 0
            term = ready.batches[-1].term if ready.batches else 0
            self._saving.append(_Saving(save_id, index, term, ready.hard_state, ready.after_save))
            if self._log_writer.saved >= save_id:  # the save was done in place, and is durable already
                self.saved(save_id, now)
                self._callbacks.push()  # acknowledge before applying: the leader waits for this to commit
        elif self._saving:
            # There is nothing new to save, but the messages may rely on a save that is still under way. Say A sends an
            # entry again while B is saving it. B's second acknowledgement must wait for that save, just like the first.
            self._saving[-1].messages.extend(ready.after_save)
            # On a full disk, a save may wait for days. Old messages may be dropped: Raft tolerates lost messages.
            del self._saving[-1].messages[:-HELD_MESSAGES_MAX]
        else:
            for message in ready.after_save:
                self.state.send(message)

    def saved(self, save_id: int, now: float) -> None:
        """The log's writer reports that all saves up to `save_id` are durable. Send the messages that waited for
        them."""
        self._saved_at = now
        # Votes must be saved, so elections wait longer on a slow disk. A stall says nothing about its usual speed.
        self.raft.election.save_s = 0.0 if self.state.stalled else self._save_wait_s
        self._save_wait_s = 0.0
        if self.state.stalled:
            log.warning("%r: the disk is responding again", self)
            self.state.set_stalled(False)
        # Later saves may still be under way, and their messages must go on waiting.
        while self._saving and self._saving[0].save_id <= save_id:
            saving = self._saving.popleft()
            self.raft.saved(saving.index, saving.term, saving.hard_state, now)
            for message in saving.messages:
                self.state.send(message)

    def _apply_some(self, committed: Sequence[Batch], now: float) -> None:
        """Apply the `committed` batches in log order (§5.3), as many as one turn has time for. Raft hands out the rest
        again in the next turn, so that a long backlog does not hold up heartbeats."""
        is_slow = len(committed[-1].data) > LONG_BYTES  # a large batch always comes last
        if is_slow and len(committed) > 1:  # the replies to the batches before it go out first
            self.raft.put_back(committed[-1])
            committed, is_slow = committed[:-1], False
        if is_slow:  # nothing that is ready now should wait for it
            self.reads.answer()
            self._callbacks.push()
        if self.state.corrupt:
            return
        began_at = self._clock()
        # A table is cold if recent batches needed rows that were not in memory. A large batch may need thousands.
        if self.machine.table.cold or is_slow:
            committed = [_decoded(batch) for batch in committed]
            try:
                self._prefetch(committed)
            except CorruptStore as error:
                self.mark_corrupt(error.message)
                return
        prepared_at = self._clock()
        # Batches that are put back must be decoded and prefetched again. So apply for at least as long as that took.
        ends_at = prepared_at + max(TURN_S, prepared_at - began_at)
        applied_at = prepared_at
        for batch in committed:
            if applied_at > ends_at:
                self.raft.put_back(batch)
                break
            self._apply(batch, now)
            applied_at = self._clock()
        if applied_at - began_at > SLOW_APPLY_S:
            self.state.slow_apply_s = applied_at - began_at
            self._slow_apply_at = applied_at

    def _apply(self, batch: Batch, now: float) -> None:
        """Apply one committed batch to the state machine, and answer its writes."""
        if self.state.corrupt:
            return
        batch = _decoded(batch)
        try:
            replies = self.machine.apply_batch(batch)
        except CorruptStore as error:
            self.mark_corrupt(error.message)
            return
        self.clock.applied(batch.term)
        self.writes.applied(batch, replies, now)
        if batch.commands:
            batch.commands.clear()  # frees memory: the log still has the encoded batch
        self.digests.applied(batch.last, self.machine.table.digest)
        self._callbacks.on_applied(batch)
        if len(batch.data) > LONG_BYTES:
            self.keep_alive()

    # --- time, connections and leader changes ---------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Do the work that depends on time: elections and heartbeats, digests, deadlines and checks of the disks."""
        self.narrator.tick(now, self.reads.lag_s(now))
        has_led = self.raft.leader == self.raft.id
        self.raft.tick(now)
        if has_led and self.raft.leader is None:
            why = "a majority did not respond in time or this process was paused"
            log.info("%r: stepping down because %s", self, why, extra=DETAIL)
        if self.state.corrupt:
            self._lead_as_last_resort(now)
        self.reads.tick(now)
        if self.state.is_leader and not self.state.corrupt:
            if self.digests.is_outvoted(self.raft.config.voters, self.raft.id):
                self.state.has_diverged = True
                self.mark_corrupt("its digest differs from the majority's")
            self.raft.digest = self.digests.ask(now, self.machine.applied, self.machine.table.digest)
        if now >= self._expire_at:
            self._expire_at = now + EXPIRE_EVERY_S
            self.writes.expire(now)
            self.reads.expire(now)
            self._check_disks(now)
            self.writes.renew_budget(now)
            self._save_commit_if_idle(now)
            if now - self._slow_apply_at > SLOW_APPLY_KEPT_S:
                self.state.slow_apply_s = 0.0

    def keep_alive(self) -> None:
        """Send a heartbeat or its reply, if one is due. Long work calls this between its steps.

        It receives nothing and reads no row, so it is safe while an entry is half applied. Work that hangs makes no
        such call, so the others still replace a leader that is stuck.
        """
        now = self._clock()
        self._send_now(self.raft.signs_of_life(now))
        for call in self.on_long_work:
            call(now)

    def _send_now(self, messages: Sequence[RaftMessage]) -> None:
        for message in messages:
            self.state.send(message)
        if messages:
            self._callbacks.push()

    def connected(self, peer: str) -> None:
        """There is a new connection to `peer`."""
        self.state.connected(peer)
        self.reads.connected()

    def disconnected(self, peer: str, now: float) -> None:
        """The connection to `peer` broke."""
        self.state.disconnected(peer, now)
        self.writes.disconnected(peer)

    def _notice_leader(self, now: float) -> None:
        if self.state.notice_leader(now):
            self.reads.leader_changed(now)
            self.writes.leader_changed(now)

    # --- applying when memory is short, or rows are not in memory -------------------------------------------------

    @property
    def _must_apply(self) -> bool:
        """Whether to apply entries even though the checkpoints lag. A leader does so once it has nearly caught up,
        because reads wait for them. It limits its memory by pausing new writes instead (`holds_writes`)."""
        if not self.state.is_leader:
            return False
        behind = self.raft.log.count_after(self.machine.applied)
        return self.clock.may_log or behind <= self.raft.bounds.batches_in_flight_max

    def _prefetch(self, batches: Sequence[Batch]) -> None:
        """Load the rows that `batches` will change from the snapshot file, all at once. Raises CorruptStore.

        Reading one key alone takes 10 µs, but only 3.5 µs among some hundred others. This halves the time of a start.
        """
        commands = [*chain(*[batch.commands or () for batch in batches])]
        self.machine.table.prefetch(written_keys(commands), overwritten_keys(commands), blindly_put_keys(commands))

    # --- the commit index on disk ---------------------------------------------------------------------------------

    @property
    def _has_unsaved_commit(self) -> bool:
        """Whether the commit index on disk is out of date: further entries are both committed and durable here."""
        return min(self.raft.commit, self.raft.durable) > self._saved_commit

    def _with_commit(self, changed: HardState | None) -> HardState:
        """The record of term, vote and commit index for the next save. `changed` has the term and vote if they are new.

        Raft itself needs no commit index on disk (diss. §3.8). ddb saves it so that a restarted member can notice if
        the others have lost committed entries. The index covers only entries that are durable already. Say one save
        replaces an old leader's entry 7, and also records 7 as committed. If a crash tore that save, the old entry
        could look committed.
        """
        raft = self.raft
        self._saved_commit = max(self._saved_commit, min(raft.commit, raft.durable))
        self._hard_state = changed or self._hard_state
        return HardState(self._hard_state.term, self._hard_state.vote, self._saved_commit)

    def _save_commit_if_idle(self, now: float) -> None:
        """Save the commit index by itself. Usually it is saved with the next entries, but an idle cluster has none."""
        is_idle = not self._saving and now - self._saved_at >= SAVE_COMMIT_AFTER_S
        if is_idle and self._has_unsaved_commit and not self.state.read_only:
            self.save_commit()

    def save_commit(self) -> None:
        """Start a save that has nothing but the commit index."""
        self._saving.append(_Saving(self._log_writer.save(self._with_commit(None)), 0, 0, None, []))

    # --- corrupt data, and the snapshot that replaces it ----------------------------------------------------------

    def mark_corrupt(self, why: str) -> None:
        """Note that this member's rows are wrong, though its log is intact. Until the leader's snapshot has replaced
        them, the member answers nothing from them and does not lead. Raises CorruptStore if no other voter could send a
        snapshot."""
        if not self.state.corrupt:
            log.error("%r: this node's data can't be trusted (%s); replacing it with the leader's snapshot", self, why)
            self._require_other_voters(why)
            self.state.set_corrupt(True)
            self._heard_leader_at = 0.0
            self.raft.resign()
            self.writes.fail_proposed()

    def restored(self, machine: StateMachine) -> None:
        """A snapshot was installed (§7), and `machine` is the new state machine."""
        if machine is not self.machine:
            self.machine.close()
        self.machine = machine
        machine.table.on_progress = self.keep_alive
        self.state.set_corrupt(False)
        self.state.has_diverged = False
        self.digests.forget()
        self.digests.applied(machine.applied, machine.table.digest)
        self.clock.follow(machine.clock)
        self.reads.restored(machine)
        self.writes.restored(machine)

    def _require_other_voters(self, why: str) -> None:
        if self.raft.config.voters in ((), (self.raft.id,)):
            raise CorruptStore(
                f"This node's data can't be trusted ({why}), and there is no other voter to copy it from. Restore a "
                "backup. If the disk only had a temporary read error, just restart the node."
            )

    def _lead_as_last_resort(self, now: float) -> None:
        """Let this member, whose rows are corrupt, campaign if the cluster has had no leader for a long time.

        Say A and B have committed an entry that C lacks. Then A dies, and B finds its rows corrupt. C can't win an
        election, because B must refuse a candidate with a shorter log (§5.4.1). But B needs no rows to replicate its
        log. So B leads until it has committed an entry, which shows that C has caught up, and then resigns.
        """
        raft = self.raft
        if raft.hears_leader(now) or not self._heard_leader_at:
            self._heard_leader_at = now
        if raft.has_committed_in_term:
            self._require_other_voters("the other members were removed")
            raft.resign()
        timeout_s = LAST_RESORT_TIMEOUTS * raft.timing.election_timeout_s
        raft.may_campaign = self.state.can_save and now - self._heard_leader_at > timeout_s

    # --- disks that are full, or have stalled ---------------------------------------------------------------------

    def _check_disks(self, now: float) -> None:
        """Detect a stall of this member's disk, report a full or stalled disk to the others, and expire their
        reports."""
        if self._saving and not self.state.log_waits:
            # Each check adds only a bounded time. Otherwise a process that was paused would take the pause for a stall.
            self._save_wait_s += min(now - self._disks_checked_at, STALLED_S / 10)
        else:
            self._save_wait_s = 0.0
        self._disks_checked_at = now
        if self._save_wait_s >= STALLED_S:
            self._stall()
        elif self.state.stalled:  # the stalled save has ended by finding the disk full
            self.state.set_stalled(False)
        elif self.state.read_only:
            self.state.report_disk()
        self.state.expire_disk_reports(now)

    def loop_held_up(self) -> None:
        """Tell the leader that this follower is alive, while a slow save blocks its event loop. The log writer's thread
        calls this.

        A leader that hears from no majority steps down (diss. §6.2). Without this reply, slow disks at B and C would
        depose a healthy leader A.
        """
        self._send_now(self.raft.still_following())

    def loop_stalled(self) -> None:
        """Tell the others that a save has stalled on the event loop's own thread. The log writer's thread calls this,
        because the blocked loop can send nothing until the save ends."""
        self._stall()
        self._callbacks.push()

    def _stall(self) -> None:
        if not self.state.stalled:
            log.error("%r: the disk has stalled: a write has been pending for %g s", self, STALLED_S)
            self.state.set_stalled(True)
        self.state.report_disk()


def _decoded(batch: Batch) -> Batch:
    """Return `batch` with its decoded commands. A batch that was read from disk, or applied before, has only its
    bytes."""
    return batch if batch.commands or batch.config is not None else codec.decode_batch(batch.data)
