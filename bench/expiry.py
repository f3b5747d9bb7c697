"""The cost of expiring keys: puts with a `ttl` against plain ones, the memory of many, and the delay when many end.

python -m bench.expiry                        # 3 minutes
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median

import ddb
from bench import databases, interpreter, load
from bench.cluster import measure, progress, table
from bench.load import Workload
from bench.servers import Cluster, run_command

COLUMNS = ("", "measured", "note", "goal")
BATCH_KEYS = 1000
WRITTEN_PER_S = 10_000  # the keys that end together get enough time to be written at this rate
Row = list[str]


def speed(cluster: Cluster, workload: Workload, rounds: int) -> Iterator[Row]:
    """Plain puts and puts with a `ttl` take turns. The ratio is the median of each round's ratio."""
    load.fill(replace(workload, servers=(cluster.await_leader().address,)))
    for clients in (1, 64):
        rates: dict[str, list[float]] = {"put": [], "put_with_ttl": []}
        for number in range(rounds):
            for op in sorted(rates, reverse=number % 2 == 1):
                rates[op].append(measure(cluster, replace(workload, op=op, clients=clients))["ops_per_s"])
                progress(f"round {number + 1}: {op}, {clients} clients: {rates[op][-1]:,.0f}/s")
        ratio = median(with_ttl / plain for plain, with_ttl in zip(*rates.values(), strict=True))
        plain, with_ttl = map(median, rates.values())
        yield [
            f"puts a second with `ttl`, clients: {clients}",
            f"{with_ttl:,.0f}",
            f"{ratio:.2f} of {plain:,.0f}",
            "0.85",
        ]


def write(db: ddb.Client, prefix: str, count: int, value_bytes: int, ttl_s: Callable[[], float]) -> Iterator[None]:
    """Put `count` keys in batches, and yield after each."""
    value = databases.value(value_bytes).decode()
    for first in range(0, count, BATCH_KEYS):
        put = {"op": "put", "value": value, "ttl": ttl_s()}
        db.batch([{**put, "key": f"{prefix}{number:07}"} for number in range(first, min(first + BATCH_KEYS, count))])
        yield


def memory(cluster: Cluster, db: ddb.Client, count: int, value_bytes: int) -> Iterator[Row]:
    """The most memory that a node takes while `count` keys that expire are written."""
    progress(f"writing {count:,} keys")
    batches = write(db, "many/", count, value_bytes, lambda: 86_400)
    most_mib = max(node.memory_mib() for _ in batches for node in cluster.nodes)
    yield [f"MiB a node with {count:,} keys that expire", f"{most_mib:,}", "", "1,024"]


def delay(db: ddb.Client, count: int, value_bytes: int) -> Iterator[Row]:
    """One client writes without a pause while `count` keys end at the same moment."""
    progress(f"{count:,} keys end together")
    others = db.count()
    ends_at = time.monotonic() + 2 + count / WRITTEN_PER_S
    for _ in write(db, "together/", count, value_bytes, lambda: max(ends_at - time.monotonic(), 0.001)):
        pass
    time.sleep(max(0.0, ends_at - time.monotonic()))
    longest_s = 0.0
    while db.count() > others + 1 or not longest_s:
        began_at = time.monotonic()
        db.put("meanwhile", 1)
        longest_s = max(longest_s, time.monotonic() - began_at)
    took = f"they took {time.monotonic() - ends_at:.1f} s"
    yield [f"longest put while {count:,} keys end, s", f"{longest_s:.3f}", took, "0.25"]


def rows_of(cluster: Cluster, workload: Workload, rounds: int, many_keys: int) -> list[Row]:
    """The rows for `COLUMNS`."""
    rows = [*speed(cluster, workload, rounds)]
    with ddb.connect(cluster.await_leader().address, credentials="", timeout_s=60) as db:
        rows += memory(cluster, db, many_keys, workload.value_bytes)
        rows += delay(db, many_keys // 10, workload.value_bytes)
    return rows


def main() -> None:
    """Start a cluster of three nodes, measure it, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.expiry", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--rounds", type=int, default=9, help="of puts (default %(default)s)")
    parser.add_argument("--many-keys", type=int, default=1_000_000, help="a tenth of them end together")
    parser.add_argument("--dir", type=Path, help="where the data goes (default: a temporary one)")
    load.add_options(parser, seconds=2.0)
    options = parser.parse_args()
    workload = load.workload_of(options)
    if min(options.rounds, options.many_keys) < 1:
        parser.error("all numbers must be positive")
    interpreter.warn()
    with databases.cluster("ddb")(3, options.dir) as cluster:
        rows = rows_of(cluster, workload, options.rounds, options.many_keys)
    print(table(COLUMNS, rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.expiry", main))
