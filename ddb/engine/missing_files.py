"""A node notices that somebody has deleted or replaced its files, and saves their content.

The system does not tell a process that its open file was deleted: writes and fsyncs go on succeeding. So the node looks
for its files every second. If one is missing, the node stops in the orderly way. Every stop then writes the missing
files again (storage/rescue.py), and the process goes on with a new node.

A directory that has lost *all* its files may have been wiped on purpose. Then the data goes into a `set-aside-…`
folder, the process ends, and the next start is that of an empty node.

Invariants:
- Files are copied only after all writers have ended, so the copies have every acknowledged write.
- If the copying is interrupted, the next start has all data or refuses. So the newest segment of the log comes first,
  because a log without its end looks whole. And SQLite's write-ahead log comes before its database.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from ddb.errors import DdbError
from ddb.storage.data_directory import DataDirectory, encode_identity, new_set_aside_folder
from ddb.storage.disk import read_file
from ddb.storage.log import Log
from ddb.storage.rescue import CHECK_EVERY_S, copy_open_file, wait_for_space, write_private
from ddb.store import Store

log = logging.getLogger("ddb.node")

WIPED: Final = "The data directory was deleted or replaced while its node ran."


class MissingFiles:
    """Watches the files of the directory `data`, in which `disk_log` and `store` are open.

    At the node's end, call `hold` before those two are closed, and `save` afterwards.
    """

    def __init__(self, data: DataDirectory, disk_log: Log, store: Store, wall_ms: Callable[[], int]) -> None:
        self.found: list[Path] = []  # the files that were last seen to be missing
        self.has_failed = False  # whether the directory is left without the node's data
        self._data = data
        self._log = disk_log
        self._store = store
        self._disk = disk = store.disk
        self._wall_ms = wall_ms
        self._check_at = 0.0
        self._was_whole_at_stop = False
        self._is_log_truncated = False
        self._is_written_anew = False  # whether a checkpoint and a new log have made the held files obsolete
        self._held: dict[Path, int] = {}
        # The node does not keep these files open. An operator may replace them, as with a renewed certificate.
        closed = (data.path / name for name in ("identity.json", "certificate.pem", "ddb.sock"))
        self._closed_files = [path for path in closed if disk.exists(path)]
        self._contents = {path.name: read_file(disk, path) for path in self._closed_files if path.suffix == ".pem"}

    @property
    def description(self) -> str:
        """Which files were missing, as a sentence."""
        names = ", ".join(sorted({str(path.relative_to(self._data.path)) for path in self.found}))
        return f"Another program has deleted, replaced or truncated {names} in {self._data.path}."

    # --- noticing -----------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Update `found` every CHECK_EVERY_S."""
        if now >= self._check_at:
            self._check_at = now + CHECK_EVERY_S
            self._check()

    def stop_begins(self) -> None:
        """The node begins to stop. If all its files are there now, it won't save a directory that is wiped later, as by
        `kill PID; rm -r DIR`."""
        self._check()
        self._was_whole_at_stop = not self.found

    def _check(self) -> None:
        disk = self._disk
        # An error says nothing about the files. If the disk has failed, the next write ends the node.
        with contextlib.suppress(OSError), self._log.open_files() as segments:
            files = segments | self._store.open_files() | self._data.open_files()
            if not disk.exists(self._data.path) and all(map(disk.has_name, files.values())):
                return  # the directory was moved, and nothing is lost
            missing = [path for path, handle in files.items() if not disk.is_at(handle, path)]
            missing += [path for path in self._closed_files if not disk.exists(path)]
            truncated = self._log.truncated_files()
            self._is_log_truncated |= bool(truncated)
            missing += truncated
            is_news = missing and not self.found
            self.found = missing or self.found
            if is_news:
                log.error("%s The node stops to save its data.", self.description)

    # --- saving -------------------------------------------------------------------------------------------------

    def hold(self) -> None:
        """If a file is missing, keep all data open beyond the closing of the log and the store."""
        self._check()
        if self.found:
            self._data.ballast.lend(grows=False)
            with self._log.open_files() as segments:
                files = segments | self._store.open_files()
                self._held = {path: self._disk.duplicate(handle) for path, handle in files.items()}

    def replace_truncated_log(self, write_anew: Callable[[], None]) -> None:
        """If a segment was truncated, it has nothing left to copy. Then `write_anew` must replace the whole log."""
        if not self._is_log_truncated:
            return
        try:
            write_anew()
        except (OSError, DdbError) as error:
            self._fail(error)
        else:
            self._is_written_anew = True

    def save(self) -> None:
        """Write the missing files again, and log the outcome. Waits while the disk is full."""
        if not self.found:
            return
        try:
            with contextlib.ExitStack() as locked:
                is_own = self._claim_directory(locked)
                self._data.ballast.close()  # a deleted ballast takes space until then
                if is_own:
                    self._write_to(self._data.path)
                elif self._was_whole_at_stop:
                    log.warning("%s was deleted after the node was told to stop, so nothing is saved.", self._data.path)
                else:
                    self._set_aside()
        except OSError as error:
            self._fail(error)
        finally:
            while self._held:
                self._disk.close(self._held.popitem()[1])

    def _claim_directory(self, locked: contextlib.ExitStack) -> bool:
        """Return whether the directory still has a file of this node, and no other process has taken it."""
        disk = self._disk
        files = self._held | self._data.open_files()
        in_place = [path for path, handle in files.items() if disk.is_at(handle, path)]
        lock = self._data.path / "lock"
        if in_place and lock not in in_place:
            try:
                locked.callback(disk.close, disk.lock(lock))
            except BlockingIOError:
                return False
        return bool(in_place)

    def _set_aside(self) -> None:
        self.has_failed = True
        folder = new_set_aside_folder(self._disk, self._data.path, self._wall_ms())
        wait_for_space(folder, partial(self._disk.make_directory, folder.resolve()))
        self._contents["why.txt"] = f"{WIPED}\n".encode()
        self._write_to(folder)
        log.critical("%s Its data is saved in %s. To use it, move the files from there one level up.", WIPED, folder)

    def _write_to(self, folder: Path) -> None:
        """Write each file that `folder` lacks. A start creates the ballast, the lock and the socket."""
        disk = self._disk
        data = self._data
        for path in sorted(self._held, reverse=True):
            target = folder / path.relative_to(data.path)
            # SQLite rebuilds the -shm file. It may have removed the -wal file itself, but replaying that does no harm.
            is_needless = self._is_written_anew or path.name.endswith("-shm")
            if not is_needless and not disk.is_at(self._held[path], target):
                copy_open_file(disk, self._held[path], target)
            disk.close(self._held.pop(path))  # this frees the space for the next one
        contents = {name: content for name, content in self._contents.items() if not disk.exists(folder / name)}
        contents["identity.json"] = encode_identity(data.identity)
        for name, content in contents.items():
            wait_for_space(folder / name, partial(write_private, disk, folder / name, content))
        if not self.has_failed:
            log.warning("The node has written its files again.")

    def _fail(self, error: Exception) -> None:
        self.has_failed = True
        log.critical("%s The node could not save its data, so this disk may lack writes: %s", self.description, error)
