"""The connections that this node opens to one member, and reopens when they break. peers.py describes the protocol."""

from __future__ import annotations

import logging
from typing import Any, Final, Protocol

from ddb import strict_json, wire
from ddb.errors import DdbError, IdentityInUse
from ddb.net.connection import Connection
from ddb.net.loop import Loop, Timer
from ddb.net.peer_events import PeerEvents
from ddb.net.routes import Route
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Contact
from ddb.protocol.phrases import CLOSED_HERE, OTHER_NODE

log = logging.getLogger("ddb.net.peers")

RETRY_S: Final = (0.02, 0.05, 0.1, 0.2)  # the delays between attempts to connect; the last one is repeated
SETTLED_S: Final = 1.0  # a member refuses a connection at once, so one that stays open this long counts as accepted
IDLE_S: Final = 10.0  # the interval of keepalives, without which a proxy may close an idle connection
OK: Final = b'{"ok":true}'  # the reply that accepts a member's connection (the "welcome"), and also the keepalive
NOTE_FIELDS: Final = ("address", "pending", "reached_at", "works", "failed", "callers")
PROBE_EVERY_S: Final = 1.0  # how often a node that uses a detour tries the advertised address again
PROBE_TIMEOUT_S: Final = 3.0


class Connections(Protocol):
    """The state shared by all of a node's connections."""

    loop: Loop
    events: PeerEvents
    bind_host: str | None
    contacts: dict[str, Contact]
    silent: bool


class Outbound:
    """The connections to one member, opened again whenever one breaks."""

    def __init__(self, peers: Connections, peer: str, address: str) -> None:
        self.open = False
        self.urgent: Connection | None = None  # the connection for short messages; None until the member accepts it
        self.refusal: dict[str, Any] = {}  # the reply with which the member last refused us
        self._peers = peers
        self._peer = peer
        self.is_welcomed = False
        self._route = Route(address)
        self._has_answered = False  # whether the member itself has welcomed or refused the current connection
        self._is_probing = False
        self._failed = ""  # the advertised address that the last unsuccessful probe tried
        self._failures = 0
        self._reasons: dict[str, str] = {}  # by address: why the last connection to it ended
        self._has_moved = False  # whether the current connection was closed to try the advertised address
        self._logged: set[str] = set()  # the failures that were logged since a connection last worked
        self._is_reported_down = False  # whether the log still shows the member as unreachable
        self._closed = False
        self._retry: Timer | None = None
        self._opened_at = 0.0
        self._dialled_urgent: Connection | None = None  # the urgent connection, even before its welcome
        self._connect()

    @property
    def failure(self) -> str:
        """Why the last connection to the advertised address ended."""
        return self._reasons.get(self._route.advertised, "")

    @property
    def is_misdirected(self) -> bool:
        """Whether a different node answers at the advertised address, and no detour works."""
        return _is_other_node(self.refusal)

    @property
    def is_settled(self) -> bool:
        """Whether the connection has been open for so long that a refusal would have arrived by now."""
        return self.open and self._peers.loop.now() - self._opened_at > SETTLED_S

    @property
    def finds_member(self) -> bool:
        """Whether the address in use reaches the member: the connection is open, or the member has answered that
        another node already runs with our identity."""
        return self.open or self.refusal.get("error") == IdentityInUse.code

    def _connect(self) -> None:
        self._retry = None
        if self._closed:
            return
        self._has_answered = False
        self._has_moved = False
        self.channel = channel = self._dial(self._route.dialled)
        channel.on_open = self._on_open
        channel.on_close = self._on_close
        channel.on_payload = self._on_reply

    def _dial(self, address: str) -> Connection:
        return self._peers.loop.connect(
            parse_address(address),
            bind_host=self._peers.bind_host,
            encrypt=self._peers.events.encryption(self._peer, self._reasons.get(address, "")),
        )

    def _introduction(self) -> dict[str, Any]:
        route = {"reached_at": self.channel.ends.remote, "works": self._route.dialled}
        return {**self._peers.events.introduction(self._peer), **route}

    def _introduce(self, channel: Connection, **more: bool) -> None:
        channel.send(wire.frame(strict_json.encode({**self._introduction(), **more})))

    def _on_open(self) -> None:
        self._opened_at = self._peers.loop.now()
        self._peers.events.opened(self.channel.ends)
        self._introduce(self.channel, welcome=True)  # 5.9.0 sends a welcome only on request
        if not self._peers.silent:
            self.open = True
            self._peers.events.connected(self._peer)

    def _on_reply(self, payload: bytes) -> None:
        """Handle a frame on our outgoing connection. The member only sends one here to accept or to refuse us."""
        if payload == OK:
            self.is_welcomed = True
            self._has_answered = True
            if self.is_misdirected:
                self.refusal = {}
            if self._is_reported_down:
                self._is_reported_down = False
                name = self._peers.contacts[self._peer].name
                log.info("Node %s at %s is reachable again.", name, self._route.dialled)
            self._connect_urgent(self.channel)
            self._send_keepalives(self.channel)
            self._probe()
        else:
            self._on_refused(payload)

    def _send_keepalives(self, channel: Connection) -> None:
        """Send a keepalive on `channel` every `IDLE_S`. While no client writes, only the urgent connection has traffic.
        If a proxy closed the other one as idle, a follower would take its leader for dead."""
        if not channel.closed:
            channel.send(wire.frame(OK))
            self._peers.loop.call_later(IDLE_S, lambda: self._send_keepalives(channel))

    def _connect_urgent(self, first: Connection) -> None:
        """Open the urgent connection, on which heartbeats don't wait behind long messages. Until the member accepts it,
        the main connection `first` carries all messages."""
        if first.closed or not self.open or self._dialled_urgent is not None:
            return
        self._dialled_urgent = second = self._dial(self._route.dialled)

        def on_reply(payload: bytes) -> None:
            if payload == OK:
                self.urgent = second
                second.on_payload = self._on_refused
                # If the urgent connection breaks, end the first one too, so that the owner learns of lost messages.
                second.on_close = lambda: first.end(second.reason)
            else:
                second.close()

        def try_again() -> None:
            if self._dialled_urgent is second:
                self._dialled_urgent = None
                self._peers.loop.call_later(RETRY_S[-1], lambda: self._connect_urgent(first))

        second.on_open = lambda: self._introduce(second, urgent=True)
        second.on_payload = on_reply
        second.on_close = try_again

    def _close_urgent(self) -> None:
        if self._dialled_urgent is not None:
            self._dialled_urgent.close()
        self._dialled_urgent = None
        self.urgent = None

    def _on_refused(self, payload: bytes) -> None:
        self._failures = max(self._failures, len(RETRY_S))
        self.channel.close()
        reply = _decoded(payload)
        if not reply:
            return
        self._has_answered = not _is_other_node(reply)
        if reply != self.refusal and (self._has_answered or not self._route.is_detour):
            self.refusal = reply
            self._peers.events.refused(self._peer, self._route.dialled, reply)

    def _on_close(self) -> None:
        was_open = self.open
        was_settled = self.is_settled
        self.open = False
        self.is_welcomed = False
        self._close_urgent()
        if self._closed:
            return
        if was_settled:
            self._failures = 0
            self.refusal = {}
            self._logged.clear()
            self._reasons.clear()
        elif not self._route.is_detour and self.channel.reason not in {*self._logged, CLOSED_HERE}:
            self._logged.add(self.channel.reason)
            self._is_reported_down = True
            name = self._peers.contacts[self._peer].name
            log.warning("Node %s at %s can't be reached (%s).", name, self._route.advertised, self.channel.reason)
        self._reasons[self._route.dialled] = self.channel.reason
        self._retry = self._peers.loop.call_later(self._choose_next_attempt(), self._connect)
        if was_open:
            self._peers.events.disconnected(self._peer)

    def _choose_next_attempt(self) -> float:
        """Choose the address to dial next, and return the delay until then."""
        route = self._route
        if not self._has_answered and not self._has_moved and route.try_detour(self._peers.events.detours(self._peer)):
            return 0.0
        # If the member has refused us, ask it again at the same address. Otherwise, start over.
        if not (self._has_answered and self.refusal and route.is_detour):
            route.restart(route.advertised if self.finds_member else self._peers.contacts[self._peer].address)
        self._failures += 1
        return RETRY_S[min(self._failures, len(RETRY_S)) - 1]

    def connect_now(self) -> None:
        """The member has just connected to us, so don't wait for the next attempt."""
        if not self.open and self._retry is not None:
            self._retry.cancel()
            self._connect()

    def move(self, address: str) -> None:
        """Connect to `address`, if that is a new one."""
        if address == self._route.dialled:
            self._route.restart(address)
        elif address != self._route.advertised:
            self._reconnect(address)

    def _reconnect(self, address: str) -> None:
        self._route.restart(address)
        self._has_moved = True
        self.channel.close()
        self.connect_now()

    def follow(self, address: str) -> None:
        """The running member now advertises `address`. Keep a working connection, because closing it could cause an
        election."""
        if self.is_welcomed:
            self._route.advertised = address
            self._probe()
        else:
            self.move(address)

    def send_note(self) -> None:
        """Update this node's introduction on the open connection."""
        if self.open:
            fields = self._introduction() | {"failed": self._failed if self._route.is_detour else ""}
            self.channel.send(
                wire.frame(strict_json.encode({"note": {name: fields.get(name) for name in NOTE_FIELDS}}))
            )

    def _probe(self) -> None:
        """While on a detour, keep trying the advertised address, and tell the member each result."""
        if self._is_probing or self._closed or not self.is_welcomed or not self._route.is_detour:
            return
        self._is_probing = True
        address = self._route.advertised
        probe = self._dial(address)

        def on_open() -> None:
            self._introduce(probe, probe=True)
            self._peers.loop.call_later(PROBE_TIMEOUT_S, probe.close)

        def on_reply(payload: bytes) -> None:
            if _decoded(payload).get("ok") is True and self.is_welcomed and address == self._route.advertised:
                if probe.ends.remote == self.channel.ends.remote:
                    self._route.restart(address)
                    self.send_note()
                else:
                    self._reconnect(address)  # it leads through another network, which may be the more private one
            probe.close()

        def on_close() -> None:
            self._is_probing = False
            self._reasons[address] = probe.reason
            if self.is_welcomed and self._route.is_detour:
                self._failed = address
                self.send_note()
                self._peers.loop.call_later(PROBE_EVERY_S, self._probe)

        probe.on_open = on_open
        probe.on_payload = on_reply
        probe.on_close = on_close

    def close(self) -> None:
        """Close the connections, and stop reconnecting."""
        self._closed = True
        self.open = False
        if self._retry is not None:
            self._retry.cancel()
        self.channel.close()
        self._close_urgent()


def _decoded(reply: bytes) -> dict[str, Any]:
    """The fields of `reply`, or none if it is malformed."""
    try:
        return strict_json.decode(reply)
    except DdbError:
        return {}


def _is_other_node(refusal: dict[str, Any]) -> bool:
    return str(refusal.get("message")).startswith(OTHER_NODE)
