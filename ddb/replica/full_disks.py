"""Which writes a leader accepts while disks are full. A full disk stops a queue's producers, but not its workers.

Workers free space, but they first need some: for a session, a lease and a claim, and for the results that they write
with a completion. That space comes out of the ballast (storage/ballast.py), and checkpoints win it back.

Invariants:
- Takes stop before completions do. So if the results outgrow the items, the running items still complete, and the
  others keep their attempts.
- Workers leave space for deletions. The leader learns late that a disk has run short, so it limits how much they
  write until then.
"""

from __future__ import annotations

import math
from typing import Final

from ddb.protocol.grammar import OP, Command, removes, unwrapped
from ddb.protocol.messages import FreeSpace
from ddb.replica.replica_state import DISK_REPORT_S

BEGIN_WORK: Final = frozenset({"session_open", "lease_grant", "queue_take"})
# A running checkpoint takes space that it soon gives back. So writes wait for this long before a shortage fails them.
PATIENCE_S: Final = 3.0
PAUSE_SHARE: Final = 1 / 16  # after workers have written this share of the ballast, they wait for news of the disks
SPENT_SHARE: Final = 3 / 16  # without good news, they may write this share in all; takes stop with a quarter to spare


def space_needed(command: Command) -> FreeSpace:
    """The least free space with which `command` is accepted."""
    if removes(command):
        return FreeSpace.REMOVALS
    match unwrapped(command):
        case [op, *_] if op in BEGIN_WORK:
            return FreeSpace.WORKERS
        case ["txn", _, then, otherwise] if all(map(removes, otherwise)):
            if any(part[OP] == "queue_complete" for part in then):
                return FreeSpace.REMOVALS
    return FreeSpace.EVERYTHING


class WorkerBudget:
    """How much workers may write to full disks that have a ballast of `ballast_bytes`."""

    def __init__(self, ballast_bytes: int) -> None:
        self._pause_bytes = PAUSE_SHARE * ballast_bytes
        self._bytes_max = SPENT_SHARE * ballast_bytes
        self._spent_bytes = 0
        self._spent_at = -math.inf
        self._had_space_at = -math.inf

    def tick(self, space: FreeSpace, is_unsaved: bool, now: float) -> None:
        """Renew the budget if the disks still have `space` for workers, although they have had time to say no. That
        time begins when the writes are on the disks, and `is_unsaved` says that some may not be."""
        if is_unsaved and space is not FreeSpace.EVERYTHING:
            self._spent_at = now
        if space >= FreeSpace.WORKERS:
            self._had_space_at = now
            if now - self._spent_at >= DISK_REPORT_S:
                self._spent_bytes = 0

    def spend(self, entry_bytes: int, space: FreeSpace, now: float) -> bool:
        """Count a write, if the budget allows it. Returns whether it does."""
        must_pause = space >= FreeSpace.WORKERS and self._spent_bytes > self._pause_bytes
        if must_pause or self._spent_bytes + entry_bytes > self._bytes_max:
            return False
        self._spent_bytes += entry_bytes
        self._spent_at = now
        return True

    def may_fit_soon(self, entry_bytes: int, now: float) -> bool:
        """Whether a write that finds no space or no budget should wait for some."""
        return entry_bytes <= self._bytes_max and now - self._had_space_at < PATIENCE_S
