"""These tests count the costs of a request on simulated time, so that a few per cent can't hide in noise.

Three nodes serve one asyncio client that waits for each reply. Their heartbeats and ticks meanwhile count, too. The
simulator stands in for the event loop, the sockets and the disk, so only `bench/` shows what those cost.

Bulk operations run on one node that has just restarted, so that their rows are only in the snapshot file. Their costs
are per 1,000 keys or items, and include the next checkpoint.
"""

import asyncio
import sys
from collections import Counter
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

import ddb
from ddb.tracing.observer import hook
from tests.support.proving import few
from tests.support.simulated import CALM, SimulatedPrograms

RECORDED = {
    "put": {"calls in nodes": 545, "calls in the client": 87, "peer messages": 4.3, "fsyncs": 3},
    "get": {"calls in nodes": 258, "calls in the client": 78, "peer messages": 4, "fsyncs": 0},
    "item": {"calls in nodes": 2358, "calls in the client": 515, "peer messages": 12.8, "fsyncs": 8.9},
}
TOLERANCE = 0.05
REQUESTS = 100
BULK = 2000
EXPIRING = 16_000  # so many that the deletions fall behind, and a count has to wait for them
HOUR_S = 3600
KEY = 'a/"b"\\🌊'
VALUE = {"text": '"\\😀', "number": 10**30}
PACKAGE = Path(ddb.__file__).parent


async def put(db):
    await db.put(KEY, VALUE)


async def get(db):
    assert (await db.get(KEY)).value == VALUE


async def item(db):
    queue = db.queue(KEY)
    await queue.put(VALUE)
    async with queue.take() as task:
        assert task.value == VALUE


@cache
def is_product(filename):
    path = Path(filename)
    return path.is_relative_to(PACKAGE) and not path.is_relative_to(PACKAGE / "tools")


def is_checking(frame):
    """Whether the simulator's checks of invariants have made this call."""
    while frame is not None and is_product(frame.f_code.co_filename):
        frame = frame.f_back
    return frame is not None and frame.f_code.co_filename.endswith(("invariants.py", "watchers.py", "cluster.py"))


@contextmanager
def counting(counts):
    def on_event(frame, event, function):
        code = frame.f_code
        if event == "c_call" and function.__name__ == "execute" and not is_checking(frame):
            counts["SQL statements"] += 1
        if event != "call" or code.co_filename == hook.__code__.co_filename:
            return
        if is_product(code.co_filename) and not is_checking(frame):
            counts["calls in the client" if asyncio._get_running_loop() else "calls in nodes"] += 1

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield
    finally:
        sys.setprofile(previous)


def costs_of(work):
    counts = Counter()

    async def repeat(count):
        for _ in range(count):
            await work(db)

    with SimulatedPrograms() as sim:
        db = sim.connect(sim.leader)
        sim.play(put(db))
        sim.run(1.0)
        sim.play(repeat(10))
        for name in sim.cluster.nodes:
            hook(sim.node(name).cluster.peers, "send", before=lambda _: counts.update(["peer messages"]))
            hook(sim.cluster.hosts[name].disk, "fdatasync", before=lambda _: counts.update(["fsyncs"]))
        with counting(counts):
            sim.play(repeat(REQUESTS))
    return {name: counts[name] / REQUESTS for name in RECORDED[work.__name__]}


@pytest.mark.parametrize("work", few([put, get, item]))
def test_the_cost_of_a_request_matches_the_recorded_baseline(work):
    """If a count has grown, spare the request that work. If it has fallen, record the gain, so that it lasts."""
    assert costs_of(work) == pytest.approx(RECORDED[work.__name__], rel=TOLERANCE)


# Each bulk operation prepares its data, yields the number of keys or items, and then does the work that counts.


async def put_keys(db, numbers=range(BULK), **options):
    puts = [{"op": "put", "key": f"{KEY}{number:05}", "value": VALUE, **options} for number in numbers]
    await db.call({"op": "txn", "if": {"key": "absent", "exists": False}, "then": puts})


async def new_keys(db):
    yield BULK
    await put_keys(db)


async def new_keys_with_ttl(db):
    await db.put("other", VALUE, ttl_s=HOUR_S)
    yield BULK
    await put_keys(db, ttl=HOUR_S)


async def overwrites(db):
    await put_keys(db, value="earlier")
    yield BULK
    await put_keys(db)


async def overwrites_with_ttl(db):
    await put_keys(db, ttl=HOUR_S)
    yield BULK
    await put_keys(db, ttl=HOUR_S)


async def deletes(db):
    await put_keys(db)
    yield BULK
    await db.call({"op": "batch", "ops": [{"op": "delete", "key": f"{KEY}{number:05}"} for number in range(BULK)]})
    assert await db.count(KEY) == 0


async def delete_range(db):
    await put_keys(db)
    yield BULK
    assert await db.delete_prefix(KEY) == BULK


async def lease_revoke(db):
    lease = (await db.call({"op": "lease_grant", "ttl": HOUR_S}))["lease"]
    await put_keys(db, lease=lease)
    yield BULK
    assert (await db.call({"op": "lease_revoke", "lease": lease}))["deleted"] == BULK


async def wait_until_gone(db, prefix=KEY):
    assert await db.count(prefix)
    while await db.count(prefix):
        await asyncio.sleep(0.2)


async def lease_expiry(db):
    await put_keys(db, lease=(await db.call({"op": "lease_grant", "ttl": 2}))["lease"])
    yield BULK
    await wait_until_gone(db)


async def key_expiry(db):
    for first in range(0, EXPIRING, BULK):
        await put_keys(db, range(first, first + BULK), ttl=2)
    yield EXPIRING
    await wait_until_gone(db)


async def queue_put_all(db):
    yield BULK
    await db.queue(KEY).put_all([VALUE] * BULK)


async def queue_clear(db):
    await db.queue(KEY).put_all([VALUE] * BULK)
    yield BULK
    assert await db.queue(KEY).clear() == BULK


async def queue_delete_range(db):
    await db.queue(KEY).put_all([VALUE] * BULK)
    yield BULK
    assert await db.delete_prefix(db.queue(KEY).prefix + "item/") == BULK


async def queue_delays_end(db):
    await db.queue(KEY).put_all([VALUE] * BULK, delay_s=2)
    yield BULK
    await wait_until_gone(db, db.queue(KEY).prefix + "later/")


async def queue_promote(db):
    await db.queue(KEY).put_all([VALUE] * BULK, delay_s=HOUR_S)
    yield BULK
    assert await db.queue(KEY).promote() == BULK


RECORDED_IN_BULK = {
    new_keys: {"calls in nodes": 22_600, "SQL statements": 51.5},
    new_keys_with_ttl: {"calls in nodes": 30_400, "SQL statements": 44.5},
    overwrites: {"calls in nodes": 27_500, "SQL statements": 53.5},
    overwrites_with_ttl: {"calls in nodes": 36_500, "SQL statements": 48.5},
    deletes: {"calls in nodes": 36_600, "SQL statements": 1044},
    delete_range: {"calls in nodes": 21_500, "SQL statements": 50},
    lease_revoke: {"calls in nodes": 23_400, "SQL statements": 78},
    lease_expiry: {"calls in nodes": 27_000, "SQL statements": 104.5},
    key_expiry: {"calls in nodes": 34_200, "SQL statements": 1022},
    queue_put_all: {"calls in nodes": 43_400, "SQL statements": 1030},
    queue_clear: {"calls in nodes": 51_900, "SQL statements": 1047},
    queue_delete_range: {"calls in nodes": 30_500, "SQL statements": 44.5},
    queue_delays_end: {"calls in nodes": 122_400, "SQL statements": 3083},
    queue_promote: {"calls in nodes": 107_900, "SQL statements": 2068},
}


def bulk_costs_of(work):
    counts = Counter()

    async def step():
        size = await anext(steps, None)
        await db.call({"op": "snapshot"})
        return size

    with SimulatedPrograms(1, timing=CALM) as sim:
        db = sim.connect(timeout_s=60)
        steps = work(db)
        sim.play(db.put("other", VALUE))
        size = sim.play(step())
        sim.kill(sim.leader, restart_s=0.1)
        sim.play(db.count())
        with counting(counts):
            sim.play(step())
    return {name: 1000 * counts[name] / size for name in ("calls in nodes", "SQL statements")}


@pytest.mark.ci_cases(4)
@pytest.mark.parametrize("work", few(RECORDED_IN_BULK))
def test_the_cost_of_a_bulk_operation_matches_the_recorded_baseline(work):
    assert bulk_costs_of(work) == pytest.approx(RECORDED_IN_BULK[work], rel=TOLERANCE)
