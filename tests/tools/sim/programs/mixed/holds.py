"""Whatever a program holds: locks, elections, semaphores, parties, jobs, and the claims of queues.py."""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ddb import aio
from ddb.client.aio.locks.once import Once
from ddb.client.periods import EARLY
from ddb.client.recipe_keys import RECORD, prefix_of
from tests.tools.sim.programs.jobs import ONCE, ROUNDING_S
from tests.tools.sim.programs.mixed.feature import NAME, Feature
from tests.tools.sim.programs.mixed.history import Change
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.recipes import NOTHING_LEFT, ONE_HOLDER, TOKENS_GROW

if TYPE_CHECKING:
    from tests.tools.sim.programs.mixed.workload import Mixed

LEARNS = "however its key disappears, a holder learns of it by its next renewal (docs/guarantees.md)"
TOLD = "a loss calls `on_lost`, and the end of the block raises LockLost (docs/python-recipes.md)"
NOT_TAKEN = "only `ddb del` and `ddb lease revoke` take a key from a holder that is served (docs/guarantees.md)"
LEFT_ALONE = "undo and import neither revive the key of a holder nor take it away (docs/guarantees.md)"
HELD = re.compile("ddb/[a-z]+/[^/]+/(claim/|limit/)?[rw]?[0-9a-f]{16}")
LIMITS = {"lock": 1, "election": 1, "semaphore": 2, "party": math.inf}
EVERY_S = 2.0


@dataclass(eq=False)
class Hold:
    """The program `me` is one of at most `limit` that hold `what`. It has put `key` with `lease` at the revision
    `token`. `is_lost` asks its client."""

    me: Program
    what: str
    limit: float
    key: str
    token: int
    lease: int
    is_lost: Callable[[], bool]

    def __repr__(self) -> str:
        return f"<{self.me.name} with {self.key!r} from revision {self.token}>"


class Holders:
    """Compares what the programs believe that they hold with the keys in the cluster."""

    def __init__(self, workload: Mixed) -> None:
        self._workload = workload
        self._run = workload.run
        self._history = workload.history
        self._began_at: dict[Hold, float] = {}

    async def keep(self, hold: Hold, ttls: float) -> None:
        """Work for so many times to live under `hold`, which has just begun."""
        self._history.catch_up()
        self._run.note(hold.me.name, f"holds {hold.key!r}")
        self._began_at[hold] = self._run.sim.now
        try:
            rightful = [one for one in self._began_at if one.what == hold.what and not self._removal(one)]
            hold.me.require(len(rightful) <= hold.limit, ONE_HOLDER, rightful)
            await asyncio.sleep(ttls * self._workload.ttl_s)
        finally:
            del self._began_at[hold]

    def _removal(self, hold: Hold) -> Change | None:
        return next((one for one in self._history.of[hold.key] if one.rev > hold.token and not one.is_put), None)

    def check_time(self) -> None:
        run, ttl_s = self._run, self._workload.ttl_s
        for hold, began_at in self._began_at.items():
            if hold.me.name not in run.killed and (removal := self._removal(hold)) and not hold.is_lost():
                hold.me.require(removal.by == "del" or hold.lease in self._workload.revoked, NOT_TAKEN, (hold, removal))
                since_at = max(began_at, removal.seen_at)
                renewal_s = ttl_s / 3 + run.conditions.request_s() if hold.me.was_undisturbed(since_at) else ttl_s
                hold.me.require(run.sim.now <= since_at + min(renewal_s, ttl_s), LEARNS, (hold, removal))

    def check_change(self, change: Change) -> None:
        self._workload.require(not (HELD.fullmatch(change.key) and change.by in ("undo", "import")), LEFT_ALONE, change)

    async def check_end(self) -> None:
        end_at = self._run.sim.now + 2 * self._workload.ttl_s + 10
        while (held := list(filter(HELD.fullmatch, self._history.live))) and self._run.sim.now < end_at:
            await asyncio.sleep(0.2)
        self._workload.require(not held, NOTHING_LEFT, held)


def _hold_of(me: Program, lock: aio.Semaphore, limit: float) -> Hold:
    lease = lock.lease
    return Hold(me, lock.prefix, limit, lock.key, lock.token, lease.id, lambda: lease.lost)


class Locks(Feature):
    """Programs hold two kinds of locks, and write with their guards."""

    def __init__(self, workload: Mixed) -> None:
        super().__init__(workload)
        self._kinds = self.run.rng.sample(list(LIMITS), 2)
        self.prefixes = (*(prefix_of(kind, NAME) for kind in self._kinds), "guarded/")
        self._tokens = dict.fromkeys(LIMITS, 0)

    async def step(self, me: Program) -> None:
        kind, calls = me.rng.choice(self._kinds), []
        options = {"ttl_s": self.workload.ttl_s, "on_lost": lambda: calls.append("on_lost")}
        if kind != "party":
            options["wait_s"] = me.rng.choice([0, 2.0])
        if kind == "semaphore":
            options["limit"] = LIMITS[kind]
        began_at = self.run.sim.now
        with me.expecting(f"use the {kind}", retried=me.exactly_once):
            async with getattr(me.db, kind)(NAME, **options) as lock:
                hold = _hold_of(me, lock, LIMITS[kind])
                await self.workload.holders.keep(hold, me.rng.choice([0.0, 0.2, 1.3]))
                was_lost = lock.lost
                me.require(hold.is_lost() == was_lost != lock.held, LEARNS, lock)
                is_taken = hold.lease in self.workload.revoked or self.history.was_operated_on(hold.key, hold.token)
                if was_lost and not is_taken:
                    me.explain_loss(self.workload.ttl_s)
                await me.db.put(f"guarded/{kind}", [kind, lock.token, lock.key], if_=lock.guard)
                me.require(calls or not (was_lost and me.was_undisturbed(began_at)), TOLD, hold)
        me.require(not was_lost, TOLD, hold)

    def check_change(self, change: Change, revision: list[Change]) -> None:
        if change.key.startswith("guarded/") and change.by == "program":
            kind, token, key = change.value
            is_latest = token >= self._tokens[kind] or LIMITS[kind] > 1
            self.require(key in self.history.live and is_latest, TOKENS_GROW, change)
            self._tokens[kind] = token


class Jobs(Feature):
    """Programs ask for a job far more often than it is due."""

    prefixes = (prefix_of(Once.kind, NAME),)

    def __init__(self, workload: Mixed) -> None:
        super().__init__(workload)
        self._asked_at: dict[int, float] = {}  # by the token of each run

    async def step(self, me: Program) -> None:
        once = Once(me.db, NAME, EVERY_S, False, self.workload.ttl_s, None)  # as `db.once` does, which hides the lock
        was_lost = False

        async def job() -> None:
            nonlocal was_lost
            for token, asked_at in self._asked_at.items():
                if not self.history.was_operated_on(once.prefix + RECORD, min(token, once.lock.token)):
                    apart_s = abs(once._asked_at - asked_at)
                    me.require(apart_s >= (1 - EARLY) * EVERY_S - ROUNDING_S, ONCE, f"{apart_s} s after run {token}")
            self._asked_at[once.lock.token] = once._asked_at
            await self.workload.holders.keep(_hold_of(me, once.lock, 1), me.rng.choice([0.0, 0.2, 1.3]))
            was_lost = once.lock.lost

        with me.expecting("once"):
            await once.run(job)
        me.require(not was_lost, TOLD, "the job")
