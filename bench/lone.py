"""The part `lone` of the comparison: one program that waits for each reply, at a cluster that has seen nothing else.

The other parts fill their clusters with large batches. After one of those, the C library keeps large blocks of memory
instead of mapping each anew. That hides costs which a quiet cluster pays for every message.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from itertools import product
from statistics import median

import ddb
from bench import client, databases
from bench.cluster import measure, progress, table
from bench.comparison import Comparison
from bench.programs import programs_in
from bench.rounds import in_turn

KEYS_MAX = 1000
FROM_GENERATOR = ("put", "get")
FROM_PYTHON = {"`db.put`": "put", "`db.get`": "get", "`await db.get`": "get_async"}  # methods of `client_turn.Turn`


def part(comparison: Comparison) -> Iterator[str]:
    """With `--against`, the ratio is the median of the rounds' ratios."""
    workload = replace(comparison.workload, clients=1, keys=min(comparison.workload.keys, KEYS_MAX))
    makers = comparison.makers(["ddb"])
    rates: dict[str, dict[str, list[float]]] = defaultdict(lambda: {title: [] for title in makers})
    comparison.stop()
    with contextlib.ExitStack() as stack, programs_in(comparison.options.dir) as programs:
        clusters = [stack.enter_context(make()) for make in makers.values()]
        for cluster in clusters:
            with ddb.connect(cluster.await_leader().address, credentials="") as db:
                for number in range(workload.keys):
                    db.put(f"k{number:07}", databases.value(workload.value_bytes).decode())
        for number, row in product(range(comparison.options.rounds), (*FROM_GENERATOR, *FROM_PYTHON)):
            for cluster in in_turn(clusters, number):
                if row in FROM_PYTHON:
                    rate = client.take_turn(programs, cluster, workload, FROM_PYTHON[row])
                else:
                    rate = measure(cluster, replace(workload, op=row))["ops_per_s"]
                rates[row][cluster.title].append(rate)
                progress(f"round {number + 1}: {row}: {cluster.title} {rate:,.0f}/s")
    yield f"One client at a new cluster, with {workload.keys:,} keys of {workload.value_bytes:,} bytes"
    yield table(["a second", *makers, "ratio"], [[row, *_cells(*found.values())] for row, found in rates.items()])


def _cells(ours: list[float], *others: list[float]) -> list[str]:
    ratios = [median(own / theirs for own, theirs in zip(ours, other, strict=True)) for other in others]
    return [*(f"{median(rates):,.0f}" for rates in (ours, *others)), ", ".join(f"{ratio:.2f}×" for ratio in ratios)]
