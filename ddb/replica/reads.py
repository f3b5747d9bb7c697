"""Linearizable reads: why a get at a follower is not stale.

A read must see every write that was acknowledged before the read arrived. No member can tell from its own state,
because a write may be committed without it. Even a leader may have been replaced without having noticed. So each read
takes three steps (ReadIndex, Raft dissertation §6.4):

1. The member that received the read asks the leader for a *read index*.
2. The leader notes its commit index. Then it asks the others whether they still follow it. When a majority has said so,
   it replies with that index (`ReadIndex` in replication.py).
3. The member waits until it has applied the log up to that index. Then it answers from its own state.

This costs no log entry and no disk write, and one exchange serves all reads that wait. A *stale* read skips the first
two steps. Its reply says how old it may be, as `lag`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from ddb import wire
from ddb.errors import CorruptStore, DdbError, NoLeader, Overloaded
from ddb.protocol.messages import Command
from ddb.protocol.waiter import Waiter
from ddb.replica.replica_state import ReplicaState
from ddb.state.kv import StateMachine
from ddb.state.table import Table
from ddb.util.histogram import Histogram

Read = tuple[Command, Waiter]

LookUp = Callable[[Table, Command, int], bytes]
"""`look_up(table, command, applied)` returns the reply to a read: from the table, or from the history."""

TURN_S: Final = 0.01
"""For so long one turn of the loop answers reads. The others wait for the next turn."""
GETS_UNTIMED: Final = 16
LARGE_REPLY_BYTES: Final = 1 << 16
"""After so many gets, or after a large reply, the time is checked again."""
CONFIRMED_MAX: Final = 1000
"""So many answers of the leader are kept while nothing is applied here."""
BYTES_UNCHECKED: Final = 1 << 20
"""In each turn, replies of this size in total are given out before backpressure from their readers counts."""

NOTHING: Final[Command] = ["count", {"start": "", "end": ""}]
"""A read that looks at nothing."""


class Then:
    """Waits for a reply in the place of `reader`, and calls `then` with it, which returns the reader's reply."""

    def __init__(self, reader: Waiter, then: Callable[[bytes], bytes | None]) -> None:
        self.deadline = reader.deadline
        self.fail = reader.fail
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


class Reads:
    """The reads that clients sent to one member: steps 1 and 3.

    `mark_corrupt` is called if a read finds the table damaged. `clock` only says when a turn has taken too long.
    No earlier incarnation of this member should have used `first_request_id`, because the leader may still answer that
    one.
    """

    def __init__(
        self,
        state: ReplicaState,
        machine: StateMachine,
        look_up: LookUp,
        mark_corrupt: Callable[[str], None],
        clock: Callable[[], float],
        first_request_id: int,
    ) -> None:
        self.confirm_times = Histogram()  # from the request to the leader until its reads could be answered
        self.waiting: list[Read] = []  # for the next request to the leader
        self._state = state
        self._bounds = state.raft.bounds
        self._machine = machine
        self._look_up = look_up
        self._mark_corrupt = mark_corrupt
        self._clock = clock
        # By request id: when the leader was asked, and for which reads. Then the same with the read index that it gave.
        self._asked: dict[int, tuple[float, list[Read]]] = {}
        self._confirmed: deque[tuple[int, float, list[Read]]] = deque()
        self._deferred: list[Read] = []  # could be answered, but their readers have not taken earlier replies yet
        self._retry_deferred = False
        self._request_id = first_request_id
        self._asked_at = float("-inf")
        self._fresh_at = float("-inf")  # the state here has all that was committed by then

    def linearizable(self, command: Command, reader: Waiter) -> None:
        """Answer `command` from a state that has all writes acknowledged before now."""
        if len(self.waiting) >= self._bounds.reads_waiting_max:
            reader.fail(Overloaded("Too many reads are waiting on this node; try again in a moment."))
            return
        self.waiting.append((command, reader))

    def confirm(self, reader: Waiter, then: Callable[[], bytes | None]) -> None:
        """Call `then` once this member has all writes acknowledged before now. What it returns is the reply."""
        self.linearizable(NOTHING, Then(reader, lambda _: then()))

    def stale(self, command: Command, waiter: Waiter, now: float) -> None:
        """Answer `command` from this member's state as it is, and say how old that may be."""
        lag_s = self.lag_s(now)
        lag = b'"lag":null' if lag_s == float("inf") else b'"lag":%.3f' % lag_s
        self._answer(command, waiter, lag)

    def lag_s(self, now: float) -> float:
        """How old the state here may be: it has everything that was committed until so many seconds ago."""
        return now - self._fresh_at

    # --- step 1: ask the leader ---------------------------------------------------------------------------------

    def ask_leader(self, now: float) -> None:
        """Ask for one read index for all reads that wait. They go on waiting if no leader is known."""
        self._request_id += 1
        if self._state.raft.read(self._request_id):
            self._asked_at = now
            self._asked[self._request_id] = (now, self.waiting)
            self.waiting = []

    def tick(self, now: float) -> None:
        """Ask now and then even if nobody reads. The reply tells how old the state is, which stale reads report, and
        the leader's clock, which forwarded writes need."""
        self._retry_deferred = True
        if now - self._asked_at < self._state.reply_timeout_s:
            return
        if not self._asked:
            self.ask_leader(now)
        elif not self._state.is_leader:
            self._asked_at = now  # the request or its answer was lost
            self._state.raft.read(next(reversed(self._asked)))

    def connected(self) -> None:
        """A connection is new, and requests may have been lost with the old one."""
        self._asked_at = float("-inf")

    def leader_changed(self, now: float) -> None:
        """Ask the new leader for all that the old one has not answered."""
        for _, reads in self._asked.values():
            self.waiting.extend(reads)
        self._asked.clear()
        self._asked_at = float("-inf")
        self.tick(now)

    # --- step 3: answer, once the read index is applied ---------------------------------------------------------

    def confirmed(self, request_id: int, index: int) -> None:
        """The leader answered `request_id` with the read index `index`. That answers earlier requests, too."""
        while request_id in self._asked:
            first = next(iter(self._asked))
            self._confirmed.append((index, *self._asked.pop(first)))
        if len(self._confirmed) > CONFIRMED_MAX:  # those without reads only say how fresh the state would be
            self._confirmed = deque([one for n, one in enumerate(self._confirmed) if one[2] or n % 2])

    @property
    def has_more(self) -> bool:
        """Whether reads that can be answered wait for another turn."""
        is_applied = bool(self._confirmed) and self._confirmed[0][0] <= self._machine.applied
        return is_applied or (self._retry_deferred and bool(self._deferred))

    def answer(self) -> None:
        """Answer the reads whose index is applied here, as many as one turn has time for."""
        leader = b"" if self._state.is_leader else self._state.leader_field
        if self._deferred and self._retry_deferred:
            self._answer_deferred(leader)
        confirmed = self._confirmed
        if not confirmed:
            return
        applied = self._machine.applied
        began_at = self._clock()
        ends_at = began_at + TURN_S
        answered_bytes = 0
        while confirmed and confirmed[0][0] <= applied:
            index, asked_at, reads = confirmed.popleft()
            self._fresh_at = max(self._fresh_at, asked_at)
            if reads:
                self.confirm_times.add(began_at - asked_at)
            for position, (command, reader) in enumerate(reads, 1):
                if answered_bytes > BYTES_UNCHECKED and not reader.is_writable:
                    self._deferred.append((command, reader))
                    continue
                size = self._answer(command, reader, leader)
                answered_bytes += size
                is_get = command[0] == "get" or (command[0] == "as" and command[-1][0] == "get")
                is_slow = size > LARGE_REPLY_BYTES or not position % GETS_UNTIMED or not is_get
                if is_slow and self._clock() > ends_at:
                    confirmed.appendleft((index, asked_at, reads[position:]))
                    return

    def _answer_deferred(self, leader: bytes) -> None:
        """Answer the deferred reads whose readers are writable now, as many as one turn has time for. The later state
        serves them as well."""
        deferred = self._deferred
        self._deferred = []
        ends_at = self._clock() + TURN_S
        for position, (command, reader) in enumerate(deferred, 1):
            if reader.done:
                continue
            if not reader.is_writable:
                self._deferred.append((command, reader))
                continue
            self._answer(command, reader, leader)
            if self._clock() > ends_at:
                self._deferred += deferred[position:]
                return
        self._retry_deferred = False

    def _answer(self, command: Command, waiter: Waiter, field: bytes) -> int:
        """Answer one read from the state as it is, with `field` added to the reply. Returns the size of the reply."""
        machine = self._machine
        if self._state.corrupt:
            waiter.fail(NoLeader("This node's data is being replaced by the leader's; ask another node."))
            return 0
        try:
            if command[0] == "as":  # for a user, who asked for something else if the keys are many
                _, user, asked, command = command
                machine.users.require(user).rights.check(asked)
            body = self._look_up(machine.table, command, machine.applied)
        except CorruptStore as error:
            self._mark_corrupt(error.message)
            return self._answer(command, waiter, field)
        except DdbError as error:
            waiter.fail(error)
            return 0
        waiter.reply(wire.splice(body, field) if field else body)
        return len(body)

    # --- when the state is replaced, and when time runs out -----------------------------------------------------

    def restored(self, machine: StateMachine) -> None:
        """`machine` has replaced the state machine, with a snapshot. Nobody knows when that was fresh."""
        self._machine = machine
        self._fresh_at = float("-inf")
        self.waiting += self._deferred  # it may be older than the state that could answer these
        self._deferred = []

    @property
    def idle(self) -> bool:
        """Whether nobody waits for a read."""
        return not (
            self.waiting
            or self._deferred
            or any(reads for _, reads in self._asked.values())
            or any(reads for _, _, reads in self._confirmed)
        )

    def expire(self, now: float) -> None:
        """Answer the reads whose time is up."""
        unconfirmed = NoLeader("No leader could be confirmed in time; try again, ask another node, or read stale.")
        not_taken = Overloaded("The replies before this one were not taken in time; read them, then ask again.")
        asked = [reads for _, reads in self._asked.values()]
        confirmed = [reads for _, _, reads in self._confirmed]
        for reads in (self.waiting, *asked, *confirmed, self._deferred):
            for _, reader in reads:
                if reader.deadline <= now and not reader.done:
                    reader.fail(not_taken if reads is self._deferred else unconfirmed)
            reads[:] = [read for read in reads if not read[1].done]
