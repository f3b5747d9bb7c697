"""What a node does while its disk is full.

It serves reads, and takes only writes that remove data, for which the ballast keeps space (storage/ballast.py). A
leader hands over to a member that has free space. If there is none, it goes on. The same goes for a leader whose
snapshot another program has locked.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from ddb.engine.checkpoints import Background, Checkpoints
from ddb.messages import Room
from ddb.replica import Replica
from ddb.storage.ballast import Ballast
from ddb.storage.log import Log

log = logging.getLogger("ddb.node")

REFILL_EVERY_S: Final = 1.0
HAND_OVER_EVERY_S: Final = 2.0  # with several full disks, the leadership must not go round


class DiskSpace:
    """Tells the replica of one node what its disk has room for. What takes long runs in `background`. `hand_over` has
    another member lead that has space, if there is one."""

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
        ballast.take()

    def look(self, now: float) -> None:
        """Notice when the disk is full, or is no longer."""
        ballast, replica, checkpoints = self._ballast, self._replica, self._checkpoints
        room = Room.NOTHING if replica.log_waits else ballast.room
        if checkpoints.lacks_room:
            room = min(room, Room.REMOVALS)
        if room is not replica.room:
            if room is Room.EVERYTHING:
                log.warning("%r: there is room on the disk again", replica)
            elif replica.room is Room.EVERYTHING:
                log.error(
                    "%r: the disk of %s is full: less than %d MiB are free. Free some space, or delete keys.",
                    replica, ballast.path.parent, ballast.size_bytes >> 20,
                )  # fmt: skip
                self._log.begin_segment()
            replica.room = room
        if not replica.is_leader:
            self._hand_over_at = now + HAND_OVER_EVERY_S
        if room is Room.EVERYTHING and not ballast.lent_bytes and not checkpoints.failure:
            return
        if now >= self._refill_at and not (replica.log_waits or checkpoints.writing):
            self._refill_at = now + REFILL_EVERY_S
            self._background(ballast.take, lambda result, error: None)
        if now >= self._hand_over_at and replica.raft.transfer_to is None and self._hand_over():
            self._hand_over_at = now + HAND_OVER_EVERY_S
