"""The callbacks that a node provides for its connections to other members (peers.py)."""

from __future__ import annotations

from typing import Any, Protocol

from ddb.net.addresses import Encrypt, Ends
from ddb.protocol.messages import Message


class PeerEvents(Protocol):
    """The calls that the connections make to their owner."""

    def encryption(self, peer: str, failure: str) -> Encrypt | None:
        """How to encrypt the connection to `peer`, or None for a plain one. `failure` is why the last one ended."""

    def detours(self, peer: str) -> list[str]:
        """The hosts to try if the advertised address of `peer` fails."""

    def opened(self, ends: Ends) -> None:
        """This node has opened a connection, and is about to introduce itself."""

    def introduction(self, to: str) -> dict[str, Any]:
        """The first frame on a connection to the node `to`. It gives this node's id, cluster and address."""

    def received(self, message: Message) -> None:
        """A peer has sent `message`. If this raises BadRequest, the peer's connection is closed."""

    def connected(self, peer: str) -> None:
        """A connection to `peer` is open."""

    def disconnected(self, peer: str) -> None:
        """A connection with `peer` has closed, in either direction. Its process may be dead."""

    def greeted(self, peer: str) -> None:
        """`peer` has connected and introduced itself. It need not be a member yet."""

    def noted(self, peer: str) -> None:
        """`peer` has updated its introduction."""

    def vanished(self, peer: str) -> None:
        """The connection from `peer` has ended without `peer` closing it. Its machine may have been down for long."""

    def refused(self, peer: str, address: str, reply: dict[str, Any]) -> None:
        """`peer`, or another node at its `address`, refuses our connection."""
