"""When the next checkpoint is due.

SQLite writes whole pages, each twice. If the changes are spread over a large file, a checkpoint rewrites most of that
file, however few they are. So the larger the file, the more log a checkpoint waits for: the policy's limits are
multiplied by a factor, the *stretch*. The price is a longer replay at the next start, and more memory and disk until
the checkpoint.

A long checkpoint slows its member down, and writes wait only for a majority. So the members stagger their checkpoints.
When the stretch first reaches its maximum, each member waits for a different fraction of the interval, and from then on
they stay apart. Many deletions, or an operator, can make all members write a checkpoint at once. After that, they
stagger them again.

When the writes die down, a checkpoint disturbs nobody, and spares the next start the replay. So a *lull* makes one due,
too, unless there is little to replay. So does a burst of versions that would otherwise be dropped (storage/bursts.py).
"""

from __future__ import annotations

from typing import Final

from ddb.config import CheckpointPolicy
from ddb.protocol.messages import Batch
from ddb.protocol.queue_keys import QUEUES, folder_end
from ddb.raft_state import RaftState
from ddb.store import Store

# The checkpoint of a large file waits for this many bytes of log per byte of that file, within `policy.stretch_max`.
LOG_BYTES_PER_FILE_BYTE: Final = 4
# The checkpoint of a large file is postponed only until changed rows take this share of the store's memory. The rest is
# for the store's headers, and for rows that change during the checkpoint.
CHANGED_SHARE: Final = 9 / 16
# A checkpoint is due once this many keys were deleted since the last one began, because they take space, and counts
# must pass them, as long as they are in the file.
REMOVED_DUE: Final = 100_000
# With less than NEARLY_FULL_BYTES free, this many deleted keys already make a checkpoint due, because the checkpoint
# needs a page or two of disk space for each deletion.
REMOVED_DUE_FULL: Final = 1_500
NEARLY_FULL_BYTES: Final = 256 << 20
REMOVAL_BYTES: Final = 16 << 10  # a disk also counts as nearly full with less than this free for each deleted key
# A checkpoint writes each changed row up to four times: to the data and the history, through SQLite's write-ahead log.
# So it is due while the disk still has this many bytes for each changed one, unless there are very few.
FREE_BYTES_PER_CHANGED_BYTE: Final = 6
CHANGED_BYTES_MIN: Final = 512 << 10
# A lull makes a checkpoint due if a start would replay this many entries or changed keys, or this many bytes of log.
# Fractions of the two add up.
LULL_ENTRIES: Final = 5_000
LULL_BYTES: Final = 4 << 20
LULL_GROWTH: Final = 0.05  # a lull is over once the log has grown by this share of those amounts
LULL_S: Final = 30.0  # the last voter waits for so long a lull, and the others for their fraction of it
TICK_GAP_S: Final = 1.0  # after a longer gap between two ticks, the process was suspended or busy, which is no lull


class CheckpointSchedule:
    """Counts what was applied to `store` since its last checkpoint began. `raft` knows the other members."""

    def __init__(self, store: Store, policy: CheckpointPolicy, raft: RaftState) -> None:
        self._raft = raft
        self._store = store
        self._policy = policy
        self._log_bytes = 0
        self._batches = 0
        self._is_overdue = False
        self._stretch = 1.0
        self._is_interval_over = False
        self._is_staggered = False
        self._lull_s = 0.0
        self._replay_before_lull = 0.0
        self._ticked_at = 0.0
        self.measure_file()

    def applied(self, batch: Batch) -> None:
        """Count `batch`, which the state machine has just applied."""
        self._log_bytes += len(batch.data)
        self._batches += 1

    def tick(self, applied: int, now: float) -> None:
        """Measure for how long the log has hardly grown. `applied` is the last applied index."""
        replay = self._changes(applied) / LULL_ENTRIES + self._log_bytes / LULL_BYTES
        if replay < 1 or self._store.checkpointing or abs(replay - self._replay_before_lull) > LULL_GROWTH:
            self._replay_before_lull = replay
            self._lull_s = 0.0
        else:
            self._lull_s += min(now - self._ticked_at, TICK_GAP_S)
        self._ticked_at = now

    def _changes(self, applied: int) -> int:
        """The number of entries since the last checkpoint, or of changed keys if those are more."""
        return max(applied - self._store.meta.applied, len(self._store.changed.rows))

    def start_over(self) -> None:
        """Reset the counts, because a checkpoint has begun or a snapshot has replaced the file."""
        self._is_staggered = self._is_interval_over and self._stretch == self._policy.stretch_max
        self._is_interval_over = False
        self._log_bytes = 0
        self._batches = 0
        self._is_overdue = False

    def failed(self) -> None:
        """The checkpoint has failed, so another one is due."""
        self._is_overdue = True

    def measure_file(self) -> None:
        """Compute the *stretch*, the factor by which a large snapshot file lengthens the interval between checkpoints.
        If the disk has little free space, the stretch is 1."""
        store = self._store
        policy = self._policy
        file_bytes = store.disk.size(store.handle)
        stretch = min(LOG_BYTES_PER_FILE_BYTE * file_bytes / policy.bytes, policy.stretch_max)
        # The space for the longer Raft log, and for SQLite's write-ahead log.
        needed_bytes = stretch * policy.bytes + file_bytes + NEARLY_FULL_BYTES
        self._stretch = stretch if stretch > 1 and store.disk.free_bytes(store.path.parent) > needed_bytes else 1.0

    def is_due(self, applied: int) -> bool:
        """Whether a checkpoint of the state at `applied` should begin."""
        store = self._store
        policy = self._policy
        if self._is_overdue or len(store.changed.removed) >= REMOVED_DUE or has_much_to_remove(store):
            return True
        if self._lull_s >= self._turn * LULL_S or store.versions.has_burst:
            return True
        growth = max(self._changes(applied) / policy.entries, self._log_bytes / policy.bytes)
        if growth < 1:
            return False
        # A stretched interval ends early if memory runs short. Changed rows take memory, and so does each batch until
        # the log drops it.
        memory = max(store.changed.bytes / (CHANGED_SHARE * store.memory_bytes), self._batches / policy.entries)
        progress = max(growth / self._stretch, memory)
        self._is_interval_over = progress >= self._share
        return self._is_interval_over

    @property
    def _share(self) -> float:
        """The fraction of the checkpoint interval to wait for, normally 1. When the interval first reaches its maximum,
        the first of three voters waits for a third, and the second for two thirds. From then on, their checkpoints fall
        at different times."""
        return 1.0 if self._is_staggered or self._stretch < self._policy.stretch_max else self._turn

    @property
    def _turn(self) -> float:
        """A fraction that differs between the voters: 1/3, 2/3 and 1 if there are three."""
        voters = self._raft.config.voters
        return (voters.index(self._raft.id) + 1) / len(voters) if self._raft.id in voters else 1.0


def changed_bytes_max(store: Store) -> int:
    """How many bytes of changed rows a checkpoint can safely write to the space that is free now."""
    return max(CHANGED_BYTES_MIN, store.disk.free_bytes(store.path.parent) // FREE_BYTES_PER_CHANGED_BYTE)


def has_much_to_write(store: Store, bytes_max: float) -> bool:
    """Whether queues are in use, and `bytes_max` of rows are not in the file yet, so that a later checkpoint might not
    fit on the disk. The log could then never be dropped, and the workers would only make it longer.

    Without queues, the log is better kept. A new member can join from it, while a full disk can send no snapshot.
    """
    changed, flushing = store.changed, store.flushing
    if changed.bytes + (0 if flushing is None else flushing.bytes) < bytes_max:
        return False
    return changed.cut(QUEUES, folder_end(QUEUES), reverse=False, count=0) is not None


def has_much_to_remove(store: Store) -> bool:
    """Whether the disk is nearly full, and so many keys were deleted that a later checkpoint might not fit."""
    removed = len(store.changed.removed)
    if removed < REMOVED_DUE_FULL:
        return False
    return store.disk.free_bytes(store.path.parent) < max(NEARLY_FULL_BYTES, removed * REMOVAL_BYTES)
