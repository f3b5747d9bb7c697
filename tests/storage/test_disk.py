"""The two disks behave alike: what is tested on the simulated one holds for the real one."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import itertools
import os
import random
import sqlite3
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from unittest import mock

import pytest

from ddb.storage import disk as real_disk
from ddb.storage.disk import (
    Disk,
    fsync_directory,
    read_file,
    remove_if_there,
    replace_durably,
    write_all,
)
from ddb.tools.sim.disk import SimDisk


def touch(disk: Disk, path: Path) -> None:
    disk.close(disk.open(path))


@pytest.fixture(params=[Disk, SimDisk])
def disk(request: pytest.FixtureRequest) -> Disk:
    one: Disk = request.param()
    return one


@pytest.fixture
def home(disk: Disk, tmp_path: Path) -> Path:
    """An empty directory on the disk."""
    home = tmp_path / "home"
    disk.make_directory(home)
    return home


@contextlib.contextmanager
def opened(disk: Disk, path: Path) -> Iterator[int]:
    handle = disk.open(path)
    try:
        yield handle
    finally:
        disk.close(handle)


def test_what_is_written_is_read(disk: Disk, home: Path) -> None:
    with opened(disk, home / "a") as handle:
        assert disk.size(handle) == 0 and disk.pread(handle, 5, 0) == b""
        assert disk.pwrite(handle, b"hello", 3) == 5
        disk.fdatasync(handle)
        disk.drop_cache(handle)
        assert disk.pread(handle, 100, 0) == b"\0\0\0hello"
        assert disk.pread(handle, 2, 4) == b"el" and disk.pread(handle, 2, 9) == b""
        disk.pwrite(handle, b"J", 3)
        disk.truncate(handle, 5)
        disk.truncate(handle, 7)
        assert (disk.size(handle), disk.pread(handle, 100, 0)) == (7, b"\0\0\0Je\0\0")
    assert read_file(disk, home / "a") == b"\0\0\0Je\0\0"


def test_files_can_be_created_renamed_removed_and_listed(disk: Disk, home: Path) -> None:
    for name in ("a", "b"):
        touch(disk, home / name)
    with opened(disk, home / "a") as handle:
        write_all(disk, handle, b"of a", 0)
        disk.rename(home / "a", home / "b")
        assert disk.pread(handle, 4, 0) == b"of a", "an open file outlives its name"
        disk.remove(home / "b")
        assert disk.pread(handle, 4, 0) == b"of a"
    disk.make_directory(home / "c" / "d")
    disk.make_directory(home / "c")
    touch(disk, home / "e")
    fsync_directory(disk, home)
    assert sorted(disk.list(home)) == ["c", "e"]
    found = [disk.exists(home / name) for name in ("a", "b", "c", "c/d", "e", "c/e")]
    assert found == [False, False, True, True, True, False]


def test_operations_on_a_missing_path_raise_file_not_found(disk: Disk, home: Path) -> None:
    missing = home / "missing"
    for attempt in (
        lambda: disk.remove(missing), lambda: disk.rename(missing, home / "a"), lambda: disk.open_to_read(missing),
        lambda: read_file(disk, missing), lambda: disk.list(missing),
        lambda: disk.open(missing / "a"), lambda: disk.open_directory(missing), lambda: disk.lock(missing / "lock"),
    ):  # fmt: skip
        with pytest.raises(FileNotFoundError, match="No such file or directory"):
            attempt()
    remove_if_there(disk, missing)
    assert disk.list(home) == []


def test_using_a_file_as_a_directory_or_vice_versa_raises_an_error(disk: Disk, home: Path) -> None:
    touch(disk, home / "a")
    with pytest.raises(FileExistsError):
        disk.make_directory(home / "a")
    with pytest.raises(NotADirectoryError):
        disk.make_directory(home / "a" / "b")
    with pytest.raises(IsADirectoryError):
        disk.open(home)


def test_using_a_closed_handle_raises_an_error(disk: Disk, home: Path) -> None:
    with opened(disk, home / "a") as handle:
        pass
    for attempt in (
        lambda: disk.pread(handle, 1, 0), lambda: disk.pwrite(handle, b"x", 0), lambda: disk.size(handle),
        lambda: disk.truncate(handle, 0), lambda: disk.fdatasync(handle), lambda: disk.fsync_dir(handle),
        lambda: disk.close(handle),
    ):  # fmt: skip
        with pytest.raises(OSError, match="Bad file descriptor"):
            attempt()


def test_a_read_only_handle_cannot_be_written_to(disk: Disk, home: Path) -> None:
    replace_durably(disk, home / "a", b"text")
    handle = disk.open_to_read(home / "a")
    try:
        assert disk.pread(handle, 10, 0) == b"text"
        with pytest.raises(OSError, match="Bad file descriptor"):
            disk.pwrite(handle, b"x", 0)
    finally:
        disk.close(handle)


def test_a_file_lock_is_exclusive_and_is_released_when_its_handle_is_closed(disk: Disk, home: Path) -> None:
    lock = disk.lock(home / "lock")
    with pytest.raises(BlockingIOError):
        disk.lock(home / "lock")
    disk.close(disk.lock(home / "other"))
    disk.close(lock)
    disk.close(disk.lock(home / "lock"))
    assert sorted(disk.list(home)) == ["lock", "other"]


def test_replace_durably_overwrites_the_old_file_and_any_leftover_temporary_file(disk: Disk, home: Path) -> None:
    path = home / "a.json"
    for content in (b"first, and long", b"second"):
        replace_durably(disk, path, content)
        assert read_file(disk, path) == content
    with opened(disk, path.with_suffix(".new")) as handle:
        write_all(disk, handle, b"longer than what comes next", 0)
    replace_durably(disk, path, b"third")
    assert read_file(disk, path) == b"third" and disk.list(home) == ["a.json"]


def test_write_all_continues_after_short_writes(home: Path, tmp_path: Path) -> None:
    class Short(Disk):
        def pwrite(self, handle: int, data: bytes, offset: int) -> int:
            return os.pwrite(handle, data[:3], offset)

    with opened(short := Short(), tmp_path / "a") as handle:
        write_all(short, handle, b"0123456789", 2)
        assert short.pread(handle, 20, 0) == b"\0\x000123456789"


def test_the_simulated_disk_overrides_every_public_method_of_the_real_disk() -> None:
    assert {name for name in vars(Disk) if not name.startswith("_")} <= vars(SimDisk).keys()


def test_a_database_opened_on_the_disk_supports_sqlite_transactions(disk: Disk, home: Path) -> None:
    path = home / "base.db"
    with pytest.raises(sqlite3.OperationalError, match="unable to open database file") as refused:
        disk.database(path)
    assert refused.value.sqlite_errorcode == sqlite3.SQLITE_CANTOPEN
    touch(disk, path)
    with contextlib.closing(disk.database(path)) as one, contextlib.closing(disk.database(path)) as other:
        one.execute("PRAGMA journal_mode=WAL")
        one.execute("CREATE TABLE t (a PRIMARY KEY, b)")
        one.execute("BEGIN IMMEDIATE")
        one.executemany("INSERT INTO t VALUES (?, ?)", [(i, str(i)) for i in range(3)])
        assert other.execute("SELECT count(*) FROM t").fetchone() == (0,)
        one.execute("COMMIT")
        assert list(other.execute("SELECT b FROM t WHERE a > ? ORDER BY a DESC", (0,))) == [("2",), ("1",)]
        one.execute("BEGIN")
        one.execute("DELETE FROM t")
        assert one.in_transaction
        one.execute("ROLLBACK")
        assert other.execute("SELECT count(*) FROM t").fetchall() == [(3,)]
        with pytest.raises(sqlite3.IntegrityError):
            other.execute("INSERT INTO t VALUES (1, 'twice')")
        assert one.execute("PRAGMA synchronous").fetchone() == (2,)
        assert one.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0] == 0


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> SimpleQueue[str]:
    """The names of the files that the real disk has synced."""
    done: SimpleQueue[str] = SimpleQueue()

    def fdatasync(handle: int) -> None:
        done.put(Path(os.readlink(f"/proc/self/fd/{handle}")).name)

    monkeypatch.setattr("ddb.storage.disk._fdatasync", fdatasync)
    monkeypatch.setattr("ddb.storage.disk.FLUSH_EVERY_S", 0.001)
    return done


def wal_database(path: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.execute("PRAGMA journal_mode=WAL")
    connection.execute("CREATE TABLE t (a)")
    return connection


def await_synced(syncs: SimpleQueue[str], name: str) -> None:
    while syncs.get(timeout=10) != name:
        pass


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="this system does not name its descriptors")
def test_what_is_written_to_a_database_goes_to_the_medium_a_little_at_a_time(
    tmp_path: Path, syncs: SimpleQueue[str]
) -> None:
    disk, path = Disk(), tmp_path / "db"
    before = threading.active_count()
    with opened(disk, path) as handle:
        with disk.flushing(path, handle):
            await_synced(syncs, "db")  # it may have no write-ahead log yet
        with contextlib.closing(wal_database(path)) as connection, disk.flushing(path, handle):
            connection.execute("BEGIN")
            connection.execute("INSERT INTO t VALUES (1)")
            for name in ("db-wal", "db", "db-wal", "db"):
                await_synced(syncs, name)
            connection.execute("COMMIT")
    assert threading.active_count() == before


def test_flushing_keeps_sqlites_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With a closed descriptor of the database, POSIX would take them away, and another program could write as well."""
    monkeypatch.setattr("ddb.storage.disk.FLUSH_EVERY_S", 0.001)
    disk, path = Disk(), tmp_path / "db"
    with opened(disk, path) as handle, contextlib.closing(wal_database(path)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        for _ in range(2):
            with disk.flushing(path, handle):
                connection.execute("INSERT INTO t VALUES (1)")
        script = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0, isolation_level=None).execute('BEGIN IMMEDIATE')"
        other = subprocess.run([sys.executable, "-c", script, str(path)], capture_output=True, text=True, check=False)
        assert "database is locked" in other.stderr


def test_a_background_flush_error_is_raised_without_masking_another_exception(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk, path, failed = Disk(), tmp_path / "db", threading.Event()
    handle = disk.open(path)

    def fdatasync(handle: int) -> None:
        failed.set()
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr("ddb.storage.disk._fdatasync", fdatasync)
    monkeypatch.setattr("ddb.storage.disk.FLUSH_EVERY_S", 0.001)
    with pytest.raises(OSError, match=r"Input/output error.*db"), disk.flushing(path, handle):
        assert failed.wait(10)
    failed.clear()
    with pytest.raises(ZeroDivisionError), disk.flushing(path, handle):
        assert failed.wait(10)
        raise ZeroDivisionError
    disk.close(handle)


def test_background_flushing_is_a_no_op_on_the_simulated_disk(tmp_path: Path) -> None:
    with SimDisk().flushing(tmp_path / "db", 1):
        pass


@pytest.mark.parametrize("refuses", [True, False], ids=["it says so", "it makes a sparse file"])
def test_space_is_allocated_even_if_the_file_system_does_not_support_fallocate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refuses: bool
) -> None:
    def allocate(handle: int, offset: int, size: int) -> None:
        if refuses:
            raise OSError(errno.EOPNOTSUPP, "Operation not supported")
        os.ftruncate(handle, size)

    monkeypatch.setattr(os, "posix_fallocate", allocate, raising=False)
    disk = Disk()
    handle = disk.open(tmp_path / "f")
    disk.allocate(handle, 10_000)
    disk.close(handle)
    content = (tmp_path / "f").read_bytes()
    assert len(content) == 10_000 <= len(zlib.compress(content)), "a file system that compresses needs as much"


@pytest.mark.parametrize(("error", "synced_by"), [(None, []), (errno.ENOTSUP, ["fsync"]), (errno.EIO, None)])
def test_macos_is_asked_to_empty_the_cache_of_the_disk(
    error: int | None, synced_by: list[str] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a file system that can't do it gets a plain fsync. After a real failure, a second try proves nothing."""
    plain = list[str]()

    def full_fsync(handle: int, command: int) -> None:
        assert (handle, command) == (7, 51)
        if error is not None:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", full_fsync)
    monkeypatch.setattr(os, "fsync", lambda handle: plain.append("fsync"))
    with contextlib.nullcontext() if synced_by is not None else pytest.raises(OSError, match="Input/output"):
        real_disk._full_fsync(7)
    assert plain == (synced_by or [])


def test_blocks_reserved_by_btrfs_do_not_count_as_free_even_for_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    btrfs = os.statvfs_result((4096, 4096, 250_000, 140_000, 10_000, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: btrfs)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert Disk().free_bytes(tmp_path) == 10_000 * 4096


DEVICES = itertools.count(1)  # the answer for a device is cached, so each test needs its own


@pytest.mark.parametrize(
    ("differences", "free_mib"),
    [
        ({}, 84),
        ({"user": 1000}, 50),
        ({"owner of /proc": 65534}, 50),
        ({"mount": "xfs /dev/b rw"}, 50),
        ({"mount": "ext4 /dev/b rw,resuid=7"}, 50),
        ({"mount": None}, 50),
        ({"mount": "overlay overlay rw", "inodes": 0}, 50),
        ({"unused_mib": 60}, 50),
    ],
    ids=str,
)
def test_only_the_real_root_may_use_the_blocks_that_ext4_reserves(differences, free_mib):
    host = {"user": 0, "owner of /proc": 0, "mount": "ext4 /dev/b rw", "inodes": 9, "unused_mib": 100} | differences
    minor = next(DEVICES)
    mounts = "1 0 0:0 / /tmp rw - tmpfs tmpfs rw\n"
    if host["mount"]:
        mounts += f"2 0 120:{minor} / /data rw - {host['mount']}\n"
    space = SimpleNamespace(
        f_frsize=1 << 20, f_blocks=999, f_bfree=host["unused_mib"], f_bavail=50, f_files=host["inodes"]
    )
    status = SimpleNamespace(st_uid=host["owner of /proc"], st_dev=os.makedev(120, minor))
    with (
        mock.patch.multiple(os, statvfs=lambda path: space, stat=lambda path: status, geteuid=lambda: host["user"]),
        mock.patch.object(Path, "read_bytes", lambda path: mounts.encode()),
    ):
        assert Disk().free_bytes(Path("/data")) == free_mib << 20


def test_the_name_of_each_new_directory_is_synced(tmp_path):
    disk, durable = Disk(), set()
    disk.fsync_dir = lambda handle: durable.update(os.listdir(handle))
    disk.make_directory(tmp_path / "a" / "b")
    assert durable == {"a", "b"}


def test_a_replaced_file_survives_a_power_cut_and_leaves_no_handle_open():
    disk, path = SimDisk(), Path("/data/a")
    for seed in range(10):
        disk.put(path, b"old")
        replace_durably(disk, path, b"new")
        assert read_file(disk, path, 1, 1) == b"e" and disk.handles == {}
        disk.crash(random.Random(seed))
        assert disk.content(path) == b"new"


@pytest.mark.parametrize(("make", "mode"), [(Path.mkdir, 0o700), (Path.touch, 0o600)])
def test_only_the_owner_may_use_a_private_path(tmp_path, make, mode):
    path = tmp_path / "a"
    make(path)
    path.chmod(0o755)
    Disk().make_private(path)
    assert path.stat().st_mode & 0o777 == mode


def test_a_handle_tells_whether_its_file_was_moved_or_deleted(disk, home):
    with opened(disk, home / "a") as handle:
        assert disk.is_at(handle, home / "a")
        disk.rename(home / "a", home / "b")
        assert disk.has_name(handle) and not disk.is_at(handle, home / "a")
        replace_durably(disk, home / "b", b"another")
        assert not disk.has_name(handle) and not disk.is_at(handle, home / "b")


def test_each_deletion_lowers_the_number_of_files_left(disk, home):
    touch(disk, home / "a")
    before = disk.files_left(home)
    disk.remove(home / "a")
    assert 0 <= disk.files_left(home) == before - 1


@pytest.fixture
def unclosed(monkeypatch):
    """The descriptors that were opened during the test, and are still open."""
    handles = set()

    def open_and_note(*arguments):
        handle = os.open(*arguments)
        handles.add(handle)
        return handle

    def close(handle):
        handles.remove(handle)
        os.close(handle)

    monkeypatch.setattr(real_disk, "os", SimpleNamespace(**vars(os) | {"open": open_and_note, "close": close}))
    return handles


def test_a_refused_lock_leaks_no_descriptor(tmp_path, unclosed):
    lock = Disk().lock(tmp_path / "lock")
    with pytest.raises(BlockingIOError):
        Disk().lock(tmp_path / "lock")
    Disk().close(lock)
    assert not unclosed


def test_flushing_begins_with_the_write_ahead_log_and_leaks_no_descriptor(tmp_path, monkeypatch, unclosed):
    disk, synced, others = Disk(), SimpleQueue(), set(threading.enumerate())
    touch(disk, tmp_path / "db-wal")
    monkeypatch.setattr("ddb.storage.disk._fdatasync", lambda handle: synced.put(os.fstat(handle).st_ino))
    monkeypatch.setattr("ddb.storage.disk.FLUSH_EVERY_S", 0.001)
    with opened(disk, tmp_path / "db") as handle:
        with disk.flushing(tmp_path / "db", handle):
            (flusher,) = [thread for thread in set(threading.enumerate()) - others if thread.name == "flusher"]
            assert flusher.daemon, "a hanging disk must not block the exit"
            for name in ("db-wal", "db"):
                assert synced.get(timeout=10) == (tmp_path / name).stat().st_ino
        assert not flusher.is_alive(), "it could miss a failure, or use a closed handle"
    assert not unclosed


def test_short_reads_are_continued(tmp_path, monkeypatch):
    (tmp_path / "a").write_bytes(b"0123456789")
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda handle, count, offset: pread(handle, min(count, 3), offset))
    assert read_file(Disk(), tmp_path / "a", 1, 7) == b"1234567"


@pytest.mark.skipif(sys.platform != "linux", reason="this system can't drop a file from its cache")
def test_the_cache_of_the_whole_file_is_dropped_if_the_system_can_do_that(monkeypatch):
    advice = []
    monkeypatch.setattr(os, "posix_fadvise", lambda *arguments: advice.append(arguments))
    Disk().drop_cache(7)
    monkeypatch.delattr(os, "posix_fadvise")
    Disk().drop_cache(8)
    assert advice == [(7, 0, 0, os.POSIX_FADV_DONTNEED)]


def test_nothing_is_written_if_the_file_system_reserves_the_space(tmp_path):
    with (
        opened(Disk(), tmp_path / "a") as handle,
        mock.patch.object(os, "posix_fallocate", lambda handle, _, size: os.ftruncate(handle, size), create=True),
        mock.patch.object(os, "fstat", lambda handle: SimpleNamespace(st_blocks=1)),
    ):
        Disk().allocate(handle, 512)
    assert (tmp_path / "a").read_bytes() == bytes(512)


def test_an_allocation_fails_on_a_full_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "posix_fallocate", mock.Mock(side_effect=OSError(errno.ENOSPC, "full")), raising=False)
    with opened(Disk(), tmp_path / "a") as handle, pytest.raises(OSError, match="full"):
        Disk().allocate(handle, 512)


def test_a_connection_may_be_handed_to_a_worker_thread(tmp_path):
    touch(Disk(), tmp_path / "db")
    with contextlib.closing(Disk().database(tmp_path / "db")) as connection, ThreadPoolExecutor(1) as worker:
        assert worker.submit(connection.execute, "SELECT 1").result().fetchall() == [(1,)]


def test_a_pause_gives_other_threads_time_to_run():
    began_at = time.perf_counter()
    real_disk.pause(4)
    assert time.perf_counter() - began_at > 3 * real_disk.PAUSE_S
