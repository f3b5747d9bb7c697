"""The writes inside the block of a lock carry its guard."""

import asyncio
import contextlib
import contextvars
import random
import threading

import pytest

import ddb
from ddb import aio
from ddb.errors import DdbError, LockLost
from tests.support.forks import forked
from tests.support.simulated_tests import simulated

NAME = 'a"%s\\🌊'
KEY = 'k/"\\🌊'
PUT = {"op": "put", "key": KEY, "value": 2}


async def in_pipeline(db):
    async with db.pipeline() as pipe:
        pipe.put(KEY, 2), pipe.incr("n"), pipe.delete(KEY), pipe.txn((), PUT)


async def in_transaction(db):
    async def add(tx):
        tx.put(KEY, await tx.get(KEY) + 1)

    await db.transact(add)


async def in_session(db):
    async with db.session():
        await db.put(KEY, 2)


class Tally:
    def __init__(self):
        self.count = 0

    @ddb.command
    def add(self):
        self.count += 1


WRITES = {
    "put": lambda db: db.put(KEY, 2),
    "true condition": lambda db: db.put(KEY, 2, if_={"value": 1}),
    "false condition": lambda db: db.put(KEY, 2, if_={"value": 7}),
    "delete": lambda db: db.delete(KEY),
    "incr": lambda db: db.incr(KEY),
    "batch": lambda db: db.batch([PUT]),
    "update": lambda db: db.update({KEY: 2}),
    "setdefault": lambda db: db.setdefault("new", 2),
    "pop": lambda db: db.pop(KEY),
    "txn": lambda db: db.txn({"key": KEY, "value": 1}, PUT, {"op": "get", "key": KEY}),
    "delete_prefix": lambda db: db.delete_prefix("k/"),
    "call": lambda db: db.call(PUT),
    "call_once": lambda db: db.call_once(PUT),
    "queue": lambda db: db.queue("q").put(1, delay_s=5),
    "counter": lambda db: db.counter("c").incr(),
    "object": lambda db: db.replicated("o", Tally).call(Tally.add),
    "pipeline": in_pipeline,
    "transact": in_transaction,
    "session": in_session,
}


async def lose(sim, lock):
    """The holder can't know of this loss yet."""
    await sim.end_lease(lock.lease.id)


@pytest.mark.parametrize("exactly_once", [False, True])
@simulated()
async def test_the_cluster_refuses_each_kind_of_write_after_a_loss(sim, exactly_once):
    db = sim.connect(exactly_once=exactly_once)
    await db.put(KEY, 1)
    for name, write in WRITES.items():
        with pytest.raises(LockLost, match="The write was refused because the lock") as caught:
            async with db.lock(NAME) as lock:
                await lose(sim, lock)
                try:
                    await write(db)
                finally:
                    assert lock.lost, name
        assert caught.value.definite or name == "delete_prefix"
        assert [pair async for pair in db.items()] == [(KEY, 1)], name


@pytest.mark.parametrize("kind", ["election", "read_lock", "write_lock", "semaphore", "party"])
@simulated()
async def test_only_semaphores_and_parties_guard_nothing(sim, kind):
    db = sim.connect()
    with pytest.raises(LockLost):
        async with getattr(db, kind)(NAME, 2) as lock:
            await lose(sim, lock)
            await db.put(KEY, 1)
    assert await db.count("k/") == (kind in ("semaphore", "party"))


def random_write(rng):
    key, value = rng.choice(["a", KEY]), rng.choice([0, 10**30, None, False, '"\\🌊', [{}], {"$b64": "AA=="}])
    tests = [{"exists": True}, {"value": 0}, {"op": "<", "version": 2}, {"key": "a", "exists": False}]
    conditions = rng.choice([None, None, [], rng.choice(tests), rng.sample(tests, 2), {"prefix": "k", "count": 1}])
    put, get = {"op": "put", "key": key, "value": value}, {"op": "get", "key": key}
    if_ = rng.choice([[], [{"key": key, "exists": True}]])
    return rng.choice(
        [
            {**put, "if": conditions},
            {**put, "if": conditions, "keep_ttl": True},
            {**put, "lease": 1},
            {"op": "delete", "key": key, "if": conditions},
            {"op": "incr", "key": key, "by": 3},
            {"op": "batch", "ops": [put, {"op": "delete", "key": "a"}]},
            {"op": "delete_range", "prefix": "k"},
            {"op": "queue_put", "queue": "q", "values": [value], "priority": 3},
            {"op": "txn", "if": if_, "then": rng.sample([put, get], 2), "else": rng.choice([[], [get], [put, get]])},
        ]
    )


def without_revisions(reply):
    if isinstance(reply, list):
        return [*map(without_revisions, reply)]
    kept = {name: bool(value) if name in ("rev", "created") else value for name, value in reply.items()}
    return {"applied": True, **kept, "results": without_revisions(reply.get("results", []))}


@pytest.mark.parametrize("seed", range(3))
def test_a_guarded_write_has_the_reply_and_the_effect_of_an_unguarded_one(seed):
    def outcomes(lock_count):
        found = []

        @simulated()
        async def play(sim):
            db, rng = sim.connect(exactly_once=seed == 0), random.Random(seed)
            async with contextlib.AsyncExitStack() as locks:
                for number in range(lock_count):
                    await locks.enter_async_context(db.lock(str(number)))
                for _ in range(150):
                    try:
                        found.append(without_revisions(await db.call(random_write(rng))))
                    except DdbError as error:
                        found.append((type(error), error.message))
            found.append([pair async for pair in db.items()])

        play()
        return found

    assert outcomes(0) == outcomes(1) == outcomes(2)


@pytest.mark.parametrize("if_", [None, {"exists": False}])
@pytest.mark.parametrize("which", [0, 1])
@simulated()
async def test_the_loss_of_either_nested_lock_refuses_the_write(sim, which, if_):
    db = sim.connect()
    with pytest.raises(LockLost, match=f"refused because .*lock '{which}'"):
        async with db.lock("0") as outer, db.lock("1") as inner:
            await lose(sim, (outer, inner)[which])
            try:
                await db.put(KEY, 1, if_=if_)
            finally:
                assert not (inner, outer)[which].lost
    assert await db.get(KEY) is None


@simulated()
async def test_an_explicit_guard_still_fails_without_an_error_and_reads_still_work(sim):
    db = sim.connect()
    with pytest.raises(LockLost, match="before the block finished"):
        async with db.lock(NAME) as lock:
            await lose(sim, lock)
            assert not await db.put(KEY, 1, if_=lock.guard)
            assert not await db.txn([lock.guard], (), PUT)
            assert (await db.txn((), {"op": "get", "key": KEY})).results[0]["value"] == 2


@pytest.mark.parametrize(
    "write", [lambda db: db.txn({"key": "a", "rev": 1}, (), PUT), lambda db: db.queue("q").clear()]
)
@simulated()
async def test_a_write_that_cannot_carry_the_guard_is_not_sent_after_a_loss(sim, write):
    db = sim.connect()
    with pytest.raises(LockLost, match="was lost; another client"):
        async with db.lock(NAME, 1):
            await write(db)
            sim.pause("main", 2)
            await asyncio.sleep(0.1)
            sim.asked.clear()
            await write(db)
    assert not {"txn", "queue_clear"} & set(sim.ops)


@simulated()
async def test_a_repeated_write_that_is_refused_may_have_been_applied(sim):
    def lose_reply_and_lock(request):
        if request["op"] == "put":
            sim.on_request = lambda request: None
            request.lose_reply()
            sim.clock.after(0.005, None, sim.cluster.ask, {"op": "lease_revoke", "lease": lock.lease.id})

    db = sim.connect()
    with pytest.raises(LockLost, match="refused") as caught:
        async with db.lock(NAME) as lock:
            sim.on_request = lose_reply_and_lock
            await db.put(KEY, 1, repeat=True)
    assert not caught.value.definite and await db.get(KEY, None) == 1


@simulated()
async def test_a_write_uses_the_hold_that_on_lost_has_acquired_and_the_callback_carries_no_guard(sim):
    async def acquire_again():
        await db.put("noticed", True)
        await lock.acquire()
        acquired.set()

    db, acquired = sim.connect(), asyncio.Event()
    async with db.lock(NAME, 1, on_lost=acquire_again) as lock:
        await lose(sim, lock)
        await acquired.wait()
        await db.put(KEY, 1)
        assert sim.asked[-1]["if"] == [lock.guard]


def guards_sent(sim):
    return [len(request.get("if", ())) for request in sim.asked if request.get("key") == KEY]


@simulated()
async def test_the_guard_ends_with_the_block_or_an_earlier_release_and_tasks_inherit_it_until_then(sim):
    async def write_twice():
        await db.put(KEY, 1)
        await is_over.wait()
        await db.put(KEY, 2)

    db, is_over = sim.connect(), asyncio.Event()
    async with db.lock(NAME) as lock:
        task = asyncio.create_task(write_twice())
        await sim.until(lambda: guards_sent(sim))
        await lock.release()
        await db.put(KEY, 3)
    async with lock:
        is_over.set()
        await task
    await lock.acquire()
    await db.put(KEY, 4)
    assert guards_sent(sim) == [1, 0, 0, 0]


@pytest.mark.parametrize("is_gathered", [False, True])
@simulated()
async def test_tasks_keep_the_guard_only_if_the_refusal_of_another_task_ends_the_block(sim, is_gathered):
    async def write_late():
        await asyncio.sleep(1)
        await db.put(KEY, 1)

    db = sim.connect()
    with pytest.raises(LockLost, match="refused"):
        async with db.lock(NAME) as lock:
            late = asyncio.create_task(write_late())
            await lose(sim, lock)
            await (asyncio.gather(db.put("a", 1), late) if is_gathered else db.put("a", 1))
    await db.put("b", 1)
    await asyncio.wait([late])
    assert isinstance(late.exception(), LockLost) == is_gathered == (await db.get(KEY) is None)


@pytest.mark.parametrize("way", ["get", "take", "once"])
@simulated()
async def test_a_holder_that_has_lost_its_lock_uses_up_no_item_and_no_period(sim, way):
    db = sim.connect()
    queue = db.queue("q", attempts_max=1)
    await queue.put(1)
    with pytest.raises(LockLost, match="was lost; another client"):
        async with db.lock(NAME, 1):
            await freeze(sim)
            uses = {"get": queue.get, "take": queue.take().__aenter__}
            await uses.get(way, lambda: db.once("job", job, every_s=3600))()
    assert await queue.get(0) == 1 and await db.once("job", job, every_s=3600)


async def job():
    pass


@simulated()
async def test_a_release_waits_for_the_guarded_write_of_another_task(sim):
    db = sim.connect()
    async with db.lock(NAME):
        sim.delays_s["put"] = 0.5
        task = asyncio.create_task(db.put(KEY, 1))
        await asyncio.sleep(0.1)
    assert await task


@simulated()
async def test_other_clients_forked_children_callbacks_and_cleanup_carry_no_guard(sim):
    db = sim.connect()
    with pytest.raises(LockLost, match="before the block finished"):
        async with db.lock(NAME) as lock, db.barrier("gate"):
            await db.on_change(lambda event: db.put(KEY, 1), "trigger")
            await lose(sim, lock)
            await sim.connect().put("trigger", 1)
            await sim.until(lambda: guards_sent(sim))
            with forked():
                await db.put(KEY, 2)
            async with db.election("inner") as election:
                await election.proclaim("still here")
    assert guards_sent(sim) == [0, 0] and await db.barrier("gate").wait(0)


def test_the_blocking_client_guards_only_the_thread_of_the_block(client):
    with pytest.raises(LockLost, match="refused"), client.lock(NAME) as lock:
        client.lease_revoke(lock.lease.id)
        other = threading.Thread(target=client.put, args=(KEY, 1), context=contextvars.copy_context())
        other.start()
        other.join()
        client[KEY] = 2
    assert client[KEY] == 1


@pytest.mark.parametrize(("count", "size"), [(4100, 1), (12, 1_000_000)])
def test_a_guarded_deletion_of_a_prefix_may_exceed_the_size_of_a_transaction(client, count, size):
    client.update({f"k/{number}": "x" * size for number in range(count)} | {"k0": 1})
    with client.lock(NAME, 60):
        assert client.delete_prefix("k/") == count
    assert [*client.keys("k")] == ["k0"]


@simulated()
async def test_a_job_cannot_write_after_its_lock_is_lost(sim):
    async def job():
        await db.put(KEY, 1)
        await sim.end_lease(*sim.leases)
        await db.put(KEY, 2)

    db = sim.connect()
    with pytest.raises(LockLost, match="refused"):
        await db.once(NAME, job, every_s=3600)
    (record,) = [value async for key, value in db.items("ddb/once/") if key.endswith("/record")]
    assert await db.get(KEY, None) == 1 and record["runs"][-1]["result"] == "lost"
    assert await db.put(KEY, 3)


@pytest.mark.parametrize("uses_attempt", [False, True])
@simulated()
async def test_a_worker_inside_a_lost_lock_writes_nothing_and_stops(sim, uses_attempt):
    async def work(task):
        if task.value == 2:
            await lose(sim, election)
        if uses_attempt:
            await db.put(KEY, task.value)
        else:
            task.put(KEY, task.value)

    db = sim.connect()
    queue = db.queue("q", attempts_max=1)
    await queue.put_all([1, 2, 3, 4])
    with pytest.raises(LockLost, match=r"The election .* was lost"):
        async with db.election(NAME) as election:
            await queue.work(work, stop=asyncio.Event())
    failed = [item.value for item in await queue.failed()]
    assert await db.get(KEY, None) == 1 and failed == [2] * uses_attempt
    assert failed + [await queue.get(1) for _ in range(await queue.size())] == [2, 3, 4]


@simulated()
async def test_a_guarded_pipeline_sends_its_exactly_once_writes_together(sim):
    db = sim.connect(exactly_once=True)
    sim.set_round_trip("main", 0.1)
    async with db.lock(NAME):
        with sim.takes(0.1, 0.7):
            async with db.pipeline() as pipe:
                counts = [pipe.incr("n") for number in range(100) if pipe.put(f"k{number}", number).request]
    assert [count.result for count in counts] == [*range(1, 101)]


@simulated()
async def test_a_pipeline_refuses_to_send_a_write_after_its_lock_is_released(sim):
    db = sim.connect()
    pipe, lock = db.pipeline(), db.lock(NAME)
    async with lock:
        put = pipe.put(KEY, 1)
    async with lock:  # somebody else may have held it in between
        with pytest.raises(ddb.BadRequest, match="after its release, so nothing was sent"):
            await pipe.send()
        assert put.error.definite and await db.get(KEY) is None
        pipe.put(KEY, 2)
        await pipe.send()
        read = pipe.get(KEY)
    await pipe.send()
    assert read.result.value == 2


@pytest.mark.parametrize("write", [lambda task: task.put(KEY, 2), lambda task: task.delete(KEY)])
@simulated()
async def test_a_task_fails_if_its_write_would_be_sent_after_its_lock_is_released(sim, write):
    db = sim.connect()
    queue = db.queue("q")
    await db.put(KEY, 1)
    for item in "ab":
        await queue.put(item)
    with pytest.raises(ddb.BadRequest, match="after its release"):
        async with queue.take() as task, db.lock(NAME):
            write(task)
    assert (await db.get(KEY)).value == 1
    async with queue.take() as task:
        async with db.lock(NAME):
            task.enqueue(queue, "c")  # this overwrites nothing
        task.put(KEY, task.value)
    assert ((await db.get(KEY)).value, await queue.get(1)) == ("b", "c")


# ---------------------------------------------------------------- release


async def freeze(sim):
    sim.pause("main", 3)
    await asyncio.sleep(1)


@pytest.mark.parametrize("kind", ["lock", "election", "write_lock"])
@pytest.mark.parametrize(
    "loss", [lose, lambda sim, lock: freeze(sim), lambda sim, lock: sim.connect().delete(lock.key)]
)
@simulated()
async def test_release_reports_a_loss_once(sim, kind, loss):
    lock = getattr(sim.connect(), kind)(NAME, 1)
    await lock.acquire()
    await loss(sim, lock)
    repr(lock)
    with pytest.raises(LockLost, match="was lost before its release"):
        await lock.release()
    await lock.release()
    assert await lock.acquire(0)


@pytest.mark.parametrize("way", ["lost", "held", "check", "lease", "on_lost", "exception", "close", "revoke"])
@simulated()
async def test_release_is_silent_if_the_program_knows_of_the_loss_or_handles_an_exception(sim, way):
    db = sim.connect()
    lock = db.lock(NAME, 1, on_lost=(lambda: None) if way == "on_lost" else None)
    await lock.acquire()
    await {"close": db.close, "revoke": lock.lease.revoke}.get(way, lambda: freeze(sim))()
    if way in ("lost", "held"):
        assert getattr(lock, way) == (way == "lost")
    elif way == "lease":
        assert lock.lease.lost
    elif way == "on_lost":
        await asyncio.sleep(0.1)
    elif way == "check":
        with pytest.raises(LockLost):
            lock.check()
    with pytest.raises(KeyError) if way == "exception" else contextlib.nullcontext():
        try:
            if way == "exception":
                raise KeyError
        finally:
            await lock.release()
    assert not lock.held and await sim.connect().lock(NAME).acquire(3)


@simulated()
async def test_a_lock_stays_lost_although_the_cluster_returns_with_its_lease(sim):
    with pytest.raises(aio.LockLost):
        async with sim.connect().lock(NAME, 2):
            sim.kill(sim.leader, restart_s=3)
            await asyncio.sleep(10)
            assert not sim.leases


@pytest.mark.parametrize("which", [0, 1])
@simulated()
async def test_gathered_writes_stay_guarded_if_a_refusal_cannot_tell_which_nested_lock_was_lost(sim, which):
    async def write_late():
        await asyncio.sleep(1)
        await db.put(KEY, 1)

    db = sim.connect()
    with pytest.raises(LockLost, match="lock '0' or the lock '1'"):
        async with db.lock("0") as outer, db.lock("1") as inner:
            late = asyncio.create_task(write_late())
            await lose(sim, (outer, inner)[which])
            await asyncio.gather(db.put("a", 1), late)
    await asyncio.wait([late])
    assert isinstance(late.exception(), LockLost) and await db.get(KEY) is None
