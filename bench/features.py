"""The part `features` of the comparison: the tables of expiry.py, replicated.py and consul.py, with shorter turns."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from bench import consul, expiry, replicated
from bench.cluster import table
from bench.comparison import NODES, Comparison
from bench.databases import ddb

WRITERS = (1, 8)
FEW_ENTRIES = 10
QUERIES_MAX = 1000
CHANGES_PER_S = 150  # for each second of a round


def part(comparison: Comparison) -> Iterator[str]:
    """Only this checkout takes part."""
    options = comparison.options
    workload = replace(comparison.workload, seconds=options.seconds / 2)
    comparison.stop()
    with ddb.Cluster(NODES, options.dir) as cluster:
        rows = expiry.rows_of(cluster, workload, 2 * options.rounds - 1, options.many_keys)
    yield "Keys that expire"
    yield table(expiry.COLUMNS[:-1], [row[:-1] for row in rows])  # without the goals
    with ddb.Cluster(NODES, options.dir) as cluster:
        rows = replicated.rows_of(cluster, WRITERS, (FEW_ENTRIES, workload.keys), workload.seconds, options.rounds)
    yield "Replicated objects"
    yield table(replicated.COLUMNS, rows)
    queries = min(QUERIES_MAX, workload.keys)
    with ddb.Cluster(NODES, options.dir) as cluster:
        rows = consul.rows_of(cluster, queries, math.ceil(CHANGES_PER_S * options.seconds), 2 * options.seconds)
    yield f"The Consul gateway, with {queries:,} blocking queries"
    yield table(consul.COLUMNS, rows)
