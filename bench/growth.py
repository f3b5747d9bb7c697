"""How ddb's speed changes with more keys, larger values, more nodes and more clients: one of them at a time.

python -m bench.growth                        # 10 minutes
python -m bench.growth --only keys --keys 10000,1000000
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace
from pathlib import Path

from bench import databases, interpreter, load
from bench.cluster import COLUMNS, cells, measure, numbers, progress, table
from bench.load import Workload
from bench.servers import run_command

SIZES = {
    "keys": [10_000, 100_000, 1_000_000],
    "values": [16, 256, 4096, 65_536],
    "nodes": [1, 3, 5, 7],
    "clients": [1, 16, 64, 256, 1024],
}
VALUE_BYTES_MAX = 64 << 20
"""Of all values together, so that large ones need few keys."""


def main() -> None:
    """Measure puts and gets with a fresh cluster for each size, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.growth", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--only", default=",".join(SIZES), help="(default %(default)s)")
    for name, sizes in SIZES.items():
        default = ",".join(map(str, sizes))
        parser.add_argument(f"--{name}", type=numbers, default=sizes, metavar="N,…", help=f"(default {default})")
    parser.add_argument("--seconds", type=float, default=5.0, help="for each figure (default %(default)s)")
    parser.add_argument(
        "--dir", type=Path, help="where the data goes: on the disk to measure (default: a temporary one)"
    )
    options = parser.parse_args()
    only = options.only.split(",")
    if not set(only) <= set(SIZES) or options.seconds <= 0:
        parser.error(f"--only takes {', '.join(SIZES)}, and --seconds a positive number")
    interpreter.warn()
    rows = []
    for name in only:
        for size in getattr(options, name):
            workload = Workload(seconds=options.seconds)
            if name == "keys":
                workload = replace(workload, keys=size)
            elif name == "values":
                workload = replace(workload, value_bytes=size, keys=max(1, min(workload.keys, VALUE_BYTES_MAX // size)))
            elif name == "clients":
                workload = replace(workload, clients=size)
            with databases.cluster("ddb")(size if name == "nodes" else 3, options.dir) as cluster:
                load.fill(replace(workload, servers=(cluster.await_leader().address,)))
                for op in ("put", "get"):
                    progress(f"{name} {size:,}: {op}")
                    rows.append([name, f"{size:,}", op, *cells(measure(cluster, replace(workload, op=op)))])
    print(table(("changed", "to", "op", *COLUMNS), rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.growth", main))
