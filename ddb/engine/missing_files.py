"""A node notices that somebody has deleted or replaced its files, and saves their content.

The system does not tell a process that its open file was deleted: writes and fsyncs go on succeeding. So the node looks
for its files every second. If one is missing, the node stops in the orderly way. Every stop then writes the missing
files again (storage/rescue.py), and the process goes on with a new node. Files without data cause no stop.

A directory that has lost *all* its files may have been wiped on purpose. Then the data goes into a `set-aside-…`
folder, and the process ends. outdated_copy.py decides whether the next start may ignore that folder.

Invariants:
- Files are copied only after all writers have ended, so the copies have every acknowledged write.
- The files stay open until the new node has them, so a second deletion loses nothing either.
- If the copying is interrupted, the next start has all data or refuses. So the newest segment of the log comes first,
  because a log without its end looks whole. And SQLite's write-ahead log comes before its database.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Protocol

from ddb.errors import DdbError
from ddb.protocol.phrases import WIPED
from ddb.storage.data_directory import DataDirectory, encode_identity, new_set_aside_folder
from ddb.storage.disk import Disk, read_file
from ddb.storage.log import Log
from ddb.storage.rescue import (
    CHECK_EVERY_S,
    RETRY_S,
    Deletions,
    DiskWithHeldFiles,
    put_back,
    wait_for_space,
    write_private,
)
from ddb.store import Store

log = logging.getLogger("ddb.node")


class Closable(Protocol):
    """A node, as far as a restart needs it."""

    def close(self) -> None: ...


class MissingFiles:
    """Watches the files of the directory `data`, in which `disk_log` and `store` are open.

    At the node's end, call `hold` before those two are closed, and `save` afterwards. If `will_restart` is set by
    then, the files stay open for `restart`.
    """

    def __init__(self, data: DataDirectory, disk_log: Log, store: Store, wall_ms: Callable[[], int]) -> None:
        self.found: list[Path] = []  # the files that were last seen to be missing
        self.has_failed = False  # whether the directory is left without the node's data
        self.will_restart = False
        self.may_wait: Callable[[], bool] = lambda: False  # whether `hold` has time to wait for the end of deletions
        self.warning = ""  # about missing files that hold no data
        self._data = data
        self._log = disk_log
        self._store = store
        self._disk = disk = store.disk
        self._wall_ms = wall_ms
        self._check_at = 0.0
        self._deletions = Deletions(disk, data.path)
        self._was_whole_at_stop = False
        self._is_log_truncated = False
        self._held: dict[Path, int] = {}
        # The node does not keep these files open. An operator may replace them, as with a renewed certificate.
        certificates = [*filter(disk.exists, [data.path / "certificate.pem"])]
        self._closed_files = [data.path / "identity.json", *certificates]
        self._contents = {path.name: read_file(disk, path) for path in certificates}
        self._without_data = [*filter(disk.exists, [data.ballast.path, data.path / "ddb.sock"])]

    @property
    def description(self) -> str:
        """Which files were missing, as a sentence."""
        names = ", ".join(sorted({str(path.relative_to(self._data.path)) for path in self.found}))
        return f"Another program deleted, replaced or truncated {names} in {self._data.path}."

    # --- noticing -----------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Update `found` every CHECK_EVERY_S."""
        if now >= self._check_at:
            self._check_at = now + CHECK_EVERY_S
            self._check(is_tick=True)

    def stop_begins(self) -> None:
        """The node begins to stop. If all its files are there now, it won't save a directory that is wiped later, as by
        `kill PID; rm -r DIR`."""
        self._check()
        self._was_whole_at_stop = not self.found

    def _check(self, is_tick: bool = False) -> None:
        disk = self._disk
        # An error says nothing about the files. If the disk has failed, the next write ends the node.
        with contextlib.suppress(OSError), self._log.open_files() as segments:
            files = segments | self._store.open_files() | self._data.open_files()
            if not disk.exists(self._data.path) and all(map(disk.has_name, files.values())):
                return  # the directory was moved, and nothing is lost
            gone = [path for path, handle in files.items() if not disk.is_at(handle, path)]
            missing = [path for path in gone if path not in self._data.open_files()]
            missing += [path for path in self._closed_files if not disk.exists(path)]
            truncated = self._log.truncated_files()
            self._is_log_truncated |= bool(truncated)
            missing += truncated
            missing = missing or self._check_files_without_data(gone, is_tick)
            is_news = missing and not self.found
            self.found = missing or self.found
            if is_news:
                log.error("%s Stopping the node to save its data.", self.description)

    def _check_files_without_data(self, gone: list[Path], is_tick: bool) -> list[Path]:
        """Warn if the lock, the ballast or the socket is missing. Returns the lock if another process has it now."""
        if (lock := self._data.path / "lock") in gone:
            # Only a tick creates the lock again, because the checks of a stop follow each other too quickly.
            if not self._disk.exists(lock) and not (is_tick and self._deletions.have_stopped()):
                return []
            try:
                self._data.lock_again()
            except BlockingIOError:
                return [lock]
            log.warning("Another program deleted or replaced %s. The node reacquired the lock.", lock)
        names = " and ".join(path.name for path in self._without_data if not self._disk.exists(path))
        if names and names not in self.warning:
            self.warning = f"Another program deleted {names} in {self._data.path}. No data was lost."
            log.warning("%s Restart the node to recreate the missing files.", self.warning)
        return []

    # --- saving -------------------------------------------------------------------------------------------------

    def hold(self) -> None:
        """If a file is missing, wait until the deletions have stopped. Then keep all data open beyond the closing of
        the log and the store."""
        self._check()
        if self.found:
            deletions = Deletions(self._disk, self._data.path)
            while self.may_wait() and not deletions.have_stopped():
                time.sleep(RETRY_S)
            self._check()  # a segment may have been truncated meanwhile
            self._data.ballast.lend_all()
            with self._log.open_files() as segments:
                files = segments | self._store.open_files()
                self._held = {path: self._disk.duplicate(handle) for path, handle in files.items()}

    def replace_truncated_log(self, write_anew: Callable[[], Path]) -> None:
        """If a segment was truncated, it has nothing left to copy. Then `write_anew` must replace the whole log by a
        checkpoint and one segment, and return that."""
        if not self._is_log_truncated:
            return
        try:
            if not self._claim_directory():
                raise DdbError(WIPED)
            of_store = [*self._store.open_files()]
            with self._store.file_closed():  # the checkpoint needs the snapshot, which may be missing, too
                self._put_back(of_store, self._data.path)
                self._let_go(of_store)
            segment = write_anew()
            self._let_go([*self._held])
            self._held = {path: self._disk.duplicate(handle) for path, handle in self._store.open_files().items()}
            self._held[segment] = self._disk.open(segment)
        except (OSError, DdbError) as error:
            self._fail(error)

    def save(self) -> None:
        """Write the missing files again, and log the outcome. Waits while the disk is full."""
        if not self.found:
            return
        try:
            is_own = self._claim_directory()
            self._data.ballast.close()  # a deleted ballast takes space until then
            if is_own:
                self._write_to(self._data.path)
            elif self._was_whole_at_stop:
                log.warning("%s was deleted during shutdown, so its data will not be saved.", self._data.path)
            else:
                self._set_aside()
        except OSError as error:
            self._fail(error)
        finally:
            if self.has_failed or not self.will_restart:
                self._let_go([*self._held])

    def restart[N: Closable](self, start: Callable[[Disk], N]) -> N:
        """Return the next node, which `start` opens on the given disk. If files vanish meanwhile, write them again, and
        start over."""
        is_retry = False
        while True:
            disk = DiskWithHeldFiles(self._held)
            try:
                node = start(disk)
            except (OSError, DdbError) as error:
                # A failed start removes SQLite's write-ahead log, so that file can't tell why it has failed.
                held = {path: handle for path, handle in self._held.items() if not path.name.endswith("-wal")}
                is_whole = all(map(disk.is_at, held.values(), held)) and all(map(disk.exists, self._closed_files))
                if (is_retry and is_whole) or (isinstance(error, DdbError) and error.fields.get("in_use")):
                    raise
            else:
                # The new node watches all other files, but it must not serve if it has found no certificate.
                if all(disk.exists(self._data.path / name) for name in self._contents):
                    disk.hand_over()
                    return node
                node.close()
            is_retry = True
            time.sleep(RETRY_S)
            self._write_to(self._data.path)

    def _claim_directory(self) -> bool:
        """Return whether the directory still has a file of this node, and no other process has taken it."""
        files = self._held | self._data.open_files()
        in_place = [path for path, handle in files.items() if self._disk.is_at(handle, path)]
        if in_place and self._data.path / "lock" not in in_place:
            try:
                self._data.lock_again()
            except BlockingIOError:
                return False
        return bool(in_place)

    def _set_aside(self) -> None:
        self.has_failed = True
        folder = new_set_aside_folder(self._disk, self._data.path, self._wall_ms())
        wait_for_space(folder, partial(self._disk.make_directory, folder.resolve()))
        self._contents["why.txt"] = f"{WIPED}\n".encode()
        self._write_to(folder)
        way_back = "To restore it, delete everything beside that folder, and move its files up one level."
        log.critical("%s The data was saved in %s. Earlier copies may be missing writes. %s", WIPED, folder, way_back)

    def _write_to(self, folder: Path) -> None:
        """Write each file that `folder` lacks. A start creates the ballast, the lock and the socket."""
        disk = self._disk
        data = self._data
        self._put_back([*self._held], folder)
        contents = {name: content for name, content in self._contents.items() if not disk.exists(folder / name)}
        contents["identity.json"] = encode_identity(data.identity)
        for name, content in contents.items():
            wait_for_space(folder / name, partial(write_private, disk, folder / name, content))
        if not self.has_failed:
            log.warning("The node has recreated its files.")

    def _put_back(self, paths: list[Path], folder: Path) -> None:
        # SQLite rebuilds the -shm file. It may have removed the -wal file itself, but replaying that does no harm.
        self._let_go([path for path in paths if path.name.endswith("-shm")])
        for path in sorted(self._held.keys() & paths, reverse=True):
            self._held[path] = put_back(self._disk, self._held.pop(path), folder / path.relative_to(self._data.path))

    def _let_go(self, paths: list[Path]) -> None:
        for path in sorted(self._held.keys() & paths):
            self._disk.close(self._held.pop(path))

    def _fail(self, error: Exception) -> None:
        self.has_failed = True
        log.critical(
            "%s The node could not save its data, so writes may be missing from this disk: %s", self.description, error
        )
