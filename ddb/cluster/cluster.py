"""One node's part in its cluster: it routes the events of its peers, and acts on each new configuration.

| file | question |
|---|---|
| identity.py | Who is this node? |
| advertising.py | With which address does it start? |
| own_address.py | Does that address work? |
| renewal.py | Does its certificate cover that address? |
| data_reuse.py | Is its data from an earlier try safe to serve? |
| removals.py | Who was removed? |
| contacts.py | Whom should it connect to? |
| autopilot.py | How are the members, and who should vote or lead? |
| incarnations.py | Does a member still have the data that it acknowledged? |
| moves.py | Has a member moved, or is this a copy of it? |
| admission.py | May a node that introduces itself be heard? |
| founding.py | Should this node found a cluster? |
| fence.py | Was it restored while the old cluster still works? |
| join_problems.py | If it or others can't join, does it exit, start over, or keep running? |
| waiting.py | What does it wait for, if it can't serve? |
| departure.py | How does it leave? |

These files use `Raft` and `ReplicaState`, and reach the rest of the node only through `Application`. None of them knows
about keys.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Final

from ddb.cluster import upgrades
from ddb.cluster.admission import Admission
from ddb.cluster.autopilot import Autopilot, timeouts_for
from ddb.cluster.contacts import Contacts
from ddb.cluster.data_reuse import is_unused
from ddb.cluster.departure import Departure
from ddb.cluster.fence import Fence
from ddb.cluster.founding import Founder
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.incarnations import Incarnations
from ddb.cluster.join_problems import JoinProblems
from ddb.cluster.moves import Moves
from ddb.cluster.own_address import OwnAddress
from ddb.cluster.removals import Removals
from ddb.cluster.renewal import Renewal
from ddb.cluster.saved_network import SavedNetwork
from ddb.cluster.waiting import Waiting
from ddb.config import NodeSettings
from ddb.discovery.registered_node import Holdings
from ddb.errors import ShuttingDown, Timeout
from ddb.net.addresses import Encrypt, Ends, is_numeric
from ddb.net.peers import Peers
from ddb.net.this_host import is_loopback
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.grammar import LEVELS
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Configuration, Contact, Leaving, Message, Newcomer
from ddb.replica.replica_state import ReplicaState
from ddb.security.tls import NO_TLS, machine_of
from ddb.util.terminal import DETAIL, plainly

log = logging.getLogger("ddb.node")

MEMBERSHIP_EVERY_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Application:
    """The functions through which the cluster reaches whatever runs on it."""

    deliver: Callable[[Any], None]
    """Handles each message from a peer, except those about membership (`Newcomer` and `Leaving`)."""
    connected: Callable[[str], None]
    """A connection to this peer is open."""
    disconnected: Callable[[str], None]
    """A connection with this peer has closed."""
    configured: Callable[[Configuration], None]
    """Called with the configuration at the start, and whenever it changes."""
    stop_serving: Callable[[], None]
    """Refuses the requests of clients from now on."""
    disconnect_clients: Callable[[], None]
    """Closes the connections of network clients."""
    key_count: Callable[[], int]
    """How many keys this node has applied."""
    can_answer: Callable[[], bool]
    """Whether this node has caught up with a leader since its start, and can serve clients."""
    is_idle: Callable[[], bool]
    """Whether all requests have their replies."""
    ensure_administrator: Callable[[str, float], bool]
    """Takes a token's hash and a deadline. Returns whether a user has that token, and if not, proposes to add one."""
    propose_config: Callable[[Configuration, float], None]
    """Takes a configuration and a deadline. The leader appends the configuration to its log, without waiting for the
    commit."""


class Cluster:
    """One node's part in its cluster. Call `start` once, then `tick` regularly, and `close` at the end. `bind_host` is
    the local address from which connections to peers are opened."""

    def __init__(
        self,
        identity: NodeIdentity,
        state: ReplicaState,
        settings: NodeSettings,
        system: OperatingSystem,
        bind_host: str | None,
        application: Application,
    ) -> None:
        loop = system.loop
        self._identity = identity
        self._state = state
        self._application = application
        self._now = loop.now
        self._config: Configuration | None = None  # the configuration that `_on_config` last acted on
        self._membership_at = 0.0
        self._is_used = False  # remembered, because `is_unused` reads the log
        self.peers = Peers(loop, self, identity.id, bind_host)
        self.removals = Removals(identity, state, self.peers, loop)
        self.contacts = Contacts(
            identity, state, self.peers, self.removals, loop, settings.registry, self._registration
        )
        self.fence = Fence(
            identity, state.raft, settings, system, self.contacts.is_registered, application.disconnect_clients
        )
        self.autopilot = Autopilot(state, timeouts_for(settings), self.peers.send, loop.now, system.wall_ms)
        saved = SavedNetwork(identity.data.path, system.disk)
        self.moves = Moves(
            identity,
            state.raft,
            self.peers,
            saved,
            settings,
            self.contacts.callers,
            self.autopilot.has_majority_without,
            lambda: self._own_address.is_lost,
        )
        self._incarnations = Incarnations(
            identity,
            state,
            self.peers,
            self.contacts,
            self.removals,
            self.autopilot,
            self.moves,
            settings.accept_outdated,
            application.stop_serving,
            loop.now,
        )
        discovery = self.contacts.discovery
        if bind_host is None or (is_numeric(bind_host) and not is_loopback(bind_host)):
            saved.set_options(settings)
        self._own_address = OwnAddress(identity, state.raft, self.peers, saved, system.this_host, settings)
        self.renewal = Renewal(identity, self.peers, discovery, system.this_host)
        if discovery is not None:
            discovery.on_open = self._own_address.on_open
            discovery.on_accepted = self.fence.on_accepted
        self._join_problems = JoinProblems(identity, state.raft, self.contacts, settings, saved, self._own_address)
        self.admission = Admission(
            identity,
            state.raft,
            self.peers,
            self.contacts,
            self.removals,
            self._incarnations,
            self.disconnected,
            loop.now,
        )
        self._founder = Founder(
            identity,
            state.raft,
            self.contacts.discovery,
            settings,
            system,
            application.ensure_administrator,
            application.propose_config,
        )
        self.waiting = Waiting(
            state,
            self.peers,
            self.contacts,
            self._founder,
            self._incarnations,
            settings.expect,
            application.can_answer,
            self._join_problems,
            loop.now,
        )
        self.departure = Departure(
            state, self.autopilot, loop, self.peers.send, application.stop_serving, application.is_idle
        )

    def start(self) -> None:
        """Look for the other members, or found a cluster. From here on, the functions of `Application` may be
        called."""
        self._own_address.start()
        self._incarnations.start()
        self.fence.start()
        self.contacts.start()
        self._founder.start()
        self._on_config(self._state.raft.config)

    def leave(self) -> None:
        """Unregister, and begin a graceful shutdown (departure.py). The event loop stops when that is done."""
        self.contacts.unregister()
        self.departure.begin()

    def close(self) -> None:
        """Close all connections. May be called twice."""
        self.contacts.unregister()
        self.peers.close()

    def _registration(self) -> dict[str, Any]:
        """The fields of this node's `register` request."""
        raft = self._state.raft
        if raft.config.members and not self._is_used:
            self._is_used = not is_unused(raft, self._identity.data)
        holdings = Holdings(
            members=len(raft.config.members),
            voters=len(raft.config.voters),
            rev=raft.log.last_index,
            keys=self._application.key_count() if self._application.can_answer() else None,
            learner=raft.id not in raft.config.voters,
            unused=bool(raft.config.members) and not self._is_used,
            restored=self.fence.is_active,
            fenced=self.fence.verdict,
        )
        voters = {"voter_ids": raft.config.voters} if self._identity.has_certificate else {}
        return {**self.contacts.describe(), "holds": asdict(holdings) | voters}

    # --- time passes --------------------------------------------------------------------------------------------

    def may_take_part(self, now: float) -> bool:
        """Whether this node may vote and serve. It may not if it runs on a copy or an old backup of a member's data.
        Raises Fatal or Removed if the others have refused it for too long."""
        return not self.contacts.may_be_clone() and self._incarnations.may_take_part(now)

    def tick(self, now: float) -> None:
        """Act on a changed configuration, and go on founding or leaving the cluster. A leader also proposes the next
        change of membership, and a follower reports nodes that want to join."""
        config = self._state.raft.config
        if config is not self._config:
            self._on_config(config)
        self.removals.expel()
        self._founder.tick(now)
        if now < self._membership_at:
            return
        self._membership_at = now + MEMBERSHIP_EVERY_S
        self.contacts.tick(now)
        self._own_address.tick(now)
        if config.member(self._identity.id) is not None and self._state.raft.hears_leader(now):
            self.renewal.tick(now)
        if self.departure.has_begun:
            self.departure.announce()
        elif self._state.is_leader:
            self.autopilot.reconfigure(self._present())
        else:
            self.contacts.tell_leader_of_newcomers()
            self.removals.end_if_removed()

    def _present(self) -> dict[str, Contact]:
        """The nodes that can be reached and may be members, by id."""
        identity = self._identity
        present = {
            id: contact
            for id, contact in self.contacts.candidates().items()
            if self._state.reaches(id) and not self.peers.is_misdirected(id) and not self.removals.is_removed(id)
        }
        present[identity.id] = Contact(identity.id, identity.name, identity.address)
        return present

    def _on_config(self, config: Configuration) -> None:
        """Act on a new configuration in the log. Raises BadRequest if this version of ddb does not know its feature
        level."""
        upgrades.check(self._identity.name, LEVELS, config)
        before = self._config
        self._config = config
        self._incarnations.remember_members()
        for member in config.members:
            self.peers.heard_of(Contact(member.id, member.name, member.address))
        self._application.configured(config)
        if before is not None and before.members and before.level < config.level:
            log.info("The cluster's feature level has risen from %d to %d.", before.level, config.level)
        for member in before.members if before else ():
            if config.member(member.id) is None and member.id not in config.removed:
                # The member was dropped for its silence. If it was only paused, its connection is still open. Close it,
                # so that the node introduces itself again when it resumes.
                why = "This node was dropped from the cluster because it stopped responding. It can rejoin."
                self.peers.refuse(member.id, Timeout(why))
        self.contacts.connect()
        if config.members:
            log.info("%r: %s", self._state.raft, _listed(config), extra=DETAIL)

    # --- the events of peers (net/peer_events.py) ---------------------------------------------------------------

    def encryption(self, peer: str, failure: str) -> Encrypt | None:
        certificate = self._identity.certificate
        if certificate is None:
            return None
        if NO_TLS in failure and not self._identity.requires_tls(self._state.raft.config):
            return None  # the peer has no certificate yet
        return partial(certificate.dial, machine=machine_of(peer))

    def detours(self, peer: str) -> list[str]:
        return self.contacts.detours(peer)

    def opened(self, ends: Ends) -> None:
        self._own_address.on_open(ends)

    def introduction(self, to: str) -> dict[str, Any]:
        return {
            "op": "peer",
            "to": to,
            "version": 1,
            "levels": LEVELS,
            "events": True,  # 5.9.0 shares its recent events only with nodes that say this
            "certified": self._identity.has_certificate,
            "closed": self._identity.has_certificate and self._state.raft.config.secured,
            "pending": self.renewal.is_pending,
            "callers": {id: one.address for id, one in self.contacts.callers().items()},
            **self.contacts.describe(),
            **self._incarnations.introduction(to),
        }

    def received(self, message: Message) -> None:
        if type(message) is Newcomer:
            self.contacts.on_newcomer(message)
        elif type(message) is not Leaving:
            self._application.deliver(message)
        elif message.may_go:
            self.departure.on_released()
        else:
            self.autopilot.on_leaving(message.src)

    def connected(self, peer: str) -> None:
        self.autopilot.connected(peer)
        self._application.connected(peer)

    def disconnected(self, peer: str) -> None:
        self.autopilot.disconnected(peer)
        self._application.disconnected(peer)
        self.contacts.connect()

    def greeted(self, peer: str) -> None:
        is_closed = self.peers.introductions()[peer].get("closed") is True
        if is_closed and self._identity.has_certificate and not self._state.raft.config.secured:
            self._identity.data.mark_secured()
        self.autopilot.on_return(peer)
        self.noted(peer)
        self.contacts.connect()

    def noted(self, peer: str) -> None:
        self.contacts.on_introduction(self.peers.introductions()[peer])
        self._incarnations.remember_members()
        self._own_address.on_report(peer, self._now())

    def vanished(self, peer: str) -> None:
        self._incarnations.vanished(peer)

    def refused(self, peer: str, address: str, reply: dict[str, Any]) -> None:
        name = self.peers.contacts[peer].name
        why = reply.get("message")
        # A secured node answers `shutting_down` for a moment after an ordinary restart.
        if reply.get("error") == ShuttingDown.code:
            news = plainly(f"Node {name} at {address} is running, but is not ready for connections yet. Retrying.")
            log.warning("Node %s at %s is not ready yet (will retry): %s", name, address, why, extra=news)
        else:
            log.warning("Node %s at %s rejected the connection: %s", name, address, why)
        self._incarnations.refused(peer, reply)
        self.removals.end_if_removed()

    # --- warnings -----------------------------------------------------------------------------------------------

    def warnings(self) -> Iterator[str]:
        """A sentence for each problem that keeps a node from taking part, with its remedy."""
        state = self._state
        yield from self.contacts.warnings()
        yield from self.fence.warnings()
        yield from self._join_problems.warnings()
        yield from self._own_address.warnings()
        yield from self.renewal.warnings()
        yield from self._identity.certificate_warnings
        for member in state.raft.config.members:
            if member.id in state.stalled_members:
                yield (
                    f"The disk on {member.name} has stalled: an fsync is not completing, so the node is treated as "
                    "failed. Check the disk, or start a replacement node."
                )
        yield from self._incarnations.warnings()
        refusals = self.peers.refusals()
        if not state.raft.config.members:  # this node has not joined yet
            yield from dict.fromkeys(str(reply.get("message")) for reply in refusals.values())
        for id, contact in self.peers.introduced().items():
            if state.reaches(id) or self._now() - contact.given_at <= self.autopilot.timeouts.dead_after_s:
                continue
            if is_loopback(parse_address(contact.address)[0]) and not self.peers.ends_from(id).is_within_host:
                yield (
                    f"Node {contact.name} runs on {self.peers.ends_from(id).remote}, but advertises {contact.address}, "
                    "which other hosts can't reach. Restart it with --host; its log shows the command."
                )
            elif id in refusals:
                why = refusals[id].get("message")
                yield f"Node {contact.name} at {contact.address} is rejecting connections from this node: {why}"
            else:
                problem = "" if state.raft.config.member(id) else " can't join: it"
                yield (
                    f"Node {contact.name}{problem} can't be reached at {contact.address} "
                    f"({self.peers.failure(id) or 'no response yet'}). If that address is wrong, restart the node "
                    f"with the correct --advertise. Otherwise, open TCP port {parse_address(contact.address)[1]} "
                    "in its host's firewall."
                )


def _listed(config: Configuration) -> str:
    """The members of `config`, for the log."""
    voters = ", ".join(sorted(member.name for member in config.members if member.voter))
    learners = ", ".join(sorted(member.name for member in config.members if not member.voter))
    return f"voters {voters}; learners {learners}" if learners else f"voters {voters}"
