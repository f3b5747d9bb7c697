"""Consensus: Raft, by the paper (Ongaro & Ousterhout 2014) and the dissertation (Ongaro 2014, "diss.").

`Raft` does no input or output. Every input is a method call: a message (`step`), the time (`tick`), a client's write
(`propose`), a finished save (`saved`). `ready` returns the work that follows from them. The caller does it in this
order: send, save, apply, answer. Messages that depend on the save are sent after it.

Read `step` first, then `_campaign` and `_on_append`. `election.py` decides who campaigns and who gets a vote.
`replication.py` has the work of a leader. In the examples, A, B and C are the three voters of a cluster.

Invariants:
- A term has at most one leader, because a member votes once in a term (§5.2).
- If two logs have an entry with the same index and term, they are equal up to it (§5.3).
- A leader has every committed entry, because voters refuse a candidate that may lack one (§5.4).
- A vote, a term and an acknowledgement are on disk before they are sent (Figure 2).

Unlike in the paper, entries are appended, sent and committed in whole batches (`protocol/messages.py`). A first reading
can skip all that is marked "beyond the paper", and all that deals with slow disks or corrupt data. The largest addition
is in `raft_losses.py`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from ddb.config import Bounds, Timing
from ddb.election import CATCHING_UP, Answer, Election, Move, View, Vote, decide_vote
from ddb.errors import BadRequest, NoLeader, Overloaded, invariant
from ddb.protocol import codec
from ddb.protocol.grammar import Command
from ddb.protocol.messages import (
    NOOP,
    Append,
    AppendReply,
    Batch,
    Configuration,
    ElectionReply,
    ElectionRequest,
    HardState,
    InstallSnapshot,
    RaftMessage,
    ReadReply,
    ReadRequest,
    Role,
    SnapshotReply,
    SnapshotRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from ddb.raft_losses import LossDetector
from ddb.raft_state import RaftEvents, RaftState, Ready
from ddb.raftlog import RaftLog
from ddb.replication import Leadership, Progress

NOTHING: Final = Ready()
"""The shared empty `Ready`. Never mutate it."""

_FROM_LEADERS: Final = (Append, InstallSnapshot, TimeoutNow)

UNSAVED_BATCHES_MAX: Final = 1000
"""A leader takes no more writes when its own disk lags this many batches behind (`Raft.unsaved`). The
followers can commit without that disk, so unsaved batches would otherwise fill the leader's memory."""

TERM_LEAP_MAX: Final = 1 << 40
"""A message whose term is further ahead than this is refused. Real elections never get that far, and adopting a forged
term near the largest allowed number would leave no terms for later elections."""


class Raft(RaftState):
    """One member's part in the consensus.

    `log` and `hard_state` were read from the member's disk. `applied` is the index of its snapshot, and `config` the
    configuration at that index. `now` is a monotonic clock in seconds. `first_pre_vote_id` should differ at each start,
    so that a late answer to a pre-vote from before the restart is not counted for a new one. As the leader,
    this member raises the cluster to the feature level `level_min`.
    """

    def __init__(
        self,
        id: str,
        name: str,
        log: RaftLog,
        hard_state: HardState,
        config: Configuration,
        election: Election,
        now: float,
        applied: int = 0,
        timing: Timing | None = None,
        bounds: Bounds | None = None,
        first_pre_vote_id: int = 0,
        level_min: int = 1,
    ) -> None:
        super().__init__(id, log, hard_state, config, applied, timing or Timing(), bounds or Bounds())
        self.name = name
        self.election = election
        self._level_min = level_min
        self.events = RaftEvents()
        self.vote = hard_state.vote  # votedFor in Figure 2 of the paper
        self._last_applied = self.commit  # lastApplied in Figure 2; an entry counts as soon as `ready` hands it out
        self._last_hard_state = hard_state  # the term and vote that `ready` last handed out for saving
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.losses = LossDetector(name, log, hard_state.commit)
        self.may_campaign = True  # False while this member could not serve as leader, as with a full disk
        self.may_apply = True  # False while committed entries must wait, because there is no memory for their changes
        self._commit_at_tick = self.known_commit
        self._is_catching_up = self._last_applied < self._commit_at_tick
        self._connected: set[str] = set()
        self.heard_leader_at = float("-inf")
        self._ticked_at = now
        self._ran_at = now  # the last tick, or the last sign of life during long work
        self._pre_vote_id = first_pre_vote_id  # numbers this member's pre-votes; only answers to the latest one count
        # The voters that granted or refused this candidate their vote. In a set, a duplicated reply counts once.
        self._votes: set[str] = set()
        self._refusals: set[str] = set()
        self._leadership: Leadership | None = None  # None unless this member leads
        self._pending_ack: AppendReply | None = None  # acknowledges all entries received since the last `ready`
        election.heard_leader(now)  # starts the election timer
        if self.config.voters == (id,):
            election.suspect_leader(now)  # the only voter need not wait for a leader, because nobody else could be one

    def __repr__(self) -> str:
        last = f"{self.log.last_index}@{self.log.last_term}"
        return f"{self.name}@{self.term} {self.role_shown.value} last={last} commit={self.commit}"

    # --- what others may ask ------------------------------------------------------------------------------------

    @property
    def role_shown(self) -> Role:
        """The role as logs and `status` show it: a follower without a vote is called a learner."""
        if self.role is Role.FOLLOWER and self.id not in self.config.voters:
            return Role.LEARNER
        return self.role

    def hears_leader(self, now: float) -> bool:
        """Whether this member leads, or has had a message from its leader within the election timeout."""
        if self.role is Role.LEADER:
            return True
        return self.leader is not None and now - self.heard_leader_at < self.timing.election_timeout_s

    def is_in_touch(self, since: float) -> bool:
        """Whether this member has heard from its leader after `since`, or from a majority if it leads."""
        if self._leadership is not None:
            return self._leadership.may_be_followed(since)
        return self.leader is not None and self.heard_leader_at > since

    @property
    def accepts_writes(self) -> bool:
        """Whether this member leads and can take a write now. Writes must wait during a transfer of the leadership,
        and while too many batches are uncommitted or unsaved (backpressure)."""
        if self.role is not Role.LEADER or self.transfer_to is not None:
            return False
        under_way = self.log.count_after(self.commit)
        return under_way < self.bounds.batches_in_flight_max and self.unsaved < UNSAVED_BATCHES_MAX

    @property
    def unsaved(self) -> int:
        """How many batches this member has not saved yet, or 0 if it has saved all committed ones. A batch counts once,
        and once more for each 128 KiB of its size. A high number suggests that the disk hangs."""
        if self.durable >= self.commit:
            return 0
        return sum([1 + (len(batch.data) >> 17) for batch in self.log.batches(self.durable)])

    @property
    def awaits_save(self) -> bool:
        """Whether the event loop must be woken as soon as a save ends. That is unnecessary at a leader whose new
        entries no follower has acknowledged yet: it can't commit them before an acknowledgement wakes it anyway."""
        return self._leadership is None or self._leadership.needs_own_save

    @property
    def known_commit(self) -> int:
        """The highest index that this member has ever known to be committed. After a restart this can be ahead of
        `commit`, which begins again at the snapshot."""
        return self.losses.known_commit(self.commit)

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this member leads and has committed an entry of its own term. Only then is its commit index sure to
        cover all that earlier leaders committed (§8)."""
        return self._leadership is not None and self._leadership.has_committed

    @property
    def progress(self) -> Mapping[str, Progress]:
        """The leader's record of each other member, by id. Empty if this member does not lead."""
        return self._leadership.progress if self._leadership is not None else {}

    @property
    def transfer_to(self) -> str | None:
        """The member to which this leader is transferring the leadership, or None."""
        return self._leadership.transfer_to if self._leadership is not None else None

    # --- messages and terms (§5.1) ------------------------------------------------------------------------------

    def step(self, m: RaftMessage, now: float) -> None:
        """Handle a message from another member: first compare the terms, then act on its type.

        Raises BadRequest, and changes nothing, if no correct member could have sent the message.
        """
        if type(m) is ElectionRequest:  # a pre-vote is only a question: don't adopt its term (diss. §9.6)
            self._on_election_request(m, now)
            return
        if (m.term > self.term or type(m) in _FROM_LEADERS) and not self._admits(m, now):  # beyond the paper
            return
        if type(m) is VoteRequest:  # compares the terms itself, because it does not always adopt a higher one
            self._on_vote_request(m, now)
            return

        if m.term > self.term:
            # A higher term makes a follower of anybody (§5.1). Say A led term 1, and was cut off while B and C elected
            # B for term 2. Without this rule, A would go on acting as leader when the network heals.
            self._enter_term(m.term, now)
        elif m.term < self.term and type(m) is not ElectionReply:
            # A message of an older term is dropped (§5.1). If C still obeyed A, A could overwrite the entries that B
            # and C have committed since. An answer to a pre-vote counts whatever its term: a pre-vote does
            # not spread the asker's term, so a voter in an older one could never be heard.
            if type(m) is Append or type(m) is InstallSnapshot:  # tell the old leader the term, so that it steps down
                self.send(AppendReply(self.id, m.src, self.term, False, 0, 0), durable=True)
            return

        if type(m) is Append:
            self._on_append(m, now)
        elif type(m) is AppendReply and self._leadership is not None:
            self._leadership.on_append_reply(m, now)
            self._leave_if_removed()
        elif type(m) is VoteReply:
            self._on_vote_reply(m, now)
        elif type(m) is ElectionReply:
            self._on_election_reply(m, now)
        elif type(m) is TimeoutNow:
            self._on_timeout_now(now)
        elif type(m) is ReadRequest and self._leadership is not None:
            self._leadership.reads.ask(m.src, m.ticket)
        elif type(m) is ReadReply:
            self.read_confirmed(m.ticket, m.index)
        elif type(m) is InstallSnapshot:
            self._hear_leader(m.src, now)
            self.losses.check_snapshot(m, self.commit)  # beyond the paper
            self._out.chunks.append(m)
        elif type(m) is SnapshotRequest and self._leadership is not None:
            self._leadership.snapshot_requested(m.src)
        elif type(m) is SnapshotReply and self._leadership is not None:
            self._leadership.heard(m.src, now)
            self._out.chunks.append(m)

    def _admits(self, m: RaftMessage, now: float) -> bool:
        """Beyond the paper: whether to handle a message that could change this member's term, leader or log. False if
        its sender is ignored. Raises BadRequest if no correct member could have sent it."""
        if type(m) is Append and m.batches:
            _check_batches_in_order(m)
        if self.ignores(m.src, now):
            return False
        if m.term > self.term + TERM_LEAP_MAX:
            raise BadRequest(
                f"{m.src} sent term {m.term}, which is implausibly far ahead of the current term {self.term}"
            )
        return True

    def ignores(self, src: str, now: float) -> bool:
        """Whether to ignore `src` because it is not a member. A removed node must not unseat a healthy leader.

        A member that hears no leader ignores nobody. All the members that it knows may have been replaced while it was
        away, and then the real leader is a stranger to it.
        """
        if src == self.leader:
            return False
        return bool(self.config.members) and self.config.member(src) is None and self.hears_leader(now)

    def _enter_term(self, term: int, now: float) -> None:
        """Become a follower in the higher `term`, whose leader is not known yet (§5.1)."""
        was_leader = self.role is Role.LEADER
        self.term = term
        self.vote = None
        # The new leader may overwrite the old leader's last entries before they are saved. If their acknowledgement
        # were still sent, the old leader could commit entries that no disk but its own has.
        self._pending_ack = None
        self._step_down()
        if was_leader:
            self.election.heard_leader(now)  # a leader runs no election timer, so start one
            self.events.deposed()

    def _step_down(self) -> None:
        self.role = Role.FOLLOWER
        self.leader = None
        self._leadership = None

    def _hear_leader(self, leader: str, now: float) -> None:
        """Follow `leader`, which has sent a message in the current term, and restart the election timer (§5.2)."""
        invariant(self.role is not Role.LEADER, "one leader a term (§5.2, Election Safety)")
        self.role = Role.FOLLOWER  # a candidate gives up, because another one has won this term
        self.leader = leader
        self.heard_leader_at = now
        self.election.heard_leader(now)

    # --- time and connections -----------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Check the timers. A leader steps down if it has lost its majority, and any other member starts an election
        if it has lost its leader (§5.2). Call this about every `tick_s`."""
        previous_tick_at = self._ticked_at
        self._ticked_at = now
        # Beyond the paper. A rank must not change during an election, or two members might defer to each other.
        if self.hears_leader(now):
            self._is_catching_up = self._last_applied < self._commit_at_tick
            self._commit_at_tick = self.known_commit
        if self._leadership is not None:
            self._check_quorum(self._leadership, now, now - previous_tick_at)  # may step down
        self._ran_at = now
        if self._leadership is not None:
            self._leadership.tick(now)
        elif self._is_election_due(now, previous_tick_at):
            self._make_move(self.election.tick(now, self._view(now)), now)

    def _is_election_due(self, now: float, previous_tick_at: float) -> bool:
        """Whether the election timer has run out."""
        # Beyond the paper: a late tick means that this process was busy, so the leader's heartbeats may be waiting
        # unread. The timer then counts only up to the previous tick, which gives the process one turn to read them.
        was_busy = now - previous_tick_at > self.timing.heartbeat_s
        return (previous_tick_at if was_busy else now) >= self.election.due_at

    def signs_of_life(self, now: float) -> Sequence[RaftMessage]:
        """Beyond the paper: the messages to send at once, while long work keeps this member from ticking and reading.

        Applying one large entry can take longer than an election timeout. Without these messages, the followers would
        replace a busy leader, and a leader would step down because its followers are busy.
        """
        silent_s = now - self._ran_at
        if silent_s < self.timing.heartbeat_s:
            return []
        if self._leadership is not None and silent_s >= self.timing.election_timeout_s:
            return []  # this leader was frozen and not busy, and steps down at its next tick
        self._ran_at = now
        return self.still_following() if self._leadership is None else self._leadership.urgent_heartbeats()

    def still_following(self) -> list[AppendReply]:
        """A reply that tells the leader, if there is one, that this follower is alive. It acknowledges no entry."""
        if self.leader is None or not self.term_is_durable:
            return []
        return [AppendReply(self.id, self.leader, self.term, True, 0, 0)]

    def receiving(self, peer: str, now: float) -> None:
        """Beyond the paper: count a part of a long message from `peer` as a sign of life. Without an urgent connection
        (net/peers.py), heartbeats and their replies queue behind that message, so the peer would seem dead."""
        if progress := self.progress.get(peer):
            progress.receiving_at = now
        elif peer == self.leader:
            self.election.heard_leader(now)

    def connected(self, peer: str) -> None:
        """There is a new connection to `peer`."""
        self._connected.add(peer)
        if self._leadership is not None:
            self._leadership.connected(peer)

    def disconnected(self, peer: str, now: float) -> None:
        """The connection to `peer` broke."""
        self._connected.discard(peer)
        if peer == self.leader and self.role is not Role.LEADER:
            # Beyond the paper: a killed process closes its connections, so don't wait for the election timeout. A false
            # alarm does no harm, because the members that still hear the leader refuse the pre-vote.
            self.leader = None
            self.election.suspect_leader(now)
            self.events.lost_leader(peer)

    def forget_leader(self) -> None:
        """The leader has said that it no longer leads. No leader is known until the next one sends a message."""
        self.leader = None

    # --- elections (§5.2) ---------------------------------------------------------------------------------------

    def _view(self, now: float) -> View:
        """The facts that the election strategy needs for a decision."""
        rank = (*self.log.last_entry, self._ranked_name, self.id)
        return View(
            self.id, rank, self.config.voters, frozenset(self._connected), self.hears_leader(now), self._is_eligible
        )

    @property
    def _ranked_name(self) -> str:
        return CATCHING_UP + self.name if self._is_catching_up else self.name

    @property
    def _is_eligible(self) -> bool:
        """Whether this member may campaign: it is a voter, or its removal from the voters is not committed yet."""
        # Say A and B are the only voters. A appends its own removal, and restarts before B has that entry. B still
        # needs A's vote, and A refuses it because B's log is shorter. So A itself must campaign (diss. §4.2.2).
        removing = self.config_index > self.commit and len(self._configs) > 1 and self.id in self._configs[-2][1].voters
        return self.may_campaign and (removing or self.id in self.config.voters)

    def _make_move(self, move: Move | None, now: float) -> None:
        """Carry out the decision of the election strategy."""
        if not self._is_eligible:
            return
        if move is Move.CAMPAIGN:
            self._campaign(transfer=False)
        elif move is not None:
            if move is Move.PRE_VOTE:
                self._pre_vote_id += 1
            self._send_pre_votes()
            self.events.asking(move, self._view(now), now)

    def _send_pre_votes(self) -> None:
        """Ask the other voters whether this member may campaign (diss. §9.6).

        Without this step, a member C that is cut off would campaign again and again, each time in a higher term. When
        the network heals, that term would make the healthy leader A step down.
        """
        for voter in self.config.voters:
            if voter != self.id:
                last = self.log.last_entry
                self.send(ElectionRequest(self.id, voter, self.term, *last, self._ranked_name, self._pre_vote_id))

    def _on_election_request(self, m: ElectionRequest, now: float) -> None:
        view = self._view(now)
        rank = (m.last_term, m.last_index, m.name, m.src)
        answer = self.election.on_pre_vote(now, view, rank)
        self.events.answering(rank, answer, view)
        self.send(ElectionReply(self.id, m.src, self.term, answer.value, m.ask))

    def _on_election_reply(self, m: ElectionReply, now: float) -> None:
        if m.ask == self._pre_vote_id and self.role is not Role.LEADER and m.src in self.config.voters:
            self.events.answered(m.src, Answer(m.answer))
            self._make_move(self.election.on_pre_vote_reply(now, self._view(now), m.src, Answer(m.answer)), now)

    def _campaign(self, transfer: bool) -> None:
        """Become a candidate: enter the next term, vote for this member, and ask the other voters for theirs (§5.2).

        The requests leave, and the candidate's own vote counts (`saved`), only when that vote is on disk. Otherwise A
        could win with B's vote, crash, forget that it has voted, and elect C for the same term.
        """
        invariant(self._is_eligible, "only a voter campaigns")
        self.term += 1
        self.vote = self.id
        self._pending_ack = None  # it belongs to the old term: see `_enter_term`
        self.role = Role.CANDIDATE
        self.leader = None
        self._votes = set()
        self._refusals = set()
        self.events.campaigning(transfer)
        for voter in self.config.voters:
            if voter != self.id:
                self.send(VoteRequest(self.id, voter, self.term, *self.log.last_entry, transfer), durable=True)

    def _on_vote_request(self, m: VoteRequest, now: float) -> None:
        """Answer RequestVote (Figure 2). The rules are in `decide_vote`."""
        decision = decide_vote(m, self.term, self.vote, self.log.last_entry, self.hears_leader(now))
        self.events.voting(m, decision)
        if decision is Vote.IGNORE:
            return
        if m.term > self.term:
            self._enter_term(m.term, now)
        if decision is Vote.GRANT:
            self.vote = m.src
            self.election.voted(now, m.src)
        # The reply waits until the vote is on disk (Figure 2). Otherwise B could vote for A, crash, forget its vote,
        # and vote for C. With their own votes, A and C would both lead this term.
        self.send(VoteReply(self.id, m.src, self.term, decision is Vote.GRANT), durable=True)

    def _on_vote_reply(self, m: VoteReply, now: float) -> None:
        if self.role is not Role.CANDIDATE:
            return
        if m.granted:
            self._count_vote(m.src, now)
        else:
            self._refusals.add(m.src)
            self.events.refused(m)
        if self.role is Role.CANDIDATE and not self._may_still_win():
            self.election.lost(now)  # beyond the paper, where a candidate waits for its timeout

    def _count_vote(self, voter: str, now: float) -> None:
        """Count the vote of `voter`, and become leader if a majority has voted for this candidate (§5.2)."""
        self._votes.add(voter)
        voters = self.config.voters
        # Any two majorities share a voter, which votes once in a term. So no second candidate can win. Exactly half
        # would not do: of four voters, A and B could elect A while C and D elect C.
        if 2 * len(self._votes.intersection(voters)) > len(voters):
            self._lead(now)
            self.events.elected(self._votes.intersection(voters))

    def _may_still_win(self) -> bool:
        """Whether more votes are worth waiting for: a connected voter has yet to answer, and fewer than half of the
        voters have refused."""
        voters = self.config.voters
        unanswered = self._connected.intersection(voters).difference(self._votes, self._refusals)
        return bool(unanswered) and 2 * len(self._refusals.intersection(voters)) < len(voters)

    # --- leading ------------------------------------------------------------------------------------------------

    def _lead(self, now: float) -> None:
        invariant(self._saved.term == self.term, "a leader's term is on disk")
        self.role = Role.LEADER
        self.leader = self.id
        self._leadership = Leadership(self, now)
        # A new leader appends a no-op (§8). It can commit the entries of earlier terms only together with one of its
        # own (§5.4.2). Without the no-op, those entries and all reads would have to wait for a client's next write.
        index = self.log.last_index + 1
        first = codec.encode_batch(index, self.term, 0, [b'["noop"]'], [NOOP])
        if self.config.level < self._level_min and self.id in self.config.voters:
            # Beyond the paper: an upgrade replaces the no-op, so no client of this leader meets the old level
            # (cluster/upgrades.py). The voters stay the same, so the rules in `change` don't apply.
            first = codec.encode_config(index, self.term, 0, replace(self.config, level=self._level_min))
        self._append(first)

    def _check_quorum(self, leadership: Leadership, now: float, since_tick_s: float) -> None:
        """Step down if no majority has answered within the election timeout (diss. §6.2).

        Otherwise a leader A that is cut off would keep its clients waiting for writes that it can never commit, while B
        and C have long elected another leader.
        """
        oldest = now - self.timing.election_timeout_s
        if now - self._ran_at >= self.timing.election_timeout_s:
            # Beyond the paper: this process was frozen, so no reply counts. Replies that queued up meanwhile look
            # fresh, but their senders may follow a new leader by now.
            oldest = now
        elif since_tick_s > self.timing.heartbeat_s:
            # It was only busy, and replies may be waiting unread. So only a much longer silence counts.
            oldest -= since_tick_s + self.timing.election_timeout_s
        if not leadership.is_followed(oldest) and not leadership.may_be_followed(oldest):
            self._step_down()
            self.election.heard_leader(now)  # starts the election timer
            self.events.lost_majority(was_paused=oldest == now)

    def transfer(self, to: str, now: float) -> None:
        """Transfer the leadership to the voter `to` (diss. §3.10). Raises NoLeader or BadRequest.

        This leader takes no writes until the transfer succeeds or times out. Otherwise `to` might never catch up.
        """
        if self._leadership is None:
            raise NoLeader("This node is not the leader; send the request to the leader.")
        if to == self.id or to not in self.config.voters:
            raise BadRequest("Leadership can only be transferred to another voter.")
        self._leadership.transfer(to, now)
        self.events.handing_over(to)

    def _on_timeout_now(self, now: float) -> None:
        """The leader transfers the leadership to this member, so campaign at once, without a pre-vote (diss. §3.10)."""
        if self.role is Role.FOLLOWER and self._is_eligible:
            self._campaign(transfer=True)
            self.election.voted(now, self.id)

    def resign(self) -> None:
        """Stop leading or campaigning at once, without waiting for a successor. For a member that can't serve as
        leader, because its data is corrupt for example."""
        if self._leadership is not None:
            self._hand_over(self._leadership)
        elif self.role is Role.CANDIDATE:
            self._step_down()

    def _leave_if_removed(self) -> None:
        """Step down if this leader's own removal is committed (diss. §4.2.2). Until then it goes on leading, because
        it may be the only member that has that entry."""
        if self.id not in self.config.voters and self.config_index <= self.commit and self._leadership is not None:
            self._hand_over(self._leadership)

    def _hand_over(self, leadership: Leadership) -> None:
        """Step down, and tell the voter with the longest log to campaign. That saves an election timeout."""
        leadership.send_last_appends()
        best = leadership.most_advanced()
        if best is not None:
            self.send(TimeoutNow(self.id, best, self.term))
            self.events.handing_over(best)
        self._step_down()

    # --- replication: the follower's half (§5.3) ----------------------------------------------------------------

    def _on_append(self, m: Append, now: float) -> None:
        """Handle AppendEntries. The numbers are those of the receiver's rules in Figure 2.

        `step` has applied rule 1, which refuses an older term. The calls to `losses` do nothing as long as every disk
        keeps what it has saved (raft_losses.py).
        """
        log = self.log
        losses = self.losses
        self._hear_leader(m.src, now)
        losses.check_append(m, self.config)  # beyond the paper

        # 2. Refuse the entries unless this log has the leader's entry just before them (§5.3). Say A, an old leader,
        # has x at index 5, where the new leader B has y. If A took entry 6 from B, it would keep x below it for ever.
        # Entries up to `base_index` are in the snapshot. They are committed, so every leader has the same ones.
        if m.prev_index > log.base_index and log.term_at(m.prev_index) != m.prev_term:
            self._reject(m)
            return
        losses.check_previous_entry(m, self.commit)  # beyond the paper

        matched = m.prev_index  # this log is known to equal the leader's up to this index
        for batch in m.batches:
            matched = batch.last
            # Skip entries that this member already has (§5.5). Say B has acknowledged entries 5 and 6, and then a
            # delayed append brings 5 again. If B cut its log there, it would lose entry 6, which may be committed.
            if batch.last <= log.base_index or log.term_at(batch.first) == batch.term:
                losses.check_duplicate(batch, self.commit)  # beyond the paper
                continue
            # 3. Delete an entry that conflicts with the leader's, and all that follow it (§5.3). They can't be
            # committed, because a leader has every committed entry (§5.4).
            if batch.first <= log.last_index:
                losses.check_truncation(batch.first, self.commit)  # beyond the paper
                self._truncate(batch.first)
            # 4. Append the new entries.
            self._append(batch)

        # 5. Adopt the leader's commit index, but only as far as the logs are known to be equal. Say A still has x at
        # index 5, and B's heartbeat says "previous index 4, commit index 5". A must not apply x: B has committed y.
        if min(m.commit, matched) > self.commit:
            self.commit = min(m.commit, matched)
        losses.note_match(matched, self.commit)  # beyond the paper
        self._acknowledge(m, matched)

    def _acknowledge(self, m: Append, matched: int) -> None:
        """Tell the leader how far this log equals its own and is on disk.

        Only saved entries may be acknowledged (Figure 2). Otherwise A could commit an entry that B has only in memory.
        If both then crash, B and C can elect a leader that lacks the entry.
        """
        if not m.batches:
            # A heartbeat is answered at once, so the reply covers only the entries that are saved already. The others
            # have an acknowledgement of their own, which leaves when their save ends.
            matched = min(matched, self.durable)
            self.send(AppendReply(self.id, m.src, self.term, True, matched, m.round, digest=self.digest))
            return
        # One acknowledgement covers all appends since the last `ready`, and is sent after their save.
        if self._pending_ack is not None:
            matched = max(matched, self._pending_ack.match)
        self._pending_ack = AppendReply(self.id, m.src, self.term, True, matched, m.round)

    def _reject(self, m: Append) -> None:
        """Refuse `m`, because this log lacks the leader's entry at `m.prev_index`. The reply has a hint where to try
        next. Without it, the leader would need a round trip for each entry that differs (§5.3, the last paragraphs)."""
        log = self.log
        if m.prev_index > log.last_index:  # this log is too short: go on at its end
            hint_term = 0
            hint_index = log.last_index + 1
        else:  # this log has an entry of another term there: skip back over that whole term
            hint_term = log.term_at(m.prev_index) or 0
            hint_index = log.term_begin(m.prev_index)
        self.send(AppendReply(self.id, m.src, self.term, False, 0, m.round, m.prev_index, hint_index, hint_term))

    def _truncate(self, first: int) -> None:
        """Delete the entries from `first` on, because the leader has others in their place."""
        self.log.truncate(first)
        self.durable = min(self.durable, self.log.last_index)  # the entries that replace them are not on disk yet
        self._out.batches = [b for b in self._out.batches if b.first < first]
        # If a deleted entry changed the membership, the configuration before it is in force again (diss. §4.1).
        self._set_configs([(i, c) for i, c in self._configs if i < first])

    # --- the log: proposing, saving, committing -----------------------------------------------------------------

    def propose(self, entries: list[bytes], commands: list[Command], at_ms: int) -> Batch:
        """Append `entries` to the leader's log as one batch, and return it. `commands` are the same entries, decoded.

        Call this only while this member `accepts_writes`. A later leader may still overwrite the batch. The caller
        knows that it has survived when a batch with the same first index and term is committed (§5.3).
        """
        invariant(self.role is Role.LEADER and self.transfer_to is None, "only a leader proposes")
        batch = codec.encode_batch(self.log.last_index + 1, self.term, at_ms, entries, commands)
        self._append(batch)
        return batch

    def _append(self, batch: Batch) -> None:
        self.log.append(batch)
        self._out.batches.append(batch)
        if batch.config is not None:  # a configuration is in force as soon as it is in the log (diss. §4.1)
            self._set_configs([*self._configs, (batch.first, batch.config)])
            if self._leadership is not None:
                self._leadership.follow_config(self._ticked_at)

    def saved(self, index: int, term: int, hard_state: HardState | None, now: float) -> None:
        """A save has ended: the log up to the entry (`index`, `term`) is on disk, and so is `hard_state` if given."""
        if hard_state is not None:
            self._saved = hard_state
            if self.role is Role.CANDIDATE and hard_state.term == self.term and hard_state.vote == self.id:
                self._count_vote(self.id, now)
        # Compare the term, too. While B's disk was saving entry 5 from A, a new leader C may have replaced that entry.
        # C's entry 5 is then not on disk yet, and B must not acknowledge it.
        if index > self.durable and self.log.term_at(index) == term:
            self.durable = index
            self.log.release(index)
            if self._leadership is not None:
                self._leadership.advance_commit()
                self._leave_if_removed()

    # --- membership (diss. §4) ----------------------------------------------------------------------------------

    def change(self, config: Configuration, at_ms: int) -> Batch:
        """Append `config` as the new configuration, and return its batch.

        Raises NoLeader if this member does not lead, Overloaded if the change must wait, and BadRequest if it would add
        or remove more than one voter.
        """
        if self.role is not Role.LEADER or self.transfer_to is not None:
            raise NoLeader("This node is not the leader, or is stepping down; send the request to the leader.")
        # The previous change must be committed (diss. §4.1). Otherwise two changes of one voter each would act like one
        # change of two voters, which the next rule forbids.
        #
        # An entry of this term must be committed, too, because an earlier leader may have begun a change that this one
        # has never seen (Ongaro on the raft-dev list, July 2015). With the voters A, B, C and D, this could happen:
        # 1. Leader A adds E, but only E receives that entry.
        # 2. B is elected and adds F. B, C and F are three of those five voters, so the entry is committed.
        # 3. A is elected by A, D and E, which are three of its own five voters, and overwrites B's entry.
        # With the rule, B first commits an entry on B, C and D. Then D refuses A in step 3.
        if not self.has_committed_in_term or self.config_index > self.commit:
            raise Overloaded("Another membership change is in progress; try again in a moment.")
        old = set(self.config.voters)
        new = set(config.voters)
        # With one voter more or less, every old majority overlaps every new one (diss. §4.1). If D and E joined A, B
        # and C at once, A and B could elect a leader by the old configuration, and C, D and E another by the new one.
        if len(old ^ new) > 1:
            raise BadRequest("Only one voter may be added or removed at a time.")
        if not new:
            raise BadRequest("The last voter can't be removed: a cluster needs at least one.")
        batch = codec.encode_config(self.log.last_index + 1, self.term, at_ms, config)
        self._append(batch)
        return batch

    def bootstrap(self, config: Configuration, at_ms: int, last: int = 1) -> None:
        """Found a cluster: append its first configuration, `config`, without an election.

        After `ddb restore` or `ddb recover`, the new cluster continues this member's old log in a new term. The old
        cluster may have gone on beyond that log, and its clients may remember later revisions. So this one entry skips
        all indexes up to `last`, and no revision is used twice (`codec.begins_cluster`).
        """
        log = self.log
        term = 1
        invariant(len(config.members) == 1 or log.last_index == 0, "no other founder knows this log")
        if log.last_index > 0:
            self.vote = None
            term = max(self.term, log.last_term) + 1
        self.term = max(self.term, term)  # an earlier attempt may have saved a term, and crashed before the entry
        self._append(codec.encode_config(log.last_index + 1, term, at_ms, config, last))
        self.election.suspect_leader(float("-inf"))  # a new cluster has no leader to wait for

    # --- snapshots (§7) -----------------------------------------------------------------------------------------

    def compact(self, index: int) -> None:
        """A snapshot covers everything up to `index`: forget the log up to there."""
        invariant(index <= self._last_applied, "only what was applied is compacted")
        self.log.compact(index)
        base = self.log.base_index
        self._set_configs([(base, self.config_at(base)), *((i, c) for i, c in self._configs if i > base)])

    def restore(self, index: int, term: int, config: Configuration) -> None:
        """The leader's snapshot, which ends with the entry (`index`, `term`), has replaced this member's state."""
        invariant(index > self.commit, "a snapshot never takes the state back")
        if self.log.term_at(index) == term:
            # The snapshot covers a prefix of this log. The entries after it must stay (§7): this member may have
            # acknowledged them, and the leader may have counted that to commit them.
            self.log.compact(index)
            self.durable = max(self.durable, index)
        else:
            # This log is shorter than the snapshot or conflicts with it, so none of it is of any use (§7).
            invariant(self.role is not Role.LEADER, "a leader's log has everything that is committed (§5.4)")
            self.log.reset(index, term)
            self._out.reset = (index, term)
            self._out.batches.clear()
            self.durable = index
        self.commit = self._last_applied = index
        self._set_configs([(index, config), *((b.first, b.config) for b in self.log.batches(index) if b.config)])

    def reapply(self, index: int) -> None:
        """A snapshot of `index` has replaced this member's corrupt state. `ready` will hand out the committed entries
        after `index` again."""
        invariant(self.log.base_index <= index <= self.commit, "the log reaches back to the state that is there")
        self._last_applied = index

    def snapshot_sent(self, peer: str, index: int | None) -> None:
        """Sending a snapshot to `peer` has ended. `index` is that of the snapshot, or None after a failure."""
        if self._leadership is not None:
            self._leadership.snapshot_sent(peer, index)

    # --- reads (diss. §6.4), see replica/reads.py ---------------------------------------------------------------------

    def read(self, request_id: int) -> bool:
        """Ask the leader for a *read index*: how far this member must apply the log before it may answer a read.

        The answer appears in `Ready.reads` under `request_id`. Returns False if no leader is known.
        """
        if self._leadership is not None:
            self._leadership.reads.ask(self.id, request_id)
        elif self.leader is not None:
            self.send(ReadRequest(self.id, self.leader, self.term, request_id))
        else:
            return False
        return True

    # --- output -------------------------------------------------------------------------------------------------

    def ready(self, now: float) -> Ready:
        """Hand out the work that all inputs since the last call have caused. Returns `NOTHING` if there is none."""
        if self._leadership is not None:
            self._leadership.send_appends(now)
        out = self._out
        hard_state_changed = self._last_hard_state.term != self.term or self._last_hard_state.vote != self.vote
        has_more = self.has_more
        has_work = (
            out.messages
            or out.after_save
            or out.batches
            or self._pending_ack
            or out.reads
            or has_more
            or hard_state_changed
            or out.chunks
            or out.needs_snapshot
            or out.reset
        )
        if not has_work:
            return NOTHING
        self._out = Ready()
        if self._pending_ack is not None:
            out.after_save.append(self._pending_ack)
            self._pending_ack = None
        if hard_state_changed:
            out.hard_state = self._last_hard_state = HardState(self.term, self.vote)
        if has_more:
            out.committed = self.log.after(self._last_applied, self.bounds.apply_bytes_max, self.commit)
            self._last_applied = out.committed[-1].last
        return out

    def put_back(self, batch: Batch) -> None:
        """The caller had no time to apply `batch` and the batches after it. `ready` will hand them out again."""
        self._last_applied = batch.first - 1

    @property
    def has_more(self) -> bool:
        """Whether committed entries are waiting to be applied. If so, call `ready` again soon."""
        return self.commit > self._last_applied and self.may_apply


def _check_batches_in_order(m: Append) -> None:
    """Raise BadRequest unless the batches of `m` could be a piece of its sender's log: each begins right after the one
    before, and their terms neither decrease nor exceed the sender's."""
    index = m.prev_index
    term = m.prev_term
    for batch in m.batches:
        if batch.first != index + 1 or not term <= batch.term <= m.term:
            raise BadRequest(f"invalid append after {index}@{term} in term {m.term}: {batch!r} is out of order")
        index = batch.last
        term = batch.term
