"""A snapshot's way from one member to another, whatever the disk says and however many messages get lost."""

from __future__ import annotations

import errno
import hashlib
import random
from contextlib import closing
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest

from ddb.config import Bounds, CheckpointPolicy
from ddb.engine.checkpoints import RETRY_S, Checkpoints
from ddb.engine.log_retention import CATCH_UP_TIMEOUT_S
from ddb.engine.snapshot_transfer import PROBE_AFTER_S, REQUEST_EVERY_S, SEND_TIMEOUT_S, IncomingFile, SnapshotTransfer
from ddb.errors import CorruptStore
from ddb.protocol.codec import encode_batch
from ddb.protocol.messages import Configuration, InstallSnapshot, Member, SnapshotReply, SnapshotRequest
from ddb.raft_state import Ready
from ddb.replication import Progress, Sending
from ddb.state.history import History
from ddb.state.table import checksum
from ddb.storage import sqlite_snapshot
from ddb.storage.disk import read_file
from ddb.storage.sqlite_snapshot import Copy
from ddb.store import Store
from ddb.tools.sim.disk import SimDisk
from tests.support import stores
from tests.support.pausable_worker import PausableWorker
from tests.support.proving import few
from tests.support.simulated import CALM, Simulated
from tests.support.storing_member import HOME, StoringMember, at_once, loader

CHUNK_BYTES = 3000
MEMBERS = (Member("id1", "n1", "10.0.0.1:8050", True), Member("id2", "n2", "10.0.0.2:8050", True))

Chunk = InstallSnapshot | SnapshotReply


def store_of_50(disk: SimDisk) -> Store:
    """A store whose last checkpoint is of the entry 50."""
    disk.make_directory(HOME)
    store = Store.open(HOME / "state.db", disk=disk)
    for i in range(50):
        row = (b'"v"', i + 1, i + 1, 1, checksum(f"key{i}", b'"v"', i + 1, i + 1, 1), 0)
        store.put(f"key{i}", row, None)
        store.digest = (store.digest + row[4] ** 2) % 2**64
    begun = store.begin_checkpoint(50, 3, Configuration("c", "bully", MEMBERS))
    begun.write()
    store.finish_checkpoint(begun)
    return store


def leaders_copy() -> tuple[Copy, bytes]:
    """A leader's snapshot of the entry 50, and the file's bytes."""
    with store_of_50(SimDisk()) as store:
        copied = sqlite_snapshot.copy(store.disk, store.path, HOME / "outgoing.db")
        return copied, read_file(store.disk, copied.path)


class Receiver:
    """A member that has nothing yet, and gets a snapshot."""

    def __init__(self) -> None:
        self.disk = SimDisk()
        self.disk.make_directory(HOME)
        self.store = Store.open(HOME / "state.db", disk=self.disk)
        self.replica = mock.MagicMock(digests=mock.Mock(disputed=False), state=mock.MagicMock(corrupt=False))
        log = self.replica.raft.log
        self.replica.raft.commit = self.replica.machine.applied = log.base_index = log.evicted_index = 0
        log.last_index = 0
        self.replica.raft.durable = 1000
        self.history = History(0, None, self.store)
        self.checkpoints = Checkpoints(
            self.replica, self.store, self.history, at_once, at_once, mock.Mock(), loader(self.store, self.history)
        )
        self.worker = PausableWorker()
        self.snapshots = SnapshotTransfer(self.replica, self.store, self.checkpoints, HOME, self.worker)

    @property
    def has_file(self) -> bool:
        return self.disk.exists(HOME / "incoming.db")

    def offer(self, copied: Copy, content: bytes, offset: int) -> list[tuple[int, bool]]:
        """Deliver the chunk at `offset`; returns the acknowledgements: up to where, and whether it is installed."""
        self.replica.state.send.reset_mock()
        data = content[offset : offset + CHUNK_BYTES]
        size, sha256 = copied.size_bytes, copied.sha256
        chunk = InstallSnapshot("id1", "id2", 3, copied.meta.applied, copied.meta.term, offset, size, sha256, data)
        return self.hear(chunk)

    def hear(self, *chunks: InstallSnapshot) -> list[tuple[int, bool]]:
        self.snapshots.work(Ready(chunks=list(chunks)), 0.0)
        return self.replies()

    def replies(self) -> list[tuple[int, bool]]:
        """The acknowledgements since the last call."""
        replies: list[SnapshotReply] = [call.args[0] for call in self.replica.state.send.call_args_list]
        self.replica.state.send.reset_mock()
        return [(reply.offset, reply.installed) for reply in replies]

    def offer_all(self, copied: Copy, content: bytes) -> list[tuple[int, bool]]:
        answers: list[tuple[int, bool]] = []
        for offset in range(0, len(content), CHUNK_BYTES):
            answers = self.offer(copied, content, offset)
        return answers

    def close(self) -> None:
        self.snapshots.close()
        self.store.close()


@pytest.fixture
def receiver() -> Any:
    one = Receiver()
    yield one
    one.close()


def test_a_snapshot_is_installed_once_all_of_it_has_come(receiver: Receiver) -> None:
    copied, content = leaders_copy()
    assert receiver.offer(copied, content, 0) == [(CHUNK_BYTES, False)]
    assert receiver.offer(copied, content, 0) == [(CHUNK_BYTES, False)], "a chunk that comes twice does no harm"
    assert receiver.offer(copied, content, 2 * CHUNK_BYTES) == [(CHUNK_BYTES, False)], "nor one that comes too early"
    assert receiver.offer_all(copied, content)[-1] == (copied.size_bytes, True)
    assert (receiver.store.meta, receiver.store.count()) == (copied.meta, 50)
    receiver.close()
    assert receiver.disk.list(HOME) == ["state.db"] and not receiver.disk.handles
    receiver.disk.crash(random.Random(1))
    with Store.open(HOME / "state.db", disk=receiver.disk) as after:
        assert after.meta == copied.meta


def test_a_corrupt_member_asks_for_a_snapshot_once_its_term_is_on_disk(receiver: Receiver) -> None:
    raft, state = receiver.replica.raft, receiver.replica.state
    raft.id, raft.leader, raft.term, state.corrupt = "id2", "id1", 4, True
    for is_durable in (False, True):
        raft.term_is_durable = is_durable
        receiver.snapshots.tick(0.0)
        assert state.send.called is is_durable
    state.send.assert_called_once_with(SnapshotRequest("id2", "id1", 4))


def test_a_chunk_that_hits_a_full_disk_is_accepted_once_space_is_freed(
    receiver: Receiver, caplog: pytest.LogCaptureFixture
) -> None:
    copied, content = leaders_copy()
    receiver.offer(copied, content, 0)
    receiver.disk.room_bytes = 100  # a part of the chunk goes in
    assert receiver.offer(copied, content, CHUNK_BYTES) == []
    assert receiver.offer(copied, content, CHUNK_BYTES) == []
    assert "no space for the leader's snapshot" in caplog.text
    receiver.disk.room_bytes = None
    assert receiver.offer_all(copied, content)[-1] == (copied.size_bytes, True)
    assert receiver.store.meta == copied.meta


def test_a_snapshot_that_arrived_damaged_replaces_nothing(receiver: Receiver) -> None:
    copied, content = leaders_copy()
    damaged = content[:5000] + b"?" + content[5001:]
    assert receiver.offer_all(copied, damaged)[-1] == (copied.size_bytes, False)
    assert receiver.store.meta.applied == 0 and receiver.disk.list(HOME) == ["state.db"]
    assert receiver.offer_all(copied, content)[-1] == (copied.size_bytes, True)


def test_a_failed_fsync_discards_the_partial_snapshot_and_restarts_the_transfer(
    receiver: Receiver, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.engine.snapshot_transfer.SYNC_EVERY_BYTES", 2 * CHUNK_BYTES)
    copied, content = leaders_copy()
    assert receiver.offer(copied, content, 0) == [(CHUNK_BYTES, False)]
    with mock.patch.object(receiver.disk, "fdatasync", side_effect=OSError(28, "No space left on device")):
        assert receiver.offer(copied, content, CHUNK_BYTES) == []
    assert "rejected the received snapshot" in caplog.text and receiver.disk.list(HOME) == ["state.db"]
    assert receiver.offer(copied, content, 2 * CHUNK_BYTES) == [], "the disk is probably still full"
    receiver.snapshots.tick(30.0)
    assert receiver.offer(copied, content, 2 * CHUNK_BYTES) == [(0, False)], "it has to begin anew"
    assert receiver.offer_all(copied, content)[-1] == (copied.size_bytes, True)


def test_a_transfer_completes_even_if_a_queued_chunk_hits_a_full_disk(receiver: Receiver) -> None:
    copied, content = leaders_copy()
    receiver.worker.pause()
    for offset in range(0, 3 * CHUNK_BYTES, CHUNK_BYTES):
        assert receiver.offer(copied, content, offset) == [], "a chunk is acknowledged when it is written"
    receiver.disk.room_bytes = 100
    receiver.worker.step()
    receiver.disk.room_bytes = None
    receiver.worker.resume()
    assert receiver.offer_all(copied, content)[-1] == (copied.size_bytes, True)


def test_partial_snapshots_left_by_an_earlier_process_are_removed(receiver: Receiver) -> None:
    for name in ("incoming.db", "outgoing.db"):
        receiver.disk.put(HOME / name, b"half of it")
    SnapshotTransfer(receiver.replica, receiver.store, receiver.checkpoints, HOME, at_once).close()
    assert receiver.disk.list(HOME) == ["state.db"]


def test_history_is_saved_by_a_checkpoint_and_transferred_with_the_snapshot(receiver: Receiver) -> None:
    disk = SimDisk()
    disk.make_directory(HOME)
    leader = StoringMember(disk)
    leader.put(30)
    leader.checkpoints.checkpoint(None, 0.0)
    leader.put(5)
    assert leader.store.meta.kept.change_count == 30
    told = list(leader.history.records(0))
    copied = sqlite_snapshot.copy(leader.store.disk, leader.store.path, HOME / "outgoing.db")
    content = read_file(disk, copied.path)
    leader.close()
    again = StoringMember(disk)
    assert again.history.floor + 1 == 1
    assert list(again.history.records(0)) == told[:30]
    again.close()
    heard: list[bool] = []
    receiver.history.on_reset = lambda told: heard.append(receiver.replica.restored.called)
    assert receiver.offer_all(copied, content)[-1] == (copied.size_bytes, True)
    assert heard == [False], "its watchers are told first"
    assert receiver.history.base == 30
    assert list(receiver.history.records(0)) == told[:30]
    (machine,) = receiver.replica.restored.call_args.args
    batch = encode_batch(31, 3, 0, [b'["put","k",31]'])
    machine.apply_batch(replace(batch, commands=[["put", "k", b"31"]]))
    assert [record[0] for record in receiver.history.records(29)] == [30, 31]


class Pair:
    """A leader with a snapshot of the entry 50, and a follower that has nothing."""

    def __init__(self, chunk_bytes: int = CHUNK_BYTES) -> None:
        self.now = 0.0
        self.worker = PausableWorker()
        self.receiver = Receiver()
        self.receiver.replica.raft.id = "id2"
        self.receiver.replica.raft.term = 3
        self.disk = SimDisk()
        self.store = store_of_50(self.disk)
        self.replica = mock.MagicMock(
            digests=mock.Mock(disputed=False), state=mock.MagicMock(corrupt=False, is_leader=True)
        )
        self.replica.machine.applied = 50
        self.replica.machine.queues.level = 0
        raft = self.replica.raft
        raft.id, raft.term, raft.durable = "id1", 3, 1000
        raft.log.base_index = raft.log.evicted_index = raft.log.last_index = 0
        raft.log.term_at.return_value = 3
        raft.config_at.return_value = Configuration("c", "bully", MEMBERS)
        raft.progress = {"id2": mock.Mock(snapshot=True, match=0)}
        policy = CheckpointPolicy(entries=100, retain_entries=0)
        history = History(50, policy, self.store)
        self.checkpoints = Checkpoints(
            self.replica, self.store, history, at_once, at_once, mock.Mock(), loader(self.store, history), policy
        )
        self.snapshots = SnapshotTransfer(self.replica, self.store, self.checkpoints, HOME, self.worker, chunk_bytes)

    def said(self, replica: mock.MagicMock) -> list[Chunk]:
        """What a side has sent since it was last asked."""
        messages = [call.args[0] for call in replica.state.send.call_args_list]
        replica.state.send.reset_mock()
        return messages

    def run(self, loses: random.Random, share: float, until: float = 50.0) -> None:
        """Pass messages to and fro, tick by tick, until the leader knows that it is installed. A `share` of them is
        lost."""
        self.snapshots.work(Ready(needs_snapshot=["id2"]), self.now)
        installed = self.replica.raft.snapshot_sent.call_args_list
        while not any(call.args[1] for call in installed) and self.now < until:
            self.now += 0.025
            self.snapshots.tick(self.now)
            self.snapshots.work(Ready(), self.now)
            for message in self.said(self.replica):
                if loses.random() >= share:
                    self.receiver.snapshots.work(Ready(chunks=[message]), self.now)
                    self.receiver.replica.raft.commit = self.receiver.store.meta.applied
            for reply in self.said(self.receiver.replica):
                if loses.random() >= share:
                    self.snapshots.work(Ready(chunks=[reply]), self.now)

    def close(self) -> None:
        self.snapshots.close()
        self.store.close()
        self.receiver.close()


@pytest.mark.parametrize("seed", few(range(20), 4))
@pytest.mark.parametrize("share", [0.0, 0.1, 0.5])
def test_a_snapshot_arrives_however_many_of_its_messages_get_lost(seed: int, share: float) -> None:
    pair = Pair()
    pair.run(random.Random(seed), share)
    assert pair.receiver.store.meta == pair.store.meta
    pair.replica.raft.snapshot_sent.assert_called_once_with("id2", 50)
    assert pair.now < 1.0 or share
    pair.close()


def test_a_snapshot_includes_every_entry_applied_before_it_was_requested() -> None:
    pair = Pair()
    pair.replica.machine.applied = 60
    pair.run(random.Random(1), 0.0)
    assert pair.receiver.store.meta.applied == 60
    pair.close()


def test_the_leader_keeps_its_log_for_a_limited_time_while_a_member_catches_up_from_a_snapshot() -> None:
    pair = Pair()
    pair.run(random.Random(1), 0.0)
    pair.snapshots.tick(pair.now)
    raft = pair.replica.raft
    for applied, match, kept_from in ((150, 50, 50), (250, 120, 120), (350, 350, 350), (450, 350, 450)):
        pair.replica.machine.applied, raft.progress["id2"].match = applied, match
        pair.checkpoints.checkpoint(None, pair.now)
        raft.compact.assert_called_with(kept_from)
    pair.close()
    pair = Pair()
    pair.run(random.Random(1), 0.0)
    pair.replica.machine.applied = 150
    pair.snapshots.tick(pair.now + CATCH_UP_TIMEOUT_S)
    pair.checkpoints.tick(pair.now + CATCH_UP_TIMEOUT_S)
    pair.replica.raft.compact.assert_called_with(150)
    pair.close()


def test_a_transfer_to_a_member_with_a_full_disk_times_out() -> None:
    with closing(Pair()) as pair:
        pair.receiver.disk.room_bytes = 0
        pair.snapshots.work(Ready(needs_snapshot=["id2"]), 0.0)
        given_up = mock.call("id2", None)
        while given_up not in pair.replica.raft.snapshot_sent.call_args_list:
            pair.now += 0.25
            assert pair.now < 2 * SEND_TIMEOUT_S
            pair.snapshots.tick(pair.now)
            pair.snapshots.work(Ready(), pair.now)
            for message in pair.said(pair.replica):
                pair.receiver.snapshots.work(Ready(chunks=[message]), pair.now)
            for reply in pair.said(pair.receiver.replica):
                pair.snapshots.work(Ready(chunks=[reply]), pair.now)


@pytest.mark.slow
@pytest.mark.parametrize("needs", ["snapshot", "log"])
def test_the_leader_sends_almost_nothing_to_a_member_with_a_full_disk_until_space_is_freed(needs: str) -> None:
    policy = CheckpointPolicy(entries=5, retain_entries=0) if needs == "snapshot" else CheckpointPolicy()
    sim = Simulated(timing=CALM, policy=policy, bounds=Bounds(snapshot_chunk_bytes=CHUNK_BYTES), replace_after_s=1e4)
    sim.settle()
    full = sim.followers[0]
    sim.cluster.kill(full, False, 5.0)
    for n in range(20):
        sim.cluster.ask({"op": "put", "key": f"k{n}", "value": "x" * 20_000}, at=sim.leader, done=lambda reply: None)
        sim.run(0.1)
    disk = sim.cluster.hosts[full].disk
    disk.room_bytes = 100_000
    peers = sim.node(sim.leader).cluster.peers
    sent_bytes = []
    with mock.patch.object(peers, "send", wraps=peers.send) as send:
        for _ in range(3):
            sim.run(0.75 * SEND_TIMEOUT_S)
            sim.put(sim.leader)  # so each new transfer has another file
            messages = [call.args[0] for call in send.call_args_list]
            parts = [part for m in messages for part in getattr(m, "batches", [m])]
            sent_bytes.append(sum(len(getattr(part, "data", b"")) for part in parts))
    assert 100_000 < sent_bytes[0] < 1_000_000 and sent_bytes[-1] - sent_bytes[0] < 3 * CHUNK_BYTES
    assert any("Free some space" in warning for warning in sim.node(full).service.status.warnings())
    disk.room_bytes = None
    sim.wait(lambda: sim.raft(full).durable == sim.raft(sim.leader).commit, within_s=3.0)


def test_a_member_on_an_older_version_with_a_full_disk_gets_one_chunk_per_probe_reply() -> None:
    with closing(Pair()) as pair:
        pair.snapshots.work(Ready(needs_snapshot=["id2"]), 0.0)
        for second in range(1, 5):
            for _ in range(10):
                pair.snapshots.work(Ready(), second)
            assert sum(len(chunk.data) for chunk in pair.said(pair.replica)) == CHUNK_BYTES
            pair.snapshots.tick(second + 0.5)
            pair.snapshots.work(Ready(chunks=[SnapshotReply("id2", "id1", 3, 50, 0, False)]), second + 0.5)


def test_a_corrupt_member_with_a_full_disk_keeps_requesting_a_snapshot(receiver: Receiver) -> None:
    receiver.replica.raft.leader, receiver.replica.state.corrupt = "id1", True
    receiver.disk.room_bytes = 0
    receiver.offer(*leaders_copy(), 0)
    receiver.snapshots.tick(2 * SEND_TIMEOUT_S)
    assert [type(call.args[0]) for call in receiver.replica.state.send.call_args_list] == [SnapshotRequest]


def test_a_corrupt_member_asks_again_if_the_chunks_stop_coming(receiver: Receiver) -> None:
    receiver.replica.raft.leader, receiver.replica.state.corrupt = "id1", True
    receiver.offer(*leaders_copy(), 0)
    for now, requests in ((1.0, []), (3.0, [SnapshotRequest])):
        receiver.replica.state.send.reset_mock()
        receiver.snapshots.tick(now)
        assert [type(call.args[0]) for call in receiver.replica.state.send.call_args_list] == requests


def test_a_partial_snapshot_from_a_former_leader_is_dropped_and_requested_from_the_new_leader(
    receiver: Receiver,
) -> None:
    copied, content = leaders_copy()
    receiver.replica.raft.leader = "id1"
    receiver.offer(copied, content, 0)
    receiver.snapshots.tick(1.0)
    assert receiver.has_file
    receiver.replica.raft.leader, receiver.replica.state.corrupt = "id3", True
    receiver.replica.state.send.reset_mock()
    receiver.snapshots.tick(10.0)
    assert receiver.disk.list(HOME) == ["state.db"]
    assert [call.args[0].dst for call in receiver.replica.state.send.call_args_list] == ["id3"]


def test_a_leader_without_room_for_a_copy_says_so_and_tries_again(caplog: pytest.LogCaptureFixture) -> None:
    pair = Pair()
    pair.disk.room_bytes = len(pair.disk.content(HOME / "state.db"))
    pair.snapshots.work(Ready(needs_snapshot=["id2"]), 0.0)
    assert "Not enough disk space to copy" in caplog.text and pair.disk.list(HOME) == ["state.db"]
    pair.disk.room_bytes = None
    pair.snapshots.work(Ready(), RETRY_S / 2)
    assert pair.disk.list(HOME) == ["state.db"], "not at once: each attempt reads the file"
    pair.now = RETRY_S
    pair.run(random.Random(1), 0.0)
    assert pair.receiver.store.meta == pair.store.meta
    pair.close()


def test_a_leader_whose_snapshot_is_refused_looks_for_damage_in_its_own_file() -> None:
    with closing(Pair()) as pair:
        with closing(sqlite_snapshot.connect(pair.store.disk, pair.store.path)) as connection:
            connection.execute("UPDATE kv SET value = '1' WHERE rev = 20")
        pair.replica.mark_corrupt.side_effect = lambda why: setattr(pair.replica.state, "corrupt", True)
        while not pair.replica.state.corrupt:
            assert pair.now < 10.0
            pair.run(random.Random(1), 0.0, until=pair.now + 0.1)
        sent = pair.replica.raft.snapshot_sent.call_args_list
        assert sent == [mock.call("id2", None)], "whoever leads next sends its own"


@pytest.mark.parametrize("change", ["DELETE FROM kv WHERE key = 'key7'", "UPDATE kv SET value = '1' WHERE rev = 20"])
def test_a_snapshot_that_was_already_corrupt_at_the_sender_is_rejected(change: str) -> None:
    with store_of_50(SimDisk()) as store:
        with closing(sqlite_snapshot.connect(store.disk, store.path)) as connection:
            connection.execute(change)
        content = read_file(store.disk, store.path)
        chunk = InstallSnapshot("", "", 0, 50, 0, 0, len(content), hashlib.sha256(content).hexdigest(), b"")
        file = IncomingFile(store.disk, HOME / "incoming.db", chunk)
        file.write(content, 0)
        with pytest.raises(CorruptStore, match=r"digest mismatch|failed its integrity check"):
            file.verify()
        file.drop()


def test_a_chunk_is_not_acknowledged_until_the_current_term_is_on_disk(receiver: Receiver) -> None:
    copied, content = leaders_copy()
    receiver.replica.raft.term_is_durable = False
    assert receiver.offer(copied, content, 0) == []
    (held,) = [call.args[0] for call in receiver.replica.raft.send.call_args_list]
    assert type(held) is SnapshotReply
    receiver.replica.raft.term_is_durable = True
    assert receiver.offer(copied, content, held.offset) != []


def test_a_snapshot_of_already_committed_entries_is_acknowledged_only_once_they_are_on_disk(receiver: Receiver) -> None:
    """The leader would count them, and a restart would lose them."""
    copied, content = leaders_copy()
    receiver.replica.raft.commit, receiver.replica.raft.durable = 50, 49
    assert receiver.offer(copied, content, 0) == []
    receiver.replica.raft.durable = 50
    assert receiver.offer(copied, content, 0) == [(copied.size_bytes, True)]


def test_a_deposed_leader_sends_no_more_of_its_snapshot() -> None:
    """In the new term, the receiver would take it for the leader."""
    with closing(Pair()) as pair:
        pair.snapshots.work(Ready(needs_snapshot=["id2"]), 0.0)
        pair.snapshots.tick(0.1)
        pair.snapshots.work(Ready(), 0.1)
        first = pair.said(pair.replica)[0]
        assert type(first) is InstallSnapshot
        pair.replica.state.is_leader = False
        pair.replica.raft.term = 4
        reply = SnapshotReply("id2", "id1", 3, first.index, first.offset + len(first.data), False)
        pair.snapshots.work(Ready(chunks=[reply]), 0.2)
        pair.snapshots.tick(0.3)
        pair.snapshots.work(Ready(), 0.3)
        assert not any(type(message) is InstallSnapshot for message in pair.said(pair.replica))


@pytest.mark.parametrize(("sending", "index"), [(Sending.SNAPSHOT, 10), (Sending.REPLICATE, 15)])
def test_a_lagging_member_gets_the_checkpoint_in_progress_but_a_corrupt_member_gets_a_newer_one(
    sending: Sending, index: int
) -> None:
    disk = SimDisk()
    disk.make_directory(HOME)
    waiting: list[Any] = []
    leader = StoringMember(disk, lambda work, done: waiting.append((work, done)))
    leader.replica.raft.progress = {"id2": Progress(1, sending=sending)}
    snapshots = SnapshotTransfer(leader.replica, leader.store, leader.checkpoints, HOME, at_once)
    leader.put(10)
    leader.checkpoints.checkpoint(None, 0.0)
    leader.put(5)
    snapshots.work(Ready(needs_snapshot=["id2"]), 0.0)
    for _ in range(5):
        while waiting:
            at_once(*waiting.pop())
        snapshots.work(Ready(), 0.0)
    assert {call.args[0].index for call in leader.replica.state.send.call_args_list} == {index}
    snapshots.close()
    leader.close()


def test_a_leader_whose_copy_is_deleted_makes_another() -> None:
    with closing(Pair()) as pair:
        pair.snapshots.work(Ready(needs_snapshot=["id2"]), 0.0)
        pair.disk.remove(HOME / "outgoing.db")
        pair.snapshots.work(Ready(), 0.0)
        pair.replica.raft.snapshot_sent.assert_called_once_with("id2", None)
        pair.run(random.Random(1), 0.0)
        assert pair.receiver.store.meta == pair.store.meta


# --- the sender, message by message


class Sender(Pair):
    """A leader whose receivers are played by the test."""

    def __init__(self):
        super().__init__(chunk_bytes=100)
        self.size = len(self.disk.content(self.store.path))
        self.outcomes = []  # what Raft is told: the member, and the index that it has installed or None
        self.replica.raft.snapshot_sent = lambda *outcome: self.outcomes.append(outcome)
        self.wait(100.0)

    def work(self, **ready):
        """Run one turn of the event loop. Returns the offsets of the chunks that were sent."""
        self.snapshots.work(Ready(**ready), self.now)
        return [chunk.offset for chunk in self.said(self.replica)]

    def begin(self, *peers):
        return self.work(needs_snapshot=list(peers)) + self.work()

    def hear(self, offset, installed=False, peer="id2", index=50):
        return self.work(chunks=[SnapshotReply(peer, "id1", 3, index, offset, installed)])

    def wait(self, for_s):
        """Let time pass. Returns the offsets of the probes that were sent."""
        self.now += for_s
        self.snapshots.tick(self.now)
        return [chunk.offset for chunk in self.said(self.replica)]

    @property
    def has_copy(self):
        return self.disk.exists(HOME / "outgoing.db")


@pytest.fixture
def sender():
    with closing(Sender()) as one:
        yield one


def test_after_the_first_ack_the_sender_fills_its_window_two_chunks_at_a_time(sender, monkeypatch):
    monkeypatch.setattr("ddb.engine.snapshot_transfer.CHUNKS_IN_FLIGHT", 3)
    assert sender.begin("id2") == [0]
    assert [sender.hear(100), sender.work(), sender.work()] == [[100, 200], [300], []]
    assert sender.hear(200) == [400]


def test_the_sender_skips_the_part_that_the_receiver_has_and_stops_at_the_end(sender):
    sender.begin("id2")
    assert sender.hear(sender.size - 10) == [sender.size - 10]


def test_the_sender_starts_over_with_one_chunk_if_the_receiver_does(sender):
    sender.begin("id2")
    sender.hear(100)
    assert sender.hear(0) == [0]


def test_only_the_answer_to_a_probe_makes_the_sender_repeat_a_chunk(sender):
    sender.begin("id2")
    assert sender.hear(0) == []
    sender.wait(PROBE_AFTER_S)
    assert [sender.hear(0), sender.hear(0)] == [[0], []]


def test_probes_are_sent_at_intervals_while_the_receiver_is_silent(sender):
    sender.begin("id2")
    assert [sender.wait(PROBE_AFTER_S / 2) for _ in range(5)] == [[], [100], [], [100], []]
    sender.hear(100)
    assert [sender.wait(PROBE_AFTER_S / 2) for _ in range(2)] == [[], [300]]


@pytest.mark.parametrize("receiver_is", ["writing", "verifying", "stuck"])
def test_a_transfer_times_out_only_if_the_receiver_is_stuck(sender, receiver_is):
    offsets = {"writing": [100, 200], "verifying": [sender.size] * 2, "stuck": [100, 100]}
    sender.begin("id2")
    for offset in offsets[receiver_is]:
        sender.hear(offset)
        sender.wait(SEND_TIMEOUT_S / 2)
    assert sender.outcomes == ([("id2", None)] if receiver_is == "stuck" else [])


@pytest.mark.parametrize("stray", [{"peer": "id3"}, {"index": 49}])
def test_an_acknowledgement_of_another_transfer_is_ignored(sender, stray):
    sender.begin("id2")
    assert sender.hear(sender.size, installed=True, **stray) == []
    assert not sender.outcomes


def test_a_repeated_request_does_not_restart_the_transfer(sender):
    assert [sender.begin("id2"), sender.begin("id2")] == [[0], []]


def test_a_repeated_request_does_not_wait_for_a_newer_checkpoint(sender):
    for applied in (60, 70, 80):
        sender.replica.machine.applied = applied
        sent = sender.work(needs_snapshot=["id2"])
    assert sent == [0] and sender.checkpoints.index == 60


def test_members_are_served_in_a_reproducible_order(sender):
    peers = [f"id{number}" for number in range(2, 10)]
    sender.work(needs_snapshot=peers)
    sender.snapshots.work(Ready(), sender.now)
    assert [chunk.dst for chunk in sender.said(sender.replica)] == peers


def test_all_receivers_share_one_snapshot_copy_and_the_log_is_kept_until_the_last_finishes(sender):
    droppable = sender.checkpoints.retention.droppable
    sender.worker.pause()
    sender.begin("id3", "id4")
    assert len(sender.worker.jobs) == 1 and droppable(100) == 0
    sender.worker.resume()
    for peer in ("id3", "id4"):
        sender.wait(0.1)
        assert sender.has_copy and droppable(100) == 50
        sender.hear(sender.size, installed=True, peer=peer)
    sender.wait(0.1)
    assert not sender.has_copy and droppable(100) == 100
    assert sender.outcomes == [("id3", 50), ("id4", 50)]


def test_a_failed_copy_releases_the_log_until_the_next_attempt(sender):
    sender.disk.room_bytes = 0
    sender.begin("id2")
    assert sender.checkpoints.retention.droppable(100) == 100
    sender.disk.room_bytes = None
    for has_copy in (False, True):
        sender.wait(RETRY_S / 2)
        sender.work()
        assert sender.has_copy is has_copy


def test_a_corrupt_leader_sends_no_snapshot(sender):
    sender.replica.state.corrupt = True
    assert sender.begin("id2") == []


def test_the_copy_waits_for_a_running_checkpoint(sender):
    sender.replica.machine.applied, sender.replica.raft.durable = 60, 59
    sender.replica.raft.progress["id2"].sending = Sending.SNAPSHOT
    sender.checkpoints.checkpoint(None, sender.now)
    assert sender.begin("id2") == []
    assert sender.begin("a stranger") == []


@pytest.mark.parametrize(("retry_in_s", "index"), [(0, 60), (1, 50)])
def test_a_lagging_member_gets_a_new_checkpoint_unless_one_has_just_failed(sender, retry_in_s, index):
    sender.replica.machine.applied = 60
    sender.replica.raft.progress["id2"].sending = Sending.SNAPSHOT
    sender.checkpoints.retry_at = sender.now + retry_in_s
    sender.begin("id2")
    assert sender.has_copy and sender.checkpoints.index == index


def test_a_refused_copy_is_removed_once_nobody_else_reads_it(sender):
    sender.begin("id2", "id3")
    for peer, has_copy in (("id2", True), ("id3", False)):
        sender.hear(sender.size, peer=peer)
        sender.hear(0, peer=peer)
        assert sender.has_copy is has_copy


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_broken_connection_ends_the_transfer_to_that_member(sender, has_begun):
    sender.work(needs_snapshot=["id2"])
    if has_begun:
        sender.work()
    sender.snapshots.disconnected("id3")
    sender.snapshots.disconnected("id2")
    assert sender.wait(1.0) == [] and not sender.has_copy
    assert sender.outcomes == [("id2", None)]


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_deposed_leader_removes_its_copy(sender, has_begun):
    sender.work(needs_snapshot=["id2"])
    if has_begun:
        sender.work()
    sender.replica.state.is_leader = False
    assert sender.wait(1.0) == [] and not sender.has_copy


def test_closing_in_the_middle_of_a_transfer_removes_the_copy_and_sends_no_more(sender):
    sender.begin("id2")
    sender.snapshots.close()
    assert not sender.has_copy and sender.hear(100) == sender.wait(1.0) == []


# --- the receiver, message by message


@pytest.fixture(scope="module")
def whole():
    """The snapshot of the entry 50 as a single chunk."""
    copied, content = leaders_copy()
    return InstallSnapshot("id1", "id2", 3, 50, 3, 0, len(content), copied.sha256, content)


def part(whole, start, end=None):
    return replace(whole, offset=start, data=whole.data[start:end])


def test_chunks_queue_up_for_a_slow_disk(receiver, whole):
    receiver.worker.pause()
    assert receiver.hear(part(whole, 0, 100), part(whole, 100, 200)) == []
    receiver.worker.step()
    assert receiver.hear(part(whole, 200, 300)) == [(100, False)]
    receiver.worker.resume()
    assert receiver.replies() == [(200, False), (300, False)]


def test_a_full_disk_is_reported_once_and_the_transfer_resumes_with_a_probe(receiver, whole, caplog):
    assert not receiver.snapshots.lacks_space
    receiver.disk.room_bytes = 150
    receiver.worker.pause()
    receiver.hear(*[part(whole, start, start + 100) for start in (0, 100, 200)])
    receiver.worker.resume()
    probe = part(whole, 300, 300)
    assert receiver.hear(probe, probe) == [(100, False)] and receiver.snapshots.lacks_space
    assert [record.levelname for record in caplog.records].count("ERROR") == 1
    receiver.disk.room_bytes = None
    assert receiver.hear(probe) == [(200, False)] and not receiver.snapshots.lacks_space
    assert receiver.hear(part(whole, 200))[-1] == (whole.size, True)


def test_a_transfer_resumes_if_space_appears_between_two_queued_attempts(receiver, whole):
    receiver.disk.room_bytes = 0
    receiver.hear(part(whole, 0, 100))
    receiver.worker.pause()
    receiver.hear(part(whole, 100, 100), part(whole, 100, 100))
    receiver.worker.step()
    receiver.disk.room_bytes = None
    receiver.worker.resume()
    assert receiver.hear(part(whole, 100))[-1] == (whole.size, True)


@pytest.mark.parametrize(("size", "replies"), [(100, [(10, False)]), (101, [])])
def test_a_member_with_a_full_disk_accepts_a_new_snapshot_only_if_it_fits_in_place_of_the_partial_one(
    receiver, whole, size, replies
):
    receiver.disk.room_bytes = 100
    receiver.hear(part(whole, 0, 100), part(whole, 100, 200))
    assert receiver.hear(replace(part(whole, 0, 10), size=size)) == replies


@pytest.mark.parametrize(("code", "is_full"), [(errno.ENOSPC, True), (errno.EIO, False)])
def test_a_failed_final_fsync_discards_the_file(receiver, whole, code, is_full):
    receiver.disk.fail("fdatasync", code, times=1)
    assert receiver.hear(whole) == [(whole.size, False)]
    assert not receiver.has_file and receiver.snapshots.lacks_space is is_full


def test_a_write_error_other_than_a_full_disk_ends_the_node(receiver, whole):
    receiver.disk.fail("pwrite", errno.EIO)
    with pytest.raises(OSError):
        receiver.hear(whole)


@pytest.mark.parametrize("claim", [{"index": 51}, {"sha256": "0" * 64}])
def test_a_sound_file_is_refused_if_it_is_not_the_announced_one(receiver, whole, claim):
    assert receiver.hear(replace(whole, **claim)) == [(whole.size, False)]
    assert receiver.store.meta.applied == 0 and not receiver.has_file


def test_a_snapshot_without_a_configuration_is_refused(receiver, whole):
    with store_of_50(SimDisk()) as store:
        stores.checkpoint(store, 51, configuration=None)
        data = store.disk.content(store.path)
    chunk = replace(whole, index=51, size=len(data), sha256=hashlib.sha256(data).hexdigest(), data=data)
    assert receiver.hear(chunk) == [(len(data), False)] and not receiver.has_file


def test_a_verified_file_is_closed_before_it_becomes_the_snapshot(whole):
    """Closing any descriptor of a file releases the process's POSIX locks on it, including those of SQLite."""
    disk = SimDisk()
    disk.make_directory(HOME)
    file = IncomingFile(disk, HOME / "incoming.db", whole)
    file.write(whole.data, 0)
    assert file.verify().applied == 50 and not disk.handles


def test_a_leftover_file_does_not_end_up_in_the_new_one(receiver, whole):
    receiver.disk.put(HOME / "incoming.db", bytes(1000))
    receiver.hear(part(whole, 0, 100))
    assert receiver.disk.content(HOME / "incoming.db") == whole.data[:100]


@pytest.mark.parametrize("other", [{"sha256": "b"}, {"size": 9001}, {"index": 51}, {"src": "id3"}])
def test_a_chunk_from_a_different_snapshot_restarts_the_transfer(receiver, whole, other):
    receiver.worker.pause()
    receiver.hear(part(whole, 0, 100), replace(part(whole, 0, 10), **other))
    receiver.worker.resume()
    assert receiver.replies() == [(10, False)]
    receiver.close()
    assert not receiver.has_file and not receiver.disk.handles


def test_a_partial_file_is_removed_when_its_sender_disconnects(receiver, whole):
    receiver.hear(part(whole, 0, 100))
    receiver.snapshots.disconnected("id3")
    assert receiver.has_file
    receiver.snapshots.disconnected("id1")
    assert not receiver.has_file


def test_a_fully_received_snapshot_is_verified_once_and_installed_even_if_its_sender_disconnects(receiver, whole):
    probe = part(whole, whole.size)
    receiver.worker.pause()
    receiver.hear(whole, probe)
    receiver.worker.step()
    receiver.worker.step()
    assert receiver.hear(probe) == [(whole.size, False)] * 3 and len(receiver.worker.jobs) == 1
    receiver.snapshots.disconnected("id1")
    receiver.replica.raft.leader = "id3"
    receiver.snapshots.tick(1.0)
    assert receiver.hear(replace(whole, src="id3", index=60)) == []
    receiver.worker.resume()
    assert receiver.store.meta.applied == 50


def test_closing_during_the_verification_installs_nothing(receiver, whole):
    receiver.worker.pause()
    receiver.hear(whole)
    receiver.worker.step()
    receiver.snapshots.close()
    receiver.worker.resume()
    assert receiver.store.meta.applied == 0 and not receiver.has_file


def test_the_install_waits_for_the_readers_of_the_old_file(receiver, whole):
    reader = PausableWorker()
    reader.pause()
    receiver.checkpoints.use_file(lambda: 0, lambda result, error: None, reader)
    assert receiver.hear(whole) == [(whole.size, False)]
    reader.resume()
    receiver.snapshots.tick(1.0)
    assert receiver.replies() == [(whole.size, True)] and receiver.store.meta.applied == 50


@pytest.mark.parametrize(
    ("is_corrupt", "base", "commit", "applied"),
    [(False, 0, 49, 50), (False, 0, 50, 0), (True, 50, 60, 50), (True, 51, 60, 0)],
)
def test_an_outdated_snapshot_is_installed_only_if_the_member_is_corrupt_and_no_log_gap_results(
    receiver, whole, is_corrupt, base, commit, applied
):
    receiver.worker.pause()
    receiver.hear(whole)
    receiver.replica.state.corrupt = is_corrupt
    receiver.replica.raft.log.base_index, receiver.replica.raft.commit = base, commit
    receiver.worker.resume()
    assert receiver.store.meta.applied == applied and not receiver.has_file


def test_a_member_with_an_empty_log_acknowledges_chunks(receiver, whole):
    receiver.replica.raft.durable = 0
    assert receiver.hear(part(whole, 0, 100)) == [(100, False)]


@pytest.mark.parametrize(
    ("is_corrupt", "leader", "requests"), [(True, "id1", 2), (False, "id1", 0), (True, None, 0), (True, "id2", 0)]
)
def test_only_a_corrupt_follower_asks_for_a_snapshot_and_only_at_intervals(receiver, is_corrupt, leader, requests):
    receiver.replica.raft.configure_mock(id="id2", leader=leader)
    receiver.replica.state.corrupt = is_corrupt
    for intervals in (0, 0.5, 1):
        receiver.snapshots.tick(100 + intervals * REQUEST_EVERY_S)
    assert receiver.replica.state.send.call_count == requests


def test_a_corrupt_member_stops_asking_while_a_snapshot_arrives(receiver, whole):
    receiver.snapshots.tick(100.0)
    receiver.replica.raft.leader, receiver.replica.state.corrupt = "id1", True
    for step in range(1, 5):
        receiver.hear(part(whole, 100 * step - 100, 100 * step))
        receiver.snapshots.tick(100.0 + step * REQUEST_EVERY_S / 2)
        receiver.replica.state.send.assert_not_called()
