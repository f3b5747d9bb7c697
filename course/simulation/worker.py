"""The Python in which the simulation runs. simulator.py starts it, and sends it jobs.

It replaces parts of Python's library, and compiles the program. Then it forks for each job. So each run begins in the
same state, and nothing needs cleaning up: the threads of a run end with its process.

The first thread of that process stays outside the simulation, as a watchdog on real time. It ends the run when virtual
time stands still, or when the one who asked for the run has gone.
"""

import gc
import importlib
import os
import pickle
import resource
import shutil
import sys
import tempfile
import time
import traceback
from contextlib import suppress
from os import _exit as real_exit
from pathlib import Path
from select import select as real_select
from typing import Any, BinaryIO, NoReturn

from course.simulation import clocks, files, loops, process, randomness, sockets, threads, unsimulated
from course.simulation.program import program
from course.simulation.scheduler import scheduler

MEMORY = "/dev/shm"  # files are quickest here, on Linux
LOOK_S = 0.1  # between two looks of the watchdog
BLOCKED_LOOKS = 20  # fewer than the 5 seconds after which SQLite gives up on a lock
STANDSTILL_S = 3.0  # of processor time
RUN_S_MAX = 120  # of processor time; for a loop in C, which lets no watchdog run


class Standstill(Exception):
    """The program computes and computes, and virtual time does not pass."""


class Died(Exception):
    """The run has ended without an outcome."""


def main() -> None:
    """Answer each job on the standard input with its outcome, until that input ends."""
    jobs, outcomes = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb", buffering=0)
    for descriptor in (0, 1):
        os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
    root = Path(tempfile.mkdtemp(prefix="course-", dir=MEMORY if os.access(MEMORY, os.W_OK) else None))
    try:
        _prepare(sys.argv[1], sys.argv[2:])
        with suppress(EOFError, BrokenPipeError):
            while True:
                outcome = _fork(pickle.load(jobs), root / "run", jobs)
                with open(outcomes.fileno(), "wb", closefd=False) as pipe:
                    pipe.write(outcome)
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


def _fork(job: Any, directory: Path, jobs: BinaryIO) -> bytes:
    """The outcome of a job, as a pickle of its result and its exception."""
    directory.mkdir()
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            _run(job, directory, os.fdopen(writer, "wb"), jobs)
        finally:
            real_exit(1)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        outcome = pipe.read()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    shutil.rmtree(directory)
    return outcome if code == 0 else pickle.dumps((None, Died(f"The simulation has ended with the code {code}.")))


def _run(job: Any, directory: Path, pipe: BinaryIO, jobs: BinaryIO) -> None:
    def finish(result: object, error: BaseException | None = None) -> NoReturn:
        pipe.write(pickle.dumps((result, error)))
        pipe.flush()
        real_exit(0)

    def abort(error: BaseException) -> NoReturn:
        is_expected = isinstance(error, unsimulated.Unsimulated | Standstill)
        finish(None, error if is_expected else Died("".join(traceback.format_exception(error))))

    seed, work = job
    scheduler.driver.random.seed(seed)
    scheduler.abort = abort
    os.dup2(1, 2)
    with suppress(ValueError):  # a lower limit is set
        resource.setrlimit(resource.RLIMIT_CPU, (RUN_S_MAX, RUN_S_MAX))
    _stay_on_this_core()
    scheduler.begin(lambda: finish(work(directory)))
    _watch(jobs)


def _stay_on_this_core() -> None:
    """On Linux, the baton passes several times faster if all threads share a core, and don't interrupt each other."""
    with suppress(AttributeError, OSError):
        core = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[36])
        os.sched_setaffinity(0, {core})
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _watch(jobs: BinaryIO) -> None:
    """Return when the input ends. Both limits are independent of the load: a busy machine only makes them later."""
    now, moved_s, used_s, idle_looks = scheduler.now, 0.0, 0.0, 0
    while not real_select([jobs], [], [], LOOK_S)[0]:
        used_before_s, used_s = used_s, time.process_time() - time.thread_time()
        is_idle = scheduler.now == now and used_s - used_before_s < LOOK_S / 100 and not _wants_the_processor()
        idle_looks = idle_looks + 1 if is_idle else 0
        if scheduler.now != now:
            now, moved_s = scheduler.now, used_s
        task = scheduler.current
        if idle_looks >= BLOCKED_LOOKS:
            unsimulated.give_up("a call that waits in real time")
        if used_s - moved_s > STANDSTILL_S and task.owner is not scheduler.driver:
            calls = program.calls(task.frame()) or "in Python's library"
            scheduler.abort(Standstill(f"A thread of {task.owner.name} computes without ever waiting: {calls}."))


def _wants_the_processor() -> bool:
    """Whether Linux says that a thread besides the watchdog is ready to run, or waits for the disk."""
    states = [path.read_bytes().rpartition(b")")[2].split()[0] for path in Path("/proc/self/task").glob("*/stat")]
    return len(states) - states.count(b"S") > 1
