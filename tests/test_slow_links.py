"""Narrow links, long distances and slow disks make writes slow, and unseat nobody. Whole nodes run on the simulated
clock."""

from __future__ import annotations

from typing import Any

import pytest

from ddb.config import Bounds, CheckpointPolicy
from ddb.net.outbound import IDLE_S
from ddb.protocol.messages import InstallSnapshot
from ddb.tools.sim.host import SimWriter
from ddb.tools.sim.network import Connection
from ddb.tracing.observer import hook
from tests.support.proving import few
from tests.support.secured import Talk
from tests.support.simulated import Simulated

BYTES_PER_S = 50_000
LARGE = "x" * 300_000  # six seconds
ROUND_TRIP_S = 0.5
FSYNC_S = 1.1


def settled(nodes: int = 3, seed: int = 1, **plan: Any) -> Simulated:
    sim = Simulated(nodes, seed, expect=nodes, replace_after_s=30.0, **plan)
    sim.settle()
    sim.run(0.5)
    return sim


def throttle(sim: Simulated) -> None:
    sim.cluster.network.bytes_per_s.update(dict.fromkeys(sim.links, BYTES_PER_S))


def move_apart(sim: Simulated) -> None:
    sim.cluster.network.slow.update(dict.fromkeys(sim.links, ROUND_TRIP_S / 2))
    sim.run(2.0)


def begin_slow_save(writer: SimWriter) -> None:
    writer._busy = True
    writer._host.clock.after(FSYNC_S, writer._host, writer._work)


def terms(sim: Simulated) -> set[int]:
    return {sim.raft(name).term for name in sim.cluster.nodes}


def urgent(sim: Simulated, src: str, dst: str) -> Any:
    """The urgent connection from `src` to `dst`, or None."""
    return sim.node(src).cluster.peers._outbound[sim.node(dst).identity.id].urgent


# --- narrow links -------------------------------------------------------------------------------------------------

LOADS: dict[str, list[dict[str, Any]]] = {
    "a large put": [{"op": "put", "key": "large", "value": LARGE}],
    "medium puts": [{"op": "put", "key": f"medium/{n}", "value": LARGE[:30_000]} for n in range(10)],
    "a large reply": [{"op": "txn", "then": [{"op": "put", "key": "a", "value": 1}, {"op": "get", "key": "old"}]}],
}


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(
    ("load", "role"),
    few(
        [
            ("a large put", "follower"),
            ("a large put", "leader"),
            ("medium puts", "follower"),
            ("medium puts", "leader"),
            ("a large reply", "follower"),
        ]
    ),
)
def test_large_transfers_on_a_slow_link_cause_no_election_and_delay_no_keepalives_or_reads(
    load: str, role: str
) -> None:
    sim = settled()
    talks = [Talk(sim, name, "") for name in sim.cluster.nodes]
    assert talks[0].ask(op="put", key="old", value=LARGE)["ok"]
    lease = talks[0].ask(op="lease_grant", ttl=3)["lease"]
    sim.settle()
    throttle(sim)
    before, began_s = terms(sim), sim.clock.now
    writer = Talk(sim, sim.leader if role == "leader" else sim.followers[0], "")
    for request in LOADS[load]:
        writer.send(**request, timeout=60)
    while len(writer.received) < len(LOADS[load]):
        for talk in talks:
            assert talk.ask(op="lease_keepalive", lease=lease, timeout=0.5)["ok"]
            assert talk.ask(op="count", timeout=0.5)["ok"]
        sim.run(0.1)
    assert all(reply["ok"] for reply in writer.received)
    assert sim.clock.now - began_s > 5.0 and terms(sim) == before


@pytest.mark.slow
def test_a_snapshot_is_sent_only_once_over_a_slow_link_and_does_not_block_heartbeats() -> None:
    sim = settled(policy=CheckpointPolicy(entries=3, retain_entries=0), bounds=Bounds(snapshot_chunk_bytes=64 << 10))
    leader, away = sim.leader, sim.followers[0]
    sim.cluster.hosts[away].die(power=False)
    assert Talk(sim, leader, "").ask(op="put", key="large", value=LARGE)["ok"]
    sim.wait(lambda: sim.put(leader) and sim.raft(leader).log.base_index > 10)
    sent: list[Any] = []
    hook(sim.node(leader).engine.replica.state, "send", before=sent.append)
    throttle(sim)
    sim.cluster.hosts[away].start()
    sim.wait(lambda: sim.raft(away).leader)
    while sim.cluster.why_not_settled():
        sim.run(0.1)
        assert sim.raft(away).hears_leader(sim.clock.now)
    chunks = [m for m in sent if type(m) is InstallSnapshot]
    assert sum(len(chunk.data) for chunk in chunks) == chunks[0].size


def test_a_leader_that_freezes_during_a_large_put_is_replaced_as_quickly_as_ever() -> None:
    sim = settled()
    throttle(sim)
    old = sim.leader
    Talk(sim, old, "").send(op="put", key="large", value=LARGE, timeout=60)
    sim.run(3.0)
    assert sim.leader == old
    sim.cluster.hosts[old].pause()
    assert sim.wait(lambda: sim.cluster.leader not in (None, old)) < 1.1


# --- the two connections ------------------------------------------------------------------------------------------


def test_a_broken_urgent_connection_is_noticed_by_both_peers_and_reopened() -> None:
    sim = settled()
    a, b = sim.followers
    broken, lost = urgent(sim, a, b), list[str]()
    for name in (a, b):
        hook(sim.node(name).cluster, "disconnected", before=lambda peer, name=name: lost.append(name))
    sim.cluster.hosts[a].post(broken.end, "Connection reset by peer")
    sim.wait(lambda: urgent(sim, a, b) not in (None, broken))
    assert set(lost) == {a, b}


@pytest.mark.slow
def test_no_connection_with_the_leader_is_idle_for_long() -> None:
    sim = settled()
    used: set[Connection] = set()
    hook(sim.cluster.network, "transmit", before=lambda end, *_: used.add(end))
    sim.run(IDLE_S + 0.1)
    dialled = {end for end in sim.cluster.hosts[sim.leader].ends.values() if end.dialled}
    assert len(dialled) == 5 and dialled <= used, "one to the registry, and two to each follower"


# --- long distances and slow disks --------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.ci_cases(4)
@pytest.mark.parametrize("seed", few(range(6)))
@pytest.mark.parametrize("fault", ["kill", "freeze"])
@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_high_latency_cluster_keeps_a_healthy_leader_and_replaces_a_failed_one_in_time(
    election: str, fault: str, seed: int
) -> None:
    sim = settled(seed=seed, election=election)
    (term,), old = terms(sim), sim.leader
    move_apart(sim)
    assert sim.put(old)["ok"] and terms(sim) == {term}
    if fault == "kill":
        sim.cluster.kill(old, power=False, restart_s=600.0)
    else:
        sim.cluster.hosts[old].pause()
    took_s = sim.wait(lambda: sim.cluster.leader not in (None, old))
    assert took_s < (1.0 + 3 * ROUND_TRIP_S if election == "bully" else 12.0)


def test_a_leadership_transfer_over_high_latency_links_succeeds_during_writes() -> None:
    sim = settled()
    move_apart(sim)
    (term,), old, new = terms(sim), sim.leader, sim.followers[0]
    writer = Talk(sim, old, "")
    writer.send(op="put", key="k", value=1)
    sim.run(0.01)
    sim.cluster.hosts[old].post(sim.raft(old).transfer, sim.node(new).identity.id, sim.clock.now)
    writer.send(op="put", key="k", value=2, timeout=30)
    last = sim.raft(old).log.last_index
    sim.wait(lambda: sim.raft(old).term > term or sim.raft(old).log.last_index > last)
    assert sim.raft(old).log.last_index == last, "an entry that the successor lacks"
    sim.wait(lambda: sim.cluster.leader == new and len(writer.received) == 2)
    assert terms(sim) == {term + 1} and all(reply["ok"] for reply in writer.received)


def test_a_follower_estimates_the_leader_clock_to_within_the_one_way_latency() -> None:
    sim = settled()
    move_apart(sim)
    ahead_s = sim.node(sim.followers[0]).engine.replica.state.leader_ahead_s
    assert ahead_s is not None and -ROUND_TRIP_S / 2 - 0.01 < ahead_s <= 0


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("seed", few(range(3)))
@pytest.mark.parametrize("election", few(["bully", "raft"]))
def test_five_members_with_slow_disks_replace_their_leader(
    election: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim = settled(5, seed, election=election)
    monkeypatch.setattr(SimWriter, "is_quick", False)
    monkeypatch.setattr(SimWriter, "_begin", begin_slow_save)
    (term,), old = terms(sim), sim.leader
    assert Talk(sim, old, "").ask(op="put", key="k", value=1)["ok"]
    sim.run(2.0)
    sim.cluster.hosts[old].pause()
    sim.wait(lambda: sim.leader != old and sim.raft(sim.leader).has_committed_in_term)
    assert sim.raft(sim.leader).term <= term + 2


def test_a_leader_does_not_step_down_while_all_followers_are_blocked_on_disk_writes() -> None:
    sim = settled()
    leader, followers, before = sim.leader, sim.followers, terms(sim)
    for name in followers:
        sim.cluster.hosts[name].pause()
    for _ in range(11):  # the looks of the log writer's thread
        sim.run(0.1)
        for name in followers:
            sim.node(name).engine.log_writer.on_loop_held_up()
    assert sim.cluster.leader == leader and terms(sim) == before
