"""Measures the dashboard's search through all keys, and how much it delays another client of the same node."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

import ddb
from bench import browser, databases, interpreter, load
from bench.cluster import progress, table
from bench.rounds import await_quiet
from bench.servers import run_command

# Search for a text that no key contains, and continue whenever the search stops at its limit.
SEARCH = """new Promise((done) => {
  new MutationObserver((_, observer) => {
    if (!searched.textContent.includes("contain")) return;
    if (!further.hidden) return further.click();
    observer.disconnect();
    done();
  }).observe(searched, { childList: true });
  Object.assign(document.querySelector("#find"), { value: "banner" }).dispatchEvent(new Event("input"));
})"""


def gets_during(db: ddb.Client, work: Callable[[], object]) -> tuple[float, float, float, float]:
    """The seconds that `work` takes, and the median, 99th percentile and longest time of a get meanwhile, in ms."""
    times_ms: list[float] = []
    with ThreadPoolExecutor(1) as thread:
        began_at = time.perf_counter()
        working = thread.submit(work)
        while not (times_ms and working.done()):
            asked_at = time.perf_counter()
            db.get("k0000000")
            times_ms.append(1000 * (time.perf_counter() - asked_at))
            time.sleep(0.001)
        working.result()
    times_ms.sort()
    return time.perf_counter() - began_at, median(times_ms), times_ms[len(times_ms) * 99 // 100], times_ms[-1]


def rows_for(keys: int, options: argparse.Namespace) -> list[list[str]]:
    """The medians of the rounds without and with a search, at the leader of a new cluster."""
    progress(f"{keys:,} keys")
    with databases.cluster("ddb")(options.nodes, options.dir) as cluster, browser.chromium() as chromium:
        address = cluster.await_leader().address
        load.fill(load.Workload(servers=(address,), keys=keys))
        await_quiet([cluster])
        with ddb.connect(address) as db, chromium.showing(f"http://{address}/#keys", "k0000000") as run:
            works = {"idle": lambda: time.sleep(options.seconds), "searching": lambda: run(SEARCH)}
            rounds = [{name: gets_during(db, work) for name, work in works.items()} for _ in range(options.rounds)]
    return [
        [f"{keys:,}", name, *(f"{median(column):.2f}" for column in zip(*(one[name] for one in rounds), strict=True))]
        for name in works
    ]


def main() -> None:
    """Measure each number of keys, and print the table."""
    parser = argparse.ArgumentParser(prog="python -m bench.search", description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[100_000, 1_000_000], help="(default %(default)s)")
    parser.add_argument("--rounds", type=int, default=3, help="(default %(default)s)")
    parser.add_argument("--seconds", type=float, default=2.0, help="of a round without a search (default %(default)s)")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--dir", type=Path, help="where the data goes (default: a temporary directory)")
    options = parser.parse_args()
    if min(*options.keys, options.rounds, options.seconds, options.nodes) <= 0:
        parser.error("all numbers must be positive")
    if not browser.CHROMIUM:
        parser.error("Chromium is not installed")
    interpreter.warn()
    rows = [row for keys in options.keys for row in rows_for(keys, options)]
    print(table(("keys", "dashboard", "seconds", "get p50 ms", "p99 ms", "max ms"), rows))


if __name__ == "__main__":
    sys.exit(run_command("bench.search", main))
