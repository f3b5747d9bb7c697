"""Writing a file again that somebody has deleted or replaced under a running server.

A deleted file lives on for as long as a process has it open. It can't get its name back, but it can be copied.

Invariants:
- A copy gets its name only when it is whole and durable.
- A file that somebody else has put under that name is renamed, never overwritten.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from ddb.storage.disk import NO_SPACE, Disk, fsync_directory, remove_if_there, replace_durably, write_all

log = logging.getLogger(__name__)

CHECK_EVERY_S: Final = 1.0  # how often a server looks for its files
PIECE_BYTES: Final = 256 << 10
RETRY_S: Final = 0.5
LOOKS_MAX: Final = 20  # a server looks this often whether deletions have stopped, and then writes anyway


class Deletions:
    """Follows the deletions in `directory`. A file that is written during `rm -r` would make that command fail."""

    def __init__(self, disk: Disk, directory: Path) -> None:
        self._disk = disk
        self._directory = directory
        self._counts: list[int] = []

    @property
    def are_pending(self) -> bool:
        """Whether the last call of `have_stopped` returned False."""
        return bool(self._counts)

    def have_stopped(self) -> bool:
        """Whether nothing was deleted since the previous call. The first call for each accident returns False."""
        left = self._disk.files_left(self._directory)
        if self._counts and (left >= self._counts[-1] or len(self._counts) >= LOOKS_MAX):
            self._counts.clear()
            return True
        self._counts.append(left)
        return False


class DiskWithHeldFiles(Disk):
    """A disk on which the open files `held` can be found and opened, even if somebody deletes them.

    It hands out their own handles, because closing a duplicate would release SQLite's locks (see Disk.database).
    """

    def __init__(self, held: dict[Path, int]) -> None:
        self._held = held
        self._in_use: set[int] = set()

    def list(self, directory: Path) -> list[str]:
        return [*{*super().list(directory), *(path.name for path in self._held if path.parent == directory)}]

    def exists(self, path: Path) -> bool:
        return path in self._held or super().exists(path)

    def open(self, path: Path) -> int:
        if path not in self._held:
            return super().open(path)
        self._in_use.add(self._held[path])
        return self._held[path]

    def close(self, handle: int) -> None:
        if handle in self._in_use:
            self._in_use.remove(handle)
        else:
            super().close(handle)

    def hand_over(self) -> None:
        """Become an ordinary disk. Each held file belongs to the caller that has opened it, or else is closed."""
        held, in_use = self._held, self._in_use
        self._held, self._in_use = {}, set()
        for handle in {*held.values()} - in_use:
            super().close(handle)


def put_back(disk: Disk, handle: int, path: Path) -> int:
    """Make sure that `path` has the content of the open file `handle`, durably. Returns the handle that replaces that
    one. Waits while the disk is full. Raises OSError."""
    path = Path(os.path.realpath(path))  # a symbolic link stays, and gets its target back
    beside = Path(f"{path}.new")
    while not disk.is_at(handle, path):
        with contextlib.suppress(FileNotFoundError):  # the copy or its directory was deleted, too
            source, handle = handle, _copy(disk, handle, beside)
            disk.close(source)  # this frees its space
            with contextlib.suppress(FileNotFoundError):  # usually nothing has taken the name
                names = (Path(f"{path}.found-{number}") for number in count(1))
                disk.rename(path, next(name for name in names if not disk.exists(name)))
            disk.rename(beside, path)
            fsync_directory(disk, path.parent)
            break
        time.sleep(RETRY_S)
    return handle


def _copy(disk: Disk, source: int, path: Path) -> int:
    """Copy the open file `source` to a new file at `path`, and return the handle of that.

    The copy runs backwards. So on a full disk, a deleted `source` can give up the end that is copied already, and a
    file of any size needs only PIECE_BYTES of free space.
    """
    wait_for_space(path, partial(disk.make_directory, path.parent))
    remove_if_there(disk, path)
    target = disk.open(path)

    def copy_piece(offset: int) -> None:
        piece = disk.pread(source, PIECE_BYTES, offset)
        try:
            write_all(disk, target, piece, offset)
        except OSError as error:
            if error.errno not in NO_SPACE or disk.has_name(source):
                raise
            disk.truncate(source, offset + len(piece))
            write_all(disk, target, piece, offset)

    try:
        for offset in reversed(range(0, disk.size(source), PIECE_BYTES)):
            wait_for_space(path, partial(copy_piece, offset))
        disk.fdatasync(target)
    except OSError:
        disk.close(target)
        raise
    return target


def write_private(disk: Disk, path: Path, content: bytes) -> None:
    """Like `replace_durably`, for a file that only its owner may read."""
    beside = path.with_suffix(".new")
    disk.close(disk.open(beside))
    disk.make_private(beside)
    replace_durably(disk, path, content)


def wait_for_space(path: Path, write: Callable[[], object]) -> None:
    """Call `write`, which writes to `path`, until the disk has space for it."""
    for attempt in count():
        try:
            write()
            return
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
        if not attempt:
            log.error("No space left to save %s. Free some disk space. Killing this process will lose the data.", path)
        time.sleep(RETRY_S)
