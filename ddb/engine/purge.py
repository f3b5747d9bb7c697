"""Purging: a member erases the earlier values of one key from its own files. `ddb purge` asks each member in turn.

An old value may be in the log, the history, the versions, the snapshot's free pages, and copies of the snapshot. None
of these is replicated state, so a member can drop them by itself.

Invariants:
- A purge only combines a checkpoint, a replacement of the snapshot and a log compaction. So a crash loses no data.
- A reply means that all those places are clean. It names two others: the replies that sessions store, which go only
  when the session ends, and the `set-aside` folders, which belong to the operator.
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
from ddb.errors import DdbError, Overloaded, ReadOnly, Timeout
from ddb.protocol.commands import prepare, prepare_read
from ddb.protocol.grammar import KEY
from ddb.protocol.waiter import Continuation, Waiter
from ddb.replica.replica import Replica
from ddb.state.table import REV, VALUE
from ddb.storage.data_directory import DataDirectory
from ddb.storage.log import Log
from ddb.store import Store

NO_EFFECT: Final = {"op": "session_close", "client": 1}  # revision 1 never opens a session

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

    def answer(self, request: dict[str, Any], responder: Waiter) -> None:
        """Handle `purge`."""
        key = prepare_read({"op": "get", "key": request.get("key")})[KEY]
        self._running.append((self._purge(key, request.get("end_sessions") is True, responder), responder))

    def tick(self, now: float) -> None:
        """Continue the running purges."""
        for steps, responder in self._running:
            try:
                if now >= responder.reply_by:
                    raise Timeout("The purge did not finish in time. Try again with a longer timeout.")
                next(steps, None)
            except DdbError as error:
                responder.fail(error)
        self._running = [(steps, responder) for steps, responder in self._running if not responder.done]

    def _purge(self, key: str, ends_sessions: bool, responder: Waiter) -> Steps:
        yield from self._write(responder.reply_by)
        if ends_sessions and self.replica.state.is_leader:
            self.lease_expiry.end_sessions(self._sessions_with_old_values(key))

        # The log is dropped a segment at a time, and never its active one. Only a write makes it begin a new segment.
        old_segment = self.log.segments[-1].number
        while self.log.segments[-1].number == old_segment:
            self.log.begin_segment()
            yield from self._write(responder.reply_by)
        rev = yield from self._write(responder.reply_by)  # this entry follows all entries in the old segments

        while self.store.checkpointing or self.replica.state.corrupt or self.replica.machine.applied < rev:
            yield
        checkpoint = self.checkpoints.purge(key)
        while self.store.checkpointing:
            yield
        if checkpoint.new is None:
            raise ReadOnly(f"The node could not rewrite its snapshot. {checkpoint.failure or 'See its log.'}")
        self.snapshots.abort("a key was purged")
        self.backup.close()

        while self.log.segments[0].number <= old_segment:
            self.checkpoints.compact(rev)  # this spares the entries that a member needs to catch up, for a minute
            yield
        sessions = self._sessions_with_old_values(key)
        folders = [strict_json.printable(str(folder)) for folder in self.data.set_aside_folders()]
        responder.reply(strict_json.encode({"ok": True, "rev": rev, "sessions": sessions, "folders": folders}))

    def _sessions_with_old_values(self, key: str) -> list[int]:
        """The sessions with a stored reply that may show an earlier value of `key`."""
        row = self.store.row(key)
        current = b'"value":%b,"rev":%d' % (row[VALUE], row[REV]) if row else b'"value":null,"rev":0'
        # A transaction's reply names the keys that it has read. The reply to a failed condition does not name its key.
        signs = (b'"key":%b,"value":' % strict_json.encode_string(key), b',"found":true,"value":')
        replies = ((client, reply.replace(current, b"")) for client, reply in self.replica.machine.sessions.replies())
        return sorted({client for client, reply in replies if any(sign in reply for sign in signs)})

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
