"""`ddb bench`: how fast a cluster is, and whether its disks are as fast as they should be.

A single client's `put` costs a network round trip, some processing, and the time until a majority has the write on
disk. A `ping` needs no disk, so the difference between the two shows how fast the disks are. `bench/` in the repository
has more benchmarks.

Invariants:
- The benchmark writes only keys under a new random prefix, and deletes them at the end, also after Ctrl-C.
- Failed operations are left out of the throughput and the latencies. They make the exit code 1.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import secrets
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from ddb import strict_json, wire
from ddb.client.generated.client import Client, connect
from ddb.client.transport.aio_connections import dial
from ddb.client.transport.servers import new_cluster_view
from ddb.errors import DdbError, NoLeader, Timeout, Unreachable
from ddb.tools.admin import cluster_status
from ddb.tools.cli.arguments import Argument, command
from ddb.tools.cli.cluster.cluster import ask_members
from ddb.tools.cli.console import INTERRUPTED, OK, say, say_json, show_table
from ddb.tools.cli.progress import Progress
from ddb.tools.local.interrupts import Interrupts
from ddb.util.plural import plural
from ddb.util.ranges import seconds, whole

# Before it measures, the benchmark writes all its keys, in batches of up to FILL_BYTES and FILL_KEYS.
FILL_BYTES: Final = 1 << 20
FILL_KEYS: Final = 100
REPLY_BYTES_MAX: Final = 32 << 20
QUANTILES: Final = {"p50_ms": 0.5, "p95_ms": 0.95, "p99_ms": 0.99, "p99.9_ms": 0.999, "max_ms": 1.0}

# Ratings of the disks. Each row has an upper limit for how many milliseconds a put takes longer than a ping, the
# rating, and its explanation.
VERDICTS: Final = (
    (2.0, "good", "typical of an SSD"),
    (8.0, "fair", "like a slow SSD or network storage"),
    (30.0, "slow", "like a spinning disk or a busy one"),
    (float("inf"), "bad", "every write waits this long; check what else is using the disks"),
)


@dataclass(slots=True)
class Figures:
    """The measurements of one workload, such as `put` with 64 clients: its duration, latencies and errors."""

    name: str
    clients: int
    seconds: float = 0.0
    latencies_s: list[float] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)

    def to_json(self) -> dict[str, Any]:
        """The figures as JSON, for `--json`. The latencies are None if no operation succeeded."""
        ordered = sorted(self.latencies_s)
        quantiles = {
            name: round(1000 * ordered[min(int(quantile * len(ordered)), len(ordered) - 1)], 3) if ordered else None
            for name, quantile in QUANTILES.items()
        }
        rate = round(len(ordered) / self.seconds, 1) if self.seconds else 0.0
        counted = {"name": self.name, "clients": self.clients, "ops": len(ordered), "ops_per_s": rate}
        return {**counted, **quantiles, "errors": dict(self.errors)}


@command(
    Argument("--seconds TIME", "how long to measure (default: 10s)", seconds(0.5, 60), 10.0),
    Argument("--clients N", "the number of concurrent clients (default: 64)", whole(1, 256), 64),
    Argument("--value-size BYTES", "the size of each value (default: 256)", whole(0, 1 << 20), 256),
    Argument("--keys N", "the number of keys (default: 1000)", whole(1, 100_000), 1000),
    examples=("ddb bench", "ddb bench --clients 16 --seconds 5"),
    formats=("table", "json"),
    exit_codes="1 if any operation failed",
)
def bench(client: Client, args: argparse.Namespace) -> int:
    """Measure the cluster's throughput and latency.

    The benchmark writes its own keys and deletes them afterwards.
    """
    leader, addresses = _nodes(client, args)
    prefix = f"bench/{secrets.token_hex(4)}/"
    load = Load(prefix, args, leader.address, addresses)
    failure = None
    with Interrupts() as interrupts, Progress(sys.stderr) as progress, connect(addresses, discover=False) as cleaner:
        try:
            with interrupts.deferred():
                load.run(lambda: interrupts.requested, progress.show)
        except DdbError as error:
            failure = error  # what was measured so far is still shown
        finally:
            progress.show("removing the keys")
            cleaner.delete_prefix(prefix, timeout_s=args.timeout)
    disk = load.disk_ms()
    word, why = next((word, why) for most, word, why in VERDICTS if (disk or 0) < most)
    figures = [one.to_json() for one in load.figures]
    if failure is None and (failed := sum((one.errors for one in load.figures), Counter[str]())):
        failure = DdbError(f"Some operations failed: {', '.join(f'{n} {code}' for code, n in failed.items())}.")
    if args.json:
        verdict = None if disk is None else {"ms": round(disk, 3), "verdict": word}
        outcome = {"ok": True} if failure is None else {"ok": False, "message": failure.message}
        say_json({**outcome, "leader": leader.name, "nodes": len(addresses), "figures": figures, "disk": verdict})
    else:
        names = ("clients", "ops_per_s", "p50_ms", "p95_ms", "p99_ms", "max_ms")
        rows = [[one["name"], *("-" if one[name] is None else one[name] for name in names)] for one in figures]
        show_table(["LOAD", "CLIENTS", "OPS/S", "P50 MS", "P95 MS", "P99 MS", "MAX MS"], rows)
        if disk is not None:
            disks = "the disk" if len(addresses) == 1 else "a majority of disks"
            say("")
            say(f"Disks: each write waited {disk:.2f} ms for {disks}: {word} ({why}).")
    if failure is not None and not interrupts.requested:
        raise failure
    return INTERRUPTED if interrupts.requested else OK


def _nodes(client: Client, args: argparse.Namespace) -> tuple[cluster_status.View, list[str]]:
    """The leader, and the addresses of all nodes that answer. Raises a DdbError if no node knows a leader."""
    views = ask_members(client, args)
    leader = cluster_status.leader_of(views)
    for view in views:
        if leader is None and view.status and view.status.get("leader"):
            # The leader is not among the answers, so use a follower, which forwards to it.
            leader = replace(view, name=view.status["leader"]["name"])
    if leader is None:
        raise next((view.error for view in views if view.error), None) or NoLeader("There is no leader now.")
    return leader, [view.address for view in views if view.status]


class Load:
    """Runs the benchmark's workloads (ping, put, get, stale get) one after the other, on keys under `prefix`."""

    def __init__(self, prefix: str, args: argparse.Namespace, leader: str, addresses: Sequence[str]) -> None:
        self.figures: list[Figures] = []
        self._args = args
        self._leader = leader
        self._addresses = addresses
        self._prefix = prefix
        self._random = random.Random(1)

    def run(self, is_over: Callable[[], bool], show: Callable[[str], None]) -> None:
        """Write the keys, then measure each workload in turn. Stops early if `is_over()`. Raises a DdbError if the keys
        can't be written, or if a node stops answering."""
        args, total_s = self._args, self._args.seconds
        value = "v" * args.value_size
        size = max(1, min(FILL_KEYS, FILL_BYTES // (args.value_size + 64)))
        with connect(self._leader, timeout_s=args.timeout, discover=args.discover) as client:
            for first in range(0, args.keys, size):
                if is_over():
                    return
                show(f"writing {plural(args.keys, 'key')}: {first:,} done")
                numbers = range(first, min(first + size, args.keys))
                client.batch([{"op": "put", "key": f"{self._prefix}{n}", "value": value} for n in numbers])
        for name, clients, share, addresses, request in (
            ("ping", 1, 0.1, [self._leader], {"op": "ping"}),
            ("put", 1, 0.3, [self._leader], {"op": "put", "value": value}),
            ("put", args.clients, 0.2, [self._leader], {"op": "put", "value": value}),
            ("get", args.clients, 0.2, [self._leader], {"op": "get"}),
            ("stale get", args.clients, 0.2, self._addresses, {"op": "get", "read": "stale"}),
        ):
            if not is_over():
                self.figures.append(Figures(name, clients))
                show(f"{name}, {plural(clients, 'client')}")
                asyncio.run(self._measure(addresses, request, share * total_s, is_over))

    def disk_ms(self) -> float | None:
        """How much longer a put of a single client took than a ping, in the median."""
        medians_ms = {one.name: one.to_json()["p50_ms"] for one in self.figures if one.clients == 1}
        put, ping = medians_ms.get("put"), medians_ms.get("ping")
        return None if put is None or ping is None else max(0.0, put - ping)

    async def _measure(
        self, addresses: Sequence[str], request: dict[str, Any], seconds: float, is_over: Callable[[], bool]
    ) -> None:
        """Measure one workload: all clients send `request` again and again for `seconds`. Raises Timeout if a node
        stops answering, and Unreachable if a connection fails."""
        figures = self.figures[-1]
        began_at = time.perf_counter()
        end_at = began_at + seconds
        clients = (
            self._client(addresses[n % len(addresses)], request, end_at, is_over) for n in range(figures.clients)
        )
        try:
            async with asyncio.timeout(seconds + self._args.timeout):
                await asyncio.gather(*clients)
        except TimeoutError:
            raise Timeout(f"A node has not answered for {self._args.timeout:g} s.") from None
        except (OSError, EOFError) as error:
            raise Unreachable(f"The connection to a node was lost: {error}.") from None
        finally:
            figures.seconds = time.perf_counter() - began_at

    async def _client(self, address: str, request: dict[str, Any], end_at: float, is_over: Callable[[], bool]) -> None:
        """Run one client, which sends each request as soon as it has the reply to the one before, until `end_at`."""
        figures, draw, keys = self.figures[-1], self._random.random, self._args.keys
        needs_key = request["op"] != "ping"
        before, _, behind = strict_json.encode({**request, "key": "@"} if needs_key else request).partition(b"@")
        start = self._prefix.encode()
        reader = asyncio.StreamReader(REPLY_BYTES_MAX)
        protocol = asyncio.StreamReaderProtocol(reader)
        credentials = new_cluster_view(address, None, None, False, 0).credentials_for(address)
        transport = await dial(protocol, address, credentials)
        writer = asyncio.StreamWriter(transport, protocol, reader, asyncio.get_running_loop())
        try:
            if credentials is not None:
                writer.write(wire.frame(credentials.introduction))
                await reader.readexactly(int(await reader.readline()) + 1)
            while not is_over():
                sent_at = time.perf_counter()
                key = b"%b%d" % (start, draw() * keys) if needs_key else b""
                writer.write(wire.frame(before + key + behind))
                if not (head := await reader.readline()):
                    raise EOFError(f"closed by {address}")
                reply = await reader.readexactly(int(head) + 1)
                if reply.startswith(b'{"ok":true') or json.loads(reply)["ok"]:
                    figures.latencies_s.append(time.perf_counter() - sent_at)
                else:
                    figures.errors[json.loads(reply)["error"]] += 1
                if time.perf_counter() >= end_at:  # checked last, so that even a very slow run measures one request
                    break
        except ValueError, KeyError, TypeError:
            raise DdbError(f"Received an invalid response from {address}. Is it a ddb server?") from None
        finally:
            writer.close()
