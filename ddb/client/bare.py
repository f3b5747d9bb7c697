"""A blocking client that only sends raw requests, for short commands such as `ddb put`.

It finds the leader and retries as `Client` does, because both leave that to transport/. It has no sessions, leases,
watches or recipes. Importing those takes far longer than a request.

`Client` must not save that time by importing its parts on first use. A program may first use one in a signal handler,
after a fork or while Python exits, where an import can hang or fail.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from ddb.client.transport.connections import Connections
from ddb.client.transport.servers import OF_REGISTRY, new_cluster_view


class Sender(Protocol):
    """The part of `Client` that a `BareClient` has too."""

    @property
    def servers(self) -> tuple[str, ...]:
        """All known addresses: those given, then those learnt."""

    def call(
        self, request: Mapping[str, Any], *, at: str | None = None, timeout_s: float | None = None
    ) -> dict[str, Any]:
        """Send `request` to the leader, or only to the address `at`, and return the reply. Raises a DdbError."""


def follow_registry(client: Any, follows: bool = True) -> None:
    """Let a client of any kind continue with the nodes if its only address turns out to be their registry's. The
    handshake shows that, so it costs no request. Only commands do this: a program may want to ask the registry."""
    client._cluster.follows_registry = follows


def answering_registry(client: Any) -> str | None:
    """The address at which the client's registry last answered, or None if it never has."""
    address: str | None = client._cluster.listed_by
    return address


class BareClient(Sender):
    """A client with only the method `call`. The arguments are those of `connect`."""

    def __init__(self, servers: str, *, timeout_s: float, discover: bool, unreachable_s: float) -> None:
        self._cluster = new_cluster_view(servers, None, None, discover, unreachable_s)
        self._connections = Connections(self._cluster, timeout_s)

    def call(
        self, request: Mapping[str, Any], *, at: str | None = None, timeout_s: float | None = None
    ) -> dict[str, Any]:
        return self._connections.call(request, at, timeout_s)

    @property
    def servers(self) -> tuple[str, ...]:
        return self._cluster.servers

    @property
    def given(self) -> tuple[str, ...]:
        """The addresses that the user has given, including any "registry=HOST:PORT"."""
        registry = self._cluster.registry
        return (*self._cluster.given, *([OF_REGISTRY + registry] if registry else []))

    @property
    def known_ids(self) -> Sequence[Any]:
        """The ids of the cluster and of its nodes."""
        return self._cluster.ids

    def close(self) -> None:
        """Close the connections, and wait until no node can begin an interrupted write any more."""
        self._connections.close()
