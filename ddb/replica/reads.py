"""Linearizable reads: why a get at a follower is not stale.

A read must see every write that was acknowledged before the read arrived. No member can tell from its own state whether
it has them all. Leader A may commit x=2 with B, while follower C still has x=1. Even A can't be sure: B and C may have
elected a new leader and committed x=3 without A noticing. So each read takes three steps (ReadIndex, diss. §6.4):

1. The member that received the read asks the leader for a *read index* (`ask_leader`).
2. The leader notes its commit index. Then it asks the others whether they still follow it. When a majority has said so,
   it replies with that index (read_index.py).
3. The member waits until it has applied the log up to that index. Then it answers from its own state (`answer`).

This costs no log entry and no disk write, and one exchange serves all reads that wait. A *stale* read skips the three
steps, and needs no leader. The field `lag` of its reply says how old the data may be.

A read also waits for a write to its keys whose client has given up (in_doubt.py). When reads take more time than one
turn of the event loop has, the large ones take turns (fair_queue.py).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from ddb import strict_json
from ddb.errors import CorruptStore, DdbError, NoLeader, Overloaded
from ddb.protocol.grammar import OP, Command, unwrapped
from ddb.protocol.request_size import SMALL_ROWS, rows_touched
from ddb.protocol.waiter import Waiter
from ddb.replica.fair_queue import FairQueue
from ddb.replica.in_doubt import SETTLES, PendingKeys
from ddb.replica.replica_state import ReplicaState
from ddb.state.expiry import BEHIND
from ddb.state.kv import StateMachine
from ddb.state.table import Table
from ddb.util.histogram import Histogram

Read = tuple[Command, Waiter]

LookUp = Callable[[Table, Command, int, int], bytes]
"""`look_up(table, command, applied, past_begins)` returns the reply to a read: from the table, or from the history."""

TURN_S: Final = 0.01
"""One turn of the event loop answers reads for at most this long, so that heartbeats and writes are not held up."""
GETS_PER_TIME_CHECK: Final = 16
"""A small get is too quick to be worth reading the clock each time, so TURN_S is checked once in this many gets."""
LARGE_REPLY_BYTES: Final = 1 << 16
"""After a get with a larger reply than this, TURN_S is checked at once."""
SLOW_S: Final = 0.002
BUSY_S: Final = 0.05
"""For BUSY_S after a read took longer than SLOW_S, each read is measured before it is answered. Doing so always would
slow down short scans."""
CONFIRMED_MAX: Final = 1000
"""Reads that share one confirmation by the leader form a group. If more groups than this wait for the log to be
applied, half of the empty ones are dropped."""
BYTES_BEFORE_BACKPRESSURE: Final = 1 << 20
"""After this many bytes of replies in one turn, a read is deferred if its client is not taking its earlier replies."""

IN_DOUBT: Final = (
    "An earlier write to these keys is still waiting for a majority, so its outcome is unknown; try again, or allow "
    "stale reads."
)

NOTHING: Final[Command] = ["count", {"start": "", "end": ""}]
"""A read of an empty range, for callers that only want to wait until this member is up to date."""
USERS: Final[Command] = ["count", {**NOTHING[1], SETTLES: "user_"}]
"""The same, for callers that then read the users. It also waits for changes of users that are in doubt."""
LEASES: Final[Command] = ["count", {**NOTHING[1], SETTLES: ""}]
"""The same for leases. Any write may attach a key to a lease or detach it, so this waits for all writes in doubt."""
LEASES_LARGE: Final[Command] = list(LEASES)
"""The same, for callers that then do as much work as a large read."""


@dataclass(slots=True)
class _ReadGroup:
    """The reads that share one request for a read index."""

    asked_at: float  # when the request was first sent
    reads: list[Read]
    index: int = 0  # the read index, once the leader has replied
    in_doubt: int = 0  # the index of the last write that was in doubt at that time
    checked: bool = False  # whether each of the reads is known to need that write


class Reads:
    """The reads that clients sent to one member: steps 1 and 3.

    `holds_read` says whether a read must wait for an expired key to be deleted (engine/key_expiry.py).
    `mark_corrupt` is called if a read finds the table damaged. `clock` only measures how long a turn has taken.
    Requests to the leader are numbered from `first_request_id` on. These numbers must differ from those before a
    restart, or a late reply to an old request would give new reads an outdated read index.
    """

    def __init__(
        self,
        state: ReplicaState,
        machine: StateMachine,
        look_up: LookUp,
        holds_read: Callable[[Command], bool],
        mark_corrupt: Callable[[str], None],
        clock: Callable[[], float],
        first_request_id: int,
    ) -> None:
        self.confirm_times = Histogram()  # how long reads waited, from the request for a read index to the reply
        self.waiting: list[Read] = []  # the reads for which no read index was requested yet
        self.in_doubt = 0  # the index of the last write in doubt, as the present leader has reported it
        # The large reads that could be answered now. A stale one comes with its `max_lag_s`, any other with None.
        self.large = FairQueue[tuple[Command, Waiter, float | None]]()
        self._is_busy = False  # a read was slow lately, so look for large ones
        self._slow_at = 0.0
        self._large_at = 0.0  # when the latest turn of large reads ended
        self._state = state
        self._bounds = state.raft.bounds
        self._machine = machine
        self._look_up = look_up
        self._holds_read = holds_read
        self._mark_corrupt = mark_corrupt
        self._clock = clock
        self._asked: dict[int, _ReadGroup] = {}  # by request id: the groups that wait for the leader's reply
        self._confirmed: deque[_ReadGroup] = deque()  # the groups that wait until their read index is applied
        self._held: list[_ReadGroup] = []  # the groups whose read index lies before a write in doubt
        # The reads that are ready, but wait for their clients to take replies (backpressure), or for keys to expire.
        self._deferred: list[Read] = []
        self._retry_deferred = False
        self._pending: tuple[object, PendingKeys] | None = None
        self._request_id = first_request_id
        self._asked_at = float("-inf")
        self._fresh_at = float("-inf")  # this member has applied all writes that were committed before this moment

    # --- step 1: ask the leader -----------------------------------------------------------------------------------

    def linearizable(self, command: Command, reader: Waiter) -> None:
        """Answer `command` from a state that has all writes acknowledged before now."""
        if len(self.waiting) + self.large.count >= self._bounds.reads_waiting_max:
            reader.fail(Overloaded("Too many reads are waiting on this node; try again in a moment."))
            return
        self.waiting.append((command, reader))

    def confirm(self, reader: Waiter, then: Callable[[], bytes | None], command: Command = NOTHING) -> None:
        """Call `then` once this member has applied all writes acknowledged before now. Its result is the reply to
        `reader`, unless it is None."""
        self.linearizable(command, Then(reader, lambda _: then()))

    def ask_leader(self, now: float) -> None:
        """Ask for one read index for all reads that wait. They go on waiting if no leader is known.

        A read that arrives later must not join this request. Say follower C asks, and leader A notes index 7. A then
        commits a write at index 8 with B, and acknowledges it. A read that reaches C after that needs index 8.
        """
        self._request_id += 1
        if self._state.raft.read(self._request_id):
            self._asked_at = now
            self._asked[self._request_id] = _ReadGroup(now, self.waiting)
            self.waiting = []

    # --- step 3: answer, once the read index is applied -----------------------------------------------------------

    def confirmed(self, request_id: int, index: int) -> None:
        """The leader has answered the request `request_id` with the read index `index`."""
        # The index also serves all earlier requests, because their reads arrived before this request was sent. So a
        # lost reply does no harm if a later one arrives.
        while request_id in self._asked:
            oldest = self._asked.pop(next(iter(self._asked)))
            oldest.index = index
            if self.in_doubt > index and oldest.reads:
                self._held.append(_ReadGroup(oldest.asked_at, oldest.reads, index, self.in_doubt))
                oldest.reads = []
            self._confirmed.append(oldest)
        # If this member applies nothing for a long time, the empty groups of `tick` pile up. They only serve to update
        # `lag_s`, so half of them can go.
        if len(self._confirmed) > CONFIRMED_MAX:
            self._confirmed = deque([group for n, group in enumerate(self._confirmed) if group.reads or n % 2])

    def answer(self) -> bool:
        """Answer the reads whose read index this member has applied, as many as one turn has time for. Returns whether
        more could be answered now, so that the event loop should take another turn at once."""
        if self._held:
            self._release_held()
        if not self._confirmed and not self._deferred:
            return False
        leader_field = b"" if self._state.is_leader else self._state.leader_field
        if self._deferred and self._retry_deferred:
            self._answer_deferred(leader_field)
        confirmed = self._confirmed
        applied = self._machine.applied
        began_at = checked_at = self._clock()
        ends_at = began_at + TURN_S
        answered_bytes = 0
        # Wait until the read index is applied (diss. §6.4). Say leader A has committed x=2 at index 8 with B, and gives
        # C the read index 8. If C answered while it has applied only index 7, it would return the old x=1.
        while confirmed and confirmed[0].index <= applied:
            group = confirmed.popleft()
            reads = group.reads
            # The leader noted the index at some time after the request was sent, so the state is at least that fresh.
            self._fresh_at = max(self._fresh_at, group.asked_at)
            if reads:
                self.confirm_times.add(began_at - group.asked_at)
            for position, (command, reader) in enumerate(reads, 1):
                # Backpressure: a client that asks for many large values and reads no replies must not fill the memory.
                if answered_bytes > BYTES_BEFORE_BACKPRESSURE and not reader.is_writable:
                    self._deferred.append((command, reader))
                    continue
                size = 0
                is_get = command[OP] == "get" or unwrapped(command)[OP] == "get"
                if (is_get and not self._is_busy) or not self._queue_if_large(command, reader):
                    size = self._answer(command, reader, leader_field)
                    answered_bytes += size
                if size > LARGE_REPLY_BYTES or not is_get:
                    checked_at = self._note_time(checked_at)
                elif not position % GETS_PER_TIME_CHECK:
                    checked_at = self._clock()
                if checked_at > ends_at:
                    # The turn's time is used up. The rest of the group comes first in the next turn.
                    confirmed.appendleft(_ReadGroup(group.asked_at, reads[position:], group.index))
                    return True
        return self._retry_deferred and bool(self._deferred)

    def _release_held(self) -> None:
        """Pass on the held reads that no write in doubt can affect any more."""
        raft, applied = self._state.raft, self._machine.applied
        for group in self._held:
            free: list[Read] = []
            if applied >= group.in_doubt:
                free, group.reads = group.reads, []
            # A follower can tell which keys are affected only once its log has the leader's entries.
            elif not group.checked and applied >= group.index and raft.log.term_at(group.in_doubt) == raft.term:
                group.checked = True
                pending = self._pending_keys(raft.term, group.in_doubt)
                reads, group.reads = group.reads, []
                for read in reads:
                    (group.reads if pending.affect(read[0]) else free).append(read)
            if free:
                self._confirmed.appendleft(_ReadGroup(group.asked_at, free, group.index))
        self._held = [group for group in self._held if group.reads]

    def _pending_keys(self, term: int, last: int) -> PendingKeys:
        """Reuse the previous result if possible, because decoding the entries for each read would be slow."""
        state = (term, last, self._machine.applied)
        if self._pending is None or self._pending[0] != state:
            self._pending = (state, PendingKeys(self._state.raft.log, self._machine, last))
        return self._pending[1]

    def _answer(self, command: Command, waiter: Waiter, field: bytes, is_stale: bool = False) -> int:
        """Answer one read from the state as it is, with `field` added to the reply. Returns the size of the reply."""
        machine = self._machine
        if self._state.corrupt:
            waiter.fail(NoLeader("This node's data is being replaced with the leader's snapshot; try another node."))
            return 0
        try:
            # A user's rights are checked against the same state that answers the read. `asked` is what the user
            # asked for. It is `read` itself, unless a worker thread does the real read later (service/reading.py).
            read, past_begins = command, 0
            if command[OP] == "as":
                _, id, asked, read = command
                user = machine.users.require(id)
                user.rights.check(asked)
                past_begins = user.past_begins
            if not is_stale and read is not NOTHING and self._holds_read(read):
                self._deferred.append((command, waiter))
                return 0
            body = self._look_up(machine.table, read, machine.applied, past_begins)
        except CorruptStore as error:
            self._mark_corrupt(error.message)
            return self._answer(command, waiter, field)  # the member is marked corrupt now, so this fails the read
        except DdbError as error:
            waiter.fail(error)
            return 0
        waiter.reply(strict_json.splice(body, field) if field else body)
        return len(body)

    @property
    def idle(self) -> bool:
        """Whether no read waits for its reply."""
        return not (
            self.waiting
            or self._deferred
            or self._held
            or self.large.count
            or any(group.reads for group in self._asked.values())
            or any(group.reads for group in self._confirmed)
        )

    def in_flight(self) -> list[Waiter]:
        """The waiters of the reads that are at step 2 or 3."""
        return [reader for group in (*self._asked.values(), *self._confirmed) for _, reader in group.reads]

    # --- large reads take turns -----------------------------------------------------------------------------------

    def _queue_if_large(self, command: Command, reader: Waiter, max_lag_s: float | None = None) -> bool:
        """Put a read into the queue `large` if it must wait for its connection's turn. Returns whether it must."""
        connection = reader.connection
        if connection not in self.large.by_connection and command is not LEASES_LARGE:
            pipelined = max(len(connection.pending), 1) if connection else 1
            if self._state.corrupt or not (self._is_busy or pipelined > SMALL_ROWS):
                return False
            rows = rows_touched(self._machine, command)
            if rows == 1 or pipelined * rows <= SMALL_ROWS:  # reads of one row are answered faster than they arrive
                return False
        self._is_busy = True
        self.large.add(connection or reader, (command, reader, max_lag_s))
        return True

    def answer_large(self, others_wait: bool) -> bool:
        """Answer as many large reads as one turn has time for, and at least one. If `others_wait`, do so only once in
        BUSY_S. Returns whether more could be answered now."""
        now = self._clock()
        if others_wait and now < self._large_at + BUSY_S:
            return True
        leader_field = b"" if self._state.is_leader else self._state.leader_field
        ends_at = now + TURN_S

        def answer_some(reads: deque[tuple[Command, Waiter, float | None]]) -> bool:
            nonlocal now
            while reads and now <= ends_at and reads[0][1].is_writable:
                command, reader, max_lag_s = reads.popleft()
                if reader.done:
                    continue
                if max_lag_s is None:
                    self._answer(command, reader, leader_field)
                else:
                    self._answer_stale(command, reader, now, max_lag_s)
                now = self._note_time(now)
            return now <= ends_at

        self.large.serve(answer_some)
        self._large_at = now
        return now > ends_at

    def _note_time(self, began_at: float) -> float:
        """Note whether the read that has just been answered was slow. Returns the current time."""
        now = self._clock()
        if now - began_at > SLOW_S:
            self._is_busy = True
            self._slow_at = now
        return now

    # --- stale reads, and the age of the state --------------------------------------------------------------------

    def stale(self, command: Command, waiter: Waiter, now: float, max_lag_s: float = math.inf) -> None:
        """Answer `command` from this member's state, and say in the reply how old that state may be. Fail if that is
        more than `max_lag_s`."""
        if not (self._is_busy and self._queue_if_large(command, waiter, max_lag_s)):
            size = self._answer_stale(command, waiter, now, max_lag_s)
            if size > LARGE_REPLY_BYTES or command[OP] != "get":
                self._note_time(now)

    def _answer_stale(self, command: Command, waiter: Waiter, now: float, max_lag_s: float) -> int:
        lag_s = self.lag_s(now)
        if lag_s > max_lag_s:
            waiter.fail(NoLeader(f"This node's data may be more than {max_lag_s} s out of date; try another node."))
            return 0
        if not self._machine.applied and self._state.raft.log.last_index:  # it would say that no key exists
            waiter.fail(NoLeader("This node has just started, and loads its data only once there is a leader."))
            return 0
        lag = b'"lag":null' if lag_s == float("inf") else b'"lag":%.3f' % lag_s
        return self._answer(command, waiter, lag, is_stale=True)

    def lag_s(self, now: float) -> float:
        """How old this member's state may be: it has all writes that were committed more than this many seconds ago.
        Infinite until the first read index is applied."""
        return now - self._fresh_at

    def tick(self, now: float) -> None:
        """Ask the leader for a read index at regular intervals, even if no client reads.

        Each reply has two other uses. It bounds the age of this member's state, which stale reads report as `lag`. And
        it carries the leader's clock, which a follower needs to convert the deadlines of forwarded writes.
        """
        self._retry_deferred = True
        self._is_busy = self._is_busy and (self.large.count > 0 or now < self._slow_at + BUSY_S)
        if now - self._asked_at < self._state.reply_timeout_s:
            return
        if not self._asked:
            self.ask_leader(now)
        elif not self._state.is_leader:
            self._asked_at = now  # the request or its reply may be lost, so repeat the newest request
            self._state.raft.read(next(reversed(self._asked)))

    # --- slow clients, lost requests, snapshots and deadlines -----------------------------------------------------

    def _answer_deferred(self, leader_field: bytes) -> None:
        """Answer the deferred reads whose clients take replies again, as many as one turn has time for.

        The state may have moved past their read index meanwhile. That is still linearizable: a read may see any write
        that is committed before its reply.
        """
        deferred = self._deferred
        self._deferred = []
        ends_at = self._clock() + TURN_S
        for position, (command, reader) in enumerate(deferred, 1):
            if reader.done:
                continue
            if not reader.is_writable:
                self._deferred.append((command, reader))
                continue
            if not self._queue_if_large(command, reader):
                self._answer(command, reader, leader_field)
            if self._clock() > ends_at:
                self._deferred[:0] = deferred[position:]  # or reads that are held again would always come first
                return
        self._retry_deferred = False

    def connected(self) -> None:
        """A peer has connected. A request may have been lost with its old connection, so the next tick asks again."""
        self._asked_at = float("-inf")

    def leader_changed(self, now: float) -> None:
        """Ask the new leader about the reads that the old one has left unconfirmed. Unlike a write, a read changes
        nothing, so it is always safe to retry."""
        for group in (*self._held, *self._asked.values()):  # the new leader also decides the writes in doubt
            self.waiting.extend(group.reads)
        self._held.clear()
        self._asked.clear()
        self.in_doubt = 0
        self._asked_at = float("-inf")
        self.tick(now)

    def restored(self, machine: StateMachine) -> None:
        """A snapshot was installed, and `machine` is the new state machine. The age of its data is unknown."""
        self._machine = machine
        self._fresh_at = float("-inf")
        # A snapshot that replaces corrupt data may be older than the state that it replaces, and so older than the read
        # index of the deferred and the large reads. They start again at step 1.
        self.waiting += self._deferred
        self.waiting += [(command, reader) for command, reader, max_lag_s in self.large if max_lag_s is None]
        self.large.keep(lambda read: read[2] is not None)
        self._deferred = []

    def expire(self, now: float) -> None:
        """Fail the reads that are past their deadlines, at whichever step they wait."""
        late: DdbError = Overloaded("The read timed out because the cluster is busy; try again, or allow stale reads.")
        unconfirmed = late
        if not self._state.is_busy(now):
            unconfirmed = NoLeader(
                "No leader could be confirmed in time; try again, use another node, or allow stale reads."
            )
        not_taken = Overloaded("The client did not read earlier replies in time. Read them, then retry.")
        asked = [(group.reads, unconfirmed) for group in self._asked.values()]
        # Once its read index is committed here, a read waits only for this member's own work.
        commit = self._state.raft.commit
        confirmed = [(group.reads, late if group.index <= commit else unconfirmed) for group in self._confirmed]
        confirmed += [(group.reads, Overloaded(IN_DOUBT) if group.checked else unconfirmed) for group in self._held]
        for reads, error in ((self.waiting, unconfirmed), *asked, *confirmed, (self._deferred, Overloaded(BEHIND))):
            for _, reader in reads:
                if reader.reply_by <= now and not reader.done:
                    reader.fail(not_taken if reads is self._deferred and not reader.is_writable else error)
            reads[:] = [(command, reader) for command, reader in reads if not reader.done]
        if self.large.count:
            for _, reader, max_lag_s in self.large:
                if reader.reply_by <= now and not reader.is_writable:
                    reader.fail(not_taken)
                elif reader.reply_by <= now and max_lag_s is None:  # `timeout` does not apply to a stale read's turn
                    reader.fail(late)
            self.large.keep(lambda read: not read[1].done)


class Then:
    """A `Waiter` that passes a reply through the function `then` before `reader` gets it. If `then` returns None, it
    has taken over the job of answering `reader`."""

    def __init__(self, reader: Waiter, then: Callable[[bytes], bytes | None]) -> None:
        self.reply_by = reader.reply_by
        self.fail = reader.fail
        self.connection = reader.connection
        self._reader = reader
        self._then = then

    @property
    def done(self) -> bool:
        return self._reader.done

    @property
    def is_writable(self) -> bool:
        return self._reader.is_writable

    def reply(self, body: bytes) -> None:
        try:
            answer = self._then(body)
        except DdbError as error:
            self.fail(error)
        else:
            if answer is not None:
                self._reader.reply(answer)
