"""The registry: the one address that a node needs to find the others. Run it with `python -m ddb.registry`.

- Register: each node reports its address several times per *ttl* (time to live).
- List: the reply lists all registered nodes. Clients can ask for the list, too.
- Forget: a node drops off the list when it shuts down, or stays silent for the ttl.

The list is kept only in memory. After a restart, it fills up again as the nodes renew their registrations.

The registry is not part of Raft, and only says where nodes are. The replicated log says who is a member (Raft
dissertation, §4.1), so a forgotten node keeps its vote. Say majorities were counted from this list, and the registry
heard only A. Then A could commit alone while B and C elected another leader.

A first reading can skip how requests get here (discovery/registry_service.py), which nodes are refused
(discovery/gatekeeper.py), and which node creates the cluster (discovery/founder_grant.py).
"""

from __future__ import annotations

import logging
import sys

import ddb.process.unix_only  # noqa: F401
from ddb.discovery.gatekeeper import GONE_AFTER_TTLS, SECOND_CLUSTER_WARNING_S
from ddb.discovery.registered_node import NAME_CHARACTERS_MAX, NODES_MAX, RegisteredNode, Request, describe, parse_node
from ddb.discovery.registry_process import NOT_SECURED, run
from ddb.discovery.registry_service import FOUNDER_WARNING_EVERY_S, RegistryService
from ddb.net.client_connection import ClientConnection
from ddb.protocol.phrases import REGISTERED
from ddb.tracing import prometheus
from ddb.util.terminal import AWAITED, plainly

log = logging.getLogger("ddb.registry")


class Registry(RegistryService):
    """Keeps the list of running nodes."""

    nodes: dict[str, RegisteredNode]  # by id; `given_at` is the time of a node's latest registration

    def _register(self, request: Request, connection: ClientConnection) -> Request:
        """Add a node to the list, or renew its entry, and reply with the list."""
        node = parse_node(request, connection, self._now())
        notices = self._gatekeeper.admit(node, request, connection, self.nodes)  # raises if the node is refused
        known = self.nodes.get(node.id)
        # Only one process can listen at an address. Say A loses its data, and restarts there with a new id. Its old
        # entry must go, or the list would show two nodes where only one is running. But every host has its own
        # 127.0.0.1, and a secured registry limits who may replace whom.
        for other in [other for other in self.nodes.values() if other.address == node.address]:
            if not node.is_hidden_from(other) and self.security.may_replace(node.id, other.id):
                del self.nodes[other.id]
        self.nodes[node.id] = node
        if known is None or known.address != node.address:
            news = plainly(f"{node.name}: {REGISTERED % (node.id, node.address)}")
            log.info(REGISTERED, node.id, node.address, extra=AWAITED | news)
        return {"ttl": self._ttl_s, **self._list(), **notices}

    def _list(self) -> Request:
        """List the id, name, address and age of every registered node."""
        ours = [node for node in self.nodes.values() if node.cluster in (None, self.cluster)]  # not a replaced one's
        return {"nodes": describe(ours, self._now()), "cluster": self.cluster}

    def _unregister(self, id: str) -> None:
        """Forget a node that is shutting down."""
        node = self.nodes.pop(id, None)
        if node is not None:
            news = plainly(f"Unregistered {node.name} because it is shutting down.")
            log.info("Unregistered %s because it is shutting down", node.label, extra=news)
        self._gatekeeper.unregistered(id)

    def tick(self) -> None:
        """Forget the nodes that have been silent for the ttl, because a node that crashes can't unregister.

        A silent node may just be slow or cut off. If so, its next registration puts it back on the list.
        """
        now = self._now()
        expired = [node for node in self.nodes.values() if now - node.given_at >= self._ttl_s]
        for node in expired:
            del self.nodes[node.id]
            news = plainly(f"The registration of {node.name} expired after {self._ttl_s:g} s without a heartbeat.")
            log.info("Registration of %s expired after %g s without a heartbeat", node.label, self._ttl_s, extra=news)
        self._gatekeeper.tick(now, expired, self.nodes)

    def _metrics(self, request: Request) -> Request:
        return {"text": prometheus.text([("ddb_registry_nodes", "Number of registered nodes.", len(self.nodes))])}


def main(arguments: list[str] | None = None) -> int:
    """Run the registry until SIGTERM or SIGINT. Returns the exit code."""
    return run(Registry, arguments)


__all__ = [
    "FOUNDER_WARNING_EVERY_S",
    "GONE_AFTER_TTLS",
    "NAME_CHARACTERS_MAX",
    "NODES_MAX",
    "NOT_SECURED",
    "SECOND_CLUSTER_WARNING_S",
    "RegisteredNode",
    "Registry",
    "Request",
    "log",
    "main",
]

if __name__ == "__main__":
    sys.exit(main())
