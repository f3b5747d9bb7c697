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

from ddb.messages import Room
from ddb.storage.disk import Disk

BALLAST_BYTES: Final = 32 << 20  # more than the largest write and those beside it that may be on their way
LAST_SHARE: Final = 32  # this part is for the next start
LOW_SHARE: Final = 4  # with less than this part, not even deletions are taken


class Ballast:
    """The file `path`. It begins without any room, which `take` gets. Any thread may call it."""

    def __init__(self, disk: Disk, path: Path, size_bytes: int = BALLAST_BYTES) -> None:
        """Open the file, and give up what it holds, for the start may need it. Raises OSError."""
        self.size_bytes = size_bytes
        self.held_bytes = 0
        self.lent_bytes = 0
        self._disk = disk
        self.path = path
        self._lock = threading.Lock()
        self._handle: int | None = disk.open(path)
        disk.truncate(self._handle, 0)

    @property
    def room(self) -> Room:
        """The writes that the disk has room for."""
        own_bytes = self.held_bytes + self.lent_bytes
        if own_bytes >= self.size_bytes:
            return Room.EVERYTHING
        return Room.REMOVALS if own_bytes * LOW_SHARE >= self.size_bytes else Room.NOTHING

    def give(self) -> bool:
        """The caller found no room on the disk: give up half of what is held. Returns whether it should try again."""
        return self._keep(self.held_bytes // 2) > 0

    def lend(self, grows: bool) -> None:
        """A checkpoint found no room: give up half of the ballast if the file grows, or all but the last part, until
        `take` is called. `room` stays as it is."""
        self.lent_bytes += self._keep(self.size_bytes // (2 if grows else LAST_SHARE))

    def _keep(self, size_bytes: int) -> int:
        """Give up all but so many bytes, or the last part. Returns how many that were."""
        with self._lock:
            given_bytes = self.held_bytes - max(size_bytes, self.size_bytes // LAST_SHARE)
            if self._handle is None or given_bytes <= 0:
                return 0
            self.held_bytes -= given_bytes
            self._disk.truncate(self._handle, self.held_bytes)
            return given_bytes

    def take(self) -> None:
        """Take as much as there is room for, but no less than is held."""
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
        """Leave the file as it is, so that the room is there at the next start. May be called twice."""
        with self._lock:
            handle, self._handle = self._handle, None
            if handle is not None:
                self._disk.close(handle)
