"""The files of the log: how they are written, and how they are read again after a crash.

An fdatasync takes half the time if the file does not grow. So a write that needs more space appends a *reserve* of line
feeds, which the following writes overwrite. A large write gets none, because writing everything twice would cost more.

A group is written only after the fdatasync of the previous group has returned. So a crash can tear the last group, and
nothing else. That group was never acknowledged, and recovery cuts it off. If a valid record of a later group or segment
follows the damage, then the damaged bytes were durable once, and this member may have acknowledged them. Recovery
then changes nothing and raises CorruptLog.

Invariants:
- Durable records are never overwritten. (As in SQLite's "powersafe overwrite", we assume that a write does not harm
  other durable bytes in the same sector.)
- A segment gets its name only when its header is durable. Until then it is called `00000001.new`, and is removed after
  a crash.
- Recovery can be interrupted at any point and repeated.
- Recovery trusts only durable data: it syncs the files first, and then reads from the disk, not from the system's
  cache. After a failed fsync, that cache may hold bytes that look saved but will never reach the disk.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ddb.errors import CorruptLog, ReadOnly
from ddb.protocol.messages import HardState
from ddb.storage.disk import NO_SPACE, UNREADABLE, Disk, fsync_directory, remove_if_there, replace_durably, write_all
from ddb.storage.log_record import FILL, Header, Record, decode, encode, encode_group, line_at, lines, search

# A write that grows the file also appends up to this many line feeds, the *reserve*, for later writes to overwrite.
RESERVE_BYTES: Final = 1 << 20
# The reserve is written in pieces of this size. Linux may cache one large write as a single unit, and each later
# fdatasync would have to process all of it.
RESERVE_PIECE_BYTES: Final = 64 << 10
LARGE_WRITE_BYTES: Final = 48 << 10  # a write of at least this size appends no reserve
CHECK_PIECE_BYTES: Final = 1 << 20  # `is_truncated` reads this much at a time

_log = logging.getLogger(__name__)

Place = tuple[int, int, int, int]  # where a batch is: (last index, term, offset in the file, length in bytes)


@dataclass(slots=True, eq=False)
class Segment:
    """One open file of the log. Its durable records end at the offset `end`. The space from there up to `reserved` is
    filled with line feeds, for later records to overwrite.

    `places` maps each batch's first index to its place in the file. It is always in ascending order, because a dict
    keeps the order of insertion, and a cut removes the later batches before others are added.
    """

    number: int
    path: Path
    handle: int
    end: int = 0
    reserved: int = 0
    places: dict[int, Place] = field(default_factory=dict)
    may_reserve: bool = True  # becomes False once a write finds the disk full
    is_dropped: bool = False  # whether the log has begun to remove the file
    checked: int = 0  # the records up to this offset were whole when they were last read

    @property
    def last(self) -> tuple[int, int] | None:
        """The (index, term) of the segment's last entry, or None if it has no entries."""
        if not self.places:
            return None
        index, term, _, _ = self.places[next(reversed(self.places))]
        return index, term

    def append(self, disk: Disk, data: bytes, reserve_bytes: int) -> None:
        """Put `data` at the end, durably, overwriting the line feeds that were reserved there. If `data` is small but
        doesn't fit into them, `reserve_bytes` more are reserved after it.

        Raises ReadOnly if the disk is full. That leaves nothing behind, and the call may be repeated. Any other
        OSError leaves the file in an unknown state: it must not be written again.
        """
        end = self.end + len(data)
        reserves = end > self.reserved and self.may_reserve and len(data) < LARGE_WRITE_BYTES
        written = end + reserve_bytes if reserves else end
        if written > self.reserved:
            self.reserved = written
        try:
            write_all(disk, self.handle, data, self.end)
            if reserves:
                self._reserve(disk, end)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            self.may_reserve = False
            # Remove the part of `data` that was written, so that recovery does not report a torn write. Some file
            # systems need space even to truncate; then the next attempt overwrites that part.
            with contextlib.suppress(OSError):
                disk.truncate(self.handle, self.end)
                self.reserved = self.end
            if reserves:
                self.append(disk, data, 0)
                return
            raise disk_full(self.path) from error
        disk.fdatasync(self.handle)
        self.end = end

    def _reserve(self, disk: Disk, start: int) -> None:
        """Fill the file with line feeds from the offset `start` up to `reserved`."""
        for offset in range(start, self.reserved, RESERVE_PIECE_BYTES):
            write_all(disk, self.handle, FILL * min(RESERVE_PIECE_BYTES, self.reserved - offset), offset)

    def payload_at(self, disk: Disk, offset: int, line_bytes: int) -> bytes:
        """The JSON of the record at `offset`. Raises CorruptLog if its checksum or length is wrong."""
        line = line_at(disk.pread(self.handle, line_bytes, offset), 0)
        if line is None or line.end != line_bytes:
            raise corrupt(self.path, offset, "a previously valid record has changed on disk")
        return line.payload

    def is_truncated(self, disk: Disk) -> bool:
        """Whether another program has cut the file short. A later write restores its length, but leaves zeros,
        which no record contains. They reach up to that write, so each call reads only from where the last one ended."""
        end = self.end  # before the size, because another thread may be appending
        if disk.size(self.handle) < end:
            return True
        for offset in range(max(0, self.checked - 2), end, CHECK_PIECE_BYTES):
            piece = disk.pread(self.handle, min(CHECK_PIECE_BYTES + 1, end - offset), offset)
            if piece.startswith(2 * FILL):  # the reserve of an older copy, which was written over the file
                return True
            # A single zero within a record is a flipped bit, which the checksum finds.
            if b"\0" in piece and (b"\0\0" in piece or b"}\0" in piece):
                return True
        self.checked = end
        return disk.pread(self.handle, 1, 0) == b"\0"

    def finish(self, disk: Disk) -> None:
        """Truncate the file after its last record, which removes the unused reserve."""
        if self.reserved > self.end:
            disk.truncate(self.handle, self.end)
            self.reserved = self.end


def segment_path(directory: Path, number: int) -> Path:
    """The file of the segment `number`."""
    return directory / f"{number:08d}.log"


def create(disk: Disk, directory: Path, header: Header) -> Segment:
    """Create the segment that `header` begins, durably. It replaces any file of that number.

    Raises ReadOnly if the disk is full, and may then be called again. Raises OSError.
    """
    path = segment_path(directory, header.segment)
    line = encode_group([encode(header)], 0)[0]
    try:
        replace_durably(disk, path, line)
    except OSError as error:
        if error.errno in NO_SPACE:
            raise disk_full(path) from error
        raise
    return Segment(header.segment, path, disk.open(path), len(line), len(line))


def replace_all(
    disk: Disk, directory: Path, hard_state: HardState, after: tuple[int, int], batches: list[bytes]
) -> Path:
    """Replace the closed log in `directory` with one segment whose `batches` follow the entry `after`. Returns its
    path. Raises OSError."""
    disk.make_directory(directory)
    old = list_segments(disk, directory)
    header = Header(max(old, default=0) + 1, hard_state, after)
    content = b"".join(encode_group([encode(header), *batches], 0))
    replace_durably(disk, segment_path(directory, header.segment), content)
    for number in old:
        remove_if_there(disk, segment_path(directory, number))
    fsync_directory(disk, directory)
    return segment_path(directory, header.segment)


def disk_full(path: Path) -> ReadOnly:
    """The error that says that the disk is full."""
    return ReadOnly(f"No space left on the disk containing {path}. Writes will resume once you free some space.")


def corrupt(path: Path, offset: int, reason: str) -> CorruptLog:
    """The error that says where the log is damaged, and how to repair it."""
    return CorruptLog(
        f"The log is damaged: {path}, byte {offset}: {reason}. Valid records may follow, so the log was left "
        "unchanged. Start the node once with --repair to set its data aside and rejoin the cluster.",
        file=str(path),
        offset=offset,
    )


def list_segments(disk: Disk, directory: Path) -> list[int]:
    """The numbers of the segments in `directory`, ascending. Also removes the files of an interrupted `create`."""
    numbers = []
    for name in disk.list(directory):
        if name.endswith(".new"):
            disk.remove(directory / name)
        stem, dot, extension = name.partition(".")
        if stem.isascii() and stem.isdigit() and dot + extension == ".log":
            numbers.append(int(stem))
    return sorted(numbers)


def recover(disk: Disk, segment: Segment, take: Callable[[Record, int, int], None], *, is_last: bool) -> None:
    """Read the newly opened `segment`, and truncate a final write that a crash left incomplete. Only the last segment
    may have one.

    Calls `take(record, offset, line_bytes)` for each record, which raises ValueError if the record is out of place.
    Raises CorruptLog if durable bytes are damaged, and OSError.
    """
    path = segment.path
    handle = segment.handle
    disk.fdatasync(handle)
    disk.drop_cache(handle)
    try:
        buffer = disk.pread(handle, disk.size(handle), 0)
    except OSError as error:
        if error.errno not in UNREADABLE:
            raise
        raise corrupt(path, 0, f"read failed ({error.strerror})") from error
    segment.reserved = len(buffer)
    for line in lines(buffer):
        try:
            record = decode(line.payload)
            if (line.start == 0) is not isinstance(record, Header):
                raise ValueError("missing or misplaced segment header")
            take(record, line.start, line.end - line.start)
        except ValueError as error:  # the checksum is right, so this is not a write that a crash tore
            raise corrupt(path, line.start, str(error)) from error
        segment.end = line.end
    end = segment.checked = segment.end
    if end == 0:  # a segment gets its name only when its header is durable
        raise corrupt(path, 0, "invalid segment header")
    if buffer.count(FILL, end) != len(buffer) - end:  # more than line feeds follows the last valid record
        if not is_last or any(line.group > end for line in search(buffer, end)):
            raise corrupt(path, end, "invalid record")
        _log.warning(
            "%s: discarding an incomplete write at byte %d, left by a crash; it was never acknowledged", path, end
        )
        disk.truncate(handle, end)
        disk.fdatasync(handle)
        segment.reserved = end
    segment.finish(disk)
