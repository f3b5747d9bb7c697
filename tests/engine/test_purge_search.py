"""A seeded search for places that keep a secret: it passes through every kind of operation, is purged, and is then
looked for in each file of each node. Meanwhile, programs that rely on sessions must carry on."""

import asyncio
import random

import pytest

from ddb.config import CheckpointPolicy
from ddb.protocol.commands import WRITES
from ddb.protocol.queue_keys import ITEM, PRIORITY, place_of, queue_prefix
from tests.support.changes import put
from tests.support.proving import size
from tests.support.simulated import CALM, SimulatedPrograms

SECRET = "hunter2-5f0c9a"
KEY = 'tenant/9/"pass\\word 🗝'
QUEUE = "secret mail"
VALUES = [SECRET, {"long": [SECRET] * 3000}, [f'"\\{SECRET}🗝', 10**30]]
WITHOUT_KEYS = {"session_open", "lease_grant", "user_add", "user_allow", "user_remove"}


def on_the_key(value, lease):
    absent, is_secret = [{"key": KEY, "exists": False}], [{"key": KEY, "value": value}]
    return [
        put(KEY, value),
        {**put(KEY, value), "ttl": 0.2},
        {**put(KEY, value), "lease": lease},
        {**put(KEY, value), "keep_ttl": True},
        {**put(KEY, value), "if": absent},
        {**put("other", 1), "if": is_secret},
        {"op": "delete", "key": KEY, "if": absent},
        {"op": "delete", "key": KEY},
        {"op": "delete_range", "prefix": "tenant/"},
        {"op": "incr", "key": KEY},
        {"op": "batch", "ops": [put("other", 2), put(KEY, value)]},
        {"op": "txn", "if": is_secret, "then": [{"op": "get", "key": KEY}], "else": [put(KEY, value)]},
        {"op": "txn", "then": [{"op": "scan", "prefix": "tenant/"}, put("other", 3)]},
        {"op": "txn", "then": [put(KEY, value), {"op": "incr", "key": KEY}]},
    ]


def on_the_queue(value, lease):
    take = {"op": "queue_take", "lease": lease, "worker": "w", "attempts_max": 2}
    claim = {"number": 1, "lease": lease}
    requests = [
        *[take, {**take, "attempts_max": 1}, {**take, "backoff": 0.2}],
        {"op": "queue_give_back", **claim, "error": f"Bad login: {SECRET}", "traceback": str(value)[:100]},
        {"op": "queue_complete", **claim},
        {"op": "queue_release", "lease": lease},
        *({"op": op, "number": 1} for op in ("queue_retry", "queue_promote", "queue_drop")),
        *({"op": op} for op in ("queue_get", "queue_retry_all", "queue_clear")),
    ]
    return [{**request, "queue": QUEUE} for request in requests]


def test_the_search_uses_every_write():
    used = {request["op"] for request in on_the_key(1, 1) + on_the_queue(1, 1)}
    assert used | {"queue_put", "lease_revoke", "session_close"} == set(WRITES) - WITHOUT_KEYS


def files_with_secret(sim):
    disks = {name: sim.cluster.hosts[name].disk for name in sim.cluster.nodes}
    return [
        (name, str(path)) for name in disks for path, file in disks[name].names.items() if SECRET.encode() in file.now
    ]


async def leak(sim, rng, is_item):
    """Pass the secret through random operations and faults, and then remove it. Returns what to purge."""
    db = sim.connect(timeout_s=60)

    async def call(**request):
        return await db.call(request)

    lease = (await call(op="lease_grant", ttl=600))["lease"]
    value = rng.choice(VALUES)
    if is_item:
        await call(op="queue_put", queue=QUEUE, values=[value], delay=rng.choice([0, 0, 0.1]))
    else:
        await db.put(KEY, value)
    for _ in range(rng.randint(1, 12)):
        request = rng.choice((on_the_queue if is_item else on_the_key)(value, lease))
        if request["op"] != "delete_range" and rng.random() < 0.7:
            request |= {"client": (await call(op="session_open"))["client"], "seq": 1}
        node = rng.choice(list(sim.cluster.nodes))
        extra = rng.choice([{"op": "snapshot"}, {"op": "backup", "copy": 7}, {"op": "scrub"}, *[{"op": "ping"}] * 4])
        closing = {"op": "session_close", "client": request.get("client", 1) if rng.random() < 0.2 else 1}
        calls = [db.call(request), db.call(extra, at=sim.address(node)), db.call(closing)]
        await asyncio.gather(*calls, return_exceptions=True)  # many of the requests are refused
        await asyncio.sleep(rng.choice([0, 0, 0.3]))
        if rng.random() < 0.1:
            sim.kill(node, power=rng.random() < 0.5, restart_s=0.1)
            await sim.until(lambda: sim.cluster.why_not_settled() is None)
    await call(op="lease_revoke", lease=lease)
    if is_item:
        await call(op="queue_drop", queue=QUEUE, number=1)
        return rng.choice(
            [{"key": queue_prefix(QUEUE) + ITEM + place_of(PRIORITY, 1)}, {"prefix": queue_prefix(QUEUE)}]
        )
    await call(**rng.choice([put(KEY, "current"), {"op": "delete", "key": KEY}]))
    return rng.choice([{"key": KEY}, {"prefix": "tenant/9/"}])


async def keep_working(sim, rng, stop):
    """Count with pipelines that span several sessions, of which only some store a value. Also work off a queue."""
    async with sim.connect(timeout_s=60, exactly_once=True) as db:
        rounds, queue = 0, db.queue("jobs")
        while not stop:
            rounds += 1
            count = rng.choice([1, 150])
            counted_at = rng.randrange(count)
            async with db.pipeline() as pipe:
                for number in range(count):
                    pipe.put("last", number)
                    if number == counted_at:
                        pipe.incr("rounds")
            assert (await db.get("rounds")).value == rounds and (await db.get("last")).value == count - 1
            await queue.put(rounds)
            async with queue.take() as task:
                assert (task.value, task.attempt) == (rounds, 1)
        return rounds


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("seed", range(size(16, 200)))
def test_no_file_has_the_secret_after_a_purge(seed):
    rng = random.Random(seed)
    policy = rng.choice([CheckpointPolicy(), CheckpointPolicy(retain_entries=rng.choice([0, 5]))])
    nodes = rng.choice([1, 3, 4])
    with SimulatedPrograms(nodes, seed, timing=CALM, policy=policy, expect=min(nodes, 3)) as sim:
        which = sim.play(leak(sim, rng, is_item=rng.random() < 0.4))
        sim.settle()
        assert files_with_secret(sim)
        if away := sim.learners:
            sim.kill(away, restart_s=60)
            sim.wait(lambda: not sim.learners, 60)

        async def purge():
            db, stop = sim.connect(timeout_s=60), []
            working = sim.start(keep_working(sim, rng, stop), on="other")
            await asyncio.sleep(rng.uniform(0.05, 0.1))
            for name in sorted((member.name for member in sim.config.members), key=lambda name: name != sim.leader):
                reply = await db.call({"op": "purge", **which, "timeout": 60}, at=sim.address(name))
                assert reply["folders"] == []
            stop.append(True)
            assert await sim.result(working)
            await db.call({"op": "backup", "copy": 8}, at=sim.address(sim.leader))

        sim.play(purge())
        if away:
            sim.wait(lambda: sim.learners, 120)
            sim.settle()
            sim.run(1)
        assert files_with_secret(sim) == []
