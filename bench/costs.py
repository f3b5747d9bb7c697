"""Costs that must not outgrow their job: reads among changed keys, takes from a backlog, and watchers that resume.

python -m bench.costs                         # 1 minute

All figures are processor time of one node, which only Linux reports. They show the steady state: the first scans after
many changes also sort the new keys and pass the deleted ones, and the row "first scan" shows that.
"""

from __future__ import annotations

import argparse
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import ddb
from bench import databases, interpreter
from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.servers import Server, run_command
from ddb import strict_json, wire
from ddb.protocol.host_port import parse_address

COLUMNS = ("", "usual, ms", "measured, ms", "ratio", "goal")
STATES = ("fresh", "rewritten", "deleted")
VALUE = databases.value(256).decode()
KEYS = 95_000
ITEMS = 4500
WATCHERS = 1000
BATCH_KEYS = 1000
PIPELINED = 100
PUTS_PER_WATCHER = 40
MISSED_PER_WATCHER = 15  # with 1,000 watchers, that is within the 20,000 revisions that the history keeps
SCAN = "scan of ten keys"
REQUESTS: dict[str, dict[str, Any]] = {
    SCAN: {"op": "scan", "prefix": "k/", "limit": 10},
    "scan of the last key": {"op": "scan", "prefix": "k/", "limit": 1, "reverse": True},
    "scan of one key": {"op": "scan", "start": "k/0000000", "end": "k/0000000\0"},
    "scan of 1,000 keys": {"op": "scan", "prefix": "k/", "limit": 1000},
    "count of all keys": {"op": "count", "prefix": "k/"},
}


def cost_ms(node: Server, work: Callable[[], object]) -> float:
    """The processor time that `node` uses during `work`."""
    before_s = node.precise_cpu_s()
    work()
    return 1000 * (node.precise_cpu_s() - before_s)


def usual_ms(node: Server, work: Callable[[], object], seconds: float) -> float:
    """The median cost of `work`, which is repeated for `seconds`."""
    ends_at = time.monotonic() + seconds
    costs = [cost_ms(node, work)]
    while time.monotonic() < ends_at:
        costs.append(cost_ms(node, work))
    return median(costs)


def write(db: ddb.Client, numbers: Sequence[int], prefix: str = "k/", **operation: str) -> None:
    """Apply `operation` to the keys with these `numbers`, in batches."""
    for first in range(0, len(numbers), BATCH_KEYS):
        db.batch([{**operation, "key": f"{prefix}{number:07}"} for number in numbers[first : first + BATCH_KEYS]])


def reads(node: Server, db: ddb.Client, count: int, seconds: float) -> Iterator[dict[str, float]]:
    """For each of STATES, what each read costs among `count` keys. The last state keeps a tenth, in the middle."""
    for state in STATES:
        progress(f"{count:,} keys, {state}")
        if state == "deleted":
            db.call({"op": "snapshot"})
            write(db, [number for number in range(count) if not 0.45 <= number / count < 0.55], op="delete")
        else:
            write(db, range(count), op="put", value=VALUE)
        if state == "fresh":
            db.call({"op": "snapshot"})
        first = {"first scan": cost_ms(node, partial(db.call, REQUESTS[SCAN]))}
        for _ in range(100):  # wait for a running checkpoint, which would count as a cost of the reads
            if cost_ms(node, partial(time.sleep, 0.1)) < 3:
                break
        yield first | {name: usual_ms(node, partial(db.call, request), seconds) for name, request in REQUESTS.items()}


def takes(node: Server, db: ddb.Client, count: int) -> tuple[float, float]:
    """The cost of a take in the first and in the last tenth of `count` items, which are half of a backlog."""
    progress(f"taking {count:,} items")
    queue = db.queue("backlog")
    for _ in range(0, 2 * count, 100):
        queue.put_all([VALUE] * 100)
    db.call({"op": "snapshot"})

    def take() -> None:
        with queue.take(wait_s=0):
            pass

    costs = [cost_ms(node, take) for _ in range(count)]
    return median(costs[: count // 10]), median(costs[-(count // 10) :])


def resuming(node: Server, db: ddb.Client, count: int) -> tuple[float, float]:
    """The cost of puts while `count` watchers of different keys begin at the present, and while they resume."""
    progress(f"{count:,} watchers resume")
    connect = partial(socket.create_connection, parse_address(node.address), 60)

    def work(missed: int) -> None:
        first = db.put("now", 0).rev - missed
        with ExitStack() as stack:
            writer, *watchers = [stack.enter_context(connect()) for _ in range(count + 1)]
            for number, watcher in enumerate(watchers):
                key = f"w/{first}/{number:07}"
                watcher.sendall(wire.frame(strict_json.encode({"op": "watch", "key": key, "from": first})))
            puts = [
                strict_json.encode({"op": "put", "key": f"k/{number}", "value": VALUE}) for number in range(PIPELINED)
            ]
            for _ in range(0, PUTS_PER_WATCHER * count, PIPELINED):
                writer.sendall(b"".join(map(wire.frame, puts)))
                receive(writer, b'"ok":true', PIPELINED)
            write(db, range(count), f"w/{first}/", op="put", value=VALUE)
            for watcher in watchers:  # a watcher that gets this event has caught up
                receive(watcher, b'"event":"put"', 1)

    def measure(missed: int) -> float:
        db.call({"op": "snapshot"})  # so that none is due meanwhile
        return cost_ms(node, partial(work, missed))

    work(0)  # fills the history
    before, resumed, after = map(measure, (0, MISSED_PER_WATCHER * count, 0))
    return (before + after) / 2, resumed


def receive(connection: socket.socket, text: bytes, count: int) -> None:
    """Read until `text` has come `count` times. Raises ConnectionError if the node reports an error or hangs up."""
    data = b""
    while data.count(text) < count:
        piece = connection.recv(1 << 16)
        data += piece
        if not piece or b'"error"' in data:
            raise ConnectionError(f"The node has refused a request or closed the connection: {data[-200:]!r}")


@contextmanager
def new_node(directory: Path | None) -> Iterator[tuple[Server, ddb.Client]]:
    """An empty cluster of one node, and a client of it."""
    with databases.cluster("ddb")(1, directory) as cluster:
        node = cluster.await_leader()
        with ddb.connect(node.address, credentials="", timeout_s=60) as db:
            yield node, db


def row(name: str, usual: float, measured: float, goal: str) -> list[str]:
    """A row for `COLUMNS`."""
    return [name, f"{usual:,.2f}", f"{measured:,.2f}", f"{measured / usual:.2f}" if usual else "", goal]


def measure_all(
    key_counts: Sequence[int], items: int, watchers: int, seconds: float, directory: Path | None
) -> tuple[list[list[str]], str]:
    """Measure each cost on a node of its own. Returns the rows for `COLUMNS`, and the table of all reads."""
    costs: dict[str, dict[str, float]] = {}
    for count in key_counts:
        with new_node(directory) as (node, db):
            fresh, rewritten, _ = found = [*reads(node, db, count, seconds / len(REQUESTS))]
        costs |= {f"{count:,} {state}": column for state, column in zip(STATES, found, strict=True)}
    rows = [row(f"{SCAN} after {key_counts[-1]:,} were rewritten", fresh[SCAN], rewritten[SCAN], "2")]
    with new_node(directory) as (node, db):
        rows.append(row(f"take after {items:,} items", *takes(node, db, items), "1.5"))
    with new_node(directory) as (node, db):
        rows.append(row(f"puts while {watchers:,} watchers resume", *resuming(node, db, watchers), "1.3"))
    of_reads = [[name, *(f"{column[name]:.2f}" for column in costs.values())] for name in fresh]
    return rows, table(("ms", *costs), of_reads)


def part(comparison: Comparison) -> Iterator[str]:
    """Both tables, as a part of the comparison: without the goals, and with one number of keys."""
    options = comparison.options
    keys, items, watchers = (max(10, size * options.keys // 10_000) for size in (KEYS, ITEMS, WATCHERS))
    comparison.stop()
    rows, of_reads = measure_all([keys], items, min(watchers, WATCHERS), options.seconds, options.dir)
    yield "After many changes"
    yield table(COLUMNS[:-1], [cells[:-1] for cells in rows])
    yield of_reads


def main() -> None:
    """Measure each cost, and print two tables."""
    parser = argparse.ArgumentParser(prog="python -m bench.costs", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--keys", type=int, default=KEYS, help="to read among, and a tenth (default %(default)s)")
    parser.add_argument("--items", type=int, default=ITEMS, help="to take from a queue (default %(default)s)")
    parser.add_argument("--watchers", type=int, default=WATCHERS, help="that resume (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=1.5, help="of reads for each column (default %(default)s)")
    parser.add_argument("--dir", type=Path, help="where the data goes (default: a temporary one)")
    options = parser.parse_args()
    if min(options.keys, options.items) < 10 or options.watchers < 1:
        parser.error("it takes at least 10 keys, 10 items and one watcher")
    interpreter.warn()
    key_counts = (options.keys // 10, options.keys)
    rows, of_reads = measure_all(key_counts, options.items, options.watchers, options.seconds, options.dir)
    print(table(COLUMNS, rows), of_reads, sep="\n\n")


if __name__ == "__main__":
    sys.exit(run_command("bench.costs", main))
