"""A load generator: each client sends a request, waits for the reply, and sends the next one.

    python -m bench.load --server 127.0.0.1:8050 --clients 64 --op put --seconds 5

Such a closed loop asks a slow server less often. So a stall shows in the maximum latency and hardly in the percentiles.
The benchmarks of etcd and ZooKeeper work in the same way.

Requests are prepared as far as possible, and replies are not decoded unless they are errors. The figures tell how much
of a core the generator took: near 100 % it measures itself, and `--processes` divides the clients among several.
"""

from __future__ import annotations

import argparse
import multiprocessing
import random
import resource
import select
import socket
import ssl
import struct
import sys
import threading
import time
from array import array
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any

from bench import databases, interpreter
from bench.databases import Codec
from bench.servers import processes_cpu_s, run_command
from ddb import wire
from ddb.security.credentials import Credentials

FILL_CLIENTS = 16
FILL_KEYS = 50_000  # so many are put again if a server was too busy for one of them
FILL_ATTEMPTS = 6
FILL_PIPELINE = 32  # if a request puts only one key
NO_REPLY_S = 20.0
RECEIVE_BYTES = 100 << 10  # for more, the allocator would ask the kernel each time
SPARE_DESCRIPTORS = 128
SPAWN_S = 1.0  # for several processes to start and connect
QUANTILES = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999}


class NoReply(RuntimeError):
    """Requests are open, and no server has answered for NO_REPLY_S."""


@dataclass(frozen=True, slots=True)
class Workload:
    """What the clients do. They are divided among the `servers`, and draw from `keys` keys uniformly."""

    servers: tuple[str, ...] = ()
    database: str = "ddb"
    op: str = "put"
    clients: int = 64
    pipeline: int = 1
    value_bytes: int = 256
    keys: int = 10_000
    batch_keys: int = 100  # of a batch or a listing
    seconds: float = 5.0
    warm_up_s: float = 1.0
    processes: int = 1
    credentials: str = ""  # the file, for a secured cluster of ddb
    tls: bool = False  # credentials imply it
    node_pids: tuple[int, ...] = ()  # the processes whose processor time is measured


@dataclass(slots=True)
class Result:
    """The latencies of the requests that succeeded, and the number of errors by their code."""

    latencies_s: array[float] = field(default_factory=lambda: array("d"))
    errors: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    cpu_s: float = 0.0
    nodes_cpu_s: float = 0.0
    warm_up_requests: int = 0

    def figures(self) -> dict[str, Any]:
        """Requests a second, latencies in milliseconds, errors, the generator's share of a core, and the processor time
        for a request. That leaves out the warm-up and the handshakes."""
        ordered = sorted(self.latencies_s) or [float("nan")]
        quantiles = {name: ordered[int(share * len(ordered))] for name, share in QUANTILES.items()}
        return {
            "ops_per_s": round(len(self.latencies_s) / self.seconds, 1),
            **{f"{name}_ms": round(1000 * latency, 3) for name, latency in quantiles.items()},
            "max_ms": round(1000 * ordered[-1], 3),
            "requests": len(self.latencies_s) + self.warm_up_requests,
            "errors": dict(self.errors),
            "load_cpu_percent": round(100 * self.cpu_s / self.seconds),
            "load_cpu_us": round(1e6 * self.cpu_s / len(ordered), 1),
            **({"nodes_cpu_us": round(1e6 * self.nodes_cpu_s / len(ordered), 1)} if self.nodes_cpu_s else {}),
        }


class Client:
    """One connection and the times at which its open requests were sent."""

    def __init__(self, address: str, codec: Codec, credentials: str = "", tls: bool = False) -> None:
        host, _, port = address.rpartition(":")
        host = host.strip("[]")
        self.socket = socket.create_connection((host, int(port)), NO_REPLY_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.codec = codec
        self._sent_at: deque[float] = deque()
        self._rest = b""
        self._write: Callable[[bytes], int] = self.socket.send
        self._read: Callable[[int], bytes] = self.socket.recv
        if credentials:
            self._authenticate(Credentials.load(credentials), host)
        elif tls:
            self._encrypt(databases.unverified_tls("h2"), host)
        codec.greet(self.socket)
        # The kernel keeps the timeout. Python would make one more system call before each send and receive.
        self.socket.settimeout(None)
        for option in (socket.SO_SNDTIMEO, socket.SO_RCVTIMEO):
            self.socket.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", int(NO_REPLY_S), 0))

    def _encrypt(self, context: ssl.SSLContext, host: str) -> None:
        self.socket = encrypted = context.wrap_socket(self.socket, server_hostname=host)
        # `sendall` and `recv` of an SSLSocket do the same, through more layers of Python.
        self._write = encrypted.write
        self._read = encrypted.read

    def _authenticate(self, credentials: Credentials, host: str) -> None:
        self._encrypt(credentials.context(), host)
        self.send([wire.frame(credentials.introduction)])
        result = Result()
        while not self.receive(result):
            pass  # only a part of the reply has come
        if result.errors:
            raise RuntimeError(f"the server refuses the credentials: {dict(result.errors)}")

    def send(self, requests: list[bytes]) -> None:
        """Send `requests` together."""
        now = time.perf_counter()
        self._sent_at.extend([now] * len(requests))
        data = b"".join(requests)
        sent = self._write(data)
        if sent < len(data):
            self.socket.sendall(memoryview(data)[sent:])

    def receive(self, result: Result) -> int:
        """Add the replies that have come to `result`, and return their number."""
        data = self._read(RECEIVE_BYTES)
        if not data:
            raise ConnectionError("a server has closed a connection")
        errors, self._rest = self.codec.replies(self._rest + data)
        if self.codec.due:
            self.socket.sendall(self.codec.due)
            self.codec.due = b""
        now = time.perf_counter()
        for error in errors:
            sent_at = self._sent_at.popleft()
            if error:
                result.errors[error] += 1
            else:
                result.latencies_s.append(now - sent_at)
        return len(errors)

    def close(self) -> None:
        """Close the connection."""
        try:
            self.socket.sendall(self.codec.goodbye)
        except OSError:
            pass  # the server has closed it already
        self.socket.close()


class Clients:
    """Connections that one thread serves. They are closed at the end of the `with` block."""

    def __init__(self, workload: Workload, count: int) -> None:
        self._clients: dict[int, Client] = {}
        # `selectors` makes an object for each event, which costs as much as a request.
        self._poller = select.epoll() if hasattr(select, "epoll") else select.poll()
        self.connect(workload, count)

    def connect(self, workload: Workload, count: int) -> list[Client]:
        """Add `count` connections, and return them."""
        _allow_descriptors(len(self._clients) + count + SPARE_DESCRIPTORS)
        added = []
        for number in range(count):
            address = workload.servers[number % len(workload.servers)]
            codec = databases.codec(workload.database, workload.value_bytes, workload.op)
            client = Client(address, codec, workload.credentials, workload.tls)
            self._clients[client.socket.fileno()] = client
            self._poller.register(client.socket.fileno(), select.POLLIN)
            added.append(client)
        return added

    def receive(self, result: Result, timeout_s: float) -> None:
        """Wait up to `timeout_s` for data, and add any replies to `result`."""
        ready = self._poller.poll(timeout_s if hasattr(select, "epoll") else 1000 * timeout_s)
        for descriptor, _ in ready:
            self._clients[descriptor].receive(result)

    def run(self, pipeline: int, make: Callable[[Codec], bytes | None]) -> Result:
        """Keep `pipeline` requests of each client open until `make` returns None, and then await the last replies."""
        result = Result()
        began, cpu_began = time.perf_counter(), time.process_time()
        heard_at = began
        open_requests = sum(self._send(client, pipeline, make) for client in self._clients.values())
        while open_requests:
            for descriptor, _ in self._poller.poll(NO_REPLY_S):  # poll takes milliseconds, so it looks more often
                client = self._clients[descriptor]
                answered = client.receive(result)
                open_requests += self._send(client, answered, make) - answered
                heard_at = time.perf_counter()
            if time.perf_counter() - heard_at > NO_REPLY_S:
                raise NoReply(f"no server has answered for {NO_REPLY_S:.0f} s")
        result.seconds, result.cpu_s = time.perf_counter() - began, time.process_time() - cpu_began
        return result

    def _send(self, client: Client, count: int, make: Callable[[Codec], bytes | None]) -> int:
        requests = [request for _ in range(count) if (request := make(client.codec)) is not None]
        if requests:
            client.send(requests)
        return len(requests)

    def __enter__(self) -> Clients:
        return self

    def __exit__(self, *_: object) -> None:
        for client in self._clients.values():
            client.close()


def _allow_descriptors(count: int) -> None:
    """Raise this process's limit of open files, which is 1,024 in many shells."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < count:
        resource.setrlimit(
            resource.RLIMIT_NOFILE, (count if hard == resource.RLIM_INFINITY else min(count, hard), hard)
        )


def fill(workload: Workload) -> None:
    """Put every key once, or more often if the servers are overloaded. Raises RuntimeError if that fails."""
    clients = FILL_CLIENTS
    for first in range(0, workload.keys, FILL_KEYS):
        for attempt in range(1, FILL_ATTEMPTS + 1):
            errors = _put_keys(workload, first, min(first + FILL_KEYS, workload.keys), clients)
            if not errors:
                break
            if attempt == FILL_ATTEMPTS or not errors.keys() <= {"overloaded", "timeout"}:
                raise RuntimeError(f"the keys could not be put: {dict(errors)}")
            clients = max(1, clients // 2)  # on a slow machine, so many batches wait too long for their turn


def _put_keys(workload: Workload, first: int, end: int, count: int) -> Counter[str]:
    """Put the keys with the numbers from `first` to before `end`, with `count` clients. Returns the errors."""
    size = databases.codec(workload.database, workload.value_bytes).batch_keys_max
    starts = iter(range(first, end, size))

    def next_batch(codec: Codec) -> bytes | None:
        start = next(starts, None)
        return None if start is None else codec.batch(start, min(size, end - start))

    with Clients(workload, count) as clients:
        return clients.run(FILL_PIPELINE if size == 1 else 1, next_batch).errors


def run(workload: Workload) -> Result:
    """Put `workload` on its servers, and return what was measured after the warm-up."""
    count = min(workload.processes, workload.clients)
    if count == 1:
        return _measure(workload, workload.clients, 0.0)
    shares = [workload.clients * (i + 1) // count - workload.clients * i // count for i in range(count)]
    start_at = time.time() + SPAWN_S
    with ProcessPoolExecutor(count, multiprocessing.get_context("spawn")) as pool:
        try:
            parts = list(pool.map(_measure, [workload] * count, shares, [start_at] * count))
        except BaseException:
            for process in multiprocessing.active_children():
                process.kill()
            raise
    total = Result(seconds=max(part.seconds for part in parts), cpu_s=sum(part.cpu_s for part in parts))
    total.nodes_cpu_s = max(part.nodes_cpu_s for part in parts)  # all have watched the same nodes
    for part in parts:
        total.latencies_s.extend(part.latencies_s)
        total.errors.update(part.errors)
        total.warm_up_requests += part.warm_up_requests
    return total


def run_until(workload: Workload, ended: threading.Event) -> Result:
    """Like `run`, in this process and without a warm-up, but it stops early when `ended` is set."""
    make = requests_of(workload, workload.seconds)
    with Clients(workload, workload.clients) as connected:
        return connected.run(workload.pipeline, lambda codec: None if ended.is_set() else make(codec))


def _measure(workload: Workload, clients: int, start_at: float) -> Result:
    """Measure with `clients` in this process, from `start_at` on."""
    with Clients(workload, clients) as connected:
        time.sleep(max(0.0, start_at - time.time()))
        warm_up = connected.run(workload.pipeline, requests_of(workload, workload.warm_up_s))
        before_s = processes_cpu_s(workload.node_pids)
        result = connected.run(workload.pipeline, requests_of(workload, workload.seconds))
        result.nodes_cpu_s = processes_cpu_s(workload.node_pids) - before_s
    result.warm_up_requests = len(warm_up.latencies_s)
    return result


def requests_of(workload: Workload, seconds: float) -> Callable[[Codec], bytes | None]:
    """A function that makes the next request, for `seconds` from now."""
    draw = random.random
    keys = workload.keys
    end = time.perf_counter() + seconds

    def make(codec: Codec) -> bytes | None:
        if time.perf_counter() >= end:
            return None
        request: Callable[..., bytes] = getattr(codec, workload.op)
        if workload.op in {"batch", "listing"}:
            return request(int(draw() * (keys - workload.batch_keys + 1)), workload.batch_keys)
        number = int(draw() * keys)
        if workload.op == "transaction":
            return request(number, (number + keys // 2) % keys)  # etcd refuses to put the same key twice
        return request(number)

    return make


def add_options(parser: argparse.ArgumentParser, seconds: float = 5.0) -> None:
    """Add the options that all benchmarks have."""
    parser.add_argument("--seconds", type=float, default=seconds, help="for each figure (default %(default)s)")
    parser.add_argument(
        "--warm-up", type=float, default=1.0, metavar="SECONDS", help="before each (default %(default)s)"
    )
    parser.add_argument("--value-size", type=int, default=256, metavar="BYTES", help="(default %(default)s)")
    parser.add_argument("--keys", type=int, default=10_000, help="different keys (default %(default)s)")
    parser.add_argument("--pipeline", type=int, default=1, help="open requests of each client (default %(default)s)")
    parser.add_argument("--processes", type=int, default=1, help="of the load generator (default %(default)s)")


def workload_of(options: argparse.Namespace) -> Workload:
    """The workload that the options of `add_options` describe. Raises ValueError."""
    o = options
    if min(o.value_size, o.keys, o.pipeline, o.processes) < 1 or o.seconds <= 0 or o.warm_up < 0:
        raise RuntimeError("all numbers must be positive")
    return Workload(
        value_bytes=o.value_size, keys=o.keys, batch_keys=min(100, o.keys), seconds=o.seconds, warm_up_s=o.warm_up,
        pipeline=o.pipeline, processes=o.processes,
    )  # fmt: skip


def main() -> None:
    """Put load on servers that run already, and print the figures."""
    parser = argparse.ArgumentParser(prog="python -m bench.load", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--server", required=True, metavar="HOST:PORT,…", help="the clients are divided among them")
    parser.add_argument("--database", choices=databases.NAMES, default="ddb")
    parser.add_argument("--op", choices=databases.OPS, default="put")
    parser.add_argument("--clients", type=int, default=64)
    add_options(parser)
    options = parser.parse_args()
    workload = replace(
        workload_of(options), servers=tuple(options.server.split(",")), database=options.database, op=options.op,
        clients=options.clients,
    )  # fmt: skip
    interpreter.warn()
    fill(workload)
    for name, figure in run(workload).figures().items():
        print(f"{name:<18}{figure}")


if __name__ == "__main__":
    sys.exit(run_command("bench.load", main))
