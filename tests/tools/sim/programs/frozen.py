"""The workload of lock holders that are frozen at random, and whose writes pass no `if_`."""

from __future__ import annotations

import asyncio
import itertools

from ddb import aio
from tests.mutants.planting import mutant
from tests.tools.sim.programs.keys import Write
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import Workload

NO_LOST_UPDATE = "a lock protects the writes inside its block (docs/recipes.md)"
TRUE_OUTCOME = "a write that returns was applied, and one that raises a definite error was not (docs/client.md)"
KEY = 'the "ledger" 😀'
TTL_S = 2.0


class Frozen(Workload):
    """Each program reads a list under a lock, and writes it back with one more number."""

    span_s = 30.0
    pauses_s = (0.0, 0.05)

    def begin(self) -> None:
        self._writes: list[Write] = []
        self._kind = self.run.rng.choice(["lock", "election", "write_lock"])

    async def step(self, me: Program) -> None:
        async with getattr(me.db, self._kind)(KEY, TTL_S):
            if me.rng.random() < 0.3:
                self.run.sim.clock.after(me.rng.uniform(0, 0.2), None, self._freeze, me)
            if me.rng.random() < 0.3:
                async with me.db.lock(me.name):
                    await self._append(me)
            elif me.rng.random() < 0.3:
                await asyncio.create_task(self._append(me))
            else:
                await self._append(me)

    def _freeze(self, me: Program) -> None:
        if not self.run.sim.cluster.hosts[me.name].paused:
            self.run.note(me.name, "is frozen")
            self.run.sim.pause(me.name, me.rng.uniform(0.5, 3) * TTL_S)

    async def _append(self, me: Program) -> None:
        db, write = me.db, Write(len(self._writes))
        self._writes.append(write)
        numbers = [*await db.get(KEY, []), write.number]
        await asyncio.sleep(0.1)

        async def blindly(tx: aio.Attempt) -> None:
            tx.put(KEY, numbers)

        async def in_pipeline() -> None:
            async with db.pipeline() as pipe:
                pipe.put(KEY, numbers)

        ways = [
            lambda: db.put(KEY, numbers),
            lambda: db.put(KEY, numbers, ttl_s=3600),
            lambda: db.update({KEY: numbers}),
            lambda: db.transact(blindly),
            in_pipeline,
        ]
        with write.trying():
            await me.rng.choice(ways)()
        self.run.done += 1

    async def check(self, db: aio.Client) -> None:
        lists = [[], *(change.value for change in await self.changes(db, KEY))]
        for before, after in itertools.pairwise(lists):
            self.require(after[:-1] == before, NO_LOST_UPDATE, f"{after} has replaced {before}")
        for write in self._writes:
            if write.outcome != "unknown":
                self.require((write.number in lists[-1]) == (write.outcome == "done"), TRUE_OUTCOME, write)


PLANTED = [
    (
        mutant(
            "no-guard", "the writes inside a lock's block carry no guard",
            "ddb.client.aio.locks.holds:Holdable._begin_block", "if self._guards_writes:", "if False:",
        ),
        NO_LOST_UPDATE, 0,
    ),
]  # fmt: skip
