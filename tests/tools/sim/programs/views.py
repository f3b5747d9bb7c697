"""The workload of views, and the bugs that it must find."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any
from unittest import mock

from ddb import aio
from ddb.client.aio.views import view_follower
from ddb.tools.verify import hostile_values
from tests.mutants.planting import mutant
from tests.tools.sim.programs.faults import Conditions, Scenario
from tests.tools.sim.programs.program import SLACK_S, Program
from tests.tools.sim.programs.workload import END, FAR_FAILOVER, Workload

WHOLE = "a view shows its prefix exactly as it was at its revision (docs/views.md)"
FORWARD = "a view never goes back (docs/views.md)"
AGE = "a view has every write that was acknowledged more than `age_s` ago (docs/views.md)"
OWN_WRITE = "`wait(rev)` returns as soon as the view can have that revision (docs/views.md)"
NO_CHANGE_MISSED = "a loop over `wait()` misses no change (docs/views.md)"
CURRENT = "a view is current again once the faults are over (docs/views.md)"
PREFIX = 'v"\\😀/'
KEYS = [PREFIX + name for name in "abcde"]
PAGE_KEYS = 2  # so that a view needs several pages for these few keys


class Views(Workload):
    """Programs change several keys in one transaction, wait for their writes, and open new views. Each also has a view
    for the whole run, which one task reads often and another follows with a slow loop over `wait`."""

    pauses_s = (0.0, 0.05, 0.3)
    aims = (
        FAR_FAILOVER,
        Scenario(kinds=("isolate",)),
        Scenario(Conditions(round_trip_s=0.05), ("isolate", "hold replies"), cancels=True, closes=True),
    )

    def begin(self) -> None:
        sim = self.run.sim
        sim._exit.enter_context(mock.patch.object(view_follower, "SCAN_LIMIT_MAX", PAGE_KEYS))
        self._writes = 0
        self._acknowledged: list[tuple[float, int]] = []  # the moment and the revision of each write
        self._seen: list[tuple[Program, int, dict[str, Any]]] = []
        self._views: dict[Program, aio.View] = {}
        self._reloaded: dict[Program, dict[str, Any]] = {}
        self._ages_s: dict[Program, float] = {}
        for me in self.run.programs:
            sim.start(self._keep_view(me), on=me.name).add_done_callback(self.run.ended)

    async def _keep_view(self, me: Program) -> None:
        db = me.connect()
        while me not in self._views:
            with contextlib.suppress(aio.DdbError):
                self._views[me] = await db.view(PREFIX, timeout_s=30)
        view = self._views[me]
        await asyncio.gather(self._read_often(me, view), self._reload(me, view))

    async def _read_often(self, me: Program, view: aio.View) -> None:
        rev = 0
        while True:
            me.require(view.rev >= rev, FORWARD, f"from {rev} to {view.rev}")
            rev = view.rev
            self._look(me, view)
            self._ages_s[me] = view.age_s
            await asyncio.sleep(0.1)

    async def _reload(self, me: Program, view: aio.View) -> None:
        self._reloaded[me] = view.copy()
        while await view.wait():
            self._reloaded[me] = view.copy()
            await asyncio.sleep(2.0)

    def _look(self, me: Program, view: aio.View) -> None:
        self._seen.append((me, view.rev, view.copy()))
        due_at = self.run.sim.now - view.age_s
        due = max((rev for at, rev in self._acknowledged if at < due_at - 1e-9), default=0)
        me.require(view.rev >= due, AGE, f"{view!r} lacks revision {due}")

    async def step(self, me: Program) -> None:
        kind = me.rng.choice(["inside", "inside", "inside", "outside", "open"])
        if kind == "open":
            with me.expecting("view", requests=9):
                view = await me.db.view(PREFIX)
            async with view:
                self._look(me, view)
            return
        self._writes += 1
        value = hostile_values.marked("v", self._writes)
        deleted, *keys = me.rng.sample(KEYS, 4)
        writes = [{"op": "delete", "key": deleted}, *({"op": "put", "key": key, "value": value} for key in keys)]
        with me.expecting(f"write {kind}", retried=me.exactly_once, limited=True):
            rev = await me.db.batch(writes if kind == "inside" else [{"op": "put", "key": "other", "value": value}])
        self._acknowledged.append((self.run.sim.now, rev))
        if me in self._views and me.rng.random() < 0.5:
            await self._wait_for_write(me, self._views[me], rev)

    async def _wait_for_write(self, me: Program, view: aio.View, rev: int) -> None:
        conditions = self.run.conditions
        began_at = self.run.sim.now
        is_reached = await view.wait(rev, wait_s=3)
        took_s = self.run.sim.now - began_at
        me.require(view.rev >= rev or not is_reached, OWN_WRITE, f"{view!r} lacks revision {rev}")
        # Only a cluster that is near and quick can do better than the progress events of a watch.
        if conditions == Conditions() and me.was_undisturbed(began_at - 5):
            me.require(took_s < 0.05 + SLACK_S, OWN_WRITE, f"revision {rev} took {took_s:.2f} s")

    async def check(self, db: aio.Client) -> None:
        def is_current() -> bool:
            ages_s = [self._ages_s.get(me, 1e9) for me in self.run.programs]
            return max(ages_s) < min(self.run.sim.now - began_at, 2 + self.run.conditions.request_s())

        began_at = self.run.sim.now
        with contextlib.suppress(AssertionError):
            await self.run.sim.until(is_current, within_s=30)
        self.require(is_current(), CURRENT, self._ages_s)
        await asyncio.sleep(2.5)  # for the slow loops
        final = {item.key: item.value for item in await db.scan(PREFIX)}
        reloaded, seen = dict(self._reloaded), list(self._seen)  # before `changes` writes one more key
        changes = await self.changes(db, PREFIX)
        states: dict[int, dict[str, Any]] = {}
        for me, rev, values in seen:
            if rev not in states:
                last = {change.key: change for change in changes if change.rev <= rev}
                states[rev] = {key: one.value for key, one in last.items() if one.kind == "put" and key != PREFIX + END}
            me.require(values == states[rev], WHOLE, f"at {rev}: {values!r:.300} for {states[rev]!r:.300}")
        for me, values in reloaded.items():
            me.require(values == final, NO_CHANGE_MISSED, f"{values!r:.300} for {final!r:.300}")


FOLLOWER = "ddb.client.aio.views.view_follower:Follower."
VIEW = "ddb.client.aio.views.view:View."
PLANTED = [
    (
        mutant(
            "view-of-mixed-pages", "a view does not apply the changes that came between its pages",
            FOLLOWER + "load", "while snapshot.rev < page.rev:", "while False:",
        ),
        WHOLE, 0,
    ),
    (
        mutant(
            "view-trusts-its-watch", "a view counts as fresh when the cluster answers, though its watch is behind",
            FOLLOWER + "_follow", "while reported and reported[0][0] <= rev:", "while reported:",
        ),
        AGE, 0,
    ),
    (
        mutant(
            "view-replays-changes", "a view applies changes of its watch that it already has from the history",
            FOLLOWER + "_follow", " if change.rev > snapshot.rev]", "]",
        ),
        WHOLE, 6,
    ),
    (
        mutant(
            "view-waits-for-progress", "`wait` learns of a write outside the prefix only from a progress event",
            VIEW + "wait", "follower.hurry()", "pass",
        ),
        OWN_WRITE, 3,
    ),
    (
        mutant(
            "view-waits-from-now", "`wait` ignores the changes that came since its previous call",
            VIEW + "wait", "self._reported_to.setdefault(task, self._reported)", "follower.changes",
        ),
        NO_CHANGE_MISSED, 1,
    ),
]  # fmt: skip
