"""A caption, and the kinds of facts that it can claim about a run."""

from collections.abc import Sequence
from dataclasses import dataclass

from course.player.moves import Move


@dataclass(frozen=True)
class State:
    """When the caption ends, each of these nodes has these values. None claims nothing."""

    nodes: str  # such as "n1 n2"
    role: str | None = None
    term: int | None = None
    vote: str | None = None
    log: str | None = None  # such as "start Oslo"
    committed: int | None = None
    town: str | None = None  # in its data
    life: str = "up"


@dataclass(frozen=True)
class Message:
    """During the caption, each sender sends this to each receiver. The page draws only the claimed messages."""

    senders: str
    label: str
    receivers: str
    fate: str = "arrived"  # or "lost"


@dataclass(frozen=True)
class Caption:
    """It begins where the previous caption of its scene ended, and ends as soon as all its facts hold."""

    text: str  # a term is marked like *this* where it is explained
    facts: Sequence[State | Message]
    moves: Sequence[Move] = ()  # their times count from the caption's beginning
    lasts_s: float = 0.0  # at least
    scene: str = "intro-raft"  # see `intro_sources` in player/sources.py
    adds: str = ""  # parts of the picture that appear now, and stay
    shows: str = ""  # parts that appear for this caption only
    focus: str = ""  # the nodes and log entries to highlight, such as "n1 n3:2"
    question: str = ""
    choices: Sequence[str] = ("Yes", "No")
    answer: str = ""  # to the previous caption's question
    recaps: Sequence[int] = ()  # a diagram shows the messages of these captions; -1 is the previous one
