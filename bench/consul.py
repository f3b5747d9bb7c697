"""Measures `ddb consul` with many blocking queries waiting: its memory, its idle load, and how fast a query wakes.

python -m bench.consul --queries 1000
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import random
import re
import selectors
import socket
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from bench import databases, interpreter, machine
from bench.cluster import progress, table
from bench.servers import READY_TIMEOUT_S, Cluster, Server, free_ports, run_command
from ddb.net.limits import raise_descriptor_limit

COLUMNS = ("queries wait for", "changes", "peak MiB", "idle", "p50 ms", "p99 ms", "max ms")
GOALS = ("goal", "", "< 150", "nearly 0 %", "", "", "< 100")
TIMEOUT_S = 60.0
PAUSE_S_MAX = 0.04  # between changes, so that they meet whatever the gateway does periodically
QUIET_S = 0.2


class Connection:
    """An HTTP connection to the gateway. It reads with few instructions, because the time to do so counts."""

    def __init__(self, address: str) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), TIMEOUT_S)
        self.reply = b""
        self._address = address

    def send(self, method: str, target: str, body: str = "") -> None:
        """Send a request for `target`, below /v1/kv/."""
        self.reply = b""
        head = f"{method} /v1/kv/{target} HTTP/1.1\r\nHost: {self._address}\r\nContent-Length: {len(body)}\r\n\r\n"
        self.socket.sendall((head + body).encode())

    def receive(self) -> bool:
        """Read once, and return whether the reply is complete. Raises RuntimeError unless it is 200 or 404."""
        data = self.socket.recv(1 << 16)
        if not data:
            raise RuntimeError("the gateway closed a connection")
        self.reply += data
        head, is_whole, body = self.reply.partition(b"\r\n\r\n")
        if not is_whole or len(body) < _header(head, b"content-length"):
            return False
        if head[9:12] not in (b"200", b"404"):
            raise RuntimeError(f"the gateway answered {self.reply!r}")
        return True

    def finish(self) -> None:
        """Wait for the complete reply."""
        while not self.receive():
            pass


def _header(reply: bytes, name: bytes) -> int:
    found = re.search(rb"\r\n%b: *(\d+)" % name, reply, re.IGNORECASE)
    if not found:
        raise RuntimeError(f"the gateway answered without {name.decode()}: {reply!r}")
    return int(found[1])


class Query(Connection):
    """A blocking query. A write to `key` wakes it."""

    def __init__(self, address: str, key: str, is_prefix: bool) -> None:
        super().__init__(address)
        self.key = key
        self._target = f"{key.rpartition('/')[0]}/?recurse&" if is_prefix else f"{key}?"
        self.send("GET", f"{self._target}index=0")
        self.finish()

    def arm(self) -> None:
        """Wait for what follows the last reply."""
        self.send("GET", f"{self._target}index={_header(self.reply, b'x-consul-index')}&wait=10m")


@contextlib.contextmanager
def running_gateway(cluster: Cluster) -> Iterator[Server]:
    """A new gateway of `cluster`."""
    (port,) = free_ports(1)
    servers = ",".join(node.address for node in cluster.nodes)
    command = [sys.executable, "-m", "ddb", "consul", "--port", str(port), "--server", servers]
    gateway = Server("gateway", command, cluster.directory, port)
    gateway.start()
    try:
        deadline = time.monotonic() + READY_TIMEOUT_S
        while not _listens(gateway):
            gateway.check()
            if time.monotonic() > deadline:
                raise RuntimeError(f"the gateway did not listen within {READY_TIMEOUT_S:.0f} s")
            time.sleep(0.02)
        yield gateway
    finally:
        gateway.kill()


def _listens(gateway: Server) -> bool:
    with contextlib.suppress(ConnectionRefusedError):
        Connection(gateway.address).socket.close()
        return True
    return False


def load_during(gateway: Server, seconds: float) -> float:
    """Sleep, and return the share of one core that the gateway used meanwhile."""
    before_s, began_s = gateway.cpu_s(), time.monotonic()
    time.sleep(seconds)
    return (gateway.cpu_s() - before_s) / (time.monotonic() - began_s)


def settle(gateway: Server) -> None:
    """Give the gateway time to take in the queries. It doesn't say when it has, but its load falls."""
    deadline = time.monotonic() + TIMEOUT_S
    while load_during(gateway, QUIET_S) > 0.1 and time.monotonic() < deadline:
        pass


def change(writer: Connection, woken: Sequence[Query], selector: selectors.BaseSelector) -> list[float]:
    """Write the key of the queries `woken`, and return how long each took to answer. Then they wait again.

    Raises RuntimeError if an answer is missing or lacks the new value, or if another query answers."""
    value = f"{random.getrandbits(64):016x}"
    waiting = set(woken)
    latencies_s = []
    began_s = time.perf_counter()
    writer.send("PUT", woken[0].key, value)
    while waiting:
        ready = selector.select(TIMEOUT_S)
        if not ready:
            raise RuntimeError(f"a query for {woken[0].key} did not wake within {TIMEOUT_S:.0f} s")
        for selected, _ in ready:
            query: Query = selected.data
            if query not in waiting:
                raise RuntimeError(f"a query for {query.key} woke without a change")
            if query.receive():
                latencies_s.append(time.perf_counter() - began_s)
                waiting.remove(query)
    writer.finish()
    for query in woken:
        if base64.b64encode(value.encode()) not in query.reply:
            raise RuntimeError(f"a query for {query.key} woke without the new value")
        query.arm()
    return latencies_s


def measure(gateway: Server, count: int, is_shared: bool, changes: int, idle_s: float) -> list[str]:
    """The cells of one row. If `is_shared`, all queries wait for one key. Otherwise each has its own, and in turn they
    wait for a key that exists, a key that is missing, and a prefix."""
    with contextlib.ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        writer = Connection(gateway.address)
        stack.enter_context(writer.socket)
        by_key: dict[str, list[Query]] = {}
        for number in range(count):
            kind = "shared" if is_shared else ("key", "missing", "prefix")[number % 3]
            key = kind if is_shared else f"{kind}/{number}/k"
            if kind != "missing" and key not in by_key:
                writer.send("PUT", key, "first")
                writer.finish()
            query = Query(gateway.address, key, kind == "prefix")
            selector.register(stack.enter_context(query.socket), selectors.EVENT_READ, query)
            by_key.setdefault(key, []).append(query)
            query.arm()
        settle(gateway)
        idle = load_during(gateway, idle_s)
        latencies_s = []
        for woken in random.choices(list(by_key.values()), k=changes):
            latencies_s += change(writer, woken, selector)
            if is_shared:
                settle(gateway)
            time.sleep(random.uniform(0, PAUSE_S_MAX))
    latencies_s.sort()
    shown_s = [latencies_s[int(share * len(latencies_s))] for share in (0.5, 0.99)] + latencies_s[-1:]
    return [str(changes), str(gateway.peak_mib()), f"{100 * idle:.1f} %", *(f"{1000 * one:.1f}" for one in shown_s)]


def rows_of(cluster: Cluster, queries: int, changes: int, idle_s: float) -> list[list[str]]:
    """Rows for `COLUMNS`, each with a new gateway. A row whose queries share one key makes a tenth of `changes`."""
    raise_descriptor_limit()
    rows = []
    for title, is_shared in {"keys and prefixes": False, "the same key": True}.items():
        progress(title)
        count = max(1, changes // 10) if is_shared else changes
        with running_gateway(cluster) as gateway:
            rows.append([title, *measure(gateway, queries, is_shared, count, idle_s)])
    return rows


def main() -> None:
    """Start a cluster, measure it, and print a table."""
    parser = argparse.ArgumentParser(prog="python -m bench.consul", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--queries", type=int, default=1000, help="that wait at a time (default %(default)s)")
    parser.add_argument(
        "--changes", type=int, default=500, help="a tenth of them if all wait for one key (default %(default)s)"
    )
    parser.add_argument("--seconds", type=float, default=10.0, help="of idling (default %(default)s)")
    parser.add_argument("--dir", type=Path, help="put the data on this disk (default: a temporary directory)")
    options = parser.parse_args()
    if min(options.queries, options.changes) < 1:
        parser.error("--queries and --changes must be at least 1")
    interpreter.warn()
    print(f"{options.queries:,} blocking queries; {machine.describe(options.dir)}\n")
    with databases.cluster("ddb")(options.nodes, options.dir) as cluster:
        rows = rows_of(cluster, options.queries, options.changes, options.seconds)
    print(table(COLUMNS, [*rows, GOALS]))


if __name__ == "__main__":
    sys.exit(run_command("bench.consul", main))
