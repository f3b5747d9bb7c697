"""Elections: who campaigns, and who gets a vote.

A member that hears no leader for `election_timeout_s` holds a *pre-vote*: it asks the others whether it may campaign.
Asking raises nobody's term, and uses up no vote (Raft dissertation, "diss.", §9.6). One of two strategies decides when
to hold a pre-vote, how to answer one, and when to campaign:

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
    """A member's decision on a request for its vote."""

    GRANT = "grant"
    REFUSE_TERM = "term"  # the candidate's term is over
    REFUSE_VOTED = "voted"  # another candidate has this member's vote
    REFUSE_LOG = "log"  # the candidate's log is less up to date
    IGNORE = "ignore"  # send no reply, and do not adopt the candidate's term


def decide_vote(
    request: VoteRequest, term: int, voted_for: str | None, last_entry: tuple[int, int], hears_leader: bool
) -> Vote:
    """Decide whether a member votes for the candidate that sent `request` (RequestVote in Figure 2).

    The member is in `term`, and has voted for `voted_for` in that term. `last_entry` is the (term, index) of the last
    entry in its log.
    """
    if request.term > term and hears_leader and not request.transfer:
        # Ignore candidates while the leader is alive (diss. §4.2.3). Say C was removed, and never learnt of it. It gets
        # no more heartbeats. Without pre-votes, it would unseat the leader again and again by asking for votes in ever
        # higher terms. With them, this rule still stops a candidate that won its pre-vote just before the leader was
        # heard again. A transfer is the exception, because the leader itself has asked for that election.
        return Vote.IGNORE
    if request.term < term:
        # The candidate's term is over (§5.1). This member no longer knows whom it voted for in that term.
        return Vote.REFUSE_TERM
    if request.term == term and voted_for not in (None, request.src):
        # One vote in each term (§5.2). If B voted for both A and C, each would have two of the three votes and lead.
        return Vote.REFUSE_VOTED
    if (request.last_term, request.last_index) < last_entry:
        # The candidate's log is less up to date, so it may lack committed entries (§5.4.1). Say A and B have committed
        # entry 5, C lacks it, and A crashes. If B voted for C, C would lead and overwrite entry 5. The term counts
        # before the length, because a long log may just hold entries that a deposed leader never committed.
        return Vote.REFUSE_LOG
    return Vote.GRANT


Rank = tuple[int, int, str, str]
"""A member's place in the bully's order: (term of its last entry, index of its last entry, name, id). The log comes
first, so a member with a higher rank has a log that is at least as up to date (§5.4.1)."""

CATCHING_UP: Final = " "
"""A member that is still applying its log puts this before its name in its rank. As the leader, it would keep clients
waiting. A space sorts before every name, so each member that is ready and has the same log outranks it."""


def is_catching_up(rank: Rank) -> bool:
    """Whether the member with `rank` has a backlog of committed entries to apply."""
    return rank[2].startswith(CATCHING_UP)


class Move(enum.Enum):
    """The action that a strategy asks its member to take now."""

    PRE_VOTE = "pre-vote"  # ask every other voter whether this member may campaign
    REPEAT_PRE_VOTE = "repeat pre-vote"  # ask again under the same id, so that late answers still count
    CAMPAIGN = "campaign"  # become a candidate in the next term


class Answer(enum.Enum):
    """The answer to a pre-vote."""

    LEADER = "leader"  # no: I still hear a leader
    ALIVE = "alive"  # no: I rank higher than you
    YIELD = "yield"  # yes: go ahead


@dataclass(frozen=True, slots=True)
class View:
    """The facts about its own member and the others on which a strategy decides."""

    id: str
    rank: Rank
    voters: tuple[str, ...]
    reachable: frozenset[str]  # members to which there is a connection
    hears_leader: bool
    may_campaign: bool = True  # False for a learner, and for a member that could not serve as leader

    def is_quorum(self, ids: set[str]) -> bool:
        """Whether the voters among `ids` are a majority."""
        return 2 * len(ids.intersection(self.voters)) > len(self.voters)


class Election(ABC):
    """A strategy that decides when its member campaigns.

    It waits at least `timeout_s` for a leader that has fallen silent. `now` is a monotonic clock in seconds.
    """

    name: ClassVar[str]
    """The value of the option `--election` that selects this strategy."""

    PRE_VOTE_TIMEOUTS_MAX: Final = 3.0
    """A pre-vote that is undecided after this many election timeouts starts afresh, because its answers are stale."""

    OUTCOME_STEPS: Final = 5
    """How many steps to allow for an election, where a step is one save plus one round trip. The election itself takes
    two: the candidate saves its vote and asks, then each voter saves its vote and answers. The rest lets the random
    waits of rivals differ by more than a step, so that they don't campaign together."""

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        self.due_at = 0.0  # `tick` does nothing before this time
        self.save_s = 0.0  # how long this member's last save took
        self._round_trip_s = 0.0  # how long a majority took to answer the pre-vote; only `RandomTimeouts` measures it
        self._timeout_s = timeout_s
        self._rng = rng
        self._pre_vote_at = 0.0  # when the latest pre-vote began
        self._answers: dict[str, Answer] = {}  # the answers to that pre-vote, by member id

    @property
    def _outcome_wait_s(self) -> float:
        """How long to wait for the outcome of an election. The wait grows with slow disks and long distances. If it
        were shorter than an election takes, each election would be cut short by the next, and none would end (§5.6)."""
        return max(self._timeout_s, self.OUTCOME_STEPS * (self.save_s + self._round_trip_s))

    @abstractmethod
    def heard_leader(self, now: float) -> None:
        """Restart the election timer, usually because a message from the leader has arrived."""

    @abstractmethod
    def suspect_leader(self, now: float) -> None:
        """The connection to the leader broke: do not wait for the timeout."""

    @abstractmethod
    def tick(self, now: float, view: View) -> Move | None:
        """Check the timer, and return the move that is due, if any."""

    @abstractmethod
    def on_pre_vote(self, now: float, view: View, rank: Rank) -> Answer:
        """Answer a member with `rank` that asks whether it may campaign."""

    @abstractmethod
    def on_pre_vote_reply(self, now: float, view: View, src: str, answer: Answer) -> Move | None:
        """Count the answer of `src` to this member's latest pre-vote, and return the move that follows, if any."""

    @abstractmethod
    def voted(self, now: float, candidate: str) -> None:
        """This member voted for `candidate`: give it time to win."""

    @abstractmethod
    def lost(self, now: float) -> None:
        """This member campaigned and did not win."""


class _Phase(enum.Enum):
    IDLE = "idle"  # the member follows a leader, or waits for its election timeout
    PRE_VOTING = "pre-voting"  # it collects answers to its pre-vote
    WAITING = "waiting"  # it gives another member time to win
    CAMPAIGNING = "campaigning"  # it collects votes
    BACKING_OFF = "backing off"  # it campaigned and lost, so the others go first for one round


class Bully(Election):
    """The bully election: ask everybody, defer to a higher-ranking member that is alive, and otherwise campaign.

    Members are ranked by how up to date their logs are, and only then by name. With names alone, A and B would defer to
    a C that has just returned with an old log, although neither may vote for it (§5.4.1).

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
        self._deferred_to: set[str] = set()  # the members that this one currently defers to
        self._failed_to_win: set[str] = set()  # members that it deferred to in vain since it last heard a leader

    def heard_leader(self, now: float) -> None:
        self._failed_to_win.clear()
        # A little randomness, or two members with the same timeout would ask in the same instant.
        self._enter(_Phase.IDLE, now + self._timeout_s * (1.0 + 0.1 * self._rng.random()))

    def suspect_leader(self, now: float) -> None:
        if self._phase is _Phase.IDLE:
            self.due_at = now

    def tick(self, now: float, view: View) -> Move | None:
        if now < self.due_at or not view.may_campaign:
            return None
        if self._phase is _Phase.PRE_VOTING and now < self._pre_vote_at + self.PRE_VOTE_TIMEOUTS_MAX * self._timeout_s:
            return self._continue_pre_vote(now, view)
        if self._phase is _Phase.CAMPAIGNING:  # no majority has voted for this member in time
            self.lost(now)
            return None
        if self._phase is _Phase.WAITING:
            # The member that this one deferred to has not won. Say C answers "alive", but its own requests reach
            # nobody. If A and B went on deferring to C, the cluster would never get a leader.
            self._failed_to_win |= self._deferred_to
        return self._start_pre_vote(now, view)

    def _start_pre_vote(self, now: float, view: View) -> Move:
        self._enter(_Phase.PRE_VOTING, now + self._timeout_s / 5)
        self._pre_vote_at = now
        self._answers = {view.id: Answer.YIELD}
        return self._decide(now, view) or Move.PRE_VOTE  # a single voter needs nobody's answer

    def _continue_pre_vote(self, now: float, view: View) -> Move | None:
        """Decide with the answers so far. If they are too few, ask again, because messages may have been lost."""
        move = self._decide(now, view)
        if move is None and self._phase is _Phase.PRE_VOTING:
            self.due_at = now + self._timeout_s * (0.2 + 0.2 * self._rng.random())
            return Move.REPEAT_PRE_VOTE
        return move

    def on_pre_vote(self, now: float, view: View, rank: Rank) -> Answer:
        if view.hears_leader:
            # Say only the link between the leader A and C is broken. If B let C campaign, C would enter a higher term,
            # and that term would unseat A when the link heals (diss. §9.6).
            return Answer.LEADER
        if view.may_campaign and view.rank > rank and self._phase is not _Phase.BACKING_OFF:
            # The bully's rule: a member that outranks the asker stops it, and holds an election of its own.
            if self._phase is _Phase.IDLE:
                self.due_at = now
            return Answer.ALIVE
        *_, asker = rank
        if self._phase in (_Phase.IDLE, _Phase.PRE_VOTING) and asker not in self._failed_to_win:
            self._defer_to(now, {asker})  # if this member campaigned as well, the two could split the votes
        return Answer.YIELD

    def on_pre_vote_reply(self, now: float, view: View, src: str, answer: Answer) -> Move | None:
        if self._phase is not _Phase.PRE_VOTING:
            return None
        self._answers[src] = answer
        return self._decide(now, view)

    def voted(self, now: float, candidate: str) -> None:
        self._defer_to(now, {candidate})

    def lost(self, now: float) -> None:
        self._enter(_Phase.BACKING_OFF, now + self._outcome_wait_s * (0.5 + 0.5 * self._rng.random()))

    def _decide(self, now: float, view: View) -> Move | None:
        """Decide from the answers so far whether to campaign, to defer to another member, or to wait for more."""
        answers = self._answers
        if Answer.LEADER in answers.values():
            # Another member still hears the leader, so don't campaign. Ask again soon: the leader may have just died
            # without that member noticing yet, and a pre-vote disturbs nobody.
            self._enter(_Phase.IDLE, now + self._timeout_s / 8)
            return None
        if higher := {id for id, answer in answers.items() if answer is Answer.ALIVE} - self._failed_to_win:
            self._defer_to(now, higher)
            return None
        # Without answers from a majority, a campaign would only raise the term (diss. §9.6). With them, still wait a
        # moment for the other connected voters, because one of those may rank higher.
        all_answered = view.reachable.intersection(view.voters) <= answers.keys()
        time_is_up = now >= self._pre_vote_at + self._timeout_s / 5
        if view.is_quorum(set(answers)) and (all_answered or time_is_up):
            self._enter(_Phase.CAMPAIGNING, now + self._outcome_wait_s)
            return Move.CAMPAIGN
        return None

    def _defer_to(self, now: float, members: set[str]) -> None:
        """Give `members` a limited, random time to win an election."""
        self._deferred_to = members
        self._enter(_Phase.WAITING, now + self._outcome_wait_s * (0.5 + 0.5 * self._rng.random()))

    def _enter(self, phase: _Phase, until: float) -> None:
        self._phase = phase
        self.due_at = until


class RandomTimeouts(Election):
    """Raft's own election, with pre-votes. Each timeout is drawn anew from [1, 2) times `timeout_s`, so that one member
    usually wins before the others time out (§5.2). With equal timeouts, A, B and C would campaign at the same moment,
    each vote for itself, and split the votes again in every term."""

    name = "raft"

    def __init__(self, timeout_s: float, rng: random.Random) -> None:
        super().__init__(timeout_s, rng)
        self._pre_voting = False
        self._has_objected = False  # to a member that is catching up, since the last leader

    def heard_leader(self, now: float) -> None:
        self._pre_voting = self._has_objected = False
        self._round_trip_s = 0.0
        self.due_at = now + self._timeout_s * (1.0 + self._rng.random())

    def suspect_leader(self, now: float) -> None:
        if not self._pre_voting:
            # All followers notice a killed leader at the same moment, so even this short wait must be random.
            self.due_at = min(self.due_at, now + self._timeout_s / 10 * self._rng.random())

    def tick(self, now: float, view: View) -> Move | None:
        if now < self.due_at or not view.may_campaign:
            return None
        self.due_at = now + self._timeout_s / 4 * (1.0 + self._rng.random())
        if self._pre_voting and now < self._pre_vote_at + self.PRE_VOTE_TIMEOUTS_MAX * self._timeout_s:
            return Move.REPEAT_PRE_VOTE
        self._pre_voting = True
        self._pre_vote_at = now
        self._answers = {view.id: Answer.YIELD}
        return self._decide(now, view) or Move.PRE_VOTE

    def on_pre_vote(self, now: float, view: View, rank: Rank) -> Answer:
        if view.hears_leader:
            return Answer.LEADER
        is_readier = view.rank[:2] == rank[:2] and is_catching_up(rank) and not is_catching_up(view.rank)
        if is_readier and view.may_campaign and not self._has_objected:
            # Beyond the paper: this member could serve clients sooner. It objects only once, in case it can't win.
            self._has_objected = True
            self.suspect_leader(now)
            return Answer.ALIVE
        # Say yes if the asker's log is up to date enough for a real vote (diss. §9.6). The first two fields of a rank
        # are the term and index of the last entry.
        return Answer.ALIVE if view.rank[:2] > rank[:2] else Answer.YIELD

    def on_pre_vote_reply(self, now: float, view: View, src: str, answer: Answer) -> Move | None:
        if not self._pre_voting:
            return None
        self._answers[src] = answer
        return self._decide(now, view)

    def voted(self, now: float, candidate: str) -> None:
        self._pre_voting = False
        self.due_at = now + self._outcome_wait_s * (1.0 + self._rng.random())

    def lost(self, now: float) -> None:
        # The votes were probably split. Trying again soon does no harm, because the next attempt begins with a
        # pre-vote, which fails if a rival has won.
        self.due_at = now + self._outcome_wait_s / 2 * self._rng.random()

    def _decide(self, now: float, view: View) -> Move | None:
        """Campaign if a majority has said yes to the pre-vote."""
        if not view.is_quorum({id for id, answer in self._answers.items() if answer is Answer.YIELD}):
            return None
        self._pre_voting = False
        # The measurement is capped, because a pre-vote that took longer than a timeout was waiting for a connection.
        self._round_trip_s = min(now - self._pre_vote_at, self._timeout_s)
        self.due_at = now + self._outcome_wait_s / 2 * (1.0 + self._rng.random())
        return Move.CAMPAIGN


STRATEGIES: Final[dict[str, type[Election]]] = {strategy.name: strategy for strategy in (Bully, RandomTimeouts)}
"""The strategies by name. `--election` chooses one when a cluster is founded, and its configuration records it."""
