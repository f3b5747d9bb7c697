"""The snapshot after a loss of power at every change of the disk: one whole checkpoint, whatever was being written."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from ddb.engine.snapshot_transfer import IncomingFile
from ddb.errors import CorruptStore, ReadOnly
from ddb.protocol.messages import InstallSnapshot
from ddb.storage import sqlite_snapshot
from ddb.storage.checkpoint_writer import Checkpoint
from ddb.store import Store
from ddb.tools.sim.disk import Crash, SimDisk, sqlite_error
from tests.support.state_machines import digest_of
from tests.support.stores import checkpoint, fill, put, remove

PATH = Path("/data/state.db")


def begun() -> tuple[SimDisk, Store]:
    """A store with a checkpoint at 1."""
    disk = SimDisk(random.Random(1))
    disk.make_directory(PATH.parent)
    one = Store.open(PATH, disk=disk)
    fill(one, 20)
    checkpoint(one, 1)
    return disk, one


def after_crashes(work: Callable[[SimDisk, Store], None]) -> list[int]:
    """Which checkpoint is there after a crash at each change of the disk that `work` makes; each is verified."""
    found: list[int] = []
    for seed in range(3):
        count = 0
        while True:
            disk, one = begun()
            disk.crash_at = disk.changes + count
            try:
                work(disk, one)
            except Crash:
                disk.crash(random.Random(seed))
            else:
                break
            again = Store.open(PATH, disk=disk)
            assert digest_of(again.rows()) == again.digest
            assert len(list(again.rows())) == again.key_count
            found.append(again.meta.applied)
            again.close()
            count += 1
    assert found, "there was something to interrupt"
    return found


def test_a_crash_at_any_point_in_a_checkpoint_leaves_the_old_or_new_state() -> None:
    def work(disk: SimDisk, one: Store) -> None:
        put(one, "key00001", b'"new"', 2)
        remove(one, "key00002")
        checkpoint(one, 2)

    assert set(after_crashes(work)) <= {1, 2}


@pytest.mark.slow
def test_a_crash_at_any_point_in_a_checkpoint_to_a_new_file_leaves_the_old_or_new_state() -> None:
    full = ReadOnly("The disk is full.")
    full.__cause__ = sqlite_error(sqlite3.SQLITE_FULL, "database or disk is full")

    def work(disk: SimDisk, one: Store) -> None:
        put(one, "long", b"1" * 50_000, 2)
        checkpoint(one, 2)
        remove(one, "long")
        with mock.patch.object(Checkpoint, "_write", side_effect=full):
            checkpoint(one, 3)

    assert set(after_crashes(work)) == {1, 2, 3}


def test_a_finished_checkpoint_survives_a_loss_of_power() -> None:
    for seed in range(5):
        disk, one = begun()
        put(one, "key00001", b'"new"', 2)
        remove(one, "key00002")
        checkpoint(one, 2)
        disk.crash(random.Random(seed))
        with Store.open(PATH, disk=disk) as again:
            assert (again.meta.applied, again.row("key00002")) == (2, None)


def test_a_crash_at_any_point_in_a_snapshot_install_leaves_the_old_or_new_state() -> None:
    source_disk, source = begun()
    put(source, "key00009", b'"theirs"', 5)
    checkpoint(source, 5)
    sqlite_snapshot.copy(source.disk, source.path, PATH.with_name("copy.db"))
    received = source_disk.content(PATH.with_name("copy.db"))

    def work(disk: SimDisk, one: Store) -> None:
        disk.put(PATH.with_name("incoming.db"), received)
        one.install(PATH.with_name("incoming.db"))

    assert set(after_crashes(work)) <= {1, 5}


def test_a_checkpoint_after_an_install_survives_a_loss_of_power() -> None:
    for seed in range(8):
        disk, one = begun()
        sqlite_snapshot.copy(disk, one.path, PATH.with_name("copy.db"))
        one.install(PATH.with_name("copy.db"))
        put(one, "later", b"1", 2)
        checkpoint(one, 2)
        disk.crash(random.Random(seed))
        with Store.open(PATH, disk=disk) as again:
            assert again.meta.applied == 2


@pytest.mark.parametrize("at", range(0, 12_000, 997))
def test_a_received_copy_with_a_changed_byte_is_refused(at: int) -> None:
    disk, one = begun()
    copy = sqlite_snapshot.copy(one.disk, one.path, PATH.with_name("copy.db"))
    content = bytearray(disk.content(copy.path))
    content[at % len(content)] ^= 1
    chunk = InstallSnapshot("", "", 0, 1, 0, 0, len(content), copy.sha256, b"")
    arriving = IncomingFile(disk, PATH.with_name("incoming.db"), chunk)
    arriving.write(bytes(content), 0)
    with pytest.raises(CorruptStore):
        arriving.verify()
