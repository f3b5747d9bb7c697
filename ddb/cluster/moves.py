"""Moves: whether a new incarnation of a member is that member, or a copy that runs beside it.

A node that was moved and a node that was copied look the same: both bring a member's data to another address. Say C' is
a copy of C, and a partition leaves A with C, and B with C'. If B accepted C', each side would be a majority.

So the voters first *release* the member: each records C' as the latest incarnation, and refuses C from then on
(incarnations.py). C' is admitted only after so many voters have released C that C can never reach a majority again.

Invariants:
- While one incarnation is connected, or answers at the member's address, no other is admitted at another address.
- A voter releases a member only if the other voters don't need that member: they have a leader, or all are present.
- C' may lack writes that C acknowledged, but a voter that released C has them. So B admits C' only if B or C' has a log
  as recent as the releasing voters had. Otherwise, B and C' could elect a leader that lacks those writes.
- The operator can skip the releases and the log check with --accept-new-address. Nodes before 5.8.0 always skip them.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from typing import Any, Final

from ddb import wire
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.saved_network import SavedNetwork
from ddb.config import NodeSettings
from ddb.errors import ShuttingDown
from ddb.net.inquiry import TIMEOUT_S, inquire
from ddb.net.peers import Peers
from ddb.raft import Raft

ASK_EVERY_S: Final = 1.0
WAITING_S: Final = 1.0  # a refused node retries five times a second, so it counts as present for this long
WARN_AFTER_S: Final = 1.5  # an ordinary move takes less


class Move(enum.Enum):
    """A member's decision on an incarnation of another member."""

    ADMIT = "admit"
    COPY = "copy"  # another incarnation is running
    ASK = "ask"  # refuse the new incarnation until this node knows who answers at the member's address
    WAIT = "wait"  # the member has moved, but the previous incarnation may still be needed
    RELEASE = "release"  # refuse the previous incarnation from now on, and wait for more voters to do so


@dataclass(frozen=True, slots=True)
class Arrival:
    """The facts about an incarnation that this process has not admitted before, called the *newcomer* here."""

    has_same_address: bool  # the newcomer advertises the address at which the member was last seen
    has_same_source: bool  # the newcomer also connects from the same IP address, and listens on the advertised port
    is_automatic: bool  # the newcomer's source IP address works if its advertised address fails (net/routes.py)
    is_other_connected: bool  # another incarnation of the member is connected to this node
    answer: str | None  # who answers at the member's address: "itself", "other", "nobody", or None if unknown
    is_vouched_for: bool  # another voter or a leader has admitted the newcomer, or the operator has consented
    is_releasable: bool  # the other voters have a leader, or every voter is present
    is_released: bool  # enough voters have released the member
    is_up_to_date: bool  # the newcomer's log or this node's is as recent as the logs of the releasing voters


def decide_move(arrival: Arrival) -> Move:
    """Decide whether to listen to a new incarnation of a member."""
    if arrival.is_other_connected and not arrival.has_same_address:
        return Move.COPY
    if not arrival.is_other_connected and arrival.has_same_address and arrival.has_same_source:
        return Move.ADMIT  # an ordinary restart
    if arrival.answer is None:
        return Move.ASK
    if arrival.answer == "itself":
        # Only one process can listen at an address. Any older connection is left over from a power failure.
        return Move.ADMIT
    if arrival.answer == "other" or arrival.is_other_connected:
        return Move.COPY
    if arrival.has_same_address and not arrival.is_automatic:
        return Move.ASK  # nobody could reach the newcomer, as when a clone keeps its original's --advertise
    if arrival.is_vouched_for and arrival.is_up_to_date:
        return Move.ADMIT
    if not arrival.is_releasable:
        return Move.WAIT
    return Move.ADMIT if arrival.is_released and arrival.is_up_to_date else Move.RELEASE


class Moves:
    """Gathers the facts for `decide_move`. `has_majority_without` comes from autopilot.py, and `is_address_lost`
    from own_address.py."""

    def __init__(
        self,
        identity: NodeIdentity,
        raft: Raft,
        peers: Peers,
        saved: SavedNetwork,
        settings: NodeSettings,
        has_majority_without: Callable[[str], bool],
        is_address_lost: Callable[[], bool],
    ) -> None:
        self._identity = identity
        self._is_address_lost = is_address_lost
        self._data = identity.data
        self._raft = raft
        self._peers = peers
        self._saved = saved
        self._settings = settings
        self._has_majority_without = has_majority_without
        self._now = peers.loop.now
        self._admitted: dict[str, str] = {}  # by member: the incarnation that this process last admitted
        self._asking: set[str] = set()
        # By member: the incarnation that answered at the member's address, and the time of the answer. The incarnation
        # is "" if nobody answered, and "older" if the reply named none.
        self._answers: dict[str, tuple[str, float]] = {}
        # By member: the new address, the time of the first refusal, and the time when this entry expires.
        self._waiting: dict[str, tuple[str, float, float]] = {}
        self._heard_at: dict[str, float] = {}  # by member: the time of the last introduction, even a refused one
        self._releases: dict[str, list[int]] = {}  # by voter that has released this node: that voter's log end

    @property
    def _log_end(self) -> list[int]:
        return [self._raft.log.last_term, self._raft.log.last_index]

    def refused(self, id: str, reply: dict[str, Any]) -> None:
        """The member `id` has refused this node's introduction with `reply`."""
        if reply.get("move") == Move.RELEASE.value:
            self._releases[id] = _position(reply.get("log_end"))
        elif reply.get("error") != ShuttingDown.code:
            self._releases.pop(id, None)

    def introduction(self, to: str, has_taken_part: bool) -> dict[str, Any]:
        """The fields that tell the node `to` whether this node has moved. `has_taken_part` means that this node has
        had a leader since it started."""
        config = self._raft.config
        welcomed_by = set(filter(self._peers.is_welcomed_by, self._peers.contacts))
        needed = max(self._releases.values(), default=[])
        is_admitted = has_taken_part or not welcomed_by.isdisjoint(config.voters)
        member = config.member(self._raft.id)
        has_moved = member is not None and (member.address != self._identity.address or self._is_address_lost())
        return {
            "vouched": is_admitted or self._settings.accept_new_address,
            "released_by": sorted(welcomed_by.union(self._releases)),
            "lacks": needed if needed > self._log_end and not self._settings.accept_new_address else [],
            # This field makes a node without data refuse this one. Never set it for a voter: a voter without data is a
            # founder, and must accept the connection to receive the log.
            "moved": has_moved and len(config.voters) > 1 and to not in config.voters,
            "forwarded": self._settings.port not in (0, wire.parse_address(self._identity.address)[1]),
        }

    def judge(self, introduction: dict[str, Any], source: str) -> Move:
        """Decide on the node that introduces itself from the IP address `source`."""
        id = introduction["id"]
        address = self.address_of(id)
        start = _start(introduction)
        connected = self._peers.introductions().get(id)
        is_other_connected = connected is not None and _start(connected) != start
        is_vouched_for = introduction.get("vouched") is True
        if address is None:
            # A node that is still joining knows no addresses. It may vote later, so it must not admit a copy.
            is_doubtful = introduction.get("moved") is True and not is_vouched_for and not self._raft.config.members
            return Move.WAIT if is_doubtful else Move.ADMIT
        self._heard_at[id] = self._now()
        if self._admitted.get(id) == start and not is_other_connected:
            return Move.ADMIT  # the same process has reconnected
        member = self._raft.config.member(id)
        if connected is None and member is not None and member.address == introduction["address"]:
            address = member.address  # a leader may have admitted the member there while this node was away
        has_same_address = introduction["address"] == address
        has_same_source = source in (wire.parse_address(address)[0], self._saved.sources.get(id, ""))
        if "released_by" not in introduction:  # before 5.8.0, a node can't collect releases
            return Move.COPY if is_other_connected and not (has_same_address and has_same_source) else Move.ADMIT
        others = set(self._raft.config.voters) - {id}
        released_by = introduction["released_by"] if type(introduction["released_by"]) is list else []
        released = {voter for voter in others if voter in released_by}
        answer, answered_at = self._answers.get(id, ("", float("-inf")))
        age_s = self._now() - answered_at
        arrival = Arrival(
            has_same_address,
            has_same_source and not introduction.get("forwarded"),
            introduction.get("automatic") is True,
            is_other_connected,
            answer={start: "itself", "": "nobody"}.get(answer, "other") if age_s < 2 * TIMEOUT_S else None,
            is_vouched_for=is_vouched_for,
            is_releasable=not others or (self._raft.id in others and self._can_do_without(id, others)),
            is_released=released == others or 2 * len(released) > len(self._raft.config.voters),
            is_up_to_date=self._log_end >= _position(introduction.get("lacks")),
        )
        move = decide_move(arrival)
        if move is not Move.ADMIT and age_s >= ASK_EVERY_S:
            self._ask(id, address)
        return move

    def address_of(self, id: str) -> str | None:
        """Where the member `id` was last admitted."""
        if seen := self._data.identity.seen.get(id):
            return seen[1]
        member = self._raft.config.member(id)
        return member.address if member else None

    def _can_do_without(self, id: str, others: Collection[str]) -> bool:
        raft = self._raft
        if self._has_majority_without(id) or (raft.leader not in (id, raft.id) and raft.hears_leader(self._now())):
            return True
        waiting = (one for one, heard_at in self._heard_at.items() if self._now() - heard_at < WAITING_S)
        return {raft.id, *self._peers.introduced(), *waiting}.issuperset(others)

    def _ask(self, id: str, address: str) -> None:
        def on_reply(_: str, reply: dict[str, Any]) -> None:
            self._asking.remove(id)
            self._answers[id] = str(reply.get("start", "older")) if reply else "", self._now()

        if id not in self._asking:
            self._asking.add(id)
            events = self._peers.events
            probe = {**events.introduction(id), "probe": True}
            inquire(self._peers.loop, address, events.encryption(id, ""), [probe], on_reply, self._peers.bind_host)

    def enforce(self, move: Move, introduction: dict[str, Any]) -> None:
        """Unless `move` is ADMIT, raise ShuttingDown, so that the other node tries again."""
        id = introduction["id"]
        if move is Move.ADMIT:
            return
        address = self.address_of(id)
        if address is None:
            raise ShuttingDown("A member must accept this node's new address first.")
        if move is Move.ASK:
            raise ShuttingDown(f"It is checking which node answers at {address}.")
        if move is Move.RELEASE:  # the old address stays on record, so the move is still pending after a restart
            self._data.note({**self._data.identity.seen, id: (_start(introduction), address)})
        now = self._now()
        _, since, until = self._waiting.get(id, ("", now, now))
        self._waiting[id] = introduction["address"], since if now <= until else now, now + WAITING_S
        why = f"More voters must confirm that this node has left {address}."
        raise ShuttingDown(why, move=move.value, log_end=self._log_end)

    def remember(self, members: Collection[str]) -> dict[str, tuple[str, str]]:
        """Record where the connected `members` are. Returns the incarnation and address of each."""
        connected = {id: one for id, one in self._peers.introductions().items() if id in members and _start(one)}
        self._admitted = {id: start for id, start in self._admitted.items() if id in members}
        sources = {id: source for id, source in self._saved.sources.items() if id in members}
        for id, introduction in connected.items():
            self._admitted[id] = _start(introduction)
            self._answers.pop(id, None)
            self._waiting.pop(id, None)
            source = self._peers.ends_from(id).remote
            sources[id] = "" if source == wire.parse_address(introduction["address"])[0] else source
        self._saved.set_sources(sources)
        return {id: (_start(one), one["address"]) for id, one in connected.items()}

    def warnings(self) -> Iterator[str]:
        """A sentence for each member whose move is stuck."""
        for id, (address, since, until) in self._waiting.items():
            if since + WARN_AFTER_S < self._now() < until and (member := self._raft.config.member(id)):
                yield (
                    f"{member.name} has restarted at a new address ({address}), and may be a copy. To accept it, start "
                    "the other voters and the registry. If you can't, and its original is permanently gone, restart "
                    "it with --accept-new-address."
                )


def _position(value: Any) -> list[int]:
    """`value` if it is the term and index of a log entry. Otherwise [], which sorts before every position."""
    return value if type(value) is list and all(type(part) is int for part in value) else []


def _start(introduction: dict[str, Any]) -> str:
    return str((introduction.get("starts") or [""])[-1])
