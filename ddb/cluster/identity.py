"""The identity of this node: its id, name, address and certificate, and the cluster that it belongs to."""

from __future__ import annotations

import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Configuration, Member
from ddb.security.tls import Certificate
from ddb.storage.data_directory import DataDirectory


@dataclass
class NodeIdentity:
    """This node's id, name and address. The facts that must survive a restart are in identity.json, in the data
    directory `data`."""

    data: DataDirectory
    name: str
    address: str  # the HOST:PORT at which other nodes reach this one
    started_at: float  # on the event loop's monotonic clock
    certificate: Certificate | None = None
    certificate_warnings: Sequence[str] = ()
    is_automatic: bool = False  # whether the node chooses `address` by itself, and may change it (own_address.py)
    is_exposed: bool = False  # whether it listens beyond loopback
    is_insecure: bool = False  # whether it was started with --insecure
    # Set if `address` starts as a guess. It takes the registry's reply to `resolve` (advertising.py).
    settle_address: Callable[[dict[str, Any]], None] | None = None

    @property
    def id(self) -> str:
        """The id of the member, which stays the same when its name or address changes."""
        return self.data.identity.id

    @property
    def host(self) -> str:
        """The name or IP address in `address`."""
        return parse_address(self.address)[0]

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, once there is one."""
        return self.data.identity.cluster

    @property
    def has_certificate(self) -> bool:
        """Whether this node has a certificate of its cluster's authority."""
        return self.certificate is not None

    def is_secured(self, config: Configuration) -> bool:
        """Whether this node has its certificate in a secured cluster. A new node assumes that its cluster is one."""
        # A node that is still copying the log may have a configuration from before `ddb secure`, hence the mark.
        return self.has_certificate and (config.secured or not config.members or self.data.is_marked_secured)

    def requires_tls(self, config: Configuration) -> bool:
        """Whether this node refuses plain connections and anonymous clients, except on its Unix socket.

        A secured node always does. A half-secured one does unless it has --insecure. That is a node with a secured
        cluster's data but no certificate, or a node on the network with a certificate before `ddb secure`.
        """
        is_half_secured = self.is_exposed if self.has_certificate else config.secured
        return self.is_secured(config) or (is_half_secured and not self.is_insecure)

    def as_voter(self) -> Member:
        """This node as a voting `Member`, for the first configuration of a cluster that it founds."""
        return Member(self.id, self.name, self.address, voter=True)


def default_name(id: str, port: int) -> str:
    """The name of a node without --name."""
    host = socket.gethostname().partition(".")[0]
    return f"{host[:40]}-{port}-{id[:4]}"
