"""The ballast: a file that only reserves disk space, which the node releases when the disk is full.

A full disk must not be a dead end. To free space, people delete keys, and each deletion is written to the log before a
checkpoint can shrink the data. To serve reads after a restart, the members must elect a leader, and each vote is
written, too. So a write that finds no free space gives up a part of the ballast, and tries again.

Invariants:
- Space is released in small steps, because the program that has filled the disk may take whatever is free. The last
  step is released only when the node starts.
- A checkpoint that enlarges the snapshot with more keys or with history may use at most half of the ballast. The rest
  is kept for deletions.
- A ballast above the default size gets that size only if it leaves space for data.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Final

from ddb.protocol.messages import FreeSpace
from ddb.storage.disk import Disk

BALLAST_BYTES: Final = 32 << 20  # enough for the largest write, plus other writes that are in flight with it
DATA_BYTES_MIN: Final = 4 << 20  # the free space that a larger ballast must leave
STEPS: Final = 32  # the ballast shrinks by 1/32 of its full size at a time
LOW_SHARE: Final = 4  # with less than 1/4 of BALLAST_BYTES still reserved, the node refuses even deletions


class Ballast:
    """The ballast file at `path`. It reserves no space until `take` is called. Any thread may call the methods."""

    def __init__(self, disk: Disk, path: Path, size_bytes: int = BALLAST_BYTES) -> None:
        """Open the file, and release its space, because a node that starts on a full disk needs some. Raises
        OSError."""
        self.held_bytes = 0
        self.lent_bytes = 0
        self._disk = disk
        self.path = path
        self._lock = threading.Lock()
        self._handle: int | None = disk.open(path)
        self.wanted_bytes = size_bytes
        self.size_bytes = self._fitting_bytes(disk.size(self._handle))
        self._step_bytes = max(1, self.size_bytes // STEPS)
        disk.truncate(self._handle, 0)

    def _fitting_bytes(self, had_bytes: int) -> int:
        """The full size for this start. The previous start left a file of `had_bytes`."""
        if self.wanted_bytes <= max(BALLAST_BYTES, had_bytes):
            return self.wanted_bytes
        room_bytes = had_bytes + self._disk.free_bytes(self.path.parent)
        if self.wanted_bytes + DATA_BYTES_MIN <= room_bytes:
            return self.wanted_bytes
        # Either the size is a mistake, or the disk has filled up. In the second case, the node needs what it had.
        return max(had_bytes, min(BALLAST_BYTES, room_bytes // 2), 1 << 20)

    @property
    def free_space(self) -> FreeSpace:
        """The writes that the disk has space for: all if the ballast has its full size, those of a queue's workers if
        half of it is left, only removals if a quarter is left, and otherwise none."""
        own_bytes = self.held_bytes + self.lent_bytes
        if own_bytes >= self.size_bytes:
            return FreeSpace.EVERYTHING
        if own_bytes >= self.size_bytes // 2:
            return FreeSpace.WORKERS
        return FreeSpace.REMOVALS if own_bytes * LOW_SHARE >= self.size_bytes else FreeSpace.NOTHING

    def open_files(self) -> dict[Path, int]:
        """The handle of the file by its path, while it is open."""
        return {} if self._handle is None else {self.path: self._handle}

    def give(self) -> bool:
        """Release a step of the reserved space, because a write found the disk full. Returns whether to try the write
        again."""
        return self._shrink_to(self.held_bytes - self._step_bytes) > 0

    def lend(self, keeps_half: bool) -> bool:
        """Release space for work on the snapshot, until the next `take` reserves it again. Returns whether there was
        any. The first call lends a step, and each further one quadruples the loan.

        With `keeps_half`, half of the full size stays. Lent space still counts as reserved, so `free_space` does not
        change.
        """
        kept_bytes = self.held_bytes - max(self._step_bytes, 3 * self.lent_bytes)
        lent_bytes = self._shrink_to(max(kept_bytes, self.size_bytes // 2 if keeps_half else 0))
        self.lent_bytes += lent_bytes
        return lent_bytes > 0

    def lend_all(self) -> None:
        """Release all but the last step, until the next `take`."""
        self.lent_bytes += self._shrink_to(0)

    def _shrink_to(self, size_bytes: int) -> int:
        """Shrink to `size_bytes`, but keep the last step. Returns how many bytes were released."""
        with self._lock:
            given_bytes = self.held_bytes - max(size_bytes, self._step_bytes)
            if self._handle is None or given_bytes <= 0:
                return 0
            self.held_bytes -= given_bytes
            self._disk.truncate(self._handle, self.held_bytes)
            return given_bytes

    def take(self) -> None:
        """Grow to the full size, or as far as the free space allows."""
        with self._lock:
            growth_bytes = self.size_bytes
            while self._handle is not None and self.held_bytes < self.size_bytes and growth_bytes >= self._step_bytes:
                wanted = min(self.size_bytes, self.held_bytes + growth_bytes)
                try:
                    self._disk.allocate(self._handle, wanted)
                    self._disk.fdatasync(self._handle)  # the reservation must survive a power failure
                    self.held_bytes = wanted
                except OSError:
                    self._disk.truncate(self._handle, self.held_bytes)  # the failed call may have allocated a part
                    steps = (wanted - self.held_bytes) // self._step_bytes
                    growth_bytes = steps // 2 * self._step_bytes
            self.lent_bytes = 0

    def close(self) -> None:
        """Close the file. It keeps its size, so that the node can release that space when it restarts. May be called
        twice."""
        with self._lock:
            handle = self._handle
            self._handle = None
            if handle is not None:
                self._disk.close(handle)
