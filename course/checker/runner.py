"""Runs scenarios, several at a time, and tells a failure as a story."""

import inspect
import signal
import tempfile
import textwrap
import threading
import time
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Any, get_type_hints

from course.checker.logs import Log
from course.checker.output import Crash
from course.checker.processes import DDB, Processes
from course.checker.story import Interrupted, Step, Wrong

AT_ONCE = 8  # scenarios; their processes mostly wait
ATTEMPTS = 10
ATTEMPTS_S = 20.0  # no third attempt begins after this
ENDING_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
STEPS_SHOWN = 18
WIDTH = 116

Scenario = Callable[[Any], None]


def scenarios_in(module: ModuleType) -> list[Scenario]:
    """The public functions of a file in course/rules, in their order."""
    functions = [value for name, value in vars(module).items() if inspect.isfunction(value) and name[0] != "_"]
    return [function for function in functions if function.__module__ == module.__name__]


def needs(scenario: Scenario) -> type[Processes]:
    """The processes that a scenario needs: the type of its argument."""
    kind: type[Processes] = next(iter(get_type_hints(scenario).values()))
    return kind


def rule_of(scenario: Scenario) -> str:
    """The first paragraph of a scenario's docstring."""
    return (inspect.getdoc(scenario) or "").partition("\n\n")[0]


def harm_of(scenario: Scenario) -> str:
    """The second paragraph, which says what goes wrong without the rule."""
    return (inspect.getdoc(scenario) or "").partition("\n\n")[2]


@dataclass
class Record:
    """The last attempt at a scenario, however it has ended."""

    steps: list[Step]
    logs: dict[str, Log]  # at the end
    output: dict[str, str]  # by process


@dataclass
class Failure:
    """A scenario that has ended badly."""

    scenario: Scenario
    steps: list[Step]
    wrong: str
    crash: Crash | None = None
    last_words: str = ""  # of a process that has ended
    is_stuck: bool = False

    def verdict(self) -> dict[str, str]:
        """All that follows the story, by its titles."""
        crash = self.crash
        is_other_fault = bool(crash) or self.is_stuck  # the scenario has only come across it
        parts = {
            "The program has crashed:": f"{crash.place}\n\n{crash.traceback}" if crash else "",
            "The program says:": "" if crash else self.last_words,
            "Then this went wrong:" if crash else "This went wrong:": _wrap(self.wrong, "", ""),
            "Why it matters:": "" if is_other_fault else _wrap(harm_of(self.scenario), "", ""),
            f"The rule that was {'being checked' if is_other_fault else 'broken'}:": rule_of(self.scenario),
        }
        return {title: text for title, text in parts.items() if text.strip()}

    def __str__(self) -> str:
        steps = [step.text for step in self.steps]
        if len(steps) > STEPS_SHOWN:
            steps = [*steps[:4], "…", *steps[5 - STEPS_SHOWN :]]
        parts = {"This happened:": "\n".join(_wrap(step, "- ", "  ") for step in steps), **self.verdict()}
        return "\n\n".join(f"{title}\n\n{textwrap.indent(text, '  ')}" for title, text in parts.items())


def _wrap(text: str, first: str, further: str) -> str:
    lines = [part for line in text.splitlines() for part in textwrap.wrap(line, WIDTH, break_long_words=False)]
    return first + f"\n{further}".join(lines)


class Runner:
    """Holds one program to scenarios. Each of them gets processes of its own."""

    def __init__(self, program: str, version: str) -> None:
        self.records: dict[Scenario, Record] = {}
        self._program = program
        self._version = version
        self._running: set[Processes] = set()
        self._lock = threading.Lock()
        self._is_over = False

    def run_all(self, scenarios: Sequence[Scenario]) -> Generator[tuple[Scenario, Failure | None], None, None]:
        """The results, in the order of the scenarios. Closing the generator ends those that still run."""
        with ThreadPoolExecutor(AT_ONCE if self._program != DDB else 2, initializer=self._admit_signals) as pool:
            try:
                # Python loses track of a thread if Ctrl-C interrupts its start. So signals wait until all have begun.
                with self._lock:
                    signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
                    results = pool.map(self.run, scenarios)
                self._admit_signals()
                yield from zip(scenarios, results, strict=True)
            finally:
                with self._lock:
                    self._is_over = True
                    for processes in self._running:
                        processes.cancel()

    def _admit_signals(self) -> None:
        with self._lock:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, ENDING_SIGNALS)

    def run(self, scenario: Scenario) -> Failure | None:
        """Run a scenario, and again if the timing has spoilt it. None if the program has kept the rule."""
        deadline = time.monotonic() + ATTEMPTS_S
        for attempt in range(ATTEMPTS):
            failure, is_final = self._attempt(scenario)
            if is_final or (attempt > 0 and time.monotonic() > deadline):
                break
        return failure

    def _attempt(self, scenario: Scenario) -> tuple[Failure | None, bool]:
        with tempfile.TemporaryDirectory() as directory:
            with self._lock:
                if self._is_over:
                    return None, True
                processes = needs(scenario)(self._program, Path(directory), self._version)
                self._running.add(processes)
            try:
                return self._play(scenario, processes)
            finally:
                with self._lock:
                    self._running.remove(processes)

    def _play(self, scenario: Scenario, processes: Processes) -> tuple[Failure | None, bool]:
        """Return the failure, if any, and whether this attempt settles the matter."""
        with ExitStack() as stack:
            wrong = None
            try:
                scenario(stack.enter_context(processes))
            except Wrong as error:
                wrong = error
            steps = list(processes.story.steps)
            failure = self._examine(Failure(scenario, steps, str(wrong or "")), processes)
            self.records[scenario] = Record(steps, processes.story.logs.now(), processes.output.texts())
        if failure is None:
            return None, not processes.was_slow
        return failure, bool(failure.crash) or failure.is_stuck or not isinstance(wrong, Interrupted)

    def _examine(self, failure: Failure, processes: Processes) -> Failure | None:
        """Look for a crash or a deadlock, because these can make any scenario fail. None if nothing has gone wrong."""
        if not failure.wrong:
            failure.crash = processes.output.crash(of_a_thread=True)
            return failure if failure.crash else None
        if self._program != DDB:
            failure.crash = processes.crash()
            failure.last_words = processes.last_words()
            if stuck := processes.stuck_node():
                failure.wrong, failure.is_stuck = stuck, True
        return failure
