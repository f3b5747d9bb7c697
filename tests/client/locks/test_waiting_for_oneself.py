"""A task or thread that waits for what it holds itself gets an error, or a warning if that wait can end."""

import asyncio
import threading

import pytest

from ddb import aio
from ddb.client.aio.recipe import POLL_S
from tests.support.harness import wait
from tests.support.simulated_tests import simulated

NAME = 'a"%s\\🌊'


def warnings(caplog):
    return [message for message in caplog.messages if f"waiting for {NAME!r}, which it already holds" in message]


@pytest.mark.parametrize(
    ("outer", "inner"),
    [("lock", "lock"), ("election", "election"), ("read_lock", "write_lock"), ("write_lock", "read_lock")],
)
@simulated()
async def test_a_nested_lock_raises_even_through_another_client_unless_its_wait_is_limited(sim, caplog, outer, inner):
    async with getattr(sim.connect(), outer)(NAME):
        assert not await getattr(sim.connect(), inner)(NAME).acquire(POLL_S + 1)
        with pytest.raises(aio.BadRequest, match="not reentrant"):
            async with getattr(sim.connect(), inner)(NAME):
                pass
        assert len(await getattr(sim.connect(), inner)(NAME).contenders()) == 1
    assert len(warnings(caplog)) == 1


@simulated()
async def test_a_second_read_lock_warns_only_behind_a_writer(sim, caplog):
    db = sim.connect()
    async with db.read_lock(NAME), db.read_lock(NAME):
        writer = asyncio.create_task(db.write_lock(NAME).acquire(3))
        await asyncio.sleep(1)
        assert not warnings(caplog)
        assert not await db.read_lock(NAME).acquire(1) and not await writer
    assert len(warnings(caplog)) == 1


@pytest.mark.parametrize("own", [0, 1, 2])
@simulated()
async def test_a_semaphore_warns_only_if_the_waiter_already_holds_every_permit(sim, caplog, own):
    async def acquire(wait_s):
        return await db.semaphore(NAME, 2).acquire(wait_s)

    db = sim.connect()
    for place in range(2):
        assert await (acquire(0) if place < own else asyncio.create_task(acquire(0)))
    assert not await acquire(0) and not warnings(caplog)
    assert not await acquire(1)
    assert len(warnings(caplog)) == (own == 2)


@simulated()
async def test_waiting_at_ones_own_barrier_warns_or_raises(sim, caplog):
    async with sim.connect().barrier(NAME) as barrier:
        assert not await barrier.wait(POLL_S + 1)
        with pytest.raises(aio.BadRequest, match="not reentrant"):
            await barrier.wait()
    assert len(warnings(caplog)) == 1


@simulated()
async def test_a_job_cannot_wait_for_its_own_end(sim):
    async def job():
        with pytest.raises(aio.BadRequest, match="not reentrant"):
            await db.once(NAME, job, every_s=3600, retry=True)

    db = sim.connect()
    assert await db.once(NAME, job, every_s=3600)


@simulated()
async def test_reacquiring_the_same_lock_object_raises_a_not_reentrant_error(sim):
    async with sim.connect().lock(NAME) as lock:
        with pytest.raises(aio.BadRequest, match=r"not reentrant\. Release it"):
            await lock.acquire()


def test_another_thread_can_release_the_lock_after_the_warning(client, caplog):
    def release():
        try:
            wait(lambda: warnings(caplog))
        finally:
            first.release()

    first = client.lock(NAME)
    first.acquire()
    other = threading.Thread(target=release)
    other.start()
    with client.lock(NAME):
        other.join()
    assert len(warnings(caplog)) == 1


@simulated()
async def test_waiting_for_ones_own_lock_to_expire_is_no_deadlock(sim, caplog):
    db = sim.connect()
    first = db.lock(NAME, 1)
    await first.acquire()
    await first.lease.close()
    assert await db.lock(NAME).acquire() and not warnings(caplog)
