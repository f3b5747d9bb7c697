"""An engine on a simulated host: its start, the connections between its parts, its warnings and its end."""

import errno
import random
from dataclasses import replace
from pathlib import Path

import pytest

from ddb.config import MIB, NodeSettings, Timing
from ddb.engine.backup_copy import KEPT_S
from ddb.engine.engine import Engine, recovered_log
from ddb.engine.missing_files import WIPED
from ddb.errors import CorruptLog, CorruptStore, Fatal
from ddb.protocol.commands import prepare_read
from ddb.protocol.messages import AppendReply, DiskFull, FreeSpace, InstallSnapshot, SnapshotRequest
from ddb.raft_losses import LOST
from ddb.state.history import prepare_history
from ddb.storage.data_directory import DataDirectory
from ddb.storage.log import Log
from ddb.store import Store
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.disk import SimDisk
from ddb.tools.sim.host import Host, SimOperatingSystem
from ddb.tools.sim.network import Network
from tests.support.replica_cluster import Asked
from tests.support.scripted_member import GET, KEY, PUT, ScriptedMember, configuration

HOME = Path("/data")
BALLAST_BYTES = 256 << 10
LARGE_PUT = {**PUT, "value": "x" * 10_000}


class ScriptedEngine(ScriptedMember):
    def __init__(self):
        self.clock, rng = Clock(), random.Random(1)
        self.host = Host("a", self.clock, Network(self.clock, rng, lambda event: None), rng)
        self.disk = self.host.disk
        self.sent, self.handovers = [], []

    def start(self):
        self.data = DataDirectory(HOME, self.disk, lambda: "a", BALLAST_BYTES)
        settings, system = NodeSettings(HOME, segment_bytes_max=4096), SimOperatingSystem(self.host)
        self.engine = Engine(
            "a", self.data, settings, system, self.sent.append, lambda: self.handovers.append(self.now)
        )
        self.replica = self.engine.replica
        for peer in "bc":
            self.replica.connected(peer)
        return self

    def stop(self):
        self.engine.close()
        self.data.close()

    def power_cycle(self):
        self.host.die(power=True)
        self.host.start()
        self.start()

    @property
    def now(self):
        return self.clock.now

    def wait(self, for_s):
        """Let the threads work, without a tick."""
        self.flush()
        self.clock.run(self.now + for_s, 1000)
        self.flush()

    def finish_saves(self):
        self.wait(0.01)

    def tick(self):
        self.engine.tick(self.now)
        self.flush()

    def commit(self, request=PUT):
        self.write(request)
        self.acknowledge()
        self.finish_saves()

    def checkpoint(self):
        asked = Asked(self.now + 60)
        self.engine.checkpoints.checkpoint(asked, self.now)
        self.wait(0.3)
        return asked.body

    def read_stale(self, request=GET, prepare=prepare_read):
        asked = Asked(self.now + 60)
        self.replica.reads.stale(prepare(request), asked, self.now)
        return asked.body

    def becomes_idle(self):
        self.engine.check_idle()
        return self.engine.check_idle()


@pytest.fixture
def empty():
    member = ScriptedEngine()
    yield member
    member.disk.wipe()  # closes SQLite's connections


@pytest.fixture
def leader(empty):
    empty.start().raft.bootstrap(configuration(), 0)
    return empty.lead()


def segments(disk):
    return sorted(path for path in disk.names if path.suffix == ".log")


# --- the start


def test_the_start_logs_the_last_revision_on_disk(leader, caplog):
    leader.raft.propose([b'["noop"]'] * 75, [["noop"]] * 75, 0)
    leader.finish_saves()
    caplog.set_level("INFO", "ddb.node")
    leader.power_cycle()
    assert "77" in caplog.messages[-1].removeprefix(repr(leader.replica))


def test_a_member_whose_log_was_deleted_refuses_to_start(leader):
    leader.stop()
    for path in segments(leader.disk):
        leader.disk.remove(path)
    with pytest.raises(CorruptLog):
        leader.start()


def test_a_gap_between_snapshot_and_log_fails_the_start_and_leaves_no_file_open(empty):
    empty.start().engine.log_writer.save(None, reset=(9, 1))
    empty.stop()
    with pytest.raises(CorruptStore, match="--repair"):
        empty.start()
    empty.data.close()
    assert not empty.disk.handles and not empty.disk.connections


@pytest.mark.parametrize("base", [None, (9, 1)], ids=["too short", "another term"])
def test_a_log_that_lacks_the_last_entry_of_the_snapshot_is_reset_durably(base):
    disk = SimDisk()
    log = Log(HOME / "log", disk=disk, segment_bytes_max=4096)
    log.write(None, [], base)
    log.sync()
    log.close()
    store = Store.open(HOME / "state.db", disk=disk)
    store.write_last_checkpoint(9, 2, configuration())
    raft_log = recovered_log(Log(HOME / "log", disk=disk, segment_bytes_max=4096), store)
    disk.crash(random.Random(1))
    assert (raft_log.last_index, raft_log.last_term) == (9, 2)
    assert Log(HOME / "log", disk=disk, segment_bytes_max=4096).base == (9, 2)


def test_a_member_with_an_empty_log_reads_its_cluster_id_from_its_identity_file(empty):
    assert empty.start().raft.config.cluster == ""
    empty.data.change(cluster="ours")
    empty.power_cycle()
    assert empty.raft.config.cluster == "ours"


def test_a_member_that_starts_on_a_full_disk_is_read_only_until_there_is_space(empty):
    empty.disk.room_bytes = BALLAST_BYTES
    assert empty.start().state.read_only
    (warning,) = empty.engine.warnings()
    assert str(HOME) in warning
    empty.disk.room_bytes = None
    empty.wait(0.3)
    empty.engine.check_disk(empty.now)
    assert not empty.state.read_only


def test_a_member_adopts_the_election_strategy_of_its_cluster_and_starts_the_timer(empty):
    empty.start().wait(10)
    empty.engine.use_election("raft")
    assert empty.raft.election.name == "raft"
    assert 1 <= (empty.raft.election.due_at - empty.now) / Timing().election_timeout_s <= 2


# --- disks


def test_the_log_and_checkpoints_use_the_ballast_on_a_full_disk(leader):
    leader.disk.room_bytes = 0
    leader.commit(LARGE_PUT)
    assert leader.raft.durable == leader.applied
    leader.disk.room_bytes = 0
    assert leader.checkpoint() == {"ok": True, "rev": 3}


def test_workers_may_not_write_more_to_a_full_disk_than_its_ballast_holds(leader):
    assert not leader.replica.writes.worker_budget.spend(BALLAST_BYTES, FreeSpace.WORKERS, leader.now)


def test_a_failed_fsync_of_the_log_ends_the_process(leader):
    errors = []
    leader.host.on_exit = lambda host, error: errors.append(type(error))
    leader.disk.fail("fdatasync", errno.EIO)
    leader.write()
    leader.finish_saves()
    assert errors == [Fatal]


def test_the_log_writer_notifies_peers_while_a_save_blocks_the_event_loop(leader):
    leader.follow().sent.clear()
    leader.engine.log_writer.on_loop_held_up()
    leader.engine.log_writer.on_loop_stalled()
    assert [type(message) for message in leader.sent] == [AppendReply, DiskFull, DiskFull]


def test_a_leader_whose_disk_has_stalled_hands_over_once(leader):
    leader.state.set_stalled(True)
    leader.engine.check_disk(leader.now)
    assert len(leader.handovers) == 1
    leader.raft.transfer("b", leader.now)
    leader.engine.check_disk(leader.now)
    leader.follow().state.set_stalled(True)
    leader.engine.check_disk(leader.now)
    assert len(leader.handovers) == 1


def test_a_leader_hands_over_once_it_exceeds_half_the_limit_of_unsaved_batches(leader, monkeypatch):
    monkeypatch.setattr("ddb.engine.engine.UNSAVED_BATCHES_MAX", 4)
    leader.host.is_stalled = True
    for expected in (0, 0, 1):
        leader.commit()
        leader.engine.check_disk(leader.now)
        assert len(leader.handovers) == expected


# --- time


@pytest.mark.parametrize("request_", [{**PUT, "ttl": 1}, {"op": "lease_grant", "ttl": 1}], ids=["key", "lease"])
def test_a_leader_does_not_go_idle_while_a_key_or_lease_is_waiting_to_expire(leader, request_):
    leader.commit(request_)
    leader.tick()
    assert not leader.becomes_idle()
    for _ in range(30):
        leader.wait(0.09)
        leader.tick()
        leader.acknowledge()
    assert not leader.replica.machine.table.count() and not leader.replica.machine.leases.ttl_ms
    assert leader.becomes_idle()


def test_a_follower_goes_idle_even_if_a_key_has_a_ttl(leader):
    leader.commit({**PUT, "ttl": 60})
    leader.tick()
    assert leader.follow().becomes_idle()


def test_a_member_does_not_go_idle_while_a_checkpoint_is_pending(leader):
    leader.write()
    leader.acknowledge()
    leader.engine.checkpoints.checkpoint(None, leader.now)  # it must wait for the save
    leader.finish_saves()
    assert not leader.becomes_idle()
    leader.tick()
    leader.wait(0.3)
    assert leader.engine.checkpoints.index == leader.applied and leader.becomes_idle()


@pytest.mark.parametrize("method", ["tick", "expire_requests"])
def test_requests_time_out_whether_or_not_the_member_takes_part_in_the_cluster(empty, method):
    requests = [empty.start().read(timeout_s=1), empty.write(timeout_s=1)]
    getattr(empty.engine, method)(empty.now + 2)
    assert [asked.body["error"] for asked in requests] == ["no_leader"] * 2


def test_a_read_reports_the_time_that_a_key_has_left(leader):
    leader.commit({**PUT, "ttl": 60})
    leader.wait(20)
    assert leader.read_stale()["ttl"] == pytest.approx(40, abs=1)


def test_ttls_in_the_history_fall_back_to_wall_clock_time_after_the_leader_steps_down(leader):
    def previous_ttl():
        changes = leader.read_stale({"op": "history", "key": KEY, "previous": True}, prepare_history)["changes"]
        return next(round(change["previous"]["ttl"]) for change in changes if change["previous"])

    leader.commit({**PUT, "ttl": 60})
    leader.commit({"op": "delete", "key": KEY})
    leader.host.wall_ahead_ms = 20_000
    assert previous_ttl() == 60
    leader.raft.resign()
    assert previous_ttl() == 40
    leader.lead()
    assert previous_ttl() == 40


def test_the_age_of_a_key_survives_a_restart_even_without_its_history(leader):
    leader.commit()
    leader.engine.history.forget(leader.applied)
    leader.checkpoint()
    leader.wait(100)
    leader.power_cycle()
    age = leader.engine.activity.age(KEY, leader.engine.store.row(KEY))
    assert age.seconds == pytest.approx(100, abs=2)


# --- what the node asks for


def test_the_initial_admin_user_is_reported_as_existing_only_after_it_is_committed(leader):
    assert not leader.engine.ensure_administrator("0" * 64, leader.now + 5)
    leader.acknowledge()
    assert leader.engine.ensure_administrator("0" * 64, leader.now + 5)
    assert leader.replica.machine.users.named("admin").rights.by_prefix == {"": "admin"}


def test_a_proposed_configuration_takes_effect(leader):
    leader.engine.propose_config(replace(leader.raft.config, secured=True), leader.now + 5)
    assert leader.raft.config.secured


def test_each_problem_adds_one_warning(leader):
    engine = leader.engine
    problems = [
        (engine, "accident", "Files were deleted."),
        (engine.missing_files, "warning", "The ballast was deleted."),
        (engine.checkpoints, "failure", "The snapshot is locked."),
        (engine.snapshots, "lacks_space", True),
        (leader.data.ballast, "wanted_bytes", 100 * MIB),
        (leader.raft, "may_apply", False),
        (leader.replica.digests, "disputed", True),
    ]
    for count, problem in enumerate(problems, 1):
        setattr(*problem)
        assert len(set(engine.warnings())) == count, problem


@pytest.mark.parametrize(("why", "count"), [(LOST, 1), (WIPED, 1), ("Outdated.", 0)], ids=["lost", "wiped", "outdated"])
def test_a_warning_names_the_folder_with_lost_writes_until_it_is_moved_away(empty, why, count):
    folder = HOME / "set-aside-1"
    empty.disk.put(folder / "why.txt", why.encode())
    assert [str(folder) in warning for warning in empty.start().engine.warnings()] == [True] * count
    del empty.disk.directories[folder]
    assert not list(empty.engine.warnings())


# --- copies of the snapshot


def test_a_follower_with_corrupt_data_asks_for_a_snapshot(leader):
    leader.follow().replica.mark_corrupt("damaged")
    leader.tick()
    assert [request.dst for request in leader.messages(SnapshotRequest)] == ["b"]


@pytest.mark.parametrize("end", ["disconnect", "stop"])
def test_a_partly_received_snapshot_is_removed(empty, end):
    empty.start().follow().receive(InstallSnapshot("b", "a", 1, 9, 1, 0, 1000, "0" * 64, b"part"))
    empty.finish_saves()
    assert empty.disk.exists(HOME / "incoming.db")
    if end == "stop":
        empty.stop()
    else:
        empty.engine.disconnected("b")
        empty.finish_saves()
        assert empty.raft.leader is None
    assert not empty.disk.exists(HOME / "incoming.db")


@pytest.mark.parametrize("end", ["timeout", "stop"])
def test_an_abandoned_backup_is_removed(leader, end):
    leader.engine.backup.answer({"copy": 1}, Asked(leader.now + 5))
    leader.acknowledge()
    leader.wait(0.5)
    assert leader.disk.exists(HOME / "backup.db")
    if end == "stop":
        leader.stop()
    else:
        leader.engine.tick(leader.now + KEPT_S)
    assert not leader.disk.exists(HOME / "backup.db")


# --- the end


def test_a_stop_finishes_the_saves_cancels_the_checkpoint_and_closes_all_files(leader):
    leader.commit({"op": "batch", "ops": [{**PUT, "key": f"{KEY}{n}"} for n in range(600)]})
    leader.engine.checkpoints.checkpoint(None, leader.now)
    leader.write()
    leader.flush()
    leader.stop()
    assert not leader.disk.handles and not leader.disk.connections
    leader.power_cycle()
    assert (leader.raft.log.last_index, leader.engine.checkpoints.index) == (4, 0)


def test_shutdown_recreates_a_deleted_log_file(leader):
    leader.commit()
    leader.disk.remove(segments(leader.disk)[-1])
    leader.stop()
    leader.start()
    assert leader.lead().read_stale()["value"] == PUT["value"]


def test_an_orderly_stop_replaces_a_truncated_log_with_the_data_in_memory(leader):
    leader.commit()
    leader.write({**PUT, "value": "uncommitted"})
    leader.finish_saves()
    leader.disk.names[segments(leader.disk)[-1]].truncate(0)
    leader.engine.has_stopped_in_order = True
    leader.stop()
    leader.power_cycle()
    assert (leader.raft.term, leader.raft.vote, leader.raft.log.term_at(leader.applied)) == (2, "a", 2)
    assert leader.read_stale()["value"] == PUT["value"]
    assert leader.lead().read_stale()["value"] == "uncommitted"


@pytest.mark.parametrize("doubt", ["a crash", "corrupt data", "an unsaved entry"])
def test_a_truncated_log_is_not_rebuilt_from_memory_that_may_be_unreliable(leader, doubt):
    leader.commit()
    if doubt != "a crash":
        leader.engine.has_stopped_in_order = True
    if doubt == "corrupt data":
        leader.replica.mark_corrupt("damaged")
    if doubt == "an unsaved entry":
        leader.raft.propose([b'["noop"]'], [["noop"]], 0)
    leader.disk.names[segments(leader.disk)[-1]].truncate(0)
    leader.stop()
    assert leader.engine.missing_files.has_failed and leader.engine.checkpoints.index == 0
