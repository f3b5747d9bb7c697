"""What a replica saves, which messages wait for that, and what it does when its disk stalls."""

import pytest

from ddb.protocol.messages import Append, AppendReply, DiskFull, FreeSpace, HardState, VoteReply, VoteRequest
from ddb.replica.replica import EXPIRE_EVERY_S, SAVE_COMMIT_AFTER_S
from ddb.storage.group_commit import STALLED_S
from tests.support.scripted_member import PUT, Save, ScriptedReplica


@pytest.fixture
def member():
    member = ScriptedReplica().follow()
    member.tick()
    member.sent.clear()
    return member


def acknowledged(messages):
    return [message.match for message in messages if type(message) is AppendReply and message.match]


def saved_commits(member):
    return [save.hard_state.commit for save in member.writer.saves if save.hard_state]


def wait(member, for_s):
    for _ in range(round(4 * for_s)):
        member.append()
        member.tick(0.25)


def test_each_acknowledgement_waits_for_its_own_save(member):
    member.append(PUT)
    member.append(PUT)
    assert not member.sent
    member.replica.saved(len(member.writer.saves) - 1, member.now)
    assert acknowledged(member.sent) == [1] and member.raft.durable == 1
    member.finish_saves()
    assert acknowledged(member.sent) == [1, 2]


def test_replies_to_duplicate_vote_requests_wait_for_the_save_and_are_limited_in_number(monkeypatch):
    monkeypatch.setattr("ddb.replica.replica.HELD_MESSAGES_MAX", 3)
    member, request = ScriptedReplica(), VoteRequest("b", "a", 1, 0, 0)
    for _ in range(5):
        member.receive(request)
    assert member.writer.saves == [Save(HardState(1, "b"), (), None)] and not member.sent
    member.finish_saves()
    assert member.sent == [VoteReply("a", "b", 1, True)] * 3
    member.receive(request)
    assert len(member.sent) == 4


def test_a_snapshot_that_replaces_the_log_resets_the_log_on_disk(member):
    member.raft.restore(9, 1, member.raft.config)
    member.flush()
    assert member.writer.saves[-1].reset == (9, 1)


@pytest.mark.parametrize(("value_bytes", "expected"), [(10, [1]), (1000, [])])
def test_a_follower_saves_and_acknowledges_a_small_entry_within_the_turn(member, monkeypatch, value_bytes, expected):
    monkeypatch.setattr("ddb.replica.replica.LARGE_SAVE_BYTES", 1000)
    member.writer.is_quick = True
    member.append({**PUT, "value": "x" * value_bytes})
    assert acknowledged(member.pushed) == expected


def test_a_leader_sends_its_entries_immediately_and_leaves_their_save_to_the_writer(member):
    member.lead()
    member.writer.is_quick = True
    member.write()
    member.flush()
    assert member.pushed == member.sent and member.messages(Append)[-1].batches
    assert member.raft.durable < member.raft.log.last_index
    assert not member.writer.is_awaited
    member.acknowledge(by="b")
    assert member.writer.is_awaited


def test_a_heartbeat_reply_is_buffered_instead_of_flushed_immediately(member):
    member.append()
    assert member.sent and not member.pushed


# --- the commit index on disk


def test_the_saved_commit_index_covers_only_entries_that_are_committed_and_durable(member):
    member.append(PUT)
    member.append(PUT)
    assert saved_commits(member) == [0]
    member.finish_saves()
    member.append(PUT, PUT, commit=3)
    member.finish_saves()
    member.append(PUT, commit=3)
    assert saved_commits(member) == [0, 2, 3]


def test_an_idle_member_saves_its_commit_index_once_and_keeps_its_vote():
    member = ScriptedReplica().lead()
    member.tick(SAVE_COMMIT_AFTER_S / 2)
    assert saved_commits(member) == [0]
    for _ in range(2):
        member.tick(SAVE_COMMIT_AFTER_S + EXPIRE_EVERY_S)
        member.finish_saves()
    assert saved_commits(member) == [0, 1]
    assert member.writer.saves[-1].hard_state == HardState(1, "a")


@pytest.mark.parametrize("disk", ["full", "busy"])
def test_the_commit_index_is_not_saved_separately_on_a_full_or_busy_disk(member, disk):
    member.append(PUT, commit=0)
    member.finish_saves()
    if disk == "full":
        member.state.free_space = FreeSpace.REMOVALS
    else:
        member.append(PUT, commit=0)
    wait(member, 1)
    assert member.applied and saved_commits(member) == [0]


# --- disks that are slow, full or stalled


def test_a_stalled_disk_is_logged_once_and_reported_until_the_save_ends(member, caplog):
    member.append(PUT)
    wait(member, STALLED_S - 0.25)
    assert not member.state.stalled and not member.messages(DiskFull)
    wait(member, 0.5)
    assert member.messages(DiskFull) == [DiskFull("a", peer, FreeSpace.NOTHING, stalled=True) for peer in "bcbc"]
    member.finish_saves()
    assert not member.state.stalled
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"]


def test_election_timing_accounts_for_the_duration_of_the_last_save_unless_it_stalled(member):
    for save_s, expected_s in [(2, 2), (1.5, 1.5), (STALLED_S + 1, 0)]:
        member.append(PUT)
        wait(member, save_s)
        member.finish_saves()
        assert member.raft.election.save_s == expected_s


def test_neither_idleness_nor_a_pause_of_the_process_counts_as_a_stall(member):
    wait(member, STALLED_S + 1)
    member.append(PUT)
    member.tick(10 * STALLED_S)
    assert not member.state.stalled


def test_a_stalled_save_that_finds_the_disk_full_is_reported_as_a_full_disk(member):
    member.append(PUT)
    wait(member, STALLED_S + 1)
    member.state.set_log_waits(True)
    member.state.free_space = FreeSpace.NOTHING
    wait(member, 1)
    assert member.messages(DiskFull)[-1] == DiskFull("a", "c", FreeSpace.NOTHING, stalled=False)


def test_a_full_disk_is_not_reported_with_every_tick(member):
    member.state.free_space = FreeSpace.REMOVALS
    for _ in range(4):
        member.tick(0.6 * EXPIRE_EVERY_S)
    assert [message.dst for message in member.messages(DiskFull)] == list("bcbc")


def test_the_others_hear_from_a_follower_whose_event_loop_is_blocked_in_a_save(member):
    member.replica.loop_held_up()
    assert member.pushed == [AppendReply("a", "b", 1, True, 0, 0)]
    member.replica.loop_stalled()
    assert member.pushed[1:] == [DiskFull("a", peer, FreeSpace.NOTHING, stalled=True) for peer in "bc"]
