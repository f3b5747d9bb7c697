"""Protects the state of a replicated object from outside influences, which would make the programs' copies differ.

There are two dangers. A command may read something that differs between programs, such as the clock, and `InputSpy`
detects that. Or a signal handler may raise an exception in the middle of a command, in one program only.
`raise_if_from_signal` and `without_signals` deal with that.
"""

from __future__ import annotations

import contextvars
import dis
import gc
import itertools
import sys
import threading
import traceback
from collections.abc import Callable
from datetime import date
from random import Random, getrandbits
from types import FrameType, ModuleType
from typing import Any, Final, Self

_CLOCKS: Final = ("time", "monotonic", "perf_counter", "process_time", "thread_time", "clock_gettime")
_INPUTS: Final = {
    **{("time", name + unit): "the clock" for name in _CLOCKS for unit in ("", "_ns")},
    **{(system, name): "random numbers" for system in ("posix", "nt") for name in ("urandom", "getrandom")},
    **{(system, "getpid"): "the process id" for system in ("posix", "nt")},
    ("_uuid", "generate_time_safe"): "a fresh UUID",
}
"""The C functions that a command must not call, by module and name, each with the words for the error message."""
_DEFAULT_TO_NOW: Final = {"localtime": 0, "gmtime": 0, "ctime": 0, "asctime": 0, "strftime": 1}
"""Functions of `time` that read the clock when their time argument is left out. The number is how many arguments such a
call has: one for `strftime("%H")`."""
# Packages that may read the clock within a command, because what they read does not reach the state.
_HARMLESS: Final = frozenset(("logging", "structlog", "loguru", "importlib"))


class InputSpy:
    """Uses Python's profiling hook to detect nondeterministic calls within its `with` block.

    Afterwards, `found` describes the first one, such as "reads the clock at jobs.py, line 7", or is empty. A random
    generator that was given a seed is deterministic, and is not reported.
    """

    def __init__(self) -> None:
        self.found = ""
        self._unseeded: set[object] = {getrandbits.__self__}  # type: ignore[attr-defined]  # the global one

    def __enter__(self) -> Self:
        self._profiler: Any = sys.getprofile()
        self._collects = gc.isenabled()
        if self._collects:  # else a spy in another thread may be about to enable it
            gc.disable()  # a finalizer might read the clock, and that is not the command's fault
        sys.setprofile(self._on_event)
        return self

    def __exit__(self, *_: object) -> None:
        sys.setprofile(self._profiler if callable(self._profiler) else None)
        if self._collects:
            gc.enable()
        if hasattr(self._profiler, "enable"):  # cProfile installs an object that `setprofile` can't restore
            self._profiler.enable()

    def _on_event(self, frame: FrameType, event: str, function: Any) -> None:
        if event == "call" and frame.f_code in (Random.seed.__code__, Random.setstate.__code__):
            is_unseeded = frame.f_locals.get("a", "a state") is None
            (self._unseeded.add if is_unseeded else self._unseeded.discard)(frame.f_locals["self"])
        elif event == "c_call" and not self.found and (what := self._input_of(function, frame)):
            self.found = _describe(what, frame)

    def _input_of(self, function: Any, caller: FrameType) -> str | None:
        owner, name = function.__self__, function.__name__
        if isinstance(owner, ModuleType):
            if owner.__name__ == "time" and name in _DEFAULT_TO_NOW:
                operation, count = caller.f_code.co_code[caller.f_lasti : caller.f_lasti + 2]
                is_now = dis.opname[operation] in ("CALL", "PRECALL") and count == _DEFAULT_TO_NOW[name]
                return "the clock" if is_now else None
            return _INPUTS.get((owner.__name__, name))
        if isinstance(owner, type) and issubclass(owner, date) and name in ("now", "utcnow", "today"):
            return "the clock"
        if isinstance(owner, Random) and owner in self._unseeded and name in ("random", "getrandbits"):
            return "random numbers"
        return None


def _describe(what: str, reader: FrameType) -> str:
    """Say that a command reads `what` in the frame `reader`, and where. Returns "" if the read can't affect the state,
    as in logging or in a signal handler."""
    frames = [frame for frame, _ in traceback.walk_stack(reader)]
    frames = list(itertools.takewhile(lambda frame: _package(frame) != "ddb", frames))
    if any(_package(frame) in _HARMLESS or _is_handler(frame, frame.f_back) for frame in frames):
        return ""
    if any(_package(frame) == "uuid" for frame in frames):
        what = "a fresh UUID"
    own = [frame for frame in frames if _package(frame) not in sys.stdlib_module_names] or frames
    places = dict.fromkeys(f"{frame.f_code.co_filename}, line {frame.f_lineno}" for frame in own[:1] + own[-1:])
    return f"reads {what} at {', called from '.join(places)}" if places else ""


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def raise_if_from_signal(error: BaseException) -> None:
    """Raise `error` again if a signal's handler has raised it. Call this in an `except` clause, so that such an error
    is not mistaken for a failure of the code in the `try`."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if any(_is_handler(frame, caller) for caller, frame in itertools.pairwise(frames)):
        raise error


def _is_handler(frame: FrameType, caller: FrameType | None) -> bool:
    """Whether `frame` is that of a signal handler. Python passes a handler the frame that it has interrupted, so a
    handler has its own `caller` frame among its arguments. An ordinary function does not."""
    values = list(frame.f_locals.values())
    values += [inner for value in values if type(value) is tuple for inner in value[:3]]  # as in `*args`
    return caller is not None and any(value is caller for value in values)


def without_signals[T](work: Callable[[], T]) -> T:
    """Run `work` where no signal handler can interrupt it. Python runs handlers only in the main thread, so the main
    thread hands the work to a helper thread and waits.

    If a handler raises an exception, the wait ends, but the work continues. So `work` must not change anything that the
    caller still uses after an exception.
    """
    if threading.current_thread() is not threading.main_thread() or sys.is_finalizing():
        return work()
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(work())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=contextvars.copy_context().run, args=(run,), name="ddb-replay", daemon=True)
    try:
        thread.start()
    except RuntimeError as error:  # the program is ending
        raise_if_from_signal(error)
        return work()
    thread.join()
    if errors:
        raise errors.pop()
    return results[0]
