"""The registry's checks on a node that wants to be listed.

A registry serves one cluster, because clients expect the same data at every node on its list. So it refuses members of
other clusters, and clones of a listed node (clones.py). Its replies then carry a warning for a while.

Another cluster replaces the current one in three cases:
- The current one is a lone node that was never written to, and the other has data.
- The current one has stopped, and the operator has consented (secured_registry.py).
- The current one has stopped, the registry is open, and the other was just restored (cluster/fence.py).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from ddb.discovery.clones import Clones
from ddb.discovery.founder_grant import Bootstrap
from ddb.discovery.registered_node import NODES_MAX, Holdings, RegisteredNode, Request
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.discovery.strangers import Strangers
from ddb.errors import Outdated, Overloaded, WrongCluster
from ddb.net.client_connection import ClientConnection

log = logging.getLogger("ddb.registry")

# A node that has been silent for this many times --ttl counts as stopped, and not just paused. Only then may a restored
# cluster replace that node's cluster.
GONE_AFTER_TTLS: Final = 20
RUNNING_S: Final = 3.0  # a refused node retries every second, so it counts as running for this long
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
        self._strangers = Strangers(now)
        self._member: RegisteredNode | None = None  # the member that registered last
        self._rival: RegisteredNode | None = None  # the latest refused node that an unused cluster would give way to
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

    @property
    def _is_new(self) -> bool:
        """Whether this registry has no cluster, or one that was never used."""
        return not self._bootstrap.grant.seen or (self._member is not None and self._member.holds.unused)

    def admit(self, node: RegisteredNode, request: Request, connection: ClientConnection, nodes: Nodes) -> Request:
        """Accept `node`, and return any notices for it as fields of the reply.

        Raises an error if the node is a clone, the list is full, or the node belongs to another cluster.
        """
        self._expect_no_clone(node, connection, nodes)
        known = nodes.get(node.id)
        if known is None and len(nodes) >= NODES_MAX:
            raise Overloaded(f"The registry has reached its limit of {NODES_MAX} nodes.")
        if node.cluster is not None:
            self._give_way(node, connection, nodes)
            self._serve_cluster(node.cluster, node, request, nodes)
            if self._member is None or node.holds.members != 0:  # a node that is still joining has no data to report
                self._member = node
            self._security.has_registered(node, request, was_waiting=known is not None and known.cluster is None)
        elif self._refused_from == (node.address, node.source):  # the refused node has returned as a new one
            self._second_cluster_seen_at = float("-inf")
        self._clones.accept(node.id, connection)

        notices = self.warning()
        if self._bootstrap.grant.removed:
            notices["removed"] = self._bootstrap.grant.removed
        if node.has_loopback_address and any(n.cluster and n.source != node.source for n in nodes.values()):
            notices["other_hosts"] = True  # members on other hosts can't reach this node
        if sources := {n.id: "" if n.is_beside_registry else n.source for n in nodes.values() if n.is_automatic}:
            notices["sources"] = sources  # where to try a node whose address fails (net/routes.py)
        return notices

    def may_unregister(self, connection: ClientConnection) -> bool:
        """Whether the node on `connection` may unregister. A refused clone must not remove the original's entry."""
        return not self._clones.is_refused(connection)

    def unregistered(self, id: str) -> None:
        """Record that the node `id` has stopped, and is not just paused."""
        self._silent.pop(id, None)

    def on_mismatch(self, peer: str) -> None:
        """The client at `peer` is set up for another cluster. That matters while this registry's has no data."""
        host = peer.rpartition(":")[0]
        if self._strangers.has_found(host, self._is_new):
            self._security.instructions.found_cluster(host, self._security.requires_tls)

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

    def _give_way(self, node: RegisteredNode, connection: ClientConnection, nodes: Nodes) -> None:
        """Make a lone node that was never written to give way to another cluster, whichever of them registered first.
        Raises WrongCluster if `node` must give way."""
        if node.holds.members == 0 and node.cluster in self._bootstrap.grant.replaced:
            # This empty node learnt the old cluster's id from a straggler.
            raise WrongCluster(f"Cluster {node.cluster} has been replaced.", give_way=True)
        if not node.holds.unused:
            is_other = node.cluster not in (self._cluster, *self._bootstrap.grant.replaced) and node.holds.members != 0
            # An older node can't report that it is unused. But such a node leaves after its first refusal.
            has_data = node.holds.members is not None or node.id in self._warned_of
            is_trusted = connection.is_encrypted or not self._security.has_authority
            if is_other and has_data and is_trusted and not node.holds.is_suspect:
                self._rival = node
            return
        other = self._rival if node.cluster == self._cluster else self._member
        if other is None or self._now() - other.given_at > max(self._ttl_s, RUNNING_S):
            return
        if self._security.has_authority and not other.is_secured:
            return
        # Switch only while the lone node registers, because an earlier report may predate its first write.
        if node.cluster == self._cluster:
            if any(member.id != node.id for member in self._with_data(nodes)):
                return  # the node runs on an old copy of the founder's data
            self._bootstrap.change(cluster=other.cluster, founder=None, seen=True)
            self._switched(other, is_adoption=True)
        raise WrongCluster(f"This registry serves cluster {self._cluster}, not {node.cluster}.", give_way=True)

    def _serve_cluster(self, cluster: str, node: RegisteredNode, request: Request, nodes: Nodes) -> None:
        """Make sure that the registry serves `cluster`, to which `node` belongs. Raises WrongCluster if it may not."""
        before = self._cluster
        is_other = before not in (None, cluster)
        has_consent = self._security.wants_cluster_of(node.id)
        if before != cluster and node.holds.is_suspect and not has_consent:
            self._check_restored(node, request, nodes)
        # A node names a `former` cluster if its data comes from `ddb restore` or `ddb recover`.
        replaces = is_other and (request.get("former") is not None or has_consent)
        is_lost = self._security.is_lost
        if replaces or is_lost:
            self._security.expect_consent(node)
        if replaces:
            self._expect_end_of_cluster(node, nodes)
        try:
            self._bootstrap.has_registered(cluster, replaces)
        except WrongCluster as error:
            choice = self._choice(node, nodes)
            # If the error has a field (`replaced`), the node's cluster was replaced on purpose, so don't warn.
            if not error.fields:
                self._warn(node, f"Detected a second cluster at {node.address}. {choice}")
            raise WrongCluster(f"{error.message} {choice}", **error.fields) from None
        if before != cluster:
            is_restored = node.holds.restored or request.get("former") is not None
            is_stranger = self._security.is_newly_certified(node.id) and not is_restored
            self._switched(node, is_adoption=not is_lost and (before is None or is_stranger))

    def _check_restored(self, node: RegisteredNode, request: Request, nodes: Nodes) -> None:
        """Raise WrongCluster if the restored `node` has found that its old cluster still works. A new registry can't
        see that for itself, so it waits until the node knows."""
        if self._cluster is None:
            self._bootstrap.postpone(self._now() + RUNNING_S)
            if node.holds.fenced is None:
                raise WrongCluster("It is waiting for this node to check whether the old cluster has stopped.")
        elif not node.holds.fenced or not self._with_data(nodes):
            return
        self._warn(
            node,
            f"Node {node.name} at {node.address} refuses clients because it was restored while its cluster was still "
            "working. Its log says what to do.",
        )
        if self._cluster and request.get("former") and not self._security.has_authority:
            how = "That happens if all its nodes stop during this node's first minute beside it."
        else:
            consent = self._security.consent_command(node.id)
            how = f"To do that, stop its nodes and run `{consent}` on the registry's host."
        raise WrongCluster(
            f"The old cluster was still working after the restore, so replacing it would discard newer writes. {how}"
        )

    def _with_data(self, nodes: Nodes) -> list[RegisteredNode]:
        """The members of the registry's cluster among `nodes`, except those that are still waiting to join."""
        return [node for node in nodes.values() if node.cluster == self._cluster and node.holds.members != 0]

    def _switched(self, member: RegisteredNode, is_adoption: bool) -> None:
        """The registry now serves the cluster of `member`. In an adoption, that cluster is older than the registry."""
        self._member = member
        self._rival = None
        self._second_cluster_seen_at = float("-inf")
        if is_adoption:
            self._security.instructions.adopted(member, self._security.requires_tls)

    def _expect_end_of_cluster(self, successor: RegisteredNode, nodes: Nodes) -> None:
        """Raise WrongCluster unless the current cluster has stopped, so that the cluster of `successor` may replace it.

        Say A, B and C are running, and somebody tries out a backup on a node that uses the same registry. If the
        registry switched immediately, it would send clients and new nodes to the backup's old data. So all nodes of
        the current cluster must have left, or have been silent for a long time. With the operator's consent, it is
        enough that too few remain for a majority.
        """
        known = [node for node in self._with_data({**self._silent, **nodes}) if node.id != successor.id]
        running = sorted(node.name for node in known)
        voting = [node for node in known if not node.holds.learner]
        is_minority = all(2 * len(voting) <= node.holds.voters for node in voting)
        if running and not (is_minority and self._security.wants_cluster_of(successor.id)):
            now = f" To switch now, run `{self._security.consent_command(successor.id)}` on the registry's host."
            wait = f"{GONE_AFTER_TTLS * self._ttl_s:g} s"
            raise WrongCluster(
                f"Node {successor.name} belongs to a new cluster, but these nodes of the old cluster {self._cluster} "
                f"were running within the last {wait}: {', '.join(running)}. The registry will switch to the new "
                f"cluster once they have been stopped for {wait}. To keep both clusters, use a separate registry for "
                f"this node.{now if is_minority else ''}"
            )
        # Just after a start, an empty list proves nothing: the current cluster's nodes may not have registered yet.
        if self._now() - self._started_at < self._ttl_s * (1 if self._member else GONE_AFTER_TTLS):
            raise WrongCluster(
                f"This registry has just started and is still waiting for nodes of cluster {self._cluster} to register."
            )

    # --- warnings ------------------------------------------------------------------------------------------------

    def _choice(self, node: RegisteredNode, nodes: Nodes) -> str:
        """Say what the registry's cluster and that of `node` hold, and how to keep either one."""
        ours = self._member.holds if self._member else Holdings()
        if node is self._rival and ours.unused and (node.is_secured or not self._security.has_authority):
            return (
                f"Keep node {node.name} and its data. The registry's own cluster was never written to, so it gives "
                "way automatically in a moment. If its only node has stopped, run this on the registry's host: "
                f"{self._security.consent_command(node.id)}"
            )
        names = ", ".join(sorted(member.name for member in self._with_data(nodes))) or "the other cluster's nodes"
        return (
            f"The registry's cluster ({ours}) and the cluster of node {node.name} at {node.address} ({node.holds}) "
            "can't be merged. Choose one, and save any keys that you need from the other with `ddb --server "
            f"DATA-DIR/ddb.sock export FILE`. To choose {node.name}'s cluster, stop {names} and run "
            f"`{self._security.consent_command(node.id)}` on the registry's host. The registry's cluster needs no such "
            "step. Finally, move the unwanted cluster's data directories aside, and restart its nodes empty."
        )

    def _warn(self, node: RegisteredNode, warning: str) -> None:
        """Warn about the refused `node`: once in the log, and for a while in the replies to all nodes."""
        if node.id not in self._warned_of and len(self._warned_of) < NODES_MAX:
            self._warned_of.add(node.id)
            log.warning("%s", warning)
        self._second_cluster_warning = warning
        self._refused_from = node.address, node.source
        self._refused_id = node.id
        self._second_cluster_seen_at = self._now()

    def warning(self, is_brief: bool = False) -> Request:
        """Return the `warning` field for a reply, or no field if no node was refused recently. If it `is_brief`, it has
        only the first sentence, which reveals nothing about the data."""
        if self._now() - self._second_cluster_seen_at >= SECOND_CLUSTER_WARNING_S:
            return self._strangers.warning()
        warning = self._second_cluster_warning
        return {"warning": f"{warning.partition('. ')[0]}." if is_brief else warning}
