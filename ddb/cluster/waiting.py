"""What a node waits for while it can't serve clients, and the way out.

`Waiting.reason` derives the answer from the node's present state, and changes nothing. A reason that lasts for
LOG_AFTER_S is logged, and not again until the node has served.

A node can't tell whether the others are down or gone for good. So each remedy begins with the step that loses no data,
and none deletes anything.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from ddb import strict_json
from ddb.cluster.contacts import Contacts
from ddb.cluster.founding import Founder
from ddb.cluster.incarnations import Incarnations
from ddb.cluster.join_problems import JoinProblems
from ddb.config import REGISTRY_DATA_DIR
from ddb.net.peers import Peers
from ddb.protocol.messages import Contact, Member
from ddb.replica.replica_state import ReplicaState
from ddb.security.tls import OTHER_AUTHORITY
from ddb.util.terminal import plainly

log = logging.getLogger("ddb.node")

CHECK_EVERY_S: Final = 0.25
LOG_AFTER_S: Final = 2.0  # an ordinary start or election takes less


class Wait(NamedTuple):
    """Why a node does not serve."""

    what: str  # one short line that begins with "waits"
    remedy: str  # whole sentences


class Waiting:
    """Says what this node waits for. `expect` is the option --expect, and `can_answer` is that of `Application`."""

    def __init__(
        self,
        state: ReplicaState,
        peers: Peers,
        contacts: Contacts,
        founder: Founder,
        incarnations: Incarnations,
        expect: int,
        can_answer: Callable[[], bool],
        join_problems: JoinProblems,
        now: Callable[[], float],
    ) -> None:
        self._state = state
        self._peers = peers
        self._contacts = contacts
        self._founder = founder
        self._incarnations = incarnations
        self._expect = expect
        self._can_answer = can_answer
        self._join_problems = join_problems
        self._now = now
        self._check_at = 0.0
        self._what = ""  # the reason at the last check
        self._began_at = 0.0  # when that reason was first seen
        self._logged: set[str] = set()

    def tick(self, now: float) -> None:
        """Log a wait that lasts, and its end."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_EVERY_S
        wait = self.reason()
        if wait is None:
            if self._logged:
                log.info("This node waits no longer.", extra=plainly("This node can now serve requests."))
            self._logged.clear()
            self._what = ""
        elif wait.what != self._what:
            self._what = wait.what
            self._began_at = now
        elif now - self._began_at >= LOG_AFTER_S and wait.what not in self._logged:
            self._logged.add(wait.what)
            remedy = strict_json.printable(wait.remedy)
            sentence = f"This node is waiting{wait.what.removeprefix('waits')}. {remedy}"
            log.warning("This node %s. %s", wait.what, remedy, extra=plainly(sentence))

    def reason(self) -> Wait | None:
        """What this node waits for now, or None if it serves clients."""
        state = self._state
        raft = state.raft
        if refusal := self._incarnations.kept_out_because:
            return Wait(
                "waits for the other members to verify its data",
                f"{refusal} Start the other members, and stop any node that is running on a copy of this node's data.",
            )
        if not state.can_save:
            return Wait("waits for its disk", "Check the disk." if state.stalled else "Free some disk space.")
        if not raft.hears_leader(self._now()):
            return self._for_leader() if raft.config.members else self._for_cluster()
        if state.corrupt or not self._can_answer():
            return Wait(
                "waits to catch up with the cluster", "Leave it running. `ddb status` shows how far behind it is."
            )
        return None

    def _for_leader(self) -> Wait:
        """Why a node that knows the members has no leader."""
        raft = self._state.raft
        voters = [member for member in raft.config.members if member.voter]
        # Require an introduction, because the kernel accepts connections even for a frozen node.
        running = self._peers.introduced().keys() - self._peers.refusals().keys()
        missing = [m for m in voters if m.id != raft.id and not (m.id in running and self._state.reaches(m.id))]
        if 2 * len(missing) < len(voters):
            return Wait(
                "waits for a leader",
                "If this persists, run `ddb status`: other nodes may be frozen, unreachable, or out of disk space.",
            )
        if too_old := self._contacts.too_old():
            return Wait("waits for the other members to be upgraded", too_old[0])
        if any(reply.get("move") for reply in self._peers.refusals().values()):
            return Wait("waits for the other members to accept its new address", self._join_problems.new_address())
        if refused := " ".join(self._incarnations.warnings()):
            return Wait("waits for a majority, and is rejecting a member", refused)
        if problem := self._join_problems.address_problem():
            return Wait("waits for the other members to reach it", problem)
        callers = self._contacts.callers()
        if one_way := [m for m in missing if self._peers.is_welcomed_by(m.id) and m.id not in callers]:
            return Wait(
                "waits for the other members to connect back",
                f"There is no connection from {self._listed(one_way)}. If an address has just changed, allow 30 s. "
                f"Otherwise: {self._join_problems.reachability()}",
            )
        remedy = (
            "Start the missing nodes with their original data directories, or check the network. A node with an empty "
            "directory counts as a new node and can't vote in their place. If their data is permanently lost, see "
            "`ddb recover --help`."
        )
        if any(OTHER_AUTHORITY in self._peers.failure(member.id) for member in missing):
            remedy = (
                "The members' certificates come from different registries. Restart each member with its data "
                "directory and a join code from the registry that you want to keep."
            )
        return Wait(
            f"waits for a majority: it can reach {len(voters) - len(missing)} of {len(voters)} voters",
            f"Unreachable: {self._listed(missing)}. {remedy}",
        )

    def _for_cluster(self) -> Wait:
        """Why a node without data has neither joined a cluster nor founded one."""
        registry = self._contacts.discovery
        if registry is not None and not registry.registered:
            return Wait(f"waits for the registry at {registry.where}", registry.remedy)
        founders = self._contacts.registered_founders
        if 0 < founders < self._expect:
            return Wait(
                f"waits for more nodes: {founders} of {self._expect} have registered",
                f"Start the others with the same -ra and --expect {self._expect}.",
            )
        if founders:
            return Wait(
                "waits for the registry's permission to create a cluster",
                self._founder.refusal
                or "If the registry has lost its registry.json, restore that file, or start the nodes that have data.",
            )
        others = self._contacts.others()
        if len(others) < self._founder.new_nodes:  # `new_nodes` counts this node, too
            return Wait(
                "waits for the registry's existing cluster, but none of its members is registered",
                "Start the members with their data directories. If the registry has moved, restart them with its new "
                "address in -ra. After a restore, the restored node's log says what the registry is waiting for. "
                "If the members' data is lost, see `ddb restore --help`. To "
                "start over with an empty database instead, stop the registry, move its data directory aside "
                f"({REGISTRY_DATA_DIR} by default), and restart it. Secured nodes will then need new join codes.",
            )
        remedy = (
            "A majority of the members must be running with their data, and must have two-way connectivity with this "
            "node. Run `ddb status` against a member to see what is missing. Start over only if no members are left: "
            "stop the registry and all nodes, then move their data directories aside."
        )
        if others and not self._peers.introduced_count:
            if any(self._state.reaches(node.id) and node.id not in self._peers.refusals() for node in others):
                remedy = (
                    "No member has connected back; they are either frozen or unable to reach this node. "
                    f"{self._join_problems.reachability()}"
                )
            else:
                remedy = f"They may be listening on loopback or blocked by a firewall; check their logs. {remedy}"
        known = self._listed(others) or "none"
        return Wait("waits for a leader to add it to the cluster", f"Known nodes: {known}. {remedy}")

    def _listed(self, nodes: Iterable[Member | Contact]) -> str:
        """The names and addresses of `nodes`, each with the reason if this node has no connection to it."""
        refusals = self._peers.refusals()
        found = []
        for node in nodes:
            why = "" if self._state.reaches(node.id) else self._peers.failure(node.id)
            if node.id in refusals:
                why = f"refused: {refusals[node.id].get('message')}"
            found.append(f"{node.name} at {node.address}" + (f" ({why.rstrip('.')})" if why else ""))
        return ", ".join(sorted(found))
