"""A consumer that polls an empty queue writes nothing, and misses no item. On simulated time."""

import pytest

import ddb
from ddb.client.aio.queues import queue_line
from tests.support.simulated_tests import simulated

NAME = 'mail/"\\📬'


async def entries_of_polls(db, wait_s=0):
    before = (await db.scan(limit=1)).rev
    for _ in range(20):
        with pytest.raises(ddb.NotInTime):
            await db.queue(NAME).get(wait_s)
    return (await db.scan(limit=1)).rev - before


@simulated(3)
async def test_polls_write_no_entry_while_no_item_is_free(sim):
    db, other = sim.connect(), sim.connect().queue(NAME, attempts_max=1)
    assert await entries_of_polls(db) == 0
    await other.put_all(["fails", "runs"])
    with pytest.raises(OSError):
        async with other.take(0, 600):
            raise OSError
    async with other.take(0, 600):
        assert await entries_of_polls(db) == 0


@pytest.mark.slow
@pytest.mark.parametrize("wait_s", [0, 0.05])
@simulated()
async def test_only_the_first_poll_after_an_item_writes(sim, wait_s):
    db, other = sim.connect(), sim.connect().queue(NAME)
    for value in (None, 10**30, NAME):
        await other.put(value)
        assert await db.queue(NAME).get(wait_s) == value
        assert [await entries_of_polls(db, wait_s) for _ in range(2)] == [1, 0]


@simulated()
async def test_a_poll_finds_an_item_even_if_claimed_items_fill_its_read_limit(sim, monkeypatch):
    monkeypatch.setattr(queue_line, "LOOKED_AT_MAX", 2)
    other = sim.connect().queue(NAME)
    await other.put_all([1, 2, 3])
    async with other.take(0, 600), other.take(0, 600):
        assert await sim.connect().queue(NAME).get(0) == 3


@simulated()
async def test_a_poll_racing_with_other_consumers_finds_an_item_if_one_was_always_available(sim):
    queue, other = sim.connect().queue(NAME), sim.connect().queue(NAME)
    first_keys = queue._inner._first_keys

    async def overtaken(folder):
        if folder == queue_line.CLAIM:
            await other.put(2)
            await other.take(0, 600).__aenter__()
        return await first_keys(folder)

    await other.put(1)
    queue._inner._first_keys = overtaken
    assert await queue.get(0) == 2
