"""The story of a scenario (its steps, in plain sentences), and the exceptions that signal a failure.

Most steps of a scenario are setup, such as electing a leader or filling a log. A failure during setup says nothing
about the scenario's rule, so the helpers for these steps are decorated with `@setup()`. If a rule is about one of
these steps, its scenario calls the helper inside `with the_point():`.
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

CLIENT = "client"  # used instead of a node name when the sender is a client
SHOWN_MAX = 300  # the maximum number of characters shown per message
SILENCE_S = 1.0


class Wrong(Exception):
    """The program did not do what it should."""

    is_in_setup = False


class Blocked(Wrong):
    """The scenario hit a basic problem, such as a malformed message, before it could test its rule.

    The report therefore doesn't blame the rule.
    """


class Stalled(Wrong):
    """The checker timed out waiting for the program.

    The report shows the messages that kept repeating in the meantime.
    """


class Interrupted(Wrong):
    """One of the program's timers fired between two steps, so the attempt is inconclusive.

    The checker retries the scenario. The program fails only if every attempt is interrupted.
    """


class Declined(Interrupted):
    """The leader rejected a write, which it is allowed to do until its `noop` is committed."""


@contextmanager
def setup() -> Iterator[None]:
    """Mark a block or function as setup, so that a failure inside it isn't blamed on the scenario's rule."""
    try:
        yield
    except Wrong as wrong:
        wrong.is_in_setup = True
        raise


@contextmanager
def the_point() -> Iterator[None]:
    """Blame a failure in this block on the scenario's rule, even if it occurs in a helper that is marked as setup."""
    try:
        yield
    except Wrong as wrong:
        wrong.is_in_setup = False
        raise


@dataclass(frozen=True)
class Exchange:
    """A request and its reply, as drawn on the story's web page."""

    sender: str
    receiver: str
    request: Message | None  # None if this step shows only a delayed reply
    reply: Message | None = None
    is_lost: bool = False  # the request never arrives
    is_held: bool = False  # the network is holding back the reply


@dataclass(frozen=True)
class Step:
    """One step of a story, and the nodes' logs after that step."""

    text: str
    exchange: Exchange | None
    logs: dict[str, Log]


class Story:
    """The steps of a scenario, in plain sentences. `on_step` is called with each new step."""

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
        """Return whether no step has been added for at least SILENCE_S."""
        return time.monotonic() - self._told_at >= SILENCE_S

    def left_a_client_waiting(self) -> bool:
        """Return whether the last client request got no reply or a `timeout` error."""
        for step in reversed(self.steps):
            if step.exchange and step.exchange.sender == CLIENT:
                return step.text.endswith("no reply.") or (step.exchange.reply or {}).get("error") == "timeout"
        return False

    @contextmanager
    def skipping(self) -> Iterator[None]:
        """Omit the steps in this block from the story. Use this when they only repeat earlier steps."""
        self._is_skipping = True
        try:
            yield
        finally:
            self._is_skipping = False

    def tell_of_client(self, node: str, request: Message, reply: Message | None) -> None:
        """Add a step for a client request and the node's reply."""
        step = f"A client asked {node}: {show(request)}\n{show(reply) if reply else 'It got no reply.'}"
        self.tell(step, Exchange(CLIENT, node, request, reply or None))

    def note(self, step: str, exchange: Exchange | None = None) -> None:
        """Add a step that the program takes, unless the story already has it (a repeated heartbeat, for example)."""
        if step not in self._noted:
            self._noted.add(step)
            self.tell(step, exchange)


def show(message: object) -> str:
    """Format a message as compact JSON, the way `nc` shows it. If it is long, omit the middle."""
    text = json.dumps(message, separators=(",", ":"), ensure_ascii=False)
    return text if len(text) <= SHOWN_MAX else f"{text[: SHOWN_MAX // 2]} … {text[-SHOWN_MAX // 2 :]}"


def show_log(terms: Sequence[int]) -> str:
    """Format a log as its entries' terms, like the Raft paper: [10 10 20]. Long runs are abbreviated: [1000×10 20]."""
    runs = [(term, len(list(run))) for term, run in groupby(terms)]
    return (
        "[" + " ".join(f"{count}×{term}" if count > 5 else " ".join([str(term)] * count) for term, count in runs) + "]"
    )


def listed(names: Sequence[str]) -> str:
    """Join names into an English list, such as "n1, n2 and n3"."""
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else names[0]
