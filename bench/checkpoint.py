"""The part `checkpoint` of the comparison: gets among many keys, while a follower or the leader writes a checkpoint."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import ddb
from bench import load
from bench.cluster import aimed, table
from bench.comparison import Comparison, clients
from bench.load import Result, Workload
from bench.rounds import in_turn, without_lulls
from bench.servers import Server

PUTS = 5  # the checkpoints save the puts of so many times the `seconds` of the workload
GIVE_UP_S = 600.0


def part(comparison: Comparison) -> Iterator[str]:
    """The gets go to the leader."""
    options = comparison.options
    workload = replace(comparison.workload, keys=options.many_keys, clients=max(options.clients), op="get")
    rows = []
    for cluster in in_turn(comparison.clusters(comparison.makers(["ddb"]), workload), 0):
        leader = cluster.await_leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        gets = aimed(workload, cluster, leader)
        with without_lulls([cluster]):  # so that no checkpoint begins by itself
            load.run(replace(gets, op="put", seconds=PUTS * workload.seconds))
            results = {
                "no node": load.run(gets),
                "a follower": _during(follower, gets),
                "the leader": _during(leader, gets),
            }
        for who, result in results.items():
            figures = result.figures()
            cells = [f"{figures['ops_per_s']:,.0f}", f"{figures['p99_ms']:.1f}", f"{result.seconds:.1f}"]
            rows.append([f"{cluster.title}: {who}", *cells])
    yield f"Gets of {clients(workload.clients)} among {workload.keys:,} keys, during a checkpoint"
    yield table(["written by", "gets a second", "p99 ms", "seconds"], rows)


def _during(node: Server, gets: Workload) -> Result:
    """Run `gets` for as long as `node` writes a checkpoint."""
    written = threading.Event()
    with ddb.connect(node.address, credentials="", timeout_s=GIVE_UP_S) as db, ThreadPoolExecutor(1) as pool:
        try:
            loading = pool.submit(load.run_until, replace(gets, seconds=GIVE_UP_S), written)
            db.call({"op": "snapshot"}, at=node.address)
        finally:
            written.set()
        return loading.result()
