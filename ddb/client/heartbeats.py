"""Heartbeats: how a client tells a silent node from a busy one (docs/protocol.md, "Heartbeats").

Each connection asks for heartbeats with a `ping` that travels in front of its first request, so it costs no round
trip. From then on, the node sends four heartbeats a second while a reply is missing. They take the same way as the
reply, so they say something about this very node, also behind a balancer. An idle connection carries nothing.

A node of 5.0.0 answers the `ping` and sends no heartbeats. Its silence proves nothing.
"""

from __future__ import annotations

import contextlib
from typing import Any, Final

from ddb import wire
from ddb.client.servers import Knowledge
from ddb.errors import BadRequest, Overloaded, Unauthorized
from ddb.protocol import HEARTBEAT

ASK: Final = wire.frame(wire.encode({"op": "ping", "heartbeats": True}))

FIRST_LOOK: Final = 0.75
"""A client looks for input after this share of its patience, and then waits for the rest. If it was paused itself, for
however long, the node still gets that rest."""


class Heartbeats:
    """The heartbeats of one connection to `address`."""

    def __init__(self, known: Knowledge, address: str) -> None:
        self.expected = False  # true from `ask` on, unless the node's answer promises none
        self._known = known
        self._address = address
        self._unsent: tuple[bytes, ...] = ()
        self._is_answer_due = False

    def ask(self) -> None:
        """Ask for heartbeats with the next request. Call it once the client has said who it is."""
        credentials = self._known.credentials_for(self._address)
        if credentials is None or credentials.token:  # only users may ping
            self._unsent = (ASK,)
            self._is_answer_due = True
            self.expected = True

    def frames(self, payload: bytes) -> list[bytes]:
        """The frames to send for the request `payload`. Encrypt each by itself, or the node could read the `ping` only
        when a large part of the request has arrived."""
        frames = [*self._unsent, wire.frame(payload)]
        self._unsent = ()
        return frames

    def others(self, payloads: list[bytes]) -> list[bytes]:
        """The received `payloads`, without heartbeats and without the answer to the request for them."""
        if HEARTBEAT in payloads:  # first, because one may come before that answer
            payloads = [payload for payload in payloads if payload != HEARTBEAT]
        if self._is_answer_due and payloads and self._take_answer(payloads[0]):
            del payloads[0]
        return payloads

    def _take_answer(self, payload: bytes) -> bool:
        """Read the answer to the `ping`. Returns False if it is meant for the request behind that."""
        self._is_answer_due = False
        decoded: Any = None
        with contextlib.suppress(BadRequest):
            decoded = wire.decode_trusted(payload)
        reply = decoded if isinstance(decoded, dict) else {}
        self.expected = reply.get("heartbeats") is True
        if self.expected:
            self._known.introduce(self._address, reply)
        # A server that refuses the whole connection says so once, and reads no request.
        is_first = self._known.credentials_for(self._address) is None
        return not (is_first and reply.get("error") in (Unauthorized.code, Overloaded.code))
