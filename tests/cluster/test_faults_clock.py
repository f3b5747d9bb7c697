"""Clocks that jump and clocks that run at different rates: real processes whose every look at a clock is falsified.

Nothing may depend on what time it is, and nothing that is promised on how fast it passes (skew/sitecustomize.py).
"""

from __future__ import annotations

import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.faulting import LONG, SEED, Clock, cases, judged
from tests.support.harness import Cluster
from tests.support.healthy import Healthy, Writes

Clusters = Callable[..., Cluster]

HOUR_S = 3600.0
FAR_S = (-80 * 365 * 24 * HOUR_S, 100 * 365 * 24 * HOUR_S)  # before 1970, and well past what 32 bits hold
RATES = [0.1, 0.5, 1.0, 2.0, 10.0]


def skewed(some: Cluster) -> dict[str, Clock]:
    """The clocks of a cluster that has not started yet, by the nodes' names."""
    return {node.name: Clock(node) for node in some.nodes}


@pytest.mark.slow
@pytest.mark.parametrize("election", cases("bully", "raft", brief=1))
def test_wall_clocks_that_jump_by_hours_and_decades_break_nothing(
    cluster: Clusters, tmp_path: Path, election: str
) -> None:
    three = cluster(3, start=False, election=election, election_timeout=0.75 if LONG else 3)
    clocks = skewed(three)
    clocks["n1"].order(off_s=FAR_S[0])
    three.start()
    lot = random.Random(SEED)
    elections = []
    with judged(three, tmp_path) as load:
        for off_s in [HOUR_S, -HOUR_S, *FAR_S] * (5 if LONG else 1):
            term = three.leader().status()["term"]
            clocks[lot.choice(three.nodes).name].order(-off_s)
            clocks[three.leader().name].order(off_s)
            load.wait_for(50 if LONG else 10, since_s=time.monotonic())
            elections.append(three.leader().status()["term"] - term)
        for node in three.nodes if LONG else three.followers()[:1]:
            node.restart()  # it reads what was written then
    assert statistics.median(elections) == 0, f"a jump is no reason for an election: {elections}"


def test_wall_clock_jumps_cause_no_election_and_all_nodes_agree_on_entry_timestamps() -> None:
    sim = Healthy()
    writes, term = Writes(sim), sim.raft(sim.first).term
    for off_s in (HOUR_S, -HOUR_S, FAR_S[1] / 2, -FAR_S[1] / 2):
        for name, factor in ((sim.first, 1), (sim.follower, -1)):
            sim.cluster.hosts[name].wall_ahead_ms = int(factor * off_s * 1000)
        writes.go_on()
    writes.check()
    told = [sim.ask(name, op="log", **{"from": 1}, limit=1000)["entries"] for name in sim.running]
    assert told[0] == told[1] == told[2] and sim.raft(sim.leader).term == term


@pytest.mark.slow
@pytest.mark.parametrize("election", ["bully", "raft"])
def test_simulated_clocks_that_run_at_different_rates_break_nothing(election: str) -> None:
    sim, lot = Healthy(election=election), random.Random(SEED)
    writes = Writes(sim)
    for _ in range(2):
        for name in sim.running:
            host, rate = sim.cluster.hosts[name], lot.choice(RATES)
            host.ahead_s += (host.rate - rate) * sim.clock.now  # so that the clock does not jump
            host.rate = rate
        writes.go_on(20)
        sim.settle()
        sim.kill(sim.first)
        writes.go_on()
        sim.start(sim.first)
        sim.settle()
    writes.check()


@pytest.mark.slow
@pytest.mark.parametrize("election", cases("bully", "raft", brief=1))
def test_clocks_that_run_at_different_rates_break_nothing(cluster: Clusters, tmp_path: Path, election: str) -> None:
    three = cluster(3, start=False, election=election)
    clocks = skewed(three)
    three.start()
    lot = random.Random(SEED)
    with judged(three, tmp_path) as load:
        for _ in range(10 if LONG else 1):
            for clock in clocks.values():
                clock.order(lot.uniform(-HOUR_S, HOUR_S), rate=lot.choice(RATES))
            load.wait_for(50 if LONG else 20, since_s=time.monotonic())
            leader = three.leader()
            leader.kill()
            load.wait_for(20, since_s=time.monotonic())
            leader.start()
            three.wait_ready()
