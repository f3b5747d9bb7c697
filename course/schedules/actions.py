"""The actions that can be applied to a cluster. Times are in virtual seconds since the start of the run."""

from dataclasses import dataclass
from typing import Literal

FSYNC = "fsync"  # used instead of a line as the place of a `Pause`


@dataclass(frozen=True)
class TimeOut:
    """Moves a node's clock forward so that its timers expire. Raft's safety must not depend on clocks (§5.6)."""

    at: float
    node: str


@dataclass(frozen=True)
class Ask:
    """Sends a client request. The op `session` opens a session and sends the same `incr` to two nodes."""

    at: float
    node: str
    op: Literal["incr", "put", "get", "session", "snapshot", "member_add", "member_remove"]
    member: str = ""


@dataclass(frozen=True)
class Repeat:
    """Delivers a Raft request to a node again. `back` selects it: 0 is the latest, 1 is the one before, and so on."""

    at: float
    node: str
    back: int


@dataclass(frozen=True)
class Cut:
    """Drops all messages between two groups of nodes for `duration_s`."""

    at: float
    side: tuple[str, ...]
    other_side: tuple[str, ...]
    duration_s: float


@dataclass(frozen=True)
class Restart:
    """Kills a node and restarts it after `duration_s`.

    A power cut keeps only `surviving_share` of the unsynced bytes.
    """

    at: float
    node: str
    duration_s: float
    is_power_cut: bool
    surviving_share: float = 0.0


@dataclass(frozen=True)
class Pause:
    """Pauses the next thread of a node that reaches `place`, which is either a line or FSYNC."""

    at: float
    node: str
    place: str
    duration_s: float


@dataclass(frozen=True)
class Route:
    """Identifies a kind of message by its sender, receiver and type."""

    sender: str
    receiver: str
    op: str
    is_reply: bool
    is_heartbeat: bool = False


@dataclass(frozen=True)
class Mishap:
    """Drops the next message that matches `route`, or delays it by `duration_s`."""

    at: float
    route: Route
    fate: Literal["lost", "late"]
    duration_s: float = 0.0


Action = TimeOut | Ask | Repeat | Cut | Restart | Pause | Mishap
