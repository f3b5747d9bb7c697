"""When keys end, on simulated time."""

import asyncio

import pytest

from ddb.config import CheckpointPolicy
from tests.support.simulated import CALM, SimulatedPrograms


async def ends_after_s(sim, db, key):
    began_at = sim.now
    while await db.get(key, timeout_s=60) is not None:
        await asyncio.sleep(0.1)
    return sim.now - began_at


def test_a_key_expires_on_time_and_nothing_is_logged_once_no_ttls_remain():
    with SimulatedPrograms(timing=CALM) as sim:

        async def main():
            async with sim.connect(*sim.followers, discover=False) as db, db.watch("k") as watch:
                await db.put("k", 1, ttl_s=3)
                await asyncio.sleep(1.7)
                assert (await db.get("k", read="stale")).ttl_s == pytest.approx(1.3, abs=0.25)
                assert 1.2 < await ends_after_s(sim, db, "k") < 1.7
                put, delete = await anext(watch), await anext(watch)
                assert (put.ttl_s, put.reason) == (pytest.approx(3, abs=0.25), None)
                assert (delete.kind, delete.reason) == ("delete", "expired")
                await db.put("deleted", 1, ttl_s=60)
                rev = (await db.delete("deleted")).rev
                await asyncio.sleep(5)
                assert (await db.scan()).rev == rev

        sim.play(main())


@pytest.mark.slow
def test_a_rolling_restart_delays_the_expiry_of_a_key_by_only_seconds():
    with SimulatedPrograms(timing=CALM) as sim:

        async def main():
            async with sim.connect(timeout_s=30) as db:
                ends_at = sim.now + 604_800
                await db.put("k", 1, ttl_s=604_800)
                await asyncio.sleep(20)
                for node in sim.cluster.nodes:
                    sim.kill(node, restart_s=1)
                    await asyncio.sleep(4)
                for node in sim.cluster.nodes:
                    reply = await db.call({"op": "get", "key": "k"}, at=sim.address(node))
                    assert 0 <= reply["ttl"] - (ends_at - sim.now) < 1.5

        sim.play(main())


def test_expiry_clock_entries_do_not_push_changes_out_of_the_history():
    with SimulatedPrograms(1, timing=CALM, policy=CheckpointPolicy(retain_entries=3)) as sim:

        async def main():
            async with sim.connect(timeout_s=30) as db:
                for number in range(5):
                    await db.put("k", number, ttl_s=3600)
                    await asyncio.sleep(4)
                    await db.snapshot()
                    if number == 3:
                        sim.kill("n1", restart_s=0.1)
                        await asyncio.sleep(3)
                assert [change.value for change in await db.history()] == [2, 3, 4]

        sim.play(main())


def test_leader_changes_do_not_delay_the_expiry_of_a_key():
    with SimulatedPrograms(timing=CALM) as sim:

        async def main():
            async with sim.connect() as db:
                began_at = sim.now
                await db.put("k", 1, ttl_s=12)
                for _ in range(12):
                    await db.transfer()
                    await asyncio.sleep(0.7)
                await ends_after_s(sim, db, "k")
                assert 12 < sim.now - began_at < 13

        sim.play(main())


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_full_cluster_restart_delays_expiry_by_at_most_about_the_downtime(has_snapshot):
    with SimulatedPrograms(timing=CALM) as sim:

        async def main():
            async with sim.connect() as db:
                began_at = sim.now
                await db.put("k", 1, ttl_s=20)
                await asyncio.sleep(15.5)
                for node in sim.cluster.nodes if has_snapshot else ():
                    await db.snapshot(at=sim.address(node))
                for node in sim.cluster.nodes:
                    sim.kill(node, power=True, restart_s=3)
                    sim.cluster.hosts[node].wall_ahead_ms += 10**9
                stopped_at = sim.now
                await asyncio.sleep(3)
                await sim.until(lambda: sim.cluster.leader)
                unled_s = sim.now - stopped_at
                await ends_after_s(sim, db, "k")
                assert 20 < sim.now - began_at < 20 + unled_s + 1.5

        sim.play(main())


def test_a_new_leader_applies_earlier_clock_entries_before_accepting_a_write_with_a_ttl():
    """The followers save the old leader's last reading, but have not applied it when they are elected."""
    with SimulatedPrograms(timing=CALM) as sim:

        async def main():
            async with sim.connect(*sim.followers, discover=False, exactly_once=True, timeout_s=30) as db:
                await db.put("warm", 1)
                old = sim.leader
                for name in sim.followers:  # as if the leader had restarted, and they had not
                    sim.node(name).engine.replica.clock._base_ms += 100_000
                sim.cluster.network.block([(name, old) for name in sim.followers])
                sent_at = sim.now
                sim.cluster.ask({"op": "put", "key": "k", "value": 1, "ttl": 20}, at=old)
                await asyncio.sleep(0.05)
                sim.kill(old)
                await db.put("other", 1, ttl_s=1)
                await ends_after_s(sim, db, "k")
                assert 20 < sim.now - sent_at < 25

        sim.play(main())


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_the_ttl_of_a_replaced_value_in_the_history_keeps_counting_down_across_a_restart(has_snapshot):
    with SimulatedPrograms(1, timing=CALM) as sim:

        async def main():
            async with sim.connect(timeout_s=30) as db:

                async def left_s():
                    reply = await db.call({"op": "history", "from": rev, "previous": True})
                    return [change["previous"]["ttl"] for change in reply["changes"]]

                ends_at = sim.now + 100
                await db.put("long", 1, ttl_s=100)
                await db.put("short", 1, ttl_s=15)
                if has_snapshot:
                    await db.snapshot()
                await asyncio.sleep(0.8)
                rev = (await db.put("long", "for ever")).rev
                await db.delete("short")
                await asyncio.sleep(10)
                sim.cluster.hosts["n1"].wall_ahead_ms += 10**9  # the leader that saw the change needs no time of day
                assert (await left_s())[0] == pytest.approx(ends_at - sim.now, abs=0.2)
                sim.cluster.hosts["n1"].wall_ahead_ms -= 10**9
                if has_snapshot:
                    await db.snapshot()
                sim.kill("n1", restart_s=10)
                await asyncio.sleep(12)
                assert await left_s() == [pytest.approx(ends_at - sim.now, abs=0.2), 0.001]

        sim.play(main())
