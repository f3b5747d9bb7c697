"""Admission: whether to listen to a node that introduces itself (the operation `peer`).

The other node is admitted only if it:
- holds the certificate of the machine that it claims to be,
- wanted to reach this node, and not one that had this address before,
- belongs to this cluster or to none, and was not removed,
- runs a compatible version (upgrades.py), and does not run on a copy or an old backup of a member's data
  (incarnations.py, moves.py).

Invariant: no message of a node is processed before it has passed all these checks. A node sends messages only on
connections that it opened itself, and each of those begins with its introduction (net/peers.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from ddb import strict_json
from ddb.cluster import upgrades
from ddb.cluster.contacts import Contacts
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.incarnations import Incarnations
from ddb.cluster.removals import REMOVED, Removals
from ddb.errors import BadRequest, DdbError, Forbidden, ShuttingDown, Unauthorized, WrongCluster
from ddb.net.client_connection import Responder
from ddb.net.peers import Peers
from ddb.net.responders import FrameResponder
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Contact
from ddb.protocol.phrases import OTHER_NODE
from ddb.raft import Raft
from ddb.security.tls import machine_of
from ddb.util.terminal import plainly

log = logging.getLogger(__name__)

Introduction = dict[str, Any]


class Admission:
    """Decides whether to accept each other node that connects and introduces itself. `disconnect(peer)` tells the rest
    of the node that a peer is gone."""

    def __init__(
        self,
        identity: NodeIdentity,
        raft: Raft,
        peers: Peers,
        contacts: Contacts,
        removals: Removals,
        incarnations: Incarnations,
        disconnect: Callable[[str], None],
        now: Callable[[], float],
    ) -> None:
        self._identity = identity
        self._raft = raft
        self._peers = peers
        self._contacts = contacts
        self._removals = removals
        self._incarnations = incarnations
        self._disconnect = disconnect
        self._now = now
        self._removed_by_voter: dict[str, Sequence[str]] = {}  # by voter: the removed nodes that it has reported

    def admit(self, introduction: Introduction, responder: Responder) -> None:
        """Handle the operation `peer`. If the other node is admitted, its connection carries its messages from now
        on."""
        if not isinstance(responder, FrameResponder):
            raise BadRequest("Peer connections must use the framed protocol.")
        _check_fields(introduction)
        id = introduction["id"]
        connection = responder.connection
        try:
            if self._identity.has_certificate and connection.is_encrypted:
                _check_certificate(id, connection.machine)
            self._check_cluster(introduction)
            if introduction.get("probe") is True:  # it only wants to know who answers at this address
                responder.reply(strict_json.encode({"ok": True, "start": self._identity.data.identity.starts[-1]}))
                return
            self._check_not_removed(introduction)
            parse_address(introduction["address"])
            self._check_version(introduction)
            self._incarnations.check(introduction, connection.ends.remote)
        except DdbError as error:
            responder.fail(error)
            connection.close_when_flushed()
            return
        cluster = introduction.get("cluster")
        if self._identity.cluster_id is None and cluster is not None:
            log.info("%r: joining cluster %s", self._raft, cluster, extra=plainly("Joining the existing cluster."))
            self._identity.data.change(cluster=cluster)
        contact = Contact(id, introduction["name"], introduction["address"], self._now())
        self._peers.accept(connection.hand_over(), contact, introduction)

    def _check_cluster(self, introduction: Introduction) -> None:
        """Raise an error if the other node wanted to reach a different node, or belongs to a different cluster."""
        identity = self._identity
        if introduction["to"] != identity.id:
            raise BadRequest(f"{OTHER_NODE}: this address belongs to node {identity.name!r} (id {identity.id}).")
        ours = identity.cluster_id
        theirs = introduction.get("cluster")
        if None not in (ours, theirs) and ours != theirs:
            raise WrongCluster(f"Node {identity.name!r} belongs to cluster {ours}, not {theirs}.")

    def _check_not_removed(self, introduction: Introduction) -> None:
        """Raise an error if the other node was removed, or if this node can't tell yet whether it was."""
        id = introduction["id"]
        name = self._identity.name
        if self._removals.is_removed(id):
            raise Forbidden(REMOVED)
        self._contacts.on_introduction(introduction)  # the voters that must vouch for it may have moved
        removed = introduction.get("removed", ())
        if type(removed) not in (list, tuple) or not all(type(one) is str for one in removed):
            raise BadRequest("Invalid peer handshake: `removed` must be a list of strings.")
        # Keep only the lists of voters. No others are counted, and strangers could fill the memory with theirs.
        if id in self._raft.config.voters:
            self._removed_by_voter[id] = removed
        if self._contacts.discovery is not None and self._identity.data.identity.former:
            # This node's data may be older than the removal of a machine, and only the registry knows of that. And a
            # new node may be looking for the old cluster, which the registry still lists at this address.
            raise ShuttingDown(f"Node {name!r} can't accept peers until the registry switches to its new cluster.")
        if self._identity.has_certificate and not self._is_vouched_for(id):
            raise ShuttingDown(
                f"Node {name!r} is waiting for the registry or a majority of the voters to confirm that "
                f"{introduction['name']!r} may connect."
            )

    def _is_vouched_for(self, id: str) -> bool:
        """Whether the registry, or else a majority of the voters, confirms that the node `id` was not removed.

        This node's own log is not enough, because the node may have been down during the removal. The removed machine
        still has its certificate, and could pose as the leader here. Every majority includes a voter that has the
        removal in its log.
        """
        names = {id, machine_of(id)}
        registry = self._contacts.discovery
        is_suspect = registry is not None and not names.isdisjoint(registry.removed)
        if registry is not None and not is_suspect and (registry.registered or self._contacts.awaits_registry):
            return registry.registered
        removed_by = {peer: theirs.get("removed", ()) for peer, theirs in self._peers.introductions().items()}
        removed_by |= self._removed_by_voter
        removed_by[self._identity.id] = ()
        voters = self._raft.config.voters
        vouching = {voter for voter in voters if voter in removed_by and names.isdisjoint(removed_by[voter])}
        if is_suspect:
            vouching.discard(id)
        return 2 * len(vouching) > len(voters)

    def _check_version(self, introduction: Introduction) -> None:
        """Raise BadRequest if the other node's release is too old, or doesn't know the cluster's feature level."""
        id = introduction["id"]
        name = introduction["name"]
        if upgrades.is_too_old(introduction):
            why = upgrades.mixed_cluster(f"{name[:100]!r} at {introduction['address'][:300]}")
            # Refusing its connection is not enough. The old node would still accept messages on the connection that
            # this node opens, so close that one, too.
            if self._contacts.block_too_old(id, why):
                log.error("%s", why)
                self._disconnect(id)
            raise BadRequest(why)
        self._contacts.unblock(id)
        upgrades.check(name, upgrades.levels_of(introduction), self._raft.config_at(self._raft.commit))


def _check_fields(introduction: Introduction) -> None:
    for field in ("id", "name", "address", "to"):
        if type(introduction.get(field)) is not str:
            raise BadRequest(f"Invalid peer handshake: {field!r} must be a string.")
    cluster = introduction.get("cluster")
    if cluster is not None and type(cluster) is not str:
        raise BadRequest("Invalid peer handshake: `cluster` must be a string or null.")


def _check_certificate(id: str, shown: str) -> None:
    """Raise Unauthorized unless the node `id` runs on the machine whose certificate was `shown`."""
    if shown != machine_of(id):
        what = f"the certificate of {shown}" if shown else "no certificate"
        raise Unauthorized(f"The peer claims to be {machine_of(id)}, but presented {what}.")
