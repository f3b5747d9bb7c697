"""Joins the features of a run, its operator and its history."""

from __future__ import annotations

import random

from ddb import aio
from tests.tools.sim.programs.faults import FAULTS_S, LATE_BYTES, Conditions, Scenario
from tests.tools.sim.programs.mixed import holds, keys, objects, operator, queues
from tests.tools.sim.programs.mixed.history import Change, Command, History
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import Workload

ONLY_DELETED = "an undo brings a recipe's deleted keys back, and changes no others (docs/guarantees.md)"
ONLY_CHOSEN = "an undo writes only keys that its revisions have changed (docs/guarantees.md)"
FEATURES = (holds.Locks, holds.Jobs, keys.Settings, keys.Expiring, keys.Leased, objects.Counter, objects.Object)
LOOK_EVERY_S = 0.05


class Mixed(Workload):
    """Each program uses a queue and a few other features, one after the other."""

    programs = 4
    pauses_s = (0.0, 0.1, 0.5, 1.0)
    aims = (
        Scenario(),
        Scenario(Conditions(round_trip_s=0.05)),
        Scenario(kinds=(LATE_BYTES,), cancels=True),
        Scenario(kinds=("outage",)),
    )

    def begin(self) -> None:
        run, rng, sim = self.run, self.run.rng, self.run.sim
        self.ttl_s = rng.choice([1.5, 3.0]) + 2 * run.conditions.commit_s + 2 * run.conditions.round_trip_s
        self.revoked: set[int] = set()  # the leases that the operator has named
        self.object_users = 0  # how many programs are within a call or a read of the replicated object
        self.history = History(sim, self._check_revision)
        self.holders = holds.Holders(self)
        self.features = [kind(self) for kind in (queues.Queue, *rng.sample(FEATURES, rng.choice([2, 3, 5])))]
        run.note("all programs", f"use ttl_s={self.ttl_s} and {[type(one).__name__ for one in self.features]}")
        self.operator = operator.Operator(self, random.Random(rng.random()))
        self._operating = sim.start(self.operator.work(sim.now + FAULTS_S), on=operator.HOST)
        self._operating.add_done_callback(run.ended)
        if rng.random() < 0.3:
            sim.clock.after(rng.uniform(1, FAULTS_S), None, run.kill, rng.choice(run.programs).name, rng.random() < 0.5)
        self._look()

    async def step(self, me: Program) -> None:
        await me.rng.choice([self.features[0], *self.features]).step(me)

    def _look(self) -> None:
        self.history.catch_up()
        for checker in (self.holders, *self.features):
            checker.check_time()
        self.run.sim.clock.after(LOOK_EVERY_S, None, self._look)

    def _check_revision(self, revision: list[Change]) -> None:
        self.run.note("the cluster", f"applies {revision}")
        for change in revision:
            for feature in self.features:
                if change.key.startswith(feature.prefixes):
                    feature.check_change(change, revision)
            self.holders.check_change(change)
            if change.by == "undo":
                self.require(not (change.key.startswith("ddb/") and change.replaced), ONLY_DELETED, change)
                self.require(any(one.key == change.key for one in self._chosen(change.command)), ONLY_CHOSEN, change)

    def _chosen(self, undo: Command) -> list[Change]:
        return [one for one in self.history.changes if one.rev in undo.revisions and one.key.startswith(undo.prefix)]

    def check_undo(self, undo: Command) -> None:
        for feature in self.features:
            feature.check_undo(undo, [one for one in self._chosen(undo) if one.key.startswith(feature.prefixes)])

    async def check(self, db: aio.Client) -> None:
        await self.run.sim.until(self._operating.done, within_s=150)
        self.history.catch_up()
        await self.holders.check_end()
        for feature in self.features:
            await feature.check_end(db)
