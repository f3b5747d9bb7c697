"""All that can be done to a cluster. Times are virtual seconds since the start of the run."""

from dataclasses import dataclass
from typing import Literal

FSYNC = "fsync"  # in the place of a line


@dataclass(frozen=True)
class TimeOut:
    """The clock of a node jumps ahead, so that its timers run out. Raft's safety must not depend on clocks (§5.6)."""

    at: float
    node: str


@dataclass(frozen=True)
class Ask:
    """A client sends a request. With `session`, it sends one `incr` of a session to two nodes."""

    at: float
    node: str
    op: Literal["incr", "put", "get", "session", "snapshot", "member_add", "member_remove"]
    member: str = ""


@dataclass(frozen=True)
class Repeat:
    """A node gets a request of Raft once more: the last one that it has got, or one that is `back` before it."""

    at: float
    node: str
    back: int


@dataclass(frozen=True)
class Cut:
    """All messages between two groups of nodes are lost for a while."""

    at: float
    side: tuple[str, ...]
    other_side: tuple[str, ...]
    duration_s: float


@dataclass(frozen=True)
class Restart:
    """A node dies, and starts again. At a power cut, only a share of its unsynced bytes survives."""

    at: float
    node: str
    duration_s: float
    is_power_cut: bool
    surviving_share: float = 0.0


@dataclass(frozen=True)
class Pause:
    """The next thread of a node that comes to a line, or to FSYNC, stops there for a while."""

    at: float
    node: str
    place: str
    duration_s: float


@dataclass(frozen=True)
class Route:
    """A kind of message."""

    sender: str
    receiver: str
    op: str
    is_reply: bool
    is_heartbeat: bool = False


@dataclass(frozen=True)
class Mishap:
    """The next message of a kind is lost, or late by `duration_s`."""

    at: float
    route: Route
    fate: Literal["lost", "late"]
    duration_s: float = 0.0


Action = TimeOut | Ask | Repeat | Cut | Restart | Pause | Mishap
