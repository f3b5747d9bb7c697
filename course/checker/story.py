"""The story of a scenario, and the ways in which it can end badly.

Most steps of a scenario are its setup: they elect a leader, or fill a log. A failure there says nothing about the
scenario's rule. So the helpers for such steps are marked with `@setup()`. If a rule is about that very step, its
scenario calls the helper inside `with the_point():`.
"""

import json
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import groupby

from course.checker.logs import Log, Logs
from course.checker.raft_messages import Message as Message
from course.checker.traffic import Traffic

CLIENT = "client"  # in the place of a node's name
SHOWN_MAX = 300  # characters of one message
SILENCE_S = 1.0


class Wrong(Exception):
    """The program did not do what it should."""

    is_in_setup = False


class Blocked(Wrong):
    """Something more basic than the scenario's rule has failed, such as the form of a message. It blames no rule."""


class Stalled(Wrong):
    """The check has waited in vain. The story then shows the messages that kept repeating meanwhile."""


class Interrupted(Wrong):
    """A timer of the program came between two steps. So the scenario proves nothing.

    The scenario begins again. Only a program that interrupts every attempt is wrong.
    """


class Declined(Interrupted):
    """The leader turned a write down. It may do so until its `noop` is committed."""


@contextmanager
def setup() -> Iterator[None]:
    """A failure in this block or function does not blame the scenario's rule."""
    try:
        yield
    except Wrong as wrong:
        wrong.is_in_setup = True
        raise


@contextmanager
def the_point() -> Iterator[None]:
    """The scenario's rule demands these steps, which other scenarios use as their setup."""
    try:
        yield
    except Wrong as wrong:
        wrong.is_in_setup = False
        raise


@dataclass(frozen=True)
class Exchange:
    """A request and its reply, for the page that draws the story."""

    sender: str
    receiver: str
    request: Message | None  # None: the step has only a reply that was held back
    reply: Message | None = None
    is_lost: bool = False  # the request does not arrive
    is_held: bool = False  # the reply stays in the network for now


@dataclass(frozen=True)
class Step:
    """One step of a story, and the logs after it."""

    text: str
    exchange: Exchange | None
    logs: dict[str, Log]


class Story:
    """The steps of a scenario, in sentences. `on_step` gets each new one."""

    def __init__(self, on_step: Callable[[str], None]) -> None:
        self.steps: list[Step] = []
        self.logs = Logs()
        self.traffic = Traffic()
        self._on_step = on_step
        self._told_at = time.monotonic()
        self._noted: set[str] = set()
        self._is_skipping = False
        self._lock = threading.Lock()

    def tell(self, step: str, exchange: Exchange | None = None, may_repeat: bool = False) -> None:
        """Add a step that the scenario takes."""
        with self._lock:
            if not self._is_skipping and (may_repeat or not self.steps or self.steps[-1].text != step):
                self.steps.append(Step(step, exchange, self.logs.now()))
                self._told_at = time.monotonic()
                self._on_step(step)

    def ends_in_silence(self) -> bool:
        """Whether nothing new has happened for a while."""
        return time.monotonic() - self._told_at >= SILENCE_S

    def left_a_client_waiting(self) -> bool:
        """Whether the last client got no reply, or the error `timeout`."""
        for step in reversed(self.steps):
            if step.exchange and step.exchange.sender == CLIENT:
                return step.text.endswith("no reply.") or (step.exchange.reply or {}).get("error") == "timeout"
        return False

    @contextmanager
    def skipping(self) -> Iterator[None]:
        """Leave out the steps of this block, which only repeat earlier ones."""
        self._is_skipping = True
        try:
            yield
        finally:
            self._is_skipping = False

    def tell_of_client(self, node: str, request: Message, reply: Message | None) -> None:
        """Add a client's request, and the reply of the node."""
        step = f"A client asked {node}: {show(request)}\n{show(reply) if reply else 'It got no reply.'}"
        self.tell(step, Exchange(CLIENT, node, request, reply or None))

    def note(self, step: str, exchange: Exchange | None = None) -> None:
        """Add a step that the program takes, unless it has taken the same one before, like a heartbeat."""
        if step not in self._noted:
            self._noted.add(step)
            self.tell(step, exchange)


def show(message: object) -> str:
    """A message as `nc` shows it, without the middle of a long one."""
    text = json.dumps(message, separators=(",", ":"), ensure_ascii=False)
    return text if len(text) <= SHOWN_MAX else f"{text[: SHOWN_MAX // 2]} … {text[-SHOWN_MAX // 2 :]}"


def show_log(terms: Sequence[int]) -> str:
    """A log as the paper draws it, by the terms of its entries: [10 10 20]. A long run is counted: [1000×10 20]."""
    runs = [(term, len(list(run))) for term, run in groupby(terms)]
    return (
        "[" + " ".join(f"{count}×{term}" if count > 5 else " ".join([str(term)] * count) for term, count in runs) + "]"
    )


def listed(names: Sequence[str]) -> str:
    """Such as "n1, n2 and n3"."""
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else names[0]
