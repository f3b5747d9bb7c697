"""The part `batches` of the comparison: whether the largest batches that a client may send cause elections."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import ddb
from bench import databases
from bench.cluster import table
from bench.comparison import Comparison
from bench.load import Workload
from bench.servers import Cluster
from ddb.errors import DdbError
from ddb.protocol.commands import OPERATIONS_MAX

WRITERS = 3
DURATION = 10  # times the `seconds` of the workload
TTLS_S = (None, 5, 3600)
TIMEOUT_S = 60.0


def part(comparison: Comparison) -> Iterator[str]:
    """Each row has a new cluster. The goal is no new term."""
    workload = comparison.workload
    comparison.stop()
    rows = []
    for ttl_s in TTLS_S:
        for title, make in comparison.makers(["ddb"]).items():
            with make() as cluster, ThreadPoolExecutor(WRITERS) as pool:
                term = _term(cluster)
                write = partial(_write, cluster.await_leader().address, workload, ttl_s)
                counts = sum(pool.map(write, range(WRITERS)), Counter[str]())
                figures = (counts["written"], counts["failed"], _term(cluster) - term)
                rows.append([f"{title}, ttl {ttl_s or 'none'}", *map(str, figures)])
    keys = min(workload.keys, OPERATIONS_MAX)
    yield f"{WRITERS} writers of batches of {keys:,} new keys, for {DURATION * workload.seconds:g} s"
    yield table(["", "batches written", "failed", "new terms"], rows)


def _term(cluster: Cluster) -> int:
    with ddb.connect(cluster.await_leader().address, credentials="", timeout_s=TIMEOUT_S) as db:
        return int(db.call({"op": "status"})["term"])


def _write(address: str, workload: Workload, ttl_s: int | None, writer: int) -> Counter[str]:
    put = {"op": "put", "value": databases.value(workload.value_bytes).decode(), "ttl": ttl_s}
    counts = Counter[str]()
    end_at = time.monotonic() + DURATION * workload.seconds
    with ddb.connect(address, credentials="", timeout_s=TIMEOUT_S) as db:
        while not counts or time.monotonic() < end_at:
            suffix = f"{writer}/{counts.total()}"
            ops = [{**put, "key": f"{number}/{suffix}"} for number in range(min(workload.keys, OPERATIONS_MAX))]
            try:
                db.call({"op": "batch", "ops": ops})
                counts["written"] += 1
            except DdbError:
                counts["failed"] += 1
    return counts
