"""Each item of a queue goes to one consumer, in order."""

from __future__ import annotations

import asyncio
import contextlib
from datetime import date
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import aio, errors
from ddb.client.generated.client import Client
from ddb.state import queries
from ddb.tools.verify.hostile_values import STRINGS
from tests.support.proving import examples, size
from tests.support.simulated_tests import Observed, simulated


def test_a_queue_returns_items_in_priority_order(client: Client) -> None:
    with client.queue("q") as queue:
        queue.put_all(["b", "c"])
        queue.put("d", priority=200)
        queue.put("a", priority=1)
        assert [queue.get(wait_s=0) for _ in range(4)] == ["a", "b", "c", "d"]
        with pytest.raises(errors.BadRequest, match="from 0 to 255"):
            queue.put("x", priority=256)


def test_a_claim_guards_writes_only_while_it_lasts(client: Client) -> None:
    client.queue("q").put("letter")
    with client.queue("q").take() as task:
        guard = task.guard
        assert client.put("sent", 1, if_=guard)
    assert not client.put("sent", 2, if_=guard)


def test_finish_completes_an_item_with_its_writes_only_while_the_lease_has_its_claim(client: Client) -> None:
    queue = client.queue("q")
    queue.put("letter")
    (item,) = client.scan(queue.prefix + "item/")
    writes = [{"op": "incr", "key": "sent"}]
    with client.lease(600) as lease, client.lease(600) as other:
        assert client.call({"op": "queue_take", "queue": "q", "lease": lease.id})["found"]
        with pytest.raises(errors.LockLost):
            queue.finish(item, other.id, writes)
        queue.finish(item, lease.id, writes)
        with pytest.raises(errors.LockLost):
            queue.finish(item, lease.id)
    assert (queue.size(), client["sent"]) == (0, 1)


# On simulated time


SEEDS = st.integers(0, 10_000)


@pytest.mark.slow
@given(seed=SEEDS, items=st.integers(1, size(6, 12)), consumers=st.integers(1, 5), loss=st.sampled_from([0, 0.3]))
@examples(size(20, 320))
@simulated()
async def test_each_item_goes_to_exactly_one_consumer_even_if_gets_time_out(
    sim: Observed, seed: int, items: int, consumers: int, loss: float
) -> None:
    values = [(n, STRINGS[n % len(STRINGS)]) for n in range(items)]

    sim.loss = loss
    db, got = sim.connect(), []
    queue = db.queue("q")

    async def consume() -> None:
        while len(got) < items:
            with contextlib.suppress(TimeoutError):
                value = await asyncio.wait_for(queue.get(), sim.rng.uniform(0, 0.05))
                got.append(tuple(value))

    async def produce() -> None:
        for value in values:
            await queue.put(value)

    await asyncio.gather(produce(), *(consume() for _ in range(consumers)))
    assert sorted(got) == sorted(values) and not await queue.size()
    assert consumers > 1 or got == values


@pytest.mark.slow
@simulated()
async def test_a_large_item_survives_a_competing_claim_and_a_lost_reply(sim: Observed) -> None:
    queue = sim.connect().queue("q")
    await queue.put("x" * 40_000)
    claim = f"{queue.prefix}claim/64{1:014x}"
    sim.asked.clear()
    sim.delays_s["queue_get"] = 0.1
    getting = asyncio.create_task(queue.get(wait_s=1))
    await sim.until(lambda: "queue_get" in sim.ops)
    await sim.operate(op="put", key=claim, value=1, ttl=600)
    with pytest.raises(errors.NotInTime):
        await getting
    await sim.operate(op="delete", key=claim)
    sim.delays_s.clear()
    sim.on_request = lambda request: request["op"] == "queue_get" and request.lose_reply()
    with pytest.raises(errors.OutcomeUnknown):
        await queue.get()
    sim.on_request = lambda request: None
    assert len(await queue.get(wait_s=5)) == 40_000 and not await queue.size()


@pytest.mark.slow
@given(seed=SEEDS, items=st.integers(1, 8), workers=st.integers(1, 4), deaths=st.integers(0, 4))
@examples(size(20, 320))
@simulated()
async def test_each_item_is_completed_once_however_often_workers_lose_their_claims(
    sim: Observed, seed: int, items: int, workers: int, deaths: int
) -> None:
    db, tokens, lost = sim.connect(), {}, 0
    queue = db.queue("q")
    await queue.put_all(range(items))

    async def work() -> None:
        nonlocal lost
        while await queue.size():
            with contextlib.suppress(errors.LockLost, errors.NotInTime):
                async with queue.take(wait_s=1) as task:
                    assert task.token > tokens.get(task.value, 0), "tokens grow from worker to worker"
                    tokens[task.value] = task.token
                    task.put(f"done/{task.value}/{task.token}", 1)
                    await asyncio.sleep(sim.rng.uniform(0, 1))
                    if lost < deaths and sim.rng.random() < 0.3:
                        lost += 1
                        await sim.end_lease(task.guard["value"])

    await asyncio.gather(*(work() for _ in range(workers)))
    assert [name async for name in db.children("done/")] == [f"{n}/" for n in range(items)]
    assert await db.count("done/") == items, "what was done is written once, with the end of the item"


@pytest.mark.slow
@pytest.mark.parametrize(("busy", "page_bytes"), [(1, queries.SCAN_BYTES_MAX), (3, queries.SCAN_BYTES_MAX), (3, 0)])
@simulated()
async def test_a_queue_keeps_its_order_and_priorities_while_others_work(
    sim: Observed, busy: int, page_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "SCAN_BYTES_MAX", page_bytes)  # with 0, each item fills a page, as large ones do
    queue = sim.connect().queue("q")
    await queue.put_all(range(8))
    async with contextlib.AsyncExitStack() as workers:
        for _ in range(busy):
            await workers.enter_async_context(queue.take())
        await queue.put("urgent", priority=1)
        await queue.put("late", priority=200)
        for item in ["urgent", *range(busy, 8), "late"]:
            async with queue.take() as task:
                assert task.value == item


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 16])
@simulated()
async def test_an_item_costs_two_requests_however_many_workers_there_are(sim: Observed, workers: int) -> None:
    items = range(20 * workers)
    await sim.connect().queue("q").put_all(items)
    sim.asked.clear()
    taken = []

    async def work() -> None:
        queue = sim.connect().queue("q")
        taken.extend([await take_one(queue) for _ in range(20)])

    await asyncio.gather(*(work() for _ in range(workers)))
    assert sorted(taken) == list(items)
    assert sim.ops.count("queue_take") == len(items) and len(sim.ops) <= 2.5 * len(items)


@simulated()
async def test_reusing_a_task_object_does_not_replay_writes_from_its_previous_use(sim: Observed) -> None:
    db = sim.connect()
    await db.queue("q").put_all(["a", "b"])
    task = db.queue("q").take()
    for name in ("failed", "first", "second"):
        with contextlib.suppress(OSError):
            async with task:
                task.put(f"done/{name}/{task.value}", 1)
                if name == "failed":
                    raise OSError
    written = await db.scan("done/")
    assert [(item.key, item.version) for item in written] == [("done/first/a", 1), ("done/second/b", 1)]


@simulated()
async def test_a_waiting_worker_gets_a_new_lease_if_its_lease_expires(sim: Observed) -> None:
    queue = sim.connect().queue("q")
    task = asyncio.create_task(queue.take().__aenter__())
    await asyncio.sleep(1)
    (lease,) = sim.leases
    await sim.end_lease(lease)
    await queue.put("letter")
    taken = await task
    assert taken.value == "letter" and not taken.lost
    await taken.__aexit__(None)


async def take_one(queue: aio.Queue) -> Any:
    async with queue.take(wait_s=0) as task:
        return task.value


@simulated()
async def test_an_item_costs_a_single_producer_one_request_and_a_single_worker_two(sim: Observed) -> None:
    queue = sim.connect().queue("q")
    await queue.put_all(range(4))
    await queue.put(4)
    sim.asked.clear()
    values = [STRINGS[:5], 10**30, b"\xff", "", None]
    assert [await queue.put(value) for value in values] == [6, 7, 8, 9, 10]
    assert sim.ops == ["queue_put"] * 5
    assert [await take_one(queue) for _ in range(5)] == [0, 1, 2, 3, 4]
    sim.asked.clear()
    assert [await take_one(queue) for _ in values] == [list(STRINGS[:5]), *values[1:]]
    assert sim.ops == ["queue_take", "queue_complete"] * 5


@pytest.mark.slow
@given(seed=SEEDS, loss=st.sampled_from([0, 0.2]))
@examples(size(12, 200))
@simulated()
async def test_order_and_priorities_are_preserved_when_two_clients_share_a_queue(
    sim: Observed, seed: int, loss: float
) -> None:
    sim.loss = loss
    queues = [sim.connect().queue("q") for _ in range(2)]
    queued: list[tuple[int, int]] = []  # the priority and the number of each item, which are also its value
    number = 0
    for _ in range(60):
        queue = queues[sim.rng.random() < 0.15]
        if not queued or sim.rng.random() < 0.4:
            priority = sim.rng.choice([100, 100, 100, 1])
            items = [(priority, number := number + 1) for _ in range(sim.rng.choice([1, 1, 2, 17]))]
            assert await queue.put_all(items, priority=priority) == number
            queued = sorted(queued + items)
        elif sim.rng.random() < 0.1:
            with contextlib.suppress(OSError):
                async with queue.take() as task:
                    assert tuple(task.value) == queued[0]
                    task.value.clear()  # the next worker must not see this
                    raise OSError
        else:
            assert tuple(await (queue.get() if sim.rng.random() < 0.1 else take_one(queue))) == queued.pop(0)
    assert await queues[0].size() == len(queued)


@pytest.mark.slow
@simulated()
async def test_a_value_that_a_producer_cannot_store_is_refused_and_blocks_nothing(sim: Observed) -> None:
    queue = sim.connect().queue("q")
    for value in range(3):
        await queue.put(value)
    with pytest.raises(errors.TooLarge):
        await queue.put("x" * 20_000_000)
    await queue.put("x" * 500_000)
    assert [await take_one(queue) for _ in range(4)] == [0, 1, 2, "x" * 500_000]


@simulated()
async def test_a_worker_reuses_a_lease_only_while_it_is_fresh_and_holds_no_claim(sim: Observed) -> None:
    db = sim.connect()
    queue = db.queue("q")
    await queue.put_all(range(16))

    async def lease_of_next(work_s: float = 0.0) -> int:
        async with queue.take() as task:
            await asyncio.sleep(work_s)
            return task.guard["value"]

    *_, before, reused = [await lease_of_next() for _ in range(4)]
    assert before == reused == await lease_of_next(work_s=2) and not await db.leases()
    young = await lease_of_next()
    assert young != reused
    with contextlib.suppress(OSError):
        async with queue.take() as task:
            assert task.guard["value"] == young
            raise OSError
    assert young not in sim.leases and await lease_of_next() != young
    await db.close()
    assert not sim.leases


@pytest.mark.slow
def test_an_invalid_write_in_a_task_is_rejected_immediately_rather_than_at_completion(client: Client) -> None:
    queue = client.queue("q")
    queue.put("letter")
    with queue.take(ttl_s=600) as task:
        for key, value in (("when", date.today()), ("nan", [float("nan")]), ("", 1), (7, 1), ("half", "\ud800")):
            with pytest.raises(errors.BadRequest):
                task.put(key, value)
        task.put("done/list", [b"\xff"])
        task.put("done/large", "x" * 9_000_000)
        with pytest.raises(errors.TooLarge):
            task.put("done/larger", "x" * 9_000_000)
        for number in range(9996):
            task.delete(str(number))
        with pytest.raises(errors.TooLarge):
            task.delete("done/list")
    assert (queue.size(), client.count("done/"), client["done/list"]) == (0, 2, [b"\xff"])
