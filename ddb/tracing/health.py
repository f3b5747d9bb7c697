"""How a node has been for the last hour: one sample every ten seconds, for the plots of the live page."""

from __future__ import annotations

import os
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ddb.histogram import Histogram
from ddb.net.calls import Calls
from ddb.waiter import Continuation

if TYPE_CHECKING:
    from ddb.node import Node

EVERY_S: Final = 10.0
KEPT: Final = 360


class Health:
    """The samples of `node`, from `begin` on. `calls` measure how far away the other members are."""

    def __init__(self, node: Node, calls: Calls) -> None:
        self.samples: deque[dict[str, Any]] = deque(maxlen=KEPT)
        self._node = node
        self._calls = calls
        self._before: dict[str, tuple[int, float]] = {}  # how often it was measured, and the sum in seconds

    def begin(self) -> None:
        """Take a sample now, and then regularly."""
        self._sample()
        self._node.loop.every(EVERY_S, self._sample)

    def _sample(self) -> None:
        node, replica = self._node, self._node.engine.replica
        latency_ms: dict[str, float] = {}
        self.samples.append({
            "at": node.system.wall_ms(),
            "commit_ms": self._mean_ms("commit", replica.writes.commit_times),
            "fsync_ms": self._mean_ms("fsync", node.engine.log_writer.sync_times),
            "leader_changes": replica.leader_changes,
            "disk_free_bytes": replica.machine.table.disk.free_bytes(node.data.path),
            "memory_bytes": memory_bytes(),
            "latency_ms": latency_ms,
        })  # fmt: skip
        began_s = node.now()
        for member in replica.raft.config.members:
            if member.id != node.id and replica.reaches(member.id):

                def note(_: bytes, name: str = member.name) -> None:
                    latency_ms[name] = round(1000 * (node.now() - began_s), 3)

                waiter: Any = Continuation(began_s + EVERY_S / 2, note)
                self._calls.ask(member.id, {"op": "ping"}, 0, waiter)

    def _mean_ms(self, name: str, times: Histogram) -> float | None:
        """The mean since the last sample, if there was anything."""
        count, sum_s = sum(times.counts), times.sum_s
        old_count, old_sum_s = self._before.get(name, (0, 0.0))
        self._before[name] = count, sum_s
        return round(1000 * (sum_s - old_sum_s) / (count - old_count), 3) if count > old_count else None


def memory_bytes() -> int | None:
    """The memory that this process takes, if the system tells it."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except OSError:
        return None
