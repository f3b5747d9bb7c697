"""The operations for administrators. They change who is a member, who leads, which version's features the cluster uses,
and whether it takes plain connections.

The leader alone decides about these (handlers.py passes the requests on to it). It refuses a change that no majority
could commit.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from ddb import wire
from ddb.cluster import upgrades
from ddb.errors import BadRequest, NoLeader
from ddb.membership import failures_survived
from ddb.messages import Configuration, Member
from ddb.net.calls import Calls
from ddb.net.replies import Responder
from ddb.security.tls import machine_of
from ddb.tracing import faults

if TYPE_CHECKING:
    from ddb.node import Node

NODE_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(\+[0-9a-f]{8})?")
NOT_SECURED: Final = "Node {} has no certificate. To secure the cluster, start each node with --join CODE first."

Request = dict[str, Any]


class Administration:
    """The requests of administrators to `node`. `calls` pass on what only another member can do."""

    def __init__(self, node: Node, calls: Calls) -> None:
        self._node = node
        self._calls = calls
        self._transfers: list[tuple[str, Responder]] = []  # who led, and who waits for another to lead

    # --- members ------------------------------------------------------------------------------------------------

    def _named(self, request: Request, field: str) -> Member:
        """The member that `request[field]` names, by name or id."""
        name = request.get(field)
        if type(name) is not str or not name:
            raise BadRequest(f"`{field}` is the name or the id of a member.")
        members = self._node.engine.replica.raft.config.members
        found = [m for m in members if m.id == name] or [m for m in members if m.name == name]
        if not found:
            known = ", ".join(sorted(m.name for m in members))
            raise BadRequest(
                f"No member is called {name[:60]!r}; the members are {known}. A machine that is none any more can be "
                "removed by its id, which the log of the registry shows."
            )
        if len(found) > 1:
            same = " and ".join(f"{m.id} at {m.address}" for m in found)
            raise BadRequest(f"Several members are called {name[:60]!r}: {same}. Give the id of one.")
        return found[0]

    def remove(self, request: Request, responder: Responder) -> None:
        """Remove a member for good. Or refuse the machine of a node that has a certificate and is no member."""
        node, config, id = self._node, self._node.engine.replica.raft.config, str(request.get("name"))
        is_member = config.member(id) is not None or not (node.is_secured and NODE_ID.fullmatch(id))
        member = self._named(request, "name") if is_member else Member(id, id, "", voter=False)
        config = config.without(member.id)
        there = {node.id, *node.peers.introduced()}
        machine = machine_of(member.id)
        if machine not in [machine_of(other.id) for other in config.members if other.id in there]:
            # No other node uses this certificate: the machine was not repaired, and its data were not copied.
            config = replace(config, removed=(*config.removed, machine))
        if not config.voters:
            raise BadRequest(f"{member.name!r} is the last voter; a cluster can't be without any.")
        if member.voter and self._lacks_majority(config):
            raise BadRequest(
                f"Without {member.name!r} no majority of the voters would be alive; first bring others up."
            )
        self._change(config, responder)

    def promote(self, request: Request, responder: Responder) -> None:
        """Let a learner vote."""
        config = self._node.engine.replica.raft.config
        member = self._named(request, "name")
        if member.voter:
            self._change(config, responder)
            return
        standing = self._node.standings().get(member.id)
        if standing is None or not standing.caught_up:
            raise BadRequest(f"{member.name!r} has not caught up with the log yet; wait until it has.")
        config = config.with_member(replace(member, voter=True))
        count = len(config.voters)
        if count > 2 and count % 2 == 0:
            raise BadRequest(
                f"{count} voters survive no more failures than {count - 1}, so {member.name!r} stays a spare. "
                "It votes when a voter dies, or together with another spare."
            )
        if self._lacks_majority(config):
            raise BadRequest(f"With {member.name!r} as a voter no majority would be alive; first bring others up.")
        self._change(config, responder)

    def _lacks_majority(self, config: Configuration) -> bool:
        """Whether too few voters of `config` are alive, and have the data, to go on."""
        node = self._node
        progress = node.engine.replica.raft.progress
        able = {id: standing for id, standing in node.standings().items() if progress[id].has_applied}
        return failures_survived(config, node.id, able, node.timeouts) < 0

    def _change(self, config: Configuration, responder: Responder) -> None:
        """Make `config` the configuration, unless that is committed already. Raises what Raft.change raises."""
        raft = self._node.engine.replica.raft
        if config == raft.config and raft.config_index <= raft.commit:
            responder.reply(b'{"ok":true,"rev":%d}' % raft.config_index)
        else:
            self._node.engine.replica.writes.change(config, responder, self._node.now())

    def secure(self, request: Request, responder: Responder) -> None:
        """Close plain access."""
        node, config = self._node, self._node.engine.replica.raft.config
        if not node.is_secured:
            raise BadRequest(NOT_SECURED.format(node.name))
        if not any(user.rights.is_admin for user in node.engine.replica.machine.users.by_id.values()):
            raise BadRequest("Nobody could rule this cluster any more; first run `ddb user add NAME --admin`.")
        certified = {id for id, said in node.peers.introductions().items() if said.get("certified") is True}
        if lacking := sorted(m.name for m in config.members if m.id not in {node.id, *certified}):
            raise BadRequest(
                f"These members have no certificate, or are not there: {', '.join(lacking)}. They could take no part "
                "any more. Start each with --join CODE, or remove it."
            )
        self._change(replace(config, secured=True), responder)

    def upgrade(self, request: Request, responder: Responder) -> None:
        """Use what the new version brings."""
        node = self._node
        introductions = {node.id: {"levels": upgrades.LEVELS}, **node.peers.introductions()}
        self._change(upgrades.upgraded(node.engine.replica.raft.config, introductions), responder)

    # --- the leader ---------------------------------------------------------------------------------------------

    def transfer(self, request: Request, responder: Responder) -> None:
        """Have another voter lead, and reply once it does."""
        node = self._node
        member = self._named(request, "to") if request.get("to") is not None else best_successor(node)
        if member is None:
            raise BadRequest("There is no other voter that could lead.")
        if member.id == node.id:
            responder.reply(_leads(member))
            return
        standing = node.standings().get(member.id)
        if member.voter and (standing is None or standing.silent_s >= node.timeouts.dead_after_s):
            raise BadRequest(f"{member.name!r} does not answer, so it can't lead.")
        if standing is not None and standing.stalled:
            raise BadRequest(f"The disk of {member.name!r} has stalled, so it can't lead.")
        node.engine.replica.raft.transfer(member.id, node.now())
        self._transfers.append((node.id, responder))

    def tick(self, now: float) -> None:
        """Answer the clients that wait for a new leader, or whose time is up."""
        replica = self._node.engine.replica
        leader = replica.leader
        transfers, self._transfers = self._transfers, []
        for old, responder in transfers:
            if leader is not None and leader.id != old:
                responder.reply(_leads(leader))
            elif responder.deadline <= now or (leader is not None and replica.raft.transfer_to is None):
                responder.fail(NoLeader("The leadership did not move in time; look at `status`, and try again."))
            else:
                self._transfers.append((old, responder))

    # --- lessons ------------------------------------------------------------------------------------------------

    def health(self, request: Request, responder: Responder) -> None:
        """How a member has been for the last hour."""
        node = self._node
        member = node if request.get("name") is None else self._named(request, "name")
        if member.id == node.id:
            responder.reply(wire.encode({"ok": True, "samples": list(node.service.health.samples)}))
        else:
            self._calls.ask(member.id, request, 0, responder)

    def fault(self, request: Request, responder: Responder) -> None:
        """Break a node for a lesson. Only a node itself knows whether `ddb up` runs it; a dead one can't be asked."""
        if not faults.are_offered():
            raise BadRequest("Only nodes that `ddb up` runs can be broken for a lesson.")
        member = self._named(request, "name")
        if member.id != self._node.id and request.get("do") != "restart":
            if not self._node.engine.replica.reaches(member.id):
                raise BadRequest(f"{member.name} can't be reached, so it can only be restarted.")
            self._calls.ask(member.id, request, 0, responder)
        else:
            faults.wish(self._node, request.get("do"), member.name)
            responder.reply(b'{"ok":true}')


def _leads(leader: Member) -> bytes:
    return wire.encode({"ok": True, "leader": leader.address, "name": leader.name})


def best_successor(node: Node, silent_s: float | None = None, but: Collection[str] = ()) -> Member | None:
    """Of the voters that have answered the leader `node` within `silent_s`, `but` for these ids, the one whose log is
    closest to the leader's. One that still has to apply much of it is the last choice."""
    raft, standings = node.engine.replica.raft, node.standings()
    silent_s = node.timeouts.unsure_after_s if silent_s is None else silent_s
    alive = [
        member
        for member in raft.config.members
        if member.voter and member.id not in but and (standing := standings.get(member.id)) is not None
        and standing.connected and standing.silent_s < silent_s and not standing.stalled
    ]  # fmt: skip
    return max(alive, key=lambda m: ((p := raft.progress[m.id]).has_applied, p.match, m.name), default=None)
