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
- The more recent of those two logs says who the voters are, because B may have missed a change of membership.
- The operator can skip the releases and the log check with --accept-new-address.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Any, Final, NamedTuple

from ddb.cluster.contacts import CALLER_S
from ddb.cluster.identity import NodeIdentity
from ddb.cluster.saved_network import SavedNetwork
from ddb.config import NodeSettings
from ddb.errors import ShuttingDown
from ddb.net.inquiry import TIMEOUT_S, inquire
from ddb.net.peers import Peers
from ddb.protocol.host_port import parse_address
from ddb.protocol.messages import Member
from ddb.raft import Raft

ASK_EVERY_S: Final = 1.0
WARN_AFTER_S: Final = 1.5  # an ordinary move takes less


class Move(enum.Enum):
    """A member's decision on an incarnation of another member."""

    ADMIT = "admit"
    COPY = "copy"  # another incarnation is running
    ASK = "ask"  # refuse the new incarnation until this node knows who answers at the member's address
    WAIT = "wait"  # the member has moved, but the previous incarnation may still be needed
    RELEASE = "release"  # refuse the previous incarnation from now on, and wait for more voters to do so


class Claim(NamedTuple):
    """What a node, called the *newcomer* here, says about itself when it connects from the IP address `source`."""

    id: str
    start: str  # its incarnation
    address: str
    source: str
    is_automatic: bool  # its source IP address works if its advertised address fails (net/routes.py)
    is_forwarded: bool  # it doesn't listen on the port that it advertises
    has_moved: bool  # a node without data must refuse it
    is_vouched_for: bool  # a voter has admitted it, or the operator has consented
    released_by: Collection[str]
    lacks: list[int]  # the log end of a releasing voter, if its own log is less recent
    log_end: list[int]
    voters: Collection[str]
    listed_at: str  # its address in its own configuration

    @classmethod
    def parse(cls, introduction: dict[str, Any], source: str) -> Claim:
        """The claim in an `introduction`. A malformed field counts as empty."""
        get = introduction.get
        return cls(
            introduction["id"],
            _start(introduction),
            introduction["address"],
            source,
            is_automatic=get("automatic") is True,
            is_forwarded=get("forwarded") is True,
            has_moved=get("moved") is True,
            is_vouched_for=get("vouched") is True,
            released_by=_list_of(str, get("released_by")),
            lacks=_list_of(int, get("lacks")),
            log_end=_list_of(int, get("log_end")),
            voters=_list_of(str, get("voters")),
            listed_at=str(get("listed_at") or ""),
        )


class Knowledge(NamedTuple):
    """What this node knows about itself, and about the member that the newcomer claims to be."""

    own_id: str
    log_end: list[int]
    voters: Collection[str]
    present: Collection[str]  # the nodes that are connected or keep trying, including this one
    has_leader_without: bool  # the other voters have a leader
    listed_at: str  # the member's address in the configuration, or ""
    seen_at: str  # the address at which this node last admitted the member, or ""
    source: str  # the IP address from which the member connected then
    admitted: str | None  # the incarnation that this process last admitted
    connected: str | None  # the incarnation that is connected now
    answer: str | None  # the incarnation that answers at the member's address; "" if none does, None if unknown


def expected_address(claim: Claim, known: Knowledge) -> str:
    """Where the member would be if it had not moved, or "" if it is no member as far as this node can tell."""
    if known.connected is None and known.listed_at == claim.address:
        return claim.address  # a leader may have admitted the member there while this node was away
    may_have_joined = known.voters and claim.log_end > known.log_end  # while this node was away
    return known.seen_at or known.listed_at or (claim.listed_at if may_have_joined else "")


def decide_move(claim: Claim, known: Knowledge) -> Move:
    """Decide whether to listen to the newcomer."""
    address = expected_address(claim, known)
    if not address:
        # A node that is still joining knows no addresses. It may vote later, so it must not admit a copy.
        return Move.WAIT if claim.has_moved and not claim.is_vouched_for and not known.voters else Move.ADMIT
    has_same_address = claim.address == address
    is_in_place = has_same_address and claim.source in (parse_address(address)[0], known.source)
    is_other_connected = known.connected not in (None, claim.start)
    if is_other_connected:
        if not has_same_address:
            return Move.COPY
    elif known.admitted == claim.start or (is_in_place and not claim.is_forwarded):
        return Move.ADMIT  # the same process has reconnected, or this is an ordinary restart
    if known.answer is None:
        return Move.ASK
    if known.answer == claim.start:
        # Only one process can listen at an address. Any older connection is left over from a power failure.
        return Move.ADMIT
    if known.answer or is_other_connected:
        return Move.COPY
    if has_same_address and not claim.is_automatic:
        return Move.ASK  # nobody could reach the newcomer, as when a clone keeps its original's --advertise
    is_up_to_date = known.log_end >= claim.lacks
    is_newer = claim.log_end > known.log_end
    # If the newcomer's log lists its new address, a leader has admitted it. A clone would connect from elsewhere.
    is_listed = is_newer and claim.listed_at == claim.address and claim.source == parse_address(claim.address)[0]
    if is_up_to_date and (claim.is_vouched_for or (is_listed and not claim.is_forwarded)):
        return Move.ADMIT
    # The older log may still list a voter that is gone, or lack its replacement.
    voters = set(claim.voters if is_newer else known.voters)
    others = voters - {claim.id}
    if others and not (known.own_id in others and (known.has_leader_without or others.issubset(known.present))):
        return Move.WAIT
    released = others.intersection(claim.released_by)
    is_released = released == others or 2 * len(released) > len(voters)
    return Move.ADMIT if is_released and is_up_to_date else Move.RELEASE


class Moves:
    """Gathers the facts for `decide_move`. `callers` comes from contacts.py, `has_majority_without` from
    autopilot.py, and `is_address_lost` from own_address.py."""

    def __init__(
        self,
        identity: NodeIdentity,
        raft: Raft,
        peers: Peers,
        saved: SavedNetwork,
        settings: NodeSettings,
        callers: Callable[[], Collection[str]],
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
        self._callers = callers
        self._has_majority_without = has_majority_without
        self._now = peers.loop.now
        self._admitted: dict[str, str] = {}  # by member: the incarnation that this process last admitted
        self._asking: set[str] = set()
        # By member: the incarnation that answered at the member's address, and the time of the answer. The incarnation
        # is "" if nobody answered, and "unnamed" if the reply named none.
        self._answers: dict[str, tuple[str, float]] = {}
        # By member: the new address, the time of the first refusal, and the time when this entry expires.
        self._waiting: dict[str, tuple[str, float, float]] = {}
        self._releases: dict[str, list[int]] = {}  # by voter that has released this node: that voter's log end

    @property
    def _log_end(self) -> list[int]:
        return [self._raft.log.last_term, self._raft.log.last_index]

    def refused(self, id: str, reply: dict[str, Any]) -> None:
        """The member `id` has refused this node's introduction with `reply`."""
        if reply.get("move") == Move.RELEASE.value:
            self._releases[id] = _list_of(int, reply.get("log_end"))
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
            "forwarded": self._settings.port not in (0, parse_address(self._identity.address)[1]),
            "log_end": self._log_end,
            "voters": config.voters,
            "listed_at": member and member.address,
        }

    def judge(self, claim: Claim) -> Move:
        """Decide on a newcomer. If it isn't admitted, also find out who answers at the member's address."""
        known = self._knowledge(claim.id)
        move = decide_move(claim, known)
        _, answered_at = self._answers.get(claim.id, ("", -math.inf))
        address = expected_address(claim, known)
        if move is not Move.ADMIT and address and self._now() - answered_at >= ASK_EVERY_S:
            self._ask(claim.id, address)
        return move

    def _knowledge(self, id: str) -> Knowledge:
        raft = self._raft
        now = self._now()
        member = raft.config.member(id)
        connected = self._peers.introductions().get(id)
        answer, answered_at = self._answers.get(id, ("", -math.inf))
        follows_other = raft.leader not in (id, raft.id) and raft.hears_leader(now)
        return Knowledge(
            raft.id,
            self._log_end,
            raft.config.voters,
            present={raft.id, *self._callers()},
            has_leader_without=follows_other or self._has_majority_without(id),
            listed_at=member.address if member else "",
            seen_at=self._data.identity.seen.get(id, ("", ""))[1],
            source=self._saved.sources.get(id, ""),
            admitted=self._admitted.get(id),
            connected=None if connected is None else _start(connected),
            answer=answer if now - answered_at < 2 * TIMEOUT_S else None,
        )

    def address_of(self, id: str) -> str | None:
        """Where the member `id` was last admitted."""
        if seen := self._data.identity.seen.get(id):
            return seen[1]
        member = self._raft.config.member(id)
        return member.address if member else None

    def _ask(self, id: str, address: str) -> None:
        def on_reply(_: str, reply: dict[str, Any]) -> None:
            self._asking.remove(id)
            self._answers[id] = str(reply.get("start", "unnamed")) if reply else "", self._now()

        if id not in self._asking:
            self._asking.add(id)
            events = self._peers.events
            probe = {**events.introduction(id), "probe": True}
            inquire(self._peers.loop, address, events.encryption(id, ""), [probe], on_reply, self._peers.bind_host)

    def enforce(self, move: Move, claim: Claim) -> None:
        """Unless `move` is ADMIT, raise ShuttingDown, so that the newcomer tries again."""
        id = claim.id
        if move is Move.ADMIT:
            return
        address = expected_address(claim, self._knowledge(id))
        if not address:
            raise ShuttingDown("A member must accept this node's new address first.")
        if move is Move.ASK:
            raise ShuttingDown(f"It is checking which node answers at {address}.")
        if move is Move.RELEASE:  # the old address stays on record, so the move is still pending after a restart
            self._data.note({**self._data.identity.seen, id: (claim.start, address)})
        now = self._now()
        _, since, until = self._waiting.get(id, ("", now, now))
        self._waiting[id] = claim.address, since if now <= until else now, now + CALLER_S
        why = f"More voters must confirm that this node has left {address}."
        raise ShuttingDown(why, move=move.value, log_end=self._log_end)

    def remember(self, members: Collection[str]) -> dict[str, tuple[str, str]]:
        """Record where the connected `members` are. Returns the incarnation and address of each."""
        connected = {id: one for id, one in self._peers.introductions().items() if id in members and _start(one)}
        sources = {id: source for id, source in self._saved.sources.items() if id in members}
        for id, introduction in connected.items():
            self._admitted[id] = _start(introduction)
            self._answers.pop(id, None)
            self._waiting.pop(id, None)
            source = self._peers.ends_from(id).remote
            sources[id] = "" if source == parse_address(introduction["address"])[0] else source
        self._saved.set_sources(sources)
        return {id: (_start(one), one["address"]) for id, one in connected.items()}

    def pending(self) -> list[Member]:
        """The members whose moves are stuck, at their new addresses. This node may be one of them."""
        now = self._now()
        stuck = {id: at for id, (at, since, until) in self._waiting.items() if since + WARN_AFTER_S < now < until}
        if any(reply.get("move") for reply in self._peers.refusals().values()):
            stuck[self._raft.id] = self._identity.address
        return [replace(one, address=stuck[one.id]) for one in self._raft.config.members if one.id in stuck]

    def warnings(self) -> Iterator[str]:
        """A sentence for each pending move."""
        for member in self.pending():
            yield (
                f"{member.name} has restarted at a new address ({member.address}), and may be a copy. To accept it, "
                "start the other voters and the registry. If you can't, make sure that no other node will ever run on "
                "its data, and restart it once with --accept-new-address."
            )


def _list_of(kind: type, value: Any) -> list[Any]:
    """`value` if it is a list of that `kind`. Otherwise [], which sorts before the (term, index) of every entry."""
    return value if type(value) is list and all(type(part) is kind for part in value) else []


def _start(introduction: dict[str, Any]) -> str:
    return str((introduction.get("starts") or [""])[-1])
