"""The registry notices that somebody has deleted its files, and writes those again that nothing else could replace.

These are the record of its cluster, and the key of its certificate authority. The nodes tell it again what codes.json
knew of them, each start makes a new certificate, and admin.ddb belongs to the operator.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path

from ddb.errors import ReadOnly
from ddb.security.joining import AUTHORITY
from ddb.storage.data_directory import new_set_aside_folder
from ddb.storage.disk import Disk, read_file
from ddb.storage.rescue import Deletions, write_private

log = logging.getLogger("ddb.registry")


class MissingFiles:
    """Watches the directory of the file `record`, which `save_record` writes. `has_members()` says whether a member of
    the cluster is registered."""

    def __init__(self, record: Path, save_record: Callable[[], None], has_members: Callable[[], bool]) -> None:
        self._disk = disk = Disk()
        self._record = record
        self._save_record = save_record
        self._has_members = has_members
        self._authority = record.with_name(AUTHORITY)
        self._key = read_file(disk, self._authority) if disk.exists(self._authority) else None
        self._is_wiped = False
        self._failure = ""
        self._deletions = Deletions(disk, record.parent)

    def check(self, is_last: bool = False) -> None:
        """Write the missing files again, once the deletions have stopped or if this call `is_last`. If that fails, a
        later call tries again."""
        is_pending = self._deletions.are_pending
        # Without members, the operator may be deleting the files to start over.
        if self._is_wiped or not (is_pending or self._has_members()):
            return
        try:
            is_whole = self._disk.exists(self._record) and (self._key is None or self._disk.exists(self._authority))
            if (is_pending or not is_whole) and (is_last or self._deletions.have_stopped()):
                self._write_missing()
        except (OSError, ReadOnly) as error:
            if str(error) != self._failure:
                log.error("The registry could not recreate its missing files in %s: %s", self._record.parent, error)
            self._failure = str(error)

    def _write_missing(self) -> None:
        disk = self._disk
        if not any(map(disk.exists, (self._record, self._authority, self._record.with_name("lock")))):
            self._set_aside()
            return
        if self._key is not None and not disk.exists(self._authority):
            write_private(disk, self._authority, self._key)
            log.warning("Another program deleted %s. The registry has recreated it.", self._authority)
        if not disk.exists(self._record):
            self._save_record()
            log.warning("Another program deleted %s. The registry has recreated it.", self._record)

    def _set_aside(self) -> None:
        """The directory may have been wiped on purpose, so save the key where the next start does not use it."""
        self._is_wiped = True
        log.error(
            "All files in %s are missing. The registry will be empty after its next restart.", self._record.parent
        )
        if self._key is not None:
            folder = new_set_aside_folder(self._disk, self._record.parent, int(1000 * time.time()))
            self._disk.make_directory(folder)
            write_private(self._disk, folder / AUTHORITY, self._key)
            log.error("To keep the cluster's certificates valid, move %s up one directory.", folder / AUTHORITY)
