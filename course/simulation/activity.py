"""Records what a stack can't show: how a thread exited, what `wait_for` last saw, and any waits while holding a lock.

probes.py inserts the calls to this module into the program. The records hold only text and numbers, because a reference
to one of the program's objects could keep a socket open. To stay small, they keep only the latest occurrence of each
kind.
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
from typing import Any

from course.simulation.program import Line, is_of_program
from course.simulation.scheduler import Owner, Task, scheduler

LONG_HOLD_S = 0.05
TEXT_MAX = 24  # the maximum number of characters shown for an argument or a value
KEYS_MAX = 4


class _Text(str):
    """Marks a string as the description of a value, to distinguish it from one of the program's own strings."""


@dataclass(slots=True)
class Job:
    """The top-level function call of a thread, timer, pool worker or asyncio task."""

    function: str
    argument: str = ""  # its first short string argument, which usually names a peer
    coroutine: Any = None  # set only while an asyncio task is running
    ending: str = "finished"
    reason: str = ""
    has_failed: bool = False
    ended_at: float = 0.0


@dataclass(slots=True)
class Wait:
    """A call to `Condition.wait_for`."""

    line: Line
    timeout_s: float | None
    values: dict[str, object] = field(default_factory=dict)  # operands at the last check, keyed by their source code
    is_met: bool = False
    was_notified: bool = False
    ended_at: float = 0.0

    def seen(self) -> str:
        """Describe the operand values from the last time the condition was checked."""
        return ", ".join(f"`{source}` was {_shown(value)}" for source, value in self.values.items())


@dataclass
class Notes:
    """The recorded activity of one process."""

    begun: set[str] = field(default_factory=set)  # the names of the functions that have been entered
    running: dict[int, Job] = field(default_factory=dict)  # keyed by the `id` of the job's frame
    ended: dict[tuple[str, str], Job] = field(default_factory=dict)  # keyed by function name and argument
    timeouts: dict[Line, Wait] = field(default_factory=dict)
    # Waits that occurred while a lock was held. Maps the line that took the lock to the stack and time of the wait.
    holds: dict[Line, tuple[list[Line], float]] = field(default_factory=dict)


notes: defaultdict[Owner, Notes] = defaultdict(Notes)
waits: dict[Task, Wait] = {}
on_evaluation: Callable[[Wait], object] = bool

_real_wait_for = threading.Condition.wait_for


def begin(*arguments: object) -> None:
    """Record that a function was entered. It counts as a job unless another of the program's functions called it."""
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
    """Record that the calling function is about to return or leave its main loop."""
    if job := notes[scheduler.current.owner].running.get(id(sys._getframe(1))):
        job.ending, job.reason = ending, reason


def fail() -> None:
    """Record that the calling function raised an exception, which a thread pool or asyncio would otherwise hide."""
    if job := notes[scheduler.current.owner].running.get(id(sys._getframe(1))):
        _, error, frames = sys.exc_info()
        frame, number = [one for one in traceback.walk_tb(frames) if is_of_program(one[0])][-1]
        line = Line.of(frame)._replace(number=number)
        job.ending, job.reason = f"ended with `{type(error).__name__}` at {line.place()}", ""
        job.has_failed = issubclass(type(error), Exception)


def end() -> None:
    """Record that the calling function has finished."""
    own = notes[scheduler.current.owner]
    if job := own.running.pop(id(sys._getframe(1)), None):
        job.coroutine, job.ended_at = None, scheduler.now
        own.ended[job.function, job.argument] = job


def see[Value](source: str, value: Value) -> Value:
    """Record the value of one operand in a `wait_for` condition, and return the value unchanged."""
    if wait := waits.get(scheduler.current):
        kind = type(value)  # to save time, immutable values are formatted later, only if needed
        wait.values[source] = value if kind is int or kind is str or kind is bool else _Text(_shown(value))
    return value


def _shown(value: Any, is_key: bool = False) -> object:
    """Describe a value briefly. Inspect only exact built-in types, because a subclass could run the program's code."""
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


def wait_for[Value](self: threading.Condition, predicate: Callable[[], Value], timeout: float | None = None) -> Value:
    """Behave exactly like `Condition.wait_for`, but also record the wait."""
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
    for lock, taken_in in locks:  # report the original `with` line, not the wait that reacquired the lock
        lock.taken_in = taken_in
    if not (wait.is_met and is_in_time):
        wait.ended_at, notes[task.owner].timeouts[wait.line] = scheduler.now, wait
    return result


def _note_hold(task: Task, waited_s: float) -> None:
    if waited_s >= LONG_HOLD_S and (taken := task.locks[0].taken()):
        lines = [Line.of(frame) for frame, _ in traceback.walk_stack(sys._getframe()) if is_of_program(frame)]
        notes[task.owner].holds[taken] = lines or [taken], scheduler.now


def install() -> None:
    """Connect the probes, `Condition.wait_for` and the scheduler to this module."""
    vars(builtins)["__activity__"] = sys.modules[__name__]
    threading.Condition.wait_for = wait_for  # type: ignore[method-assign]
    scheduler.after_waiting_with_a_lock = _note_hold
