"""Runs a node that measures `longest_turn` in CPU time. Takes the same arguments as `python -m ddb.node`.

Tests share the CPUs with other processes, so wall-clock time says little about the cost of a request.
"""

from __future__ import annotations

import sys
import time

from ddb import node
from ddb.net.loop import Loop


class TimedLoop(Loop):
    """An event loop that measures its longest turn in CPU time instead of wall-clock time."""

    def turn(self, timeout_s: float | None = None) -> None:
        longest_s, began_s = self.longest_turn_s, time.thread_time()
        super().turn(timeout_s)
        self.longest_turn_s = max(longest_s, time.thread_time() - began_s)


def main(arguments: list[str]) -> int:
    """See `ddb.node.main`."""
    sys.modules["ddb.process.operating_system"].Loop = TimedLoop  # type: ignore[attr-defined]
    return node.main(arguments)
