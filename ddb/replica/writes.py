"""A write's way: from the member that received it, over the leader's log, to the answer.

1. A queue holds the write until this member knows a leader.
2. The leader proposes all writes that wait as one batch. While few batches are on their way, the next one grows, so
   that many writes share one fsync (group commit). A follower forwards its writes to the leader.
3. When the batch is committed and applied, each write is answered. The leader sends the replies to forwarded writes
   back.

Invariants:
- A write is answered with success only if its entry was committed in the term in which it was proposed. If another
  leader's entry took its place, it was never done, and it is proposed again. If nobody can know, the answer is a
  `Timeout`.
- The writes of one member take effect in their order. After a change of the leader, nothing new is sent before the fate
  of all earlier writes is known.
- No write is proposed after the time by which it must begin, nor in another term than the one that it was forwarded
  for. A forwarded write carries that time on the leader's own clock.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from operator import itemgetter
from typing import Final

from ddb import wire
from ddb.errors import BadRequest, DdbError, NoLeader, Overloaded, ReadOnly, Timeout
from ddb.protocol import codec
from ddb.protocol.messages import Batch, Command, Configuration, Forward, ForwardReply, FreeSpace
from ddb.protocol.waiter import Waiter
from ddb.replica.replica_state import ReplicaState
from ddb.state.commands import WRAPPERS, at_level, cost, removes, well_formed
from ddb.state.kv import StateMachine
from ddb.util.histogram import Histogram

log = logging.getLogger(__name__)

FORWARD_REPLY_BYTES_MAX: Final = 64 << 20  # of the replies to one Forward; a longer frame would end the connection
FORWARDED_BYTES_MAX: Final = 16 << 20  # with the leader at a time; the others wait here, where there is a limit
NOT_DONE: Final = b"null"  # in the place of a reply: the member that forwarded the write may send it again
DECODED_BYTES: Final = 32  # half of what a JSON value takes in a command; see `_size`
SMALL_BYTES: Final = 256  # the number of such writes is limit enough
CONFIGURATION: Final[Command] = ["configuration"]  # in the place of a command, if the cluster's configuration changes

Write = tuple[bytes, Command, Waiter, int, int, bool, float]
"""The entry, the command that it encodes, who waits, the number that says in which order the writes came, about half of
the memory that it takes, whether it is a plain put, and by when it must begin. Most writes are plain puts: puts without
options, of any user or session."""


class Writes:
    """The writes of one member: those of its own clients, and at the leader also those that others forward.

    `holds_writes(now)` says whether a leader should propose nothing just now. `wall_ms` is the time that a leader
    stamps into entries. No earlier incarnation of this member should have used `first_request_id`, because the leader
    may still answer that one.
    """

    def __init__(
        self,
        state: ReplicaState,
        machine: StateMachine,
        holds_writes: Callable[[float], bool],
        wall_ms: Callable[[], int],
        first_request_id: int,
    ) -> None:
        self.commit_times = Histogram()  # of the batches that this member proposed
        self._state = state
        self._raft = state.raft
        self._bounds = state.raft.bounds
        self._machine = machine
        self._holds_writes = holds_writes
        self._wall_ms = wall_ms
        self._queue: deque[Write] = deque()
        self._queue_bytes = 0  # the sizes of the writes in it
        self._count = 0  # of the writes that ever came
        self._shares: dict[int, float] | None = None  # of each user in the queue, at the last tick, if that matters
        self._proposed: deque[tuple[int, int, float, list[Write]]] = deque()  # (first index, term, when, writes)
        self._forwarded: dict[int, tuple[str, list[Write], int]] = {}  # by request id: to whom, what, and its size
        self._request_id = first_request_id
        self._settling = False  # the leader has changed, and the fate of earlier writes may not be known yet

    @property
    def idle(self) -> bool:
        """Whether nobody waits for a write."""
        return not (self._queue or self._proposed or self._forwarded)

    # --- wait ---------------------------------------------------------------------------------------------------

    def add(self, entry: bytes, command: Command, waiter: Waiter, begin_by: float = math.inf) -> None:
        """Have `entry`, which encodes `command`, committed, and `waiter` told the outcome. It is refused unless it can
        be proposed before `begin_by`, and while the waiter still waits."""
        inner = command
        while inner[0] in WRAPPERS:
            inner = inner[-1]
        is_plain_put = inner[0] == "put" and len(inner) == 3
        size = len(entry) if is_plain_put and type(inner[2]) is bytes else _size(entry)
        bounds = self._bounds
        is_half_full = (
            2 * len(self._queue) >= bounds.writes_waiting_max
            or 2 * self._queue_bytes >= bounds.writes_waiting_bytes_max
        )
        if is_half_full and not self._admits(command, size):
            waiter.fail(Overloaded("Too many writes are waiting on this node; try again in a moment."))
            return
        self._count += 1
        self._queue.append((entry, command, waiter, self._count, size, is_plain_put, begin_by))
        self._queue_bytes += size

    def _admits(self, command: Command, size: int) -> bool:
        """Whether the queue, which is half full, takes another write. One user may have half of it."""
        bounds = self._bounds
        if len(self._queue) >= bounds.writes_waiting_max or self._queue_bytes >= bounds.writes_waiting_bytes_max:
            return False
        if command[0] != "as":
            return True

        def share(size: int) -> float:
            return max(1 / bounds.writes_waiting_max, size / bounds.writes_waiting_bytes_max)

        if self._shares is None:
            self._shares = defaultdict(float)
            for _, other, _, _, other_size, *_ in self._queue:
                if other[0] == "as":
                    self._shares[other[1]] += share(other_size)
        self._shares[command[1]] += share(size)
        return self._shares[command[1]] <= 0.5

    def leader_changed(self, now: float) -> None:
        """The members that forwarded writes to this one get them back."""
        self._settling = True
        self._queue_again(self._take_all())
        for *_, writes in self._proposed:
            for _, _, waiter, *_ in writes:
                if (
                    type(waiter) is _ForwardedPart
                ):  # this member may never learn the outcome, and new writes wait for it
                    waiter.deadline = min(waiter.deadline, now + self._raft.timing.election_timeout_s)

    def _take_all(self) -> deque[Write]:
        """Empty the queue, and return what was in it."""
        waiting = self._queue
        self._queue = deque()
        self._queue_bytes = 0
        return waiting

    def _queue_again(self, writes: Iterable[Write]) -> None:
        """`writes` were not done. Those of this member's clients go back to their places in the queue. The others go
        back to the members that forwarded them, which know what came before and after. A change of the configuration is
        not made again, because it may not fit the present one."""
        own: list[Write] = []
        for write in writes:
            if type(write[2]) is _ForwardedPart:
                write[2].reply(NOT_DONE)
            elif write[1] is CONFIGURATION:
                write[2].fail(NoLeader("The leader changed first, and the change was not made; try again."))
            else:
                own.append(write)
                self._queue_bytes += write[4]
        if own:
            self._queue = deque(sorted([*own, *self._queue], key=itemgetter(3)))

    # --- propose, or forward ------------------------------------------------------------------------------------

    def send(self, now: float) -> None:
        """Propose the writes that wait, or forward them, as far as that is possible now."""
        if not self._queue:
            return
        if self._settling:
            if self._proposed or self._forwarded:
                return  # some of these may have to be sent again, before what came later
            self._settling = False
        state = self._state
        raft = self._raft
        if state.is_leader:
            if state.corrupt:
                return  # it leads only for a moment
            if raft.transfer_to is None and state.space_for_writes is not FreeSpace.EVERYTHING:
                self._refuse(state.space_for_writes)
            if self._holds_writes(now):
                return
            while self._queue and raft.accepts_writes:
                self._propose(now)
        elif raft.leader is not None and state.reaches(raft.leader) and state.leader_ahead_s is not None:
            self._forward(raft.leader, now)

    def _refuse(self, space: FreeSpace) -> None:
        """Refuse the writes that some disks are too full for. `space` says which writes they still take."""
        members = [self._raft.config.member(id) for id in self._state.full_members]
        names = ", ".join(sorted(member.name for member in members if member is not None))
        way_out = "free some space there, or delete keys" if space is FreeSpace.REMOVALS else "free some space there"
        refusal = ReadOnly(f"The disk of {names} is full: {way_out}. Reads still work.")
        self._fail_waiting(lambda write: None if space is FreeSpace.REMOVALS and removes(write[1]) else refusal)

    def _fail_waiting(self, why: Callable[[Write], DdbError | None]) -> None:
        """Fail the writes of the queue for which `why` gives a reason. They were surely not done."""
        for write in self._take_all():
            error = why(write)
            if error is None:
                self._queue.append(write)
                self._queue_bytes += write[4]
            else:
                write[2].fail(error)

    def _take(self, now: float) -> list[Write]:
        """The next writes of the queue that fit in one batch: at least one, if any still has time."""
        queue = self._queue
        bounds = self._bounds
        taken: list[Write] = []
        entry_bytes = 0
        cost_of_all = 0
        while queue and cost_of_all < bounds.batch_cost_max:
            entry, command, waiter, _, size, is_plain_put, begin_by = queue[0]
            entry_bytes += len(entry)
            if entry_bytes > bounds.append_bytes_max and taken:
                break
            write = queue.popleft()
            self._queue_bytes -= size
            if begin_by > now and waiter.deadline > now:
                taken.append(write)
                cost_of_all += 1 if is_plain_put else self._cost(command)
            else:
                waiter.fail(self._why_not())
        return taken

    def _cost(self, command: Command) -> int:
        """`cost`, with the keys that go with a lease."""
        while command[0] in ("once", "as"):
            command = command[-1]
        leases = self._machine.leases
        return 1 + leases.key_count(command[1]) if command[0] == "lease_revoke" else cost(command)

    def _propose(self, now: float) -> None:
        writes = self._take(now)
        if writes:
            level = self._raft.config.level
            entries = [write[0] for write in writes]
            commands = [write[1] for write in writes]
            for position, write in enumerate(writes):
                if not write[5]:  # no level changes a plain put
                    entries[position], commands[position] = at_level(level, write[0], write[1])
            batch = self._raft.propose(entries, commands, self._wall_ms())
            self._proposed.append((batch.first, batch.term, now, writes))

    def change(self, config: Configuration, waiter: Waiter, now: float) -> None:
        """Make `config` the configuration, and tell `waiter` when it is committed. Raises what Raft.change raises."""
        batch = self._raft.change(config, self._wall_ms())
        self._proposed.append((batch.first, batch.term, now, [(b"", CONFIGURATION, waiter, 0, 0, False, math.inf)]))

    def _forward(self, leader: str, now: float) -> None:
        state = self._state
        raft = self._raft
        under_way = sum([size for *_, size in self._forwarded.values()])
        while under_way < FORWARDED_BYTES_MAX and (writes := self._take(now)):
            self._request_id += 1
            entries = tuple([write[0] for write in writes])
            size = sum(map(len, entries))
            self._forwarded[self._request_id] = (leader, writes, size)
            under_way += size
            deadlines_ms = tuple([state.leaders_ms(_expires_at(write)) for write in writes])
            state.send(Forward(raft.id, leader, raft.term, self._request_id, deadlines_ms, entries))

    def on_forward(self, m: Forward) -> None:
        """A follower forwards writes of its clients."""
        raft = self._raft
        group = _ForwardedGroup(self._state, m)
        is_meant = self._state.is_leader and m.term == raft.term
        commands = m.commands or [wire.decode_trusted(entry) for entry in m.entries]
        for position, (entry, command) in enumerate(zip(m.entries, commands, strict=True)):
            part = _ForwardedPart(group, position)
            if not is_meant:
                part.reply(NOT_DONE)
            elif well_formed(entry, command):
                self.add(entry, codec.with_text(command, entry), part, m.deadlines_ms[position] / 1000)
            else:
                log.error(
                    "%r applied=%d: %s forwards a write that can't be applied: %.200r",
                    raft,
                    self._machine.applied,
                    m.src,
                    entry,
                )
                part.fail(BadRequest("The leader does not know this kind of write; is it of another version?"))

    # --- answer -------------------------------------------------------------------------------------------------

    def applied(self, batch: Batch, replies: list[bytes], now: float) -> None:
        """`batch` was committed and applied."""
        proposed = self._proposed
        while proposed and (proposed[0][0] <= batch.last or proposed[0][1] < batch.term):
            first, term, proposed_at, writes = proposed.popleft()
            if first == batch.first and term == batch.term:
                self.commit_times.add(now - proposed_at)
                for write, body in zip(writes, replies, strict=True):
                    write[2].reply(body)
            else:  # a later leader's entry is there, or before: these were never done, and never will be
                self._queue_again(writes)

    def on_forward_reply(self, m: ForwardReply) -> None:
        """The leader answers writes that were forwarded to it."""
        leader, writes, _ = self._forwarded.get(m.ticket, (None, [], 0))
        if leader != m.src:
            return  # nobody waits for this any more
        if len(m.replies) != len(writes):
            raise BadRequest("a peer answered other writes than those that it was sent")
        del self._forwarded[m.ticket]
        field = self._state.leader_field
        again: list[Write] = []
        for write, body in zip(writes, m.replies, strict=True):
            if body == NOT_DONE:
                again.append(write)
            else:
                write[2].reply(wire.splice(body, field) if field else body)
        if again:
            self._queue_again(again)
            if self._raft.leader == leader and not self._settling:
                self._raft.forget_leader()  # its successor has not spoken yet

    # --- if nobody can know the outcome, or time runs out -------------------------------------------------------

    def disconnected(self, peer: str) -> None:
        """The writes that were forwarded to `peer` may have been done, or not."""
        for request_id in [id for id, (leader, *_) in self._forwarded.items() if leader == peer]:
            for _, _, waiter, *_ in self._forwarded.pop(request_id)[1]:
                waiter.fail(Timeout("The leader was lost while it worked on the write; it may have been done or not."))

    def restored(self, machine: StateMachine) -> None:
        """`machine` has replaced the state machine, with a snapshot."""
        self._machine = machine
        self.fail_proposed()

    def fail_proposed(self) -> None:
        """A snapshot replaces the state, so nobody here will learn what came of the entries that it covers."""
        for *_, writes in self._proposed:
            for _, _, waiter, *_ in writes:
                waiter.fail(Timeout("This node's data is being replaced; the write may have been done or not."))
        self._proposed.clear()

    def expire(self, now: float) -> None:
        """Answer the writes whose time is up."""
        self._shares = None
        if any(_expires_at(write) <= now for write in self._queue):
            self._fail_waiting(lambda write: self._why_not() if _expires_at(write) <= now else None)
        self._proposed = deque([group for group in self._proposed if not self._expire_all(group[3], now)])
        self._expire_forwarded(now)

    def _expire_forwarded(self, now: float) -> None:
        """A leader that hands over still answers soon. A leader that is frozen or cut off keeps its connection, and its
        writes would wait until their deadlines, so they are given up once the next leader is settled. That may be the
        same member, and its reply lost."""
        has_leader = self._raft.leader is not None and now - self._state.led_since > self._state.reply_timeout_s
        for request_id, (_, writes, _) in list(self._forwarded.items()):
            if has_leader and self._settling:
                for _, _, waiter, *_ in writes:
                    waiter.fail(
                        Timeout("The leader was replaced while it worked on the write; it may have been done or not.")
                    )
            if self._expire_all(writes, now):
                del self._forwarded[request_id]

    def _expire_all(self, writes: list[Write], now: float) -> bool:
        """Answer those of `writes` whose time is up. Returns whether nobody waits any more."""
        return not [write for write in writes if not self._expired(write[2], now)]

    def _expired(self, waiter: Waiter, now: float) -> bool:
        if not waiter.done and waiter.deadline <= now:
            waiter.fail(Timeout("No majority has answered in time; the write may have been done, or may still be."))
        return waiter.done

    def _why_not(self) -> DdbError:
        if self._raft.leader is None:
            return NoLeader("No leader is known here now, so nothing was done; try again, or ask another node.")
        fields = {"resend": True} if self._state.is_leader else {}  # no other node would be quicker
        return Overloaded("The write waited too long for its turn and was not done; try again later.", **fields)


def _expires_at(write: Write) -> float:
    """From when on `write` must not be proposed."""
    _, _, waiter, _, _, _, begin_by = write
    return min(waiter.deadline, begin_by)


def _size(entry: bytes) -> int:
    """About half of the memory that a write with decoded values takes: its `entry`, and as much again for its command.
    Many small operations or conditions take ten times more than their text."""
    if len(entry) < SMALL_BYTES:
        return len(entry)
    return len(entry) + DECODED_BYTES * min(entry.count(b","), wire.VALUES_MAX)


class _ForwardedGroup:
    """The writes of one Forward at the leader. They are answered together."""

    __slots__ = ("bytes_left", "missing", "replies", "request", "state")

    def __init__(self, state: ReplicaState, request: Forward) -> None:
        self.state = state
        self.request = request
        self.replies = [b""] * len(request.entries)
        self.missing = len(request.entries)
        self.bytes_left = FORWARD_REPLY_BYTES_MAX

    def take(self, position: int, body: bytes) -> None:
        self.bytes_left -= len(body)
        if self.bytes_left < 0 and len(body) > 1000:
            body = wire.failure(
                Timeout("The replies to several writes are too long to pass on together; this one may have been done.")
            )
        self.replies[position] = body
        self.missing -= 1
        if not self.missing:
            m = self.request
            self.state.send(ForwardReply(m.dst, m.src, m.ticket, tuple(self.replies)))


class _ForwardedPart:
    """Waits for one write of a group, in the place of the client. The follower answers the client if that takes too
    long."""

    __slots__ = ("deadline", "done", "group", "position")
    is_writable = True

    def __init__(self, group: _ForwardedGroup, position: int) -> None:
        self.group = group
        self.position = position
        self.deadline = math.inf
        self.done = False

    def reply(self, body: bytes) -> None:
        if not self.done:
            self.done = True
            self.group.take(self.position, body)

    def fail(self, error: DdbError) -> None:
        self.reply(wire.failure(error))
