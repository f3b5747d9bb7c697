"""The messages between members, and the contents of the log. `codec.py` turns them into bytes.

The replicated log is a sequence of *entries*, numbered from 1. One write of a client is one entry, and the entry's
index is the revision of the write.

Entries are kept and sent in *batches*. A batch is a run of entries that one leader appended at once. It is never split:
not on disk, not in a message, not by a conflict between two logs, and not by the commit index. So two logs that have
one entry in common have its whole batch in common, for the same reason as in the paper (Raft §5.3, Log Matching): a
term has one leader, and the leader appends once at an index.
"""

from __future__ import annotations

import enum
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, dataclass_transform

from ddb.protocol.grammar import Command

NOOP: Final[Command] = ["noop"]

Digest = tuple[int, int, bool]
"""(log index, checksum of all rows at that index, whether a majority is known to have the same checksum). Members
compare digests to notice corrupt data (replica/digests.py)."""


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def _immutable[T](cls: type[T]) -> type[T]:
    """Make `cls` a dataclass that the type checker treats as frozen. Nothing enforces that at run time, because
    `frozen=True` makes creating an instance four times as slow."""
    return dataclass(slots=True, unsafe_hash=True)(cls)


class Role(enum.Enum):
    """A member's role in the current term (Raft §5.1)."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"  # receives the log, but has no vote (diss. §4.2.1)


class FreeSpace(enum.IntEnum):
    """The kinds of writes that a member's disk has space for."""

    NOTHING = 0  # no client's write; votes and changes of the configuration are still saved
    REMOVALS = 1  # writes that only remove data, and completions of a queue's items
    WORKERS = 2  # also sessions, leases and takes
    EVERYTHING = 3


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster."""

    id: str
    name: str
    address: str
    voter: bool


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of the cluster. The newest configuration in the log is in force, committed or not (diss. §4.1)."""

    cluster: str
    election: str = "bully"
    members: tuple[Member, ...] = ()
    removed: tuple[str, ...] = ()  # ids of nodes, and names of machines, that may never come back
    secured: bool = False  # members and clients must speak TLS
    level: int = 1  # the feature level: members use only the features of this level (cluster/upgrades.py)
    # The clusters from which this one was restored or recovered, oldest first.
    ancestors: tuple[str, ...] = field(default=(), compare=False)
    voters: tuple[str, ...] = field(init=False, compare=False, repr=False)  # the sorted ids of the members that vote

    def __post_init__(self) -> None:
        object.__setattr__(self, "voters", tuple(sorted(m.id for m in self.members if m.voter)))

    def member(self, id: str) -> Member | None:
        """The member with this `id`, or None."""
        return next((m for m in self.members if m.id == id), None)

    def with_member(self, member: Member) -> Configuration:
        """This configuration with `member` added, or put in place of the one with its id."""
        others = [m for m in self.members if m.id != member.id]
        members = tuple(sorted([*others, member], key=lambda m: m.id))
        return replace(self, members=members)

    def without(self, id: str) -> Configuration:
        """This configuration without the member `id`, which is remembered as removed."""
        members = tuple(m for m in self.members if m.id != id)
        return replace(self, members=members, removed=(*self.removed, id))

    def to_json(self) -> dict[str, Any]:
        """The configuration as the log and the snapshot hold it."""
        omitted = ("voters",) if self.ancestors else ("voters", "ancestors")
        return {name: value for name, value in asdict(self).items() if name not in omitted}

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> Configuration:
        """The inverse of `to_json`. Raises KeyError or TypeError if `value` is something else."""
        members = tuple(Member(m["id"], m["name"], m["address"], m["voter"]) for m in value["members"])
        secured = value.get("secured", False)
        level = value.get("level", 1)
        ancestors = tuple(value.get("ancestors", ()))
        config = cls(value["cluster"], value["election"], members, tuple(value["removed"]), secured, level, ancestors)
        texts = [config.cluster, config.election, *config.removed, *ancestors]
        for member in members:
            texts += [member.id, member.name, member.address]
        bools = [secured, *(member.voter for member in members)]
        if {*map(type, texts)} != {str} or {*map(type, bools)} != {bool} or type(level) is not int:
            raise TypeError("a configuration field has the wrong type")
        return config


@_immutable
class HardState:
    """A member's current term, and whom it voted for in that term. Both are on disk before any message that depends on
    them is sent (Raft, Figure 2).

    `commit` is a recent commit index. Raft does not need it on disk, so no message waits for it to be saved. It lets a
    member notice after a restart that the others have lost committed entries (raft_losses.py).
    """

    term: int = 0
    vote: str | None = None
    commit: int = field(default=0, compare=False, repr=False)


@_immutable
class Batch:
    """The entries `first` to `last`, which one leader appended at once.

    `data` is the whole batch as a JSON object in one line. The leader encodes it once. The log on disk holds these
    bytes, and so does every message that carries the batch. `commands` holds the decoded entries, and is emptied
    once they are applied.
    """

    first: int
    last: int
    term: int
    data: bytes
    at_ms: int = 0  # when the batch was made, by the leader's wall clock
    commands: list[Command] | None = field(default=None, compare=False, repr=False)
    config: Configuration | None = None

    def __repr__(self) -> str:
        kind = "config" if self.config else "entries"
        return f"{kind} {self.first}..{self.last}@{self.term}"


# --- what members say to each other ---------------------------------------------------------------------------------


@_immutable
class _Sent:
    src: str  # the id of the sender
    dst: str  # the id of the receiver


@_immutable
class RaftMessage(_Sent):
    """A message of the Raft protocol. Each carries its sender's term, so the receiver can recognize a stale sender
    (§5.1)."""

    term: int


@_immutable
class Append(RaftMessage):
    """AppendEntries (Raft §5.3). Without batches it is a heartbeat. A new leader's first append also tells the others
    who won the election."""

    prev_index: int  # the index of the entry just before `batches`, which the follower must already have
    prev_term: int  # the term of that entry
    commit: int  # the leader's commit index
    round: int  # the number of the leader's latest check that it still leads, for reads (replica/reads.py)
    batches: tuple[Batch, ...] = ()
    digest: Digest | None = None  # the leader's checksum of all rows; the follower replies with its own
    # The next three fields let a follower notice that a disk has lost entries (raft_losses.py). The leader sets them
    # only until it has found where the two logs match, as after a new connection.
    acknowledged: int = 0  # the highest index that this follower has acknowledged to this leader
    dispensable: bool = False  # the leader has a majority without this follower, which may thus set its data aside
    prev_at_ms: int | None = None  # the timestamp of the batch that ends at `prev_index`
    # An urgent append depends on no entries that are still on their way, so it may overtake earlier messages. The flag
    # only chooses the connection (net/peers.py), and is not sent.
    urgent: bool = field(default=False, compare=False, repr=False)


@_immutable
class AppendReply(RaftMessage):
    """The answer to an Append (Raft §5.3).

    If it is `ok`, the follower has the leader's log on its disk up to `match`. Otherwise the logs differ at the index
    `rejected`. The follower's entry there is of `hint_term`, and its first entry of that term is at `hint_index`. If
    its log is too short, `hint_term` is 0 and `hint_index` is the index after its last entry.
    """

    ok: bool
    match: int
    round: int  # repeats the `round` of the Append
    rejected: int = 0
    hint_index: int = 0
    hint_term: int = 0
    digest: Digest | None = None


@_immutable
class VoteRequest(RaftMessage):
    """RequestVote (Raft §5.2), with the term and index of the candidate's last entry. `transfer` is set if the leader
    itself has asked for this election."""

    last_term: int
    last_index: int
    transfer: bool = False


@_immutable
class VoteReply(RaftMessage):
    """The answer to a VoteRequest. The vote is on disk before it is sent."""

    granted: bool


@_immutable
class ElectionRequest(RaftMessage):
    """A pre-vote: the sender asks whether it may campaign (diss. §9.6). It also serves as the bully algorithm's
    election message. It changes no term and no vote."""

    last_term: int
    last_index: int
    name: str  # as in the sender's rank (election.py)
    ask: int  # the id of this pre-vote, which the reply repeats


@_immutable
class ElectionReply(RaftMessage):
    """The answer to the ElectionRequest with the number `ask`: "leader", "alive" or "yield" (election.Answer)."""

    answer: str
    ask: int


@_immutable
class TimeoutNow(RaftMessage):
    """The leader transfers the leadership, and tells its successor to campaign at once (diss. §3.10)."""


@_immutable
class ReadRequest(RaftMessage):
    """A follower asks the leader how far it must apply the log before it answers its waiting reads (replica/reads.py).
    `ticket` is a request id, which the reply repeats."""

    ticket: int


@_immutable
class ReadReply(RaftMessage):
    """The answer to a ReadRequest: the follower may answer those reads once it has applied the log up to `index`.
    `steady_ms` is the leader's monotonic clock when it replied, or a little earlier. `expiry_ms` is its expiry clock
    (replica/running_clock.py). `in_doubt` is the index of the last write whose client may have given up
    (replica/in_doubt.py), if that is beyond `index`."""

    ticket: int
    index: int
    steady_ms: int
    expiry_ms: int = 0
    in_doubt: int = 0


@_immutable
class InstallSnapshot(RaftMessage):
    """One chunk of the leader's snapshot, a SQLite file of `size` bytes (Raft §7). The snapshot ends with the entry
    (`index`, `index_term`). Every chunk carries the `sha256` of the whole file."""

    index: int
    index_term: int
    offset: int
    size: int
    sha256: str
    data: bytes = field(repr=False)


@_immutable
class SnapshotReply(RaftMessage):
    """The follower has received the snapshot up to `offset`. `installed` is set once it has verified the whole snapshot
    and uses it."""

    index: int
    offset: int
    installed: bool = False


@_immutable
class SnapshotRequest(RaftMessage):
    """A follower whose rows are corrupt, though its log is intact, asks the leader for a snapshot."""


@_immutable
class Forward(_Sent):
    """A follower passes its clients' writes on to the leader of `term`. Each is already encoded as a log entry. Each
    has a deadline by the leader's monotonic clock, after which the leader no longer appends it."""

    term: int
    ticket: int
    deadlines_ms: tuple[int, ...]
    entries: tuple[bytes, ...]
    commands: tuple[Command, ...] = field(default=(), compare=False, repr=False)
    # The writes are small, and may overtake the follower's large ones. A leader that ignores this keeps the order.
    small: bool = False


@_immutable
class ForwardReply(_Sent):
    """One reply for each write of a Forward, in the same order. The reply `null` means that the write was not done, and
    may be sent again."""

    ticket: int
    replies: tuple[bytes, ...]


@_immutable
class Call(_Sent):
    """A member passes on a request that only the leader can serve, other than a write. Its deadline is by the leader's
    monotonic clock, or 0 if the member does not know that clock yet. `user` is the id of the user who asks, or 0."""

    ticket: int
    deadline_ms: int
    request: dict[str, Any]
    user: int = 0


@_immutable
class CallReply(_Sent):
    """The leader's reply to a Call."""

    ticket: int
    reply: dict[str, Any]


@_immutable
class Newcomer(_Sent):
    """A follower tells the leader that the node `id`, which is not a member yet, has connected to it."""

    id: str
    name: str
    address: str


@_immutable
class Leaving(_Sent):
    """A member tells the others that it is about to stop. It repeats this until the leader answers with a
    Leaving in which `may_go` is set."""

    may_go: bool


@_immutable
class DiskFull(_Sent):
    """A member tells the others that its disk is full or has stalled, and repeats this for as long as that lasts.
    `room` is a FreeSpace: the kinds of writes that still fit. `stalled` means that a save does not finish."""

    room: int
    stalled: bool = False


Message = RaftMessage | Forward | ForwardReply | Call | CallReply | Newcomer | Leaving | DiskFull


@dataclass(frozen=True, slots=True)
class Contact:
    """A node's address, and the time at which the node gave it, by this process's monotonic clock."""

    id: str
    name: str
    address: str
    given_at: float = float("-inf")
