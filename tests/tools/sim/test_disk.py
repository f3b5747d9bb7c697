"""The simulated disk loses what a real one may lose, and no more. Databases on it behave as with SQLite."""

from __future__ import annotations

import contextlib
import errno
import random
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ddb.discovery.founder_grant import Grant, GrantFile
from ddb.storage.disk import Disk, fsync_directory, read_file, remove_if_there, replace_durably, write_all
from ddb.tools.sim.disk import Crash, SimConnection, SimDisk
from tests.support.processes import REPOSITORY, environment

HOME = Path("/data/n1")
FILE = HOME / "file"
BASE = HOME / "state.db"
SEEDS = range(60)


made: list[SimDisk] = []


@pytest.fixture(autouse=True)
def closed() -> Iterator[None]:
    """Close what a test has left open."""
    yield
    while made:
        made.pop().wipe()


def home() -> SimDisk:
    disk = SimDisk()
    disk.make_directory(HOME)
    made.append(disk)
    return disk


def synced(disk: SimDisk, content: bytes, path: Path = FILE) -> int:
    """Create a durable file. Returns its handle."""
    handle = disk.open(path)
    write_all(disk, handle, content, 0)
    disk.fdatasync(handle)
    fsync_directory(disk, path.parent)
    return handle


def after_crashes(work: Callable[[SimDisk], object], path: Path = FILE) -> set[bytes | None]:
    """What the file may hold after `work` and a loss of power. None means that it is gone."""
    found: set[bytes | None] = set()
    for seed in SEEDS:
        disk = home()
        work(disk)
        disk.crash(random.Random(seed))
        found.add(disk.content(path) if disk.exists(path) else None)
    return found


# --- files


def test_what_was_synced_survives_every_crash() -> None:
    assert after_crashes(lambda disk: synced(disk, b"kept")) == {b"kept"}


def test_what_was_not_synced_survives_wholly_in_part_or_not_at_all() -> None:
    def work(disk: SimDisk) -> None:
        disk.pwrite(synced(disk, b"a" * 48), b"b" * 48, 0)

    found = after_crashes(work)
    assert {b"a" * 48, b"b" * 48} < found
    assert b"a" * 16 + b"b" * 16 + b"a" * 16 in found, "in any order"
    assert all(content and len(set(content[i : i + 16])) == 1 for content in found for i in (0, 16, 32))


def test_a_crash_may_keep_the_new_file_size_but_lose_the_data() -> None:
    found = after_crashes(lambda disk: disk.pwrite(synced(disk, b"a" * 16), b"b" * 16, 16))
    assert found == {b"a" * 16, b"a" * 16 + bytes(16), b"a" * 16 + b"b" * 16}


def test_a_name_that_was_not_synced_may_be_lost() -> None:
    def work(disk: SimDisk) -> None:
        handle = disk.open(FILE)
        disk.pwrite(handle, b"x", 0)
        disk.fdatasync(handle)

    assert after_crashes(work) == {None, b"x"}


def test_a_rename_without_a_sync_of_the_directory_may_be_undone() -> None:
    def work(disk: SimDisk) -> None:
        synced(disk, b"old")
        synced(disk, b"new", HOME / "beside")
        disk.rename(HOME / "beside", FILE)

    assert after_crashes(work) == {b"old", b"new"}

    def synced_work(disk: SimDisk) -> None:
        work(disk)
        fsync_directory(disk, HOME)

    assert after_crashes(synced_work) == {b"new"}


def test_a_missing_file_or_directory_raises_file_not_found() -> None:
    with pytest.raises(FileNotFoundError):
        SimDisk().open(FILE)
    with pytest.raises(FileNotFoundError):
        home().open_to_read(FILE)
    with pytest.raises(FileNotFoundError):
        home().remove(FILE)


def test_a_directory_lists_files_and_directories_sorted() -> None:
    disk = home()
    for name in ("b", "a", "log/00000001.log"):
        disk.put(HOME / name, b"")
    assert disk.list(HOME) == ["a", "b", "log"]
    assert disk.exists(HOME / "log") and not disk.exists(HOME / "c")


def test_a_durable_replace_leaves_the_old_or_new_content_at_every_crash_point() -> None:
    found: list[bytes] = []
    for crash_at in range(20):
        for seed in range(10):
            disk = home()
            replace_durably(disk, FILE, b"the old content, of some sectors")
            disk.changes, disk.crash_at = 0, crash_at
            with contextlib.suppress(Crash):
                replace_durably(disk, FILE, b"the new content, of some sectors")
            disk.crash(random.Random(seed))
            found.append(read_file(disk, FILE)[4:7])
    assert set(found) == {b"old", b"new"}


# --- crashes and restarts


def test_a_disk_that_is_down_refuses_everything_until_it_is_started() -> None:
    disk = home()
    handle = synced(disk, b"x")
    directory = disk.open_directory(HOME)
    connection = database(disk)
    disk.crash_at = disk.changes
    with pytest.raises(Crash):
        disk.truncate(handle, 0)
    before = disk.changes
    for attempt in (
        lambda: disk.open(FILE), lambda: disk.pwrite(handle, b"y", 0), lambda: disk.pread(handle, 1, 0),
        lambda: disk.fdatasync(handle), lambda: disk.size(handle), lambda: disk.rename(FILE, BASE),
        lambda: disk.remove(FILE), lambda: remove_if_there(disk, FILE), lambda: disk.list(HOME),
        lambda: disk.exists(FILE), lambda: disk.fsync_dir(directory), lambda: disk.close(handle),
        lambda: disk.lock(FILE), lambda: disk.database(FILE), lambda: connection.execute("SELECT 1"),
        lambda: connection.executemany("INSERT INTO t VALUES (?)", [(1,)]), lambda: connection.backup(connection),
        lambda: disk.make_directory(HOME / "log"), lambda: disk.open_to_read(FILE), lambda: disk.drop_cache(handle),
    ):  # fmt: skip
        with pytest.raises(Crash):
            attempt()
    connection.close()
    assert disk.changes == before
    disk.crash(random.Random(1))
    assert disk.content(FILE) == b"x"


def test_a_write_interrupted_by_a_crash_may_or_may_not_persist() -> None:
    def work(disk: SimDisk) -> None:
        handle = synced(disk, b"")
        disk.crash_at = disk.changes
        with pytest.raises(Crash):
            disk.pwrite(handle, b"x" * 16, 0)

    assert after_crashes(work) == {b"", bytes(16), b"x" * 16}


def test_a_restarted_process_sees_unsynced_data_and_a_later_crash_may_lose_it() -> None:
    disk = home()
    handle = synced(disk, b"a" * 16)
    disk.pwrite(handle, b"b" * 16, 0)
    disk.restart(random.Random(1))
    assert disk.content(FILE) == b"b" * 16
    assert disk.names[FILE].durable == b"a" * 16
    with pytest.raises(OSError, match="Bad file descriptor"):
        disk.pwrite(handle, b"c", 0)


@pytest.mark.parametrize("ending", ["close", "restart", "crash"])
def test_a_lock_ends_with_its_process(ending: str) -> None:
    disk = home()
    handle = disk.lock(HOME / "lock")
    with pytest.raises(BlockingIOError):
        disk.lock(HOME / "lock")
    if ending == "close":
        disk.close(handle)
    else:
        getattr(disk, ending)(random.Random(1))
    disk.lock(HOME / "lock")


# --- failures


def test_after_a_failed_fdatasync_the_next_one_succeeds_and_the_data_are_lost() -> None:
    disk = home()
    handle = synced(disk, b"a" * 16)
    disk.fail("fdatasync", errno.EIO, times=1)
    disk.pwrite(handle, b"b" * 32, 0)
    with pytest.raises(OSError, match="fdatasync"):
        disk.fdatasync(handle)
    disk.fdatasync(handle)
    assert disk.content(FILE) == b"b" * 32, "it is still visible"
    disk.restart(random.Random(1))
    assert disk.content(FILE) == b"b" * 32, "also to the next process"
    disk.crash(random.Random(1))
    assert disk.content(FILE) == b"a" * 16 + bytes(16), "but it is not on the disk"


def test_a_failed_fdatasync_may_lose_part_of_the_data() -> None:
    found = set()
    for seed in SEEDS:
        disk = SimDisk(random.Random(seed))
        disk.put(FILE, b"a" * 48)
        handle = disk.open(FILE)
        disk.pwrite(handle, b"b" * 48, 0)
        disk.fail("fdatasync", errno.EIO)
        with pytest.raises(OSError):
            disk.fdatasync(handle)
        found.add(bytes(disk.names[FILE].durable))
    assert {b"a" * 48, b"b" * 48} < found


def test_dropping_the_cache_reveals_data_lost_by_a_failed_fdatasync() -> None:
    disk = home()
    handle = synced(disk, b"a" * 16)
    disk.fail("fdatasync", errno.EIO, times=1)
    disk.pwrite(handle, b"b" * 16, 8)
    with pytest.raises(OSError):
        disk.fdatasync(handle)
    disk.pwrite(handle, b"c" * 4, 12)
    disk.drop_cache(handle)
    assert disk.content(FILE) == b"a" * 12 + b"c" * 4 + bytes(8)


def test_only_the_chosen_calls_fail() -> None:
    disk = home()
    one, other = synced(disk, b"", HOME / "1.log"), synced(disk, b"", HOME / "identity.json")
    disk.fail("fdatasync", errno.EIO, path="*.log", nth=3, times=2)
    failed = []
    for i in range(1, 7):
        disk.fdatasync(other)
        try:
            disk.fdatasync(one)
        except OSError as error:
            failed.append((i, error.errno, error.filename))
    assert failed == [(3, errno.EIO, str(HOME / "1.log")), (4, errno.EIO, str(HOME / "1.log"))]


def test_a_full_disk_accepts_partial_writes_and_reclaims_deleted_space() -> None:
    disk = home()
    disk.room_bytes = 10
    handle = disk.open(FILE)
    assert disk.pwrite(handle, b"x" * 8, 0) == 8
    assert disk.pwrite(handle, b"y" * 8, 4) == 6
    with pytest.raises(OSError, match="No space left"):
        disk.pwrite(handle, b"z", 10)
    assert disk.pwrite(handle, b"z" * 10, 0) == 10, "existing bytes can be overwritten"
    disk.truncate(handle, 6)
    assert disk.room_bytes == 4
    disk.remove(FILE)
    assert disk.room_bytes == 10


def test_a_flipped_bit_survives_a_crash() -> None:
    disk = home()
    synced(disk, b"some content")
    offset = disk.flip(FILE, random.Random(3))
    assert offset is not None
    damaged = disk.content(FILE)
    assert [i for i in range(12) if damaged[i] != b"some content"[i]] == [offset]
    assert (damaged[offset] ^ b"some content"[offset]).bit_count() == 1
    disk.crash(random.Random(3))
    assert disk.content(FILE) == damaged
    synced(disk, b"", HOME / "empty")
    assert disk.flip(HOME / "empty", random.Random(3)) is None


# --- databases


def database(disk: SimDisk, path: Path = BASE) -> SimConnection:
    """A connection to a database with a table."""
    if not disk.exists(path):
        disk.put(path, b"")
        with contextlib.closing(disk.database(path)) as connection:
            connection.execute("CREATE TABLE t (a)")
    connection = disk.database(path)
    assert isinstance(connection, SimConnection)
    return connection


def rows(disk: SimDisk, path: Path = BASE) -> list[int]:
    with contextlib.closing(disk.database(path)) as connection:
        return [a for (a,) in connection.execute("SELECT a FROM t ORDER BY a")]


def test_what_was_committed_survives_and_what_was_not_does_not() -> None:
    for seed in SEEDS:
        disk = home()
        connection = database(disk)
        connection.execute("INSERT INTO t VALUES (1)")
        connection.execute("BEGIN")
        connection.execute("INSERT INTO t VALUES (2)")
        connection.executemany("INSERT INTO t VALUES (?)", [(3,), (4,)])
        if seed % 2:
            connection.execute("COMMIT")
        disk.crash(random.Random(seed))
        assert rows(disk) == ([1, 2, 3, 4] if seed % 2 else [1])


def test_a_transaction_sees_what_it_has_written_and_nobody_else_does() -> None:
    disk = home()
    connection, question = database(disk), "SELECT count(*) FROM t"
    connection.execute("BEGIN")
    assert connection.execute(question).fetchone() == (0,)
    connection.execute("INSERT INTO t VALUES (1)")
    assert connection.execute(question).fetchone() == (1,)
    connection.executemany("INSERT INTO t VALUES (?)", [(2,), (3,)])
    assert connection.execute(question).fetchone() == (3,) and rows(disk) == []
    connection.execute("ROLLBACK")
    assert connection.execute(question).fetchone() == (0,)


def test_only_a_commit_that_writes_counts_as_a_disk_change() -> None:
    disk = home()
    connection = database(disk)
    before = disk.changes
    for sql in ("SELECT * FROM t", "PRAGMA journal_mode=WAL", "BEGIN", "INSERT INTO t VALUES (1)", "ROLLBACK", "BEGIN",
                "COMMIT", "DELETE FROM t WHERE a = 7", "BEGIN IMMEDIATE", "INSERT INTO t VALUES (2)"):  # fmt: skip
        connection.execute(sql)
        assert disk.changes == before
    connection.execute("COMMIT")
    assert (disk.changes, disk.calls["commit"]) == (before + 1, 2)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["crash", "restart"])
def test_a_commit_interrupted_by_a_crash_is_atomic(ending: str) -> None:
    found = []
    for seed in SEEDS:
        disk = home()
        connection = database(disk)
        connection.execute("BEGIN")
        connection.executemany("INSERT INTO t VALUES (?)", [(i,) for i in range(1000)])
        disk.crash_at = disk.changes
        with pytest.raises(Crash):
            connection.execute("COMMIT")
        getattr(disk, ending)(random.Random(seed))
        found.append(len(rows(disk)))
    assert set(found) == {0, 1000}


@pytest.mark.slow
def test_a_commit_visible_after_a_restart_may_still_be_lost_in_a_later_crash() -> None:
    found = []
    for seed in range(200):
        disk = home()
        connection = database(disk)
        disk.crash_at = disk.changes
        with pytest.raises(Crash):
            connection.executemany("INSERT INTO t VALUES (?)", [(i,) for i in range(1000)])
        rng = random.Random(seed)
        disk.restart(rng)
        seen = len(rows(disk))
        disk.crash(rng)
        found.append((seen, len(rows(disk))))
    assert set(found) == {(0, 0), (1000, 0), (1000, 1000)}


@pytest.mark.slow
def test_with_synchronous_off_a_crash_may_leave_a_partial_commit() -> None:
    found = set()
    for seed in SEEDS:
        disk = home()
        connection = database(disk)
        connection.execute("PRAGMA synchronous=OFF")
        connection.executemany("INSERT INTO t VALUES (?)", [(i,) for i in range(1000)])
        whole = disk.content(BASE)
        disk.crash(random.Random(seed))
        found.add("all" if disk.content(BASE) == whole else "some")
    assert found == {"all", "some"}


def test_connections_see_the_commits_of_each_other() -> None:
    disk = home()
    one, other = database(disk), database(disk)
    one.execute("INSERT INTO t VALUES (1)")
    assert other.execute("SELECT a FROM t").fetchall() == [(1,)]
    other.execute("BEGIN")
    reading = other.execute("SELECT a FROM t")
    one.execute("INSERT INTO t VALUES (2)")
    assert reading.fetchone() == (1,) and reading.fetchone() is None
    assert other.execute("SELECT count(*) FROM t").fetchone() == (1,), "a transaction sees one state"
    other.execute("COMMIT")
    assert other.execute("SELECT count(*) FROM t").fetchone() == (2,)


def test_of_two_writers_at_once_the_second_is_refused() -> None:
    disk = home()
    one, other = database(disk), database(disk)
    for connection in (one, other):
        connection.execute("BEGIN")
    one.execute("INSERT INTO t VALUES (1)")
    other.execute("INSERT INTO t VALUES (2)")
    one.execute("COMMIT")
    with pytest.raises(sqlite3.OperationalError, match="locked") as refused:
        other.execute("COMMIT")
    assert refused.value.sqlite_errorcode == sqlite3.SQLITE_BUSY
    assert [a for (a,) in other.execute("SELECT a FROM t")] == [1]


def test_a_full_disk_fails_a_commit_as_sqlite_does() -> None:
    disk = home()
    connection = database(disk)
    disk.room_bytes = 5000
    connection.execute("BEGIN")
    connection.executemany("INSERT INTO t VALUES (?)", [("x" * 100,) for _ in range(100)])
    with pytest.raises(sqlite3.OperationalError, match="full") as refused:
        connection.execute("COMMIT")
    assert refused.value.sqlite_errorcode == sqlite3.SQLITE_FULL
    assert not connection.in_transaction and rows(disk) == []
    assert disk.room_bytes == 5000
    connection.execute("INSERT INTO t VALUES (1)")
    assert rows(disk) == [1]


def test_a_failed_commit_may_be_visible_after_a_restart() -> None:
    found = []
    for seed in SEEDS:
        disk = home()
        connection = database(disk)
        disk.fail("commit", errno.EIO, path="*.db")
        with pytest.raises(sqlite3.OperationalError, match="disk I/O error") as failed:
            connection.execute("INSERT INTO t VALUES (1)")
        assert failed.value.sqlite_errorcode == sqlite3.SQLITE_IOERR_FSYNC
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
        disk.restart(random.Random(seed))
        found.append(rows(disk))
    assert [] in found and [1] in found


def test_a_non_database_file_is_rejected_as_in_real_sqlite(tmp_path: Path) -> None:
    for content in (b"half", b"half a database" * 500):
        (tmp_path / "base").write_bytes(content)
        disk = home()
        disk.put(BASE, content)
        codes = []
        for one in (Disk().database(tmp_path / "base"), disk.database(BASE)):
            with contextlib.closing(one), pytest.raises(sqlite3.DatabaseError) as refused:
                one.execute("SELECT * FROM sqlite_master")
            codes.append(refused.value.sqlite_errorcode)
        assert codes == [sqlite3.SQLITE_NOTADB] * 2


def test_a_missing_database_is_not_created() -> None:
    with pytest.raises(sqlite3.OperationalError, match="unable to open") as refused:
        home().database(BASE)
    assert refused.value.sqlite_errorcode == sqlite3.SQLITE_CANTOPEN


def test_a_backup_is_the_same_database() -> None:
    disk = home()
    with contextlib.closing(database(disk)) as source, contextlib.closing(database(disk, HOME / "copy.db")) as target:
        source.executemany("INSERT INTO t VALUES (?)", [(i,) for i in range(500)])
        target.execute("INSERT INTO t VALUES (-1)")
        source.backup(target)
        assert target.execute("SELECT count(*) FROM t").fetchone() == (500,)
    assert rows(disk, HOME / "copy.db") == list(range(500))


def test_a_dead_process_leaves_no_connection_open() -> None:
    disk = home()
    connection = database(disk)
    disk.restart(random.Random(1))
    assert not disk.connections
    with pytest.raises(sqlite3.ProgrammingError, match="closed"):
        connection.execute("SELECT 1")


def test_registry_state_is_durable_once_it_has_been_read() -> None:
    found = set()
    for crash_at in range(8):
        disk = SimDisk()
        file = GrantFile(HOME, disk)
        disk.changes, disk.crash_at = 0, crash_at
        with contextlib.suppress(Crash):
            file.save(Grant("c", "id1"))
        disk.restart(random.Random(1))
        seen = GrantFile(HOME, disk).load()
        for seed in range(10):
            disk.crash(random.Random(seed))
            assert GrantFile(HOME, disk).load() == seen
        found.add(None if seen is None else seen.cluster)
    assert found == {None, "c"}


# --- determinism

TRACE = """
import errno, random
from pathlib import Path
from ddb.tools.sim.disk import Crash, SimDisk
home, trace = Path("/data"), []
for seed in range(30):
    rng = random.Random(seed)
    disk = SimDisk(rng)
    disk.make_directory(home)
    disk.on_change = lambda operation, path: trace.append((operation, str(path)))
    disk.fail("fdatasync", errno.EIO, nth=rng.randint(1, 9), times=1)
    disk.crash_at = rng.randint(1, 60)
    try:
        for i in range(20):
            handle = disk.open(home / f"file{rng.randrange(6)}")
            disk.pwrite(handle, rng.randbytes(60), rng.randrange(60))
            if rng.random() < 0.5:
                try:
                    disk.fdatasync(handle)
                except OSError:
                    trace.append("failed")
            disk.rename(home / disk.list(home)[0], home / f"file{rng.randrange(9)}")
            if rng.random() < 0.3:
                disk.fsync_dir(disk.open_directory(home))
    except Crash:
        trace.append("crash")
    disk.crash(rng)
    trace.append([(name, disk.content(home / name)) for name in disk.list(home)])
    trace.append(rng.random())
print(trace)
"""


@pytest.mark.slow
def test_the_disk_is_deterministic_regardless_of_the_python_hash_seed() -> None:
    traces = {
        subprocess.run(
            [sys.executable, "-c", TRACE],
            env=environment(PYTHONHASHSEED=hash_seed),
            cwd=REPOSITORY,
            capture_output=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2", "3")
    }
    assert len(traces) == 1
    assert b"crash" in traces.pop()
