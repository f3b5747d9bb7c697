"""Implements the checker's `Machine` interface inside the simulation."""

import errno
import os
import random
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from course.checker.disk import Disk, Syncs, watch_syncs
from course.checker.launch import crash_report
from course.checker.machine import NODE_COUNT
from course.checker.scenario import Failure
from course.checker.threads import describe, lost_threads
from course.simulation import files
from course.simulation.connections import network
from course.simulation.process import Process
from course.simulation.program import is_of_program, program
from course.simulation.scheduler import Owner, scheduler
from course.simulation.sockets import HOST

_real_exit = suppress.__exit__


class VirtualMachine:
    """Runs the worker's program as simulated processes. Their output is passed to `write(name, data)`."""

    def __init__(self, write: Callable[[str, bytes], object]) -> None:
        self.processes: dict[str, Process] = {}
        self.disks: dict[str, Disk] = {}
        self.before_fsync: Callable[[], object] = lambda: None
        self.write = write
        self._seed = random.random()
        self._syncs: dict[Owner, Syncs | None] = {}
        watch_syncs(lambda: self._syncs.get(scheduler.current.owner))
        self._hidden_errors: list[str] = []
        self._statements_run: set[int] = set()

        def exit_suppress(block: suppress, kind: Any, error: Any, frames: Any) -> bool:
            if isinstance(error, OSError):
                self._note_hidden(error)
            return _real_exit(block, kind, error, frames)

        suppress.__exit__ = exit_suppress  # type: ignore[method-assign]

    def _note_hidden(self, error: OSError) -> None:
        """Record an OSError that the supplied `talk` swallowed.

        `talk` ignores every OSError because clients may disconnect, but that also hides errors such as a missing file.
        """
        if isinstance(error, ConnectionError | TimeoutError) or error.errno == errno.EIO:  # the checker causes these
            return
        calls = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__) if is_of_program(frame)]
        if len(calls) > 1 and calls[0][0].co_name == "talk":
            code, line = calls[-1]
            place = f"{program.place(code.co_filename, line)} in {code.co_name}"
            self._hidden_errors.append(f"`talk` ignored an error from {place} and sent no reply: {error}")

    def watch_statements(self) -> None:
        """Start recording which statements run. Any hook that is installed later must also call this one."""
        program.before_each_statement(self._statements_run.add)

    def functions_run(self) -> set[str]:
        """Return the names of the functions that have run since `watch_statements` was called."""
        return {program.statements[number].function for number in self._statements_run}

    def set_node_count(self, count: int) -> None:
        """Set the cluster size for processes that start after this call."""
        os.environ[NODE_COUNT] = str(count)

    def free_address(self) -> str:
        """Return an address that no other process will use."""
        return f"{HOST}:{next(network.free_ports)}"

    def start(self, name: str, arguments: Sequence[str], directory: Path, disk: Disk | None) -> Process:
        """Start the program. If `disk` is given, use it to track the program's fsync calls."""
        write, seed = partial(self.write, name), (self._seed, name, scheduler.now)
        process = Process(name, arguments, directory, write, lambda crash: write(crash_report(crash)), seed)
        process.ahead_s = process.random.random()  # a program may seed its timeouts with its start time
        self.processes[name] = process
        self._syncs[process] = Syncs(disk, lambda: self.before_fsync()) if disk else None
        if disk:
            self.disks[name] = disk
        return process

    def stuck_threads(self, name: str) -> list[str]:
        """Describe the threads that are deadlocked or busy-looping. If there are none, list where every thread is."""
        process = self.processes[name]
        places = {program.calls(task.frame()) for task in process.tasks if task.turn}
        return process.stuck_threads() or [f"A thread is waiting at {place}." for place in sorted(places) if place]

    def add_threads_to(self, failure: Failure) -> None:
        """Attach the current state of the running nodes' threads to a failure."""
        failure.threads = describe(self.processes.values())
        failure.lost_threads = lost_threads(self.processes.values())

    def suspects(self) -> list[str]:
        """Describe any deadlocked or busy-looping threads, and the first error that `talk` swallowed.

        Threads are included even if their process still responds.
        """
        running = [process for process in self.processes.values() if process.poll() is None]
        stuck = [f"{process.name}: {sentence}" for process in running for sentence in process.stuck_threads()]
        return stuck + self._hidden_errors[:1]

    def stray_files(self, directory: Path) -> list[str]:
        """Return a warning if the program stores data outside this directory.

        Write-only logs are harmless and ignored.
        """
        paths = [path for path in files.written if not Path(path).is_relative_to(directory.resolve())]
        return [
            f"The program writes to {path}, which all scenarios share. Keep a node's data inside its working directory."
            for path in paths
            if path in files.read and path != os.devnull
        ][:1]

    def close(self) -> None:
        """Do nothing, because all simulated processes stop when the run ends."""
