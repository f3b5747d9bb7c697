"""The path of a write: from the member that received it, through the leader's log, to the reply.

1. The write waits in a queue until this member knows a leader (`add`, `send`, write_queue.py).
2. The leader proposes all waiting writes as one batch (`_propose`). Only a few batches may be uncommitted at a time.
   Meanwhile new writes gather, and then share one fsync (group commit, diss. §10.2.2). A follower forwards its writes
   to the leader instead (`_forward`, diss. §6.2). Large writes get batches of their own, between those of small ones.
3. When the batch is committed and applied, each write gets its reply (`applied`). The reply to a forwarded write goes
   back through the follower (`on_forward_reply`).

The methods after these handle the exceptions: leader changes, snapshots, deadlines and full disks.

Invariants:
- A write is answered with success only if its entry was committed with the index and term that it was proposed with
  (§5.3). If another leader's entry took its place, the write had no effect, and is sent again. If this member can't
  find out which of the two happened, the answer is a `Timeout`.
- The writes of one connection take effect in the order of their arrival. After a leader change, the member sends
  no new write until each earlier one is answered, or is back in the queue. This goes beyond the paper.
- No write is proposed after its deadline, which a forwarded write carries as a time on the leader's own clock. A
  forwarded write is proposed only in the term that it was forwarded for. This goes beyond the paper, too.
"""

from __future__ import annotations

import logging
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from ddb import strict_json
from ddb.errors import BadRequest, DdbError, NoLeader, Overloaded, ReadOnly, Timeout
from ddb.protocol import codec
from ddb.protocol.commands import well_formed
from ddb.protocol.grammar import (
    LEVELS,
    PLAIN_PUT_LENGTH,
    PUT_VALUE,
    Command,
    at_level,
    has_traceback,
    has_ttl,
    is_sure_put,
    level_of,
    removes,
    timed,
    unwrapped,
)
from ddb.protocol.messages import Batch, Configuration, Forward, ForwardReply, FreeSpace
from ddb.protocol.phrases import UPGRADE
from ddb.protocol.request_size import LONG_BYTES, ROW_BYTES, SMALL_ROWS, rows_touched, values_in
from ddb.protocol.waiter import Waiter
from ddb.replica.full_disks import WorkerBudget, space_needed
from ddb.replica.in_doubt import Deadlines
from ddb.replica.replica_state import ReplicaState
from ddb.replica.running_clock import RunningClock
from ddb.replica.write_queue import Write, WriteQueue
from ddb.state.kv import StateMachine
from ddb.storage.ballast import BALLAST_BYTES
from ddb.util.histogram import Histogram

log = logging.getLogger(__name__)

WRITE_WITHOUT_LEADER: Final = (
    "This node has no known leader, so the write was not applied; try again, or use another node."
)
FORWARD_REPLY_BYTES_MAX: Final = 64 << 20
"""The limit for all replies to one Forward together. The follower would close the connection on a much longer frame."""
FORWARDED_BYTES_MAX: Final = 16 << 20
"""A follower stops forwarding small writes while this many bytes of them are unanswered, and likewise large ones.
Further writes wait in its own, bounded queue."""
NOT_DONE: Final = b"null"
"""The reply to a forwarded write that had no effect and never will. The follower may safely send that write again."""
NEEDS_UPGRADE: Final = f"This write requires a newer feature level and was not applied. Run {UPGRADE} first."
DECODED_VALUE_BYTES: Final = 32  # each decoded JSON value counts this much towards the queue's memory limit
SMALL_BYTES: Final = 256  # a shorter entry counts only with its length: the limit on the number of writes suffices
CONFIGURATION: Final[Command] = ["configuration"]  # the `command` of a Write that changes the cluster's configuration


@dataclass(slots=True)
class _Proposal:
    """A batch that this member has appended to the log as leader, and whose writes wait for their replies."""

    first: int  # the log index of its first entry
    term: int
    proposed_at: float
    writes: list[Write]


@dataclass(slots=True)
class _Forwarded:
    """The writes that this member has sent to `leader` in one Forward, and that wait for the ForwardReply."""

    leader: str
    writes: list[Write]
    entry_bytes: int
    large_of: set[object]  # the writes' connections if the writes are large, and otherwise empty


class Writes:
    """The writes of one member: those of its own clients, and at the leader also those that followers forward.

    `holds_writes` says whether a leader should pause, so that its checkpoints can keep up (engine/checkpoints.py).
    `wall_ms` returns the time of day that a leader stamps into entries. Forward messages are numbered from
    `first_request_id` on. These numbers must differ from those before a restart, or a late reply to an old Forward
    would be taken for the reply to a new one. `holds_ttl` and `clear_way` keep writes in step with expiry
    (engine/key_expiry.py). `keep_alive` sends the heartbeats that become due while a large write is checked.
    """

    def __init__(
        self,
        state: ReplicaState,
        machine: StateMachine,
        clock: RunningClock,
        holds_writes: Callable[[float, bool], bool],
        wall_ms: Callable[[], int],
        first_request_id: int,
        holds_ttl: Callable[[], bool] = lambda: False,
        clear_way: Callable[[list[Write]], list[Write]] = lambda writes: writes,
        keep_alive: Callable[[], None] = lambda: None,
    ) -> None:
        self.commit_times = Histogram()  # how long this member's batches took from being proposed to being applied
        self.worker_budget = WorkerBudget(BALLAST_BYTES)  # the engine sets one for the size of its own ballast
        self.deadlines = Deadlines(state.raft)
        self._state = state
        self._raft = state.raft
        self._machine = machine
        self._clock = clock
        self._holds_writes = holds_writes
        self._holds_ttl = holds_ttl
        self._clear_way = clear_way
        self.keep_alive = keep_alive
        self._wall_ms = wall_ms
        # A batch assumes the worst of each range, because earlier writes may fill it before the batch is applied.
        self.queue = WriteQueue(state.raft.bounds, lambda command: rows_touched(self._machine, command, look_up=False))
        self._last_number = 0  # the `number` of the newest write
        self._budgeted_number = 0  # and of the newest one that `worker_budget` has counted
        self._proposed: deque[_Proposal] = deque()  # the oldest first
        self._forwarded: dict[int, _Forwarded] = {}  # by request id
        # The connections that have large writes among those. Their next writes must not overtake them at the leader.
        self._large_forwarded = Counter[object]()
        self._request_id = first_request_id
        # Set by a leader change. `send` clears it when it has a new write, and no earlier one is undecided any more.
        self._settling = False

    @property
    def idle(self) -> bool:
        """Whether no write is queued, proposed or forwarded."""
        return not (self.queue.count or self._proposed or self._forwarded)

    def before_long_request(self) -> list[Waiter]:
        """The waiters of the writes that should finish before this member decodes another long request: the small ones
        in flight, and one of a full queue, which would only refuse that request."""
        batches = [one.writes for one in self._proposed] + [one.writes for one in self._forwarded.values()]
        first = [write for writes in batches if not writes[0].is_large for write in writes]
        if self.queue.is_full:
            first.append(next(iter(self.queue)))
        return [write.waiter for write in first]

    # --- step 1: wait in the queue --------------------------------------------------------------------------------

    def add(self, entry: bytes, command: Command, waiter: Waiter, begin_by: float = math.inf) -> None:
        """Queue a write. `entry` is `command`, encoded for the log, and `waiter` gets the reply.

        The write fails without effect if it can't be proposed before both `begin_by` and the waiter's `reply_by`.
        """
        inner = unwrapped(command)
        is_sure = is_sure_put(inner)
        size = len(entry)
        if size >= SMALL_BYTES and not (is_sure and type(inner[PUT_VALUE]) is bytes):
            size += DECODED_VALUE_BYTES * values_in(entry)
        if size > LONG_BYTES:
            self.keep_alive()
        self._last_number += 1
        with_ttl = len(inner) > PLAIN_PUT_LENGTH if is_sure else has_ttl(inner)
        write = Write(entry, command, waiter, self._last_number, size, is_sure, begin_by, with_ttl)
        pipelined = 1
        if type(waiter) is _ForwardedPart:
            forward = waiter.group.request
            write.connection = forward.src
            write.may_overtake = forward.small
            pipelined = len(forward.entries)
        elif connection := waiter.connection:
            write.connection = connection
            pipelined = len(connection.pending) or 1
        if not write.may_overtake:
            rows = len(entry) // ROW_BYTES + (1 if is_sure else rows_touched(self._machine, inner))
            write.is_large = pipelined * rows > SMALL_ROWS or write.connection in self._large_forwarded
        if not self.queue.add(write, is_new=True):
            waiter.fail(Overloaded("Too many writes are waiting on this node; try again in a moment."))

    def send(self, now: float) -> None:
        """Propose the queued writes if this member leads, or else forward them. Those that can't go yet stay queued.
        Call this only if there are some."""
        if self._settling:
            # Beyond the paper: new writes wait until the earlier ones are decided. Say B forwards x=1 to leader A, and
            # then C is elected. If B forwarded x=2 to C now, A could still return x=1 as not done. B would send x=1
            # again, and it would overwrite the later x=2.
            if self._proposed or self._forwarded:
                return
            self._settling = False
        state = self._state
        raft = self._raft
        if state.is_leader:
            if state.corrupt:
                return  # it can't compute replies, and leads only for a moment (`Replica._lead_as_last_resort`)
            # During a leadership transfer, nothing is refused for lack of space: the next leader may have some.
            if raft.transfer_to is None and state.space_for_writes is not FreeSpace.EVERYTHING:
                self._propose_to_full_disks(state.space_for_writes, now)
            else:
                self._propose_queued(now)
        elif raft.leader is not None and state.reaches(raft.leader) and state.leader_ahead_s is not None:
            # A follower must know the leader's clock first, to convert deadlines. `Reads.tick` asks for it.
            # If the leader is silent, keep the writes. They can then fail definitely, and be retried at another node.
            if raft.hears_leader(now):
                self._forward(raft.leader, now)
        elif state.is_majority_full:
            # Waiting for a leader is of no use, and full disks may be why there is none: a vote must be saved.
            refusal = self._full_disks_error(FreeSpace.NOTHING)
            self._fail_waiting(lambda write: None if space_needed(write.command) < FreeSpace.EVERYTHING else refusal)

    def _propose_queued(self, now: float) -> None:
        """As the leader, propose as many of the queued writes as may go now: small and large ones in turn."""
        queue = self.queue
        if not self._clock.may_log and any(write.has_ttl or not write.is_sure_put for write in queue):
            return  # a new leader must first apply the readings of the expiry clock that earlier leaders logged
        while (count := queue.count) and self._raft.accepts_writes:
            holds_ttl = self._holds_ttl()
            if queue.small and not self._holds_writes(now, queue.large.count > 0):
                self._propose(queue.take_small(holds_ttl), now)
            # Don't ask Raft again. Otherwise a steady stream of small writes would take each place that becomes free.
            if queue.large.count and self._may_propose_large(now):
                self._propose(queue.take_large(holds_ttl), now)
            if queue.count == count:
                return

    def _may_propose_large(self, now: float) -> bool:
        """Whether to propose another batch of large writes. All later requests will have to wait for it."""
        in_flight = [proposal for proposal in self._proposed if proposal.writes[0].is_large]
        if len(in_flight) >= self._raft.bounds.batches_in_flight_max:
            return False
        # A second batch hides the time that the first one spends on links and disks. That gains little if applying it
        # takes longer, or if it is committed already.
        if in_flight and (apply_s := self._state.slow_apply_s):
            oldest = in_flight[0]
            if oldest.first <= self._raft.commit or now - oldest.proposed_at < apply_s:
                return False
        # Checking the small writes may have found corrupt data, and then this member has resigned.
        return self._state.is_leader and not self._holds_writes(now, False)

    def _in_time(self, writes: list[Write], now: float) -> list[Write]:
        """Fail those of `writes` that are past their deadline. Returns the others."""
        others = []
        for write in writes:
            # Beyond the paper: a write that is past its deadline must not be proposed. Say x=1 is held up at A, and
            # its client gives up and writes x=2 through B. If x=1 were still proposed, it would overwrite x=2.
            if write.begin_by > now and write.waiter.reply_by > now:
                others.append(write)
            else:
                write.waiter.fail(self._too_late_error(now))
        return others

    # --- step 2: propose as the leader, or forward as a follower --------------------------------------------------

    def _propose(self, writes: list[Write], now: float) -> None:
        """As the leader, append `writes` to the log as one batch (§5.3). Their replies wait for `applied`."""
        level = self._raft.config.level
        writes = self._in_time(writes, now)
        if level < LEVELS[-1]:
            writes = _refuse_too_new(writes, level)
        if writes := self._clear_way(writes):
            entries: list[bytes] = []
            commands: list[Command] = []
            is_timed = False  # one reading of the expiry clock serves the rest of the batch
            for write in writes:
                # The effect of some writes depends on the cluster's feature level (cluster/upgrades.py). Their entries
                # record the level, so that a replay after an upgrade has the same effect. No sure put depends on it.
                if write.is_sure_put:
                    entry, command = write.entry, write.command
                    needs_clock = write.has_ttl
                else:
                    entry, command = at_level(level, write.entry, write.command)
                    needs_clock = write.has_ttl or self._machine.queues.needs_clock(unwrapped(command))
                if needs_clock and not is_timed:
                    entry, command = timed(self._clock.read_ms(), entry, command)
                    is_timed = True
                entries.append(entry)
                commands.append(command)
            batch = self._raft.propose(entries, commands, self._wall_ms())
            self._proposed.append(_Proposal(batch.first, batch.term, now, writes))
            self.deadlines.add(batch, min(map(_expires_at, writes)), now)

    def _forward(self, leader: str, now: float) -> None:
        """As a follower, send the queued writes to `leader`. Their replies wait for `on_forward_reply`."""
        for is_large, take in ((False, self.queue.take_small), (True, self.queue.take_large)):
            while self.queue.count and self._may_forward(is_large) and (writes := take()):
                if writes := self._in_time(writes, now):
                    self._send_forward(leader, writes)

    def _may_forward(self, is_large: bool) -> bool:
        sizes = [one.entry_bytes for one in self._forwarded.values() if bool(one.large_of) == is_large]
        if is_large and self._state.slow_apply_s and len(sizes) >= self._raft.bounds.batches_in_flight_max:
            return False  # the leader would decode them all before it reads the small writes behind them
        return sum(sizes) < FORWARDED_BYTES_MAX

    def _send_forward(self, leader: str, writes: list[Write]) -> None:
        state = self._state
        raft = self._raft
        self._request_id += 1
        entries = tuple([write.entry for write in writes])
        size = sum(map(len, entries))
        if large_of := {write.connection for write in writes if write.is_large}:
            self._large_forwarded.update(large_of)
        self._forwarded[self._request_id] = _Forwarded(leader, writes, size, large_of)
        # The members' clocks are unrelated, so each deadline is converted to a time on the leader's clock.
        deadlines_ms = tuple([state.leaders_ms(_expires_at(write)) for write in writes])
        state.send(Forward(raft.id, leader, raft.term, self._request_id, deadlines_ms, entries, small=not large_of))

    def _end_forward(self, request_id: int) -> list[Write]:
        """Stop waiting for the reply to a Forward, and return its writes."""
        forwarded = self._forwarded.pop(request_id)
        if forwarded.large_of:
            self._large_forwarded -= Counter(forwarded.large_of)
        return forwarded.writes

    def on_forward(self, m: Forward) -> None:
        """Queue the writes that a follower has forwarded, like those of this member's own clients."""
        raft = self._raft
        group = _ForwardedGroup(self._state, m)
        # Beyond the paper: accept writes only in the term that they were forwarded for. Say B forwards x=1 and then x=2
        # to A. A has just lost the leadership, and returns x=1 as not done. If A were elected again and accepted x=2,
        # then B's second attempt at x=1 would overwrite x=2.
        leads_that_term = self._state.is_leader and m.term == raft.term
        commands = m.commands or [strict_json.decode_trusted(entry) for entry in m.entries]
        for position, (entry, command) in enumerate(zip(m.entries, commands, strict=True)):
            if len(entry) > LONG_BYTES:
                self.keep_alive()
            part = _ForwardedPart(group, position)
            if not leads_that_term:
                part.reply(NOT_DONE)
            elif well_formed(entry, command, self.keep_alive):
                self.add(entry, codec.with_text(command, entry), part, m.deadlines_ms[position] / 1000)
            else:
                # A committed entry that can't be applied would stop every member, again at each restart.
                log.error(
                    "%r applied=%d: %s forwarded a write that can't be applied: %.200r",
                    raft,
                    self._machine.applied,
                    m.src,
                    entry,
                )
                part.fail(
                    BadRequest("The leader does not support this kind of write; it may be running a different version.")
                )

    # --- step 3: answer -------------------------------------------------------------------------------------------

    def applied(self, batch: Batch, replies: list[bytes], now: float) -> None:
        """Answer the writes of `batch`, which was committed and applied. `replies` has one reply for each entry."""
        proposed = self._proposed
        # `batch` decides every proposal that begins at or before its last index. It also decides every proposal of an
        # older term: terms never decrease along a log, so such a proposal can't be committed after `batch`.
        while proposed and (proposed[0].first <= batch.last or proposed[0].term < batch.term):
            proposal = proposed.popleft()
            # Index and term together identify an entry (§5.3), and the index alone does not. Say A proposes x=1 at
            # index 7 in term 1, and is cut off. B is elected in term 2, and commits another entry at index 7 with C.
            # When A applies that entry, it must not tell its client that x=1 succeeded.
            if proposal.first == batch.first and proposal.term == batch.term:
                self.commit_times.add(now - proposal.proposed_at)
                for write, body in zip(proposal.writes, replies, strict=True):
                    write.waiter.reply(body)
            else:
                self._queue_again(proposal.writes)  # another leader's entries won, so these writes never take effect

    def on_forward_reply(self, m: ForwardReply) -> None:
        """Pass the leader's replies to forwarded writes on to this member's clients."""
        forwarded = self._forwarded.get(m.ticket)
        if forwarded is None or forwarded.leader != m.src:
            return  # a late reply: these writes were already answered with a Timeout
        writes = forwarded.writes
        if len(m.replies) != len(writes):
            raise BadRequest("the number of replies from the peer does not match the number of forwarded writes")
        self._end_forward(m.ticket)
        field = self._state.leader_field  # tells the client where the leader is
        not_done: list[Write] = []
        for write, body in zip(writes, m.replies, strict=True):
            if body == NOT_DONE:
                not_done.append(write)
            else:
                write.waiter.reply(strict_json.splice(body, field) if field else body)
        if not_done:
            self._queue_again(not_done)
            # The member that returned the writes no longer leads. Forget it, or the writes would bounce between the two
            # members until the next leader speaks. Right after a leader change, though, the reply may be from an
            # earlier term of the present leader.
            if self._raft.leader == m.src and not self._settling:
                self._raft.forget_leader()

    # --- a change of the configuration ----------------------------------------------------------------------------

    def change(self, config: Configuration, waiter: Waiter, now: float) -> None:
        """Propose `config` as the new configuration (diss. §4.1), and reply to `waiter` when it is committed. The
        change skips the queue. Raises the errors of `Raft.change`."""
        batch = self._raft.change(config, self._wall_ms())
        write = Write(b"", CONFIGURATION, waiter, number=0, size=0, is_sure_put=False, begin_by=math.inf)
        self._proposed.append(_Proposal(batch.first, batch.term, now, [write]))

    # --- the leader changes or is lost, or a snapshot replaces the state ------------------------------------------

    def leader_changed(self, now: float) -> None:
        """The term or the leader has changed. Queued writes that followers forwarded to this member go back to them."""
        self._settling = True
        self._queue_again(self.queue.take_all())
        for proposal in self._proposed:
            for write in proposal.writes:
                waiter = write.waiter
                # The waiter of a forwarded write has no deadline, and this former leader may never learn the outcome.
                # Without a deadline, that write would hold back all new writes of this member (see `send`).
                if type(waiter) is _ForwardedPart:
                    waiter.reply_by = min(waiter.reply_by, now + self._raft.timing.election_timeout_s)

    def _queue_again(self, writes: Iterable[Write]) -> None:
        """Arrange another attempt for `writes`, which are known to have had no effect."""
        own: list[Write] = []
        for write in writes:
            if type(write.waiter) is _ForwardedPart:
                # Return it to the follower, which alone knows its place among that follower's other writes.
                write.waiter.reply(NOT_DONE)
            elif write.command is CONFIGURATION:
                # Don't retry: the change was derived from a configuration that the next leader may have replaced.
                write.waiter.fail(NoLeader("The change was not applied because a new leader was elected; try again."))
            else:
                own.append(write)
        if own:
            # Writes can come back in any order. Sorting restores the order in which their clients sent them.
            for write in sorted(own + self.queue.take_all(), key=attrgetter("number")):
                self.queue.add(write)

    def disconnected(self, peer: str) -> None:
        """The connection to `peer` broke, so the replies to the writes that were forwarded to it are lost.

        These writes must not be sent again. Say B forwards an increment to leader A, and A commits it with C and
        crashes before it replies. If B forwarded it to the next leader, the counter would rise twice. Only the client
        can retry safely, in a session (diss. §6.3).
        """
        for request_id in [id for id, forwarded in self._forwarded.items() if forwarded.leader == peer]:
            writes = self._end_forward(request_id)
            _time_out(writes, "The connection to the leader was lost; the write may or may not have been applied.")

    def restored(self, machine: StateMachine) -> None:
        """A snapshot was installed, and `machine` is the new state machine."""
        self._machine = machine
        self.fail_proposed()

    def fail_proposed(self) -> None:
        """Give up on all proposed writes, because a snapshot replaces this member's state (§7).

        A snapshot holds only the resulting data. It does not show whether a certain write was committed, nor its reply.
        """
        for proposal in self._proposed:
            _time_out(
                proposal.writes, "This node's data is being replaced; the write may or may not have been applied."
            )
        self._proposed.clear()

    # --- deadlines ------------------------------------------------------------------------------------------------

    def expire(self, now: float) -> None:
        """Fail the writes that are past their deadlines, whether they are queued, proposed or forwarded."""
        self.queue.forget_shares()
        if self.queue.count and any(_expires_at(write) <= now for write in self.queue):
            self._fail_waiting(lambda write: self._too_late_error(now) if _expires_at(write) <= now else None)
        self._proposed = deque([proposal for proposal in self._proposed if not self._expire_all(proposal.writes, now)])
        self._expire_forwarded(now)

    def _expire_forwarded(self, now: float) -> None:
        """Fail the forwarded writes that are past their deadlines, or that a former leader has left unanswered."""
        # Say B has forwarded writes to A, and then C is elected. If A handed over in good order, its replies come soon.
        # If A is frozen or cut off, its connection stays open and no reply comes, and B's new writes would wait behind
        # the old ones until their deadlines. So B gives up on the old ones once it has known the new leader for
        # `reply_timeout_s`. The same holds if A itself is elected again, because its reply may have been lost.
        has_leader = self._raft.leader is not None and now - self._state.led_since > self._state.reply_timeout_s
        for request_id, forwarded in list(self._forwarded.items()):
            writes = forwarded.writes
            if has_leader and self._settling:
                _time_out(
                    writes, "The leader changed while the write was in progress; it may or may not have been applied."
                )
            if self._expire_all(writes, now):
                self._end_forward(request_id)

    def _expire_all(self, writes: list[Write], now: float) -> bool:
        """Fail those of `writes` that are past their deadlines. Returns whether all of `writes` are answered."""
        return not [write for write in writes if not self._expired(write.waiter, now)]

    def _expired(self, waiter: Waiter, now: float) -> bool:
        """Fail the waiter of a proposed or forwarded write if its deadline has passed. Returns whether it is
        answered."""
        if not waiter.done and waiter.reply_by <= now:
            # The error must leave the outcome open. Say leader A has sent the entry to B, and is then cut off. B can be
            # elected and commit the entry long after A's client has given up (§5.4.2).
            waiter.fail(Timeout("Timed out waiting for a majority; the write may or may not be applied."))
        return waiter.done

    def _too_late_error(self, now: float) -> DdbError:
        """The error for a write that reached its deadline in the queue. Such a write had no effect, and is safe to
        retry."""
        if not self._raft.hears_leader(now):
            return NoLeader(WRITE_WITHOUT_LEADER)
        waits_for_majority = self._state.is_leader and not self._raft.accepts_writes
        if waits_for_majority and not self._state.slow_apply_s and not self._state.is_in_touch(now):
            return NoLeader(
                "The leader can't reach a majority, so the write was not applied; try again, or use another node."
            )
        # At the leader, `resend` tells the client to try this node again, because no other node would be quicker.
        fields = {"resend": True} if self._state.is_leader else {}
        return Overloaded("The write timed out in the node's queue and was not applied; try again later.", **fields)

    # --- full disks -----------------------------------------------------------------------------------------------

    def _propose_to_full_disks(self, space: FreeSpace, now: float) -> None:
        """Propose the queued writes that the leader and a majority have `space` for (full_disks.py). A write that may
        fit soon waits, and so do those behind it. The others fail, or they would wait until their deadlines."""
        held: list[Write] = []
        for write in self.queue.take_all():
            if has_traceback(inner := unwrapped(write.command)):  # it would use up the space that workers need
                inner.pop()
                write.entry = strict_json.encode(write.command)
            needed = space_needed(write.command)
            if not held and needed <= space and self._is_in_budget(write, space, now):
                self.queue.add(write)
            elif needed < FreeSpace.EVERYTHING and (held or self.worker_budget.may_fit_soon(len(write.entry), now)):
                held.append(write)
            else:
                write.waiter.fail(self._full_disks_error(space))
        self._propose_queued(now)
        for write in held:
            self.queue.add(write)

    def renew_budget(self, now: float) -> None:
        """Tell the workers' budget how much space the disks have now."""
        is_unsaved = bool(self._proposed) or any(write.number <= self._budgeted_number for write in self.queue)
        self.worker_budget.tick(self._state.space_for_writes, is_unsaved, now)

    def _is_in_budget(self, write: Write, space: FreeSpace, now: float) -> bool:
        """Count `write` against the workers' budget, once. Deletions are free, because they are how users make room."""
        if write.number > self._budgeted_number and not removes(write.command):
            if not self.worker_budget.spend(len(write.entry), space, now):
                return False
            self._budgeted_number = write.number
        return True

    def _full_disks_error(self, space: FreeSpace) -> ReadOnly:
        members = [self._raft.config.member(id) for id in self._state.full_members]
        names = ", ".join(sorted(member.name for member in members if member is not None))
        advice = "free some space"
        if self._state.is_leader:  # only the leader knows what still works
            advice += ", or delete keys. Reads still work" if space >= FreeSpace.REMOVALS else ". Reads still work"
        return ReadOnly(f"The disk is full on {names}: {advice}.")

    def _fail_waiting(self, why: Callable[[Write], DdbError | None]) -> None:
        """Fail each queued write for which `why` returns an error, and keep the others in the queue."""

        def stays(write: Write) -> bool:
            if error := why(write):
                write.waiter.fail(error)
            return error is None

        self.queue.keep(stays)


def _expires_at(write: Write) -> float:
    """The moment from which `write` must not be proposed any more."""
    return min(write.waiter.reply_by, write.begin_by)


def _refuse_too_new(writes: list[Write], level: int) -> list[Write]:
    """Fail those of `writes` that a member at the feature `level` could not apply. Returns the others."""
    others = []
    for write in writes:
        if level < level_of(write.command):
            write.waiter.fail(BadRequest(NEEDS_UPGRADE))
        else:
            others.append(write)
    return others


def _time_out(writes: list[Write], message: str) -> None:
    """Fail `writes` with a Timeout, which tells a client that its write may or may not have taken effect."""
    for write in writes:
        write.waiter.fail(Timeout(message))


class _ForwardedGroup:
    """At the leader: collects the replies to the writes of one Forward, and sends them in one ForwardReply."""

    __slots__ = ("bytes_left", "missing", "replies", "request", "state")

    def __init__(self, state: ReplicaState, request: Forward) -> None:
        self.state = state
        self.request = request
        self.replies = [b""] * len(request.entries)
        self.missing = len(request.entries)
        self.bytes_left = FORWARD_REPLY_BYTES_MAX

    def take(self, position: int, body: bytes) -> None:
        """Note `body` as the reply to the write at `position`. The last missing reply sends the ForwardReply."""
        self.bytes_left -= len(body)
        # Once the limit is reached, a short error replaces each long reply, so that the message still fits in a frame.
        if self.bytes_left < 0 and len(body) > 1000:
            body = strict_json.failure(
                Timeout(
                    "The replies to a batch of forwarded writes exceeded the size limit; this write may or may not "
                    "have been applied."
                )
            )
        self.replies[position] = body
        self.missing -= 1
        if not self.missing:
            m = self.request
            self.state.send(ForwardReply(m.dst, m.src, m.ticket, tuple(self.replies)))


class _ForwardedPart:
    """At the leader: the `Waiter` of one forwarded write. It starts without a deadline, because the follower times out
    its own client."""

    __slots__ = ("done", "group", "position", "reply_by")
    is_writable = True
    connection = None

    def __init__(self, group: _ForwardedGroup, position: int) -> None:
        self.group = group
        self.position = position
        self.reply_by = math.inf
        self.done = False

    def reply(self, body: bytes) -> None:
        if not self.done:
            self.done = True
            self.group.take(self.position, body)

    def fail(self, error: DdbError) -> None:
        self.reply(strict_json.failure(error))
