"""Writes small data directories in the formats of ddb 4.0.0, without running that release."""

import json
import sqlite3
from contextlib import closing
from zlib import crc32

from ddb import strict_json
from ddb.state.table import DIGEST_MASK, checksum
from ddb.storage.log_record import encode_group

SCHEMA = """
PRAGMA synchronous=OFF;
BEGIN;
CREATE TABLE kv (key TEXT PRIMARY KEY, value TEXT, rev INT, created INT, version INT, crc INT) WITHOUT ROWID;
CREATE TABLE meta (name TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID;
CREATE TABLE ledger (name TEXT PRIMARY KEY, value TEXT, crc INT) WITHOUT ROWID;
CREATE TABLE history (last INTEGER PRIMARY KEY, first INT, change_count INT, size_bytes INT, crc INT, changes TEXT);
"""


def write_identity(directory, born=True):
    fields = {"id": "n1", "cluster": "c", "founding": None, "born": born, "members": ["n1"]}
    (directory / "identity.json").write_text(json.dumps(fields))


def entries(first, *commands, term=1):
    """Return the log record for a batch of `commands` that starts at index `first`."""
    return {"first": first, "last": first + len(commands) - 1, "term": term, "at": 1, "entries": list(commands)}


def write_segment(directory, *records, number=1, **header):
    """Write a log segment in which each record was synced separately, and return its path."""
    header = {"ddb": 1, "segment": number, "term": 2, "vote": "n1", "doubt": False, "after": [0, 0], **header}
    content = b""
    for record in (header, *records):
        content += encode_group([strict_json.encode(record)], len(content))[0]
    path = directory / f"log/{number:08d}.log"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content + b"\n" * 20)
    return path


def write_snapshot(directory, stored, format=3):
    """Write a snapshot in which the keys of `stored` were written at revisions 1, 2 and so on, all in term 1.

    A value of None means that the key was deleted.
    """
    rows, pages = [], []
    for rev, (key, text) in enumerate(stored.items(), 1):
        changes = f"@1 1\n{rev} 0 {json.dumps(key)}"
        if text is not None:
            rows.append((key, text, rev, rev, 1, checksum(key, text.encode(), rev, rev, 1)))
            changes = f"@1 1\n{rev} {rev} 1 0 {json.dumps(key)}\t{text}"
        pages.append((rev, rev, 1, 100, crc32(f"{rev} {rev} 1 100\n{changes}".encode()), changes))
    meta = {
        "applied": len(stored),
        "configuration": "null",
        "count": len(rows),
        "digest": f"{sum(crc**2 for *_, crc in rows) & DIGEST_MASK:016x}",
        "format": format,
        "history": f"{len(pages)} changes after 0, {sum(crc for *_, crc, _ in pages)}",
        "term": 1,
    }
    lines = "".join(f"{name} {value}\n" for name, value in meta.items())
    with closing(sqlite3.connect(directory / "state.db")) as snapshot, snapshot:
        snapshot.executescript(SCHEMA)
        snapshot.executemany("INSERT INTO kv VALUES (?, ?, ?, ?, ?, ?)", rows)
        snapshot.executemany("INSERT INTO history VALUES (?, ?, ?, ?, ?, ?)", pages)
        snapshot.executemany("INSERT INTO meta VALUES (?, ?)", [*meta.items(), ("crc", f"{crc32(lines.encode()):08x}")])
