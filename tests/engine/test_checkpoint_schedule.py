"""The checkpoints of a large file wait for more log, as far as memory and disk allow, and the members take turns."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from ddb.config import MIB, CheckpointPolicy, node_settings
from ddb.engine import checkpoint_schedule
from ddb.engine.checkpoint_schedule import CheckpointSchedule
from ddb.protocol.messages import Batch
from ddb.storage.memtable import Memtable

VOTERS = ("a", "b", "c")


def intervals(
    file_mib,
    *,
    entry_bytes=100,
    memory_per_entry=0,
    batch_entries=1000,
    free_mib=100_000,
    member="c",
    policy=None,
    asked_after=None,
    growth_mib=0,
):
    """After how many entries each of three checkpoints is due. Somebody asks for another one after `asked_after`."""
    disk = SimpleNamespace(size=lambda handle: file_mib * MIB, free_bytes=lambda path: free_mib * MIB)
    store = SimpleNamespace(
        disk=disk, handle=0, path=SimpleNamespace(parent=None), memory_bytes=256 * MIB, meta=SimpleNamespace(applied=0)
    )
    store.versions = SimpleNamespace(has_burst=False)
    raft = SimpleNamespace(id=member, config=SimpleNamespace(voters=VOTERS))
    schedule = CheckpointSchedule(store, policy or CheckpointPolicy(), raft)
    batch = Batch(1, batch_entries, 1, bytes(entry_bytes * batch_entries))
    found = []
    for _ in range(3):
        if len(found) == asked_after:
            schedule.start_over()
        store.changed = Memtable()
        applied = 0
        while not schedule.is_due(applied):
            assert applied < 1000 * batch_entries, "no checkpoint is ever due"
            schedule.applied(batch)
            applied += batch_entries
            store.changed.bytes += memory_per_entry * batch_entries
        schedule.start_over()
        file_mib += growth_mib
        schedule.measure_file()
        found.append(applied)
    return found


@pytest.mark.parametrize(("file_mib", "entries"), [(0, 100_000), (16, 100_000), (32, 200_000), (10_000, 400_000)])
def test_the_interval_grows_with_the_file_up_to_a_limit(file_mib, entries):
    assert intervals(file_mib) == [entries] * 3


def test_large_values_trigger_a_checkpoint_by_size_rather_than_entry_count():
    assert intervals(1, entry_bytes=MIB, batch_entries=1) == [64] * 3
    assert intervals(500, entry_bytes=MIB, batch_entries=1) == [256] * 3


def test_a_checkpoint_is_due_when_changed_rows_use_just_over_half_the_memory():
    assert intervals(500, memory_per_entry=512, batch_entries=1024) == [288 * 1024] * 3


def test_memory_pressure_never_shortens_the_interval_below_the_configured_one():
    assert intervals(500, memory_per_entry=10_000) == [100_000] * 3


def test_the_small_batches_of_a_lone_client_do_not_pile_up():
    assert intervals(500, batch_entries=1, policy=CheckpointPolicy(entries=100)) == [100] * 3
    assert intervals(500, batch_entries=2, policy=CheckpointPolicy(entries=100)) == [200] * 3


def test_the_interval_is_not_extended_if_the_disk_has_no_space_for_a_longer_log():
    assert intervals(500, free_mib=1012) == [100_000] * 3
    assert intervals(500, free_mib=1013) == [400_000] * 3


def test_voters_stagger_their_checkpoints():
    assert [intervals(500, member=member) for member in (*VOTERS, "learner")] == [
        [first, 400_000, 400_000] for first in (134_000, 267_000, 400_000, 400_000)
    ]


def test_voters_stagger_their_checkpoints_again_after_a_manual_checkpoint():
    assert intervals(500, member="a", asked_after=1) == [134_000, 134_000, 400_000]
    assert intervals(500, member="a", asked_after=0) == [134_000, 400_000, 400_000]


def test_checkpoints_of_a_small_file_are_not_staggered():
    assert intervals(32, member="a") == [200_000] * 3


def test_the_voters_take_turns_once_the_file_has_grown_large():
    assert intervals(32, member="a", growth_mib=100) == [200_000, 134_000, 400_000]


def test_the_option_checkpoint_every_holds_for_a_file_of_any_size():
    assert intervals(500, policy=node_settings(["--checkpoint-every", "5000"]).policy, member="a") == [5000] * 3
    assert intervals(500, policy=node_settings(["--retain", "5"]).policy) == [400_000] * 3


def lull_s(entries, entry_bytes=10, *, entries_per_s=0, member="c", tick_s=1, checkpoint_s=0):
    """How long after a burst of `entries` a checkpoint is due, or None if that takes over 100 s."""
    disk = SimpleNamespace(size=lambda handle: 0)
    store = SimpleNamespace(
        disk=disk, handle=0, meta=SimpleNamespace(applied=0), changed=Memtable(), checkpointing=False
    )
    store.versions = SimpleNamespace(has_burst=False)
    raft = SimpleNamespace(id=member, config=SimpleNamespace(voters=VOTERS))
    schedule = CheckpointSchedule(store, CheckpointPolicy(), raft)
    schedule.applied(Batch(1, entries, 1, bytes(entries * entry_bytes)))
    for step in range(int(100 / tick_s)):
        now = step * tick_s
        store.checkpointing = now <= checkpoint_s
        applied = entries + now * entries_per_s
        schedule.tick(applied, 1000 + now)
        if schedule.is_due(applied):
            return now
    return None


@pytest.mark.parametrize("burst", [(5000, 10), (4, MIB)])
def test_in_a_lull_the_voters_write_a_checkpoint_in_turn(burst):
    assert [lull_s(*burst, member=member) for member in (*VOTERS, "learner")] == [10, 20, 30, 30]


def test_a_trickle_of_writes_counts_as_idle_but_a_steady_load_does_not():
    assert [lull_s(5000, entries_per_s=rate) for rate in (5, 50)] == [30, None]


def test_a_lull_is_measured_in_seconds_and_not_in_ticks():
    assert lull_s(5000, tick_s=0.25) == 30


def test_a_lull_begins_only_after_the_running_checkpoint():
    assert lull_s(5000, checkpoint_s=20) == 50


def test_a_short_replay_is_not_worth_a_checkpoint():
    assert lull_s(4000) is None
    assert [lull_s(entries, 0) for entries in (4999, 5000)] == [None, 30]


def test_time_spent_suspended_does_not_count_as_idle_time():
    assert lull_s(5000, tick_s=40) is None


@pytest.mark.parametrize(("free_mib", "removed"), [(200, 1500), (400, 25_601)])
def test_fewer_deletions_trigger_a_checkpoint_when_disk_space_is_low(free_mib, removed):
    disk = SimpleNamespace(free_bytes=lambda path: free_mib * MIB)
    store = SimpleNamespace(disk=disk, path=SimpleNamespace(parent=None), changed=Memtable())
    store.changed.removed.update(map(str, range(1, removed)))
    assert not checkpoint_schedule.has_much_to_remove(store)
    store.changed.removed.add("0")
    assert checkpoint_schedule.has_much_to_remove(store)
