"""Graceful shutdown: how a node leaves, so that its cluster goes on without a pause.

1. It tells all members that it is leaving.
2. If it leads, it transfers the leadership to a member that has applied the log.
3. It stays until the leader says that it may go. The leader may first give its vote to another node (autopilot.py).
4. It takes no more requests, answers those that it has, and stops its loop.

Each step has a timeout, so a node always ends.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from ddb.cluster.autopilot import Autopilot
from ddb.net.loop import Loop
from ddb.protocol.messages import Leaving, Message
from ddb.replica.replica_state import ReplicaState

APPLY_S: Final = 5.0  # the longest that a leaving leader waits for a successor to apply the log
STAY_S: Final = 2.0  # the longest that a leaving node waits to hand over, and for the leader's permission to stop
DRAIN_S: Final = 2.0  # the longest that a leaving node waits until its open requests are answered
LINGER_S: Final = 0.2  # a last pause, in which the other nodes can notice that this one is leaving


class Departure:
    """The departure of one node. `stop_serving()` makes the node refuse new requests, and `is_idle()` says whether all
    earlier requests are answered."""

    def __init__(
        self,
        state: ReplicaState,
        autopilot: Autopilot,
        loop: Loop,
        send: Callable[[Message], None],
        stop_serving: Callable[[], None],
        is_idle: Callable[[], bool],
    ) -> None:
        self._state = state
        self._autopilot = autopilot
        self._loop = loop
        self._now = loop.now
        self._send = send
        self._stop_serving = stop_serving
        self._is_idle = is_idle
        self._steps: Iterator[None] | None = None  # the running generator `_leave`; each tick resumes it
        self._is_released = False

    @property
    def has_begun(self) -> bool:
        """Whether this node is leaving."""
        return self._steps is not None

    def begin(self) -> None:
        """Begin the graceful shutdown, which `tick` continues. The event loop stops when that is done."""
        self._steps = self._leave()
        self.announce()
        self.tick()

    def announce(self) -> None:
        """Tell all members that this node is leaving, because any of them may be the next leader."""
        for id in self._reached_members():
            self._send(Leaving(self._state.raft.id, id, may_go=False))

    def on_released(self) -> None:
        """The leader says that the others can do without this node."""
        if self.has_begun:  # otherwise this is a late reply to a departure before the last restart
            self._is_released = True

    def tick(self) -> None:
        """Go on leaving, if this node has begun to."""
        if self._steps is not None:
            next(self._steps, None)

    def _leave(self) -> Iterator[None]:
        yield from self._wait_while(self._lacks_successor, APPLY_S)
        began_at = self._now()
        yield from self._wait_while(lambda: self._is_needed(self._now() - began_at), STAY_S)
        self._stop_serving()
        yield from self._wait_while(lambda: not self._is_idle(), DRAIN_S)
        yield from self._wait_while(lambda: True, LINGER_S)
        self._loop.stop()

    def _wait_while(self, condition: Callable[[], bool], timeout_s: float) -> Iterator[None]:
        """Yield once for each tick, as long as `condition` holds, but for at most `timeout_s`."""
        deadline = self._now() + timeout_s
        while self._now() < deadline and condition():
            yield

    def _lacks_successor(self) -> bool:
        """Whether this node leads, and even its best successor is still applying the log, and so could not serve
        clients yet."""
        successor = self._autopilot.best_successor(but=self._autopilot.leaving)
        return successor is not None and not self._state.raft.progress[successor.id].has_applied

    def _is_needed(self, since_s: float) -> bool:
        """Whether this node should stay a little longer, because it still leads, or the leader has not yet allowed it
        to stop. If it leads, this also starts the transfer of the leadership. The node has waited in this step for
        `since_s`."""
        raft = self._state.raft
        autopilot = self._autopilot
        others = set(self._reached_members()).intersection(raft.config.voters)
        if self._is_released or not others or raft.id not in raft.config.voters:
            return False
        if self._state.is_leader and raft.transfer_to is None:
            if others.issubset(autopilot.leaving):  # the whole cluster stops, and keeps its voters
                autopilot.release(others)
                return False
            # Choose only among members that have answered since this step began, because the others may be frozen. For
            # half of STAY_S, hold out for one that has also applied the log.
            successor = autopilot.best_successor(since_s, but=autopilot.leaving)
            if successor is not None and (raft.progress[successor.id].has_applied or since_s > STAY_S / 2):
                raft.transfer(successor.id, self._now())
        return True

    def _reached_members(self) -> list[str]:
        raft = self._state.raft
        return [member.id for member in raft.config.members if member.id != raft.id and self._state.reaches(member.id)]
