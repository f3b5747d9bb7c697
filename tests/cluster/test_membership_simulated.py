"""Members that come, go and are removed, as their clients see it: whole nodes on the simulated clock."""

from __future__ import annotations

import random

import pytest

from tests.support.healthy import Healthy
from tests.support.proving import size


@pytest.mark.proof
@pytest.mark.parametrize("asked", ["a voter", "a spare"])
def test_the_removal_of_the_leader_is_confirmed_though_its_commit_overtakes_the_reply(asked: str) -> None:
    """The leader has two connections to each member. A member that learns of the removal on one of them closes both."""
    for seed in range(size(12, 300)):
        sim, lot = Healthy(seed, 3 if asked == "a voter" else 4), random.Random(seed)
        sim.run(0.3)  # until the urgent connections are open
        at, removed = sim.learners or sim.follower, sim.node(sim.first).identity.id
        pipe, writer = sim.pipe(at), sim.pipe(sim.first)
        sim.cluster.network.latency_s = lambda src, dst, lot=lot: lot.uniform(0.0, 0.1)
        for step in range(40):
            writer.send({"op": "put", "key": "k", "value": step})
            if step == 20:
                pipe.send({"op": "member_remove", "name": sim.first})
            sim.run(0.01)
        sim.wait(lambda pipe=pipe: pipe.replies)
        assert pipe.replies[0]["ok"], (seed, pipe.replies)
        sim.wait(lambda sim=sim, at=at, rev=pipe.replies[0]["rev"]: sim.raft(at).commit >= rev)
        assert removed in sim.raft(at).config_at(pipe.replies[0]["rev"]).removed


def test_the_removal_of_a_leader_that_dies_first_is_not_confirmed() -> None:
    sim = Healthy()
    sim.cluster.hosts[sim.first].pause()
    pipe = sim.send(sim.follower, op="member_remove", name=sim.first, timeout=2)
    sim.run(0.1)
    sim.kill(sim.first)
    sim.wait(lambda: pipe.replies, 2.0)
    assert pipe.replies[0]["error"] == "timeout" and sim.voters == "n1 n2 n3"
