"""Nodes that join, leave, come back and are removed, in a simulated cluster without random faults."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ddb import raft
from ddb.cluster.incarnations import Incarnations
from ddb.cluster.voters import failures_survived
from ddb.config import NodeSettings, Timing
from ddb.engine import engine
from ddb.errors import Forbidden, NoLeader, Overloaded, ShuttingDown
from ddb.node import Node
from ddb.process.operating_system import OperatingSystem
from ddb.protocol.messages import DiskFull, HardState, Leaving, Member
from ddb.replication import Sending
from ddb.tools.sim import cluster
from tests.support.proving import few
from tests.support.simulated import Simulated

SPARSE = Timing(tick_s=0.1, heartbeat_s=0.2)
"""Fewer ticks and heartbeats, for tests that simulate tens of seconds and would spend their time on those."""


def test_a_cluster_still_forms_if_the_bootstrap_reply_from_the_registry_is_lost() -> None:
    sim = Simulated(1)
    requests = sim.registry.service._requests
    bootstrap = requests._may_found
    lost: list[dict[str, Any]] = []

    def lose_the_grant(*arguments: Any) -> dict[str, Any]:
        reply = bootstrap(*arguments)
        if reply["granted"] and not lost:
            lost.append(reply)
            sim.cluster.network.reset("n1", "registry")
        return reply

    requests._may_found = lose_the_grant
    sim.wait(lambda: lost)
    assert sim.node("n1").identity.cluster_id is None, "the reply did not arrive"
    sim.wait(lambda: sim.voters == "n1")


def test_a_node_that_waits_for_others_asks_the_registry_at_a_steady_pace() -> None:
    sim = Simulated(1, expect=2)
    asked: list[float] = []
    requests = sim.registry.service._requests
    bootstrap = requests._may_found
    requests._may_found = lambda *arguments: asked.append(sim.clock.now) or bootstrap(*arguments)
    sim.run(30.0)
    assert 0 < len([at for at in asked if at >= 29.0]) <= 11


def test_a_repeated_change_is_confirmed_only_once_it_is_committed() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.run(1.0)
    followers, change = sim.followers, sim.node(sim.leader).service._administration._change
    for name in followers:
        sim.cluster.hosts[name].pause()
    config, responder = replace(sim.config, secured=True), Mock(reply_by=1e6)
    sim.cluster.hosts[sim.leader].busy = 0.0  # so that the first change is not put off
    sim.cluster.hosts[sim.leader].happens(change, (config, responder))
    with pytest.raises(Overloaded, match="in progress; try again"):
        change(config, responder)
    for name in followers:
        sim.cluster.hosts[name].resume()
    sim.wait(lambda: responder.reply.called)
    change(config, again := Mock())
    assert again.reply.call_args == responder.reply.call_args


def test_a_node_rejected_by_its_peers_returns_a_no_leader_error_instead_of_hanging(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulated(1)
    sim.wait(lambda: sim.cluster.leader)
    monkeypatch.setattr(sim.node("n1").cluster, "may_take_part", lambda now: False)
    sim.raft("n1").resign()
    for request in ({"op": "put", "key": "k", "value": 1}, {"op": "get", "key": "k"}):
        replies = list[Any]()
        sim.cluster.ask({**request, "timeout": 0.3}, at="n1", done=replies.append)
        sim.wait(lambda replies=replies: replies)
        assert isinstance(replies[0], NoLeader)


@pytest.mark.slow
def test_a_second_node_whose_disk_hangs_does_not_get_a_vote() -> None:
    sim = Simulated(2, timing=SPARSE)
    sim.wait(lambda: sim.cluster.leader and sim.learners)
    leader, learner = sim.leader, sim.learners
    sim.cluster.hosts[learner].fsync_s = 1e9
    for _ in range(30):
        assert sim.put(leader)["ok"]
        sim.run(0.5)
    assert sim.voters == leader
    sim.cluster.hosts[learner].fsync_s = 0.001
    sim.cluster.kill(learner, power=False, restart_s=0.1)
    sim.wait(lambda: sim.voters == "n1 n2")


def test_a_leader_with_a_hung_disk_transfers_leadership_before_its_write_backlog_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(raft, "UNSAVED_BATCHES_MAX", 20)
    monkeypatch.setattr(engine, "UNSAVED_BATCHES_MAX", 20)
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.run(1.0)
    leader, follower = sim.leader, sim.followers[0]
    sim.cluster.hosts[leader].fsync_s = 1e9
    for _ in range(30):
        assert sim.put(follower)["ok"]
    assert sim.leader != leader


@pytest.mark.slow
def test_healthy_members_count_as_alive_between_infrequent_heartbeats() -> None:
    sim = Simulated(3, timing=replace(Timing.of(10.0), tick_s=0.1))
    sim.wait(lambda: sim.voters == "n1 n2 n3", 120.0)
    sim.run(5.0)
    for _ in range(20):
        sim.run(0.5)
        leader = sim.node(sim.leader)
        autopilot = leader.cluster.autopilot
        assert failures_survived(sim.config, leader.identity.id, autopilot.health(), autopilot.timeouts) == 1


def test_a_stopping_leader_transfers_leadership_to_a_responsive_member() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.run(1.0)
    leader = sim.leader
    frozen, successor = sorted({"n1", "n2", "n3"} - {leader}, reverse=True)
    sim.cluster.hosts[frozen].pause()
    # The answer to a departure before the leader's last start comes late.
    sim.node(leader).cluster.received(
        Leaving(sim.node(successor).identity.id, sim.node(leader).identity.id, may_go=True)
    )
    sim.cluster.terminate(leader, restart_s=60.0)
    assert sim.wait(lambda: sim.cluster.leader == successor) < 0.5


@pytest.mark.slow
def test_a_leader_that_leaves_hands_over_to_a_member_that_has_applied_the_log() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    leader = sim.leader
    successor, busy = sorted({"n1", "n2", "n3"} - {leader})
    sim.cluster.kill(busy, power=False, restart_s=0.5)
    sim.wait(lambda: sim.cluster.node(busy) is None)
    sim.wait(lambda: sim.cluster.node(busy))
    sim.node(busy).engine.replica.digests.answer = lambda question: None  # as if it still applied the log
    sim.run(2.0)
    progress = sim.node(leader).engine.replica.raft.progress[sim.node(successor).identity.id]
    answer, sim.node(successor).engine.replica.digests.answer = (
        sim.node(successor).engine.replica.digests.answer,
        lambda question: None,
    )
    progress.has_applied = False
    sim.cluster.terminate(leader, restart_s=60.0)
    sim.run(2.5)
    assert sim.leader == leader, "it waits until the first of them has applied the log"
    sim.node(successor).engine.replica.digests.answer = answer
    assert sim.wait(lambda: sim.cluster.leader == successor) < 1.0


@pytest.mark.slow
def test_a_node_that_was_started_by_mistake_never_votes_and_is_forgotten() -> None:
    sim = Simulated(3, timing=SPARSE)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.cluster.join()
    sim.wait(lambda: sim.learners == "n4")
    sim.run(5.0)
    assert sim.voters == "n1 n2 n3"
    sim.cluster.kill("n4", power=False, restart_s=1e9)
    sim.wait(lambda: not sim.learners, 40.0)
    assert sim.config.removed == ()


def test_removing_a_node_also_bans_its_machine_unless_another_node_shares_its_certificate() -> None:
    sim = Simulated(3, timing=SPARSE)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    node, raft = sim.node(sim.followers[0]), sim.raft(sim.leader)
    former = Member(f"{node.identity.id}+1", "former", "nowhere:1", voter=False)
    for id in (former.id, node.identity.id):
        sim.run(1.0)
        raft.change(raft.config.with_member(former), 0)
        sim.run(1.0)
        sim.cluster.ask({"op": "member_remove", "name": id})
        sim.wait(lambda id=id: sim.config.member(id) is None)  # type: ignore[misc]
        sim.run(1.0)
        refused = [
            sim.node(sim.leader).cluster.removals.is_removed(other)
            for other in (former.id, node.identity.id, f"{node.identity.id}+2")
        ]
        assert refused == [True, id == node.identity.id, id == node.identity.id]


def test_members_of_one_name_are_told_apart_by_id_and_address() -> None:
    sim = Simulated(1)
    sim.wait(lambda: sim.voters == "n1")
    sim.run(1.0)
    raft, replies = sim.raft("n1"), list[Any]()
    a, b = (Member(id, "twin", f"{id}:1", voter=False) for id in "ab")
    raft.change(raft.config.with_member(a).with_member(b), 0)
    sim.cluster.ask({"op": "member_remove", "name": "twin"}, done=replies.append)
    sim.wait(lambda: replies)
    assert "Several members are called 'twin': a at a:1 and b at b:1. Specify an id instead." in str(replies[0])


def test_manually_promoting_a_spare_is_refused_if_it_adds_no_fault_tolerance() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.cluster.join()
    sim.wait(lambda: sim.learners == "n4")
    sim.run(1.0)
    replies: list[Any] = []
    sim.cluster.ask({"op": "member_promote", "name": "n4"}, done=replies.append)
    sim.wait(lambda: replies)
    assert "4 voters tolerate no more failures than 3" in str(replies[0])


def test_a_joining_node_that_advertises_a_wrong_address_triggers_a_status_warning(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sim = Simulated(1)
    sim.wait(lambda: sim.voters == "n1")
    monkeypatch.setattr(cluster, "NodeSettings", partial(NodeSettings, advertise="operator:1"))
    sim.cluster.join()
    sim.wait(lambda: sim.node("n1").service.status.warnings())
    assert sim.node("n1").service.status.warnings() == [
        "Node n2 can't join: it can't be reached at operator:1 (Connection refused). If that address is wrong, "
        "restart the node with the correct --advertise. Otherwise, open TCP port 1 in its host's firewall."
    ]


def test_a_node_that_refuses_the_leader_is_named_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(incarnations: Incarnations, request: dict[str, Any], source: str) -> None:
        if request["name"] == "n1":
            raise ShuttingDown("The data of this node is outdated.")

    sim = Simulated(1)
    sim.wait(lambda: sim.voters == "n1")
    monkeypatch.setattr(Incarnations, "check", refuse)
    sim.cluster.join()
    sim.wait(lambda: sim.node("n1").service.status.warnings())
    (warning,) = sim.node("n1").service.status.warnings()
    assert warning.startswith("Node n2 at ")
    assert warning.endswith(" is rejecting connections from this node: The data of this node is outdated.")


def test_a_second_node_becomes_a_voter_after_ten_seconds_and_a_third_immediately() -> None:
    sim = Simulated(1)
    sim.wait(lambda: sim.voters == "n1")
    sim.cluster.join()
    assert 9.9 < sim.wait(lambda: sim.voters == "n1 n2", 20.0) < 11.0
    sim.cluster.join()
    assert sim.wait(lambda: sim.voters == "n1 n2 n3") < 1.0


def test_three_nodes_that_start_together_vote_within_a_second() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.registry.service.cluster)
    assert sim.wait(lambda: sim.voters == "n1 n2 n3") < 1.0


@pytest.mark.slow
def test_a_cluster_forgets_dead_voters_and_takes_them_back_as_learners() -> None:
    sim = Simulated(5, timing=SPARSE)
    sim.wait(lambda: sim.voters == "n1 n2 n3 n4 n5")
    dead = [name for name in sim.cluster.nodes if name != sim.cluster.leader][:2]
    for name in dead:
        sim.cluster.hosts[name].pause()
    sim.wait(lambda: len(sim.voters.split()) == 3, 10.0)
    sim.run(40.0)
    assert not sim.learners, "a process that is stopped does not end its connections, and yet it is not there"
    sim.cluster.hosts[dead[0]].resume()
    sim.wait(lambda: sim.learners == dead[0])
    sim.cluster.hosts[dead[1]].resume()
    sim.wait(lambda: sim.voters == "n1 n2 n3 n4 n5")


def test_a_newcomer_is_taken_in_by_a_leader_that_cannot_reach_the_registry() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    leader = sim.leader
    sim.cluster.network.block([(leader, "registry"), ("registry", leader)])
    sim.wait(lambda: leader not in [node.name for node in sim.registry.service.nodes.values()])
    sim.cluster.join()
    sim.wait(lambda: sim.learners == "n4", 2.0)
    assert sim.cluster.leader == leader


def test_the_latest_address_advertised_by_a_member_overrides_a_stale_registry_entry() -> None:
    sim = Simulated(3, registry_ttl_s=3600.0)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    leader = sim.leader
    moved = next(sim.node(name) for name in sim.cluster.nodes if name != leader)
    sim.cluster.network.block([(moved.identity.name, "registry")])
    nodes = sim.registry.service.nodes
    nodes[moved.identity.id] = replace(nodes[moved.identity.id], address="elsewhere:1", given_at=0.0)
    discovery = sim.node(leader).cluster.contacts.discovery
    assert discovery is not None
    discovery.register()
    sim.run(1.0)
    assert sim.node(leader).engine.replica.state.reaches(moved.identity.id)
    assert moved.engine.replica.raft.hears_leader(moved.loop.now())


@pytest.mark.slow
@pytest.mark.parametrize("nodes, down, mistakes", [(1, 0, 1), (3, 0, 4), (3, 1, 2)])
@pytest.mark.parametrize("pause_s", few([0.0, 3.0]))
def test_stopping_recently_added_voters_returns_the_cluster_to_its_original_size(
    monkeypatch: pytest.MonkeyPatch, nodes: int, down: int, mistakes: int, pause_s: float
) -> None:
    monkeypatch.setattr(cluster, "JOINING_MAX", mistakes)
    sim = Simulated(nodes, replace_after_s=1000.0, timing=SPARSE)
    sim.wait(lambda: len(sim.voters.split()) == nodes)
    for name in [name for name in sim.cluster.nodes if name != sim.cluster.leader][:down]:
        sim.cluster.kill(name, power=False, restart_s=1e9)
    for _ in range(mistakes):
        sim.cluster.join()
    sim.wait(lambda: len(sim.voters.split()) == nodes + mistakes, 30.0)
    for number in range(mistakes):
        sim.cluster.terminate(f"n{nodes + 1 + number}", restart_s=1e9)
        sim.run(pause_s)
    sim.run(3.0)
    assert len(sim.voters.split()) == nodes
    assert sim.node(sim.leader).engine.replica.raft.has_committed_in_term


@pytest.mark.slow
@pytest.mark.parametrize("order", few(["n1 n2 n3", "n3 n2 n1", "n2 n3 n1"]))
def test_three_voters_stopped_one_by_one_remain_voters_and_any_two_can_restart_the_cluster(order: str) -> None:
    sim = Simulated(3, timing=SPARSE)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    for name in order.split():
        sim.run(10.0)
        assert all(len(node.engine.replica.raft.config.voters) == 3 for node in sim.cluster.running)
        sim.cluster.terminate(name, restart_s=1e9)
    sim.wait(lambda: not sim.cluster.running)
    for name in order.split()[:2]:
        sim.cluster.hosts[name].start()
    sim.wait(lambda: sim.cluster.leader)
    assert sim.put(sim.leader)["ok"]


def test_stopping_a_recently_added_leader_leaves_the_original_node_as_the_only_voter() -> None:
    sim = Simulated(1)
    sim.wait(lambda: sim.voters == "n1")
    sim.cluster.join()
    sim.wait(lambda: sim.voters == "n1 n2", 20.0)
    sim.cluster.ask({"op": "transfer", "to": "n2"})
    sim.wait(lambda: sim.cluster.leader == "n2")
    sim.cluster.terminate("n2", restart_s=1e9)
    sim.wait(lambda: sim.cluster.leader == "n1" and sim.voters == "n1", 2.0)


@pytest.mark.slow
def test_a_rolling_restart_of_three_nodes_changes_no_member() -> None:
    sim = Simulated(3, timing=SPARSE)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.run(1.0)
    index = sim.node("n1").engine.replica.raft.config_index
    for name in ("n1", "n2", "n3"):
        sim.cluster.terminate(name, restart_s=0.5)
        assert sim.wait(lambda name=name: sim.cluster.node(name) is None) < 1.0
        sim.wait(lambda name=name: sim.cluster.node(name) and sim.cluster.leader)
        sim.run(2.0)
    assert {node.engine.replica.raft.config_index for node in sim.cluster.running} == {index}


def test_a_member_that_is_far_behind_or_has_a_full_disk_does_not_count_as_able_to_take_over() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.run(1.0)
    leader = sim.node(sim.leader)
    follower, other = (id for id in leader.engine.replica.raft.config.voters if id != leader.identity.id)

    def survives() -> Any:
        replies: list[Any] = []
        sim.cluster.ask({"op": "status"}, at=leader.identity.name, done=replies.append)
        sim.wait(lambda: replies)
        return replies[0]["survives"]

    assert survives() == 1
    leader.engine.replica.step(DiskFull(follower, leader.identity.id, 0), leader.loop.now())
    assert survives() == 0
    sim.wait(lambda: survives() == 1)
    leader.engine.replica.raft.progress[other].sending = Sending.SNAPSHOT
    assert survives() == 0


def test_a_whole_cluster_that_stops_keeps_its_voters() -> None:
    sim = Simulated(3)
    sim.wait(lambda: sim.voters == "n1 n2 n3")
    sim.run(1.0)
    names = sorted(sim.cluster.nodes, key=lambda name: name == sim.cluster.leader)
    for name in names:
        sim.cluster.terminate(name, restart_s=5.0 if name != names[0] else 1e9)
        sim.run(0.05)
    assert sim.wait(lambda: not sim.cluster.running) < 1.5
    sim.wait(lambda: sim.cluster.leader)
    assert sim.voters == "n1 n2 n3"


# --- nodes that nobody has heard of yet introduce themselves


def test_a_node_that_is_no_member_yet_contacts_all_nodes_that_the_registry_knows() -> None:
    """The leader that was about to add it may have died."""
    sim = Simulated(3, timing=SPARSE)
    sim.settle()
    leader, followers = sim.leader, sim.followers
    sim.cluster.join()
    sim.wait(lambda: sim.cluster.node("n4") and sim.node("n4").identity.cluster_id)
    node = sim.node("n4")
    sim.cluster.kill(leader, power=False, restart_s=40.0)
    assert {sim.node(name).identity.id for name in followers} <= node.cluster.peers._outbound.keys()
    sim.wait(lambda: node.engine.replica.raft.config.member(node.identity.id))
    assert sim.cluster.node(leader) is None


def test_an_isolated_member_contacts_newly_registered_nodes() -> None:
    """All members that it knows may have been replaced."""
    sim = Simulated(3)
    sim.settle()
    away = sim.followers[0]
    sim.cut_off(away)
    sim.cluster.network.block([("n4", away)])  # otherwise the new node would contact it
    sim.cluster.join()
    sim.wait(lambda: sim.cluster.node("n4") and sim.node("n4").identity.id in sim.node(away).cluster.peers._outbound)
    assert sim.raft(away).config.member(sim.node("n4").identity.id) is None


def test_a_leader_exits_after_committing_its_own_removal_even_if_it_is_partitioned() -> None:
    sim = Simulated(3)
    sim.settle()
    name, node, raft = sim.leader, sim.node(sim.leader), sim.raft(sim.leader)
    sim.wait(lambda: raft.config_index <= raft.commit)
    node.engine.replica.writes.change(
        raft.config.without(node.identity.id), Mock(done=False, reply_by=float("inf")), node.loop.now()
    )
    sim.wait(lambda: raft.config_index <= raft.commit)
    sim.cut_off(name)
    sim.wait(lambda: sim.cluster.node(name) is not node, 5.0)


@pytest.mark.slow
def test_a_newcomer_cannot_tell_the_members_that_they_were_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(incarnations: Incarnations, request: dict[str, Any], source: str) -> None:
        if incarnations._name == "n4":
            raise Forbidden("You were removed.")

    sim = Simulated(3)
    sim.settle()
    monkeypatch.setattr(Incarnations, "check", refuse)
    nodes = sim.cluster.running
    sim.cluster.join()
    sim.wait(lambda: all(node.cluster.peers.refusals() for node in nodes))
    sim.run(2.0)
    assert [node for node in sim.cluster.running if node.identity.name != "n4"] == nodes


class OtherTime(OperatingSystem):
    """The real operating system, with another time of day."""

    def __init__(self, wall_ms: int) -> None:
        super().__init__()
        self._wall_ms = wall_ms

    def wall_ms(self) -> int:
        return self._wall_ms


def test_a_founding_node_that_lost_its_first_log_entry_recreates_it_byte_for_byte(tmp_path: Path) -> None:
    """Other members may have that entry already. A crash may have spared the term."""
    firsts = set()
    for wall_ms, term in ((1_700_000_000_000, 1), (1_700_000_009_999, 3), (1_700_000_009_999, 3)):
        node = Node(NodeSettings(tmp_path, port=0), OtherTime(wall_ms))  # it never runs, so its log stays empty
        try:
            firsts.add(node.engine.replica.raft.log.batch_at(1).data)
            assert node.engine.replica.raft.term == term
            node.engine.replica._log_writer.save(HardState(3, "n2"), [], None, in_place=True)
        finally:
            node.close()
    assert len(firsts) == 1 and b'"at":1700000000000,' in firsts.pop()
