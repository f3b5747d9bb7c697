"""Ages on simulated time, in a cluster whose history is far too short to tell them."""

import asyncio
from functools import partial

import pytest

from ddb.config import CheckpointPolicy
from ddb.errors import BadRequest, Compacted
from ddb.strict_json import encode
from ddb.tools.verify import hostile_values
from tests.support.simulated import CALM
from tests.support.simulated_tests import simulated

NAME = 'a/"b"%2F\\🌊'
FORGETFUL = {"policy": CheckpointPolicy(entries=20, retain_entries=5), "timing": CALM}


def about(seconds):
    return pytest.approx(seconds, rel=0.05, abs=1)


async def busy(db, for_s):
    for _ in range(2 * for_s):
        await db.put("other", 1)
        await asyncio.sleep(0.5)


async def restart(sim, db, checkpoint):
    if checkpoint:
        await db.call({"op": "snapshot"})
    sim.kill("n1", restart_s=1)
    await asyncio.sleep(3)


async def age_s(db, key):
    reply = await db.call({"op": "get", "key": key, "brief": True})
    assert reply["age_is_exact"]
    return reply["age"]


@pytest.mark.slow
@pytest.mark.parametrize("checkpoint", [False, True])
@simulated(**FORGETFUL)
async def test_queue_status_reports_the_oldest_item_even_if_newer_items_are_ahead_of_it(sim, checkpoint):
    async with sim.connect(timeout_s=60) as db:
        queue = db.queue(NAME)
        await queue.put_all([0] * 40, delay_s=60)
        await queue.put("hangs")
        async with queue.take(ttl_s=300):
            taken_at = sim.now
            await busy(db, 20)
            status = await db.call({"op": "work_status", "queue": NAME})
            assert (status["oldest_waiting"], status["delayed"]) == (None, 40)
            await queue.put_all([1] * 300)
            put_at = sim.now
            await busy(db, 50)
            await restart(sim, db, checkpoint)
            with pytest.raises(Compacted):
                await db.call({"op": "history", "prefix": "", "from": status["rev"] + 10})
            status = await db.call({"op": "work_status", "queue": NAME})
            assert (status["waiting"], status["running"], status["delayed"]) == (340, 1, 0)
            assert status["oldest_waiting"] == about(sim.now - put_at) and status["oldest_waiting_is_exact"]
            assert [status[name] for name in ("oldest", "longest_running", "idle")] == [about(sim.now - taken_at)] * 3
        await busy(db, 5)
        await queue.get()
        assert (await db.call({"op": "work_status", "queue": NAME}))["idle"] == about(0)


@pytest.mark.slow
@simulated(**FORGETFUL)
async def test_a_queue_is_stalled_after_a_minute_without_a_sign_of_a_consumer(sim):
    async def stalled():
        return [name for name in names if (await db.call({"op": "work_status", "queue": name}))["stalled"]]

    names = ("idle", "hung", "got", "taken", "delayed")
    async with sim.connect(timeout_s=60) as db:
        for name in names:
            await db.queue(name).put_all([1, 2], delay_s=3600 * (name == "delayed"))
        async with db.queue("hung").take():
            await busy(db, 55)
            assert await stalled() == []
            await db.queue("got").get()
            async with db.queue("taken").take():
                await busy(db, 10)
                await restart(sim, db, checkpoint=True)
                assert await stalled() == ["idle", "hung"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "semaphore", "readers"])
@simulated(**FORGETFUL)
async def test_lock_hold_time_counts_from_acquisition_and_excludes_waiting(sim, kind):
    async with sim.connect(timeout_s=60) as db:
        make = {
            "lock": lambda: db.lock(NAME, ttl_s=300),
            "semaphore": lambda: db.semaphore(NAME, 2, ttl_s=300),
            "readers": lambda: db.read_lock(NAME, ttl_s=300),
        }[kind]
        first, steady, second = db.write_lock(NAME, ttl_s=300) if kind == "readers" else make(), make(), make()
        began_at = sim.now
        await first.acquire()
        if kind == "semaphore":
            await steady.acquire()
        waiting = asyncio.create_task(second.acquire(300))
        await restart(sim, db, checkpoint=True)
        await busy(db, 10)
        await first.release()
        turn_at = sim.now
        assert await waiting
        await busy(db, 10)
        assert not await first.acquire(1)  # a waiter who gives up changes nothing
        await restart(sim, db, checkpoint=True)
        assert await age_s(db, second.key) == about(sim.now - turn_at)
        if kind == "semaphore":
            assert await age_s(db, steady.key) == about(sim.now - began_at)


@pytest.mark.slow
@simulated(3, **FORGETFUL)
async def test_a_node_that_joins_by_snapshot_reports_exact_queue_item_ages(sim):
    async with sim.connect(timeout_s=60) as db:
        await db.queue(NAME).put(1)
        put_at = sim.now
        await busy(db, 30)
        await db.call({"op": "snapshot"})
        sim.cluster.join()
        await sim.until(lambda: "n4" in sim.voters + sim.learners and sim.cluster.why_not_settled() is None)
        replies = []
        sim.cluster.ask({"op": "work_status"}, at="n4", done=replies.append)
        await sim.until(lambda: replies)
        assert (replies[0]["oldest"], replies[0]["oldest_is_exact"]) == (about(sim.now - put_at), True)
        assert sim.raft("n4").log.base_index > 20


@simulated(timing=CALM)
async def test_work_status_counts_failed_and_overdue_jobs(sim):
    async def hang():
        async with sim.connect() as other:
            await other.once("dies", partial(asyncio.sleep, 600), every_s=3600)

    async def counts():
        status = await db.call({"op": "work_status"})
        return status["failed_jobs"], status["overdue_jobs"]

    async with sim.connect() as db:
        await db.once(NAME, partial(asyncio.sleep, 0), every_s=10)
        sim.start(hang(), on="other")
        await asyncio.sleep(1)
        assert await counts() == (0, 0)
        sim.kill("other", power=True)
        await asyncio.sleep(30)
        assert await counts() == (1, 1)
        record = await db.get("ddb/once/dies/record", None)
        for damaged in (None, {**record, "every_s": "x"}, {**record, "every_s": 10**30, "runs": [[]]}):
            await db.put("ddb/once/damaged/record", damaged)
            assert await counts() == (2, 1)
        await db.call({"op": "delete_range", "prefix": "ddb/once/"})
        assert await counts() == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("read", ["linearizable", "stale"])
def test_a_brief_get_sends_only_the_start_of_a_long_value(client, read):
    request = {"op": "get", "key": f',"value":{NAME}', "brief": True, "read": read}
    assert client.call(request)["found"] is False
    for value in [*hostile_values.STRINGS, *hostile_values.SCALARS, "x" * 998, "x" * 999, "🌊" * 500_000]:
        client.call({"op": "put", "key": request["key"], "value": value, "ttl": 600})
        reply, whole = client.call(request), encode(value)
        assert reply["age_is_exact"] and reply["ttl"] and len(encode(reply)) < 2500
        if len(whole) <= 1000:
            assert reply["value"] == value and "preview" not in reply
        else:
            assert whole.startswith(reply["preview"].encode()) and reply["bytes"] == len(whole) and "value" not in reply
    for wrong in ({"brief": "yes"}, {"rev": 1}):
        with pytest.raises(BadRequest, match="`brief`"):
            client.call(request | wrong)
