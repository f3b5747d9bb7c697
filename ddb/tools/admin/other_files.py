"""Tells what a file is that somebody has taken for a backup, so that a healthy file is never called damaged."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Final

from ddb.errors import StartupError
from ddb.util import text

BEGINNING_BYTES: Final = 4096  # the first page of an SQLite file, which lists its tables
SQLITE_MAGIC: Final = b"SQLite format 3\0"
_OUR_TABLES: Final = re.compile(rb"CREATE TABLE (kv \(key TEXT PRIMARY KEY, value TEXT, rev|ledger \(name TEXT)")
_BINARY: Final = {
    rb"\Z": "It is empty.",
    SQLITE_MAGIC: "It is an SQLite database without ddb's tables.",
    rb"\x1f\x8b|BZh|\xfd7zXZ|\x28\xb5\x2f\xfd|PK\x03\x04|.{257}ustar": "It is packed. Decompress or extract it.",
    rb".{16}\xed\xda\x0c\xed": "It is an etcd snapshot. Run `ddb import` on the output of `etcdctl get -w json`.",
}
_TEXT: Final = {
    r'\s*\{\s*"ddb"\s*:\s*"export"': "It is an export. `ddb import` can load it into a running cluster.",
    r".*-----BEGIN ": "It holds credentials or a certificate. Pass a credentials file with --credentials.",
    r"[^\0]*\Z": "It is text. `ddb import` can load JSON, CSV, TOML and .env files into a running cluster.",
}


def refuse_partial_data(file: Path) -> None:
    """Raise StartupError if `file` is a node's own snapshot, and the newer part of that node's data lies beside it."""
    path = file.resolve()
    if path.name == "state.db" and any(path.parent.glob("log/*.log")):
        raise StartupError(
            f"{path} is not a backup, but a node's snapshot, which lacks the newer writes in {path.parent / 'log'}. "
            "Start a node on that directory and run `ddb backup`, or use `ddb recover` if its majority is lost. If the "
            "log is beyond repair, copy the files state.db* to another directory, and use that copy."
        )
    if (newer := Path(f"{path}-wal")).exists() and newer.stat().st_size:
        merge = shlex.join(["python3", "-m", "sqlite3", str(path), "PRAGMA wal_checkpoint(TRUNCATE)"])
        raise StartupError(f"The newest part of this database is in {newer}. To merge the two files, run: {merge}")


def is_truncated(beginning: bytes, size: int) -> bool:
    """Whether a file of `size` bytes with this `beginning` is an SQLite database that lacks its end."""
    page_bytes, pages = int.from_bytes(beginning[16:18]), int.from_bytes(beginning[28:32])
    return beginning.startswith(SQLITE_MAGIC) and size < page_bytes * max(pages, 1)


def what_else(beginning: bytes) -> str | None:
    """Say what the file with this `beginning` is, and which command takes it. Returns None if it is a backup, which may
    be damaged."""
    if _OUR_TABLES.search(beginning):
        return None
    decoded = text.decode(beginning, "replace")
    found = [said for pattern, said in _BINARY.items() if re.match(pattern, beginning, re.DOTALL)]
    found += [said for pattern, said in _TEXT.items() if re.match(pattern, decoded, re.DOTALL)]
    return found[0] if found else "`ddb backup` did not write it, or its header is corrupt."
