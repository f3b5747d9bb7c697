"""A node may speak for a member only if it still has the data that this member acknowledged.

People copy data directories and restore backups. The member that runs on an older copy has forgotten votes that it gave
and entries that it acknowledged. A majority that counts it could lose data without a word.

Each start of a node has an id of its own, and the data directory lists the latest of them (storage/data_directory.py).
Every member remembers, on its disk, which start of each other member it saw last. A member that introduces itself shows
its list. If the start that was last seen is not on it, its data is outdated, and the connection is refused.

Invariants:
- No vote and no acknowledgement is taken from a member before its list was checked: a member speaks only on connections
  that it dialled, and there it introduces itself first (net/peers.py).
- A member whose data is outdated neither votes nor serves. It gives up its data only when a leader says that a majority
  does without it.
- A node that has data believes that it is outdated only until it has heard a leader or led a majority itself. So copies
  of a whole cluster can't stop a running one. It believes an unknown node only after it has looked for the members that
  it knows in vain: all of them may have been replaced since its backup.
- A copy that was refused beside its running original stays refused when the original restarts.
- An outdated member may find a majority that has not seen its later start. It is too late to refuse it then, so the
  member that knows better gives in. If that one has committed entries that the others lack, it sets them aside and
  warns (raft.py).

A copy that was made while its original ran, and that is the first to start afterwards, has a list like the original's.
The leader notices such a member if that has less than it acknowledged (raft.py).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final, NoReturn

from ddb import wire
from ddb.cluster import upgrades
from ddb.errors import (
    BadRequest,
    DdbError,
    Fatal,
    Forbidden,
    IdentityInUse,
    Outdated,
    ShuttingDown,
    Superseded,
    Unauthorized,
    WrongCluster,
)
from ddb.membership import failures_survived
from ddb.messages import Contact
from ddb.net.client_connection import ClientConnection
from ddb.net.connection import PEER_TIMEOUT_S
from ddb.net.replies import Responder
from ddb.security.tls import machine_of
from ddb.storage.data_directory import is_start, lacks

if TYPE_CHECKING:
    from ddb.node import Node

log = logging.getLogger(__name__)

PATIENCE_S: Final = PEER_TIMEOUT_S + 5.0
"""How long a refused node tries on. The connections of a machine that vanished stand for PEER_TIMEOUT_S."""
ALONE_S: Final = 1.0  # for so long, the only voter of a cluster waits at its start for others that know better
GIVE_IN_S: Final = 3.0  # for so long, a node looks for a leader of its own before it follows that of an outdated one
OUTDATED_S: Final = 1.0  # an outdated node counts as gone when it has not introduced itself for so long
COPY_REMEMBERED_S: Final = 300.0  # for so long, a start stays refused that wanted the place of a running member
COPIES_MAX: Final = 100  # such starts that are remembered
TOO_OLD_S: Final = 2.0  # a node of version 4.0.0 counts as gone when it has not introduced itself for so long
REMOVED: Final = "The node was removed from the cluster."


class Admission:
    """The checks of one node: of the members that introduce themselves to it, and of what they say to its own
    introduction."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._is_aside = False
        self._began_at = node.now()
        self._has_data = node.engine.replica.raft.log.last_index > 0
        self._refusal = ""  # the last sentence that refused this node for good
        self._give_up_at: float | None = None
        self._has_taken_part = False  # since the start
        self._removed: dict[str, Sequence[str]] = {}  # by voter: whom it knows to be removed
        self._copies: dict[str, tuple[str, float]] = {}  # by refused start: whose data it has, and when it was refused
        self._too_old: dict[str, tuple[str, float]] = {}  # by id: why a node of 4.0.0 was last refused, and when
        self._outdated_members: dict[str, tuple[str, float]] = {}  # by id: the name, and when it was last refused
        if node.data.identity.missing is not None:
            self._outdated(node.data.identity.missing, dispensable=False)

    def introduction(self, to: str) -> dict[str, Any]:
        """The fields of the introduction to the member `to` that describe this node's data, and the other's."""
        identity = self._node.data.identity
        seen, _ = identity.seen.get(to, (None, None))
        said = {"starts": identity.starts, "missing": identity.missing, "seen": seen, "double": self._is_double(but=to)}
        return {**said, "led_by": self._led_by()}

    def _led_by(self) -> list[Any] | None:
        """The term and the leader of the majority to which this node belongs now, or None."""
        replica, raft = self._node.engine.replica, self._node.engine.replica.raft
        is_led = raft.has_committed_in_term if replica.is_leader else raft.hears_leader(self._node.now())
        return [raft.term, raft.leader] if is_led else None

    # --- the others -----------------------------------------------------------------------------------------------

    def admit(self, request: dict[str, Any], responder: Responder) -> None:
        """The op `peer`: another node introduces itself (net/peers.py). From now on the connection is its own."""
        node = self._node
        if type(responder) is not Responder:
            raise BadRequest("Nodes speak to one another in frames.")
        for field in ("id", "name", "address", "to"):
            if type(request.get(field)) is not str:
                raise BadRequest(f"A node introduces itself with the string {field!r}.")
        cluster = request.get("cluster")
        if cluster is not None and type(cluster) is not str:
            raise BadRequest("A node introduces itself with its `cluster`, null while it has none.")
        connection = responder.connection
        try:
            self._check_identity(request, connection)
            self.examine(request)
        except DdbError as error:
            responder.fail(error)
            connection.close_when_flushed()
            return
        if node.cluster is None and cluster is not None:
            node.adopt(cluster)
        contact = Contact(request["id"], request["name"], request["address"], node.now())
        node.peers.accept(connection.hand_over(), contact, request)

    def _check_identity(self, request: dict[str, Any], connection: ClientConnection) -> None:
        """Raise an error unless the node that introduces itself means this one, is what it says, and fits the
        cluster."""
        node, raft, cluster = self._node, self._node.engine.replica.raft, request.get("cluster")
        machine = machine_of(request["id"])
        if node.is_secured and connection.is_encrypted and connection.machine != machine:
            raise Unauthorized(
                f"Only {machine} may introduce itself so, and this connection has shown "
                + (f"the certificate of {connection.machine}." if connection.machine else "no certificate.")
            )
        if request["to"] != node.id:
            raise BadRequest(f"This is node {node.name!r} with the id {node.id}, not the one you look for.")
        if None not in (node.cluster, cluster) and node.cluster != cluster:
            raise WrongCluster(f"Node {node.name!r} belongs to cluster {node.cluster}, not {cluster}.")
        if node.is_removed(request["id"]):
            raise Forbidden(REMOVED)
        removed = request.get("removed", ())
        if type(removed) not in (list, tuple) or not all(type(name) is str for name in removed):
            raise BadRequest("A node introduces itself with the list of those that were `removed`.")
        if request["id"] in raft.config.voters:  # others have no say, and anybody could fill the memory
            self._removed[request["id"]] = removed
        if node.is_secured and not self._is_vouched_for(request["id"]):
            raise ShuttingDown(
                f"Node {node.name!r} waits for the registry, or a majority, to say that {machine} was not removed."
            )
        if node.is_secured and node.discovery is not None and "former" in (node.data.identity.founding or ()):
            # Its data may be older than the removal of a machine, and only the registry knows of that.
            raise ShuttingDown(f"Node {node.name!r} takes nobody until the registry serves its new cluster.")
        wire.parse_address(request["address"])
        if upgrades.is_without_levels(request):
            self._refuse_too_old(request)
        self._too_old.pop(request["id"], None)
        upgrades.check(request["name"], upgrades.levels_of(request), raft.config_at(raft.commit))

    def _refuse_too_old(self, request: dict[str, Any]) -> NoReturn:
        """Refuse a node of version 4.0.0. It does not refuse this one in turn, so this one must stop speaking to it."""
        node, id = self._node, request["id"]
        why = upgrades.mixed_cluster(f"{request['name'][:100]!r} at {request['address'][:300]}")
        known = self.too_old()
        if id not in node.peers.introduced() and (id in known or len(known) < COPIES_MAX):
            self._too_old[id] = why, node.now()
            if id not in known:
                log.error("%s", why)
                node.disconnected(id)
        raise BadRequest(why)

    def too_old(self) -> dict[str, str]:
        """The nodes of version 4.0.0 that try to connect, by id, each with the sentence that refuses it."""
        now = self._node.now()
        self._too_old = {id: (why, at) for id, (why, at) in self._too_old.items() if now - at < TOO_OLD_S}
        return {id: why for id, (why, _) in self._too_old.items()}

    def _is_vouched_for(self, id: str) -> bool:
        """Whether the registry, or a majority of the voters, knows nothing of a removal of the node `id`.

        This node may have been away then. A majority knows of each removal, so without another voter, a removed machine
        can't pose as the leader here.
        """
        node, names = self._node, {id, machine_of(id)}
        is_suspect = False
        if (registry := node.discovery) is not None:
            is_suspect = not names.isdisjoint(registry.removed)
            if not is_suspect and (registry.registered or node.asks_registry):
                return registry.registered
        introduced = {id: said.get("removed", ()) for id, said in node.peers.introductions().items()}
        voters, said = node.engine.replica.raft.config.voters, {**introduced, **self._removed, node.id: ()}
        vouching = [v for v in voters if names.isdisjoint(said.get(v, names)) and not (is_suspect and v == id)]
        return 2 * len(vouching) > len(voters)

    def examine(self, request: dict[str, Any]) -> None:
        """Raise Outdated or IdentityInUse if the node that introduces itself must not speak for the member that it
        names."""
        node, id, starts = self._node, request["id"], request.get("starts", ())
        if type(starts) not in (list, tuple) or not all(map(is_start, starts)):
            raise BadRequest("A node introduces itself with the list of its `starts`.")
        self._check_own_standing()
        if id in node.data.identity.seen:
            self._check_starts(request, starts)
        # Only now, so that a node that has seen both says so each time, and others hear of it.
        if request.get("double") is True:  # this node may have restarted, and not have met the other one yet
            raise BadRequest("Another member says that two nodes run with this identity.")
        seen = request.get("seen")
        if is_start(seen) and lacks(node.data.identity.starts, seen):
            if not self._believes(id):
                raise BadRequest(
                    f"This node knows nothing of its start {seen}, and does not believe that its data is outdated."
                )
            self._outdated(seen, dispensable=False)
            self._check_own_standing()

    def _check_own_standing(self) -> None:
        """Raise ShuttingDown if this node has to keep out of its cluster."""
        if self._is_aside:
            raise ShuttingDown("The data of this node is outdated, so it listens to nobody.")
        if self._is_double():
            raise ShuttingDown("Another node runs with the identity of this one, so it listens to nobody.")

    def _check_starts(self, request: dict[str, Any], starts: Sequence[str]) -> None:
        """Raise Outdated or IdentityInUse if a known member's `starts` show that this is not its latest data, or a
        copy."""
        node, id, address = self._node, request["id"], request["address"]
        start, known_address = node.data.identity.seen[id]
        other = node.peers.introduced().get(id)
        is_double = other is not None and other.address != address
        dispensable = self._does_without(id)
        is_outdated = request.get("missing") is not None or lacks(starts, start)
        if is_outdated and request.get("led_by") and self._has_data:
            node.engine.replica.raft.suspects_loss = True
        if is_outdated and not is_double and self._gives_in(request, known_address):
            log.warning("Node %s has come back with older data, and a majority has gone on with it.", request["name"])
            self._outdated_members.pop(id, None)
        elif is_outdated and (dispensable or not is_double):
            self._outdated_members[id] = request["name"], node.now()
            raise Outdated(
                f"The data of node {request['name']!r} is a copy or a backup that knows nothing of the node's start "
                f"{start}.",
                start=start if lacks(starts, start) else request["missing"],
                dispensable=dispensable,
            )
        now = node.now()
        self._copies = {s: copy for s, copy in self._copies.items() if now - copy[1] < COPY_REMEMBERED_S}
        if is_double or not self._copies.keys().isdisjoint(starts):
            if starts[-1] not in self._copies and len(self._copies) < COPIES_MAX:
                earlier = [at for start, (_, at) in self._copies.items() if start in starts]
                self._copies[starts[-1]] = (id, now if is_double else min(earlier))  # a restart is no new attempt
                log.warning("The node at %s is refused: it has a copy of the data of %s.", address, known_address)
            raise IdentityInUse(
                f"Node {request['name']!r} at {address} has a copy of the data of the node at {known_address}, which "
                "was connected at the same time."
            )

    def _gives_in(self, request: dict[str, Any], known_address: str) -> bool:
        """Whether to take an outdated member all the same, because it belongs to the only majority that there is."""
        node, led_by = self._node, request.get("led_by")
        if not led_by or not request.get("starts") or request.get("missing") is not None:
            return False
        if self._led_by() is not None:
            return bool(led_by == self._led_by())
        # At another address, this may be a copy of the whole cluster, beside originals that are slow to answer.
        patience_s = GIVE_IN_S if request["address"] == known_address else PATIENCE_S
        return node.engine.replica.leaderless_s(node.now()) >= patience_s

    def refused_as_outdated(self) -> list[str]:
        """A sentence for each member that this node refuses now because its data is outdated."""
        now = self._node.now()
        return [
            f"{self._node.name} refuses {name}, whose data is an old copy or a backup. If this goes on, start all "
            f"members, and then {name} again."
            for name, at in self._outdated_members.values()
            if now - at < OUTDATED_S
        ]

    def vanished(self, id: str) -> None:
        """The connection from the member `id` broke unnoticed. A start that was refused meanwhile may be the member
        itself, which has moved."""
        self._copies = {start: copy for start, copy in self._copies.items() if copy[0] != id}

    def _does_without(self, id: str) -> bool:
        """Whether this node leads a majority of which the member `id` is no part."""
        node, raft = self._node, self._node.engine.replica.raft
        if not node.engine.replica.is_leader or not raft.has_committed_in_term:
            return False
        standings = {other: standing for other, standing in node.standings().items() if other != id}
        return failures_survived(raft.config, node.id, standings, node.timeouts) >= 0

    def note(self) -> None:
        """Remember the latest start of each member that has introduced itself, before anything that it says is
        heard."""
        data, members = self._node.data, {member.id for member in self._node.engine.replica.raft.config.members}
        if members:
            seen = {id: start for id, start in data.identity.seen.items() if id in members}
            for id, said in self._node.peers.introductions().items():
                if id in members and said.get("starts"):
                    seen[id] = said["starts"][-1], said["address"]
            data.note(seen)

    # --- this node ------------------------------------------------------------------------------------------------

    def _believes(self, id: str) -> bool:
        """Whether to believe the node `id` that the data here is outdated."""
        node = self._node
        config = node.engine.replica.raft.config
        if not config.members:
            return True  # the backup is from before this node joined, and has no data that a stranger could condemn
        now = node.now()
        if config.member(id) is None and not self._may_be_alone(now) and now - self._began_at < PATIENCE_S:
            return self._is_aside  # a stranger, unless all members but this one have joined after its backup
        return self._is_aside or node.settings.accept_outdated or not self._has_taken_part

    def _is_double(self, but: str | None = None) -> bool:
        """Whether a member (`but` for this one) says now that another node runs with this one's identity."""
        return self._give_up_at is not None and any(
            reply.get("error") == IdentityInUse.code and id != but for id, reply in self._node.peers.refusals().items()
        )

    def refused(self, id: str, reply: dict[str, Any]) -> None:
        """The member `id` has refused this node's introduction with `reply`. Raises Superseded."""
        code, start = reply.get("error"), reply.get("start")
        if code == Outdated.code and is_start(start) and self._believes(id):
            self._outdated(start, dispensable=reply.get("dispensable") is True)
        elif code == IdentityInUse.code and not self._has_taken_part:
            self._refusal = str(reply.get("message"))
            self._give_up_at = self._give_up_at or self._node.now() + PATIENCE_S

    def _outdated(self, missing: str, dispensable: bool) -> None:
        """The data here knows nothing of the start `missing`. `dispensable`: a leader does without this member."""
        data = self._node.data
        why = f"The data in {data.path} is a copy or a backup: it knows nothing of this node's start {missing}."
        if self._node.settings.accept_outdated:
            log.warning("%s The node takes part all the same, as --accept-outdated says.", why)
            data.accept(missing)
        elif dispensable:
            raise Superseded(why)
        elif not self._is_aside:
            log.error("%s The node neither votes nor serves until a leader does without its data.", why)
            self._is_aside = True
            self._refusal = why
            self._give_up_at = self._node.now() + PATIENCE_S
            self._node.step_aside()
            data.change(missing=missing)

    def tick(self, now: float) -> bool:
        """Whether this node may take part. Raises Fatal when it was refused for too long."""
        is_double = self._is_double()
        if not self._has_taken_part and not self._is_aside and not is_double:
            self._has_taken_part = self._led_by() is not None
        if self._give_up_at is not None and now >= self._give_up_at:
            self._give_up_at = None
            self._node.end_if_removed()
            path = self._node.data.path
            if self._is_aside:
                raise Fatal(
                    f"{self._refusal} No leader answers that has a majority without this node, so its data may be "
                    "needed. Start more of the other members, then this node again: it will set the old data aside "
                    "and join anew. If there is no newer data anywhere, because all members were restored from "
                    "backups, start this node once with --accept-outdated; what was written after the backup is lost "
                    "then."
                )
            if is_double:
                raise Fatal(
                    f"{self._refusal} Two nodes can't share one identity. If {path} is a copy, give this node an empty "
                    "directory, and it joins as a new member. If it is the original, stop the other node first."
                )
        return not self._is_aside and not is_double and not self._may_be_alone(now)

    def _may_be_alone(self, now: float) -> bool:
        """Whether this node's data says that it is the only voter, and others may still tell that it is outdated."""
        if not self._has_data or now - self._began_at >= ALONE_S:
            return False
        voters = [member.id for member in self._node.engine.replica.raft.config.members if member.voter]
        return voters == [self._node.id] and self._node.may_have_company
