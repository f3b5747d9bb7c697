"""The log's writer: what shares an fdatasync, who does the work, and what is said when the disk is full or fails."""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from ddb.errors import CorruptLog, InvariantError
from ddb.protocol.messages import HardState
from ddb.storage import group_commit
from ddb.storage.disk import Disk
from ddb.storage.group_commit import SLOW_SYNCS, LogWriter
from ddb.storage.log import Log
from ddb.tools.sim.disk import SimDisk
from tests.support.log_batches import batch


class GatedDisk(Disk):
    """The real disk, whose fdatasync waits while `gate` is closed, and fails with `error` where that is set."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.gate.set()
        self.waiting = threading.Semaphore(0)
        self.syncs = 0
        self.writes = 0
        self.error: int | None = None
        self.room = threading.Event()
        self.room.set()

    def pwrite(self, handle: int, data: bytes, offset: int) -> int:
        self.writes += 1
        if not self.room.is_set():
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().pwrite(handle, data, offset)

    def fdatasync(self, handle: int) -> None:
        self.syncs += 1
        self.waiting.release()
        assert self.gate.wait(10)
        if self.error is not None:
            raise OSError(self.error, "simulated")
        super().fdatasync(handle)


class Loop:
    """Stands in for the event loop, and records the calls that the writer posts, in order."""

    def __init__(self) -> None:
        self.calls: SimpleQueue[tuple[str, Any]] = SimpleQueue()

    def writer(self, log: Log, space_retry_s: float = 0.5) -> LogWriter:
        writer = LogWriter(log, self.post, self.saved, self.failure, self.space)
        writer.space_retry_s = space_retry_s
        return writer

    def post(self, call: Callable[..., None], *arguments: Any) -> None:
        call(*arguments)

    def saved(self, ticket: int) -> None:
        self.calls.put(("saved", ticket))

    def failure(self, error: BaseException) -> None:
        self.calls.put(("failure", error))

    def space(self, there_is: bool) -> None:
        self.calls.put(("space", there_is))

    def next(self) -> tuple[str, Any]:
        return self.calls.get(timeout=10)


@pytest.fixture
def disk() -> GatedDisk:
    return GatedDisk()


def closed_gate(disk: GatedDisk) -> None:
    """Let the next fdatasync wait, and forget the ones before."""
    disk.gate.clear()
    disk.syncs = 0
    while disk.waiting.acquire(blocking=False):
        pass


def test_saves_queued_during_one_fdatasync_share_the_next_one(tmp_path: Path, disk: GatedDisk) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log", disk=disk))
    closed_gate(disk)
    assert writer.save(HardState(1), [batch(1, 1)]) == 1
    assert disk.waiting.acquire(timeout=10)
    assert [writer.save(None, [batch(i, i)]) for i in range(2, 101)] == list(range(2, 101))
    assert writer.saved == 0
    disk.gate.set()
    assert [loop.next(), loop.next()] == [("saved", 1), ("saved", 100)]
    assert (disk.syncs, writer.saved) == (2, 100)
    writer.close()
    with Log(tmp_path / "log") as log:
        assert log.last == (100, 1)


def test_what_is_reported_saved_can_be_read_at_once(tmp_path: Path, disk: GatedDisk) -> None:
    log = Log(tmp_path / "log", disk=disk)
    read: SimpleQueue[bytes] = SimpleQueue()
    writer = LogWriter(log, lambda call, *a: call(*a), lambda ticket: read.put(log.read(ticket)), print, print)
    for i in range(1, 20):
        writer.save(None, [batch(i, i)])
        assert read.get(timeout=10).startswith(b'{"first":%d,' % i)
    writer.close()


def test_closing_syncs_what_was_saved(tmp_path: Path, disk: GatedDisk) -> None:
    writer = Loop().writer(Log(tmp_path / "log", disk=disk))
    for i in range(1, 50):
        writer.save(None, [batch(i, i)])
    writer.close()
    with Log(tmp_path / "log") as log:
        assert log.last == (49, 1)


def test_a_failed_fdatasync_is_reported_and_never_followed_by_a_write(tmp_path: Path, disk: GatedDisk) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log", disk=disk))
    closed_gate(disk)
    disk.error = errno.EIO
    writer.save(None, [batch(1, 1)])
    assert disk.waiting.acquire(timeout=10)
    writer.save(None, [batch(2, 2)])
    writes = disk.writes
    disk.gate.set()
    kind, error = loop.next()
    assert (kind, error.errno) == ("failure", errno.EIO)
    writer.save(None, [batch(3, 3)])
    writer.close()
    assert (disk.writes, disk.syncs, writer.saved) == (writes, 1, 0)
    assert loop.calls.empty()


def test_saving_an_invalid_batch_is_reported_as_a_failure(tmp_path: Path) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log"))
    writer.save(None, [batch(7, 7)])
    kind, error = loop.next()
    assert kind == "failure" and isinstance(error, InvariantError)
    writer.close()


def test_a_full_disk_is_reported_once_and_writing_resumes_when_space_is_freed(tmp_path: Path, disk: GatedDisk) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log", disk=disk), space_retry_s=0.001)
    disk.room.clear()
    writer.save(None, [batch(1, 1)])
    assert loop.next() == ("space", False)
    writer.save(None, [batch(2, 2)])
    tries = disk.writes
    while disk.writes < tries + 10:
        threading.Event().wait(0.001)
    assert loop.calls.empty() and writer.saved == 0
    disk.room.set()
    assert [loop.next() for _ in range(3)] == [("space", True), ("saved", 1), ("saved", 2)]
    writer.close()


def test_closing_does_not_wait_for_room(tmp_path: Path, disk: GatedDisk) -> None:
    loop = Loop()
    closed = Log(tmp_path / "log", disk=disk)
    writer = loop.writer(closed, space_retry_s=60)
    writer.save(None, [batch(1, 1)])
    assert loop.next() == ("saved", 1)
    disk.room.clear()
    writer.save(None, [batch(2, 2, value="x" * 100_000)])
    assert loop.next() == ("space", False)
    writer.close()
    assert not closed.segments
    disk.room.set()
    with Log(tmp_path / "log") as log:
        assert log.last == (1, 1)


def test_a_save_in_place_is_durable_when_it_returns(
    tmp_path: Path, disk: GatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.storage.group_commit.QUICK_SYNC_S", 60.0)  # however busy the machine is
    loop = Loop()
    log = Log(tmp_path / "log", disk=disk)
    writer = loop.writer(log)
    disk.syncs = 0
    assert [writer.save(HardState(1), [batch(i, i)], in_place=True) for i in (1, 2)] == [1, 2]
    assert (writer.saved, disk.syncs) == (2, 2)
    assert log.read(2) == batch(2, 2).data
    assert loop.calls.empty(), "nobody needs to be told what they did themselves"
    writer.save(None, [batch(3, 3)])
    assert loop.next() == ("saved", 3)
    writer.close()


def test_an_inline_save_is_queued_if_the_writer_thread_is_busy(tmp_path: Path, disk: GatedDisk) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log", disk=disk))
    closed_gate(disk)
    writer.save(HardState(1), [batch(1, 1)])
    assert disk.waiting.acquire(timeout=10)
    writer.save(None, [batch(2, 2)], in_place=True)
    assert writer.saved == 0
    disk.gate.set()
    assert [loop.next(), loop.next()] == [("saved", 1), ("saved", 2)]
    writer.close()


def test_after_a_slow_sync_saves_use_the_writer_thread_until_the_disk_is_fast_again(
    tmp_path: Path, disk: GatedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log", disk=disk))
    monkeypatch.setattr("ddb.storage.group_commit.QUICK_SYNC_S", 0.0)
    writer.save(HardState(1), [batch(1, 1)], in_place=True)
    assert (writer.saved, writer.is_quick) == (1, False)
    monkeypatch.setattr("ddb.storage.group_commit.QUICK_SYNC_S", 60.0)
    for i in range(2, 2 + SLOW_SYNCS):
        writer.save(None, [batch(i, i)], in_place=True)
        assert loop.next() == ("saved", i)
    writer.save(None, [batch(2 + SLOW_SYNCS, 2 + SLOW_SYNCS)], in_place=True)
    assert writer.saved == 2 + SLOW_SYNCS
    assert loop.calls.empty()
    writer.close()


def test_an_inline_save_on_a_full_disk_is_handed_to_the_writer_thread(tmp_path: Path, disk: GatedDisk) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log", disk=disk), space_retry_s=0.001)
    disk.room.clear()
    assert writer.save(HardState(1), [batch(1, 1)], in_place=True) == 1
    assert writer.saved == 0
    assert loop.next() == ("space", False)
    disk.room.set()
    assert [loop.next(), loop.next()] == [("space", True), ("saved", 1)]
    writer.close()
    with Log(tmp_path / "log") as log:
        assert log.last == (1, 1)


def test_an_inline_save_on_a_failing_disk_fails_immediately_and_stops_further_writes(
    tmp_path: Path, disk: GatedDisk
) -> None:
    loop = Loop()
    writer = loop.writer(Log(tmp_path / "log", disk=disk))
    disk.error = errno.EIO
    writer.save(HardState(1), [batch(1, 1)], in_place=True)
    kind, error = loop.next()
    assert (kind, error.errno) == ("failure", errno.EIO)
    assert (writer.saved, writer.failed) == (0, True)
    disk.error = None
    writes = disk.writes
    writer.close()
    assert disk.writes == writes and loop.calls.empty()


def test_the_writer_thread_reports_a_stall_while_an_inline_save_blocks_the_event_loop(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("ddb.storage.group_commit.STALLED_S", 0.02)
    monkeypatch.setattr("ddb.storage.group_commit.WATCH_EVERY_S", 0.01)
    disk, threads = GatedDisk(), []
    writer = Loop().writer(Log(tmp_path, disk))

    def stalled() -> None:
        threads.append(threading.current_thread().name)
        if len(threads) == 3:
            disk.gate.set()

    writer.on_loop_stalled = stalled
    disk.gate.clear()
    try:
        assert writer.save(HardState(1), in_place=True) == writer.saved
        told = len(threads)
    finally:
        writer.close()
    assert told >= 3 and threads == ["log-writer"] * told


def test_a_slow_inline_save_is_reported_as_delayed_before_it_counts_as_stalled(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("ddb.storage.group_commit.WATCH_EVERY_S", 0.01)
    disk, calls = GatedDisk(), []
    writer = Loop().writer(Log(tmp_path, disk))
    writer.on_loop_held_up = lambda: (calls.append("held up"), disk.gate.set())
    writer.on_loop_stalled = lambda: (calls.append("stalled"), disk.gate.set())
    disk.gate.clear()
    try:
        writer.save(HardState(1), in_place=True)
    finally:
        writer.close()
    assert calls[0] == "held up"


class SteppedWriter(LogWriter):
    """A writer on a simulated disk. It has no thread: the test takes its steps, and finds its reports in `told`."""

    def __init__(self):
        self.disk, self.told = SimDisk(), []
        super().__init__(
            Log(Path("/log"), self.disk), lambda *call: self.told.append(call), "saved", "failure", "space"
        )

    def start(self):
        pass


def test_the_event_loop_is_notified_once_when_the_disk_fills_and_once_when_space_is_freed():
    writer = SteppedWriter()
    writer.disk.room_bytes = 0
    writer.save(None, [batch(1, 1, value="x" * 100_000)])
    assert writer.take() == 1
    assert writer.is_awaited, "until the loop says otherwise, each save wakes it"
    assert not writer.sync() and not writer.sync()
    writer.disk.room_bytes = None
    assert writer.sync() and writer.sync()
    writer.report(1)
    assert writer.told == [("space", False), ("space", True), ("saved", 1)]


@pytest.mark.parametrize(("error", "logged"), [(OSError(errno.EIO, "bad"), ["CRITICAL"]), (CorruptLog("bad"), [])])
def test_every_failure_is_reported_but_only_non_ddb_errors_are_logged(caplog, error, logged):
    caplog.set_level("WARNING")
    writer = SteppedWriter()
    assert not writer.failed
    writer.fail(error)
    assert writer.failed and writer.told == [("failure", error)]
    assert [record.levelname for record in caplog.records] == logged


def test_the_time_of_each_sync_is_recorded(monkeypatch):
    monkeypatch.setattr(group_commit, "time", SimpleNamespace(monotonic=iter([100, 102]).__next__))
    writer = SteppedWriter()
    writer.save(HardState(1), in_place=True)
    assert (sum(writer.sync_times.counts), writer.sync_times.sum_s) == (1, 2)


def test_a_blocked_inline_save_is_reported_from_the_second_watchdog_check_until_it_finishes(monkeypatch):
    queue = mock.Mock(SimpleQueue)
    monkeypatch.setattr(group_commit, "SimpleQueue", lambda: queue)
    monkeypatch.setattr(group_commit, "WATCH_EVERY_S", group_commit.STALLED_S / 4)
    writer, reports = SteppedWriter(), []
    writer.on_loop_held_up = lambda: reports.append("held up")
    writer.on_loop_stalled = lambda: reports.append("stalled")

    def wait_for_five_checks():
        queue.get.side_effect = [Empty] * 5 + [None]
        writer.take()

    writer.disk.on_change = lambda operation, path: operation == "fdatasync" and wait_for_five_checks()
    writer.save(HardState(1), in_place=True)
    wait_for_five_checks()
    assert reports == ["held up", "held up", "stalled", "stalled"]


def test_closing_ends_an_idle_thread_and_closes_the_files():
    loop, disk = Loop(), SimDisk()
    writer = loop.writer(Log(Path("/log"), disk))
    writer.save(HardState(1))
    assert loop.next() == ("saved", 1)
    writer.close()
    assert disk.handles == {}


def test_a_hanging_disk_does_not_block_the_exit_and_still_gets_the_queued_saves(tmp_path, disk):
    loop, others = Loop(), set(threading.enumerate())
    writer = loop.writer(Log(tmp_path, disk))
    closed_gate(disk)
    writer.save(HardState(1))
    assert disk.waiting.acquire(timeout=10)
    writer.save(HardState(2))
    writer.close(timeout_s=0)
    assert all(thread.daemon for thread in set(threading.enumerate()) - others)
    disk.gate.set()
    assert [loop.next(), loop.next()] == [("saved", 1), ("saved", 2)]
    writer.close()
