"""Extends the cluster in raft_net.py with full replicas as its members, and clients that send them requests.

It runs the production code from replica/replica.py down to raft.py, in turns of one millisecond. Each message passes
through protocol/codec.py and arrives in the next turn, unless its link is cut. Each save also completes in the next
turn. Only the elections use randomness, and they are seeded, so a test can predict exactly when things happen.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from ddb import strict_json
from ddb.config import Bounds
from ddb.errors import DdbError
from ddb.protocol import codec
from ddb.protocol.commands import prepare, prepare_read
from ddb.protocol.messages import Configuration, Member, Message
from ddb.raftlog import RaftLog
from ddb.replica.replica import Callbacks, Replica
from ddb.replica.replica_state import ReplicaState
from ddb.state.kv import StateMachine
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.raft_net import Disk, Net, Peer, Ticket

TURN_S = 0.001
IDLE_TURN_S = 0.01  # the length of a turn in `until` while the cluster is idle; a real node ticks even less often


class Asked:
    """A pending request. It acts as the responder, and stores the reply in `body`."""

    is_writable = True
    connection = None

    def __init__(self, reply_by: float) -> None:
        self.reply_by = reply_by
        self.body: dict[str, object] | None = None

    @property
    def done(self) -> bool:
        return self.body is not None

    def reply(self, body: bytes) -> None:
        if self.body is None:
            self.body = strict_json.decode(body)

    def fail(self, error: DdbError) -> None:
        self.reply(strict_json.failure(error))


@dataclass
class FakeCheckpoints:
    """Stands in for a member's `Checkpoints`, with flags that the test can set to control the replica."""

    may_apply: bool = True
    holds_writes: bool = False


class ReplicaPeer(Peer):
    """A member that wraps its Raft core in the production `Replica`."""

    replica: Replica

    def __init__(self, cluster: ReplicaCluster, net: Net, id: str, config: Configuration) -> None:
        super().__init__(net, id, config)
        self._cluster = cluster

    @property
    def applied(self) -> int:
        return self.replica.machine.applied

    @property
    def digest(self) -> int:
        return self.replica.machine.table.digest

    def opened(self, log: RaftLog) -> RaftLog:
        """Return a log whose batches have no data cached in memory, as after a real restart."""
        self.disk.data = {batch.first: batch.data for batch in log.batches()}
        return RaftLog(self.disk.data.__getitem__, batches=[replace(b, data=b"", commands=None) for b in log.batches()])

    def begin(self, machine: StateMachine | None = None, first_request_id: int = 0) -> None:
        cluster, checkpoints = self._cluster, self._cluster.checkpoints[self.id]
        self.replica = cluster.replicas[self.id] = Replica(
            ReplicaState(self.up, self._send, self.net.now),
            machine or StateMachine(MemoryTable()),
            self.disk,
            Callbacks(
                may_apply=lambda: checkpoints.may_apply,
                holds_writes=lambda now, may_use_reserve: checkpoints.holds_writes,
                on_applied=lambda batch: self.checker.applied(self.replica.machine, batch, []),
            ),
            wall_ms=lambda: int(self.net.now * 1000),
            clock=lambda: cluster.turn_clock(),
            first_request_id=first_request_id,
        )

    def _send(self, message: Message) -> None:
        if (message.src, message.dst) not in self.net.cut:
            self.net.post([codec.decode_message(codec.encode_message(message), message.src, message.dst)])

    def step(self, message: Any) -> None:
        self.replica.step(message, self.net.now)

    def tick(self) -> None:
        self.replica.tick(self.net.now)

    def connected(self, other: str) -> None:
        self.replica.connected(other)

    def disconnected(self, other: str) -> None:
        self.replica.disconnected(other, self.net.now)

    def saved(self, ticket: Ticket) -> None:
        self.replica.saved(ticket.save_id, self.net.now)

    def work(self) -> None:
        self.replica.flush(self.net.now)


class ReplicaCluster:
    """Runs a `Net` turn by turn, and sends requests to its replicas.

    `names` are the voters' names and also their ids.
    """

    def __init__(
        self, names: str = "abc", election: str = "bully", bounds: Bounds | None = None, **config: Any
    ) -> None:
        # The clock with which a replica measures the length of its turn.
        self.turn_clock: Callable[[], float] = lambda: 0.0
        self.checkpoints = {name: FakeCheckpoints() for name in names}
        self.replicas: dict[str, Replica] = {}
        self.net = Net(names, election, bounds=bounds, start=False, new_peer=partial(ReplicaPeer, self))
        self.disks: dict[str, Disk] = {name: peer.disk for name, peer in self.net.peers.items()}
        first = Configuration("cluster", election, tuple(Member(n, n, f"{n}:1", True) for n in names), **config)
        for name, disk in self.disks.items():
            disk.snapshot = replace(disk.snapshot, config=first)
            self.start(name)

    @property
    def now(self) -> float:
        return self.net.now

    def start(self, name: str) -> None:
        """Start `name` from the state on its disk. If it is already running, crash it first."""
        if self.net.peers[name].raft is not None:
            self.net.crash(name)
        self.net.start(name)

    def isolate(self, name: str) -> None:
        """Silently drop all traffic to and from `name`, without closing any connections."""
        self.net.isolate(name)

    def heal(self) -> None:
        """Heal all partitions, without reconnecting any members."""
        self.net.cut.clear()

    def turn(self) -> None:
        """Run one turn, which advances the clock by a millisecond."""
        net = self.net
        net.now += TURN_S
        arriving, net.wire = net.wire, []
        for message in arriving:
            net.receive(message)
        for peer in net.peers.values():
            while peer.disk.writes and peer.write():
                pass
            peer.tick()
            peer.work()
            peer.checker.turn_done()

    def until(self, condition: Callable[[], object], within_s: float = 10.0) -> None:
        """Run turns until `condition` holds. Raises AssertionError after `within_s` virtual seconds."""
        end = self.now + within_s
        is_idle = False  # the test may have just submitted a request
        while not condition():
            assert self.now < end, f"not within {within_s} s: {list(self.replicas.values())}"
            if is_idle:
                self.net.now += max(0.0, IDLE_TURN_S - TURN_S)
            self.turn()
            is_idle = not self.net.wire and not any(disk.queue and disk.writes for disk in self.disks.values())

    def leader(self, other_than: str = "") -> str:
        """Wait for a single leader that is recognized by all members it can reach, and return its name.

        The member `other_than` doesn't count as a leader.
        """

        def leaders() -> list[str]:
            found = [n for n, r in self.replicas.items() if n != other_than and r.raft.has_committed_in_term]
            hears = [n for n in self.replicas if found and (found[0], n) not in self.net.cut]
            return found if len(found) == 1 and all(self.replicas[n].raft.leader == found[0] for n in hears) else []

        self.until(leaders)
        return leaders()[0]

    def write(self, at: str, op: str = "put", timeout_s: float = 5.0, **fields: object) -> Asked:
        """Submit a write to the member `at`. The reply arrives in a later turn."""
        asked = Asked(self.now + timeout_s)
        self.replicas[at].writes.add(*prepare({"op": op, **fields}), asked)
        return asked

    def read(self, at: str, key: str, timeout_s: float = 5.0) -> Asked:
        """Submit a linearizable read to the member `at`."""
        asked = Asked(self.now + timeout_s)
        self.replicas[at].reads.linearizable(prepare_read({"op": "get", "key": key}), asked)
        return asked

    def answer(self, asked: Asked) -> dict[str, object]:
        """Wait for the reply to `asked` and return it."""
        self.until(lambda: asked.done)
        assert asked.body is not None
        return asked.body
