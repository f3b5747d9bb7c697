"""The base class of `Registry` (registry.py): it validates each request, and passes it to the part that handles it."""

from __future__ import annotations

import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Final

from ddb import web, wire
from ddb.discovery.founder_grant import Bootstrap, GrantFile
from ddb.discovery.gatekeeper import Gatekeeper
from ddb.discovery.host_names import HostNames
from ddb.discovery.missing_files import MissingFiles
from ddb.discovery.registered_node import NODES_MAX, RegisteredNode, Request, describe, short_string
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.errors import BadRequest, ShuttingDown
from ddb.net.client_connection import ClientConnection, Responder
from ddb.net.http_api import Routes, registry_routes
from ddb.protocol.help import Help
from ddb.protocol.operations import REGISTRY_OPERATIONS, REGISTRY_TOPICS
from ddb.protocol.phrases import OP_MUST_BE, REFUSED_BY_REGISTRY
from ddb.protocol.unknown_fields import check_unknown
from ddb.util.terminal import DETAIL
from ddb.util.version import __version__

log = logging.getLogger("ddb.registry")

FOUNDER_WARNING_EVERY_S: Final = 10.0
RENEW_AFTER_S: Final = 3.0


class RegistryService(ABC):
    """The service behind the registry's port. `now` is a monotonic clock, in seconds."""

    def __init__(self, file: GrantFile, ttl_s: float = 3.0, now: Callable[[], float] = time.monotonic) -> None:
        self.routes: Routes = {**registry_routes(), **web.routes("registry.html")}
        self.operations = REGISTRY_OPERATIONS
        self._help = Help(REGISTRY_TOPICS)
        self.nodes: dict[str, RegisteredNode] = {}
        self._bootstrap = Bootstrap(file, now())
        self.security = SecuredRegistry(self._bootstrap, file.path.parent, now)
        self._gatekeeper = Gatekeeper(self._bootstrap, self.security, ttl_s, now)
        self._host_names = HostNames()
        self._file = file
        self._ttl_s = ttl_s
        self._now = now
        self._started_at = now()
        self._founder_warned_at = float("-inf")
        self._operations: dict[str, Callable[[Request], Request]] = {
            "nodes": lambda request: self._list(),
            "bootstrap": self._may_found,
            "authority": self.security.authority,
            "join": self.security.join,
            "invite": self.security.invite,
            "help": self._help.reply,
            "status": self._status,
            "metrics": self._metrics,
            "ping": lambda request: {"node": "registry", "time": time.time()},
            "ready": lambda request: {},
        }

    def __repr__(self) -> str:
        return f"cluster {self.cluster}, {len(self.nodes)} nodes"

    @property
    def cluster(self) -> str | None:
        """The id of the cluster that this registry serves."""
        return self._bootstrap.grant.cluster

    def request(self, request: Request, responder: Responder) -> None:
        """Answer a request. Only `resolve` waits for another server, so all other replies are sent immediately."""
        op = request.get("op")
        if type(op) is not str or op not in self.operations:
            raise BadRequest(
                f"{OP_MUST_BE} one of {', '.join(sorted(self.operations))}, {REFUSED_BY_REGISTRY}."
                f"{self._help.suggestion(op) if type(op) is str else ''} "
                "Send the request to a node, or configure this address as the client's registry."
            )
        operation = self.operations[op]
        if ignored := check_unknown(request, operation):
            responder.report_ignored(ignored, operation)
        self.security.check(request, responder.connection)
        if op == "resolve":
            self._host_names.resolve(short_string(request, "host"), responder)
            return
        if op == "register":
            fields = self._register(request, responder.connection)
        elif op == "renew":
            fields = self._renew(request, responder.connection)
        elif op == "unregister":
            if self._gatekeeper.may_unregister(responder.connection):
                self._unregister(short_string(request, "id"))
            fields = {}
        else:
            fields = self._operations[op](request)
        if op == "help":
            responder.reply_with_help(fields)
        else:
            responder.reply(wire.encode({"ok": True, **fields}))

    @abstractmethod
    def tick(self) -> None:
        """Forget the nodes whose registrations have expired."""

    def on_mismatch(self, peer: str) -> None:
        """The client at `peer` is set up for another cluster. That matters while this registry's has no data."""
        host = peer.rpartition(":")[0]
        if self._gatekeeper.strangers.has_found(host, self._gatekeeper.is_new):
            self.security.instructions.found_cluster(host, self.security.requires_tls)

    def watch_files(self) -> MissingFiles:
        """Return a watcher that restores this registry's files if they are deleted."""
        return MissingFiles(
            self._file.path, self._bootstrap.change, lambda: any(node.cluster for node in self.nodes.values())
        )

    # --- operations ---------------------------------------------------------------------------------------------

    @abstractmethod
    def _register(self, request: Request, connection: ClientConnection) -> Request: ...

    @abstractmethod
    def _list(self) -> Request: ...

    @abstractmethod
    def _unregister(self, id: str) -> None: ...

    @abstractmethod
    def _metrics(self, request: Request) -> Request: ...

    def _renew(self, request: Request, connection: ClientConnection) -> Request:
        # A machine may have been removed while the registry was down. The members report that when they register.
        if self.security.has_authority and self._now() - self._started_at < RENEW_AFTER_S:
            raise ShuttingDown("The registry has just started.")
        return self.security.renew(short_string(request, "id"), short_string(request, "ip"), self.nodes, connection)

    def _may_found(self, request: Request) -> Request:
        """The operation `bootstrap`: tell a node without a cluster whether it may found one."""
        id = short_string(request, "id")
        proposed = short_string(request, "cluster")
        expect = wire.optional(request, "expect", 1)
        if type(expect) is not int or not 1 <= expect <= NODES_MAX:
            raise BadRequest(f"`expect` must be an integer from 1 to {NODES_MAX}.")
        waiting = {node.id: node for node in self.nodes.values() if node.cluster is None}
        now = self._now()
        granted = not self.security.is_lost and self._bootstrap.may_found(id, proposed, expect, waiting, now)
        reply: Request = {"granted": granted, "cluster": self.cluster, "waiting": len(waiting)}
        if granted:
            log.info("Authorized node %s to create cluster %s", id, self.cluster, extra=DETAIL)
            if self._bootstrap.grant.admin is not None:
                reply["admin"] = self._bootstrap.grant.admin
            if expect > 1:
                reply["nodes"] = describe(waiting.values(), self._now())
        elif self._bootstrap.waits_for_founder(self.nodes) and now - self._started_at >= self._ttl_s:
            reply["warning"] = (
                f"Only node {self._bootstrap.grant.founder} may create cluster {self.cluster}, but it is not "
                f"registered. If its data is permanently lost, stop the registry, empty {self._file.path.parent}, and "
                "restart the registry so that another node can create a cluster. Secured nodes will then need new "
                "join codes."
            )
            if now - self._founder_warned_at >= FOUNDER_WARNING_EVERY_S:
                self._founder_warned_at = now
                log.warning("%s", reply["warning"])
        return reply

    def _status(self, request: Request) -> Request:
        return {
            "role": "registry",
            "cluster": self.cluster,
            "nodes": len(self.nodes),
            "ttl": self._ttl_s,
            "uptime": round(self._now() - self._started_at, 3),
            "version": __version__,
            **self._gatekeeper.warning(is_brief=self.security.requires_tls),
        }
