"""The registry's checks on a node that wants to be listed.

It refuses clones of a listed node (clones.py), and members of other clusters (switching.py). Its replies then carry a
warning for a while.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from ddb.discovery import refusals
from ddb.discovery.clones import Clones
from ddb.discovery.founder_grant import Bootstrap
from ddb.discovery.registered_node import NODES_MAX, Holdings, RegisteredNode, Request
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.discovery.strangers import Strangers
from ddb.discovery.switching import Situation, Switch, decide_switch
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
            self._notice_rival(node, connection)
            try:
                self._serve_cluster(node, nodes)
            except WrongCluster as error:  # a restored node must refuse removed users while it waits for consent
                if self._bootstrap.grant.removed:
                    error.fields["removed"] = self._bootstrap.grant.removed
                raise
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

    def _notice_rival(self, node: RegisteredNode, connection: ClientConnection) -> None:
        """Remember `node` if it has the data of another cluster, to which an unused one would give way."""
        holds = node.holds
        is_other = node.cluster not in (self._cluster, *self._bootstrap.grant.replaced)
        has_data = bool(holds.members) and not holds.unused
        is_trusted = connection.is_encrypted or not self._security.has_authority
        if is_other and has_data and is_trusted and not holds.is_suspect:
            self._rival = node

    def _situation(self, node: RegisteredNode, nodes: Nodes) -> Situation:
        security = self._security
        rival = self._rival if node.cluster == self._cluster else self._member
        is_running = rival is not None and self._now() - rival.given_at <= max(self._ttl_s, RUNNING_S)
        has_heard_member = self._member is not None and self._member.holds.members != 0
        listen_s = RUNNING_S if self._cluster is None else self._ttl_s * (1 if has_heard_member else GONE_AFTER_TTLS)
        ours = [n for n in {**self._silent, **nodes}.values() if n.cluster == self._cluster and n.holds.members != 0]
        # A recovered node keeps its id. If that id is listed at another address, the original is still running.
        has_original = node.id in nodes and nodes[node.id].address != node.address
        return Situation(
            self._bootstrap.grant,
            security.has_authority,
            security.is_lost,
            security.wants_cluster_of(node.id),
            has_listened=self._now() - self._started_at >= listen_s,
            rival=rival if rival and is_running and (rival.is_secured or not security.has_authority) else None,
            listed=[member for member in ours if member.id in nodes],
            recent=[member for member in ours if member.id != node.id or has_original],
        )

    def _serve_cluster(self, node: RegisteredNode, nodes: Nodes) -> None:
        """Make sure that the registry serves the cluster of `node`. Raises WrongCluster if it may not."""
        situation = self._situation(node, nodes)
        switch = decide_switch(node, situation)
        if switch is Switch.KEEP:
            if not situation.grant.seen:
                self._bootstrap.change(seen=True)
            return
        if switch in (Switch.ADOPT, Switch.REPLACE):
            is_stranger = self._security.is_newly_certified(node.id) and not node.holds.restored
            self._switch_to(node, switch, is_adoption=not situation.is_lost and (switch is Switch.ADOPT or is_stranger))
            return
        if switch is Switch.YIELD and situation.rival:
            self._switch_to(situation.rival, switch, is_adoption=True)
        elif self._cluster is None and switch is not Switch.NEEDS_CONSENT:
            self._bootstrap.postpone(self._now() + RUNNING_S)
        consent = self._security.consent_command(node.id)
        error = refusals.refusal(switch, node, situation, consent, GONE_AFTER_TTLS * self._ttl_s)
        if switch is Switch.FENCED:
            self._warn(node, refusals.fenced(node))
        elif switch in (Switch.OTHER_CLUSTER, Switch.WAS_REPLACED):
            ours = self._member.holds if self._member else Holdings()
            will_yield = node is self._rival and ours.unused and (node.is_secured or not situation.is_secured)
            choice = refusals.choice(node, ours, situation, consent, will_yield)
            if switch is Switch.OTHER_CLUSTER:
                self._warn(node, f"Detected a second cluster at {node.address}. {choice}")
            raise WrongCluster(f"{error.message} {choice}", **error.fields)
        raise error

    def _switch_to(self, member: RegisteredNode, switch: Switch, is_adoption: bool) -> None:
        """Serve the cluster of `member` from now on. In an adoption, that cluster is older than the registry."""
        grant = self._bootstrap.grant
        replaced = (*grant.replaced, grant.cluster) if switch is Switch.REPLACE else grant.replaced
        replaced = tuple(cluster for cluster in replaced if cluster != member.cluster)
        self._bootstrap.change(cluster=member.cluster, founder=None, seen=True, replaced=replaced)
        self._member = member
        self._rival = None
        self._second_cluster_seen_at = float("-inf")
        if is_adoption:
            self._security.instructions.adopted(member, self._security.requires_tls)

    # --- warnings ------------------------------------------------------------------------------------------------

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
