"""The part `listings` of the comparison: reading ranges of keys before a checkpoint, after one, and beside writers."""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import ddb
from bench.cluster import aimed
from bench.comparison import Comparison, clients
from bench.load import Clients, Result, Workload
from bench.rounds import Rounds, Turn, Work, checked_turn, require_success, warm_up, without_lulls
from bench.servers import Cluster, Server

NAMES = ("ddb", "etcd")
CLIENTS = {10: 16, 100: 16, 1000: 16, 10_000: 4}  # by the number of keys in a listing
ROUND = 0.75  # times the `seconds` of the workload
WRITERS = 4
PUTS_PER_S = 500  # of all writers together
TIMEOUT_S = 60.0
COLUMNS = {"p99 ms": "p99_ms", "generator %": "load_cpu_percent"}


def part(comparison: Comparison) -> Iterator[str]:
    """The clusters hold twice as many keys as the longest listing, so that it, too, starts at a random key."""
    longest = min(comparison.workload.keys, max(CLIENTS))
    seconds = ROUND * comparison.workload.seconds
    workload = replace(comparison.workload, keys=2 * longest, seconds=seconds, pipeline=1, processes=1)
    sizes = {min(size, longest): count for size, count in CLIENTS.items()}
    works = [
        Work(f"list {size:,} keys, {clients(count)}", replace(workload, op="listing", batch_keys=size, clients=count))
        for size, count in sizes.items()
    ]
    comparison.stop()
    clusters = comparison.clusters(comparison.makers(NAMES), replace(workload, keys=0))
    ours = [cluster for cluster in clusters if cluster.name == "ddb"]
    count = comparison.options.rounds

    def listings(turn: Turn, columns: Mapping[str, str]) -> str:
        rounds = Rounds()
        rounds.take_turns(clusters, works, count, turn)
        return rounds.rates("listings a second", [cluster.title for cluster in clusters], columns)

    title = f"Listings among {workload.keys:,} keys of {workload.value_bytes:,} bytes"
    # Fill the clusters only now, because a lull after filling would cause a checkpoint.
    with without_lulls(clusters):
        warm_up(clusters, workload, 0.0)
        for state, in_file in (("before", False), ("after", True)):
            if in_file:
                write_checkpoints(ours)
                _check_state(ours, in_file)
            table = listings(checked_turn, COLUMNS)
            _check_state(ours, in_file)
            yield f"{title}, {state} a checkpoint"
            yield table
        yield f"{title}, beside {PUTS_PER_S} puts a second"
        yield listings(_beside_writers, {**COLUMNS, "puts": "puts_per_s"})
    comparison.stop()


def _connect(node: Server) -> ddb.Client:
    return ddb.connect(node.address, credentials="", timeout_s=TIMEOUT_S)


def write_checkpoints(clusters: Sequence[Cluster]) -> None:
    """Make each node of ddb's `clusters` write a checkpoint."""
    for cluster in clusters:
        for node in cluster.nodes:
            with _connect(node) as db:
                db.snapshot(at=node.address)


def _check_state(clusters: Sequence[Cluster], in_file: bool) -> None:
    """Raise RuntimeError unless each leader's file has all rows (if `in_file`), or none."""
    for cluster in clusters:
        with _connect(cluster.await_leader()) as db:
            saved_rev = db.call({"op": "status"})["snapshot"]["rev"]
            if any((item.rev <= saved_rev) != in_file for item in db.scan_all("k0")):
                problem = "has rows that no checkpoint saved" if in_file else "wrote a checkpoint too early"
                raise RuntimeError(f"{cluster.title} {problem}")


def _beside_writers(cluster: Cluster, work: Work) -> dict[str, Any]:
    puts = aimed(replace(work.workload, op="put"), cluster, cluster.await_leader())
    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        try:
            writing = pool.submit(_write_steadily, puts, ended)
            figures = checked_turn(cluster, work)
        finally:
            ended.set()
    written = writing.result()
    require_success(cluster, written.errors)
    return {**figures, "puts_per_s": written.figures()["ops_per_s"]}


def _write_steadily(workload: Workload, ended: threading.Event) -> Result:
    """Send puts on a fixed schedule. If the writers waited for replies, a database could gain by starving them."""
    result = Result()
    with Clients(workload, 0) as connected:
        writers = connected.connect(workload, WRITERS)
        began_at = time.monotonic()
        for sent in itertools.count(0, WRITERS):
            has_ended = ended.wait(began_at + sent / PUTS_PER_S - time.monotonic())
            connected.receive(result, 0.0)
            if has_ended:
                break
            for writer in writers:
                writer.send([writer.codec.put(random.randrange(workload.keys))])
        result.seconds = time.monotonic() - began_at
    return result
