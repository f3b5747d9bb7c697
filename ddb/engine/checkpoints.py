"""Checkpoints: what has changed in memory goes into the snapshot file, and the log before it is dropped.

checkpoint_schedule.py says when one is due. A worker thread writes it while the loop's thread goes on serving. What
changes meanwhile stays in memory until the next one. If writes come faster than the disk takes checkpoints, the leader
slows them down (`holds_writes`). A follower can't do that, so it stops applying (`may_apply`). It still appends the
leader's entries to its log, and applies them later.

Invariants:
- The log is dropped only up to a checkpoint whose fsync has returned.
- A checkpoint is written only when the log on this disk has everything that is in it.
- The snapshot file is replaced only while no worker has it open.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Final

from ddb.config import CheckpointPolicy
from ddb.engine.checkpoint_schedule import CheckpointSchedule, changed_bytes_max, has_much_to_remove, has_much_to_write
from ddb.engine.log_retention import LogRetention
from ddb.errors import CorruptStore, Overloaded, ReadOnly, StartupError, invariant
from ddb.protocol.codec import begins_cluster
from ddb.protocol.commands import prefix_end
from ddb.protocol.messages import Batch
from ddb.protocol.recipe_lines import ROOT
from ddb.protocol.waiter import Waiter
from ddb.replica.replica import Replica
from ddb.state.history import RECORD_REV, History
from ddb.state.kv import StateMachine
from ddb.storage import sqlite_snapshot, version_gaps
from ddb.storage.checkpoint_writer import Checkpoint
from ddb.storage.sqlite_snapshot import FREE_SPACE_FACTOR, Meta
from ddb.store import Store

log = logging.getLogger(__name__)

# A request to count a large range of keys fails with `overloaded` while this many background jobs use the snapshot
# file.
COUNTS_MAX: Final = 50
RETRY_S: Final = 5.0  # the wait before a failed checkpoint is tried again
FREE_EVERY_S: Final = 1.0  # how often a node with a full disk tries to free space
CHECK_VERSIONS_EVERY_S: Final = 60.0  # a quiet node, too, must drop expired or damaged versions of keys
# To slow writes down, the leader holds them back for a part of each period of this length (`holds_writes`).
HOLD_PERIOD_S: Final = 0.05
# Keys that are deleted while a checkpoint runs, or after one has failed, wait in memory for the next checkpoint. If
# more than this many are waiting, the leader slows writes down. At twice as many, it pauses them (`holds_writes`).
REMOVED_HELD: Final = 100_000

Done = Callable[[Any, Exception | None], None]
Background = Callable[[Callable[[], Any], Done], None]
"""`background(work, done)` has a worker thread do `work()`, and then calls `done(result, error)` on the loop."""


@dataclass(frozen=True, slots=True)
class _Begun:
    """A checkpoint of the index `applied` that has begun, and waits to take its `next_step`."""

    checkpoint: Checkpoint
    applied: int
    next_step: Callable[[], None]


class Checkpoints:
    """Writes the checkpoints of one member, and coordinates all other background work on its snapshot file.

    There are three worker threads: `background` for work that a client or a member waits for, `verification` for work
    that may take minutes, and `maintenance` for the rest. `load_machine` builds the state machine for a new snapshot.
    """

    def __init__(
        self,
        replica: Replica,
        store: Store,
        history: History,
        background: Background,
        maintenance: Background,
        drop_log_below: Callable[[int], object],
        load_machine: Callable[[], StateMachine],
        policy: CheckpointPolicy | None = None,
        verification: Background | None = None,
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._raft = replica.raft
        self._store = store
        self._history = history
        self._background = background
        self._maintenance = maintenance
        self._verification = verification or maintenance
        self._drop_log_below = drop_log_below
        self._load_machine = load_machine
        self._policy = policy or CheckpointPolicy()
        self._schedule = CheckpointSchedule(store, self._policy, replica.raft)
        self.retention = LogRetention(replica.raft)
        self.lacks_space = False  # the last checkpoint failed because the disk is full
        self.failure = ""  # why the last checkpoint failed, if not because the disk is full
        self.retry_at = 0.0
        self._now = 0.0
        self._check_versions_at = 0.0
        self._changed_bytes_max = math.inf  # as of the last tick, which spares each write a system call
        self._full_since = 0  # on a full disk, the log may be dropped up to this index
        self._begun: _Begun | None = None
        self._waiters: list[tuple[int, Waiter]] = []  # requests for a checkpoint, each with the index it must cover
        self._jobs_using_file = 0  # the number of background jobs that have the file open
        # Whether a new snapshot file waits for those jobs to end. Meanwhile `count` refuses to start another job.
        self.is_replacement_waiting = False
        self._replay_end = replica.raft.log.last_index
        store.is_replaying = self._is_replaying
        if not store.verified:
            self.verify()

    def _is_replaying(self) -> bool:
        """Whether entries from before the start are being applied. That is not so while they wait for a leader to
        commit them, or for a checkpoint to free memory."""
        return self._replica.machine.applied < self._replay_end and self._raft.has_more

    @property
    def index(self) -> int:
        """The last index that a finished checkpoint covers."""
        return self._store.meta.applied

    @property
    def writing(self) -> bool:
        """Whether a checkpoint is being written to the file."""
        return self._store.checkpointing and self._begun is None

    @property
    def is_idle(self) -> bool:
        """Whether no checkpoint is under way or asked for."""
        return not (self._store.checkpointing or self._waiters)

    def applied(self, batch: Batch) -> None:
        """Count `batch`, which the state machine has just applied, towards the next checkpoint."""
        self._schedule.applied(batch)
        if begins_cluster(batch):
            # The cluster was restored from a backup. Watchers of the old cluster may have seen later changes that are
            # lost, so they must not resume from the old history.
            self._history.reset(batch.first - 1, batch.last, self._store)

    def holds_writes(self, now: float, may_use_reserve: bool = False) -> bool:
        """Whether the leader should delay writes right now, so that checkpoints can keep up (backpressure).

        While a checkpoint runs, new changes pile up in memory. Up to half of `_waiting_bytes_max`, no write waits.
        Beyond that, writes wait for a growing share of each HOLD_PERIOD_S: half of the time at three quarters, and all
        the time at the maximum. Deleted keys slow writes in the same way, from REMOVED_HELD keys to twice as many.
        After a failed checkpoint, the rows that it did not write count, too.

        While large writes wait, small ones `may_use_reserve`: their delays begin only where the large ones stop.

        On a nearly full disk, writes wait as soon as changes make a checkpoint due, because a larger checkpoint might
        not fit. If that checkpoint fails anyway, writes resume: once most keys are deleted, the rest fits into a small
        new file.
        """
        if self._is_urgent:
            return True
        if not self._is_behind:
            return False
        removed = len(self._store.changed.removed)
        excess = max(2 * self._waiting_bytes / self._waiting_bytes_max, removed / REMOVED_HELD) - 1
        if may_use_reserve:
            excess -= 1
        return now % HOLD_PERIOD_S < excess * HOLD_PERIOD_S

    @property
    def _is_urgent(self) -> bool:
        """Whether a checkpoint may still fit on the disk now, but a larger one might not."""
        if self.lacks_space or self.failure:
            return False
        return has_much_to_write(self._store, self._changed_bytes_max) or has_much_to_remove(self._store)

    @property
    def may_apply(self) -> bool:
        """Whether there is memory for more changes. If not, committed entries wait until a checkpoint is written. The
        limit is the one at which a leader delays all writes."""
        return not self._is_behind or self._waiting_bytes < self._waiting_bytes_max

    @property
    def _is_behind(self) -> bool:
        """Whether no other checkpoint can begin now: one is under way, or the last one has failed."""
        return self._store.flushing is not None or bool(self.failure)

    @property
    def _waiting_bytes(self) -> int:
        """The bytes of memory taken by the changes that wait for the next checkpoint."""
        flushing = self._store.flushing
        return self._store.changed.bytes + (flushing.bytes if flushing is not None and self.failure else 0)

    @property
    def _waiting_bytes_max(self) -> int:
        """The limit for `_waiting_bytes`: the store's free memory, but between one and two times `policy.bytes`."""
        return max(self._policy.bytes, min(2 * self._policy.bytes, self._store.memory_for_changes))

    def tick(self, now: float) -> None:
        """Begin or continue a checkpoint if one is due, and try to free space if the disk is full."""
        self._now = now
        self._store.fit_memory()
        self._schedule.tick(self._replica.machine.applied, now)
        self.is_replacement_waiting = False  # a replacement that still has to wait sets this again
        if self._begun is not None:
            self._write()
        with suppress(OSError):  # the directory may be gone, which missing_files.py deals with
            self._changed_bytes_max = changed_bytes_max(self._store)
        if self._state.read_only and (now >= self.retry_at or (self._is_urgent and not self._store.checkpointing)):
            self._free_space(now)
        elif self._is_urgent:
            self.checkpoint(None, now)
        elif self._waiters or (now >= self.retry_at and self._schedule.is_due(self._replica.machine.applied)):
            self.checkpoint(None, now)  # a waiter remains if another checkpoint was running when it asked
        elif now >= self._check_versions_at and not (self._store.checkpointing or self._state.corrupt):
            self._check_versions_at = now + CHECK_VERSIONS_EVERY_S
            if self._store.versions.need_checkpoint():
                self._begin(self._replica.machine.applied)

    def close(self) -> None:
        """Ask the workers to stop their work on the file, without waiting for them. May be called twice."""
        self._store.ending = True

    # --- writing ------------------------------------------------------------------------------------------------

    def checkpoint(self, waiter: Waiter | None, now: float) -> None:
        """Write a checkpoint now, if one can begin. `waiter` gets a reply, with the checkpoint's `rev`, once a
        checkpoint covers all entries applied so far."""
        store = self._store
        applied = self._replica.machine.applied
        if waiter is not None:
            self._waiters.append((applied, waiter))
        if store.checkpointing or self._state.corrupt:
            return
        # A backup begins with a checkpoint, and must not contain versions that have expired.
        if applied == store.meta.applied and not (waiter and store.versions.need_checkpoint(overdue_ms=0)):
            self._answer_waiters(None)
        else:
            self._begin(applied)

    def knows(self, start: str, end: str | None) -> bool:
        """Whether a key in the range exists, or has a change in the history or the versions."""
        applied = self._replica.machine.applied
        changes = self._history.backwards(applied + 1, start, end)
        return any(chain(changes, self._history.versions(0, applied, start, end, True), self._store.rows(start, end)))

    def purge(self, start: str, end: str | None) -> Checkpoint:
        """Begin a checkpoint that drops the versions of the keys in the range and the history up to their last change,
        and then rewrites the file. No other checkpoint may be running. Raises ReadOnly if this might fill the disk."""
        store = self._store
        applied = self._replica.machine.applied
        # The checkpoint needs space for its changes in the file and in SQLite's write-ahead log. Then comes the copy.
        growth = store.changed.bytes + sum(page.size_bytes for page in self._history.extract(applied).pages)
        needed = int(growth + FREE_SPACE_FACTOR * (store.disk.size(store.handle) + growth))
        if (lacking := needed - store.disk.free_bytes(store.path.parent)) > 0:
            raise ReadOnly(f"The disk needs {(lacking >> 20) + 1:,} MiB more free space to rewrite the snapshot.")
        # A recipe may have moved the value to another of its keys, as a queue does with an item that has failed.
        changed = (ROOT, prefix_end(ROOT)) if start.startswith(ROOT) else (start, end)
        last = next(self._history.backwards(applied + 1, *changed), None)
        floor = self._history.floor if last is None else last[RECORD_REV]
        self._history.forget(floor)
        store.versions.add_gap(version_gaps.of_range(start, end), floor)
        return self._begin(applied, floor, (start, end))

    def _begin(self, applied: int, floor: int = 0, purged: tuple[str, str | None] | None = None) -> Checkpoint:
        store = self._store
        term = self._raft.log.term_at(applied)
        invariant(term is not None, "the log still has the last applied entry")
        self._schedule.start_over()
        self._forget_removed()
        extract = self._history.extract(applied)
        if purged is not None:
            extract = replace(extract, floor=max(floor, extract.floor))
        checkpoint = store.begin_checkpoint(applied, term or 0, self._raft.config_at(applied), extract)
        work = checkpoint.write if purged is None else partial(checkpoint.write_without, purged)
        done = partial(self._written, checkpoint)
        self._begun = _Begun(checkpoint, applied, partial(self.use_file, work, done, self._maintenance))
        self._write()
        return checkpoint

    def _write(self) -> None:
        """Continue the checkpoint that has begun, once this member's own log is durable up to the checkpoint's index.

        The checkpoint begins first and waits afterwards. If the disk is always a little behind the applied index, a
        checkpoint that waited before it began would never begin.
        """
        begun = self._begun
        if begun is not None and self._raft.durable >= begun.applied:
            self._begun = None
            begun.next_step()

    def _written(self, checkpoint: Checkpoint, _: object, error: Exception | None) -> None:
        """Finish `checkpoint` after the worker has written it, or abandon it if the worker failed with `error`."""
        store = self._store
        applied = checkpoint.meta.applied
        if error is None and checkpoint.new is not None and self._jobs_using_file:
            self.is_replacement_waiting = True
            self._begun = _Begun(checkpoint, applied, partial(self._written, checkpoint, None, None))
            return
        if error is None:
            self.lacks_space = False
            self.failure = ""
            store.finish_checkpoint(checkpoint)
            self._schedule.measure_file()
            if checkpoint.new is not None:
                self._history.forget(checkpoint.meta.kept.floor)  # memory relies on the file for some replaced rows
            self.compact()
            self._shrink(True, None)
        elif isinstance(error, CorruptStore):
            store.abandon_checkpoint(checkpoint)
            self._replica.mark_corrupt(error.message)
        # A full disk, another program's lock on the file, or a lack of file descriptors may be temporary.
        elif isinstance(error, ReadOnly | StartupError):
            log.error("%r: the checkpoint failed: %s", self._replica, error)
            store.abandon_checkpoint(checkpoint)
            is_full = isinstance(error, ReadOnly) and sqlite_snapshot.is_full(error)
            self.lacks_space = store.meta.applied < applied and (self.lacks_space or is_full)
            self.failure = "" if is_full else error.message
            self._schedule.failed()
            # If space is the problem, drop the history, which makes the next attempt smaller.
            smaller = self.lacks_space and self._history.forget(self._replica.machine.applied)
            self.retry_at = self._now + (FREE_EVERY_S if smaller else RETRY_S)
        else:  # a failed fsync is never retried: nobody knows what the disk holds now
            raise error
        self._answer_waiters(error)

    def _answer_waiters(self, error: Exception | None) -> None:
        waiters = self._waiters
        self._waiters = []
        for index, waiter in waiters:
            if error is not None:
                waiter.fail(ReadOnly(f"The checkpoint failed: {error}"))
            elif index <= self._store.meta.applied:
                waiter.reply(b'{"ok":true,"rev":%d}' % self._store.meta.applied)
            else:  # the checkpoint had begun before it was asked for; the next tick begins another one
                self._waiters.append((index, waiter))

    def _free_space(self, now: float) -> None:
        """Free space on a full disk: drop the log up to the last checkpoint, and write another checkpoint.

        The log after the last checkpoint stays. A member that lags slightly would otherwise need a snapshot, and may
        have no space for it.
        """
        self.retry_at = now + FREE_EVERY_S
        self._full_since = self._store.meta.applied
        self.compact()
        if self._replica.machine.applied > self._full_since:
            self.checkpoint(None, now)
        else:
            self._shrink(True, None)

    def _forget_removed(self) -> None:
        """Drop the history if keys were deleted and the disk has no room for it, because it holds their values."""
        store = self._store
        is_filling = has_much_to_write(store, self._changed_bytes_max)
        is_short = is_filling and store.disk.free_bytes(store.path.parent) < self._policy.retain_bytes
        if (self._state.read_only or is_short) and store.changed.removed:
            self._history.forget(self._replica.machine.applied)

    def compact(self, purged: int = 0) -> None:
        """Drop the log up to the last checkpoint, except for a tail that lagging members may need (Raft §7).

        The tail has at most `retain_entries` entries, and only entries that the log still holds in memory. Without the
        second limit, a few thousand large entries would make every start read hundreds of megabytes. The tail
        has no entries up to the index `purged`.
        """
        applied = self._store.meta.applied
        upto = max(applied - self._policy.retain_entries, min(applied, self._raft.log.evicted_index), purged)
        if self._state.read_only:
            upto = max(upto, self._full_since)
        upto = self.retention.droppable(upto)
        if upto > self._raft.log.base_index:
            self._raft.compact(upto)
        elif not (self._state.read_only or purged):  # both end segments early, so there may be one more to drop
            return
        base = self._raft.log.base_index
        self._maintenance(lambda: self._drop_log_below(base), self._dropped)

    def _dropped(self, _: object, error: Exception | None) -> None:
        # An earlier fsync failed (see Log.drop_below), so the node must restart.
        if isinstance(error, FileNotFoundError):
            raise error
        if error is not None:
            log.warning("%r: could not remove old log segments: %s", self._replica, error)

    def reclaim_space(self) -> None:
        """Empty SQLite's write-ahead log and shrink the file, which checkpoints can't do during a scrub."""
        store = self._store

        def shrink() -> bool:
            with store.disk.flushing(store.path, store.handle):  # this step may write as much as a checkpoint
                return store.shrink()

        self.use_file(shrink, self._shrink, self._maintenance)

    def _shrink(self, goes_on: bool | None, error: Exception | None) -> None:
        """Return the file's unused pages to the operating system, a few at a time, until a checkpoint begins. This is
        also the callback of each step, and `goes_on` says whether there are more pages."""
        if isinstance(error, CorruptStore):
            self._replica.mark_corrupt(error.message)
        elif isinstance(error, ReadOnly | StartupError):
            log.warning("%r: could not shrink the snapshot file: %s", self._replica, error)
        elif error is not None:
            raise error
        elif goes_on and not self._store.checkpointing:
            self.use_file(self._store.shrink, self._shrink, self._maintenance)

    # --- other uses of the file ---------------------------------------------------------------------------------

    @property
    def is_file_in_use(self) -> bool:
        """Whether a worker has the snapshot file open."""
        return self._jobs_using_file > 0

    def use_file(self, work: Callable[[], Any], done: Done, run: Background) -> None:
        """Run `work` on the worker `run`, and then call `done`. The snapshot file is not replaced meanwhile, so `work`
        may open it."""
        self._jobs_using_file += 1

        def ended(result: Any, error: Exception | None) -> None:
            self._jobs_using_file -= 1
            done(result, error)

        run(work, ended)

    def install(self, path: Path | None, meta: Meta) -> bool:
        """Replace this member's snapshot with the verified one at `path`, and continue the log after it (Raft §7).
        With None, keep the snapshot and apply the log again. Returns False if a worker has the file open; then try
        again later."""
        raft = self._raft
        if self._jobs_using_file:
            self.is_replacement_waiting = True
            return False
        if self._begun is not None:
            self._store.abandon_checkpoint(self._begun.checkpoint)
            self._begun = None
        self._store.install(path)
        self._store.versions.note(meta)
        self.lacks_space = False
        self.failure = ""
        self._schedule.start_over()
        self._schedule.measure_file()
        self._full_since = 0
        if meta.applied > raft.commit:
            raft.restore(meta.applied, meta.term, meta.configuration or raft.config)  # a received one has it
        else:
            raft.reapply(meta.applied)
        self._history.reset(self._replica.machine.applied, meta.applied, self._store)
        self._replica.restored(self._load_machine())
        return True

    def count(self, start: str, end: str | None, done: Done) -> None:
        """Have a worker count the keys that are now in the range from `start` to `end`. Raises Overloaded if too many
        jobs use the snapshot file, or if that file is about to be replaced."""
        if self._jobs_using_file >= COUNTS_MAX or self.is_replacement_waiting:
            raise Overloaded("This node is too busy to count a large range; try again in a moment.")
        self.use_file(self._store.counting(start, end), done, self._background)

    def verify(self) -> None:
        """Have a worker verify the checksums of the whole snapshot file. If it is damaged, this member marks its data
        corrupt."""
        self.use_file(self._store.verify, self._verified, self._verification)

    def _verified(self, _: object, error: Exception | None) -> None:
        if isinstance(error, CorruptStore):
            self._replica.mark_corrupt(error.message)
        elif error is not None:
            log.warning("%r: the snapshot could not be verified: %s", self._replica, error)
