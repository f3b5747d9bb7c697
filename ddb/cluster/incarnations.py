"""Incarnations: a node may speak for a member only if it still has the data that this member acknowledged.

People copy data directories and restore backups. A member that runs on an older copy has forgotten votes that it gave
and entries that it acknowledged. A majority that includes it could silently lose data.

Each start of a node is an *incarnation* with an id of its own. The data directory lists the latest of them, as
`starts`. Every member remembers, on its disk, which incarnation of each other member it saw last. A member that
introduces itself shows its list. Say A last saw B's fifth start, and B comes back from a backup made after its third.
The fifth start is missing from B's list, so A knows that B's data is *outdated*, and refuses B.

Invariants:
- A member whose data is outdated neither votes nor serves. It gives up its data only when a leader says that it has a
  majority without that member.
- Once a node has followed a leader or led a majority, it no longer believes a claim that its data is outdated, unless
  it has lost its leader and a member leads without it. So copies of a whole cluster can't stop a running one.
- A node believes such a claim from a non-member only after it has had time to find the members that it knows. It must
  believe it in the end, because all of them may have been replaced since its backup was made.
- A copy that was refused while its original ran stays refused while the original restarts.
- An outdated member may form a majority with members that never saw its later incarnation. It is too late to refuse it
  then, so a member that did see that incarnation accepts it, too. If this member has committed entries that the others
  lack, it sets its data aside and warns (`WritesLost`).

A copy that was made while its original ran has the same list as the original, so the other members can't tell that it
is outdated. The copy finds that out by itself (engine/outdated_copy.py), and tells them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from ddb.cluster.autopilot import Autopilot
from ddb.cluster.contacts import CALLER_S, Contacts
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.moves import Claim, Move, Moves
from ddb.cluster.removals import REFUSED_TIMEOUT_S, Removals
from ddb.errors import BadRequest, Fatal, IdentityInUse, Outdated, ShuttingDown, Superseded
from ddb.net.peers import Peers
from ddb.replica.replica_state import ReplicaState
from ddb.storage.data_directory import is_start, lacks

log = logging.getLogger(__name__)

ALONE_S: Final = 1.0  # how long a sole voter waits at its start, in case others report that its data is outdated
# Once a node has had no leader for this long, it accepts a member with outdated data if that member has a leader.
GIVE_IN_S: Final = 3.0
# A copy stays refused for this long after it last ran beside its original. No longer, because it may be the member.
COPY_REMEMBERED_S: Final = 30.0
COPIES_MAX: Final = 100  # at most this many refused copies are remembered


class _Copy(NamedTuple):
    """A node that was refused, because it runs on a copy of the data of a running `member`."""

    member: str
    refused_at: float


class Incarnations:
    """Checks whether other nodes have their latest data, and acts when others say that this node's data is outdated.

    `accept_outdated` is the option --accept-outdated. `stop_serving()` makes the node refuse the requests of clients.
    """

    def __init__(
        self,
        identity: NodeIdentity,
        state: ReplicaState,
        peers: Peers,
        contacts: Contacts,
        removals: Removals,
        autopilot: Autopilot,
        moves: Moves,
        accept_outdated: bool,
        stop_serving: Callable[[], None],
        now: Callable[[], float],
    ) -> None:
        self._name = identity.name
        self._data = identity.data
        self._state = state
        self._peers = peers
        self._contacts = contacts
        self._removals = removals
        self._autopilot = autopilot
        self._moves = moves
        self._accept_outdated = accept_outdated
        self._stop_serving = stop_serving
        self._now = now
        self._began_at = now()
        self._has_data = state.raft.log.last_index > 0
        self._members = {member.id for member in state.raft.config.members}  # as of the last `remember_members`
        self._why_outdated = ""  # empty unless this node keeps out of its cluster because of its data
        self._has_taken_part = False  # whether this node has followed a leader, or led a majority, since it started
        self._refusal = ""  # why this node was last refused as a copy; the error says so if the node gives up
        self._give_up_at: float | None = None
        self._copies: dict[str, _Copy] = {}  # by the id of the refused node's start (its incarnation)
        self._refused: dict[str, tuple[str, float]] = {}  # by member: the warning, and when the node last tried

    def start(self) -> None:
        """Keep out of the cluster if this node learnt before its restart that its data is outdated."""
        if self._data.identity.missing is not None:
            self._on_outdated(self._data.identity.missing, dispensable=False)

    def introduction(self, to: str) -> dict[str, Any]:
        """The fields of an introduction that let the member `to` detect outdated data. They include the ids of this
        node's latest process starts, and of the last start of `to` that this node has seen."""
        saved = self._data.identity
        seen, _ = saved.seen.get(to, (None, None))
        return {
            "starts": saved.starts,
            "missing": saved.missing,
            "seen": seen,
            "double": self._is_duplicate(but=to),
            "led_by": self._led_by(),
            **self._moves.introduction(to, self._has_taken_part),
        }

    def _led_by(self) -> list[Any] | None:
        """`[term, leader]` if this node follows a leader now, or is a leader that has committed an entry. Otherwise
        None."""
        raft = self._state.raft
        # Hearing a leader is not enough, because a leader also sends to a copy that it refuses.
        follows = raft.hears_leader(self._now()) and self._peers.is_welcomed_by(raft.leader or "")
        is_led = raft.has_committed_in_term if self._state.is_leader else follows
        return [raft.term, raft.leader] if is_led else None

    # --- the others -----------------------------------------------------------------------------------------------

    def check(self, introduction: dict[str, Any], source: str = "") -> None:
        """Raise Outdated if the node that introduces itself runs on old data of a member, and IdentityInUse if it runs
        on a copy of a connected member's data. Also notice if the introduction shows that this node's own data is
        outdated. `source` is the IP address from which it connects."""
        id = introduction["id"]
        starts = introduction.get("starts", ())
        if type(starts) not in (list, tuple) or not all(map(is_start, starts)):
            raise BadRequest("Invalid peer handshake: `starts` must be a list of run ids.")
        self._check_may_listen()
        self._check_same_process(introduction, source)
        claim = Claim.parse(introduction, source)
        move = self._moves.judge(claim)
        is_duplicate = move is Move.COPY
        # A node that is told that it is outdated rejoins as a new member, which needs an address of its own.
        is_address_taken = claim.address == self._moves.address_of(id) and not claim.is_automatic
        if id in self._data.identity.seen and move is not Move.ASK and not (is_duplicate and is_address_taken):
            self._check_not_outdated(introduction, starts, is_duplicate)
        self._check_not_copied(introduction, starts, is_duplicate, source)
        # `double` says that some member has refused the other node because a second node runs with the same id. This
        # node can't always see that for itself: it may have restarted, and not have met the second node yet. The check
        # comes after those above, so that a node that does see both always answers IdentityInUse, from which `double`
        # is derived.
        if introduction.get("double") is True:
            raise BadRequest("Another member reports that two nodes are running with this identity.")
        seen = introduction.get("seen")
        if is_start(seen) and lacks(self._data.identity.starts, seen):
            if not self._believes(id):
                raise BadRequest(
                    f"This node has no record of run {seen}, but rejects the claim that its data is outdated."
                )
            self._on_outdated(seen, dispensable=False)
            self._check_may_listen()
        self._moves.enforce(move, claim)

    def _check_same_process(self, introduction: dict[str, Any], source: str) -> None:
        """Raise ShuttingDown if the same incarnation is still connected from another host. Either it has a new address,
        and its old connection is about to time out, or a virtual machine was cloned together with its memory. Banning
        this incarnation would also ban the original."""
        id = introduction["id"]
        connected = self._peers.introductions().get(id)
        if connected and connected.get("starts") == introduction.get("starts") and not introduction.get("urgent"):
            known_source = self._peers.ends_from(id).remote
            if source != known_source and introduction.get("automatic"):
                raise ShuttingDown(f"A node with the same id is still connected from {known_source}.")

    def _check_may_listen(self) -> None:
        """Raise ShuttingDown if this node has to keep out of its cluster."""
        if self._why_outdated:
            raise ShuttingDown("This node is not accepting peers because its data is outdated.")
        if self._is_duplicate():
            raise ShuttingDown("This node is not accepting peers because another node has the same identity.")

    def _check_not_outdated(self, introduction: dict[str, Any], starts: Sequence[str], is_duplicate: bool) -> None:
        """Raise Outdated if a known member lacks its latest data. `is_duplicate` says that a node with the same id is
        already connected from another address."""
        id = introduction["id"]
        name = introduction["name"]
        latest, known_address = self._data.identity.seen[id]
        is_older = lacks(starts, latest)
        # A copy of a member that still runs is refused as such. It must not join as a new member by accident.
        if not is_older and (introduction.get("missing") is None or is_duplicate):
            return
        if introduction.get("led_by") and self._has_data:
            self._state.raft.losses.suspected = True
        if not is_duplicate and self._must_accept_outdated(introduction, known_address):
            log.warning("Node %s restarted with older data, and a majority has already accepted it.", name)
            self._refused.pop(id, None)
            return
        dispensable = self._autopilot.has_majority_without(id)
        if dispensable or not is_duplicate:
            warning = (
                f"{self._name} is rejecting {name}, whose data is an outdated copy or backup. If this persists, start "
                f"all members, then restart {name}."
            )
            self._refused[id] = warning, self._now()
            raise Outdated(
                f"The data on node {name!r} is an outdated copy or backup.",
                start=latest if is_older else introduction["missing"],
                dispensable=dispensable,
            )

    def _must_accept_outdated(self, introduction: dict[str, Any], known_address: str) -> bool:
        """Whether to accept an outdated member after all, because the only working majority includes it. That is so if
        both nodes have the same leader, or if the member has a leader and this node has long had none."""
        led_by = introduction.get("led_by")
        if not led_by or not introduction.get("starts") or introduction.get("missing") is not None:
            return False
        if self._led_by() is not None:
            return bool(led_by == self._led_by())
        # Wait longer if the member comes from a new address. It may belong to a copy of the whole cluster, while the
        # originals still run and are only slow to answer.
        timeout_s = GIVE_IN_S if introduction["address"] == known_address else REFUSED_TIMEOUT_S
        return self._state.leaderless_s(self._now()) >= timeout_s

    def _check_not_copied(
        self, introduction: dict[str, Any], starts: Sequence[str], is_duplicate: bool, source: str
    ) -> None:
        """Raise IdentityInUse if the node is a copy of a known member: that member is connected from another address,
        or was when this copy was refused before."""
        id = introduction["id"]
        address = introduction["address"]
        known_address = self._moves.address_of(id)
        now = self._now()
        self._copies = {key: copy for key, copy in self._copies.items() if now - copy.refused_at < COPY_REMEMBERED_S}
        if known_address is None or not starts or not (is_duplicate or self._copies.keys() & starts):
            return
        if address == known_address:
            address += f" (now connecting from {source})"
        if is_duplicate and (starts[-1] in self._copies or len(self._copies) < COPIES_MAX):
            if starts[-1] not in self._copies:
                why = f"its data directory is a copy of the one used by {known_address}"
                log.warning("Rejected the node at %s: %s.", address, why)
            self._copies[starts[-1]] = _Copy(id, now)
        warning = (
            f"The node at {address} is being rejected as a copy of the member at {known_address}. If that member has "
            "just moved, wait 10 s. Otherwise, stop the copy."
        )
        self._refused[id] = warning, now
        raise IdentityInUse(
            f"Node {introduction['name']!r} at {address} is running on a copy of the data of the node at "
            f"{known_address}; both were connected at the same time."
        )

    def vanished(self, id: str) -> None:
        """The connection from the member `id` broke without being closed, so it may have been dead for a while. A node
        that was refused as its copy meanwhile may be the member itself at a new address, so forget those refusals."""
        self._copies = {incarnation: copy for incarnation, copy in self._copies.items() if copy.member != id}

    def remember_members(self) -> None:
        """Save the id of the latest process start of each member that has introduced itself. This must happen before
        any message from that process counts, or a later return of older data would go unnoticed."""
        members = {member.id for member in self._state.raft.config.members}
        if not members:
            return
        # Keep the release of a voter that this node's log doesn't list yet (moves.py).
        gone = (self._members or self._data.identity.seen.keys()) - members
        self._members = members
        seen = {id: known for id, known in self._data.identity.seen.items() if id not in gone}
        self._data.note(seen | self._moves.remember(members))

    def warnings(self) -> Iterator[str]:
        """A sentence for each node that is refused now because it has moved, is a copy, or has outdated data."""
        yield from self._moves.warnings()
        yield from (warning for warning, refused_at in self._refused.values() if self._now() - refused_at < CALLER_S)
        if self._is_duplicate():
            yield self._refusal

    # --- this node ------------------------------------------------------------------------------------------------

    def refused(self, id: str, reply: dict[str, Any]) -> None:
        """The member `id` has refused this node's introduction with `reply`. Raises Superseded if this node's data is
        outdated, and a leader has a majority without this node."""
        self._moves.refused(id, reply)
        code = reply.get("error")
        missing = reply.get("start")
        if code == Outdated.code and is_start(missing) and self._believes(id):
            self._on_outdated(missing, dispensable=reply.get("dispensable") is True)
        elif code == IdentityInUse.code and not self._has_taken_part:
            self._refusal = str(reply.get("message"))
            self._give_up_at = self._give_up_at or self._now() + REFUSED_TIMEOUT_S

    def _believes(self, id: str) -> bool:
        """Whether to believe the claim of the node `id` that this node's data is outdated."""
        config = self._state.raft.config
        if not config.members:
            return True  # the data is from before this node joined, so a false claim could not cost any writes
        now = self._now()
        if config.member(id) is None and not self._may_be_alone(now) and now - self._began_at < REFUSED_TIMEOUT_S:
            return bool(self._why_outdated)  # a non-member is believed only after the known members had time to answer
        return self._accept_outdated or not self._has_taken_part

    def _is_duplicate(self, but: str | None = None) -> bool:
        """Whether some member, other than `but`, currently refuses this node because another node runs with the same
        id."""
        if self._give_up_at is None:
            return False
        refusals = self._peers.refusals()
        return any(reply.get("error") == IdentityInUse.code for id, reply in refusals.items() if id != but)

    def _on_outdated(self, missing: str, dispensable: bool) -> None:
        """Act on the news that this node's data is older than its process start with the id `missing`. If the node is
        `dispensable`, a leader has a majority without it. This then raises Superseded, so that the data is set
        aside."""
        why = self._data.why_outdated or (
            f"The data in {self._data.path} is an outdated copy or backup: it has no record of this node's run "
            f"{missing}."
        )
        if self._accept_outdated:
            log.warning("%s Continuing anyway because --accept-outdated was specified.", why)
            self._data.accept(missing)
        elif dispensable:
            raise Superseded(why)
        elif not self._why_outdated:
            self._why_outdated = why
            if not self._is_alone:  # otherwise it exits with the same words at its first tick
                log.error("%s This node will not vote or serve requests. %s", why, self._remedy)
            self._give_up_at = self._now() + REFUSED_TIMEOUT_S
            self._stop_serving()
            self._peers.fall_silent()
            self._data.change(missing=missing)

    def may_take_part(self, now: float) -> bool:
        """Whether this node may vote and serve. It may not if its data is outdated, if another node has its id, or
        while it waits after a start as the sole voter (`_may_be_alone`). Call this at each tick. Raises Fatal and
        Removed when the node was refused for too long."""
        is_duplicate = self._is_duplicate()
        if self._state.leaderless_s(now) >= REFUSED_TIMEOUT_S:
            # The others may have released this member while it was cut off, and a copy was running (moves.py).
            for id, reply in self._peers.refusals().items():
                if reply.get("dispensable") is True and self._state.raft.config.member(id):
                    self._on_outdated(str(reply.get("start")), dispensable=True)
        if not self._has_taken_part and not self._why_outdated and not is_duplicate:
            self._has_taken_part = self._led_by() is not None
        if (self._why_outdated and self._is_alone) or (self._give_up_at is not None and now >= self._give_up_at):
            self._give_up_at = None
            self._give_up(is_duplicate)
        return not self._why_outdated and not is_duplicate and not self._may_be_alone(now)

    @property
    def kept_out_because(self) -> str:
        """Why this node keeps out of its cluster, if its data is outdated or another node has its id. Otherwise ""."""
        return self._refusal if self._is_duplicate() else self._why_outdated

    def _give_up(self, is_duplicate: bool) -> None:
        """End the node, unless the others no longer refuse it."""
        self._removals.end_if_removed()
        if is_duplicate:
            raise Fatal(
                f"{self._refusal} Two nodes can't share one identity. If {self._data.path} is the original, stop the "
                "other node first. If it is a copy, start this node with a new --data-dir to join as a new member."
            )
        if self._why_outdated:
            raise Fatal(f"{self._why_outdated} {self._remedy}")

    @property
    def _remedy(self) -> str:
        """What to do about outdated data."""
        accept = "If no newer data exists anywhere, start this node once with --accept-outdated; later writes are lost."
        if self._is_sole_voter and not self._data.identity.seen:
            return accept
        return (
            "Start the other members, and then this one. If they have a majority without it, it sets this data aside "
            f"and fetches theirs. {accept}"
        )

    def _may_be_alone(self, now: float) -> bool:
        """Whether this node has just started as the only voter, and should wait a moment before it leads. Its data may
        be a backup from before other members joined, and those need time to say so."""
        if not self._has_data or now - self._began_at >= ALONE_S:
            return False
        return self._is_sole_voter and self._contacts.may_have_peers

    @property
    def _is_alone(self) -> bool:
        """Whether there is no other member that could have this node's data."""
        return self._is_sole_voter and not self._contacts.may_have_peers

    @property
    def _is_sole_voter(self) -> bool:
        return self._state.raft.config.voters == (self._state.raft.id,)
