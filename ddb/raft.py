"""Consensus: Raft, by the paper (Ongaro & Ousterhout 2014) and the dissertation (Ongaro 2014, "diss.").

Every input is a method call: a message, the time, a finished save, a client's write. `ready` returns what has to be
done because of them. The caller does it in this order: send, save, apply, answer. Messages that depend on the save are
sent after it.

`election.py` decides who campaigns and who gets a vote. `replication.py` has the work of a leader.

Invariants:
- A term has at most one leader, because a member votes once in a term (§5.2).
- If two logs have an entry with the same index and term, they are equal up to it (§5.3).
- A leader has every committed entry, because voters refuse a candidate that may lack one (§5.4).
- A vote, a term and an acknowledgement are on disk before they are sent.

One thing goes beyond the paper: entries are appended, sent and committed in whole batches (`protocol/messages.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from ddb.config import Bounds, Timing
from ddb.election import Answer, Election, Move, View, Vote, decide_vote
from ddb.errors import BadRequest, Fatal, NoLeader, Overloaded, Superseded, invariant
from ddb.protocol import codec
from ddb.protocol.messages import (
    NOOP,
    Append,
    AppendReply,
    Batch,
    Command,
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
from ddb.raft_state import RaftState, Ready
from ddb.raftlog import RaftLog
from ddb.replication import Leadership, Progress

NOTHING: Final = Ready()
"""The shared empty `Ready`. Never mutate it."""

_FROM_LEADERS: Final = (Append, InstallSnapshot, TimeoutNow)

UNSAVED_BATCHES_MAX: Final = 1000
"""A leader's own disk may be this far behind a majority's. A batch counts once, and once more for each 128 KiB."""

TERM_LEAP_MAX: Final = 1 << 40
"""No member is so many terms behind the others. A message that claims it is forged, and would use all terms up."""

LOST: Final = "Acknowledged writes may be lost."
"""A member's reason to give up its data begins with this if nobody else has them."""


class WritesLost(Superseded):
    """The cluster goes on without writes that this member has, and that may have been acknowledged."""


class Raft(RaftState):
    """One member's part in the consensus.

    `log` and `hard_state` are what its disk remembers. `applied` is the index of its snapshot, and `config` the
    configuration there. `now` is a monotonic clock in seconds. `first_pre_vote_id` should be a number that no earlier
    life of this member has used, because answers to that one may still arrive.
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
    ) -> None:
        super().__init__(id, log, hard_state, config, applied, timing or Timing(), bounds or Bounds())
        self.name = name
        self.election = election
        self.vote = hard_state.vote  # votedFor in figure 2 of the paper
        self._committed_before = hard_state.commit  # as far as an earlier incarnation of this member knew
        self._applying = self.commit  # lastApplied, or rather how far entries were handed out for applying
        self._saving = hard_state  # the term and vote that were last handed out for saving
        self.role = Role.FOLLOWER
        self.leader: str | None = None
        self.may_campaign = True  # False while this member could not serve as leader, as with a full disk
        self.suspects_loss = False  # another member has lost data, and this log was not compared with a leader's since
        self.may_apply = True  # False while committed entries must wait, because there is no memory for their changes
        self._connected: set[str] = set()
        self._heard_leader_at = float("-inf")
        self._ticked_at = now
        self._pre_vote_id = first_pre_vote_id  # of this member's latest pre-vote
        self._votes: set[str] = set()  # for this candidate: sets, so that a repeated vote counts once
        self._refusals: set[str] = set()
        self._leadership: Leadership | None = None  # while this member leads
        self._ack: AppendReply | None = None  # for the appends since the last `ready`
        election.heard_leader(now)
        if self.config.voters == (id,):
            election.suspect_leader(now)  # nobody else could lead

    def __repr__(self) -> str:
        last = f"{self.log.last_index}@{self.log.last_term}"
        return f"{self.name}@{self.term} {self.role_shown.value} last={last} commit={self.commit}"

    # --- what others may ask ------------------------------------------------------------------------------------

    @property
    def role_shown(self) -> Role:
        """The role. A follower that is no voter is shown as a learner."""
        if self.role is Role.FOLLOWER and self.id not in self.config.voters:
            return Role.LEARNER
        return self.role

    def hears_leader(self, now: float) -> bool:
        """Whether a leader spoke within the election timeout. A leader hears itself."""
        if self.role is Role.LEADER:
            return True
        return self.leader is not None and now - self._heard_leader_at < self.timing.election_timeout_s

    @property
    def accepts_writes(self) -> bool:
        """Whether a write may be proposed now. It waits while this leader hands over, or has enough under way."""
        if self.role is not Role.LEADER or self.transfer_to is not None:
            return False
        under_way = self.log.count_after(self.commit)
        return under_way < self.bounds.batches_in_flight_max and self.unsaved < UNSAVED_BATCHES_MAX

    @property
    def unsaved(self) -> int:
        """How many committed batches the disk here has not saved yet. Large ones count more. Perhaps it hangs."""
        if self.durable >= self.commit:
            return 0
        return sum([1 + (len(batch.data) >> 17) for batch in self.log.batches(self.durable)])

    @property
    def awaits_save(self) -> bool:
        """Whether anything may wait only for the disk here. A leader's new entries also wait for a follower."""
        return self._leadership is None or self._leadership.needs_own_save

    @property
    def known_commit(self) -> int:
        """Up to here, the log is known to be committed. After a start, this is ahead of `commit`."""
        return max(self.commit, self._committed_before)

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this member leads and has committed an entry of its own term. Then it knows all that is committed."""
        return self._leadership is not None and self._leadership.has_committed

    @property
    def progress(self) -> Mapping[str, Progress]:
        """What this leader knows of the others, by id. Empty if this member does not lead."""
        return self._leadership.progress if self._leadership is not None else {}

    @property
    def transfer_to(self) -> str | None:
        """The member to which this leader hands over."""
        return self._leadership.transfer_to if self._leadership is not None else None

    # --- messages and terms (§5.1) ------------------------------------------------------------------------------

    def step(self, m: RaftMessage, now: float) -> None:
        """Take in a message of another member. Raises BadRequest if it contradicts itself; then nothing has changed."""
        if type(m) is Append:
            _check_order(m)
        elif type(m) is ElectionRequest:  # a pre-vote changes no term, on either side
            self._on_election_request(m, now)
            return
        if (m.term > self.term or type(m) in _FROM_LEADERS) and self.ignores(m.src, now):
            return
        if m.term > self.term + TERM_LEAP_MAX:
            raise BadRequest(f"{m.src} speaks of term {m.term} in term {self.term}, which no election can have reached")
        if type(m) is VoteRequest:
            self._on_vote_request(m, now)
            return
        if m.term > self.term:
            self._enter_term(m.term, now)
        elif m.term < self.term and type(m) is not ElectionReply:  # that one is matched by its `ask`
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
            self._check_snapshot(m)
            self._out.chunks.append(m)
        elif type(m) is SnapshotRequest and self._leadership is not None:
            self._leadership.snapshot_requested(m.src)
        elif type(m) is SnapshotReply and self._leadership is not None:
            self._leadership.heard(m.src, now)
            self._out.chunks.append(m)

    def ignores(self, src: str, now: float) -> bool:
        """Whether `src` is a non-member, and the leader is well. Without a leader, this member listens to everybody:
        all members that it knows may have been replaced while it was away."""
        members = self.config.members
        return src != self.leader and bool(members) and self.config.member(src) is None and self.hears_leader(now)

    def _enter_term(self, term: int, now: float) -> None:
        """Somebody is in a higher term: follow, without knowing yet who leads it."""
        was_leader = self.role is Role.LEADER
        self.term = term
        self.vote = None
        self._ack = None  # its entries may never have been handed out for saving
        self._step_down()
        if was_leader:
            self.election.heard_leader(now)

    def _step_down(self) -> None:
        self.role = Role.FOLLOWER
        self.leader = None
        self._leadership = None

    def _hear_leader(self, leader: str, now: float) -> None:
        """The leader of the current term has sent something."""
        invariant(self.role is not Role.LEADER, "one leader a term (§5.2, Election Safety)")
        self.role = Role.FOLLOWER
        self.leader = leader
        self._heard_leader_at = now
        self.election.heard_leader(now)

    # --- time and connections -----------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Time has passed. To be called every `tick_s` or so."""
        paused_s = now - self._ticked_at
        before = self._ticked_at
        self._ticked_at = now
        stalled = paused_s >= self.timing.election_timeout_s
        was_busy = paused_s > self.timing.heartbeat_s  # messages that arrived meanwhile are not read yet
        if self._leadership is not None and (stalled or not was_busy):
            self._check_quorum(self._leadership, now, stalled)
        if self._leadership is not None:
            self._leadership.tick(now)
        elif (before if was_busy else now) >= self.election.due_at:
            self._move(self.election.tick(now, self._view(now)), now)

    def receiving(self, peer: str, now: float) -> None:
        """A part of a long message has arrived from `peer`. If there is no urgent connection (net/peers.py), its
        heartbeats or its answers to them wait behind it."""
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
        """The connection to `peer` broke. A killed process closes its connections, so a leader is suspected at once."""
        self._connected.discard(peer)
        if peer == self.leader and self.role is not Role.LEADER:
            self.leader = None
            self.election.suspect_leader(now)

    def forget_leader(self) -> None:
        """The leader has said that it no longer leads. No leader is known until the next one speaks."""
        self.leader = None

    # --- elections (§5.2) ---------------------------------------------------------------------------------------

    def _view(self, now: float) -> View:
        rank = (*self.log.last_entry, self.name, self.id)
        return View(
            self.id, rank, self.config.voters, frozenset(self._connected), self.hears_leader(now), self._is_eligible
        )

    @property
    def _is_eligible(self) -> bool:
        """Whether this member may lead. A voter may, and so may one whose removal is not committed yet, because its log
        may be needed to commit that (diss. §4.2.2)."""
        removing = self.config_index > self.commit and len(self._configs) > 1 and self.id in self._configs[-2][1].voters
        return self.may_campaign and (removing or self.id in self.config.voters)

    def _move(self, move: Move | None, now: float) -> None:
        if not self._is_eligible:
            return
        if move is Move.CAMPAIGN:
            self._campaign(transfer=False)
        elif move is not None:
            if move is Move.PRE_VOTE:
                self._pre_vote_id += 1
            self._send_pre_votes()

    def _send_pre_votes(self) -> None:
        """Ask the other voters whether this member may campaign (diss. §9.6)."""
        for voter in self.config.voters:
            if voter != self.id:
                request = ElectionRequest(self.id, voter, self.term, *self.log.last_entry, self.name, self._pre_vote_id)
                self.send(request)

    def _on_election_request(self, m: ElectionRequest, now: float) -> None:
        answer = self.election.on_pre_vote(now, self._view(now), (m.last_term, m.last_index, m.name, m.src))
        self.send(ElectionReply(self.id, m.src, self.term, answer.value, m.ask))

    def _on_election_reply(self, m: ElectionReply, now: float) -> None:
        if m.ask == self._pre_vote_id and self.role is not Role.LEADER and m.src in self.config.voters:
            self._move(self.election.on_pre_vote_reply(now, self._view(now), m.src, Answer(m.answer)), now)

    def _campaign(self, transfer: bool) -> None:
        """Become a candidate in the next term. The requests leave when the candidate's vote for itself is on disk."""
        invariant(self._is_eligible, "only a voter campaigns")
        self.term += 1
        self.vote = self.id
        self._ack = None
        self.role = Role.CANDIDATE
        self.leader = None
        self._votes = set()
        self._refusals = set()
        for voter in self.config.voters:
            if voter != self.id:
                self.send(VoteRequest(self.id, voter, self.term, *self.log.last_entry, transfer), durable=True)

    def _on_vote_request(self, m: VoteRequest, now: float) -> None:
        decision = decide_vote(m, self.term, self.vote, self.log.last_entry, self.hears_leader(now))
        if decision is Vote.IGNORE:
            return
        if m.term > self.term:
            self._enter_term(m.term, now)
        if decision is Vote.GRANT:
            self.vote = m.src
            self.election.voted(now, m.src)
        self.send(VoteReply(self.id, m.src, self.term, decision is Vote.GRANT), durable=True)

    def _on_vote_reply(self, m: VoteReply, now: float) -> None:
        if self.role is not Role.CANDIDATE:
            return
        if m.granted:
            self._count_vote(m.src, now)
        else:
            self._refusals.add(m.src)
        if self.role is Role.CANDIDATE and not self._may_still_win():
            self.election.lost(now)

    def _count_vote(self, voter: str, now: float) -> None:
        """Lead, if a majority of the voters has voted for this candidate."""
        self._votes.add(voter)
        voters = self.config.voters
        if 2 * len(self._votes.intersection(voters)) > len(voters):
            self._lead(now)

    def _may_still_win(self) -> bool:
        """Whether a majority has not refused yet, and a connected voter has not answered yet."""
        voters = self.config.voters
        unanswered = self._connected.intersection(voters).difference(self._votes, self._refusals)
        return bool(unanswered) and 2 * len(self._refusals.intersection(voters)) < len(voters)

    # --- leading ------------------------------------------------------------------------------------------------

    def _lead(self, now: float) -> None:
        invariant(self._saved.term == self.term, "a leader's term is on disk")
        self.role = Role.LEADER
        self.leader = self.id
        self._leadership = Leadership(self, now)
        # An entry of its own term commits those that earlier leaders have left (§5.4.2, §8).
        self._append(codec.encode_batch(self.log.last_index + 1, self.term, 0, [b'["noop"]'], [NOOP]))

    def _check_quorum(self, leadership: Leadership, now: float, stalled: bool) -> None:
        """Step down if no majority has answered within the election timeout: it may follow another leader (diss.
        §6.2). If this process was frozen, old answers still wait to be read. They look fresh, and are not."""
        oldest = now if stalled else now - self.timing.election_timeout_s
        if leadership.is_followed(oldest):
            self._heard_leader_at = oldest  # counts if this member steps down later
        elif not leadership.may_be_followed(oldest):
            self._step_down()
            self.election.heard_leader(now)

    def transfer(self, to: str, now: float) -> None:
        """Hand the leadership to the voter `to` (diss. §3.10). Until that one leads, or an election timeout has
        passed, nothing is proposed here. Raises NoLeader or BadRequest."""
        if self._leadership is None:
            raise NoLeader("This node does not lead (any more); ask the leader.")
        if to == self.id or to not in self.config.voters:
            raise BadRequest("Leadership can only go to another voter.")
        self._leadership.transfer(to, now)

    def _on_timeout_now(self, now: float) -> None:
        """The leader hands over to this member."""
        if self.role is Role.FOLLOWER and self._is_eligible:
            self._campaign(transfer=True)
            self.election.voted(now, self.id)

    def resign(self) -> None:
        """This member can't serve as leader: step down at once, though nobody else leads yet."""
        if self._leadership is not None:
            self._hand_over(self._leadership)
        elif self.role is Role.CANDIDATE:
            self._step_down()

    def _leave_if_removed(self) -> None:
        """Step down if this leader's own removal is committed (diss. §4.2.2)."""
        if self._leadership is not None and self._leadership.is_over:
            self._hand_over(self._leadership)

    def _hand_over(self, leadership: Leadership) -> None:
        """Tell the voter with the longest log to campaign, and step down."""
        leadership.send_last_appends()
        best = leadership.most_advanced()
        if best is not None:
            self.send(TimeoutNow(self.id, best, self.term))
        self._step_down()

    # --- replication: the follower's half (§5.3) ----------------------------------------------------------------

    def _on_append(self, m: Append, now: float) -> None:
        self._hear_leader(m.src, now)
        log = self.log
        if m.acknowledged > log.last_index and self.config.member(m.src) is not None:
            self._miss_entries(m)
        if m.commit < self._committed_before and log.term_at(self._committed_before) == m.term:
            raise self._loss_of_term(self._committed_before)  # the first leader of this term had committed more
        if m.prev_index > log.base_index and log.term_at(m.prev_index) != m.prev_term:
            self._reject(m)
            return
        if m.prev_index <= log.base_index:
            self._check_committed(m.prev_index, m.prev_term)
        elif m.prev_at_ms is not None:
            self._check_same_batch(m.prev_index, m.prev_at_ms)
        matched = m.prev_index  # up to here, this log is equal to the leader's
        for batch in m.batches:
            matched = batch.last
            if batch.last <= log.base_index:
                self._check_committed(batch.last, batch.term)
                continue
            if log.term_at(batch.first) == batch.term:
                self._check_same_batch(batch.last, batch.at_ms)
                continue  # already here; an append that arrives late must not cut off what came after it
            if batch.first <= log.last_index:
                self._truncate(batch.first)
            self._append(batch)
        if min(m.commit, matched) > self.commit:
            self.commit = min(m.commit, matched)
        if self.suspects_loss and matched >= self.known_commit:
            self.suspects_loss = False
        self._acknowledge(m, matched)

    def _acknowledge(self, m: Append, matched: int) -> None:
        """Tell the leader up to where the logs are equal and the entries on disk."""
        if not m.batches:
            matched = min(matched, self.durable)  # another acknowledgement, for the rest, already waits for the disk
            self.send(AppendReply(self.id, m.src, self.term, True, matched, m.round, digest=self.digest))
            return
        if self._ack is not None:  # one acknowledgement for all appends since the last `ready`
            matched = max(matched, self._ack.match)
        self._ack = AppendReply(self.id, m.src, self.term, True, matched, m.round)

    def _reject(self, m: Append) -> None:
        """The logs differ before the entries of `m`. Tell the leader where the term of the entry there begins."""
        log = self.log
        if m.prev_index > log.last_index:
            hint_term = 0
            hint_index = log.last_index + 1
        else:
            hint_term = log.term_at(m.prev_index) or 0
            hint_index = log.term_begin(m.prev_index)
        self.send(AppendReply(self.id, m.src, self.term, False, 0, m.round, m.prev_index, hint_index, hint_term))

    def _truncate(self, first: int) -> None:
        """Drop the entries from `first` on: the leader has others in their place."""
        if first <= self.known_commit:
            raise self._loss(first)
        self.log.truncate(first)
        self.durable = min(self.durable, self.log.last_index)
        self._out.batches = [b for b in self._out.batches if b.first < first]
        self._configs = [(i, c) for i, c in self._configs if i < first]

    # --- disks that have lost what they acknowledged ------------------------------------------------------------
    # A leader has all committed entries (§5.4.3), but only if disks keep what they have saved. A majority can elect a
    # leader without them if one of its members runs on an old copy. The member that still has them must not drop them.

    def _check_committed(self, index: int, term: int) -> None:
        """The leader's log has an entry of `term` at `index`. Raises Superseded if another one is committed there."""
        log = self.log
        if index < log.base_index:
            differs = term > log.base_term
        else:
            differs = index <= self.known_commit and log.term_at(index) != term
        if differs:
            raise self._loss(None)

    def _check_same_batch(self, last: int, at_ms: int) -> None:
        """The leader's batch that ends at `last` has the term of the one here. Raises Superseded if it is another one.
        A majority that has forgotten a term elects a second leader for it."""
        own = self.log.batch_at(min(last, self.log.last_index))
        if (own.last, own.at_ms) != (last, at_ms):
            raise self._loss_of_term(own.last)

    def _loss_of_term(self, index: int) -> Superseded:
        """The error that says that the leader lacks this log from the beginning of the term of `index` on."""
        log = self.log
        return self._loss(log.term_begin(index) if log.term_at(index) != log.base_term else None)

    def _check_snapshot(self, m: InstallSnapshot) -> None:
        """Raises Superseded if the snapshot lacks committed entries, or may lack some and nobody can compare."""
        self._check_committed(m.index, m.index_term)
        if self.suspects_loss and self.log.term_at(m.index) != m.index_term:
            raise WritesLost(
                f"{LOST} A member came back with older data, and the cluster has gone on for too long to tell whether "
                f"it has all revisions up to {self.log.last_index}, which {self.name} had."
            )

    def _loss(self, first: int | None) -> Superseded:
        """The error that says that the leader lacks this log from `first` on, or from somewhere."""
        log = self.log
        if first is not None and first > log.base_index:
            # The first entry of each term is the leader's own.
            if not any(b.config is None and log.term_at(b.first - 1) == b.term for b in log.batches(first - 1)):
                return Superseded(f"The leader lacks the committed entries from {first} on. They are not writes.")
            revisions = f"the revisions {first} to {log.last_index}"
        else:
            revisions = f"the last revisions up to {log.last_index}"
        return WritesLost(
            f"{LOST} The cluster went on without {revisions}, which {self.name} had. Another member must have come "
            "back with an old copy of its data, or with a disk that lost the end of its log."
        )

    def _miss_entries(self, m: Append) -> None:
        """This member has acknowledged entries that are not here. Its disk must have lost them."""
        last = self.log.last_index
        why = f"This member acknowledged {m.acknowledged} log entries, and its disk has only {last} of them"
        if m.spare:
            raise Superseded(f"{why}.")
        raise Fatal(f"{why}. The others need it for a majority, so its data can't be set aside; bring up another node.")

    # --- the log: proposing, saving, committing -----------------------------------------------------------------

    def propose(self, entries: list[bytes], commands: list[Command], at_ms: int) -> Batch:
        """Append `entries` as one batch, and return it. `commands` are the same, decoded. If a batch with the same
        first index and term is committed, it is this one. Call `propose` only while this member `accepts_writes`."""
        invariant(self.role is Role.LEADER and self.transfer_to is None, "only a leader proposes")
        batch = codec.encode_batch(self.log.last_index + 1, self.term, at_ms, entries, commands)
        self._append(batch)
        return batch

    def _append(self, batch: Batch) -> None:
        self.log.append(batch)
        self._out.batches.append(batch)
        if batch.config is not None:
            self._configs.append((batch.first, batch.config))
            if self._leadership is not None:
                self._leadership.follow_config(self._ticked_at)

    def saved(self, index: int, term: int, hard_state: HardState | None, now: float) -> None:
        """Everything handed out up to the entry (`index`, `term`), and `hard_state`, is on disk."""
        if hard_state is not None:
            self._saved = hard_state
            if self.role is Role.CANDIDATE and hard_state.term == self.term and hard_state.vote == self.id:
                self._count_vote(self.id, now)
        if index > self.durable and self.log.term_at(index) == term:  # else it was overwritten meanwhile
            self.durable = index
            self.log.release(index)
            if self._leadership is not None:
                self._leadership.advance_commit()
                self._leave_if_removed()

    # --- membership (diss. §4) ----------------------------------------------------------------------------------

    def change(self, config: Configuration, at_ms: int) -> Batch:
        """Append `config` as the new configuration, and return its batch.

        Raises NoLeader, BadRequest if more than one voter would come or go, and Overloaded while another change is
        under way or before this leader has committed an entry of its term. (Without the last rule, an earlier leader's
        change could still become committed beside this one: raft-dev, July 2015.)
        """
        if self.role is not Role.LEADER or self.transfer_to is not None:
            raise NoLeader("This node does not lead (any more); ask the leader.")
        if not self.has_committed_in_term or self.config_index > self.commit:
            raise Overloaded("Another change of membership is under way; try again in a moment.")
        old = set(self.config.voters)
        new = set(config.voters)
        if len(old ^ new) > 1:
            raise BadRequest("Only one voter may be added or removed at a time.")
        if not new:
            raise BadRequest("The last voter can't be removed: nobody would be left to decide anything.")
        batch = codec.encode_config(self.log.last_index + 1, self.term, at_ms, config)
        self._append(batch)
        return batch

    def bootstrap(self, config: Configuration, at_ms: int, last: int = 1) -> None:
        """Begin the cluster of `config`, with an entry up to `last`. It goes on with this log, if there is one."""
        log = self.log
        term = 1
        invariant(len(config.members) == 1 or log.last_index == 0, "no other founder knows this log")
        if log.last_index > 0:
            self.vote = None
            term = max(self.term, log.last_term) + 1
        self.term = max(self.term, term)  # perhaps a crash has spared it, and not the entry
        self._append(codec.encode_config(log.last_index + 1, term, at_ms, config, last))
        self.election.suspect_leader(float("-inf"))

    # --- snapshots (§7) -----------------------------------------------------------------------------------------

    def compact(self, index: int) -> None:
        """A snapshot covers everything up to `index`: forget the log up to there."""
        invariant(index <= self._applying, "only what was applied is compacted")
        self.log.compact(index)
        base = self.log.base_index
        self._configs = [(base, self.config_at(base)), *((i, c) for i, c in self._configs if i > base)]

    def restore(self, index: int, term: int, config: Configuration) -> None:
        """A leader's snapshot of (`index`, `term`) has replaced the state. Keep the log behind it only if it fits."""
        invariant(index > self.commit, "a snapshot never takes the state back")
        if self.log.term_at(index) == term:
            self.log.compact(index)
            self.durable = max(self.durable, index)
        else:
            invariant(self.role is not Role.LEADER, "a leader's log has everything that is committed (§5.4)")
            self.log.reset(index, term)
            self._out.reset = (index, term)
            self._out.batches.clear()
            self.durable = index
        self.commit = self._applying = index
        self._configs = [(index, config), *((b.first, b.config) for b in self.log.batches(index) if b.config)]

    def reapply(self, index: int) -> None:
        """The state was wrong, and a snapshot of `index` has replaced it. Hand out the log again from there."""
        invariant(self.log.base_index <= index <= self.commit, "the log reaches back to the state that is there")
        self._applying = index

    def snapshot_sent(self, peer: str, index: int | None) -> None:
        """`peer` has installed the snapshot of `index`, or did not get it (None)."""
        if self._leadership is not None:
            self._leadership.snapshot_sent(peer, index)

    # --- reads (diss. §6.4), see replica/reads.py ---------------------------------------------------------------------

    def read(self, request_id: int) -> bool:
        """Ask for a read index. `Ready.reads` will have the answer under `request_id`. False if no leader is known."""
        if self._leadership is not None:
            self._leadership.reads.ask(self.id, request_id)
        elif self.leader is not None:
            self.send(ReadRequest(self.id, self.leader, self.term, request_id))
        else:
            return False
        return True

    # --- output -------------------------------------------------------------------------------------------------

    def ready(self, now: float) -> Ready:
        """What has to be done because of all inputs since the last call. Most often that is NOTHING."""
        if self._leadership is not None:
            self._leadership.send_appends(now)
        out = self._out
        new_state = self._saving.term != self.term or self._saving.vote != self.vote
        has_work = (
            out.messages
            or out.after_save
            or out.batches
            or self._ack
            or out.reads
            or self.has_more
            or new_state
            or out.chunks
            or out.needs_snapshot
            or out.reset
        )
        if not has_work:
            return NOTHING
        self._out = Ready()
        if self._ack is not None:
            out.after_save.append(self._ack)
            self._ack = None
        if new_state:
            out.hard_state = self._saving = HardState(self.term, self.vote)
        if self.has_more:
            out.committed = self.log.after(self._applying, self.bounds.apply_bytes_max, self.commit)
            self._applying = out.committed[-1].last
        return out

    def put_back(self, batch: Batch) -> None:
        """`batch` and those behind it were not applied yet. `ready` hands them out again."""
        self._applying = batch.first - 1

    @property
    def has_more(self) -> bool:
        """Whether more is committed than `ready` has handed out so far. If so, call it again soon."""
        return self.commit > self._applying and self.may_apply


def _check_order(m: Append) -> None:
    """Raises BadRequest if no leader would send `m`: its batches must adjoin, and their terms never go back."""
    index = m.prev_index
    term = m.prev_term
    for batch in m.batches:
        if batch.first != index + 1 or not term <= batch.term <= m.term:
            raise BadRequest(f"an append after {index}@{term} in term {m.term} can't hold the {batch!r}")
        index = batch.last
        term = batch.term
