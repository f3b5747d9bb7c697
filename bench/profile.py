"""Where the processor time of a node goes: microseconds for each request, by module of ddb.

    python -m bench.profile --op put --clients 64

`bench/profiled_node.py` takes the samples. The time of the threads that write to the disk is shown as a whole.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from dataclasses import replace
from pathlib import Path

from bench import databases, interpreter, load
from bench.cluster import progress, table
from bench.databases import ddb
from bench.profiled_node import SAMPLES_FILE
from bench.servers import Server, run_command

ANSWER_TIMEOUT_S = 10.0
LEAST_SHARE = 0.01


class ProfiledCluster(ddb.Cluster):
    """A cluster of ddb whose nodes tell how much processor time each module has used."""

    node_module = "bench.profiled_node"


def samples(node: Server) -> dict[str, float]:
    """The seconds that each module has used since the node started."""
    path = node.directory / node.name / SAMPLES_FILE
    path.unlink(missing_ok=True)
    assert node.process is not None
    node.process.send_signal(signal.SIGUSR1)
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    while not path.exists():
        node.check()
        if time.monotonic() > deadline:
            raise RuntimeError(f"{node.name} has not written its samples")
        time.sleep(0.01)
    found: dict[str, float] = json.loads(path.read_text())
    return found


def main() -> None:
    """Start a cluster, profile its leader and one follower under load, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.profile", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--op", choices=databases.OPS, default="put")
    parser.add_argument("--clients", type=int, default=64)
    parser.add_argument(
        "--dir", type=Path, help="where the data goes: on the disk to measure (default: a temporary one)"
    )
    load.add_options(parser)
    options = parser.parse_args()
    interpreter.warn()
    with ProfiledCluster(3, options.dir) as cluster:
        leader = cluster.await_leader()
        nodes = [leader, next(node for node in cluster.nodes if node is not leader)]
        workload = replace(load.workload_of(options), op=options.op, clients=options.clients, servers=(leader.address,))
        load.fill(workload)
        load.run(replace(workload, seconds=workload.warm_up_s, warm_up_s=0.0))
        progress(f"{options.op}, {options.clients} clients")
        before = [samples(node) for node in nodes]
        result = load.run(replace(workload, warm_up_s=0.0))
        after = [samples(node) for node in nodes]
    requests = max(1, len(result.latencies_s))
    used = [
        {module: 1e6 * (seconds - old.get(module, 0.0)) / requests for module, seconds in new.items()}
        for old, new in zip(before, after, strict=True)
    ]
    total = [sum(by_module.values()) for by_module in used]
    modules = sorted({module for by_module in used for module in by_module}, key=lambda m: -used[0].get(m, 0.0))
    rows = [[m, *(f"{by_module.get(m, 0.0):.1f}" for by_module in used)] for m in modules]
    shown = [row for m, row in zip(modules, rows) if any(u.get(m, 0.0) > LEAST_SHARE * t for u, t in zip(used, total))]
    print(table(("µs a request", "leader", "follower"), [*shown, ["all", *(f"{t:.1f}" for t in total)]]))


if __name__ == "__main__":
    sys.exit(run_command("bench.profile", main))
