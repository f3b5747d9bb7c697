"""Records what a stack can't show: how a thread ended, what `wait_for` last saw, and who kept a lock while waiting.

The program calls this module through probes.py. The notes hold only text and numbers, because a reference to one of
the program's objects could keep a socket open. They keep the latest case of each kind, so they stay small.
"""

import builtins
import sys
import threading
import time
import traceback
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, TypeVar

from course.simulation.program import Line, is_of_program
from course.simulation.scheduler import Owner, Task, scheduler

LONG_HOLD_S = 0.05
TEXT_MAX = 24  # characters of an argument or a value
KEYS_MAX = 4

Value = TypeVar("Value")


class _Text(str):
    """The description of a value, as opposed to a string of the program."""


@dataclass(slots=True)
class Job:
    """The outermost call of a thread, a timer, a pool's worker or an asyncio task."""

    function: str
    argument: str = ""  # its first short string, which usually names a peer
    coroutine: Any = None  # while it runs
    ending: str = "finished"
    reason: str = ""
    has_failed: bool = False
    ended_at: float = 0.0


@dataclass(slots=True)
class Wait:
    """A call of `Condition.wait_for`."""

    line: Line
    timeout_s: float | None
    values: dict[str, object] = field(default_factory=dict)  # of the last evaluation, by their source
    is_met: bool = False
    was_notified: bool = False
    ended_at: float = 0.0

    def seen(self) -> str:
        """The values in words."""
        return ", ".join(f"`{source}` was {_shown(value)}" for source, value in self.values.items())


@dataclass
class Notes:
    """Of one process."""

    begun: set[str] = field(default_factory=set)  # functions
    running: dict[int, Job] = field(default_factory=dict)  # by the id of the frame
    ended: dict[tuple[str, str], Job] = field(default_factory=dict)  # by function and argument
    timeouts: dict[Line, Wait] = field(default_factory=dict)
    holds: dict[Line, tuple[list[Line], float]] = field(default_factory=dict)  # by `Lock.taken`: a stack, and its time


notes: defaultdict[Owner, Notes] = defaultdict(Notes)
waits: dict[Task, Wait] = {}
on_evaluation: Callable[[Wait], object] = bool

_real_wait_for = threading.Condition.wait_for


def begin(*arguments: object) -> None:
    """A function begins. It is a job unless another function of the program called it."""
    frame, own = sys._getframe(1), notes[scheduler.current.owner]
    own.begun.add(frame.f_code.co_name)
    caller = frame.f_back
    while caller and not (is_in_loop := caller.f_code.co_qualname == "Handle._run"):
        if is_of_program(caller) and caller.f_code.co_name != "<lambda>":
            return
        caller = caller.f_back
    job = own.running[id(frame)] = Job(frame.f_code.co_name)
    for argument in reversed(arguments):
        if type(argument) is str and len(argument) <= TEXT_MAX:
            job.argument = argument
    if is_in_loop and (task := sys.modules["asyncio"].current_task()):
        job.coroutine = task.get_coro()


def leave(ending: str, reason: str) -> None:
    """It is about to return, or to leave its main loop."""
    if job := notes[scheduler.current.owner].running.get(id(sys._getframe(1))):
        job.ending, job.reason = ending, reason


def fail() -> None:
    """It raises an exception, which a pool or asyncio would keep to itself."""
    if job := notes[scheduler.current.owner].running.get(id(sys._getframe(1))):
        _, error, frames = sys.exc_info()
        frame, number = [one for one in traceback.walk_tb(frames) if is_of_program(one[0])][-1]
        line = Line.of(frame)._replace(number=number)
        job.ending, job.reason = f"ended with `{type(error).__name__}` at {line.place()}", ""
        job.has_failed = issubclass(type(error), Exception)


def end() -> None:
    """It ends."""
    own = notes[scheduler.current.owner]
    if job := own.running.pop(id(sys._getframe(1)), None):
        job.coroutine, job.ended_at = None, scheduler.now
        own.ended[job.function, job.argument] = job


def see(source: str, value: Value) -> Value:
    """A condition has computed one of its operands."""
    if wait := waits.get(scheduler.current):
        kind = type(value)  # an immutable value can be described later, which saves time
        wait.values[source] = value if kind is int or kind is str or kind is bool else _Text(_shown(value))
    return value


def _shown(value: Any, is_key: bool = False) -> object:
    """Only exact built-in types are safe to look at: a subclass could run the program's code."""
    kind = type(value)
    if kind is str:
        return repr(value) if len(value) <= TEXT_MAX else f"{value[:TEXT_MAX]!r}…"
    if value is None or kind is _Text or kind is bool or kind is float or (kind is int and abs(value) < 1e60):
        return value
    if kind is dict and value and not is_key:
        keys = [f"{_shown(key, is_key=True)}: …" for key in islice(reversed(value), KEYS_MAX)]
        return "{" + "…, " * (len(value) > KEYS_MAX) + ", ".join(reversed(keys)) + "}"
    if kind is dict or kind is list or kind is set or kind is tuple:
        return f"a {kind.__name__} of length {len(value)}"
    return "an object"


def wait_for(self: threading.Condition, predicate: Callable[[], Value], timeout: float | None = None) -> Value:
    """`Condition.wait_for`, step for step, but with notes."""
    task, caller = scheduler.current, sys._getframe(1)
    if not is_of_program(caller):
        return _real_wait_for(self, predicate, timeout)
    wait = waits[task] = Wait(Line.of(caller), timeout)
    due_at, left_s, is_in_time = None, timeout, True
    locks = [(lock, lock.taken_in) for lock in task.locks]
    try:
        while True:
            wait.values = {}
            wait.is_met = bool(result := predicate())
            on_evaluation(wait)
            if wait.is_met:
                break
            if due_at is not None and (left_s := due_at - time.monotonic()) <= 0:
                break
            if due_at is None and timeout is not None:
                due_at = time.monotonic() + timeout
            is_in_time = self.wait(left_s)
            wait.was_notified |= is_in_time
    finally:
        waits.pop(task, None)
    for lock, taken_in in locks:  # a reader looks for the `with`, although each wait takes the lock again
        lock.taken_in = taken_in
    if not (wait.is_met and is_in_time):
        wait.ended_at, notes[task.owner].timeouts[wait.line] = scheduler.now, wait
    return result


def _note_hold(task: Task, waited_s: float) -> None:
    if waited_s >= LONG_HOLD_S and (taken := task.locks[0].taken()):
        lines = [Line.of(frame) for frame, _ in traceback.walk_stack(sys._getframe()) if is_of_program(frame)]
        notes[task.owner].holds[taken] = lines or [taken], scheduler.now


def install() -> None:
    """Let the probes, the conditions and the scheduler report here."""
    vars(builtins)["__activity__"] = sys.modules[__name__]
    threading.Condition.wait_for = wait_for  # type: ignore[method-assign]
    scheduler.after_waiting_with_a_lock = _note_hold
