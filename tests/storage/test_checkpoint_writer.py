"""How much a checkpoint writes, how it copes with a full disk, and how the file shrinks afterwards."""

from __future__ import annotations

import errno
import random
import sqlite3
from pathlib import Path
from unittest import mock

import pytest

from ddb.errors import ReadOnly
from ddb.protocol.codec import encode_batch
from ddb.state.kv import StateMachine
from ddb.storage import checkpoint_writer
from ddb.store import Store
from tests.support.snapshot_files import (
    KEY,
    change,
    checkpoint_with,
    extract_of,
    other_program,
    put_expiring,
    set_record,
    watched_store,
)
from tests.support.stores import checkpoint, fill, put, remove, row_of

IO = Path("/proc/thread-self/io")


def written_bytes():
    return int(dict(line.split(": ") for line in IO.read_text().splitlines())["wchar"])


@pytest.mark.skipif(not IO.exists(), reason="the system does not count what a thread writes")
def test_a_checkpoint_writes_each_page_only_to_the_write_ahead_log_and_the_file(tmp_path):
    draw = random.Random(1)
    with Store.open(tmp_path / "state.db") as store:
        machine = StateMachine(store, 0)
        for _ in range(2):
            puts = [["put", f'"\\😀{key}', b"%d" % draw.getrandbits(800)] for key in range(5000)]
            machine.apply_batch(encode_batch(machine.applied + 1, 1, 0, [b""] * len(puts), puts))
            checkpoint = store.begin_checkpoint(machine.applied, 1, None)
            before = written_bytes()
            checkpoint.write()
            assert written_bytes() - before < 2.2 * store.path.stat().st_size
            store.finish_checkpoint(checkpoint)


PAGE_BYTES = 4096
LARGE = b"1" * 20 * PAGE_BYTES


@pytest.fixture
def store(tmp_path):
    """A store with three keys in a checkpoint at revision 1."""
    with watched_store(tmp_path) as opened:
        fill(opened, 3)
        checkpoint(opened, 1)
        yield opened


@pytest.fixture
def loans(store):
    """For each request for reserved space, whether half of the ballast was to stay. None is granted."""
    asked = []

    def lend(keeps_half):
        asked.append(keeps_half)
        assert len(asked) < 10
        return False

    store.lend_space = lend
    return asked


def pages(store):
    return store.path.stat().st_size // PAGE_BYTES


def wal_bytes(store):
    return Path(f"{store.path}-wal").stat().st_size


def leave_unused_pages(store):
    """Leave twenty unused pages in the file, at revision 3."""
    put(store, "large", LARGE, 2)
    checkpoint(store, 2)
    remove(store, "large")
    checkpoint(store, 3)


def test_saved_timestamps_are_kept_by_a_checkpoint_that_has_no_new_ones(store):
    store.times_to_save = lambda: {KEY: 1}
    checkpoint(store, 2)
    store.times_to_save = dict
    checkpoint(store, 3)
    assert store.saved_times() == (2, {KEY: 1})


def test_pages_beyond_the_writers_cache_go_to_the_disk_before_the_commit(store, monkeypatch):
    monkeypatch.setattr(checkpoint_writer, "WRITER_CACHE_KIB", 16)
    put(store, KEY, LARGE, 2)
    written_before = {}
    store.disk.on_statement = lambda path, sql: written_before.update({sql: wal_bytes(store)})
    checkpoint(store, 2)
    assert written_before["COMMIT"] > 0


def test_a_shutdown_cancels_a_checkpoint(store):
    fill(store, 3, 2)
    store.ending = True
    with pytest.raises(ReadOnly):
        checkpoint(store, 2)


def test_sorting_pauses_for_the_event_loop_and_works_in_short_sections(monkeypatch):
    pauses = []
    monkeypatch.setattr(checkpoint_writer, "pause", lambda: pauses.append(1))
    monkeypatch.setattr(checkpoint_writer, "RUN_KEYS", 20)
    monkeypatch.setattr(checkpoint_writer, "SAMPLED_EVERY", 2)
    rows = dict.fromkeys(f"{KEY}{number:03}" for number in reversed(range(200)))
    assert max(map(len, checkpoint_writer.sorted_keys(rows))) <= 40
    assert len(pauses) >= 10


# --------------------------------------------------------------- full disk


@pytest.mark.parametrize(
    ("added", "deletes", "has_history", "keeps_half"),
    [
        (2, False, False, [True]),
        (2, True, False, [True, False, False]),
        (0, False, True, [True, False, False]),
        (0, False, False, [False, False]),
    ],
    ids=["only new keys", "a deletion among new keys", "history", "only overwrites"],
)
def test_only_a_checkpoint_that_does_not_grow_the_file_may_borrow_the_whole_ballast(
    store, loans, added, deletes, has_history, keeps_half
):
    fill(store, 3 + added, 2)
    if deletes:
        remove(store, "key00000")
    store.disk.refuse("COMMIT")
    with pytest.raises(ReadOnly):
        store.begin_checkpoint(2, 1, None, extract_of([], floor=1 if has_history else 2)).write()
    assert loans == keeps_half
    assert sorted(store.disk.list(store.path.parent)) == ["state.db", "state.db-shm", "state.db-wal"]
    assert store.verify().applied == 1


@pytest.mark.parametrize("taker", ["nobody", "the snapshot", "another program"])
def test_borrowing_stops_at_half_the_ballast_if_another_program_takes_the_freed_space(store, taker):
    disk, asked = store.disk, []

    def lend(keeps_half):
        asked.append(keeps_half)
        if taker == "nobody":
            disk.room_bytes += PAGE_BYTES
        elif taker == "the snapshot":
            disk.truncate(store.handle, disk.size(store.handle) + PAGE_BYTES)
        if len(asked) == 2:
            disk.repair()
        return True

    store.lend_space = lend
    disk.refuse("PRAGMA wal_checkpoint*")
    store.shrink()
    assert asked == [False, taker == "another program"]


@pytest.mark.parametrize(("number", "raised"), [(errno.ENOSPC, ReadOnly), (errno.EIO, OSError)])
def test_a_small_write_tells_a_full_disk_from_a_broken_one(store, number, raised):
    store.disk.refuse("COMMIT", sqlite3.SQLITE_IOERR_WRITE)
    store.disk.pwrite = mock.Mock(side_effect=OSError(number, "refused"))
    with pytest.raises(raised):
        checkpoint(store, 2)
    assert raised is OSError or not Path(f"{store.path}.new").exists()


def test_a_locked_file_fails_the_checkpoint_without_borrowing_ballast_space(store, loans):
    with other_program(store) as other:
        other.execute("BEGIN IMMEDIATE")
        with pytest.raises(ReadOnly):
            checkpoint(store, 2)
    assert loans == []


@pytest.mark.parametrize(("room_pages", "is_kept"), [(50, True), (30, False)])
def test_the_history_is_kept_only_if_it_fits_on_the_disk_twice(store, room_pages, is_kept):
    before = pages(store)
    store.disk.room_bytes = room_pages * PAGE_BYTES
    checkpoint_with(store, [change(2, row_of(KEY, LARGE, 2))])
    assert store.history_span == (1 if is_kept else 2, 2)
    assert is_kept or pages(store) <= before


def test_a_checkpoint_on_a_full_disk_drops_timestamps_before_it_drops_history(store):
    store.times_to_save = lambda: {KEY: 1}
    store.disk.room_bytes = 0
    checkpoint_with(store, [change(2, row_of(KEY, b"1", 2))])
    assert (store.history_span, store.saved_times()) == ((1, 2), (0, {}))


def test_a_deletion_on_a_full_disk_copies_the_remaining_data_to_a_new_file(store):
    put(store, "large", LARGE, 2)
    put_expiring(store, KEY, 1000)
    set_record(store, KEY, b"1")
    checkpoint(store, 2)
    remove(store, "large")
    rows, before = dict(store.rows()), pages(store)
    store.disk.refuse("COMMIT", file="state.db")
    checkpoint(store, 3)
    assert store.verify().applied == 3 and dict(store.rows()) == rows
    assert pages(store) < before
    assert len(store.disk.connections) == 1, "the old file keeps its space for as long as it is open"


def test_a_new_file_may_not_be_larger_than_the_old_one(store):
    put(store, "key00000", LARGE, 2)
    store.disk.refuse("COMMIT", file="state.db")
    with pytest.raises(ReadOnly):
        checkpoint(store, 2)


def test_a_shutdown_cancels_the_move_to_a_new_file(store):
    store.disk.refuse("COMMIT", file="state.db")
    store.ending = True
    with pytest.raises(ReadOnly):
        checkpoint(store, 2)


def test_a_failed_commit_frees_the_space_that_it_took(store, monkeypatch):
    monkeypatch.setattr(checkpoint_writer, "WRITER_CACHE_KIB", 16)  # so that pages reach the disk before the commit
    put(store, KEY, LARGE, 2)
    store.disk.refuse("COMMIT")
    with pytest.raises(ReadOnly):
        checkpoint(store, 2)
    assert wal_bytes(store) == 0


def test_a_write_ahead_log_that_is_stuck_stops_growing_and_is_emptied_later(store):
    store.disk.refuse("PRAGMA wal_checkpoint(TRUNCATE)")
    checkpoint(store, 2)
    stuck_bytes = wal_bytes(store)
    store.disk.refuse("PRAGMA wal_checkpoint*")
    put(store, KEY, LARGE, 3)
    with pytest.raises(ReadOnly):
        checkpoint(store, 3)
    assert wal_bytes(store) == stuck_bytes > 0
    store.disk.repair()
    store.shrink()
    assert wal_bytes(store) == 0


def test_a_disk_failure_after_the_commit_is_reported(store):
    store.disk.refuse("PRAGMA wal_checkpoint(TRUNCATE)", sqlite3.SQLITE_IOERR_FSYNC)
    with pytest.raises(OSError, match=r"state\.db"):
        checkpoint(store, 2)


# --------------------------------------------------------------- shrinking


@pytest.mark.parametrize(
    ("unused_min", "used_pages", "room_pages", "shrinks"),
    [(19, 0, 1000, True), (20, 0, 1000, False), (0, 200, 1000, False), (0, 200, 10, True)],
    ids=["many are unused", "few are unused", "under a tenth is unused", "the disk is nearly full"],
)
def test_the_file_shrinks_step_by_step_if_that_is_worthwhile(
    store, monkeypatch, unused_min, used_pages, room_pages, shrinks
):
    monkeypatch.setattr(checkpoint_writer, "UNUSED_PAGES_MIN", unused_min)
    monkeypatch.setattr(checkpoint_writer, "SHRINK_PAGES", 5)
    put(store, KEY, b"1" * (1 + used_pages * PAGE_BYTES), 2)
    leave_unused_pages(store)
    store.disk.room_bytes = room_pages * PAGE_BYTES
    before = pages(store)
    assert store.shrink() is shrinks
    assert before - pages(store) == (5 if shrinks else 0)


@pytest.mark.parametrize(
    ("script", "logged"),
    [("BEGIN; SELECT * FROM kv", {"WARNING"}), ("PRAGMA auto_vacuum=NONE; VACUUM", set())],
    ids=["it reads the file", "it has turned vacuuming off"],
)
def test_shrinking_ends_if_another_program_prevents_it(store, monkeypatch, caplog, script, logged):
    caplog.set_level("WARNING")
    monkeypatch.setattr(checkpoint_writer, "UNUSED_PAGES_MIN", 0)
    with other_program(store) as other:
        other.executescript(script)
        leave_unused_pages(store)
        assert not store.shrink()
    assert {record.levelname for record in caplog.records} == logged
