"""Which hold a release ends when tasks share a lock or a barrier, and what a failed release leaves behind."""

import asyncio
import contextlib
from unittest import mock

import pytest

from ddb import errors
from tests.support.simulated_tests import simulated

NAME = 'a/"b"\\🌊'


def in_task(function, *arguments):
    """Call `function` in a new task, which then counts as the holder."""

    async def call():
        return await function(*arguments)

    return asyncio.create_task(call())


async def running_holder(acquire):
    """Return a task that has called `acquire`, and keeps running."""

    async def hold():
        await acquire()
        await asyncio.sleep(600)

    task = asyncio.create_task(hold())
    await asyncio.sleep(0.1)
    return task


async def tokens(semaphore):
    return [holder.token for holder in await semaphore.holders()]


@simulated()
async def test_a_lock_that_is_not_held_has_no_token_and_needs_no_release(sim):
    lock = sim.connect().lock(NAME)
    with pytest.raises(errors.BadRequest):
        _ = lock.token
    await lock.release()
    assert not sim.ops


@simulated()
async def test_release_frees_the_callers_permit_first_and_a_running_tasks_permit_last(sim):
    semaphore = sim.connect().semaphore(NAME, 3)
    await running_holder(semaphore.acquire)
    await in_task(semaphore.acquire)
    await semaphore.acquire()
    running, ended, own = await tokens(semaphore)
    assert semaphore.token == own
    for left in ([running, ended], [running], []):
        assert semaphore.held
        await semaphore.release()
        assert await tokens(semaphore) == left
    assert not semaphore.held and not semaphore.lost


@simulated()
async def test_another_task_cannot_release_a_lock_while_the_holders_with_block_is_running(sim):
    lock = sim.connect().lock(NAME)
    async with lock:
        with pytest.raises(errors.BadRequest):
            await in_task(lock.release)
    await lock.acquire()
    await in_task(lock.release)
    await in_task(lock.__aenter__)  # this task ends without leaving its block
    await lock.release()
    assert not await lock.holders()


@simulated()
async def test_a_block_may_end_in_another_task(sim):
    lock = sim.connect().lock(NAME)
    await lock.__aenter__()
    await in_task(lock.__aexit__, None, None, None)
    assert not await lock.holders()
    await lock.__aexit__(None, None, None)


@simulated()
async def test_exiting_a_with_block_does_not_release_another_tasks_permit(sim):
    semaphore = sim.connect().semaphore(NAME, 2)
    await running_holder(semaphore.__aenter__)
    other = await tokens(semaphore)
    async with semaphore:
        await semaphore.release()
    assert await tokens(semaphore) == other
    async with contextlib.AsyncExitStack() as stack:
        await semaphore.acquire()
        stack.push_async_exit(semaphore)
    assert await tokens(semaphore) == other


@simulated()
async def test_a_block_releases_what_a_finished_task_acquired_within_it(sim):
    lock = sim.connect().lock(NAME)
    async with lock:
        await lock.release()
        await in_task(lock.acquire)
    assert not await lock.holders()


@pytest.mark.parametrize("ttl_s", [None, 10])
@simulated()
async def test_nested_blocks_of_a_barrier_end_innermost_first(sim, ttl_s):
    db = sim.connect()
    async with db.barrier(NAME, ttl_s) as barrier:
        outer = barrier.token
        async with barrier:
            assert barrier.token > outer
        assert barrier.token == outer
    assert not await db.count() and not sim.leases and sim.ops.count("delete") == (0 if ttl_s else 2)
    with sim.takes(0, 0.1):
        await db.close()


@simulated()
async def test_concurrent_releases_for_other_tasks_each_end_a_different_hold(sim):
    barrier = sim.connect().barrier(NAME)
    await in_task(barrier.hold)
    await running_holder(barrier.hold)
    await asyncio.gather(in_task(barrier.release), in_task(barrier.release))
    assert await barrier.wait(0)


@simulated()
async def test_acquiring_a_lost_lock_again_does_not_wait_for_its_old_key(sim):
    lock = sim.connect().lock(NAME, 1)
    await lock.acquire()
    old = lock.token
    sim.pause("n1", 1.5)  # the lease survives this in the cluster, but the client can't know that
    await asyncio.sleep(1.6)
    assert lock.lost and await tokens(lock) == [old]
    assert await lock.acquire(wait_s=0) and await tokens(lock) == [lock.token] != [old]


@simulated()
async def test_a_cancelled_release_continues_in_the_background(sim):
    lock = sim.connect().lock(NAME)
    await lock.acquire()
    sim.delays_s["lease_revoke"] = 60
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.1):
            await lock.release()
    sim.delays_s.clear()
    await sim.until(lambda: not sim.leases, 8)


@simulated()
async def test_a_refused_release_of_a_lasting_barrier_raises_and_is_retried(sim):
    def refuse_once(request):
        sim.on_request = lambda request: None
        request.responder.fail(errors.Forbidden("Refused."))

    barrier = sim.connect().barrier(NAME)
    await barrier.hold()
    sim.on_request = refuse_once
    with pytest.raises(errors.Forbidden):
        await barrier.release()
    assert await barrier.wait(1)


@simulated()
async def test_the_release_of_a_lasting_barrier_survives_a_lost_reply_and_a_closing_client(sim):
    async with sim.connect() as db:
        barrier = db.barrier(NAME)
        await barrier.hold()
        sim.on_request = lambda request: sim.ops.count("delete") == 1 and request.lose_reply()
        releasing = in_task(barrier.release)
        await sim.until(lambda: "delete" in sim.ops, 1)
        sim.on_request = lambda request: None
    await releasing


@simulated()
async def test_a_forked_child_neither_releases_nor_shares_the_hold_of_a_lasting_barrier(sim):
    db = sim.connect()
    released, held = db.barrier(NAME), db.barrier(NAME)
    for barrier in (released, held, held):
        await barrier.hold()
    assert await db.count() == 2
    with mock.patch("ddb.client.runtime.owner.os.getpid", lambda: -2):
        await released.release()
        await held.hold()
        assert await db.count() == 3
