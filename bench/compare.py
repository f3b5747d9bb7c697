"""Compares ddb with etcd and ZooKeeper, and prints the tables of docs/performance.md.

    python -m bench.compare                                  # an hour
    python -m bench.compare --chart docs/performance.svg     # the same, and its chart
    python -m bench.compare --only small --clients 64        # one part
    python -m bench.compare --databases ddb --against DIR    # this checkout of ddb against another

The clusters are warmed up, and then take turns (rounds.py). Absolute figures change from day to day, so compare the
ratios.
"""

from __future__ import annotations

import argparse
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

from bench import (
    batches,
    chart,
    checkpoint,
    client,
    command,
    costs,
    databases,
    failover,
    features,
    idle,
    interfaces,
    interpreter,
    join,
    listings,
    lists,
    load,
    locks,
    lone,
    machine,
    memory,
    overload,
    passes,
    queues,
    reads,
    throughput,
    transactions,
    watches,
)
from bench.cluster import numbers, progress
from bench.comparison import Comparison
from bench.servers import run_command

PARTS: dict[str, Callable[[Comparison], Iterator[str]]] = {
    "small": throughput.small,
    "transactions": transactions.part,
    "idle": idle.part,
    "locks": locks.part,
    "client": client.part,
    "command": command.part,
    "watches": watches.part,
    "listings": listings.part,
    "reads": reads.part,
    "interfaces": interfaces.part,
    "lone": lone.part,
    "many": throughput.many,
    "checkpoint": checkpoint.part,
    "join": join.part,
    "quiet": join.quiet,
    "passes": passes.part,
    "large": throughput.large,
    "writes": throughput.writes,
    "batches": batches.part,
    "overload": overload.part,
    "failover": failover.part,
    "memory": memory.part,
    "features": features.part,
    "queues": queues.part,
    "lists": lists.part,
    "costs": costs.part,
}
"""In this order, the parts up to `watches` share their clusters, and so do those from `many` to `quiet`."""
DRAWN = ("small", "many", "large")

Options = argparse.Namespace


def read_options() -> Options:
    """The options on the command line."""
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=(__doc__ or "").split("\n")[0])
    add = parser.add_argument
    add("--only", default=",".join(PARTS), metavar="PART,…", help="(default %(default)s)")
    add("--databases", default=",".join(databases.NAMES), help="(default %(default)s)")
    add("--against", type=Path, metavar="DIR", help="also measure this checkout, of 5.9.0 or later")
    add("--clients", type=numbers, default=[1, 64], metavar="N,…", help="(default 1,64)")
    add("--rounds", type=int, default=3, help="(default %(default)s)")
    add(
        "--rehearsal",
        type=float,
        default=30.0,
        metavar="SECONDS",
        help="of load before the first round, for ZooKeeper. The others get a fifth (default 30)",
    )
    add("--many-keys", type=int, default=1_000_000, metavar="N", help="of a large store (default %(default)s)")
    add("--loads", default=",".join(overload.LOADS), metavar="LOAD,…", help="of `overload` (default %(default)s)")
    add("--joins", type=int, default=1, help="how often a node joins (default %(default)s)")
    add("--failovers", type=int, default=3, help="how often to kill and to freeze a leader (default %(default)s)")
    add("--dir", type=Path, help="where the data goes: on the disk to measure (default: a temporary one)")
    add("--chart", type=Path, metavar="FILE", help=f"draw the ratios of {', '.join(DRAWN)} into this SVG file")
    load.add_options(parser, seconds=2.0)
    parser.set_defaults(warm_up=0.25)
    options = parser.parse_args()
    options.only = options.only.split(",")
    options.databases = list(dict.fromkeys(options.databases.split(",")))
    if not set(options.only) <= set(PARTS):
        parser.error(f"--only takes {', '.join(PARTS)}")
    options.loads = options.loads.split(",")
    if not set(options.loads) <= set(overload.LOADS):
        parser.error(f"--loads takes {', '.join(overload.LOADS)}")
    if not set(options.databases) <= set(databases.NAMES):
        parser.error(f"--databases takes {', '.join(databases.NAMES)}")
    if min(options.rounds, options.joins, options.many_keys) < 1 or min(options.rehearsal, options.failovers) < 0:
        parser.error("--rounds, --joins and --many-keys take a positive number, and --rehearsal and --failovers also 0")
    if options.against and not (options.against / "ddb" / "node.py").is_file():
        parser.error(f"{options.against} is not a checkout of ddb")
    if options.chart and (problem := _chart_problem(options)):
        parser.error(problem)
    return options


def _chart_problem(options: Options) -> str:
    """The reason why the chart can't be drawn at the end, if there is one. A file that exists stays as it is."""
    if not set(options.only) & set(DRAWN):
        return f"--chart needs one of the parts {', '.join(DRAWN)}"
    if "ddb" not in options.databases or len(options.databases) < 2:
        return "--chart needs ddb and another of the --databases"
    try:
        existed = options.chart.exists()
        options.chart.open("a").close()
        if not existed:
            options.chart.resolve().unlink()
    except OSError as error:
        return f"--chart can't write {options.chart}: {error.strerror}"
    return ""


def has_work(name: str, comparison: Comparison) -> bool:
    """Whether the options leave something to measure for the part `name`."""
    options = comparison.options
    ours = comparison.makers(["ddb"])
    needed = {
        "locks": comparison.makers(locks.names()),
        "command": comparison.makers(command.names()),
        "overload": any(overload.makers(comparison, name) for name in options.loads),
        "watches": comparison.makers(watches.NAMES),
        "listings": comparison.makers(listings.NAMES),
        "reads": comparison.makers(reads.names()),
        "failover": options.failovers,
        **dict.fromkeys(("writes", "client", "lone", "checkpoint", "join", "quiet", "batches", "memory"), ours),
        **dict.fromkeys(("features", "queues", "lists", "costs"), "ddb" in options.databases),
    }
    return bool(needed.get(name, True))


def print_part(name: str, comparison: Comparison) -> bool:
    """Measure a part, and print its tables or why it failed. Returns whether it succeeded."""
    if not has_work(name, comparison):
        print(f"\nThe part `{name}` has nothing to measure.", flush=True)
        return True
    began_at = time.monotonic()
    try:
        for text in PARTS[name](comparison):
            print(f"\n{text}", flush=True)
    except Exception as error:
        reason = str(error) if isinstance(error, OSError | RuntimeError) else traceback.format_exc()
        progress(f"The part `{name}` failed after {time.monotonic() - began_at:.0f} s: {reason}")
        print(f"\nThe part `{name}` failed.", flush=True)
        comparison.stop()  # its clusters may be broken
        return False
    progress(f"The part `{name}` took {time.monotonic() - began_at:.0f} s.")
    return True


def main() -> None:
    """Measure each part, print its tables, and draw the chart. Raises RuntimeError at the end if a part has failed."""
    options = read_options()
    comparison = Comparison(options)  # wrong numbers and missing databases should fail before anything has run
    versions = [databases.cluster(name).version() for name in options.databases]
    interpreter.warn()
    print(f"{'; '.join([*versions, *locks.kazoo_version()])}.\n{machine.describe(options.dir)}.", flush=True)
    try:
        failed = [name for name in options.only if not print_part(name, comparison)]
    finally:
        comparison.stop()
        if options.chart and comparison.ratios:  # also after Ctrl-C
            options.chart.write_text(chart.draw(comparison.ratios), encoding="utf-8")
    if failed:
        raise RuntimeError(f"these parts failed: {', '.join(failed)}")


if __name__ == "__main__":
    sys.exit(run_command("bench.compare", main))
