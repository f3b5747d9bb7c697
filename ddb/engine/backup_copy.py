"""The copy of the snapshot that `ddb backup` reads from this node, one piece after another.

The client chooses a number for the copy, so that it never gets pieces of two different copies.

Invariants:
- The copy has every write that was acknowledged before it was asked for, also if this node lagged then.
- The copy has no bytes of deleted rows, which might be secrets.
- The copy has the time of day and the expiry clock of one moment, from which an import tells when its keys expire.
- Every row of the copy has been verified before the client gets the first piece.
- There is one copy at a time. It is removed when the client has verified what it got, or when nobody has read it for
  KEPT_S, or when the disk is full.
"""

from __future__ import annotations

import binascii
import contextlib
import json
import logging
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from ddb import strict_json
from ddb.engine.checkpoints import Background, Checkpoints
from ddb.errors import BadRequest, Compacted, CorruptStore, DdbError, Overloaded, ReadOnly
from ddb.protocol.waiter import Continuation, Waiter
from ddb.replica.replica import Replica
from ddb.storage import sqlite_snapshot
from ddb.storage.disk import read_file, remove_database, remove_if_there, replace_durably
from ddb.storage.sqlite_snapshot import Copy
from ddb.store import Store

log = logging.getLogger(__name__)

PIECE_BYTES: Final = 1 << 20
NUMBER_MAX: Final = (1 << 31) - 1
KEPT_S: Final = 600.0
IN_USE_S: Final = 10.0  # once the copy has not been read for this long, another client's backup may replace it
# Before it makes the copy, this node catches up with the leader. The backup fails if that takes longer than this.
CONFIRM_S: Final = 30.0
GONE: Final = "This backup copy does not exist or has expired. Start the backup again with a new copy number."


class BackupCopy:
    """Serves the operation `backup` on one member. `last` has the time and revision of the last completed backup."""

    def __init__(
        self,
        replica: Replica,
        store: Store,
        checkpoints: Checkpoints,
        directory: Path,
        background: Background,
        wall_ms: Callable[[], int],
    ) -> None:
        self._replica = replica
        self._store = store
        self._disk = store.disk
        self._checkpoints = checkpoints
        self._path = directory / "backup.db"
        self._last_backup_path = directory / "backup.json"
        self._background = background
        self._wall_ms = wall_ms
        self._now = 0.0
        self._read_at = 0.0
        self._number = 0
        self._copy: Copy | None = None
        self._failure: DdbError | None = None
        self.last: dict[str, int] | None = None
        remove_database(self._disk, self._path)
        with contextlib.suppress(FileNotFoundError, ValueError):
            self.last = json.loads(read_file(self._disk, self._last_backup_path))

    def answer(self, request: dict[str, Any], responder: Waiter) -> None:
        """Reply with the piece of the snapshot's copy that begins at the request's `offset`. While the copy is still
        being made, the reply has `"size":null`, and the client asks again."""
        number = request.get("copy", 0)
        offset = strict_json.optional(request, "offset", 0)
        if {type(number), type(offset)} != {int} or not (0 < number <= NUMBER_MAX and 0 <= offset < 1 << 62):
            raise BadRequest(
                f"`copy` must be an integer from 1 to {NUMBER_MAX}, and `offset` must be a non-negative integer."
            )
        if self._replica.state.read_only and not offset:
            raise ReadOnly("This node can't create a backup because its disk is full; use another node.")
        if not request.get("done") and not self._disk.exists(self._path):
            self.close()  # if there was a copy, another program has deleted it
        if number != self._number:
            if offset or request.get("done"):
                raise Compacted(GONE)
            is_in_use = self._copy is None or self._now - self._read_at < IN_USE_S  # None while it is being made
            if self._number and self._failure is None and is_in_use:
                raise Overloaded(
                    "Another backup is in progress on this node. Wait for it to finish or use another node."
                )
            self._begin(number)
        self._read_at = self._now
        if self._failure is not None:
            self._number = 0
            raise self._failure
        copy = self._copy
        if copy is None:
            responder.reply(b'{"ok":true,"size":null}')
            return
        if request.get("done"):
            self._complete(copy)
            responder.reply(b'{"ok":true,"rev":%d}' % copy.meta.applied)
            return
        about = {"ok": True, "rev": copy.meta.applied, "size": copy.size_bytes, "sha256": copy.sha256}
        piece = binascii.b2a_base64(read_file(self._disk, copy.path, offset, PIECE_BYTES), newline=False)
        responder.reply(b'%b,"data":"%b"}' % (strict_json.encode(about)[:-1], piece))

    @property
    def is_preparing(self) -> bool:
        """Whether a client is waiting for its copy to be made."""
        return bool(self._number) and self._copy is None and self._failure is None

    def tick(self, now: float) -> None:
        """Remove the copy if nobody has read it for KEPT_S, or if the disk is full."""
        self._now = now
        if self._copy is not None and (now - self._read_at >= KEPT_S or self._replica.state.read_only):
            self.close()

    def close(self) -> None:
        """Remove the copy. May be called twice."""
        if self._copy is not None:
            remove_if_there(self._disk, self._path)
            self._copy = None
            self._number = 0

    # --- making the copy: catch up with the leader, write a checkpoint, copy the file ---------------------------

    def _begin(self, number: int) -> None:
        self.close()
        self._number = number
        self._failure = None
        self._replica.reads.confirm(
            Continuation(self._now + CONFIRM_S, self._write_checkpoint, self._fail), lambda: b""
        )

    def _write_checkpoint(self, _: bytes) -> None:
        self._checkpoints.checkpoint(Continuation(float("inf"), self._make, self._fail), self._now)

    def _make(self, _: bytes) -> None:
        times = {"at_ms": self._wall_ms(), "clock_ms": self._replica.clock.leaders_ms()}

        def make() -> Copy:
            copy = sqlite_snapshot.copy(self._disk, self._store.path, self._path, compacts=True, times=times)
            sqlite_snapshot.verify(self._disk, self._path, self._store.pause_or_cancel)
            return copy

        self._checkpoints.use_file(make, self._made, self._background)

    def _made(self, copy: Copy | None, error: Exception | None) -> None:
        self._copy = copy
        if copy is None:
            remove_if_there(self._disk, self._path)
            self._fail(ReadOnly(f"The node could not copy its data. {error}"))
        if isinstance(error, CorruptStore):
            self._checkpoints.verify()  # the snapshot itself may be damaged, and then the node must fetch a new one

    def _fail(self, error: DdbError) -> None:
        log.error("%r: backup failed: %s", self._replica, error)
        self._failure = error

    def _complete(self, copy: Copy) -> None:
        """Record that the client has the whole copy, and remove the copy."""
        self.last = {"at": self._wall_ms(), "rev": copy.meta.applied}
        self.close()
        try:
            replace_durably(self._disk, self._last_backup_path, strict_json.encode(self.last))
        except OSError as error:
            log.warning("could not write %s: %s", self._last_backup_path, error.strerror)
