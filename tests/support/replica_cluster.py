"""A cluster of replicas in one process, on virtual time. It runs the production code from replica.py down to raft.py.

Messages pass through codec.py as they would on the wire and arrive in order, a millisecond later, unless a link is cut.
Saves take `save_s`. Nothing here is random but the seeded elections, so a test can say what happens when.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from ddb import codec, wire
from ddb.config import Bounds, Timing
from ddb.election import STRATEGIES
from ddb.errors import DdbError
from ddb.messages import Batch, Configuration, HardState, Member, Message
from ddb.raft import Raft
from ddb.raftlog import RaftLog
from ddb.replica import Callbacks, Replica
from ddb.replica_state import ReplicaState
from ddb.sim.memory_table import MemoryTable
from ddb.state.commands import prepare, prepare_read
from ddb.state.kv import StateMachine

WIRE_S = 0.001
TURN_S = 0.001


class Asked:
    """Somebody who waits for a reply, and keeps it."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.body: dict[str, object] | None = None

    @property
    def done(self) -> bool:
        return self.body is not None

    def reply(self, body: bytes) -> None:
        if self.body is None:
            self.body = wire.decode(body)

    def fail(self, error: DdbError) -> None:
        self.reply(wire.failure(error))


class SlowLog:
    """A disk that needs `save_s` for each save, one after the other."""

    def __init__(self, cluster: ReplicaCluster, save_s: float) -> None:
        self.cluster = cluster
        self.save_s = save_s
        self.stuck = False
        self.is_awaited = True
        self.saved = 0
        self.tickets = 0
        self.queue: deque[tuple[float, int]] = deque()
        self.data: dict[int, bytes] = {}

    def save(
        self,
        hard_state: HardState | None,
        batches: Sequence[Batch] = (),
        reset: tuple[int, int] | None = None,
        *,
        in_place: bool = False,
    ) -> int:
        self.tickets += 1
        self.data.update((batch.first, batch.data) for batch in batches)
        self.queue.append((self.cluster.now + self.save_s, self.tickets))
        return self.tickets


@dataclass
class FakeCheckpoints:
    """The answers that a member's checkpoints would give its replica."""

    may_apply: bool = True
    holds_writes: bool = False


class ReplicaCluster:
    """`names` are the voters; each is its own id."""

    def __init__(
        self, names: str = "abc", save_s: float = 0.0005, election: str = "bully", bounds: Bounds | None = None
    ) -> None:
        self.now = 0.0
        self.turn_clock: Callable[[], float] = lambda: 0.0  # what a replica reads to see how long its turn has taken
        self.bounds = bounds
        self.checkpoints = {name: FakeCheckpoints() for name in names}
        self.cut: set[tuple[str, str]] = set()
        self.mail: deque[tuple[float, str, str, bytes]] = deque()
        self.logs: dict[str, SlowLog] = {}
        self.replicas: dict[str, Replica] = {}
        self.config = Configuration("cluster", election, tuple(Member(n, n, f"{n}:1", True) for n in names))
        for name in names:
            self.logs[name] = SlowLog(self, save_s)
            self.start(name)
        for name in names:
            for other in names:
                if other != name:
                    self.replicas[name].connected(other)

    def start(self, name: str, hard_state: HardState | None = None) -> None:
        """Start `name` with what its log holds. As after a real start, the batches have no bytes in memory."""
        log = self.logs[name]
        held = [codec.decode_batch(data) for _, data in sorted(log.data.items())]
        raft_log = RaftLog(log.data.__getitem__, batches=[replace(b, data=b"", commands=None) for b in held])
        chance = random.Random(sorted(self.logs).index(name))
        strategy = STRATEGIES[self.config.election](Timing().election_timeout_s, chance)
        raft = Raft(
            name, name, raft_log, hard_state or HardState(), self.config, strategy, self.now, bounds=self.bounds
        )
        self.replicas[name] = self.new_replica(raft, StateMachine(MemoryTable()))

    def new_replica(self, raft: Raft, machine: StateMachine, first_request_id: int = 0) -> Replica:
        """A replica around `raft` and `machine`, on this cluster's clock and network."""
        checkpoints = self.checkpoints[raft.id]
        return Replica(
            ReplicaState(raft, self._post, self.now),
            machine,
            self.logs[raft.id],
            Callbacks(may_apply=lambda: checkpoints.may_apply, holds_writes=lambda now: checkpoints.holds_writes),
            wall_ms=lambda: int(self.now * 1000),
            clock=lambda: self.turn_clock(),
            first_request_id=first_request_id,
        )

    def _post(self, message: Message) -> None:
        if (message.src, message.dst) not in self.cut:
            self.mail.append((self.now + WIRE_S, message.src, message.dst, codec.encode_message(message)))

    def isolate(self, name: str) -> None:
        """Cut every link of `name`, silently: no connection breaks."""
        for other in self.replicas:
            self.cut |= {(name, other), (other, name)}

    def heal(self) -> None:
        self.cut.clear()

    def turn(self) -> None:
        """One millisecond passes."""
        self.now += TURN_S
        while self.mail and self.mail[0][0] <= self.now:
            _, src, dst, payload = self.mail.popleft()
            if (src, dst) not in self.cut:
                self.replicas[dst].step(codec.decode_message(payload, src, dst), self.now)
        for name, replica in self.replicas.items():
            log = self.logs[name]
            while log.queue and log.queue[0][0] <= self.now and not log.stuck:
                replica.saved(log.queue.popleft()[1], self.now)
            replica.tick(self.now)
            replica.flush(self.now)

    def until(self, condition: Callable[[], object], within_s: float = 10.0) -> None:
        """Let time pass until `condition` holds; an AssertionError after `within_s` virtual seconds."""
        end = self.now + within_s
        while not condition():
            assert self.now < end, f"not within {within_s} s: {list(self.replicas.values())}"
            self.turn()

    def leader(self, other_than: str = "") -> str:
        """Wait until one member leads and all that can hear it agree; return its name. `other_than` is one that doesn't
        count."""

        def leaders() -> list[str]:
            found = [n for n, r in self.replicas.items() if n != other_than and r.raft.has_committed_in_term]
            hears = [n for n in self.replicas if found and (found[0], n) not in self.cut]
            return found if len(found) == 1 and all(self.replicas[n].raft.leader == found[0] for n in hears) else []

        self.until(leaders)
        return leaders()[0]

    def write(self, at: str, op: str = "put", timeout_s: float = 5.0, **fields: object) -> Asked:
        """Ask the member `at` to write; the reply comes as time passes."""
        asked = Asked(self.now + timeout_s)
        self.replicas[at].writes.add(*prepare({"op": op, **fields}), asked)
        return asked

    def read(self, at: str, key: str, timeout_s: float = 5.0) -> Asked:
        """Ask the member `at` for a linearizable read."""
        asked = Asked(self.now + timeout_s)
        self.replicas[at].reads.linearizable(prepare_read({"op": "get", "key": key}), asked)
        return asked

    def answer(self, asked: Asked) -> dict[str, object]:
        """Wait for the reply."""
        self.until(lambda: asked.done)
        assert asked.body is not None
        return asked.body
