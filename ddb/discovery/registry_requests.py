"""The registry's requests that don't change or return its list of nodes, such as `bootstrap`, `join` and `status`."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from ddb import strict_json
from ddb.discovery.founder_grant import Bootstrap
from ddb.discovery.gatekeeper import Gatekeeper, Nodes
from ddb.discovery.host_names import HostNames
from ddb.discovery.registered_node import NODES_MAX, Request, describe, short_string
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.errors import BadRequest, ShuttingDown
from ddb.net.client_connection import ClientConnection, Responder
from ddb.net.responders import attempt
from ddb.protocol.help import Help
from ddb.protocol.operations import REGISTRY_OPERATIONS, REGISTRY_TOPICS
from ddb.protocol.phrases import OP_MUST_BE, REFUSED_BY_REGISTRY
from ddb.protocol.unknown_fields import check_unknown
from ddb.util.terminal import DETAIL
from ddb.util.version import __version__

log = logging.getLogger("ddb.registry")

FOUNDER_WARNING_EVERY_S: Final = 10.0
RENEW_AFTER_S: Final = 3.0
OLD_CODE_S: Final = 2.0  # after a start, an older join code waits this long for the members to register (records.py)


class RegistryRequests:
    """Checks every request, and answers those that `Registry` (registry.py) doesn't handle itself. `directory` is the
    registry's data directory."""

    def __init__(
        self,
        bootstrap: Bootstrap,
        security: SecuredRegistry,
        gatekeeper: Gatekeeper,
        directory: Path,
        ttl_s: float,
        now: Callable[[], float],
    ) -> None:
        self._bootstrap = bootstrap
        self._security = security
        self._gatekeeper = gatekeeper
        self._directory = directory
        self._ttl_s = ttl_s
        self._now = now
        self._help = Help(REGISTRY_TOPICS)
        self._host_names = HostNames()
        self._started_at = now()
        self._founder_warned_at = float("-inf")

    @property
    def _cluster(self) -> str | None:
        return self._bootstrap.grant.cluster

    def check(self, request: Request, responder: Responder) -> None:
        """Raise a DdbError if the registry has no such operation, or if the client may not use it."""
        op = request.get("op")
        if type(op) is not str or op not in REGISTRY_OPERATIONS:
            raise BadRequest(
                f"{OP_MUST_BE} one of {', '.join(sorted(REGISTRY_OPERATIONS))}, {REFUSED_BY_REGISTRY}."
                f"{self._help.suggestion(op) if type(op) is str else ''} "
                "Send the request to a node, or configure this address as the client's registry."
            )
        operation = REGISTRY_OPERATIONS[op]
        if ignored := check_unknown(request, operation):
            responder.report_ignored(ignored, operation)
        self._security.check(request, responder.connection)

    def answer(self, request: Request, responder: Responder, nodes: Nodes) -> None:
        """Answer a request that has passed `check`. Only `resolve` and `join` may reply later."""
        match request["op"]:
            case "resolve":
                self._host_names.resolve(short_string(request, "host"), responder)
            case "join" if (wait_s := self._started_at + OLD_CODE_S - self._now()) > 0 and self._security.is_old_code(
                request
            ):
                answer = partial(self.answer, request, responder, nodes)
                responder.connection.loop.call_later(wait_s, partial(attempt, answer, responder))
            case "help":
                responder.reply_with_help(self._help.reply(request))
            case _:
                succeed(responder, self._fields(request, responder.connection, nodes))

    def _fields(self, request: Request, connection: ClientConnection, nodes: Nodes) -> Request:
        handlers: dict[str, Callable[[], Request]] = {
            "bootstrap": lambda: self._may_found(request, nodes),
            "authority": lambda: self._security.authority(request),
            "join": lambda: self._security.join(request),
            "invite": lambda: self._security.invite(request),
            "renew": lambda: self._renew(request, connection, nodes),
            "status": lambda: self._status(nodes),
            "ping": lambda: {"node": "registry", "time": time.time()},
            "ready": dict,
        }
        return handlers[request["op"]]()

    def _renew(self, request: Request, connection: ClientConnection, nodes: Nodes) -> Request:
        # A machine may have been removed while the registry was down. The members report that when they register.
        if self._security.has_authority and self._now() - self._started_at < RENEW_AFTER_S:
            raise ShuttingDown("The registry has just started.")
        return self._security.renew(short_string(request, "id"), short_string(request, "ip"), nodes, connection)

    def _may_found(self, request: Request, nodes: Nodes) -> Request:
        """The operation `bootstrap`: tell a node without a cluster whether it may found one."""
        id = short_string(request, "id")
        proposed = short_string(request, "cluster")
        expect = strict_json.optional(request, "expect", 1)
        if type(expect) is not int or not 1 <= expect <= NODES_MAX:
            raise BadRequest(f"`expect` must be an integer from 1 to {NODES_MAX}.")
        waiting = {node.id: node for node in nodes.values() if node.cluster is None}
        now = self._now()
        granted = not self._security.is_lost and self._bootstrap.may_found(id, proposed, expect, waiting, now)
        reply: Request = {"granted": granted, "cluster": self._cluster, "waiting": len(waiting)}
        if granted:
            log.info("Authorized node %s to create cluster %s", id, self._cluster, extra=DETAIL)
            if self._bootstrap.grant.admin is not None:
                reply["admin"] = self._bootstrap.grant.admin
            if expect > 1:
                reply["nodes"] = describe(waiting.values(), self._now())
        elif self._bootstrap.waits_for_founder(nodes) and now - self._started_at >= self._ttl_s:
            reply["warning"] = (
                f"Only node {self._bootstrap.grant.founder} may create cluster {self._cluster}, but it is not "
                f"registered. If its data is permanently lost, stop the registry, empty {self._directory}, and "
                "restart the registry so that another node can create a cluster. Secured nodes will then need new "
                "join codes."
            )
            if now - self._founder_warned_at >= FOUNDER_WARNING_EVERY_S:
                self._founder_warned_at = now
                log.warning("%s", reply["warning"])
        return reply

    def _status(self, nodes: Nodes) -> Request:
        return {
            "role": "registry",
            "cluster": self._cluster,
            "nodes": len(nodes),
            "ttl": self._ttl_s,
            "uptime": round(self._now() - self._started_at, 3),
            "version": __version__,
            **self._gatekeeper.warning(is_brief=self._security.requires_tls),
        }


def succeed(responder: Responder, fields: Request) -> None:
    """Send a successful reply with these `fields`."""
    responder.reply(strict_json.encode({"ok": True, **fields}))
