"""Heartbeats for clients: while a client waits for a reply, the node shows that it is alive (docs/protocol.md).

A client asks for them once for each connection. If none comes, it knows that the node is frozen or out of reach, and
not just busy. Idle connections get none. Watches get progress events instead (service/watchers.py).

If a write is safe to retry, the client sets a short timeout, so that it quickly leaves a node that is cut off from
the cluster. But if the leader only has a slow disk, going elsewhere would not help. So with each heartbeat, a leader
extends the deadlines of the waiting writes, up to their `timeout_max`.
"""

from __future__ import annotations

from typing import Final

from ddb.net.client_connection import ClientConnection, Responder
from ddb.net.loop import Loop
from ddb.net.responders import HttpResponder
from ddb.net.streams import Event
from ddb.protocol.operations import HEARTBEAT

HEARTBEAT_S: Final = 0.25
# With each heartbeat, a leader moves the deadline of a waiting write to at least this far from now, but never beyond
# its `timeout_max`. That is well past the next heartbeat, so the write doesn't time out in between.
EXTENSION_S: Final = 0.6


class Heartbeats:
    """The connections of one node that have asked for heartbeats."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        self._encoded: dict[ClientConnection, bytes] = {}  # the heartbeat in the dialect of each connection
        self._due_at = 0.0

    def add(self, responder: Responder) -> bool:
        """Send heartbeats on the connection of `responder` from now on. Returns False for an HTTP connection, which
        can't carry them."""
        if isinstance(responder, HttpResponder):
            return False
        responder.connection.has_heartbeats = True
        self._encoded[responder.connection] = Event(b"heartbeat", HEARTBEAT, None).encoded(responder.encoding, True)
        return True

    def tick(self, now: float, is_leader: bool) -> None:
        """Every HEARTBEAT_S, send a heartbeat to each client that waits. A leader also extends their deadlines.
        Long work calls this between its steps, too."""
        if now < self._due_at or not self._encoded:
            return
        self._due_at = now + HEARTBEAT_S
        unserved = self._loop.unserved()
        for connection, heartbeat in list(self._encoded.items()):
            if connection.closed or connection.stream is not None:
                del self._encoded[connection]
                continue
            connection.send_if_client_waits(heartbeat, connection in unserved)
            if is_leader:
                for responder in connection.pending:
                    if now < responder.reply_by < responder.reply_by_max:
                        responder.reply_by = min(max(responder.reply_by, now + EXTENSION_S), responder.reply_by_max)
        self._loop.flush()
