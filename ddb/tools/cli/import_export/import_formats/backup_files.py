"""Reads the keys of a backup as the lines of an export. This needs the node's storage code, so it is loaded on demand.

Invariants:
- The whole file is verified before the first key is read.
- The file is never changed, and SQLite creates no file beside it.
- The same backup and prefix always give the same lines, so an import can resume.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from ddb import strict_json
from ddb.client.recipe_keys import ROOT, is_held, value_to_copy
from ddb.errors import CorruptStore
from ddb.protocol.commands import prefix_end
from ddb.state.expiry import LoggedClock
from ddb.state.leases import Leases
from ddb.state.system_records import SystemRecords
from ddb.storage import sqlite_snapshot, sqlite_times
from ddb.storage.disk import Disk, read_file
from ddb.tools.admin.other_files import BEGINNING_BYTES, refuse_partial_data, what_else
from ddb.tools.cli.import_export import export_data
from ddb.tools.cli.import_export.import_formats.documents import Refused
from ddb.tools.cli.import_export.import_formats.records import EXPIRED, LEASED
from ddb.tools.cli.keys.queue_items import is_delayed


class _ReadOnlyDisk(Disk):
    def database(self, path: Path) -> sqlite3.Connection:
        """Open the database as `immutable`. SQLite then takes no locks, and needs no journal."""
        return sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True, isolation_level=None)


class Backup:
    """The backup at `path`. Raises Refused if the file is some other database, and a DdbError if it is damaged."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._disk = _ReadOnlyDisk()
        refuse_partial_data(path)
        try:
            self._meta = sqlite_snapshot.verify(self._disk, path)
        except CorruptStore:
            if other := what_else(read_file(self._disk, path, 0, BEGINNING_BYTES)):
                raise Refused(f"This is not a backup. {other}") from None
            raise

    @property
    def description(self) -> str:
        """A description of the file, for the message at the end of the import."""
        return f"a backup of revision {self._meta.applied}"

    def lines(self, prefix: str, left_out: Counter[str]) -> Iterator[bytes]:
        """Yield a line for each key with `prefix`, as an export at the time of the backup would have. The keys that get
        no line are counted in `left_out`, by the reason."""
        path = self._path
        with closing(sqlite_snapshot.connect(self._disk, path)) as connection:
            records = SystemRecords(dict(sqlite_snapshot.select_records(connection, path)))
            leased = Leases(records).of
            rev, times = sqlite_times.read(connection, "backup")
            # Nodes of 5.9.0 write no times. If one was restored from a newer backup, it passes on that backup's row.
            if rev == self._meta.applied and times:
                clock_ms, written_at = times["clock_ms"], times["at_ms"] / 1000
            else:
                clock_ms, written_at = LoggedClock(records).read_ms(), None
            for key, row in sqlite_snapshot.select_rows(
                connection, path, self._meta.format, prefix, prefix_end(prefix)
            ):
                data, rev, _, _, _, ends_ms = row
                if key in leased or is_held(key):  # without its lease, such a key would stay forever
                    left_out[LEASED] += 1
                elif 0 < ends_ms <= clock_ms and not is_delayed(key):
                    left_out[EXPIRED] += 1
                else:
                    value = strict_json.decode_trusted(data)
                    if key.startswith(ROOT):
                        value = value_to_copy({"key": key, "value": value, "rev": rev})
                    yield export_data.put(
                        key, value, max(ends_ms - clock_ms, 1) / 1000 if ends_ms else None, written_at
                    )
