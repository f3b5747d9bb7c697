"""Scenarios on real processes: for ddb itself, and for a program that uses something unsimulated.

Here a slow machine can make a correct program fail. So a failure counts only if the machine has kept up meanwhile.
Otherwise the scenario begins again, and in the end it is not judged.
"""

import tempfile
import threading
import time
from pathlib import Path
from typing import Self

from course.checker.processes import Processes
from course.checker.scenario import Outcome, Scenario, needs
from course.runners.attempt import attempt

ATTEMPTS = 10
ATTEMPTS_S = 30.0  # no fourth attempt begins after this
INTERRUPTIONS = 3  # on a machine that keeps up, so many are the program's fault
SAMPLE_S = 0.02
LATE_S_MAX = 0.15  # the shortest election timeout
WORK_S = 0.1  # of processor time, to find out which share of a core the check gets
SHARE_MIN = 0.4


class Pace:
    """Watches whether the machine keeps up during a `with` block."""

    def __init__(self) -> None:
        self._late_s = 0.0
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._sample, args=(time.monotonic(),), daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _sample(self, last_at: float) -> None:
        is_over = False
        while not is_over:
            is_over = self._is_over.wait(SAMPLE_S)
            now = time.monotonic()
            self._late_s, last_at = max(self._late_s, now - last_at - SAMPLE_S), now

    def has_kept_up(self) -> bool:
        """Whether each timer was on time, and there is processor time to be had."""
        began_at, used_s = time.monotonic(), time.process_time()
        while time.process_time() < used_s + WORK_S:
            pass
        return self._late_s <= LATE_S_MAX and WORK_S / (time.monotonic() - began_at) >= SHARE_MIN


class RealTime:
    """Runs scenarios, each with processes of its own. Several threads may use it."""

    def __init__(self, program: str, version: str) -> None:
        self._program = program
        self._version = version
        self._running: set[Processes] = set()
        self._lock = threading.Lock()
        self._is_closed = False

    def run(self, scenario: Scenario) -> Outcome:
        """Attempt a scenario until it passes, or fails for a reason that is not the machine."""
        deadline, interruptions = time.monotonic() + ATTEMPTS_S, 0
        for count in range(1, ATTEMPTS + 1):
            with Pace() as pace:
                outcome = self._attempt(scenario)
            failure = outcome.failure
            if failure is None or (failure.crash and not failure.crash.is_timeout()) or self._is_closed:
                return outcome
            if pace.has_kept_up():
                interruptions += 1
                if not outcome.is_interrupted or interruptions == INTERRUPTIONS:
                    return outcome
            if count >= INTERRUPTIONS and time.monotonic() > deadline:
                break
        return Outcome.unjudged(
            scenario, "The machine was too slow to check real processes reliably. Try again when it is idle."
        )

    def _attempt(self, scenario: Scenario) -> Outcome:
        with tempfile.TemporaryDirectory() as directory:
            with self._lock:
                processes = needs(scenario)(self._program, Path(directory), self._version)
                self._running.add(processes)
                if self._is_closed:
                    processes.cancel()
            try:
                return attempt(scenario, processes)
            finally:
                with self._lock:
                    self._running.remove(processes)

    def close(self) -> None:
        """End the scenarios that still run."""
        with self._lock:
            self._is_closed = True
            for processes in self._running:
                processes.cancel()
