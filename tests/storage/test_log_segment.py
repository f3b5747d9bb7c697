"""The files of the log: their reserve, what a recovery leaves on disk, and truncation by other programs."""

import errno
import random
from pathlib import Path

import pytest

from ddb.errors import CorruptLog, StartupError
from ddb.protocol.messages import HardState
from ddb.storage import log_segment
from ddb.storage.log import Log
from ddb.storage.log_record import Header, encode, encode_group
from ddb.tools.sim.disk import Crash, SimDisk
from tests.support.file_faults import QuickDisk, alerts, durable_files
from tests.support.log_batches import batch

DIRECTORY = Path("/data/log")
FIRST = DIRECTORY / "00000001.log"
HEADER = Header(1, HardState(), (0, 0))


@pytest.fixture
def disk():
    return SimDisk()


@pytest.fixture
def log(disk):
    """A log with one entry, and a reserve of 1000 bytes."""
    log = Log(DIRECTORY, disk, segment_bytes_max=4000)
    append(log)
    return log


def append(log, value="v"):
    index = log.last[0] + 1
    log.write(None, [batch(index, index, value=value)])
    log.sync()


def records(disk):
    return disk.content(FIRST).rstrip(b"\n") + b"\n"


# -- the reserve


def test_the_file_grows_only_for_a_write_that_does_not_fit_into_the_reserve(disk, monkeypatch):
    monkeypatch.setattr(log_segment, "RESERVE_PIECE_BYTES", 4)
    disk.make_directory(DIRECTORY)
    segment = log_segment.create(disk, DIRECTORY, HEADER)
    content = disk.content(FIRST)
    for data, left_bytes in [(b"a", 10), (b"bbbb", 6), (b"cccccc", 0), (b"d", 10)]:
        segment.append(disk, data, reserve_bytes=10)
        content += data
        assert durable_files(disk) == {FIRST: content + b"\n" * left_bytes}


def test_a_small_segment_gets_a_small_reserve(disk, log):
    assert disk.content(FIRST) == records(disk) + b"\n" * 1000


# -- recovery


@pytest.mark.parametrize("operation", ["fsync_dir", "fdatasync"])
def test_a_recovery_syncs_what_a_killed_process_had_only_written(disk, log, operation):
    def kill(now, path):
        if now == operation and path.name in ("log", "00000002.log"):
            raise Crash

    log.begin_segment()
    disk.on_change = kill
    with pytest.raises(Crash):
        append(log)
    disk.on_change = None
    disk.restart(random.Random(1))
    second = Log(DIRECTORY, disk).segments[1].path
    assert durable_files(disk)[second].startswith(disk.content(second))


def test_a_recovery_ignores_what_a_failed_fsync_left_in_the_cache(disk, log):
    disk.fail("fdatasync", errno.EIO, times=1)
    with pytest.raises(OSError):
        append(log)
    disk.restart(random.Random(1))
    assert Log(DIRECTORY, disk).last == (1, 1)


def test_a_torn_write_is_removed_durably_with_a_warning(disk, log, caplog):
    whole = records(disk)
    disk.put(FIRST, whole + b"70 0 12bb" * 30)
    Log(DIRECTORY, disk)
    assert durable_files(disk) == {FIRST: whole} and alerts(caplog) == ["WARNING"]


def test_recovery_silently_trims_preallocated_space_and_the_next_write_restores_it(disk, log, caplog):
    disk.restart(random.Random(1))
    log = Log(DIRECTORY, disk, segment_bytes_max=4000)
    assert disk.content(FIRST) == records(disk) and not alerts(caplog)
    append(log)
    assert disk.content(FIRST) == records(disk) + b"\n" * 1000


def test_opening_an_intact_log_truncates_nothing(disk, log):
    log.close()
    disk.fail("truncate", errno.ENOSPC)  # some file systems need space for that
    Log(DIRECTORY, disk).close()


MISPLACED = {
    "no header": [batch(1, 1).data],
    "a second header": [encode(HEADER)] * 2,
    "a later format": [encode(HEADER).replace(b'"ddb":2', b'"ddb":3')],
    "a batch without entries": [encode(HEADER), batch(1, 0).data],
}


@pytest.mark.parametrize("payloads", MISPLACED.values(), ids=MISPLACED)
def test_a_misplaced_record_is_refused_and_no_file_stays_open(disk, payloads):
    disk.put(FIRST, b"".join(encode_group(payloads, 0)))
    with pytest.raises(CorruptLog):
        Log(DIRECTORY, disk)
    assert not disk.handles


def test_a_read_that_fails_for_lack_of_memory_is_not_reported_as_damage(disk, log):
    disk.fail("pread", errno.ENOMEM)
    with pytest.raises(StartupError) as refused:
        Log(DIRECTORY, disk)
    assert "--repair" not in refused.value.message


def test_segments_are_listed_in_order_and_other_files_are_ignored(tmp_path):
    for name in ("00000001.log", "00000002.log", "00000003.log.found-1", "notes.log", "².log"):
        (tmp_path / name).touch()
    assert log_segment.list_segments(QuickDisk(), tmp_path) == [1, 2]


# -- other programs


def test_reading_a_batch_that_was_overwritten_by_a_record_of_a_different_length_fails(disk, log):
    offset = disk.content(FIRST).index(b"\n") + 1
    disk.names[FIRST].write(encode_group([batch(1, 1, value="").data], offset)[0], offset)
    with pytest.raises(CorruptLog):
        log.read(1)


def test_a_file_that_lacks_its_last_byte_is_truncated(disk, log):
    size = len(records(disk))
    disk.names[FIRST].truncate(size)
    assert not log.truncated_files()
    disk.names[FIRST].truncate(size - 1)
    assert log.truncated_files() == [FIRST]


def test_zeros_after_the_last_record_are_not_reported_as_truncation(disk, log):
    disk.names[FIRST].write(bytes(10), len(records(disk)))
    for _ in ("all records", "only the end"):
        assert not log.truncated_files()


def test_a_file_overwritten_with_an_older_copy_is_reported_as_truncated(disk, log):
    older = disk.content(FIRST)
    append(log)
    assert not log.truncated_files()
    disk.names[FIRST].write(older, 0)
    assert log.truncated_files() == [FIRST]


@pytest.mark.parametrize(("zeros", "is_truncated"), [(1, False), (2, True)])
def test_two_consecutive_zero_bytes_indicate_truncation_even_across_a_read_boundary(monkeypatch, zeros, is_truncated):
    monkeypatch.setattr(log_segment, "CHECK_PIECE_BYTES", 4)
    for offset in range(4, 8):
        log = Log(DIRECTORY, disk := SimDisk())
        disk.names[FIRST].write(bytes(zeros), offset)
        assert bool(log.truncated_files()) == is_truncated


def test_the_check_for_truncation_does_not_read_old_records_again(disk, log, monkeypatch):
    monkeypatch.setattr(log_segment, "CHECK_PIECE_BYTES", 10)
    assert not log.truncated_files()
    for checked in (log, Log(DIRECTORY, disk)):
        disk.calls.clear()
        assert not checked.truncated_files() and disk.calls["pread"] <= 2


@pytest.mark.parametrize(("is_deleted", "name"), [(False, "00000003.log"), (True, "00000001.log")])
def test_one_segment_replaces_the_whole_log_durably(disk, log, is_deleted, name):
    log.begin_segment()
    append(log)
    log.close()
    if is_deleted:
        disk.wipe()
    path = log_segment.replace_all(disk, DIRECTORY, HardState(3, "n2"), (7, 1), [batch(8, 9).data])
    assert list(durable_files(disk)) == [path] == [DIRECTORY / name]
    log = Log(DIRECTORY, disk)
    assert (log.hard_state, log.base, log.read(8)) == (HardState(3, "n2"), (7, 1), batch(8, 9).data)
