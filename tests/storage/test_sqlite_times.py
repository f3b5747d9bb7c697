"""The table `times` of a snapshot."""

import sqlite3
from contextlib import closing

import pytest

from ddb.storage import sqlite_times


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
