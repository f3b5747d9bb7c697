"""A member whose certificate lacks its IP address asks the registry to add it (discovery/secured_registry.py).

Until then, the certificate is *pending*. The member keeps replicating, because members check only which machine a
certificate belongs to. Clients also check the address, so they use the other nodes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from ddb.cluster.identity import NodeIdentity
from ddb.discovery.registration import Discovery
from ddb.errors import StartupError
from ddb.net.inquiry import TIMEOUT_S, inquire
from ddb.net.peers import Peers
from ddb.net.this_host import ThisHost
from ddb.security.joining import REGISTRY, install_renewed
from ddb.util.log_once import LogOnce

log = logging.getLogger("ddb.node")

WITH_CODE: Final = "restart the node with --join and a new code from `ddb invite`"


class Renewal:
    """Keeps the certificate of `identity` valid for its address."""

    def __init__(self, identity: NodeIdentity, peers: Peers, discovery: Discovery | None, this_host: ThisHost) -> None:
        self._identity = identity
        self._peers = peers
        self._discovery = discovery
        self._this_host = this_host
        self._ask_at = 0.0
        self._failure = ""  # why the last attempt failed
        self._log_once = LogOnce()

    @property
    def is_pending(self) -> bool:
        """Whether this node has a certificate that does not cover its address."""
        certificate = self._identity.certificate
        return certificate is not None and not certificate.covers(self._identity.host)

    def tick(self, now: float) -> None:
        """Ask for a renewal if one is needed. Call this only while the cluster accepts this node as a member."""
        discovery = self._discovery
        certificate = self._identity.certificate
        if now < self._ask_at or certificate is None or discovery is None or not discovery.registered:
            return
        if not self.is_pending:
            return
        self._ask_at = now + TIMEOUT_S
        # The registry must see the request come from the new address. If that belongs to a NAT gateway, and the
        # registry is on this host, the request has to go out through the gateway and back.
        ip = self._identity.host
        source = ip if self._this_host.has(ip) else None
        registry = discovery.at(ip) if source is None and discovery.ends.is_within_host else discovery.where
        request = {"op": "renew", "id": self._identity.id, "ip": ip}
        encrypt = partial(certificate.dial, machine=REGISTRY)
        inquire(self._peers.loop, registry, encrypt, [request], partial(self._on_reply, ip), source)

    def _on_reply(self, ip: str, reason: str, reply: dict[str, Any]) -> None:
        assert self._identity.certificate is not None
        if reply:
            try:
                install_renewed(self._identity.certificate, str(reply["certificate"]))
            except StartupError as error:
                reason = error.message
            else:
                log.info("The certificate now covers %s.", ip)
                self._failure = ""
                self._log_once.new()
                self._peers.send_notes()
                return
        failure = (
            f"Could not renew the certificate of {self._identity.name} for {ip}: {reason.rstrip('.')}. If this "
            f"persists, {WITH_CODE}."
        )
        if failure == self._failure and self._log_once.new(failure):  # a single refusal is normal just after a start
            log.warning("%s", failure)
        self._failure = failure

    def pending(self) -> dict[str, tuple[str, str]]:
        """By id, the name and address of each node with a pending certificate, among this one and its peers."""
        found = {
            id: (one["name"], one["address"]) for id, one in self._peers.introductions().items() if one.get("pending")
        }
        if self.is_pending:
            found[self._identity.id] = self._identity.name, self._identity.address
        return found

    def warnings(self) -> Iterator[str]:
        """A sentence for each pending certificate. That includes those of peers, which clients can't ask directly."""
        for name, address in self.pending().values():
            yield (
                f"The certificate of {name} is pending: it does not cover {address} yet, so clients can't connect "
                "there. This does not affect replication. Start the registry or the members if they are down; "
                "otherwise, the node's log says why the renewal fails."
            )
