"""The ballast: room that is there when the disk is full."""

from __future__ import annotations

import errno
import random
from pathlib import Path

import pytest

from ddb.protocol.messages import FreeSpace
from ddb.storage.ballast import Ballast
from ddb.storage.disk import fsync_directory
from ddb.tools.sim.disk import SimDisk

PATH = Path("/data/ballast")
SIZE = 64 << 10


def ballast(disk: SimDisk) -> Ballast:
    disk.make_directory(PATH.parent)
    return Ballast(disk, PATH, SIZE)


def test_the_ballast_is_released_in_steps_and_the_last_step_is_saved_for_a_restart() -> None:
    disk = SimDisk()
    one = ballast(disk)
    one.take()
    assert one.free_space is FreeSpace.EVERYTHING
    disk.room_bytes = 0
    rooms = []
    while one.give():
        rooms.append((one.free_space, disk.room_bytes))
    assert rooms[0] == (FreeSpace.WORKERS, SIZE // 32)
    assert dict(rooms)[FreeSpace.WORKERS] == SIZE // 2 and dict(rooms)[FreeSpace.REMOVALS] == SIZE * 3 // 4
    assert rooms[-1] == (FreeSpace.NOTHING, SIZE - SIZE // 32)
    one.close()
    ballast(disk)
    assert disk.room_bytes == SIZE, "a start may use all of it"


@pytest.mark.parametrize("seed", range(8))
def test_the_ballast_space_is_available_at_startup_after_a_power_failure(seed: int) -> None:
    disk = SimDisk()
    one = ballast(disk)
    one.take()
    fsync_directory(disk, PATH.parent)
    disk.crash(random.Random(seed))
    disk.room_bytes = 0  # somebody else took the rest before the start
    ballast(disk)
    assert disk.room_bytes == SIZE


@pytest.mark.parametrize("steps", range(16, 32))
def test_the_ballast_regrows_as_far_as_free_space_allows(steps) -> None:
    disk = SimDisk()
    one = ballast(disk)
    disk.room_bytes = steps * SIZE // 32 + 100
    one.take()
    assert (one.free_space, disk.room_bytes) == (FreeSpace.WORKERS, 100)
    disk.room_bytes = SIZE
    one.take()
    assert one.free_space is FreeSpace.EVERYTHING


@pytest.mark.parametrize(("grows", "steps"), [(True, [1, 4, 16]), (False, [1, 4, 16, 31])])
def test_ballast_space_is_lent_in_increasing_steps(grows, steps):
    disk = SimDisk()
    one = ballast(disk)
    one.take()
    disk.room_bytes = 0
    lent = []
    while one.lend(grows):
        lent.append(disk.room_bytes * 32 // SIZE)
    assert lent == steps and one.free_space is FreeSpace.EVERYTHING


@pytest.mark.parametrize(
    ("wanted_mib", "had_mib", "free_mib", "size_mib"),
    [
        (4, 0, 0, 4),  # the default size needs no free space
        (5, 5, 0, 5),  # nor does the size of the last start
        (20, 2, 22, 20),
        (20, 2, 21, 4),  # this would leave too little for data
        (20, 0, 6, 3),
        (20, 5, 0, 5),
        (20, 0, 0, 1),
    ],
)
def test_a_large_ballast_must_leave_space_for_data(monkeypatch, wanted_mib, had_mib, free_mib, size_mib):
    monkeypatch.setattr("ddb.storage.ballast.BALLAST_BYTES", 4 << 20)
    disk = SimDisk()
    disk.put(PATH, bytes(had_mib << 20))
    disk.room_bytes = free_mib << 20
    assert Ballast(disk, PATH, wanted_mib << 20).size_bytes == size_mib << 20


def test_lent_ballast_space_counts_as_reserved_until_reclaiming_it_fails():
    disk = SimDisk()
    one = ballast(disk)
    one.take()
    one.lend_all()
    assert not one.lend(keeps_half=True)
    assert (len(disk.content(PATH)), one.free_space) == (SIZE // 32, FreeSpace.EVERYTHING)
    disk.room_bytes = 0
    one.take()
    assert one.free_space is FreeSpace.NOTHING


def test_a_failed_reservation_keeps_no_space():
    disk = SimDisk()
    disk.fail("fdatasync", errno.ENOSPC)
    ballast(disk).take()
    assert disk.content(PATH) == b""


def test_a_closed_ballast_releases_its_file_handle_and_never_changes_size():
    disk = SimDisk()
    one = ballast(disk)
    disk.room_bytes = SIZE // 2
    one.take()
    assert disk.is_at(one.open_files()[PATH], PATH)
    one.close()
    one.close()
    assert one.open_files() == disk.handles == {}
    disk.room_bytes = SIZE
    one.take()
    assert not one.give() and len(disk.content(PATH)) == SIZE // 2
