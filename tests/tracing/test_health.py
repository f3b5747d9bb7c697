"""The samples of a node's health."""

from __future__ import annotations

import pytest

from tests.support.simulated import Simulated


def test_a_sample_tells_how_long_each_member_takes_to_answer() -> None:
    sim = Simulated(3)
    sim.settle()
    node = sim.node(sim.leader)
    sim.cluster.hosts[sim.leader].happens(node.service.health.begin, ())
    sim.wait(lambda: len(node.service.health.samples) == 1)
    (sample,) = node.service.health.samples
    sim.wait(lambda: sample["latency_ms"].keys() == set(sim.followers))
    assert all(0 < took_ms < 1000 for took_ms in sample["latency_ms"].values())


@pytest.mark.slow
def test_the_request_rate_counts_requests_only_at_the_receiving_node_and_excludes_polling() -> None:
    sim = Simulated(3)
    sim.settle()
    names = [sim.leader, *sim.followers]
    healths = [sim.node(name).service.health for name in names]
    for name, health in zip(names, healths, strict=True):
        sim.cluster.hosts[name].happens(health.begin, ())
    sim.wait(lambda: all(health.samples for health in healths))
    for _ in range(4):
        sim.put(names[1])
    sim.cluster.ask({"op": "queue_put", "queue": "q", "value": 1}, at=names[1], done=lambda reply: None)
    for op in ("scan", "ping"):
        sim.cluster.ask({"op": op, "id": "live page"}, at=names[1], done=lambda reply: None)
    for op in ("health", "members", "status", "ping", "ready"):
        sim.cluster.ask({"op": op}, at=names[2], done=lambda reply: None)
    sim.wait(lambda: all(len(health.samples) == 3 for health in healths))
    rates = [[sample["requests_per_s"] for sample in health.samples] for health in healths]
    first, second, _ = healths[1].samples
    between_s = (second["at"] - first["at"]) / 1000  # a simulated timer first fires at a random time
    assert rates == [[None, 0, 0], [None, pytest.approx(5 / between_s, rel=0.02), 0], [None, 0, 0]]
