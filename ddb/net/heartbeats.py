"""Heartbeats for clients: a node that keeps a client waiting says that it still runs (docs/protocol.md).

A client asks for them once for each connection. If none comes, it knows that the node is frozen or out of reach, and
not just busy. Idle connections get none. Watches get progress events instead (service/watchers.py).

A write that the client can repeat has a short timeout, so that it soon leaves a node that is cut off. A leader with a
slow disk is no such node. So each heartbeat of a leader moves that deadline on, as far as the request allows.
"""

from __future__ import annotations

from typing import Final

from ddb.net.client_connection import ClientConnection, LineResponder, Responder
from ddb.net.streams import Event
from ddb.protocol.operations import HEARTBEAT

HEARTBEAT_S: Final = 0.25
EXTENSION_S: Final = 0.6  # a heartbeat moves a deadline so far ahead, which outlasts the next one


class Heartbeats:
    """The connections of one node that have asked for heartbeats."""

    def __init__(self) -> None:
        self._encoded: dict[ClientConnection, bytes] = {}  # the heartbeat in the dialect of each connection
        self._due_s = 0.0

    def add(self, responder: Responder) -> bool:
        """Send heartbeats on the connection of `responder` from now on. Returns False unless it speaks frames or
        lines."""
        if type(responder) not in (Responder, LineResponder):
            return False
        responder.connection.has_heartbeats = True
        self._encoded[responder.connection] = Event(b"heartbeat", HEARTBEAT, None).encoded(responder.encoding, True)
        return True

    def tick(self, now: float, is_leader: bool) -> None:
        """Send the heartbeats that are due."""
        if now < self._due_s:
            return
        self._due_s = now + HEARTBEAT_S
        for connection, heartbeat in list(self._encoded.items()):
            if connection.closed or connection.stream is not None:
                del self._encoded[connection]
                continue
            connection.send_if_client_waits(heartbeat)
            if is_leader:
                for responder in connection.pending:
                    if now < responder.deadline < responder.deadline_max:
                        responder.deadline = min(max(responder.deadline, now + EXTENSION_S), responder.deadline_max)
