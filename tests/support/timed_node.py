"""A node whose `longest_turn` is in processor time: `python -m tests.support.timed_node` takes what `python -m
ddb.node` takes.

The processors of a test are shared with others, so wall time says little about what a request costs.
"""

from __future__ import annotations

import sys
import time

from ddb import node
from ddb.net.loop import Loop


class TimedLoop(Loop):
    """See the module."""

    def turn(self, timeout_s: float | None = None) -> None:
        longest_s, began_s = self.longest_turn_s, time.thread_time()
        super().turn(timeout_s)
        self.longest_turn_s = max(longest_s, time.thread_time() - began_s)


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    sys.modules["ddb.process.operating_system"].Loop = TimedLoop  # type: ignore[attr-defined]
    return node.main(arguments)
