"""Whether a node that the registry or the members can't work with exits, starts over, or keeps running.

A node that has no data to serve and can never join exits with the command that fixes it. Any other node keeps running
and warns, because a registry must never be able to stop a cluster.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Final

from ddb import strict_json
from ddb.cluster import advice
from ddb.cluster.contacts import Contacts
from ddb.cluster.data_reuse import Unused, is_unused
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.own_address import OwnAddress
from ddb.cluster.saved_network import SavedNetwork
from ddb.config import NodeSettings
from ddb.discovery.registration import CHECK_ADDRESS, GIVE_WAY
from ddb.errors import Fatal, Unauthorized, WrongCluster
from ddb.net.this_host import is_loopback
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Contact
from ddb.raft import Raft
from ddb.security.tls import NO_TLS, OTHER_AUTHORITY
from ddb.util.log_once import LogOnce

log = logging.getLogger("ddb.node")

CONNECT_S: Final = 3.0  # a registered node has this long to connect to a member
ORIGINAL_REGISTRY: Final = " If the registry was started with the wrong directory or options, correct that."
KEEP_WITH_NEW_CODE: Final = " To use the current registry, restart every node with a new join code to keep the data."


class JoinProblems:
    """Follows the registry's replies."""

    def __init__(
        self,
        identity: NodeIdentity,
        raft: Raft,
        contacts: Contacts,
        settings: NodeSettings,
        saved: SavedNetwork,
        own_address: OwnAddress,
    ) -> None:
        self._identity = identity
        self._raft = raft
        self._contacts = contacts
        self._settings = settings
        self._saved = saved
        self._own_address = own_address
        self._has_registered = False
        self._unmet_since: dict[str, float] = {}  # by id: the registered nodes that have not connected to this one
        self._log_once = LogOnce()
        if contacts.discovery is not None:
            contacts.discovery.on_failure = self._on_failure
            contacts.discovery.advise = self._advise
            contacts.discovery.on_registered = self._on_registered

    def address_problem(self) -> str:
        """Why other hosts can't reach this member, and what to do, if its own host shows that. Otherwise ""."""
        identity = self._identity
        settings = self._settings
        members = self._raft.config.members
        if settings.advertise or not members:
            return ""
        if is_loopback(settings.host) and not any(is_loopback(parse_address(m.address)[0]) for m in members):
            fix = advice.listen_as_before(settings, self._saved, identity.has_certificate)
            return f"{identity.name} listens only on loopback, so other hosts can't reach it. {fix}"
        if self._own_address.is_lost:
            option = "" if identity.is_automatic else " with the new address in --host"
            return (
                f"The host of {identity.name} no longer has the node's address, {identity.host}. If this persists, "
                f"bring its network back up, or restart the node{option}."
            )
        return ""

    def reachability(self) -> str:
        """What to do if others can't connect to this node."""
        if self._identity.is_exposed:
            return advice.become_reachable(self._settings, self._identity.address)
        fix = advice.listen_on_network(self._settings, self._identity.has_certificate)
        return f"{self._identity.name} listens only on loopback. {fix}"

    def new_address(self) -> str:
        """What to do if too few members are running to accept that this node has moved (moves.py)."""
        return advice.accept_new_address(self._settings)

    # --- the registry does not accept this node ---------------------------------------------------------------------

    def _on_failure(self, cause: str) -> None:
        """Act on `cause`, which is the registry's error code or the reason why no connection opened. Raises Unused if
        this node should give up its cluster, and Fatal if it has nothing to serve and can never join."""
        identity = self._identity
        # The registry's GIVE_WAY is checked again, because data may have arrived since this node reported none.
        if cause == GIVE_WAY and self._raft.log.last_index == 0:
            raise Unused("This node was waiting to join a cluster that has since been replaced.")
        if cause == GIVE_WAY and is_unused(self._raft, identity.data):
            raise Unused
        what, is_secured = self._mismatch(cause)
        # A secured node waits for GIVE_WAY, with which the registry confirms that the other cluster is secured too.
        may_leave = not self._has_registered and not self._raft.config.secured
        if what and (identity.cluster_id is None or (may_leave and is_unused(self._raft, identity.data))):
            if cause == WrongCluster.code:
                raise Unused
            command = advice.as_new_node(self._settings, is_secured, moves_data=identity.has_certificate)
            raise Fatal(f"{what} To join:\n  {command}")

    def _mismatch(self, cause: str) -> tuple[str, bool]:
        """Why this node and the registry don't belong together, or "", and whether the registry is secured."""
        identity = self._identity
        if cause == WrongCluster.code:
            return "The registry serves a different cluster.", identity.has_certificate
        if cause == Unauthorized.code and not identity.has_certificate:
            assert self._contacts.discovery is not None
            return (
                "The registry is secured; start this node with --join and a code from `ddb invite`. Also check that "
                f"{self._contacts.discovery.where} is the registry and not a secured node. {CHECK_ADDRESS}"
            ), True
        if NO_TLS in cause or OTHER_AUTHORITY in cause:
            return f"{identity.data.path} contains a certificate from another registry.", NO_TLS not in cause
        return "", False

    def _advise(self, cause: str) -> str:
        """Advice for a node that keeps running in spite of `cause`, or ""."""
        identity = self._identity
        saved = identity.data.identity
        what, is_secured = self._mismatch(cause)
        if not what or (cause == WrongCluster.code and (saved.seen or saved.former)):
            return ""  # the registry's data may be outdated, and its message says how to correct that
        keep = f" This node will keep using its own database in {identity.data.path}."
        if cause != WrongCluster.code and (saved.seen or identity.has_certificate):
            keep += ORIGINAL_REGISTRY
            if OTHER_AUTHORITY in cause:
                keep += KEEP_WITH_NEW_CODE + advice.previous_certificate(self._settings)
            if saved.seen or OTHER_AUTHORITY in cause:
                return keep
        command = advice.as_new_node(self._settings, is_secured, moves_data=True)
        return (
            f"{keep} If you are sure you no longer need that database, stop the node and join as a new one: {command}"
        )

    # --- nodes register, but don't connect --------------------------------------------------------------------------

    def _on_registered(self, cluster: str | None, has_other_hosts: bool) -> None:
        """Notice the listed nodes that don't connect. Raises Fatal if this node is new, and no member can reach it."""
        self._has_registered = True
        strangers = self._contacts.strangers() if cluster is not None else []
        self._unmet_since = {node.id: self._unmet_since.get(node.id, node.given_at) for node in strangers}
        if self._identity.cluster_id is None:  # a member that had connected would have named its cluster
            if has_other_hosts and not self._identity.is_exposed and not self._settings.advertise and self._unmet():
                raise Fatal(f"This node can't join because the cluster is on another host. {self.reachability()}")
            return
        for warning in self._log_once.new(*self.warnings()):
            log.warning("%s", strict_json.printable(warning))

    def _unmet(self) -> list[Contact]:
        """The nodes that have kept registering for CONNECT_S, and have not connected to this one."""
        since = self._unmet_since
        return [n for n in self._contacts.strangers() if n.given_at - since.get(n.id, n.given_at) >= CONNECT_S]

    def warnings(self) -> Iterator[str]:
        """As a member, a warning if others can't connect to this node."""
        identity = self._identity
        if problem := self.address_problem():
            yield problem
        elif self._raft.config.members and (unmet := self._unmet()):
            nodes = ", ".join(sorted(f"{node.name} at {node.address}" for node in unmet))
            own = f"{identity.name} at {identity.address}"
            yield f"{nodes} registered but did not connect to {own}. {self.reachability()}"
