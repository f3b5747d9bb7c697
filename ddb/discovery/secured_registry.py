"""The secured part of a registry. It is its cluster's certificate authority, and serves only the cluster's machines.

Invariants:
- A machine may register or unregister only its own node, and proves who it is with its certificate.
- A machine that was removed from the cluster is refused.
- Only a current member may renew its certificate, for its own key and the IP address from which it connects.
- Its files may be an old copy, so the members must confirm them (records.py).
- Once its cluster has data, only the operator of the registry can have it serve another one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ddb import strict_json
from ddb.discovery.admin_file import AdminFile
from ddb.discovery.founder_grant import Bootstrap
from ddb.discovery.instructions import Instructions, say
from ddb.discovery.records import Records
from ddb.discovery.registered_node import RegisteredNode
from ddb.errors import BadRequest, Forbidden, ReadOnly, Unauthorized
from ddb.net.client_connection import ClientConnection
from ddb.process.commands import at_terminal
from ddb.security.certificates import Authority
from ddb.security.credentials import ADMIN, USES_MAX, hash_token, new_token
from ddb.security.joining import AUTHORITY, Issuer
from ddb.security.tls import TlsSocket, machine_of
from ddb.util.terminal import DETAIL, plainly

log = logging.getLogger("ddb.security.secured_registry")  # the registry prints this name

# After `ddb invite --cluster-of NODE`, that node has this long to register and make the registry serve its cluster.
CONSENT_S: Final = 600.0
ID_CHARACTERS_MIN: Final = 36  # the length of a UUID; a shorter string is probably a node's name, given by mistake
FOR_MACHINES: Final = frozenset({"register", "renew", "resolve", "unregister", "bootstrap"})

Request = dict[str, Any]


class SecuredRegistry:
    """The part of a registry that secures it. Until `begin` is called, everybody is served. `bootstrap` holds the
    registry's saved state, and `directory` is its data directory."""

    def __init__(self, bootstrap: Bootstrap, directory: Path, now: Callable[[], float]) -> None:
        self.instructions = Instructions(directory)
        self._newly_certified: set[str] = set()  # the nodes that have used a code, and have not joined yet
        self._now = now
        self._bootstrap = bootstrap
        self._directory = directory
        self._issuer: Issuer | None = None
        self._records = Records()
        self._admin_file: AdminFile | None = None
        self._successor = ""  # the node whose cluster the operator lets replace the present one
        self._consent_ends_at = 0.0

    def begin(self, hosts: list[str]) -> Issuer:
        """Start acting as the cluster's certificate authority. The first start creates the authority's files. `hosts`
        are the names and addresses at which clients reach this registry. Raises StartupError if the authority's files
        can't be used."""
        directory = self._directory
        self._admin_file = AdminFile(directory / ADMIN, self.instructions.addresses)
        is_new = not (directory / AUTHORITY).exists()
        authority = Authority.new() if is_new else None
        if authority is not None:
            if self._bootstrap.grant.cluster is not None:  # a running cluster must be secured node by node
                self._bootstrap.change(open=True)
            else:
                token = new_token()
                self._admin_file.create(authority.certificate, token)
                self._bootstrap.change(admin=hash_token(token))
        self._issuer = issuer = Issuer(directory, hosts, authority)
        self._records = Records(issuer)
        try:
            self.instructions.show_code(issuer, "Secured.", "a node", self._bootstrap.grant.cluster is None)
        except ReadOnly as error:
            say(error.message)
        if self._bootstrap.grant.open:
            say(
                "The cluster is not secured yet. Restart each existing node with --join CODE added to its options, and "
                "keep its --insecure for now. Then create an administrator with `ddb user add NAME --admin`, and run "
                "`ddb secure` to reject unencrypted connections."
            )
        else:
            self.instructions.show_credentials()
        if is_new:
            say(
                f"Once the nodes have joined, copy {directory} to a private place on another host, because without it "
                "you would have to replace all certificates and credentials."
            )
        return issuer

    @property
    def has_authority(self) -> bool:
        """Whether this registry issues certificates. While its cluster is being secured, it doesn't require them."""
        return self._issuer is not None

    @property
    def requires_tls(self) -> bool:
        """Whether plain connections are refused."""
        return self._issuer is not None and not self._bootstrap.grant.open

    # --- who is served ------------------------------------------------------------------------------------------

    def admits(self, machine: str) -> bool:
        """Whether to serve a connection whose certificate names `machine`, which is "" without a certificate. A machine
        that was removed from the cluster is refused."""
        return machine != "" and machine not in self._bootstrap.grant.removed

    def _is_removed(self, id: str) -> bool:
        """Whether the node `id`, or its machine, was removed from the cluster."""
        return not {id, machine_of(id)}.isdisjoint(self._bootstrap.grant.removed)

    def check(self, request: Request, connection: ClientConnection) -> None:
        """Raise an error if `connection` may not send `request`. A request about a node must come from that node's own
        machine, and the machine must not have been removed."""
        op, id = request["op"], str(request.get("id"))
        if op == "invite" and not connection.is_local:
            raise Forbidden("This operation is only allowed locally. Run `ddb invite` on the registry's host.")
        if self._issuer is None or op not in FOR_MACHINES:
            return
        if connection.is_encrypted and not connection.is_local and connection.machine != machine_of(id):
            raise Unauthorized(
                f"This request requires the certificate of {machine_of(id)}. To get a certificate, start the node "
                "with --join CODE."
            )
        if isinstance(connection.sock, TlsSocket):
            if not self._bootstrap.grant.open:
                self._issuer.expect_known([id])
            self._issuer.record_key(id, connection.sock.key)
        if self._is_removed(id) and op != "unregister" and not self.wants_cluster_of(id):
            raise Forbidden(
                "This machine was removed from the cluster. To rejoin, start the node with an empty data directory "
                "and a new join code. If no administrator removed it, run this on the registry's host: "
                f"{self.consent_command(id)}"
            )

    def may_replace(self, id: str, other: str) -> bool:
        """Whether the node `id` may push the node `other` off the registry's list by registering with the same
        address."""
        # In a secured cluster, both must be on one machine. Otherwise any machine could push any node off the list.
        return self._issuer is None or machine_of(id) == machine_of(other)

    # --- the cluster --------------------------------------------------------------------------------------------

    @property
    def is_lost(self) -> bool:
        """Whether this registry has the files of its certificate authority, but has lost the record of its cluster. It
        then can't tell who was removed, so any machine with a certificate could pose as the cluster."""
        grant = self._bootstrap.grant
        return self._issuer is not None and grant.cluster is None and grant.admin is None

    def wants_cluster_of(self, id: str) -> bool:
        """Whether the operator lets the cluster of the node `id` replace the present one."""
        return id == self._successor and self._now() < self._consent_ends_at

    def consent_command(self, id: str) -> str:
        """The command with which the operator lets the cluster of the node `id` replace the present one."""
        return f"{self.instructions.invite_command} --cluster-of {id}"

    def is_newly_certified(self, id: str) -> bool:
        """Whether the node `id` has just received its first certificate from this registry."""
        return id in self._newly_certified

    def has_registered(self, node: RegisteredNode, request: Request, was_waiting: bool) -> None:
        """Learn from a member's `register` request whether its cluster is secured, and who was removed from it.
        `was_waiting` says that the node had no cluster when it last registered."""
        grant = self._bootstrap.grant
        if node.is_secured and grant.open:
            grant = replace(grant, open=False)
            log.info("The cluster is now secured. Unencrypted connections will be rejected.")
        is_invited = request["id"] == self._successor or self.is_newly_certified(node.id)
        if request["id"] == self._successor:
            self._successor = ""  # the consent is used up, so `check` no longer exempts this node
            own = request["id"], machine_of(request["id"])
            grant = replace(grant, removed=tuple(name for name in grant.removed if name not in own))
        # Believe reports of removals only if all connections need a certificate. Otherwise anybody could send one.
        if self._issuer is not None and not grant.open:
            news, marks = (_unlisted(request, field, grant.removed) for field in ("removed", "removed_users"))
            grant = replace(grant, removed=(*grant.removed, *news, *marks))
            self._records.compare(node, news, is_invited)
        self._bootstrap.learn(grant)
        if self._admin_file is not None and not grant.open:
            self._admin_file.add(node, grant.removed)
        if was_waiting or self.is_newly_certified(node.id):
            self._newly_certified.discard(node.id)
            self.instructions.joined(node, self.requires_tls)

    # --- operations ---------------------------------------------------------------------------------------------

    def _secured(self) -> Issuer:
        if self._issuer is None:
            raise BadRequest("This registry is not secured, so it doesn't use join codes.")
        return self._issuer

    def authority(self, request: Request) -> Request:
        """The operation `authority`: return the certificate of the cluster's certificate authority."""
        return {"authority": self._secured().authority.certificate}

    def is_old_code(self, request: Request) -> bool:
        """Whether the join code in `request` is from before this start, so that members may know it to be used."""
        return self._issuer is not None and self._bootstrap.grant.seen and self._issuer.is_inherited(request)

    def join(self, request: Request) -> Request:
        """The operation `join`: issue a certificate to a node that presents a valid join code."""
        issuer = self._secured()
        had_joined = bool(issuer.keys_of(str(request.get("id"))))
        certificate, is_new = issuer.join(request)
        if is_new:
            log.info("Issued a certificate to node %s for %.3000a", request["id"], request["hosts"], extra=DETAIL)
        if is_new and not had_joined:
            self._newly_certified.add(request["id"])
            node = "A new node" if at_terminal() else f"Node {request['id']}"  # its name is not known yet
            self.instructions.show_code(issuer, f"{node} has its certificate.", "another one")
        return {"certificate": certificate}

    def renew(self, id: str, ip: str, nodes: Mapping[str, RegisteredNode], connection: ClientConnection) -> Request:
        """The operation `renew`: add `ip` to the certificate of the node `id`. `check` has already matched that id
        to the certificate of an encrypted `connection`."""
        issuer = self._secured()
        grant = self._bootstrap.grant
        sock = connection.sock
        if not isinstance(sock, TlsSocket) or connection.is_local:
            raise Unauthorized("This request requires the node's current certificate.")
        if grant.open:  # until then, the registry does not learn who was removed
            raise Forbidden("Certificates can be renewed only after `ddb secure`.")
        members = [n.id for n in nodes.values() if n.cluster and n.cluster == grant.cluster]
        if id not in members or self._is_removed(id):
            raise Forbidden("Only a current member of the cluster can renew its certificate.")
        # The node may have been removed while the registry was down, which only another member would report.
        others = issuer.machines() - {machine_of(id), *grant.removed}
        if others and others.isdisjoint(map(machine_of, members)):
            raise Forbidden("Another member must be running to confirm that this node was not removed.")
        if not self._records.are_confirmed:
            raise Forbidden("A majority of the voters must register first, to confirm that this node was not removed.")
        if ip != connection.ends.remote:
            raise Forbidden(f"The registry sees this node connect from {connection.ends.remote}, not {ip}.")
        certificate = issuer.renew(id, sock.key, [*sock.hosts, ip])
        news = plainly(f"Added {ip} to the certificate of {nodes[id].name}.")
        log.info("Added %s to the certificate of node %s", ip, id, extra=news)
        return {"certificate": certificate}

    def invite(self, request: Request) -> Request:
        """The operation `invite`: create a join code that works `uses` times.

        If `cluster_of` names a node, no code is created. Instead, that node's cluster may replace the registry's
        current cluster within the next CONSENT_S.
        """
        if (node := request.get("cluster_of")) is not None:
            if type(node) is not str or len(node) < ID_CHARACTERS_MIN:
                raise BadRequest("Invalid node id. Copy the full id from the message that suggested this command.")
            self._successor, self._consent_ends_at = node, self._now() + CONSENT_S
            return {"cluster_of": node}
        uses = strict_json.optional(request, "uses", 1)
        if type(uses) is not int or not 1 <= uses <= USES_MAX:
            raise BadRequest(f"`uses` must be an integer from 1 to {USES_MAX}.")
        code = self._secured().invite(uses)
        options = self.instructions.node_options(code)[0]
        return {"code": code, "address": self.instructions.address, "uses": uses, "options": options}


def _unlisted(request: Request, field: str, listed: tuple[str, ...]) -> list[str]:
    ids = request.get(field, [])
    if type(ids) is not list or not all(type(id) is str for id in ids):
        raise BadRequest(f"`{field}` must be a list of ids.")
    return sorted(set(ids).difference(listed))
