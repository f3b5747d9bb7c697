"""The part `checkpoint` of the comparison: gets among many keys, while a follower or the leader writes a checkpoint."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import ddb
from bench import databases, load
from bench.cluster import aimed, table
from bench.comparison import Comparison, clients
from bench.load import Result, Workload
from bench.rounds import await_quiet, in_turn, without_lulls
from bench.servers import Server

CHANGED_EVERY = 20  # this spreads over the whole file, and makes no checkpoint due among a million keys
BATCH_KEYS = 1000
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
        for node in cluster.nodes:
            _write_checkpoint(node)  # or one could still be under way, or soon due
        await_quiet([cluster])
        with without_lulls([cluster]):
            _change_keys(leader, workload)
            results = {"no node": load.run(gets)}
            results["a follower"] = _during(follower, gets)
            results["the leader"] = _during(leader, gets)
        for who, result in results.items():
            figures = result.figures()
            cells = [f"{figures['ops_per_s']:,.0f}", f"{figures['p99_ms']:.1f}", f"{result.seconds:.1f}"]
            rows.append([f"{cluster.title}: {who}", *cells])
    yield f"Gets of {clients(workload.clients)} among {workload.keys:,} keys, during a checkpoint"
    yield table(["written by", "gets a second", "p99 ms", "seconds"], rows)


def _change_keys(leader: Server, workload: Workload) -> None:
    keys = [f"k{number:07}" for number in range(0, workload.keys, CHANGED_EVERY)]
    value = databases.value(workload.value_bytes).decode()
    with ddb.connect(leader.address, credentials="", timeout_s=GIVE_UP_S) as db:
        for first in range(0, len(keys), BATCH_KEYS):
            db.update(dict.fromkeys(keys[first : first + BATCH_KEYS], value))


def _write_checkpoint(node: Server) -> None:
    with ddb.connect(node.address, credentials="", timeout_s=GIVE_UP_S) as db:
        db.snapshot(at=node.address)


def _during(node: Server, gets: Workload) -> Result:
    """Run `gets` for as long as `node` writes a checkpoint."""
    written = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        try:
            loading = pool.submit(load.run_until, replace(gets, seconds=GIVE_UP_S), written)
            _write_checkpoint(node)
        finally:
            written.set()
        return loading.result()
