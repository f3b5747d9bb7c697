"""A node keeps working while its disk is full.

It serves reads, and takes only writes that remove data or work off a queue (replica/full_disks.py). A file called the
*ballast* reserves space for them (storage/ballast.py). A leader hands over to a member that has free space. If there is
none, it stays leader. A leader also hands over if its checkpoints fail for another reason, for example because another
program has locked the snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from ddb.engine.checkpoints import Background, Checkpoints
from ddb.protocol.messages import FreeSpace
from ddb.replica.replica import Replica
from ddb.storage.ballast import Ballast
from ddb.storage.log import Log

log = logging.getLogger("ddb.node")

REFILL_EVERY_S: Final = 1.0
# A leader with a full or failing disk hands over only after it has led for this long. Otherwise the leadership would
# circle quickly if several disks are full.
HAND_OVER_EVERY_S: Final = 2.0


class DiskSpace:
    """Tells the replica of one node which writes its disk has space for. Slow work runs in `background`. `hand_over`
    transfers the leadership to a member that has space, if there is one."""

    def __init__(
        self,
        replica: Replica,
        checkpoints: Checkpoints,
        ballast: Ballast,
        log: Log,
        background: Background,
        hand_over: Callable[[], bool],
    ) -> None:
        self._replica = replica
        self._checkpoints = checkpoints
        self._ballast = ballast
        self._log = log
        self._background = background
        self._hand_over = hand_over
        self._hand_over_at = 0.0
        self._refill_at = 0.0
        self._checkpointed = checkpoints.index
        ballast.take()

    def check(self, now: float) -> None:
        """Update which writes the disk has space for. If it is short of space, try to grow the ballast (the reserve
        file) back to its full size, and to hand over the leadership."""
        ballast = self._ballast
        checkpoints = self._checkpoints
        state = self._replica.state
        space = FreeSpace.NOTHING if state.log_waits else ballast.free_space
        if checkpoints.lacks_space:
            space = min(space, FreeSpace.WORKERS)
        if space is not state.free_space:
            if space is FreeSpace.EVERYTHING:
                log.warning("%r: the disk has free space again", self._replica)
            elif state.free_space is FreeSpace.EVERYTHING:
                log.error(
                    "%r: the disk containing %s is full (less than %d MiB free). Free some space or delete keys.",
                    self._replica,
                    ballast.path.parent,
                    ballast.size_bytes >> 20,
                )
                self._log.begin_segment()
            state.free_space = space
        if not state.is_leader:
            self._hand_over_at = now + HAND_OVER_EVERY_S
        if space is FreeSpace.EVERYTHING and not ballast.lent_bytes and not checkpoints.failure:
            return
        if checkpoints.index != self._checkpointed and not state.log_waits:
            # The log never drops the segment that it writes to, and only a save begins the next one.
            self._checkpointed = checkpoints.index
            self._log.begin_segment()
            self._replica.save_commit()
        # A loan is taken back at once, before other writes or other programs use the space.
        if (ballast.lent_bytes or now >= self._refill_at) and not (state.log_waits or checkpoints.writing):
            self._refill_at = now + REFILL_EVERY_S
            self._background(ballast.take, lambda result, error: None)
        if now >= self._hand_over_at and state.raft.transfer_to is None and self._hand_over():
            self._hand_over_at = now + HAND_OVER_EVERY_S
