"""The base class of the workloads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING

from ddb import aio
from ddb.tools.sim.invariants import Violation
from tests.tools.sim.programs.faults import FAULTS_S, Conditions, Scenario

if TYPE_CHECKING:
    from tests.tools.sim.programs.program import Program
    from tests.tools.sim.programs.run import Run

FAR_FAILOVER = Scenario(Conditions(round_trip_s=0.5), ("kill", "power", "pause", "isolate"))
END = "the end"  # of the key that tells a watch that it has all changes


class Workload(ABC):
    """The work of a run. Its `programs` share this object, so it sees what all of them believe."""

    programs = 3
    span_s = FAULTS_S  # in which steps and faults begin
    pauses_s: tuple[float, ...] = (0.0, 0.05, 0.5, 1.0)  # between two steps
    aims: tuple[Scenario, ...] = (FAR_FAILOVER,)
    """Scenarios that are hard for this workload, and that chance would draw too rarely. Half the seeds use one."""

    def __init__(self, run: Run) -> None:
        self.run = run

    @abstractmethod
    def begin(self) -> None:
        """The programs are about to start."""

    @abstractmethod
    async def step(self, me: Program) -> None:
        """One step of a program, which it repeats. It may be cancelled, and may raise a DdbError."""

    @abstractmethod
    async def check(self, db: aio.Client) -> None:
        """The programs have stopped, and the faults are over. Check what the cluster holds."""

    def require(self, holds: object, invariant: str, evidence: object) -> None:
        if not holds:
            self.run.fail(Violation(invariant, "the end", str(evidence)))

    async def changes(self, db: aio.Client, prefix: str) -> list[aio.Event]:
        """All changes that there ever were below `prefix`."""
        changes = []
        end = (await db.put(prefix + END, None)).rev
        async with db.watch(prefix=prefix, from_rev=1) as watch:
            while (event := await anext(watch)).rev < end:
                changes.append(event)
        return [change for change in changes if change.key != prefix + END]
