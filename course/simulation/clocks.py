"""Replaces Python's clocks with virtual time. Each process has its own clock, which can jump forward."""

import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from course.simulation.program import is_of_program
from course.simulation.scheduler import Owner, scheduler

UPTIME_S = 1000.0  # `time.monotonic()` at the start of a run
EPOCH_S = 1_767_225_600.0  # `time.time()` at the start of a run: January 1, 2026
READING_S = 1e-6
SLEEP_S_MIN = 0.001  # a shorter sleep would take more real time to simulate than it lasts


def jump(process: Owner, seconds: float) -> None:
    """Move a process's clock forward. Its timers expire as if that much time had passed."""
    process.ahead_s += seconds
    scheduler.wake(process.tasks)


def sleep(seconds: float) -> None:
    """Sleep in virtual time. This replaces `time.sleep`."""
    if seconds < 0:
        raise ValueError("sleep length must be non-negative")
    scheduler.wait(bool, max(seconds, SLEEP_S_MIN))


def _clock(start_s: float, in_ns: bool = False) -> Callable[..., float]:
    def read(*_: object) -> float:
        owner = scheduler.current.owner
        if is_of_program(sys._getframe(1)):  # a program may rely on two readings being different
            owner.ahead_s += READING_S
        seconds = start_s + scheduler.now + owner.ahead_s
        return int(seconds * 1e9) if in_ns else seconds

    return staticmethod(read)  # like a built-in function, it must not bind as a method when stored in a class


def _of_now(convert: Callable[[float], Any]) -> Callable[..., Any]:
    return staticmethod(lambda seconds=None: convert(time.time() if seconds is None else seconds))


def install() -> None:
    """Replace Python's clocks with the virtual ones."""
    starts = {"time": EPOCH_S, "clock_gettime": EPOCH_S, "monotonic": UPTIME_S, "perf_counter": UPTIME_S}
    for name, start_s in starts.items():
        vars(time).update({name: _clock(start_s), f"{name}_ns": _clock(start_s, in_ns=True)})
    for name in ("localtime", "gmtime", "ctime"):
        setattr(time, name, _of_now(getattr(time, name)))
    strftime = time.strftime
    vars(time).update(sleep=sleep, strftime=lambda form, moment=None: strftime(form, moment or time.localtime()))
    vars(threading).update(_time=time.monotonic)
    vars(sys)["modules"].update(_datetime=None, _zoneinfo=None)  # the pure Python `datetime` uses `time.time`
    sys.modules.pop("datetime", None)
