"""Workers empty a queue whose backlog has filled the disks."""

import asyncio
import contextlib
from dataclasses import replace
from unittest import mock

import pytest

import ddb
from ddb import errors
from ddb.config import CheckpointPolicy, NodeSettings
from ddb.protocol.messages import FreeSpace
from tests.support.simulated_tests import simulated
from tests.support.small_disks import small

__all__ = ["small"]

NAME = 'a/"b"\\🌊'
VALUE = ['"\\😀\0', 10**30, None, "x" * 4000]
BALLAST_BYTES = 256 << 10
ITEMS = 200
PLAN = {"policy": CheckpointPolicy(retain_bytes=10_000, versions_bytes=5000)}  # or dropping these would make the room


@pytest.fixture(autouse=True)
def to_scale(monkeypatch):
    def settings(**given):
        return replace(NodeSettings(**given), ballast_bytes=BALLAST_BYTES)

    monkeypatch.setattr("ddb.tools.sim.cluster.NodeSettings", settings)
    monkeypatch.setattr("ddb.engine.checkpoint_schedule.CHANGED_BYTES_MIN", BALLAST_BYTES // 16)
    monkeypatch.setattr("ddb.storage.log.RESERVE_BYTES", BALLAST_BYTES // 32)
    monkeypatch.setattr("ddb.storage.checkpoint_writer.UNUSED_PAGES_MIN", 2)


def space(sim):
    return sim.node(sim.leader).engine.replica.state.space_for_writes


async def fill(sim, names=None):
    """Put items until the disks of `names` stay full. Returns how many there are."""
    queue = sim.connect().queue(NAME)
    await queue.put_all([VALUE] * ITEMS)
    await asyncio.sleep(1)
    for name in names or sim.cluster.nodes:
        await sim.connect().call({"op": "snapshot"}, at=f"{name}:8050")
        sim.cluster.hosts[name].disk.room_bytes = 0
    while space(sim) is FreeSpace.EVERYTHING:
        with pytest.raises(errors.ReadOnly):
            while True:
                await queue.put(VALUE)
                await asyncio.sleep(0.1)
        await asyncio.sleep(4)
    return await queue.size()


async def work(sim, result):
    """Be a new worker. Returns the type of the error with which a take ends it."""
    db = sim.connect()
    while True:
        task = None
        try:
            async with db.queue(NAME, attempts_max=1).take(0) as task:
                task.put(f"result/{NAME}{task.number}", result)
                task.enqueue(db.queue("next"), task.number)
        except errors.DdbError as error:
            assert task is None, "a completion was refused"
            return type(error)


async def work_off(sim, count):
    assert await asyncio.gather(*[work(sim, VALUE[:3]) for _ in range(4)]) == [errors.NotInTime] * 4
    db = sim.connect()
    assert (await db.count("result/"), await db.queue("next").size()) == (count, count)
    await sim.until(lambda: space(sim) is FreeSpace.EVERYTHING)
    await db.queue(NAME).put(VALUE)


@pytest.mark.slow
@simulated(**PLAN)
async def test_new_workers_empty_the_backlog_of_a_node_that_has_restarted(sim):
    count = await fill(sim)
    sim.kill("n1", restart_s=1)
    await asyncio.sleep(3)
    await work_off(sim, count)


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("full", [slice(3), slice(2), slice(1, 3)], ids=["all", "leader", "followers"])
@simulated(3, **PLAN)
async def test_new_workers_empty_the_backlog_of_a_cluster(sim, full):
    await work_off(sim, await fill(sim, [sim.leader, *sim.followers][full]))


@pytest.mark.release
@simulated(**PLAN)
async def test_results_larger_than_their_items_block_new_takes_but_not_completions_or_deletions(sim):
    count = await fill(sim)
    assert await asyncio.gather(*[work(sim, VALUE * 3) for _ in range(2)]) == [errors.ReadOnly] * 2
    db = sim.connect()
    done = await db.count("result/")
    assert done > 0 and await db.queue(NAME).size() == count - done
    await db.call({"op": "delete_range", "prefix": "result/"})
    await db.queue("next").clear()
    await asyncio.sleep(4)
    await work_off(sim, count - done)


@pytest.mark.slow
@simulated(**PLAN)
async def test_a_burst_of_large_results_leaves_room_for_deletions(sim):
    await fill(sim)
    await asyncio.gather(*[work(sim, VALUE * 8) for _ in range(20)], return_exceptions=True)
    db = sim.connect()
    assert await db.count("result/") > 0 and await db.queue(NAME).clear() > 0
    await sim.until(lambda: space(sim) is FreeSpace.EVERYTHING)


@pytest.mark.release
@simulated(**PLAN)
async def test_repeated_task_failures_and_refused_locks_do_not_use_up_the_disk_reserve(sim):
    count = await fill(sim)
    db = sim.connect()
    for _ in range(2 * BALLAST_BYTES // 1000):
        with pytest.raises(ArithmeticError):
            async with db.queue(NAME).take(0):
                raise ArithmeticError("e" * 1000)
        with contextlib.suppress(errors.ReadOnly):
            async with db.lock(NAME):
                pass
        await asyncio.sleep(0.03)
    await work_off(sim, count)


@pytest.mark.slow
@simulated(**PLAN)
async def test_a_refused_completion_does_not_block_the_later_writes_of_its_session(sim):
    await fill(sim)
    db = sim.connect()
    client = (await db.call({"op": "session_open"}))["client"]
    mine = {"queue": NAME, "lease": (await db.call({"op": "lease_grant", "ttl": 60}))["lease"]}
    await db.call({"op": "queue_take", **mine})
    then = [{"op": "queue_complete", "number": 1, **mine}, {"op": "put", "key": NAME, "value": VALUE * 20}]
    writes = [{"op": "txn", "then": then}, {"op": "queue_take", **mine}]
    numbered = [{**write, "client": client, "seq": seq} for seq, write in enumerate(writes, 1)]
    refused, taken = await db._connections.call_many(numbered, 5.0)
    assert isinstance(refused, errors.ReadOnly) and taken["number"] == 2
    assert (await db.call({"op": "queue_release", **mine}))["released"] == 2


@pytest.mark.release
@pytest.mark.parametrize("nodes", [1, 3])
def test_workers_drain_a_backlog_that_filled_a_real_disk(small, nodes):
    one, _ = small(nodes, 40 << 20)
    address = one.leader().address
    with ddb.connect(address) as db, pytest.raises(errors.ReadOnly):
        while True:
            count = db.queue(NAME).put_all([VALUE * 5] * 5)
    with ddb.connect(address) as db:
        for _ in range(count):
            with db.queue(NAME, attempts_max=1).take(0) as task:
                task.put(f"result/{task.number}", VALUE[:3])
        assert (db.queue(NAME).size(), db.count("result/")) == (0, count)
    one.wait(lambda: one.leader().ask(op="put", key="k", value=1)["ok"], what="writes go on")


@pytest.mark.slow
@simulated(**PLAN)
async def test_deletions_work_after_another_program_uses_up_the_space_that_workers_freed(sim):
    db = sim.connect()
    await db.queue(NAME).put_all(range(2000))
    await db.call({"op": "snapshot"})

    async def keep_filling():
        while True:
            sim.cluster.hosts["n1"].disk.room_bytes = 0
            await asyncio.sleep(0.2)

    filler = asyncio.create_task(keep_filling())
    with pytest.raises(errors.ReadOnly, match="delete keys"):
        while True:
            async with db.queue(NAME).take(0):
                await asyncio.sleep(0.05)
    await asyncio.sleep(30)
    assert await db.queue(NAME).clear() > 0
    filler.cancel()


@simulated(**PLAN)
async def test_a_node_survives_a_failed_free_space_check_while_its_directory_is_being_moved(sim):
    db = sim.connect()
    await db.queue(NAME).put(VALUE)
    with mock.patch.object(sim.cluster.hosts["n1"].disk, "free_bytes", side_effect=FileNotFoundError) as looked:
        await asyncio.sleep(0.5)
        assert await db.queue(NAME).put(VALUE) == 2
    assert looked.call_count > 1


@pytest.mark.release
@simulated(**PLAN)
async def test_tracebacks_from_before_the_disk_was_full_do_not_stop_the_workers(sim):
    db = sim.connect()
    lease = (await db.call({"op": "lease_grant", "ttl": 600}))["lease"]
    await db.queue(NAME).put_all(range(ITEMS))
    for _ in range(ITEMS):
        await db.call({"op": "queue_take", "queue": NAME, "lease": lease})
    for number in range(1, ITEMS + 1):
        await db.call({"op": "queue_give_back", "queue": NAME, "lease": lease, "number": number, "traceback": VALUE[3]})
    await work_off(sim, await fill(sim))
