"""The Python in which the simulation runs. simulator.py starts it, and sends it jobs.

It replaces parts of Python's library, and compiles the program. Then it forks for each job. So each run begins in the
same state, and nothing needs cleaning up: the threads of a run end with its process.

The first thread of that process stays outside the simulation, as a watchdog on real time. It ends a run that stands
still. The worker ends a run when the one who asked for it has gone.
"""

import _thread
import faulthandler
import gc
import importlib
import os
import pickle
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from io import FileIO
from os import _exit as real_exit
from pathlib import Path
from select import select as real_select
from signal import setitimer as real_setitimer
from typing import Any, BinaryIO, NoReturn

from course.simulation import clocks, files, loops, process, randomness, sockets, threads, unsimulated
from course.simulation.program import CALLS_SHOWN, program
from course.simulation.scheduler import scheduler

MEMORY = "/dev/shm"  # files are quickest here, on Linux
MEMORY_BYTES_MIN = 2**29  # a container has little room there, which a talkative program would fill
LOOK_S = 0.1  # between two looks of the watchdog
BLOCKED_LOOKS = 20  # fewer than the 5 seconds after which SQLite gives up on a lock
STANDSTILL_S = 3.0  # of processor time, in which neither the clock nor a loop of the program moves on
INSTANT_S_MAX = 20.0  # of processor time, in which only loops do

_suspended = _thread.allocate_lock()  # held while a run waits for its next order. The watchdog sleeps meanwhile


class Died(Exception):
    """The run has ended without an outcome."""


def main() -> None:
    """Answer each job on the standard input with its outcome, until that input ends."""
    jobs, outcomes = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    orders = os.fdopen(int(sys.argv[1]), "rb")
    for descriptor in (0, 1):
        os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
    has_memory = os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free >= MEMORY_BYTES_MIN
    root = Path(tempfile.mkdtemp(prefix="course-", dir=MEMORY if has_memory else None))
    try:
        _prepare(sys.argv[2], sys.argv[3:])
        with suppress(EOFError, BrokenPipeError):
            while True:
                outcomes.write(_fork(pickle.load(jobs), root / "run", jobs, partial(_converse, outcomes, orders)))
                outcomes.flush()
    finally:
        shutil.rmtree(root, ignore_errors=True)
    real_exit(0)


def _prepare(path: str, modules: list[str]) -> None:
    for part in (threads, clocks, randomness, sockets, loops):  # before the imports, which copy names such as `Lock`
        part.install()
    program.load(path)
    for name in modules:
        importlib.import_module(name)
    for name in sorted(program.libraries):  # once, and not in each run
        with suppress(ImportError):
            importlib.import_module(name)
    randomness.order_sets()
    for part in (files, process, unsimulated):
        part.install()
    gc.disable()  # it would close forgotten sockets at moments that differ


def _converse(outcomes: BinaryIO, orders: BinaryIO, result: object) -> object:
    """A run sends a result past the worker, and waits for the next order."""
    with _suspended:
        real_setitimer(signal.ITIMER_PROF, STANDSTILL_S)
        outcomes.write(pickle.dumps((result, None)))
        outcomes.flush()
        return pickle.load(orders)


def _fork(job: Any, directory: Path, jobs: BinaryIO, converse: Callable[[object], object]) -> bytes:
    """The outcome of a job, as a pickle of its result and its exception."""
    directory.mkdir()
    stack = directory.with_name("stack")
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            # The signal prints where the thread is, and kills. That works even if a call of C lets nobody else run.
            faulthandler.register(signal.SIGPROF, stack.open("wb"), all_threads=False, chain=True)
            _run(job, directory, os.fdopen(writer, "wb"), converse)
        finally:
            real_exit(1)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        if jobs in real_select([pipe, jobs], [], [])[0]:  # no job comes during a run, so the input has ended
            os.kill(pid, signal.SIGKILL)
        outcome = pipe.read()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    shutil.rmtree(directory)
    return outcome if code == 0 else pickle.dumps((None, Died(_cause_of_death(code, stack))))


def _cause_of_death(code: int, stack: Path) -> str:
    if code != -signal.SIGPROF:
        return f"The simulation has ended with the code {code}."
    paths = {path.encode("ascii", "backslashreplace").decode(): path for path in program.codes}
    frames = re.findall(r'File "(.*)", line (\d+) in (\S+)', stack.read_text("ascii"))
    calls = [f"{program.place(paths[file], line)} in {function}" for file, line, function in frames if file in paths]
    place = ", called from ".join(calls[:CALLS_SHOWN]) or "in Python's library"
    return f"A thread has computed for seconds without waiting: {place}.\nThis code is endless, or very slow."


def _run(job: Any, directory: Path, pipe: BinaryIO, converse: Callable[[object], object]) -> None:
    def finish(result: object, error: BaseException | None = None) -> NoReturn:
        pipe.write(pickle.dumps((result, error)))
        pipe.flush()
        real_exit(0)

    def abort(error: BaseException) -> NoReturn:
        is_expected = isinstance(error, unsimulated.Unsimulated)
        finish(None, error if is_expected else Died("".join(traceback.format_exception(error))))

    seed, work = job
    scheduler.driver.random.seed(seed)
    scheduler.abort, scheduler.suspend = abort, converse
    os.dup2(1, 2)
    real_setitimer(signal.ITIMER_PROF, STANDSTILL_S)
    _stay_on_this_core()
    scheduler.begin(lambda: finish(work(directory)))
    _watch()


def _stay_on_this_core() -> None:
    """On Linux, the baton passes several times faster if all threads share a core, and don't interrupt each other."""
    with suppress(AttributeError, OSError):
        core = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[36])
        os.sched_setaffinity(0, {core})
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _watch() -> NoReturn:
    """Put off the deadly signal while the run moves on. Give up if a task waits for something real."""
    rounds: dict[int, int] = {}
    now, moved_s, used_s, idle_looks = scheduler.now, 0.0, 0.0, 0
    while True:
        real_select([], [], [], LOOK_S)
        if _suspended.locked():
            with _suspended:
                idle_looks = 0
        before, now = now, scheduler.now
        rounds_before, rounds = rounds, scheduler.current.rounds.copy()
        used_before_s, used_s = used_s, time.process_time() - time.thread_time()
        if now != before:
            moved_s = used_s
        if now != before or (rounds != rounds_before and used_s - moved_s < INSTANT_S_MAX):
            real_setitimer(signal.ITIMER_PROF, STANDSTILL_S)
        is_idle = now == before and used_s - used_before_s < LOOK_S / 100 and not _wants_the_processor()
        idle_looks = idle_looks + 1 if is_idle else 0
        if idle_looks >= BLOCKED_LOOKS:
            unsimulated.give_up("a call that waits in real time")


def _wants_the_processor() -> bool:
    """Whether Linux says that a thread besides the watchdog is ready to run, or waits for the disk."""
    states = []
    for thread in Path("/proc/self/task").glob("*/stat"):
        with FileIO(thread) as file:  # `open` belongs to the simulation
            states.append(file.readall().rpartition(b")")[2].split()[0])
    return len(states) - states.count(b"S") > 1
