"""The part `watches` of the comparison: events delivered per second, when every watcher watches every key."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from bench import load
from bench.cluster import aimed
from bench.comparison import Comparison
from bench.databases import EventCounter
from bench.load import Clients, Result
from bench.rounds import Rounds, Work, require_success, without_lulls
from bench.servers import Cluster

NAMES = ("ddb", "etcd")
ROWS = {"300 watchers, 1 writer": (300, 1), "30 watchers, 64 writers": (30, 64)}
KEYS_MAX = 1_000_000  # the watched prefix covers no more


def part(comparison: Comparison) -> Iterator[str]:
    """Each watcher and each writer has its own connection to the leader."""
    makers = comparison.makers(NAMES)
    workload = comparison.workload
    clusters = comparison.clusters(makers, workload, comparison.options.rehearsal)
    rounds = Rounds()
    with without_lulls(clusters):
        for title, (watchers, writers) in ROWS.items():
            work = Work(title, replace(workload, clients=writers, keys=min(workload.keys, KEYS_MAX)))
            rounds.take_turns(clusters, [work], comparison.options.rounds, partial(_take_turn, watchers))
    yield f"Watches, with values of {workload.value_bytes:,} bytes"
    yield rounds.rates("events a second", list(makers), {"generator %": "load_cpu_percent"})


def _take_turn(watchers: int, cluster: Cluster, work: Work) -> dict[str, Any]:
    workload = aimed(work.workload, cluster, cluster.await_leader())
    with Clients(workload, 0) as connected:
        codecs: list[Any] = [client.codec for client in connected.connect(replace(workload, op="watch"), watchers)]
        requests = {codec: codec.watch() for codec in codecs}
        require_success(cluster, connected.run(1, lambda codec: requests.pop(codec, None)).errors)
        writers = {client.codec for client in connected.connect(workload, workload.clients)}

        def write(seconds: float) -> int:
            make = load.requests_of(workload, seconds)
            result = connected.run(1, lambda codec: make(codec) if codec in writers else None)
            require_success(cluster, result.errors)
            await_events(connected, [codec.events for codec in codecs], len(result.latencies_s))
            return len(result.latencies_s)

        write(workload.warm_up_s)
        began_at, cpu_before_s = time.perf_counter(), time.process_time()
        puts = write(workload.seconds)
        took_s, cpu_s = time.perf_counter() - began_at, time.process_time() - cpu_before_s
    return {"ops_per_s": watchers * puts / took_s, "load_cpu_percent": 100 * cpu_s / took_s}


def await_events(connected: Clients, counters: Sequence[EventCounter], puts: int) -> None:
    """Wait until each watcher has exactly one event for each put, and reset its count. Raises RuntimeError."""
    for counter in counters:
        give_up_at = time.monotonic() + load.NO_REPLY_S
        while counter.count < puts and time.monotonic() < give_up_at:
            connected.receive(Result(), load.NO_REPLY_S)
        if counter.count != puts:
            raise RuntimeError(f"a watcher received {counter.count:,} events for {puts:,} puts")
        counter.count = 0
