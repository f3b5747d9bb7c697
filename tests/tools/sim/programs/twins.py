"""The workload of twin clients, which differ only in `fail_fast`, on links whose delay keeps changing."""

from __future__ import annotations

import asyncio
import math

from ddb import aio
from tests.mutants.planting import mutant
from tests.tools.sim.programs.faults import Scenario
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import Workload

ENDS = "if a client without `fail_fast` is served, one with it soon is too (docs/applications.md)"
SOON_S = 15.0
PHASE_S = 35.0  # the delay of a link stays the same for this long
ROUND_TRIPS_S = (0.0, 0.0, 0.3, 0.7, 0.7, 1.2, 1.2, 2.0)


class Twins(Workload):
    """Both clients of a program keep reading. A link may change its delay at any moment, even during an outage."""

    programs = 2
    span_s = 2 * PHASE_S
    aims = (Scenario(timeouts_s=(5.0, 30.0, 30.0)),)

    def begin(self) -> None:
        """Perhaps let the first change of the delays fall into an outage."""
        if not self.run.scenario.kinds and self.run.rng.random() < 0.6:
            self.run.sim.clock.after(1.0, None, self.run.faults.restart_all, 10.0)

    async def step(self, me: Program) -> None:
        sim = self.run.sim
        end_at = sim.now + self.span_s
        changed_at = sim.now + me.rng.uniform(1, 10)
        for at in (changed_at, changed_at + PHASE_S):
            sim.clock.at(at, None, self._change_delay, me, me.rng.choice(ROUND_TRIPS_S))
        pause_s = me.rng.choice([0.1, 2.0])
        served_since = math.inf  # when the plain client's unbroken series of successes began

        async def plain() -> None:
            nonlocal served_since
            async with me.connect(fail_fast=False) as db:
                while sim.now < end_at:
                    try:
                        await db.count()
                        served_since = min(served_since, sim.now)
                    except aio.DdbError:
                        served_since = math.inf
                    await asyncio.sleep(pause_s)

        async def failing_fast() -> None:
            async with me.connect(fail_fast=True) as db:
                while sim.now < end_at:
                    try:
                        await db.count()
                        self.run.done += 1
                    except aio.DdbError as error:
                        if "fail_fast" in error.message and not me.was_unserved(SOON_S):
                            since_at = max(served_since, self._changed_at(changed_at))
                            me.require(sim.now < since_at + SOON_S, ENDS, repr(error))
                    await asyncio.sleep(pause_s)

        await asyncio.gather(plain(), failing_fast())

    def _changed_at(self, first_at: float) -> float:
        """When the delay last changed."""
        return first_at + PHASE_S if self.run.sim.now >= first_at + PHASE_S else first_at

    def _change_delay(self, me: Program, round_trip_s: float) -> None:
        self.run.note(me.name, f"now has a round trip of {round_trip_s} s")
        self.run.sim.set_round_trip(me.name, round_trip_s)

    async def check(self, db: aio.Client) -> None:
        """The invariant was checked at each call."""


PLANTED = [
    (
        mutant(
            "only-brief-probes", "probes are timed by a round trip that has grown since",
            "ddb.client.aio.outages.outage_monitor:OutageMonitor._probe", "if not self._is_patient:", "if False:",
        ),
        ENDS, 2,
    ),
]  # fmt: skip
