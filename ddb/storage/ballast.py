"""The ballast: a file without content, which keeps space for the time when the disk is full.

A full disk must not be a dead end. To free space, people delete keys, and each deletion is written to the log before a
checkpoint can shrink the data. To serve reads after a restart, the members must elect a leader, and each vote is
written, too. So a write that finds no free space gives up a part of the ballast, and tries again.

Invariants:
- Each step gives up half of what is left, so that it lasts. The last bit goes only when a node starts.
- A checkpoint that makes the file larger gets no more than half. The rest is for deletions.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Final

from ddb.protocol.messages import FreeSpace
from ddb.storage.disk import Disk

BALLAST_BYTES: Final = 32 << 20  # more than the largest write and those beside it that may be on their way
LAST_SHARE: Final = 32  # this part is for the next start
LOW_SHARE: Final = 4  # with less than this part, not even deletions are taken


class Ballast:
    """The file `path`. It holds no space until `take` is called. Any thread may call it."""

    def __init__(self, disk: Disk, path: Path, size_bytes: int = BALLAST_BYTES) -> None:
        """Open the file, and release its space, because the start may need it. Raises OSError."""
        self.size_bytes = size_bytes
        self.held_bytes = 0
        self.lent_bytes = 0
        self._disk = disk
        self.path = path
        self._lock = threading.Lock()
        self._handle: int | None = disk.open(path)
        disk.truncate(self._handle, 0)

    @property
    def free_space(self) -> FreeSpace:
        """The kinds of writes that the disk has space for."""
        own_bytes = self.held_bytes + self.lent_bytes
        if own_bytes >= self.size_bytes:
            return FreeSpace.EVERYTHING
        return FreeSpace.REMOVALS if own_bytes * LOW_SHARE >= self.size_bytes else FreeSpace.NOTHING

    def give(self) -> bool:
        """Release half of the held space, because a write ran out of it. Returns whether to try the write again."""
        return self._keep(self.held_bytes // 2) > 0

    def lend(self, grows: bool) -> None:
        """Release space for a checkpoint until `take` is called: half of the ballast if the checkpoint `grows` the
        file, and otherwise all but the last share. `free_space` does not change."""
        self.lent_bytes += self._keep(self.size_bytes // (2 if grows else LAST_SHARE))

    def _keep(self, size_bytes: int) -> int:
        """Shrink to `size_bytes`, but not below the last share. Returns how many bytes were released."""
        with self._lock:
            given_bytes = self.held_bytes - max(size_bytes, self.size_bytes // LAST_SHARE)
            if self._handle is None or given_bytes <= 0:
                return 0
            self.held_bytes -= given_bytes
            self._disk.truncate(self._handle, self.held_bytes)
            return given_bytes

    def take(self) -> None:
        """Grow to the full size, or as far as the free space allows."""
        with self._lock:
            wanted = self.size_bytes
            while self._handle is not None and wanted > self.held_bytes and wanted * LAST_SHARE >= self.size_bytes:
                try:
                    self._disk.allocate(self._handle, wanted)
                    self._disk.fdatasync(self._handle)  # a start after a power failure needs it, too
                    self.held_bytes = wanted
                except OSError:
                    self._disk.truncate(self._handle, self.held_bytes)  # it may have got a part
                    wanted //= 2
            self.lent_bytes = 0

    def close(self) -> None:
        """Leave the file as it is, so that its space is there at the next start. May be called twice."""
        with self._lock:
            handle = self._handle
            self._handle = None
            if handle is not None:
                self._disk.close(handle)
