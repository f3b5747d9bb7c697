"""Before a linearizable read, the leader confirms that it still leads (ReadIndex, Raft dissertation §6.4).

This is step 2 of a read; replica/reads.py has the other two. `Leadership` (replication.py) sends the messages.

A leader can't simply answer from its own state. Say A is cut off, and B and C have elected B and committed a write.
A still believes that it leads, and its answer would miss that write.

So the leader confirms its leadership in numbered *rounds*. Each append carries the number of the latest round, and
each reply repeats it. A reply thus shows that its sender still followed this leader after the round began.

One round is under way at a time. A read that arrives meanwhile waits for the next one, because the replies to this
round may be older than the read, and a new leader may have committed a write in between.
"""

from __future__ import annotations


class ReadIndex:
    """The reads that wait for the leader to confirm that it still leads. At most `waiting_max` wait for the next
    round."""

    def __init__(self, waiting_max: int) -> None:
        self.round = 0
        self.index = 0  # the commit index when the round began
        self.waiting: list[tuple[str, int]] = []  # (member id, request id) of the requests for the next round
        self.confirming: list[tuple[str, int]] = []  # the same for the round that is under way
        self._waiting_max = waiting_max

    def ask(self, member: str, request_id: int) -> None:
        """Queue the request of `member` for the next round. If too many are waiting, the request is dropped."""
        if len(self.waiting) < self._waiting_max:
            self.waiting.append((member, request_id))

    def start_round(self, commit: int) -> None:
        """Begin a round for all waiting requests. If a majority confirms it, their read index is `commit`."""
        self.round += 1
        self.index = commit
        self.confirming = self.waiting
        self.waiting = []

    def finish_round(self) -> list[tuple[str, int]]:
        """A majority has confirmed the round. Returns the requests that it answers."""
        confirmed = self.confirming
        self.confirming = []
        return confirmed
