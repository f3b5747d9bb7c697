"""A new client with `fail_fast` takes the nodes' word for an outage, on simulated time."""

import asyncio
import itertools

import pytest

from ddb import aio
from ddb.replica.replica_state import ReplicaState
from tests.support.outages import lose, recovery
from tests.support.proving import few
from tests.support.simulated import CALM, SimulatedPrograms

KEY = 'a/"b"\\🌊'
VALUE = ['"\\', 10**30, "😀"]
WAYS = ["survivor first", "survivor last", "survivor alone", "registry", "no discovery"]


@pytest.fixture
def sim():
    with SimulatedPrograms(timing=CALM, replace_after_s=600.0) as sim:
        sim.play(fill(sim))
        yield sim


async def fill(sim):
    async with sim.connect() as db:
        await db.put(KEY, VALUE)
    await asyncio.sleep(1)


def connect(sim, way, node, **options):
    others = [name for name in sim.cluster.nodes if name != node]
    if way == "registry":
        return aio.connect(registry="registry:8080", fail_fast=True, **options)
    nodes = {"survivor first": [node, *others], "survivor alone": [node]}.get(way, [*others, node])
    return sim.connect(*nodes, fail_fast=True, discover=way != "no discovery", **options)


@pytest.mark.parametrize(("fault", "way"), few(itertools.product(["killed", "paused", "powered off"], WAYS), 7))
@pytest.mark.parametrize("first", few(["view", "write", "read"]))
def test_a_new_client_knows_of_an_old_outage(sim, fault, way, first):
    async def main():
        survivor = sim.followers[-1]
        lose(sim, 30, fault)
        await asyncio.sleep(10)
        began_at = sim.now
        async with connect(sim, way, survivor, exactly_once=True) as db:
            if first == "view":
                assert await db.view("a/", read="stale") == {KEY: VALUE}
            with pytest.raises(aio.NoLeader, match=r"for (9|1\d) s.*fail_fast.*Only 1 of 3 nodes") as caught:
                await (db.get(KEY) if first == "read" else db.incr("n"))
            assert caught.value.definite and sim.now - began_at < (0.3 if fault == "killed" else 1.5)
            await recovery(sim)
            await asyncio.sleep(2)
            assert await db.incr("n") == 1

    sim.play(main())


@pytest.mark.parametrize("timeout_s", [0.3, 0.5, 1])
@pytest.mark.parametrize("repeat", [False, True])
def test_a_write_whose_time_ends_during_the_survey_fails_definitely(sim, timeout_s, repeat):
    async def main():
        survivor = sim.followers[-1]
        lose(sim, 30, "paused")
        await asyncio.sleep(10)
        async with connect(sim, "survivor first", survivor, timeout_s=timeout_s) as db:
            with pytest.raises(aio.NoLeader, match="has no leader") as caught:
                await db.put(KEY, 1, repeat=repeat)
            assert caught.value.definite

    sim.play(main())


def test_a_view_takes_its_fallback_immediately_if_the_only_node_has_no_data(sim):
    async def main():
        for name, down_s in zip(sim.cluster.nodes, (1, 60, 60), strict=True):
            sim.kill(name, power=True, restart_s=down_s)
        await asyncio.sleep(11)
        began_at = sim.now
        async with sim.connect(fail_fast=True, timeout_s=20) as db:
            assert await db.view("a/", read="stale", fallback={KEY: 0}) == {KEY: 0} and sim.now - began_at < 1.5

    sim.play(main())


@pytest.mark.parametrize("way", few(WAYS[:3]))
@pytest.mark.parametrize("round_trip_s", few([0, 0.5, 0.9]))
def test_an_isolated_node_fails_no_call_even_if_the_majority_is_far_away(sim, way, round_trip_s):
    async def main():
        isolated = sim.followers[0]
        sim.cut_off(isolated)
        await asyncio.sleep(20)
        sim.set_round_trip("main", round_trip_s)
        sim.cluster.network.slow |= {("main", isolated): 0, (isolated, "main"): 0}
        async with connect(sim, way, isolated, timeout_s=30) as db:
            for _ in range(5):
                assert await db.get(KEY, None) == VALUE

    sim.play(main())


@pytest.mark.parametrize("fail_fast", [True, False])
@pytest.mark.parametrize("after_s", few([5, 1.5, 20]))
def test_an_isolated_node_passes_on_a_write_that_cant_be_repeated(sim, after_s, fail_fast):
    async def main():
        isolated = sim.followers[0]
        sim.cut_off(isolated)
        await asyncio.sleep(after_s)
        async with sim.connect(isolated, sim.leader, discover=False, fail_fast=fail_fast) as db:
            assert await db.incr("n") == 1

    sim.play(main())


@pytest.mark.parametrize("fault", few(["paused", "killed", "powered off"]))
@pytest.mark.parametrize("after_s", few([0.9, 0, 0.3, 1.3]))
def test_a_failover_beside_an_isolated_node_fails_no_call(fault, after_s):
    async def main():
        isolated = sim.followers[0]
        sim.cut_off(isolated)
        await asyncio.sleep(20)
        lose(sim, 60, fault, count=1)
        await asyncio.sleep(after_s)
        async with connect(sim, "survivor first", isolated, exactly_once=True) as db:
            assert await db.incr("n") == 1

    with SimulatedPrograms(5, timing=CALM, replace_after_s=600.0) as sim:
        sim.play(main())


def test_a_node_behind_a_load_balancer_does_not_speak_for_the_cluster(sim, monkeypatch):
    async def main():
        isolated = sim.followers[0]
        sim.cut_off(isolated)
        await asyncio.sleep(20)
        # The node knows itself by another address than the one that the client uses.
        monkeypatch.setattr(sim.node(isolated).service._identity, "address", "hidden:8050")
        async with sim.connect(isolated, discover=False, fail_fast=True) as db:
            with pytest.raises(aio.NoLeader) as caught:
                await db.get(KEY, timeout_s=2)
            assert "fail_fast" not in caught.value.message

    sim.play(main())


def test_without_a_report_the_client_finds_out_by_itself(sim, monkeypatch):
    monkeypatch.setattr(ReplicaState, "out_of_touch_s", lambda *_: 0)

    async def main():
        lose(sim, 30)
        await asyncio.sleep(10)
        began_at = sim.now
        async with sim.connect(fail_fast=True) as db:
            with pytest.raises(aio.NoLeader, match="fail_fast"):
                await db.get(KEY)
            assert sim.now - began_at > 3

    sim.play(main())


@pytest.mark.parametrize("is_first_down", [False, True])
def test_a_working_cluster_is_not_surveyed_and_delays_no_call(sim, is_first_down):
    async def main():
        nodes = [*sim.followers, sim.leader]
        if is_first_down:
            sim.kill(nodes[0])
        began_at = sim.now
        async with sim.connect(*nodes, fail_fast=True) as db:
            assert await db.get(KEY, None) == VALUE and sim.now - began_at < 0.02
            await asyncio.sleep(0.3)
            assert not db._monitor._helpers and len(db._cluster.round_trips_s) == 1

    sim.play(main())


def test_closing_the_client_ends_the_survey(sim):
    async def main():
        lose(sim, 30, "paused", count=3)
        async with sim.connect(fail_fast=True) as db:
            with pytest.raises(aio.Unreachable):
                await db.get(KEY, timeout_s=0.3)
        assert len(asyncio.all_tasks()) == 1

    sim.play(main())
