"""A leader that dies, is cut off or hands over, and who leads next: whole nodes on the simulated clock."""

from __future__ import annotations

import pytest

from ddb.raft import Raft
from ddb.tools.admin.cluster_status import View, status_lines
from tests.support.healthy import Healthy, Writes
from tests.support.partitions import SHAPES
from tests.support.proving import few


def test_a_leader_cut_off_from_the_rest_answers_neither_a_write_nor_a_linearizable_read() -> None:
    sim = Healthy()
    old = sim.first
    assert sim.ask(old, op="put", key="k", value="before")["ok"]
    sim.cut_off(old)
    written, read = (sim.send(old, op=op, key="k", value="lost?", timeout=5) for op in ("put", "get"))
    new = sim.next_leader(old)
    assert sim.ask(new, op="put", key="k", value="after")["ok"]
    # The old one knows no better yet, or has just found out. Either way it must not answer from what it has.
    for request in ({"op": "put", "key": "k", "value": "wrong"}, {"op": "get", "key": "k"}):
        assert sim.ask(old, **request, timeout=0.5)["error"] in ("no_leader", "timeout")
    stale = sim.ask(old, op="get", key="k", read="stale")
    assert stale["value"] == "before" and stale["lag"] > 0
    assert sim.ask(new, op="get", key="k")["value"] == "after"
    sim.cluster.network.unblock([link for link in sim.links if old in link])
    sim.wait(lambda: written.replies and read.replies)
    sim.settle()
    assert read.replies[0].get("value") != "before", "it has missed what was acknowledged while it waited"
    final = {sim.ask(name, op="get", key="k")["value"] for name in sim.running}
    assert final == {"lost?"} if written.replies[0]["ok"] else final in ({"after"}, {"lost?"})


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("nodes", "election"), few([(3, "raft"), (5, "bully")]))
def test_a_majority_keeps_serving_and_no_data_is_lost_in_any_partition_shape(nodes: int, election: str) -> None:
    sim = Healthy(nodes=nodes, election=election)
    writes = Writes(sim, every_s=0.25)
    for shape in SHAPES:
        cut = shape(sim.leader, sim.followers)
        links = [(way.src, way.dst) for way in cut.ways]
        sim.cluster.network.block(links)
        sim.run(1.0)
        if cut.well:
            writes.go_on(3)
        sim.cluster.network.unblock(links)
        sim.settle()
    writes.check()


def test_with_equal_logs_the_surviving_node_with_the_highest_name_wins_the_election() -> None:
    sim = Healthy(nodes=5)
    for _ in range(2):
        sim.run(0.3)
        sim.kill(sim.first)
        assert sim.next_leader(sim.first) == max(sim.running)
        sim.start(sim.first)
        sim.settle()


@pytest.mark.parametrize("election", ["bully", "raft"])
@pytest.mark.parametrize("seed", few(range(1, 7)))
def test_a_node_that_is_still_applying_its_log_is_not_counted_on_and_does_not_lead(
    monkeypatch: pytest.MonkeyPatch, election: str, seed: int
) -> None:
    sim = Healthy(election=election, seed=seed)
    leader, (ready, slow) = sim.leader, sorted(sim.followers)
    sim.fill(20)
    sim.run(2.0)
    sim.kill(slow)
    monkeypatch.setattr(Raft, "has_more", property(lambda raft: raft.name != slow and raft.commit > raft._last_applied))
    sim.start(slow)
    sim.run(3.0)
    status = sim.ask(leader, op="status")
    assert status["survives"] == 0 and [one["name"] for one in status["members"] if one["catching_up"]] == [slow]
    views = [View(name, name, sim.ask(name, op="status")) for name in sim.running]
    assert [line.split()[0] for line in status_lines(views) if "follower, catching up" in line] == [slow]
    sim.kill(leader)
    assert sim.next_leader(leader) == ready
    monkeypatch.undo()
    sim.start(leader)
    sim.wait(lambda: sim.node(ready).service.status.survives() == 1)


def test_a_node_with_the_highest_name_but_an_older_log_neither_wins_nor_blocks_an_election() -> None:
    sim = Healthy()
    sim.kill("n3")
    leader = sim.next_leader("n3")
    sim.fill(20)
    term = sim.raft(leader).term
    sim.kill(leader)
    sim.start("n3")  # in the very moment of an election, behind everybody
    assert sim.next_leader(leader) != "n3"
    assert sim.put(sim.leader)["ok"]
    sim.start(leader)
    sim.settle()
    assert sim.raft(sim.leader).term - term <= 5
    assert sim.ask("n3", op="count")["count"] == 21


@pytest.mark.parametrize("wiped", [True, False])
def test_without_its_registry_a_cluster_reads_writes_and_fails_over(wiped: bool) -> None:
    sim = Healthy()
    id, old = sim.config.cluster, sim.first
    assert sim.put(old, "before")["ok"]
    newcomer = sim.join()
    sim.kill("registry", old, newcomer)
    sim.cluster.wipe(newcomer)
    if wiped:
        sim.cluster.wipe("registry")
    assert sim.insist(sim.follower, op="put", key="during", value=2)["ok"]
    assert [sim.ask(sim.other, op="get", key=key)["value"] for key in ("before", "during")] == [1, 2]
    sim.start(old)
    assert sim.insist(old, op="get", key="during")["value"] == 2
    # A node without a cluster comes at the same time as the registry. It must not be granted one of its own.
    sim.start("registry", newcomer)
    sim.settle()
    sim.run(0.5)
    listed = sim.ask("registry", op="nodes")
    assert listed["cluster"] == id and {node["name"] for node in listed["nodes"]} == {"n1", "n2", "n3", "n4"}
    assert {node.identity.cluster_id for node in sim.cluster.running} == {id}
    assert sim.ask(newcomer, op="get", key="during")["value"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_transfer_under_load_loses_nothing(election: str) -> None:
    sim = Healthy(election=election)
    writes = Writes(sim, every_s=0.01)
    for _ in range(3):
        target = sim.followers[0]
        reply = sim.ask(sim.leader, op="transfer", to=target)
        assert (reply["name"], reply["leader"]) == (target, sim.node(target).identity.address)
        writes.go_on()
        assert sim.leader == target
    writes.check()
    assert all(reply["ok"] for reply in writes.replies)
