"""A fair comparison: several clusters get the same work in turn, and the medians of several rounds count.

All clusters run the whole time, and another one begins in each round. So whatever slows the machine down slows all of
them down. Each is warmed up first, because Java compiles only what has run often. A turn begins when the other clusters
have finished their work in the background.

ddb writes a checkpoint in a lull. While it waits for its turn, that would slow the other database down, and spare ddb a
checkpoint under load. So it gets one write every few seconds.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import product
from statistics import mean, median
from typing import Any

import ddb
from bench import load
from bench.cluster import aimed, measure, progress, table
from bench.load import Workload
from bench.servers import Cluster
from ddb.engine.checkpoint_schedule import LULL_BYTES, LULL_GROWTH, LULL_S

QUIET_S = 0.25
QUIET_SHARE = 0.2  # of a core, for each node
QUIET_TIMEOUT_S = 20.0


@dataclass(frozen=True, slots=True)
class Work:
    """One row of a table."""

    title: str
    workload: Workload
    at_follower: bool = False


Turn = Callable[[Cluster, Work], dict[str, Any]]


def warm_up(clusters: Sequence[Cluster], workload: Workload, seconds: float) -> None:
    """Put every key of `workload`, and then give each cluster puts and gets for its share of `seconds`."""
    for cluster in clusters:
        progress(f"warming up {cluster.title}")
        load.fill(aimed(workload, cluster, cluster.await_leader()))
        for op in ("put", "get") if seconds else ():
            _take_turn(cluster, replace(workload, op=op, seconds=cluster.rehearsal_share * seconds / 2, warm_up_s=0.0))


def in_turn(clusters: Sequence[Cluster], round_number: int) -> Iterator[Cluster]:
    """Each of `clusters` once, as soon as all of them are quiet."""
    first = round_number % len(clusters)
    for cluster in (*clusters[first:], *clusters[:first]):
        await_quiet(clusters)
        yield cluster


def await_quiet(clusters: Sequence[Cluster]) -> None:
    """Wait until no node works in the background, but at most for QUIET_TIMEOUT_S."""
    nodes = [node for cluster in clusters for node in cluster.nodes]
    deadline = time.monotonic() + QUIET_TIMEOUT_S
    while time.monotonic() < deadline:
        before_s = [node.cpu_s() for node in nodes]
        time.sleep(QUIET_S)
        if all(node.cpu_s() - old_s < QUIET_SHARE * QUIET_S for node, old_s in zip(nodes, before_s, strict=True)):
            return


@contextlib.contextmanager
def without_lulls(clusters: Sequence[Cluster]) -> Iterator[None]:
    """Keep the logs of ddb's `clusters` growing, just fast enough that no node sees a lull."""
    ended = threading.Event()
    ops = [{"op": "put", "key": "k", "value": "x" * int(LULL_GROWTH * LULL_BYTES)}, {"op": "delete", "key": "k"}]

    def write(cluster: Cluster) -> None:
        while not ended.wait(LULL_S / len(cluster.nodes) / 2):
            with ddb.connect(cluster.nodes[0].address, credentials=cluster.credentials) as db:
                db.batch(ops)

    with ThreadPoolExecutor(len(clusters)) as pool:
        try:
            writers = [pool.submit(write, cluster) for cluster in clusters if cluster.name == "ddb"]
            yield
        finally:
            ended.set()
    for writer in writers:
        writer.result()


def _take_turn(cluster: Cluster, workload: Workload, at_follower: bool = False) -> dict[str, Any]:
    """The figures of `measure`. ZooKeeper sometimes leaves a lone request unanswered, so a turn gets a second try."""
    try:
        return measure(cluster, workload, at_follower)
    except load.NoReply as error:
        progress(f"{cluster.title}: {error}, so its turn is repeated")
        figures = measure(cluster, workload, at_follower)
        figures["errors"]["no_reply"] = 1
        return figures


def checked_turn(cluster: Cluster, work: Work) -> dict[str, Any]:
    """Measure `work`. Raises RuntimeError if any request fails."""
    figures = measure(cluster, work.workload, work.at_follower)
    require_success(cluster, figures["errors"])
    return figures


def require_success(cluster: Cluster, errors: Mapping[str, int]) -> None:
    """Raise RuntimeError if there are any `errors`."""
    if errors:
        raise RuntimeError(f"requests to {cluster.title} failed: {dict(errors)}")


class Rounds:
    """The figures of `measure` for each work and cluster, one for each round."""

    def __init__(self) -> None:
        self._figures: dict[str, dict[str, list[dict[str, Any]]]] = defaultdict(lambda: defaultdict(list))

    @classmethod
    def of(cls, clusters: Sequence[Cluster], works: Sequence[Work], count: int) -> Rounds:
        """Measure `count` rounds."""
        rounds = cls()
        rounds.measure(clusters, works, count)
        return rounds

    def measure(self, clusters: Sequence[Cluster], works: Sequence[Work], count: int) -> None:
        """Add `count` rounds."""
        with without_lulls(clusters):
            self.take_turns(clusters, works, count, lambda one, work: _take_turn(one, work.workload, work.at_follower))

    def take_turns(self, clusters: Sequence[Cluster], works: Sequence[Work], count: int, turn: Turn) -> None:
        """Add `count` rounds, measured by `turn`. The caller must prevent lulls."""
        for number, work in product(range(count), works):
            for cluster in in_turn(clusters, number):
                figures = turn(cluster, work)
                self.add(work.title, cluster.title, figures)
                progress(f"round {number + 1}: {work.title}: {cluster.title} {figures['ops_per_s']:,.0f}/s")

    def add(self, work: str, cluster: str, figures: dict[str, Any]) -> None:
        """Record one turn."""
        self._figures[work][cluster].append(figures)

    def ratios(self, cluster: str, others: Sequence[str]) -> dict[str, dict[str, float]]:
        """For each work, the throughput of `cluster` as a multiple of each of the `others` that has served any."""
        found = {}
        for work, by_cluster in self._figures.items():
            rates = {title: _median(turns, "ops_per_s") for title, turns in by_cluster.items()}
            if rates.get(cluster):
                found[work] = {other: rates[cluster] / rates[other] for other in others if rates.get(other)}
        return found

    def table(self, clusters: Sequence[str], with_costs: bool = False, plain: Sequence[str] = ()) -> str:
        """The medians of `clusters`, and the throughput of the first as a multiple of each other's. Failed requests get
        a row of their own, and so do memory and disk `with_costs`. If `plain` names a cluster without TLS for each of
        `clusters`, further columns have the share of its throughput."""
        rows = []
        for work, by_cluster in self._figures.items():
            turns = [by_cluster[cluster] for cluster in clusters]
            first, *others = (_median(of_one, "ops_per_s") for of_one in turns)
            ratios = ", ".join(f"{first / other:.2f}×" if other else "-" for other in others)
            shares = [
                _share(_median(of_one, "ops_per_s"), _median(by_cluster[title], "ops_per_s"))
                for of_one, title in zip(turns, plain, strict=False)
            ]
            rows.append([work, *map(_speed, turns), ratios, *shares])
            errors = [sum(sum(turn["errors"].values()) for turn in of_one) for of_one in turns]
            if any(errors):
                rows.append(["failed requests", *(f"{count:,}" for count in errors)])
            if with_costs and work.startswith("put"):
                rows.append(
                    ["KB to disk a put", *(f"{mean(x['disk_bytes_per_op'] for x in t) / 1000:,.1f}" for t in turns)]
                )
                rows.append(["MiB of memory", *(f"{max(turn['memory_mib'] for turn in t):,}" for t in turns)])
        columns = ["a second (p50 / p99 in ms)", *clusters, "ratio", *(f"of plain {title}" for title in plain)]
        return table(columns, [row + [""] * (len(columns) - len(row)) for row in rows])

    def rates(self, heading: str, clusters: Sequence[str], more: Mapping[str, str]) -> str:
        """Like `table`, without latencies. `more` maps the headings of further columns to their figures."""
        rows = []
        for work, by_cluster in self._figures.items():
            turns = [by_cluster[cluster] for cluster in clusters]
            first, *others = rates = [_median(of_one, "ops_per_s") for of_one in turns]
            ratios = ", ".join(f"{first / other:.2f}×" if other else "-" for other in others)
            cells = [" / ".join(f"{_median(of_one, figure):,.0f}" for of_one in turns) for figure in more.values()]
            rows.append([work, *(f"{rate:,.0f}" for rate in rates), ratios, *cells])
        return table([heading, *clusters, "ratio", *more], rows)

    def tls_costs(self, plain_of: Mapping[str, str]) -> str:
        """The median processor time for a request, for each cluster with TLS and its plain twin. The generator's part
        is its share of all that TLS adds. It is left out if either side seems to gain from TLS."""
        rows = []
        for (secured, plain), (work, by_cluster) in product(plain_of.items(), self._figures.items()):
            sides = [
                [median(turn.get(figure, 0.0) for turn in by_cluster[title]) for title in (plain, secured)]
                for figure in ("load_cpu_us", "nodes_cpu_us")
            ]
            added = [after - before for before, after in sides]
            part = _share(added[0], sum(added)) if min(added) > 0 else "-"
            rows.append([f"{plain}: {work}", *(f"{before:,.1f} → {after:,.1f}" for before, after in sides), part])
        return table(["µs a request, plain → with TLS", "generator", "all nodes", "generator's part of the rise"], rows)


def _share(part: float, whole: float) -> str:
    return f"{100 * part / whole:.0f} %" if whole else "-"


def _median(turns: Sequence[dict[str, Any]], figure: str) -> float:
    return float(median(turn[figure] for turn in turns))


def _speed(turns: Sequence[dict[str, Any]]) -> str:
    return f"{_median(turns, 'ops_per_s'):,.0f} ({_median(turns, 'p50_ms'):.2f} / {_median(turns, 'p99_ms'):.1f})"
