"""The part `interfaces` of the comparison: everyday operations through both Python clients, the command line and HTTP,
each on a few keys and on many. It is meant for `--against`, where it shows which interface a change has slowed down.

Each turn is a new process (interfaces_turn.py) with the client of the checkout whose servers it talks to.
"""

from __future__ import annotations

import json
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from statistics import median

from bench import interfaces_turn
from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.programs import programs_in
from bench.rounds import in_turn

SIZES = (7, 3000)
ROUND = 0.075  # times the `seconds` of the workload


def part(comparison: Comparison) -> Iterator[str]:
    """The checkouts take turns for each interface and size."""
    workload = comparison.workload
    comparison.stop()
    clusters = comparison.clusters(comparison.makers(["ddb"]), replace(workload, keys=0))
    times_ms: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with programs_in(comparison.options.dir) as programs:
        for number in range(comparison.options.rounds):
            for interface in interfaces_turn.INTERFACES:
                for size in sorted({min(size, workload.keys) for size in SIZES}):
                    for cluster in in_turn(clusters, number):
                        progress(f"round {number + 1}: {interface}, {size:,} keys: {cluster.title}")
                        leader = cluster.await_leader()
                        given = [interface, leader.address, str(size), str(ROUND * workload.seconds)]
                        # Without -P, the modules of bench/ would hide Python's own, such as `profile`.
                        output = programs.run([sys.executable, "-P", interfaces_turn.__file__, *given], leader.checkout)
                        for name, time_ms in json.loads(output).items():
                            times_ms[f"{interface}: {name}, {size:,}"][cluster.title].append(time_ms)
    comparison.stop()
    titles = [cluster.title for cluster in clusters]
    rows = []
    for name, by_title in times_ms.items():
        ours, *others = [median(by_title[title]) for title in titles]
        rows.append([name, *(f"{ms:.2f}" for ms in (ours, *others)), *(f"{ms / ours:.2f}×" for ms in others)])
    yield "Operations on small JSON records through each interface, by the number of records"
    yield table(["ms", *titles, *["speed"] * (len(titles) - 1)], rows)
