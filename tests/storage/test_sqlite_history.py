"""What a checkpoint keeps of the stored history, and how much work that takes."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from ddb.state.history import Extract, Page
from ddb.state.table import checksum
from ddb.storage import sqlite_history, sqlite_snapshot
from ddb.storage.sqlite_history import CHANGE_BITS, CHANGE_BYTES, TOTALS, Kept

KEY = 'k"\\😀'


@pytest.fixture
def connection():
    with closing(sqlite3.connect(":memory:")) as opened:
        for table in sqlite_snapshot.TABLES:
            opened.execute(table)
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


def test_the_newest_whole_revisions_within_all_limits_stay(connection):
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
def test_a_checkpoint_passes_over_a_full_history_at_most_once(connection, floor, passes):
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
