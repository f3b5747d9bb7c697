"""The workload of queues, with workers that use `work`. Their work succeeds, fails or hangs, and they are stopped at
random moments. The log must end each claim as its work has ended."""

from __future__ import annotations

import asyncio
import contextlib
import sys

from ddb import aio
from ddb.protocol.grammar import Command
from ddb.tracing.observer import hook
from tests.mutants.planting import mutant
from tests.tools.sim.programs.faults import Scenario
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.queues.workload import JOBS, FailingWork, WorkFailed

ENDINGS = "an attempt ends as its work has: completed, failed, or cut short without cost (docs/queues.md)"
STOPS = "a worker ends when it is told to stop, and begins no more work (docs/queues.md)"

LIMIT_S = 0.6
# The request that must end a claim, by the state of its work. Only a fault or a cancellation excuses the others.
RIGHT = {"unbegun": "queue_release", "done": "queue_complete", "failed": "queue_give_back"}


class Workers(FailingWork):
    aims = (*FailingWork.aims, Scenario(kinds=("outage",)))

    def begin(self) -> None:
        super().begin()
        self._works: dict[int, str] = {}  # by a claim's token
        self._claims: dict[str, tuple[int, Program]] = {}  # the running items of our workers, by their values
        hook(self._model, "_apply", after=lambda _, command, reply: self._applied(command, reply))

    async def _produce(self, me: Program, queue: aio.Queue) -> None:
        for _ in range(2):  # so that a completion often finds a next item
            await super()._produce(me, queue)

    async def _work(self, me: Program, queue: aio.Queue) -> None:
        stop, loop = asyncio.Event(), asyncio.get_running_loop()

        async def function(task: aio.Task) -> None:
            me.require(not stop.is_set(), STOPS, task.value)
            self._begin(me.db, task)
            kind = me.rng.choice(["returns", "returns", "returns", "exits", "raises", "hangs", "swallows"])
            self.run.note(me.name, f"works on {task.value}, and {kind}")
            began_at, self._works[task.token] = self.run.sim.now, "failed"
            with contextlib.suppress(*[asyncio.CancelledError] * (kind == "swallows")):
                await asyncio.sleep(99 if kind in ("hangs", "swallows") else me.rng.choice([0.0, 0.1]))
            if me.rng.random() < 0.15:
                loop.call_later(0.0001, stop.set)  # while the completion is on its way
            if kind == "raises":
                raise WorkFailed(task.value)
            if self.run.sim.now < began_at + LIMIT_S:
                self._works[task.token] = "done"
            if kind == "exits":
                sys.exit(0)

        loop.call_later(me.rng.uniform(0, self.span_s), stop.set)
        try:
            await me.db.queue(JOBS, **self._options, time_limit_s=LIMIT_S).work(function, stop=stop)
        except aio.DdbError as error:
            me.require(False, STOPS, repr(error))
        me.require(stop.is_set(), STOPS, "it has returned")

    def _applied(self, command: Command, reply: dict) -> None:
        op = command[0]
        if op == "queue_take" and reply["found"]:
            for me in self.run.programs:
                if command[3].startswith(f"{me.name}:"):
                    self._claims[reply["value"]] = reply["rev"], me
        for value in [value for value in self._claims if self._model.items[value].state != "running"]:
            token, me = self._claims.pop(value)
            work = self._works.get(token, "unbegun")
            is_by_lease = op.startswith("lease_")
            if is_by_lease or op in RIGHT.values():  # or else the operator has ended it
                is_disturbed = self.run.scenario.cancels or not me.was_undisturbed(0)
                is_excused = is_disturbed and (is_by_lease or work == "done")
                me.require(op == RIGHT[work] or is_excused, ENDINGS, f"{command} for {value}, whose work is {work}")


PLANTED = [
    (mutant(
        "stop-costs-an-attempt", "a worker that stops fails the item that it has claimed ahead",
        "ddb.client.aio.queues.queue_attempt:Attempt._report", "self._release(claim)", "self._fail(claim, error)",
    ), ENDINGS, 0),
    (mutant(
        "late-work-completes", "work that swallows its time limit completes its item",
        "ddb.client.aio.queues.queue_worker:Worker._work", "attempt.end_work(raised) or self._judge(raised, runner)",
        "raised if attempt.end_work(raised) else self._judge(raised, runner)",
    ), ENDINGS, 0),
]  # fmt: skip
