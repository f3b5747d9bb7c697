"""A flood of large requests slows down the clients that send it, and a pause costs nobody a lease."""

import asyncio
import random

import pytest

from ddb import aio
from ddb.config import Bounds
from ddb.protocol.request_size import SMALL_ROWS
from ddb.tools.sim import overload
from ddb.tools.sim.overload import BULK, REQUESTS
from ddb.tools.sim.run import Options, run
from tests.support.proving import SEED, few, size
from tests.support.simulated import CALM, SimulatedPrograms

KEY = 'a/"b"\\🌊'
LARGE_WRITE_S = overload.ROWS * overload.WRITE_ROW_S
LARGE_READ_S = (overload.ROWS - SMALL_ROWS) * overload.READ_ROW_S


def waits_during_flood(kind, role, seed=1):
    """Hold a lock and a claim beside the flood. Returns the longest time of each small request."""
    waits_s = {}

    async def main():
        at = sim.leader if role == "leader" else sim.followers[0]
        term = sim.raft(at).term
        small = [{"op": "put", "key": KEY, "value": 1}, {"op": "get", "key": KEY}, {"op": "scan", "prefix": "a/"}]
        small.append({"op": "txn", "then": small[:]})
        async with sim.connect() as db:
            await db.queue(KEY).put(1)
            async with db.lock(KEY, ttl_s=10) as lock, db.queue(KEY).take(ttl_s=10) as task:
                flood = sim.cluster.overload(REQUESTS[kind], at)
                end_at = sim.now + 11
                await asyncio.sleep(2)
                while sim.now < end_at:
                    for request in small:
                        began_at = sim.now
                        await db.call(request, at=sim.address(at))
                        waits_s[request["op"]] = max(waits_s.get(request["op"], 0), sim.now - began_at)
                        await asyncio.sleep(0.1)
                assert not lock.lost and not task.lost
        await sim.until(lambda: all(flood.served), within_s=15)
        assert sim.raft(at).term == term

    with SimulatedPrograms(seed=seed, bounds=Bounds(batch_cost_max=overload.ROWS)) as sim:
        sim.play(main())
    return waits_s


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize("role", few(["leader", "follower"]))
@pytest.mark.parametrize("kind", REQUESTS)
def test_a_request_flood_does_not_expire_locks_or_starve_small_requests(kind, role):
    one_s = LARGE_READ_S if "scan" in kind else LARGE_WRITE_S
    waits_s = waits_during_flood(kind, role)
    assert max(waits_s.values()) < 3 * one_s, waits_s


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("seed", range(SEED, SEED + size(1, 100)))
def test_a_random_request_flood_does_not_expire_locks(seed):
    rng = random.Random(seed)
    waits_s = waits_during_flood(rng.choice(list(REQUESTS)), rng.choice(["leader", "follower"]), seed)
    assert max(waits_s.values()) < overload.CLIENTS * LARGE_WRITE_S / 3


@pytest.mark.release
def test_the_simulator_combines_overload_with_other_faults():
    result = run(Options(seed=1, faults=("overload", "kill", "pause", "transfer")))
    assert result.violation is None and result.events["fault: overload"]


@pytest.mark.slow
def test_a_client_keeps_its_lock_while_running_many_large_scans():
    async def scan(db):
        while True:
            await db.call(REQUESTS["scan"], timeout_s=60)

    async def main():
        sim.cluster.overload(REQUESTS["scan"], "n1").stop()
        async with sim.connect() as db, db.lock(KEY, ttl_s=3) as lock:
            await db.call(REQUESTS["batch"])
            scans = [asyncio.create_task(scan(db)) for _ in range(64)]
            await asyncio.sleep(6)
            assert not lock.lost
            for one in scans:
                one.cancel()

    with SimulatedPrograms(1) as sim:
        sim.play(main())


def test_a_read_that_times_out_at_a_busy_leader_fails_with_overloaded_instead_of_no_leader():
    async def main():
        async with sim.connect() as db:
            await db.get(KEY)
            sim.cluster.overload(REQUESTS["stale scan"], "n1")
            await asyncio.sleep(5)
            with pytest.raises(aio.Overloaded):
                await db.call({"op": "scan", "prefix": BULK}, timeout_s=1.3)

    with SimulatedPrograms(1) as sim:
        sim.play(main())


@pytest.mark.parametrize(
    ("frozen", "call"),
    [("leader", "get"), *[("followers", call) for call in ("get", "scan", "keepalive", "put")]],
)
def test_an_idle_cluster_without_a_majority_is_not_called_busy(frozen, call):
    async def main():
        at = sim.followers[0] if frozen == "leader" else sim.leader
        async with sim.connect(at, discover=False) as db:
            lease = await db.lease(60)
            await db.put(KEY, 1)
            assert await db.get(KEY) is not None  # so this node has applied it
            for name in [sim.leader] if frozen == "leader" else sim.followers:
                sim.pause(name, 5)
            for _ in range(Bounds().batches_in_flight_max if call == "put" else 0):  # the next write must queue
                sim.cluster.ask({"op": "put", "key": "other", "value": 1}, at=at)
                await asyncio.sleep(0.05)
            calls = {
                "get": lambda: db.get(KEY, timeout_s=0.25),
                "scan": lambda: db.scan(KEY, timeout_s=0.25),
                "keepalive": lambda: db.lease_keepalive(lease.id, timeout_s=0.25),
                "put": lambda: db.put(KEY, 2, timeout_s=0.25),
            }
            with pytest.raises(aio.NoLeader):
                await calls[call]()
            assert (await db.get(KEY, read="stale")).value == 1

    with SimulatedPrograms() as sim:
        sim.play(main())


def test_a_worker_completes_its_item_after_both_it_and_the_only_node_were_paused():
    async def work():
        async with sim.connect() as db:
            queue = db.queue(KEY, attempts_max=1)
            await queue.put(1)
            async with queue.take(ttl_s=10) as task:
                task.put("done", True)
                sim.clock.after(1, None, sim.pause, "n1", 13)
                sim.clock.after(1, None, sim.pause, "main", 14.5)
                await asyncio.sleep(2)
            return (await db.get("done")).value

    with SimulatedPrograms(1, timing=CALM) as sim:
        assert sim.play(work()) is True
