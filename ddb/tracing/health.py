"""A node's health over the last hour: one sample every ten seconds, for the plots of the dashboard."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final

from ddb.net.calls import Calls
from ddb.net.loop import Loop
from ddb.protocol.operations import OPERATIONS, Who
from ddb.protocol.waiter import Continuation
from ddb.replica.replica import Replica
from ddb.storage.group_commit import LogWriter
from ddb.store import Store
from ddb.tracing.prometheus import memory_bytes
from ddb.util.histogram import Histogram

EVERY_S: Final = 10.0
KEPT: Final = 360
# Only the operations on users' data count as requests. Monitors and members send the others even to an idle cluster.
_COUNTED: Final = [op for op, one in OPERATIONS.items() if one.who in (Who.BY_KEYS, Who.WRITERS, Who.OWNER)]
PAGE_ID: Final = "live page"  # the `id` of the page's own reads (connection.js)


class Health:
    """Takes health samples of this node, once `begin` is called. It pings the other members through `calls`.

    `answered` counts the replies to this node's own clients, by operation and error.
    """

    def __init__(
        self,
        replica: Replica,
        log_writer: LogWriter,
        store: Store,
        calls: Calls,
        answered: Mapping[str, Mapping[str, int]],
        loop: Loop,
        wall_ms: Callable[[], int],
    ) -> None:
        self.samples: deque[dict[str, Any]] = deque(maxlen=KEPT)
        self._state = replica.state
        self._commit_times = replica.writes.commit_times
        self._fsync_times = log_writer.sync_times
        self._store = store
        self._calls = calls
        self._answered = answered
        self._page_reads = 0
        self._requests_before: tuple[int, float] | None = None  # the count and the time at the previous sample
        self._loop = loop
        self._wall_ms = wall_ms
        self._before: dict[str, tuple[int, float]] = {}  # each histogram's count and sum at the previous sample

    def begin(self) -> None:
        """Take a sample now, and then one every EVERY_S."""
        self._sample()
        self._loop.every(EVERY_S, self._sample)

    def leave_out(self, op: str) -> None:
        """Don't count this request, which the dashboard has sent to keep itself up to date."""
        self._page_reads += op in _COUNTED

    def _sample(self) -> None:
        sample = {
            "at": self._wall_ms(),
            "requests_per_s": self._requests_per_s(),
            "commit_ms": self._mean_ms("commit", self._commit_times),
            "fsync_ms": self._mean_ms("fsync", self._fsync_times),
            "leader_changes": self._state.leader_changes,
            "disk_free_bytes": self._store.disk.free_bytes(self._store.path.parent),
            "memory_bytes": memory_bytes(),
            "latency_ms": self._ping_members(),
        }
        self.samples.append(sample)

    def _requests_per_s(self) -> float | None:
        """The mean rate of clients' requests since the previous sample, or None for the first sample."""
        count = sum(sum(self._answered[op].values()) for op in _COUNTED) - self._page_reads
        now = self._loop.now()
        old_count, old_at = self._requests_before or (count, now)
        count = max(count, old_count)  # a read of the page is left out before it is answered
        self._requests_before = count, now
        return round((count - old_count) / (now - old_at), 3) if now > old_at else None

    def _ping_members(self) -> dict[str, float]:
        """Ping all reachable members. Returns an empty dict at once, which fills with each member's round-trip time as
        the replies arrive."""
        latency_ms: dict[str, float] = {}
        raft = self._state.raft
        began_at = self._loop.now()
        for member in raft.config.members:
            if member.id != raft.id and self._state.reaches(member.id):

                def note(_: bytes, name: str = member.name) -> None:
                    latency_ms[name] = round(1000 * (self._loop.now() - began_at), 3)

                self._calls.ask(member.id, {"op": "ping"}, 0, Continuation(began_at + EVERY_S / 2, note))
        return latency_ms

    def _mean_ms(self, name: str, times: Histogram) -> float | None:
        """The mean of the durations that were added to `times` since the previous sample, or None if there were
        none."""
        count = sum(times.counts)
        sum_s = times.sum_s
        old_count, old_sum_s = self._before.get(name, (0, 0.0))
        self._before[name] = count, sum_s
        return round(1000 * (sum_s - old_sum_s) / (count - old_count), 3) if count > old_count else None
