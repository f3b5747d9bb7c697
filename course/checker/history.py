"""Checks the history of concurrent operations on a single counter for linearizability.

A history is linearizable if every request appears to take effect at a single instant between its start and its reply
(Herlihy and Wing, 1990). In general, a checker has to search for such an ordering. A counter needs no search, because
each `incr` returns its own position in the order.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from course.checker.story import Wrong


@dataclass(eq=False)
class Operation:
    """A client request and its result. Times are in seconds since the history began."""

    op: str
    node: str
    began_s: float
    ended_s: float = inf  # an unanswered write may take effect at any later time
    value: int | None = None

    def __str__(self) -> str:
        return f"`{self.op}` at {self.node}, from {self.began_s:.3f} s to {self.ended_s:.3f} s, returned {self.value}"


class NotLinearizable(Wrong):
    """Raised when no sequential order can explain these operations."""

    def __init__(self, reason: str, *operations: Operation) -> None:
        super().__init__("\n".join([f"{reason}:", *map(str, operations)]))
        self.reason = reason
        self.operations = operations


def judge(history: Sequence[Operation], stale_reads: bool) -> None:
    """Raise Wrong unless the history is linearizable. With `stale_reads`, a read may also return an earlier value."""
    answered = [(operation, operation.value) for operation in history if operation.value is not None]
    writes: dict[int, Operation] = {}
    for operation, value in answered:
        if operation.op == "incr" and writes.setdefault(value, operation) is not operation:
            raise NotLinearizable(
                "Two increments returned the same count, so one of them was lost", writes[value], operation
            )
    unanswered = [operation for operation in history if operation.op == "incr" and operation.value is None]
    for later, value in answered:
        is_write = later.op == "incr"
        for earlier, earlier_value in answered:
            if earlier.ended_s >= later.began_s or earlier_value + is_write <= value:
                continue
            if is_write:
                raise NotLinearizable(
                    "An increment did not build on a value that a client had already seen", earlier, later
                )
            if not stale_reads:
                raise NotLinearizable(
                    "A read was stale. It missed a value that a client had already seen", earlier, later
                )
        unexplained = value - sum(number in writes for number in range(1, min(value, len(history)) + 1))
        if value < is_write or unexplained > sum(write.began_s <= later.ended_s for write in unanswered):
            raise NotLinearizable(
                "The writes so far can't explain this value. "
                "A write was applied twice, or a rejected write was applied",
                later,
            )
