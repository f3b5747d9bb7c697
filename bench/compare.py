"""Compares ddb with etcd and ZooKeeper, and prints the tables of docs/performance.md.

    python -m bench.compare                                  # 25 minutes
    python -m bench.compare --only small --clients 64        # one part
    python -m bench.compare --databases ddb --against DIR    # this checkout of ddb against another

Each part starts its own clusters, warms them up, and lets them take turns (rounds.py). Absolute figures change from day
to day, so compare the ratios.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median

from bench import databases, failover, join, load, locks, machine
from bench.cluster import numbers, progress, table
from bench.databases import ddb
from bench.rounds import Rounds, Work, in_turn, running, warm_up
from bench.servers import Cluster, run_command

LARGE_VALUE_BYTES = 64 << 10
LARGE_VALUES = 1000
LARGE_VALUE_CLIENTS = 16
# Rounds of puts take so many times longer with many keys and with large values, so that they include checkpoints.
MANY_KEYS_ROUND = 12
LARGE_VALUES_ROUND = 6
CONTENDERS = (1, 8, 32)

Options = argparse.Namespace


def clusters_of(options: Options, names: tuple[str, ...] = databases.NAMES) -> list[Callable[[], Cluster]]:
    """A function for each chosen database among `names`. It makes a cluster of three nodes."""
    makers: list[Callable[[], Cluster]] = [
        partial(databases.cluster(name), 3, options.dir) for name in options.databases if name in names
    ]
    if options.against:
        makers.append(partial(ddb.OtherCheckout, 3, options.dir, options.against))
    return makers


def small(options: Options) -> Iterator[str]:
    """Few small keys. ddb also runs secured, and its clients are then an ordinary user."""
    workload = load.workload_of(options)
    most = max(options.clients)
    works = [
        Work(f"{title}, {_clients(clients)}", replace(workload, op=op, clients=clients))
        for title, op in (("put", "put"), ("get", "get"))
        for clients in options.clients
    ]
    works += [
        Work(f"{title} at a follower, {_clients(most)}", replace(workload, op=op, clients=most), at_follower=True)
        for title, op in (("get", "get"), ("stale get", "stale"))
    ]
    makers = clusters_of(options)
    if "ddb" in options.databases:
        makers.append(partial(ddb.SecuredCluster, 3, options.dir))
    with running(makers) as clusters:
        warm_up(clusters, workload, options.rehearsal)
        rounds = Rounds.of(clusters, works, options.rounds)
    yield f"{workload.keys:,} keys of {workload.value_bytes:,} bytes"
    yield rounds.table([cluster.title for cluster in clusters if not cluster.credentials])
    if "ddb" in options.databases:
        yield rounds.table([ddb.SecuredCluster.title, ddb.Cluster.title])


def many(options: Options) -> Iterator[str]:
    """Many small keys."""
    workload = replace(load.workload_of(options), keys=options.many_keys, clients=max(options.clients))
    works = [
        Work(f"put, {_clients(workload.clients)}", replace(workload, seconds=MANY_KEYS_ROUND * workload.seconds)),
        Work(f"get, {_clients(workload.clients)}", replace(workload, op="get")),
    ]
    with running(clusters_of(options)) as clusters:
        warm_up(clusters, workload, options.rehearsal / 3)  # putting all keys is most of the rehearsal
        rounds = Rounds.of(clusters, works, options.rounds)
    yield f"{workload.keys:,} keys of {workload.value_bytes:,} bytes"
    yield rounds.table([cluster.title for cluster in clusters], with_costs=True)


def large(options: Options) -> Iterator[str]:
    """Large values."""
    workload = load.workload_of(options)
    keys = min(workload.keys, LARGE_VALUES)
    workload = replace(workload, keys=keys, value_bytes=LARGE_VALUE_BYTES, clients=LARGE_VALUE_CLIENTS)
    works = [
        Work(f"put, {_clients(workload.clients)}", replace(workload, seconds=LARGE_VALUES_ROUND * workload.seconds)),
        Work(f"get, {_clients(workload.clients)}", replace(workload, op="get")),
    ]
    with running(clusters_of(options)) as clusters:
        warm_up(clusters, workload, options.rehearsal)
        rounds = Rounds.of(clusters, works, options.rounds)
    yield f"{keys:,} keys of {LARGE_VALUE_BYTES >> 10} KiB"
    yield rounds.table([cluster.title for cluster in clusters], with_costs=True)


def locking(options: Options) -> Iterator[str]:
    """Locks from Python, and plain puts with the same client."""
    names = ("ddb", "zookeeper") if locks.has_kazoo() else ("ddb",)
    rates: dict[str, dict[str, list[float]]] = {}
    with running(clusters_of(options, names)) as clusters:
        warm_up(clusters, load.workload_of(options), options.rehearsal)
        for cluster in clusters:
            locks.locks_per_s(cluster, max(CONTENDERS), options.rehearsal / 3)
        works = {f"lock and release, {_clients(n)}": partial(locks.locks_per_s, contenders=n) for n in CONTENDERS}
        works["put, 1 client"] = locks.puts_per_s
        for number in range(options.rounds):
            for title, work in works.items():
                for cluster in in_turn(clusters, number):
                    rate = work(cluster, seconds=options.seconds)
                    rates.setdefault(title, {}).setdefault(cluster.title, []).append(rate)
                    progress(f"round {number + 1}: {title}: {cluster.title} {rate:,.0f}/s")
    titles = [cluster.title for cluster in clusters]
    rows = []
    for title, by_cluster in rates.items():
        first, *others = (median(by_cluster[name]) for name in titles)
        ratios = ", ".join(f"{first / other:.2f}×" for other in others)
        rows.append([title, *(f"{rate:,.0f}" for rate in (first, *others)), ratios])
    yield f"The Python client{', and kazoo' if 'zookeeper' in names else '. kazoo is not installed.'}"
    yield table(["a second", *titles, "ratio"], rows)


def joining(options: Options) -> Iterator[str]:
    """A node joins a cluster of ddb that has many keys, under load. Then the followers restart."""
    workload = replace(load.workload_of(options), keys=options.many_keys, clients=max(options.clients))
    joins: dict[str, list[join.Join]] = {}
    restarts_s: dict[str, list[float]] = {}
    with running(clusters_of(options, ("ddb",))) as clusters:
        warm_up(clusters, workload, 0)
        for number in range(options.rounds):
            for cluster in in_turn(clusters, number):
                joins.setdefault(cluster.title, []).append(one := join.measure(cluster, workload))
                progress(f"round {number + 1}: a node joins: {cluster.title} {one}")
        for cluster in in_turn(clusters, 0):
            restarts_s[cluster.title] = join.restarts_s(cluster)
    yield f"A node joins, with {workload.keys:,} keys and puts from {_clients(workload.clients)}"
    yield table(["", *join.COLUMNS], [[title, *join.cells(found, restarts_s[title])] for title, found in joins.items()])


def failing_over(options: Options) -> Iterator[str]:
    """The leader is killed or frozen."""
    gaps_s: dict[str, dict[str, list[float]]] = {}
    with running(clusters_of(options)) as clusters:
        warm_up(clusters, load.workload_of(options), 0)
        for number in range(options.failovers):
            for fault in failover.FAULTS:
                for cluster in in_turn(clusters, number):
                    gap_s = failover.failover_s(cluster, fault)
                    gaps_s.setdefault(fault, {}).setdefault(cluster.title, []).append(gap_s)
                    progress(f"leader {fault}: {cluster.title} writes again after {gap_s:.3f} s")
    rows = [
        [f"leader {fault}", *(f"{median(gaps):.3f} ({min(gaps):.3f} to {max(gaps):.3f})" for gaps in by.values())]
        for fault, by in gaps_s.items()
    ]
    yield "Failover"
    yield table(["seconds without a write", *(cluster.title for cluster in clusters)], rows)


PARTS = {"small": small, "many": many, "large": large, "locks": locking, "join": joining, "failover": failing_over}


def _clients(count: int) -> str:
    return "1 client" if count == 1 else f"{count} clients"


def read_options() -> Options:
    """The options on the command line."""
    parser = argparse.ArgumentParser(prog="python -m bench.compare", description=(__doc__ or "").split("\n")[0])
    add = parser.add_argument
    add("--only", default=",".join(PARTS), metavar="PART,…", help="(default %(default)s)")
    add("--databases", default=",".join(databases.NAMES), help="(default %(default)s)")
    add("--against", type=Path, metavar="DIR", help="also measure the servers in this checkout, of 5.0.0 or later")
    add("--clients", type=numbers, default=[1, 64], metavar="N,…", help="(default 1,64)")
    add("--rounds", type=int, default=3, help="(default %(default)s)")
    add("--rehearsal", type=float, default=30.0, metavar="SECONDS", help="of load before the first round (default 30)")
    add("--many-keys", type=int, default=1_000_000, metavar="N", help="for `many` and `join` (default %(default)s)")
    add("--failovers", type=int, default=3, help="how often to kill and to freeze a leader (default %(default)s)")
    add("--dir", type=Path, help="where the data goes: on the disk to measure (default: a temporary one)")
    load.add_options(parser, seconds=2.0)
    parser.set_defaults(warm_up=0.5)
    options = parser.parse_args()
    options.only = options.only.split(",")
    options.databases = list(dict.fromkeys(options.databases.split(",")))
    if not set(options.only) <= set(PARTS):
        parser.error(f"--only takes {', '.join(PARTS)}")
    if not set(options.databases) <= set(databases.NAMES):
        parser.error(f"--databases takes {', '.join(databases.NAMES)}")
    if min(options.rounds, options.many_keys) < 1 or min(options.rehearsal, options.failovers) < 0:
        parser.error("--rounds and --many-keys take a positive number, and --rehearsal and --failovers also 0")
    if options.against and not (options.against / "ddb" / "node.py").is_file():
        parser.error(f"{options.against} is not a checkout of ddb")
    return options


def main() -> None:
    """Measure each part, and print its tables."""
    options = read_options()
    load.workload_of(options)  # wrong numbers and missing databases should fail before anything has run
    versions = [databases.cluster(name).version() for name in options.databases]
    print(f"{'; '.join([*versions, *locks.kazoo_version()])}.\n{machine.describe(options.dir)}.", flush=True)
    skipped = {
        "locks": not (clusters_of(options, ("ddb", "zookeeper") if locks.has_kazoo() else ("ddb",))),
        "join": not clusters_of(options, ("ddb",)),
        "failover": not options.failovers,
    }
    for name in options.only:
        for text in [f"The part `{name}` has nothing to measure."] if skipped.get(name) else PARTS[name](options):
            print(f"\n{text}", flush=True)


if __name__ == "__main__":
    sys.exit(run_command("bench.compare", main))
