"""`Queue.work` and the ends of an attempt, on simulated time. test_worker_programs.py has signals and threads."""

import asyncio
import contextlib
import inspect
import sys

import pytest

from ddb import errors
from ddb.client.runtime.runner import CLEANUP_S
from tests.support.simulated_tests import simulated

NAME = 'a/"b"\\🌊'
VALUE = ['"\\😀', 10**30, b"\xff", None]


@contextlib.asynccontextmanager
async def working(queue, function):
    stop = asyncio.Event()
    worker = asyncio.create_task(queue.work(function, stop=stop))
    yield stop
    stop.set()
    await worker


async def work_off(queue, function):
    async with working(queue, function):
        while await queue.size():
            await asyncio.sleep(0.5)


async def next_attempt(queue):
    async with queue.take(0) as task:
        return task.value, task.attempt


async def errors_of(queue):
    return [item.error for item in await queue.failed()]


@pytest.mark.parametrize("loss", [0, 0.3])
@simulated()
async def test_each_item_is_done_once_in_order_with_its_result(sim, loss):
    db, seen = sim.connect(), []
    values = [VALUE, "x" * 40_000, *range(10)]
    await db.queue(NAME).put_all(values)
    sim.loss = loss

    async def note(task):
        seen.append(task.value)
        task.put(f"done/{task.number:02}", task.value)

    await work_off(db.queue(NAME), note)
    assert seen == values == [item.value for item in await db.scan("done/")]
    await db.close()
    assert not sim.leases


@simulated()
async def test_an_item_costs_one_round_trip(sim):
    queue, moments = sim.connect().queue(NAME), []
    await queue.put_all(range(25))
    sim.set_round_trip("main", 0.1)

    async def note(task):
        moments.append(sim.now)

    await work_off(queue, note)
    assert 2.0 <= moments[24] - moments[4] < 2.6


@simulated()
async def test_a_worker_keeps_running_however_an_item_fails(sim, caplog):
    db = sim.connect()
    queue = db.queue(NAME, attempts_max=1)
    raised = [KeyError("k"), SystemExit(3), asyncio.CancelledError(), errors.NotInTime("own"), BaseException("panic")]
    await queue.put_all([*range(len(raised)), "refused", "dropped", "exit", "good"])

    async def function(task):
        task.put(f"done/{task.value}", task.attempt, lease=987654 if task.value == "refused" else None)
        if isinstance(task.value, int):
            raise raised[task.value]
        if task.value == "dropped":
            await queue.drop(task.number)
        if task.value == "exit":
            sys.exit(0)

    await work_off(queue, function)
    *failures, refusal = await errors_of(queue)
    assert failures == ["KeyError: 'k'", "SystemExit: 3", "CancelledError", "NotInTime: own", "BaseException: panic"]
    assert "987654" in refusal and caplog.text.count("raise raised[task.value]") == len(raised)
    assert [(item.key, item.value) for item in await db.scan("done/")] == [("done/exit", 1), ("done/good", 1)]


@simulated()
async def test_a_failing_item_backs_off_by_default_instead_of_being_retried_in_a_tight_loop(sim):
    queue, seen = sim.connect().queue(NAME), []
    await queue.put_all([0, 1])

    async def divide(task):
        seen.append(task.value)
        return 1 / task.value

    async with working(queue, divide):
        await asyncio.sleep(2)
    assert seen == [0, 1, 0]


@pytest.mark.parametrize("during", ["the work", "queue_complete"])
@simulated()
async def test_a_worker_that_is_stopped_finishes_its_item_and_leaves_the_next_untouched(sim, during):
    queue = sim.connect().queue(NAME, attempts_max=1)
    await queue.put_all(["first", VALUE])

    async def function(task):
        if during == "the work":
            stop.set()
        await asyncio.sleep(12)

    async with working(queue, function) as stop:
        sim.on_request = lambda request: request["op"] == during and stop.set()
        await stop.wait()
    assert sim.ops.count("queue_take") == (1 if during == "the work" else 2)
    assert await next_attempt(queue) == (VALUE, 1)


@pytest.mark.parametrize("is_deleted", [True, False])
@simulated()
async def test_a_deleted_claim_or_an_overwritten_item_costs_exactly_one_attempt(sim, is_deleted):
    db, attempts = sim.connect(), []
    await db.queue(NAME).put(VALUE)

    async def function(task):
        attempts.append(task.attempt)
        if len(attempts) == 1:
            claim = task.guard["key"]
            await (db.delete(claim) if is_deleted else db.put(claim.replace("/claim/", "/item/"), "new"))

    await work_off(db.queue(NAME, attempts_max=2), function)
    assert attempts == [1, 2]


@simulated()
async def test_an_idle_worker_is_quiet_and_stops_at_once(sim):
    with sim.takes(11, 11.3):
        async with working(sim.connect().queue(NAME), print):
            await asyncio.sleep(1)
            sim.asked.clear()
            await asyncio.sleep(10)
    assert set(sim.ops) == {"lease_keepalive", "lease_revoke"}


@simulated()
async def test_cancelling_a_worker_stops_it_and_counts_as_a_failed_attempt(sim):
    queue = sim.connect().queue(NAME, attempts_max=1)
    await queue.put_all([1, 2])

    async def hang(task):
        await asyncio.Event().wait()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(queue.work(hang, stop=asyncio.Event()), 1)
    assert await errors_of(queue) == ["CancelledError"] and await next_attempt(queue) == (2, 1)


@pytest.mark.parametrize(("error", "attempt"), [(KeyboardInterrupt(), 1), (SystemExit(0), 2), (SystemExit(1), 2)])
@simulated()
async def test_a_block_that_exits_does_not_complete_its_item(sim, error, attempt):
    queue = sim.connect().queue(NAME)
    await queue.put(VALUE)
    with pytest.raises(type(error)):
        async with queue.take():
            raise error
    assert await next_attempt(queue) == (VALUE, attempt)


# Outages


def crash_at(sim, op, is_applied, down_s):
    """Kill the only node when it first gets `op`."""

    def crash(request):
        if request["op"] == op:
            sim.on_request = lambda request: None
            request.lose_reply()
            sim.clock.after(0.019 if is_applied else 0, None, sim.kill, "n1", True, down_s)

    sim.on_request = crash


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("op", ["lease_grant", "queue_take", "queue_complete", "queue_give_back"])
@simulated()
async def test_a_long_outage_during_any_request_neither_repeats_nor_fails_an_item(sim, op, is_applied, caplog):
    queue, seen = sim.connect().queue(NAME, attempts_max=1), []
    await queue.put_all([1, 2, 0, 3])
    crash_at(sim, op, is_applied, 50)

    async def divide(task):
        seen.append(task.value)
        return 1 / task.value

    async with working(queue, divide):
        await sim.until(lambda: 3 in seen, 100)
    assert seen == [1, 2, 0, 3] and await errors_of(queue) == ["ZeroDivisionError: division by zero"]
    assert 1 <= caplog.text.count("The worker goes on") <= 3 and "completion has failed" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [False, True])
@simulated()
async def test_completing_an_item_is_retried_for_as_long_as_the_claim_may_be_valid(sim, is_applied):
    db = sim.connect()
    await db.queue(NAME).put(VALUE)
    async with db.queue(NAME).take(ttl_s=60) as task:
        task.put("done", 1)
        crash_at(sim, "txn", is_applied, 40)
    assert (await db.queue(NAME).size(), (await db.get("done")).version) == (0, 1)


@pytest.mark.slow
@simulated()
async def test_long_work_keeps_its_item_through_an_outage(sim):
    queue, attempts = sim.connect().queue(NAME), []
    await queue.put(VALUE)

    async def function(task):
        attempts.append(task.attempt)
        await asyncio.sleep(60)

    async with working(queue, function), working(sim.connect().queue(NAME), function):
        await sim.until(lambda: attempts)
        sim.kill("n1", restart_s=20)
        await asyncio.sleep(61)
    assert attempts == [1] and not await queue.size()


@simulated()
async def test_a_completion_that_times_out_raises_outcome_unknown(sim):
    queue = sim.connect(timeout_s=2).queue(NAME)
    await queue.put(VALUE)
    with sim.takes(19, 23), pytest.raises(errors.OutcomeUnknown):
        async with queue.take(ttl_s=20):
            crash_at(sim, "queue_complete", True, 600)


@simulated()
async def test_a_completion_rejected_by_a_full_disk_does_not_count_as_an_attempt(sim):
    queue = sim.connect().queue(NAME, attempts_max=1)
    await queue.put(VALUE)
    sim.on_request = lambda request: request["op"] == "txn" and request.responder.fail(errors.ReadOnly("full"))
    with pytest.raises(errors.ReadOnly):
        async with queue.take() as task:
            task.put("done", 1)
    assert await next_attempt(queue) == (VALUE, 1)


@simulated()
async def test_a_worker_ends_with_its_client(sim):
    db = sim.connect()
    with pytest.raises(errors.BadRequest, match="closed"):
        async with working(db.queue(NAME), print):
            await asyncio.sleep(1)
            await db.close()
            await asyncio.sleep(5)


# Time limits


async def hang():
    await asyncio.wait_for(asyncio.Event().wait(), 9999)


HUNG = f"The time limit of 5 s ran out at {__file__}, line {inspect.getsourcelines(hang)[1] + 1}, in hang."


@pytest.mark.slow
@pytest.mark.parametrize("swallowed", [0, 1, 3])
@simulated()
async def test_a_hung_task_fails_with_the_line_where_it_hung_and_its_writes_are_discarded(sim, swallowed):
    db = sim.connect()
    queue = db.queue(NAME, attempts_max=1, time_limit_s=5)
    await queue.put_all(["hangs", "slow", "slow"])

    async def function(task):
        task.put(f"done/{task.number}", 1)
        if task.value == "slow":
            return await asyncio.sleep(4.9)
        for _ in range(swallowed):
            with contextlib.suppress(asyncio.CancelledError):
                await hang()
        return swallowed or await hang()

    await work_off(queue, function)
    assert await errors_of(queue) == [HUNG] and [item.key for item in await db.scan("done/")] == ["done/2", "done/3"]


@simulated()
async def test_a_task_is_cancelled_at_its_time_limit_and_keeps_its_claim_during_cleanup(sim):
    db = sim.connect()
    queue = db.queue(NAME, attempts_max=1, time_limit_s=5)
    await queue.put(VALUE, delay_s=20)  # the wait for an item does not count
    with sim.takes(25 + CLEANUP_S / 2, 25 + CLEANUP_S), pytest.raises(errors.LockLost, match="time limit"):
        async with queue.take() as task:
            try:
                await hang()
            finally:
                await asyncio.sleep(CLEANUP_S / 2)
                assert await db.put("cleaned", 1, if_=task.guard)
    assert await errors_of(queue) == [HUNG] and not asyncio.current_task().cancelling()


@simulated()
async def test_a_limit_does_not_swallow_the_programs_own_cancellation(sim):
    queue = sim.connect().queue(NAME, time_limit_s=5)
    await queue.put(VALUE)

    async def block():
        async with queue.take():
            try:
                await hang()
            finally:
                running.cancel()
                await hang()

    running = asyncio.create_task(block())
    await asyncio.wait([running])
    assert running.cancelled() and await next_attempt(queue) == (VALUE, 2)


def test_bad_arguments_are_refused_before_an_item_is_taken(client):
    async def for_asyncio(task): ...

    for bad in (0, -1, True, "1", float("nan"), float("inf")):
        with pytest.raises(errors.BadRequest, match="time_limit_s"):
            client.queue(NAME, time_limit_s=bad)
    for bad in (None, lambda: 1, lambda a, b: 1, lambda task: (yield), for_asyncio):
        with pytest.raises(errors.BadRequest):
            client.queue(NAME).work(bad)
    with pytest.raises(errors.BadRequest, match="stop"):
        client.queue(NAME).work(print, stop=True)


class Unprintable(Exception):
    def __str__(self):
        raise ValueError


@pytest.mark.slow
@pytest.mark.parametrize("error", [OSError("\ud800\0😀"), OSError("long" * 10_000), Unprintable()], ids=type)
@pytest.mark.parametrize("in_block", [False, True])
@simulated(3)
async def test_a_failed_items_traceback_shows_only_user_frames_and_the_chained_cause(sim, error, in_block, caplog):
    caplog.set_level("CRITICAL", "ddb.client")  # pytest-xdist can't report a log that holds a lone surrogate
    queue = sim.connect(sim.followers[0]).queue(NAME, attempts_max=1)
    await queue.put("secret")

    async def send(task):
        local = task.value
        try:
            return {}["welcom"], local
        except KeyError as cause:
            raise error.with_traceback(None) from cause

    if in_block:
        with pytest.raises(type(error)):
            async with queue.take() as task:
                await send(task)
    else:
        await work_off(queue, send)
    (item,) = await queue.failed()
    assert "KeyError: 'welcom'" in item.traceback and "secret" not in item.traceback
    assert item.traceback.count('File "') == item.traceback.count(__file__) == 2 + in_block


@simulated()
async def test_the_traceback_after_a_time_limit_shows_where_the_function_was(sim):
    queue = sim.connect().queue(NAME, attempts_max=1, time_limit_s=1)
    await queue.put(VALUE)

    async def hang(task):
        await asyncio.sleep(1000)

    await work_off(queue, hang)
    (item,) = await queue.failed()
    assert item.traceback.splitlines()[2] == "    await asyncio.sleep(1000)" and item.traceback.endswith(item.error)
