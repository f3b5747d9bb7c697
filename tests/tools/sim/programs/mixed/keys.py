"""Settings, keys that expire, and keys with a lease. No two puts of the programs have the same value."""

from __future__ import annotations

import asyncio

from ddb import aio
from tests.tools.sim.programs.mixed.feature import NAME, Feature
from tests.tools.sim.programs.mixed.history import Change, Command
from tests.tools.sim.programs.program import Program

UNDONE = "an undo puts a key back as it was, or deletes it if that value's time is over (docs/guarantees.md)"
LATER_STAYS = "an undo overwrites no later write (docs/guarantees.md)"
NO_LONGER = "an undo never lets a key live past the time that it had (docs/guarantees.md)"
KEEPS_KEY = "undo and import take no key from a live lease (docs/guarantees.md)"
NOT_REVIVED = "an undo revives no key that had a lease (docs/guarantees.md)"
KEYS = ('"', "\\", "🦉")


class Settings(Feature):
    """Programs put and delete plain keys. An undo must really undo those."""

    prefixes = ("setting/",)
    ttls_s: tuple[float | None, ...] = (None,)

    async def step(self, me: Program) -> None:
        key = self.prefixes[0] + me.rng.choice(KEYS)
        for _ in range(me.rng.choice([1, 2])):
            ttl_s = me.rng.choice(self.ttls_s)
            with me.expecting(f"write {key!r}", retried=me.exactly_once, limited=True):
                if me.rng.random() < 0.15:
                    await me.db.delete(key)
                else:
                    value = {"ttl_s": ttl_s, "sent_at": self.run.sim.now, me.name: [NAME, 10**30]}
                    await me.db.put(key, value, ttl_s=ttl_s)

    def check_change(self, change: Change, revision: list[Change]) -> None:
        if change.by == "undo" and (old := change.replaced):
            self.require(old.rev in change.command.revisions or old.command is change.command, LATER_STAYS, change)

    def check_undo(self, undo: Command, chosen: list[Change]) -> None:
        for key in dict.fromkeys(change.key for change in chosen):
            if all(one.rev <= undo.revisions[-1] or one.command is undo for one in self.history.of[key]):
                old, new = self.history.put_at(key, undo.revisions[0] - 1), self.history.live.get(key)
                is_right = old and old.value == new.value if new else not old or self._may_be_over(old, undo)
                self.require(is_right, UNDONE, f"{old} has become {new}")

    def _may_be_over(self, put: Change, undo: Command) -> bool:
        """Whether the time of `put` is over. An undo can't know how old a reply is, so each may be early by as long as
        it takes."""
        now, ttl_s = self.run.sim.now, put.value["ttl_s"]
        undone = [one for one in self.history.of[put.key] if one.by == "undo" and one.value == put.value]
        early_s = now - undo.began_at + sum(one.seen_at - one.command.began_at for one in undone)
        return ttl_s is not None and put.value["sent_at"] + ttl_s <= now + early_s


class Expiring(Settings):
    """The same with keys of which most have a time to live."""

    prefixes = ("expiring/",)
    ttls_s = (None, None, 0.3, 1.0, 3.0, 5.0)

    def _brought_back(self) -> list[Change]:
        puts = [self.history.live.get(self.prefixes[0] + key) for key in KEYS]
        return [put for put in puts if put and put.by == "undo" and put.value["ttl_s"]]

    def check_time(self) -> None:
        for put in self._brought_back():
            self.require(self.run.sim.now < self._latest_end_at(put), NO_LONGER, put)

    def _latest_end_at(self, put: Change) -> float:
        """An import counts as a new start. A value may end late by the time without a leader, but only by that in
        which the key had this value, or an undo was writing it."""
        lives = [one for one in self.history.of[put.key] if one.value == put.value]
        began_at = max(one.seen_at for one in lives if one.by != "undo")
        spans = [(one.command.began_at if one.command else one.value["sent_at"], one.gone_at) for one in lives]
        unled_s = sum(
            trouble.served_at - trouble.began_at
            for trouble in self.run.faults.troubles
            if trouble.program is None and any(trouble.began_at < to and at < trouble.served_at for at, to in spans)
        )
        conditions = self.run.conditions
        writes_s = len(lives) * (conditions.commit_s + conditions.round_trip_s)
        return began_at + put.value["ttl_s"] + 1.0 + writes_s + unled_s

    async def check_end(self, db: aio.Client) -> None:
        if self.run.rng.random() < 0.3:
            await self._undo_after_restart(db)
        await self.run.sim.until(lambda: not self._brought_back())

    async def _undo_after_restart(self, db: aio.Client) -> None:
        """Overwrite a key, stop all nodes for most or all of its time, and undo. Chance would do that too rarely."""
        sim, key, ttl_s = self.run.sim, self.prefixes[0] + KEYS[0], self.run.rng.choice([3.0, 12.0])
        await db.put(key, {"ttl_s": ttl_s, "sent_at": sim.now}, ttl_s=ttl_s)
        mistake = await db.put(key, {"ttl_s": None, "sent_at": sim.now})
        self.history.catch_up()
        await asyncio.sleep(self.run.faults.restart_all(6.0).served_at - sim.now)
        await self.workload.operator.undo(mistake.rev, mistake.rev)


class Leased(Feature):
    """Programs put keys with a lease, as services do that announce themselves."""

    prefixes = ("service/",)

    async def step(self, me: Program) -> None:
        with me.expecting("announce itself", retried=me.exactly_once):
            lease = await me.db.lease(self.workload.ttl_s)
            try:
                async with lease:
                    await me.db.put(self.prefixes[0] + me.rng.choice(KEYS), lease.id, lease=lease)
                    await asyncio.sleep(me.rng.choice([0.2, 1.0]))
            except aio.BadRequest:  # the lease has ended
                if lease.id not in self.workload.revoked:
                    me.explain_loss(self.workload.ttl_s)

    def check_change(self, change: Change, revision: list[Change]) -> None:
        # Only the keys that a program has put have a lease.
        if change.by in ("undo", "import") and (old := change.replaced):
            # An import promises this only for the keys that had their lease when it began.
            is_concurrent = change.by == "import" and old.seen_at > change.command.began_at
            self.require(old.by != "program" or is_concurrent, KEEPS_KEY, (old, change))
        if change.by == "undo" and change.is_put:
            was_imported = any(one.by == "import" and one.value == change.value for one in self.history.of[change.key])
            self.require(was_imported, NOT_REVIVED, change)
