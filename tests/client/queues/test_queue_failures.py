"""Work on the items of a queue fails, waits, and is set aside."""

import asyncio
import contextlib
import itertools

import pytest

from ddb import aio, errors
from ddb.service.idle_workers import PATIENCE_S
from tests.support.simulated_tests import simulated

NAME = 'a/"b"\\🌊'
VALUE = ['"\\😀', 10**30, b"\xff", None]


async def fail(queue, text="no paper", wait_s=0):
    with pytest.raises(ArithmeticError):
        async with queue.take(wait_s) as task:
            taken = task.number, task.attempt
            raise ArithmeticError(text)
    return taken


async def take_one(queue, wait_s=None):
    async with queue.take(wait_s, ttl_s=60) as task:
        return task.value


@pytest.mark.parametrize("loss", [0, 0.3])
@simulated()
async def test_an_item_is_dead_lettered_after_its_last_attempt_and_retry_resets_its_attempts(sim, loss):
    sim.loss = loss
    db = sim.connect()
    queue = db.queue(NAME, attempts_max=3)
    await queue.put_all([VALUE, "good", "last"], priority=7)
    assert [await fail(queue, f"try {n}") for n in (1, 2, 3)] == [(1, 1), (1, 2), (1, 3)]
    assert await queue.failed() == [aio.FailedItem(1, VALUE, 3, "ArithmeticError: try 3")]
    assert (await queue.size(), await take_one(queue)) == (2, "good")
    assert [await queue.retry(number) for number in (3, 1, 1)] == [False, True, False]
    assert await fail(queue) == (1, 1) and not await queue.failed()
    assert [await take_one(queue), await queue.get()] == [VALUE, "last"]
    assert [name async for name in db.children(queue.prefix)] == ["tickets"]


@pytest.mark.parametrize(("text", "kept"), [("😀", "😀"), ("\ud800", "\\ud800"), ("\0", "\0")], ids=ascii)
@simulated()
async def test_a_failed_item_keeps_the_start_of_a_very_long_error_message(sim, text, kept):
    queue = sim.connect().queue(NAME, attempts_max=1)
    await queue.put(VALUE)
    await fail(queue, text * 100_000)
    (item,) = await queue.failed()
    assert item.error.startswith(f"ArithmeticError: {kept * 10}") and item.attempts == 1


@simulated()
async def test_the_backoff_doubles_while_other_items_go_on(sim):
    queue = sim.connect().queue(NAME, backoff_s=1)
    await queue.put(VALUE)
    await fail(queue)
    for attempt, wait_s in ((2, 1), (3, 2), (4, 4)):
        with sim.takes(wait_s, wait_s + 0.4):
            await queue.put("good")
            assert await take_one(queue) == "good"
            assert await fail(queue, wait_s=None) == (1, attempt)


@simulated()
async def test_an_item_that_kills_its_workers_backs_off_and_is_set_aside(sim):
    queue, attempts = sim.connect().queue(NAME), []
    await queue.put(VALUE)

    async def work():
        async with sim.connect().queue(NAME, attempts_max=3, backoff_s=1).take(ttl_s=2) as task:
            attempts.append(task.attempt)
            await asyncio.sleep(600)

    for attempt, wait_s in ((1, 0), (2, 1), (3, 2)):
        sim.start(work(), on=f"worker{attempt}")
        with sim.takes(wait_s - 0.02, wait_s + 0.4):  # `until` sees the end of the lease a little late
            await sim.until(lambda attempt=attempt: attempt in attempts)
        sim.kill(f"worker{attempt}")
        await sim.until(lambda: not sim.leases)
    (item,) = await queue.failed()
    assert (item.value, item.attempts, await queue.size()) == (VALUE, 3, 0) and "lease ended" in item.error


@pytest.mark.parametrize("fault", [None, "kill"])
@simulated(3)
async def test_a_delayed_item_never_comes_early(sim, fault):
    queue = sim.connect().queue(NAME)
    with sim.takes(5, 8 if fault else 5.4):
        await queue.put(VALUE, delay_s=5, priority=0)
        await queue.put("now")
        assert (await queue.size(), await queue.get()) == (2, "now")
        if fault:
            await sim.fail_leader(fault)
        assert await take_one(queue) == VALUE


@simulated()
async def test_items_enqueued_by_a_task_appear_only_if_the_task_completes(sim):
    db = sim.connect()
    queue, receipts = db.queue(NAME), db.queue("receipts")
    await queue.put(VALUE)
    with pytest.raises(ArithmeticError):
        async with queue.take() as task:
            task.enqueue(receipts, "failed")
            raise ArithmeticError
    with pytest.raises(errors.LockLost):
        async with queue.take() as task:
            task.enqueue(receipts, "lost")
            await sim.end_lease(task.guard["value"])
    sim.loss = 0.5
    async with queue.take() as task:
        task.enqueue(receipts, "late", delay_s=5)
        task.enqueue(receipts, task.value)
        task.enqueue(receipts, task.attempt, priority=1)
        assert not await receipts.size()
    assert [await receipts.get() for _ in range(await receipts.size())] == [3, VALUE, "late"]


@simulated()
async def test_a_completion_that_is_refused_counts_as_a_failed_attempt(sim):
    queue = sim.connect().queue(NAME, attempts_max=1)
    await queue.put(VALUE)
    with pytest.raises(errors.DdbError) as raised:
        async with queue.take() as task:
            task.put("k", 1, lease=987654)
    (item,) = await queue.failed()
    assert "987654" in item.error and not isinstance(raised.value, errors.LockLost)


@pytest.mark.parametrize("loss", [0, 0.3])
@pytest.mark.parametrize("options", [{}, {"attempts_max": 5, "backoff_s": 1}])
@simulated()
async def test_a_worker_that_changes_a_value_after_its_put_fails_the_item_without_a_retry(sim, options, loss):
    db = sim.connect(timeout_s=60)
    queue, stop, runs = db.queue(NAME, **options), asyncio.Event(), []
    bad = await queue.put(VALUE)
    await queue.put("good")

    async def work(task):
        runs.append(task.number)
        task.put(f"done/{task.number}", task.value)
        if task.number == bad:
            task.value.append("too late")

    sim.loss = loss
    worker = asyncio.create_task(queue.work(work, stop=stop))
    await asyncio.sleep(60)
    stop.set()
    await worker
    sim.loss = 0
    (item,) = await queue.failed()
    assert (item.number, item.value, item.attempts) == (bad, VALUE, 1) and f"'done/{bad}'" in item.error
    assert runs == [bad, bad + 1] and [key async for key in db.keys("done/")] == [f"done/{bad + 1}"]
    assert await queue.retry(bad) and await take_one(queue) == VALUE


@simulated()
async def test_an_item_that_was_dropped_meanwhile_does_not_come_back_as_a_failed_one(sim):
    queue = sim.connect().queue(NAME)
    number = await queue.put(VALUE)
    with pytest.raises(errors.BadRequest, match="changed after"):
        async with queue.take() as task:
            task.put("k", task.value)
            task.value.clear()
            await queue.drop(number)
    assert (await queue.failed(), await queue.size()) == ([], 0)


@simulated()
async def test_a_transaction_enqueues_once_though_it_has_conflicts(sim):
    db = sim.connect()
    queue = db.queue(NAME)

    async def order(tx):
        seen = await tx.get("n", 0)
        tx.enqueue(queue, [seen, VALUE])
        if seen < 2:
            await sim.operate(op="incr", key="n")

    await db.transact(order)
    assert (await queue.size(), await queue.get()) == (1, [2, VALUE])


@simulated()
async def test_clear_skips_a_claimed_item_but_drop_removes_it(sim):
    db = sim.connect()
    queue = db.queue(NAME, attempts_max=1)
    await queue.put_all(range(1200))
    await queue.put(VALUE, delay_s=600, priority=255)
    await fail(queue)
    with pytest.raises(errors.LockLost):
        async with queue.take() as task:
            task.put("done", 1)
            assert (await queue.clear(), await queue.size()) == (1200, 1)
            assert [await queue.drop(task.number) for _ in range(2)] == [True, False]
    assert await db.get("done") is None and [name async for name in db.children(queue.prefix)] == ["tickets"]


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("seed", range(3))
@simulated()
async def test_retry_drop_and_clear_alongside_producers_and_workers_lose_no_items(sim, seed, monkeypatch):
    monkeypatch.setattr("ddb.state.queues.CLEARED_ROWS_MAX", 2)
    sim.loss = 0.1
    db, removed = sim.connect(), 0
    queue = db.queue(NAME, attempts_max=2, backoff_s=0.01)

    async def produce():
        for number in range(1, 61):
            assert await queue.put(number, priority=number % 3) == number
            await asyncio.sleep(0.03)

    async def work():
        while not producing.done():
            with contextlib.suppress(ArithmeticError, errors.LockLost, errors.NotInTime):
                async with queue.take(0.2) as task:
                    task.put(f"done/{task.number}", 1 / (task.value % 2))

    producing = asyncio.create_task(produce())
    working = asyncio.gather(producing, work(), work())
    while not working.done():
        await asyncio.sleep(0.2)
        for item in await queue.failed():
            assert (item.value, item.attempts) == (item.number, 2)
            if sim.rng.random() < 0.5:
                assert await queue.retry(item.number)
        removed += await (queue.clear() if sim.rng.random() < 0.3 else queue.drop(sim.rng.randint(1, 60)))
    await working
    done = list(await db.scan("done/"))
    assert {item.version for item in done} == {1} and removed
    assert len(done) + removed + await queue.size() + len(await queue.failed()) == 60


def test_bad_options_are_refused_at_their_call(client):
    queue = client.queue(NAME)
    queue.put(VALUE)
    for bad in (0, -1, 1.5, True, "3", 10**30, float("inf"), object()):
        with pytest.raises(errors.BadRequest, match="attempts_max"):
            client.queue(NAME, attempts_max=bad)
    for call, bad in itertools.product((queue.retry, queue.drop), (-1, 1.5, True, "1", None, 10**30)):
        with pytest.raises(errors.BadRequest, match="number"):
            call(bad)
    with queue.take(0, 600) as task:
        for bad in (-1, True, "1", float("nan"), float("inf"), 10**30):
            with pytest.raises(errors.BadRequest, match="backoff_s"):
                client.queue(NAME, backoff_s=bad)
            with pytest.raises(errors.BadRequest, match="delay_s"):
                queue.put(1, delay_s=bad)
            with pytest.raises(errors.BadRequest, match="delay_s"):
                task.enqueue(queue, 1, delay_s=bad)

        def enqueue_wrongly(tx):
            for writer, bad in itertools.product((task, tx), ((NAME, 1), (queue, object()), (queue, "\ud800"))):
                with pytest.raises(errors.BadRequest):
                    writer.enqueue(*bad)

        client.transact(enqueue_wrongly)
        task.enqueue(queue, None)
    assert (queue.size(), queue.get(0)) == (1, None)


@simulated()
async def test_a_queue_can_be_emptied_on_a_full_disk(sim):
    db = sim.connect()
    queue = db.queue(NAME, attempts_max=1)
    await queue.put_all(range(1, 7))
    async with queue.take(ttl_s=600):
        with pytest.raises(ArithmeticError):
            async with queue.take(ttl_s=600):
                sim.cluster.hosts["n1"].disk.room_bytes = 0
                with pytest.raises(errors.DdbError):
                    for number in range(2000):  # each fits into the room that the node keeps in reserve
                        await db.put(f"much/{number}", "x" * 1000)
                with pytest.raises(errors.ReadOnly):
                    await queue.put(VALUE)
                raise ArithmeticError
    assert await queue.failed() == [aio.FailedItem(2, 2, 1, "ArithmeticError")]
    assert (await queue.failed())[0].traceback == ""
    assert [await queue.get(0), await queue.drop(4), await queue.clear()] == [3, True, 3]


# Idle workers


@pytest.mark.slow
@simulated(3)
async def test_one_put_with_many_idle_workers_writes_only_a_few_log_entries(sim):
    db = sim.connect()
    workers = [asyncio.create_task(take_one(sim.connect(f"n{n % 3 + 1}").queue(NAME))) for n in range(40)]
    await asyncio.sleep(1)
    before = (await db.put("k", 1)).rev
    await db.queue(NAME).put(VALUE)
    await asyncio.sleep(2)
    assert [worker.result() for worker in workers if worker.done()] == [VALUE]
    assert (await db.put("k", 1)).rev - before <= 8
    await db.queue(NAME).put_all(range(39))
    with sim.takes(0, 1):
        await asyncio.gather(*workers)


@simulated()
async def test_notified_workers_that_hang_delay_an_item_only_briefly(sim):
    async def work():
        return await take_one(sim.connect().queue(NAME))

    for _ in range(7):
        sim.start(work(), on="hanging")
    await asyncio.sleep(0.5)
    sim.pause("hanging", 600)
    worker = asyncio.create_task(work())
    await asyncio.sleep(0.5)
    await sim.connect().queue(NAME).put(VALUE)
    with sim.takes(PATIENCE_S, 5 * PATIENCE_S):
        assert await worker == VALUE


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "freeze", "cut off"])
@simulated(3)
async def test_an_idle_worker_gets_an_item_after_a_change_of_leader(sim, fault):
    leader, followers = sim.leader, sim.followers
    worker = asyncio.create_task(take_one(sim.connect(leader, *followers).queue(NAME)))
    await asyncio.sleep(1)
    {"kill": sim.kill, "freeze": lambda name: sim.pause(name, 600), "cut off": sim.cut_off}[fault](leader)
    with sim.takes(0, 15):
        await sim.connect(*followers).queue(NAME).put(VALUE)
        assert await worker == VALUE


@simulated()
async def test_a_take_cancelled_before_work_starts_does_not_count_as_an_attempt(sim):
    db = sim.connect()
    queue = db.queue("q", attempts_max=1)
    await queue.put(1)
    taking = asyncio.ensure_future(queue.take().__aenter__())
    while not sim.node(sim.leader).engine.replica.machine.leases.of:
        await asyncio.sleep(0.00001)
    assert taking.cancel()
    await asyncio.wait([taking])
    async with queue.take(wait_s=20) as task:
        assert task.attempt == 1


@simulated(3)
async def test_an_idle_worker_gets_a_promoted_item_at_once(sim):
    queue = sim.connect().queue(NAME)
    number = await queue.put_all(["stays", VALUE], delay_s=3600)
    worker = asyncio.create_task(take_one(sim.connect(sim.followers[0]).queue(NAME)))
    await asyncio.sleep(1)
    with sim.takes(0, 0.2):
        assert (await queue.promote(number), await worker) == (1, VALUE)
    assert [await queue.promote(number), await queue.promote()] == [0, 1]
