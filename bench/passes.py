"""The part `passes` of the comparison: reading a million keys once, as an export does, and many keys again and again.

The listing cache must not slow down the first, nor take the memory that gets need.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from statistics import median

import ddb
from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.listings import TIMEOUT_S, write_checkpoints
from bench.rounds import await_quiet, in_turn
from bench.servers import Cluster
from ddb.protocol.commands import SCAN_LIMIT_MAX

REPEATED_PART = 20  # a twentieth of a million keys nearly fills the listing cache
REPEATS = 5


def part(comparison: Comparison) -> Iterator[str]:
    """The leader answers, and its memory is read after each turn."""
    keys = comparison.options.many_keys
    comparison.stop()
    clusters = comparison.clusters(comparison.makers(["ddb"]), replace(comparison.workload, keys=keys))
    write_checkpoints(clusters)
    await_quiet(clusters)
    rows = []
    for title, count, repeats in (("once", keys, 1), (f"{REPEATS} times", keys // REPEATED_PART, REPEATS)):
        turns: dict[str, list[tuple[float, int]]] = {cluster.title: [] for cluster in clusters}
        for number in range(comparison.options.rounds):
            for cluster in in_turn(clusters, number):
                turns[cluster.title].append(_turn(cluster, count, repeats))
                progress(f"round {number + 1}: {title}: {cluster.title} {turns[cluster.title][-1]}")
        cells = [f"{median(rate for rate, _ in its):,.0f} ({max(mib for _, mib in its)})" for its in turns.values()]
        rows.append([f"{count:,} keys {title}", *cells])
    comparison.stop()
    yield f"Reading among {keys:,} keys, in pages of up to {SCAN_LIMIT_MAX:,}"
    yield table(["keys a second (leader's MiB)", *turns], rows)


def _turn(cluster: Cluster, count: int, repeats: int) -> tuple[float, int]:
    """Read the first `count` keys `repeats` times. Returns the keys a second, and the leader's memory in MiB."""
    leader = cluster.await_leader()
    with ddb.connect(leader.address, credentials="", timeout_s=TIMEOUT_S) as db:
        began_at = time.perf_counter()
        for _ in range(repeats):
            read, start = 0, "k0"
            while read < count:
                items = db.call({"op": "scan", "start": start, "limit": min(count - read, SCAN_LIMIT_MAX)})["items"]
                read, start = read + len(items), items[-1]["key"] + "\0"
        return count * repeats / (time.perf_counter() - began_at), leader.memory_mib()
