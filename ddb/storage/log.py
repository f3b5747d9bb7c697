"""The replicated log on disk, with the member's term and vote: the persistent state of Raft's Figure 2.

A member must not forget what it has promised (Raft dissertation §3.8). Suppose that leader A and follower B have an
entry, so that A commits it. If B lost the entry in a power cut, B and C could elect a leader without it. If B forgot
its vote, it could vote twice in one term, and there could be two leaders.

This table lists everything that a node makes durable, and when:

    what                        durable before                      how
    entries, terms, votes       anybody hears that they are saved   `Log.sync`: one fdatasync for all that waited
    a new segment of the log    its first entries are written       log_segment.create: fsync of the file and its name
    a checkpoint                the log before it is dropped        SQLite with synchronous=FULL (sqlite_snapshot.py)
    a received snapshot         it replaces the old one             IncomingFile.verify, sqlite_snapshot.put_in_place
    identity.json               the node acts on it                 disk.replace_durably: written beside, then renamed

A failed fsync is never retried. The system may have discarded the unwritten data, so a second fsync could report
success for entries that are lost. The process ends instead.

The log is a series of files, the segments `00000001.log` and on, with one record a line (log_record.py). log_segment.py
writes one segment, and recovers it after a crash. group_commit.py decides which thread calls `sync`.

Invariants:
- Records are only ever appended, so a crash can't damage records that are already durable. If a new leader overwrites
  entries, a later `Cut` record declares them void.
- Every read compares the checksum. Otherwise a leader could copy a flipped bit from its disk to a follower.
- On a full disk, records wait in memory, and are written at the same offset later.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from ddb.errors import Compacted, StartupError, invariant
from ddb.protocol.messages import Batch, HardState
from ddb.storage import log_segment
from ddb.storage.disk import NO_SPACE, Disk, fsync_directory
from ddb.storage.log_record import Cut, Header, Record, encode, encode_group
from ddb.storage.log_segment import RESERVE_BYTES, Segment, corrupt, disk_full
from ddb.strict_json import LF

# Positions in the pair (index, term) that identifies an entry.
INDEX: Final = 0
TERM: Final = 1


class Log:
    """The log in `directory`, which is recovered or created. A context manager.

    One thread calls `write`, `sync` and `close`. Other threads may call `read` and `drop_below`, which see only what
    is durable. `base` is the (index, term) of the entry before the first batch, and `last` that of the last entry.
    `batches` lists the batches found at the start, without their `data` and `commands`. The first write empties that
    list.
    """

    def __init__(self, directory: Path, disk: Disk | None = None, segment_bytes_max: int = 16 << 20) -> None:
        """Open the log. A new segment begins when the last one reaches `segment_bytes_max`.

        Raises CorruptLog if durable records are damaged, and StartupError if the directory can't be used."""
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
            raise StartupError(f"Could not open the log in {directory}: {error}.") from error
        self._segment_bytes_max = segment_bytes_max
        self._reserve_bytes = min(RESERVE_BYTES, segment_bytes_max // 4)
        # Protects `segments`, their `places`, and `base`. It is never held during an fsync, so readers don't wait for
        # one.
        self._lock = threading.Lock()
        self._waiting: list[tuple[Record, bytes]] = []  # records, with their JSON, that the next sync writes
        self._end = self.last  # like `last`, but including the records that wait for the next sync
        self._is_segment_due = False
        self._unusable: str | None = None

    def __enter__(self) -> Log:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # -- opening

    def _recover(self) -> list[Batch]:
        """Read all segments, or create the first one. Returns the log's batches. Raises CorruptLog if a segment is
        damaged or missing, and OSError."""
        numbers = log_segment.list_segments(self._disk, self._path)
        # The last process may have died before a new segment's name was durable. If entries went into that segment now,
        # a power cut could lose the whole file.
        fsync_directory(self._disk, self._path)
        if not numbers:
            self.segments.append(log_segment.create(self._disk, self._path, Header(1, self.hard_state, self.base)))
            return []
        batches: dict[int, Batch] = {}  # by first index, including those that a later record cuts off

        def register(record: Record, offset: int, line_bytes: int) -> None:
            self._register(record, offset, line_bytes)
            if isinstance(record, Batch):
                batches[record.first] = record

        try:
            for number in range(numbers[0], numbers[-1] + 1):
                path = log_segment.segment_path(self._path, number)
                if number not in numbers:  # the missing segment may hold entries that this member has acknowledged
                    raise corrupt(path, 0, "the file is missing")
                segment = Segment(number, path, self._disk.open(path))
                self.segments.append(segment)
                log_segment.recover(self._disk, segment, register, is_last=number == numbers[-1])
        except BaseException:
            for segment in self.segments:
                self._disk.close(segment.handle)
            raise
        return [batches[first] for segment in self.segments for first in segment.places]

    # -- writing: one thread

    def write(
        self, hard_state: HardState | None, batches: Sequence[Batch] = (), reset: tuple[int, int] | None = None
    ) -> None:
        """Queue records for the next `sync`, in this order: `hard_state` (term, vote and commit index), `reset`,
        `batches`.

        A batch that begins at or below the last index replaces all entries from there on. `reset` is the (index, term)
        of an installed snapshot, after which the log continues (Raft §7).
        """
        self.batches = []  # free the recovered batches, which the caller needed only at the start
        # The term goes first. A crash may keep only the first records of a sync, and must not leave entries of term 5
        # in a log whose current term is still 4.
        if hard_state is not None:
            self._waiting.append((hard_state, encode(hard_state)))
        if reset is not None:
            self._cut(reset)
            if self.segments[-1].places:  # these entries may hold values that were purged meanwhile (engine/purge.py)
                self.begin_segment()
        for batch in batches:
            first = batch.first
            term = batch.term
            data = batch.data
            if first <= self._end[INDEX]:
                # A new leader overrules uncommitted entries (Raft §5.3). If this log has 1 to 9 and the leader sends
                # another 7, a `Cut` records that the old 7 to 9 are void. Without it, a restart would find two 7s.
                self._cut(self._ending_at(first - 1))
            invariant(first == self._end[INDEX] + 1, "a batch begins right after the log's last entry")
            invariant(term >= self._end[TERM], "terms never go back along the log")
            invariant(LF not in data and data[:1] == b"{", "a batch's data is one JSON object without a line feed")
            self._end = (batch.last, term)
            self._waiting.append((batch, data))

    def _cut(self, end: tuple[int, int]) -> None:
        record = Cut(*end)
        self._end = end
        self._waiting.append((record, encode(record)))

    def _ending_at(self, index: int) -> tuple[int, int]:
        """Find the last batch that ends at or before `index`, and return the (index, term) of its last entry."""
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

        The records of one sync are called a *group*. Raises ReadOnly if the disk is full. The group is then kept, and
        the call may be repeated. After an OSError, the log can't be written any more, and the process must end.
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
            # These records may be missing on the disk. If the log went on, later ones would be acknowledged after a
            # gap.
            self._unusable = str(error)
            raise
        with self._lock:  # the records are durable, so `read` may find them from now on
            for position, line in enumerate(lines):
                record, _ = waiting[position]
                self._register(record, offset, len(line))
                offset += len(line)
        self._waiting = []

    def _register(self, record: Record, offset: int, line_bytes: int) -> None:
        """Update the state in memory for a durable record at `offset` of the last segment. Both `sync` and recovery use
        this, so a restart arrives at the same state. Raises ValueError if the record does not fit the log so far."""
        if type(record) is Batch:
            if record.first != self.last[INDEX] + 1 or record.last < record.first:
                raise ValueError(f"unexpected batch {record.first}..{record.last} after entry {self.last[INDEX]}")
            if record.term < self.last[TERM]:
                raise ValueError(f"unexpected batch from term {record.term} after term {self.last[TERM]}")
            self.segments[-1].places[record.first] = (record.last, record.term, offset, line_bytes)
            self.last = (record.last, record.term)
        elif type(record) is HardState:
            self.hard_state = record
        elif type(record) is Cut:
            self._register_cut(record)
        elif type(record) is Header:
            self._register_header(record)

    def _register_cut(self, cut: Cut) -> None:
        """Forget the batches after the entry that `cut` names. If the log does not have that entry, it came with a
        snapshot: all batches are forgotten, and the log begins after it (Raft §7)."""
        self.last = (cut.index, cut.term)
        for segment in reversed(self.segments):
            while segment.places:
                if segment.last == self.last:
                    return
                segment.places.popitem()
        self.base = self.last

    def _register_header(self, header: Header) -> None:
        if header.segment != self.segments[-1].number:
            raise ValueError(f"segment {header.segment} has the wrong file name")
        if len(self.segments) == 1:
            self.hard_state = header.hard_state
            self.base = header.after
            self.last = header.after
        if (header.hard_state, header.after) != (self.hard_state, self.last):
            raise ValueError(f"the segment starts after {header.after}, but the previous one ends at {self.last}")

    def _active_segment(self) -> Segment:
        """The segment to write to: the last one, or a new one if that is full."""
        active = self.segments[-1]
        if active.end < self._segment_bytes_max and not (self._is_segment_due and active.places):
            return active
        # Trim and sync the old segment before the new one exists. Recovery accepts a torn write only in the last
        # segment, so leftovers of a failed write at the end of an older one would look like damage.
        try:
            active.finish(self._disk)
            self._disk.fdatasync(active.handle)
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
            raise disk_full(active.path) from error
        # The header repeats the term and the vote. Otherwise dropping the old segments would drop the vote, too.
        fresh = log_segment.create(self._disk, self._path, Header(active.number + 1, self.hard_state, self.last))
        with self._lock:
            self.segments.append(fresh)
        self._is_segment_due = False
        return fresh

    def begin_segment(self) -> None:
        """Make the next `sync` write to a new segment, so that older ones can be dropped soon. Any thread may call
        this."""
        self._is_segment_due = True

    def close(self) -> None:
        """Cut off the unused space at the end of the files, and close them. Records that were not synced are lost.
        May be called twice."""
        segments = self.segments
        self.segments = []
        for segment in segments:
            if self._unusable is None:
                with contextlib.suppress(OSError):  # recovery ignores unused space that is left over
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
                    _, _, offset, line_bytes = place
                    return segment.payload_at(self._disk, offset, line_bytes)
            oldest = self.base[INDEX] + 1
        raise Compacted(f"No batch starts at index {first}; the log starts at index {oldest}.", oldest=oldest)

    @contextlib.contextmanager
    def open_files(self) -> Iterator[dict[Path, int]]:
        """Yield the handles of the segments, by their paths. The log drops none of them during the `with` block."""
        with self._lock:
            yield {segment.path: segment.handle for segment in self.segments if not segment.is_dropped}

    def truncated_files(self) -> list[Path]:
        """The segments that another program has cut short. Call this within `open_files`."""
        return [segment.path for segment in self.segments if segment.is_truncated(self._disk)]

    def last_before(self, newest_bytes: int) -> int:
        """Skip the newest segments until their sizes add up to at least `newest_bytes`, and return the index of the
        last entry before them."""
        for segment in reversed(self.segments):
            if newest_bytes <= 0 and segment.last:
                return segment.last[INDEX]
            newest_bytes -= segment.end
        return self.base[INDEX]

    def drop_below(self, index: int) -> tuple[int, int]:
        """Remove the segments that hold no entry past `index`, except the active one. Returns the new `base`.

        This is log compaction (Raft §7). A durable snapshot must cover `index`, or a crash would lose these entries.
        Removing a big file takes milliseconds, so a worker thread should do it.

        Raises OSError if a file can't be removed. That file and all later ones stay, because recovery refuses a log
        with a gap.
        """
        while True:
            with self._lock:
                oldest = self.segments[0]
                if oldest is self.segments[-1] or (oldest.last or self.base)[INDEX] > index:
                    return self.base
                is_retry = oldest.is_dropped
                oldest.is_dropped = True
            # Each removal is made durable before the next, or a crash could bring back segment 1 without segment 2. If
            # the fsync fails, the segment stays in the list. The next call then fails at `remove`, and so never retries
            # the fsync.
            if is_retry or self._disk.exists(oldest.path):  # another program may have deleted it
                self._disk.remove(oldest.path)
            fsync_directory(self._disk, self._path)
            with self._lock:
                self.segments.remove(oldest)
                self.base = oldest.last or self.base
            self._disk.close(oldest.handle)
