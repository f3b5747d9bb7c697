"""A cluster whose leader is never idle.

As soon as the leader sends a write to a follower, the next write arrives. The links are slow, so the leader's log has
always grown by the time the reply comes back. A program that needs a quiet moment to make progress never gets one.

The program sets the pace, so the load can't overwhelm a slow implementation. This tests liveness, not speed.
"""

import threading
import time
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from course.checker.cluster import NetworkedCluster, put
from course.checker.peers import carries
from course.checker.raft_messages import as_append
from course.checker.story import Message, Stalled, show

ROUND_TRIP_S = 0.04
GAP_S_MIN = ROUND_TRIP_S / 3  # the minimum interval between writes
GAP_S_MAX = 0.5  # the next write starts after this long even if the leader hasn't sent the previous one
PROGRESS_S = 30.0  # a cluster that takes longer than this for one step has stalled


@dataclass
class _Write:
    value: str
    began_at: float
    lets_the_next_go: threading.Event
    is_acknowledged: bool = False


class BusyCluster(NetworkedCluster):
    """Three nodes, plus clients that keep writing from `begin_load` until the scenario ends."""

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.paced_by: str | None = None  # if set, only messages to this node trigger the next write
        self._latest_leader = (0, self.names[0])  # the term and name of the most recent leader
        self._writes: list[_Write] = []

    def begin_load(self) -> tuple[str, list[str]]:
        """Wait for a leader and start the clients. Return the leader and its followers."""
        leader, others = self.leader()
        self.do(leader, put("parcel", None))
        self.story.tell(
            f"From this point on, the reply to an `append` took {ROUND_TRIP_S * 1000:.0f} ms, "
            "and clients kept writing. Whenever the leader sent a write to a follower, the next write arrived."
        )
        threading.Thread(target=self._keep_writing, daemon=True).start()
        return leader, others

    def _keep_writing(self) -> None:
        while not self._is_cancelled:
            write = _Write(f"parcel {len(self._writes):05}", time.monotonic(), threading.Event())
            self._writes.append(write)
            threading.Thread(target=self._write, args=(self._latest_leader[1], write), daemon=True).start()
            write.lets_the_next_go.wait(GAP_S_MAX)
            time.sleep(GAP_S_MIN)

    def _write(self, leader: str, write: _Write) -> None:
        reply = self.call(leader, put("parcel", write.value))
        write.is_acknowledged = bool(reply and reply.get("ok"))

    def _deliver(self, sender: str, receiver: str, request: Message) -> Message | None:
        is_of_a_leader = as_append(request).get("op") == "append" and type(request.get("term")) is int
        if is_new := is_of_a_leader and request["term"] > self._latest_leader[0]:
            self._latest_leader = request["term"], sender
        # Don't delay votes: on slow links, nodes with fixed election timeouts would collide far more often.
        if is_of_a_leader and self._writes:
            newest = self._writes[-1]
            if is_new or (self.paced_by in (None, receiver) and carries(request, newest.value)):
                newest.lets_the_next_go.set()
            time.sleep(ROUND_TRIP_S)
        return super()._deliver(sender, receiver, request)

    def expect_writes(self, span_s: float = 0.3, limit_s: float = PROGRESS_S) -> None:
        """Wait for a period of `span_s` during which every write is acknowledged."""
        first, term = len(self._writes), self._latest_leader[0]

        def has_such_a_stretch() -> bool:
            runs = groupby(self._writes[first:], lambda write: write.is_acknowledged)
            stretches = [list(run) for is_acknowledged, run in runs if is_acknowledged]
            return any(run[-1].began_at - run[0].began_at >= span_s for run in stretches)

        if not self.poll(has_such_a_stretch, limit_s):
            results = [write.is_acknowledged for write in self._writes[first:]]
            is_unstable = self._latest_leader[0] > term + 2
            raise Stalled(
                "A majority of the nodes could reach each other, but writes kept failing. "
                f"In {limit_s:.0f} seconds, {sum(results)} of {len(results)} were acknowledged."
                + (
                    " New elections kept interrupting them. Which messages reset the election timer?"
                    if is_unstable
                    else ""
                )
            )
        self.story.tell(f"{self._latest_leader[1]} was the leader and acknowledged the writes.")

    def expect_all_to_catch_up(self) -> None:
        """Check that every node eventually commits all the entries that any node has committed so far."""
        goal = max(map(self._committed, self.names))
        if not self.poll(lambda: min(map(self._committed, self.names)) >= goal, PROGRESS_S):
            last = min(self.names, key=self._committed)
            raise Stalled(
                f"Entry {goal} was committed {PROGRESS_S:.0f} seconds ago, but {last} has not caught up.\n"
                f"Its `status`: {show(self.call(last, {'op': 'status'}))}"
            )
        self.story.tell(f"Entry {goal} was now committed on all nodes.")

    def _committed(self, name: str) -> int:
        match self.call(name, {"op": "status"}):
            case {"log": {"commit": int(count)}}:
                return count
        return 0

    def expect_answer(self, name: str, request: Message) -> Message:
        """Retry a request until the reply is `ok`, and return that reply."""

        def answer() -> Message | None:
            reply = self.ask(name, request)
            return reply if reply and reply.get("ok") else None

        reply = self.poll(answer, PROGRESS_S)
        if reply is None:
            raise Stalled(
                f"A client retried for {PROGRESS_S:.0f} seconds, "
                f"but {name} never completed this request: {show(request)}"
            )
        return reply

    def do_without(self, name: str) -> None:
        """Isolate a node for a while. Check that the others keep working and that the node catches up afterwards."""
        self.isolate(name)
        self.expect_writes()
        self.heal()
        self.expect_all_to_catch_up()
