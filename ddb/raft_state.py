"""The Raft state that a member has in every role: term, log, commit index, configurations and outbox.

`Raft` (raft.py) extends `RaftState` with roles, elections and the follower's half of replication. `Leadership`
(replication.py) sees only `RaftState`, so it can't vote or change the member's role.

Invariant: no message leaves before the term that it carries is on disk.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from ddb.config import Bounds, Timing
from ddb.election import Answer, Move, Rank, View, Vote
from ddb.protocol.messages import (
    Batch,
    Configuration,
    Digest,
    HardState,
    InstallSnapshot,
    RaftMessage,
    SnapshotReply,
    VoteReply,
    VoteRequest,
)
from ddb.raftlog import RaftLog


@dataclass(slots=True)
class Ready:
    """The work that `Raft.ready` hands to its caller. The caller sends `messages` first, and does the rest in the order
    of the fields."""

    reset: tuple[int, int] | None = None  # save: the log is emptied, and goes on after this (index, term)
    hard_state: HardState | None = None  # save: a new term or vote
    batches: list[Batch] = field(default_factory=list)  # save; the first one may overwrite the end of the log
    messages: list[RaftMessage] = field(default_factory=list)  # send at once
    after_save: list[RaftMessage] = field(default_factory=list)  # send when everything handed out so far is on disk
    reads: list[tuple[int, int]] = field(default_factory=list)  # (request id, index): answer when that index is applied
    committed: list[Batch] = field(default_factory=list)  # apply
    needs_snapshot: list[str] = field(default_factory=list)  # ids of the members that must be sent a snapshot
    chunks: list[InstallSnapshot | SnapshotReply] = field(default_factory=list)  # received, for the snapshot transfer


class RaftEvents:
    """Raft reports the steps of an election here, so that replica/narrator.py can log them. They change nothing."""

    def lost_leader(self, leader: str) -> None:
        """The connection to `leader` broke."""

    def asking(self, move: Move, view: View, now: float) -> None:
        """This member starts or repeats a pre-vote."""

    def answering(self, asker: Rank, answer: Answer, view: View) -> None:
        """This member answers another's pre-vote."""

    def answered(self, voter: str, answer: Answer) -> None:
        """`voter` has answered this member's latest pre-vote."""

    def campaigning(self, transfer: bool) -> None:
        """This member has become a candidate, at the leader's request if `transfer`."""

    def voting(self, request: VoteRequest, vote: Vote) -> None:
        """This member has decided on a request for its vote."""

    def refused(self, reply: VoteReply) -> None:
        """A voter has refused this candidate."""

    def elected(self, votes: Collection[str]) -> None:
        """This member has won with the votes of these members."""

    def handing_over(self, successor: str) -> None:
        """This leader wants `successor` to lead."""

    def deposed(self) -> None:
        """This leader has stepped down, because it learned of a higher term."""

    def lost_majority(self, was_paused: bool) -> None:
        """This leader steps down, because no majority has answered in time."""


class RaftState:
    """The state of the member `id`. `applied` is the index of its snapshot, and `config` the configuration there."""

    config: Configuration
    config_index: int

    def __init__(
        self,
        id: str,
        log: RaftLog,
        hard_state: HardState,
        config: Configuration,
        applied: int,
        timing: Timing,
        bounds: Bounds,
    ) -> None:
        self.id = id
        self.timing = timing
        self.bounds = bounds
        self.term = hard_state.term  # currentTerm in Figure 2 of the paper
        self.log = log
        self.commit = max(applied, log.base_index)  # commitIndex in Figure 2; all in a snapshot is committed
        self.durable = log.last_index  # the last index that is on this member's disk
        self.digest: Digest | None = None  # sent along with heartbeats and their replies (replica/digests.py)
        self._saved = hard_state  # the term and vote that are on disk
        self._set_configs([(log.base_index, config), *((b.first, b.config) for b in log.batches() if b.config)])
        self._out = Ready()

    # --- configurations (diss. §4) ------------------------------------------------------------------------------

    def _set_configs(self, configs: list[tuple[int, Configuration]]) -> None:
        """Note each configuration in the log with its index, oldest first. The older ones are kept because a new leader
        may delete an uncommitted one, and then the one before it is in force again.

        The newest one, `config`, is in force even before it is committed (diss. §4.1). Followers learn of a commit
        later than the leader. If they waited for it, the leader could begin the next change while a majority still used
        the configuration from two changes ago.
        """
        self._configs = configs
        self.config_index, self.config = configs[-1]

    def config_at(self, index: int) -> Configuration:
        """The configuration in force at `index`. A snapshot of `index` stores this one, because a newer one may still
        be undone (§7)."""
        return next(config for at, config in reversed(self._configs) if at <= index)

    # --- the outbox ---------------------------------------------------------------------------------------------

    def need_snapshot(self, peer: str) -> None:
        """Ask the caller to send `peer` a snapshot, because log entries alone can't bring it up to date."""
        self._out.needs_snapshot.append(peer)

    @property
    def term_is_durable(self) -> bool:
        """Whether the current term is on disk, so that messages may carry it."""
        return self._saved.term == self.term

    def send(self, message: RaftMessage, durable: bool = False) -> None:
        """Queue `message` for `ready`. With `durable`, it leaves only when all changes so far are on disk.

        Every message waits while the term is not on disk (Figure 2). Otherwise B could answer the leader of term 2,
        crash, come back in term 1, and accept entries from that term's deposed leader.
        """
        if durable or not self.term_is_durable:
            self._out.after_save.append(message)
        else:
            self._out.messages.append(message)

    def read_confirmed(self, request_id: int, index: int) -> None:
        """Tell the caller that it may answer the reads of `request_id` once it has applied the log up to `index`."""
        self._out.reads.append((request_id, index))
