"""The registry's checks on a node that wants to be listed.

A registry serves one cluster, because clients expect the same data at every node on its list. So it refuses members of
other clusters, and clones of a listed node (clones.py). Its replies then carry a warning for a while.

Another cluster may replace the current one, for example after `ddb restore`, but only once the current one has stopped.
A secured registry also needs its operator's consent (secured_registry.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from ddb.discovery.clones import Clones
from ddb.discovery.founder_grant import Bootstrap
from ddb.discovery.registered_node import NODES_MAX, RegisteredNode, Request
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.errors import Outdated, Overloaded, WrongCluster
from ddb.net.client_connection import ClientConnection

log = logging.getLogger("ddb.registry")

# A node that has been silent for this many times --ttl counts as stopped, and not just paused. Only then may a restored
# cluster replace that node's cluster.
GONE_AFTER_TTLS: Final = 20
SECOND_CLUSTER_WARNING_S: Final = 60.0  # how long replies carry a warning after a node of another cluster was refused

Nodes = Mapping[str, RegisteredNode]


class Gatekeeper:
    """Decides which nodes may register. It reads the registry's list, `nodes`, but never changes it."""

    def __init__(self, bootstrap: Bootstrap, security: SecuredRegistry, ttl_s: float, now: Callable[[], float]) -> None:
        self._bootstrap = bootstrap
        self._security = security
        self._ttl_s = ttl_s
        self._now = now
        self._started_at = now()
        self._clones = Clones()
        self._has_met_members = False  # whether a member of the cluster has registered since the registry started
        # The nodes that dropped off the list without unregistering. They may only be paused.
        self._silent: dict[str, RegisteredNode] = {}
        self._second_cluster_warning = ""  # the latest warning about a node of another cluster, or a clone
        self._refused_from = ("", "")  # the address and source of that node
        self._refused_id = ""
        self._warned_of: set[str] = set()  # the ids of the refused nodes that were already logged
        self._second_cluster_seen_at = float("-inf")

    @property
    def _cluster(self) -> str | None:
        return self._bootstrap.grant.cluster

    def admit(self, node: RegisteredNode, request: Request, connection: ClientConnection, nodes: Nodes) -> Request:
        """Accept `node`, and return any notices for it as fields of the reply.

        Raises an error if the node is a clone, the list is full, or the node belongs to another cluster.
        """
        self._expect_no_clone(node, connection, nodes)
        known = nodes.get(node.id)
        if known is None and len(nodes) >= NODES_MAX:
            raise Overloaded(f"The registry has reached its limit of {NODES_MAX} nodes.")
        if node.cluster is not None:
            self._serve_cluster(node.cluster, node, request, nodes)
            self._has_met_members = True
            self._security.has_registered(request, was_waiting=known is not None and known.cluster is None)
        elif self._refused_from == (node.address, node.source):  # the refused node has returned as a new one
            self._second_cluster_seen_at = float("-inf")
        self._clones.accept(node.id, connection)

        notices = self.warning()
        if self._bootstrap.grant.removed:
            notices["removed"] = self._bootstrap.grant.removed
        if node.has_loopback_address and any(n.cluster and n.source != node.source for n in nodes.values()):
            notices["other_hosts"] = True  # members on other hosts can't reach this node
        return notices

    def may_unregister(self, connection: ClientConnection) -> bool:
        """Whether the node on `connection` may unregister. A refused clone must not remove the original's entry."""
        return not self._clones.is_refused(connection)

    def unregistered(self, id: str) -> None:
        """Record that the node `id` has stopped, and is not just paused."""
        self._silent.pop(id, None)

    def tick(self, now: float, expired: Iterable[RegisteredNode], nodes: Nodes) -> None:
        """Remember the nodes that have just `expired`, and forget those that have been silent for a long time."""
        self._silent = {n.id: n for n in self._silent.values() if now - n.given_at < GONE_AFTER_TTLS * self._ttl_s}
        for node in expired:
            self._silent[node.id] = node
        self._clones.prune(nodes)

    # --- checks --------------------------------------------------------------------------------------------------

    def _expect_no_clone(self, node: RegisteredNode, connection: ClientConnection, nodes: Nodes) -> None:
        """Raise an error if the only listed member has the id of `node`, but is another process."""
        is_member = node.cluster is not None and node.cluster == self._cluster
        if is_member and not any(n.cluster and n.id != node.id for n in nodes.values()):
            try:
                self._clones.check(node, connection, nodes.get(node.id))
            except Outdated as error:
                self._warn(node, error.message)
                raise
            if node.id == self._refused_id and not self._clones.is_listed(node.id, connection):
                # The warning predates this node's restart. A clone that still runs will trigger it again.
                self._second_cluster_seen_at = float("-inf")

    def _serve_cluster(self, cluster: str, node: RegisteredNode, request: Request, nodes: Nodes) -> None:
        """Make sure that the registry serves `cluster`, to which `node` belongs. Raises WrongCluster if it may not."""
        # A cluster may replace the current one if it was made from a backup or from a node's data (its nodes then
        # name a `former` cluster), or if the operator has agreed.
        replaces = self._cluster not in (None, cluster) and (
            request.get("former") is not None or self._security.wants_cluster_of(node.id)
        )
        if replaces or self._security.is_lost:
            self._security.expect_consent(node)
        if replaces:
            self._expect_end_of_cluster(node, nodes)
        if self._cluster is None and self._security.requires_tls and not self._security.is_lost:
            self._security.instructions.adopted(node.name, request.get("secured") is True)
        try:
            self._bootstrap.has_registered(cluster, replaces)
        except WrongCluster as error:
            # If the error has a field (`replaced`), the node's cluster was replaced on purpose, so don't warn.
            if not error.fields:
                self._warn_of_second_cluster(node)
            way_back = (
                f"To switch the registry to cluster {cluster}, run `{self._security.consent_command(node.id)}` on its "
                "host."
            )
            raise WrongCluster(f"{error.message} {way_back}", **error.fields) from None

    def _expect_end_of_cluster(self, successor: RegisteredNode, nodes: Nodes) -> None:
        """Raise WrongCluster unless the current cluster has stopped, so that the cluster of `successor` may replace it.

        Say A, B and C are running, and somebody tries out a backup on a node that uses the same registry. If the
        registry switched immediately, it would send clients and new nodes to the backup's old data. So all nodes of
        the current cluster must have left, or have been silent for a long time.
        """
        known = {**self._silent, **nodes}.values()
        running = sorted(n.name for n in known if n.cluster == self._cluster and n.id != successor.id)
        if running:
            wait = f"{GONE_AFTER_TTLS * self._ttl_s:g} s"
            raise WrongCluster(
                f"Node {successor.name} belongs to a new cluster, but these nodes of the old cluster {self._cluster} "
                f"were running within the last {wait}: {', '.join(running)}. The registry will switch to the new "
                f"cluster once they have been stopped for {wait}. To keep both clusters, use a separate registry for "
                "this node."
            )
        # Just after a start, an empty list proves nothing: the current cluster's nodes may not have registered yet.
        if self._now() - self._started_at < self._ttl_s * (1 if self._has_met_members else GONE_AFTER_TTLS):
            raise WrongCluster(
                f"This registry has just started and is still waiting for nodes of cluster {self._cluster} to register."
            )

    # --- warnings ------------------------------------------------------------------------------------------------

    def _warn_of_second_cluster(self, node: RegisteredNode) -> None:
        """Warn that `node` belongs to another cluster."""
        warning = (
            f"Detected a second cluster: node {node.name} at {node.address} belongs to cluster {node.cluster}, but "
            f"tried to register with the registry for {self._cluster}. If you want a single cluster, export any data "
            "you need from the second one, then restart its nodes with empty data directories."
        )
        self._warn(node, warning)

    def _warn(self, node: RegisteredNode, warning: str) -> None:
        """Warn about the refused `node`: once in the log, and for a while in the replies to all nodes."""
        if node.id not in self._warned_of and len(self._warned_of) < NODES_MAX:
            self._warned_of.add(node.id)
            log.warning("%s", warning)
        self._second_cluster_warning = warning
        self._refused_from = node.address, node.source
        self._refused_id = node.id
        self._second_cluster_seen_at = self._now()

    def warning(self) -> Request:
        """Return the `warning` field for a reply, or no field if no node was refused recently."""
        is_recent = self._now() - self._second_cluster_seen_at < SECOND_CLUSTER_WARNING_S
        return {"warning": self._second_cluster_warning} if is_recent else {}
