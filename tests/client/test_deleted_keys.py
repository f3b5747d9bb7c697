"""Somebody deletes or changes the keys of a recipe while programs use it."""

import asyncio
import contextlib
import shlex

import pytest

from ddb import errors
from tests.support import processes
from tests.support.harness import wait
from tests.support.simulated_tests import simulated

NAME = 'a/"b"\\🌊'
TTL_S = 3
RENEWAL_S = TTL_S / 3 + 0.1


async def drained(queue):
    return [await queue.get(wait_s=0) for _ in range(await queue.size())]


@pytest.mark.slow
@pytest.mark.parametrize("counter", [None, -7, 0, 2, 3])
@pytest.mark.parametrize("is_same_producer", [True, False])
@simulated()
async def test_resetting_a_queues_counter_neither_loses_nor_reorders_items(sim, counter, is_same_producer):
    db = sim.connect()
    queue = db.queue(NAME)
    for value in ("done", "a", "b", "c"):
        await queue.put(value)
    await queue.get()
    key = f"{queue.prefix}tickets"
    await (db.delete(key) if counter is None else db.put(key, counter))
    producer = queue if is_same_producer else db.queue(NAME)
    assert 4 < await producer.put("d") < await producer.put_all([b"e", 10**30])
    assert await drained(queue) == ["a", "b", "c", "d", b"e", 10**30]


@simulated()
async def test_requeuing_after_a_failed_get_does_not_overwrite_a_newer_item(sim, caplog):
    db = sim.connect()
    queue = db.queue(NAME)
    await queue.put("old")
    (item,) = await db.scan(f"{queue.prefix}item/")
    sim.on_request = lambda request: request["op"] == "queue_get" and request.lose_reply()
    with pytest.raises(errors.OutcomeUnknown):
        await queue.get()
    await db.put(item.key, "new")
    sim.on_request = lambda request: None
    await sim.until(lambda: "may be lost" in caplog.text)
    assert await drained(queue) == ["new"]


@pytest.mark.slow
def test_put_all_accepts_the_maximum_number_of_items(client):
    assert client.queue(NAME).put_all(range(10_000)) == client.queue(NAME).size() == 10_000


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lock", "read_lock", "write_lock", "election", "party", "semaphore"])
@pytest.mark.parametrize("comes_back", [False, True])
@simulated()
async def test_a_holder_learns_of_its_deleted_key_with_the_next_renewal(sim, kind, comes_back):
    db, told = sim.connect(), []
    limit = [2] if kind == "semaphore" else []
    with pytest.raises(errors.LockLost):
        async with getattr(db, kind)(NAME, *limit, ttl_s=TTL_S, on_lost=lambda: told.append(1)) as lock:
            await db.put(lock.key, "another value is no loss", lease=lock.lease)
            await asyncio.sleep(2 * TTL_S)
            assert lock.held
            await db.delete(lock.key)
            if comes_back:
                await db.put(lock.key, "now last in line", lease=lock.lease)
            await asyncio.sleep(RENEWAL_S)
            assert (lock.held, lock.lost, told) == (False, True, [1])
    assert not await db.count() and not sim.leases


@pytest.mark.parametrize("how", ["delete", "revoke"])
@simulated()
async def test_releasing_a_lock_detects_that_it_was_lost_without_an_extra_request(sim, how):
    with pytest.raises(errors.LockLost):
        async with sim.connect().lock(NAME) as lock:
            await (sim.operate(op="delete", key=lock.key) if how == "delete" else sim.end_lease(lock.lease.id))
    assert sim.ops == ["lease_grant", "txn", "lease_revoke"]


@simulated()
async def test_a_retried_release_is_not_reported_as_a_lost_lock(sim):
    async with sim.connect().lock(NAME):
        sim.on_request = lambda request: sim.ops.count("lease_revoke") == 1 and request.lose_reply()
    assert sim.ops.count("lease_revoke") == 2


@pytest.mark.slow
@pytest.mark.parametrize("then", ["true", "sleep 600"])
def test_the_command_fails_if_its_key_is_deleted(client, then):
    script = f'{shlex.join(processes.DDB)} --server {client.servers[0]} del "$DDB_LOCK_KEY" && {then}'
    done = processes.ddb(client.servers[0], "lock", NAME, "--", "sh", "-c", script)
    assert done.returncode == 1 and "may have been lost" in done.stderr


def test_the_blocking_client_detects_a_deleted_lock_key(client):
    with pytest.raises(errors.LockLost), client.lock(NAME, ttl_s=TTL_S) as lock:
        client.delete_prefix("ddb/")
        wait(lambda: lock.lost)


@pytest.mark.slow
@pytest.mark.parametrize("deleted", ["", "claim/", "item/"])
@simulated()
async def test_a_worker_detects_its_deleted_claim_or_item_even_if_another_worker_reuses_the_key(sim, deleted):
    db = sim.connect()
    queue = db.queue(NAME)
    await queue.put("letter")
    async with contextlib.AsyncExitStack() as rival:
        with pytest.raises(errors.LockLost):
            async with queue.take(ttl_s=TTL_S) as task:
                task.put("result", 1)
                await asyncio.sleep(2 * TTL_S)
                assert not task.lost
                await db.delete_prefix(queue.prefix + deleted)
                await queue.put("next")
                await rival.enter_async_context(queue.take())
                await asyncio.sleep(RENEWAL_S)
                assert task.lost
    assert await db.get("result") is None


@pytest.mark.parametrize("goes_on_s", [0, RENEWAL_S])
@simulated()
async def test_a_job_whose_lock_is_deleted_is_recorded_as_lost(sim, goes_on_s):
    db = sim.connect()

    async def job():
        await db.delete_prefix("ddb/once/backup/0")
        await asyncio.sleep(goes_on_s)

    with pytest.raises(errors.LockLost):
        await db.once("backup", job, every_s=3600, ttl_s=TTL_S)
    assert (await db.get("ddb/once/backup/record")).value["runs"][-1]["result"] == "lost"


@pytest.mark.parametrize("ttl_s", [None, TTL_S])
@simulated()
async def test_a_cleared_barrier_can_be_held_again(sim, ttl_s):
    barrier = sim.connect().barrier(NAME, ttl_s=ttl_s)
    await barrier.hold()
    await barrier.clear()
    await barrier.hold()
    assert not await barrier.wait(2 * TTL_S)
    await barrier.release()
    assert await barrier.wait(0)


@simulated()
async def test_a_double_barrier_waiter_rejoins_if_its_key_is_deleted(sim):
    db = sim.connect()
    first = asyncio.create_task(db.double_barrier(NAME, 2, ttl_s=TTL_S).enter())
    await asyncio.sleep(0.5)
    await db.delete_prefix("ddb/")
    assert await db.double_barrier(NAME, 2).enter(2 * TTL_S) and await first


@simulated()
async def test_the_warning_for_a_lost_claim_names_the_queue_and_the_item(sim, caplog):
    queue = sim.connect().queue("mail")
    number = await queue.put("a")
    with pytest.raises(errors.LockLost):
        async with queue.take(ttl_s=TTL_S):
            await queue.drop(number)
            await asyncio.sleep(RENEWAL_S)
    assert f"Lost the claim on item {number} in queue 'mail'" in caplog.text and queue.prefix not in caplog.text
