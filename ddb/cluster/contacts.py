"""This node learns the addresses of other nodes, and chooses those that it connects to.

It learns of them from the configuration, from the registry, from nodes that introduce themselves, and from its own
disk. A *newcomer* is a node that has introduced itself and is no member yet. It may not know who leads, and the leader
may not reach the registry. So followers tell the leader of the newcomers that they meet.

Members that have moved must find each other without the registry, too. A *caller* is a node of the same cluster that
introduces itself, even if it is refused (moves.py). Each node connects back to its callers, and tells each of them
where the others are.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NoReturn

from ddb.cluster.identity import NodeIdentity
from ddb.cluster.removals import Removals
from ddb.discovery.registration import Discovery
from ddb.errors import IdentityInUse, Outdated, Removed
from ddb.net.loop import Loop
from ddb.net.peers import Peers
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Contact, Newcomer
from ddb.replica.replica_state import ReplicaState
from ddb.security.joining import REGISTRY

# The leader forgets a node that wants to join if no follower has reported it for this long. Followers repeat their
# reports ten times a second.
NEWCOMER_S: Final = 1.0
CALLER_S: Final = 1.0  # a refused node retries five times a second, so it counts as a caller for this long
SHARE_EVERY_S: Final = 5.0  # how often a node that isn't registered repeats where its callers are
TOO_OLD_S: Final = 2.0  # a node that is too old counts as gone when it has not introduced itself for so long
TOO_OLD_MAX: Final = 100  # at most this many such nodes are remembered


class Contacts:
    """The addresses that this node knows, and its choice of the nodes to connect to. `registry` is the address of its
    registry, if it has one, and `registration()` returns the fields with which it registers there."""

    def __init__(
        self,
        identity: NodeIdentity,
        state: ReplicaState,
        peers: Peers,
        removals: Removals,
        loop: Loop,
        registry: tuple[str, int] | None,
        registration: Callable[[], dict[str, Any]],
    ) -> None:
        self._identity = identity
        self._state = state
        self._peers = peers
        self._removals = removals
        self._now = loop.now
        self._listed: dict[str, Contact] = {}  # by id: the nodes in the registry's latest list
        self._listed_cluster: str | None = None
        self._newcomers: dict[str, Contact] = {}  # by id: the newcomers that followers have reported to this leader
        self._callers: dict[str, Contact] = {}  # by id, for CALLER_S after each introduction
        self._share_at = 0.0
        self._too_old: dict[str, tuple[str, float]] = {}  # by id: why an old node was last refused, and when
        self._term_at_start = state.raft.term
        self.discovery: Discovery | None = None
        if registry is not None:
            encrypt = partial(identity.certificate.dial, machine=REGISTRY) if identity.certificate else None
            self.discovery = Discovery(loop, registry, registration, self._on_listed, self._end_replaced, encrypt)
            self.discovery.settle_address = identity.settle_address

    def start(self) -> None:
        """Recall where the members were before the restart, and register."""
        for id, (_, address) in self._identity.data.identity.seen.items():
            self._peers.heard_of(Contact(id, id, address))
        if self.discovery is not None:
            self.discovery.start()

    def unregister(self) -> None:
        """Leave the registry. May be called twice."""
        if self.discovery is not None:
            self.discovery.close()

    def connect(self) -> None:
        """Keep connections open to the members, and to other nodes that may join or may let this node join."""
        if self.awaits_registry:
            return
        raft = self._state.raft
        wanted = {member.id for member in raft.config.members} | self.candidates().keys() | self.callers().keys()
        is_led = raft.config.member(raft.id) is not None and raft.hears_leader(self._now())
        if self._listed_cluster is not None and not is_led:
            # Introduce this node to everybody that the registry lists, so that the leader hears of it and adds it. Even
            # a node that has a cluster may need this: the leader that was about to add it may have died, or all the
            # members that it knew may have been replaced while it was away.
            wanted |= self._listed.keys()
        # A node that has set its data aside knows no members. Those that it saw before can let it join again.
        if not raft.config.members:
            wanted |= self._identity.data.identity.seen.keys()
        self._peers.keep(wanted - self._recently_too_old().keys())

    def detours(self, id: str) -> list[str]:
        """The hosts at which the node `id` may be, if its address is automatic and fails (net/routes.py)."""
        if (introduction := self._peers.introductions().get(id)) is not None:
            # Ignore the registry, which may be listing a clone of the connected node.
            source = self._peers.ends_from(id).remote if introduction.get("automatic") else None
        else:
            source = self.discovery.sources.get(id) if self.discovery else None
        if source is None:
            return []
        member = self._state.raft.config.member(id)  # its previous address may work again
        return [source, parse_address(member.address)[0] if member else ""]

    def warnings(self) -> Iterator[str]:
        """A sentence for each problem with the registry, or with the version of another node."""
        if self.discovery is not None and self.discovery.warning:
            yield self.discovery.warning
        yield from self.too_old()

    # --- the registry -------------------------------------------------------------------------------------------

    def describe(self) -> dict[str, Any]:
        """The fields with which this node introduces itself, to the registry and to other nodes."""
        identity = self._identity
        fields: dict[str, Any] = {
            "id": identity.id,
            "name": identity.name,
            "address": identity.address,
            "cluster": identity.cluster_id,
        }
        if identity.is_automatic:
            fields["automatic"] = True
        if identity.has_certificate and self._removals.ids:
            fields["removed"] = self._removals.ids
        if identity.is_secured(self._state.raft.config) and identity.cluster_id:
            fields["secured"] = True
        return fields

    def is_registered(self) -> bool:
        """Whether the registry has accepted this node."""
        return self.discovery is not None and self.discovery.registered

    @property
    def awaits_registry(self) -> bool:
        """Whether this node has just started, and waits for the registry to say who was removed."""
        return self._identity.has_certificate and self.discovery is not None and not self.discovery.was_asked

    @property
    def may_have_peers(self) -> bool:
        """Whether other members may exist. With a registry, they may until it has listed this node alone. Without a
        registry, they may if this node has ever seen one."""
        if self.discovery is None:
            return bool(self._identity.data.identity.seen)
        return self._listed.keys() != {self._identity.id}

    @property
    def registered_founders(self) -> int:
        """How many nodes wait at the registry to found a cluster. 0 if the registry has a cluster, or has not
        answered."""
        return len(self._listed) if self._listed_cluster is None else 0

    def may_be_clone(self) -> bool:
        """Whether this sole voter must not lead yet, because the registry lists another node with its id
        (discovery/clones.py). Raises Removed once the registry knows that the other node runs."""
        discovery = self.discovery
        if discovery is None or discovery.refusal is None:
            return False
        raft = self._state.raft
        # A node that has led since its start may have the only copy of some writes, so it only warns.
        if raft.config.voters != (raft.id,) or raft.term != self._term_at_start:
            return False
        if discovery.refusal == Outdated.code:
            raise Removed(discovery.remedy)
        return discovery.refusal == IdentityInUse.code

    def others(self) -> list[Contact]:
        """The other nodes that the registry lists. Without a registry, those that this node has ever heard of."""
        known = self._peers.contacts if self.discovery is None else self._listed
        return [contact for id, contact in known.items() if id != self._identity.id]

    def strangers(self) -> list[Contact]:
        """The nodes that the registry lists now, and that this node has not met and would not refuse."""
        if not self.is_registered():
            return []
        met = {*self._identity.data.identity.seen, *self._peers.introduced(), *self._recently_too_old()}
        return [node for node in self.others() if node.id not in met and not self._removals.is_removed(node.id)]

    def _on_listed(self, contacts: dict[str, Contact], cluster: str | None) -> None:
        """Record the registry's latest list of nodes, and connect to those that this node needs."""
        self._listed = contacts
        self._listed_cluster = cluster
        self._learn(contacts.values())

    def _learn(self, contacts: Iterable[Contact]) -> None:
        connected = self._peers.introduced()
        for contact in contacts:
            if contact.id not in connected:  # otherwise, this may be the address of a copy
                self._peers.heard_of(contact)
        self.connect()

    def _end_replaced(self, why: str) -> NoReturn:
        """End this node, because the registry says at its start that a new cluster has replaced this node's cluster.

        Otherwise the old and the new cluster would both accept writes. A node that has already registered is never
        ended like this, because the new cluster may only be somebody's trial of a backup.
        """
        raise Removed(
            f"{why} To join the new cluster, start this node with an empty data directory. Its old data remains in "
            f"{self._identity.data.path}."
        )

    # --- callers ------------------------------------------------------------------------------------------------

    def callers(self) -> dict[str, Contact]:
        """The nodes that are connected to this one, or that keep trying, by id."""
        self._callers = {id: one for id, one in self._callers.items() if self._now() - one.given_at < CALLER_S}
        return {**self._callers, **self._peers.introduced()}

    def on_introduction(self, introduction: dict[str, Any]) -> None:
        """Learn the addresses of a node and of the members that call it. Raises BadRequest if one is malformed."""
        if introduction.get("cluster") is None or self._identity.cluster_id is None:
            return
        now = self._now()
        caller = Contact(introduction["id"], introduction["name"], introduction["address"], now)
        told = introduction["callers"] if type(introduction.get("callers")) is dict else {}
        members = self._state.raft.config.members
        found = [Contact(one.id, one.name, str(told[one.id]), now) for one in members if one.id in told]
        for contact in (caller, *found):
            parse_address(contact.address)
        self._callers[caller.id] = caller
        self._learn([caller, *found])

    # --- newcomers ----------------------------------------------------------------------------------------------

    def candidates(self) -> dict[str, Contact]:
        """The nodes that have introduced themselves here or to a follower, by id. Members are among them."""
        return {**self._newcomers, **self._peers.introduced()}

    def tell_leader_of_newcomers(self) -> None:
        """As a follower, tell the leader about each node that has introduced itself here and is no member."""
        raft = self._state.raft
        if raft.leader is None:
            return
        for id, contact in self._peers.introduced().items():
            if raft.config.member(id) is None:
                self._peers.send(Newcomer(raft.id, raft.leader, id, contact.name, contact.address))

    def on_newcomer(self, message: Newcomer) -> None:
        """A follower reports a node that wants to join, so connect to that node. Raises BadRequest if the newcomer's
        address is malformed."""
        parse_address(message.address)
        contact = Contact(message.id, message.name, message.address, self._now())
        self._newcomers[contact.id] = contact
        self._peers.heard_of(contact)
        self.connect()

    def tick(self, now: float) -> None:
        """Stand in for a registry that is down, and forget newcomers that no follower has reported lately."""
        if now >= self._share_at and not self.is_registered():
            self._share_at = now + SHARE_EVERY_S
            self._peers.send_notes()
        self._newcomers = {
            id: contact for id, contact in self._newcomers.items() if now - contact.given_at < NEWCOMER_S
        }

    # --- nodes that are too old ---------------------------------------------------------------------------------

    def block_too_old(self, id: str, why: str) -> bool:
        """Stop connecting to the node `id`, whose release is too old, for as long as it keeps introducing itself.
        Returns whether this call has begun the block."""
        known = self._recently_too_old()
        is_new = id not in known
        if id in self._peers.introduced() or (is_new and len(known) >= TOO_OLD_MAX):
            return False
        self._too_old[id] = why, self._now()
        return is_new

    def unblock(self, id: str) -> None:
        """Allow connections to the node `id` again, because it has been upgraded."""
        self._too_old.pop(id, None)

    def too_old(self) -> list[str]:
        """A sentence for each running node that is refused as too old."""
        return [why for why, _ in self._recently_too_old().values()]

    def _recently_too_old(self) -> dict[str, tuple[str, float]]:
        now = self._now()
        self._too_old = {id: (why, at) for id, (why, at) in self._too_old.items() if now - at < TOO_OLD_S}
        return self._too_old
