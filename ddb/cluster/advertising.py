"""The address with which a node starts, and the certificate that covers it.

Nobody can connect to 0.0.0.0, so a node that listens there advertises its host name or an IP address. A name survives
a change of IP address, which containers rely on, but it may resolve only on its own host. So a new node asks the
registry whether it can resolve the name, and otherwise advertises the address from which it reaches the registry.

That is only a first guess, which own_address.py corrects. A member restarts with the address that it had before, even
if DNS, the registry or its network is down.
"""

from __future__ import annotations

import logging
from typing import Any

from ddb.cluster.identity import NodeIdentity
from ddb.cluster.saved_network import SavedNetwork
from ddb.config import NodeSettings
from ddb.net.addresses import ALL_ADDRESSES, is_numeric
from ddb.net.this_host import can_advertise, is_loopback
from ddb.process.commands import at_terminal
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.host_port import format_address, parse_address
from ddb.protocol.messages import Configuration
from ddb.security.joining import CERTIFICATE, check_certificate, own_certificate
from ddb.security.tls import Certificate
from ddb.storage.data_directory import DataDirectory
from ddb.util.terminal import plainly

log = logging.getLogger("ddb.node")


class Advertising:
    """Chooses the address of the node whose data directory is `data`."""

    def __init__(self, settings: NodeSettings, data: DataDirectory, system: OperatingSystem) -> None:
        self._this_host = system.this_host
        self._settings = settings
        self._data = data
        self._saved = SavedNetwork(data.path, system.disk)
        self.needs_certificate = bool(settings.join) or system.disk.exists(data.path / CERTIFICATE)
        self._is_automatic = settings.advertise is None and settings.host in ALL_ADDRESSES
        registry = settings.registry[0] if settings.registry else None
        # A node on loopback may have forgotten --host. Its certificate covers the host's addresses too, so that the
        # correction needs no second join code.
        may_move = settings.join and is_loopback(settings.host)
        self._ips = self._this_host.ips(settings.host, registry) if settings.host in ALL_ADDRESSES or may_move else []

    def certificate(self, listening_at: list[str], host: str = "", waits: bool = True) -> Certificate:
        """Load the node's certificate, or exchange the join code for one that also covers `host` and the IP addresses
        `listening_at`. `waits` gives the registry time to start. Raises StartupError."""
        settings = self._settings
        hosts = [host, self._given_host(), settings.host, *settings.allow_hosts]
        ips = [*listening_at, *self._ips]
        return own_certificate(
            self._data.path, settings.registry, settings.join, self._data.identity.id, hosts, ips, waits
        )

    def identity(self, name: str, listening_at: list[str], port: int, config: Configuration, at: float) -> NodeIdentity:
        """The identity of the node, which started `at` that time with `config` in its log. Raises StartupError if it
        needs a certificate, and can't get one for its address."""
        settings = self._settings
        kept = self._kept_host(config) if self._is_automatic else self._given_host()
        host = kept or self._this_host.name_or_ip(self._ips)
        identity = NodeIdentity(self._data, name, "", at, is_automatic=self._is_automatic)
        identity.is_exposed = not all(map(is_loopback, listening_at))
        identity.is_insecure = settings.insecure
        if self.needs_certificate:
            if self._is_automatic and is_numeric(host) and not self._this_host.has(host):
                # The registry may be unable to renew the certificate, so let a new join code cover the current address.
                current = host if host == self._saved.external_ip or not self._ips else self._ips[0]
                identity.certificate = self.certificate([*listening_at, host], current, waits=False)
            else:
                identity.certificate = self.certificate(listening_at, host)
            can_renew = is_numeric(host) and (self._is_automatic or settings.registry is not None)
            identity.certificate_warnings = check_certificate(self._data.path, host, settings.allow_hosts, can_renew)
        identity.address = settings.advertise or format_address(host, port)
        # A node that knows other members connects to them without waiting for the registry.
        if not kept and settings.registry and not self._data.identity.seen:
            identity.settle_address = lambda reply: self._settle(identity, port, reply)
        elif self._is_automatic:
            _log_choice(host)
        return identity

    def _given_host(self) -> str:
        if self._settings.advertise is not None:
            return parse_address(self._settings.advertise)[0]
        return self._this_host.name() if self._is_automatic else self._settings.host

    def _kept_host(self, config: Configuration) -> str | None:
        """The host name or an IP address, whichever this node advertised before. None if it is free to choose."""
        saved = self._data.identity
        member = config.member(saved.id)
        if member is None:  # it is new, or has set its data aside and follows the example of the other members
            others = [parse_address(address)[0] for _, address in saved.seen.values()]
            uses_ips = others and all(is_numeric(host) and not is_loopback(host) for host in others)
            return self._ips[0] if uses_ips and self._ips else None
        host, _ = parse_address(member.address)
        if is_loopback(host):
            return None
        if not is_numeric(host):
            return self._this_host.name()
        is_guess = len(config.members) == 1  # no other member has connected to it
        return self._ips[0] if is_guess and self._ips and self._has_other_registry() else host

    def _has_other_registry(self) -> bool:
        """Whether the operator has pointed -ra to a different network address since the last start."""
        registry = self._settings.registry
        if registry is None or not can_advertise(registry[0], self._settings.host):
            return False
        return self._saved.option("-ra") not in ("", format_address(*registry))

    def _settle(self, identity: NodeIdentity, port: int, reply: dict[str, Any]) -> None:
        """Choose the address, given the registry's `reply` to `resolve`."""
        assert self._settings.registry is not None
        registry, _ = self._settings.registry
        host, _ = parse_address(identity.address)
        source = str(reply.get("from"))
        # A registry on this host can't tell whether the name resolves elsewhere. Follow the user's choice for -ra.
        is_named_here = source == reply.get("to") and not is_numeric(registry)
        if reply.get("resolves") is True:
            host = self._this_host.name()
        # Behind NAT or a tunnel, the registry sees an address that is not ours.
        elif can_advertise(source, self._settings.host) and self._this_host.has(source) and not is_named_here:
            host = self._this_host.stable(source)
        identity.address = format_address(host, port)
        _log_choice(host)


def _log_choice(host: str) -> None:
    log.log(
        logging.INFO if at_terminal() else logging.WARNING,  # a person has just pasted the recommended line
        "listening on all addresses; advertising %s to nodes and clients (override with --advertise)",
        host,
        extra=plainly(f"This node is advertising {host} to other nodes and clients. To change that, use --advertise."),
    )
