"""Sessions and leases through the death of nodes: whole nodes on the simulated clock, and a real one that is stopped.

tests/engine/test_lease_expiry.py has the rules by which a leader ends leases.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from ddb.config import CheckpointPolicy
from tests.support.alone import node_alone
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.healthy import Healthy
from tests.support.raw_connection import Talk, frame

TTL_S = 1.5


def leased(sim: Healthy, at: str, ttl_s: float = TTL_S) -> int:
    """A new lease, which has the key `k`."""
    lease: int = sim.ask(at, op="lease_grant", ttl=ttl_s)["lease"]
    assert sim.ask(at, op="put", key="k", value=1, lease=lease)["ok"]
    return lease


def keep_alive(sim: Healthy, at: str, lease: int, times: int) -> float:
    """Renew the lease three times in each TTL, and see that its key stays. Returns when that was last done."""
    for _ in range(times):
        kept_at = sim.clock.now
        assert sim.insist(at, op="lease_keepalive", lease=lease)["ttl"] == TTL_S
        sim.run(TTL_S / 3)
        assert sim.insist(at, op="get", key="k")["found"]
    return kept_at


def gone_at(sim: Healthy, at: str) -> float:
    """Wait until the node `at` has the key `k` no more, and return that moment."""
    sim.wait(lambda: sim.node(at).engine.replica.machine.table.row("k") is None)
    return sim.clock.now


# ---------------------------------------------------------------- sessions


def test_a_write_retried_on_another_node_after_the_leader_dies_gets_its_original_reply() -> None:
    sim = Healthy()
    incr = {"op": "incr", "key": "n", "client": sim.ask(sim.first, op="session_open")["client"]}
    firsts = {seq: sim.insist(sim.first, **incr, seq=seq) for seq in range(1, 6)}
    assert [first["value"] for first in firsts.values()] == [1, 2, 3, 4, 5]
    sim.kill(sim.first)
    for seq, first in firsts.items():
        for name in sim.running:
            assert sim.insist(name, **incr, seq=seq) == first
    assert sim.insist(sim.follower, **incr, seq=6)["value"] == 6


def test_a_write_whose_reply_was_lost_in_a_leader_crash_is_applied_exactly_once() -> None:
    sim = Healthy()
    incr = {"op": "incr", "key": "n", "client": sim.ask(sim.first, op="session_open")["client"]}
    for seq in range(1, 9):
        sim.send(sim.first, **incr, seq=seq)
        sim.run(seq * 0.0004)  # the leader dies before it reads the write, or while the write is replicated
        sim.kill(sim.first)
        reply = sim.insist(sim.follower, **incr, seq=seq)
        assert reply["value"] == seq
        assert sim.insist(sim.other, **incr, seq=seq) == reply
        sim.start(sim.first)
        sim.settle()
    assert sim.ask(sim.first, op="get", key="n")["value"] == 8


@pytest.mark.slow
def test_sessions_and_leases_survive_the_restart_of_all_nodes_with_and_without_a_snapshot(
    cluster: Callable[..., Cluster],
) -> None:
    three = cluster(3)
    leader = three.leader()

    def incr(node: NodeServer, seq: int) -> dict[str, Any]:
        return {**node.ask(op="incr", key="n", client=client, seq=seq), "leader": None}

    client = leader.ask(op="session_open")["client"]
    lease = leader.ask(op="lease_grant", ttl=6000)["lease"]
    first = incr(leader, 1)
    three.wait_equal()
    for node in three.nodes:
        assert node.ask(op="snapshot")["ok"]
    assert leader.ask(op="put", key="k", value=1, lease=lease)["ok"]
    second = incr(leader, 2)
    assert (first["value"], second["value"]) == (1, 2)
    for node in three.nodes:
        node.kill()
    three.start_nodes()
    leader = three.wait_ready()
    for node in three.nodes:
        assert (incr(node, 1), incr(node, 2)) == (first, second)
    (entry,) = leader.ask(op="lease_list")["leases"]
    assert (entry["lease"], entry["ttl"], entry["keys"]) == (lease, 6000, 1) and entry["remaining"] > 5900
    assert leader.ask(op="lease_revoke", lease=lease)["deleted"] == 1
    three.wait_equal()


@pytest.mark.slow
def test_a_node_restores_sessions_and_leases_from_a_received_snapshot(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "ddb")
    sim = Healthy(policy=CheckpointPolicy(entries=20, retain_entries=5))
    lost = sim.follower
    incr = {"op": "incr", "key": "n", "client": sim.ask(sim.first, op="session_open")["client"], "seq": 1}
    sim.kill(lost)
    lease = leased(sim, sim.first, 600)
    first = sim.insist(sim.first, **incr)
    for _ in range(3):
        sim.fill(20)
    assert sim.ask(sim.first, op="snapshot")["ok"]
    sim.run(3.0)
    sim.start(lost)
    sim.settle()
    assert "installed the snapshot" in caplog.text
    # Now let it lead: it must remember what only the snapshot told it.
    assert sim.insist(lost, op="transfer", to=lost)["ok"]
    assert sim.insist(lost, **incr) == first
    assert sim.insist(lost, op="lease_keepalive", lease=lease)["ok"]
    assert sim.insist(lost, op="lease_revoke", lease=lease)["deleted"] == 1


# ------------------------------------------------------------------ leases


@pytest.mark.parametrize("asked", ["follower", "first"])
def test_a_lease_ends_after_its_ttl_and_never_before(asked: str) -> None:
    sim = Healthy()
    at = getattr(sim, asked)
    lease = leased(sim, at)
    kept_at = keep_alive(sim, at, lease, 5)
    assert TTL_S <= gone_at(sim, at) - kept_at < TTL_S + 0.5
    reply = sim.ask(at, op="lease_keepalive", lease=lease)
    assert (reply["error"], reply["lease"]) == ("bad_request", lease)


def test_a_lease_survives_a_leader_crash_and_expires_one_ttl_later() -> None:
    sim = Healthy()
    keep_alive(sim, sim.first, leased(sim, sim.first), 1)
    sim.kill(sim.first)
    killed_at = sim.clock.now
    assert TTL_S <= gone_at(sim, sim.follower) - killed_at < TTL_S + 1.0


@pytest.mark.slow
def test_a_leader_that_was_frozen_ends_no_lease_that_was_kept_alive_meanwhile() -> None:
    """It wakes up with every deadline long passed. No majority follows what it proposes then."""
    sim = Healthy()
    lease = leased(sim, sim.first)
    sim.cluster.hosts[sim.first].pause()
    sim.next_leader(sim.first)
    keep_alive(sim, sim.follower, lease, 6)
    sim.cluster.hosts[sim.first].resume()
    kept_at = keep_alive(sim, sim.follower, lease, 4)
    assert gone_at(sim, sim.follower) - kept_at >= TTL_S


@pytest.mark.slow
def test_a_paused_single_node_reads_pending_keepalives_before_expiring_leases(tmp_path: Path) -> None:
    """Only the real loop shows that the socket is read before the timer acts."""
    with node_alone(tmp_path) as node, Talk(node.address) as talk:
        lease = talk.ask(op="lease_grant", ttl=TTL_S)["lease"]
        assert talk.ask(op="put", key="k", value=1, lease=lease)["ok"]
        assert talk.ask(op="lease_keepalive", lease=lease)["ok"]
        node.stop_signal()
        stopped_at = time.monotonic()
        talk.send(frame({"op": "lease_keepalive", "lease": lease}))
        wait(lambda: time.monotonic() - stopped_at > TTL_S + 0.5)
        resumed_at = time.monotonic()
        node.cont()
        assert talk.reply()["ok"]
        wait(lambda: not talk.ask(op="get", key="k")["found"], what="the key is gone")
        assert time.monotonic() - resumed_at >= TTL_S


@pytest.mark.slow
def test_a_pipelined_lease_list_includes_the_leases_granted_before_it(tmp_path: Path) -> None:
    with node_alone(tmp_path) as node, Talk(node.address) as talk:
        for _ in range(20):
            talk.send(frame({"op": "lease_grant", "ttl": 100}))
            talk.send(frame({"op": "lease_list"}))
        for number in range(1, 21):
            assert talk.reply()["ok"]
            assert len(talk.reply()["leases"]) == number
