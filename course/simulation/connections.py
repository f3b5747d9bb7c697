"""In-memory TCP: listening ports, and connections between two endpoints (`End`).

Invariants:
- The bytes on a connection arrive in order, no matter how long each packet is delayed.
- When an endpoint closes or its process dies, the other endpoint reads EOF, and its second write after that fails.
"""

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf

from course.simulation.scheduler import Owner, Task, scheduler

LATENCY_S = 0.0005
FLOOD_GAP_S = 0.005  # identical requests that are less than this far apart count as a flood
# Maps the length of a flood to the delay per request. The first delay is short, so that the flood stays noticeable.
FLOOD_DELAYS_S = {1: 0.0, 20: 0.015, 120: 0.05}
FIRST_DESCRIPTOR = 100_000  # higher than any real file descriptor
FIRST_FREE_PORT = 40_000


@dataclass(eq=False, slots=True)
class Packet:
    """Bytes in flight from an endpoint to its peer."""

    start: End
    data: bytes
    due_at: float
    then: Callable[[], object] | None
    label: object = None  # becomes the `cause` of the task that reads the packet
    is_lost: bool = False


class End:
    """One endpoint of a connection, or a listening port."""

    def __init__(self, owner: Owner) -> None:
        self.owner = owner
        self.descriptor = next(network.descriptors)
        self.port = 0
        self.peer: End | None = None
        self.inbox = bytearray()
        self.backlog: list[End] = []  # connections waiting to be accepted
        self.is_at_end = False  # no more bytes will arrive
        self.is_broken = False  # no more bytes can be sent
        self.is_closed = False
        self.waiters: list[Task] = []
        # Called when something arrives. Used for endpoints that have no task waiting on them.
        self.on_arrival: Callable[[], object] | None = None
        self.send: Callable[[bytes], object] = self.transmit  # the driver may replace this to intercept data
        self.latency_s = LATENCY_S
        self.label: object = None  # the label of the last packet that arrived
        self._under_way: list[Packet] = []
        network.ends[self.descriptor] = self

    def is_readable(self) -> bool:
        """Return whether `recv` or `accept` would return immediately."""
        return bool(self.inbox or self.backlog or self.is_at_end)

    def transmit(self, data: bytes, delay_s: float = 0.0, then: Callable[[], object] | None = None) -> Packet:
        """Send bytes to the peer, or EOF if `data` is empty. Call `then` on arrival if the peer is still open."""
        if data and self.peer and self.peer.port in network.listeners and self.owner is not scheduler.driver:
            delay_s += network.congestion_s(self.owner, self.peer.port, data)
        packet = Packet(self, data, scheduler.now + self.latency_s + delay_s, then)
        if self._under_way and self._under_way[-1].due_at < inf:
            packet.due_at = max(packet.due_at, self._under_way[-1].due_at)
        self._under_way.append(packet)
        scheduler.call_at(packet.due_at, self._deliver_next)
        return packet

    def hurry(self, packet: Packet) -> None:
        """Deliver a packet now, right after any packets that were sent before it."""
        network.complete(self)
        for earlier in self._under_way[: self._under_way.index(packet) + 1]:
            earlier.due_at = scheduler.now
        for _ in self._under_way:  # later packets may have been queued behind this one
            scheduler.call_at(scheduler.now, self._deliver_next)

    def _deliver_next(self) -> None:
        # The packet may have been delivered early by `hurry`, or may still be held back.
        if not self._under_way or self._under_way[0].due_at > scheduler.now:
            return
        packet, peer = self._under_way.pop(0), self.peer
        if peer is None or peer.is_closed or peer.is_at_end:
            self.is_broken = packet.is_lost = True
            return
        peer.inbox += packet.data
        peer.is_at_end = not packet.data
        if packet.data:
            peer.label = packet.label
        if packet.then is not None:
            packet.then()
        peer.notify()

    def notify(self) -> None:
        """Wake the tasks that are waiting for something to arrive, and call `on_arrival`."""
        if self.waiters or self.owner.busy_tasks:
            scheduler.wake(self.waiters + self.owner.busy_tasks)
        if self.on_arrival is not None:
            self.on_arrival()

    def close(self) -> None:
        """Close the connection, or stop listening."""
        if self.is_closed:
            return
        self.is_closed = True
        del network.ends[self.descriptor]
        if network.listeners.get(self.port) is self:
            del network.listeners[self.port]
        if self.peer is not None and not self.peer.is_closed:
            self.send(b"")
        for end in self.backlog:
            end.close()


class Network:
    """Tracks all open endpoints."""

    def __init__(self) -> None:
        self.ends: dict[int, End] = {}  # keyed by file descriptor
        self.listeners: dict[int, End] = {}  # keyed by port
        self.descriptors = itertools.count(FIRST_DESCRIPTOR)
        self.free_ports = itertools.count(FIRST_FREE_PORT)
        self.on_connect: Callable[[End, End], object] = lambda caller, callee: None
        self._connecting: dict[End, tuple[End, End]] = {}  # maps a caller to its listener and callee
        self._last_sent: dict[tuple[Owner, int], tuple[bytes, int, float, float]] = {}

    def congestion_s(self, sender: Owner, port: int, data: bytes) -> float:
        """Return the delay for a request.

        A flood of identical requests is throttled, because each virtual second of it would take a real second to
        simulate.
        """
        last, count, delay_s, last_at = self._last_sent.get((sender, port), (b"", 0, 0.0, 0.0))
        count = count + 1 if data == last and scheduler.now < last_at + FLOOD_GAP_S else 1
        delay_s = FLOOD_DELAYS_S.get(count, delay_s)
        self._last_sent[sender, port] = data, count, delay_s, scheduler.now + delay_s
        return delay_s

    def connect(self, caller: End, port: int) -> bool:
        """Connect an endpoint to a port. Return whether anything is listening on that port."""
        listener = self.listeners.get(port)
        if listener is None:
            return False
        callee = End(listener.owner)
        caller.peer, callee.peer, callee.port = callee, caller, port
        self.on_connect(caller, callee)
        self._connecting[caller] = listener, callee
        scheduler.call_at(scheduler.now + LATENCY_S, partial(self.complete, caller))
        return True

    def complete(self, caller: End) -> None:
        """Add a new connection to its listener's backlog, unless that has already happened."""
        if caller not in self._connecting:
            return
        listener, callee = self._connecting.pop(caller)
        if listener.is_closed:
            callee.close()
        else:
            listener.backlog.append(callee)
            listener.notify()

    def serve(self, answer: Callable[[bytes], bytes]) -> int:
        """Listen on a free port, reply to each line with `answer`, and return the port.

        This is cheap: it uses no task.
        """
        listener = End(scheduler.driver)

        def talk(end: End) -> None:
            *lines, end.inbox = end.inbox.split(b"\n")
            for line in lines:
                end.send(answer(bytes(line)))
            if end.is_at_end:
                end.close()

        def accept() -> None:
            end = listener.backlog.pop()
            end.on_arrival = partial(talk, end)

        listener.on_arrival, listener.port = accept, next(self.free_ports)
        self.listeners[listener.port] = listener
        return listener.port

    def close_all_of(self, owner: Owner) -> None:
        """Close all endpoints of a process that has died."""
        for end in [end for end in self.ends.values() if end.owner is owner]:
            end.close()


network = Network()
