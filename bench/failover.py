"""How long clients can't write after the leader was killed or frozen.

A killed process closes its connections, so the others may notice at once. A frozen one says nothing, like a host that
lost its power or its network.

What counts is the time from the last acknowledged write to the next one, at whichever node. Nobody knows which node
will lead next, so all that remain are asked at once, over and over.
"""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator
from statistics import median

from bench import databases
from bench.cluster import progress, table
from bench.comparison import Comparison
from bench.load import Client, Result
from bench.rounds import in_turn
from bench.servers import Cluster

FAULTS = {"killed": signal.SIGKILL, "frozen": signal.SIGSTOP}
WRITING_S = 0.3
NO_REPLY_S = 0.1
"""Some servers keep a request for seconds if it came while there was no leader. So it is sent again."""
RETRY_S = 0.002
GIVE_UP_S = 60.0


def write(client: Client) -> bool:
    """Write once, and return whether it succeeded. Raises OSError."""
    result = Result()
    client.send([client.codec.put(0)])
    while not client.receive(result):
        pass  # only a part of the reply has come
    return not result.errors


def failover_s(cluster: Cluster, fault: str) -> float:
    """Stop the leader with one of FAULTS, and return how long no write succeeded. Then restart the node."""
    leader = cluster.await_leader()
    assert leader.process is not None
    writer = Client(leader.address, databases.codec(cluster.name, 256))
    until = time.perf_counter() + WRITING_S
    try:
        while not write(writer) or time.perf_counter() < until:
            if time.perf_counter() > until + GIVE_UP_S:
                raise RuntimeError(f"no write has succeeded for {GIVE_UP_S:.0f} s")
        last_at = time.perf_counter()
        leader.process.send_signal(FAULTS[fault])
    finally:
        writer.socket.close()
    gap_s = _first_write([node.address for node in cluster.nodes if node is not leader], cluster.name) - last_at
    leader.kill()
    leader.start()
    cluster.await_leader()
    return gap_s


def _first_write(addresses: list[str], database: str) -> float:
    """When one of `addresses` has acknowledged a write. Raises RuntimeError."""
    written_at: list[float] = []
    give_up_at = time.perf_counter() + GIVE_UP_S

    def ask(address: str) -> None:
        while not written_at and time.perf_counter() < give_up_at:
            try:
                client = Client(address, databases.codec(database, 256))
                client.socket.settimeout(NO_REPLY_S)
                try:
                    while not written_at and time.perf_counter() < give_up_at:
                        if write(client):
                            written_at.append(time.perf_counter())
                        time.sleep(RETRY_S)
                finally:
                    client.socket.close()
            except OSError:
                time.sleep(RETRY_S)

    threads = [threading.Thread(target=ask, args=(address,), daemon=True) for address in addresses]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if not written_at:
        raise RuntimeError(f"no write has succeeded for {GIVE_UP_S:.0f} s")
    return min(written_at)


def part(comparison: Comparison) -> Iterator[str]:
    """The leader is killed or frozen."""
    options = comparison.options
    gaps_s: dict[str, dict[str, list[float]]] = {}
    comparison.stop()  # a node that restarts would replay the log of an earlier part
    clusters = comparison.clusters(comparison.makers(), comparison.workload)
    for number in range(options.failovers):
        for fault in FAULTS:
            for cluster in in_turn(clusters, number):
                gap_s = failover_s(cluster, fault)
                gaps_s.setdefault(fault, {}).setdefault(cluster.title, []).append(gap_s)
                progress(f"leader {fault}: {cluster.title} writes again after {gap_s:.3f} s")
    comparison.stop()  # the nodes that restarted are no longer warm
    rows = [
        [f"leader {fault}", *(f"{median(gaps):.3f} ({min(gaps):.3f} to {max(gaps):.3f})" for gaps in by.values())]
        for fault, by in gaps_s.items()
    ]
    yield "Failover"
    yield table(["seconds without a write", *(cluster.title for cluster in clusters)], rows)
