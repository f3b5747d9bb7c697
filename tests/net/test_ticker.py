"""An idle node ticks seldom, and nothing is late because of it. Whole nodes run on the simulated clock."""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import pytest

from ddb.config import Timing
from ddb.engine.key_expiry import LOOK_EVERY_S
from ddb.engine.lease_expiry import LATE_S
from ddb.net.loop import PAUSE_S
from ddb.net.ticker import AWAKE_S, REST_MAX_S
from ddb.protocol.messages import Append, Message
from ddb.raft import Role
from ddb.tracing.observer import hook
from tests.support.simulated import Simulated, SimulatedPrograms

TIMING = Timing()
SLACK_S = 0.01  # for messages and saves
SEEDS = pytest.mark.parametrize("seed", range(4))


def resting(sim: Simulated) -> set[str]:
    return {name for name in sim.cluster.nodes if sim.cluster.node(name) and sim.node(name)._ticker.is_resting}


def rest(sim: Simulated, seed: int = 0) -> Simulated:
    """Wait until all nodes rest. Each `seed` then stops at another moment between two ticks."""
    sim.settle()
    sim.wait(lambda: resting(sim) == set(sim.cluster.nodes))
    sim.run(1.0 + 0.027 * seed)
    return sim


def idle(seed: int = 0, nodes: int = 3, **plan: Any) -> Simulated:
    return rest(Simulated(nodes, seed, expect=nodes, **plan), seed)


def ticks_of(sim: Simulated, name: str) -> list[float]:
    """A list that gets the time of each further tick of the node `name`."""
    ticks: list[float] = []
    hook(sim.node(name).engine, "tick", before=ticks.append)
    return ticks


def longest_gap_s(moments: list[float]) -> float:
    return max(later - earlier for earlier, later in pairwise(moments))


def ask(sim: Simulated, at: str, **request: Any) -> Any:
    replies: list[Any] = []
    sim.cluster.ask(request, at=at, done=replies.append)
    sim.wait(lambda: replies)
    return replies[0]


@pytest.mark.parametrize("nodes", [1, 3])
def test_an_idle_node_ticks_a_third_as_often(nodes: int) -> None:
    sim = idle(nodes=nodes)
    ticks = [ticks_of(sim, name) for name in sim.cluster.nodes]
    sim.run(10.0)
    assert all(len(one) < 10.0 / TIMING.tick_s / 3 for one in ticks)


def test_nodes_stay_awake_under_a_stream_of_reads_and_go_idle_afterwards() -> None:
    sim = idle()
    end_at = sim.clock.now + 2 * REST_MAX_S
    while sim.clock.now < end_at:
        ask(sim, sim.leader, op="get", key="k")
    assert not resting(sim)
    sim.run(3 * AWAKE_S)
    assert resting(sim) == set(sim.cluster.nodes)


@pytest.mark.slow
@pytest.mark.parametrize("election_timeout_s", [0.15, 0.75, 10.0])
def test_idle_sleep_is_never_mistaken_for_a_process_pause_and_does_not_delay_heartbeats(
    election_timeout_s: float,
) -> None:
    timing = Timing.of(election_timeout_s)
    sim = idle(timing=timing)
    ticks = [ticks_of(sim, name) for name in sim.cluster.nodes]
    heartbeats: list[float] = []
    leader = sim.node(sim.leader)
    follower = sim.raft(sim.followers[0]).id

    def sent(message: Message) -> None:
        if type(message) is Append and message.dst == follower:
            heartbeats.append(leader.loop.now())

    hook(leader.cluster.peers, "send", before=sent)
    sim.run(5.0)
    assert max(map(longest_gap_s, ticks)) < REST_MAX_S + SLACK_S < min(PAUSE_S, LATE_S)
    assert longest_gap_s(heartbeats) < timing.heartbeat_s + timing.tick_s


def test_a_node_with_a_long_tick_interval_never_enters_idle_mode() -> None:
    sim = Simulated(3, timing=Timing(tick_s=0.05, heartbeat_s=0.3))
    sim.settle()
    sim.run(3.0)
    assert not resting(sim)


@pytest.mark.slow
@SEEDS
def test_a_write_wakes_all_nodes_and_they_rest_again(seed: int) -> None:
    sim = idle(seed)
    ticks = ticks_of(sim, sim.leader)
    assert sim.put(sim.leader)["ok"]
    sim.run(TIMING.tick_s)
    assert ticks and not resting(sim)
    sim.wait(lambda: len(resting(sim)) == 3, within_s=3 * AWAKE_S)


@pytest.mark.slow
@SEEDS
def test_a_resting_follower_begins_an_election_within_a_tick_of_the_leaders_death(seed: int) -> None:
    sim = idle(seed)
    raft = sim.raft(sim.followers[0])
    pre_vote_id = raft._pre_vote_id
    sim.cluster.kill(sim.leader, power=False, restart_s=60.0)
    sim.wait(lambda: raft.leader is None)
    sim.wait(lambda: raft._pre_vote_id != pre_vote_id, within_s=TIMING.tick_s)


@pytest.mark.slow
@SEEDS
@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_resting_follower_notices_a_frozen_leader_within_a_tick_of_its_timeout(election: str, seed: int) -> None:
    sim = idle(seed, election=election)
    sim.pause(sim.leader, 60.0)
    sim.run(SLACK_S)
    name = min(sim.followers, key=lambda name: sim.raft(name).election.due_at - sim.node(name).loop.now())
    raft = sim.raft(name)
    pre_vote_id = raft._pre_vote_id
    due_in_s = raft.election.due_at - sim.node(name).loop.now()
    sim.wait(lambda: raft._pre_vote_id != pre_vote_id, within_s=due_in_s + TIMING.tick_s)


@pytest.mark.slow
@SEEDS
def test_a_resting_leader_that_is_cut_off_steps_down_in_time(seed: int) -> None:
    sim = idle(seed)
    raft = sim.raft(sim.leader)
    sim.cut_off(sim.leader)
    sim.wait(lambda: raft.role is not Role.LEADER, within_s=TIMING.election_timeout_s + TIMING.tick_s + SLACK_S)


@pytest.mark.slow
@SEEDS
def test_a_lease_in_an_idle_cluster_ends_in_time(seed: int) -> None:
    sim = idle(seed)
    leases = sim.node(sim.leader).engine.replica.machine.leases
    assert ask(sim, sim.leader, op="lease_grant", ttl=5)["ok"]
    sim.run(2.0)
    assert sim.leader not in resting(sim)
    sim.wait(lambda: not leases.ttl_ms, within_s=3.0 + 2 * TIMING.tick_s + SLACK_S)
    rest(sim)


@pytest.mark.slow
@SEEDS
def test_a_key_in_an_idle_cluster_ends_in_time(seed: int) -> None:
    sim = idle(seed)
    store = sim.node(sim.leader).engine.store
    assert ask(sim, sim.leader, op="put", key="k", value=1, ttl=3)["ok"]
    assert store.row("k") is not None
    leader = sim.leader
    ticks = ticks_of(sim, leader)
    sim.wait(lambda: store.row("k") is None, within_s=3.0 + LOOK_EVERY_S + TIMING.tick_s + SLACK_S)
    assert longest_gap_s(ticks) < TIMING.tick_s + SLACK_S
    rest(sim)


def test_a_request_that_waits_keeps_its_node_awake() -> None:
    sim = idle()
    follower = sim.followers[0]
    sim.cluster.network.block([(follower, sim.leader)])  # it still hears the leader's heartbeats
    ticks = ticks_of(sim, follower)
    ask(sim, follower, op="get", key="k", timeout=2)
    assert ticks[-1] - ticks[0] > 1.9
    assert longest_gap_s(ticks) < TIMING.tick_s + SLACK_S


def test_a_node_with_a_watcher_stays_awake() -> None:
    with SimulatedPrograms() as sim:
        rest(sim)

        async def watch() -> None:
            async with sim.connect() as db:
                async for _ in await db.watch("k"):
                    pass

        sim.start(watch())
        sim.run(3.0)
        watched = {name for name in sim.cluster.nodes if sim.node(name).service.watchers.count}
        assert watched and resting(sim) == set(sim.cluster.nodes) - watched
