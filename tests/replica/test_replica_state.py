"""What one member knows about its leader, its connections and everybody's disks."""

import pytest

from ddb.protocol.messages import Append, DiskFull, FreeSpace, VoteRequest
from ddb.replica.replica_state import DISK_REPORT_S
from tests.support.scripted_member import ScriptedReplica

NOTHING, REMOVALS, WORKERS, EVERYTHING = FreeSpace


@pytest.mark.parametrize(
    ("voters", "lost", "expected"), [("abc", "b", True), ("abc", "bc", False), ("abcd", "bc", False)]
)
def test_a_leader_is_considered_connected_only_while_a_majority_responds(voters, lost, expected):
    member = ScriptedReplica(voters, learners="x").lead()
    later = member.now + 1.1 * member.state.reply_timeout_s
    for peer in member.raft.progress.keys() - set(lost):
        member.raft.progress[peer].heard_at = later
    assert member.state.is_in_touch(later) is expected


def test_a_leader_contacts_a_follower_as_soon_as_it_reconnects():
    member = ScriptedReplica().lead()
    member.sent.clear()
    member.replica.connected("b")
    member.flush()
    assert {message.dst for message in member.messages(Append)} == {"b"}


def test_time_without_a_leader_keeps_counting_through_failed_elections():
    member = ScriptedReplica().follow()
    member.work(1)
    assert member.state.leaderless_s(member.now) == 0
    member.replica.disconnected("b", member.now)
    member.flush()
    member.work(2)
    member.receive(VoteRequest("c", "a", 5, 0, 0))
    assert member.state.leaderless_s(member.now) == 2
    assert (member.state.leader, member.state.leader_field, member.state.leader_changes) == (None, b"", 1)
    member.follow("c")
    assert (member.state.led_since, member.state.leader_changes) == (member.now, 2)


def test_reconnecting_to_the_same_leader_is_no_change():
    member = ScriptedReplica().follow("b")
    member.replica.disconnected("b", member.now)
    member.flush()
    assert member.state.leader is None
    member.receive(Append("b", "a", member.raft.term, 0, 0, 0, 0))
    assert (member.state.leader.id, member.state.leader_changes) == ("b", 1)


def test_a_leader_that_is_elected_again_counts_as_one_more_change():
    member = ScriptedReplica().follow("b").follow("b")
    assert not member.state.notice_leader(member.now)
    assert member.state.leader_changes == 2


@pytest.mark.parametrize("fault", ["log_waits", "stalled", "corrupt"])
def test_a_member_with_a_fault_neither_follows_nor_campaigns_until_it_recovers(fault):
    state = ScriptedReplica().follow().state
    for has_fault in (True, False):
        getattr(state, f"set_{fault}")(has_fault)
        assert state.follows is state.raft.may_campaign is (not has_fault)


def test_a_member_follows_only_if_it_knows_a_leader_and_may_apply_its_entries():
    member = ScriptedReplica()
    assert member.state.can_save and not member.state.follows
    assert member.follow().state.follows
    member.raft.may_apply = False
    assert not member.state.follows


@pytest.mark.parametrize(("stalled", "space"), [(False, REMOVALS), (True, NOTHING)])
def test_a_member_reports_its_disk_status_to_all_peers_in_a_deterministic_order(stalled, space):
    member = ScriptedReplica("abcdefg")
    member.state.free_space = REMOVALS
    member.state.set_stalled(stalled)
    member.state.report_disk()
    assert member.sent == [DiskFull("a", peer, space, stalled) for peer in "bcdefg"]
    assert (member.state.full_members, member.state.stalled_members) == (["a"], ["a"] if stalled else [])


def test_a_report_of_a_disk_expires_unless_it_is_repeated():
    member = ScriptedReplica().follow()
    member.receive(DiskFull("b", "a", REMOVALS), DiskFull("c", "a", NOTHING, stalled=True))
    member.tick(DISK_REPORT_S / 2)
    assert (member.state.full_members, member.state.stalled_members) == (["b"], ["c"])
    member.tick(DISK_REPORT_S / 2)
    assert member.state.full_members == member.state.stalled_members == []


@pytest.mark.parametrize(("full", "expected"), [("bc", False), ("bcx", False), ("bcd", True)])
def test_only_voters_count_towards_a_majority_of_full_disks(full, expected):
    member = ScriptedReplica("abcd", learners="x")
    member.receive(*[DiskFull(peer, "a", NOTHING) for peer in full])
    assert member.state.is_majority_full is expected


@pytest.mark.parametrize(
    ("voters", "own", "reports", "lost", "expected"),
    [
        ("abc", EVERYTHING, {}, "", EVERYTHING),
        ("abc", REMOVALS, {}, "", REMOVALS),
        ("abc", EVERYTHING, {"b": NOTHING}, "", EVERYTHING),
        ("abc", EVERYTHING, {"b": NOTHING}, "c", NOTHING),
        ("abc", EVERYTHING, {"b": NOTHING, "c": REMOVALS}, "", REMOVALS),
        ("abc", WORKERS, {"b": NOTHING}, "bc", WORKERS),
        ("abcde", EVERYTHING, {"b": WORKERS, "c": NOTHING, "d": REMOVALS}, "", WORKERS),
        ("a", REMOVALS, {}, "", REMOVALS),
    ],
)
def test_a_write_needs_space_at_the_leader_and_at_a_reachable_majority(voters, own, reports, lost, expected):
    member = ScriptedReplica(voters)
    member.state.free_space = own
    member.receive(*[DiskFull(peer, "a", space) for peer, space in reports.items()])
    for peer in lost:
        member.replica.disconnected(peer, member.now)
    assert member.state.space_for_writes is expected
