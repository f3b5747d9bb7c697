"""What members say to each other, and what the log holds. `codec.py` turns it into bytes.

The replicated log is a sequence of *entries*, numbered from 1. One write of a client is one entry, and the entry's
index is the revision of the write.

Entries are kept and sent in *batches*. A batch is what one leader appended at once, in one term. It is never split: not
on disk, not in a message, not by a conflict between two logs, and not by the commit index. So two logs that have one
entry in common have its whole batch in common, for the same reason as in the paper (Raft §5.3, Log Matching): a term
has one leader, and the leader appends once at an index.
"""

from __future__ import annotations

import enum
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final, TypeVar, dataclass_transform

Command = list[Any]
"""One entry, decoded from JSON: `["put", key, value]`, for example."""

NOOP: Final[Command] = ["noop"]

Digest = tuple[int, int, bool]
"""An index, the digest of the state there, and whether a majority is known to have the same one
(replica/digests.py)."""


_T = TypeVar("_T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def _immutable(cls: type[_T]) -> type[_T]:
    """A dataclass that only the type checker keeps frozen. With `frozen=True`, it takes four times as long to make."""
    return dataclass(slots=True, unsafe_hash=True)(cls)


class Role(enum.Enum):
    """What a member is in its term."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"  # gets the log, and has no vote


class FreeSpace(enum.IntEnum):
    """The kinds of writes that a member's disk has space for."""

    NOTHING = 0  # except votes and changes of the configuration
    REMOVALS = 1  # writes that only remove data
    EVERYTHING = 2


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the cluster."""

    id: str
    name: str
    address: str
    voter: bool


@dataclass(frozen=True, slots=True)
class Configuration:
    """Who belongs to the cluster. The newest one in the log is in force, committed or not (dissertation §4.1)."""

    cluster: str
    election: str = "bully"
    members: tuple[Member, ...] = ()
    removed: tuple[str, ...] = ()  # ids of nodes, and names of machines, that may never come back
    secured: bool = False  # members and clients must speak TLS
    level: int = 1  # what all versions in the cluster know (cluster/upgrades.py)
    voters: tuple[str, ...] = field(init=False, compare=False, repr=False)  # their ids, sorted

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
        return {name: value for name, value in asdict(self).items() if name != "voters"}

    @classmethod
    def from_json(cls, value: dict[str, Any]) -> Configuration:
        """The inverse of `to_json`. Raises KeyError or TypeError if `value` is something else."""
        members = tuple(Member(m["id"], m["name"], m["address"], m["voter"]) for m in value["members"])
        secured = value.get("secured", False)
        level = value.get("level", 1)
        config = cls(value["cluster"], value["election"], members, tuple(value["removed"]), secured, level)
        texts = [config.cluster, config.election, *config.removed]
        for member in members:
            texts += [member.id, member.name, member.address]
        bools = [secured, *(member.voter for member in members)]
        if {*map(type, texts)} != {str} or {*map(type, bools)} != {bool} or type(level) is not int:
            raise TypeError("a field of the configuration is of the wrong type")
        return config


@_immutable
class HardState:
    """The term and the vote in it. They are on disk before a message leaves that depends on them (Raft, figure 2).

    The log is known to be committed up to `commit`. Raft does not need that on disk, and nothing waits for it. It lets
    a member notice after a restart that the others have lost committed entries.
    """

    term: int = 0
    vote: str | None = None
    commit: int = field(default=0, compare=False, repr=False)


@_immutable
class Batch:
    """The entries `first` to `last`, which one leader appended at once.

    `data` is the whole batch as a JSON object in one line. The leader encodes it once. The log on disk holds these
    bytes, and so does every message that carries the batch. `commands` are its entries, decoded, until they are
    applied.
    """

    first: int
    last: int
    term: int
    data: bytes
    at_ms: int = 0  # by the leader's wall clock
    commands: list[Command] | None = field(default=None, compare=False, repr=False)
    config: Configuration | None = None

    def __repr__(self) -> str:
        kind = "config" if self.config else "entries"
        return f"{kind} {self.first}..{self.last}@{self.term}"


# --- what members say to each other ---------------------------------------------------------------------------------


@_immutable
class _Sent:
    src: str  # the id of the sender
    dst: str  # and that of the receiver


@_immutable
class RaftMessage(_Sent):
    """A message of consensus. Each carries its sender's term."""

    term: int


@_immutable
class Append(RaftMessage):
    """AppendEntries (Raft §5.3). Without batches it is a heartbeat. A term's first is the bully's victory message."""

    prev_index: int
    prev_term: int
    commit: int
    round: int  # the latest round of read confirmations (replica/reads.py)
    batches: tuple[Batch, ...] = ()
    digest: Digest | None = None  # asks for the member's own digest
    acknowledged: int = 0  # up to here, the member has said that its disk has the log; sent after a new connection
    spare: bool = False  # a majority does without this member
    prev_at_ms: int | None = None  # of the batch that ends at `prev_index`; sent until the logs have met
    # It builds on nothing that is still on its way, so it may overtake earlier messages. Only the sender knows this.
    urgent: bool = field(default=False, compare=False, repr=False)


@_immutable
class AppendReply(RaftMessage):
    """The answer to an Append. If it is `ok`, the log up to `match` is equal to the leader's and on disk. Otherwise the
    logs differ at `rejected`, and the term of the entry there, `hint_term`, begins at `hint_index` (Raft §5.3)."""

    ok: bool
    match: int
    round: int  # that of the Append
    rejected: int = 0
    hint_index: int = 0
    hint_term: int = 0
    digest: Digest | None = None


@_immutable
class VoteRequest(RaftMessage):
    """RequestVote (Raft §5.2). `transfer`: the leader itself has asked for this election."""

    last_term: int
    last_index: int
    transfer: bool = False


@_immutable
class VoteReply(RaftMessage):
    """The answer to a VoteRequest. The vote is on disk before it is sent."""

    granted: bool


@_immutable
class ElectionRequest(RaftMessage):
    """May I campaign? This is the bully's ping and Raft's PreVote. It changes no term and no vote."""

    last_term: int
    last_index: int
    name: str
    ask: int


@_immutable
class ElectionReply(RaftMessage):
    """The answer to the ElectionRequest with the number `ask`: "leader", "alive" or "yield" (election.Answer)."""

    answer: str
    ask: int


@_immutable
class TimeoutNow(RaftMessage):
    """The leader hands over: campaign at once (dissertation §3.10)."""


@_immutable
class ReadRequest(RaftMessage):
    """A follower asks the leader for a read index, for the reads that it keeps under `ticket` (replica/reads.py)."""

    ticket: int


@_immutable
class ReadReply(RaftMessage):
    """The reads under `ticket` may be answered from any state that has applied `index`. The leader replied at
    `steady_ms` of its monotonic clock, or a little later."""

    ticket: int
    index: int
    steady_ms: int


@_immutable
class InstallSnapshot(RaftMessage):
    """One chunk of the leader's snapshot, a SQLite file of `size` bytes (Raft §7). `sha256` is that of the whole file,
    in each chunk."""

    index: int
    index_term: int
    offset: int
    size: int
    sha256: str
    data: bytes = field(repr=False)


@_immutable
class SnapshotReply(RaftMessage):
    """The chunks up to `offset` have arrived. `installed`: the whole snapshot is verified and in use."""

    index: int
    offset: int
    installed: bool = False


@_immutable
class SnapshotRequest(RaftMessage):
    """A follower whose data is wrong, though its log is right, asks the leader for a snapshot."""


@_immutable
class Forward(_Sent):
    """A follower passes its clients' writes on to the leader of `term`. Each is already encoded as a log entry. The
    deadlines are by the leader's monotonic clock, and it appends no entry later."""

    term: int
    ticket: int
    deadlines_ms: tuple[int, ...]
    entries: tuple[bytes, ...]
    commands: tuple[Command, ...] = field(default=(), compare=False, repr=False)


@_immutable
class ForwardReply(_Sent):
    """The replies to a Forward, in its order. `null` says that this write was not done and may be sent again."""

    ticket: int
    replies: tuple[bytes, ...]


@_immutable
class Call(_Sent):
    """A member passes on a request that only the leader can serve, other than a write. Its deadline is by the leader's
    monotonic clock, or 0 if the member does not know that clock yet. `user` is the id of who asks, or 0."""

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
    """A follower tells the leader that the node `id`, which is no member, has introduced itself."""

    id: str
    name: str
    address: str


@_immutable
class Leaving(_Sent):
    """A member tells the others that it is about to stop. It repeats this until the leader answers: it `may_go`."""

    may_go: bool


@_immutable
class DiskFull(_Sent):
    """A member whose disk is full tells the others what it still has space for: `room` is a FreeSpace. It repeats this
    while it is so. A disk that has `stalled` has space for nothing, too: it does not finish a save."""

    room: int
    stalled: bool = False


Message = RaftMessage | Forward | ForwardReply | Call | CallReply | Newcomer | Leaving | DiskFull


@dataclass(frozen=True, slots=True)
class Contact:
    """A node's address, and the time at which the node gave it, by this process's monotonic clock."""

    id: str
    name: str
    address: str
    at_s: float = float("-inf")
