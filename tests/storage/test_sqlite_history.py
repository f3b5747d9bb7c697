"""What a checkpoint keeps of the stored history, and how much work that takes."""

from __future__ import annotations

import random
from unittest import mock

import pytest

from ddb.state.history import NOT_KEPT, Extract, Page
from ddb.state.table import checksum
from ddb.storage import sqlite_history, sqlite_replaced, sqlite_snapshot
from ddb.storage.sqlite_history import CHANGE_BITS, CHANGE_BYTES, ORIGIN_STEP, TOTALS, Kept
from tests.support.snapshot_files import KEY, change, extract_of, tables_in_memory
from tests.support.stores import row_of


@pytest.fixture
def connection():
    with tables_in_memory() as opened:
        yield opened


def page(rev, changes, value=b"1"):
    row = (value, rev, rev, 1, checksum(KEY, value, rev, rev, 1, 0), 0)
    size = changes * (CHANGE_BYTES + len(KEY) + len(value))
    return Page(rev, rev, ((rev, KEY, row, 0, 1, 0, "ada", None, 0),) * changes, size)


def write(connection, extract, before, applied):
    return sqlite_history.write(connection, sqlite_snapshot.FORMAT, extract, before, applied)


def steps(connection, work):
    """How many hundred instructions SQLite executes for `work`."""
    calls = []
    connection.set_progress_handler(lambda: calls.append(1), 100)
    work()
    connection.set_progress_handler(None, 0)
    return len(calls)


def test_history_keeps_the_newest_complete_revisions_that_fit_within_all_limits(connection):
    draw = random.Random(1)
    kept, applied, expected = Kept(), 0, []
    for _ in range(300):
        revs = sorted(draw.sample(range(applied + 1, applied + 6), draw.randrange(6)))
        pages = [page(rev, draw.randint(1, 3)) for rev in revs]
        floor = max(kept.floor, applied + draw.randint(-30, 2))
        extract = Extract(pages, floor, page(0, draw.randrange(40)).size_bytes, draw.randrange(15))
        kept = write(connection, extract, kept, applied)
        applied += 5
        expected = [one for one in expected + pages if one.last > floor]
        while len(expected) > extract.revisions_max or sum(one.size_bytes for one in expected) > extract.bytes_max:
            floor = expected.pop(0).last
        assert kept[:3] == (floor, *connection.execute(TOTALS).fetchone()[:2])
        for table in ("history", "replaced") if expected else ("history",):
            stored = [id >> CHANGE_BITS for (id,) in connection.execute(f"SELECT id FROM {table}")]
            assert stored == [one.last for one in expected for _ in one.records]


@pytest.mark.parametrize(("floor", "passes"), [(0, 1.2), (500, 0.1)], ids=["most of it stays", "none of it stays"])
def test_a_checkpoint_scans_a_full_history_table_at_most_once(connection, floor, passes):
    pages = [page(rev, 20) for rev in range(1, 501)]
    bytes_max = sum(one.size_bytes for one in pages)
    kept = write(connection, Extract(pages, 0, bytes_max), Kept(), 0)
    one_pass = steps(connection, lambda: connection.execute(TOTALS).fetchone())
    extract = Extract([page(501, 20)], floor, bytes_max, 20_000)
    assert steps(connection, lambda: write(connection, extract, kept, 500)) < passes * one_pass


def test_no_statement_copies_megabytes_of_values(connection, monkeypatch):
    """Python holds its global lock meanwhile, so the event loop would stand still."""
    insert = mock.Mock(wraps=sqlite_history.insert_with_ends)
    monkeypatch.setattr(sqlite_history, "insert_with_ends", insert)
    pages = [page(rev, 1, b"1" * (64 << 10)) for rev in range(1, 101)]
    assert write(connection, Extract(pages, 0, 64 << 20), Kept(), 0).change_count == 100
    copied = [sum(len(field) for field in call.args[-1] if type(field) is bytes) for call in insert.call_args_list]
    assert max(copied) < 1 << 20


FIRST = row_of(KEY, b'"first"', 1)
SECOND = row_of(KEY, b'"second"', 2, FIRST)


def read(connection, origin=0, **keys):
    found = sqlite_history.read(connection, sqlite_snapshot.FORMAT, origin, 0, 1 << 62, **keys)
    return [record for _, record in found]


@pytest.mark.parametrize("user", ["", KEY])
def test_each_kind_of_change_is_read_as_it_was_written(connection, user):
    records = [
        change(1, FIRST, user=user),
        change(2, SECOND, FIRST, user=user, old_end=7),
        change(3, None, SECOND, user=user),
        change(3, None, NOT_KEPT, key="z", user=user),
    ]
    write(connection, extract_of(records), Kept(), 0)
    assert read(connection) == records
    assert (read(connection, end="z"), read(connection, start="z")) == (records[:3], records[3:])


def test_changes_without_a_user_or_previous_row_do_not_create_an_extra_table(connection):
    records = [change(1, FIRST), change(2, SECOND, NOT_KEPT)]
    write(connection, extract_of(records), Kept(), 0)
    assert read(connection) == records and not sqlite_replaced.exists(connection)


@pytest.mark.parametrize("damage", ["value = '7'", "term = 'x'"])
def test_a_damaged_change_is_not_returned(connection, damage):
    write(connection, extract_of([change(1, FIRST), change(2, SECOND, FIRST)]), Kept(), 0)
    connection.execute(f"UPDATE history SET {damage} WHERE version = 2")
    with pytest.raises(ValueError, match="2"):
        read(connection)


@pytest.mark.parametrize(
    ("damage", "user"),
    [("value = '7'", "ada"), ("value = NULL", "ada"), ("user = 'eve'", ""), ("leased = 'x'", ""), ("row_crc = 1", "")],
)
def test_a_corrupt_user_or_previous_row_is_returned_as_unknown(connection, damage, user):
    write(connection, extract_of([change(2, SECOND, FIRST, user="ada")]), Kept(), 0)
    connection.execute(f"UPDATE replaced SET {damage}")
    assert read(connection) == [change(2, SECOND, NOT_KEPT, user=user)]


def test_a_stored_history_with_a_gap_is_dropped(connection):
    kept = write(connection, extract_of([change(1, FIRST), change(2, SECOND, FIRST)]), Kept(), 0)
    connection.execute("DELETE FROM history WHERE version = 2")
    later = [change(3, None, SECOND)]
    assert write(connection, extract_of(later), kept, 2).floor == 2
    assert read(connection) == later


@pytest.mark.parametrize(("spare_bytes", "count"), [(0, 1), (-1, 0)])
def test_a_replaced_value_counts_towards_the_size_limit(connection, spare_bytes, count):
    bytes_max = CHANGE_BYTES + len(KEY) + len(FIRST[0] + SECOND[0]) + spare_bytes
    assert write(connection, extract_of([change(2, SECOND, FIRST)], 0, bytes_max), Kept(), 0).change_count == count


@pytest.mark.parametrize("floor", [ORIGIN_STEP, 1 << 52])
def test_very_high_revisions_are_stored_relative_to_a_new_origin(connection, floor):
    pages = [page(floor + 1, 1), page(floor + 2, 1)]
    kept = write(connection, Extract(pages, floor, 1 << 20, revisions_max=1), Kept(), floor)
    assert (kept.origin, kept.floor) == (floor, floor + 1)
    assert read(connection, kept.origin) == list(pages[1].records)
    assert write(connection, extract_of([], floor + 2), kept, floor + 2).origin == floor


def test_writing_many_changes_pauses_for_the_event_loop(connection, monkeypatch):
    written = []
    monkeypatch.setattr(sqlite_history, "WRITTEN_AT_ONCE", 3)
    monkeypatch.setattr(sqlite_history, "pause", lambda: written.append(len(read(connection))))
    write(connection, Extract([page(1, 7)], 0, 1 << 20), Kept(), 0)
    assert written == [3, 6, 7]
