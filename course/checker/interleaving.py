"""Pauses a program's threads between statements, so that races show up even in a short run."""

import random
import re
import textwrap
import traceback
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Self

from course.checker.cluster import Cluster
from course.checker.output import Crash
from course.checker.processes import Processes
from course.checker.story import Blocked, Wrong
from course.checker.virtual_machine import VirtualMachine
from course.simulation.process import Process, current
from course.simulation.program import Line, Statement, is_of_program, program
from course.simulation.scheduler import Task, scheduler

NAME = "program"  # the name of a script's process
INTERLEAVINGS = 40  # the number of seeds a script must pass; even a narrow race shows up in about one seed in eight
PAUSES_S_MAX = (1.0, 1.0, 5.0, 40.0)  # each pause picks one of these upper limits at random
IDLE_S = 15.0  # a longer sleep or timeout counts as a hang; some pause will outlast any shorter one
STEPS_MAX = 1000
BEFORE, MIDWAY = "runs this line next", "has read, but not yet written"
CHANGE_S = 0.01  # long enough for another request to catch up
SLOW_CHANGES = 100  # limits the number of pauses, so that they don't add up to a timeout


def _pause_with(pause: Callable[[Statement, bool], object]) -> None:
    """Call `pause` before each statement, and again (passing True) between an assignment's read and its write."""
    other_hook = program.hook

    def arrive(number: int, is_midway: bool = False) -> None:
        if not current().imports:
            pause(program.statements[number], is_midway)
        if not is_midway:
            other_hook(number)

    program.before_each_statement(arrive)
    program.split_assignments(lambda number: arrive(number, is_midway=True))


class SlowServer(Cluster):
    """A server or cluster whose threads can be slowed down to expose races.

    Real processes can't be slowed down this way, so they reveal a race only by chance.
    """

    _pauses_left = 0
    _only = ""

    def __enter__(self) -> Self:
        if isinstance(self.machine, VirtualMachine):
            _pause_with(self._pause)
        return super().__enter__()

    def slow_down(self, only: str = "") -> None:
        """Make threads pause before they change shared data. If `only` is given, pause only for that attribute."""
        self._pauses_left, self._only = SLOW_CHANGES, only

    def _pause(self, statement: Statement, is_midway: bool) -> None:
        if statement.changes and self._pauses_left and self._only in ("", *statement.changes):
            self._pauses_left -= 1
            scheduler.pause(CHANGE_S)


def thread_name(task: Task) -> str:
    """Return the name that the program gave a thread."""
    name = "MainThread" if task.thread is None else vars(task.thread).get("name")
    return name if type(name) is str else "Thread"


class Script(Processes):
    """A simulated program that starts two threads, prints a result and exits. The seed decides the interleaving."""

    _process: Process

    def __init__(self, program: str, directory: Path, version: str) -> None:
        super().__init__(program, directory, version)
        self.names = (NAME,)
        self._random = random.Random(random.random())
        self._paused: dict[Task, str] = {}
        self._busy_until = 0.0
        self._has_overlapped = False

    def __enter__(self) -> Self:
        assert isinstance(self.machine, VirtualMachine)
        _pause_with(self._pause)
        self.output.file_of(NAME)
        self.story.tell("The program started.")
        self.processes[NAME] = self._process = self.machine.start(NAME, [], self.directory, None)
        return self

    def _pause(self, statement: Statement, is_midway: bool) -> None:
        task, (main, *others) = scheduler.current, self._process.tasks
        self._has_overlapped |= len(others) > 1
        if (task is main and not self._has_overlapped) or statement.text.startswith(("global ", "nonlocal ")):
            return
        duration_s = self._random.uniform(0.5, self._random.choice(PAUSES_S_MAX))
        self._busy_until = max(self._busy_until, scheduler.now + duration_s)
        self._paused[task] = MIDWAY if is_midway else BEFORE
        scheduler.pause(duration_s)
        del self._paused[task]
        half = "  (writes)" if is_midway else "  (reads)" * statement.is_split
        self.story.tell(f"Thread {thread_name(task)}, {statement.place}: {statement.text}{half}", may_repeat=True)

    def expect(self, label: str, value: str, advice: str) -> None:
        """Run the program to completion and check that it prints `label: value`.

        If it prints a different value, the failure message includes `advice`.
        """
        while self.is_running(NAME) and scheduler.now < self._busy_until + IDLE_S and len(self.story.steps) < STEPS_MAX:
            scheduler.pause(1.0)
        if self.crash():
            raise Blocked("The crash kept the program from finishing its work.")
        if self.is_running(NAME):
            hang = self._describe_hang()
            self.end(NAME)
            raise Wrong(hang)
        expected = f"{label}: {value}"
        results = [line.strip() for line in self.output.printed_by(NAME).splitlines() if line.startswith(f"{label}:")]
        if not results:
            raise Wrong(f'The program ended without printing "{expected}".')
        if results[-1] != expected:
            raise Wrong(f'The program printed "{textwrap.shorten(results[-1], 30)}" instead of "{expected}".\n{advice}')
        if not self._has_overlapped:
            raise Wrong(
                "The two threads did not run at the same time.\nStart both before you sleep or call `join`.\n"
                "Pass the function as `target` without calling it."
            )

    def _describe_hang(self) -> str:
        threads = self.threads()
        lines = [f"Thread {name} {state} ({line.place()})." for name, line, state in threads[1:] or threads]
        if len(self.story.steps) >= STEPS_MAX:
            heading = f"The program was still running after {STEPS_MAX} steps."
            return "\n".join([heading, *(re.sub(f"{BEFORE}|{MIDWAY}", "keeps running", line) for line in lines)])
        if len(threads) == 2 and self._has_overlapped:
            lines.append("The other thread has already ended.")
        return "\n".join(["The program hangs.", *lines])

    def threads(self) -> list[tuple[str, Line, str]]:
        """Return each thread's name, current line and state, starting with the main thread."""
        found = []
        for task in self._process.tasks:
            frames = [frame for frame, _ in traceback.walk_stack(task.frame())] if task.turn else []
            if own := next(filter(is_of_program, frames), None):
                callee = frames[frames.index(own) - 1].f_code.co_qualname
                found.append((thread_name(task), Line.of(own), self._paused.get(task) or _wait_of(task, callee)))
        return found

    def crash(self) -> Crash | None:
        """Return the crash, if any. Its location omits the process name, since there is only one process."""
        crash = super().crash()
        return crash and replace(crash, place=crash.place.removeprefix(f"{NAME}, at "))

    def last_words(self) -> str:
        """Return "", because a script is expected to exit."""
        return ""

    def stuck_node(self) -> str:
        """Return "", because a script doesn't serve requests."""
        return ""


def _wait_of(task: Task, callee: str) -> str:
    if task.wanted_lock and task.wanted_lock.locked():
        holder = task.wanted_lock.holder
        if holder.is_done:
            return "waits for a lock that was never released"
        return f"waits for a lock that {'it already' if holder is task else f'thread {thread_name(holder)}'} holds"
    if callee in ("Condition.wait", "wait_for"):
        return "waits to be notified"
    return {"sleep": "sleeps", "_begin_round": "loops", "Thread.join": "waits for a thread to end"}.get(callee, "waits")
