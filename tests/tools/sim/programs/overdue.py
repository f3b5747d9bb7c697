"""The workload of keys whose deletion is late."""

from __future__ import annotations

import asyncio

from ddb import aio
from ddb.engine.overdue_keys import FEW_KEYS
from tests.mutants.planting import mutant
from tests.tools.sim.programs.expiry import KEYS, NEVER_EARLY, Expiry, Life, latest_end_at
from tests.tools.sim.programs.program import Program
from tests.tools.sim.programs.workload import Workload

NEVER_USED = "no read, condition or `incr` uses a key more than a second after its time (docs/guarantees.md)"
STAYS_GONE = "a key that was seen to be gone never returns (docs/guarantees.md)"


async def _in_txn(db, **operation):
    return (await db.txn(then=operation)).results[0]


async def is_seen(db: aio.Client, how: str, key: str, at: str | None = None) -> bool:
    """Whether the request `how` finds `key`, whose value is at least 100. Reads go to the node `at`."""
    match how:
        case "get":
            return (await db.call({"op": "get", "key": key}, at=at))["found"]
        case "scan":
            return bool((await db.call({"op": "scan", "prefix": key}, at=at))["items"])
        case "count":
            return bool((await db.call({"op": "count", "prefix": key}, at=at))["count"])
        case "condition":
            return bool(await db.put("other", 1, if_={"key": key, "exists": True}))
        case "range condition":
            return bool(await db.txn({"prefix": key, "count": 1}))
        case "txn get":
            return (await _in_txn(db, op="get", key=key))["found"]
        case "txn scan":
            return bool((await _in_txn(db, op="scan", prefix=key))["items"])
        case "delete":
            return bool((await db.delete(key)).deleted)
    assert how == "incr"
    return (await db.incr(key)).value > 100


READS = ("get", "scan", "count")
LOOKS = (*READS, "condition", "range condition", "txn get", "txn scan")
USES = (*LOOKS, "delete", "incr")


class Overdue(Workload):
    """Programs use a key again and again until after its end, while leaders look for ended keys only now and then."""

    programs = 4
    aims = Expiry.aims

    def begin(self) -> None:
        self._lives: dict[str, Life] = {}

    async def step(self, me: Program) -> None:
        sim, rng = self.run.sim, me.rng
        key, ttl_s, sent_at = f"{rng.choice(KEYS)}{rng.random()}/", rng.choice([0.1, 0.5, 1.0]), sim.now
        crowd = [f"crowd/{key}{number}" for number in range(rng.choice([0, 0, FEW_KEYS + 1]))]
        with me.expecting(f"put {key!r} {ttl_s}", retried=me.exactly_once, limited=True):
            await me.db.batch([{"op": "put", "key": one, "value": 100, "ttl": ttl_s} for one in (*crowd, key)])
        life = self._lives[key] = Life(ttl_s, sent_at, sim.now)
        for node in sim.cluster.running:
            if node.engine.key_expiry._look_at < node.engine._now() + 0.1:
                node.engine.key_expiry._look_at += rng.uniform(0, 4)
        was_gone = False
        for how in ("get", *rng.choices(LOOKS, k=rng.randrange(2)), rng.choice(USES)):
            await asyncio.sleep(rng.choice([0.0, ttl_s + 0.05, ttl_s + 1.2]))
            asked_at = sim.now
            if await is_seen(me.db, how, key, sim.address(rng.choice(sim.cluster.nodes))):
                me.require(asked_at < latest_end_at(self.run, life), NEVER_USED, f"{how} at {asked_at:.3f}: {life}")
                me.require(not was_gone, STAYS_GONE, f"{how} of {key!r}")
            else:
                me.require(sim.now >= sent_at + ttl_s, NEVER_EARLY, f"{how} at {sim.now:.3f}: {life}")
                was_gone = True

    async def check(self, db: aio.Client) -> None:
        asked_at = self.run.sim.now
        async for item in db.scan_all():
            if item.ttl_s and (life := self._lives.get(item.key)):
                self.require(asked_at < latest_end_at(self.run, life), NEVER_USED, item)


EXPIRY = "ddb.engine.key_expiry:KeyExpiry."
FINDING = "ddb.engine.overdue_keys:"
PLANTED = [
    (mutant(
        "read-does-not-wait", "a read returns a key that waits for its deletion",
        EXPIRY + "holds_read", "return bool(keys)", "return False",
    ), NEVER_USED, 2),
    (mutant(
        "write-does-not-end", "a write uses a key that waits for its deletion",
        EXPIRY + "clear_way", "if keys:", "if False:",
    ), NEVER_USED, 2),
    (mutant(
        "conditions-forgotten", "only the keys that a write changes are ended first",
        FINDING + "_used_by", "yield from conditions_in(part)", "pass",
    ), NEVER_USED, 3),
    (mutant(
        "range-not-searched", "if many keys are overdue, only the first of them are compared with a range",
        FINDING + "overdue_keys", "if next_ms is None or next_ms >= late_ms:", "if True:",
    ), NEVER_USED, 2),
    (mutant(
        "hidden-by-clock", "a node hides a key by its own clock",
        "ddb.state.queries:get_reply", "if row is None:", "if row is None or 0 < row[-1] < clock_ms():",
    ), STAYS_GONE, 3),
]  # fmt: skip
