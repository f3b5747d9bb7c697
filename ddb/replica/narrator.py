"""Logs elections, changes of membership and catching up in plain sentences, for a reader who doesn't know Raft.

Raft reports each step of an election as it happens (`RaftEvents`). `tick` finds the rest by comparing the member's
state with the previous one, so writes cause no work here.

Invariants:
- The narrator changes nothing and decides nothing. It says only what its own member knows.
- Old entries are not news: a member reports changes of membership only while it is up to date.
- A lasting fault is reported once, and a recurring one at most REPEATS_MAX times in REPEAT_PERIOD_S.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Callable, Collection
from typing import Final

from ddb.election import CATCHING_UP, Answer, Bully, Move, Rank, View, Vote, is_catching_up
from ddb.protocol.messages import Configuration, Member, VoteReply, VoteRequest
from ddb.raft import Raft
from ddb.raft_state import RaftEvents
from ddb.util.plural import listed
from ddb.util.terminal import plainly

log = logging.getLogger(__name__)

ABSENT_TIMEOUTS: Final = 4  # a member is out of date, or silent, after this many election timeouts
RETRY_TIMEOUTS: Final = 8  # a step that recurs in the same term within this many election timeouts is only a retry
REPEATS_MAX: Final = 5
REPEAT_PERIOD_S: Final = 600.0
_NUMBER: Final = re.compile(r" \d+\b")


class Narrator(RaftEvents):
    """Logs what the member `raft` does, and why."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self._absent_s = ABSENT_TIMEOUTS * raft.timing.election_timeout_s
        self._now = 0.0  # the time of the last tick
        self._repeats = _Repeats(RETRY_TIMEOUTS * raft.timing.election_timeout_s)
        self._followed: tuple[int, str | None] | None = None  # the term and leader that were last reported
        self._asked_at = 0.0  # when the latest pre-vote began
        self._answers: dict[str, Answer] = {}  # the answers to it, by member id
        self._outranked: dict[str, str] = {}  # whom this member told to wait since it last had a leader, and why
        self._why_first = ""  # why this member, and no other, became a candidate
        self._config: Configuration | None = None  # the last one reported; None while this member is out of date
        self._was_voter = raft.id in raft.config.voters
        self._had_index = raft.log.last_index  # the end of the log when this member was last up to date
        self._got_snapshot = False  # whether it has installed a snapshot since then
        self._silent: set[str] = set()  # the members that this leader has reported as silent
        # For the record of recent events (tracing/event_monitor.py):
        self.on_membership: Callable[[float, Member, str], None] = lambda at, member, sentence: None
        self.handover_term = 0  # the latest term whose election a leader asked for
        self.paused_at = float("-inf")  # when this process last resumed after a pause
        self.unanswered = ""  # the names of the voters whose silence prevents an election

    # --- who notices, and who goes first ------------------------------------------------------------------------

    def lost_leader(self, leader: str) -> None:
        self._followed = None
        self._say(f"lost its connection to the leader {self._name(leader)}.")

    def _notice_silence(self, view: View) -> None:
        raft = self._raft
        if raft.leader is not None and not view.hears_leader:
            self._followed = None
            timeout_s = raft.timing.election_timeout_s
            self._say(f"has not heard from the leader {self._name(raft.leader)} for {timeout_s:g} s.")

    def asking(self, move: Move, view: View, now: float) -> None:
        if move is Move.PRE_VOTE:
            self._asked_at = now
            self._answers = {}
            self._notice_silence(view)
            self._say(f"is asking {self._names(set(view.voters) - {view.id})} whether it can run for leader.")
            return
        present = {view.id, *self._answers}
        if now - self._asked_at > self._raft.timing.election_timeout_s and not view.is_quorum(present):
            missing = self.unanswered = self._names(set(view.voters) - present)
            self._say(f"got no response from {missing}. An election requires a majority of the voters; retrying.")

    def answering(self, asker: Rank, answer: Answer, view: View) -> None:
        *_, name, id = asker
        name = name.removeprefix(CATCHING_UP)
        self._notice_silence(view)
        if answer is Answer.LEADER:
            leader = self._raft.leader
            why = (
                "it still considers itself the leader"
                if leader == view.id
                else f"it is still in contact with the leader {self._name(leader)}"
            )
            self._say(f"told {name} that no election is needed: {why}.")
        elif answer is Answer.ALIVE:
            self._outranked[id] = _difference(view.rank, asker)
            plain = f"will run for leader instead of {name}, {_advantage(view.rank, asker)}."
            self._say(f"told {name} to wait: {self._outranked[id]}.", plain=plain)
        elif not isinstance(self._raft.election, Bully):
            self._say(f"agreed to let {name} run for leader: {name}'s log is at least as up to date as its own.")
        elif asker > view.rank:
            plain = f"is letting {name} run for leader, {_advantage(asker, view.rank)}."
            self._say(f"deferred to {name}: {_difference(asker, view.rank)}.", plain=plain)
        else:
            why = "has just lost an election" if view.may_campaign else "can't lead right now"
            self._say(f"ranks higher than {name} but {why}, so it deferred to {name}.")

    def answered(self, voter: str, answer: Answer) -> None:
        self._answers[voter] = answer
        if self._raft.hears_leader(self._now):
            return  # the answer is late, and the election is over
        name = self._name(voter)
        if answer is Answer.LEADER:
            self._say(f"learned from {name} that the leader is still alive.")
        elif answer is Answer.ALIVE:
            why = "ranks higher" if isinstance(self._raft.election, Bully) else "is further ahead"
            self._say(f"was told to wait by {name}, which {why}.")

    # --- who votes, and who wins --------------------------------------------------------------------------------

    def campaigning(self, transfer: bool) -> None:
        raft = self._raft
        if transfer:
            self.handover_term = raft.term
            self._why_first = "The previous leader chose it as its successor."
        elif not isinstance(raft.election, Bully):
            self._why_first = "It ran because its random timeout expired; node names do not affect the result."
        elif higher := [id for id, answer in self._answers.items() if answer is Answer.ALIVE]:
            self._why_first = f"It had deferred to {self._names(higher)}, which didn't win in time."
        else:
            # An answer carries no rank, so this member knows only the ranks of those that asked it.
            known = [f"It outranks {self._name(id)}: {why}." for id, why in self._outranked.items()]
            self._why_first = (
                " ".join(known)
                or "No voter claimed a higher rank (the newest log ranks highest, and names break ties)."
            )
        if raft.config.voters != (raft.id,):
            asked = " at the leader's request" if transfer else ""
            self._say(f"is running for leader in term {raft.term}{asked}.")

    def voting(self, request: VoteRequest, vote: Vote) -> None:
        raft = self._raft
        why = {
            Vote.GRANT: "the leader chose it as its successor"
            if request.transfer
            else "the candidate's log is up to date, and this node has not voted for another candidate",
            Vote.IGNORE: f"the leader {self._name(raft.leader)} is alive",
            Vote.REFUSE_TERM: "a newer term has started",
            Vote.REFUSE_VOTED: f"it has already voted for {self._name(raft.vote)}",
            Vote.REFUSE_LOG: "its own log is newer, so the candidate may be missing writes",
        }[vote]
        verb = "voted" if vote is Vote.GRANT else "refused to vote"
        choice = f"{verb} for {self._name(request.src)} in term {request.term}"
        if request.transfer:
            self.handover_term = request.term
        is_handover = vote is Vote.GRANT and request.transfer
        self._say(f"{choice}: {why}.", plain=f"{choice} as part of a planned handover." if is_handover else "")

    def refused(self, reply: VoteReply) -> None:
        self._say(f"was denied a vote by {self._name(reply.src)} in term {reply.term}.")

    def elected(self, votes: Collection[str]) -> None:
        raft = self._raft
        self._silent.clear()
        if raft.config.voters == (raft.id,):
            plain = f"is the only voter, so it became the leader and now leads term {raft.term}."
            self._say(f"leads term {raft.term}, because it is the only voter.", plain=plain)
        else:
            count = f"{len(votes)} of {len(raft.config.voters)} votes ({self._names(votes)})"
            plain = f"was elected leader with {count} and now leads term {raft.term}."
            self._say(f"wins with {count}, and leads term {raft.term}. {self._why_first}", plain=plain)

    def handing_over(self, successor: str) -> None:
        self._say(f"asked {self._name(successor)} to take over as leader.")

    def deposed(self) -> None:
        self._say(f"stepped down because an election was started for term {self._raft.term}.")

    def lost_majority(self, was_paused: bool) -> None:
        why = "its process was paused" if was_paused else "it lost contact with a majority of the voters"
        self._say(f"stepped down because {why}. The other nodes may elect a new leader.")

    # --- who follows, and who catches up ------------------------------------------------------------------------

    def tick(self, now: float, lag_s: float) -> None:
        """Report what has changed since the last tick. This member has all writes that are older than `lag_s`."""
        raft = self._raft
        was_paused = now - self._now >= raft.timing.election_timeout_s  # if so, everybody seems silent
        self._now = now
        if was_paused:
            self.paused_at = now
        if self._followed != (raft.term, raft.leader) and raft.hears_leader(now):
            self._notice_leader()
        if raft.leader == raft.id and not was_paused:
            self._notice_followers(now)
        if lag_s > self._absent_s and (was_paused or not raft.has_committed_in_term):
            self._config = None
            return
        if self._config is None:
            self._notice_caught_up()
        elif self._config is not raft.config:
            self._notice_members(self._config)
        self._had_index = raft.log.last_index
        self._got_snapshot = False

    def _notice_leader(self) -> None:
        raft = self._raft
        self._outranked.clear()
        self.unanswered = ""
        if leader := raft.config.member(raft.leader or ""):  # a new member must first learn the name from the log
            self._followed = (raft.term, leader.id)
            if leader.id != raft.id:
                self._say(f"is now following {leader.name}, the leader of term {raft.term}.")

    def _notice_followers(self, now: float) -> None:
        for id, progress in self._raft.progress.items():
            is_silent = now - progress.heard_at > self._absent_s
            if is_silent and id not in self._silent:
                self._silent.add(id)
                self._say(
                    f"has had no response from {self._name(id)} for {self._absent_s:g} s and is continuing without it."
                )
            elif not is_silent and id in self._silent:
                self._silent.remove(id)
                self._say(f"regained contact with {self._name(id)} and is sending it any writes it missed.")

    def sending_snapshot(self, peer: str) -> None:
        """This leader begins to send its snapshot to `peer`."""
        self._say(f"is sending {self._name(peer)} a full snapshot because the log alone can't bring it up to date.")

    def installed_snapshot(self) -> None:
        """The leader's snapshot has replaced this member's state."""
        self._got_snapshot = True
        self._config = None

    def _notice_caught_up(self) -> None:
        raft = self._raft
        config = self._config = raft.config_at(raft.commit)
        if raft.leader != raft.id and raft.commit > self._had_index:
            source = "snapshot" if self._got_snapshot else "log"
            self._say(f"caught up from revision {self._had_index} to {raft.commit} using the leader's {source}.")
        if member := config.member(raft.id):
            if not member.voter:
                self._say(f"is a learner. {_why_no_vote(config)}")
            elif not self._was_voter and raft.leader != raft.id:
                self._say(f"is a voter. {_voters(config)}")
            self._was_voter = member.voter

    # --- who joins, and who is forgotten ------------------------------------------------------------------------

    def _notice_members(self, before: Configuration) -> None:
        raft = self._raft
        config = self._config = raft.config_at(raft.commit)  # a newer one may still be undone
        self._was_voter = raft.id in config.voters
        for member in config.members:
            old = before.member(member.id)
            if member.voter and not (old and old.voter):
                self._say(f"is up to date and was promoted to voter. {_voters(config)}", member)
            elif old is None:
                self._say(f"joined as a learner. {_why_no_vote(config)}", member)
            elif old.voter and not member.voter:
                self._say(f"is no longer a voter but remains a member. {_voters(config)}", member)
        for member in before.members:
            if config.member(member.id) is None:
                self._silent.discard(member.id)
                if member.id in config.removed:
                    self._say(f"was removed on request. {_voters(config)}", member)
                else:
                    self._say(
                        f"was dropped from the cluster because it stopped responding. It can rejoin. {_voters(config)}",
                        member,
                    )

    # --- words --------------------------------------------------------------------------------------------------

    def _name(self, id: str | None) -> str:
        member = self._raft.config.member(id or "")
        return member.name if member else "(not a known member)"

    def _names(self, ids: Collection[str]) -> str:
        return listed([self._name(id) for id in ids])

    def _say(self, predicate: str, subject: Member | None = None, plain: str = "") -> None:
        """Log a sentence about this member, or about the membership of `subject`. `plain` is for a terminal."""
        sentence = f"{(subject or self._raft).name} {predicate}"
        if subject is not None:
            self.on_membership(self._now, subject, f"{subject.name} {predicate.partition('. ')[0]}")
        if line := self._repeats.filter(sentence, self._raft.term, self._now):
            log.info("%s", line, extra=plainly(line.replace(predicate, plain or predicate)))


class _Repeats:
    """Keeps repeated sentences out of the log. Each has its own limit, so a flapping link can't hide other news."""

    def __init__(self, retry_s: float) -> None:
        self._retry_s = retry_s
        self._recent: dict[tuple[str, int], float] = {}  # when each sentence last came up, logged or not, in a term
        self._counts = Counter[str]()  # how often each was logged in this period, whatever its numbers
        self._period_ends_at = float("-inf")

    def filter(self, sentence: str, term: int, now: float) -> str | None:
        """The line to log for `sentence`, if any."""
        self._recent = {key: at for key, at in self._recent.items() if now - at < self._retry_s}
        is_retry = (sentence, term) in self._recent
        self._recent[sentence, term] = now
        if is_retry:
            return None
        if now >= self._period_ends_at:
            self._period_ends_at = now + REPEAT_PERIOD_S
            self._counts.clear()
        kind = _NUMBER.sub("", sentence)
        self._counts[kind] += 1
        if self._counts[kind] == REPEATS_MAX:
            return f"{sentence} (Suppressing repeats of this line for {self._period_ends_at - now:.0f} s.)"
        return sentence if self._counts[kind] < REPEATS_MAX else None


def _difference(higher: Rank, lower: Rank) -> str:
    """The first field in which two ranks differ, in words."""
    term, index, name, _ = higher
    other_term, other_index, other_name, _ = lower
    name, other_name = name.removeprefix(CATCHING_UP), other_name.removeprefix(CATCHING_UP)
    if term != other_term:
        return f"{name}'s log is newer (it ends in term {term}, and {other_name}'s in term {other_term})"
    if index != other_index:
        return f"{name}'s log is newer (it ends at revision {index}, and {other_name}'s at {other_index})"
    if is_catching_up(lower) != is_catching_up(higher):
        return f"their logs are equal, and {other_name} is still applying its log"
    if name != other_name:
        return f"their logs are equal, and the name {name} sorts after {other_name}"
    return "their logs and names are equal, so their ids break the tie"


def _advantage(higher: Rank, lower: Rank) -> str:
    """A shorter form of `_difference`, for a terminal."""
    if higher[:2] != lower[:2]:
        return f"because {higher[2].removeprefix(CATCHING_UP)} has newer data"
    if is_catching_up(lower) != is_catching_up(higher):
        return f"because {lower[2].removeprefix(CATCHING_UP)} is still catching up"
    return "because both have the same data and ties are broken by name"


def _why_no_vote(config: Configuration) -> str:
    """Explain why a learner of `config` has no vote yet. cluster/voters.py decides when it gets one."""
    if len(config.members) == 2:
        why = "two voters can't survive a failure, so the cluster waits briefly for a third node"
    elif len(config.voters) % 2 == 1 and len(config.members) == len(config.voters) + 1:
        why = "an even number of voters adds no fault tolerance, so it remains a spare until a node joins or fails"
    else:
        why = "the leader adds voters one at a time, once they are up to date"
    return f"It replicates the data but doesn't vote yet: {why}."


def _voters(config: Configuration) -> str:
    return f"Voters: {listed([member.name for member in config.members if member.voter])}."
