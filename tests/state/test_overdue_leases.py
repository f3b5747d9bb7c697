"""A lease ends in time though the leader keeps changing, and still never early. The replicas run on virtual time."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from ddb.protocol import codec
from ddb.protocol.messages import Configuration, Member
from ddb.state.leases import Leases
from ddb.state.system_records import SystemRecords
from tests.support import replica_cluster
from tests.support.lease_cluster import LeaseCluster
from tests.support.proving import few
from tests.support.state_machines import MemoryMachine, whole_digest

Change = Callable[[LeaseCluster], None]


@pytest.fixture(autouse=True)
def long_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_cluster, "TURN_S", 0.02)


def transfer(cluster: LeaseCluster) -> None:
    old = cluster.leads()
    cluster.replicas[old].raft.transfer("abca"["abc".index(old) + 1], cluster.now)
    cluster.leader(other_than=old)


def restart(cluster: LeaseCluster, names: str) -> None:
    """The members `names` crash, and start again with only their logs."""
    for name in names:
        cluster.net.crash(name)
    cluster.net.wire.clear()
    for name in names:
        cluster.start(name)


def crash_leader(cluster: LeaseCluster) -> None:
    restart(cluster, cluster.leads())


def crash_all(cluster: LeaseCluster) -> None:
    restart(cluster, "abc")


def led_s(cluster: LeaseCluster, lease: int, change: Change, every_s: float, most_s: float) -> tuple[float, float]:
    """Change the leader until `lease` has ended. Returns how long that took, and how much of it there was a leader."""
    since, led = cluster.now, 0.0
    while True:
        leader, began = cluster.leads(), cluster.now
        while cluster.has(lease, leader) and cluster.now < began + every_s:
            cluster.turn()
        led += cluster.now - began
        if not cluster.has(lease, leader) or led > most_s:
            return cluster.now - since, led
        change(cluster)


def last_index(cluster: LeaseCluster) -> int:
    return cluster.replicas[cluster.leads()].raft.log.last_index


def is_overdue(cluster: LeaseCluster, lease: int) -> bool:
    return lease in cluster.replicas[cluster.leader()].machine.leases.overdue


def test_a_lease_of_15_s_ends_while_the_leader_changes_every_8_s() -> None:
    cluster = LeaseCluster()
    assert 15 <= led_s(cluster, cluster.grant(15), transfer, 8, 30)[0] <= 20


def test_a_keepalive_for_an_overdue_lease_is_committed_before_it_is_acknowledged() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(2)
    cluster.until(lambda: is_overdue(cluster, lease))
    assert cluster.kept_alive(lease) == {"ok": True, "lease": lease, "ttl": 2}
    assert not is_overdue(cluster, lease)


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("change", [transfer, crash_leader, crash_all])
@pytest.mark.parametrize(("ttl_s", "every_s"), few([(1, 0.6), (15, 8), (15, 14), (15, 5.5), (15, 1)], 2))
def test_a_lease_ends_within_twice_its_ttl_while_the_leader_keeps_changing(
    change: Change, ttl_s: float, every_s: float
) -> None:
    cluster = LeaseCluster()
    cluster.wait(0.6 * ttl_s)  # the worst case: the first leader has stayed, so the second one is patient
    lease = cluster.grant(ttl_s)
    lived_s, with_leader_s = led_s(cluster, lease, change, every_s, 3 * ttl_s)
    assert lived_s >= ttl_s and with_leader_s <= 2 * ttl_s + 0.5


@pytest.mark.slow
@pytest.mark.parametrize("change", [transfer, crash_leader, crash_all])
def test_a_late_keepalive_grants_the_full_ttl_even_if_the_leader_changes_right_after(change: Change) -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(5)
    cluster.wait(4.5)
    assert cluster.kept_alive(lease)["ok"]
    change(cluster)
    assert led_s(cluster, lease, change, 2, 15)[0] >= 5


def test_a_keepalive_waits_for_a_commit_once_its_lease_is_being_marked_overdue() -> None:
    cluster = LeaseCluster()
    lease, leader = cluster.grant(10), cluster.leads()
    punctual, before = cluster.grant(60), last_index(cluster)
    for disk in cluster.disks.values():
        disk.writes = False
    cluster.until(lambda: last_index(cluster) > before)
    assert not is_overdue(cluster, lease)
    first = cluster.keep_alive(lease, leader)
    assert cluster.kept_alive(punctual)["ok"], "it needs no disk"
    cluster.wait(4)
    second = cluster.keep_alive(lease, leader)
    assert cluster.answer(first)["error"] == "no_leader" and not second.done
    for disk in cluster.disks.values():
        disk.writes = True
    assert cluster.answer(second)["ok"] and not is_overdue(cluster, lease)


def test_a_keepalive_that_waits_for_the_log_fails_if_the_leader_is_replaced() -> None:
    cluster = LeaseCluster()
    lease, leader = cluster.grant(10), cluster.leads()
    cluster.until(lambda: is_overdue(cluster, lease))
    for disk in cluster.disks.values():
        disk.writes = False
    asked = cluster.keep_alive(lease, leader)
    cluster.wait(0.2)
    cluster.isolate(leader)
    assert cluster.answer(asked)["error"] == "no_leader" and cluster.now < asked.reply_by


@pytest.mark.slow
@pytest.mark.parametrize("change", [None, transfer])
def test_a_holder_that_renews_on_time_writes_nothing_to_the_log(change: Change | None) -> None:
    cluster = LeaseCluster()
    lease, before, changes = cluster.grant(15), last_index(cluster), 0
    for second in range(1, 42):
        cluster.wait(1)
        if second % 5 == 0:
            assert cluster.kept_alive(lease)["ok"]
        if second % 8 == 0 and change is not None:
            change(cluster)
            changes += 1
    assert last_index(cluster) == before + changes, "each leader begins with one entry"


@pytest.mark.slow
def test_a_lease_stays_alive_even_if_the_leader_changes_between_every_two_keepalives() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(6)
    for _ in range(8):
        for change in (crash_all, transfer):
            change(cluster)
            cluster.leads()
            cluster.wait(0.5)
        assert cluster.kept_alive(lease)["ok"]


@pytest.mark.slow
def test_a_stable_leader_rarely_writes_lease_clock_entries_to_the_log() -> None:
    cluster = LeaseCluster("a")
    lease, before = cluster.grant(100), last_index(cluster)
    cluster.until(lambda: not cluster.has(lease, "a"), 101)
    assert last_index(cluster) - before <= 10
    before = last_index(cluster)
    cluster.wait(30)
    assert last_index(cluster) == before


def test_overdue_leases_are_in_the_records_until_they_are_renewed_or_end() -> None:
    db = MemoryMachine()
    stays, renewed, revoked = (db.ask("lease_grant", ttl=5)["lease"] for _ in range(3))
    db.apply(["lease_time", 2000, [[stays, 5000], [renewed, 5001], [revoked, 5002], [999, 1]], []])
    db.ask("lease_revoke", lease=revoked)
    db.apply(["lease_time", 3000, [], [renewed, revoked]])
    restarted = Leases(SystemRecords(dict(db.table.system_records.by_name)))
    assert (restarted.overdue, restarted.clock_ms) == ({stays: 5000}, 3000)
    assert whole_digest(db.table) == db.table.digest


def test_a_restored_cluster_gives_every_lease_its_full_ttl() -> None:
    """The old cluster may have answered a keepalive after the backup."""
    db = MemoryMachine()
    lease = db.ask("lease_grant", ttl=5)["lease"]
    db.apply(["lease_time", 4000, [[lease, 5000]], []])
    config = Configuration("new", members=(Member("a", "a", "a:1", True),))
    db.machine.apply_batch(codec.encode_config(db.machine.applied + 1, 9, 0, config, db.machine.applied + 1000))
    assert not db.machine.leases.overdue and whole_digest(db.table) == db.table.digest
