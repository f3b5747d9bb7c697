"""The registry: the one address that a node needs to find the others. `python -m ddb.registry`.

Each node registers several times per *ttl* (time to live), and gets the list of all registered nodes in reply. The
registry also decides which node may found the cluster (discovery/founder_grant.py).

The registry is no part of Raft, and only says where nodes are. The replicated log says who is a member (diss. §4.1). So
a node that is silent for the ttl drops off the list, but keeps its vote. If majorities were counted from this list, and
the registry heard only A, then A could commit alone while B and C elected another leader.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import sys
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final

import ddb.process.unix_only  # noqa: F401
from ddb import web, wire
from ddb.config import end_on_signals, registry_settings
from ddb.discovery.clones import Clones
from ddb.discovery.founder_grant import Bootstrap, GrantFile
from ddb.discovery.host_names import HostNames, source_of
from ddb.discovery.missing_files import MissingFiles
from ddb.discovery.secured_registry import SecuredRegistry
from ddb.errors import BadRequest, DdbError, Outdated, Overloaded, StartupError, WrongCluster
from ddb.net.access import Access
from ddb.net.client_connection import ClientConnection, Responder
from ddb.net.http_api import Routes, registry_routes
from ddb.net.limits import Limits, raise_descriptor_limit
from ddb.net.loop import Loop
from ddb.net.server import SOCKET, Server
from ddb.net.this_host import is_loopback
from ddb.process import own_code, parent, standard_error, systemd
from ddb.protocol.help import Help
from ddb.protocol.messages import Contact
from ddb.protocol.operations import REGISTRY_OPERATIONS, REGISTRY_TOPICS
from ddb.protocol.phrases import LISTENING_ON, OP_MUST_BE, REFUSED_BY_REGISTRY, REGISTERED
from ddb.protocol.unknown_fields import check_unknown
from ddb.security.joining import AUTHORITY, hosts_of, is_exposed
from ddb.storage.rescue import CHECK_EVERY_S
from ddb.tracing import prometheus
from ddb.util.plural import plural
from ddb.util.version import __version__

log = logging.getLogger("ddb.registry")

NODES_MAX: Final = 1000
NAME_CHARACTERS_MAX: Final = 128
# A node that has been silent for this many times --ttl counts as stopped, and not just paused. Only then may a restored
# cluster replace that node's cluster.
GONE_AFTER_TTLS: Final = 20
FOUNDER_WARNING_EVERY_S: Final = 10.0
SECOND_CLUSTER_WARNING_S: Final = 60.0  # how long replies carry a warning after a node of another cluster was refused

Request = dict[str, Any]


@dataclass(frozen=True, slots=True)
class RegisteredNode(Contact):
    """A node that has registered, and its cluster, if it has one."""

    cluster: str | None = None
    source: str = ""  # the IP address from which it connects

    @property
    def label(self) -> str:
        """How the log identifies this node."""
        return f"node {self.name} at {self.address} (id {self.id})"


class Registry:
    """The service behind the registry's port. `now` is a monotonic clock, in seconds."""

    def __init__(self, file: GrantFile, ttl_s: float = 3.0, now: Callable[[], float] = time.monotonic) -> None:
        self.routes: Routes = {**registry_routes(), **web.routes("registry.html")}
        self.operations = REGISTRY_OPERATIONS
        self._help = Help(REGISTRY_TOPICS)
        self.nodes: dict[str, RegisteredNode] = {}
        self._has_met_members = False  # whether a member of the cluster has registered since the registry started
        # The nodes that dropped off the list without unregistering. They may only be paused.
        self._silent: dict[str, RegisteredNode] = {}
        self._bootstrap = Bootstrap(file, now())
        self.security = SecuredRegistry(self._bootstrap, file.path.parent, now)
        self._clones = Clones()
        self._host_names = HostNames()
        self._file = file
        self._ttl_s = ttl_s
        self._now = now
        self._started_at = now()
        self._founder_warned_at = float("-inf")
        self._second_cluster_warning = ""  # the latest warning about a node of another cluster, or a clone
        self._refused_from = ("", "")  # the address and source of that node
        self._refused_id = ""
        self._warned_of: set[str] = set()  # the refused nodes about which a warning was logged
        self._second_cluster_seen_at = float("-inf")
        self._operations: dict[str, Callable[[Request], Request]] = {
            "register": self._register,
            "unregister": self._unregister,
            "nodes": self._list,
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
            self._host_names.resolve(_short_string(request, "host"), responder)
            return
        if op == "register":
            request = {**request, "source": source_of(responder.connection)}
            self._expect_no_clone(self._node_of(request), responder.connection)
        # A clone that leaves must not take its original off the list.
        is_ignored = op == "unregister" and self._clones.is_refused(responder.connection)
        fields = {} if is_ignored else self._operations[op](request)
        if op == "register":
            self._clones.accept(request["id"], responder.connection)
        if op == "help":
            responder.reply_with_help(fields)
        else:
            responder.reply(wire.encode({"ok": True, **fields}))

    def tick(self) -> None:
        """Drop the nodes from the list that have not registered again within --ttl seconds."""
        now = self._now()
        self._silent = {n.id: n for n in self._silent.values() if now - n.given_at < GONE_AFTER_TTLS * self._ttl_s}
        for node in [node for node in self.nodes.values() if now - node.given_at >= self._ttl_s]:
            self._silent[node.id] = self.nodes.pop(node.id)
            log.info("Registration of %s expired after %g s without a heartbeat", node.label, self._ttl_s)
        self._clones.prune(self.nodes)

    def watch_files(self) -> MissingFiles:
        """Return the part that writes this registry's files again if somebody deletes them."""
        return MissingFiles(
            self._file.path, self._bootstrap.change, lambda: any(node.cluster for node in self.nodes.values())
        )

    # --- operations ---------------------------------------------------------------------------------------------

    def _metrics(self, request: Request) -> Request:
        return {"text": prometheus.text([("ddb_registry_nodes", "Number of registered nodes.", len(self.nodes))])}

    def _register(self, request: Request) -> Request:
        """Add a node to the list, or renew its place there, and reply with the list. Raises WrongCluster if the node
        belongs to a cluster that this registry does not serve."""
        node = self._node_of(request)
        id = node.id
        cluster = node.cluster
        known = self.nodes.get(node.id)
        if known is None and len(self.nodes) >= NODES_MAX:
            raise Overloaded(f"The registry has reached its limit of {NODES_MAX} nodes.")
        if cluster is not None:
            # A cluster may replace the present one if it was made from a backup or from a node's data (its nodes then
            # name a `former` cluster), or if the operator has agreed.
            replaces = self.cluster not in (None, cluster) and (
                request.get("former") is not None or self.security.wants_cluster_of(id)
            )
            if replaces or self.security.is_lost:
                self.security.expect_consent(node)
            if replaces:
                self._expect_end_of_cluster(node)
            if self.cluster is None and self.security.requires_tls and not self.security.is_lost:
                self.security.instructions.adopted(node.name, request.get("secured") is True)
            try:
                self._bootstrap.has_registered(cluster, replaces)
            except WrongCluster as error:
                # If the error has a field (`replaced`), the node's cluster was replaced on purpose, so don't warn.
                if not error.fields:
                    self._warn_of_second_cluster(node)
                way_back = (
                    f"To switch the registry to cluster {cluster}, run `{self.security.consent_command(id)}` on its "
                    "host."
                )
                raise WrongCluster(f"{error.message} {way_back}", **error.fields) from None
            self._has_met_members = True
            self.security.has_registered(request, was_waiting=known is not None and known.cluster is None)
        # Every host has its own 127.0.0.1, so nodes on other hosts neither share such an address nor reach it.
        is_private = is_loopback(wire.parse_address(node.address)[0])
        apart = [n for n in self.nodes.values() if is_private and n.source != node.source]
        for id in [n.id for n in self.nodes.values() if n.address == node.address and n not in apart]:
            if self.security.may_replace(node.id, id):
                del self.nodes[id]  # only one process can listen at an address, so the earlier node has ended
        self.nodes[node.id] = node
        if cluster is None and self._refused_from == (node.address, node.source):  # it has returned as a new node
            self._second_cluster_seen_at = float("-inf")
        if known is None or known.address != node.address:
            log.info(REGISTERED, node.id, node.address)
        removed = {"removed": self._bootstrap.grant.removed} if self._bootstrap.grant.removed else {}
        other_hosts = {"other_hosts": True} if any(n.cluster for n in apart) else {}
        return {"ttl": self._ttl_s, **self._list(request), **self._warning(), **removed, **other_hosts}

    def _node_of(self, request: Request) -> RegisteredNode:
        cluster = None if request.get("cluster") is None else _short_string(request, "cluster")
        id = _short_string(request, "id")
        name = _short_string(request, "name")
        return RegisteredNode(id, name, _address(request), self._now(), cluster, request["source"])

    def _expect_no_clone(self, node: RegisteredNode, connection: ClientConnection) -> None:
        """Raise an error if the only listed member has the id of `node`, but is another process."""
        is_member = node.cluster is not None and node.cluster == self.cluster
        if is_member and not any(n.cluster and n.id != node.id for n in self.nodes.values()):
            try:
                self._clones.check(node, connection, self.nodes.get(node.id))
            except Outdated as error:
                self._warn(node, error.message)
                raise
            if node.id == self._refused_id and not self._clones.is_listed(node.id, connection):
                # The warning predates this node's restart. A clone that still runs will trigger it again.
                self._second_cluster_seen_at = float("-inf")

    def _expect_end_of_cluster(self, successor: RegisteredNode) -> None:
        """Raise WrongCluster unless the present cluster has stopped, so that the cluster of `successor` may replace it.

        Say A, B and C are running, and somebody tries out a backup on a node that uses the same registry. If the
        registry switched at once, it would send clients and new nodes to the backup's old data. So all nodes of the
        present cluster must have left, or have been silent for a long time.
        """
        known = {**self._silent, **self.nodes}.values()
        running = sorted(n.name for n in known if n.cluster == self.cluster and n.id != successor.id)
        if running:
            wait = f"{GONE_AFTER_TTLS * self._ttl_s:g} s"
            raise WrongCluster(
                f"Node {successor.name} belongs to a new cluster, but these nodes of the old cluster {self.cluster} "
                f"were running within the last {wait}: {', '.join(running)}. The registry will switch to the new "
                f"cluster once they have been stopped for {wait}. To keep both clusters, use a separate registry for "
                "this node."
            )
        # Just after a start, an empty list proves nothing: the present cluster's nodes may not have registered yet.
        if self._now() - self._started_at < self._ttl_s * (1 if self._has_met_members else GONE_AFTER_TTLS):
            raise WrongCluster(
                f"This registry has just started and is still waiting for nodes of cluster {self.cluster} to register."
            )

    def _warn_of_second_cluster(self, node: RegisteredNode) -> None:
        """Warn that `node` belongs to another cluster."""
        warning = (
            f"Detected a second cluster: node {node.name} at {node.address} belongs to cluster {node.cluster}, but "
            f"tried to register with the registry for {self.cluster}. If you want a single cluster, export any data "
            "you need from the second one, then restart its nodes with empty data directories."
        )
        self._warn(node, warning)

    def _warn(self, node: RegisteredNode, warning: str) -> None:
        """Warn of the refused `node`: once in the log, and for a while in the replies to all nodes."""
        if node.id not in self._warned_of and len(self._warned_of) < NODES_MAX:
            self._warned_of.add(node.id)
            log.warning("%s", warning)
        self._second_cluster_warning = warning
        self._refused_from = node.address, node.source
        self._refused_id = node.id
        self._second_cluster_seen_at = self._now()

    def _warning(self) -> Request:
        is_recent = self._now() - self._second_cluster_seen_at < SECOND_CLUSTER_WARNING_S
        return {"warning": self._second_cluster_warning} if is_recent else {}

    def _unregister(self, request: Request) -> Request:
        self._silent.pop(_short_string(request, "id"), None)
        node = self.nodes.pop(request["id"], None)
        if node is not None:
            log.info("Unregistered %s because it is shutting down", node.label)
        return {}

    def _list(self, request: Request) -> Request:
        return {"nodes": self._describe(self.nodes.values()), "cluster": self.cluster}

    def _describe(self, nodes: Iterable[RegisteredNode]) -> list[Request]:
        now = self._now()
        return [
            {"id": n.id, "name": n.name, "address": n.address, "age": round(max(0.0, now - n.given_at), 3)}
            for n in sorted(nodes, key=lambda n: n.id)
        ]

    def _may_found(self, request: Request) -> Request:
        """The operation `bootstrap`: tell a node without a cluster whether it may found one."""
        id = _short_string(request, "id")
        proposed = _short_string(request, "cluster")
        expect = wire.optional(request, "expect", 1)
        if type(expect) is not int or not 1 <= expect <= NODES_MAX:
            raise BadRequest(f"`expect` must be an integer from 1 to {NODES_MAX}.")
        waiting = {node.id: node for node in self.nodes.values() if node.cluster is None}
        now = self._now()
        granted = not self.security.is_lost and self._bootstrap.may_found(id, proposed, expect, waiting, now)
        reply: Request = {"granted": granted, "cluster": self.cluster, "waiting": len(waiting)}
        if granted:
            log.info("Authorized node %s to create cluster %s", id, self.cluster)
            if self._bootstrap.grant.admin is not None:
                reply["admin"] = self._bootstrap.grant.admin
            if expect > 1:
                reply["nodes"] = self._describe(waiting.values())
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
            **self._warning(),
        }


def _short_string(request: Request, field: str) -> str:
    value = request.get(field)
    if type(value) is not str or not 1 <= len(value) <= NAME_CHARACTERS_MAX or not value.isprintable():
        raise BadRequest(f"`{field}` must be a string of 1 to {NAME_CHARACTERS_MAX} printable characters.")
    return value


def _address(request: Request) -> str:
    address = request.get("address")
    try:
        if type(address) is not str or len(address) > 300 or wire.parse_address(address)[1] == 0:
            raise BadRequest("no address")
    except DdbError:
        raise BadRequest("`address` must be the HOST:PORT at which the node can be reached.") from None
    return address


def _secure(registry: Registry, settings: argparse.Namespace, server: Server) -> Access:
    """Secure the registry if it was secured before, is told to be, or listens beyond loopback without --insecure."""
    security = registry.security
    if not settings.secure and not (settings.data_dir / AUTHORITY).exists():
        if settings.insecure or not is_exposed(settings.host):
            return Access()
        if registry.cluster is not None:
            raise StartupError(security.instructions.not_secured())
    issuer = security.begin(hosts_of(*security.instructions.hosts, *server.addresses, *settings.allow_hosts))
    return Access(encrypt=issuer.certificate.accept, requires_tls=lambda: security.requires_tls, admits=security.admits)


def main(arguments: list[str] | None = None) -> int:
    """Run the registry until SIGTERM or SIGINT. Returns the exit code."""
    settings = registry_settings(arguments)
    standard_error.never_wait()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    sys.set_int_max_str_digits(wire.DIGITS_MAX)
    raise_descriptor_limit()
    try:
        with contextlib.ExitStack() as stack:
            loop = stack.enter_context(Loop())
            end_on_signals(lambda *_: loop.stop())
            parent.follow()
            own_code.keep()
            file = GrantFile(settings.data_dir)
            stack.callback(file.close)
            registry = Registry(file, settings.ttl)
            limits = Limits(frame_bytes_max=settings.frame_bytes_max, allow_hosts=settings.allow_hosts)
            server = Server(loop, settings.host, settings.port, limits, settings.data_dir / SOCKET)
            stack.callback(server.close)
            instructions = registry.security.instructions
            instructions.listens_on(settings.host, server.address[1], arguments)
            access = _secure(registry, settings, server)
            if not parent.exists():
                instructions.started(access.encrypt is not None, settings.insecure)
            files = registry.watch_files()
            server.serve(registry, access)
            where = wire.format_address(settings.host or server.address[0], server.address[1])
            log.info("registry %s %s, data in %s", LISTENING_ON, where, settings.data_dir)
            if registry.cluster is not None:
                log.info("serving cluster %s", registry.cluster)
            if parent.exists():
                log.info("%s", parent.started_message(instructions.address, "serves nodes"))
            loop.every(min(0.1, settings.ttl / 10), registry.tick)
            loop.every(CHECK_EVERY_S, files.check)
            systemd.Notifier().follow(loop, lambda: f"{plural(len(registry.nodes), 'node')} registered")
            loop.run()
            if settings.data_dir.is_dir():  # `kill PID; rm -r DIR` must leave nothing behind
                files.check(is_last=True)
    except StartupError as error:
        sys.stderr.write(f"ddb-registry: {error.message}\n")
        return error.exit_code
    log.info("stopped")
    return 0


if __name__ == "__main__":
    sys.exit(main())
