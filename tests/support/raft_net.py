"""An in-memory Raft cluster. All members run in one thread, and the test controls the network, disks and clock.

Nothing happens on its own: the test advances the time, delivers each message, and lets each disk finish its saves.
After every step, the simulator's invariants (ddb/tools/sim/invariants.py) are checked against the whole history, so a
test catches violations without checking for them explicitly.

Each member is a `Peer`. A crash loses everything that its `Disk` hasn't written yet, and messages that were waiting for
those writes are never sent. A `RaftPeer` wraps only the production `Raft`, and handles each `Ready` in the order save,
send, apply, answer. Its state is a running checksum, so two peers have the same state if they applied the same entries.
The peers in replica_cluster.py have a full `Replica`.

`wire` lists the messages in flight, oldest first. A test may drop, duplicate or reorder them. Messages are dropped if
their (source, destination) pair is in `cut`.
"""

from __future__ import annotations

import json
import random
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from ddb.config import Bounds, Timing
from ddb.election import STRATEGIES
from ddb.errors import invariant
from ddb.protocol import codec
from ddb.protocol.messages import (
    Append,
    Batch,
    Configuration,
    HardState,
    InstallSnapshot,
    Member,
    Message,
    RaftMessage,
    Role,
    SnapshotReply,
)
from ddb.raft import NOTHING, Raft
from ddb.raft_state import Ready
from ddb.raftlog import RaftLog
from ddb.tools.sim.invariants import History, Invariants
from ddb.tracing.observer import hook

Record = HardState | Batch | tuple[int, int]
"""A record on disk: a term and vote, a batch, or the (index, term) of a snapshot from which the log restarts."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot of the state machine at `index`."""

    index: int = 0
    term: int = 0
    config: Configuration = Configuration("test")
    digest: int = 0

    def to_bytes(self) -> bytes:
        return json.dumps([self.index, self.term, self.config.to_json(), self.digest]).encode()

    @classmethod
    def from_bytes(cls, data: bytes) -> Snapshot:
        index, term, config, digest = json.loads(data)
        return cls(index, term, Configuration.from_json(config), digest)


@dataclass(slots=True)
class Ticket:
    """The records that one `Ready` asked to save, and the messages to send once they are saved."""

    save_id: int
    records: list[Record]
    after_save: list[RaftMessage] = field(default_factory=list)

    @property
    def saved(self) -> tuple[int, int, HardState | None]:
        """The arguments to pass to `Raft.saved`."""
        batches = [r for r in self.records if isinstance(r, Batch)]
        states = [r for r in self.records if isinstance(r, HardState)]
        index, term = (batches[-1].last, batches[-1].term) if batches else (0, 0)
        return index, term, states[-1] if states else None


@dataclass(slots=True)
class Disk:
    """An append-only log and a snapshot, standing in for a `LogWriter`.

    If `writes` is true, saves complete automatically. Otherwise they stay queued.
    """

    snapshot: Snapshot
    records: list[Record] = field(default_factory=list)
    queue: deque[Ticket] = field(default_factory=deque)
    writes: bool = True
    pruned: int = 0  # number of leading records that summarize the pruned log; these are never lost
    hard_state: HardState = field(default_factory=HardState)  # the latest durable hard state
    last: tuple[int, int] = (0, 0)  # index and term of the last durable entry
    data: dict[int, bytes] = field(default_factory=dict)  # the bytes of each batch, keyed by its first index
    save_id: int = 0
    saved: int = 0
    is_awaited: bool = True
    on_save: Callable[[int, Sequence[Batch]], None] = lambda save_id, batches: None

    def save(
        self,
        hard_state: HardState | None,
        batches: Sequence[Batch] = (),
        reset: tuple[int, int] | None = None,
        *,
        in_place: bool = False,
    ) -> int:
        """Queue a ticket, and return its id."""
        self.save_id += 1
        self.queue.append(Ticket(self.save_id, [*filter(None, (hard_state, reset)), *batches]))
        self.data.update((batch.first, batch.data) for batch in batches)
        self.on_save(self.save_id, batches)
        return self.save_id

    def finish(self) -> Ticket:
        """Make the oldest ticket durable."""
        ticket = self.queue.popleft()
        self.records += ticket.records
        self.saved = ticket.save_id
        for record in ticket.records:
            if isinstance(record, HardState):
                self.hard_state = record
            else:
                self.last = (record.last, record.term) if isinstance(record, Batch) else record
        return ticket

    def recover(self) -> tuple[RaftLog, HardState]:
        """Replay the durable records, and return the resulting log and hard state."""
        base, state, batches = (0, 0), HardState(), list[Batch]()
        for record in self.records:
            if isinstance(record, HardState):
                state = record
            elif isinstance(record, Batch):
                while batches and batches[-1].first >= record.first:
                    batches.pop()
                batches.append(record)
            else:
                base, batches = record, []
        by_first = {b.first: b.data for b in batches}
        log = RaftLog(by_first.__getitem__, *base, batches)
        if log.term_at(self.snapshot.index) != self.snapshot.term:  # the log lacks the snapshot's last entry
            log.reset(self.snapshot.index, self.snapshot.term)
        return log, state

    def forget(self, count: int) -> None:
        """Lose the last `count` durable records, like a disk that falsely reported them as synced."""
        count = min(count, len(self.records) - self.pruned)
        if count > 0:
            del self.records[-count:]

    def prune(self, upto: int) -> None:
        """Drop the batches that lie entirely below `upto`, as the real log drops old segments."""
        log, state = self.recover()
        log.compact(upto)
        self.records = [state, (log.base_index, log.base_term), *log.batches()]
        self.pruned = 2


class Peer:
    """A cluster member, made of a Raft core, a disk and a state machine. `raft` is None while the member is down."""

    applied: int
    digest: int
    checker: Checker

    def __init__(self, net: Net, id: str, config: Configuration) -> None:
        self.net = net
        self.id = id
        self.disk = Disk(Snapshot(config=config))
        self.raft: Raft | None = None

    def __repr__(self) -> str:
        return f"{self.raft!r} applied={self.applied}" if self.raft else f"{self.id} down"

    @property
    def up(self) -> Raft:
        """The peer's Raft core. The peer must be running."""
        assert self.raft is not None, f"{self.id} is down"
        return self.raft

    def start(self) -> None:
        """Start the peer from the state on its disk."""
        net, disk = self.net, self.disk
        log, state = disk.recover()
        if log.base_index == disk.snapshot.index and disk.snapshot.index:
            disk.records = [state, (log.base_index, log.base_term), *log.batches()]
        disk.hard_state, disk.last = state, (log.last_index, log.last_term)
        strategy = STRATEGIES[net.election](net.timing.election_timeout_s, random.Random(net.rng.random()))
        self.raft = Raft(
            self.id, self.id, self.opened(log), state, disk.snapshot.config, strategy, net.now,
            applied=disk.snapshot.index, timing=net.timing, bounds=net.bounds,
        )  # fmt: skip
        self.begin()
        self.checker = Checker(self)

    def crash(self, torn: int = 0) -> None:
        """Stop the peer immediately. The first `torn` records of its unfinished saves still reach the disk."""
        self.disk.records += [r for ticket in self.disk.queue for r in ticket.records][:torn]
        self.disk.queue.clear()
        self.raft = None

    def write(self) -> bool:
        """Complete the oldest pending save. Return whether there was one."""
        if not self.disk.queue:
            return False
        ticket = self.disk.finish()
        self.checker.saved(ticket.save_id)
        self.saved(ticket)
        return True

    # --- methods for subclasses to override

    def opened(self, log: RaftLog) -> RaftLog:
        """Return the log to give to Raft at startup."""
        return log

    def begin(self) -> None:
        """Set up the components that surround a newly created `raft`."""
        raise NotImplementedError

    def step(self, message: Any) -> None:
        raise NotImplementedError

    def tick(self) -> None:
        raise NotImplementedError

    def connected(self, other: str) -> None:
        raise NotImplementedError

    def disconnected(self, other: str) -> None:
        raise NotImplementedError

    def saved(self, ticket: Ticket) -> None:
        raise NotImplementedError

    def work(self) -> None:
        """Process one `Ready`: save, send, apply, then answer."""
        raise NotImplementedError


class RaftPeer(Peer):
    """A minimal peer, with just enough code to run `Raft`."""

    def __init__(self, net: Net, id: str, config: Configuration) -> None:
        super().__init__(net, id, config)
        self.applied = 0
        self.digest = 0
        self.answered: list[tuple[int, int]] = []  # (ticket, index) of each read whose index has been applied
        self._reads: list[tuple[int, int]] = []
        self.diverged = False  # true if the state is known to be wrong and awaits the leader's snapshot
        self.sending: dict[str, float] = {}  # the start time of each snapshot in flight, keyed by recipient

    def begin(self) -> None:
        self.applied, self.digest = self.disk.snapshot.index, self.disk.snapshot.digest
        self._reads = []
        self.diverged = False

    def step(self, message: RaftMessage) -> None:
        self.up.step(message, self.net.now)

    def tick(self) -> None:
        self.up.tick(self.net.now)
        self._give_up_snapshots()

    def connected(self, other: str) -> None:
        self.up.connected(other)

    def disconnected(self, other: str) -> None:
        self.up.disconnected(other, self.net.now)
        if other in self.up.progress:
            self.up.snapshot_sent(other, None)

    def saved(self, ticket: Ticket) -> None:
        self.up.saved(*ticket.saved, self.net.now)
        self.net.post(ticket.after_save)

    def work(self) -> None:
        ready = self.up.ready(self.net.now)
        if ready is NOTHING and not self._reads:
            return
        self._save(ready)
        self.net.post(ready.messages)
        for batch in ready.committed:
            if not self.diverged:
                self._apply(batch)
        self._reads += ready.reads
        for chunk in ready.chunks:
            self._on_chunk(chunk)
        for peer in ready.needs_snapshot:
            self._send_snapshot(peer)
        self.answered += [(t, i) for t, i in self._reads if i <= self.applied]
        self._reads = [(t, i) for t, i in self._reads if i > self.applied]

    def checkpoint(self, keep: int = 0) -> None:
        """Snapshot the state, and drop the log entries that the snapshot covers, except for the last `keep`."""
        raft = self.up
        term = raft.log.term_at(self.applied)
        if term is None or self.diverged or raft.durable < self.applied or self.applied <= self.disk.snapshot.index:
            return
        self.disk.snapshot = Snapshot(self.applied, term, raft.config_at(self.applied), self.digest)
        if self.applied > keep:
            raft.compact(self.applied - keep)
            self.disk.prune(self.applied - keep)

    def distrust(self) -> None:
        """Mark this peer's state as corrupt. It applies nothing more until the leader's snapshot replaces the state."""
        self.diverged = True
        self.digest = -1
        self.up.may_campaign = False
        self.up.resign()

    def _give_up_snapshots(self) -> None:
        """Treat a snapshot as lost if it was sent more than an election timeout ago."""
        for peer, since in list(self.sending.items()):
            if self.net.now - since > self.net.timing.election_timeout_s:
                del self.sending[peer]
                self.up.snapshot_sent(peer, None)

    def _save(self, ready: Ready) -> None:
        if ready.hard_state or ready.reset or ready.batches or (ready.after_save and self.disk.queue):
            self.disk.save(ready.hard_state, ready.batches, ready.reset)
            self.disk.queue[-1].after_save = ready.after_save
        else:
            self.net.post(ready.after_save)

    def _apply(self, batch: Batch) -> None:
        invariant(batch.first == self.applied + 1, "batches are applied in order, none left out, none twice")
        self.digest = zlib.crc32(batch.data, self.digest)
        self.applied = batch.last
        self.checker.applied(self.checker.machine, batch, [])

    def _send_snapshot(self, peer: str) -> None:
        self.checkpoint(keep=self.applied)
        raft, snapshot = self.up, self.disk.snapshot
        data = snapshot.to_bytes()
        self.sending[peer] = self.net.now
        self.net.post([InstallSnapshot(
            self.id, peer, raft.term, snapshot.index, snapshot.term, 0, len(data), "", data
        )])  # fmt: skip

    def _on_chunk(self, chunk: InstallSnapshot | SnapshotReply) -> None:
        raft = self.up
        if isinstance(chunk, SnapshotReply):
            if chunk.installed:
                raft.snapshot_sent(chunk.src, chunk.index)
            return
        snapshot = Snapshot.from_bytes(chunk.data)
        behind = snapshot.index > raft.commit
        if behind or (self.diverged and snapshot.index >= raft.log.base_index):
            self.disk.snapshot = snapshot
            self.diverged, raft.may_campaign = False, True
            if behind:
                raft.restore(snapshot.index, snapshot.term, snapshot.config)
            else:
                raft.reapply(snapshot.index)
            self.applied, self.digest = snapshot.index, snapshot.digest
            self.checker.restored(self.checker.machine)
            self.work()
        self._save(Ready(after_save=[SnapshotReply(self.id, chunk.src, chunk.term, chunk.index, chunk.size, True)]))


class Net:
    """An in-memory cluster. `Net(3)` creates the connected voters n1, n2 and n3. You can also pass a list of names.

    `election` names the election strategy, and `seed` seeds all random choices. `start=False` leaves the peers down, so
    that the test can prepare their disks. `new_peer` is the factory for members.
    """

    def __init__(
        self,
        members: int | str | Iterable[str] = 3,
        election: str = "raft",
        seed: int = 0,
        learners: str | Iterable[str] = (),
        timing: Timing | None = None,
        bounds: Bounds | None = None,
        start: bool = True,
        new_peer: Callable[[Net, str, Configuration], Any] = RaftPeer,
    ) -> None:
        voters = [f"n{i + 1}" for i in range(members)] if isinstance(members, int) else list(members)
        self.rng = random.Random(seed)
        self.election = election
        self.timing = timing or Timing()
        self.bounds = bounds or Bounds()
        self.now = 0.0
        self.wire: list[Any] = []
        self.cut: set[tuple[str, str]] = set()
        self.history = History()
        self.waived: set[str] = set()  # invariants that the test violates on purpose
        self.on_deliver: Callable[[RaftMessage], None] | None = None
        self.peers: dict[str, Any] = {}
        self._new_peer = new_peer
        ids = [(id, True) for id in voters] + [(id, False) for id in learners]
        self.first_config = Configuration("test", election, tuple(Member(id, id, id, v) for id, v in sorted(ids)))
        for id, _ in ids:
            self.peers[id] = new_peer(self, id, self.first_config)
        self.links: set[frozenset[str]] = set()
        if start:
            for id in self.peers:
                self.start(id)

    # --- inspection ---------------------------------------------------------------------------------------------

    def __getitem__(self, id: str) -> Raft:
        return self.peers[id].up

    @property
    def running(self) -> list[Any]:
        """The running peers, sorted by id."""
        return [p for _, p in sorted(self.peers.items()) if p.raft is not None]

    @property
    def leader(self) -> str | None:
        """The id of the leader with the highest term, or None if there is no leader."""
        leaders = [p.up for p in self.running if p.up.role is Role.LEADER]
        return max(leaders, key=lambda r: r.term).id if leaders else None

    @property
    def leading(self) -> Raft:
        """The leader's Raft core."""
        assert self.leader is not None, "nobody leads"
        return self[self.leader]

    # --- one step at a time -------------------------------------------------------------------------------------

    def start(self, id: str) -> None:
        """Start a stopped peer, and connect it to every running peer that it isn't partitioned from."""
        self.peers[id].start()
        for other in self.running:
            if other.id != id:
                self._link(id, other.id)
        self.look_after(id)

    def join(self, id: str) -> None:
        """Create and start a peer that isn't part of any configuration yet."""
        self.peers[id] = self._new_peer(self, id, Configuration("test", self.election))
        self.start(id)

    def crash(self, id: str, torn: int = 0, forget: int = 0, noticed: bool = True) -> None:
        """Kill a peer. Its disk loses the last `forget` records, even though they were durable."""
        self.peers[id].crash(torn)
        if forget:
            self.peers[id].disk.forget(forget)
            self.history.lost[id] = self.history.on_disk[id]
        self.wire = [m for m in self.wire if m.dst != id]
        for other in self.running:
            self._unlink(id, other.id, noticed)

    def tick(self, id: str | None = None, seconds: float = 0.0) -> None:
        """Advance the clock by `seconds`, then tick the peer `id`, or all running peers if `id` is None."""
        self.now += seconds
        for peer in [self.peers[id]] if id else self.running:
            peer.tick()
            self.look_after(peer.id)

    def deliver(self, position: int = 0, repeat: bool = False) -> bool:
        """Deliver the message at `position` in `wire`. Return False if no messages are in flight.

        With `repeat`, the message also stays in `wire`, so it can be delivered again.
        """
        if not self.wire:
            return False
        message = self.wire[position] if repeat else self.wire.pop(position)
        return self.hand(message)

    def hand(self, message: RaftMessage) -> bool:
        """Deliver `message` directly. It doesn't have to come from `wire`."""
        if self.receive(message):
            self.look_after(message.dst)
        return True

    def receive(self, message: Any) -> bool:
        """Pass `message` to its recipient, but defer the resulting work. Return False if the message is dropped."""
        peer = self.peers.get(message.dst)
        if peer is None or peer.raft is None or (message.src, message.dst) in self.cut:
            return False
        if self.on_deliver:
            self.on_deliver(message)
        peer.step(message)
        return True

    def write(self, id: str) -> bool:
        """Complete the oldest pending save on the disk of `id`. Return whether there was one."""
        did = self.peers[id].write()
        if did:
            self.look_after(id)
        return did

    def post(self, messages: Iterable[Message]) -> None:
        """Put `messages` on the wire."""
        for message in messages:
            self.peers[message.src].checker.sending(message)
            self.wire.append(message)

    # --- many steps ---------------------------------------------------------------------------------------------

    def settle(self, keep: Callable[[RaftMessage], bool] | None = None) -> None:
        """Deliver messages until none are left, including new ones, without advancing the clock.

        Messages for which `keep` returns true stay on the wire.
        """
        for _ in range(20_000):
            position = next((i for i, m in enumerate(self.wire) if not keep or not keep(m)), None)
            if position is None:
                return
            self.deliver(position)
        raise AssertionError(f"the cluster doesn't come to rest: {self.wire[:5]}")

    def run(self, seconds: float, until: Callable[[], bool] | None = None) -> bool:
        """Advance the clock tick by tick, delivering all messages. Stop and return True as soon as `until` holds."""
        for _ in range(max(1, round(seconds / self.timing.tick_s))):
            if until and until():
                return True
            self.tick(seconds=self.timing.tick_s)
            self.settle()
        return bool(until and until())

    def elect(self, id: str | None = None, within: float = 20.0) -> Raft:
        """Wait for a leader and return its Raft core. If `id` is given, make that peer campaign and win."""
        if id is None:
            assert self.run(within, lambda: self.leader is not None and self.leading.has_committed_in_term), (
                self.running
            )
            return self.leading
        raft = self[id]
        self.provoke(id)
        self.settle()
        assert raft.role is Role.LEADER, f"{id} was not elected"
        return raft

    def provoke(self, id: str, transfer: bool = True) -> None:
        """Make `id` a candidate immediately if it is eligible, without consulting its peers. Delivers no messages."""
        if self[id]._is_eligible:
            self.peers[id].checker.allow_campaign()
            self[id]._campaign(transfer)
            self.look_after(id)

    def put(self, value: object = "v", count: int = 1, id: str | None = None) -> Batch:
        """Propose a batch of `count` writes on the leader, or on `id` if given. Delivers no messages."""
        raft = self[id] if id else self.leading
        commands = [["put", "k", value]] * count
        batch = raft.propose([json.dumps(c, separators=(",", ":")).encode() for c in commands], commands, 0)
        self.look_after(raft.id)
        return batch

    def change(self, config: Configuration) -> Batch:
        """Propose `config` on the leader."""
        batch = self.leading.change(config, 0)
        self.look_after(self.leading.id)
        return batch

    def read(self, id: str, ticket: int) -> bool:
        """Start a linearizable read on `id`. The invariants require it to see everything that is committed by now."""
        asked = self[id].read(ticket)
        if asked:
            self.look_after(id)
        return asked

    def isolate(self, *ids: str, noticed: bool = False) -> None:
        """Partition `ids` from the other peers. They can still reach each other."""
        for a in self.peers:
            for b in self.peers:
                if (a in ids) != (b in ids):
                    self.cut.add((a, b))
        if noticed:
            for a in ids:
                for b in self.peers.keys() - set(ids):
                    self._unlink(a, b, True)

    def heal(self) -> None:
        """Heal all partitions, and reconnect all running peers."""
        self.cut.clear()
        for a in self.running:
            for b in self.running:
                if a.id < b.id:
                    self._link(a.id, b.id)

    def disconnect(self, a: str, b: str) -> None:
        """Break the connection between `a` and `b`, losing the messages in flight. They reconnect immediately."""
        self.wire = [m for m in self.wire if {m.src, m.dst} != {a, b}]
        self._unlink(a, b, noticed=True)
        self._link(a, b)

    def _link(self, a: str, b: str) -> None:
        if (a, b) in self.cut or (b, a) in self.cut:
            return
        self.links.add(frozenset((a, b)))
        for x, y in ((a, b), (b, a)):
            self.peers[x].connected(y)
            self.look_after(x)

    def _unlink(self, a: str, b: str, noticed: bool) -> None:
        if frozenset((a, b)) not in self.links:
            return
        self.links.discard(frozenset((a, b)))
        for x, y in ((a, b), (b, a)):
            if noticed and self.peers[x].raft is not None:
                self.peers[x].disconnected(y)
                self.look_after(x)

    def look_after(self, id: str) -> None:
        """Process the pending work of `id`, complete its saves unless its disk is stalled, and check the invariants."""
        peer = self.peers[id]
        peer.work()
        while peer.disk.writes and peer.write():
            peer.work()
        peer.checker.turn_done()


class Checker(Invariants):
    """Checks the simulator's invariants for one peer, from its start until it crashes.

    `Invariants` expects a full node, so this class makes the peer look like one.
    """

    def __init__(self, peer: Peer) -> None:
        self._peer = peer
        self.raft = peer.up
        engine = SimpleNamespace(replica=self, log=peer.disk, checkpoints=SimpleNamespace(writing=False))
        node: Any = SimpleNamespace(identity=SimpleNamespace(id=peer.id, cluster_id=None), engine=engine)
        super().__init__(peer.id, node, peer.net.history)
        peer.disk.on_save = self.saving
        hook(self.raft, "step", before=self.receiving, after=lambda _, message, now: self.received(message, now))
        hook(self.raft, "read", before=self.asking)
        hook(self.raft, "ready", after=lambda ready, now: self.ready(ready))

    @property
    def machine(self) -> Any:
        """A stand-in state machine that exposes the peer's applied index, digest and snapshot index."""
        peer = self._peer
        snapshot = SimpleNamespace(applied=peer.disk.snapshot.index)
        return SimpleNamespace(applied=peer.applied, table=SimpleNamespace(digest=peer.digest, meta=snapshot))

    def allow_campaign(self) -> None:
        """Allow the peer to campaign without its peers' support, because the test is forcing it to."""
        self._got_timeout_now = True

    def fail(self, invariant: str, evidence: str) -> None:
        if invariant not in self._peer.net.waived:
            super().fail(invariant, evidence)


# --- preparing a disk ------------------------------------------------------------------------------------------------


def entry(index: int, term: int, count: int = 1) -> Batch:
    """Return a batch of `count` writes, as the leader of `term` would have created it at `index`."""
    commands = [["put", "k", f"{index}@{term}"]] * count
    texts = [json.dumps(c, separators=(",", ":")).encode() for c in commands]
    return codec.encode_batch(index, term, 0, texts, commands)


def with_log(net: Net, id: str, terms: Iterable[int], term: int | None = None, vote: str | None = None) -> None:
    """Give the stopped peer `id` a log with one entry for each of `terms`, and a saved `term` and `vote`."""
    batches = [entry(i, t) for i, t in enumerate(terms, 1)]
    term = term if term is not None else (batches[-1].term if batches else 0)
    disk = net.peers[id].disk
    disk.records = [HardState(term, vote), *batches]
    before = 0
    for batch in batches:
        net.history.batches.setdefault((batch.first, batch.term), (batch.data, before))
        net.history.on_disk[id][batch.last] = batch.term
        before = batch.term


def terms(raft: Raft) -> list[int]:
    """Return the term of every entry that is still in the log of `raft`."""
    return [b.term for b in raft.log.batches() for _ in range(b.first, b.last + 1)]


def appends(net: Net, dst: str | None = None) -> list[Append]:
    """Return the Append messages in flight, optionally only those addressed to `dst`."""
    return [m for m in net.wire if isinstance(m, Append) and dst in (None, m.dst)]


# --- common setup ----------------------------------------------------------------------------------------------------


def led_by(id: str, size: int, election: str, learners: Iterable[str] = ()) -> Net:
    """Return a cluster in which `id` leads in term 1, and all members know that its no-op entry is committed."""
    net = Net(size, election, learners=learners)
    net.elect(id)
    net.run(0.2)
    return net


def append(net: Net, src: str, dst: str, prev: tuple[int, int], *batches: Batch) -> None:
    """Deliver an Append from `src` to `dst`, using the current term of `src`."""
    net.hand(Append(src, dst, net[src].term, *prev, 0, 0, batches))


def take[Kind: RaftMessage](net: Net, kind: type[Kind], dst: str | None = None) -> list[Kind]:
    """Remove the messages of type `kind` from the wire and return them, optionally only those addressed to `dst`."""
    taken = [m for m in net.wire if isinstance(m, kind) and dst in (None, m.dst)]
    net.wire = [m for m in net.wire if m not in taken]
    return taken
