"""The registry: the one address that a node needs to find the others. Run it with `python -m ddb.registry`.

- Register: each node reports its address several times per *ttl* (time to live).
- List: the reply lists all registered nodes. Clients can ask for the list, too.
- Forget: a node drops off the list when it shuts down, or stays silent for the ttl.

The list is kept only in memory. After a restart, it fills up again as the nodes renew their registrations.

The registry is not part of Raft, and only says where nodes are. The replicated log says who is a member (Raft
dissertation, §4.1), so a forgotten node keeps its vote. Say majorities were counted from this list, and the registry
heard only A. Then A could commit alone while B and C elected another leader.

A first reading can skip which node creates the cluster (discovery/founder_grant.py), which nodes are refused
(discovery/gatekeeper.py), and the requests that aren't about the list (discovery/registry_requests.py).
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable

import ddb.process.unix_only  # noqa: F401
from ddb import web
from ddb.discovery.founder_grant import Bootstrap, GrantFile
from ddb.discovery.gatekeeper import Gatekeeper
from ddb.discovery.missing_files import MissingFiles
from ddb.discovery.registered_node import RegisteredNode, Request, describe, parse_node, short_string
from ddb.discovery.registry_process import run
from ddb.discovery.registry_requests import RegistryRequests, succeed
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.net.client_connection import ClientConnection, Responder
from ddb.net.http_api import registry_routes
from ddb.protocol.operations import REGISTRY_OPERATIONS
from ddb.protocol.phrases import REGISTERED
from ddb.tracing import prometheus
from ddb.util.terminal import AWAITED, plainly

log = logging.getLogger("ddb.registry")


class Registry:
    """Keeps the list of running nodes. `file` records which cluster it serves, and `now` is a monotonic clock."""

    def __init__(self, file: GrantFile, ttl_s: float = 3.0, now: Callable[[], float] = time.monotonic) -> None:
        self.nodes: dict[str, RegisteredNode] = {}  # by id; `given_at` is the time of a node's latest registration
        self._file = file
        self._ttl_s = ttl_s
        self._now = now
        # The server needs these two to translate plain words and HTTP into requests.
        self.operations = REGISTRY_OPERATIONS
        self.routes = {**registry_routes(), **web.routes("registry.html")}
        self._bootstrap = Bootstrap(file, now())
        self.security = SecuredRegistry(self._bootstrap, file.path.parent, now)
        self.gatekeeper = Gatekeeper(self._bootstrap, self.security, ttl_s, now)
        self._requests = RegistryRequests(self._bootstrap, self.security, self.gatekeeper, file.path.parent, ttl_s, now)

    def __repr__(self) -> str:
        return f"cluster {self.cluster}, {len(self.nodes)} nodes"

    @property
    def cluster(self) -> str | None:
        """The id of the cluster that this registry serves."""
        return self._bootstrap.grant.cluster

    def request(self, request: Request, responder: Responder) -> None:
        """Answer a request. The server calls this, and turns a DdbError into the reply."""
        self._requests.check(request, responder)
        match request["op"]:
            case "register":
                succeed(responder, self._register(request, responder.connection))
            case "nodes":
                succeed(responder, self._list())
            case "unregister":
                # A clone has its original's id, so it must not remove that entry when it shuts down.
                if self.gatekeeper.may_unregister(responder.connection):
                    self._unregister(short_string(request, "id"))
                succeed(responder, {})
            case "metrics":
                count = ("ddb_registry_nodes", "Number of registered nodes.", len(self.nodes))
                succeed(responder, {"text": prometheus.text([count])})
            case _:
                self._requests.answer(request, responder, self.nodes)

    def _register(self, request: Request, connection: ClientConnection) -> Request:
        """Add a node to the list, or renew its entry, and reply with the list."""
        node = parse_node(request, connection, self._now())
        notices = self.gatekeeper.admit(node, request, connection, self.nodes)  # raises if the node is refused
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
        # Leave out the nodes of a cluster that has been replaced, as by `ddb restore`.
        ours = [node for node in self.nodes.values() if node.cluster in (None, self.cluster)]
        return {"nodes": describe(ours, self._now()), "cluster": self.cluster}

    def _unregister(self, id: str) -> None:
        """Forget a node that is shutting down."""
        node = self.nodes.pop(id, None)
        if node is not None:
            news = plainly(f"Unregistered {node.name} because it is shutting down.")
            log.info("Unregistered %s because it is shutting down", node.label, extra=news)
        self.gatekeeper.unregistered(id)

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
        self.gatekeeper.tick(now, expired, self.nodes)

    def watch_files(self) -> MissingFiles:
        """Return a watcher that restores this registry's files if they are deleted."""
        return MissingFiles(
            self._file.path, self._bootstrap.change, lambda: any(node.cluster for node in self.nodes.values())
        )


def main(arguments: list[str] | None = None) -> int:
    """Run the registry until SIGTERM or SIGINT. Returns the exit code."""
    return run(Registry, arguments)


if __name__ == "__main__":
    sys.exit(main())
