"""When a member's tick may rest, and for how long."""

import pytest

from ddb.config import Timing
from ddb.engine.idleness import Idleness
from ddb.protocol.messages import FreeSpace
from tests.support.scripted_member import PUT, ScriptedReplica

TIMING = Timing()


def becomes_idle(member):
    idleness = Idleness(member.replica)
    idleness.check(member.now)
    return idleness.check(member.now)


def test_a_member_is_idle_only_if_its_log_is_unchanged_since_the_previous_check():
    member = ScriptedReplica().follow()
    idleness = Idleness(member.replica)
    for _ in range(2):
        member.append(PUT)
        assert not idleness.check(member.now)
        assert idleness.check(member.now)


FOLLOWERS_WORK = {
    "an uncommitted entry": lambda member: member.append(PUT, commit=0),
    "a read": lambda member: member.read(),
    "a write": lambda member: member.write(),
    "a stalled disk": lambda member: member.state.set_stalled(True),
    "a full disk": lambda member: setattr(member.state, "free_space", FreeSpace.WORKERS),
    "a silent leader": lambda member: member.work(0.9 * TIMING.election_timeout_s),
}
LEADERS_WORK = {
    "a lease": lambda member: (member.write({"op": "lease_grant", "ttl": 60}), member.acknowledge()),
    "a transfer": lambda member: member.raft.transfer("b", member.now),
    "a lagging follower": lambda member: (member.write(), member.acknowledge(by="b"), member.finish_saves()),
    "a silent follower": lambda member: (member.work(0.6 * TIMING.election_timeout_s), member.acknowledge(by="b")),
}


@pytest.mark.parametrize("work", FOLLOWERS_WORK)
def test_a_follower_with_pending_work_does_not_go_idle(work):
    member = ScriptedReplica().follow()
    assert becomes_idle(member)
    FOLLOWERS_WORK[work](member)
    assert not becomes_idle(member)


@pytest.mark.parametrize("work", LEADERS_WORK)
def test_a_leader_with_pending_work_does_not_go_idle(work):
    member = ScriptedReplica().lead()
    assert becomes_idle(member)
    LEADERS_WORK[work](member)
    assert not becomes_idle(member)


def test_a_follower_rests_for_less_than_a_heartbeat_interval():
    member = ScriptedReplica().follow()
    assert TIMING.tick_s < Idleness(member.replica).rest_s(member.now) < TIMING.heartbeat_s


@pytest.mark.parametrize("field", ["sent_at", "urgent_sent_at"])
@pytest.mark.parametrize(("ago_s", "due_in_s"), [(0.03, TIMING.heartbeat_s - 0.03), (2 * TIMING.heartbeat_s, 0)])
def test_a_leader_rests_until_just_after_its_earliest_heartbeat_is_due(field, ago_s, due_in_s):
    member = ScriptedReplica().lead()
    setattr(member.raft.progress["c"], field, member.now - ago_s)
    assert due_in_s < Idleness(member.replica).rest_s(member.now) < due_in_s + TIMING.tick_s
