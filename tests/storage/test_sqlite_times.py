"""The table `times` of a snapshot."""

import sqlite3
from contextlib import closing

import pytest

from ddb.storage import sqlite_history, sqlite_snapshot, sqlite_times
from tests.support.snapshot_files import change, extract_of, tables_in_memory


@pytest.mark.parametrize("damage", ["value = replace(value, 7, 8)", "value = NULL", "crc = 'x'"])
def test_the_last_row_is_read_and_a_damaged_one_counts_as_missing(damage):
    with closing(sqlite3.connect(":memory:")) as connection:
        assert sqlite_times.read(connection) == (0, {})
        times = {"turns": {'"\\\0🌊': 7}}
        for rev in (1, 2**53):
            sqlite_times.write(connection, rev, times)
        assert sqlite_times.read(connection) == (2**53, times)
        connection.execute(f"UPDATE times SET {damage}")
        assert sqlite_times.read(connection) == (0, {})


@pytest.mark.parametrize("origin", [0, 1 << 50])
def test_the_history_tells_the_time_of_each_revision_in_a_range(origin):
    extract = extract_of([change(origin + rev, None) for rev in (1, 2, 3, 3, 4, 5)], floor=origin)
    times = [(rev, 10 * rev) for rev in range(origin + 1, origin + 6)]
    with tables_in_memory() as connection:
        kept = sqlite_history.write(connection, sqlite_snapshot.FORMAT, extract, sqlite_history.Kept(), 0)
        assert sqlite_times.in_history(connection, kept, origin + 2, origin + 4) == times[2:4]
        assert sqlite_times.in_history(connection, kept, 0, origin + 5) == times
