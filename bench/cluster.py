"""Measures a cluster of ddb that it starts itself: one row for each kind of request and number of clients.

python -m bench.cluster --nodes 3 --clients 1,16,64,256 --ops put,get,stale
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from bench import databases, interpreter, load
from bench.load import Workload
from bench.servers import Cluster, Server, run_command


def aimed(workload: Workload, cluster: Cluster, node: Server) -> Workload:
    """`workload` for this `node` of `cluster`."""
    return replace(
        workload, servers=(node.address,), database=cluster.name, credentials=cluster.credentials, tls=cluster.tls
    )


def measure(cluster: Cluster, workload: Workload, follower: bool = False) -> dict[str, Any]:
    """The figures of `bench.load` for the leader, or for a follower, and what the nodes took of the machine."""
    leader = cluster.await_leader()
    others = [node for node in cluster.nodes if node is not leader]
    target = others[0] if follower else leader
    before, began = {node.name: node.cpu_s() for node in cluster.nodes}, time.monotonic()
    disk_bytes_before = leader.disk_bytes()
    workload = replace(workload, node_pids=tuple(node.pid for node in cluster.nodes))
    figures = load.run(aimed(workload, cluster, target)).figures()
    seconds = time.monotonic() - began
    shares = {node.name: round(100 * (node.cpu_s() - before[node.name]) / seconds) for node in cluster.nodes}
    return {
        **figures,
        "leader_cpu_percent": shares[leader.name],
        "other_cpu_percent": [shares[node.name] for node in others],
        "memory_mib": max(node.memory_mib() for node in cluster.nodes),
        "disk_bytes_per_op": (leader.disk_bytes() - disk_bytes_before) / max(1, figures["requests"]),
    }


COLUMNS = ("ops/s", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "errors", "leader", "others", "load", "MiB")


def cells(figures: dict[str, Any]) -> list[str]:
    """The figures of `measure`, for `COLUMNS`."""
    return [
        f"{figures['ops_per_s']:,.0f}",
        *(f"{figures[name]:.2f}" for name in ("p50_ms", "p99_ms", "p99.9_ms", "max_ms")),
        str(sum(figures["errors"].values())),
        f"{figures['leader_cpu_percent']} %",
        " ".join(f"{share} %" for share in figures["other_cpu_percent"]),
        f"{figures['load_cpu_percent']} %",
        str(figures["memory_mib"]),
    ]


def table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """A Markdown table with aligned columns, the first one to the left."""
    widths = [max(map(len, column)) for column in zip(columns, *rows, strict=True)]

    def line(row: Sequence[str]) -> str:
        first, *rest = (cell.rjust(width) for cell, width in zip(row, widths, strict=True))
        return f"| {' | '.join([first.strip().ljust(widths[0]), *rest])} |"

    rule = "|".join("-" * (width + 1) + (":" if i else "-") for i, width in enumerate(widths))
    return "\n".join([line(columns), f"|{rule}|", *map(line, rows)])


def numbers(text: str) -> list[int]:
    """`1,64` as numbers. Raises ValueError."""
    found = [int(part) for part in text.split(",")]
    if min(found) < 1:
        raise ValueError
    return found


def progress(text: str) -> None:
    """Tell the user how far the benchmark is."""
    print(text, file=sys.stderr, flush=True)


def main() -> None:
    """Start a cluster, measure it, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.cluster", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--ops", default="put,get,stale", help=f"of {', '.join(databases.OPS)} (default %(default)s)")
    parser.add_argument(
        "--clients", type=numbers, default=[1, 16, 64, 256], metavar="N,…", help="(default 1,16,64,256)"
    )
    parser.add_argument(
        "--dir", type=Path, help="where the data goes: on the disk to measure (default: a temporary one)"
    )
    load.add_options(parser)
    options = parser.parse_args()
    ops = options.ops.split(",")
    if not set(ops) <= set(databases.OPS):
        parser.error(f"--ops takes {', '.join(databases.OPS)}")
    workload = load.workload_of(options)
    interpreter.warn()
    rows = []
    with databases.cluster("ddb")(options.nodes, options.dir) as cluster:
        load.fill(replace(workload, servers=(cluster.await_leader().address,)))
        for op in ops:
            for clients in options.clients:
                progress(f"{op}, {clients} clients")
                figures = measure(cluster, replace(workload, op=op, clients=clients))
                rows.append([op, str(clients), *cells(figures)])
    print(table(("op", "clients", *COLUMNS), rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.cluster", main))
