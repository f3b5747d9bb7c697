"""How much of its log a leader keeps for members that get a snapshot.

Such a member needs the log entries that follow its snapshot. It may apply them more slowly than clients write. If a
checkpoint dropped the log meanwhile, the member would soon need the next snapshot, and might never catch up.
"""

from __future__ import annotations

from typing import Final

from ddb.raft import Raft

CATCH_UP_TIMEOUT_S: Final = 60.0
WHOLE_LOG: Final = 0


class LogRetention:
    """Tracks the log entries that snapshot transfers still need. Checkpoints ask `droppable` before they drop any."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._pinned: int | None = None
        self._catching_up: dict[str, float] = {}  # by member id: until when the entries that it lacks are kept
        self._now = 0.0

    def pin(self, index: int) -> None:
        """Keep the entries after `index`, or the WHOLE_LOG, until the next `pin` or `unpin`."""
        self._pinned = index

    def unpin(self) -> None:
        """Release the entries that `pin` kept, because no snapshot is being sent any more."""
        self._pinned = None

    def keep_for(self, peer: str, now: float) -> None:
        """Keep the entries that `peer` lacks after it has installed a snapshot, until it has caught up or
        CATCH_UP_TIMEOUT_S has passed."""
        self._catching_up[peer] = now + CATCH_UP_TIMEOUT_S

    def tick(self, now: float) -> None:
        """Note the current time, which `droppable` compares with its timeouts."""
        self._now = now

    def droppable(self, index: int) -> int:
        """The highest index, at most `index`, up to which the log may be dropped."""
        if self._pinned == WHOLE_LOG:
            return 0
        if self._pinned is not None:
            index = min(index, self._pinned)
        for peer, until in list(self._catching_up.items()):
            progress = self._raft.progress.get(peer)
            if progress is None or progress.match >= index or self._now >= until:
                del self._catching_up[peer]
            else:
                index = progress.match
        return index
