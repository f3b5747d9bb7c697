"""The parts `small`, `many` and `large` of the comparison: puts and gets a second, from the load generator."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from bench.comparison import NODES, Comparison, clients
from bench.databases import ddb, etcd, zookeeper
from bench.join import QUIET
from bench.load import Workload
from bench.rounds import Rounds, Work

LARGE_VALUE_BYTES = 64 << 10
LARGE_VALUES = 1000
LARGE_VALUE_CLIENTS = 16
# Rounds of puts take so many times longer with many keys and with large values, so that they include checkpoints.
MANY_KEYS_ROUND = 12
LARGE_VALUES_ROUND = 6
PEERS = (etcd.Cluster.title, zookeeper.Cluster.title)
WITH_TLS = {ddb.Cluster: ddb.SecuredCluster, etcd.Cluster: etcd.TlsCluster}


def small(comparison: Comparison) -> Iterator[str]:
    """Few small keys. ddb and etcd also run with TLS, and ddb's clients are then an ordinary user."""
    options, workload = comparison.options, comparison.workload
    most = max(options.clients)
    works = [
        Work(f"{op}, {clients(count)}", replace(workload, op=op, clients=count))
        for op in ("put", "get")
        for count in options.clients
    ]
    works += [
        Work(f"{title} at a follower, {clients(most)}", replace(workload, op=op, clients=most), at_follower=True)
        for title, op in (("get", "get"), ("stale get", "stale"))
    ]
    makers = comparison.makers()
    plain_of = {}
    for plain, secured in WITH_TLS.items():
        if plain.title in makers:
            makers[secured.title] = partial(secured, NODES, options.dir)
            plain_of[secured.title] = plain.title
    rounds = Rounds.of(comparison.clusters(makers, workload, options.rehearsal), works, options.rounds)
    title = f"{workload.keys:,} keys of {workload.value_bytes:,} bytes"
    comparison.ratios[title] = rounds.ratios(ddb.Cluster.title, PEERS)
    yield title
    yield rounds.table(list(comparison.makers()))
    if plain_of:
        yield "With TLS"
        yield rounds.table(list(plain_of), plain=list(plain_of.values()))
        yield "The processor time that TLS costs"
        yield rounds.tls_costs(plain_of)


def writes(comparison: Comparison) -> Iterator[str]:
    """Only writes to few small keys, for comparing two checkouts of ddb."""
    options, workload = comparison.options, comparison.workload
    most = max(options.clients)
    works = [
        Work(f"put, {clients(most)}", replace(workload, clients=most)),
        Work(f"batch of {workload.batch_keys} puts, 4 clients", replace(workload, op="batch", clients=4)),
    ]
    makers = comparison.makers(["ddb"])
    rounds = Rounds.of(comparison.clusters(makers, workload, options.rehearsal), works, options.rounds)
    yield f"Writes to {workload.keys:,} keys of {workload.value_bytes:,} bytes"
    yield rounds.table(list(makers), with_costs=True)


def many(comparison: Comparison) -> Iterator[str]:
    """Many small keys. The gets follow a rest, in which ddb writes the checkpoints that the puts have made due."""
    options = comparison.options
    workload = replace(comparison.workload, keys=options.many_keys, clients=max(options.clients))
    title = f"{workload.keys:,} keys of {workload.value_bytes:,} bytes"
    rehearsal_s = options.rehearsal / 3  # putting all keys is most of the rehearsal
    return _with_costs(comparison, title, workload, rehearsal_s, MANY_KEYS_ROUND, rest_s=QUIET * workload.seconds)


def large(comparison: Comparison) -> Iterator[str]:
    """Large values."""
    keys = min(comparison.workload.keys, LARGE_VALUES)
    workload = replace(comparison.workload, keys=keys, value_bytes=LARGE_VALUE_BYTES, clients=LARGE_VALUE_CLIENTS)
    title = f"{keys:,} keys of {LARGE_VALUE_BYTES >> 10} KiB"
    return _with_costs(comparison, title, workload, comparison.options.rehearsal, LARGE_VALUES_ROUND)


def _with_costs(
    comparison: Comparison, title: str, workload: Workload, rehearsal_s: float, put_round: int, rest_s: float = 0.0
) -> Iterator[str]:
    puts = Work(f"put, {clients(workload.clients)}", replace(workload, seconds=put_round * workload.seconds))
    gets = Work(f"get, {clients(workload.clients)}", replace(workload, op="get"))
    makers = comparison.makers()
    comparison.stop()  # or earlier work would count as memory
    clusters = comparison.clusters(makers, workload, rehearsal_s)
    rounds = Rounds.of(clusters, [puts], comparison.options.rounds)
    time.sleep(rest_s)
    rounds.measure(clusters, [gets], comparison.options.rounds)
    comparison.ratios[title] = rounds.ratios(ddb.Cluster.title, PEERS)
    yield title
    yield rounds.table(list(makers), with_costs=True)
