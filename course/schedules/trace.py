"""Records everything that happens in a run, in order, up to the first violation of a guarantee."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from course.checker.story import Message
from course.schedules.actions import Action
from course.simulation.connections import Packet
from course.simulation.scheduler import Task, scheduler

Kind = Literal["sent", "arrived", "replied", "returned", "fault", "output"]
# The source of a request: its stated sender, the network (for a duplicate), or the checker (for a probe).
Origin = Literal["sender", "network", "check"]


@dataclass(eq=False, slots=True)
class Call:
    """A request, its reply, and what happened to each of them."""

    sender: str
    receiver: str
    request: Message
    sent_at: float
    origin: Origin = "sender"
    place: str = ""  # the line of the program that sent the request
    reply: Message | None = None
    replied_at: float = 0.0
    fate: str = ""  # what happened to the request: "lost", "late", "cut" (by a partition), or "" if delivered
    reply_fate: str = ""
    packets: dict[bool, Packet] = field(default_factory=dict)  # the request's and reply's packets, keyed by `is_reply`


class Leg(NamedTuple):
    """A single message: either the request or the reply of a call."""

    call: Call
    is_reply: bool

    @property
    def ends(self) -> tuple[str, str]:
        """The names of the message's sender and receiver."""
        return (self.call.receiver, self.call.sender) if self.is_reply else (self.call.sender, self.call.receiver)

    def travels_in(self, packet: Packet) -> None:
        """Associate this message with the packet that carries it."""
        self.call.packets[self.is_reply], packet.label = packet, self


@dataclass(eq=False, slots=True)
class Event:
    """A step in a call, the description of a fault, or a node's output."""

    at: float
    kind: Kind
    node: str
    call: Call | None = None
    text: str = ""


@dataclass
class Violation:
    """A violated guarantee, and the calls that prove it. For a crash or a deadlock, `guarantee` is empty."""

    guarantee: str
    node: str
    wrong: str
    calls: Sequence[Call]
    at: float
    is_stuck: bool = False


@dataclass
class Trace:
    """The events of a run."""

    events: list[Event] = field(default_factory=list)
    actions: list[Action] = field(default_factory=list)  # the actions that have taken effect
    violation: Violation | None = None
    waiters: list[Task] = field(default_factory=list)  # the tasks to wake when a violation occurs
    on_event: Callable[[Event], object] = bool  # called for every event, even after a violation

    def add(self, event: Event) -> None:
        """Add an event, unless the run has already failed."""
        self.on_event(event)
        if self.violation is None:
            self.events.append(event)

    def tell(self, node: str, text: str) -> None:
        """Add an event that describes a fault."""
        self.add(Event(scheduler.now, "fault", node, text=text))

    def fail(self, guarantee: str, node: str, wrong: str, *calls: Call, is_stuck: bool = False) -> None:
        """Record a violation, which ends the run. Only the first violation is kept."""
        if self.violation is None:
            self.violation = Violation(guarantee, node, wrong, calls, scheduler.now, is_stuck)
            scheduler.wake(self.waiters)
