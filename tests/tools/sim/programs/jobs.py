"""The workload of jobs that run once in each period.

The hosts' schedulers fire up to a tenth of a period early or late, or in some runs far too often. Further hosts come
for a single call, and die in it. If no fault can change the leader, the clocks of the followers are hours off.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import random
from dataclasses import dataclass

from ddb import aio
from ddb.client.aio.locks.once import Once
from ddb.client.periods import EARLY
from ddb.client.recipe_keys import RECORD, is_numbered, prefix_of
from ddb.tools.sim.host import WALL_MS
from tests.mutants.planting import mutant
from tests.tools.sim.programs.faults import LATE_BYTES, OF_NODES, Conditions, Scenario
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import FAR_FAILOVER, Workload

ONCE = "a job starts once in a period, except for a retry of a run that has not ended by itself (docs/recipes.md)"
RATE = "a caller that asks more often still gets one run a period (docs/recipes.md)"
ALONE = "a job never overlaps itself while its lock is not lost (docs/recipes.md)"
NOT_SKIPPED = "no period is skipped if a caller was served, unless the job was still running (docs/recipes.md)"
RETRIED = "a caller with `retry` leaves only when the run of its period has ended by itself (docs/recipes.md)"
CLOCK = "the leader's time at the beginning of the call decides (docs/recipes.md)"
RECORDED = "each start is recorded exactly once, before the job begins (docs/recipes.md)"
JOB = 'the "job" \\ 😀'
PREFIX = prefix_of(Once.kind, JOB)
JITTER = 0.1  # of a period
ROUNDS = 3
ROUNDING_S = 0.005


class JobFailed(Exception):
    """The job's own failure."""


@dataclass(eq=False)
class Call:
    """One call of a host. All moments are simulated time. `round` is the period for which its scheduler has fired."""

    host: str
    round: int
    once: Once
    asked_at: float
    token: int | None = None  # if its job has begun
    lease: aio.Lease | None = None
    is_finished: bool = False  # its job has come to its own end, with the lock
    safe_until_at: float = 0.0  # how long the lock was certain to last then
    left_at: float = math.inf
    is_refused: bool = False

    @property
    def early_s(self) -> float:
        """By how much the call thinks that it came earlier than it did. A slow reply to its first write causes that."""
        return self.asked_at - (self.once._asked_at - WALL_MS / 1000) if self.once._asked_at else 0.0

    def __repr__(self) -> str:
        return f"<{self.host} in round {self.round}, asked at {self.asked_at:.3f}, token {self.token}>"


class Jobs(Workload):
    """Three hosts have the same line in their schedulers."""

    pauses_s = (0.0, 0.05, 0.2)
    aims = (
        FAR_FAILOVER,
        Scenario(kinds=("kill", "power", "transfer", "outage")),
        Scenario(kinds=(LATE_BYTES, "reset", "pause program"), cancels=True, closes=True),
        Scenario(Conditions(round_trip_s=0.05), kinds=("reset", "hold replies")),
    )

    def begin(self) -> None:
        run, rng = self.run, self.run.rng
        self._is_often = rng.random() < 0.25
        self._every_s = 2.0 if self._is_often else 5.0
        self._retry = not self._is_often and rng.random() < 0.5
        self._ttl_s = rng.choice([1.0, 3.0, 3.0, 10.0])
        self._first_at = run.sim.now + 1.0
        self._rounds = {one.name: itertools.count() for one in run.programs}
        self._calls: list[Call] = []
        self._running: list[Call] = []
        run.note("all programs", f"use every_s={self._every_s}, retry={self._retry}, ttl_s={self._ttl_s}")
        if not set(run.scenario.kinds) & set(OF_NODES) and run.conditions.commit_s < 0.3:
            for node in run.sim.followers:
                run.sim.cluster.hosts[node].wall_ahead_ms += rng.randrange(-5, 5) * 3_600_000
        for round in range(ROUNDS):
            if not self._is_often and rng.random() < 0.4:
                run.sim.start(self._die(f"d{round}", round, random.Random(rng.random())), on=f"d{round}")

    def _fires_at(self, round: int, off: float) -> float:
        return self._first_at + (round + off) * self._every_s

    async def step(self, me: Program) -> None:
        sim, round = self.run.sim, next(self._rounds[me.name])
        if not self._is_often:
            off = me.rng.choice([-JITTER, 0.0, 0.0, JITTER, me.rng.uniform(-JITTER, JITTER)])
            await asyncio.sleep(self._fires_at(round, off) - sim.now)
            if sim.now > self._fires_at(round, JITTER) + ROUNDING_S:
                return  # the host was paused or busy, and its scheduler has missed this round
            self.run.faults.before_step(me.name)

        async def job() -> None:
            await asyncio.sleep(self._every_s * me.rng.choice([0.0, 0.0, 0.05, 0.3, 0.3, 1.2 * (not self._is_often)]))
            if me.rng.random() < 0.3:
                raise JobFailed

        with me.expecting("once"), contextlib.suppress(JobFailed):
            await self._call(me.name, me.db, round, job)

    async def _die(self, host: str, round: int, rng: random.Random) -> None:
        """Be the first caller of a round, and die in the job, or just after taking the lock."""
        sim = self.run.sim

        async def die() -> None:
            self.run.note(host, "dies")
            self._running = [call for call in self._running if call.host != host]
            sim.clock.after(0.0, None, sim.kill, host, rng.random() < 0.5)
            await asyncio.Event().wait()

        async def record_start(run: object) -> None:
            await die()

        await asyncio.sleep(self._fires_at(round, -JITTER) - sim.now)
        with contextlib.suppress(aio.DdbError):
            await self._call(host, sim.connect(), round, die, record_start if rng.random() < 0.4 else None)

    async def _call(self, host: str, db: aio.Client, round: int, job, record_start=None) -> None:
        """Do what `db.once` does, and keep its object, which tells about the lock and the time."""
        sim = self.run.sim
        once = Once(db, JOB, self._every_s, self._retry, self._ttl_s, None)
        once._record_start = record_start or once._record_start
        call = Call(host, round, once, sim.now)
        self._calls.append(call)

        async def watched() -> None:
            call.token, call.lease = once.lock.token, once.lock.lease
            self.run.note(host, f"starts the job: {call}")
            self._running.append(call)
            self.require(sum(not one.lease.lost for one in self._running) <= 1, ALONE, self._running)
            try:
                await job()
            finally:
                self._running = [one for one in self._running if one is not call]
                call.is_finished = not call.lease.lost and not asyncio.current_task().cancelling()
                call.safe_until_at = call.lease.until_s

        try:
            call.is_refused = not await once.run(watched)
        finally:
            call.left_at = sim.now
            self.require(-ROUNDING_S <= call.early_s <= sim.now - call.asked_at + ROUNDING_S, CLOCK, call)

    async def check(self, db: aio.Client) -> None:
        changes: list[aio.Change] = []
        while page := list(await db.history(prefix=PREFIX, from_rev=changes[-1].rev + 1 if changes else 1)):
            changes += page
        records = [change for change in changes if change.key == PREFIX + RECORD]
        tokens = [run["token"] for run in records[-1].value["runs"]] if records else []
        begun = sorted((call for call in self._calls if call.token), key=lambda call: call.token)
        self.require(
            len(set(tokens)) == len(tokens) and {call.token for call in begun} <= set(tokens), RECORDED, tokens
        )
        if self._is_often:
            self._check_rate(begun)
            return
        self._check_once(begun)
        # When each recorded run took its lock, and when the lock was free again.
        keys = {one.rev: one for one in changes if one.kind == "put" and is_numbered(one.key, PREFIX)}
        freed_at = {one.key: _simulated(one) for one in changes if one.kind == "delete"}
        holds = [(_simulated(keys[token]), freed_at.get(keys[token].key, math.inf)) for token in tokens]
        for call in self._calls:
            is_on_time = call.asked_at - call.early_s > self._fires_at(call.round, JITTER - EARLY) + ROUNDING_S
            if call.is_refused and is_on_time:
                self._check_refusal(call, holds, begun)

    def _check_rate(self, begun: list[Call]) -> None:
        for (before, first), (after, last) in itertools.combinations(enumerate(begun), 2):
            periods = max(after - before - 2 * EARLY, 1 - EARLY)
            least_s = periods * self._every_s - first.early_s - ROUNDING_S
            self.require(last.asked_at - first.asked_at >= least_s, RATE, begun)

    def _check_once(self, begun: list[Call]) -> None:
        for first, second in itertools.combinations(begun, 2):
            early_s = max(call.early_s for call in self._calls if call.round == first.round)
            if first.round == second.round and early_s < (1 - EARLY - 2 * JITTER) * self._every_s:
                is_recorded = first.left_at < first.safe_until_at and not self.run.gave_up("may be missing")
                self.require(self._retry and not (first.is_finished and is_recorded), ONCE, (first, second))

    def _check_refusal(self, call: Call, holds: list[tuple[float, float]], begun: list[Call]) -> None:
        round_at = self._fires_at(call.round, -JITTER) - ROUNDING_S
        holds = [(taken_at, freed_at) for taken_at, freed_at in holds if taken_at <= call.left_at]
        self.require(any(freed_at >= round_at for _, freed_at in holds), NOT_SKIPPED, call)
        ours = [one for one in begun if one.round == call.round]
        is_plain = all(round_at <= at < self._fires_at(call.round + 1, -JITTER) for at, to in holds if to >= round_at)
        is_plain &= call.early_s < (EARLY - 2 * JITTER) * self._every_s - ROUNDING_S
        if self._retry and ours and is_plain:
            self.require(any(one.is_finished for one in ours), RETRIED, call)


def _simulated(change: aio.Change) -> float:
    return (change.at_ms - WALL_MS) / 1000


CALL = "ddb.client.aio.locks.once:Once."
PLANTED = [
    (
        mutant(
            "once-trusts-ping", "the time comes from whichever node answers a ping",
            CALL + "_get_with_time", "change.at_ms / 1000 - answered_at", '(await self._db.ping())["time"] - now()',
        ),
        CLOCK, 0,
    ),
    (
        mutant(
            "once-gives-up-at-lock", "a caller gives up because the lock is taken, though its holder has not started",
            CALL + "run", "periods.is_running(state.record, state.token) and", "state.token is not None and",
        ),
        NOT_SKIPPED, 13,
    ),
    (
        mutant(
            "once-gains-by-asking", "an early run counts for its own time, and not for when it was due",
            "ddb.client.periods:started", "max(due_at, asked_at)", "asked_at",
        ),
        RATE, 5,
    ),
    (
        mutant(
            "once-retries-failure", "a job that has failed by itself gets another attempt",
            "ddb.client.periods:is_unfinished", "not in FINISHED", '!= "ok"',
        ),
        ONCE, 2,
    ),
    (
        mutant(
            "once-does-not-wait", "a caller with `retry` does not wait for the running job",
            CALL + "run", " and self._is_skipped(state.record):", ":",
        ),
        RETRIED, 4,
    ),
    (
        mutant(
            "once-releases-early", "the lock is released as soon as the start is recorded",
            CALL + "_run_with_lock", "await work()", "await self._db.delete(self.lock.key); await work()",
        ),
        ALONE, 0,
    ),
]  # fmt: skip
