"""How a node founds a cluster. discovery/founder_grant.py is the registry's side of this.

A node without a cluster asks the registry whether it may found one. Without a registry, it founds one at once. A
restored node founds a new cluster on the data of the old one.

The field `founding` in identity.json holds the first configuration of the new cluster. It is written first, and removed
when all is done, so a node that crashes in between founds the same cluster again.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from ddb.cluster.identity import NodeIdentity
from ddb.config import NodeSettings
from ddb.discovery.registration import USER_MARK, Discovery
from ddb.errors import DdbError, StartupError
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.grammar import LEVELS
from ddb.protocol.messages import Configuration, Member, Role
from ddb.raft import Raft
from ddb.util.plural import plural
from ddb.util.terminal import plainly

log = logging.getLogger(__name__)

ASK_EVERY_S: Final = 0.1
FINISH_TIMEOUT_S: Final = 5.0  # the timeout of each proposal that `_finish` makes


class Founder:
    """Founds a cluster if that is up to this node. `discovery` is its connection to the registry, if it has one.

    `ensure_administrator` and `propose_config` are those of `Application` (cluster.py).
    """

    def __init__(
        self,
        identity: NodeIdentity,
        raft: Raft,
        discovery: Discovery | None,
        settings: NodeSettings,
        system: OperatingSystem,
        ensure_administrator: Callable[[str, float], bool],
        propose_config: Callable[[Configuration, float], None],
    ) -> None:
        self._identity = identity
        self._data = identity.data
        self._raft = raft
        self._discovery = discovery
        self._election = settings.election
        self._expect = settings.expect
        self._new_id = system.new_id
        self._wall_ms = system.wall_ms
        self._ensure_administrator = ensure_administrator
        self._propose_config = propose_config
        self._ask_at = 0.0
        self._finish_at = 0.0
        self._reply: dict[str, Any] = {}  # the registry's latest reply to `bootstrap`

    @property
    def new_nodes(self) -> int:
        """How many registered nodes have no cluster, if this is one of them. Otherwise 0."""
        count = self._reply.get("waiting")
        return count if type(count) is int and self._identity.cluster_id is None else 0

    @property
    def refusal(self) -> str:
        """The error with which the registry has last refused to let this node found a cluster, or ""."""
        return str(self._reply.get("message", ""))

    def start(self) -> None:
        """Found a cluster now if that needs no permission: the node has no registry, was restored, or had begun to
        found one before a crash."""
        self._adopt_cluster_of_log()
        raft = self._raft
        founding = self._data.identity.founding
        if founding is not None and (former := self._data.identity.former):
            if raft.config.cluster != self._identity.cluster_id:
                config = Configuration.from_json(founding).with_member(self._identity.as_voter())
                # A node with a certificate founds a secured cluster, even if the old cluster was not secured.
                is_secured = config.secured or self._identity.has_certificate
                config = replace(config, secured=is_secured, ancestors=(*config.ancestors, former))
                raft.bootstrap(config, founding["at"], founding["last"])
        elif founding is not None and raft.log.last_index == 0:
            raft.bootstrap(Configuration.from_json(founding), founding["at"])
        elif self._identity.cluster_id is None and self._discovery is None:
            self._found(self._new_id(), [])

    def tick(self, now: float) -> None:
        """While this node has no cluster, ask the registry whether it may found one. Once it has founded one, do the
        remaining steps (`_finish`)."""
        self._adopt_cluster_of_log()
        if self._identity.cluster_id is None and now >= self._ask_at:
            self._ask_registry(now)
        founding = self._data.identity.founding
        if founding is not None and self._is_established and now >= self._finish_at:
            self._finish(founding.get("admin"), now)

    def _adopt_cluster_of_log(self) -> None:
        """Record the cluster whose entries this node has, so that it never founds another one.

        A node usually learns the id from a member's introduction (admission.py). But if A connects to B, and only then
        founds the cluster, its introduction has named none.
        """
        config = self._raft.config
        if self._identity.cluster_id is None and config.members:
            log.info(
                "%r: joining cluster %s", self._raft, config.cluster, extra=plainly("Joining the existing cluster.")
            )
            self._data.change(cluster=config.cluster)

    # --- found ----------------------------------------------------------------------------------------------------

    def _ask_registry(self, now: float) -> None:
        if self._discovery is None or not self._discovery.registered:
            return
        self._ask_at = now + ASK_EVERY_S
        request: dict[str, Any] = {"op": "bootstrap", "id": self._identity.id, "cluster": self._new_id()}
        if self._expect > 1:
            request["expect"] = self._expect
        self._discovery.ask(request, self._on_reply)

    def _on_reply(self, reply: dict[str, Any]) -> None:
        self._adopt_cluster_of_log()
        if self._identity.cluster_id is not None:
            return
        self._reply = reply
        if reply.get("granted") is True and type(reply.get("cluster")) is str:
            self._found(reply["cluster"], reply.get("nodes") or [], reply.get("admin"))
            if self._discovery is not None:
                self._discovery.register()

    def _found(self, cluster: str, nodes: list[dict[str, Any]], admin: str | None = None) -> None:
        """Found `cluster`, with these `nodes` as its first voters, or with this one alone. `admin` is the hash of its
        first administrator's token."""
        identity = self._identity
        listed = [Member(str(node["id"]), str(node["name"]), str(node["address"]), voter=True) for node in nodes]
        members = [member for member in listed if member.id != identity.id] + [identity.as_voter()]
        members.sort(key=lambda member: member.id)
        config = Configuration(
            cluster, self._election, tuple(members), secured=identity.has_certificate, level=LEVELS[-1]
        )
        size = plural(len(members), "member")
        news = plainly(f"Creating a new cluster with {size}.")
        log.info("%r: creating cluster %s with %s", self._raft, cluster, size, extra=news)
        # Save the configuration and its timestamp before appending the first entry. Other members may get that entry
        # before this node's log has it. So after a crash, the node must create exactly the same entry again.
        at_ms = self._wall_ms()
        self._data.change(cluster=cluster, founding={**config.to_json(), "at": at_ms, "admin": admin})
        self._raft.bootstrap(config, at_ms)

    # --- finish ---------------------------------------------------------------------------------------------------

    @property
    def _is_established(self) -> bool:
        """Whether the new cluster's configuration is committed. A cluster that replaces another one must also have been
        accepted by the registry."""
        if self._data.identity.former and self._discovery is not None and not self._discovery.registered:
            return False
        config = self._raft.config_at(self._raft.commit)
        return bool(config.members) and config.cluster == self._identity.cluster_id

    def _finish(self, admin: str | None, now: float) -> None:
        """Complete the founding, one step per call: add the administrator whose token has the hash `admin`, remove
        again the members that were removed after a restored backup was made, and clear `founding` in identity.json."""
        deadline = now + FINISH_TIMEOUT_S
        self._finish_at = deadline
        if admin is not None and not self._ensure_administrator(admin, deadline):
            self._finish_at = now + ASK_EVERY_S
        elif removed := self._missing_removals():
            if self._raft.role is Role.LEADER:
                config = self._raft.config
                with contextlib.suppress(DdbError):  # if another change is under way, a later tick retries
                    self._propose_config(replace(config, removed=(*config.removed, *removed)), deadline)
                self._finish_at = now + ASK_EVERY_S
        else:
            try:
                self._data.change(founding=None)
            except StartupError as error:
                log.warning("%s", error.message)

    def _missing_removals(self) -> list[str]:
        """The removed nodes and machines that only the registry knows of, because this cluster was restored from a
        backup that is older than their removal."""
        known = self._discovery.removed if self._discovery is not None else ()
        return sorted({id for id in known if not id.startswith(USER_MARK)}.difference(self._raft.config.removed))
