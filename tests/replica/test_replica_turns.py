"""How much a replica applies in one turn, and what it does as time passes."""

import pytest

from ddb.config import Bounds, Timing
from ddb.protocol.messages import AppendReply, Forward, FreeSpace, ReadReply, ReadRequest
from ddb.protocol.request_size import LONG_BYTES
from ddb.replica.replica import SLOW_APPLY_KEPT_S, SLOW_APPLY_S, TURN_S
from ddb.state.kv import StateMachine
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tracing.observer import hook
from tests.support.scripted_member import KEY, PUT, ScriptedReplica

INCR = {"op": "incr", "key": KEY}
LARGE_PUT = {**PUT, "value": "x" * LONG_BYTES}


@pytest.fixture
def member():
    return ScriptedReplica(bounds=Bounds(apply_bytes_max=1 << 20)).follow()


def test_a_backlog_is_applied_over_several_turns_and_each_entry_once(member):
    member.apply_s = 0.6 * TURN_S
    assert member.append(*[INCR] * 5) and member.applied == 2
    assert member.flush() and member.applied == 4
    assert not member.flush()
    asked = member.read()
    member.confirm()
    assert asked.body["value"] == 5


def test_the_time_slice_for_applying_entries_grows_to_match_the_prefetch_time(member):
    table = member.replica.machine.table
    table.cold = True
    hook(table, "prefetch", before=lambda *keys: member.work(3.5 * TURN_S))
    member.apply_s = TURN_S
    member.append(*[PUT] * 6)
    assert member.applied == 4


def test_a_membership_change_is_applied_even_if_the_rows_are_not_in_memory(member):
    member.replica.machine.table.cold = True
    batch = member.lead().raft.change(member.raft.config.without("c"), 0)
    member.acknowledge(by="b")
    member.finish_saves()
    assert member.applied == batch.last


def test_a_large_entry_is_applied_in_its_own_loop_iteration_and_only_its_rows_are_prefetched(member):
    loaded = []
    hook(member.replica.machine.table, "prefetch", before=lambda keys, *_: loaded.extend(keys))
    assert member.append(PUT, {**LARGE_PUT, "key": "large"}) and member.applied == 1
    assert not member.flush() and member.applied == 2
    assert loaded == ["large"]


def test_replies_leave_before_a_large_entry_is_applied(member):
    member.append(LARGE_PUT, commit=0)
    asked = member.read()
    member.flush()
    member.replica.step(ReadReply("b", "a", 1, member.messages(ReadRequest)[-1].ticket, 0, 0), member.now)
    member.append()
    assert member.applied == 1 and not asked.body["found"]
    assert member.pushed == member.sent


def test_the_log_keeps_no_decoded_commands_once_they_are_applied(member):
    member.append(PUT, PUT, commit=1)
    assert [bool(batch.commands) for batch in member.raft.log.batches()] == [False, True]


def test_a_slow_apply_is_remembered_for_a_while(member):
    for apply_s, expected_s in [(SLOW_APPLY_S / 2, 0), (0.5, 0.5)]:
        member.apply_s = apply_s
        member.append(PUT)
        member.tick(0.6 * SLOW_APPLY_KEPT_S)
        assert member.state.slow_apply_s == pytest.approx(expected_s)
    member.tick(0.6 * SLOW_APPLY_KEPT_S)
    assert member.state.slow_apply_s == 0


@pytest.mark.parametrize(("request_", "count"), [(PUT, 0), (LARGE_PUT, 1)], ids=["small", "large"])
def test_checking_and_applying_a_large_entry_each_count_as_long_work(member, request_, count):
    calls = []
    member.replica.on_long_work.append(calls.append)
    member.append(request_, commit=0)
    assert calls == [member.now] * count
    member.append()
    assert calls == [member.now] * 2 * count


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_follower_tells_the_leader_it_is_alive_during_a_long_table_operation(member, is_restored):
    if is_restored:
        member.replica.restored(StateMachine(MemoryTable()))
    member.sent.clear()
    member.work(2 * Timing().heartbeat_s)
    member.replica.machine.table.on_progress()
    assert member.pushed == [AppendReply("a", "b", 1, True, 0, 0)]


def test_a_leader_proposes_a_queued_large_write_as_soon_as_a_commit_makes_room():
    member = ScriptedReplica(bounds=Bounds(batches_in_flight_max=1)).lead()
    for _ in range(2):
        last = member.write(LARGE_PUT)
        assert not member.flush()
    assert member.acknowledge() and not member.replica.idle
    assert not member.acknowledge() and last.body["ok"]


# --- when checkpoints lag


def test_a_follower_applies_nothing_until_there_is_memory_again(member):
    member.may_apply = False
    member.flush()
    assert member.state.follows, "it has nothing to apply yet"
    assert not member.append(PUT) and member.applied == 0
    member.may_apply = True
    member.flush()
    assert member.applied == 1


def test_a_follower_that_ran_out_of_memory_resumes_following_after_a_snapshot(member):
    member.may_apply = False
    member.append(PUT)
    member.raft.restore(9, 1, member.raft.config)
    member.replica.restored(StateMachine(MemoryTable(), 9))
    member.may_apply = True
    member.flush()
    assert member.state.follows


@pytest.mark.parametrize(("backlog", "applied"), [(1, 2), (2, 0)])
def test_a_new_leader_that_lacks_memory_applies_only_a_short_backlog(member, backlog, applied):
    member.may_apply = False
    member.append(*[PUT] * backlog)
    assert member.lead().applied == applied


def test_a_leader_that_has_caught_up_applies_all_its_entries_even_if_it_lacks_memory(member):
    member.lead()
    member.may_apply = False
    for _ in range(5):
        member.raft.propose([b'["noop"]'], [["noop"]], 0)
    member.acknowledge()
    assert member.applied == 6


# --- clocks and deadlines


def test_a_follower_learns_the_clocks_of_its_current_leader_only(member):
    reply = ReadReply("b", "a", 1, 0, 0, steady_ms=7000, expiry_ms=5000)
    member.receive(reply)
    assert (member.state.leaders_ms(member.now + 1), member.replica.clock.leaders_ms()) == (8000, 5000)
    member.follow("c")
    member.receive(reply)
    assert member.state.leaders_ms(member.now + 1) == 0


def expiry_clock_sent(member):
    member.work(0.25)
    member.receive(ReadRequest("b", "a", member.raft.term, 1))
    member.acknowledge()
    return member.messages(ReadReply)[-1].expiry_ms


@pytest.mark.parametrize(("request_", "expected_ms"), [(PUT, 0), ({**PUT, "ttl": 60}, 250)])
def test_read_index_replies_include_the_expiry_clock_only_once_a_ttl_has_been_used(member, request_, expected_ms):
    member.lead().write(request_)
    member.acknowledge()
    assert expiry_clock_sent(member) == expected_ms


def test_a_new_leader_sends_no_expiry_clock_until_it_has_applied_the_earlier_terms(member):
    member.lead().write({**PUT, "ttl": 60})
    member.acknowledge()
    member.may_apply = False
    member.follow().append(PUT, PUT, PUT)
    assert expiry_clock_sent(member.lead()) == 0


def test_a_tick_fails_reads_and_writes_that_are_past_their_deadlines():
    member = ScriptedReplica()
    requests = [member.read(timeout_s=1), member.write(timeout_s=1)]
    member.tick(2)
    assert [asked.body["error"] for asked in requests] == ["no_leader"] * 2


def test_a_forwarded_write_fails_as_soon_as_the_connection_to_the_leader_breaks(member):
    member.confirm()
    asked = member.write()
    member.flush()
    member.replica.disconnected("b", member.now)
    assert asked.body["error"] == "timeout"


def test_a_write_for_a_new_leader_waits_for_the_outcome_of_those_sent_to_the_old_one(member):
    for leader in "bc":
        member.follow(leader).confirm()
        member.write()
        member.flush()
    assert [forward.dst for forward in member.messages(Forward)] == ["b"]


def test_a_tick_renews_the_disk_budget_for_queue_workers(member):
    budget = member.replica.writes.worker_budget
    assert not all(budget.spend(1 << 18, FreeSpace.WORKERS, member.now) for _ in range(1000))
    member.tick(1)
    assert budget.spend(1 << 18, FreeSpace.WORKERS, member.now)


def test_a_leader_that_steps_down_logs_that_once(member, caplog):
    caplog.set_level("INFO", "ddb.replica.replica")
    member.lead().tick()
    assert not caplog.records
    for _ in range(3):
        member.tick(2 * Timing().election_timeout_s)
    assert [record.levelname for record in caplog.records] == ["INFO"]
