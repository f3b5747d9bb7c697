"""The cost of expiring keys: puts with a `ttl` against plain ones, the memory of many, and the delay when many end.

python -m bench.expiry                        # 6 minutes
python -m bench.expiry --only together        # one part
"""

from __future__ import annotations

import argparse
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from statistics import median

import ddb
from bench import databases, interpreter, load
from bench.cluster import aimed, measure, progress, table
from bench.databases.ddb import SHORT_TTL_S
from bench.load import Workload
from bench.servers import Cluster, run_command

COLUMNS = ("", "measured", "note", "goal")
PARTS = ("speed", "turnover", "memory", "together")
TURNOVER_ROUNDS = 60  # new keys come for so many times the `seconds` of the workload
PLAIN_ROUNDS = 8  # and plain puts before them, for long enough to include a checkpoint
STRETCHES = 4  # the turnover shows the peaks of so many equal stretches of time
LOOKS = 30  # at memory and disk, in each stretch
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


def turnover(cluster: Cluster, db: ddb.Client, workload: Workload) -> Iterator[Row]:
    """Clients put new keys with a short `ttl`, so that as many end as begin. Returns when all have ended."""
    workload = aimed(workload, cluster, cluster.await_leader())
    load.fill(workload)
    others = db.count()
    plain = load.run(replace(workload, seconds=PLAIN_ROUNDS * workload.seconds)).figures()["ops_per_s"]
    workload = replace(workload, op="put_new_with_ttl", seconds=TURNOVER_ROUNDS * workload.seconds)
    progress(f"new keys for {workload.seconds:.0f} s")
    ended = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        try:
            loading = pool.submit(load.run_until, workload, ended)
            peaks = [_peaks(cluster, db, workload.seconds / STRETCHES) for _ in range(STRETCHES)]
        finally:
            ended.set()
    figures = loading.result().figures()
    rate = figures["ops_per_s"]
    note = f"{rate / plain:.2f} of {plain:,.0f}; {sum(figures['errors'].values())} failed"
    yield [
        f"new keys a second with a `ttl` of {SHORT_TTL_S} s, for {workload.seconds:.0f} s",
        f"{rate:,.0f}",
        note,
        "0.6",
    ]
    for title, found in zip(("keys", "MiB of memory", "MiB on disk"), zip(*peaks, strict=True), strict=True):
        yield [f"{title} meanwhile", f"{max(found):,}", " → ".join(f"{peak:,}" for peak in found), "levels off"]
    while db.count() > others:
        time.sleep(0.1)


def _peaks(cluster: Cluster, db: ddb.Client, seconds: float) -> list[int]:
    """The most keys, MiB of memory and MiB on disk that a node has in the next `seconds`."""
    began_at = time.monotonic()
    looks = []
    for number in range(1, LOOKS + 1):
        time.sleep(max(0.0, began_at + seconds * number / LOOKS - time.monotonic()))
        keys = db.count(read="stale")
        looks += [(keys, node.memory_mib(), _size_mib(cluster.directory / node.name)) for node in cluster.nodes]
    return [max(column) for column in zip(*looks, strict=True)]


def _size_mib(directory: Path) -> int:
    size_bytes = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # the node has just removed it
            size_bytes += path.stat().st_size
    return size_bytes >> 20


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
    # An ordinary count would wait for the deletions, and no put would be sent meanwhile.
    while db.count(read="stale") > others + 1 or not longest_s:
        began_at = time.monotonic()
        db.put("meanwhile", 1)
        longest_s = max(longest_s, time.monotonic() - began_at)
    took = f"they took {time.monotonic() - ends_at:.1f} s"
    yield [f"longest put while {count:,} keys end, s", f"{longest_s:.3f}", took, "0.25"]


def rows_of(
    cluster: Cluster, workload: Workload, rounds: int, many_keys: int, parts: Collection[str] = PARTS
) -> list[Row]:
    """The rows of these `parts`, for `COLUMNS`."""
    with ddb.connect(cluster.await_leader().address, credentials="", timeout_s=60) as db:
        generators = {
            "speed": speed(cluster, workload, rounds),
            "turnover": turnover(cluster, db, workload),
            "memory": memory(cluster, db, many_keys, workload.value_bytes),
            "together": delay(db, many_keys // 10, workload.value_bytes),
        }
        return [row for part in PARTS if part in parts for row in generators[part]]


def main() -> None:
    """Start a cluster of three nodes, measure it, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.expiry", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--only", default=",".join(PARTS), metavar="PART,…", help="(default %(default)s)")
    parser.add_argument("--rounds", type=int, default=9, help="of puts (default %(default)s)")
    parser.add_argument("--many-keys", type=int, default=1_000_000, help="a tenth of them end together")
    parser.add_argument("--dir", type=Path, help="where the data goes (default: a temporary one)")
    load.add_options(parser, seconds=2.0)
    options = parser.parse_args()
    workload = load.workload_of(options)
    if min(options.rounds, options.many_keys) < 1:
        parser.error("all numbers must be positive")
    parts = options.only.split(",")
    if not set(parts) <= set(PARTS):
        parser.error(f"--only takes {', '.join(PARTS)}")
    interpreter.warn()
    with databases.cluster("ddb")(3, options.dir) as cluster:
        rows = rows_of(cluster, workload, options.rounds, options.many_keys, parts)
    print(table(COLUMNS, rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.expiry", main))
