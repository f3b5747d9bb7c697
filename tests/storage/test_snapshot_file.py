"""The open snapshot file: what it holds on to, what its reads return, and what they cost."""

import errno
import random
import re
import sqlite3
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path

import pytest

from ddb.errors import Compacted, CorruptStore, InvariantError, StartupError
from ddb.protocol.grammar import blindly_put_keys
from ddb.storage import snapshot_file, sqlite_history, sqlite_snapshot
from ddb.storage.disk import Disk
from ddb.storage.snapshot_file import ENDS_AFTER, SnapshotFile
from ddb.storage.sqlite_rows import ENDS_FORMAT
from ddb.tools.sim.disk import SimDisk
from tests.support.snapshot_files import (
    KEY,
    change,
    checkpoint_with,
    extract_of,
    other_program,
    put_expiring,
    watched_store,
)
from tests.support.stores import checkpoint, fill, put, row_of


def test_a_late_page_of_the_expiry_index_costs_no_more_than_the_first(tmp_path):
    path = sqlite_snapshot.make_new(Disk(), tmp_path / "state.db")
    with closing(sqlite_snapshot.connect(Disk(), path)) as connection:
        connection.execute("BEGIN")
        sqlite_snapshot.raise_format(connection, path, ENDS_FORMAT)
        ends = [(1 + number // 5000, f"k{number:05}") for number in range(10_000)]
        connection.executemany("INSERT INTO kv (ends, key) VALUES (?, ?)", ends)

        def steps_after(position):
            steps = []
            connection.set_progress_handler(lambda: steps.append(1), 10)
            assert connection.execute(ENDS_AFTER, ends[position]).fetchall() == ends[position + 1 : position + 501]
            return len(steps)

        assert steps_after(9000) < 1.2 * steps_after(0)
        ((*_, plan),) = connection.execute(f"EXPLAIN QUERY PLAN {ENDS_AFTER}", ends[0])
        assert "INDEX expiring ((ends,key)>(?,?))" in plan


PATH = Path("/data/state.db")


@pytest.fixture
def store(tmp_path):
    with watched_store(tmp_path) as opened:
        yield opened


def creations(*revs):
    return [change(rev, row_of(KEY, b"1", rev)) for rev in revs]


def test_a_start_syncs_what_a_killed_process_wrote_and_removes_its_unfinished_file():
    files = [PATH, Path(f"{PATH}-wal")]
    for seed in range(5):
        disk = SimDisk()
        for file in (*files, Path(f"{PATH}.new")):
            disk.put(file, b"old")
            disk.pwrite(disk.open(file), b"new", 0)
        disk.restart(random.Random(seed))
        snapshot_file.prepare(disk, PATH)
        assert list(disk.names) == files and disk.handles == {}
        disk.crash(random.Random(seed))
        assert [disk.content(file) for file in files] == [b"new", b"new"]


@pytest.mark.parametrize("operation", ["rename", "fdatasync", "open"])
def test_a_disk_error_prevents_the_start(operation):
    disk = SimDisk()
    disk.put(Path(f"{PATH}.next"), b"")
    disk.fail(operation, errno.EIO)
    with pytest.raises(StartupError):
        snapshot_file.prepare(disk, PATH)


def test_a_start_finishes_an_interrupted_replacement():
    disk = SimDisk()
    disk.put(Path(f"{PATH}.next"), b"new")
    snapshot_file.prepare(disk, PATH)
    assert disk.content(PATH) == b"new"


def test_a_file_without_the_tables_of_a_snapshot_is_not_opened():
    disk = SimDisk()
    disk.put(PATH, b"")
    with closing(SnapshotFile(PATH, disk)) as file, pytest.raises(CorruptStore):
        file.open(bool)


def test_a_write_protected_file_is_not_opened():
    disk = SimDisk()
    disk.make_directory(PATH.parent)
    snapshot_file.prepare(disk, PATH)
    disk.fail("open", errno.EACCES)
    with closing(SnapshotFile(PATH, disk)) as file, pytest.raises(StartupError):
        file.open(bool)


@pytest.mark.parametrize("suffix", ["", "-wal", "-shm"])
def test_no_checkpoint_is_written_after_another_program_deleted_a_file(store, suffix):
    Path(f"{store.path}{suffix}").unlink()
    with pytest.raises(StartupError, match=f"state.db{suffix}"):
        checkpoint(store, 1)


def test_a_closed_file_holds_nothing_and_refuses_reads(store):
    store.close()
    assert (store.handle, store.open_files(), store.disk.connections) == (-1, {}, [])
    with pytest.raises(InvariantError):
        store.saved_times()


def test_the_reader_has_a_large_page_cache(store):
    (reader,) = store.disk.connections
    assert reader.execute("PRAGMA cache_size").fetchone() == (-snapshot_file.READER_CACHE_KIB,)


def test_a_damaged_page_fails_a_read_instead_of_hiding_the_key(store):
    put(store, KEY, b"1", 1)
    checkpoint(store, 1)
    store.disk.refuse("SELECT*", sqlite3.SQLITE_CORRUPT)
    for read in (lambda: store.row(KEY), lambda: store.prefetch([KEY])):
        with pytest.raises(CorruptStore):
            read()


def test_reading_many_rows_stops_once_they_exceed_the_budget(store):
    rows = {key: put(store, key, b"12345", 1) for key in "abc"}
    checkpoint(store, 1)
    store.close()
    with closing(SnapshotFile(store.path, store.disk)) as file:
        file.open(bool)
        assert list(file.rows_of([*rows, KEY], 9)) == ["a", "b"]
        assert file.rows_of([*rows, KEY], 15) == rows | {KEY: None}


@pytest.mark.parametrize("damage", ["ends = 'x'", "key = x'00'"])
def test_an_expiry_entry_of_the_wrong_type_is_reported_as_corruption(store, damage):
    put_expiring(store, "a", 5)
    put_expiring(store, "b", 6)
    checkpoint(store, 1)
    with other_program(store) as other:
        other.execute(f"UPDATE kv SET {damage} WHERE key = 'b'")
    with pytest.raises(CorruptStore):
        store.ended(0)


@pytest.mark.parametrize("short_range_keys", [-1, 100], ids=["long ranges", "short ranges"])
def test_checking_a_range_for_expired_keys_ignores_keys_outside_the_range(store, monkeypatch, short_range_keys):
    monkeypatch.setattr("ddb.store.SHORT_RANGE_KEYS", short_range_keys)
    assert not store.has_ended("", None, 0, 6) and store.ended(6) == ([], None)
    put_expiring(store, KEY, 5)
    checkpoint(store, 1)
    ranges = [("", None), (KEY, "z"), ("", KEY), ("z", None)]
    assert [store.has_ended(*bounds, 0, 6) for bounds in ranges] == [True, True, False, False]
    assert not store.has_ended("", None, 0, 5)


def test_checking_a_short_range_does_not_scan_expired_keys_outside_it(store):
    for number in range(300):
        put_expiring(store, f"{KEY}{number}", 5)
    checkpoint(store, 1)
    steps = []
    store.disk.connections[0].set_progress_handler(lambda: steps.append(1), 1)
    store.has_ended("a", "b", 0, 6)  # this also loads the changed schema
    steps.clear()
    assert not store.has_ended("a", "b", 0, 6) and len(steps) < 300


def test_a_background_count_ignores_later_checkpoints_and_closes_its_connection(store):
    fill(store, 3)
    checkpoint(store, 1)
    count = store.counting("key", None)
    fill(store, 5, 2)
    checkpoint(store, 2)
    assert (store.count("key", "kez"), count()) == (5, 3)
    assert len(store.disk.connections) == 1


def test_the_history_is_read_page_by_page_in_both_directions(store, monkeypatch):
    monkeypatch.setattr(sqlite_history, "READ_AT_ONCE", 2)
    checkpoint_with(store, creations(*range(1, 9)))
    assert list(islice(store.history(2, 7), 9)) == creations(3, 4, 5, 6, 7)
    assert list(islice(store.history(0, 3, reverse=True), 9)) == creations(3, 2, 1)


@pytest.mark.parametrize("floor", [2, sqlite_history.ORIGIN_STEP])
def test_reading_history_dropped_by_a_running_checkpoint_raises_a_compacted_error(store, floor):
    checkpoint_with(store, creations(1, 2, 3))
    store.begin_checkpoint(floor + 2, 1, None, extract_of([], floor)).write()
    with pytest.raises(Compacted) as caught:
        list(store.history(1, 3))
    assert (caught.value.fields["oldest"], store.history_span[0]) == (floor + 1, floor)


def test_a_replaced_row_is_found_before_and_after_the_next_commit(store):
    old = put(store, KEY, b"1", 1)
    checkpoint(store, 1)
    header = store.header(KEY)
    record = change(2, put(store, KEY, b"2", 2), header)
    assert (store.replaced(2, KEY), store.replaced(2, "missing")) == (old, None)
    store.begin_checkpoint(2, 1, None, extract_of([record], floor=1)).write()
    assert store.replaced(2, KEY) == old


def test_no_flipped_bit_in_a_key_makes_any_key_seem_missing(store):
    rng = random.Random(1)
    keys = [f'"é\\{number:04}' for number in range(0, 2000, 3)]
    for key in keys:
        put(store, key, b"1" * 50, 1)
    checkpoint(store, 1)
    store.close()
    whole = store.path.read_bytes()
    for _ in range(20):
        key = rng.choice(keys).encode()
        damaged, position = bytearray(whole), rng.randrange(len(key))
        for found in re.finditer(re.escape(key), whole):  # free space may have old copies
            damaged[found.start() + position] ^= 1 << position % 8
        store.path.write_bytes(damaged)
        with closing(SnapshotFile(store.path, store.disk)) as file:
            file.open(bool)
            for one in keys:
                with suppress(CorruptStore):
                    assert file.row(one) is not None
            with pytest.raises(CorruptStore):
                file.rows_of(['"é\\0001', key.decode()], 1 << 20)


def test_a_neighbour_that_a_running_checkpoint_wrote_in_a_newer_format_is_not_damage(store):
    put(store, "a", b"1", 1)
    checkpoint(store, 1)
    put_expiring(store, "c", 5)
    store.begin_checkpoint(2, 1, None, extract_of([], floor=2)).write()
    assert store.meta.format < ENDS_FORMAT
    assert store.header("b") is None


def test_missing_keys_with_the_same_neighbours_check_them_once_for_each_checkpoint(store, monkeypatch):
    checked = []
    monkeypatch.setattr(sqlite_snapshot, "is_intact", lambda key, fields: checked.append(key) or True)
    for rev, key in enumerate("mx", 1):
        put(store, key, b"1", rev)
        checkpoint(store, rev)
        checked.clear()
        assert not any(store.row(f"{folder}/{rev}/{number}") for number in range(50) for folder in "ap")
    assert checked == ["m", "m", "x"]


def test_only_keys_that_a_read_or_a_condition_may_need_have_their_neighbours_checked():
    commands = [
        ["put", "plain", 1],
        ["batch", [["put", "in a batch", 1], ["put", "if absent", 1, {"if": [["rev", "if absent", 0]]}]]],
        ["txn", [], [["put", "in a txn", 1]], []],
        ["incr", "counter", 1],
    ]
    assert blindly_put_keys(commands) == {"plain", "in a batch"}
