"""Measures calls on a replicated object against plain puts, both through the Python client.

python -m bench.replicated --writers 1,8 --entries 10,10000
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import random
import statistics
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import ddb
from bench import databases, interpreter
from bench.cluster import numbers, progress, table
from bench.servers import Cluster, run_command

COLUMNS = ("writers", "entries", "calls/s", "puts/s", "ratio")
START_S = 0.5  # for the writers to connect and to load the state
TIMEOUT_S = 60.0


@dataclass
class Table:
    """The state: a dictionary of a fixed size."""

    entries: dict[str, str] = field(default_factory=dict)

    @ddb.command
    def put(self, key: str, value: str) -> None:
        self.entries[key] = value


def write(servers: str, op: str, entries: int, start_at: float, seconds: float) -> float:
    """Overwrite random entries, one after the other, with a `put` or a `call`. Returns the writes a second."""
    with ddb.connect(servers, timeout_s=TIMEOUT_S) as db:
        replicated = db.replicated("bench", Table)

        def write_one() -> None:
            key = f"k{random.randrange(entries):07}"
            value = f"{random.getrandbits(64):016x}"
            if op == "put":
                db.put(key, value)
            else:
                replicated.call(Table.put, key, value)

        write_one()
        time.sleep(max(start_at - time.time(), 0))
        began_s = time.monotonic()
        count = 0
        while (taken_s := time.monotonic() - began_s) < seconds:
            write_one()
            count += 1
        return count / taken_s


def measure(servers: str, writers: int, entries: int, seconds: float, rounds: int) -> list[str]:
    """One row of the table. Each writer is a process. Puts and calls take turns, and the median of each counts."""
    with ddb.connect(servers, timeout_s=TIMEOUT_S) as db:
        db.replicated("bench", Table).reset(Table({f"k{number:07}": "0" * 16 for number in range(entries)}))
    rates: dict[str, list[float]] = {"put": [], "call": []}
    with ProcessPoolExecutor(writers, multiprocessing.get_context("fork")) as pool:
        for op in list(rates) * rounds:
            start_at = time.time() + START_S
            running = [pool.submit(write, servers, op, entries, start_at, seconds) for _ in range(writers)]
            rates[op].append(sum(writer.result() for writer in running))
    puts, calls = map(statistics.median, rates.values())
    return [str(writers), f"{entries:,}", f"{calls:,.0f}", f"{puts:,.0f}", f"{calls / puts:.2f}"]


def rows_of(
    cluster: Cluster, writers: Sequence[int], entries: Sequence[int], seconds: float, rounds: int
) -> list[list[str]]:
    """The rows for `COLUMNS`: one for each number of writers and of entries."""
    servers = cluster.await_leader().address
    rows = []
    for writer_count, entry_count in itertools.product(writers, entries):
        progress(f"{writer_count} writers, {entry_count} entries")
        rows.append(measure(servers, writer_count, entry_count, seconds, rounds))
    return rows


def main() -> None:
    """Start a cluster, measure it, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.replicated", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--writers", type=numbers, default=[1, 8], metavar="N,…", help="(default 1,8)")
    parser.add_argument(
        "--entries", type=numbers, default=[10, 10_000], metavar="N,…", help="of the state (default 10,10000)"
    )
    parser.add_argument("--seconds", type=float, default=3.0, help="of each measurement (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="(default %(default)s)")
    parser.add_argument("--dir", type=Path, help="put the data on this disk (default: a temporary directory)")
    options = parser.parse_args()
    interpreter.warn()
    with databases.cluster("ddb")(options.nodes, options.dir) as cluster:
        rows = rows_of(cluster, options.writers, options.entries, options.seconds, options.rounds)
    print(table(COLUMNS, rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.replicated", main))
