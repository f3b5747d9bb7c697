"""The part `idle` of the comparison: the processor time of nodes that no client talks to."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from statistics import mean, median

import ddb
from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.rounds import await_quiet
from bench.servers import Cluster, Server

IDLE_ROUND = 2  # a round takes so many times longer than one of load


def part(comparison: Comparison) -> Iterator[str]:
    """All clusters idle at the same time. They were warmed up, because Java compiles only what has run often."""
    options = comparison.options
    clusters = comparison.clusters(comparison.makers(), comparison.workload, options.rehearsal)
    leaders = [cluster.await_leader() for cluster in clusters]
    for node in (node for cluster in clusters if cluster.name == "ddb" for node in cluster.nodes):
        with ddb.connect(node.address, credentials="") as db:
            db.snapshot(at=node.address)  # or the checkpoint of the earlier writes would count as idle work
    await_quiet(clusters)
    progress(f"idling for {options.rounds * IDLE_ROUND * options.seconds:.0f} s")
    rounds = [shares(clusters, IDLE_ROUND * options.seconds) for _ in range(options.rounds)]

    def cell(nodes: Sequence[Server]) -> str:
        return f"{100 * median(mean(found[node] for node in nodes) for found in rounds):.2f} %"

    followers = [[node for node in cluster.nodes if node not in leaders] for cluster in clusters]
    yield "Idle nodes"
    yield table(
        ["of one core", *(cluster.title for cluster in clusters)],
        [["leader", *(cell([leader]) for leader in leaders)], ["each follower", *map(cell, followers)]],
    )


def shares(clusters: Sequence[Cluster], seconds: float) -> dict[Server, float]:
    """Sleep, and return the share of one core that each node used meanwhile. Raises RuntimeError if one has ended."""
    before_s = {node: node.precise_cpu_s() for cluster in clusters for node in cluster.nodes}
    began_at = time.monotonic()
    time.sleep(seconds)
    for node in before_s:
        node.check()
    return {node: (node.precise_cpu_s() - old_s) / (time.monotonic() - began_at) for node, old_s in before_s.items()}
