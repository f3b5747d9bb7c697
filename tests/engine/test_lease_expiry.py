"""Leases and sessions end in time, never early, and only through the leader. The replicas run on virtual time."""

from __future__ import annotations

import pytest

from ddb.engine import lease_expiry
from ddb.errors import BadRequest, DdbError, NoLeader
from ddb.protocol.messages import FreeSpace
from ddb.state import sessions
from tests.support.lease_cluster import LeaseCluster

TICK_S = 0.025  # how much later than due an expiry may be proposed
COMMIT_S = 0.02  # how long it may take until that is applied here


def test_a_lease_and_its_keys_end_one_ttl_after_the_grant_is_applied() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(1.0)
    granted = cluster.now
    leader = cluster.leads()
    assert cluster.answer(cluster.write(leader, key="k", value=1, lease=lease))["ok"]
    lived_s = cluster.lived_s(lease, granted)
    assert 1.0 <= lived_s <= 1.0 + TICK_S + COMMIT_S + 0.1  # followers hear of a commit with the next heartbeat
    assert all(replica.machine.table.row("k") is None for replica in cluster.replicas.values())


def test_a_keepalive_gives_the_whole_ttl_again() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(0.5)
    for _ in range(5):
        cluster.wait(0.4)
        assert cluster.kept_alive(lease) == {"ok": True, "lease": lease, "ttl": 0.5}
    kept = cluster.now
    assert 0.5 <= cluster.lived_s(lease, kept) <= 0.5 + TICK_S + COMMIT_S + 0.1


def test_the_ttl_begins_when_the_grant_is_applied_not_when_it_is_proposed() -> None:
    cluster = LeaseCluster()
    leader = cluster.leads()
    for name in cluster.replicas:
        cluster.disks[name].writes = False
    asked = cluster.write(leader, "lease_grant", ttl=0.3)
    cluster.wait(0.5)
    for name in cluster.replicas:
        cluster.disks[name].writes = True
    lease = int(str(cluster.answer(asked)["lease"]))
    assert cluster.lived_s(lease, cluster.now) >= 0.3 - 0.002  # the test sees the reply one turn later


def test_the_time_of_day_makes_no_difference() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(1.0)
    cluster.wait(0.1)
    cluster.wall_ahead_ms += 3_600_000
    assert cluster.kept_alive(lease)["ok"]
    kept = cluster.now
    cluster.wall_ahead_ms += 3_600_000
    assert cluster.lived_s(lease, kept) >= 1.0
    lease = cluster.grant(1.0)
    cluster.wall_ahead_ms -= 7_200_000
    assert cluster.lived_s(lease, cluster.now) <= 1.0 + TICK_S + COMMIT_S + 0.1


def test_a_new_leader_gives_every_lease_its_full_ttl_again() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(1.0)
    old = cluster.leads()
    cluster.wait(0.9)
    cluster.isolate(old)
    new = cluster.leader(other_than=old)
    cluster.until(lambda: cluster.expiries[new].leads(cluster.now))
    assert 1.0 <= cluster.lived_s(lease, cluster.now, new) <= 1.0 + TICK_S + COMMIT_S


def test_a_partitioned_former_leader_cannot_expire_a_lease_even_after_reconnecting() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(0.3)
    old = cluster.leads()
    cluster.wait(0.28)
    cluster.isolate(old)
    cluster.until(lambda: cluster.is_ending(lease, old))  # it proposes the end, but reaches nobody
    new = cluster.leader(other_than=old)
    cluster.until(lambda: cluster.expiries[new].leads(cluster.now))
    assert cluster.answer(cluster.keep_alive(lease, new))["ok"]
    kept = cluster.now
    cluster.heal()
    cluster.until(lambda: cluster.replicas[old].raft.leader == new)
    assert cluster.has(lease, new)
    assert cluster.lived_s(lease, kept) >= 0.3


def test_a_keepalive_after_the_end_was_proposed_fails() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(0.3)
    leader = cluster.leads()
    cluster.until(lambda: cluster.is_ending(lease, leader))
    assert cluster.has(lease, leader)
    with pytest.raises(BadRequest) as caught:
        cluster.expiries[leader].keep_alive(lease, cluster.now)
    assert caught.value.fields == {"lease": lease}
    cluster.until(lambda: not cluster.has(lease, leader), 0.1)


def test_a_leader_without_a_quorum_does_not_acknowledge_keepalives() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(30.0)
    leader = cluster.leads()
    cluster.isolate(leader)
    asked = cluster.keep_alive(lease, leader)
    before = cluster.expiries[leader].remaining_s(lease, cluster.now)
    assert before is not None
    cluster.until(lambda: not cluster.replicas[leader].state.is_leader)
    assert not asked.done
    cluster.leader(other_than=leader)
    cluster.heal()
    reply = cluster.answer(asked)  # another leader has confirmed the read, but this node keeps no deadlines any more
    assert reply["ok"] is False and reply["error"] == "no_leader"


def test_a_leader_tracks_leases_only_after_applying_an_entry_from_its_own_term() -> None:
    cluster = LeaseCluster()
    cluster.until(lambda: any(replica.state.is_leader for replica in cluster.replicas.values()))
    leader = next(name for name, replica in cluster.replicas.items() if replica.state.is_leader)
    assert not cluster.replicas[leader].raft.has_committed_in_term
    assert not cluster.expiries[leader].leads(cluster.now)
    cluster.until(lambda: cluster.expiries[leader].leads(cluster.now))
    assert cluster.replicas[leader].machine.applied >= 1
    others = [expiry for name, expiry in cluster.expiries.items() if name != leader]
    assert not any(expiry.leads(cluster.now) for expiry in others)


def test_after_a_pause_the_leader_processes_pending_keepalives_before_expiring_leases() -> None:
    cluster = LeaseCluster("a")
    lease = cluster.grant(0.3)
    expiry = cluster.expiries["a"]
    cluster.wait(0.25)
    cluster.net.now += 0.5  # the process was stopped, and the lease is overdue
    expiry.tick(cluster.now)
    assert not cluster.is_ending(lease, "a")
    assert cluster.answer(cluster.keep_alive(lease, "a"))["ok"]  # this keepalive was sent during the pause
    kept = cluster.now
    assert cluster.lived_s(lease, kept) >= 0.3


def test_a_busy_leader_reads_waiting_keepalives_first_and_then_counts_the_time_of_its_work() -> None:
    cluster = LeaseCluster("a")
    cluster.turn_clock = lambda: cluster.now
    renewed, abandoned = cluster.grant(1.0), cluster.grant(1.0)
    for _ in range(20):
        cluster.net.now += 0.1
        cluster.replicas["a"].keep_alive()
    worked = cluster.now
    cluster.expiries["a"].tick(worked)
    assert cluster.kept_alive(renewed)["ok"]
    assert cluster.lived_s(abandoned, worked) <= lease_expiry.GRACE_S + TICK_S + COMMIT_S


@pytest.mark.parametrize(
    ("ran_s", "paused_s", "left_s"),
    [(3, 13, 10), (3, 0.7, 7 - lease_expiry.LATE_S), (6, 13, 4 - lease_expiry.LATE_S)],
    ids=["like a restart", "a short pause", "an overdue lease"],
)
def test_time_that_the_leader_spends_paused_does_not_count_against_a_lease(ran_s, paused_s, left_s) -> None:
    cluster = LeaseCluster("a")
    lease = cluster.grant(10)
    cluster.wait(ran_s)
    cluster.net.now += paused_s
    assert cluster.lived_s(lease, cluster.now) == pytest.approx(left_s, abs=0.1)


def test_the_next_leader_does_not_count_an_earlier_pause_against_a_lease() -> None:
    cluster = LeaseCluster("a")
    lease = cluster.grant(10)
    cluster.wait(5)
    cluster.net.now += 13
    cluster.wait(1)
    cluster.start("a")
    cluster.leads()
    assert 3.5 < cluster.lived_s(lease, cluster.now) < 5


@pytest.mark.parametrize("level", [1, 5])
@pytest.mark.parametrize(("runs_s", "paused_s"), [(0.01, 0.5), (0.01, 13), (0.5, 1), (3, 13)])
def test_an_abandoned_lease_expires_despite_repeated_pauses_while_a_renewed_one_survives(
    runs_s, paused_s, level
) -> None:
    cluster = LeaseCluster("a", level=level)
    renewed, abandoned = cluster.grant(10), cluster.grant(10)
    counted_s = 0.0
    while cluster.has(abandoned, "a"):
        assert counted_s < 20
        cluster.net.now += paused_s
        cluster.wait(runs_s)
        assert cluster.kept_alive(renewed)["ok"]
        counted_s += runs_s + lease_expiry.LATE_S
    assert counted_s > 9


def test_a_leader_whose_ticks_are_always_late_still_expires_leases() -> None:
    cluster = LeaseCluster("a")
    lease = cluster.grant(0.5)
    granted = cluster.now
    while cluster.has(lease, "a"):
        cluster.net.now += 0.4  # each turn of the loop takes so long
        cluster.turn()
        assert cluster.now - granted < 0.5 + 4 * 0.4


def test_leases_expire_on_a_full_disk_only_if_there_is_space_for_deletions() -> None:
    cluster = LeaseCluster("a")
    lease = cluster.grant(0.2)
    cluster.replicas["a"].state.free_space = FreeSpace.NOTHING
    cluster.wait(1.0)
    assert cluster.has(lease, "a")
    cluster.replicas["a"].state.free_space = FreeSpace.REMOVALS
    assert cluster.lived_s(lease, cluster.now) <= TICK_S + COMMIT_S


def test_leases_that_expire_together_are_batched_into_few_log_entries() -> None:
    cluster = LeaseCluster("a")
    waiting = [cluster.write("a", "lease_grant", ttl=0.5) for _ in range(2500)]
    cluster.until(lambda: all(asked.done for asked in waiting))
    before = cluster.replicas["a"].machine.applied
    cluster.until(lambda: not cluster.replicas["a"].machine.leases.ttl_ms)
    assert cluster.replicas["a"].machine.applied - before == 3
    cluster.wait(2.0)
    assert not cluster.expiries["a"]._deadlines


def test_leases_with_many_keys_expire_in_separate_log_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "KEYS_MAX", 10)
    cluster = LeaseCluster("a")
    for lease in [cluster.grant(0.5) for _ in range(4)]:
        ops = [{"op": "put", "key": f"{lease}/{number}", "value": 1, "lease": lease} for number in range(6)]
        assert cluster.answer(cluster.write("a", "batch", ops=ops))["ok"] is True
    before = cluster.replicas["a"].machine.applied
    cluster.until(lambda: not cluster.replicas["a"].machine.leases.ttl_ms)
    assert cluster.replicas["a"].machine.applied - before == 4


def test_a_backlog_of_leases_expires_within_a_bounded_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease_expiry, "EXPIRED_AT_ONCE_MAX", 10)
    monkeypatch.setattr(lease_expiry, "CHECK_PAUSE_PER_LEASE_S", 0.1)
    cluster = LeaseCluster()
    leases = [cluster.grant(1.0) for _ in range(50)]
    since = cluster.now
    assert cluster.lived_s(leases[-1], since) < 12


def test_the_deadlines_of_revoked_leases_are_discarded() -> None:
    cluster = LeaseCluster("a")
    kept = cluster.grant(1000)
    for _ in range(50):
        lease = cluster.grant(1000)
        assert cluster.answer(cluster.write("a", "lease_revoke", lease=lease))["ok"]
    cluster.wait(0.1)
    assert list(cluster.expiries["a"]._deadlines) == [kept]


def test_only_the_leader_knows_the_time_left() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(10.0)
    leader = cluster.leads()
    left = {name: expiry.remaining_s(lease, cluster.now) for name, expiry in cluster.expiries.items()}
    mine = left.pop(leader)
    assert mine is not None and 9.5 < mine <= 10.0
    assert list(left.values()) == [None, None]


# ---------------------------------------------------------------- sessions


def test_an_idle_session_expires_while_an_active_one_survives() -> None:
    cluster = LeaseCluster(session_unused_s=3.0)
    leader = cluster.leads()
    idle, busy = (int(str(cluster.answer(cluster.write(leader, "session_open"))["client"])) for _ in range(2))
    opened = cluster.now
    for seq in range(1, 11):
        cluster.wait(0.5)
        cluster.answer(cluster.write(leader, "incr", key="n", client=busy, seq=seq))
        there = dict(cluster.replicas[leader].machine.sessions.last_uses())
        assert busy in there
        assert (idle in there) or cluster.now - opened >= 3.0
    assert idle not in there
    reply = cluster.answer(cluster.write(leader, "incr", key="n", client=idle, seq=1))
    assert reply["error"] == "session_expired"
    cluster.wait(0.5)
    assert len({(r.machine.applied, r.machine.table.digest) for r in cluster.replicas.values()}) == 1


def test_idle_sessions_expire_sooner_when_the_session_limit_is_reached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 10)
    monkeypatch.setattr(lease_expiry, "SESSION_UNUSED_CROWDED_S", 6.0)
    monkeypatch.setattr(lease_expiry, "SESSIONS_EVERY_S", 1.0)
    cluster = LeaseCluster()
    leader = cluster.leads()
    for _ in range(9):
        cluster.answer(cluster.write(leader, "session_open"))
    cluster.wait(9.0)
    there = cluster.replicas[leader].machine.sessions
    assert len(there) == 9, "there is still room"
    opened = [cluster.answer(cluster.write(leader, "session_open")) for _ in range(2)]
    assert [reply["ok"] for reply in opened] == [True, False]
    cluster.wait(1.5)
    assert len(there) == 1, "the new one was used a moment ago"


def test_the_sessions_of_a_user_whose_share_is_nearly_full_expire_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "SESSIONS_MAX", 100)
    monkeypatch.setattr(lease_expiry, "SESSION_UNUSED_CROWDED_S", 2.0)
    monkeypatch.setattr(lease_expiry, "SESSIONS_EVERY_S", 0.5)
    cluster = LeaseCluster()
    leader = cluster.leads()
    there, open_ = cluster.replicas[leader].machine.sessions, sessions.Sessions.open

    def open_for(user: int, count: int) -> list[object]:
        monkeypatch.setattr(sessions.Sessions, "open", lambda self, rev, *_: open_(self, rev, user))
        opened = [cluster.answer(cluster.write(leader, "session_open"))["client"] for _ in range(count)]
        cluster.wait(0.5)  # for the followers
        return opened

    modest = open_for(1, 10)
    open_for(2, 40)
    cluster.wait(4.0)
    assert len(there) == 50, "the second user's share is 45"
    latest = open_for(2, 1)
    cluster.wait(0.5)
    assert list(dict(there.last_uses())) == modest + latest


def test_a_new_leader_resets_the_idle_timeout_of_every_session() -> None:
    cluster = LeaseCluster(session_unused_s=2.0)
    old = cluster.leads()
    client = int(str(cluster.answer(cluster.write(old, "session_open"))["client"]))
    cluster.wait(1.5)
    cluster.isolate(old)
    new = cluster.leader(other_than=old)
    led_since = cluster.now
    cluster.until(lambda: client not in dict(cluster.replicas[new].machine.sessions.last_uses()))
    assert cluster.now - led_since >= 2.0


def test_a_keepalive_at_a_follower_fails() -> None:
    cluster = LeaseCluster()
    lease = cluster.grant(10.0)
    follower = next(name for name in cluster.replicas if name != cluster.leads())
    reply = cluster.answer(cluster.keep_alive(lease, follower))
    assert reply["error"] == NoLeader.code
    assert issubclass(NoLeader, DdbError)
