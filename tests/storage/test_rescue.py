"""A deleted file that is still open is written again, even on a full disk."""

import errno
import os
from pathlib import Path

import pytest

from ddb.storage import rescue
from ddb.storage.disk import Disk, fsync_directory
from ddb.storage.rescue import LOOKS_MAX, Deletions, DiskWithHeldFiles, put_back, write_private
from ddb.tools.sim.disk import SimDisk
from tests.support.file_faults import QuickDisk, alerts, durable_files, nothing, scripted_sleeps, visible_files

FILE = Path("/n1/file")
CONTENT = bytes(range(95))


@pytest.fixture(autouse=True)
def sleeps(monkeypatch):
    return scripted_sleeps(monkeypatch, rescue)


@pytest.fixture
def disk(monkeypatch):
    monkeypatch.setattr(rescue, "PIECE_BYTES", 10)
    disk = SimDisk()
    disk.put(FILE, CONTENT)
    return disk


@pytest.fixture
def deleted(disk):
    """The handle of FILE, which is deleted."""
    handle = disk.open(FILE)
    disk.remove(FILE)
    fsync_directory(disk, FILE.parent)
    return handle


def test_a_deleted_file_comes_back_durably_with_its_directory(disk, deleted):
    del disk.directories[FILE.parent]
    handle = put_back(disk, deleted, FILE)
    assert durable_files(disk) == {FILE: CONTENT}
    assert list(disk.handles) == [handle] and disk.is_at(handle, FILE)


def test_a_file_that_is_in_place_is_not_copied(disk):
    handle = disk.open(FILE)
    assert put_back(disk, handle, FILE) == handle and not disk.changes


def test_restoring_a_file_renames_a_conflicting_file_and_discards_a_partial_copy(disk, deleted):
    disk.put(FILE, b"second")
    disk.put(Path("/n1/file.found-1"), b"first")
    disk.put(Path("/n1/file.new"), 2 * CONTENT)
    put_back(disk, deleted, FILE)
    assert durable_files(disk) == {
        FILE: CONTENT,
        Path("/n1/file.found-1"): b"first",
        Path("/n1/file.found-2"): b"second",
    }


def test_a_copy_that_is_deleted_too_is_made_again_after_a_pause(disk, deleted, sleeps):
    sleeps.append(nothing)
    disk.on_change = lambda operation, path: operation == "fdatasync" and sleeps and disk.remove(path)
    put_back(disk, deleted, FILE)
    assert durable_files(disk) == {FILE: CONTENT} and not sleeps


def test_restoring_a_deleted_file_needs_only_one_chunk_of_free_space(disk, deleted, monkeypatch):
    written = []  # SimDisk has no sparse files, so this test counts the space itself

    def pwrite(handle, data, offset):
        if disk.size(deleted) + sum(written) + len(data) > len(CONTENT) + rescue.PIECE_BYTES:
            raise OSError(errno.ENOSPC, "full")
        written.append(len(data))
        return SimDisk.pwrite(disk, handle, data, offset)

    monkeypatch.setattr(disk, "pwrite", pwrite)
    put_back(disk, deleted, FILE)
    assert durable_files(disk) == {FILE: CONTENT}


def test_a_moved_file_stays_intact_while_its_copy_waits_for_disk_space(disk, sleeps, caplog):
    handle, moved = disk.open(FILE), FILE.with_name("moved")
    disk.rename(FILE, moved)
    disk.fail("pwrite", errno.ENOSPC, nth=3)
    sleeps += [nothing, nothing, disk.faults.clear]
    put_back(disk, handle, FILE)
    assert visible_files(disk) == {FILE: CONTENT, moved: CONTENT}
    assert alerts(caplog) == ["ERROR"]


@pytest.mark.parametrize("operation", ["pwrite", "fdatasync"])
def test_a_failed_copy_is_never_renamed_into_place(disk, deleted, operation):
    disk.fail(operation, errno.EIO, times=1)
    with pytest.raises(OSError, match=operation):
        put_back(disk, deleted, FILE)
    assert not disk.exists(FILE) and list(disk.handles) == [deleted]


def test_only_the_owner_may_read_a_private_file(tmp_path):
    write_private(QuickDisk(), tmp_path / "key", CONTENT)
    assert (tmp_path / "key").read_bytes() == CONTENT
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600


def test_deletions_count_as_finished_after_two_checks_find_the_same_files(disk):
    deletions = Deletions(disk, FILE.parent)
    for _ in range(2):
        assert not deletions.have_stopped() and deletions.are_pending
        assert deletions.have_stopped() and not deletions.are_pending


def test_waiting_for_deletions_to_finish_gives_up_after_a_fixed_number_of_checks(disk):
    paths = [FILE.with_name(str(number)) for number in range(LOOKS_MAX)]
    for path in paths:
        disk.put(path, b"")
    deletions = Deletions(disk, FILE.parent)
    for path in paths:
        assert not deletions.have_stopped()
        disk.remove(path)
    assert deletions.have_stopped()


def is_open(handle, path):
    try:
        return Disk().is_at(handle, path)
    except OSError:
        return False


def test_a_deleted_file_that_is_held_open_stays_accessible_until_held_files_are_released(tmp_path):
    held, other = tmp_path / "held", tmp_path / "other"
    disk = DiskWithHeldFiles({held: Disk().open(held)})
    held.write_bytes(CONTENT)
    held.unlink()
    other.touch()
    assert sorted(disk.list(tmp_path)) == ["held", "other"] and disk.exists(held) and disk.exists(other)
    for _ in range(2):
        handle = disk.open(held)
        assert os.pread(handle, 100, 0) == CONTENT
        disk.close(handle)
    disk.hand_over()
    assert not disk.exists(held)


def test_releasing_held_files_closes_only_those_that_are_not_in_use(tmp_path):
    held = {tmp_path / name: Disk().open(tmp_path / name) for name in ("open", "closed", "unused")}
    disk = DiskWithHeldFiles(held)
    kept = disk.open(tmp_path / "open")
    disk.close(disk.open(tmp_path / "closed"))
    disk.hand_over()
    assert [path.name for path, handle in held.items() if is_open(handle, path)] == ["open"]
    disk.close(kept)
    assert not is_open(kept, tmp_path / "open")
