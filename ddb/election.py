"""Elections: who campaigns, and who gets a vote.

A member that hears no leader for `election_timeout_s` holds a *pre-vote*: it asks the others whether it may campaign.
That changes no term and no vote (Raft dissertation §9.6). One of two strategies decides when to hold a pre-vote, how to
answer one, and when to campaign:

- `Bully` (Garcia-Molina 1982): the highest-ranking member that is alive goes first.
- `RandomTimeouts` (Raft §5.2): the member whose random timeout ends first goes first.

Campaigning is not winning. A majority must vote for the candidate, and `decide_vote` says who gets a vote. So a
strategy can cost time, but never safety: there is at most one leader in a term, and it has every committed entry.

The caller passes in the time and the random numbers, so a seed replays an election.
"""

from __future__ import annotations

import enum
import random
from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import ClassVar, Final

from ddb.protocol.messages import VoteRequest


class Vote(enum.Enum):
    """What a member does with a request for its vote."""

    GRANT = "grant"
    REFUSE = "refuse"
    IGNORE = "ignore"  # do not even take over the candidate's term


def decide_vote(
    request: VoteRequest, term: int, voted_for: str | None, last_entry: tuple[int, int], hears_leader: bool
) -> Vote:
    """What a member in `term` does with `request`. It has voted for `voted_for` in that term, and its log ends with
    `last_entry`: (term, index)."""
    if request.term > term and hears_leader and not request.transfer:
        # The leader is well. A member that can't hear it, because it was removed for example, must not unseat it by
        # asking for votes in ever higher terms (dissertation §4.2.3). In a transfer, the leader itself wants this.
        return Vote.IGNORE
    if request.term < term:
        return Vote.REFUSE  # the candidate is late: its election is over (§5.1)
    if request.term == term and voted_for not in (None, request.src):
        return Vote.REFUSE  # one vote a term, so that no two candidates get a majority (§5.2)
    if (request.last_term, request.last_index) < last_entry:
        # The candidate's log is less up to date, so it may lack committed entries. A majority has those, and every
        # other majority overlaps with it: somebody refuses (§5.4.1).
        return Vote.REFUSE
    return Vote.GRANT


Rank = tuple[int, int, str, str]
"""(last log term, last log index, name, id). A log with a higher rank is at least as up to date (§5.4.1)."""


class Move(enum.Enum):
    """What a strategy wants its member to do now."""

    PRE_VOTE = "pre-vote"  # ask every other voter whether this member may campaign
    REPEAT_PRE_VOTE = "repeat pre-vote"  # with the same id, so that a late answer to the first one still counts
    CAMPAIGN = "campaign"  # become a candidate in the next term


class Answer(enum.Enum):
    """The answer to a pre-vote."""

    LEADER = "leader"  # no: there is a leader
    ALIVE = "alive"  # no: the one that answers ranks higher
    YIELD = "yield"  # yes


@dataclass(frozen=True, slots=True)
class View:
    """What a strategy knows of its own member and of the others."""

    id: str
    rank: Rank
    voters: tuple[str, ...]
    reachable: frozenset[str]  # members to which there is a connection
    hears_leader: bool
    may_campaign: bool = True  # learners may not, nor members that could not serve as leader

    def is_quorum(self, ids: set[str]) -> bool:
        """Whether the voters among `ids` are a majority."""
        return 2 * len(ids.intersection(self.voters)) > len(self.voters)


class Election(ABC):
    """A strategy. It trusts a silent leader for at least `timeout_s`. `now` is a monotonic clock in seconds."""

    name: ClassVar[str]
    """What the option `--election` calls it."""

    ROUND_TIMEOUTS: Final = 3.0
    """After so many timeouts, the answers to a pre-vote are too old to be counted together."""

    STEPS: Final = 5
    """An election takes two saves and two round trips, and the waits of its rivals must differ by more than one."""

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        self.due_at = 0.0  # `tick` does nothing before this time
        self.save_s = 0.0  # how long this member's last save took
        self._round_trip_s = 0.0  # to a majority, if the strategy measures it
        self._timeout_s = timeout_s
        self._rng = rng
        self._pre_vote_at = 0.0
        self._answers: dict[str, Answer] = {}

    @property
    def _election_s(self) -> float:
        """How long to wait for the outcome of an election. If that were fixed, slow disks or long distances would let
        each election be overtaken by the next (§5.6)."""
        return max(self._timeout_s, self.STEPS * (self.save_s + self._round_trip_s))

    @abstractmethod
    def heard_leader(self, now: float) -> None:
        """The leader spoke: do nothing for a full timeout."""

    @abstractmethod
    def suspect_leader(self, now: float) -> None:
        """The connection to the leader broke: do not wait for the timeout."""

    @abstractmethod
    def tick(self, now: float, view: View) -> Move | None:
        """Time has passed."""

    @abstractmethod
    def on_pre_vote(self, now: float, view: View, rank: Rank) -> Answer:
        """A member with `rank` asks whether it may campaign."""

    @abstractmethod
    def on_pre_vote_reply(self, now: float, view: View, src: str, answer: Answer) -> Move | None:
        """`src` answered this member's latest pre-vote."""

    @abstractmethod
    def voted(self, now: float, candidate: str) -> None:
        """This member voted for `candidate`: give it time to win."""

    @abstractmethod
    def lost(self, now: float) -> None:
        """This member campaigned and did not win."""


class _Phase(enum.Enum):
    IDLE = "idle"
    PRE_VOTING = "pre-voting"
    WAITING = "waiting"  # for a higher-ranking member to win
    CAMPAIGNING = "campaigning"
    BACKING_OFF = "backing off"  # it campaigned and lost, so the others go first for one round


class Bully(Election):
    """The bully election: ask everybody, defer to a higher-ranking member that is alive, and otherwise campaign.

    The rank is the order in which voters judge logs, and only then the name. So the member that the others defer to is
    one that they would vote for.

    In the original algorithm, a highest member that answers but can't win blocks the election for ever, for example if
    its links work in one direction only. Three rules prevent that:

    - A member waits for another's victory for a limited time. If it waited in vain, it no longer defers to that member.
    - A candidate that did not win backs off for one round.
    - These waits are random. Otherwise members that wait for the same one would campaign and fail together.
    """

    name = "bully"

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        super().__init__(timeout_s, rng)
        self._phase = _Phase.IDLE
        self._awaited: set[str] = set()  # whose victory this member waits for
        self._failed: set[str] = set()  # whose victory it has waited for in vain since it last heard a leader

    def heard_leader(self, now: float) -> None:
        self._failed.clear()
        # A little randomness, or two members with the same timeout would ask in the same instant.
        self._enter(_Phase.IDLE, now + self._timeout_s * (1.0 + 0.1 * self._rng.random()))

    def suspect_leader(self, now: float) -> None:
        if self._phase is _Phase.IDLE:
            self.due_at = now

    def tick(self, now: float, view: View) -> Move | None:
        if now < self.due_at or not view.may_campaign:
            return None
        if self._phase is _Phase.PRE_VOTING and now < self._pre_vote_at + self.ROUND_TIMEOUTS * self._timeout_s:
            move = self._decide(now, view)
            if move is None and self._phase is _Phase.PRE_VOTING:
                self.due_at = now + self._timeout_s * (0.2 + 0.2 * self._rng.random())
                return Move.REPEAT_PRE_VOTE
            return move
        if self._phase is _Phase.CAMPAIGNING:
            self.lost(now)
            return None
        if self._phase is _Phase.WAITING:
            self._failed |= self._awaited
        self._enter(_Phase.PRE_VOTING, now + self._timeout_s / 5)
        self._pre_vote_at = now
        self._answers = {view.id: Answer.YIELD}
        return self._decide(now, view) or Move.PRE_VOTE

    def on_pre_vote(self, now: float, view: View, rank: Rank) -> Answer:
        if view.hears_leader:
            return Answer.LEADER
        if view.may_campaign and view.rank > rank and self._phase is not _Phase.BACKING_OFF:
            if self._phase is _Phase.IDLE:
                self.due_at = now  # a member that outranks the one that asks holds an election of its own
            return Answer.ALIVE
        if self._phase in (_Phase.IDLE, _Phase.PRE_VOTING) and rank[3] not in self._failed:
            self._await(now, {rank[3]})
        return Answer.YIELD

    def on_pre_vote_reply(self, now: float, view: View, src: str, answer: Answer) -> Move | None:
        if self._phase is not _Phase.PRE_VOTING:
            return None
        self._answers[src] = answer
        return self._decide(now, view)

    def voted(self, now: float, candidate: str) -> None:
        self._await(now, {candidate})

    def lost(self, now: float) -> None:
        self._enter(_Phase.BACKING_OFF, now + self._election_s * (0.5 + 0.5 * self._rng.random()))

    def _decide(self, now: float, view: View) -> Move | None:
        """Campaign, defer, or wait for more answers."""
        answers = self._answers
        if Answer.LEADER in answers.values():
            # The leader is well, and only the connection to it is broken. Another pre-vote does no harm.
            self._enter(_Phase.IDLE, now + self._timeout_s / 8)
            return None
        if higher := {id for id, answer in answers.items() if answer is Answer.ALIVE} - self._failed:
            self._await(now, higher)
            return None
        all_answered = view.reachable.intersection(view.voters) <= answers.keys()
        time_is_up = now >= self._pre_vote_at + self._timeout_s / 5
        if view.is_quorum(set(answers)) and (all_answered or time_is_up):
            self._enter(_Phase.CAMPAIGNING, now + self._election_s)
            return Move.CAMPAIGN
        return None

    def _await(self, now: float, victors: set[str]) -> None:
        self._awaited = victors
        self._enter(_Phase.WAITING, now + self._election_s * (0.5 + 0.5 * self._rng.random()))

    def _enter(self, phase: _Phase, until: float) -> None:
        self._phase = phase
        self.due_at = until


class RandomTimeouts(Election):
    """Raft's own election, with pre-votes. Each timeout is drawn anew from [1, 2) times `timeout_s`, so that one member
    is usually far ahead of the others (§5.2)."""

    name = "raft"

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        super().__init__(timeout_s, rng)
        self._pre_voting = False

    def heard_leader(self, now: float) -> None:
        self._pre_voting = False
        self._round_trip_s = 0.0
        self.due_at = now + self._timeout_s * (1.0 + self._rng.random())

    def suspect_leader(self, now: float) -> None:
        if not self._pre_voting:  # random, too: members that lost the same leader should not all ask at once
            self.due_at = min(self.due_at, now + self._timeout_s / 10 * self._rng.random())

    def tick(self, now: float, view: View) -> Move | None:
        if now < self.due_at or not view.may_campaign:
            return None
        self.due_at = now + self._timeout_s / 4 * (1.0 + self._rng.random())
        if self._pre_voting and now < self._pre_vote_at + self.ROUND_TIMEOUTS * self._timeout_s:
            return Move.REPEAT_PRE_VOTE
        self._pre_voting = True
        self._pre_vote_at = now
        self._answers = {view.id: Answer.YIELD}
        return self._decide(now, view) or Move.PRE_VOTE

    def on_pre_vote(self, now: float, view: View, rank: Rank) -> Answer:
        if view.hears_leader:
            return Answer.LEADER
        return Answer.ALIVE if view.rank[:2] > rank[:2] else Answer.YIELD

    def on_pre_vote_reply(self, now: float, view: View, src: str, answer: Answer) -> Move | None:
        if not self._pre_voting:
            return None
        self._answers[src] = answer
        return self._decide(now, view)

    def voted(self, now: float, candidate: str) -> None:
        self._pre_voting = False
        self.due_at = now + self._election_s * (1.0 + self._rng.random())

    def lost(self, now: float) -> None:
        # The votes were split. The next timeout may be short, because a pre-vote changes no term.
        self.due_at = now + self._election_s / 2 * self._rng.random()

    def _decide(self, now: float, view: View) -> Move | None:
        if not view.is_quorum({id for id, answer in self._answers.items() if answer is Answer.YIELD}):
            return None
        self._pre_voting = False
        self._round_trip_s = min(now - self._pre_vote_at, self._timeout_s)  # any more was a wait for a connection
        self.due_at = now + self._election_s / 2 * (1.0 + self._rng.random())
        return Move.CAMPAIGN


STRATEGIES: Final[dict[str, type[Election]]] = {strategy.name: strategy for strategy in (Bully, RandomTimeouts)}
"""By the name that `--election` and the cluster's first configuration give."""
