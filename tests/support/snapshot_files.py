"""Real SQLite snapshot files, with hooks that let a test observe SQL statements or make them fail."""

import sqlite3
from contextlib import closing, contextmanager, nullcontext
from fnmatch import fnmatchcase
from unittest import mock

from ddb.state.history import Extract, Page
from ddb.state.table import CHECKSUM, checksum
from ddb.storage import sqlite_snapshot
from ddb.storage.disk import Disk
from ddb.store import Store
from ddb.tools.sim.disk import sqlite_error

KEY = 'k"\\😀'


class WatchedDisk(Disk):
    """A real disk that never waits for a sync or a lock, and reports `room_bytes` as its free space.

    It calls `on_statement(path, sql)` before each SQL statement. `connections` lists the open SQLite connections.
    """

    def __init__(self):
        self.room_bytes = 1 << 40
        self.connections = []
        self.on_statement = lambda path, sql: None

    def refuse(self, pattern, code=sqlite3.SQLITE_FULL, file="*"):
        """Make the SQL statements that match the glob `pattern` fail."""

        def on_statement(path, sql):
            if fnmatchcase(sql, pattern) and fnmatchcase(path.name, file):
                raise sqlite_error(code, "refused")

        self.on_statement = on_statement

    def repair(self):
        self.on_statement = lambda path, sql: None

    def database(self, path):
        connection = sqlite3.connect(path, timeout=0, isolation_level=None, factory=WatchedConnection)
        connection.disk, connection.path = self, path
        self.connections.append(connection)
        return connection

    def free_bytes(self, directory):
        return self.room_bytes

    def flushing(self, path, handle):
        return nullcontext()

    def fdatasync(self, handle):
        pass

    fsync_dir = fdatasync


class WatchedConnection(sqlite3.Connection):
    def execute(self, sql, *parameters):
        self.disk.on_statement(self.path, sql)
        return super().execute(sql, *parameters)

    def close(self):
        self.disk.connections.remove(self)
        super().close()


@contextmanager
def watched_store(directory):
    """Yield an empty store on a `WatchedDisk`. It has no row cache, so its reads go to the file."""
    with (
        mock.patch.object(sqlite_snapshot, "SYNCHRONOUS", "OFF"),
        Store.open(directory / "state.db", disk=WatchedDisk(), cache_bytes_max=0) as store,
    ):
        yield store


@contextmanager
def tables_in_memory():
    """Yield a connection to an in-memory database with the snapshot's tables, all empty."""
    with closing(sqlite3.connect(":memory:")) as connection:
        for table in sqlite_snapshot.TABLES:
            connection.execute(table)
        yield connection


def other_program(store):
    """Open a second connection to the store's file, as another program would. Use it in a `with` block."""
    return closing(sqlite3.connect(store.path, isolation_level=None))


def set_record(store, name, value):
    records = store.system_records
    records.set(name, value)
    store.digest = (store.digest + records.growth) % 2**64
    records.growth = 0


def put_expiring(store, key, ends_ms):
    """Add a new key that expires at `ends_ms`."""
    set_record(store, "expiry_clock", b"0")
    row = (b"1", 1, 1, 1, checksum(key, b"1", 1, 1, 1, ends_ms), ends_ms)
    store.put(key, row, None)
    store.digest = (store.digest + row[CHECKSUM] ** 2) % 2**64


def change(rev, row, old=None, *, key=KEY, user="", old_end=0):
    """Return a history record whose timestamp is ten times its revision."""
    return rev, key, row, 0, 1, 10 * rev, user, old, old_end


def extract_of(records, floor=0, bytes_max=1 << 30):
    return Extract([Page(record[0], record[0], (record,), 0) for record in records], floor, bytes_max)


def checkpoint_with(store, records):
    """Write a checkpoint that adds `records` to the history."""
    begun = store.begin_checkpoint(records[-1][0], 1, None, extract_of(records, store.meta.kept.floor))
    begun.write()
    store.finish_checkpoint(begun)
