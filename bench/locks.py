"""How often a lock changes hands among Python threads, each with a client of its own.

ZooKeeper's lock is that of kazoo. ddb uses no library outside its tests, so the few lines for kazoo live there.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.metadata
import importlib.util
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from functools import partial
from statistics import median
from typing import Any

import ddb
from bench import databases
from bench.cluster import progress, table
from bench.comparison import Comparison, clients
from bench.rounds import in_turn
from bench.servers import Cluster

CONTENDERS = (1, 8, 32)
KAZOO = "tests.bench.kazoo_client"
VALUE = databases.value(256)

Calls = tuple[AbstractContextManager[Any], Callable[[], object]]
"""A client's lock, and a function that makes it put one key."""


def has_kazoo() -> bool:
    """Whether ZooKeeper's lock can be measured."""
    return importlib.util.find_spec("kazoo") is not None


def kazoo_version() -> list[str]:
    """Its name and version, if it is installed."""
    return [f"kazoo {importlib.metadata.version('kazoo')}"] if has_kazoo() else []


@contextlib.contextmanager
def client_of(cluster: Cluster) -> Iterator[Calls]:
    """A client that knows all nodes of `cluster`."""
    addresses = ",".join(node.address for node in cluster.nodes)
    if cluster.name == "zookeeper":
        with importlib.import_module(KAZOO).client(addresses, VALUE) as calls:
            yield calls
    else:
        with ddb.connect(addresses, credentials=cluster.credentials) as db:
            yield db.lock("bench"), lambda: db.put("k0000000", VALUE.decode())


def locks_per_s(cluster: Cluster, contenders: int, seconds: float) -> float:
    """Let `contenders` acquire and release one lock for `seconds`."""

    def contend(lock: AbstractContextManager[Any], until: float) -> int:
        count = 0
        while not count or time.perf_counter() < until:
            with lock:
                count += 1
        return count

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(contenders) as pool:
        locks = [stack.enter_context(client_of(cluster))[0] for _ in range(contenders)]
        list(pool.map(contend, locks, [0.0] * contenders))  # so that all are connected
        began = time.perf_counter()
        count = sum(pool.map(contend, locks, [began + seconds] * contenders))
        return count / (time.perf_counter() - began)


def puts_per_s(cluster: Cluster, seconds: float) -> float:
    """Let one client put a key again and again, for `seconds`."""
    with client_of(cluster) as (_, put):
        put()
        count = 0
        began = time.perf_counter()
        while not count or time.perf_counter() < began + seconds:
            put()
            count += 1
        return count / (time.perf_counter() - began)


def names() -> list[str]:
    """The databases whose lock can be measured."""
    return ["ddb", "zookeeper"] if has_kazoo() else ["ddb"]


def part(comparison: Comparison) -> Iterator[str]:
    """Locks from Python, and plain puts with the same client."""
    options = comparison.options
    rates: dict[str, dict[str, list[float]]] = {}
    clusters = comparison.clusters(comparison.makers(names()), comparison.workload, options.rehearsal)
    for cluster in clusters:
        locks_per_s(cluster, max(CONTENDERS), cluster.rehearsal_share * options.rehearsal / 3)
    works = {f"lock and release, {clients(n)}": partial(locks_per_s, contenders=n) for n in CONTENDERS}
    works["put, 1 client"] = puts_per_s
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
    yield f"The Python client{', and kazoo' if has_kazoo() else '. kazoo is not installed.'}"
    yield table(["a second", *titles, "ratio"], rows)
