"""The identity of this node: its id, name, address and certificate, and the cluster that it belongs to."""

from __future__ import annotations

import logging
import socket
from collections.abc import Sequence
from dataclasses import dataclass

from ddb import wire
from ddb.config import NodeSettings
from ddb.net.addresses import ALL_ADDRESSES, addresses_at
from ddb.protocol.messages import Configuration, Member
from ddb.security.joining import CERTIFICATE, check_certificate, own_certificate
from ddb.security.tls import Certificate
from ddb.storage.data_directory import DataDirectory
from ddb.storage.disk import Disk

log = logging.getLogger("ddb.node")


@dataclass(frozen=True)
class NodeIdentity:
    """This node's id, name and address. The facts that must survive a restart are in identity.json, in the data
    directory `data`."""

    data: DataDirectory
    name: str
    address: str  # the HOST:PORT at which other nodes reach this one
    started_at: float  # on the event loop's monotonic clock
    certificate: Certificate | None = None
    certificate_warnings: Sequence[str] = ()

    @property
    def id(self) -> str:
        """The id of the member, which stays the same when its name or address changes."""
        return self.data.identity.id

    @property
    def cluster_id(self) -> str | None:
        """The id of the cluster, once there is one."""
        return self.data.identity.cluster

    @property
    def has_certificate(self) -> bool:
        """Whether this node has a certificate of its cluster's authority."""
        return self.certificate is not None

    def requires_tls(self, config: Configuration) -> bool:
        """Whether this node refuses plain connections. While a running cluster is being secured, it takes both."""
        return self.has_certificate and (config.secured or not config.members)

    def as_voter(self) -> Member:
        """This node as a voting `Member`, for the first configuration of a cluster that it founds."""
        return Member(self.id, self.name, self.address, voter=True)


def load_certificate(settings: NodeSettings, data: DataDirectory, disk: Disk) -> tuple[Certificate | None, list[str]]:
    """This node's certificate, and warnings about it. With a join code, the registry issues one. Raises StartupError if
    that fails, or if the certificate is damaged or does not cover the advertised host."""
    if not settings.join and not disk.exists(data.path / CERTIFICATE):
        return None, []
    # Resolve the host first, so that a mistake in it does not use up the join code.
    addresses = addresses_at(settings.host, settings.port)
    if settings.advertise is not None:
        advertised, _ = wire.parse_address(settings.advertise)
    elif settings.host in ALL_ADDRESSES:
        advertised = socket.gethostname()
    else:
        advertised = settings.host
    hosts = [advertised, settings.host, *settings.allow_hosts]
    certificate = own_certificate(data.path, settings.registry, settings.join, data.identity.id, hosts, addresses)
    return certificate, check_certificate(data.path, advertised, settings.allow_hosts)


def default_name(id: str, port: int) -> str:
    """The name of a node without --name."""
    host = socket.gethostname().partition(".")[0]
    return f"{host[:40]}-{port}-{id[:4]}"


def default_address(host: str, port: int) -> str:
    """The address of a node without --advertise. Others can't connect to a wildcard such as 0.0.0.0, so the host's name
    stands in for it."""
    if host in ALL_ADDRESSES:
        host = socket.gethostname()
        log.warning("listening on all addresses; the others are told %s (--advertise says otherwise)", host)
    return wire.format_address(host, port)
