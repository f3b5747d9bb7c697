"""One run: programs work under faults, the faults end, and the workload checks what the cluster holds."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import random
import traceback
from collections.abc import Iterator
from typing import Any

from ddb.config import Timing
from ddb.tools.sim.invariants import Violation
from tests.support.simulated import SimulatedPrograms
from tests.tools.sim.programs import expiry, frozen, jobs, keys, overdue, recipes, twins, views
from tests.tools.sim.programs.faults import Faults, Scenario, set_fsync
from tests.tools.sim.programs.mixed.workload import Mixed
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.queues.workers import Workers
from tests.tools.sim.programs.queues.workload import FailingWork

WORKLOADS = [
    keys.Writes,
    keys.Pipelines,
    keys.Transfers,
    keys.Objects,
    recipes.Locks,
    recipes.Semaphores,
    recipes.Elections,
    recipes.Barriers,
    recipes.Queues,
    recipes.Waiters,
]
"""A seed runs the workload at the index of its last digit."""
BY_NAME = {
    "expiry": expiry.Expiry,
    "overdue": overdue.Overdue,
    "views": views.Views,
    "jobs": jobs.Jobs,
    "series": recipes.Series,
    "queues": FailingWork,
    "workers": Workers,
    "mixed": Mixed,
    "twins": twins.Twins,
    "frozen": frozen.Frozen,
}
"""The workloads that run only if they are named."""

TIMING = Timing(tick_s=0.075, heartbeat_s=0.2)  # the default election timeout, and less processor time
ENDS_S = 200.0
ENDS = "every call ends once the faults are over"
NO_CRASH = "the client raises only its own errors"


class Run(logging.Handler):
    """The run of a `seed`. After `play`, `violation` is the first broken invariant, and `story` tells what happened."""

    def __init__(self, seed: int, workload: str | None = None, fail_fast: bool = False) -> None:
        super().__init__(logging.WARNING)
        self.seed = seed
        self.fail_fast = fail_fast  # whether the programs connect with that option
        self.rng = rng = random.Random(f"programs {seed}")
        self.workload = (BY_NAME[workload] if workload else WORKLOADS[seed % len(WORKLOADS)])(self)
        self.scenario = rng.choice(self.workload.aims) if rng.random() < 0.5 else Scenario.draw(rng)
        self.conditions = self.scenario.conditions
        self.sim = SimulatedPrograms(3, seed, timing=TIMING, replace_after_s=600.0)
        self.violation: Violation | None = None
        self.is_over = False
        self.done = 0  # calls that have succeeded
        self.killed: set[str] = set()
        self._notes: list[tuple[float, str]] = []
        self._warnings: list[str] = []

    def play(self) -> Run:
        with self._alone(), self.sim as sim:
            names = [f"p{number + 1}" for number in range(self.workload.programs)]
            self.conditions.apply(sim, names)
            span_s = self.workload.span_s
            self.faults = Faults(sim, random.Random(self.rng.random()), self.scenario, names, span_s)
            self.programs = [Program(self, name, random.Random(self.rng.random())) for name in names]
            self.workload.begin()
            try:
                self._finish([(one.repeat(self.workload.step, sim.now + span_s), one.name) for one in self.programs])
                sim.run(max(self.faults.over_at - sim.now, 0.0))
                self._finish([(self._check(), "checker")])
            except Violation as violation:  # of the nodes
                self.fail(violation)
            for name, loop in sim.loops.items():
                while loop.errors:
                    self.fail(Violation(NO_CRASH, name, repr(loop.errors.pop(0))))
            self.is_over = True
        return self

    def _finish(self, works: list[tuple[Any, str]]) -> None:
        """Let each work run on its host, until all have ended or an invariant is broken."""
        tasks = [self.sim.start(work, on=name) for work, name in works]
        for task in tasks:
            task.add_done_callback(self.ended)
        end_at = self.sim.now + ENDS_S
        while self.violation is None and not all(map(self._is_gone, tasks)):
            self.sim.run(0.1)
            if self.sim.now > end_at:
                self.fail(Violation(ENDS, "the end", repr([task for task in tasks if not task.done()])))

    def _is_gone(self, task: asyncio.Task[Any]) -> bool:
        return task.done() or task.get_loop().host.name in self.killed

    def kill(self, name: str, power: bool) -> None:
        """Kill the program `name` for good."""
        self.note(name, "is killed")
        self.killed.add(name)
        self.sim.kill(name, power)

    async def _check(self) -> None:
        set_fsync(self.sim, 0.001)
        async with self.sim.connect(timeout_s=30, exactly_once=True) as db:
            await self.workload.check(db)

    def ended(self, task: asyncio.Task[Any]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(Violation(NO_CRASH, task.get_loop().host.name, "".join(traceback.format_exception(error))))

    def fail(self, violation: Violation) -> None:
        if self.violation is None and not self.is_over:
            self.violation = violation
            self.note(violation.host, f"VIOLATES: {violation.invariant}")

    def note(self, who: str, what: str) -> None:
        if not self.is_over:
            self._notes.append((self.sim.now, f"{who} {what}"))

    def emit(self, record: logging.LogRecord) -> None:
        """The client has logged a warning."""
        text = record.getMessage()
        self._warnings.append(text)
        self.note("a client", f"warns: {text}")
        if "may be lost" in text or "may stay held" in text:
            since_at = self.sim.now - self.conditions.request_s()
            is_too_far = any(4 * self.conditions.round_trip_s > one.timeout_s for one in self.programs)
            is_excused = is_too_far or any(
                one.kind != "slow disks" and one.served_at > since_at for one in self.faults.troubles
            )
            self.workload.require(is_excused, recipes.WARNED, text)
        elif "ends only when its time is over" in text:
            needed_s = self.conditions.request_s()
            is_excused = any(one.timeout_s < needed_s or one.was_unserved(needed_s) for one in self.programs)
            self.workload.require(is_excused, recipes.RELEASED, text)

    def stored(self, prefix: str) -> list[str]:
        """The keys with `prefix` at the node that has applied most, the oldest first."""
        machines = [node.engine.replica.machine for node in self.sim.cluster.running]
        newest = max(machines, key=lambda machine: machine.applied, default=None)
        rows = newest.table.rows(prefix, prefix + "\U0010ffff") if newest else ()
        return [key for key, _ in sorted(rows, key=lambda pair: pair[1][2])]

    def gave_up(self, risk: str) -> int:
        """How many undos the clients have given up, with a warning of this `risk`."""
        return sum(risk in text for text in self._warnings)

    @property
    def story(self) -> str:
        faults = [
            (
                one.began_at,
                f"FAULT {one.kind} {one.program or ' '.join(one.nodes)}, served again by {one.served_at:.3f}",
            )
            for one in self.faults.troubles
        ]
        title = f"seed {self.seed}: {type(self.workload).__name__} at feature level {self.level}"
        head = [title, str(self.scenario), str(self.programs)]
        lines = [f"{at:8.3f}  {text}" for at, text in sorted([*faults, *self._notes], key=lambda note: note[0])]
        return "\n".join([*head, *lines, str(self.violation or "no violation")])

    @contextlib.contextmanager
    def _alone(self) -> Iterator[None]:
        """Take the client's warnings, and let the garbage collector not choose its own moments."""
        logger = logging.getLogger("ddb")
        client = logging.getLogger("ddb.client")
        propagates, was_enabled = logger.propagate, gc.isenabled()
        silence = logging.NullHandler()
        logger.addHandler(silence)
        client.addHandler(self)
        logger.propagate = False
        gc.collect()
        gc.disable()
        try:
            yield
        finally:
            logger.propagate = propagates
            client.removeHandler(self)
            logger.removeHandler(silence)
            if was_enabled:
                gc.enable()
