"""When a checkpoint is written, what it drops from the log, and when writes wait for it."""

from __future__ import annotations

import errno
import math
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from unittest import mock

import pytest

from ddb.config import CheckpointPolicy
from ddb.engine import checkpoint_schedule, checkpoints
from ddb.engine.checkpoints import FREE_EVERY_S, HOLD_PERIOD_S, RETRY_S, Checkpoints
from ddb.engine.disk_space import DiskSpace
from ddb.engine.key_expiry import KeyExpiry
from ddb.errors import CorruptStore, InvariantError, Overloaded, ReadOnly, StartupError
from ddb.protocol.codec import encode_batch, encode_config
from ddb.protocol.messages import Configuration, FreeSpace
from ddb.protocol.queue_keys import QUEUES
from ddb.service.watchers import Watchers
from ddb.storage import sqlite_snapshot
from ddb.store import REPLAY_PAUSE_FACTOR, Store
from ddb.tools.sim.disk import SimDisk, sqlite_error
from tests.support import stores
from tests.support.pausable_worker import PausableWorker
from tests.support.replica_cluster import Asked
from tests.support.storing_member import HOME, StoringMember, at_once
from tests.support.watching import FakeResponder

KEY = 'a "key" \\ 🗝'


@pytest.fixture
def disk() -> Iterator[SimDisk]:
    one = SimDisk()
    one.make_directory(HOME)
    yield one
    one.wipe()


def test_the_snapshot_file_shrinks_after_old_history_is_dropped(disk: SimDisk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ddb.storage.checkpoint_writer.UNUSED_PAGES_MIN", 4)
    monkeypatch.setattr("ddb.storage.checkpoint_writer.SHRINK_PAGES", 10)
    leader = StoringMember(disk, policy=CheckpointPolicy(retain_entries=2000))
    leader.put(2000)
    leader.checkpoints.checkpoint(None, 0.0)
    full_bytes = len(disk.content(HOME / "state.db"))
    leader.history.policy = CheckpointPolicy(retain_entries=1)
    leader.put(1)
    leader.checkpoints.checkpoint(None, 0.0)
    assert len(disk.content(HOME / "state.db")) < full_bytes / 2
    leader.close()


def test_writes_slow_down_and_then_wait_for_a_checkpoint_that_does_not_keep_up_with_them(disk: SimDisk) -> None:
    waiting: list[Any] = []
    leader = StoringMember(disk, lambda work, done: waiting.append((work, done)), CheckpointPolicy(bytes=40_000))

    def share_held() -> float:
        times = [1000 + HOLD_PERIOD_S * i / 100 for i in range(100)]
        return sum(leader.checkpoints.holds_writes(now) for now in times) / len(times)

    leader.put(300, "key{:05d}")
    assert leader.store.changed.bytes > 80_000 and share_held() == 0, "a checkpoint is due, and none is under way"
    leader.checkpoints.tick(0.0)
    leader.checkpoints.checkpoint(None, 0.0)
    assert leader.store.checkpointing and share_held() == 0
    held = []
    for _ in range(25):
        leader.put(10, "key{:05d}")
        held.append(share_held())
        assert (held[-1] > 0) is (leader.store.changed.bytes > 40_000)
    assert held == sorted(held) and len(set(held)) > 8 and held[-1] == 1.0, "slower and slower"
    assert not leader.checkpoints.holds_writes(0.99 * HOLD_PERIOD_S, may_use_reserve=True)
    leader.put(150, "key{:05d}")
    assert leader.checkpoints.holds_writes(0.99 * HOLD_PERIOD_S, may_use_reserve=True), "the reserve has a limit, too"
    work, done = waiting.pop()
    at_once(work, done)
    assert not leader.store.checkpointing and share_held() == 0
    leader.close()


@pytest.mark.parametrize("first, told", [(9, "error"), (1001, "put")])
def test_a_watch_from_a_revision_before_a_cluster_restore_gets_an_error(disk: SimDisk, first: int, told: str) -> None:
    member = StoringMember(disk)
    member.put(5)
    watcher: Any = FakeResponder()
    watchers = Watchers(member.replica, member.history, lambda: 0.0)
    watchers.watch({"op": "watch", "prefix": "", "from": first}, watcher)
    watcher.connection.drain()
    begin = encode_config(6, 3, 0, Configuration("new", "bully", ()), last=1000)
    member.machine.apply_batch(begin)
    member.checkpoints.applied(begin)
    member.put(1)
    watchers.turn()
    watcher.connection.drain()
    assert [event["event"] for event in watcher.connection.events()] == [told]
    member.close()


def test_many_changed_or_deleted_keys_trigger_a_checkpoint_and_eventually_throttle_writes(
    disk: SimDisk,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoint_schedule, "REMOVED_DUE", 100)
    monkeypatch.setattr(checkpoints, "REMOVED_HELD", 200)
    waiting: list[Any] = []
    leader = StoringMember(disk, lambda work, done: waiting.append((work, done)), CheckpointPolicy(entries=1000))
    leader.replica.state.read_only = False

    def in_one_entry(*commands: list[Any]) -> None:
        first = leader.machine.applied + 1
        leader.machine.apply_batch(encode_batch(first, 3, 0, [b""], [["batch", list(commands)]]))
        leader.checkpoints.tick(0.0)

    in_one_entry(*[["put", f"k{number:04}", 1] for number in range(1000)])
    assert leader.store.checkpointing, "a thousand keys in one entry count like as many entries"
    while waiting:
        at_once(*waiting.pop())
    in_one_entry(*[["delete", f"k{number:04}"] for number in range(99)])
    assert not leader.store.checkpointing
    in_one_entry(["delete", "k0099"])
    assert leader.store.checkpointing
    in_one_entry(*[["delete", f"k{number:04}"] for number in range(100, 300)])
    assert not leader.checkpoints.holds_writes(1000.0)
    in_one_entry(*[["delete", f"k{number:04}"] for number in range(300, 500)])
    assert leader.checkpoints.holds_writes(1000.0)
    leader.close()


def test_on_a_nearly_full_disk_pending_deletions_block_writes_and_trigger_an_early_checkpoint(disk: SimDisk) -> None:
    """SQLite needs room for each page that it changes. Ten thousand at once would find none, and never free any."""
    waiting: list[Any] = []
    leader = StoringMember(disk, lambda work, done: waiting.append((work, done)))
    leader.replica.state.read_only = False
    puts, deletions = ([[op, f"k{n:04}", *more] for n in range(1500)] for op, *more in (("put", b"1"), ("delete",)))
    for first, commands in ((1, puts), (2, deletions)):
        leader.machine.apply_batch(encode_batch(first, 3, 0, [b""], [["batch", commands]]))
    leader.checkpoints.tick(0.0)
    assert not leader.store.checkpointing and not leader.checkpoints.holds_writes(0.0)
    disk.room_bytes = 200 << 20
    assert leader.checkpoints.holds_writes(0.0)
    leader.checkpoints.lacks_space = True
    assert not leader.checkpoints.holds_writes(0.0), "if nearly all keys go, a new file is small"
    leader.checkpoints.tick(0.0)
    assert leader.store.checkpointing
    leader.close()


def test_a_leader_blocks_writes_and_hands_over_while_another_program_locks_its_snapshot(disk: SimDisk) -> None:
    waiting: list[Any] = []
    leader = StoringMember(disk, lambda work, done: waiting.append((work, done)), CheckpointPolicy(bytes=40_000))
    leader.replica.state.configure_mock(read_only=False, log_waits=False, free_space=FreeSpace.EVERYTHING)
    leader.replica.state.raft.transfer_to = None
    hand_over = mock.Mock()
    ballast: Any = mock.Mock(free_space=FreeSpace.EVERYTHING, lent_bytes=0)
    space = DiskSpace(leader.replica, leader.checkpoints, ballast, mock.Mock(), mock.Mock(), hand_over)
    leader.put(1)
    leader.checkpoints.checkpoint(None, 0.0)
    leader.put(300, "key{:05d}")
    assert leader.store.changed.bytes > 80_000
    for retry in range(3):
        space.check(10.0 * retry)
        assert hand_over.call_count == retry
        _, done = waiting.pop()
        done(None, ReadOnly("Another program writes to the snapshot."))
        assert leader.checkpoints.holds_writes(1000.0), "before it is tried again"
        leader.checkpoints.tick(10.0 * (retry + 1))
        assert leader.store.checkpointing and leader.checkpoints.holds_writes(1000.0), "it may fail again"
    at_once(*waiting.pop())
    assert not leader.checkpoints.holds_writes(1000.0) and not leader.checkpoints.failure
    leader.close()


def test_overwriting_the_same_key_is_not_throttled_during_a_checkpoint(disk: SimDisk) -> None:
    leader = StoringMember(disk, lambda work, done: None, CheckpointPolicy(bytes=40_000))
    leader.put(1)
    leader.checkpoints.checkpoint(None, 0.0)
    leader.put(2000)
    assert leader.store.checkpointing and not leader.checkpoints.holds_writes(1000.0)
    leader.close()


def test_the_log_is_compacted_on_a_full_disk_even_if_no_new_checkpoint_fits(disk: SimDisk) -> None:
    member = StoringMember(disk)
    raft = member.replica.raft
    raft.log.base_index = 0
    member.replica.state.read_only = False
    member.put(100)
    member.checkpoints.checkpoint(None, 0.0)
    member.put(100)
    member.replica.state.read_only, raft.durable = True, 0  # the log waits for room, and so does the next checkpoint
    member.checkpoints.tick(100.0)
    raft.compact.assert_called_once_with(100)


def test_a_checkpoint_on_a_full_disk_drops_the_history_of_deleted_keys(disk: SimDisk) -> None:
    member = StoringMember(disk)
    member.replica.state.read_only = True
    member.put(3, "k{}")
    member.machine.apply_batch(encode_batch(4, 3, 0, [b""], [["delete", "k1"]]))
    member.checkpoints.tick(100.0)
    assert member.store.meta.applied == member.history.floor == 4
    member.close()


def test_compaction_drops_log_entries_evicted_from_memory_despite_the_retention_limit(disk: SimDisk) -> None:
    """However many entries it may keep: each start would have to read all of them."""
    member = StoringMember(disk, policy=CheckpointPolicy(retain_entries=1000))
    member.replica.state.read_only = False
    member.replica.raft.log.base_index, member.replica.raft.log.evicted_index = 0, 60
    member.put(100)
    member.checkpoints.checkpoint(None, 0.0)
    member.replica.raft.compact.assert_called_once_with(60)
    member.close()


def test_a_full_disk_is_reported_if_rewriting_the_snapshot_would_not_save_space(disk: SimDisk) -> None:
    member = StoringMember(disk)
    member.replica.state.read_only = False
    member.put(1000)
    member.checkpoints.checkpoint(None, 0.0)
    disk.fail("commit", errno.ENOSPC, path="*/state.db")
    first = member.machine.applied + 1
    member.machine.apply_batch(encode_batch(first, 3, 0, [b""], [["put", "k", b"1" * 500_000]]))
    member.checkpoints.checkpoint(None, 0.0)
    assert member.checkpoints.lacks_space and member.store.meta.applied < first
    assert member.history.floor == first, "the next checkpoint needs less room"
    member.close()


def test_installing_an_older_snapshot_on_a_full_disk_does_not_compact_the_log_too_far(disk: SimDisk) -> None:
    member = StoringMember(disk)
    replica, raft = member.replica, member.replica.raft
    replica.state.read_only, raft.log.base_index, raft.commit = False, 0, 200
    replica.restored = lambda machine: replica.configure_mock(machine=machine)
    member.put(100)
    member.checkpoints.checkpoint(None, 0.0)
    copy = sqlite_snapshot.copy(disk, member.store.path, HOME / "incoming.db")
    member.put(100)
    member.checkpoints.checkpoint(None, 0.0)
    replica.state.read_only = member.checkpoints.lacks_space = True
    member.checkpoints.tick(100.0)
    assert member.checkpoints.install(copy.path, copy.meta)
    assert not member.checkpoints.lacks_space, "what found no room is not to be written any more"
    member.machine = replica.machine
    member.put(50)
    raft.compact.reset_mock()
    member.checkpoints.checkpoint(None, 100.0)
    raft.compact.assert_not_called()
    member.close()


def test_a_missing_file_during_log_compaction_is_fatal_but_a_permission_error_is_not(disk: SimDisk) -> None:
    drop = mock.Mock(side_effect=[PermissionError, FileNotFoundError])
    member = StoringMember(disk, drop_log_below=drop)
    member.replica.raft.log.base_index, member.replica.raft.log.evicted_index = 0, 60
    member.put(100)
    member.checkpoints.checkpoint(None, 0.0)
    member.put(1)
    with pytest.raises(FileNotFoundError):
        member.checkpoints.checkpoint(None, 0.0)
    member.close()


@pytest.mark.parametrize("part", ["meta", "a free page"])
def test_damage_found_during_a_checkpoint_marks_the_member_as_corrupt(
    disk: SimDisk, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    member = StoringMember(disk)
    member.put(1)
    if part == "meta":
        with closing(disk.database(member.store.path)) as connection:
            connection.execute("UPDATE meta SET value = '0' WHERE name = 'crc'")
    else:
        damaged = sqlite_snapshot.corrupt(member.store.path, "database disk image is malformed")
        monkeypatch.setattr(member.store, "shrink", mock.Mock(side_effect=damaged))
    member.checkpoints.checkpoint(None, 0.0)
    member.replica.mark_corrupt.assert_called_once()
    assert not member.store.checkpointing
    member.close()


@pytest.mark.parametrize("new", ["the leader's snapshot", "a smaller file on a full disk"])
def test_new_key_counts_are_refused_while_the_snapshot_file_is_waiting_to_be_replaced(disk: SimDisk, new: str) -> None:
    member = StoringMember(disk)
    member.replica.state.read_only, member.replica.raft.commit = False, 0
    member.put(3, "k{}")
    member.checkpoints.checkpoint(None, 0.0)
    copy = sqlite_snapshot.copy(disk, member.store.path, HOME / "incoming.db")
    counting: list[Any] = []
    member.checkpoints.use_file(lambda: 3, mock.Mock(), lambda work, done: counting.append((work, done)))
    if new == "the leader's snapshot":
        assert not member.checkpoints.install(copy.path, copy.meta)
    else:
        member.machine.apply_batch(encode_batch(4, 3, 0, [b""], [["delete", "k1"]]))
        disk.fail("commit", errno.ENOSPC, path="*/state.db")
        member.checkpoints.checkpoint(None, 0.0)
    with pytest.raises(Overloaded):
        member.checkpoints.count("", None, mock.Mock())
    at_once(*counting.pop())
    member.checkpoints.tick(1.0)
    if new == "the leader's snapshot":
        assert member.checkpoints.install(copy.path, copy.meta)
    else:
        assert member.store.meta.applied == 4
    counted = mock.Mock()
    member.checkpoints.count("", None, counted)
    counted.assert_called_once_with(member.store.key_count, None)
    member.close()


def test_applying_pauses_during_a_checkpoint_once_new_changes_reach_twice_the_threshold(disk: SimDisk) -> None:
    waiting: list[Any] = []
    member = StoringMember(disk, lambda work, done: waiting.append((work, done)), CheckpointPolicy(bytes=40_000))
    member.put(300, "key{:05d}")
    assert member.checkpoints.may_apply, "a checkpoint can begin"
    member.checkpoints.checkpoint(None, 0.0)
    while member.checkpoints.may_apply and member.machine.applied < 1000:
        member.put(1, "key{:05d}")
    assert 80_000 <= member.store.changed.bytes < 81_000
    at_once(*waiting.pop())
    assert member.checkpoints.may_apply
    member.close()


def test_background_work_yields_to_log_replay_only_while_the_replay_is_progressing(
    disk: SimDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = StoringMember(disk, last_index=10)

    def pause_factors() -> set[int]:
        factors: set[int] = set()
        monkeypatch.setattr("ddb.store.pause", factors.add)
        member.store.verify()
        return factors

    member.put(9)
    member.checkpoints.checkpoint(None, 0.0)
    member.replica.raft.has_more = True
    assert pause_factors() == {REPLAY_PAUSE_FACTOR}
    member.replica.raft.has_more = False
    assert pause_factors() == {1}, "the replay waits for a leader, or for a checkpoint"
    member.replica.raft.has_more = True
    member.replica.raft.log.last_index = 1000
    member.put(1)
    assert pause_factors() == {1}, "new writes must not put the check off"
    member.close()


def test_a_checkpoint_that_can_not_open_the_file_is_tried_again(disk: SimDisk) -> None:
    member = StoringMember(disk)
    member.replica.state.read_only = False
    member.put(1)
    with mock.patch.object(SimDisk, "database", side_effect=sqlite_error(sqlite3.SQLITE_CANTOPEN, "unable to open")):
        member.checkpoints.checkpoint(None, 0.0)
    assert "ulimit -n" in member.checkpoints.failure
    member.checkpoints.tick(checkpoints.RETRY_S)
    assert member.store.meta.applied == 1 and not member.checkpoints.failure
    member.replica.mark_corrupt.assert_not_called()
    member.close()


def test_after_a_quiet_minute_a_start_has_nothing_to_replay(disk: SimDisk) -> None:
    leader = StoringMember(disk)
    leader.replica.state.read_only = False
    leader.put(5000)
    replayed = []
    for now in range(60):
        leader.checkpoints.tick(now)
        replayed.append(leader.machine.applied - leader.store.meta.applied)
    assert (replayed[5], replayed[-1]) == (5000, 0)
    leader.close()


@pytest.mark.slow
@pytest.mark.parametrize(("room_bytes", "ended"), [(None, 15_000), (200 << 20, 2000)], ids=["roomy", "nearly full"])
def test_keys_keep_expiring_during_a_checkpoint_unless_the_disk_is_nearly_full(disk, room_bytes, ended):
    leader = StoringMember(disk, lambda work, done: None)

    def propose(entries, commands, at_ms):
        batch = encode_batch(leader.machine.applied + 1, 3, at_ms, entries, commands)
        leader.machine.apply_batch(batch)
        return batch

    leader.replica.raft.configure_mock(propose=propose, term=3, transfer_to=None)
    leader.replica.clock.read_ms = lambda: 10_000
    puts = [["put", f"k{number}", b"1", {"ttl": 1}] for number in range(15_000)]
    propose([b""] * 2, [["expire", 1, []], ["batch", puts]], 0)
    leader.checkpoints.checkpoint(None, 0.0)
    disk.room_bytes = room_bytes
    expiry = KeyExpiry(leader.replica, leader.store, lambda: 0)
    for now in range(20):
        expiry.tick(now)
    assert len(leader.store.changed.removed) == ended
    assert leader.checkpoints.holds_writes(0.0) is (room_bytes is not None)
    leader.close()


class Member(StoringMember):
    """A healthy member whose log keeps ten entries before a checkpoint. `dropped` lists the cuts of the log's files."""

    def __init__(self, disk, interval_bytes=40_000):
        self.worker = PausableWorker()
        self.dropped = []
        policy = CheckpointPolicy(bytes=interval_bytes, retain_entries=10, retain_bytes=100_000)
        super().__init__(disk, self.worker, policy, self.dropped.append)
        self.raft, self.state = self.replica.raft, self.replica.state
        self.state.read_only = False
        self.raft.commit = self.raft.log.base_index = 0
        self.raft.compact = lambda index: self.raft.log.configure_mock(base_index=index)
        self.replica.restored = self.restored

    def restored(self, machine):
        self.machine = self.replica.machine = machine

    def apply(self, *command, log_bytes=0):
        batch = encode_batch(self.machine.applied + 1, 3, 0, [bytes(log_bytes)], [list(command)])
        self.machine.apply_batch(batch)
        self.checkpoints.applied(batch)

    def checkpoint(self):
        """Ask for a checkpoint, as an operator does."""
        asked = Asked(math.inf)
        self.checkpoints.checkpoint(asked, 0.0)
        return asked

    def fail_checkpoint(self, error):
        self.worker.pause()
        asked = self.checkpoint()
        self.worker.fail(error)
        self.worker.resume()
        return asked

    def install(self, applied, value=b"1"):
        """Install the snapshot of another member."""
        disk = SimDisk()
        disk.make_directory(HOME)
        with Store.open(HOME / "state.db", disk=disk) as other:
            stores.put(other, KEY, value, applied)
            stores.checkpoint(other, applied, stores.CONFIGURATION)
            self.store.disk.put(HOME / "incoming.db", disk.content(other.path))
            assert self.checkpoints.install(HOME / "incoming.db", other.meta)


@pytest.fixture
def member(disk):
    with closing(Member(disk)) as one:
        yield one


def disk_full():
    error = ReadOnly("full")
    error.__cause__ = sqlite_error(sqlite3.SQLITE_FULL, "database or disk is full")
    return error


def levels(caplog):
    return [record.levelname for record in caplog.records]


# --- writing a checkpoint


def test_a_checkpoint_waits_until_the_log_has_its_entries_on_disk(member):
    member.put(5)
    member.raft.durable = 4
    member.worker.pause()
    member.checkpoints.checkpoint(None, 0.0)
    assert not member.worker.jobs and not member.checkpoints.writing and not member.checkpoints.is_idle
    member.put(1)
    member.raft.durable = 5
    member.checkpoints.tick(1.0)
    assert member.checkpoints.writing
    member.worker.resume()
    assert (member.store.meta.applied, member.store.meta.term) == (5, 3)
    assert member.checkpoints.is_idle and not member.checkpoints.writing


def test_a_request_during_a_checkpoint_waits_for_one_that_covers_its_writes(member):
    member.worker.pause()
    member.put(1)
    first = member.checkpoint()
    member.put(1)
    second = member.checkpoint()
    member.worker.resume()
    assert (first.body, second.body) == ({"ok": True, "rev": 1}, None)
    assert not member.checkpoints.is_idle
    member.checkpoints.tick(1.0)
    assert second.body == {"ok": True, "rev": 2} and member.checkpoints.is_idle


def test_a_request_is_answered_without_a_write_if_nothing_has_changed(member):
    member.put(1)
    member.checkpoint()
    member.worker.pause()
    assert member.checkpoint().body == {"ok": True, "rev": 1}
    assert not member.worker.jobs


def test_a_corrupt_member_writes_no_checkpoint(member):
    member.put(1)
    member.state.corrupt = True
    member.checkpoint()
    assert member.checkpoints.index == 0


def test_no_checkpoint_is_written_for_an_entry_that_the_log_has_lost(member):
    member.put(1)
    member.raft.log.term_at = lambda index: None
    with pytest.raises(InvariantError):
        member.checkpoint()


def test_closing_cancels_a_running_checkpoint(member):
    member.put(1)
    member.worker.pause()
    asked = member.checkpoint()
    member.checkpoints.close()
    member.worker.resume()
    assert not asked.body["ok"] and member.checkpoints.index == 0


@pytest.mark.parametrize("origin", ["checkpoint", "leader"])
def test_the_checkpoint_interval_adapts_to_the_size_of_a_new_snapshot(disk, origin):
    with closing(Member(disk, interval_bytes=100_000)) as member:
        large = b'"%b"' % (b"x" * 100_000)
        member.apply("put", KEY, large, log_bytes=100_000)
        if origin == "leader":
            member.install(1, large)
        else:
            member.checkpoint()
        for log_bytes, index in ((399_000, 1), (1000, 3)):
            member.apply("put", KEY, b"1", log_bytes=log_bytes)
            member.checkpoints.tick(0.0)
            assert member.checkpoints.index == index


def test_only_the_entries_after_the_snapshot_count_towards_the_next_checkpoint(member):
    member.install(1_000_000)
    member.put(1)
    member.checkpoints.tick(0.0)
    assert member.checkpoints.index == 1_000_000


def test_the_log_is_compacted_after_a_checkpoint_but_keeps_its_latest_entries(member, caplog):
    member.put(10)
    member.checkpoint()
    member.put(5)
    member.worker.pause()
    member.checkpoint()
    assert member.raft.log.base_index == 0
    member.worker.resume()
    assert member.dropped == [5] and not caplog.records


def test_log_entries_newer_than_the_checkpoint_are_kept_even_if_evicted_from_memory(member):
    member.put(5)
    member.raft.log.evicted_index = 8
    member.checkpoint()
    assert member.dropped == [5]


@pytest.mark.parametrize(("memory_bytes", "limit_bytes"), [(0, 40_000), (60_000, 60_000), (1 << 30, 80_000)])
def test_the_limit_on_changes_awaiting_a_checkpoint_depends_on_available_memory(member, memory_bytes, limit_bytes):
    member.put(1)
    member.worker.pause()
    member.checkpoint()
    member.store.memory_bytes += memory_bytes - member.store.memory_for_changes
    for changed_bytes, may_apply in ((limit_bytes - 1, True), (limit_bytes, False)):
        member.store.changed.bytes = changed_bytes
        assert member.checkpoints.may_apply is may_apply


def test_a_tick_frees_the_memory_of_prefetched_rows(member):
    member.put(1, KEY)
    member.checkpoint()
    member.store.prefetch(["missing"])
    member.store.cold = False
    member.checkpoints.tick(0.0)
    assert member.store.row("missing") is None and member.store.cold, "it reads the file again"


def test_a_cluster_restore_resets_the_history_at_the_last_revision_before_it(member):
    ends = []
    member.history.on_reset = ends.append
    member.apply("put", KEY, b"1")
    member.checkpoints.applied(encode_config(2, 3, 0, Configuration("new", "bully", ()), last=1000))
    assert ends == [1]


# --- failures


@pytest.mark.parametrize(
    ("errors", "lacks_space", "failure", "wait_s"),
    [
        ([ReadOnly("locked")], False, "locked", RETRY_S),
        ([StartupError("no descriptors")], False, "no descriptors", RETRY_S),
        ([disk_full()], True, "", FREE_EVERY_S),  # without the history, it may fit
        ([disk_full(), disk_full()], True, "", RETRY_S),
        ([disk_full(), ReadOnly("locked")], True, "locked", RETRY_S),
    ],
)
def test_a_failed_checkpoint_is_reported_and_retried_after_a_wait(member, errors, lacks_space, failure, wait_s):
    member.put(1)
    member.checkpoints.tick(100.0)
    for error in errors:
        assert member.fail_checkpoint(error).body["error"] == ReadOnly.code
    assert (member.checkpoints.lacks_space, member.checkpoints.failure) == (lacks_space, failure)
    member.checkpoints.tick(99.9 + wait_s)
    assert member.checkpoints.index == 0
    member.checkpoints.tick(100.0 + wait_s)
    assert (member.checkpoints.index, member.checkpoints.lacks_space, member.checkpoints.failure) == (1, False, "")
    member.put(1)
    member.checkpoints.tick(200.0)
    assert member.checkpoints.index == 1, "the usual schedule applies again"


def test_a_disk_full_error_after_the_commit_does_not_fail_the_checkpoint(member):
    member.put(1)
    member.worker.pause()
    member.checkpoint()
    write, done = member.worker.jobs.pop()
    write()
    done(None, disk_full())
    assert member.checkpoints.index == 1 and not member.checkpoints.lacks_space


def test_a_failed_fsync_ends_the_node_and_drops_no_log(member, disk):
    member.put(20)
    disk.fail("commit", errno.EIO)
    with pytest.raises(OSError):
        member.checkpoint()
    assert not member.dropped


def test_a_failure_to_shrink_the_file_ends_the_node_unless_it_is_temporary(member, caplog):
    member.store.shrink = mock.Mock(side_effect=[disk_full(), OSError(errno.EIO, "I/O error")])
    member.put(1)
    assert member.checkpoint().body["ok"] and levels(caplog) == ["WARNING"]
    member.put(1)
    with pytest.raises(OSError):
        member.checkpoint()


def test_shrinking_gives_way_to_the_next_checkpoint(member):
    member.store.shrink = lambda: True
    member.worker.pause()
    for _ in range(2):
        member.put(1)
        member.checkpoint()
        member.worker.step()
    assert member.checkpoints.writing and len(member.worker.jobs) == 1


# --- a disk that is full, or nearly so


def test_a_full_disk_drops_the_log_and_shrinks_the_file_at_intervals(member):
    member.put(5)
    member.checkpoint()
    member.state.read_only = True
    member.store.shrink = mock.Mock(return_value=False)
    for intervals, attempts in ((0, 1), (0.5, 1), (1, 2)):
        member.checkpoints.tick(100 + intervals * FREE_EVERY_S)
        assert member.dropped == [5] * attempts and member.store.shrink.call_count == attempts


def test_many_deletions_on_a_full_disk_free_space_before_the_interval_is_over(member, disk, monkeypatch):
    monkeypatch.setattr(checkpoint_schedule, "REMOVED_DUE_FULL", 1)
    disk.room_bytes, member.state.read_only = 1 << 20, True
    member.put(2, "k{}")
    member.checkpoints.tick(100.0)
    member.worker.pause()
    member.apply("delete", "k1")
    member.checkpoints.tick(100.1)
    assert member.checkpoints.writing and member.raft.log.base_index == 2
    jobs = len(member.worker.jobs)
    member.apply("delete", "k2")
    member.checkpoints.tick(100.2)
    assert len(member.worker.jobs) == jobs, "jobs don't pile up behind the checkpoint"


@pytest.fixture
def filling(member, disk, monkeypatch):
    """A member whose disk can safely take a checkpoint of 15,000 bytes."""
    monkeypatch.setattr(checkpoint_schedule, "CHANGED_BYTES_MIN", 1000)
    disk.room_bytes = 90_000
    return member


@pytest.mark.parametrize(
    ("key", "value_bytes", "is_early"),
    [
        (QUEUES + KEY, 16_000, True),
        (QUEUES + KEY, 14_000, False),
        (KEY, 16_000, False),
    ],
)
def test_large_queue_writes_trigger_an_early_checkpoint_when_disk_space_is_low(filling, key, value_bytes, is_early):
    filling.worker.pause()
    filling.apply("put", key, b"1" * value_bytes)
    filling.checkpoints.tick(0.0)
    assert filling.checkpoints.writing is is_early
    filling.apply("put", key, b"1")
    assert filling.checkpoints.holds_writes(0.0) is is_early


@pytest.mark.parametrize("error", [disk_full(), ReadOnly("locked")])
def test_writes_resume_if_an_early_checkpoint_fails(filling, error):
    filling.apply("put", QUEUES + KEY, b"1" * 16_000)
    filling.fail_checkpoint(error)
    filling.checkpoints.tick(0.1)
    assert filling.checkpoints.index == 0 and not filling.checkpoints.holds_writes(0.1)


@pytest.mark.parametrize(
    ("value_bytes", "room_bytes", "deleted", "floor"),
    [(20_000, 99_999, KEY, 3), (20_000, 100_000, KEY, 0), (20_000, 99_999, "missing", 0), (1, 99_999, KEY, 0)],
)
def test_history_is_dropped_on_a_nearly_full_disk_only_if_deleted_values_might_not_fit(
    filling, disk, value_bytes, room_bytes, deleted, floor
):
    disk.room_bytes = room_bytes
    filling.checkpoints.tick(0.0)
    filling.put(1, KEY)
    filling.apply("delete", deleted)
    filling.apply("put", QUEUES + KEY, b"1" * value_bytes)
    filling.worker.pause()
    filling.checkpoint()
    assert filling.history.floor == floor


def test_a_smaller_file_that_replaces_the_snapshot_has_no_history(member, disk):
    member.put(3, "k{}")
    member.checkpoint()
    member.apply("delete", "k1")
    disk.fail("commit", errno.ENOSPC, path="*/state.db")
    member.checkpoint()
    assert member.checkpoints.index == member.history.floor == 4


# --- other uses of the file


@pytest.mark.parametrize("commit", [49, 50, 51])
def test_raft_continues_after_an_installed_snapshot(member, commit):
    member.raft.commit = commit
    member.install(50)
    assert member.machine.applied == 50
    if commit < 50:
        member.raft.restore.assert_called_once_with(50, 1, stores.CONFIGURATION)
    else:
        member.raft.reapply.assert_called_once_with(50)


def test_an_installed_snapshot_supersedes_failed_and_waiting_checkpoints(member):
    member.put(5)
    member.fail_checkpoint(ReadOnly("locked"))
    member.raft.durable = 4
    asked = member.checkpoint()
    member.install(50)
    member.raft.durable = 50
    member.checkpoints.tick(1.0)
    assert asked.body == {"ok": True, "rev": 50} and not member.checkpoints.failure


def test_too_many_snapshot_readers_block_key_counts_but_not_checkpoints(member):
    readers = PausableWorker()
    readers.pause()
    for _ in range(checkpoints.COUNTS_MAX):
        member.checkpoints.count("", None, lambda count, error: None)
        member.checkpoints.use_file(lambda: 0, lambda result, error: None, readers)
    with pytest.raises(Overloaded):
        member.checkpoints.count("", None, lambda count, error: None)
    member.put(1)
    assert member.checkpoint().body == {"ok": True, "rev": 1}


def test_a_file_that_was_not_verified_when_it_was_opened_is_verified_on_a_separate_worker(member):
    member.store.verified = False
    member.worker.pause()
    Checkpoints(
        member.replica, member.store, member.history, member.worker, member.worker, None, None, verification=at_once
    )
    assert member.store.verified and not member.worker.jobs


@pytest.mark.parametrize(
    ("error", "is_corrupt", "logged"),
    [(None, False, []), (CorruptStore("bad row"), True, []), (StartupError("no descriptors"), False, ["WARNING"])],
)
def test_a_verification_distrusts_the_file_only_if_it_finds_damage(member, caplog, error, is_corrupt, logged):
    member.store.verify = mock.Mock(side_effect=error)
    member.checkpoints.verify()
    assert (member.replica.mark_corrupt.called, levels(caplog)) == (is_corrupt, logged)
