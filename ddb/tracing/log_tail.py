"""The end of a member's log, as a trace shows it: each entry's index, term and kind, and never its content."""

from __future__ import annotations

import re
from typing import Any, Final

from ddb.protocol.messages import Batch
from ddb.protocol.operations import OPERATIONS, Action
from ddb.replica.replica import Replica

ENTRIES: Final = 8
# The end of a batch whose only entry is an `expire` without keys. The decoded commands are gone once they are applied.
_ONLY_CLOCK: Final = re.compile(rb'\[\["expire",\d+,\[\]\]\]\}$')
_WRITES: Final = "|".join(op for op, operation in OPERATIONS.items() if operation.action is Action.WRITE)
_A_WRITE: Final = re.compile(rb'\["(?:%b)"' % _WRITES.encode())  # the start of a command that a client has asked for


def kind_of(batch: Batch) -> str:
    """Whether `batch` holds a configuration, only the expiry clock, a new leader's empty entry, clients' writes, or
    else the leader's own commands, by which keys, leases and sessions expire."""
    if batch.config is not None:
        return "config"
    if _ONLY_CLOCK.search(batch.data[-64:]):
        return "clock"
    # Raft appends the no-op itself and has no wall clock, so only that entry lacks a timestamp.
    if not batch.at_ms:
        return "noop"
    # The bytes of an old batch may be only on disk. A label is no reason to read them.
    return "write" if not batch.data or _A_WRITE.search(batch.data) else "expiry"


class LogTail:
    """Describes the log of `replica`. It reads the entries again only if the log has changed."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._last_entry: tuple[int, int] | None = None
        self._entries: list[tuple[int, int, str]] = []

    def is_clock(self, first: int, last: int) -> bool:
        """Whether the log has the entries `first` to `last`, and they hold nothing but the expiry clock."""
        log = self._replica.raft.log
        kinds = (kind_of(log.batch_at(index)) for index in range(first, last + 1))
        return log.base_index < first <= last <= log.last_index and all(kind == "clock" for kind in kinds)

    def now(self) -> dict[str, Any]:
        """The last entries, and up to which index the log is saved, committed and applied."""
        raft = self._replica.raft
        log = raft.log
        if log.last_entry != self._last_entry:  # logs that end with the same entry are equal (Raft §5.3)
            self._last_entry = log.last_entry
            indexes = range(max(log.base_index, log.last_index - ENTRIES) + 1, log.last_index + 1)
            batches = [(index, log.batch_at(index)) for index in indexes]
            self._entries = [(index, batch.term, kind_of(batch)) for index, batch in batches]
        return {
            "entries": self._entries,
            "last": log.last_index,
            "persisted": raft.durable,
            "commit": raft.commit,
            "applied": self._replica.machine.applied,
        }
