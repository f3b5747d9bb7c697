"""How long a cluster takes to form, to replace its leader and to stop. Whole nodes run on the simulated clock, so a
busy machine changes nothing.

tests/cluster/ does the same to real processes, without a stopwatch. `python -m bench.compare` times a real failover.
"""

from __future__ import annotations

from collections.abc import Callable
from unittest import mock

import pytest

from ddb.tools.sim.disk import SimDisk
from tests.support.proving import few, size
from tests.support.simulated import Simulated

pytestmark = [
    pytest.mark.proof,
    pytest.mark.parametrize("election", few(["bully", "raft"])),
    pytest.mark.parametrize("seed", range(size(1, 20))),
]


def three(election: str, seed: int) -> Simulated:
    """Three nodes that agree, and have taken a write."""
    sim = Simulated(3, seed, expect=3, election=election)
    sim.settle()
    assert sim.put(sim.leader)["ok"]
    sim.settle()
    return sim


def pause_s(sim: Simulated, depose: Callable[[str], object]) -> float:
    """The time from `depose(leader)` until another leader has acknowledged a write."""
    old, began_s = sim.leader, sim.clock.now
    depose(old)
    sim.wait(lambda: sim.cluster.leader not in (None, old))
    assert sim.put(sim.leader)["ok"]
    return sim.clock.now - began_s


def stop_s(sim: Simulated, name: str) -> float:
    """The time that the node `name` takes to end after SIGTERM."""
    sim.cluster.terminate(name, restart_s=60.0)
    return sim.wait(lambda: sim.cluster.node(name) is None)


def test_five_nodes_given_nothing_but_the_registry_form_a_cluster_within_five_seconds(election: str, seed: int) -> None:
    sim = Simulated(5, seed, election=election)
    assert sim.wait(lambda: sim.voters == "n1 n2 n3 n4 n5") < 5.0


def test_after_the_leader_is_killed_a_write_succeeds_within_half_a_second(election: str, seed: int) -> None:
    sim = three(election, seed)
    assert pause_s(sim, lambda leader: sim.cluster.kill(leader, power=False, restart_s=60.0)) < 0.5


def test_after_the_leader_freezes_a_write_succeeds_within_two_seconds(election: str, seed: int) -> None:
    sim = three(election, seed)
    assert pause_s(sim, lambda leader: sim.cluster.hosts[leader].pause()) < 2.0


def test_a_follower_stops_waiting_for_a_frozen_leader_within_two_seconds(election: str, seed: int) -> None:
    sim, replies = three(election, seed), list[object]()
    follower = sim.followers[0]
    sim.cluster.hosts[sim.leader].pause()
    with mock.patch("ddb.client.transport.timeouts.READ_ATTEMPT_S", 60.0):
        sim.cluster.ask({"op": "members"}, at=follower, timeout_s=60.0, done=replies.append)
    assert sim.wait(lambda: replies) < 2.0 and isinstance(replies[0], dict)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_node_that_is_cut_off_stops_reporting_progress_within_a_second(election: str, seed: int, role: str) -> None:
    sim = three(election, seed)
    alone = sim.leader if role == "leader" else sim.followers[0]
    others = [name for name in sim.cluster.nodes if name != alone]
    sim.cluster.network.block([link for other in others for link in ((alone, other), (other, alone))])
    sim.run(1.0)
    with mock.patch.object(sim.node(alone).service.watchers, "tick") as tick:
        sim.run(15.0)
    assert not tick.called


@pytest.mark.slow
def test_writes_take_under_100_ms_while_the_leader_shuts_down(election: str, seed: int) -> None:
    sim = three(election, seed)
    old, follower = sim.leader, sim.followers[0]
    sim.cluster.terminate(old, restart_s=60.0)
    while sim.cluster.node(old) is not None:
        began_s = sim.clock.now
        assert sim.put(follower)["ok"]
        assert sim.clock.now - began_s < 0.1
    assert sim.leader != old


def test_after_a_transfer_a_write_succeeds_within_200_ms(election: str, seed: int) -> None:
    sim = three(election, seed)
    assert pause_s(sim, lambda leader: sim.cluster.ask({"op": "transfer", "to": sim.followers[0]}, at=leader)) < 0.2


@pytest.mark.slow
def test_after_the_leaders_disk_fills_up_a_write_succeeds_within_three_seconds(election: str, seed: int) -> None:
    sim = three(election, seed)

    def keep_full(disk: SimDisk) -> None:
        """Another program takes all the room that the node frees."""
        disk.room_bytes = 0
        sim.clock.after(0.001, None, keep_full, disk)

    def fill(leader: str) -> None:
        sim.cluster.ask({"op": "put", "key": "much", "value": "x" * (2 << 20)}, at=leader)  # more than it has reserved
        keep_full(sim.cluster.hosts[leader].disk)

    assert pause_s(sim, fill) < 3.0


def test_a_follower_the_leader_and_the_last_node_each_exit_within_two_seconds_of_sigterm(
    election: str, seed: int
) -> None:
    sim = three(election, seed)
    follower, last = sim.followers
    for name in (follower, sim.leader, last):
        assert stop_s(sim, name) < 2.0, name


def test_a_node_that_has_no_cluster_yet_shuts_down_within_two_seconds(election: str, seed: int) -> None:
    sim = Simulated(1, seed, expect=3, election=election)
    sim.run(1.0)
    assert stop_s(sim, "n1") < 2.0
