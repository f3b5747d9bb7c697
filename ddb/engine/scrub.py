"""Scrubbing: a member verifies its whole snapshot file periodically, and when `ddb doctor` asks.

A read checks only the rows that it finds. A flipped bit in a key hides rows from reads, so only a full pass notices it.

Invariants:
- At most one scrub runs at a time, and scrubs average at most CPU_SHARE of a core, however often clients ask.
- A scrub is cancelled if other work would have to wait for it. It then has no verdict, and starts over later.
- A file that can't be read counts as damaged only after UNREADABLE_S.
- A member that waits in vain for a leader to replace its damaged file verifies it again, and uses it if it is intact.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from ddb import strict_json
from ddb.engine.backup_copy import BackupCopy
from ddb.engine.checkpoints import Background, Checkpoints
from ddb.errors import CorruptStore
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.waiter import Waiter
from ddb.replica.replica import Replica
from ddb.store import Store

log = logging.getLogger(__name__)

EVERY_S: Final = 600.0
CPU_SHARE: Final = 0.005
WAIT_S: Final = 1.0  # requests wait for the verdict until the scrub has run for this long
WARN_S: Final = 24 * 3600.0  # the warning about damage outlasts the repair, so that a daily `ddb doctor` sees it
RETRY_S: Final = 3.0  # after a failed read or damage, plus ten times the CPU time of the last scrub
UNREADABLE_S: Final = 60.0
WAL_BYTES_MAX: Final = 1 << 30  # checkpoints pile up in SQLite's write-ahead log while a scrub reads the file


class Scrubber:
    """Runs one member's scrubs on `worker`, which also makes the copies for `backup`."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        checkpoints: Checkpoints,
        backup: BackupCopy,
        worker: Background,
        system: OperatingSystem,
    ) -> None:
        self._replica = replica
        self._store = store
        self._checkpoints = checkpoints
        self._backup = backup
        self._worker = worker
        self._now = system.loop.now
        self._flush = system.loop.flush
        self._thread_cpu_s = system.thread_cpu_s
        self.verified_at = self._now()  # every start verifies the file
        self._due_at = self._now() + EVERY_S
        self._affordable_at = -math.inf  # when CPU_SHARE has paid for all earlier scrubs
        self._began_at: float | None = None  # None while no scrub is running
        self._cpu_s = 0.0  # the cost of the last scrub
        self._damaged_at = -math.inf
        self._retry_at = math.inf  # when to repeat a scrub that had no clean verdict
        self._unreadable_since: float | None = None
        self._waiters: list[Waiter] = []

    def answer(self, request: dict[str, Any], responder: Waiter) -> None:
        """Handle `scrub`: make a scrub due, and wait briefly for its verdict."""
        self._due_at = self._now()
        self._waiters.append(responder)
        self.tick(self._due_at)

    def tick(self, now: float) -> None:
        """Begin a scrub if one is due, or cancel one that is in the way."""
        if self._replica.state.corrupt:
            self._damaged_at = now
            self._retry_at = min(self._retry_at, now + RETRY_S)
        is_due = now >= self._retry_at or (now >= self._due_at and now >= self._affordable_at)
        if self._began_at is not None:
            if self._is_in_the_way():
                self._store.is_scrubbing = False
        elif is_due and not self._is_in_the_way():
            self._began_at = now
            self._store.is_scrubbing = True
            self._checkpoints.use_file(self._scrub, self._scrubbed, self._worker)
        if self._waiters and (self._began_at is None or now >= self._began_at + WAIT_S):
            self._reply(finished=False)

    @property
    def warning(self) -> str | None:
        """What to tell the operator if this member has recently found its data damaged, by any means."""
        if self._unreadable_since is not None:
            return f"{self._replica.raft.name} can't read its data file. See its log, and check its disk."
        if self._now() >= self._damaged_at + WARN_S:
            return None
        repair = "is waiting for" if self._replica.state.corrupt else "replaced it with"
        return (
            f"{self._replica.raft.name} found damage in its data and {repair} the leader's copy. See its log, and "
            "check its disk and memory. This warning clears a day after the repair, or when you then restart the node."
        )

    def _is_in_the_way(self) -> bool:
        """Whether a scrub would delay a new snapshot or a backup, or cost a checkpoint too much disk space."""
        store = self._store
        state = self._replica.state
        needs_copy = state.corrupt and (state.has_diverged or self._replica.raft.leader is not None)
        if needs_copy or self._checkpoints.is_replacement_waiting or self._backup.is_preparing:
            return True
        if not store.checkpointing:
            return False
        with suppress(OSError):  # the directory may be gone, which missing_files.py deals with
            spare_bytes = store.disk.free_bytes(store.path.parent) - store.disk.size(store.handle)
            return not self._wal_bytes() < WAL_BYTES_MAX < spare_bytes
        return True

    def _wal_bytes(self) -> int:
        handle = self._store.open_files().get(Path(f"{self._store.path}-wal"))
        return 0 if handle is None else self._store.disk.size(handle)

    def _scrub(self) -> None:
        before_s = self._thread_cpu_s()
        try:
            self._store.scrub()
        finally:
            self._cpu_s = self._thread_cpu_s() - before_s

    def _scrubbed(self, _: object, error: Exception | None) -> None:
        now = self._now()
        was_cancelled = not self._store.is_scrubbing
        self._store.is_scrubbing = False
        self._began_at = None
        # A token bucket that holds the budget of EVERY_S, so that a small file can be scrubbed several times in a row.
        self._affordable_at = max(self._affordable_at, now - EVERY_S) + self._cpu_s / CPU_SHARE
        if self._wal_bytes() and not isinstance(error, CorruptStore):
            self._checkpoints.reclaim_space()
        self._retry_at = now + RETRY_S + 10 * self._cpu_s if isinstance(error, CorruptStore | OSError) else math.inf
        if was_cancelled:
            return
        self._due_at = now + EVERY_S
        self._unreadable_since = (self._unreadable_since or now) if isinstance(error, OSError) else None
        # A bad sector won't heal, so get a new copy if another voter has one.
        is_lasting = now - (self._unreadable_since or now) >= UNREADABLE_S and len(self._replica.raft.config.voters) > 1
        if error is None:
            self.verified_at = now
            self._clear_mark()
        elif isinstance(error, CorruptStore) or is_lasting:
            self._damaged_at = now
            self._unreadable_since = None
            try:
                self._replica.mark_corrupt(str(error))
            except CorruptStore as fatal:
                self._reply(finished=True, damage=f"{self._replica.raft.name} has stopped. {fatal.message}")
                self._flush()
                raise
        else:
            if self._unreadable_since in (None, now):
                log.warning("%r: the snapshot could not be verified: %s", self._replica, error)
            if self._unreadable_since is None:
                return
        self._reply(finished=True)

    def _clear_mark(self) -> None:
        """The file is intact. If this member took it for damaged, rebuild the state from it and the log."""
        state = self._replica.state
        if state.corrupt and not state.has_diverged and not self._checkpoints.is_file_in_use:
            with suppress(CorruptStore):  # reads have failed again
                self._checkpoints.install(None, self._store.meta)
                self._damaged_at = -math.inf
                log.warning("%r: the snapshot is intact after all, so a read must have failed", self._replica)

    def _reply(self, finished: bool, damage: str = "") -> None:
        body = strict_json.encode(
            {"ok": True, "finished": finished, "damage": strict_json.printable(damage) or self.warning}
        )
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            waiter.reply(body)
