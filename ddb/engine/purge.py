"""Purging: a member erases the earlier values of some keys from its own files. `ddb purge` asks each member in turn.

An old value may be in the log, the history, the versions, the snapshot's free pages, and copies of the snapshot. None
of these is replicated state, so a member can drop them by itself. It may also be in a reply that a session stores,
which goes only when the leader ends that session. So the leader must be purged first.

Invariants:
- A purge only combines a checkpoint, a replacement of the snapshot and a log compaction. So a crash loses no data.
- A reply means that all those places are clean. It names all other files, which belong to the operator.
- A node that was no member during a purge needs a snapshot when it returns, and then drops its old log.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Any, Final

from ddb import strict_json
from ddb.engine.backup_copy import BackupCopy
from ddb.engine.checkpoints import Checkpoints
from ddb.engine.lease_expiry import LeaseExpiry
from ddb.engine.snapshot_transfer import SnapshotTransfer
from ddb.errors import BadRequest, DdbError, Overloaded, ReadOnly, Timeout
from ddb.protocol.commands import prepare
from ddb.protocol.waiter import Continuation, Waiter
from ddb.replica.replica import Replica
from ddb.state.history import key_range
from ddb.storage.data_directory import DataDirectory
from ddb.storage.log import Log
from ddb.store import Store

NO_EFFECT: Final = {"op": "session_close", "client": 1}  # revision 1 never opens a session
VALUE_FIELD: Final = b'"value":'  # every reply that shows a stored value has this field

Steps = Generator[None, None, Any]
"""Work that yields whenever it has to wait, and continues at the next tick."""


@dataclass
class Purger:
    """Serves the operation `purge` on one member."""

    data: DataDirectory
    log: Log
    store: Store
    replica: Replica
    checkpoints: Checkpoints
    snapshots: SnapshotTransfer
    backup: BackupCopy
    lease_expiry: LeaseExpiry
    _running: list[tuple[Steps, Waiter]] = field(default_factory=list)
    _void_segment: int = 0  # the number of the latest segment that was found to have no entries left

    def answer(self, request: dict[str, Any], responder: Waiter) -> None:
        """Handle `purge`."""
        if not (request.get("key") or request.get("prefix")):
            raise BadRequest("Specify the `key` or the `prefix` to purge. It must not be empty.")
        self._running.append((self._purge(responder, **key_range(request)), responder))

    def tick(self, now: float) -> None:
        """Continue the running purges, and drop a log that a snapshot has replaced."""
        oldest, *newer = self.log.segments
        if newer and not oldest.places and oldest.number != self._void_segment:
            self._void_segment = oldest.number
            self.checkpoints.compact(self.replica.raft.log.base_index)
        for steps, responder in self._running:
            try:
                if now >= responder.reply_by:
                    raise Timeout("The purge did not finish in time. Try again with a longer timeout.")
                next(steps, None)
            except DdbError as error:
                responder.fail(error)
        self._running = [(steps, responder) for steps, responder in self._running if not responder.done]

    def _purge(self, responder: Waiter, start: str, end: str | None) -> Steps:
        yield from self._write(responder.reply_by)
        if self.replica.state.is_leader:
            # Not every reply names the key of its value, so each session that stores any value ends.
            replies = self.replica.machine.sessions.replies()
            self.lease_expiry.end_sessions(sorted({client for client, reply in replies if VALUE_FIELD in reply}))

        # The log is dropped a segment at a time, and never its active one. Only a write makes it begin a new segment.
        old_segment = self.log.segments[-1].number
        while self.log.segments[-1].number == old_segment:
            self.log.begin_segment()
            yield from self._write(responder.reply_by)
        rev = yield from self._write(responder.reply_by)  # this entry follows all entries in the old segments

        while self.store.checkpointing or self.replica.state.corrupt or self.replica.machine.applied < rev:
            yield
        is_found = self.checkpoints.knows(start, end)
        checkpoint = self.checkpoints.purge(start, end)
        while self.store.checkpointing:
            yield
        if checkpoint.new is None:
            raise ReadOnly(f"The node could not rewrite its snapshot. {checkpoint.failure or 'See its log.'}")
        self.snapshots.abort("a key was purged")
        self.backup.close()

        while self.log.segments[0].number <= old_segment:
            self.checkpoints.compact(rev)  # this spares the entries that a member needs to catch up, for a minute
            yield
        folders = [strict_json.printable(str(path)) for path in self.data.other_files()]
        reply = {"ok": True, "rev": rev, "id": self.replica.raft.id, "found": is_found}
        responder.reply(strict_json.encode({**reply, "sessions": [], "folders": folders}))

    def _write(self, deadline: float) -> Steps:
        """Write an entry, and wait until this member has saved and applied it. Returns its revision."""
        outcomes: list[bytes | DdbError] = []
        waiter = Continuation(deadline, outcomes.append, outcomes.append)
        self.replica.writes.add(*prepare(NO_EFFECT), waiter)
        while not outcomes:
            yield
        if isinstance(outcomes[0], DdbError):
            raise outcomes[0]
        reply = strict_json.decode_trusted(outcomes[0])
        if not reply["ok"]:  # the leader has refused the forwarded write
            raise Overloaded(reply["message"])
        while min(self.replica.machine.applied, self.replica.raft.durable) < reply["rev"]:
            yield
        return reply["rev"]
