"""Writing a file again that somebody has deleted or replaced under a running server.

A deleted file lives on for as long as a process has it open. It can't get its name back, but it can be copied.

Invariants:
- A copy gets its name only when it is whole and durable.
- A file that somebody else has put under that name is renamed, never overwritten.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from ddb.storage.disk import NO_SPACE, Disk, fsync_directory, replace_durably, write_all

log = logging.getLogger(__name__)

CHECK_EVERY_S: Final = 1.0  # how often a server looks for its files
PIECE_BYTES: Final = 256 << 10
RETRY_S: Final = 0.5


def copy_open_file(disk: Disk, source: int, path: Path) -> None:
    """Copy the open file `source` to `path`, durably. Waits while the disk is full. Raises OSError.

    The copy runs backwards. So on a full disk, a deleted `source` can give up the end that is copied already, and a
    file of any size needs only PIECE_BYTES of free space.
    """
    path = Path(os.path.realpath(path))  # a symbolic link stays, and gets its target back
    beside = Path(f"{path}.new")
    wait_for_space(path, partial(disk.make_directory, path.parent))
    target = disk.open(beside)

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
        disk.truncate(target, 0)
        for offset in reversed(range(0, disk.size(source), PIECE_BYTES)):
            wait_for_space(path, partial(copy_piece, offset))
        disk.fdatasync(target)
    finally:
        disk.close(target)
    if disk.exists(path):
        names = (Path(f"{path}.found-{number}") for number in count(1))
        disk.rename(path, next(name for name in names if not disk.exists(name)))
    disk.rename(beside, path)
    fsync_directory(disk, path.parent)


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
            log.error("There is no space to save %s. Free some. If you kill this process, that data is lost.", path)
        time.sleep(RETRY_S)
