"""The replicated log on disk. Everything that a node makes durable, and when:

    what                        durable before                      how
    entries, terms, votes       anybody hears that they are saved   `Log.sync`: one fdatasync for all that waited
    a new segment of the log    its first entries are written       log_segment.create: fsync of the file and its name
    a checkpoint                the log before it is dropped        SQLite with synchronous=FULL (sqlite_snapshot.py)
    a received snapshot         it replaces the old one             IncomingFile.verify, sqlite_snapshot.put_in_place
    identity.json               the node acts on it                 disk.replace_durably: written beside, then renamed

A failed fsync is never retried, because nobody knows then what the disk holds. The process ends instead.

The log is a series of files, the segments `00000001.log` and on, with one record a line (log_record.py). log_segment.py
writes one segment, and recovers it after a crash. log_writer.py decides which thread calls `sync`.

Invariants:
- Records are only ever appended. If a new leader overwrites entries, a later record says so.
- Every read compares the checksum, so a batch comes back as it was written or not at all.
- On a full disk, records wait in memory, and are written at the same offset later.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Sequence
from pathlib import Path

from ddb.errors import Compacted, StartupError, invariant
from ddb.protocol.messages import Batch, HardState
from ddb.storage import log_segment
from ddb.storage.disk import NO_SPACE, Disk, fsync_directory
from ddb.storage.log_record import Cut, Header, Record, encode, encode_group
from ddb.storage.log_segment import RESERVE_BYTES, Segment, corrupt, disk_full
from ddb.wire import LF


class Log:
    """The log in `directory`, which is recovered or created. A context manager.

    One thread calls `write`, `sync` and `close`. Other threads may call `read` and `drop_below`, which see only what
    is durable. `base` and `last` are (index, term): of the entry before the first batch, and of the last entry.
    `batches` is what was recovered, without `data` and `commands`, until the first write.
    """

    def __init__(self, directory: Path, disk: Disk | None = None, segment_bytes_max: int = 16 << 20) -> None:
        """A segment that has `segment_bytes_max` is full. Raises CorruptLog if what was durable is damaged, and
        StartupError if the directory can't be used."""
        self.hard_state = HardState()
        self.base = (0, 0)
        self.last = (0, 0)
        self.segments: list[Segment] = []
        self._path = directory
        self._disk = disk or Disk()
        try:
            self._disk.make_directory(directory)
            self.batches = self._recover()
        except OSError as error:
            raise StartupError(f"the log in {directory} can't be used: {error}") from error
        self._segment_bytes_max = segment_bytes_max
        self._reserve_bytes = min(RESERVE_BYTES, segment_bytes_max // 4)
        self._lock = threading.Lock()  # over segments, their places and base: held for microseconds, or one read
        self._waiting: list[tuple[Record, bytes]] = []  # for the next sync
        self._end = self.last  # of the log, including the waiting records
        self._is_segment_due = False
        self._unusable: str | None = None

    def __enter__(self) -> Log:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- opening

    def _recover(self) -> list[Batch]:
        """Read all segments, or create the first one. Returns the log's batches. Raises CorruptLog and OSError."""
        numbers = log_segment.list_segments(self._disk, self._path)
        fsync_directory(self._disk, self._path)
        if not numbers:
            self.segments.append(log_segment.create(self._disk, self._path, Header(1, self.hard_state, self.base)))
            return []
        batches: dict[int, Batch] = {}  # by first index, including those that a later record cuts off

        def take(record: Record, offset: int, line_bytes: int) -> None:
            self._take(record, offset, line_bytes)
            if isinstance(record, Batch):
                batches[record.first] = record

        try:
            for number in range(numbers[0], numbers[-1] + 1):
                path = log_segment.segment_path(self._path, number)
                if number not in numbers:
                    raise corrupt(path, 0, "the file is missing")
                segment = Segment(number, path, self._disk.open(path))
                self.segments.append(segment)
                log_segment.recover(self._disk, segment, take, is_last=number == numbers[-1])
        except BaseException:
            for segment in self.segments:
                self._disk.close(segment.handle)
            raise
        return [batches[first] for segment in self.segments for first in segment.places]

    # -- writing: one thread

    def write(
        self, hard_state: HardState | None, batches: Sequence[Batch] = (), reset: tuple[int, int] | None = None
    ) -> None:
        """Add to the group that the next `sync` makes durable, in this order: `hard_state`, `reset`, `batches`.

        A batch that begins at or below the last index replaces all entries from there on. `reset` (index, term) says
        that the log continues after a snapshot.
        """
        self.batches = []  # whatever opened the log has read them by now
        if hard_state is not None:
            self._waiting.append((hard_state, encode(hard_state)))
        if reset is not None:
            self._cut(reset)
        for batch in batches:
            first = batch.first
            term = batch.term
            data = batch.data
            if first <= self._end[0]:
                self._cut(self._ending_at(first - 1))
            invariant(first == self._end[0] + 1, "a batch begins right after the log's last entry")
            invariant(term >= self._end[1], "terms never go back along the log")
            invariant(LF not in data and data[:1] == b"{", "a batch's data is one JSON object without a line feed")
            self._end = (batch.last, term)
            self._waiting.append((batch, data))

    def _cut(self, end: tuple[int, int]) -> None:
        record = Cut(*end)
        self._end = end
        self._waiting.append((record, encode(record)))

    def _ending_at(self, index: int) -> tuple[int, int]:
        """The last entry up to `index` that ends a batch, and its term."""
        for record, _ in reversed(self._waiting):
            if isinstance(record, Batch) and record.last <= index:
                return record.last, record.term
            if isinstance(record, Cut) and record.index <= index:
                return record.index, record.term
        with self._lock:
            for segment in reversed(self.segments):
                for last, term, _, _ in reversed(segment.places.values()):
                    if last <= index:
                        return last, term
            return self.base

    def sync(self) -> None:
        """Make everything written since the last sync durable: one write, one fdatasync.

        Raises ReadOnly if the disk is full. The group is kept, and the call may be repeated. After an OSError, the log
        can't be written any more, and the process must end.
        """
        waiting = self._waiting
        if not waiting:
            return
        if self._unusable is not None:
            invariant(False, f"a log whose disk failed is not written again: {self._unusable}")
        try:
            active = self._active_segment()
            offset = active.end
            lines = encode_group([data for _, data in waiting], offset)
            active.append(self._disk, b"".join(lines), self._reserve_bytes)
        except OSError as error:
            self._unusable = str(error)
            raise
        with self._lock:  # let readers see it, now that it is durable
            for position, line in enumerate(lines):
                self._take(waiting[position][0], offset, len(line))
                offset += len(line)
        self._waiting = []

    def _take(self, record: Record, offset: int, line_bytes: int) -> None:
        """Account for the next durable record of the last segment. Raises ValueError if it is out of place."""
        if type(record) is Batch:
            if record.first != self.last[0] + 1 or record.last < record.first:
                raise ValueError(f"batch {record.first}..{record.last} after entry {self.last[0]}")
            if record.term < self.last[1]:
                raise ValueError(f"batch of term {record.term} after term {self.last[1]}")
            self.segments[-1].places[record.first] = (record.last, record.term, offset, line_bytes)
            self.last = (record.last, record.term)
        elif type(record) is HardState:
            self.hard_state = record
        elif type(record) is Cut:
            self._take_cut(record)
        elif type(record) is Header:
            self._take_header(record)

    def _take_cut(self, cut: Cut) -> None:
        self.last = (cut.index, cut.term)
        for segment in reversed(self.segments):
            while segment.places:
                if segment.last == self.last:
                    return
                segment.places.popitem()
        self.base = self.last

    def _take_header(self, header: Header) -> None:
        if header.segment != self.segments[-1].number:
            raise ValueError(f"this is segment {header.segment} under another's name")
        if len(self.segments) == 1:
            self.hard_state = header.hard_state
            self.base = header.after
            self.last = header.after
        if (header.hard_state, header.after) != (self.hard_state, self.last):
            raise ValueError(f"it follows {header.after}, the segment before ends with {self.last}")

    def _active_segment(self) -> Segment:
        """The segment to write to: the last one, or a new one if that is full."""
        active = self.segments[-1]
        if active.end < self._segment_bytes_max and not (self._is_segment_due and active.places):
            return active
        try:  # first, so that no torn group can stand before a new segment
            active.finish(self._disk)
            self._disk.fdatasync(active.handle)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            raise disk_full(active.path) from error
        fresh = log_segment.create(self._disk, self._path, Header(active.number + 1, self.hard_state, self.last))
        with self._lock:
            self.segments.append(fresh)
        self._is_segment_due = False
        return fresh

    def begin_segment(self) -> None:
        """Put the next group into a new segment, so that older ones can be dropped soon. Any thread may call this."""
        self._is_segment_due = True

    def close(self) -> None:
        """Cut the reserve off and close the files. What was written but not synced is lost. May be called twice."""
        segments = self.segments
        self.segments = []
        for segment in segments:
            if self._unusable is None:
                with contextlib.suppress(OSError):  # a leftover reserve does no harm
                    segment.finish(self._disk)
            self._disk.close(segment.handle)
        self._unusable = self._unusable or "it is closed"

    # -- reading and dropping: any thread

    def read(self, first: int) -> bytes:
        """The `data` of the durable batch that begins at `first`.

        Raises Compacted if the log has dropped it, and CorruptLog if its bytes have changed on disk.
        """
        # The lock is held during the read, too: `drop_below` might close the file, and another file get its handle.
        with self._lock:
            for segment in reversed(self.segments):
                place = segment.places.get(first)
                if place is not None:
                    return segment.payload_at(self._disk, place[2], place[3])
            oldest = self.base[0] + 1
        raise Compacted(f"the log keeps no batch that begins at {first}; it begins at {oldest}", oldest=oldest)

    def last_before(self, newest_bytes: int) -> int:
        """The last index before the newest segments that hold `newest_bytes` together."""
        for segment in reversed(self.segments):
            if newest_bytes <= 0 and segment.last:
                return segment.last[0]
            newest_bytes -= segment.end
        return self.base[0]

    def drop_below(self, index: int) -> tuple[int, int]:
        """Remove the segments that hold no entry past `index`, except the active one. Returns the new `base`.

        Removing a big file takes milliseconds, so a worker thread should do it. Raises OSError if a file can't be
        removed. It and all later ones stay, because a log with a gap can't be read again.
        """
        while True:
            with self._lock:
                oldest = self.segments[0]
                if oldest is self.segments[-1] or (oldest.last or self.base)[0] > index:
                    return self.base
            # A directory whose sync failed is not synced again. The next call then finds no file here, and fails too.
            self._disk.remove(oldest.path)
            fsync_directory(self._disk, self._path)
            with self._lock:
                self.segments.remove(oldest)
                self.base = oldest.last or self.base
            self._disk.close(oldest.handle)
