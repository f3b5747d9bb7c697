"""The rules that a cluster must keep after every step. Each invariant names its source.

Raft's paper proves five properties (figure 3). They hold only if the right things are durable before a message is
sent (figure 2), so both are checked here. Clients may never notice a broken invariant; these checks see it in the
step in which it happens. They rely on what a node has sent, saved and applied, and as little as possible on its own
bookkeeping.

The planted bugs in tests/mutants show which bug each check catches.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any, Final

from ddb.node import Node
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Batch,
    Configuration,
    ElectionReply,
    ElectionRequest,
    InstallSnapshot,
    ReadReply,
    ReadRequest,
    Role,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from ddb.raft_state import Ready
from ddb.state.kv import StateMachine
from ddb.tracing.observer import Observer

ONE_LEADER: Final = "a term has one leader (Election Safety, Raft §5.2)"
ELECTED: Final = "a leader has the votes of a majority (Raft §5.2)"
MEMBER_LEADS: Final = "only a voter leads (dissertation §4.2.1)"
ONE_VOTE: Final = "a member votes once in a term, across crashes (Raft §5.2)"
VOTE_ON_DISK: Final = "a vote is on disk before it is sent (Raft figure 2)"
TERM_ON_DISK: Final = "a term is on disk before it is sent (Raft figure 2)"
TERM_BACK: Final = "a term never decreases, across crashes (Raft §5.1)"
NOT_BESIDE: Final = "a member that hears a leader supports no candidate (dissertation §4.2.3, §9.6)"
ASKED_FIRST: Final = "only a candidate that a majority supports raises the term (dissertation §9.6)"
APPEND_ONLY: Final = "a leader only appends to its log (Leader Append-Only, Raft §5.3)"
LOG_MATCHING: Final = "one index and term mean one entry and one past (Log Matching, Raft §5.3)"
COMPLETENESS: Final = "a leader has all committed entries (Leader Completeness, Raft §5.4)"
MACHINE_SAFETY: Final = "all members apply the same entry at an index (State Machine Safety, Raft §5.4.3)"
ACK_ON_DISK: Final = "an entry is on disk before it is acknowledged (Raft figure 2)"
ACK_CHECKED: Final = "a follower acknowledges and commits only what it has compared with the leader's log (Raft §5.3)"
DURABLE: Final = "an entry that counts as durable is on this disk (Raft figure 2)"
MAJORITY: Final = "a committed entry is on the disks of a majority of the voters (Raft §5.3)"
OWN_TERM: Final = "a leader commits only entries of its own term by counting (Raft §5.4.2)"
COMMIT_BACK: Final = "the commit index never decreases (Raft figure 2)"
DIGEST: Final = "members that have applied the same entries have equal digests (Raft §2)"
READ_INDEX: Final = "a read sees all that was committed when it was asked (dissertation §6.4)"
CONFIRMED: Final = "a majority has followed the leader after a read was asked (dissertation §6.4)"
REMOVED: Final = "a leader steps down when its removal is committed (dissertation §4.2.2)"
SNAPSHOT_CONFIG: Final = "a snapshot has the configuration as of its last entry (Raft §7)"
SNAPSHOT_LOGGED: Final = "a snapshot contains only entries that the log on disk has (engine/snapshot_transfer.py)"
ONE_CLUSTER: Final = "one registry founds one cluster"
ASSERTIONS: Final = "the assertions in the code hold"


class Violation(AssertionError):
    """A broken invariant: its name, the host on which it was noticed, and the evidence."""

    def __init__(self, invariant: str, host: str, evidence: str) -> None:
        super().__init__(invariant, host, evidence)  # so that it can be pickled
        self.invariant = invariant
        self.host = host
        self.evidence = evidence

    def __str__(self) -> str:
        return f"{self.invariant}\n    noticed on {self.host}: {self.evidence}"


class History:
    """A record of all that the members of a cluster have done so far. It survives their crashes."""

    def __init__(self) -> None:
        self.committed = 0  # the highest index that was ever committed
        self.applied: dict[int, tuple[int, int, bytes]] = {}  # first index of a batch -> its last index, term and data
        self.applied_in: dict[int, int] = {}  # first index -> the term in which the batch was first applied
        self.digests: dict[int, int] = {}  # index -> digest of the state there
        self.configs: list[tuple[int, Configuration]] = []  # applied configurations, by index
        self.leaders: dict[int, str] = {}  # term -> leader
        self.votes: dict[tuple[str, int], str] = {}  # (voter, term) -> candidate
        self.terms: Counter[str] = Counter()  # id -> the highest term that it has sent
        self.batches: dict[tuple[int, int], tuple[bytes, int]] = {}  # (first index, term) -> data, previous term
        self.on_disk: defaultdict[str, dict[int, int]] = defaultdict(dict)  # id -> durable batches: last index -> term
        # The earlier `on_disk` of members whose disk has lost durable entries. A leader may still count those entries.
        self.lost: dict[str, dict[int, int]] = {}
        self.cluster: str | None = None

    def forget(self, id: str) -> None:
        """Forget the votes and the term of the member `id`, because its disk has gone back to an older state.

        Its earlier acknowledgements are kept in `lost`, since a leader may still count them. That is allowed: the loss
        counts as one failure, which the cluster survives.
        """
        self.lost[id] = self.on_disk[id]
        del self.terms[id]
        for vote in [vote for vote in self.votes if vote[0] == id]:
            del self.votes[vote]


class Invariants(Observer):
    """Checks Raft's invariants on one node, from the start of its process until it ends."""

    def __init__(self, host: str, node: Node, history: History) -> None:
        self.host = host
        self.node = node
        self.raft = node.engine.replica.raft
        self.history = history
        raft = self.raft
        self._term = raft.term
        self._commit = raft.commit
        self._role = raft.role
        self._end = (raft.durable, raft.log.last_index)
        self._saving: list[tuple[int, Sequence[Batch]]] = []  # the saves under way: (save id, batches)
        self._votes: set[tuple[int, str]] = set()  # (term, voter)
        self._pre_vote_id = -1  # the id (`ask`) of this node's latest ElectionRequest
        # The members that have answered its latest ElectionRequest without knowing a leader.
        self._supporters: set[str] = set()
        self._heard_leader_when_asked: dict[tuple[str, int], list[bool]] = {}
        """For each unanswered ElectionRequest, by (member, ask): whether this node heard a leader when it arrived. It
        is a list because the network may duplicate a request."""
        self._received_term = 0  # the highest term in any message that this node has received
        self._got_timeout_now = False
        # This node's log is known to match that of the leader of `_compared_term` up to `_compared_index`.
        self._compared_term = self._compared_index = 0
        # A leader confirms reads with numbered rounds of heartbeats. This is the highest round that it has sent.
        self._round = 0
        # For each member, the highest heartbeat round that it has answered.
        self._echoed: dict[str, int] = {}
        # For each read, by (member, request_id): the latest heartbeat round when it was asked. A majority must answer a
        # later round before the read is served.
        self._reads_asked: dict[tuple[str, int], int] = {}
        # For each read of this node, by request_id: the cluster's commit index when it was asked.
        self._reads: dict[int, int] = {}
        if raft.term < history.terms[node.identity.id]:
            self.fail(TERM_BACK, f"term {history.terms[node.identity.id]} was sent: {raft}")
        history.on_disk[node.identity.id] = {batch.last: batch.term for batch in raft.log.batches()}
        self.restored(node.engine.replica.machine)

    def fail(self, invariant: str, evidence: str) -> None:
        """End the simulation with a Violation of `invariant`."""
        raise Violation(invariant, self.host, evidence)

    # --- messages

    def sending(self, message: Any) -> None:
        kind = type(message)
        raft = self.raft
        if kind is ElectionRequest:
            if message.ask != self._pre_vote_id:
                self._pre_vote_id = message.ask
                self._supporters = set()
        elif kind is ElectionReply:
            # The reply may be sent late, after a save. So judge it by whether a leader was heard when the request
            # arrived.
            heard_leader = self._heard_leader_when_asked.get((message.dst, message.ask), [])
            # Replies to a duplicated request may be sent in any order, so match this one with the arrival that fits it
            # best.
            heard_leader.sort(reverse=message.answer == "leader")
            if heard_leader and heard_leader.pop(0) and message.answer == "yield":
                self.fail(NOT_BESIDE, f"{message!r}: {raft}")
        elif getattr(message, "term", 0):
            self._check_promise(message)
        if kind is Append and message.term == raft.term:
            self._round = max(self._round, message.round)
        elif kind is ReadReply:
            self._check_read(message.dst, message.ticket)

    def _compared(self) -> str:
        return f"({self._compared_term}, {self._compared_index})"

    def _check_promise(self, m: Any) -> None:
        """Check that the term, vote or entries that the outgoing message `m` vouches for are already on disk."""
        id = self.node.identity.id
        kind = type(m)
        history = self.history
        saved = self.node.engine.log.hard_state
        if m.term > saved.term:
            self.fail(TERM_ON_DISK, f"{m!r}, and the disk has {saved}")
        history.terms[id] = max(history.terms[id], m.term)
        if kind is Append or kind is InstallSnapshot:
            if history.leaders.get(m.term) != id and self.raft.role is not Role.LEADER:
                self.fail(ONE_LEADER, f"{m!r}: {history.leaders}")
        elif kind is AppendReply and m.ok and m.match:
            store: Any = self.node.engine.replica.machine.table
            last = max(self.node.engine.log.last[0], store.meta.applied)
            if last < m.match:
                self.fail(ACK_ON_DISK, f"{m!r}, and the disk has {last}")
            if m.term == self.raft.term and self._compared_index < m.match:
                self.fail(ACK_CHECKED, f"{m!r}, and the log was compared up to {self._compared()}")
        elif kind is VoteRequest or (kind is VoteReply and m.granted):
            candidate = id if kind is VoteRequest else m.dst
            if saved.term == m.term and saved.vote != candidate:
                self.fail(VOTE_ON_DISK, f"a vote for {candidate} in {m.term}, and the disk has {saved}")
            known = history.votes.setdefault((id, m.term), candidate)
            if known != candidate:
                self.fail(ONE_VOTE, f"a vote for {candidate} in {m.term}, after one for {known}")

    def receiving(self, message: Any, now: float) -> None:
        m = message
        kind = type(message)
        raft = self.raft
        self._before = (raft.term, raft.commit, kind is VoteRequest and raft.hears_leader(now))
        if kind is ElectionRequest:
            self._heard_leader_when_asked.setdefault((m.src, m.ask), []).append(raft.hears_leader(now))
            return
        self._received_term = max(self._received_term, m.term)
        if kind is Append and m.term >= raft.term and not raft.ignores(m.src, now):
            if self._compared_term != m.term:
                self._compared_term, self._compared_index = m.term, 0
            if m.prev_index <= raft.log.base_index or raft.log.term_at(m.prev_index) == m.prev_term:
                last = m.batches[-1].last if m.batches else m.prev_index
                self._compared_index = max(self._compared_index, last)
        elif kind is AppendReply and m.term == raft.term:
            self._echoed[m.src] = max(self._echoed.get(m.src, 0), m.round)
        elif kind is ElectionReply and m.ask == self._pre_vote_id and m.answer != "leader":
            self._supporters.add(m.src)
        elif kind is VoteReply and m.granted:
            self._votes.add((m.term, m.src))
        elif kind is TimeoutNow:
            self._got_timeout_now = True
        elif kind is ReadRequest:
            # If the request is duplicated, the first arrival counts.
            self._reads_asked.setdefault((m.src, m.ticket), self._round)

    def received(self, message: Any, now: float) -> None:
        m = message
        kind = type(message)
        raft = self.raft
        term, commit, heard_leader = self._before
        if heard_leader and not m.transfer and raft.term != term:
            self.fail(NOT_BESIDE, f"{m!r}: {raft}")
        if kind is Append and raft.commit > max(commit, self._compared_index):
            self.fail(ACK_CHECKED, f"{m!r}: {raft}, and the log was compared up to {self._compared()}")

    # --- reads

    def asking(self, request_id: int) -> None:
        self._reads.setdefault(request_id, self.history.committed)  # if the read is retried, the first attempt counts
        if self.raft.role is Role.LEADER:
            self._reads_asked[self.raft.id, request_id] = self._round

    def ready(self, ready: Ready) -> None:
        for request_id, index in ready.reads:
            committed = self._reads.pop(request_id, 0)
            if index < committed:
                self.fail(READ_INDEX, f"index {index}, and {committed} was committed")
            self._check_read(self.raft.id, request_id)

    def _check_read(self, src: str, request_id: int) -> None:
        raft = self.raft
        asked = self._reads_asked.get((src, request_id))
        if asked is None or raft.role is not Role.LEADER:
            return
        followers = {raft.id, *(id for id, round_ in self._echoed.items() if round_ > asked)}
        # The leader may have just appended a new configuration, so a majority of either of the last two counts.
        if not any(_is_majority(followers, config) for _, config in raft._configs[-2:]):
            self.fail(CONFIRMED, f"{raft} of {raft.config.voters}: asked in round {asked}, answered {self._echoed}")

    # --- the log and the state machine

    def saving(self, save_id: int, batches: Sequence[Batch]) -> None:
        log = self.raft.log
        self._saving.append((save_id, batches))
        for batch in batches:
            before = log.term_at(batch.first - 1)
            if before is not None and log.term_at(batch.last) == batch.term:
                known = self.history.batches.setdefault((batch.first, batch.term), (batch.data, before))
                if known != (batch.data, before):
                    self.fail(LOG_MATCHING, f"{batch!r} after an entry of term {before}, elsewhere {known}")

    def saved(self, save_id: int) -> None:
        on_disk = self.history.on_disk[self.node.identity.id]
        while self._saving and self._saving[0][0] <= save_id:
            for batch in self._saving.pop(0)[1]:
                while on_disk and next(reversed(on_disk)) >= batch.first:
                    on_disk.popitem()
                on_disk[batch.last] = batch.term

    def applied(self, machine: StateMachine, batch: Batch, replies: list[bytes]) -> None:
        history = self.history
        found = (batch.last, batch.term, batch.data or self.raft.log.bytes_of(batch.first))
        known = history.applied.setdefault(batch.first, found)
        if known != found:
            self.fail(MACHINE_SAFETY, f"{batch!r}: {found}, elsewhere {known}")
        history.applied_in.setdefault(batch.first, self.raft.term)
        if batch.config is not None and (not history.configs or history.configs[-1][0] < batch.first):
            history.configs.append((batch.first, batch.config))
        self._check_digest(machine)

    def restored(self, machine: StateMachine) -> None:
        self._check_digest(machine)
        known = next((config for at, config in reversed(self.history.configs) if at <= machine.applied), None)
        if known is not None and self.raft.config_at(machine.applied) != known:
            self.fail(
                SNAPSHOT_CONFIG, f"{self.raft.config_at(machine.applied)} at {machine.applied}, elsewhere {known}"
            )

    def _check_digest(self, machine: StateMachine) -> None:
        known = self.history.digests.setdefault(machine.applied, machine.table.digest)
        if known != machine.table.digest:
            self.fail(DIGEST, f"{machine.table.digest:016x} at {machine.applied}, elsewhere {known:016x}")

    # --- after each iteration of the event loop

    def turn_done(self) -> None:
        raft = self.raft
        node = self.node
        history = self.history
        if raft.term != self._term:
            self._check_term()
        if raft.commit != self._commit:
            self._check_commit()
        if raft.role is not self._role:
            self._role = raft.role
            self._round = 0
            self._echoed.clear()
            self._reads_asked.clear()
            if raft.role is Role.LEADER:
                self._check_new_leader()
        end = (raft.durable, raft.log.last_index)
        if end != self._end:
            self._check_end(end)
        if raft.role is Role.LEADER and raft.id not in raft.config.voters and raft.config_index <= raft.commit:
            self.fail(REMOVED, f"{raft}: {raft.config}")
        if node.engine.checkpoints.writing:
            store: Any = node.engine.replica.machine.table
            if store._checkpoint.meta.applied > node.engine.log.last[0]:
                self.fail(
                    SNAPSHOT_LOGGED, f"{store._checkpoint.meta}, and the log on disk ends at {node.engine.log.last}"
                )
        if node.identity.cluster_id != history.cluster and node.identity.cluster_id is not None:
            if history.cluster is not None:
                self.fail(ONE_CLUSTER, f"{node.identity.cluster_id} beside {history.cluster}")
            history.cluster = node.identity.cluster_id

    def _check_term(self) -> None:
        raft = self.raft
        if raft.term < self._term:
            self.fail(TERM_BACK, f"it was {self._term} before: {raft}")
        is_supported = raft.vote == raft.id and _is_majority(self._supporters | {raft.id}, raft.config)
        if raft.term > max(self._received_term, 1) and not self._got_timeout_now and not is_supported:
            self.fail(ASKED_FIRST, f"{raft} of {raft.config.voters}, supported by {sorted(self._supporters)}")
        self._term = raft.term
        self._got_timeout_now = False

    def _check_commit(self) -> None:
        raft = self.raft
        before = self._commit
        self._commit = raft.commit
        if raft.commit < before:
            self.fail(COMMIT_BACK, f"it was {before} before: {raft}")
        if raft.role is Role.LEADER and raft.commit > max(self.history.committed, raft.log.base_index):
            last = raft.log.batch_at(raft.commit)
            if last.term != raft.term:
                self.fail(OWN_TERM, f"{raft} commits {last!r}")
            disks = [*self.history.on_disk.items(), *self.history.lost.items()]
            holders = {id for id, on_disk in disks if on_disk.get(last.last) == last.term}
            # The leader may have just appended a new configuration, so a majority of the committed one counts, too.
            if not any(_is_majority(holders, config) for config in (raft.config, raft.config_at(raft.commit))):
                self.fail(MAJORITY, f"{raft}: {last!r} is held by {sorted(holders)} of {raft.config.voters}")
        self.history.committed = max(self.history.committed, raft.commit)

    def _check_new_leader(self) -> None:
        raft = self.raft
        history = self.history
        self._end = (raft.durable, 0)
        known = history.leaders.setdefault(raft.term, raft.id)
        if known != raft.id:
            self.fail(ONE_LEADER, f"{raft} after {known}")
        for first, (_, term, _) in history.applied.items():
            if (
                history.applied_in[first] < raft.term
                and first > raft.log.base_index
                and raft.log.term_at(first) != term
            ):
                self.fail(COMPLETENESS, f"{raft} lacks {first} of term {term}")
        voters = {raft.id, *(voter for term, voter in self._votes if term == raft.term)}
        if not _is_majority(voters, raft.config):
            self.fail(ELECTED, f"{raft} of {raft.config.voters} by {voters}")
        if not any(raft.id in config.voters for _, config in raft._configs[-2:]):
            self.fail(MEMBER_LEADS, f"{raft} leads {raft.config}")

    def _check_end(self, end: tuple[int, int]) -> None:
        raft = self.raft
        log = self.raft.log
        (_, last_index), (_, last_index_before) = end, self._end
        if raft.role is Role.LEADER and last_index < last_index_before:
            self.fail(APPEND_ONLY, f"it ended at {last_index_before} before: {raft}")
        self._end = end
        if raft.durable > log.base_index:
            term = log.term_at(raft.durable)
            if term is None or self.history.on_disk[raft.id].get(raft.durable) != term:
                self.fail(DURABLE, f"{raft}: {raft.durable} of term {term} is not on disk")


def _is_majority(members: set[str], config: Configuration) -> bool:
    return 2 * len(members.intersection(config.voters)) > len(config.voters)
