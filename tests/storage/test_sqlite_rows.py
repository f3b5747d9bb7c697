"""Long values are cut into parts that fill SQLite's pages, and many rows share a statement."""

import sqlite3

import pytest

from ddb.errors import InvariantError
from ddb.storage.sqlite_rows import PART_BYTES_MAX, ROW_BYTES_MAX, RowWriter, execute_in, insert
from ddb.storage.sqlite_snapshot import FORMAT
from tests.support.snapshot_files import KEY, tables_in_memory
from tests.support.stores import row_of

FITTING_BYTES = ROW_BYTES_MAX - len(KEY.encode())


@pytest.fixture
def connection():
    with tables_in_memory() as opened:
        yield opened


def write(connection, values):
    rows = {key: value and row_of(key, value, 1) for key, value in values.items()}
    RowWriter(connection, FORMAT).write(list(rows), rows)


def stored(connection):
    return dict(connection.execute("SELECT key, CAST(value AS BLOB) FROM data"))


@pytest.mark.parametrize(
    ("size", "parts"),
    [
        (FITTING_BYTES, 0),
        (FITTING_BYTES + 1, 1),
        (PART_BYTES_MAX + 1, 2),
        (4 * PART_BYTES_MAX, 4),
        (4 * PART_BYTES_MAX + 1, 1),
    ],
)
def test_a_large_value_is_split_into_the_expected_number_of_parts(connection, size, parts):
    write(connection, {KEY: b"1" * 3000})
    write(connection, {KEY: b"2" * size})
    assert stored(connection) == {KEY: b"2" * size}
    assert connection.execute("SELECT count(*) FROM parts").fetchone() == (parts,)


def test_the_parts_of_different_large_values_never_collide(connection):
    values = {key: key.encode() * 3000 for key in "abcd"}
    for keys in ("ab", "cd"):
        write(connection, {key: values[key] for key in keys})
    assert stored(connection) == values
    write(connection, dict.fromkeys(values))
    assert stored(connection) == {} and connection.execute("SELECT * FROM parts").fetchall() == []


def test_writing_a_key_with_a_ttl_fails_in_a_file_format_without_expiry_times(connection):
    rows = {"a": row_of("a", b"1", 1), KEY: (b"1", 1, 1, 1, 0, 5000)}
    with pytest.raises(InvariantError):
        RowWriter(connection, FORMAT).write(list(rows), rows)


def test_rows_take_as_few_statements_as_the_limit_of_variables_allows(connection):
    statements = []
    connection.execute("BEGIN")
    connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 10)
    connection.set_trace_callback(statements.append)
    insert(connection, "parts", "(?, ?)", [field for id in range(21) for field in (id, KEY)])
    assert len(statements) == 5
    statements.clear()
    assert execute_in(connection, "SELECT id FROM parts WHERE id IN", range(13)) == [(id,) for id in range(13)]
    assert len(statements) == 2
