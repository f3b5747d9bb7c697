"""The worker process in which the simulation runs. simulator.py starts it and sends it jobs.

The worker patches parts of the standard library, compiles the program, and then forks for each job. As a result, every
run starts in the same state and needs no cleanup: its threads exit with its process.

The worker kills a run if the process that requested it has gone away, or if watchdog.py finds that the run has hung.
"""

import gc
import importlib
import os
import pickle
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from io import FileIO
from os import _exit as real_exit
from pathlib import Path
from select import select as real_select
from typing import Any, BinaryIO, NoReturn

from course.simulation import (
    activity,
    breakpoints,
    clocks,
    files,
    loops,
    process,
    randomness,
    sockets,
    threads,
    unsimulated,
    watchdog,
)
from course.simulation.program import program
from course.simulation.scheduler import scheduler

MEMORY = "/dev/shm"  # a RAM-backed directory, the fastest place for files on Linux
MEMORY_BYTES_MIN = 2**29  # containers have little space in /dev/shm, and a verbose program could fill it


class Died(Exception):
    """The run ended without producing an outcome."""


def main() -> None:
    """Read jobs from standard input and write each outcome to standard output, until the input is closed."""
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
    for part in (threads, clocks, randomness, sockets, loops):  # patch first, since imports copy names such as `Lock`
        part.install()
    program.load(path)
    for name in modules:
        importlib.import_module(name)
    for name in sorted(program.libraries):  # import these once here, instead of in every run
        with suppress(ImportError):
            importlib.import_module(name)
    randomness.order_sets()
    for part in (files, unsimulated, process, breakpoints, activity):
        part.install()
    gc.disable()  # garbage collection would close abandoned sockets at unpredictable times


def _converse(outcomes: BinaryIO, orders: BinaryIO, result: object) -> object:
    """Send a result from a run directly to the `Simulator`, bypassing the worker, and wait for the next command."""
    with watchdog.resting():
        outcomes.write(pickle.dumps((result, None)))
        outcomes.flush()
        return pickle.load(orders)


def _fork(job: Any, directory: Path, jobs: BinaryIO, converse: Callable[[object], object]) -> bytes:
    """Run a job in a child process. Return its outcome as a pickled (result, exception) pair."""
    directory.mkdir()
    (reader, writer), (alarm_reader, alarm_writer) = os.pipe(), os.pipe()
    if (pid := os.fork()) == 0:
        try:
            watchdog.arm(alarm_writer)
            _run(job, directory, os.fdopen(writer, "wb"), converse)
        finally:
            real_exit(1)
    os.close(writer)
    with FileIO(reader) as pipe, FileIO(alarm_reader) as alarms, FileIO(alarm_writer, "w"):
        if reason := _supervise(pid, pipe, alarms, jobs):
            os.kill(pid, signal.SIGKILL)
        outcome = pipe.readall()
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    shutil.rmtree(directory)
    if code == 0:
        return outcome
    return pickle.dumps((None, Died(reason or f"The simulation exited with code {code}.")))


def _supervise(pid: int, pipe: FileIO, alarms: FileIO, jobs: BinaryIO) -> str | None:
    """Wait until the run sends its outcome, or return a reason to kill it."""
    stacks = b""
    while pipe not in (ready := real_select([pipe, alarms, jobs], [], [])[0]):
        if jobs in ready:  # no new job arrives during a run, so the input must have been closed
            return "The simulation was stopped."
        stacks += alarms.read(2**16)
        if watchdog.is_overdue(pid):
            return watchdog.explain(stacks)
    return None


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
    _stay_on_this_core()
    scheduler.begin(lambda: finish(work(directory)))
    watchdog.watch()


def _stay_on_this_core() -> None:
    """On Linux, pin the run to its current core.

    Switching tasks is several times faster if all threads share one core and don't preempt each other.
    """
    with suppress(AttributeError, OSError):
        core = int(watchdog.stat_of(watchdog.PROC / "self")[36])
        os.sched_setaffinity(0, {core})
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
