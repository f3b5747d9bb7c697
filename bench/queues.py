"""Measures queues, with workers as processes: requests, speed, long queues, and idle workers.

python -m bench.queues --only speed --against DIR
"""

from __future__ import annotations

import argparse
import contextlib
import re
import runpy
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from bench import interpreter, jetstream, machine, queue_turn
from bench.cluster import numbers, progress, table
from bench.comparison import NODES, Comparison
from bench.databases import ddb
from bench.programs import Programs, programs_in
from bench.queue_turn import TIMEOUT_S, VALUE, connect
from bench.rounds import await_quiet, in_turn
from bench.servers import Cluster, run_command
from ddb.protocol.queue_keys import DEAD, INFO, PRIORITY, place_of, queue_prefix

BATCH = 1000
IDLE_WORKERS = 200
Options = argparse.Namespace


def addresses(cluster: Cluster) -> str:
    """All nodes of `cluster`, for a client."""
    return ",".join(node.address for node in cluster.nodes)


def fill(cluster: Cluster, name: str, count: int, delay_s: float | None = None) -> None:
    """Put `count` items into the queue `name`."""
    if cluster.name == "jetstream":
        runpy.run_path(str(queue_turn.JETSTREAM))["fill"](addresses(cluster), name, count, VALUE.encode())
        return
    with connect(addresses(cluster)) as db:
        for first in range(0, count, BATCH):
            db.queue(name).put_all([VALUE] * min(BATCH, count - first), delay_s=delay_s)


def fill_failed(cluster: Cluster, name: str, count: int) -> None:
    """Write the keys of `count` failed items, as an import would. To let each one fail would take minutes."""
    values = {queue_prefix(name) + DEAD: VALUE, queue_prefix(name) + INFO: {"attempts": 1, "error": "OSError"}}
    with connect(addresses(cluster)) as db:
        for first in range(0, count, BATCH):
            places = [place_of(PRIORITY, number + 1) for number in range(first, min(first + BATCH, count))]
            db.update({folder + place: value for place in places for folder, value in values.items()})


def turn(programs: Programs, cluster: Cluster, kind: str, name: str, *sizes: float) -> tuple[int, float]:
    """`queue_turn.run` with the cluster's own client. `sizes` are its workers, items and seconds."""
    kind, path = (kind, cluster.nodes[0].checkout) if cluster.name == "ddb" else (cluster.name, jetstream.library())
    command = [sys.executable, "-P", queue_turn.__file__, kind, addresses(cluster), name, *map(str, sizes)]
    count, took_s = programs.run(command, path).split()
    return int(count), float(took_s)


def metric(cluster: Cluster, pattern: str) -> list[float]:
    """The values of all nodes for the metrics whose lines begin with `pattern`."""
    found = []
    for node in cluster.nodes:
        with connect(node.address) as db:
            found += re.findall(rf"^{pattern}\S* (\S+)$", db.call({"op": "metrics"})["text"], re.MULTILINE)
    return [float(value) for value in found]


def requests(options: Options, programs: Programs, cluster: Cluster) -> str:
    """All requests that the nodes answer count, also those with which a worker starts and ends."""
    pattern = 'ddb_requests_total(?!.*"metrics")'
    rows = []
    for workers in options.workers or (1, 16, 64):
        name = f"q{workers}"
        fill(cluster, name, options.items)
        rows.append([str(workers)])
        for kind in ("put", "take"):
            before = sum(metric(cluster, pattern))
            count, _ = turn(programs, cluster, kind, name, workers, options.items, options.seconds)
            rows[-1].append(f"{(sum(metric(cluster, pattern)) - before) / (count + workers):.2f}")
    return table(("workers", "requests for a put", "for a take and its completion"), rows)


def speed(options: Options, programs: Programs, ours: Cluster) -> str:
    """Items a second. Each turn begins with a queue of the same length."""
    counts = options.workers or (1, 16)
    rates = defaultdict(list)
    with contextlib.ExitStack() as stack:
        clusters = [ours]
        if options.against:
            clusters.append(stack.enter_context(ddb.OtherCheckout(NODES, options.dir, options.against)))
        try:
            print(f"\n{jetstream.Cluster.version()}, with three copies and `sync_interval: always`.")
            clusters.append(stack.enter_context(jetstream.Cluster(NODES, options.dir)))
        except RuntimeError as error:
            print(f"\nJetStream is left out: {error}.")
        for cluster in clusters:
            fill(cluster, "jobs", options.items + max(counts))  # `work` does one item after the last that counts
        loops = [(ours, "work"), *((cluster, "take") for cluster in clusters)]
        if options.against:
            loops.append((clusters[1], "work"))
        titles = [f"{cluster.title}, `{kind}`" if cluster.name == "ddb" else cluster.title for cluster, kind in loops]
        for number in range(options.rounds):
            for workers in counts:
                for cluster, kind in loops[number % len(loops) :] + loops[: number % len(loops)]:
                    await_quiet(clusters)
                    count, took_s = turn(programs, cluster, kind, "jobs", workers, options.items, options.seconds)
                    rates[workers, cluster, kind].append(count / took_s)
                    progress(f"round {number + 1}, workers {workers}: {cluster.title} {kind} {count / took_s:,.0f}/s")
                    fill(cluster, "jobs", count + workers * (2 if kind == "work" else 1))
    rows = []
    for workers in counts:
        found = [median(rates[workers, *loop]) for loop in loops]
        ratios = ", ".join(f"{found[0] / rate:.2f}×" for rate in found[1:])
        rows.append([str(workers), *(f"{rate:,.0f}" for rate in found), ratios])
    return table(("items a second, by workers", *titles, "ratio"), rows)


def long(options: Options, programs: Programs, cluster: Cluster) -> str:
    """One worker on long queues, in turn with a short queue in a cluster that holds nothing else."""
    aside, items = options.waiting // 10, min(BATCH, options.items)
    fill(cluster, "waiting", options.waiting)
    fill(cluster, "delayed", aside, delay_s=24 * 3600)
    fill_failed(cluster, "failed", aside)
    times_ms = defaultdict(list)
    with ddb.Cluster(NODES, options.dir) as small:
        queues = {small: {"short": items}, cluster: {"waiting": options.waiting, "delayed": aside, "failed": aside}}
        for number in range(options.rounds):
            for one in in_turn(list(queues), number):
                for name in queues[one]:
                    fill(one, name, items)
                    count, took_s = turn(programs, one, "take", name, 1, items, options.seconds)
                    times_ms[name].append(1000 * took_s / count)
        ms = {name: median(found) for name, found in times_ms.items()}
        peaks = {one: max(node.peak_mib() for node in one.nodes) for one in queues}
    rows = [
        [name, f"{size:,}", f"{ms[name]:.2f}", f"{ms[name] / ms['short']:.2f}×", str(peaks[one])]
        for one, sizes in queues.items()
        for name, size in sizes.items()
    ]
    return table(("queue", "items", "ms for a take and its completion", "ratio", "peak MiB of a node"), rows)


def idle(options: Options, programs: Programs, cluster: Cluster) -> str:
    """The log entries from a put until the item is completed and all workers wait again."""
    with ThreadPoolExecutor(1) as pool, connect(addresses(cluster)) as db:
        queue = db.queue("jobs")
        workers = pool.submit(turn, programs, cluster, "take", "jobs", options.idle, options.rounds + 2, 0)

        def settled_revision() -> float:
            deadline = time.monotonic() + TIMEOUT_S
            while queue.size() or sum(metric(cluster, "ddb_watchers")) < options.idle:
                if workers.done() or time.monotonic() > deadline:
                    raise RuntimeError(workers.exception() if workers.done() else "the workers did not all get idle")
                time.sleep(0.1)
            time.sleep(options.seconds)  # workers that are woken late count, too
            await_quiet([cluster])
            return max(metric(cluster, "ddb_applied_revision"))

        try:
            revisions = []
            for _ in range(options.rounds + 1):  # the first put opens the producer's session
                queue.put(VALUE)
                revisions.append(settled_revision())
        finally:
            queue.put_all([None] * options.idle)
        workers.result()
    entries = (revisions[-1] - revisions[0]) / options.rounds
    return table(("idle workers", "log entries for an item"), [[str(options.idle), f"{entries:.1f}"]])


PARTS: dict[str, Callable[[Options, Programs, Cluster], str]] = {
    part.__name__: part for part in (requests, speed, long, idle)
}


def tables(options: Options, names: Iterable[str]) -> Iterator[str]:
    """Measure these PARTS, each with a new cluster."""
    with programs_in(options.dir) as programs:
        for name in names:
            with ddb.Cluster(NODES, options.dir) as cluster:
                yield PARTS[name](options, programs, cluster)


def part(comparison: Comparison) -> Iterator[str]:
    """All tables, as a part of the comparison. Its default sizes give those of this command."""
    options = comparison.options
    items = max(options.keys, 2 * 64)  # two for each worker
    sizes = {"workers": None, "items": items, "waiting": options.many_keys, "idle": min(IDLE_WORKERS, options.keys)}
    comparison.stop()
    yield "Queues"
    yield from tables(Options(**vars(options), **sizes), PARTS)


def main() -> None:
    """Measure each part, and print its table."""
    parser = argparse.ArgumentParser(prog="python -m bench.queues", description=(__doc__ or "").split("\n")[0])
    add = parser.add_argument
    add("--only", default=",".join(PARTS), metavar="PART,…", help="(default %(default)s)")
    add("--against", type=Path, metavar="DIR", help="also measure the speed of this checkout")
    add("--workers", type=numbers, metavar="N,…", help="(default 1,16,64 for requests, and 1,16 for speed)")
    add("--rounds", type=int, default=3, help="(default %(default)s)")
    add("--seconds", type=float, default=2.0, help="of a turn (default %(default)s)")
    add("--items", type=int, default=10_000, help="the most for a turn (default %(default)s)")
    add("--waiting", type=int, default=1_000_000, help="items of the longest queue (default %(default)s)")
    add("--idle", type=int, default=IDLE_WORKERS, help="workers that wait (default %(default)s)")
    add("--dir", type=Path, help="where the data goes: on the disk to measure (default: a temporary one)")
    options = parser.parse_args()
    if not set(options.only.split(",")) <= set(PARTS):
        parser.error(f"--only takes {', '.join(PARTS)}")
    if min(options.rounds, options.seconds, options.waiting, options.idle) <= 0:
        parser.error("--rounds, --seconds, --waiting and --idle take a positive number")
    if options.items < 2 * max(options.workers or [64]):
        parser.error("--items must be at least twice the number of workers")
    if options.against and not (options.against / "ddb" / "node.py").is_file():
        parser.error(f"{options.against} is not a checkout of ddb")
    interpreter.warn()
    print(f"{ddb.Cluster.version()}.\n{machine.describe(options.dir)}.", flush=True)
    for text in tables(options, options.only.split(",")):
        print(f"\n{text}", flush=True)


if __name__ == "__main__":
    sys.exit(run_command("bench.queues", main))
