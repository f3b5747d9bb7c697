"""The workload of keys that expire."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from ddb import aio, strict_json
from ddb.state.expiry import EXPIRED
from ddb.state.table import ENDS, VALUE
from tests.mutants.planting import mutant
from tests.tools.sim.programs.faults import FAULTS_S, Conditions, Scenario
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import Workload

NEVER_EARLY = "a key never ends before its time, and a put without `ttl` makes it permanent (docs/expiry.md)"
IN_TIME = "a key ends within a second after its time, plus the time without a leader (docs/expiry.md)"
LEFT = "a read tells the time that a key has left (docs/expiry.md)"

KEYS = ('"', "\\", "🦉", "\0", "k")
COUNTER_TTL_S = 3.0
LONG_TTL_S = FAULTS_S + 4  # such a key lives through the faults
LOOK_EVERY_S = 0.02


@dataclass(frozen=True)
class Life:
    """The write that gave a key its time: when the program sent it, and when the first node applied it."""

    ttl_s: float | None
    sent_at: float
    applied_at: float


def latest_end_at(run, life: Life) -> float:
    troubles = [one for one in run.faults.troubles if one.program is None and one.over_at > life.sent_at]
    unled_s = sum(one.served_at - one.began_at for one in troubles)
    return life.applied_at + life.ttl_s + 1.0 + 2 * run.conditions.commit_s + unled_s


class Expiry(Workload):
    """Programs write keys and counters with and without a time to live, while the nodes' times of day jump. Each value
    says when it was sent, and the nodes' histories say when each key really ended."""

    programs = 2
    pauses_s = (0.0, 0.1, 0.7)
    aims = (
        Scenario(kinds=("outage",)),
        Scenario(kinds=("kill", "power", "transfer")),
        Scenario(Conditions(members_round_trip_s=0.3), ("isolate", "pause", "kill")),
    )

    def begin(self) -> None:
        self._lives: dict[str, Life] = {}
        self._seen_rev = 0
        self._quiet_at = self.run.sim.now + self.run.rng.choice([2.0, FAULTS_S])  # from then on, nobody writes
        self._look()

    async def step(self, me: Program) -> None:
        sim, rng = self.run.sim, me.rng
        sim.cluster.hosts[rng.choice(sim.cluster.nodes)].wall_ahead_ms += rng.randint(-3_600_000, 3_600_000)
        key = rng.choice(KEYS)
        kind = rng.choice(["put", "put", "put", "txn", "incr", "incr", "get", "get", "delete", "snapshot"])
        ttl_s = rng.choice([None, 0.1, 0.3, 0.7, 2.0, LONG_TTL_S])
        if sim.now > self._quiet_at or kind == "get":
            await self._read(me, key)
        elif kind == "snapshot":
            await me.db.snapshot(at=sim.address(rng.choice(sim.cluster.nodes)))
        else:
            with me.expecting(f"{kind} {key!r} {ttl_s}", retried=me.exactly_once, limited=True):
                if kind == "put":
                    await me.db.put(key, [ttl_s, sim.now], ttl_s=ttl_s)
                elif kind == "txn":
                    await me.db.txn(then={"op": "put", "key": key, "value": [ttl_s, sim.now], "ttl": ttl_s})
                elif kind == "incr":  # the counter's first value says when the `incr` that created it was sent
                    await me.db.incr("counter", int(1000 * sim.now), ttl_s=COUNTER_TTL_S)
                else:
                    await me.db.delete(key)

    async def _read(self, me: Program, key: str) -> None:
        with me.expecting("get", limited=True):
            item = await me.db.get(key)
        if item is not None:
            ttl_s, sent_at = item.value
            least_s = None if ttl_s is None else sent_at + ttl_s - self.run.sim.now
            is_right = item.ttl_s is None if ttl_s is None else least_s - 0.002 <= (item.ttl_s or -1e9) <= ttl_s
            me.require(is_right, LEFT, f"{item} should have at least {least_s} s")

    def _look(self) -> None:
        """Follow the changes that the fastest node has applied."""
        now = self.run.sim.now
        for node in self.run.sim.cluster.running:
            for rev, key, row, client, *_ in list(node.engine.history.records(self._seen_rev)):
                self._seen_rev = rev
                life = self._lives.pop(key, None)
                if client == EXPIRED:
                    is_over = life is not None and life.ttl_s is not None and now >= life.sent_at + life.ttl_s
                    self.require(is_over, NEVER_EARLY, f"{key!r} ended at {now:.3f}: {life}")
                elif row is not None and key == "counter":
                    self._lives[key] = life or Life(COUNTER_TTL_S, int(row[VALUE]) / 1000, now)
                elif row is not None:
                    self._lives[key] = Life(*strict_json.decode_trusted(row[VALUE]), now)
                    self.require(bool(row[ENDS]) == bool(self._lives[key].ttl_s), NEVER_EARLY, row)
        for key, life in self._lives.items():
            if life.ttl_s is not None:
                self.require(
                    now < latest_end_at(self.run, life), IN_TIME, f"{key!r} is still there at {now:.3f}: {life}"
                )
        if not self.run.is_over:
            self.run.sim.clock.after(LOOK_EVERY_S, None, self._look)

    async def check(self, db: aio.Client) -> None:
        if self.run.rng.random() < 0.3:
            await self._restart_late(db)
        while any(life.ttl_s for life in self._lives.values()):
            await asyncio.sleep(0.5)
        stored = {item.key: item.ttl_s async for item in db.scan_all()}
        self.require(stored == dict.fromkeys(self._lives), NEVER_EARLY, f"{stored} instead of {self._lives}")

    async def _restart_late(self, db: aio.Client) -> None:
        """Restart all nodes when most of a key's time is over."""
        sim = self.run.sim
        await db.put("late", [LONG_TTL_S, sim.now], ttl_s=LONG_TTL_S)
        await asyncio.sleep(0.75 * LONG_TTL_S)
        self.run.faults.restart_all(0.5)


MACHINE = "ddb.state.kv:StateMachine."
PLANTED = [
    (mutant(
        "expire-unchecked", "an `expire` entry deletes a key that was written again after it was proposed",
        MACHINE + "_expire", "if row is not None and has_ended(row, clock_ms):", "if row is not None:",
    ), NEVER_EARLY, 26),
    (mutant(
        "old-reading", "a `ttl` counts from the last logged reading, and not from the write",
        MACHINE + "_timed", "self.clock.set(rev, clock_ms)", "pass",
    ), NEVER_EARLY, 1),
    (mutant(
        "clock-of-day", "the leader ends keys by its time of day",
        "ddb.engine.key_expiry:KeyExpiry.tick", "replica.clock.read_ms()",
        "replica.clock.read_ms() + self._wall_ms() % 3_600_000 // 1000",
    ), NEVER_EARLY, 2),
    (mutant(
        "clock-not-logged", "the clock is logged only with writes, so a restart starts a key's time over",
        "ddb.engine.key_expiry:KeyExpiry.tick", "if keys or (next_ms is not None and", "if keys or (False and",
    ), IN_TIME, 2),
    (mutant(
        "incr-renews", "each `incr` gives a counter its full time again",
        MACHINE + "_incr", " if old is None else old[ENDS]", "",
    ), IN_TIME, 8),
    (mutant(
        "ends-in-file", "the keys that a checkpoint has written never expire",
        "ddb.storage.snapshot_file:SnapshotFile.ends_after", "if self.meta.format < ENDS_FORMAT:", "if True:",
    ), IN_TIME, 5),
]  # fmt: skip
