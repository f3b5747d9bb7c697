"""How long a new node of ddb needs until it has all data, how much the cluster serves meanwhile, and how long a killed
node needs to restart.

The time runs from the start of the node's process until it has applied what the leader had committed a moment before.
The size is that of the leader's database file, which lacks what was written since the last checkpoint.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from statistics import median

import ddb
from bench import load
from bench.cluster import aimed, progress, table
from bench.comparison import Comparison, clients
from bench.databases.ddb import Cluster as DdbCluster
from bench.load import Workload
from bench.rounds import in_turn
from bench.servers import Cluster, Server
from ddb.tools.admin import cluster_status

LOOK_EVERY_S = 0.05
GIVE_UP_S = 600.0
BEFORE = 4
"""The throughput before the join is measured for so many times the `seconds` of the workload."""
QUIET = 30
"""A quiet cluster has had no request for so many times the `seconds` of the workload: a minute by default."""
COLUMNS = ("MB", "seconds", "MB a second", "throughput meanwhile", "restart, seconds")


@dataclass(frozen=True, slots=True)
class Join:
    """A file of `megabytes` took `seconds`. The cluster served this `share` of its usual requests."""

    megabytes: float
    seconds: float
    share: float

    def __str__(self) -> str:
        return f"{self.megabytes:,.0f} MB in {self.seconds:.1f} s, at {self.share:.0%}"


def measure(cluster: Cluster, workload: Workload) -> Join:
    """Let a node join under `workload`, and remove it again. Raises RuntimeError."""
    assert isinstance(cluster, DdbCluster)
    leader = cluster.await_leader()
    workload = aimed(workload, cluster, leader)
    before = load.run(replace(workload, seconds=BEFORE * workload.seconds)).figures()
    joined = threading.Event()
    with cluster.extra_node() as node, ThreadPoolExecutor(1) as pool:
        try:
            loading = pool.submit(load.run_until, replace(workload, seconds=GIVE_UP_S), joined)
            seconds = _catch_up_s(node, leader)
        finally:
            joined.set()
        during = loading.result().figures()
    return Join(_remove(cluster, node, leader), seconds, during["ops_per_s"] / before["ops_per_s"])


def _remove(cluster: Cluster, node: Server, leader: Server) -> float:
    """Remove the `node` that has joined. Returns the megabytes of the leader's file."""
    with ddb.connect(leader.address, credentials="") as db:
        db.call({"op": "member_remove", "name": node.name})
    return (cluster.directory / leader.name / "state.db").stat().st_size / 1e6


def restarts_s(cluster: Cluster) -> list[float]:
    """Kill and restart each follower, without load. The time depends on how old its last checkpoint is."""
    leader = cluster.await_leader()
    times_s = []
    for node in cluster.nodes:
        if node is not leader:
            node.kill()
            node.start()
            times_s.append(_catch_up_s(node, leader))
    return times_s


def _catch_up_s(node: Server, leader: Server) -> float:
    """How long it takes from now until `node` has caught up. Raises RuntimeError."""
    began = time.monotonic()
    while not _has_caught_up(node, leader):
        node.check()
        if time.monotonic() > began + GIVE_UP_S:
            raise RuntimeError(f"{node.name} has not caught up within {GIVE_UP_S:.0f} s")
    return time.monotonic() - began


def _has_caught_up(node: Server, leader: Server) -> bool:
    time.sleep(LOOK_EVERY_S)
    of_leader = cluster_status.ask(leader.address, credentials="").status
    time.sleep(LOOK_EVERY_S)
    own = cluster_status.ask(node.address, credentials="").status
    return own is not None and of_leader is not None and own["log"]["applied"] >= of_leader["log"]["commit"]


def cells(joins: Sequence[Join], restarts: Sequence[float]) -> list[str]:
    """The medians of `joins` and the range of the `restarts`, for `COLUMNS`."""
    return [
        f"{median(join.megabytes for join in joins):,.0f}",
        f"{median(join.seconds for join in joins):.1f}",
        f"{median(join.megabytes / join.seconds for join in joins):.0f}",
        f"{100 * median(join.share for join in joins):.0f} %",
        f"{min(restarts):.1f} to {max(restarts):.1f}",
    ]


def part(comparison: Comparison) -> Iterator[str]:
    """A node joins a cluster of ddb that has many keys, under load. Then the followers restart."""
    options = comparison.options
    workload = replace(comparison.workload, keys=options.many_keys, clients=max(options.clients))
    joins: dict[str, list[Join]] = {}
    restarts: dict[str, list[float]] = {}
    clusters = comparison.clusters(comparison.makers(["ddb"]), workload)
    for number in range(options.joins):
        for cluster in in_turn(clusters, number):
            joins.setdefault(cluster.title, []).append(one := measure(cluster, workload))
            progress(f"round {number + 1}: a node joins: {cluster.title} {one}")
    for cluster in in_turn(clusters, 0):
        restarts[cluster.title] = restarts_s(cluster)
    yield f"A node joins, with {workload.keys:,} keys and puts from {clients(workload.clients)}"
    yield table(["", *COLUMNS], [[title, *cells(found, restarts[title])] for title, found in joins.items()])


def quiet(comparison: Comparison) -> Iterator[str]:
    """A cluster of ddb with many keys is left alone. Then its followers restart, and a node joins without load."""
    workload = replace(comparison.workload, keys=comparison.options.many_keys)
    quiet_s = QUIET * workload.seconds
    rows = []
    for cluster in in_turn(comparison.clusters(comparison.makers(["ddb"]), workload), 0):
        assert isinstance(cluster, DdbCluster)
        progress(f"{cluster.title} is left alone for {quiet_s:.0f} s")
        time.sleep(quiet_s)
        restarts = restarts_s(cluster)
        time.sleep(quiet_s / 4)  # a node verifies its file after a start
        leader = cluster.await_leader()
        with cluster.extra_node() as node:
            seconds = _catch_up_s(node, leader)
        rows.append([cluster.title, *cells([Join(_remove(cluster, node, leader), seconds, 0.0)], restarts)])
    yield f"Restarts and a join without load, with {workload.keys:,} keys, after {quiet_s:.0f} quiet seconds"
    columns, *rows = ([*first, restart] for *first, _throughput, restart in (["", *COLUMNS], *rows))
    yield table(columns, rows)
