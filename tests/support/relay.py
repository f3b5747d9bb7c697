"""A user-space relay that lets a test disrupt the network between nodes, without a firewall or root privileges.

Each node listens on its own loopback address (127.0.0.11, .12, …), which is also the source address of its outgoing
connections. It advertises a port on the relay, which forwards the traffic to the node. Every connection between nodes
therefore passes through the relay, which can identify the nodes at both ends.

`cut(node)` acts like a firewall's DROP rule: connections stay open, but no data gets through. This is the hardest case
for the nodes, because they get no error. `heal` delivers the data that was held back, as TCP retransmissions would.

`slow` adds latency, by forwarding data in order after a delay. It is an alternative for kernels without netem.

`throttle` limits bandwidth. The connections between two nodes share the bandwidth evenly, and excess data waits in the
buffers of the relay and the kernel.
"""

from __future__ import annotations

import contextlib
import random
import selectors
import socket
import threading
import time
from collections import deque
from dataclasses import dataclass, field

from tests.support.harness import Cluster, NodeServer

BUFFER_BYTES_MAX = 1 << 20


@dataclass(eq=False)
class _Flow:
    """One direction of a connection, carrying bytes from `source` to `sink`."""

    source: socket.socket
    sink: socket.socket
    ends: frozenset[str]  # the host addresses of the nodes at both ends
    under_way: deque[tuple[float, bytes]] = field(default_factory=deque)  # chunks in flight, each with its arrival time
    held: bytearray = field(default_factory=bytearray)
    ended: bool = False
    sent_at: float = field(default_factory=time.monotonic)  # when this flow was last given its share of the bandwidth

    @property
    def full(self) -> bool:
        return len(self.held) + sum(len(data) for _, data in self.under_way) >= BUFFER_BYTES_MAX

    def arrive(self, now: float) -> None:
        while self.under_way and self.under_way[0][0] <= now:
            self.held += self.under_way.popleft()[1]


class Network:
    """Relays the traffic between the nodes of `cluster`. Use it as a context manager.

    The cluster must not have been started yet, and each node must have its own host address.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._nodes = {node.host: node for node in cluster.nodes}
        assert len(self._nodes) == len(cluster.nodes), "each node needs a host of its own"
        self._listeners: dict[socket.socket, NodeServer] = {}
        self._flows: dict[socket.socket, _Flow] = {}
        self._cut: set[str] = set()
        self._cut_seen: set[str] = set()
        self._changed = threading.Condition()
        self._closing = False
        self._delay_s = (0.0, 0.0)
        self._bytes_per_s = 0.0
        self._lot = random.Random(1)
        for node in cluster.nodes:
            listener = socket.create_server(("127.0.0.1", 0))
            self._listeners[listener] = node
            node.flags += ["--advertise", f"127.0.0.1:{listener.getsockname()[1]}"]
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def cut(self, *nodes: NodeServer) -> None:
        """Partition `nodes` from all other nodes. The partition takes effect before this returns."""
        with self._changed:
            self._cut = {node.host for node in nodes}
            self._changed.wait_for(lambda: self._cut_seen == self._cut, 5.0)

    def slow(self, least_s: float, most_s: float) -> None:
        """Delay each chunk of data by a random time between `least_s` and `most_s`, without reordering chunks."""
        self._delay_s = (least_s, most_s)

    def throttle(self, bytes_per_s: float) -> None:
        """Limit the bandwidth between each pair of nodes to `bytes_per_s`."""
        self._bytes_per_s = bytes_per_s

    def heal(self) -> None:
        """Remove all partitions, delays and bandwidth limits."""
        self._bytes_per_s = 0.0
        self._delay_s = (0.0, 0.0)
        self.cut()

    def __enter__(self) -> Network:
        return self

    def __exit__(self, *_: object) -> None:
        self._closing = True
        self._thread.join()
        for end in [*self._flows, *self._listeners]:
            end.close()

    def _run(self) -> None:
        while not self._closing:
            with self._changed:
                cut = self._cut_seen = set(self._cut)
                self._changed.notify_all()
            with selectors.DefaultSelector() as selector:
                for listener in self._listeners:
                    selector.register(listener, selectors.EVENT_READ)
                for source, flow in self._flows.items():
                    if not self._held_back(flow, cut) and not flow.ended and not flow.full:
                        selector.register(source, selectors.EVENT_READ)
                ready = [key.fileobj for key, _ in selector.select(0.001 if any(self._delay_s) else 0.01)]
            for end in ready:
                if end in self._listeners:
                    self._accept(end, self._listeners[end])  # type: ignore[index, arg-type]
                elif end in self._flows:
                    self._receive(self._flows[end])  # type: ignore[index]
            now = time.monotonic()
            for flow in list(self._flows.values()):
                flow.arrive(now)
                if not self._held_back(flow, cut):
                    self._send(flow)

    def _held_back(self, flow: _Flow, cut: set[str]) -> bool:
        """Return whether `flow` crosses the partition, meaning that exactly one of its two nodes is in `cut`."""
        return len(flow.ends & cut) == 1 and len(flow.ends) == 2

    def _accept(self, listener: socket.socket, node: NodeServer) -> None:
        with contextlib.suppress(OSError):
            near, (host, _) = listener.accept()
            try:
                far = socket.create_connection((node.host, node.port), timeout=1.0)
            except OSError:
                near.close()
                return
            for end in (near, far):
                end.setblocking(False)
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            ends = frozenset({host, node.host} & self._nodes.keys())
            self._flows[near] = _Flow(near, far, ends)
            self._flows[far] = _Flow(far, near, ends)

    def _receive(self, flow: _Flow) -> None:
        try:
            data = flow.source.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        flow.ended = not data
        arrives_at = time.monotonic() + self._lot.uniform(*self._delay_s)
        if flow.under_way:
            arrives_at = max(arrives_at, flow.under_way[-1][0])
        flow.under_way.append((arrives_at, data))

    def _share(self, flow: _Flow) -> int:
        """Return the number of bytes that `flow` may forward now."""
        before, flow.sent_at = flow.sent_at, time.monotonic()
        if not self._bytes_per_s or not flow.held:
            return len(flow.held)
        rivals = sum(other.ends == flow.ends and bool(other.held) for other in self._flows.values())
        return int((flow.sent_at - before) * self._bytes_per_s / rivals)

    def _send(self, flow: _Flow) -> None:
        try:
            if share := self._share(flow):
                del flow.held[: flow.sink.send(flow.held[:share])]
        except BlockingIOError:
            return
        except OSError:
            flow.held.clear()
            flow.under_way.clear()
            flow.ended = True
        if flow.ended and not flow.held and not flow.under_way:
            for end in (flow.source, flow.sink):
                self._flows.pop(end, None)
                end.close()
