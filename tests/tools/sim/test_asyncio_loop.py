"""The asyncio event loop of simulated programs, and their sockets."""

import asyncio
import socket

import pytest

from ddb import aio
from ddb.client.transport import aio_connections
from ddb.util import real_time
from tests.support.simulated import SimulatedPrograms


@pytest.fixture
def sim():
    with SimulatedPrograms() as sim:
        yield sim


@pytest.mark.slow
def test_a_paused_holder_loses_its_lock_to_another_program(sim):
    async def hold():
        async with sim.connect() as db, db.lock("printer", ttl_s=5):
            await asyncio.sleep(20)

    async def main():
        holder = sim.start(hold(), on="other")
        await asyncio.sleep(1)
        sim.pause("other", for_s=10)
        began_at = sim.now
        async with sim.connect(exactly_once=True) as db, db.lock("printer"):
            assert 3.9 < sim.now - began_at < 6
        with pytest.raises(aio.LockLost):
            await sim.result(holder)

    sim.play(main())


@pytest.mark.slow
def test_call_latency_is_the_round_trip_plus_transfer_time_on_a_shared_link(sim):
    async def took_s(*calls):
        began_at = sim.now
        await asyncio.gather(*calls)
        return sim.now - began_at

    async def main():
        sim.set_round_trip("main", 0.3)
        async with sim.connect(sim.leader, timeout_s=30) as db:
            await asyncio.gather(*(db.put(key, "😀") for key in "ab"))
            assert await took_s(db.get("a")) == pytest.approx(0.3, abs=0.02)
            sim.line().bytes_per_s = 250_000
            assert await took_s(*(db.put(key, "x" * 100_000) for key in "ab")) == pytest.approx(1.1, abs=0.1)
            assert await took_s(db.get("a")) == pytest.approx(0.7, abs=0.1)

    sim.play(main())


def test_delayed_bytes_arrive_even_after_the_sender_dies(sim):
    async def write():
        db = sim.connect(sim.leader)
        await db.put("k", "first")
        sim.line("other").hold(0.1)
        await db.put("k", "held")

    async def main():
        async with sim.connect() as db:
            sim.start(write(), on="other")
            await asyncio.sleep(0.05)
            sim.kill("other")
            assert await db.get("k", None) == "first"
            await asyncio.sleep(0.1)
            assert await db.get("k", None) == "held"

    sim.play(main())


@pytest.mark.slow
@pytest.mark.parametrize(("power", "reason"), [(False, "connection refused"), (True, "no answer in time")])
def test_a_killed_node_refuses_connections_and_a_powered_off_node_times_out(sim, power, reason):
    async def main():
        sim.kill("n1", power)
        async with sim.connect("n1") as db:
            with pytest.raises(aio.Unreachable, match=reason):
                await db.get("k")

    sim.play(main())


def test_after_a_pause_input_is_handled_before_timers(sim):
    async def main():
        async with sim.connect(sim.leader) as db:
            await db.put("k", 1)
            sim.set_round_trip("main", 0.2)
            sim.clock.after(0.01, None, sim.pause, "main", 3.0)
            assert (await db.incr("k", timeout_s=0.5)).value == 2

    sim.play(main())


def test_an_error_that_asyncio_would_log_fails_the_test():
    with pytest.raises(AssertionError, match="ZeroDivisionError"), SimulatedPrograms(1) as sim:
        sim.loop().call_soon(lambda: 1 / 0)
        sim.run(0.1)


def test_the_real_time_and_socket_modules_are_restored_after_a_simulation():
    with SimulatedPrograms(1):
        assert aio_connections.time is not real_time
    assert (aio_connections.time, aio_connections.socket) == (real_time, socket)
