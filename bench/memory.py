"""The part `memory` of the comparison: the peak memory of ddb's largest node, with a new cluster for each load.

Clients write as fast as they can. A measurement ends when the nodes are quiet again, so it includes a checkpoint that
the last writes have begun. Linux keeps the peak of all resident memory. The peak without mapped files is sampled.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from bench import load
from bench.cluster import aimed, progress, table
from bench.comparison import Comparison
from bench.load import Workload
from bench.rounds import await_quiet
from bench.servers import Cluster

OVERWRITING_ROUND = 8  # so many times the `seconds` of a round, so that the history fills up
SAMPLE_EVERY_S = 0.02


def loads(workload: Workload, many_keys: int) -> dict[str, Workload]:
    """By title. Each puts all its keys once, and then overwrites them for its `seconds`."""
    once = replace(workload, clients=load.FILL_CLIENTS, seconds=0.0, warm_up_s=0.0)
    again = replace(once, seconds=OVERWRITING_ROUND * workload.seconds)
    size = f"{workload.value_bytes:,} bytes"
    large_keys = max(2, many_keys // 1000)
    return {
        "idle, no data": replace(once, keys=0),
        f"{workload.keys:,} keys of {size}, overwritten continuously": replace(again, op="batch"),
        "5 keys of 500 kB, overwritten continuously": replace(again, keys=5, value_bytes=500_000),
        f"{2 * many_keys:,} new keys of {size}": replace(once, keys=2 * many_keys),
        f"{large_keys:,} new keys of 1 MiB": replace(once, keys=large_keys, value_bytes=1 << 20),
    }


def part(comparison: Comparison) -> Iterator[str]:
    """One row for each load."""
    comparison.stop()
    makers = comparison.makers(["ddb"])
    rows = []
    for title, workload in loads(comparison.workload, comparison.options.many_keys).items():
        row = [title]
        for make in makers.values():
            with make() as cluster:
                row += (f"{mib:,}" for mib in peaks_mib(cluster, workload))
            progress(f"{title}: {cluster.title} {row[-2]} MiB")
        rows.append(row)
    yield "Peak memory of the largest node"
    yield table(["MiB", *(column for title in makers for column in (title, "with mapped files"))], rows)


def peaks_mib(cluster: Cluster, workload: Workload) -> tuple[int, int]:
    """The most memory that a node takes for `workload`, without and with mapped files. Raises RuntimeError."""
    ended = threading.Event()

    def sample() -> int:
        most_mib = 0
        while True:
            most_mib = max(most_mib, *(node.memory_mib() for node in cluster.nodes))
            if ended.wait(SAMPLE_EVERY_S):
                return most_mib

    workload = aimed(workload, cluster, cluster.await_leader())
    with ThreadPoolExecutor(1) as pool:
        try:
            sampling = pool.submit(sample)
            load.fill(workload)
            if workload.seconds and (errors := load.run(workload).errors):
                raise RuntimeError(f"the keys could not be overwritten: {dict(errors)}")
            await_quiet([cluster])
        finally:
            ended.set()
    for node in cluster.nodes:
        node.check()
    return sampling.result(), max(node.peak_mib() for node in cluster.nodes)
