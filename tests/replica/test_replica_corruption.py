"""How a replica notices that its rows are wrong, and what it does until a snapshot replaces them."""

import gc
import weakref

import pytest

from ddb.config import Timing
from ddb.errors import CorruptStore
from ddb.protocol.messages import Append, AppendReply
from ddb.replica.replica import LAST_RESORT_TIMEOUTS
from ddb.state.kv import StateMachine
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tracing.observer import hook
from tests.support.scripted_member import PUT, ScriptedReplica, configuration

LAST_RESORT_S = LAST_RESORT_TIMEOUTS * Timing().election_timeout_s
WRONG = 12345  # a digest that no table here has


@pytest.fixture
def member():
    return ScriptedReplica().follow()


def digest_at(member, index):
    """The member's answer when the leader asks for its digest."""
    member.append(digest=(index, WRONG, False))
    answer = member.messages(AppendReply)[-1].digest
    return answer and answer[1]


def test_a_follower_reports_its_digests_until_a_majority_contradicts_one(member):
    member.append(PUT)
    assert [digest_at(member, index) for index in range(3)] == [0, member.replica.machine.table.digest, None]
    member.append(digest=(1, WRONG, True))
    assert member.state.corrupt and digest_at(member, 1) is None


def test_a_leader_ignores_the_digest_of_a_former_leader(member):
    member.lead().receive(Append("b", "a", 1, 0, 0, 0, 0, digest=(0, WRONG, True)))
    assert not member.state.corrupt


def test_a_leader_resigns_and_fails_its_writes_when_a_majority_has_another_digest(member):
    member.lead().tick(2 * Timing().heartbeat_s)
    index, _, _ = member.messages(Append)[-1].digest
    member.acknowledge(digest=(index, WRONG, False))
    asked = member.write()
    member.flush()
    member.tick()
    assert member.state.corrupt and not member.state.is_leader
    assert asked.body["error"] == "timeout"


def test_a_former_leader_does_not_count_the_digests_that_it_had_collected(member):
    member.lead().tick()
    member.acknowledge(digest=(member.applied, WRONG, False))
    member.follow().tick()
    assert not member.state.corrupt


@pytest.mark.parametrize("method", ["prefetch", "put"])
def test_a_member_leaves_its_table_alone_after_finding_it_damaged(member, method):
    attempts = []

    def damaged(*arguments):
        attempts.append(arguments)
        raise CorruptStore("damaged")

    member.replica.machine.table.cold = True
    hook(member.replica.machine.table, method, before=damaged)
    member.append(PUT, PUT)
    member.append(PUT)
    assert member.state.corrupt and len(attempts) == 1


def test_the_only_voter_stops_if_its_data_is_corrupt():
    with pytest.raises(CorruptStore, match="row 17"):
        ScriptedReplica("a", learners="x").replica.mark_corrupt("row 17")


# --- leading as a last resort


def test_a_corrupt_member_may_campaign_only_long_after_it_last_heard_a_leader(member):
    member.replica.mark_corrupt("damaged")
    member.tick()
    member.work(LAST_RESORT_S)
    member.append()
    member.tick()
    member.tick(0.9 * LAST_RESORT_S)
    assert not member.raft.may_campaign
    member.tick(0.2 * LAST_RESORT_S)
    assert member.raft.may_campaign
    member.state.set_log_waits(True)
    member.tick()
    assert not member.raft.may_campaign


def test_the_campaign_delay_restarts_each_time_corruption_is_found():
    member = ScriptedReplica()
    for _ in range(2):
        member.replica.mark_corrupt("damaged")
        member.tick()
        assert not member.raft.may_campaign
        member.tick(1.1 * LAST_RESORT_S)
        assert member.raft.may_campaign
        member.replica.restored(StateMachine(MemoryTable()))


def corrupt_leader(voters):
    member = ScriptedReplica(voters)
    member.replica.mark_corrupt("damaged")
    member.tick()
    member.tick(1.1 * LAST_RESORT_S)
    return member.elect()


def test_a_corrupt_leader_sends_no_digest_and_resigns_after_its_first_commit():
    member = corrupt_leader("abc")
    member.tick(2 * Timing().heartbeat_s)
    assert member.state.is_leader and member.raft.digest is None
    member.acknowledge()
    member.tick()
    assert not member.state.is_leader


def test_a_corrupt_leader_stops_if_no_other_voter_is_left():
    member = corrupt_leader("ab")
    member.acknowledge(by="b")
    member.raft.change(configuration("a"), 0)
    with pytest.raises(CorruptStore):
        member.tick()


# --- the snapshot


def test_a_snapshot_replaces_the_digests_of_the_corrupt_data(member):
    member.append(PUT)
    member.replica.mark_corrupt("damaged")
    member.replica.restored(StateMachine(MemoryTable(), 9))
    assert (member.applied, digest_at(member, 1), digest_at(member, 9)) == (9, None, 0)


def test_the_expiry_clock_continues_from_the_snapshot(member):
    source = ScriptedReplica().lead()
    source.work(0.5)
    source.write({**PUT, "ttl": 60})
    source.acknowledge()
    member.replica.restored(source.replica.machine)
    assert member.replica.clock.read_ms() == 500


def test_the_replaced_state_is_freed_without_a_garbage_collection(member, request):
    if gc.isenabled():
        request.addfinalizer(gc.enable)
    gc.disable()
    old = weakref.ref(member.replica.machine)
    member.replica.restored(StateMachine(MemoryTable()))
    assert old() is None
