"""Which `expire` entries a leader proposes, and which requests it holds back. Each test calls the ticks itself."""

import contextlib
import math
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from ddb.engine import checkpoint_schedule, key_expiry, overdue_keys
from ddb.engine.key_expiry import KeyExpiry
from ddb.errors import CorruptStore
from ddb.protocol.codec import encode_batch, encode_config
from ddb.protocol.commands import prepare, prepare_read
from ddb.protocol.grammar import LEVELS, has_ttl, is_sure_put
from ddb.protocol.messages import FreeSpace
from ddb.replica.write_queue import Write
from ddb.state.kv import StateMachine
from ddb.store import Store
from ddb.tools.sim.disk import SimDisk
from tests.support.replica_cluster import Asked, ReplicaCluster

KEY = 'z/"\\🌊'


class Leader:
    """The leader of two replicas with real stores, and its `KeyExpiry`."""

    def __init__(self, stores):
        self.cluster = ReplicaCluster("ab", level=LEVELS[-1])
        self.clock_s = 0.0  # keys age only when a test moves this
        self.cluster.turn_clock = lambda: self.clock_s
        for name, store in stores.items():
            self.cluster.net.peers[name].begin(StateMachine(store))
        self.name = self.cluster.leader()
        (self.follower,) = set(stores) - {self.name}
        self.replica, self.store = self.cluster.replicas[self.name], stores[self.name]
        self.expiry = KeyExpiry(self.replica, self.store, lambda: 0)

    def ask(self, op, **fields):
        reply = self.cluster.answer(self.cluster.write(self.name, op, **fields))
        assert reply["ok"], reply
        return reply

    def put(self, keys, **fields):
        self.ask("batch", ops=[{"op": "put", "key": key, "value": 1, **fields} for key in keys])

    def proposed(self):
        """The keys of each `expire` entry that is not applied yet."""
        batches = self.replica.raft.log.batches(self.replica.machine.applied)
        return [command[2] for batch in batches for command in batch.commands or () if command[0] == "expire"]

    def tick(self, after_s=0.0):
        """Tick, and commit. Returns what was `proposed`."""
        self.clock_s += after_s
        self.expiry.tick(self.clock_s)
        proposed = self.proposed()
        self.cluster.until(lambda: not self.proposed())
        return proposed

    def holds(self, op, **fields):
        return self.expiry.holds_read(prepare_read({"op": op, **fields}))


@pytest.fixture
def leader(monkeypatch):
    monkeypatch.setattr(key_expiry, "KEYS_MAX", 4)
    monkeypatch.setattr(overdue_keys, "FEW_KEYS", 1)
    disk = SimDisk()
    disk.make_directory(Path("/data"))
    with contextlib.ExitStack() as opened:
        yield Leader({name: opened.enter_context(Store.open(f"/data/{name}.db", disk=disk)) for name in "ab"})


def write(op, **fields):
    entry, command = prepare({"op": op, **fields})
    return Write(entry, command, Asked(math.inf), 0, len(entry), is_sure_put(command), math.inf, has_ttl(command))


def test_the_clock_is_logged_once_a_second_while_a_key_has_a_ttl(leader):
    assert not leader.expiry.has_keys
    leader.put([KEY], ttl=2.25)
    assert [leader.tick(0.5) for _ in range(4)] == [[], [[]], [], [[]]] and leader.expiry.has_keys
    assert leader.tick(0.5) == [[KEY]] and leader.expiry.has_keys
    assert leader.tick(5) == [] and not leader.expiry.has_keys


def test_the_leader_pauses_between_expire_entries_only_when_no_expired_keys_remain(leader):
    leader.put("abcde", ttl=0.5)
    leader.put([KEY], ttl=1)
    assert [leader.tick(1), leader.tick()] == [[list("abcd")], [["e"]]]
    assert [leader.tick(0.6 * key_expiry.LOOK_EVERY_S) for _ in range(2)] == [[], [[KEY]]]


def test_only_one_entry_is_in_flight(leader):
    leader.put([KEY], ttl=1)
    leader.clock_s = 2
    leader.expiry.tick(2)
    assert leader.tick(1) == [[KEY]]


OBSTACLES = {
    "a transfer": lambda leader: leader.replica.raft.transfer(leader.follower, leader.cluster.now),
    "a full disk": lambda leader: setattr(leader.replica.state, "free_space", FreeSpace.NOTHING),
    "damaged data": lambda leader: leader.replica.state.set_corrupt(True),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_leader_that_cannot_accept_writes_does_not_expire_keys(leader, obstacle):
    leader.put([KEY], ttl=1)
    OBSTACLES[obstacle](leader)
    assert leader.tick(2) == []


@pytest.mark.parametrize(("is_nearly_full", "entries"), [(False, 2), (True, 1)])
def test_deletions_wait_for_a_running_checkpoint_once_too_many_have_piled_up(
    leader, monkeypatch, is_nearly_full, entries
):
    monkeypatch.setattr(key_expiry, "REMOVED_MAX", 4)
    monkeypatch.setattr(checkpoint_schedule, "REMOVED_DUE_FULL", 1)
    leader.put("abcdefghijklm", ttl=1)
    checkpoint = leader.store.begin_checkpoint(leader.replica.machine.applied, 1, None)
    leader.store.disk.room_bytes = 10 << 20 if is_nearly_full else None
    assert sum(len(leader.tick(2)) for _ in range(4)) == entries
    checkpoint.write()
    leader.store.finish_checkpoint(checkpoint)
    assert leader.tick(2)


def test_only_the_leader_reports_the_lag_of_the_most_overdue_key(leader):
    leader.put("a", ttl=2)
    leader.put([KEY], ttl=1)
    assert leader.expiry.lag_s() == 0
    leader.clock_s = 3.5
    assert leader.expiry.lag_s() == 2.5
    follower = leader.cluster.replicas[leader.follower]
    expiry = KeyExpiry(follower, follower.machine.table, lambda: 0)
    expiry.tick(leader.clock_s)
    assert expiry.lag_s() is None


def test_a_read_waits_for_a_key_only_after_the_grace_period(leader):
    assert not leader.holds("count")
    leader.put([KEY], ttl=1)
    leader.clock_s = 1.25
    assert not leader.holds("get", key=KEY) and not leader.holds("count")
    leader.clock_s = 1.75
    assert leader.holds("get", key=KEY) and leader.holds("count")


def test_a_limited_number_of_keys_that_block_reads_are_added_to_the_next_expire_entry(leader):
    leader.put("abcdefghuvwxyz", ttl=1)
    leader.clock_s = 2
    assert all(leader.holds("get", key=key) for key in "uvwxyz")
    assert [leader.tick(), leader.tick()] == [[list("abcduvwx")], [list("efgh")]]


def test_while_expiry_lags_only_three_ttl_writes_are_admitted_per_four_expired_keys(leader):
    def admitted():
        for count in range(20):
            if leader.expiry.holds_ttl():
                return count
            leader.expiry.clear_way([write("put", key=KEY, value=1, ttl=9), write("put", key="lasting", value=1)])
        return math.inf

    leader.put("abcdefghijklmnopq", ttl=1)
    leader.tick(1 + key_expiry.BEHIND_MS / 1000)
    assert admitted() == math.inf, "not behind yet"
    leader.tick(1)
    assert admitted() == 3
    leader.tick()
    leader.tick()
    assert admitted() == 6
    leader.tick()
    assert admitted() == math.inf


def test_stale_entries_in_the_expiry_index_do_not_throttle_writes(leader, monkeypatch):
    monkeypatch.setattr("ddb.storage.expiry_index.STEPS_MAX", 1)
    leader.put("abc", ttl=1)
    leader.put("abc", ttl=60)
    leader.tick(2)
    assert not leader.expiry.holds_ttl()


def test_expired_keys_that_a_write_uses_are_deleted_before_the_write(leader):
    leader.put(["a", KEY], ttl=1)
    writes = [write("put", key="a", value=2), write("incr", key=KEY), write("txn", then=[{"op": "count"}])]
    leader.clock_s = 0.75
    assert leader.expiry.clear_way(writes) == writes and leader.proposed() == []
    leader.clock_s = 1.25  # the count may still see "a"
    assert leader.expiry.clear_way(writes) == writes and leader.proposed() == [[KEY]]


def test_a_range_too_large_to_check_for_expiry_delays_reads_and_fails_only_the_writes_that_use_it(leader, monkeypatch):
    monkeypatch.setattr(overdue_keys, "SEARCHED_ROWS_MAX", 2)
    leader.put("abc", ttl=1)
    leader.clock_s = 2
    counting, other = write("txn", then=[{"op": "count"}]), write("incr", key=KEY)
    assert leader.holds("count") and leader.expiry.clear_way([counting, other]) == [other]
    assert counting.waiter.body["error"] == "overloaded" and not other.waiter.done


@pytest.mark.parametrize(
    ("op", "ended"), [("incr", "b"), ("delete", "bd"), ("lease_revoke", "bdf"), ("delete_range", "bdfh")]
)
def test_the_expiry_check_for_a_scan_allows_for_keys_deleted_by_pending_entries(leader, op, ended):
    lease = leader.ask("lease_grant", ttl=60)["lease"]
    leader.put("ac", lease=lease)
    leader.put("eg")
    leader.put("bdfh", ttl=1)
    leader.clock_s = 2
    earlier = write(op, **{"lease_revoke": {"lease": lease}, "delete_range": {"prefix": "a"}}.get(op, {"key": "a"}))
    leader.replica.raft.propose([earlier.entry], [earlier.command], 0)
    leader.expiry.clear_way([write("txn", then=[{"op": "scan", "limit": 1}])])
    assert leader.proposed() == [list(ended)]


@pytest.mark.parametrize("is_evicted", [False, True])
def test_the_expiry_check_for_a_scan_counts_deletions_in_entries_not_yet_decoded(leader, is_evicted):
    leader.put("ace")
    leader.put("bdf", ttl=1)
    leader.clock_s = 2
    raft = leader.replica.raft
    raft.log.append(encode_config(raft.log.last_index + 1, raft.term, 0, raft.config))
    batch = encode_batch(raft.log.last_index + 1, raft.term, 0, [write("delete", key="a").entry])
    if is_evicted:
        leader.cluster.disks[leader.name].data[batch.first] = batch.data
        batch = replace(batch, data=b"")
    raft.log.append(batch)
    leader.expiry.clear_way([write("txn", then=[{"op": "scan", "limit": 1}])])
    assert leader.proposed() == [["b", "d"]]


def test_a_tick_that_finds_damage_marks_the_member_as_corrupt(leader):
    leader.put([KEY], ttl=1)
    with mock.patch.object(leader.store, "row", side_effect=CorruptStore("A bit flipped.")):
        assert leader.expiry.lag_s() is None
        assert leader.tick(2) == [] and leader.replica.state.corrupt


def test_a_write_that_finds_damage_fails_with_its_whole_batch(leader):
    leader.put([KEY], ttl=1)
    writes = [write("put", key="a", value=1), write("incr", key=KEY), write("put", key="b", value=1)]
    with mock.patch.object(leader.store, "row", side_effect=CorruptStore("A bit flipped.")):
        assert leader.expiry.clear_way(writes) == [] and leader.replica.state.corrupt
    assert [one.waiter.body["error"] for one in writes] == ["no_leader"] * 3
