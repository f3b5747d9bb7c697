"""The snapshot file: a SQLite database with the whole state as of one log entry.

    kv, parts, data   each key with its row; long values are in `parts`, and `data` shows all (sqlite_rows.py)
    ledger            the records of sessions, leases and users (state/system_records.py)
    history           the latest changes (sqlite_history.py)
    versions          the latest changes of each key, which outlast the history (sqlite_versions.py)
    gaps              where versions are missing (version_gaps.py)
    times             when the revisions were made, roughly (sqlite_times.py)
    backup            only in a backup: when it was made, in the format of `times` (engine/backup_copy.py)
    meta              the last log entry in the file, the members then, how many keys there are, and sums of checksums

SQLite does not notice bit rot. So each row has a checksum, and `meta` has their sum, which tells whether a row is
missing.

Invariants:
- The rows and the index that they belong to are committed in one transaction.
- A file under its final name is always whole: it is written under another name, synced and renamed.
- Nothing that was read is used before its checksum has been compared.
- Only real damage raises CorruptStore, because a member then discards its file. A full disk or an exceeded limit raises
  another error.
"""

from __future__ import annotations

import hashlib
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any, Final
from zlib import crc32

from ddb.errors import CorruptStore, ReadOnly, StartupError
from ddb.protocol.messages import Configuration
from ddb.state.system_records import record_checksum
from ddb.state.table import CHECKSUM, DIGEST_MASK, ENDS, Row, checksum
from ddb.storage import sqlite_history, sqlite_times
from ddb.storage.disk import NO_SPACE, Disk, fsync_directory, pause, read_file, remove_database, replace_durably
from ddb.storage.sqlite_history import HISTORY, Kept
from ddb.storage.sqlite_rows import (
    DATA,
    DATA_WITH_ENDS,
    ENDS_COLUMN,
    ENDS_FORMAT,
    EXPIRING,
    KV,
    PARTS,
    ends_column,
    insert,
)
from ddb.strict_json import decode_trusted, encode

FORMAT: Final = 5  # of a new file; the first checkpoint after a write with a `ttl` raises it to ENDS_FORMAT
SQLITE_OLDEST: Final = (3, 25)  # the first with window functions, which sqlite_history.py uses
PATH_BYTES_MAX: Final = 500  # SQLite allows 512 bytes, which must include a suffix such as "-journal"
META: Final = "CREATE TABLE meta (name TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID"
LEDGER: Final = "CREATE TABLE ledger (name TEXT PRIMARY KEY, value TEXT, crc INT) WITHOUT ROWID"
TABLES: Final = (KV, PARTS, DATA, META, LEDGER, HISTORY)
SCHEMAS: Final = {
    FORMAT: TABLES,
    ENDS_FORMAT: (
        *(table.replace(")", f", {ENDS_COLUMN})") for table in (KV, HISTORY)),
        *(PARTS, DATA_WITH_ENDS, META, LEDGER, EXPIRING),
    ),
}
"""For each format that this version reads, the statements that SQLite shows for its tables."""
SELECT: Final = "SELECT key, CAST(value AS BLOB), rev, created, version, crc, {} FROM data"
ENDS_MODULUS: Final = (
    1 << 32
)  # `verify` adds up the remainders of the ends, so that the sum fits into SQLite's integers
INDEXED_ENDS_SUM: Final = f"SELECT sum(ends % {ENDS_MODULUS}) FROM kv INDEXED BY expiring WHERE ends > 0"
SYNCHRONOUS: Final = "FULL"  # in WAL mode, anything less would commit without fsync
HASHED_BYTES: Final = 256 << 10  # a file is read in pieces of this size to compute its hash
# `copy` raises ReadOnly unless the disk has this many times the snapshot's size free. That leaves room for the log.
FREE_SPACE_FACTOR: Final = 1.25
PAUSE_EVERY_ROWS: Final = 500
CANCEL_EVERY_STEPS: Final = 50_000  # instructions of SQLite's virtual machine
FAILURES: Final = (sqlite3.Error, ValueError)  # a ValueError means that the data read from the file is invalid


@dataclass(frozen=True, slots=True)
class Meta:
    """Describes a snapshot. It holds the effect of all log entries up to the index `applied`, whose term is `term`."""

    applied: int = 0
    term: int = 0
    configuration: Configuration | None = None
    digest: int = 0
    count: int = 0
    kept: Kept = field(default=Kept(), compare=False)  # the stored history; equal states may differ in it
    format: int = field(default=FORMAT, compare=False)
    has_damaged_versions: bool = field(default=False, compare=False)  # a finding of `verify`; it is not stored


@dataclass(frozen=True, slots=True)
class Copy:
    """A consistent copy of a snapshot file, closed, with the size and the SHA-256 that its receiver checks."""

    path: Path
    meta: Meta
    size_bytes: int
    sha256: str


# ------------------------------------------------------------- connections


def expect_version() -> None:
    """Raise StartupError if SQLite is too old for ddb's statements."""
    if sqlite3.sqlite_version_info < SQLITE_OLDEST:
        raise StartupError(
            f"ddb needs SQLite {SQLITE_OLDEST[0]}.{SQLITE_OLDEST[1]} or later, but this Python has "
            f"{sqlite3.sqlite_version}. Upgrade SQLite or use another Python installation."
        )


def connect(disk: Disk, path: Path) -> sqlite3.Connection:
    """A connection to the existing database at `path`; see Disk.database. Raises sqlite3.Error and StartupError."""
    expect_version()
    connection = disk.database(path)
    try:
        connection.execute(f"PRAGMA synchronous={SYNCHRONOUS}")
        connection.execute("PRAGMA fullfsync=ON")  # matters on macOS, see disk.py
        connection.execute("PRAGMA cell_size_check=ON")
        connection.execute("PRAGMA trusted_schema=OFF")
        # Some systems build SQLite so that it overwrites deleted rows with zeros. Each deletion would then write as
        # much to the write-ahead log as it removes, and a full disk has no space for that.
        connection.execute("PRAGMA secure_delete=OFF")
    except BaseException:
        connection.close()
        raise
    return connection


NOT_WRITTEN: Final = frozenset(
    {sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_TRUNCATE, sqlite3.SQLITE_IOERR_SHMSIZE}
)
"""The SQLite errors that a full disk causes. The write changed nothing, and may be retried. A broken disk causes the
same errors, and `expect_full` tells the two apart."""
NOT_READ: Final = (sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, 8458)  # SQLITE_IOERR_CORRUPTFS
SIGNS_OF_DAMAGE: Final = (
    "no such table",
    "no such column",
    "unsupported file format",
    "integer overflow",
    "user-defined function raised",
)
"""SQLite reports many problems with the generic code SQLITE_ERROR. These messages mean that the file is damaged."""


def translated(error: sqlite3.Error | ValueError, path: Path) -> Exception:
    """Translate an `error` from the database at `path` into the error that ddb raises.

    ReadOnly: the disk is full or another program has locked the file, and that may pass. StartupError: the file can't
    be used as things are. OSError: the disk failed. CorruptStore: the file is damaged.
    """
    if isinstance(error, sqlite3.ProgrammingError | sqlite3.InterfaceError):
        return error
    code = getattr(error, "sqlite_errorcode", None)
    if code is None and isinstance(error, sqlite3.DataError):
        code = sqlite3.SQLITE_TOOBIG  # the sqlite3 module checked the size limit itself, and set no code
    if code is None:  # Python could not make sense of what SQLite has read
        return corrupt(path, str(error))
    kind = code & 0xFF
    is_sign = kind == sqlite3.SQLITE_ERROR and str(error).startswith(SIGNS_OF_DAMAGE)
    if kind in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or code in NOT_READ or is_sign:
        return corrupt(path, str(error))
    if code in NOT_WRITTEN:
        return ReadOnly(f"The disk is full, so the snapshot {path} could not be written ({error}); free some space.")
    if kind in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED, sqlite3.SQLITE_PROTOCOL):
        return ReadOnly(f"The snapshot {path} is locked by another program ({error}). Stop that program.")
    if kind in (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_PERM, sqlite3.SQLITE_READONLY, sqlite3.SQLITE_AUTH):
        return not_writable(path, error)
    if kind == sqlite3.SQLITE_NOMEM or code == sqlite3.SQLITE_IOERR_NOMEM:
        return MemoryError(str(error))
    if kind == sqlite3.SQLITE_IOERR:
        return OSError(f"I/O error on the snapshot {path}: {error} (SQLite error {code}).")
    return StartupError(
        f"SQLite {sqlite3.sqlite_version} could not process the snapshot {path} ({error}). SQLite may have been "
        "compiled with low limits; try a different build."
    )


def is_full(error: ReadOnly) -> bool:
    """Whether `error`, which `translated` made, says that the disk is full. Otherwise another program has locked the
    database."""
    return getattr(error.__cause__, "sqlite_errorcode", None) in NOT_WRITTEN


def expect_full(disk: Disk, path: Path) -> None:
    """Find out why a write to the database at `path` failed, by writing a small test file. SQLite reports the same
    error for an exceeded quota and for a broken disk. Raises OSError if the disk is broken."""
    try:
        replace_durably(disk, Path(f"{path}.probe"), bytes(4096))
        disk.remove(Path(f"{path}.probe"))
    except OSError as error:
        if error.errno not in NO_SPACE:
            raise OSError(error.errno, error.strerror, str(path)) from error


def not_writable(path: Path, reason: object) -> StartupError:
    """The error that says that the file at `path` can't be opened or made."""
    if len(os.fsencode(os.path.realpath(path))) > PATH_BYTES_MAX:
        advice = f"SQLite needs a path of at most {PATH_BYTES_MAX} bytes"
    else:  # SQLite's error does not tell these two causes apart
        advice = "check its permissions and the open file limit (`ulimit -n`)"
    return StartupError(f"The snapshot {path} can't be opened for writing ({reason}); {advice}.")


def corrupt(path: Path, what: str) -> CorruptStore:
    """The error that says `what` is wrong with the file at `path`."""
    sentence = " ".join(what.split())  # SQLite's messages may contain line breaks
    return CorruptStore(f"The snapshot {path} is damaged: {sentence}.", file=str(path))


@contextmanager
def errors(path: Path) -> Iterator[None]:
    """Turn SQLite's errors about the database at `path` into those that ddb raises; `translated` lists them."""
    try:
        yield
    except FAILURES as error:
        # Drop the traceback. It forms a reference cycle that would keep the caller's rows alive.
        raise translated(error, path) from error.with_traceback(None)


# ------------------------------------------------------------------- files


def put_in_place(disk: Disk, new: Path, path: Path) -> None:
    """Replace the database at `path` with the closed and fsynced one at `new`, durably.

    The old one and its side files are removed first. Before that, `new` gets a name by which `finish_replacement` finds
    it after a crash.
    """
    disk.rename(new, Path(f"{path}.next"))
    finish_replacement(disk, path)


def finish_replacement(disk: Disk, path: Path) -> None:
    """Finish a `put_in_place` that a crash interrupted. Raises OSError."""
    successor = Path(f"{path}.next")
    if disk.exists(successor):
        fsync_directory(disk, path.parent)  # a crash may have come before its name was durable
        remove_database(disk, path)
        fsync_directory(disk, path.parent)
        disk.rename(successor, path)
        fsync_directory(disk, path.parent)


def make_new(disk: Disk, path: Path) -> Path:
    """Make an empty database beside `path`, for `put_in_place`. Returns its path. Raises StartupError, ReadOnly or
    OSError."""
    new = Path(f"{path}.new")
    remove_database(disk, new)
    disk.close(disk.open(new))  # create the file, because `connect` opens only existing ones
    with errors(path), closing(connect(disk, new)) as connection:
        connection.execute("PRAGMA auto_vacuum=INCREMENTAL")  # so that Store.shrink can do its work
        connection.execute("BEGIN")
        for table in TABLES:
            connection.execute(table)
        write_meta(connection, Meta())
        connection.execute("COMMIT")
    return new


def raise_format(connection: sqlite3.Connection, path: Path, format: int) -> None:
    """Bring the database to `format` if it has an older one, inside the open transaction. No row is rewritten. The
    caller must record the format with `write_meta`."""
    if read_meta(connection, path).format < format:
        for table in ("kv", "history"):
            connection.execute(f"ALTER TABLE {table} ADD COLUMN {ENDS_COLUMN}")
        for statement in ("DROP VIEW data", DATA_WITH_ENDS, EXPIRING):
            connection.execute(statement)


# -------------------------------------------------------------------- meta


def write_meta(connection: sqlite3.Connection, meta: Meta) -> None:
    """Write `meta` to the table `meta`, inside the open transaction."""
    fields = {
        "format": meta.format,
        "applied": meta.applied,
        "term": meta.term,
        "configuration": None if meta.configuration is None else meta.configuration.to_json(),
        "digest": meta.digest,
        "count": meta.count,
        # An origin of 0 is left out, because older versions expect three numbers.
        "history": list(meta.kept if meta.kept.origin else meta.kept[:3]),
    }
    texts = {name: encode(value).decode() for name, value in fields.items()}
    texts["crc"] = _meta_checksum(texts)
    connection.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", texts.items())


def read_meta(connection: sqlite3.Connection, path: Path) -> Meta:
    """Read the table `meta` of the database at `path`. Raises CorruptStore if its checksum is wrong, and StartupError
    for another format."""
    texts: dict[str, Any] = dict(connection.execute("SELECT name, value FROM meta"))
    if texts.pop("crc", None) != _meta_checksum(texts):
        raise corrupt(path, "checksum mismatch in the meta table")
    fields = {name: decode_trusted(text.encode()) for name, text in texts.items()}
    if fields.get("format") not in tuple(SCHEMAS):
        raise StartupError(
            f"The snapshot {path} has format {texts.get('format')}, but this version of ddb supports only formats "
            f"{FORMAT} and {ENDS_FORMAT}."
        )
    configuration = fields.pop("configuration")
    history = fields.pop("history")
    return Meta(configuration=configuration and Configuration.from_json(configuration), kept=Kept(*history), **fields)


def _meta_checksum(texts: dict[str, Any]) -> str:
    lines = "".join([f"{name} {texts[name]}\n" for name in sorted(texts, key=str)])
    return f"{crc32(lines.encode()):08x}"


def check_schema(connection: sqlite3.Connection, path: Path) -> None:
    """Raise CorruptStore if the database lacks one of this program's tables, or is not in UTF-8.

    People work on the file with `sqlite3`. An index or a view that they add does no harm.
    """
    format = FORMAT
    if connection.execute("SELECT 1 FROM sqlite_master WHERE name = 'meta'").fetchone():
        format = read_meta(connection, path).format  # check the format first, or another would be reported as damage
    schema = [sql for (sql,) in connection.execute("SELECT sql FROM sqlite_master WHERE sql IS NOT NULL")]
    (encoding,) = connection.execute("PRAGMA encoding").fetchone()
    if not set(SCHEMAS[format]).issubset(schema) or encoding != "UTF-8":
        raise corrupt(path, "its tables don't match ddb's schema")


# -------------------------------------------------------------------- rows


def is_intact(key: Any, row: tuple[Any, ...]) -> bool:
    """Whether the checksum in `row`, read from a file under `key`, matches that key and the row's other fields."""
    value, rev, created, version, crc, ends_ms = row
    try:
        return bool(checksum(key, value, rev, created, version, ends_ms) == crc)
    except AttributeError, TypeError, ValueError:
        return False  # damage has changed the type of a field


def damaged_row(path: Path, key: Any) -> CorruptStore:
    """The error for a row that has the wrong checksum, or is in the wrong place."""
    return corrupt(path, f"the row for key {key!r} failed its integrity check")


def select_rows(
    connection: sqlite3.Connection,
    path: Path,
    format: int,
    start: str = "",
    end: str | None = None,
    reverse: bool = False,
    *,
    skip_changed: bool = False,
) -> Iterator[tuple[str, Row]]:
    """Yield the rows of a range in the order of their keys, or backwards. Raises CorruptStore at the first row whose
    checksum is wrong, or whose key is out of order.

    With `skip_changed`, keys that have a newer row in memory are left out. That needs the SQL function `changed`, which
    `SnapshotFile.open` registers on its connection.
    """
    where = " WHERE key >= ?" if end is None else " WHERE key >= ? AND key < ?"
    if skip_changed:
        where += " AND NOT changed(key)"
    order = " ORDER BY key DESC" if reverse else " ORDER BY key"
    select = SELECT.format(ends_column(format))
    last: str | None = None
    with errors(path):
        cursor = connection.execute(select + where + order, (start,) if end is None else (start, end))
        for fields in cursor:
            key = fields[0]
            row: Row = fields[1:]
            if not is_intact(key, row) or (last is not None and (last >= key) is not reverse):
                raise damaged_row(path, key)
            last = key
            yield key, row


def write_records(connection: sqlite3.Connection, records: dict[str, bytes | None]) -> None:
    """Write the system `records` (None: remove it), inside the open transaction."""
    names = iter(records)
    while some := list(islice(names, PAUSE_EVERY_ROWS)):
        fields: list[Any] = []
        for name in some:
            value = records[name]
            fields += (name, value, None if value is None else record_checksum(name, value))
        insert(connection, "ledger", "(?, CAST(? AS TEXT), ?)", fields)
        pause()
    connection.execute("DELETE FROM ledger WHERE value IS NULL")


def select_records(connection: sqlite3.Connection, path: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the system records in the order of their names. Raises CorruptStore at the first record whose checksum is
    wrong, or whose name is out of order."""
    last = ""
    with errors(path):
        for name, value, crc in connection.execute("SELECT name, CAST(value AS BLOB), crc FROM ledger ORDER BY name"):
            if type(name) is not str or type(value) is not bytes or record_checksum(name, value) != crc or name <= last:
                raise corrupt(path, f"the record {name!r} failed its integrity check")
            last = name
            yield name, value


def verify(
    disk: Disk, path: Path, pause: Callable[[], None] = lambda: None, is_cancelled: Callable[[], bool] | None = None
) -> Meta:
    """Read the whole database and check that all checksums match and that no row is missing; for a worker thread.

    `pause` is called every few hundred rows, and may raise. Returns the database's `Meta`. Raises CorruptStore if the
    file is damaged, StartupError if it can't be opened or has another format, and OSError if the disk fails.

    SQLite calls `is_cancelled` during long statements. If it returns True, this raises StartupError.
    """
    with errors(path), closing(connect(disk, path)) as connection:
        connection.set_progress_handler(is_cancelled, CANCEL_EVERY_STEPS)
        connection.execute("BEGIN")
        check_schema(connection, path)
        meta = read_meta(connection, path)
        if damage := page_damage(connection, path):
            # Damaged versions are no reason to give up the keys, if all other tables are intact.
            tables = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            if [name for (name,) in tables if page_damage(connection, path, name)] != ["versions"]:
                raise corrupt(path, damage)
            meta = replace(meta, has_damaged_versions=True)
        digest = 0
        count = 0
        for name, value in select_records(connection, path):
            digest += record_checksum(name, value) ** 2
        low = meta.kept.first_id(meta.kept.floor + 1)
        high = meta.kept.first_id(meta.applied + 1)
        while found := sqlite_history.read(connection, meta.format, meta.kept.origin, low, high):
            last_id, _ = found[-1]
            low = last_id + 1
            pause()
        changes, total, _ = connection.execute(sqlite_history.TOTALS).fetchone()
        if (changes, total) != (meta.kept.change_count, meta.kept.sum):
            raise corrupt(
                path, f"history checksum mismatch ({changes} changes found, {meta.kept.change_count} written)"
            )
        ends_sum = 0
        for _, row in select_rows(connection, path, meta.format):
            if count % PAUSE_EVERY_ROWS == 0:
                pause()
            digest += row[CHECKSUM] * row[CHECKSUM]
            count += 1
            ends_sum += row[ENDS] % ENDS_MODULUS
        if (digest & DIGEST_MASK, count) != (meta.digest, meta.count):
            raise corrupt(path, f"digest mismatch ({count} valid rows found, {meta.count} written)")
        # A key that the index has lost would never expire.
        if ends_sum and connection.execute(INDEXED_ENDS_SUM).fetchone() != (ends_sum,):
            raise corrupt(path, "the expiry index does not match the rows")
        return meta


def page_damage(connection: sqlite3.Connection, path: Path, table: str = "") -> str:
    """Describe any damage to the pages of the database, or of one `table`. Return "" if there is none.

    SQLite before 3.33 always checks the whole database.
    """
    scope = "'{}'".format(str(table).replace("'", "''")) if table else 1
    try:
        (verdict,) = connection.execute(f"PRAGMA quick_check({scope})").fetchone()
    except sqlite3.DatabaseError as error:
        if not isinstance(translated(error, path), CorruptStore):
            raise
        verdict = error
    return "" if verdict == "ok" else str(verdict)


# ------------------------------------------------------------------ copies


def copy(disk: Disk, source: Path, path: Path, *, compacts: bool = False, times: dict[str, int] | None = None) -> Copy:
    """Make `path` a consistent copy of the database `source`, while that one is in use; for a worker thread.

    The copy has the state that was committed last. It is one file, and closed. SQLite leaves the bytes of deleted rows
    in the file. With `compacts`, the copy has none of them, and is fsynced. `times` go into the table `backup`. Raises
    ReadOnly, CorruptStore or OSError, and then leaves no file.
    """
    remove_database(disk, path)
    handle = disk.open(path)
    try:
        with errors(path), closing(connect(disk, source)) as reader:
            (pages,) = reader.execute("PRAGMA page_count").fetchone()
            (page_bytes,) = reader.execute("PRAGMA page_size").fetchone()
            if disk.free_bytes(path.parent) < FREE_SPACE_FACTOR * pages * page_bytes:
                raise ReadOnly(f"Not enough disk space to copy the snapshot {source}. Free some space.")
            if is_filled := compacts and disk.has_vacuum_into:
                with disk.flushing(path, handle):
                    reader.execute("VACUUM INTO CAST(? AS TEXT)", (os.fsencode(os.path.abspath(path)),))
            with closing(connect(disk, path)) as writer:
                writer.execute("PRAGMA synchronous=OFF")
                if not is_filled:
                    reader.backup(writer)
                writer.execute("PRAGMA journal_mode=DELETE")
                if compacts and not is_filled:
                    writer.execute("VACUUM")  # this needs as much space again, in the directory for temporary files
                meta = read_meta(writer, path)
                if times:
                    sqlite_times.write(writer, meta.applied, times, "backup")
        if compacts:
            disk.fdatasync(handle)
        return Copy(path, meta, *size_and_hash(disk, path))
    except BaseException:
        remove_database(disk, path)
        raise
    finally:
        disk.close(handle)


def size_and_hash(disk: Disk, path: Path) -> tuple[int, str]:
    """How many bytes the file has, and their SHA-256."""
    sha256 = hashlib.sha256()
    size_bytes = 0
    while piece := read_file(disk, path, size_bytes, HASHED_BYTES):
        sha256.update(piece)
        size_bytes += len(piece)
    return size_bytes, sha256.hexdigest()
