"""The operations for administrators: changing the members, moving the leadership, raising the feature level, and
requiring TLS.

The leader alone decides about these (leader_requests.py passes the requests on to it). It refuses a change that no
majority could commit.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from ddb import strict_json
from ddb.cluster import upgrades
from ddb.cluster.autopilot import Autopilot
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.voters import failures_survived
from ddb.errors import BadRequest, DdbError, NoLeader, Timeout
from ddb.net.client_connection import Responder
from ddb.net.peers import Peers
from ddb.net.request_order import Begin
from ddb.protocol.grammar import LEVELS
from ddb.protocol.messages import Configuration, Member
from ddb.protocol.waiter import Continuation
from ddb.replica.replica import Replica
from ddb.security.tls import machine_of

NODE_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}(\+[0-9a-f]{8})?")
NOT_SECURED: Final = "Node {} has no certificate. To secure the cluster, start each node with --join CODE first."
REMOVE_BY_ID: Final = "To remove a machine that is no longer a member, specify its id from the registry's log."

Request = dict[str, Any]


class _NoMajority(BadRequest):
    """Too few voters have answered lately to commit a change of the members."""


class Administration:
    """Handles the requests that change the cluster itself: its members, its leader, its feature level and its
    security."""

    def __init__(
        self, identity: NodeIdentity, replica: Replica, peers: Peers, autopilot: Autopilot, now: Callable[[], float]
    ) -> None:
        self._identity = identity
        self._replica = replica
        self._raft = replica.raft
        self._peers = peers
        self._autopilot = autopilot
        self._now = now
        self._transfers: list[Responder] = []  # `transfer` requests that wait for the new leader to take over
        # Requests to remove the leader that got no reply from it: the leader's id, the client, and the timeout error to
        # report if the log doesn't show the removal either.
        self._unanswered: list[tuple[str, Responder, DdbError]] = []
        self._postponed: list[Callable[[], None]] = []  # member changes to retry, because too few voters seemed alive

    # --- members ------------------------------------------------------------------------------------------------

    def remove(self, request: Request, responder: Responder) -> None:
        """Remove a member permanently, and revoke its machine's certificate. In a secured cluster, `name` may also be
        the id of a node that is no longer a member. Then only its certificate is revoked."""
        config = self._raft.config
        id = str(request.get("name"))
        if config.member(id) is None and self._identity.has_certificate and NODE_ID.fullmatch(id):
            member = Member(id, id, "", voter=False)
        else:
            member = named_member(config, request, "name", REMOVE_BY_ID if self._identity.has_certificate else "")
        config = config.without(member.id)
        present = {self._identity.id, *self._peers.introduced()}
        machine = machine_of(member.id)
        if machine not in [machine_of(other.id) for other in config.members if other.id in present]:
            # Revoke the certificate only if no connected member still uses it. A node that was repaired rejoins under a
            # new id, but with the same certificate.
            config = replace(config, removed=(*config.removed, machine))
        if not config.voters:
            raise BadRequest(f"Can't remove {member.name!r} because it is the last voter.")
        if member.voter and self._lacks_majority(config):
            raise _NoMajority(
                f"Removing {member.name!r} would leave the cluster without a live majority. Start the offline voters "
                "first."
            )
        self._change(config, responder)

    def waiting_for_majority(self, change: Callable[[Request, Responder], None]) -> Begin:
        """Wrap the handler `change`, so that it is retried for a moment if too few voters seem to be alive.

        After a short pause of a machine, a healthy voter looks dead until its next reply arrives.
        """

        def attempt(request: Request, responder: Responder, give_up_at: float) -> None:
            try:
                if not self._replica.state.is_leader:
                    raise NoLeader("The leader has just changed; try again.")
                change(request, responder)
            except DdbError as error:
                if isinstance(error, _NoMajority) and self._now() < give_up_at:
                    self._postponed.append(lambda: attempt(request, responder, give_up_at))
                else:
                    responder.fail(error)

        def handle(request: Request, responder: Responder) -> None:
            wait_s = min(self._autopilot.timeouts.unsure_after_s, (responder.reply_by - self._now()) / 2)
            attempt(request, responder, self._now() + wait_s)

        return handle

    def confirming(self, remove: Begin) -> Begin:
        """Wrap the handler `remove`, so that a client that removes the leader through a follower gets an answer.

        The members close their connections to a removed leader as soon as they learn of the removal, so its reply may
        be lost. The follower then looks in its own log whether the removal was committed.
        """

        def handle(request: Request, responder: Responder, **user: int) -> None:
            leader = self._replica.state.leader
            if self._replica.state.is_leader or leader is None or request.get("name") not in (leader.id, leader.name):
                remove(request, responder, **user)
                return

            def give_up(error: DdbError) -> None:
                if isinstance(error, Timeout):
                    self._unanswered.append((leader.id, responder, error))
                else:
                    responder.fail(error)

            remove(request, Continuation(responder.reply_by, responder.reply, give_up), **user)

        return handle

    def _confirm_removals(self, now: float) -> None:
        """Answer the requests to remove the leader whose replies were lost: with success once the local log shows the
        removal as committed, or with the timeout at their deadline."""
        raft = self._raft
        for id, responder, error in self._unanswered:
            if id in raft.config.removed and raft.config_index <= raft.commit:
                responder.reply(b'{"ok":true,"rev":%d}' % raft.config_index)
            elif responder.reply_by <= now:
                responder.fail(error)
        self._unanswered = [(id, responder, error) for id, responder, error in self._unanswered if not responder.done]

    def promote(self, request: Request, responder: Responder) -> None:
        """Make a learner a voter."""
        config = self._raft.config
        member = named_member(config, request, "name")
        if member.voter:
            self._change(config, responder)
            return
        health = self._autopilot.health().get(member.id)
        if health is None or not health.caught_up:
            raise BadRequest(f"{member.name!r} has not caught up with the log yet. Retry when it has.")
        config = config.with_member(replace(member, voter=True))
        count = len(config.voters)
        if count > 2 and count % 2 == 0:
            raise BadRequest(
                f"{count} voters tolerate no more failures than {count - 1}, so {member.name!r} stays a spare. It "
                "will be promoted when a voter fails or a second spare is available."
            )
        if self._lacks_majority(config):
            raise _NoMajority(
                f"Promoting {member.name!r} would leave the cluster without a live majority. Start the offline voters "
                "first."
            )
        self._change(config, responder)

    def _lacks_majority(self, config: Configuration) -> bool:
        """Whether the voters of `config` that are alive and have caught up are fewer than a majority."""
        able = {id: health for id, health in self._autopilot.health().items() if health.has_applied}
        return failures_survived(config, self._identity.id, able, self._autopilot.timeouts) < 0

    def _change(self, config: Configuration, responder: Responder) -> None:
        """Propose `config` as the new configuration, or reply at once if it is the committed one already. Raises the
        errors of `Raft.change`."""
        raft = self._raft
        if config == raft.config and raft.config_index <= raft.commit:
            responder.reply(b'{"ok":true,"rev":%d}' % raft.config_index)
        else:
            self._replica.writes.change(config, responder, self._now())

    # --- security and versions ----------------------------------------------------------------------------------

    def authority(self, request: Request) -> Request:
        """The certificate of the cluster's certificate authority, with which clients verify its servers."""
        certificate = self._identity.certificate
        if certificate is None:
            raise BadRequest(NOT_SECURED.format(self._identity.name))
        return {"authority": certificate.authority}

    def secure(self, request: Request, responder: Responder) -> None:
        """Require TLS and credentials from now on."""
        identity = self._identity
        config = self._raft.config
        if not identity.has_certificate:
            raise BadRequest(NOT_SECURED.format(identity.name))
        if not any(user.rights.is_admin for user in self._replica.machine.users.by_id.values()):
            raise BadRequest("The cluster has no administrator. Run `ddb user add NAME --admin` first.")
        introductions = self._peers.introductions()
        certified = {id for id, introduction in introductions.items() if introduction.get("certified") is True}
        lacking = sorted(member.name for member in config.members if member.id not in {identity.id, *certified})
        if lacking:
            raise BadRequest(
                f"These members are unreachable or have no certificate: {', '.join(lacking)}. Securing the cluster "
                "would lock them out. Start each one with --join CODE, or remove it."
            )
        self._change(replace(config, secured=True), responder)

    def upgrade(self, request: Request, responder: Responder) -> None:
        """Raise the cluster's feature level, once all members run a version that supports the new one."""
        introductions = {self._identity.id: {"levels": LEVELS}, **self._peers.introductions()}
        self._change(upgrades.upgraded(self._raft.config, introductions), responder)

    # --- the leader ---------------------------------------------------------------------------------------------

    def transfer(self, request: Request, responder: Responder) -> None:
        """Transfer the leadership to another voter, and reply once that voter leads."""
        autopilot = self._autopilot
        is_named = request.get("to") is not None
        member = named_member(self._raft.config, request, "to") if is_named else autopilot.best_successor()
        if member is None:
            raise BadRequest("No other voter is available to take over as leader.")
        if member.id == self._identity.id:
            responder.reply(_leads(member))
            return
        health = autopilot.health().get(member.id)
        if member.voter and (health is None or health.silent_s >= autopilot.timeouts.dead_after_s):
            raise BadRequest(f"Can't transfer leadership to {member.name!r} because it is not responding.")
        if health is not None and health.stalled:
            raise BadRequest(f"Can't transfer leadership to {member.name!r} because its disk has stalled.")
        self._raft.transfer(member.id, self._now())
        self._transfers.append(responder)

    def tick(self, now: float) -> None:
        """Retry the postponed changes, and answer the removals and transfers that have finished or timed out."""
        if self._unanswered:
            self._confirm_removals(now)
        postponed, self._postponed = self._postponed, []
        for attempt in postponed:
            attempt()
        leader = self._replica.state.leader
        waiting = self._transfers
        self._transfers = []
        for responder in waiting:
            if leader is not None and leader.id != self._identity.id:
                responder.reply(_leads(leader))
            elif responder.reply_by <= now or (leader is not None and self._raft.transfer_to is None):
                responder.fail(NoLeader("The leadership transfer timed out. Check `status` and try again."))
            else:
                self._transfers.append(responder)


def named_member(config: Configuration, request: Request, field: str, advice: str = "") -> Member:
    """The member that `request[field]` names, by name or id. Raises BadRequest unless exactly one matches. If none
    does, the message ends with `advice`."""
    name = request.get(field)
    if type(name) is not str or not name:
        raise BadRequest(f"`{field}` must be a member's name or id.")
    found = [m for m in config.members if m.id == name] or [m for m in config.members if m.name == name]
    if not found:
        known = ", ".join(sorted(m.name for m in config.members))
        raise BadRequest(f"No member is called {name[:60]!r}; the members are {known}. {advice}".rstrip())
    if len(found) > 1:
        same = " and ".join(f"{m.id} at {m.address}" for m in found)
        raise BadRequest(f"Several members are called {name[:60]!r}: {same}. Specify an id instead.")
    return found[0]


def _leads(leader: Member) -> bytes:
    return strict_json.encode({"ok": True, "leader": leader.address, "name": leader.name})
