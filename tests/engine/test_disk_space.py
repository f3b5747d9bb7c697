"""What a node does while its disk is full: it limits writes, refills its ballast, and lets another member lead."""

from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from ddb.engine.disk_space import REFILL_EVERY_S, DiskSpace
from ddb.protocol.messages import FreeSpace, HardState, Role
from ddb.replica.replica_state import ReplicaState
from ddb.storage.ballast import Ballast
from ddb.storage.log import Log
from ddb.tools.sim.disk import SimDisk
from tests.support.log_batches import batch
from tests.support.storing_member import at_once

BALLAST_BYTES = 3200


class Leader:
    """A member with a real ballast and a real log. The log has a disk of its own, so its writes never fail."""

    def __init__(self, log):
        self.log = log
        self.disk = SimDisk()
        self.disk.make_directory(Path("/data"))
        self.ballast = Ballast(self.disk, Path("/data/ballast"), BALLAST_BYTES)
        self.raft = SimpleNamespace(term=1, leader="id1", role=Role.LEADER, transfer_to=None)
        self.state = ReplicaState(self.raft, lambda message: None, 0.0)
        self.checkpoints = SimpleNamespace(index=0, lacks_space=False, failure="", writing=False)
        self.has_successor = True
        self.hand_overs_at = []
        self.space = DiskSpace(self, self.checkpoints, self.ballast, log, at_once, self.hand_over)

    def hand_over(self):
        self.hand_overs_at.append(self.now)
        return self.has_successor

    def save_commit(self):
        self.log.write(HardState(1))
        self.log.sync()

    def append(self, index):
        self.log.write(HardState(1), [batch(index, index)])
        self.log.sync()

    def fill_disk(self, steps=1):
        """Use up the free space, and so many of the ballast's 32 steps."""
        for _ in range(steps):
            self.ballast.give()
        self.disk.room_bytes = 0

    def check(self, *times):
        for now in times:
            self.now = now
            self.space.check(now)


@pytest.fixture
def leader():
    with closing(Log(Path("/log"), SimDisk())) as log:
        yield Leader(log)


@pytest.mark.parametrize(
    ("steps_used", "log_waits", "checkpoint_failed", "space"),
    [
        (0, False, False, FreeSpace.EVERYTHING),
        (1, False, False, FreeSpace.WORKERS),
        (0, False, True, FreeSpace.WORKERS),
        (20, False, True, FreeSpace.REMOVALS),
        (0, True, False, FreeSpace.NOTHING),
    ],
)
def test_the_most_severe_space_shortage_determines_which_writes_are_allowed(
    leader, steps_used, log_waits, checkpoint_failed, space
):
    leader.fill_disk(steps_used)
    leader.state.set_log_waits(log_waits)
    leader.checkpoints.lacks_space = checkpoint_failed
    leader.check(0)
    assert leader.state.free_space is space


def test_a_full_disk_and_its_recovery_are_each_logged_once(leader, caplog):
    for now in range(3):
        leader.fill_disk(10)
        leader.check(now)
    leader.disk.room_bytes = None
    leader.check(3, 4, 5)
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"]
    assert not leader.state.read_only


def test_the_log_from_before_the_disk_filled_up_can_be_dropped(leader):
    leader.append(1)
    leader.fill_disk()
    leader.check(0)
    leader.append(2)
    assert leader.log.drop_below(1) == (1, 1)


@pytest.mark.parametrize(("log_waits", "base"), [(False, (2, 1)), (True, (1, 1))])
def test_a_checkpoint_on_a_full_disk_starts_a_new_log_segment_if_the_log_is_writable(leader, log_waits, base):
    leader.append(1)
    leader.fill_disk()
    leader.check(0)
    leader.append(2)
    leader.state.set_log_waits(log_waits)
    leader.checkpoints.index = 2
    leader.check(1)
    assert leader.log.drop_below(2) == base
    leader.append(3)
    leader.check(2)
    assert leader.log.drop_below(3) == base, "only a new checkpoint is worth a new segment"


def test_refilling_the_ballast_is_tried_at_intervals(leader):
    leader.fill_disk()
    leader.check(10)
    leader.disk.room_bytes = None
    leader.check(10 + REFILL_EVERY_S / 2)
    assert leader.ballast.held_bytes < BALLAST_BYTES
    leader.check(10 + REFILL_EVERY_S)
    assert leader.ballast.held_bytes == BALLAST_BYTES


def test_reserved_disk_space_is_reclaimed_immediately_after_being_lent(leader):
    for _ in range(2):
        leader.ballast.lend_all()
        leader.check(10)
        assert leader.ballast.held_bytes == BALLAST_BYTES


@pytest.mark.parametrize("writer", ["log", "checkpoint"])
def test_the_ballast_takes_no_space_that_a_writer_needs(leader, writer):
    leader.ballast.lend_all()
    leader.state.set_log_waits(writer == "log")
    leader.checkpoints.writing = writer == "checkpoint"
    leader.check(10)
    assert leader.ballast.held_bytes < BALLAST_BYTES


@pytest.mark.parametrize(
    ("has_successor", "transfer_to", "attempts_at"),
    [(True, None, [12, 14]), (False, None, [12, 13, 14]), (True, "id2", [])],
)
def test_a_new_leader_with_a_full_disk_hands_over_after_two_seconds(leader, has_successor, transfer_to, attempts_at):
    leader.fill_disk()
    leader.raft.role = Role.FOLLOWER
    leader.check(10)
    leader.raft.role, leader.raft.transfer_to = Role.LEADER, transfer_to
    leader.has_successor = has_successor
    leader.check(11, 12, 13, 14)
    assert leader.hand_overs_at == attempts_at


def test_a_leader_with_free_space_hands_over_only_if_its_checkpoints_fail(leader):
    leader.check(10)
    leader.checkpoints.failure = "locked"
    leader.check(20)
    assert leader.hand_overs_at == [20]
