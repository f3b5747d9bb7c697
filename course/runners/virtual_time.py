"""Scenarios in the simulation, where the same program and seed always have the same outcome."""

import threading
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial

from course.checker.interleaving import INTERLEAVINGS, Script
from course.checker.machine import environment
from course.checker.scenario import Outcome, Scenario, needs
from course.checker.trials import Trial, shortened
from course.measuring.budget import Budget
from course.measuring.lab import SEED, Measurement, Situation, measure
from course.rules.probes import starts
from course.runners.attempt import attempt_in_simulation
from course.runners.real_time import RealTime
from course.schedules.search import is_random, search
from course.simulation.simulator import Simulator
from course.simulation.unsimulated import Unsimulated
from course.simulation.worker import Died

ATTEMPTS = 4  # with different seeds, because a random timer of the program may run out between two steps


class VirtualTime:
    """Runs scenarios. Several threads may use it, and each gets a simulator."""

    def __init__(self, program: str, version: str, seeds: Sequence[int], on_seed: Callable[[Scenario], object]) -> None:
        self._on_seed = on_seed
        self._program = program
        self._version = version
        self._seeds = seeds
        self._simulators: dict[int, Simulator] = {}  # by thread
        self._lock = threading.Lock()
        self._measurements: dict[Situation, Measurement] = {}
        self._measuring = threading.Lock()
        self._is_closed = False
        self._real_time = RealTime(program, version)
        self._starts_for_real: bool | None = None

    def run(self, scenario: Scenario) -> Outcome:
        """Raises Unsimulated."""
        try:
            outcome = self._run(scenario, self._simulator())
        except Died as death:
            return Outcome.unjudged(scenario, str(death))
        if outcome.failure and not outcome.has_started and outcome.failure.has_ended() and self._does_start_for_real():
            crash = outcome.failure.crash
            raise Unsimulated("an unidentified feature at startup" + (f" ({crash.place})" if crash else ""))
        return outcome

    def _run(self, scenario: Scenario, simulator: Simulator) -> Outcome:
        if isinstance(scenario, Budget):
            return scenario.judge(self._measure(scenario.situation, simulator))
        if is_random(scenario):
            self.run(starts)  # a schedule would take an unsimulated start for a crash
            return search(simulator, scenario, self._version, self._seeds, partial(self._on_seed, scenario))
        if needs(scenario) is Script:
            return self._try_interleavings(scenario, simulator)
        for seed in range(ATTEMPTS):
            outcome = self._attempt(scenario, simulator, seed)
            if not outcome.is_interrupted:
                break
        if outcome.failure and needs(scenario) is Trial:
            return shortened(outcome, partial(self._attempt, scenario, simulator, seed))
        return outcome

    def _attempt(self, scenario: Scenario, simulator: Simulator, seed: int, skipped: Collection[int] = ()) -> Outcome:
        outcome = simulator.run(partial(attempt_in_simulation, scenario, self._version, skipped=skipped), seed)
        outcome.record.seed = seed
        return outcome

    def _try_interleavings(self, scenario: Scenario, simulator: Simulator) -> Outcome:
        for seed in range(INTERLEAVINGS):
            try:
                outcome = self._attempt(scenario, simulator, seed)
            except Unsimulated as thing:  # as a real process, even the broken program would pass
                return Outcome.unjudged(scenario, f"The checker can't simulate {thing}. Solve this without it.")
            if outcome.failure:
                break
        return outcome

    def _measure(self, situation: Situation, simulator: Simulator) -> Measurement:
        """The first budget of a situation runs it, and the others share the result."""
        with self._measuring:
            if situation not in self._measurements:
                self.run(starts)  # as for a schedule
                try:
                    self._measurements[situation] = simulator.run(partial(measure, situation), SEED)
                except Died as death:
                    self._measurements[situation] = Measurement(Outcome.unjudged(situation, str(death)))
            return self._measurements[situation]

    def _simulator(self) -> Simulator:
        with self._lock:
            if self._is_closed:
                raise Died("The check was stopped.")
            if threading.get_ident() not in self._simulators:
                self._simulators[threading.get_ident()] = Simulator(
                    self._program, [__name__, "course.runners.stages"], environment()
                )
            return self._simulators[threading.get_ident()]

    def _does_start_for_real(self) -> bool:
        """If it does, the simulation lacks something that it has not noticed."""
        if self._starts_for_real is None:
            failure = self._real_time.run(starts).failure
            self._starts_for_real = failure is None or not failure.is_judged
        return self._starts_for_real

    def close(self) -> None:
        """End the scenarios that still run."""
        self._real_time.close()
        with self._lock, ExitStack() as closing:  # if Ctrl-C interrupts one `close`, the others still run
            self._is_closed = True
            for simulator in self._simulators.values():
                closing.callback(simulator.close)
