"""The connections between members.

Each member connects to every other, and sends only on the connections that it opened. On those that it accepted it only
listens. So one direction can fail without the other. Messages that can't leave now are dropped, because Raft sends
again whatever it still needs.

The first frame is the *introduction*: the sender's id, cluster and address, and the member that it expects to reach. So
members that have moved find each other even if the registry is down. The other side replies with a *welcome*, or it
gives the reason for a refusal and closes. After the introduction, each frame is a message of protocol/codec.py.

On a slow link, a message waits behind all data that was sent before it, in buffers that the sender can't see. A
heartbeat that waits there causes an election. So a member that was welcomed opens a second, *urgent* connection, for
the short messages that need no order. If one of the two breaks, the other is closed, too.

A member can update its introduction with a *note*, which has its current address and says how it reaches the other
side (routes.py).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from typing import Any, Final

from ddb import strict_json, wire
from ddb.errors import BadRequest, DdbError
from ddb.net.addresses import Ends
from ddb.net.connection import Connection
from ddb.net.loop import Loop
from ddb.net.outbound import NOTE_FIELDS, OK, Outbound
from ddb.net.peer_events import PeerEvents
from ddb.protocol import codec
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import (
    Append,
    Call,
    CallReply,
    Contact,
    Forward,
    ForwardReply,
    InstallSnapshot,
    Message,
    TimeoutNow,
)
from ddb.protocol.phrases import CLOSED_BY_PEER
from ddb.util.log_once import LogOnce

log = logging.getLogger(__name__)

OUTPUT_BYTES_MAX: Final = 128 << 20  # new messages are dropped while a connection has more unsent bytes than this
# A payload up to this size is copied into one frame. For a longer one, it is faster to send the length, the payload and
# the final newline separately.
COPIED_BYTES_MAX: Final = 256 << 10
# A message longer than this stays off the second, "urgent" connection to a member, where it would delay the heartbeats.
# For an Append, its field `urgent` decides instead.
URGENT_BYTES_MAX: Final = 1 << 10
NOTE: Final = b'{"note":'

_IN_ORDER: Final = frozenset({Forward, ForwardReply, InstallSnapshot, TimeoutNow})
"""These messages never take the urgent connection, because they must not overtake earlier ones. For an Append, its
field `urgent` decides."""


@dataclass(slots=True)
class _Inbound:
    """The connections from one member."""

    channel: Connection
    contact: Contact
    introduction: dict[str, Any]
    ends: Ends
    urgent: Connection | None = None

    @property
    def channels(self) -> list[Connection]:
        return [self.channel] if self.urgent is None else [self.channel, self.urgent]

    def close(self) -> None:
        for channel in self.channels:
            channel.close()


class Peers:
    """All connections of one node with others. Outgoing ones come from `bind_host`."""

    def __init__(self, loop: Loop, events: PeerEvents, own_id: str, bind_host: str | None) -> None:
        self.loop = loop
        self.events = events
        self.bind_host = bind_host
        self.contacts: dict[str, Contact] = {}
        self.silent = False
        self.isolated = False  # the dashboard simulates a partition: messages are dropped, connections stay open
        self._own_id = own_id
        self._log_once = LogOnce()
        self._outbound: dict[str, Outbound] = {}
        self._inbound: dict[str, _Inbound] = {}
        self._last_append_key: tuple[object, ...] = ()  # the fields of the append that was encoded last
        self._last_append_frame: tuple[bytes, ...] = ()
        self._partial_bytes: dict[str, int] = {}
        self._closed = False

    # --- who is there -------------------------------------------------------------------------------------------

    def heard_of(self, contact: Contact) -> None:
        """Record a node's address, unless a newer one is known. A working connection to its old address is kept."""
        known = self.contacts.get(contact.id)
        if known is None or known.given_at <= contact.given_at:
            self.contacts[contact.id] = contact
            if (outbound := self._outbound.get(contact.id)) and not outbound.finds_member:
                outbound.move(contact.address)

    def introduced(self) -> dict[str, Contact]:
        """The nodes that have a connection to us now, by id. Some may not be members."""
        return {id: inbound.contact for id, inbound in self._inbound.items()}

    @property
    def introduced_count(self) -> int:
        """How many nodes have a connection to us now."""
        return len(self._inbound)

    def introductions(self) -> dict[str, dict[str, Any]]:
        """The first frame (the introduction) from each node that has a connection to us now, by id."""
        return {id: inbound.introduction for id, inbound in self._inbound.items()}

    def ends_from(self, id: str) -> Ends:
        """The ends of the connection from the node `id`, which must be `introduced`."""
        return self._inbound[id].ends

    def is_welcomed_by(self, id: str) -> bool:
        """Whether the member `id` has accepted our current connection."""
        return id in self._outbound and self._outbound[id].is_welcomed

    def is_misdirected(self, id: str) -> bool:
        """Whether a different node answers at the address of the member `id`, and no detour works."""
        return id in self.refusals() and self._outbound[id].is_misdirected

    def refusals(self) -> dict[str, dict[str, Any]]:
        """The replies of the members that refuse us now, by id."""
        return {id: out.refusal for id, out in self._outbound.items() if out.refusal and not out.is_settled}

    def failure(self, id: str) -> str:
        """Why the last connection to the member `id` ended, or did not open."""
        return self._outbound[id].failure if id in self._outbound else ""

    def sending(self) -> list[str]:
        """The members from which more of an unfinished message has come since the last call. They are evidently alive,
        even if no whole message arrives for a while."""
        before = self._partial_bytes
        self._partial_bytes = {peer: inbound.channel.partial_bytes for peer, inbound in self._inbound.items()}
        return [peer for peer, size in self._partial_bytes.items() if size not in (0, before.get(peer))]

    # --- send ---------------------------------------------------------------------------------------------------

    def keep(self, ids: set[str]) -> None:
        """Keep connections to the members `ids`, and close all others. A member whose address is unknown is skipped."""
        if self._closed:
            return
        for gone in sorted(self._outbound.keys() - ids):
            self._outbound.pop(gone).close()
        for new in sorted((ids & self.contacts.keys()) - self._outbound.keys() - {self._own_id}):
            self._outbound[new] = Outbound(self, new, self.contacts[new].address)

    def send(self, message: Message) -> None:
        """Send `message` to its `dst`, or drop it if there is no connection."""
        outbound = self._outbound.get(message.dst)
        if outbound is None or not outbound.open or (self.isolated and not _passes_isolation(message)):
            return
        pieces = self._encode(message)
        channel = outbound.urgent if outbound.urgent is not None and _is_urgent(message, pieces) else outbound.channel
        if channel.output_bytes <= OUTPUT_BYTES_MAX:
            for piece in pieces:
                channel.send(piece)

    def send_notes(self) -> None:
        """Tell all peers that this node's address or certificate has changed."""
        for outbound in self._outbound.values():
            outbound.send_note()

    def _encode(self, m: Message) -> tuple[bytes, ...]:
        """Encode `m` as a frame. All followers usually get the same append, so the last one is cached."""
        if type(m) is not Append:
            return _frame(codec.encode_message(m))
        key = m.term, m.prev_index, m.commit, m.round, m.batches, m.digest, m.acknowledged, m.dispensable, m.prev_at_ms
        if self._last_append_key != key:
            self._last_append_frame = _frame(codec.encode_message(m))
            self._last_append_key = key
        return self._last_append_frame

    # --- receive ------------------------------------------------------------------------------------------------

    def accept(self, channel: Connection, contact: Contact, introduction: dict[str, Any]) -> None:
        """Listen to the member that has introduced itself on `channel`."""
        peer = contact.id
        if introduction.get("urgent") is True:
            self._accept_urgent(peer, channel)
            return
        channel.send(wire.frame(OK))  # the welcome
        self.heard_of(contact)
        old = self._inbound.get(peer)
        self._inbound[peer] = _Inbound(channel, contact, introduction, channel.ends)
        channel.on_payload = lambda payload: self._receive(peer, channel, payload)
        channel.on_close = lambda: self._inbound_closed(peer, channel)
        if old is not None:
            # The member connects again only after its old connection broke, even if this node has not noticed that.
            old.close()
            self._report_lost_messages(peer)
        self.events.greeted(peer)
        if outbound := self._outbound.get(peer):
            outbound.move(contact.address)
            outbound.connect_now()

    def _accept_urgent(self, peer: str, channel: Connection) -> None:
        inbound = self._inbound.get(peer)
        if inbound is None or inbound.urgent is not None:
            # The member opened this urgent connection beside a main connection that has ended since.
            channel.close()
            return
        inbound.urgent = channel
        channel.on_payload = lambda payload: self._receive(peer, channel, payload)
        channel.on_close = lambda: inbound.channel.end(channel.reason)
        channel.send(wire.frame(OK))

    def refuse(self, id: str, error: DdbError) -> None:
        """Tell the member `id` why we no longer listen to it, and close its connections."""
        if found := self._inbound.get(id):
            # Send the reason on both connections, because the member closes both as soon as either one ends.
            for channel in found.channels:
                channel.send(wire.frame(strict_json.failure(error)))
                channel.close_when_flushed()
            self._inbound_closed(id, found.channel)

    def _receive(self, peer: str, channel: Connection, payload: bytes) -> None:
        if payload == OK:
            return
        try:
            if payload.startswith(NOTE):
                self._on_note(peer, strict_json.decode(payload)["note"])
                return
            message = codec.decode_message(payload, peer, self._own_id)
            if not self.isolated or _passes_isolation(message):
                self.events.received(message)
        except BadRequest as error:
            if self._log_once.new(error.message):  # the member will reconnect and send the same again
                log.error("closing the connection from member %s: %s", peer, error.message)
            channel.close()

    def _on_note(self, peer: str, note: Any) -> None:
        if type(note) is not dict or type(note.get("address")) is not str:
            raise BadRequest("A peer's note must contain its `address`.")
        parse_address(note["address"])
        inbound = self._inbound[peer]
        inbound.introduction |= {field: note.get(field) for field in NOTE_FIELDS}
        if note["address"] != inbound.contact.address:
            inbound.contact = replace(inbound.contact, address=note["address"], given_at=self.loop.now())
            self.heard_of(inbound.contact)
            if outbound := self._outbound.get(peer):
                outbound.follow(note["address"])
        self.events.noted(peer)

    def _inbound_closed(self, peer: str, channel: Connection) -> None:
        if peer in self._inbound and self._inbound[peer].channel is channel:
            if urgent := self._inbound.pop(peer).urgent:
                urgent.close_when_flushed()
            if channel.reason != CLOSED_BY_PEER:
                self.events.vanished(peer)
            self._report_lost_messages(peer)

    def _report_lost_messages(self, peer: str) -> None:
        """Tell the owner that messages from `peer` may be lost. If our own connection to `peer` is still open, report
        that as a new one, so that the owner repeats the requests whose replies it awaits."""
        self.events.disconnected(peer)
        if (outbound := self._outbound.get(peer)) and outbound.open:
            self.events.connected(peer)

    # --- the end ------------------------------------------------------------------------------------------------

    def fall_silent(self) -> None:
        """Stop sending and receiving messages, because this node's data is outdated. The node still connects to the
        others and introduces itself, because their refusals tell it when it may set its data aside."""
        self.silent = True
        for outbound in self._outbound.values():
            outbound.open = False
        for inbound in list(self._inbound.values()):
            inbound.close()

    def close(self) -> None:
        """Close all connections. May be called twice."""
        self._closed = True
        for outbound in self._outbound.values():
            outbound.close()
        self._outbound.clear()
        for inbound in list(self._inbound.values()):
            inbound.close()


def _frame(payload: bytes) -> tuple[bytes, ...]:
    """`payload` as a frame: in one piece, or in three if it is long."""
    if len(payload) <= COPIED_BYTES_MAX:
        return (wire.frame(payload),)
    return b"%d\n" % len(payload), payload, b"\n"


def _is_urgent(message: Message, pieces: tuple[bytes, ...]) -> bool:
    """Whether `message`, whose frame is `pieces`, takes the urgent connection."""
    if type(message) is Append:
        return message.urgent
    return type(message) not in _IN_ORDER and len(pieces) == 1 and len(pieces[0]) <= URGENT_BYTES_MAX


def _passes_isolation(message: Message) -> bool:
    """Whether `message` gets through a simulated partition. The dashboard must still be able to watch the isolated
    member and to end the partition. Every CallReply passes, because it answers a Call that was let through."""
    return type(message) is CallReply or (type(message) is Call and message.request.get("op") in ("trace", "fault"))
