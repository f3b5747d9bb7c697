"""This node learns the addresses of other nodes, and chooses those that it connects to.

It learns of them from the configuration, from the registry, from nodes that introduce themselves, and from its own
disk. A *newcomer* is a node that has introduced itself and is no member yet. It may not know who leads, and the leader
may not reach the registry. So followers tell the leader of the newcomers that they meet.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final, NoReturn

from ddb import wire
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.removals import Removals
from ddb.discovery.registration import Discovery
from ddb.errors import Removed
from ddb.net.loop import Loop
from ddb.net.peers import Peers
from ddb.protocol.messages import Contact, Newcomer
from ddb.replica.replica_state import ReplicaState
from ddb.security.joining import REGISTRY

NEWCOMER_S: Final = 1.0  # a follower repeats ten times a second that a newcomer is there
TOO_OLD_S: Final = 2.0  # a node of version 4.0.0 counts as gone when it has not introduced itself for so long
TOO_OLD_MAX: Final = 100  # such nodes that are remembered


class Contacts:
    """The contacts of one node. `registry` is the address of its registry, if it has one."""

    def __init__(
        self,
        identity: NodeIdentity,
        state: ReplicaState,
        peers: Peers,
        removals: Removals,
        loop: Loop,
        registry: tuple[str, int] | None,
    ) -> None:
        self._identity = identity
        self._state = state
        self._peers = peers
        self._removals = removals
        self._now = loop.now
        self._listed: dict[str, Contact] = {}  # by the registry
        self._listed_cluster: str | None = None
        self._newcomers: dict[str, Contact] = {}  # that followers told this leader of
        self._too_old: dict[str, tuple[str, float]] = {}  # by id: why a node of 4.0.0 was last refused, and when
        self.discovery: Discovery | None = None
        if registry is not None:
            encrypt = partial(identity.certificate.dial, machine=REGISTRY) if identity.certificate else None
            self.discovery = Discovery(loop, registry, self.describe, self._on_listed, self._end_replaced, encrypt)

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
        """Hold connections to the members, and to the nodes that this one should meet."""
        if self.awaits_registry:
            return
        raft = self._state.raft
        wanted = {member.id for member in raft.config.members} | self.candidates().keys()
        is_led = raft.config.member(raft.id) is not None and raft.hears_leader(self._now())
        if self._listed_cluster is not None and not is_led:
            # The leader takes in a node that introduces itself. A node may need that though it has a cluster already:
            # the leader that was about to add it has died, or all the members that it knew were replaced while it was
            # away.
            wanted |= self._listed.keys()
        if not raft.config.members:  # this node has set its old data aside, and these can take it in again
            wanted |= self._identity.data.identity.seen.keys()
        self._peers.keep(wanted - self._recently_too_old().keys())

    def warnings(self) -> Iterator[str]:
        """A sentence for each problem with the registry, or with the version of another node."""
        if self.discovery is not None and self.discovery.warning:
            yield self.discovery.warning
        for why, _ in self._recently_too_old().values():
            yield why

    # --- the registry -------------------------------------------------------------------------------------------

    def describe(self) -> dict[str, Any]:
        """The fields with which this node introduces itself, to the registry and to other nodes."""
        identity = self._identity
        said: dict[str, Any] = {
            "id": identity.id,
            "name": identity.name,
            "address": identity.address,
            "cluster": identity.cluster_id,
        }
        former = (identity.data.identity.founding or {}).get("former")  # the cluster whose data this one goes on with
        if former is not None:
            said["former"] = former
        if identity.has_certificate and self._removals.ids:
            said["removed"] = self._removals.ids
        if identity.requires_tls(self._state.raft.config) and identity.cluster_id:
            said["secured"] = True
        return said

    @property
    def awaits_registry(self) -> bool:
        """Whether this node has just started, and waits for the registry to say who was removed."""
        return self._identity.has_certificate and self.discovery is not None and not self.discovery.was_asked

    @property
    def may_have_peers(self) -> bool:
        """Whether there may be other members: known ones, or some that the registry lists or has yet to list."""
        if self.discovery is None:
            return bool(self._identity.data.identity.seen)
        return self._listed.keys() != {self._identity.id}

    @property
    def registered_founders(self) -> int:
        """How many nodes wait at the registry to found a cluster. 0 if it has one, or has not answered."""
        return len(self._listed) if self._listed_cluster is None else 0

    def _on_listed(self, contacts: dict[str, Contact], cluster: str | None) -> None:
        """The registry has listed its nodes."""
        self._listed = contacts
        self._listed_cluster = cluster
        for contact in contacts.values():
            self._peers.heard_of(contact)
        self.connect()

    def _end_replaced(self, why: str) -> NoReturn:
        """End if the registry says at the start that the cluster of this node is over. Two clusters would both take
        writes. A node that was taken by the registry goes on: somebody may only have tried a backup."""
        raise Removed(
            f"{why} To let this node join that one, start it with an empty data directory. Its old data stays in "
            f"{self._identity.data.path}."
        )

    # --- newcomers ----------------------------------------------------------------------------------------------

    def candidates(self) -> dict[str, Contact]:
        """The nodes that have introduced themselves here or to a follower, by id. Members are among them."""
        return {**self._newcomers, **self._peers.introduced()}

    def tell_leader_of_newcomers(self) -> None:
        """As a follower, name the nodes that have introduced themselves and are no members."""
        raft = self._state.raft
        if raft.leader is None:
            return
        for id, contact in self._peers.introduced().items():
            if raft.config.member(id) is None:
                self._peers.send(Newcomer(raft.id, raft.leader, id, contact.name, contact.address))

    def on_newcomer(self, message: Newcomer) -> None:
        """A follower has met a newcomer. Raises BadRequest if its address is none."""
        wire.parse_address(message.address)
        contact = Contact(message.id, message.name, message.address, self._now())
        self._newcomers[contact.id] = contact
        self._peers.heard_of(contact)
        self.connect()

    def expire_newcomers(self, now: float) -> None:
        """Forget the newcomers that no follower names any more."""
        self._newcomers = {id: contact for id, contact in self._newcomers.items() if now - contact.at_s < NEWCOMER_S}

    # --- nodes of version 4.0.0 ---------------------------------------------------------------------------------

    def block_too_old(self, id: str, why: str) -> bool:
        """Don't connect to the node `id` while it tries to connect here. Returns whether that is new."""
        known = self._recently_too_old()
        is_new = id not in known
        if id in self._peers.introduced() or (is_new and len(known) >= TOO_OLD_MAX):
            return False
        self._too_old[id] = why, self._now()
        return is_new

    def unblock(self, id: str) -> None:
        """The node `id` has a newer version now."""
        self._too_old.pop(id, None)

    def _recently_too_old(self) -> dict[str, tuple[str, float]]:
        now = self._now()
        self._too_old = {id: (why, at) for id, (why, at) in self._too_old.items() if now - at < TOO_OLD_S}
        return self._too_old
