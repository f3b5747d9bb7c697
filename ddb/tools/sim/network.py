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
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Protocol

from ddb import wire
from ddb.errors import DdbError
from ddb.net.addresses import Ends
from ddb.net.connection import PEER_FRAME_BYTES_MAX, PEER_TIMEOUT_S
from ddb.protocol.phrases import CLOSED_BY_PEER, CLOSED_HERE
from ddb.tools.sim.clock import Actor, Clock

LATENCY_S: Final = 0.0004
# After a blocked link works again, TCP resends the data that it held back within this time.
RETRANSMISSION_S: Final = 0.4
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
    down: bool  # the host has no power, or is crashing at this moment
    works_until: float  # what the program sends now leaves at this time, if that is in the future
    dirty: list[Connection]
    accept: Callable[[Network], Connection] | None  # None if no program listens
    ends: dict[int, Connection]

    @property
    def arrived_at(self) -> float:
        """When the bytes that the program is now reading arrived, by this host's monotonic clock."""

    def effect(self, what: str) -> None:
        """Count a send that the program is about to make. Raises Crash if the program dies first."""

    def post(self, fn: Callable[..., None], *args: Any) -> None:
        """Have `fn(*args)` called soon on the program's event loop."""


@dataclass(slots=True)
class Chances:
    """The probabilities that a Raft message is lost, repeated, or overtaken by later ones."""

    loss: float = 0.0
    repeat: float = 0.0
    reorder: float = 0.0


class Network:
    """All links. A link is a directed pair of host names. `on_fault(kind)` is called for each message that is lost,
    repeated or overtaken, and each connection that times out or whose handler fails."""

    def __init__(self, clock: Clock, rng: random.Random, on_fault: Callable[[str], None]) -> None:
        self.clock = clock
        self.hosts: dict[str, Endpoint] = {}
        self.chances = Chances()
        self.slow: dict[tuple[str, str], float] = {}  # link -> additional latency
        self.bytes_per_s: dict[tuple[str, str], float] = {}  # link -> the bandwidth of each connection over it
        self._blocked: Counter[tuple[str, str]] = Counter()
        self._rng = rng
        self._on_fault = on_fault
        self._numbers = 0
        self._orphans: list[Connection] = []  # connections that were closed while a blocked link still held their data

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
        """Whether data can travel from `src` to `dst`. The other direction may still be blocked."""
        return (src, dst) not in self._blocked

    def reset(self, src: str, dst: str) -> None:
        """Break every connection that `src` has dialled to `dst`."""
        for end in self.hosts[src].ends.values():
            if end.far.host.name == dst and end.dialled:
                end.far.host.post(end.far.end, "Connection reset by peer")
                end.host.post(end.end, "Connection reset by peer")

    def orphan(self, end: Connection) -> None:
        """Remember a connection that the program has closed, if it has unsent data. The kernel would keep sending
        that."""
        if end.held:
            self._orphans.append(end)

    def power_lost(self, host: Endpoint) -> None:
        """Drop the unsent data of the closed connections of `host`, which has lost power."""
        for end in self._orphans:
            if end.host is host:
                end.lose()

    # -- connections

    def number(self) -> int:
        """Return a new, unique number for one side of a connection."""
        self._numbers += 1
        return self._numbers

    def latency_s(self, src: str, dst: str) -> float:
        """Draw the delay of one message from `src` to `dst`."""
        return LATENCY_S * (0.5 + self._rng.random()) + (self.slow.get((src, dst), 0.0) if self.slow else 0.0)

    def dial(self, near: Connection, address: tuple[str, int], timeout_s: float) -> None:
        """Open the connection `near` to the listener at `address`, or make it fail as TCP would."""
        name = address[0]
        target = self.hosts.get(name)
        src = near.host.name
        if target is None or target.down or not (self.passes(src, name) and self.passes(name, src)):
            self.clock.after(timeout_s, near.host, near.end, "no answer in time")
            return
        delay_s = self.latency_s(src, name) + self.latency_s(name, src)
        if target.accept is None:
            self.clock.after(delay_s, near.host, near.end, "Connection refused")
            return
        far = target.accept(self)
        near.far = far
        far.far = near
        near.host.ends[near.number] = near
        target.ends[far.number] = far
        self.clock.after(delay_s, near.host, near.opened)

    def transmit(self, end: Connection, pieces: list[bytes], fin: bool) -> None:
        """Send `pieces` from `end` to the other side. With `fin`, also signal the end of the connection, as TCP's FIN
        does."""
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
            end.held.append((pieces, fin))  # queue behind the data that waits for retransmission, to keep the order
            return
        self._carry(end, pieces, fin, self.latency_s(src, dst))

    def _carry(self, end: Connection, pieces: list[bytes], fin: bool, delay_s: float) -> None:
        due_at = max(self.clock.now + delay_s, end.host.works_until + delay_s, end.due_at)
        if bytes_per_s := self.bytes_per_s.get((end.host.name, end.far.host.name)):
            # Only the arrival is delayed. The sender feels no backpressure.
            due_at += sum(map(len, pieces)) / bytes_per_s
        end.due_at = due_at
        if self.chances.loss or self.chances.repeat or self.chances.reorder:
            pieces = self._inject_faults(end, pieces)
        if pieces:
            self.clock.at(due_at, end.far.host, end.far.arrive, pieces)
        if fin:
            self.clock.at(due_at, end.far.host, end.far.end, CLOSED_BY_PEER)

    def _inject_faults(self, end: Connection, pieces: list[bytes]) -> list[bytes]:
        """Randomly lose, duplicate or delay the Raft messages among `pieces`, and return the pieces that arrive
        normally.

        A message is only ever delayed, never moved ahead. So the connection's first message, which identifies the
        sender, still arrives first.
        """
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
                self.clock.at(end.due_at + rng.random() * 0.2, end.far.host, end.far.arrive, [piece])
            if rng.random() < chances.reorder:
                self._on_fault("message overtaken")
                self.clock.at(end.due_at + rng.random() * 0.1, end.far.host, end.far.arrive, [piece])
            else:
                kept.append(piece)
        return kept

    def _send_again(self, end: Connection) -> None:
        """Schedule the retransmission of the data that `end` has held back. TCP retries only after a while, so it does
        not notice at once that a link works again."""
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
        """Time out the connection `end` if it is still waiting for the acknowledgement that it has awaited since
        `since`."""
        if end.waiting_since == since:
            end.waiting_since = None
            end.lose()
            if not end.reason:
                self._on_fault("connection timed out")
                end.host.post(end.end, "Connection timed out")

    def failed(self, error: Exception) -> None:
        """Count that a connection's handler has raised `error`. The caller then closes the connection."""
        self._on_fault(f"a handler failed: {type(error).__name__}")

    def power_returned(self, cut_off: Sequence[Connection]) -> None:
        """A host has power again, and no longer knows the connections `cut_off`. A peer that still retransmits on one
        of them gets a reset."""
        for end in cut_off:
            if end.far.held:
                self._send_again(end.far)


class Connection:
    """One side of a connection: it stands in for a `net.connection.Connection`."""

    __slots__ = (
        "_out",
        "closed",
        "dialled",
        "due_at",
        "ends",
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
        "waiting_since",
    )

    def __init__(self, network: Network, host: Endpoint, dialled: bool) -> None:
        self.network = network
        self.host = host
        self.number = network.number()
        self.dialled = dialled
        self.established = not dialled
        self.ends = Ends()  # hosts have only names, unless a test gives them IP addresses
        self.far: Connection = self
        self.parser = wire.FrameBuffer(PEER_FRAME_BYTES_MAX)
        self.on_open: Callable[[], None] | None = None
        self.on_close: Callable[[], None] | None = None
        self.output_bytes = 0
        self.reason = ""
        self.closed = False  # True once the connection is closing or has ended
        self.lost = False  # this side lost its power or timed out: it sends nothing, not even a reset
        self.held: list[tuple[list[bytes], bool]] = []
        self.waiting_since: float | None = None  # since when this side has been waiting for a TCP acknowledgement
        self.due_at = 0.0  # when the data that was sent last will arrive
        self._out: list[bytes] = []
        self.on_payload: Callable[[bytes], None] | None = None

    def __repr__(self) -> str:
        return f"connection of {self.host.name} with {self.far.host.name}"

    @property
    def partial_bytes(self) -> int:
        """Always 0, because the simulated network delivers whole frames."""
        return 0

    def opened(self) -> None:
        """Finish connecting: the other side has accepted the connection."""
        self.established = True
        if self.closed:
            self.end(CLOSED_HERE)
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
        """Hand the buffered bytes to the network. The host calls this at the end of each iteration of its event
        loop."""
        if not self.established or (not self._out and not self.closed) or self.reason:
            return
        self.host.effect("send")
        out = self._out
        self._out = []
        self.output_bytes = 0
        self.network.transmit(self, out, self.closed)
        if self.closed:
            self._over(CLOSED_HERE)

    def arrive(self, pieces: list[bytes]) -> None:
        """Parse the `pieces` that the network has delivered, and handle each complete frame."""
        if self.closed:
            return
        for piece in pieces:
            for payload in self.parser.feed(piece):
                if self.on_payload is None:
                    return
                try:
                    self.on_payload(payload)
                except (DdbError, OSError) as error:
                    self.network.failed(error)
                    self.end("internal error")
            if self.parser.error is not None:
                self.end("received an invalid frame")

    def close(self) -> None:
        self.end(CLOSED_HERE)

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
        """Close the connection because its program has died, without calling `on_close`. With `power`, the host has
        lost power, so the other side is not told."""
        self.on_close = None
        if power:
            self.lose()
        self.end("lost")

    def lose(self) -> None:
        """Make this side go silent, without even a reset. The other side times out through TCP's keepalive, or notices
        sooner if it sends something."""
        self.lost = True
        self.held.clear()
        if not self.far.reason:
            self.network.clock.after(PEER_TIMEOUT_S, self.far.host, self.far.end, "Connection timed out")

    def _over(self, reason: str) -> None:
        self.reason = reason
        self.closed = True
        self.output_bytes = 0
        self._out.clear()
        self.on_payload = None
        self.host.ends.pop(self.number, None)
        self.network.orphan(self)
        if self.on_close is not None:
            self.host.post(self.on_close)
            self.on_close = None
