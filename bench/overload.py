"""The part `overload` of the comparison: what a flood of the largest requests does to other clients.

Each row has a new cluster. First one client sends large requests alone, which gives the time of one. Two or three such
clients saturate the leader. Then at least ten times as many send them, while others hold locks and send small requests.
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import os
import random
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import ddb
from bench import databases, load
from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.databases import etcd
from bench.load import Result, Workload
from bench.servers import REPOSITORY, Cluster
from ddb import strict_json, wire
from ddb.protocol.commands import OPERATIONS_MAX

LOADS = {"scan": 64, "stale-scan": 64, "batch": 30, "batch-ttl": 30, "txn": 30, "forwarded": 30}
"""The number of clients of each load. `forwarded` sends the batches to the followers."""
DURATION = 30  # times the `seconds` of the workload
ALONE_SHARE = 1 / 6  # of that duration
HOLDERS = 3  # of locks, and as many of claims
LOCK_TTL_S = 10
KEY_TTL_S = 5
TIMEOUT_S = 60
NO_REPLY_S = 120
SMALL_PAUSE_S = 0.05  # the longest random pause between two small requests
BACKOFF_S = 0.5  # and after an error, as in the Python client
SETS_OF_KEYS = 30  # the writers go through so many, so that most writes need rows from the file
COLUMNS = ["", "one (ms)", "large a second", "p99 get", "p99 put", "small failed", "lost", "new terms", "MiB"]

Make = Callable[[Any], bytes]  # makes a request with a connection's codec


def makers(comparison: Comparison, name: str) -> dict[str, Callable[[], Cluster]]:
    """The clusters that can take the load `name`. etcd refuses such large writes."""
    return comparison.makers(["ddb", "etcd"] if name == "scan" else ["ddb"])


def part(comparison: Comparison) -> Iterator[str]:
    """The goals: nothing lost, no new term, and a p99 of at most three times `one`."""
    comparison.stop()
    workload = replace(comparison.workload, keys=min(comparison.workload.keys, OPERATIONS_MAX))
    checkouts = [REPOSITORY, *filter(None, [comparison.options.against])]
    rows = []
    for name in comparison.options.loads:
        for title, make in makers(comparison, name).items():
            with make() as cluster:
                rows.append([f"{title}, {LOADS[name]} × {name}", *_measure(cluster, name, workload, checkouts)])
            progress("  ".join(rows[-1]))
    yield f"Requests of {workload.keys:,} keys for {DURATION * workload.seconds:g} s, beside locks of {LOCK_TTL_S} s"
    yield table(COLUMNS, rows)


def _measure(cluster: Cluster, name: str, workload: Workload, checkouts: list[Path]) -> list[str]:
    leader = cluster.await_leader().address
    workload = replace(workload, servers=(leader,), database=cluster.name)
    load.fill(workload)
    targets = [node.address for node in cluster.nodes if (node.address != leader) == (name == "forwarded")]
    large = _large(name, workload)
    for_s = DURATION * workload.seconds
    alone = _repeat(targets[0], workload, large, ALONE_SHARE * for_s)
    term = _term(cluster)
    holding = _etcd_leases(leader) if cluster.name == "etcd" else _locks(leader, checkouts)
    with holding as count_lost, ThreadPoolExecutor(LOADS[name] + 2) as pool:
        began_at = time.monotonic()
        floods = [pool.submit(_repeat, targets[n % len(targets)], workload, large, for_s) for n in range(LOADS[name])]
        probes = [
            pool.submit(_repeat, targets[0], workload, make, for_s, SMALL_PAUSE_S)
            for make in (lambda codec: codec.get(0), lambda codec: codec.put(0))
        ]
        rate = sum(len(flood.result().latencies_s) for flood in floods) / (time.monotonic() - began_at)
        small = [probe.result() for probe in probes]
        lost = count_lost()
    return [
        f"{1000 * statistics.mean(alone.latencies_s):.0f}",
        f"{rate:.1f}",
        *(f"{result.figures()['p99_ms']:.0f}" for result in small),
        str(sum(result.errors.total() for result in small)),
        lost,
        str(_term(cluster) - term),
        str(max(node.peak_mib() for node in cluster.nodes)),
    ]


def _large(name: str, workload: Workload) -> Make:
    if workload.database == "etcd":
        return lambda codec: codec.scan(workload.keys)
    put = {"op": "put", "value": databases.value(workload.value_bytes).decode()}
    put |= {"ttl": KEY_TTL_S} if name == "batch-ttl" else {}
    puts = [{**put, "key": f"set##/{number:05d}"} for number in range(workload.keys)]
    scan = {"op": "scan", "prefix": "k", "limit": workload.keys}
    requests = {"scan": scan, "stale-scan": {**scan, "read": "stale"}, "txn": {"op": "txn", "then": puts}}
    frame = wire.frame(strict_json.encode({**requests.get(name, {"op": "batch", "ops": puts}), "timeout": TIMEOUT_S}))
    frames = itertools.cycle([frame.replace(b"##", b"%02d" % number) for number in range(SETS_OF_KEYS)])
    return lambda codec: next(frames)


def _repeat(address: str, workload: Workload, make: Make, for_s: float, pause_s: float = 0.0) -> Result:
    """Send one request after another, and at least one."""
    result = Result(seconds=for_s)
    end_at = time.monotonic() + for_s
    with contextlib.closing(load.Client(address, databases.codec(workload.database, workload.value_bytes))) as client:
        client.socket.settimeout(NO_REPLY_S)
        while time.monotonic() < end_at or not (result.latencies_s or result.errors):
            errors = result.errors.total()
            client.send([make(client.codec)])
            while not client.receive(result):
                pass  # only a part of the reply has come
            time.sleep(random.uniform(0, BACKOFF_S if result.errors.total() > errors else pause_s))
    return result


def _term(cluster: Cluster) -> int:
    address = cluster.await_leader().address
    if cluster.name == "etcd":
        return int(etcd.call(address, "maintenance/status", {})["raftTerm"])
    with ddb.connect(address, credentials="", timeout_s=TIMEOUT_S) as db:
        return int(db.call({"op": "status"})["term"])


@contextlib.contextmanager
def _locks(address: str, checkouts: list[Path]) -> Iterator[Callable[[], str]]:
    """Hold locks and claims with the client of each checkout. Yields a function that counts the lost ones."""
    with contextlib.ExitStack() as stack:
        holders = []
        for number, checkout in enumerate(checkouts):
            script = Path(__file__).with_name("overload_holder.py")
            command = [sys.executable, "-P", script, address, f"held-{number}", str(HOLDERS), str(LOCK_TTL_S)]
            settings = {**os.environ, "PYTHONPATH": str(checkout.resolve())}
            holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=settings)
            holders.append(stack.enter_context(holder))
            if not (holder.stdout and holder.stdout.readline()):
                raise RuntimeError(f"the client of {checkout} could not take its locks")
        yield lambda: f"{sum(int(one.communicate()[0]) for one in holders)} of {2 * HOLDERS * len(holders)}"


@contextlib.contextmanager
def _etcd_leases(address: str) -> Iterator[Callable[[], str]]:
    """Like `_locks`. As in ddb's client, a lease is lost if no renewal was answered within its time."""
    stop = threading.Event()

    def is_lost(lease: str, renewed_at: float) -> bool:
        while not stop.wait(max(renewed_at + LOCK_TTL_S / 3 - time.monotonic(), 0.1)):
            sent_at = time.monotonic()
            with contextlib.suppress(OSError, http.client.HTTPException):
                is_alive = etcd.call(address, "lease/keepalive", {"ID": lease}).get("result", {}).get("TTL")
                if is_alive and time.monotonic() < renewed_at + LOCK_TTL_S:
                    renewed_at = sent_at
        return time.monotonic() >= renewed_at + LOCK_TTL_S

    def count_lost() -> str:
        stop.set()
        return f"{sum(holder.result() for holder in holders)} of {len(holders)}"

    asked_at = time.monotonic()
    leases = [etcd.call(address, "lease/grant", {"TTL": LOCK_TTL_S})["ID"] for _ in range(2 * HOLDERS)]
    with ThreadPoolExecutor(len(leases)) as pool:
        holders = [pool.submit(is_lost, lease, asked_at) for lease in leases]
        try:
            yield count_lost
        finally:
            stop.set()
