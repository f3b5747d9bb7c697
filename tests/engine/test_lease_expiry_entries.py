"""What a leader logs about leases and sessions, and what the next leader makes of it."""

from dataclasses import replace

import pytest

from ddb.engine import lease_expiry
from ddb.protocol.codec import decode_batch
from ddb.protocol.grammar import LEASE_TIME_LEVEL
from ddb.protocol.messages import FreeSpace
from tests.support import replica_cluster
from tests.support.lease_cluster import LeaseCluster


@pytest.fixture(autouse=True)
def long_turns(monkeypatch):
    monkeypatch.setattr(replica_cluster, "IDLE_TURN_S", 0.05)


def logged(cluster, op):
    """The arguments of each `op` entry in the leader's log, committed or not."""
    batches = cluster.replicas[cluster.leader()].raft.log.after(0, 1 << 20)
    commands = [command for batch in batches for command in decode_batch(batch.data).commands or ()]
    return [command[1:] for command in commands if command[0] == op]


def overdue(cluster):
    return cluster.replicas[cluster.leader()].machine.leases.overdue


def overdue_lease(cluster, ttl_s):
    lease = cluster.grant(ttl_s)
    cluster.until(lambda: lease in overdue(cluster))
    return lease


def remaining_s(cluster, lease):
    return cluster.expiries[cluster.leads()].remaining_s(lease, cluster.now)


def pause(cluster, for_s):
    cluster.net.now += for_s
    cluster.turn()


def transfer(cluster, to=None):
    old = cluster.leads()
    cluster.replicas[old].raft.transfer(to or "ab".replace(old, ""), cluster.now)
    cluster.leader(other_than=old)
    cluster.leads()


# ---------------------------------------------------------------- overdue leases


@pytest.mark.parametrize(("ttl_s", "after_s"), [(1.5, 1), (5, 2)])
def test_a_lease_is_overdue_after_two_fifths_of_its_ttl_but_at_least_a_second(ttl_s, after_s):
    cluster = LeaseCluster("a", level=LEASE_TIME_LEVEL)
    lease = overdue_lease(cluster, ttl_s)
    assert after_s <= ttl_s - remaining_s(cluster, lease) < after_s + 0.35
    assert len(logged(cluster, "lease_time")) == 1


def test_the_lease_clock_is_logged_at_growing_intervals_and_only_while_a_lease_is_overdue():
    cluster = LeaseCluster("a")
    cluster.net.now += 100
    cluster.grant(10)
    cluster.wait(13)
    readings_s = [clock_ms / 1000 for clock_ms, _, _ in logged(cluster, "lease_time")]
    assert 4 <= readings_s[0] < 4.5 and 8.5 < readings_s[-1] < 10.1
    assert readings_s[1:] == pytest.approx([s * (1 + lease_expiry.STEP_SHARE) for s in readings_s[:-1]], abs=0.06)


def test_leases_that_become_overdue_at_about_the_same_time_share_an_entry():
    cluster = LeaseCluster("a")
    for number in range(5):
        cluster.grant(3 + number / 8)
    cluster.until(lambda: len(overdue(cluster)) == 5)
    assert len(logged(cluster, "lease_time")) <= 2


def test_an_entry_lists_a_limited_number_of_overdue_leases(monkeypatch):
    monkeypatch.setattr(lease_expiry, "OVERDUE_AT_ONCE_MAX", 2)
    cluster = LeaseCluster("a")
    for _ in range(5):
        cluster.write(cluster.leads(), "lease_grant", ttl=3)
    cluster.until(lambda: len(overdue(cluster)) == 5)
    assert [len(ends) for _, ends, _ in logged(cluster, "lease_time")] == [2, 2, 1]


def test_a_lease_that_is_revoked_between_two_checks_is_not_logged_as_overdue(monkeypatch):
    monkeypatch.setattr(lease_expiry, "CHECK_PAUSE_PER_LEASE_S", 0.5)
    cluster = LeaseCluster("a")
    cluster.answer(cluster.write("a", "lease_revoke", lease=cluster.grant(2)))
    cluster.wait(2.5)
    assert logged(cluster, "lease_time") == logged(cluster, "lease_expire") == []


def test_a_late_keepalive_fails_if_the_lease_expires_before_the_renewal_is_saved():
    cluster = LeaseCluster("a")
    lease = overdue_lease(cluster, 2)
    cluster.disks["a"].writes = False
    asked = cluster.keep_alive(lease, "a")
    cluster.wait(2.2)
    assert [renewed for _, _, renewed in logged(cluster, "lease_time")] == [[], [lease]]
    cluster.disks["a"].writes = True
    assert cluster.answer(asked).items() >= {"error": "bad_request", "lease": lease}.items()


def test_a_late_keepalive_waits_for_disk_space():
    cluster = LeaseCluster("a")
    lease = overdue_lease(cluster, 2)
    cluster.replicas["a"].state.free_space = FreeSpace.NOTHING
    asked = cluster.keep_alive(lease, "a")
    cluster.wait(0.5)
    assert not asked.done
    cluster.replicas["a"].state.free_space = FreeSpace.REMOVALS
    assert cluster.answer(asked)["ok"] and not overdue(cluster)


# ---------------------------------------------------------------- pauses


def test_a_leader_that_ticks_on_time_never_postpones_lease_expiry():
    cluster = LeaseCluster("a")
    expiry = cluster.expiries[cluster.leads()]
    for _ in range(15):
        pause(cluster, 0.1)
        assert expiry.may_propose(cluster.now)


def test_in_the_grace_period_after_a_pause_only_renewals_are_logged():
    cluster = LeaseCluster("a")
    lease = overdue_lease(cluster, 3)
    pause(cluster, 0.5)
    asked = cluster.keep_alive(lease, "a")
    cluster.until(lambda: asked.done, lease_expiry.GRACE_S - 0.05)
    assert asked.body["ok"]
    assert [renewed for _, _, renewed in logged(cluster, "lease_time")] == [[], [lease]]


def test_a_long_pause_resets_the_ttl_at_most_once_between_keepalives():
    cluster = LeaseCluster("a")
    lease = cluster.grant(10)
    for _ in range(2):
        for left_s in (10, 9.5 - lease_expiry.LATE_S):
            cluster.wait(0.5)
            pause(cluster, 5)
            assert remaining_s(cluster, lease) == pytest.approx(left_s, abs=0.1)
        assert cluster.kept_alive(lease)["ok"]


def test_the_logged_expiry_time_matches_the_deadline_after_a_pause_during_the_commit():
    cluster = LeaseCluster("a")
    lease = cluster.grant(3)
    cluster.disks["a"].writes = False
    cluster.wait(1.6)
    pause(cluster, 5)
    cluster.disks["a"].writes = True
    cluster.until(lambda: len(logged(cluster, "lease_time")) == 2)
    clock_ms, _, _ = logged(cluster, "lease_time")[-1]
    assert (overdue(cluster)[lease] - clock_ms) / 1000 == pytest.approx(remaining_s(cluster, lease), abs=0.01)


# ---------------------------------------------------------------- changes of leader


def test_the_remaining_ttl_of_an_overdue_lease_carries_over_to_each_new_leader():
    cluster = LeaseCluster("ab")
    lease = overdue_lease(cluster, 4)
    for _ in range(3):
        left_s, count = remaining_s(cluster, lease), len(logged(cluster, "lease_time"))
        transfer(cluster)
        assert left_s <= remaining_s(cluster, lease) <= left_s + 0.35
        assert len(logged(cluster, "lease_time")) == count, "no time has passed that is worth an entry"
        cluster.wait(0.5)


def test_a_new_leader_marks_a_lease_overdue_immediately_if_the_previous_term_was_too_short():
    cluster = LeaseCluster("ab")
    cluster.leads()
    cluster.wait(1)
    transfer(cluster)
    cluster.wait(lease_expiry.NOTICE_S + 1.4)
    _, long = cluster.grant(3), cluster.grant(5)  # these become overdue after 1.2 s and 2 s
    transfer(cluster)
    cluster.wait(0.3)
    assert list(overdue(cluster)) == [long]
    assert cluster.kept_alive(long)["ok"]
    cluster.wait(0.5)
    assert long not in overdue(cluster)


def test_a_member_that_leads_again_forgets_its_old_deadlines():
    cluster = LeaseCluster("ab", session_unused_s=1)
    cluster.answer(cluster.write(cluster.leads(), "session_open"))
    for _ in range(2):
        cluster.wait(0.6)
        transfer(cluster)
    cluster.wait(0.6)
    assert logged(cluster, "session_expire") == []


def test_a_reelected_leader_checks_deadlines_without_the_delay_from_its_earlier_term(monkeypatch):
    cluster = LeaseCluster("ab")
    with monkeypatch.context() as many_leases:
        many_leases.setattr(lease_expiry, "CHECK_PAUSE_PER_LEASE_S", 5)
        lease = cluster.grant(0.3)
    transfer(cluster)
    transfer(cluster)
    assert cluster.lived_s(lease, cluster.now) < 1


def test_a_reelected_leader_does_not_wait_for_an_entry_lost_in_its_earlier_term():
    cluster = LeaseCluster()
    lease, first = overdue_lease(cluster, 5), cluster.leads()
    cluster.isolate(first)
    for _ in range(30):
        cluster.write(first, key="lost", value=1, timeout_s=0.1)
    cluster.leader(other_than=first)
    cluster.heal()
    cluster.wait(0.3)
    transfer(cluster, to=first)
    assert cluster.kept_alive(lease)["ok"]


def test_a_new_leader_sets_no_deadline_until_it_has_applied_the_last_renewal():
    cluster = LeaseCluster("a")
    lease = overdue_lease(cluster, 3)
    assert cluster.kept_alive(lease)["ok"]
    cluster.net.bounds = replace(cluster.net.bounds, apply_bytes_max=1)  # one batch in each turn
    cluster.start("a")
    cluster.leads()
    assert cluster.has(lease) and not overdue(cluster)
    assert remaining_s(cluster, lease) == pytest.approx(3, abs=0.1)


def test_a_leader_ends_no_lease_during_a_transfer():
    cluster = LeaseCluster("ab")
    lease, leader = cluster.grant(0.2), cluster.leads()
    cluster.isolate(leader)
    cluster.replicas[leader].raft.transfer("ab".replace(leader, ""), cluster.now)
    cluster.wait(0.4)
    assert remaining_s(cluster, lease) == 0 and logged(cluster, "lease_expire") == []


def test_a_leader_with_damaged_data_keeps_no_deadlines():
    cluster = LeaseCluster("a")
    lease = cluster.grant(1)
    cluster.replicas["a"].state.set_corrupt(True)
    assert cluster.expiries["a"].remaining_s(lease, cluster.now) is None


# ---------------------------------------------------------------- ends


def test_leases_due_at_the_same_check_expire_in_one_entry_up_to_a_key_limit(monkeypatch):
    monkeypatch.setattr(lease_expiry, "CHECK_PAUSE_PER_LEASE_S", 1)
    monkeypatch.setattr(lease_expiry, "KEYS_MAX", 2)
    cluster = LeaseCluster("a")
    leases = [cluster.grant(ttl_s) for ttl_s in (0.2, 0.4, 0.6)]
    for lease in leases:
        cluster.write("a", key=f'{lease}/"\\🌊', value=1, lease=lease)
    cluster.wait(1.3)
    assert logged(cluster, "lease_expire") == [[leases[:2]], [leases[2:]]]


def test_the_leader_checks_for_idle_sessions_ten_times_per_timeout_period():
    cluster = LeaseCluster("a", session_unused_s=3)
    cluster.answer(cluster.write(cluster.leads(), "session_open"))
    cluster.disks["a"].writes = False  # so each look proposes the end again
    cluster.until(lambda: logged(cluster, "session_expire"), 3.8)
    cluster.wait(0.5)
    assert len(logged(cluster, "session_expire")) == 2
