"""Aborts a run that has hung, because it is computing forever or is blocked in a real system call.

A run's first thread stays outside the simulation and acts as the watchdog. As long as the run makes progress, this
thread keeps postponing a deadline, which is measured in CPU time. It can't enforce the deadline itself, because a long
call into C code blocks all other threads. Instead, a timer signal sends the running thread's stack to the worker as an
alarm. That timer can fire far too early on macOS (php-src issue 12814), so the worker checks the run's CPU time before
it trusts an alarm.
"""

import _thread
import faulthandler
import mmap
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO
from pathlib import Path
from select import select as real_select
from signal import setitimer as real_setitimer
from typing import NoReturn

from course.simulation import unsimulated
from course.simulation.program import CALLS_SHOWN, program
from course.simulation.scheduler import scheduler

LOOK_S = 0.1  # the interval between the watchdog's checks
BLOCKED_LOOKS = 20  # give up after this many idle checks, which is sooner than SQLite's 5-second lock timeout
STANDSTILL_S = 3.0  # the CPU time allowed while neither the virtual clock nor any of the program's loops advances
INSTANT_S_MAX = 20.0  # the CPU time allowed while loops advance but the virtual clock doesn't
ALARM_S = 1.05  # the CPU time between alarms, chosen so that the third alarm comes just after the deadline
PROC = Path("/proc")

_deadline = memoryview(mmap.mmap(-1, 8)).cast("d")  # a single float in memory that the worker shares with its runs
_resting = _thread.allocate_lock()


# --- in the run -----------------------------------------------------------------------------------------------------


def arm(alarms: int) -> None:
    """Start the timer, and send its alarms to the file descriptor `alarms`."""
    faulthandler.register(signal.SIGPROF, alarms, all_threads=False)
    _postpone()


def _postpone() -> None:
    _deadline[0] = time.process_time() + STANDSTILL_S
    real_setitimer(signal.ITIMER_PROF, ALARM_S, ALARM_S)


@contextmanager
def resting() -> Iterator[None]:
    """Suspend the watchdog for this block, in which the run may wait for user input."""
    with _resting:
        _postpone()
        yield


def watch() -> NoReturn:
    """Keep postponing the deadline while the run makes progress. Abort the run if a task blocks in real time."""
    rounds: dict[int, int] = {}
    now, moved_s, used_s, idle_looks = scheduler.now, 0.0, 0.0, 0
    while True:
        real_select([], [], [], LOOK_S)
        if _resting.locked():
            with _resting:
                idle_looks = 0
        before, now = now, scheduler.now
        rounds_before, rounds = rounds, scheduler.current.rounds.copy()
        used_before_s, used_s = used_s, time.process_time() - time.thread_time()
        if now != before:
            moved_s = used_s
        if now != before or (rounds != rounds_before and used_s - moved_s < INSTANT_S_MAX):
            _postpone()
        is_idle = now == before and used_s - used_before_s < LOOK_S / 100 and not _wants_the_processor()
        idle_looks = idle_looks + 1 if is_idle else 0
        if idle_looks >= BLOCKED_LOOKS:
            unsimulated.give_up("a call that blocks in real time")


def _wants_the_processor() -> bool:
    """Return whether Linux reports that any thread besides the watchdog is runnable or waiting for disk I/O."""
    states = [stat_of(thread)[0] for thread in PROC.glob("self/task/*")]
    return len(states) - states.count(b"S") > 1


def stat_of(directory: Path) -> list[bytes]:
    """Return the fields that follow the name in the `stat` file of a process or thread in /proc."""
    with FileIO(directory / "stat") as file:  # avoid `open`, which the simulation has patched
        return file.readall().rpartition(b")")[2].split()


# --- in the worker --------------------------------------------------------------------------------------------------


def is_overdue(pid: int) -> bool:
    """Return whether a run's CPU time has really passed the deadline."""
    return processor_time_s(pid) > _deadline[0]


def processor_time_s(pid: int) -> float:
    """Return the CPU time that another process has used."""
    try:
        return sum(map(int, stat_of(PROC / str(pid))[11:13])) / os.sysconf("SC_CLK_TCK")
    except OSError:  # macOS has no /proc, so use `ps`, which prints minutes:seconds
        shown = subprocess.run(["ps", "-o", "time=", "-p", str(pid)], stdout=subprocess.PIPE).stdout
        return sum(float(part) * 60.0**place for place, part in enumerate(reversed(re.findall(rb"[\d.]+", shown))))


def explain(alarms: bytes) -> str:
    """Describe where an overdue run was stuck. The last alarm may be truncated, so use the one before it."""
    stack = "".join(alarms.decode("ascii").split("Stack (most recent call first)")[-2:-1])
    paths = {path.encode("ascii", "backslashreplace").decode(): path for path in program.codes}
    frames = re.findall(r'File "(.*)", line (\d+) in (\S+)', stack)
    calls = [f"{program.place(paths[file], line)} in {function}" for file, line, function in frames if file in paths]
    place = ", called from ".join(calls[:CALLS_SHOWN]) or "in Python's standard library"
    return (
        f"A thread ran for several seconds without waiting: {place}.\nThis code either never finishes or is very slow."
    )
