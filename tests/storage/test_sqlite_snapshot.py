"""The snapshot as a whole file: how it is opened, replaced, verified and copied, and what its errors mean."""

import hashlib
import json
import random
import sqlite3
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import pytest

from ddb.errors import CorruptStore, ReadOnly, StartupError
from ddb.storage import sqlite_history, sqlite_snapshot
from ddb.storage.disk import Disk
from ddb.storage.sqlite_history import Kept
from ddb.storage.sqlite_snapshot import FORMAT, Meta, verify
from ddb.tools.sim.disk import Crash, SimDisk, sqlite_error
from tests.support.snapshot_files import (
    KEY,
    WatchedDisk,
    change,
    checkpoint_with,
    other_program,
    set_record,
    tables_in_memory,
    watched_store,
)
from tests.support.stores import CONFIGURATION, checkpoint, put

PATH = Path("/data/state.db")
NEW = Path("/data/incoming.db")
WAL = Path("/data/state.db-wal")


@pytest.fixture
def store(tmp_path):
    """A store at revision 3, with three keys, their history, and a system record."""
    with watched_store(tmp_path) as opened:
        set_record(opened, KEY, b"1")
        checkpoint_with(opened, [change(rev, put(opened, key, b"1", rev), key=key) for rev, key in enumerate("abc", 1)])
        yield opened


# ------------------------------------------------------------- connections


@pytest.mark.parametrize(
    ("pragma", "default", "needed"),
    [
        ("synchronous", 1, 2),
        ("fullfsync", 0, 1),
        ("cell_size_check", 0, 1),
        ("trusted_schema", 1, 0),
        ("secure_delete", 1, 0),
    ],
)
def test_a_connection_does_not_rely_on_the_defaults_that_sqlite_was_built_with(pragma, default, needed):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"PRAGMA {pragma}={default}")
        disk = Disk()
        disk.database = lambda path: connection
        setting = sqlite_snapshot.connect(disk, PATH).execute(f"PRAGMA {pragma}").fetchone()
    assert setting == (needed,) or (pragma == "trusted_schema" and sqlite3.sqlite_version_info < (3, 31))


def test_an_sqlite_that_is_too_old_is_refused(monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 24, 9))
    with pytest.raises(StartupError, match=r"3\.25"):
        sqlite_snapshot.connect(SimDisk(), PATH)


def test_a_connection_that_can_not_be_set_up_is_closed(tmp_path):
    disk = WatchedDisk()
    disk.refuse("PRAGMA*")
    with pytest.raises(sqlite3.OperationalError):
        sqlite_snapshot.connect(disk, tmp_path / "state.db")
    assert disk.connections == []


def test_each_sqlite_error_is_translated_to_the_right_exception_type():
    for error, kind in [
        (sqlite3.ProgrammingError("a bug"), sqlite3.ProgrammingError),
        (sqlite3.DataError("too long"), StartupError),
        (ValueError("not UTF-8"), CorruptStore),
        (sqlite_error(sqlite3.SQLITE_ERROR, "no such table: kv"), CorruptStore),
        (sqlite_error(sqlite3.SQLITE_SCHEMA, "no such table: kv"), StartupError),
        (sqlite_error(sqlite3.SQLITE_ERROR, "too many SQL variables"), StartupError),
        (sqlite_error(sqlite3.SQLITE_CORRUPT_INDEX, "malformed"), CorruptStore),
        (sqlite_error(sqlite3.SQLITE_IOERR_READ, "unreadable"), CorruptStore),
        (sqlite_error(sqlite3.SQLITE_FULL, "full"), ReadOnly),
        (sqlite_error(sqlite3.SQLITE_BUSY, "locked"), ReadOnly),
        (sqlite_error(sqlite3.SQLITE_NOMEM, "out of memory"), MemoryError),
        (sqlite_error(sqlite3.SQLITE_IOERR_NOMEM, "out of memory during I/O"), MemoryError),
        (sqlite_error(sqlite3.SQLITE_IOERR_FSYNC, "not synced"), OSError),
    ]:
        assert type(sqlite_snapshot.translated(error, PATH)) is kind, error


@pytest.mark.parametrize(("length", "advice"), [(500, "ulimit"), (501, "500")])
def test_an_open_error_blames_the_path_length_only_if_it_exceeds_the_limit(length, advice):
    path = Path(("/ddddddddd" * 50).ljust(length, "d"))
    assert advice in sqlite_snapshot.not_writable(path, "refused").message


# ------------------------------------------------------------------- files


def before_replacement(disk):
    for path, content in {PATH: b"old", WAL: b"old", NEW: b"new"}.items():
        disk.put(path, content)
    return disk


def test_a_power_failure_during_replacement_never_pairs_the_new_file_with_the_old_wal():
    class HastyDisk(SimDisk):
        """The last rename is atomic, as on a real disk, and may overtake the changes before it."""

        def rename(self, old, new):
            super().rename(old, new)
            if new == PATH:
                self.durable_names[new] = self.names[new]

    found = set()
    for changes, seed in product(range(8), range(10)):
        disk = before_replacement(HastyDisk())
        disk.crash_at = changes
        with suppress(Crash):
            sqlite_snapshot.put_in_place(disk, NEW, PATH)
        disk.crash(random.Random(seed))
        sqlite_snapshot.finish_replacement(disk, PATH)
        found.add((disk.content(PATH), disk.exists(WAL)))
    assert found == {(b"old", True), (b"new", False)}


def test_a_finished_replacement_survives_a_power_cut():
    """Otherwise the next start would repeat it, and remove the write-ahead log of later checkpoints."""
    for seed in range(10):
        disk = before_replacement(SimDisk())
        sqlite_snapshot.put_in_place(disk, NEW, PATH)
        disk.crash(random.Random(seed))
        assert list(disk.names) == [PATH] and disk.content(PATH) == b"new"


def test_a_new_database_replaces_the_remains_of_an_earlier_attempt():
    disk = SimDisk()
    disk.put(Path(f"{PATH}.new"), b"half a database")
    assert verify(disk, sqlite_snapshot.make_new(disk, PATH)) == Meta()


@pytest.mark.parametrize("history", [[1, 2, 3], [1, 2, 3, 4]])
def test_the_origin_of_the_history_is_stored_only_if_there_is_one(history):
    """Older versions expect three numbers."""
    meta = Meta(7, 2, CONFIGURATION, kept=Kept(*history))
    with tables_in_memory() as connection:
        sqlite_snapshot.write_meta(connection, meta)
        read = sqlite_snapshot.read_meta(connection, PATH)
        assert (read, read.kept) == (meta, meta.kept)
        assert json.loads(dict(connection.execute("SELECT * FROM meta"))["history"]) == history


def test_a_database_in_another_encoding_is_refused():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(";".join(["PRAGMA encoding='UTF-16'", *sqlite_snapshot.TABLES]))
        sqlite_snapshot.write_meta(connection, Meta())
        with pytest.raises(CorruptStore):
            sqlite_snapshot.check_schema(connection, PATH)


# -------------------------------------------------------------------- rows


def test_system_records_are_written_and_removed_with_pauses_for_the_event_loop(monkeypatch):
    pauses = []
    monkeypatch.setattr(sqlite_snapshot, "PAUSE_EVERY_ROWS", 2)
    monkeypatch.setattr(sqlite_snapshot, "pause", lambda: pauses.append(1))
    with tables_in_memory() as connection:
        sqlite_snapshot.write_records(connection, {KEY: b"1", "b": b"2", "a": b"3"})
        assert len(pauses) == 2
        sqlite_snapshot.write_records(connection, {"b": None})
        assert list(sqlite_snapshot.select_records(connection, PATH)) == [("a", b"3"), (KEY, b"1")]


@pytest.mark.parametrize("damage", ["name = x'61'", "value = NULL", "value = '2'"])
def test_a_damaged_system_record_is_not_returned(damage):
    with tables_in_memory() as connection:
        sqlite_snapshot.write_records(connection, {KEY: b"1"})
        connection.execute(f"UPDATE ledger SET {damage}")
        with pytest.raises(CorruptStore):
            next(sqlite_snapshot.select_records(connection, PATH))


def test_a_duplicate_row_or_system_record_is_reported_as_corruption(store):
    with other_program(store) as other:
        for table in ("data", "ledger"):
            other.execute(
                f"CREATE TEMP VIEW {table} AS SELECT * FROM main.{table} UNION ALL SELECT * FROM main.{table}"
            )
        for found in (sqlite_snapshot.select_rows(other, PATH, FORMAT), sqlite_snapshot.select_records(other, PATH)):
            with pytest.raises(CorruptStore):
                list(found)


@pytest.mark.parametrize(
    "damage",
    [
        "ALTER TABLE kv ADD COLUMN more",
        "DELETE FROM ledger",
        "DELETE FROM history WHERE key = 'b'",
        "UPDATE history SET value = '2' WHERE key = 'c'",
        "UPDATE kv SET rev = 'x'",
    ],
)
def test_verifying_covers_every_table(store, damage):
    with other_program(store) as other:
        other.execute(damage)
    with pytest.raises(CorruptStore):
        store.verify()


def test_verify_pauses_periodically_and_ignores_concurrent_checkpoints(store, monkeypatch):
    monkeypatch.setattr(sqlite_history, "READ_AT_ONCE", 2)
    monkeypatch.setattr(sqlite_snapshot, "PAUSE_EVERY_ROWS", 2)
    revs = [4, 5, 6, 7]  # for two pages of changes and two of rows
    assert verify(store.disk, store.path, pause=lambda: checkpoint(store, revs.pop(0))).applied == 3
    assert revs == []


# ------------------------------------------------------------------ copies


def test_a_copy_overwrites_an_earlier_copy(store, tmp_path):
    (tmp_path / "copy.db").write_bytes(b"half a copy")
    copied = sqlite_snapshot.copy(store.disk, store.path, tmp_path / "copy.db")
    content = copied.path.read_bytes()
    assert (copied.meta, copied.size_bytes) == (store.meta, len(content))
    assert copied.sha256 == hashlib.sha256(content).hexdigest()


def test_a_copy_must_leave_space_for_the_log(store, tmp_path):
    store.disk.room_bytes = store.path.stat().st_size * 5 // 4
    sqlite_snapshot.copy(store.disk, store.path, tmp_path / "copy.db")
    store.disk.room_bytes -= 1
    with pytest.raises(ReadOnly):
        sqlite_snapshot.copy(store.disk, store.path, tmp_path / "copy.db")
    assert not (tmp_path / "copy.db").exists()


def test_a_copy_does_not_keep_the_disk_busy_with_syncs():
    disk = SimDisk()
    disk.make_directory(PATH.parent)
    sqlite_snapshot.copy(disk, sqlite_snapshot.make_new(disk, PATH), NEW)
    assert disk.content(NEW) and not disk.names[NEW].durable
