"""The simulated network: TCP connections between simulated hosts.

The bytes of one connection arrive in order or not at all. A broken connection is noticed by the side that TCP would
tell, and when TCP would tell it:

- Data sent over a blocked link is held back, because TCP retransmits it. Without an acknowledgement for
  `PEER_TIMEOUT_S` the connection breaks on the sender's side.
- The kernel of a killed process closes its connections. A host without power closes nothing, and answers with a reset
  only when it is back.

Faults may also lose, repeat or reorder single messages of the consensus. TCP never does that, but Raft must survive
it (§5.1).
"""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from ddb import wire
from ddb.errors import DdbError
from ddb.net.client_connection import Responder, Service
from ddb.net.connection import PEER_FRAME_BYTES_MAX, PEER_TIMEOUT_S
from ddb.net.streams import Stream
from ddb.tools.sim.clock import Actor, Clock

LATENCY_S: Final = 0.0004
RETRANSMISSION_S: Final = 0.4  # the longest time until TCP retries on a link that was unblocked
OUTPUT_BYTES_MAX: Final = 1 << 20
_RAFT_MESSAGES: Final = tuple(
    b'{"m":"%b"' % kind
    for kind in (
        b"append",
        b"append_reply",
        b"vote",
        b"vote_reply",
        b"election",
        b"election_reply",
        b"timeout_now",
        b"read",
        b"read_reply",
        b"install",
        b"install_reply",
        b"install_request",
    )
)


class Endpoint(Actor, Protocol):
    """A host, as the network sees it."""

    name: str
    down: bool  # without power, or just losing it
    dirty: list[Connection]
    listener: Listener | None
    ends: dict[int, Connection]

    @property
    def arrived_at(self) -> float:
        """When the bytes arrived that the program reads now, by its monotonic clock."""

    def effect(self, what: str) -> None:
        """The program is about to send something."""

    def post(self, fn: Callable[..., None], *args: Any) -> None:
        """Have `fn(*args)` called in a turn of the program's loop."""


@dataclass(slots=True)
class Chances:
    """The probabilities that a Raft message is lost, repeated, or overtaken by later ones."""

    loss: float = 0.0
    repeat: float = 0.0
    reorder: float = 0.0


class Network:
    """All links. A link is a directed pair of host names. `on_fault(kind)` is called for each message or connection
    that is lost."""

    def __init__(self, clock: Clock, rng: random.Random, on_fault: Callable[[str], None]) -> None:
        self.clock = clock
        self.hosts: dict[str, Endpoint] = {}
        self.chances = Chances()
        self.slow: dict[tuple[str, str], float] = {}  # link -> additional latency
        self.bytes_per_s: dict[tuple[str, str], float] = {}  # link -> how fast each connection over it is
        self._blocked: Counter[tuple[str, str]] = Counter()
        self._rng = rng
        self._on_fault = on_fault
        self._numbers = 0
        self._orphans: list[Connection] = []  # closed by the program, with bytes that a blocked link holds back

    # -- faults

    def block(self, links: Sequence[tuple[str, str]]) -> None:
        """Let nothing through over `links` until `unblock` is called for them."""
        self._blocked.update(links)

    def unblock(self, links: Sequence[tuple[str, str]]) -> None:
        """Undo one `block`. The data held back arrives a little later."""
        self._blocked.subtract(links)
        self._blocked += Counter()
        for src, dst in links:
            if (src, dst) not in self._blocked:
                self._orphans = [end for end in self._orphans if end.held]
                for end in [*self.hosts[src].ends.values(), *self.hosts[dst].ends.values(), *self._orphans]:
                    if end.waiting_since is not None and {end.host.name, end.far.host.name} == {src, dst}:
                        self._send_again(end)

    def passes(self, src: str, dst: str) -> bool:
        """Whether the link is open."""
        return (src, dst) not in self._blocked

    def reset(self, src: str, dst: str) -> None:
        """Break every connection that `src` has dialled to `dst`."""
        for end in self.hosts[src].ends.values():
            if end.far.host.name == dst and end.dialled:
                end.far.host.post(end.far.end, "Connection reset by peer")
                end.host.post(end.end, "Connection reset by peer")

    def orphan(self, end: Connection) -> None:
        """The program has closed `end`. Its kernel still tries to send what is left."""
        if end.held:
            self._orphans.append(end)

    def power_lost(self, host: Endpoint) -> None:
        """`host` loses what its kernel still had to send."""
        for end in self._orphans:
            if end.host is host:
                end.lose()

    # -- connections

    def number(self) -> int:
        """The number of the next connection."""
        self._numbers += 1
        return self._numbers

    def latency_s(self, src: str, dst: str) -> float:
        """How long a message takes over the link now."""
        return LATENCY_S * (0.5 + self._rng.random()) + (self.slow.get((src, dst), 0.0) if self.slow else 0.0)

    def dial(self, near: Connection, address: tuple[str, int], timeout_s: float) -> None:
        """Connect `near` with the listener at `address`."""
        name = address[0]
        target = self.hosts.get(name)
        src = near.host.name
        if target is None or target.down or not (self.passes(src, name) and self.passes(name, src)):
            self.clock.after(timeout_s, near.host, near.end, "no answer in time")
            return
        delay_s = self.latency_s(src, name) + self.latency_s(name, src)
        if target.listener is None:
            self.clock.after(delay_s, near.host, near.end, "Connection refused")
            return
        far = target.listener.open(self)
        near.far = far
        far.far = near
        near.host.ends[near.number] = near
        target.ends[far.number] = far
        self.clock.after(delay_s, near.host, near.opened)

    def transmit(self, end: Connection, pieces: list[bytes], fin: bool) -> None:
        """Send `pieces` to the other side, and with `fin` the end of the connection."""
        if end.lost:
            return
        far = end.far
        src = end.host.name
        dst = far.host.name
        if self._blocked:
            if (src, dst) in self._blocked:
                end.held.append((pieces, fin))
                self._expect_answer(end)
                return
            if (dst, src) in self._blocked:
                self._expect_answer(end)
        if far.lost:
            if far.host.down:
                end.held.append((pieces, fin))
                self._expect_answer(end)
            else:
                self.clock.after(2 * LATENCY_S, end.host, end.end, "Connection reset by peer")
            return
        if end.held:
            end.held.append((pieces, fin))  # behind what TCP has to retransmit
            return
        self._carry(end, pieces, fin, self.latency_s(src, dst))

    def _carry(self, end: Connection, pieces: list[bytes], fin: bool, delay_s: float) -> None:
        due = max(self.clock.now + delay_s, end.due)
        if bytes_per_s := self.bytes_per_s.get((end.host.name, end.far.host.name)):
            due += sum(map(len, pieces)) / bytes_per_s  # the sender sees nothing of this, as behind a proxy
        end.due = due
        if self.chances.loss or self.chances.repeat or self.chances.reorder:
            pieces = self._by_chance(end, pieces)
        if pieces:
            self.clock.at(due, end.far.host, end.far.arrive, pieces)
        if fin:
            self.clock.at(due, end.far.host, end.far.end, "closed by the other side")

    def _by_chance(self, end: Connection, pieces: list[bytes]) -> list[bytes]:
        """Lose, repeat or delay Raft messages. Returns the others. No message arrives before those sent earlier,
        because the first one introduces the sender."""
        kept: list[bytes] = []
        chances = self.chances
        rng = self._rng
        for piece in pieces:
            if not piece[piece.find(b"\n") + 1 :].startswith(_RAFT_MESSAGES):
                kept.append(piece)
                continue
            if rng.random() < chances.loss:
                self._on_fault("message lost")
                continue
            if rng.random() < chances.repeat:
                self._on_fault("message repeated")
                self.clock.at(end.due + rng.random() * 0.2, end.far.host, end.far.arrive, [piece])
            if rng.random() < chances.reorder:
                self._on_fault("message overtaken")
                self.clock.at(end.due + rng.random() * 0.1, end.far.host, end.far.arrive, [piece])
            else:
                kept.append(piece)
        return kept

    def _send_again(self, end: Connection) -> None:
        """A link is open again. TCP notices that at its next attempt."""
        self.clock.after(self._rng.random() * RETRANSMISSION_S, None, self._release, end)

    def _release(self, end: Connection) -> None:
        far = end.far
        src = end.host.name
        dst = far.host.name
        if not self.passes(src, dst) or (far.lost and far.host.down):
            return
        held = end.held
        end.held = []
        if far.lost:
            end.host.post(end.end, "Connection reset by peer")
            return
        if self.passes(dst, src):
            end.waiting_since = None
        for pieces, fin in held:
            self._carry(end, pieces, fin, LATENCY_S)

    def _expect_answer(self, end: Connection) -> None:
        if end.waiting_since is None:
            end.waiting_since = self.clock.now
            self.clock.after(PEER_TIMEOUT_S, None, self._give_up, end, end.waiting_since)

    def _give_up(self, end: Connection, since: float) -> None:
        """Break the connection, unless an acknowledgement has come since."""
        if end.waiting_since == since:
            end.waiting_since = None
            end.lose()
            if not end.reason:
                self._on_fault("connection timed out")
                end.host.post(end.end, "Connection timed out")

    def failed(self, error: Exception) -> None:
        """A connection's handler has raised `error`, which ends the connection."""
        self._on_fault(f"a handler failed: {type(error).__name__}")

    def power_returned(self, cut_off: Sequence[Connection]) -> None:
        """A host is back and has forgotten the connections `cut_off`. It resets those on which the other side still
        sends."""
        for end in cut_off:
            if end.far.held:
                self._send_again(end.far)


class Connection:
    """One side of a connection: it stands in for a `net.connection.Connection`."""

    __slots__ = (
        "_out",
        "closed",
        "dialled",
        "due",
        "established",
        "far",
        "held",
        "host",
        "lost",
        "network",
        "number",
        "on_close",
        "on_open",
        "on_payload",
        "output_bytes",
        "parser",
        "reason",
        "sock",
        "waiting_since",
    )

    def __init__(self, network: Network, host: Endpoint, dialled: bool) -> None:
        self.network = network
        self.host = host
        self.number = network.number()
        self.dialled = dialled
        self.established = not dialled
        self.far: Connection = self
        self.parser = wire.FrameBuffer(PEER_FRAME_BYTES_MAX)
        self.on_open: Callable[[], None] | None = None
        self.on_close: Callable[[], None] | None = None
        self.output_bytes = 0
        self.reason = ""
        self.sock: object | None = network  # None once it has ended; the service checks that
        self.closed = False  # it is closing, or has ended
        self.lost = False  # this side lost its power or timed out: it sends nothing, not even a reset
        self.held: list[tuple[list[bytes], bool]] = []
        self.waiting_since: float | None = None  # for an acknowledgement
        self.due = 0.0  # when the last of what was sent arrives
        self._out: list[bytes] = []
        self.on_payload: Callable[[bytes], None] | None = None

    def __repr__(self) -> str:
        return f"connection of {self.host.name} with {self.far.host.name}"

    @property
    def partial_bytes(self) -> int:
        """Frames arrive whole."""
        return 0

    def opened(self) -> None:
        """The other side has answered."""
        self.established = True
        if self.closed:
            self.end("closed here")
            return
        if self._out:
            self.host.dirty.append(self)
        if self.on_open is not None:
            self.on_open()

    def send(self, data: bytes) -> None:
        if not self.closed:
            if not self._out:
                self.host.dirty.append(self)
            self._out.append(data)
            self.output_bytes += len(data)

    def flush(self) -> None:
        """Hand the buffered bytes to the network. The host calls this at the end of its turn."""
        if not self.established or (not self._out and not self.closed) or self.reason:
            return
        self.host.effect("send")
        out = self._out
        self._out = []
        self.output_bytes = 0
        self.network.transmit(self, out, self.closed)
        if self.closed:
            self._over("closed here")

    def arrive(self, pieces: list[bytes]) -> None:
        """Bytes have arrived."""
        if self.closed:
            return
        for piece in pieces:
            for payload in self.parser.feed(piece):
                if self.sock is None:
                    return
                try:
                    self.take(payload)
                except (DdbError, OSError) as error:
                    self.network.failed(error)
                    self.end("failed here")
            if self.parser.error is not None:
                self.end("sent something that is no frame")

    def take(self, payload: bytes) -> None:
        """Handle the payload of a frame."""
        if self.on_payload is not None:
            self.on_payload(payload)

    def close(self) -> None:
        self.end("closed here")

    def close_when_flushed(self) -> None:
        if not self.closed:
            self.closed = True
            if not self._out:
                self.host.dirty.append(self)

    def end(self, reason: str) -> None:
        if not self.reason:
            if self.far is not self and not self.lost and not self.host.down:
                self.network.transmit(self, [], True)
            self._over(reason)

    def abandon(self, power: bool) -> None:
        """The program is dead, or with `power` the whole host. Close the connection without calling `on_close`."""
        self.on_close = None
        if power:
            self.lose()
        self.end("lost")

    def lose(self) -> None:
        """This side sends nothing any more. The other side notices by TCP's keepalive, unless it sends something
        before."""
        self.lost = True
        self.held.clear()
        if not self.far.reason:
            self.network.clock.after(PEER_TIMEOUT_S, self.far.host, self.far.end, "Connection timed out")

    def _over(self, reason: str) -> None:
        self.reason = reason
        self.closed = True
        self.sock = None
        self.output_bytes = 0
        self._out.clear()
        self.on_payload = None
        self.host.ends.pop(self.number, None)
        self.network.orphan(self)
        if self.on_close is not None:
            self.host.post(self.on_close)
            self.on_close = None


class ServedConnection(Connection):
    """An accepted connection. Its frames are requests, until the service takes it over with `on_payload`."""

    __slots__ = (
        "_is_arriving",
        "arrived_at",
        "awaited",
        "has_heartbeats",
        "is_local",
        "later",
        "pending",
        "service",
        "state",
        "stream",
        "user",
    )

    def __init__(self, network: Network, host: Endpoint, service: Service) -> None:
        super().__init__(network, host, dialled=False)
        self.service = service
        self.arrived_at = 0.0
        self.is_local = False
        self.user: int | None = None
        self.pending: deque[Responder] = deque()
        self.awaited: Responder | None = None  # the requests `later` wait for its reply
        self.later: deque[bytes] = deque()
        self.state: Any = None
        self.stream: Stream | None = None
        self.has_heartbeats = False
        self._is_arriving = False  # a part of a request has come since the last `send_if_client_waits`

    def arrive(self, pieces: list[bytes]) -> None:
        super().arrive(pieces)
        self._is_arriving = len(self.parser) > 0

    def take(self, payload: bytes) -> None:
        if self.on_payload is not None:
            self.on_payload(payload)
            return
        if self.stream is not None:
            return  # a streaming connection takes no more requests
        if self.awaited is not None and self.awaited.out is None:
            self.later.append(payload)
            return
        self.arrived_at = self.host.arrived_at
        responder = Responder(self)  # type: ignore[arg-type]
        self.pending.append(responder)
        try:
            self.service.request(wire.decode(payload), responder)
        except DdbError as error:
            responder.fail(error)

    @property
    def takes_more(self) -> bool:
        return self.output_bytes <= OUTPUT_BYTES_MAX

    def replied(self, out_bytes: int) -> None:
        if self.sock is not None:
            self.output_bytes += out_bytes
            self.host.dirty.append(self)

    def send(self, data: bytes) -> None:
        """Finished replies are sent first."""
        self._collect()
        super().send(data)

    def send_if_client_waits(self, heartbeat: bytes) -> None:
        if self.pending or self._is_arriving:
            self.send(heartbeat)
        self._is_arriving = False

    def flush(self) -> None:
        """Replies are sent in the order of the requests."""
        self._collect()
        super().flush()
        if self.stream is not None and self.stream.is_ready:
            self.host.post(self.stream.resume)
        if self.later:
            self.host.post(self._take_later)

    def _take_later(self) -> None:
        for _ in range(len(self.later)):
            self.take(self.later.popleft())

    def mark_dirty(self) -> None:
        self.host.dirty.append(self)

    def end_stream(self) -> None:
        self.stream = None
        self.close_when_flushed()

    def hand_over(self) -> Connection:
        """Another member is on the other side."""
        return self

    def set_user(self, user: int | None) -> None:
        """`user` uses this connection now."""
        self.user = user

    def await_reply(self, responder: Responder) -> None:
        self.awaited = responder

    def _collect(self) -> None:
        """Move the finished replies at the head of the queue to the output."""
        pending = self.pending
        while pending and pending[0].out is not None:
            out = pending.popleft().out
            if out is not None:
                self._out.append(out)

    def _over(self, reason: str) -> None:
        for responder in self.pending:
            responder.out = responder.out or b""  # there is nobody to answer
            if self.has_heartbeats:
                responder.deadline = 0.0
        self.pending.clear()
        super()._over(reason)


class Listener:
    """The port of a host."""

    def __init__(self, host: Endpoint, address: tuple[str, int]) -> None:
        self.address = address
        self.pages: Collection[str] = ()
        self._host = host

    def serve(self, service: Service, access: object = None) -> None:
        self._service = service
        self._host.listener = self

    def open(self, network: Network) -> ServedConnection:
        """Accept a connection."""
        return ServedConnection(network, self._host, self._service)

    def stop_accepting(self) -> None:
        if self._host.listener is self:
            self._host.listener = None

    def end_plain(self) -> None:
        pass  # simulated clusters are not secured

    def close(self) -> None:
        self.stop_accepting()
