"""Views on simulated time: how old they are while nodes fail, and how soon they are current again."""

from __future__ import annotations

import asyncio
import itertools

import pytest

from ddb import aio
from ddb.client.aio.views import view_follower
from ddb.config import CheckpointPolicy
from tests.support.simulated import CALM, SimulatedPrograms

P = 'v"\\😀/'


def watched_node(sim: SimulatedPrograms, view: aio.View) -> str:
    return view._follower._feed._stream.handshake._address.partition(":")[0]


def test_a_view_fails_over_from_a_partitioned_follower_and_reports_its_age_meanwhile() -> None:
    async def main() -> None:
        async with sim.connect(*sim.followers, discover=False) as db, db.view(P) as view:
            await asyncio.sleep(1)
            writer = sim.connect(sim.leader, discover=False)
            sim.cut_off(watched_node(sim, view))
            await writer.put(P + "k", 1)
            written_at = sim.now
            while P + "k" not in view:
                assert sim.now - written_at <= min(view.age_s, 6)
                await asyncio.sleep(0.05)
            assert sim.now - written_at > 1

    with SimulatedPrograms(timing=CALM, replace_after_s=600) as sim:
        sim.play(main())


@pytest.mark.slow
def test_during_an_outage_a_view_keeps_its_data_and_its_age_increases() -> None:
    async def main() -> None:
        async with sim.connect() as db:
            await db.put(P + "k", 1)
            view = await db.view(P)
            for n in range(30):
                await db.put("other", n)
                await asyncio.sleep(0.13)
                assert view.age_s < 2
            for node in sim.cluster.nodes:
                sim.kill(node, restart_s=20)
            assert not await view.wait(wait_s=10)
            assert view == {P + "k": 1} and 10 <= view.age_s < 12
            with pytest.raises(aio.Unreachable):
                await db.view(P)
            await sim.until(lambda: view.age_s < 2, within_s=10)
            await db.put(P + "k", 2)
            assert await view.wait(wait_s=1) and view == {P + "k": 2}

    with SimulatedPrograms(timing=CALM, replace_after_s=600) as sim:
        sim.play(main())


@pytest.mark.slow
def test_a_view_reloads_if_the_history_was_compacted_past_its_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    async def write() -> None:
        async with sim.connect() as db:
            for n in itertools.count():
                await db.batch([{"op": "put", "key": f"{P}{i}", "value": n} for i in range(5)])
                await asyncio.sleep(0.03)

    async def main() -> None:
        sim.set_round_trip("main", 0.05)
        async with sim.connect() as db, db.view(P) as view:
            await asyncio.sleep(1)
            before = view[P + "0"]
            links = [link for node in sim.cluster.nodes for link in (("main", node), (node, "main"))]
            sim.cluster.network.block(links)
            await asyncio.sleep(8)
            sim.cluster.network.unblock(links)
            with pytest.raises(aio.Compacted):
                await db.history(prefix=P, from_rev=view.rev + 1)
            while view[P + "0"] < before + 300:
                assert await view.wait(wait_s=15) and len(view) == 5 and len(set(view.values())) == 1

    monkeypatch.setattr(view_follower, "SCAN_LIMIT_MAX", 2)
    with SimulatedPrograms(timing=CALM, policy=CheckpointPolicy(entries=40, retain_entries=30)) as sim:
        sim.start(write(), on="writer")
        sim.play(main())


def test_two_wait_loops_both_see_the_latest_change_even_if_one_is_busy() -> None:
    async def follow(view: aio.View, busy_s: float) -> list[int]:
        seen = []
        while await view.wait():
            seen.append(view[P])
            await asyncio.sleep(busy_s)
        return seen

    async def main() -> None:
        async with sim.connect() as db, db.view(P) as view:
            loops = asyncio.gather(follow(view, 0), follow(view, 2))
            for n in range(3):
                await db.put(P, n)
                await asyncio.sleep(0.5)
            await asyncio.sleep(3)
        assert await loops == [[0, 1, 2], [0, 2]]

    with SimulatedPrograms(timing=CALM) as sim:
        sim.play(main())
