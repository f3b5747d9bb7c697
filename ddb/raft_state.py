"""The part of a member's Raft state that its leadership works on: term, log, commit index, configurations and outbox.

`Raft` (raft.py) extends `RaftState` with roles, elections and the follower's half of replication. `Leadership`
(replication.py) sees only `RaftState`, so it can't vote or change the member's role.

Invariant: no message leaves before the term that it carries is on disk.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ddb.config import Bounds, Timing
from ddb.protocol.messages import Batch, Configuration, Digest, HardState, InstallSnapshot, RaftMessage, SnapshotReply
from ddb.raftlog import RaftLog


@dataclass(slots=True)
class Ready:
    """The work that is due now. The `messages` are sent first, and the rest follows in the order of the fields."""

    reset: tuple[int, int] | None = None  # save: a snapshot of this (index, term) replaces the log
    hard_state: HardState | None = None  # save
    batches: list[Batch] = field(default_factory=list)  # save; the first one may overwrite the end of the log
    messages: list[RaftMessage] = field(default_factory=list)  # send at once
    after_save: list[RaftMessage] = field(default_factory=list)  # send when everything handed out so far is on disk
    committed: list[Batch] = field(default_factory=list)  # apply
    reads: list[tuple[int, int]] = field(default_factory=list)  # (request id, index): answer once it is applied
    needs_snapshot: list[str] = field(default_factory=list)  # members that need more than the log still has
    chunks: list[InstallSnapshot | SnapshotReply] = field(default_factory=list)  # parts of snapshots, and their answers


class RaftState:
    """The state of the member `id`. `applied` is the index of its snapshot, and `config` the configuration there."""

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
        self.term = hard_state.term  # currentTerm in figure 2 of the paper
        self.log = log
        self.commit = max(applied, log.base_index)  # commitIndex
        self.durable = log.last_index  # up to here, the log is on disk
        self.digest: Digest | None = None  # for heartbeats and the answers to them (replica/digests.py)
        self._saved = hard_state  # the term and vote that are on disk
        self._configs = [(log.base_index, config)]  # where each begins; a new leader may undo those after `commit`
        self._configs += [(b.first, b.config) for b in log.batches() if b.config]
        self._out = Ready()

    # --- configurations (dissertation §4) -----------------------------------------------------------------------

    @property
    def config(self) -> Configuration:
        """The newest configuration in the log. It is in force before it is committed (dissertation §4.1)."""
        return self._configs[-1][1]

    @property
    def config_index(self) -> int:
        """The index of the newest configuration."""
        return self._configs[-1][0]

    def config_at(self, index: int) -> Configuration:
        """The configuration in force at `index`, for a snapshot there."""
        return next(config for at, config in reversed(self._configs) if at <= index)

    # --- the outbox ---------------------------------------------------------------------------------------------

    def need_snapshot(self, peer: str) -> None:
        """The log can't help `peer`."""
        self._out.needs_snapshot.append(peer)

    @property
    def term_is_durable(self) -> bool:
        """Whether the term is on disk, so that others may hear of it."""
        return self._saved.term == self.term

    def send(self, message: RaftMessage, durable: bool = False) -> None:
        """Send `message`: after the next save if it is `durable` or if its term is not on disk yet, else at once."""
        if durable or not self.term_is_durable:
            self._out.after_save.append(message)
        else:
            self._out.messages.append(message)

    def read_confirmed(self, request_id: int, index: int) -> None:
        """This member's reads under `request_id` may be answered once `index` is applied."""
        self._out.reads.append((request_id, index))
