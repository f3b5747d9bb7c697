"""The log keeps every synced record, verifies every read, and reports every failure."""

from __future__ import annotations

import errno
import os
import random
import re
import threading
import zlib
from pathlib import Path

import pytest

from ddb.engine import engine
from ddb.errors import Compacted, CorruptLog, InvariantError, ReadOnly, StartupError
from ddb.protocol.codec import decode_batch, encode_batch, encode_config
from ddb.protocol.messages import Batch, Configuration, HardState, Member
from ddb.storage.log import Log
from ddb.storage.log_record import Header, decode, lines
from ddb.storage.log_segment import LARGE_WRITE_BYTES
from ddb.store import Store
from ddb.tools.sim.disk import SimDisk
from tests.support.file_faults import durable_files
from tests.support.log_batches import batch

SIMULATED = Path("/data/log")
FIRST = SIMULATED / "00000001.log"


def contents(log: Log) -> list[bytes]:
    return [log.read(b.first) for b in log.batches]


def synced(log: Log, *batches: Batch, hard_state: HardState | None = None) -> None:
    log.write(hard_state, batches)
    log.sync()


# -- writing and reading again


def test_only_synced_records_survive_reopening_the_log(tmp_path: Path) -> None:
    with Log(tmp_path / "log") as log:
        synced(log, batch(1, 2), batch(3, 3), hard_state=HardState(1, "n1"))
        log.write(HardState(2), [batch(4, 4)])
    with Log(tmp_path / "log") as log:
        assert (log.hard_state, log.base, log.last) == (HardState(1, "n1"), (0, 0), (3, 1))
        assert [(b.first, b.last, b.term, b.at_ms) for b in log.batches] == [
            (1, 2, 1, 1690000000000),
            (3, 3, 1, 1690000000000),
        ]
        assert contents(log) == [batch(1, 2).data, batch(3, 3).data]


def test_a_new_log_is_empty_and_durable_before_it_is_written() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk)
    assert (log.hard_state, log.base, log.last, log.batches) == (HardState(), (0, 0), (0, 0), [])
    assert disk.durable_names[FIRST].durable == disk.content(FIRST)


def test_a_batch_comes_back_byte_for_byte(tmp_path: Path) -> None:
    odd = [
        Batch(1, 1, 1, '{"first":1,"last":1,"term":1,"at":0,"entries":[["put","ключ","\\n \u2028 é 1 0 {"]]}'.encode())
    ]
    with Log(tmp_path / "log") as log:
        synced(log, *odd)
        assert log.read(1) == odd[0].data
    with Log(tmp_path / "log") as log:
        assert log.read(1) == odd[0].data
        assert [decode_batch(data).commands for data in contents(log)] == [[["put", "ключ", "\n \u2028 é 1 0 {"]]]


def test_a_configuration_entry_is_available_immediately_after_reopening(tmp_path: Path) -> None:
    config = Configuration("c", "bully", (Member("1", "n1", "127.0.0.1:1", True),), ("0",))
    with Log(tmp_path / "log") as log:
        synced(log, encode_config(1, 1, 7, config), batch(2, 2))
    with Log(tmp_path / "log") as log:
        assert [b.config for b in log.batches] == [config, None]


def test_the_file_is_lines_of_text_with_lengths_and_checksums_that_anybody_can_verify(tmp_path: Path) -> None:
    with Log(tmp_path / "log") as log:
        synced(log, batch(1, 2), batch(3, 3, value="å"), hard_state=HardState(1, "n1"))
    text = (tmp_path / "log" / "00000001.log").read_bytes()
    for line in text.removesuffix(b"\n").split(b"\n"):
        match = re.fullmatch(rb"(\d+) ((\d+) )([0-9a-f]{8}) (\{.*\})", line)
        assert match is not None
        assert int(match[1]) == len(match[5])
        assert zlib.crc32(match[2] + match[5]) == int(match[4], 16)


def test_a_batch_at_an_existing_index_replaces_the_rest_of_the_log() -> None:
    for same_group in (False, True):
        disk = SimDisk()
        log = Log(SIMULATED, disk=disk)
        log.write(None, [batch(1, 2), batch(3, 4), batch(5, 6)])
        if not same_group:
            log.sync()
        before = disk.content(FIRST)
        synced(log, batch(3, 3, term=2), batch(4, 7, term=2))
        assert log.last == (7, 2)
        assert disk.content(FIRST).startswith(before.rstrip(b"\n")), "nothing is edited"
        for _ in range(2):
            assert [log.read(i) for i in (1, 3, 4)] == [batch(1, 2).data, batch(3, 3, 2).data, batch(4, 7, 2).data]
            with pytest.raises(Compacted):
                log.read(5)
            log.close()
            log = Log(SIMULATED, disk=disk)
            assert contents(log) == [batch(1, 2).data, batch(3, 3, 2).data, batch(4, 7, 2).data]


def test_a_batch_at_the_first_index_replaces_the_whole_log() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk, segment_bytes_max=200)
    for i in range(1, 9):
        synced(log, batch(i, i))
    synced(log, batch(1, 1, term=2))
    assert (log.base, log.last) == ((0, 0), (1, 2))
    log.close()
    log = Log(SIMULATED, disk=disk)
    assert (log.base, log.last, contents(log)) == ((0, 0), (1, 2), [batch(1, 1, 2).data])


@pytest.mark.parametrize(
    "wrong", [batch(4, 4, 2), batch(2, 2, 2), batch(3, 3, term=1)], ids=["gap", "inside", "older term"]
)
def test_a_batch_with_a_misaligned_index_or_older_term_raises_an_invariant_error(wrong: Batch) -> None:
    log = Log(SIMULATED, disk=SimDisk())
    synced(log, batch(1, 2, term=2))
    with pytest.raises(InvariantError):
        log.write(None, [wrong])


@pytest.mark.parametrize("data", [b'{\n"first":1}', b""])
def test_empty_or_multi_line_batch_data_raises_an_invariant_error(data: bytes) -> None:
    log = Log(SIMULATED, disk=SimDisk())
    with pytest.raises(InvariantError):
        log.write(None, [Batch(1, 1, 1, data)])


@pytest.mark.parametrize("is_synced", [True, False])
@pytest.mark.parametrize("reset", [(0, 0), (100, 1)])
def test_two_successive_leaders_can_overwrite_entries_at_any_position(is_synced: bool, reset: tuple[int, int]) -> None:
    base, _ = reset
    for first in range(base + 1, base + 6):
        log = Log(SIMULATED, disk=SimDisk(), segment_bytes_max=250)
        log.write(HardState(1), reset=reset)
        for index in range(base + 1, base + 7):
            log.write(None, [batch(index, index)])
            if is_synced:
                log.sync()
        synced(log, batch(first + 1, first + 1, term=2), batch(first, first, term=3))
        assert (log.base, log.last) == (reset, (first, 3))


def test_the_first_write_frees_the_recovered_batches() -> None:
    disk = SimDisk()
    with Log(SIMULATED, disk=disk) as log:
        synced(log, batch(1, 1))
    with Log(SIMULATED, disk=disk) as log:
        log.write(HardState(2))
        assert not log.batches


def test_a_sync_without_records_does_not_touch_the_disk() -> None:
    log = Log(SIMULATED, disk=(disk := SimDisk()))
    disk.calls.clear()
    log.sync()
    assert not disk.calls


def test_writing_to_a_closed_log_is_a_bug() -> None:
    log = Log(SIMULATED, disk=SimDisk())
    log.close()
    with pytest.raises(InvariantError):
        synced(log, batch(1, 1))


def test_a_reset_discards_all_earlier_entries() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk, segment_bytes_max=300)
    for i in range(1, 9):
        synced(log, batch(i, i))
    log.write(HardState(4), [batch(101, 102, 4)], (100, 3))
    log.sync()
    assert (log.base, log.last) == ((100, 3), (102, 4))
    with pytest.raises(Compacted) as gone:
        log.read(8)
    assert gone.value.fields == {"oldest": 101}
    assert log.drop_below(100) == (100, 3)
    assert len([p for p in disk.names if p.suffix == ".log"]) == 1
    log.close()
    log = Log(SIMULATED, disk=disk)
    assert (log.hard_state, log.base, log.last, contents(log)) == (
        HardState(4),
        (100, 3),
        (102, 4),
        [batch(101, 102, 4).data],
    )


def test_reading_a_batch_that_was_corrupted_on_disk_raises_an_error(tmp_path: Path) -> None:
    with Log(tmp_path / "log") as log:
        synced(log, batch(1, 1))
        path = tmp_path / "log" / "00000001.log"
        text = path.read_bytes()
        with open(path, "r+b") as file:
            file.write(text.replace(b'"k1"', b'"k2"'))
        offset = text.index(b"\n") + 1
        with pytest.raises(CorruptLog, match=re.escape(f"{path}, byte {offset}: ")):
            log.read(1)


def test_the_log_can_be_closed_twice(tmp_path: Path) -> None:
    log = Log(tmp_path / "log")
    log.close()
    log.close()
    before = set(os.listdir("/dev/fd"))
    with Log(tmp_path / "log"):
        pass
    assert set(os.listdir("/dev/fd")) <= before, "no descriptor leaks"


def test_an_unusable_log_directory_raises_a_clear_startup_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StartupError, match="Could not open the log"):
        Log(tmp_path / "file")
    disk = SimDisk()
    disk.fail("open", errno.EACCES)
    with pytest.raises(StartupError, match="Could not open the log in /data/log"):
        Log(SIMULATED, disk=disk)


# -- segments


def test_a_full_segment_rolls_over_to_a_new_one_whose_header_has_the_term_and_vote(tmp_path: Path) -> None:
    with Log(tmp_path / "log", segment_bytes_max=1000) as log:
        synced(log, hard_state=HardState(1, "n1"))
        for i in range(1, 41):
            synced(log, batch(i, i))
    files = sorted((tmp_path / "log").iterdir())
    assert [f.name for f in files] == [f"{n:08d}.log" for n in range(1, len(files) + 1)] and len(files) > 3
    for number, file in enumerate(files[1:], 2):
        header = decode(next(lines(file.read_bytes())).payload)
        assert isinstance(header, Header)
        assert (header.segment, header.hard_state) == (number, HardState(1, "n1"))
        assert file.stat().st_size <= 1000 + len(batch(40, 40).data) + 40, "the last group may go past the end"
    with Log(tmp_path / "log") as log:
        assert contents(log) == [batch(i, i).data for i in range(1, 41)]


def test_a_requested_segment_rollover_waits_until_the_current_segment_has_entries() -> None:
    log = Log(SIMULATED, disk=SimDisk(), segment_bytes_max=4000)
    log.begin_segment()
    for index in range(1, 5):
        synced(log, batch(index, index))
    assert [segment.last for segment in log.segments] == [(1, 1), (4, 1)]


@pytest.mark.parametrize(("number", "error"), [(errno.ENOSPC, ReadOnly), (errno.EIO, OSError)])
def test_a_new_segment_is_not_created_until_the_old_one_is_durably_trimmed(number: int, error: type[Exception]) -> None:
    log = Log(SIMULATED, disk=(disk := SimDisk()), segment_bytes_max=100)
    synced(log, batch(1, 1))
    disk.fail("truncate", number, path=str(FIRST), times=1)
    with pytest.raises(error):
        synced(log, batch(2, 2))
    assert list(disk.names) == [FIRST]
    if error is ReadOnly:
        log.sync()
        assert durable_files(disk)[FIRST].endswith(batch(1, 1).data + b"\n")


def test_looking_up_a_log_index_by_byte_count_returns_a_segment_boundary() -> None:
    log = Log(SIMULATED, disk=SimDisk(), segment_bytes_max=100)
    synced(log, batch(1, 2))
    synced(log, hard_state=HardState(1, "n1"))  # a segment without entries
    synced(log, batch(3, 4))
    assert [log.last_before(newest_bytes) for newest_bytes in (0, 1, 10_000)] == [4, 2, 0]


def test_dropped_segments_are_closed_and_durably_deleted() -> None:
    log = Log(SIMULATED, disk=(disk := SimDisk()), segment_bytes_max=100)
    for index in range(1, 5):
        synced(log, batch(index, index))
    assert log.drop_below(2) == (2, 1)
    assert len(disk.handles) == len(durable_files(disk)) == 2


def test_a_group_larger_than_a_segment_goes_down_whole(tmp_path: Path) -> None:
    big = batch(2, 2, value="x" * 5000)
    with Log(tmp_path / "log", segment_bytes_max=1000) as log:
        synced(log, batch(1, 1))
        synced(log, big)
        synced(log, batch(3, 3))
    with Log(tmp_path / "log") as log:
        assert contents(log) == [batch(1, 1).data, big.data, batch(3, 3).data]


def test_drop_below_deletes_whole_old_segments_but_keeps_the_active_one(tmp_path: Path) -> None:
    with Log(tmp_path / "log", segment_bytes_max=1000) as log:
        for i in range(1, 41):
            synced(log, batch(i, i, term=i))
        assert log.drop_below(0) == (0, 0)
        for upto in range(15, 25):
            index, term = log.drop_below(upto)
            assert upto - 12 < index == term <= upto
        assert log.read(index + 1) == batch(index + 1, index + 1, index + 1).data
        with pytest.raises(Compacted, match=f"log starts at index {index + 1}"):
            log.read(index)
        newest = log.drop_below(1000)
        assert len(list((tmp_path / "log").iterdir())) == 1
        assert log.last == (40, 40)
    with Log(tmp_path / "log") as log:
        assert (log.base, log.last) == (newest, (40, 40))
        assert contents(log) == [batch(i, i, i).data for i in range(newest[0] + 1, 41)]


def test_startup_keeps_only_the_newest_segments_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Then the next checkpoint drops them. Otherwise a log of large entries would grow with each start."""
    monkeypatch.setattr(engine, "HELD_BYTES_MAX", 1500)
    disk = SimDisk()
    with Log(SIMULATED, disk=disk, segment_bytes_max=1000) as log:
        for index in range(1, 8):
            synced(log, batch(index, index, value="v" * 1000))
    with Log(SIMULATED, disk=disk) as log, Store.open("/data/state.db", disk=disk) as store:
        assert len(log.segments) == 7 and engine.recovered_log(log, store).evicted_index == 5


def test_a_log_with_a_part_that_cant_be_read_is_damaged() -> None:
    disk = SimDisk()
    Log(SIMULATED, disk=disk).close()
    disk.fail("pread", errno.EIO)
    with pytest.raises(CorruptLog, match="--repair"):
        Log(SIMULATED, disk=disk)


@pytest.mark.parametrize("operation", ["remove", "fsync_dir"])
def test_a_failure_to_delete_a_segment_keeps_it_and_all_later_segments(operation: str) -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk, segment_bytes_max=300)
    for i in range(1, 13):
        synced(log, batch(i, i))
    disk.fail(operation, errno.EPERM, times=1)
    with pytest.raises(OSError):
        log.drop_below(8)
    assert (log.base, log.read(1)) == ((0, 0), batch(1, 1).data)
    with log.open_files() as files:
        assert FIRST not in files, "the node must not take it for a file that another program has deleted"
    if operation == "remove":  # the next call removes the segment
        assert log.drop_below(8)[0] > 0
    else:  # nobody knows whether the name is gone from the medium
        with pytest.raises(FileNotFoundError):
            log.drop_below(8)
    log.close()
    disk.crash(random.Random(1))
    with Log(SIMULATED, disk=disk) as log:
        assert log.last == (12, 1)


def test_overwriting_entries_across_segments_survives_dropping_old_segments_and_reopening() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk, segment_bytes_max=300)
    for i in range(1, 13):
        synced(log, batch(i, i))
    synced(log, batch(4, 4, term=2))
    log.drop_below(3)
    expected = (log.base, log.last, log.read(4))
    assert expected == ((3, 1), (4, 2), batch(4, 4, 2).data)
    log.close()
    log = Log(SIMULATED, disk=disk)
    assert (log.base, log.last, log.read(4)) == expected


def test_a_concurrent_reader_never_gets_wrong_data_while_segments_are_dropped(tmp_path: Path) -> None:
    with Log(tmp_path / "log", segment_bytes_max=2000) as log:
        durable, failures = [0], list[BaseException]()

        def read() -> None:
            try:
                while durable[0] < 400:
                    for i in range(max(1, durable[0] - 60), durable[0] + 1):
                        try:
                            assert log.read(i) == batch(i, i).data
                        except Compacted:
                            pass
            except BaseException as error:
                failures.append(error)

        reader = threading.Thread(target=read)
        reader.start()
        for i in range(1, 401):
            synced(log, batch(i, i))
            durable[0] = i
            if i % 20 == 0:
                log.drop_below(i - 10)
        reader.join(10)
        assert not reader.is_alive() and not failures


# -- reserve


def test_space_is_preallocated_with_newlines_and_trimmed_on_close(tmp_path: Path) -> None:
    path = tmp_path / "log" / "00000001.log"
    with Log(tmp_path / "log") as log:
        synced(log, batch(1, 1))
        text, size = path.read_bytes(), path.stat().st_size
        assert size > 1 << 20 and set(text[text.index(b"\n\n") :]) == {10}
        for i in range(2, 50):
            synced(log, batch(i, i))
        assert path.stat().st_size == size, "what follows is put into the reserve"
    assert not path.read_bytes().endswith(b"\n\n")


def test_a_large_write_does_not_preallocate_space(tmp_path: Path) -> None:
    path = tmp_path / "log" / "00000001.log"
    large = encode_batch(1, 1, 0, [b'["put","k","%b"]' % (b"x" * LARGE_WRITE_BYTES)])
    with Log(tmp_path / "log") as log:
        synced(log, large)
        assert path.read_bytes().endswith(large.data + b"\n")
        synced(log, batch(2, 2))
        assert path.stat().st_size > 1 << 20
        assert log.read(1) == large.data


def test_a_log_that_was_not_closed_resumes_after_its_last_record(tmp_path: Path) -> None:
    left_open = Log(tmp_path / "log")
    synced(left_open, batch(1, 1))
    with Log(tmp_path / "log") as log:
        assert log.last == (1, 1)
        synced(log, batch(2, 2))
    with Log(tmp_path / "log") as log:
        assert contents(log) == [batch(1, 1).data, batch(2, 2).data]
    left_open._unusable = "another has taken over"
    left_open.close()


# -- disks that are full or fail


def test_a_sync_on_a_full_disk_leaves_no_partial_write_and_can_be_retried() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk)
    disk.room_bytes = 10  # less than the group: the write comes back short
    before = disk.content(FIRST)
    log.write(HardState(1, "n1"), [batch(1, 2)])
    for _ in range(3):
        with pytest.raises(ReadOnly, match="No space left"):
            log.sync()
        assert disk.content(FIRST) == before
        assert (log.last, log.hard_state) == ((0, 0), HardState())
    disk.room_bytes = None
    log.write(None, [batch(3, 3)])
    log.sync()
    assert log.last == (3, 1)
    log.close()
    log = Log(SIMULATED, disk=disk)
    assert (log.hard_state, contents(log)) == (HardState(1, "n1"), [batch(1, 2).data, batch(3, 3).data])


def test_writes_succeed_when_there_is_no_space_for_preallocation() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk)
    disk.room_bytes = 3000
    for i in range(1, 30):
        synced(log, batch(i, i))
    assert disk.room_bytes < 500
    assert log.last == (29, 1)


def test_a_sync_with_no_space_for_a_new_segment_succeeds_once_space_is_freed() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk, segment_bytes_max=1000)
    disk.fail("pwrite", errno.ENOSPC, path="*.new")
    with pytest.raises(ReadOnly, match="No space left"):
        for i in range(1, 30):
            synced(log, batch(i, i))
    assert [p.name for p in disk.names if p.suffix == ".log"] == [FIRST.name] and log.last[0] == i - 1
    disk.faults.clear()
    log.sync()
    assert len(disk.names) == 2 and log.last[0] == i


@pytest.mark.parametrize("operation", ["fdatasync", "pwrite"])
def test_after_a_failed_write_or_sync_nothing_is_written_any_more(operation: str) -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk)
    synced(log, batch(1, 1))
    disk.fail(operation, errno.EIO)
    log.write(None, [batch(2, 2)])
    with pytest.raises(OSError, match=operation):
        log.sync()
    disk.faults.clear()
    calls = dict(disk.calls)
    with pytest.raises(InvariantError, match="disk failed"):
        log.sync()
    log.close()
    assert disk.calls == calls and log.last == (1, 1)


def test_enospc_from_fdatasync_is_a_permanent_failure() -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk)
    disk.fail("fdatasync", errno.ENOSPC)
    log.write(None, [batch(1, 1)])
    with pytest.raises(OSError, match="fdatasync"):
        log.sync()
    disk.faults.clear()
    with pytest.raises(InvariantError):
        log.sync()


@pytest.mark.parametrize("operation", ["fsync_dir", "rename"])
def test_a_failed_rename_or_directory_sync_of_a_new_segment_is_a_permanent_failure(operation: str) -> None:
    disk = SimDisk()
    log = Log(SIMULATED, disk=disk, segment_bytes_max=100)
    synced(log, batch(1, 1))
    disk.fail(operation, errno.EIO)
    log.write(None, [batch(2, 2)])
    with pytest.raises(OSError):
        log.sync()
    disk.faults.clear()
    with pytest.raises(InvariantError):
        log.sync()
