"""The secured part of a registry. It is the authority of its cluster, and serves only machines that belong to it.

Invariants:
- A machine speaks only for its own node, and shows its certificate for that.
- A machine that was removed from the cluster is refused.
- Only the operator of the registry can have it serve another cluster.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ddb import wire
from ddb.config import REGISTRY_DATA_DIR
from ddb.discovery.founder_grant import Bootstrap
from ddb.errors import BadRequest, Forbidden, ReadOnly, Unauthorized, WrongCluster
from ddb.net.client_connection import ClientConnection
from ddb.protocol.messages import Contact
from ddb.security.certificates import Authority
from ddb.security.credentials import ADMIN, USES_MAX, Credentials, hash_token, new_token
from ddb.security.joining import AUTHORITY, Issuer, join_command
from ddb.security.tls import TlsSocket, machine_of

log = logging.getLogger("ddb.security.secured_registry")  # the registry prints this name

CONSENT_S: Final = 600.0
ID_CHARACTERS_MIN: Final = 36  # so that a name is not taken for an id
FOR_MACHINES: Final = frozenset({"register", "unregister", "bootstrap"})

Request = dict[str, Any]


class SecuredRegistry:
    """The part of a registry that secures it. Until `begin` is called, everybody is served. `bootstrap` remembers the
    cluster, in `directory`."""

    def __init__(self, bootstrap: Bootstrap, directory: Path, now: Callable[[], float]) -> None:
        self.address = ""  # of the registry
        self._now = now
        self._bootstrap = bootstrap
        self._directory = directory
        self._issuer: Issuer | None = None
        self._successor = ""  # the node whose cluster the operator lets replace the present one
        self._consent_ends_s = 0.0

    def begin(self, hosts: list[str]) -> Issuer:
        """Be the authority of the cluster. Its files are made at the first time. Clients reach this registry at these
        `hosts`. Raises StartupError."""
        directory = self._directory
        is_new = not (directory / AUTHORITY).exists()
        authority = Authority.new() if is_new else None
        if authority is not None:
            if self._bootstrap.grant.cluster is not None:  # it runs, and has to be secured node by node
                self._bootstrap.change(open=True)
            else:
                token = new_token()
                (directory / ADMIN).unlink(missing_ok=True)  # of an interrupted start
                Credentials((f"registry={self.address}",), authority.certificate, token).save(directory / ADMIN)
                self._bootstrap.change(admin=hash_token(token))
        self._issuer = issuer = Issuer(directory, hosts, authority)
        try:
            self._show_code("Secured. To add a node, run this on its host")
        except ReadOnly as error:
            say(error.message)
        if self._bootstrap.grant.open:
            say("Restart each existing node with a join code. Then run `ddb secure` to refuse plain connections.")
        elif (directory / ADMIN).exists():
            say(f"The administrator's credentials are in {directory / ADMIN}.")
            self._check_credentials(directory / ADMIN)
        return issuer

    def _check_credentials(self, path: Path) -> None:
        """Tell if the registry has moved since it wrote the credentials in `path`."""
        with contextlib.suppress(BadRequest):  # whoever uses them is told what is wrong
            servers = Credentials.load(path).servers
            if len(servers) == 1 and servers[0] != f"registry={self.address}":
                say(f'They name "{servers[0]}". If that does not work, write "registry={self.address}" there.')

    @property
    def requires_tls(self) -> bool:
        """Whether plain connections are refused."""
        return self._issuer is not None and not self._bootstrap.grant.open

    @property
    def _invite_command(self) -> str:
        return (
            "ddb invite" if self._directory == Path(REGISTRY_DATA_DIR) else f"ddb invite --data-dir {self._directory}"
        )

    # --- who is served ------------------------------------------------------------------------------------------

    def admits(self, machine: str) -> bool:
        """Whether `machine` has a certificate, and was not removed."""
        return machine != "" and machine not in self._bootstrap.grant.removed

    def _is_removed(self, id: str) -> bool:
        """Whether the node `id`, or its machine, was removed from the cluster."""
        return not {id, machine_of(id)}.isdisjoint(self._bootstrap.grant.removed)

    def check(self, request: Request, connection: ClientConnection) -> None:
        """Raise an error if `request` may not come from there: a node is spoken for by its own machine, if that was not
        removed."""
        op, id = request["op"], str(request.get("id"))
        if op == "invite" and not connection.is_local:
            raise Forbidden("Only the registry's own host may do that: run `ddb invite` there.")
        if self._issuer is None or op not in FOR_MACHINES:
            return
        if connection.is_encrypted and not connection.is_local and connection.machine != machine_of(id):
            raise Unauthorized(
                f"Only {machine_of(id)} may say that, with its certificate. To get one, start the node with --join "
                "CODE."
            )
        if isinstance(connection.sock, TlsSocket):
            self._issuer.has_shown(id, connection.sock.key)
        if self._is_removed(id) and op != "unregister" and not self.wants_cluster_of(id):
            raise Forbidden(
                "This machine was removed from the cluster. To let it join again, start it with an empty data "
                "directory and a new join code. If nobody has removed it, run on the registry's host: "
                f"{self.consent_command(id)}"
            )

    def may_replace(self, id: str, other: str) -> bool:
        """Whether the node `id` may take the place of `other` because it says the same address."""
        return self._issuer is None or machine_of(id) == machine_of(other)  # else anybody could drive a node away

    # --- the cluster --------------------------------------------------------------------------------------------

    @property
    def is_lost(self) -> bool:
        """Whether this registry has only its authority back, and not its other data. Any machine with a certificate
        could now pose as the cluster, also one that was removed."""
        grant = self._bootstrap.grant
        return self._issuer is not None and grant.cluster is None and grant.admin is None

    def wants_cluster_of(self, id: str) -> bool:
        """Whether the operator lets the cluster of the node `id` replace the present one."""
        return id == self._successor and self._now() < self._consent_ends_s

    def consent_command(self, id: str) -> str:
        """The command by which the operator agrees to that."""
        return f"{self._invite_command} --cluster-of {id}"

    def expect_consent(self, node: Contact) -> None:
        """Raise WrongCluster unless the operator of a secured registry wants to serve the cluster of `node`."""
        present = self._bootstrap.grant.cluster
        if self._issuer is not None and not self.wants_cluster_of(node.id):
            why = "has lost its data" if present is None else f"serves the cluster {present}"
            raise WrongCluster(
                f"It {why}. To let it serve the cluster of {node.name}, run on the registry's host: "
                f"{self.consent_command(node.id)}"
            )

    def has_registered(self, request: Request) -> None:
        """A member has registered. It says whether its cluster is secured, and who was removed."""
        grant = self._bootstrap.grant
        if request.get("secured") is True and grant.open:
            grant = replace(grant, open=False)
            log.info("The cluster is secured now. Plain connections are refused.")
        if request["id"] == self._successor:
            self._successor = ""  # from now on, its removed machines are refused, too
            own = request["id"], machine_of(request["id"])
            grant = replace(grant, removed=tuple(name for name in grant.removed if name not in own))
        if self._issuer is not None and not grant.open:  # else anybody can say this
            ids = request.get("removed", [])
            if type(ids) is not list or not all(type(id) is str for id in ids):
                raise BadRequest("`removed` must be a list of ids.")
            grant = replace(grant, removed=(*grant.removed, *sorted(set(ids).difference(grant.removed))))
        self._bootstrap.learn(grant)

    # --- operations ---------------------------------------------------------------------------------------------

    def _secured(self) -> Issuer:
        if self._issuer is None:
            raise BadRequest("This registry is not secured, so it needs no join codes.")
        return self._issuer

    def _show_code(self, why: str) -> None:
        """Show the command for the next node, but no code in the system's journal, which others may read."""
        stderr = os.fstat(2)
        journal = os.environ.get("JOURNAL_STREAM")  # systemd sets it for all its children
        if journal == f"{stderr.st_dev}:{stderr.st_ino}":
            say(f"{why.partition('To add')[0]}`{self._invite_command}` creates codes for new nodes.")
        else:
            say(f"{why} (the code is valid for one hour; `{self._invite_command}` creates another):")
            say(f"  {join_command(self.address, self._secured().invite())}")

    def authority(self, request: Request) -> Request:
        """The certificate of the authority."""
        return {"authority": self._secured().authority.certificate}

    def join(self, request: Request) -> Request:
        """The certificate for a node with a join code."""
        issuer = self._secured()
        had_joined = bool(issuer.keys_of(str(request.get("id"))))
        certificate, is_new = issuer.join(request)
        if is_new:
            log.info("Node %s has a new certificate, for %.3000a", request["id"], request["hosts"])
        if is_new and not had_joined:
            self._show_code(f"Node {request['id']} has joined. To add another one, run this on its host")
        return {"certificate": certificate}

    def invite(self, request: Request) -> Request:
        """A new join code for so many `uses`. Or let the cluster of the node `cluster_of` replace the present one."""
        if (node := request.get("cluster_of")) is not None:
            if type(node) is not str or len(node) < ID_CHARACTERS_MIN:
                raise BadRequest("The id of a node is wanted, as in the message that showed this command.")
            self._successor, self._consent_ends_s = node, self._now() + CONSENT_S
            return {"cluster_of": node}
        uses = wire.optional(request, "uses", 1)
        if type(uses) is not int or not 1 <= uses <= USES_MAX:
            raise BadRequest(f"`uses` must be a whole number from 1 to {USES_MAX}.")
        return {"code": self._secured().invite(uses), "address": self.address, "uses": uses}


def say(text: str) -> None:
    """Show `text` to the person who has started the registry."""
    sys.stderr.write(f"{text}\n")
    sys.stderr.flush()
