"""Members that come, go and are removed, as their clients see it: whole nodes on the simulated clock."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from ddb.config import CheckpointPolicy
from tests.support.healthy import Healthy, Writes
from tests.support.proving import size
from tests.support.secured import Talk
from tests.support.simulated import Simulated

SMALL_LOG = CheckpointPolicy(entries=20, retain_entries=5)


# --- formation


def test_nodes_started_at_the_same_instant_form_one_cluster_every_time() -> None:
    for seed in range(5):
        sim = Healthy(seed, expect=1)
        assert len({sim.ask(name, op="status")["cluster"] for name in sim.running}) == 1, seed


def test_the_expect_option_delays_cluster_creation_until_enough_nodes_have_registered() -> None:
    sim = Simulated(2, expect=3)
    sim.run(3.0)
    assert len(sim.registry.service.nodes) == 2
    first = Talk(sim, "n1", "")
    assert first.ask(op="put", key="k", value=1, timeout=0.5)["error"] == "no_leader"
    assert [node.identity.cluster_id for node in sim.cluster.running] == [None, None]

    sim = Healthy(expect=3)
    founding = sim.ask("n1", op="log", limit=1, **{"from": 1})["entries"][0]["config"]
    assert sorted((m["name"], m["voter"]) for m in founding["members"]) == [("n1", True), ("n2", True), ("n3", True)]


def test_a_joining_node_adopts_the_election_algorithm_of_the_cluster() -> None:
    sim = Healthy(nodes=1, election="raft")
    sim.cluster.plan = replace(sim.cluster.plan, election="bully")
    sim.join(), sim.join()
    for _ in range(2):
        sim.settle()
        sim.run(0.1)
        assert {sim.ask(name, op="status")["election"] for name in sim.running} == {"raft"}
        sim.kill(sim.first)
        assert sim.insist(sim.follower, op="put", key="k", value=1)["ok"]
        sim.kill(sim.follower, sim.other)
        sim.start("n1", "n2", "n3")


# --- what the members tell


def test_a_stale_read_says_how_old_it_may_be() -> None:
    sim = Healthy()
    assert sim.put(sim.first)["ok"]
    sim.run(0.5)
    stale = {"op": "get", "key": "k", "read": "stale"}
    for name in sim.running:
        assert 0 <= sim.ask(name, **stale, max_lag=60)["lag"] < 0.5
    sim.kill(sim.first, sim.other)
    sim.run(1.0)
    lagging = sim.ask(sim.follower, **stale)
    assert lagging["value"] == 1 and lagging["lag"] > 1.0
    assert sim.ask(sim.follower, **stale, max_lag=0.1)["error"] == "no_leader"
    assert sim.ask(sim.follower, op="get", key="k", timeout=0.3)["error"] == "no_leader"


def test_a_member_is_shown_as_dead_after_two_seconds() -> None:
    sim = Healthy()
    sim.kill(sim.follower)
    sim.run(1.5)
    assert sim.member(sim.follower)["alive"]
    sim.run(0.7)
    dead = sim.member(sim.follower)
    assert not dead["alive"] and dead["last_heard"] >= 2


# --- leadership and membership by hand


@pytest.mark.slow
@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_transfer_moves_leadership_to_the_requested_node(election: str) -> None:
    sim = Healthy(election=election)
    for target in (sim.follower, sim.other, sim.first):
        assert sim.ask(sim.follower, op="transfer", to=target)["name"] == target  # it passes the request on
        sim.settle()
        assert sim.leader == target
    anybody = sim.ask(sim.first, op="transfer")
    sim.settle()
    assert anybody["ok"] and anybody["name"] == sim.leader
    assert sim.ask(sim.first, op="transfer", to="nobody")["error"] == "bad_request"
    sim.kill(sim.follower)
    sim.run(2.5)
    assert sim.ask(sim.first, op="transfer", to=sim.follower)["error"] == "bad_request"


def test_a_removed_follower_ends_and_joins_again_as_a_new_member() -> None:
    sim = Healthy(nodes=4)
    writes, name = Writes(sim), next(name for name in sim.voters.split() if name != sim.first)
    id = sim.node(name).identity.id
    assert sim.ask(sim.learners, op="member_remove", name=name)["rev"] > 0
    sim.wait(lambda: name not in sim.running)
    writes.go_on()
    assert sim.voters.split() == sim.running
    sim.settle()  # the operator has given it an empty directory
    assert sim.node(name).identity.id != id and id in sim.config.removed
    writes.check()


def test_removing_a_member_is_refused_if_it_would_leave_no_live_majority() -> None:
    sim = Healthy()
    sim.kill(sim.other)
    sim.run(2.5)
    refused = sim.ask(sim.first, op="member_remove", name=sim.follower)
    assert refused["error"] == "bad_request" and "majority" in refused["message"]
    assert sim.ask(sim.first, op="member_remove", name=sim.other)["ok"]
    assert sim.voters.split() == sim.running and sim.put(sim.first)["ok"]


@pytest.mark.slow
def test_two_nodes_that_were_started_by_mistake_keep_their_votes_until_they_are_removed() -> None:
    sim = Healthy(nodes=1)
    mistakes = [sim.join(), sim.join()]
    sim.settle()
    for name in mistakes:
        sim.cluster.terminate(name, restart_s=1e6)
    sim.wait(lambda: sim.running == ["n1"])
    assert [member["role"] for member in sim.ask("n1", op="status")["members"]] == ["voter"] * 3
    assert not sim.ask("n1", op="put", key="on one disk", value=1, timeout=0.2)["ok"]
    sim.start(mistakes[0])
    for name in reversed(mistakes):
        sim.run(2.5)  # until the leader knows who is alive
        assert sim.ask("n1", op="member_remove", name=name)["ok"]
    sim.wait(lambda: sim.running == ["n1"])
    assert sim.put("n1")["ok"]


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("asked", ["a voter", "a spare"])
def test_removing_the_leader_reports_success_even_if_the_commit_arrives_before_the_reply(asked: str) -> None:
    """The leader has two connections to each member. A member that learns of the removal on one of them closes both."""
    for seed in range(size(8, 300)):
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


@pytest.mark.slow
def test_the_removal_of_a_leader_that_dies_first_is_not_confirmed() -> None:
    sim = Healthy()
    sim.cluster.hosts[sim.first].pause()
    pipe = sim.send(sim.follower, op="member_remove", name=sim.first, timeout=2)
    sim.run(0.1)
    sim.kill(sim.first)
    sim.wait(lambda: pipe.replies, 2.0)
    assert pipe.replies[0]["error"] == "timeout" and sim.voters == "n1 n2 n3"


# --- members that come, go, and come back otherwise


@pytest.mark.slow
def test_a_fourth_node_with_an_empty_directory_becomes_a_spare_and_serves_all_data() -> None:
    sim = Healthy(policy=SMALL_LOG)
    writes = Writes(sim, every_s=0.02)
    writes.go_on(60)
    fourth = sim.join()
    sim.settle()
    assert sim.learners == fourth
    writes.check()
    assert sim.ask(fourth, op="count", prefix="load/")["count"] == len(writes.replies)


def test_a_long_dead_voter_is_replaced_by_a_new_node_and_returns_as_a_spare() -> None:
    sim = Healthy(replace_after_s=1.0)
    dead = sim.follower
    assert sim.put(sim.first)["ok"]
    sim.kill(dead)
    sim.run(3.0)
    assert dead in sim.voters, "nobody is given up while nobody stands ready"
    newcomer = sim.join()
    sim.wait(lambda: sim.voters.split() == sim.running)
    assert sim.ask(newcomer, op="get", key="k")["value"] == 1
    sim.start(dead)
    sim.settle()
    assert sim.learners == dead and sim.ask(dead, op="get", key="k")["value"] == 1


@pytest.mark.slow
def test_a_cluster_outlives_all_its_first_members() -> None:
    sim = Healthy(replace_after_s=1.0, policy=SMALL_LOG)
    sim.cluster.plan = replace(sim.cluster.plan, nodes=6)  # so many may join
    writes = Writes(sim)
    for dead in ("n1", "n2", "n3"):
        writes.go_on(30)
        sim.kill(dead)
        sim.join()
        sim.wait(lambda: sim.voters.split() == sim.running)
    assert sim.voters == "n4 n5 n6"
    writes.check()


def test_a_wiped_node_under_its_old_name_is_a_new_member() -> None:
    sim = Healthy(replace_after_s=1.0)
    wiped, old_id = sim.follower, sim.node(sim.follower).identity.id
    assert sim.put(sim.first)["ok"]
    sim.kill(wiped)
    sim.cluster.wipe(wiped)
    sim.start(wiped)
    new_id = sim.node(wiped).identity.id
    assert new_id != old_id
    sim.wait(lambda: [(m.id, m.voter) for m in sim.config.members if m.name == wiped] == [(new_id, True)])
    assert sim.ask(wiped, op="get", key="k")["value"] == 1
    sim.kill(sim.other)
    assert sim.put(sim.first)["ok"], "with the new member alone, the leader has a majority"


@pytest.mark.slow
def test_a_member_can_be_removed_while_another_voter_is_briefly_paused() -> None:
    sim = Healthy()
    leader, kept, removed = sim.first, sim.other, sim.follower
    sim.pause(kept, 0.8)
    sim.run(0.7)
    assert sim.ask(leader, op="member_remove", name=removed)["ok"]
    assert removed not in sim.voters
