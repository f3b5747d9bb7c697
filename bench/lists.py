"""Measures the lists of queues: how long commands and scrapes take, and what the page's tab Work costs the cluster.

One cluster gets many queues of one item, and another gets one queue of many items.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

import ddb
from bench import browser, databases, interpreter, load
from bench.cluster import measure, progress, table
from bench.comparison import NODES, Comparison
from bench.programs import Programs, programs_in
from bench.rounds import await_quiet
from bench.servers import Cluster, run_command
from ddb.tracing.traces import RECORD_S
from ddb.util.plural import plural

CHECKOUT = Path(__file__).resolve().parent.parent
NAME = "jobs-{:04}"
FIRST = NAME.format(0)
BATCH_ITEMS = 1000
CLIENTS = 16
QUEUES = 1000
SCRAPES = 10  # in each round


def fill(cluster: Cluster, queues: int, items: int) -> None:
    """Make so many `queues`, each with so many `items`."""
    with ddb.connect(cluster.await_leader().address, timeout_s=60) as db:
        for number in range(queues):
            with db.queue(NAME.format(number)) as queue:
                for first in range(0, items, BATCH_ITEMS):
                    queue.put_all(list(range(first, min(first + BATCH_ITEMS, items))))


def command_ms(programs: Programs, cluster: Cluster, rounds: int, *words: str) -> str:
    """The median time of a command, with the start of its process. A first run caches the bytecode."""
    command = [sys.executable, "-S", "-m", "ddb", *words, "--server", cluster.await_leader().address]
    programs.run(command, CHECKOUT)
    return f"{1000 * median(programs.time_s(command, CHECKOUT) for _ in range(rounds)):,.0f}"


def scrape_ms(cluster: Cluster, rounds: int) -> tuple[str, str]:
    """The median time of a scrape at the leader, and the longest time that another client's get has taken meanwhile."""
    address = cluster.await_leader().address

    def time_ms(db: ddb.Client, **request: str) -> float:
        began_at = time.perf_counter()
        db.call(request)
        return 1000 * (time.perf_counter() - began_at)

    with ddb.connect(address) as scraper, ddb.connect(address) as reader, ThreadPoolExecutor(1) as thread:
        gets = [time_ms(reader, op="get", key=FIRST)]
        scrapes = thread.submit(lambda: [time_ms(scraper, op="metrics") for _ in range(SCRAPES * rounds)])
        while not scrapes.done():
            gets.append(time_ms(reader, op="get", key=FIRST))
    return f"{median(scrapes.result()):.1f}", f"{max(gets):.1f}"


def page_rows(clusters: dict[str, Cluster], workload: load.Workload, rounds: int) -> list[list[str]]:
    """The figures of puts while the leader's tab Work is closed and open, in turn."""
    figures = defaultdict(list)
    recording_ends_at = dict.fromkeys(clusters, 0.0)
    with browser.chromium() as chromium:
        for title, cluster in [*clusters.items()] * rounds:
            # The nodes go on recording for a page that was closed, which would slow the run without it.
            time.sleep(max(0.0, recording_ends_at[title] - time.monotonic()))
            figures[title, "closed"].append(measure(cluster, workload))
            with chromium.showing(f"http://{cluster.await_leader().address}/#work", FIRST):
                figures[title, "open"].append(measure(cluster, workload))
            recording_ends_at[title] = time.monotonic() + RECORD_S
    rows = []
    for titles, runs in figures.items():
        rates = [run["ops_per_s"] for run in runs]
        p99_ms = median(run["p99_ms"] for run in runs)
        errors = sum(sum(run["errors"].values()) for run in runs)
        spread = f"{min(rates):,.0f} to {max(rates):,.0f}"
        rows.append([*titles, f"{median(rates):,.0f}", spread, f"{p99_ms:.2f}", str(errors)])
    return rows


def tables(
    most_queues: int, most_items: int, workload: load.Workload, rounds: int, nodes: int, directory: Path | None
) -> Iterator[str]:
    """The table of the commands, and that of the page."""
    workload = replace(workload, op="put", clients=CLIENTS)
    times, clusters = [], {}
    with programs_in(directory) as programs, ExitStack() as running:
        for queues, items in ((most_queues, 1), (1, most_items)):
            title = f"{plural(queues, 'queue')} of {plural(items, 'item')}"
            progress(title)
            cluster = clusters[title] = running.enter_context(databases.cluster("ddb")(nodes, directory))
            fill(cluster, queues, items)
            load.fill(replace(workload, servers=(cluster.await_leader().address,)))
            await_quiet([cluster])
            commands = (("queue",), ("queue", "show", FIRST))
            scrapes = scrape_ms(cluster, rounds)
            times.append([title, *(command_ms(programs, cluster, rounds, *one) for one in commands), *scrapes])
        yield table(
            ("data", "`ddb queue`, ms", "`ddb queue show`, ms", "scrape, ms", "slowest get meanwhile, ms"), times
        )
        if browser.CHROMIUM:
            columns = ("data", "tab Work", f"puts/s, {CLIENTS} clients", "range", "p99 ms", "errors")
            yield table(columns, page_rows(clusters, workload, rounds))
        else:
            yield "The page was not measured, because Chromium is not installed."


def part(comparison: Comparison) -> Iterator[str]:
    """Both tables, as a part of the comparison. Its default sizes give those of this command."""
    options = comparison.options
    workload = replace(comparison.workload, seconds=1.5 * options.seconds)
    comparison.stop()
    yield "Looking at queues"
    yield from tables(min(QUEUES, options.keys), options.many_keys, workload, options.rounds, NODES, options.dir)


def main() -> None:
    """Measure both clusters, and print the tables."""
    parser = argparse.ArgumentParser(prog="python -m bench.lists", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--queues", type=int, default=QUEUES, help="of one item each (default %(default)s)")
    parser.add_argument("--items", type=int, default=1_000_000, help="in one queue (default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="(default %(default)s)")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--dir", type=Path, help="where the data goes (default: a temporary directory)")
    load.add_options(parser, seconds=3.0)
    options = parser.parse_args()
    if min(options.queues, options.items, options.rounds, options.nodes) < 1:
        parser.error("all numbers must be positive")
    workload = load.workload_of(options)
    interpreter.warn()
    print(*tables(options.queues, options.items, workload, options.rounds, options.nodes, options.dir), sep="\n\n")


if __name__ == "__main__":
    sys.exit(run_command("bench.lists", main))
