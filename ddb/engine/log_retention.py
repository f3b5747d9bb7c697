"""How much of its log a leader keeps for members that get a snapshot.

Such a member needs the log behind its snapshot. It may apply that more slowly than the others write. If a checkpoint
dropped the log meanwhile, the member would soon need the next snapshot, and might never catch up.
"""

from __future__ import annotations

from typing import Final

from ddb.raft import Raft

CATCH_UP_TIMEOUT_S: Final = 60.0
WHOLE_LOG: Final = 0


class LogRetention:
    """The snapshot transfer says here what it needs, and each checkpoint asks before it drops entries."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._pinned: int | None = None
        self._catching_up: dict[str, float] = {}  # until when the log is kept for each member
        self._now = 0.0

    def pin(self, index: int) -> None:
        """Keep the entries after `index`, or the WHOLE_LOG, until the next `pin` or `unpin`."""
        self._pinned = index

    def unpin(self) -> None:
        """No snapshot is being sent any more."""
        self._pinned = None

    def keep_for(self, peer: str, now: float) -> None:
        """`peer` has installed a snapshot. Keep what it lacks until it has caught up, or its time is over."""
        self._catching_up[peer] = now + CATCH_UP_TIMEOUT_S

    def tick(self, now: float) -> None:
        """Let time pass."""
        self._now = now

    def droppable(self, index: int) -> int:
        """Up to where the log may be dropped, at most `index`."""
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
