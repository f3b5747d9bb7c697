"""Disks that stall, or lose what they have acknowledged, in a simulated cluster: `status` tells the truth, and the
cluster heals."""

from __future__ import annotations

import re
from itertools import product
from pathlib import Path

import pytest

from ddb.config import CheckpointPolicy
from ddb.storage.log_record import lines
from ddb.tools.sim import cluster
from ddb.tools.sim.invariants import Violation
from ddb.tracing.observer import Observer
from tests.support.proving import few
from tests.support.simulated import Simulated


def settled(nodes: int = 3, **plan) -> Simulated:
    sim = Simulated(nodes, replace_after_s=1000.0, **plan)
    sim.settle()
    sim.run(1.0)
    return sim


# --- disks that stall


@pytest.mark.slow
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_member_whose_disk_stalls_is_named_counts_as_failed_and_does_not_lead(role: str) -> None:
    sim = settled()
    healthy = sim.followers[0]
    stalled = sim.leader if role == "leader" else sim.followers[1]
    sim.cluster.hosts[stalled].is_stalled = True
    for _ in range(20):
        assert sim.put(healthy)["ok"]
        sim.run(0.2)
    assert sim.leader != stalled and sim.node(sim.leader).service.status.survives() == 0
    for node in sim.cluster.running:
        assert [f"The disk on {stalled} has stalled" in warning for warning in node.service.status.warnings()] == [True]
    sim.cluster.hosts[stalled].is_stalled = False
    sim.settle()
    sim.run(1.0)
    assert not any(node.service.status.warnings() for node in sim.cluster.running)


def test_a_spare_replaces_a_leader_with_a_stalled_disk_and_restores_fault_tolerance() -> None:
    sim = settled(4)
    stalled = sim.leader
    others = sim.followers
    sim.cluster.hosts[stalled].is_stalled = True
    assert sim.put(others[0])["ok"]
    assert sim.wait(lambda: sim.voters == " ".join(others)) < 5.0
    sim.run(2.0)
    assert sim.learners == stalled and sim.node(sim.leader).service.status.survives() == 1
    sim.cluster.hosts[next(name for name in others if name != sim.leader)].pause()
    assert sim.put(sim.leader)["ok"]


@pytest.mark.slow
def test_a_leader_with_a_stalled_disk_counts_as_failed_if_it_cannot_transfer_leadership() -> None:
    sim = settled()
    leader = sim.node(sim.leader)
    leader.cluster.autopilot.transfer_leadership = lambda: False
    sim.cluster.hosts[sim.leader].is_stalled = True
    assert sim.put(sim.leader)["ok"]
    sim.run(4.0)
    assert leader.service.status.survives() == 0


@pytest.mark.slow
def test_a_process_paused_during_a_disk_write_does_not_report_a_stalled_disk() -> None:
    sim = settled()
    name = sim.followers[0]
    host, replica = sim.cluster.hosts[name], sim.node(name).engine.replica
    host.is_stalled = True
    sim.put(sim.leader)
    host.pause()
    sim.run(10.0)
    host.resume()
    sim.run(0.5)
    assert not replica.state.stalled


# --- disks that lose what they have acknowledged


class Unchecked(Observer):
    """Replaces the simulator's invariant checks, and checks nothing."""

    def watch(self, node: object) -> None:
        pass


class Accident:
    """Three nodes. While `away` is down, `witness` and `forgetful` acknowledge writes. Both die, `forgetful` loses the
    writes, and goes on with `away`. Only `witness` still has them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, loss: str, leads: str, writes: int = 5, **plan) -> None:
        for checks in ("Invariants", "LeaseInvariants"):  # they would end the run at the loss itself
            monkeypatch.setattr(cluster, checks, lambda *_: Unchecked())
        self.sim = sim = settled(**plan)
        sim.cluster.may_lose_writes = True
        self.witness = sim.leader
        self.forgetful, self.away = sim.followers
        hosts = sim.cluster.hosts
        hosts[self.away].die(power=False)
        hosts[self.forgetful].die(power=False)
        sim.cluster.copy_disk(self.forgetful, ())
        if loss == "copy of an earlier term":
            sim.wait(lambda: not sim.cluster.leader)
        hosts[self.forgetful].start()
        sim.run(0.3)
        sim.wait(lambda: sim.cluster.leader)
        self.term = sim.raft(sim.leader).term
        self.revisions = [sim.put(self.witness, f"lost/{n}")["rev"] for n in range(writes)]
        sim.run(0.2)
        if "policy" in plan:  # the witness's disk must have dropped the log of the first write
            sim.wait(lambda: sim.node(self.witness).engine.log.base[0] >= self.revisions[0])
        for name in (self.witness, self.forgetful):
            hosts[name].die(power=True)
        if loss.startswith("copy"):
            sim.cluster.restore_disk(self.forgetful)
        else:
            self._cut_log()
        for name in (self.forgetful, self.away):
            hosts[name].start()
        sim.wait(lambda: sim.cluster.leader)
        sim.run(0.5)
        if leads:
            self.transfer(getattr(self, leads))

    def transfer(self, to: str) -> None:
        self.sim.cluster.ask({"op": "transfer", "to": to})
        self.sim.wait(lambda: self.sim.cluster.leader == to)

    def _cut_log(self) -> None:
        disk = self.sim.cluster.hosts[self.forgetful].disk
        path = max(path for path in disk.names if path.suffix == ".log")
        content = disk.content(path)
        end = next(line.start for line in lines(content) if b'"lost/' in line.payload)
        disk.put(path, content[:end])

    def heal(self) -> list[str]:
        """Start the witness, wait for three working voters, and return the warnings of all nodes."""
        sim = self.sim
        sim.cluster.hosts[self.witness].start()
        sim.settle()
        sim.run(2.0)
        assert sim.voters == "n1 n2 n3" and sim.node(sim.leader).service.status.survives() == 1
        assert all(len(node.cluster.peers.introduced()) == 2 for node in sim.cluster.running)
        return [warning for node in sim.cluster.running for warning in node.service.status.warnings()]


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("writes", "loss", "leads"), few(product([1, 5], ["copy", "tail"], ["forgetful", "away"])))
def test_a_member_holding_writes_that_the_cluster_lost_preserves_and_reports_them(
    monkeypatch, loss, leads, writes
) -> None:
    accident = Accident(monkeypatch, loss, leads, writes)
    (warning,) = accident.heal()
    first, last = accident.revisions[0], accident.revisions[-1]
    assert f"continued without revisions {first} to {last}, which {accident.witness} had" in warning
    folder = Path(re.search(r"is in (\S+)\. ", warning)[1])
    disk = accident.sim.cluster.hosts[accident.witness].disk
    assert any(b'"lost/0"' in disk.content(path) for path in disk.names if path.is_relative_to(folder))
    accident.sim.cluster.hosts[accident.witness].die(power=False)
    assert accident.heal() == [warning], "a restart does not end the warning"


@pytest.mark.slow
@pytest.mark.parametrize(("later_writes", "leader_changes"), few([(9, True), (0, False), (2, False), (9, False)]))
def test_lost_writes_are_detected_even_if_the_other_members_reuse_the_same_term(
    monkeypatch, later_writes, leader_changes
) -> None:
    accident = Accident(monkeypatch, "copy of an earlier term", leads="")
    sim = accident.sim
    assert sim.raft(sim.leader).term == accident.term
    for _ in range(later_writes):
        sim.put(sim.leader)
    if leader_changes:
        accident.transfer(accident.away if sim.leader == accident.forgetful else accident.forgetful)
    (warning,) = accident.heal()
    assert f"without revisions {accident.revisions[0] - 1} to {accident.revisions[-1]}," in warning


@pytest.mark.slow
def test_an_old_copy_that_lacks_no_write_is_taken_in_without_a_warning(monkeypatch) -> None:
    assert Accident(monkeypatch, "copy", "forgetful", writes=0).heal() == []


@pytest.mark.slow
@pytest.mark.parametrize("later_writes", few([0, 60]))
def test_lost_writes_are_detected_even_after_the_logs_are_compacted(monkeypatch, later_writes) -> None:
    monkeypatch.setattr("ddb.engine.log_retention.CATCH_UP_TIMEOUT_S", 0.0)  # a member may have joined by a snapshot
    policy = CheckpointPolicy(entries=3, retain_entries=0)
    accident = Accident(monkeypatch, "copy", "forgetful", writes=40, policy=policy, segment_bytes_max=1 << 10)
    for _ in range(later_writes):
        accident.sim.put(accident.forgetful)
    (warning,) = accident.heal()
    assert warning.startswith("Acknowledged writes may be lost.") and f"up to {accident.revisions[-1]}," in warning


def test_entries_that_were_never_committed_are_dropped_without_a_warning() -> None:
    sim = settled()
    leader = sim.leader
    sim.cut_off(leader)
    sim.cluster.ask({"op": "put", "key": "never", "value": 1}, at=leader, timeout_s=0.5)
    sim.run(0.3)
    id, raft = sim.node(leader).identity.id, sim.raft(leader)
    assert raft.durable > raft.commit
    sim.cluster.kill(leader, power=True, restart_s=3.0)
    sim.cluster.network.unblock([link for other in sim.cluster.nodes for link in ((leader, other), (other, leader))])
    sim.run(4.0)
    sim.settle()
    assert sim.node(leader).identity.id == id and not sim.node(leader).service.status.warnings()


# --- the simulator's operator knows why a node has ended


def test_the_simulator_reports_lost_writes_that_no_injected_fault_explains(monkeypatch) -> None:
    accident = Accident(monkeypatch, "tail", leads="")
    accident.sim.cluster.may_lose_writes = False
    with pytest.raises(Violation, match=re.escape(cluster.NO_FALSE_ALARM)):
        accident.heal()


@pytest.mark.parametrize("file", ["identity.json", "state.db", "log/00000001.log"])
def test_the_simulator_reports_file_corruption_that_no_injected_fault_explains(file: str) -> None:
    sim = settled(1)
    host, path = sim.cluster.hosts["n1"], Path("/n1", file)
    host.die(power=False)
    host.disk.put(path, b"damaged" + host.disk.content(path)[7:])
    with pytest.raises(Violation, match=re.escape(cluster.UNDAMAGED)):
        host.start()
        sim.run(1.0)
