"""When a node scrubs its snapshot, what a scrub gives way to, and what happens if it finds damage."""

from __future__ import annotations

import asyncio
import itertools
import json
import sqlite3
from pathlib import Path
from unittest import mock

import pytest

from ddb.engine import scrub
from ddb.engine.backup_copy import BackupCopy
from ddb.engine.scrub import EVERY_S, WAIT_S, WARN_S, Scrubber
from ddb.protocol.waiter import Continuation
from ddb.storage import sqlite_history, sqlite_snapshot
from ddb.storage.disk import Disk
from tests.support import storing_member
from tests.support.pausable_worker import PausableWorker
from tests.support.simulated import CALM, SimulatedPrograms

KEY = 'a "key" \\ 🗝'


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_an_idle_node_finds_a_flipped_bit_in_a_key_and_is_repaired(role, monkeypatch):
    monkeypatch.setattr(scrub, "EVERY_S", 5.0)

    async def main():
        async with sim.connect() as db:
            await db.put(KEY, 1)
            await asyncio.sleep(1)
            await db.snapshot(at=sim.address(name))
            await asyncio.sleep(5)  # the first scrub finds nothing
            file = engine.store.disk.names[engine.store.path]
            file.now[file.now.index(KEY.encode())] ^= 0x10
            file.version += 1
            assert not list(engine.warnings())
            await sim.until(lambda: "is waiting for the leader's copy" in str(*engine.warnings()), within_s=6)
            await sim.until(lambda: "replaced it" in str(*engine.warnings()))
            assert engine.store.verify().count == 1 and (await db.get(KEY)).value == 1

    with SimulatedPrograms(timing=CALM) as sim:
        name = sim.leader if role == "leader" else sim.followers[0]
        engine = sim.node(name).engine
        sim.play(main())
        assert [one for one in sim.cluster.nodes if list(sim.node(one).engine.warnings())] == [name]


class Member(storing_member.StoringMember):
    """A member with a real file, whose scrubs take `cost_s` of CPU time each."""

    def __init__(self):
        super().__init__(Disk())
        self.store.disk.free_bytes = lambda directory: 1 << 40
        self.replica.state.read_only = False
        self.now = 0.0
        self.cost_s = 0.0
        self.worker = PausableWorker()
        self.wal = Path(f"{self.store.path}-wal")
        readings = itertools.count()
        system = mock.Mock(loop=mock.Mock(now=lambda: self.now), thread_cpu_s=lambda: self.cost_s * next(readings))
        self.backup = BackupCopy(self.replica, self.store, self.checkpoints, self.wal.parent, self.worker, int)
        self.scrubber = Scrubber(self.replica, self.store, self.checkpoints, self.backup, self.worker, system)
        self.write()

    def write(self):
        self.put(20, "key{}")
        self.checkpoints.checkpoint(None, self.now)

    def tick(self, after_s=0.0):
        self.now += after_s
        self.scrubber.tick(self.now)

    def ask(self):
        """Returns a dictionary that gets the reply."""
        reply = {}
        self.scrubber.answer({}, Continuation(self.now + 5, lambda body: reply.update(json.loads(body))))
        return reply

    def scrub_during(self, event):
        """Run a periodic scrub, with `event` and a tick in its middle. Returns whether it read on to the end."""
        steps = []

        def pause():
            if not steps:
                steps.append("begun")
                event()
                self.tick()
                steps[:] = ["happened"]
            else:
                steps.append("continued")

        with mock.patch.object(self.store, "pause_or_cancel", pause):
            self.tick(EVERY_S)
        assert steps[0] == "happened" and not self.replica.mark_corrupt.called
        return "continued" in steps


@pytest.fixture
def member(tmp_path, monkeypatch):
    monkeypatch.setattr(storing_member, "HOME", tmp_path)
    one = Member()
    yield one
    one.close()


@pytest.mark.parametrize(("cost_s", "is_asked"), [(1, True), (30, True), (30, False)])
def test_scrubs_take_half_a_percent_of_a_core_however_often_they_are_asked_for(member, cost_s, is_asked):
    member.cost_s = cost_s
    member.store.scrub = mock.Mock()
    member.now += 1e6  # unused budget does not pile up
    for _ in range(24 * 60):
        member.tick(60)
        assert not is_asked or member.ask()["ok"]
    assert 0.0045 < member.store.scrub.call_count * cost_s / 86400 < 0.0055


def test_a_small_file_is_scrubbed_at_each_request_and_otherwise_every_ten_minutes(member):
    member.cost_s = 0.1
    assert [member.ask() for _ in range(3)] == 3 * [{"ok": True, "finished": True, "damage": None}]
    member.tick(599)
    assert member.scrubber.verified_at == 0
    member.tick(1)
    assert member.scrubber.verified_at == 600


def test_requests_share_a_long_scrub_and_do_not_wait_for_its_end(member):
    member.worker.pause()
    replies = [member.ask(), member.ask()]
    assert replies == [{}, {}]
    member.tick(WAIT_S)
    assert [reply["finished"] for reply in (*replies, member.ask())] == [False] * 3
    member.tick(10 * EVERY_S)
    assert len(member.worker.jobs) == 1


def test_a_checkpoint_neither_waits_for_a_scrub_nor_disturbs_it(member, caplog):
    def write():
        member.write()
        assert member.store.meta.applied == 40 and member.wal.stat().st_size

    assert member.scrub_during(write) and member.scrubber.verified_at == member.now
    assert "active reader" not in caplog.text and member.wal.stat().st_size == 0


@pytest.mark.parametrize("shortage", [None, "disk", "wal"])
def test_a_checkpoint_cancels_a_scrub_only_to_save_disk_space(member, monkeypatch, shortage):
    def begin_checkpoint():
        member.write()
        member.replica.raft.durable = 0
        member.write()

    if shortage == "disk":
        member.store.disk.free_bytes = lambda directory: 1 << 30
    elif shortage == "wal":
        monkeypatch.setattr(scrub, "WAL_BYTES_MAX", 4096)
    assert member.scrub_during(begin_checkpoint) is (shortage is None)


def test_a_full_disk_is_scrubbed_between_checkpoints(member):
    member.store.disk.free_bytes = lambda directory: 0
    member.replica.state.read_only = True
    assert member.ask() == {"ok": True, "finished": True, "damage": None}


def test_a_scrub_gives_way_to_a_backup(member):
    assert not member.scrub_during(lambda: member.backup.answer({"copy": 1}, Continuation(0)))
    assert not member.ask()["finished"]


def test_a_scrub_gives_way_to_a_new_snapshot_and_then_starts_over(member, caplog):
    assert not member.scrub_during(lambda: member.checkpoints.install(Path("incoming"), member.store.meta))
    member.tick()
    assert member.scrubber.verified_at == 0 and "could not be verified" not in caplog.text
    member.checkpoints.tick(member.now)
    member.tick()
    assert member.scrubber.verified_at == member.now


@pytest.mark.parametrize(("flag", "value"), [("ending", True), ("is_scrubbing", False)])
def test_a_shutdown_or_cancellation_interrupts_a_long_statement(member, monkeypatch, flag, value):
    monkeypatch.setattr(sqlite_snapshot, "CANCEL_EVERY_STEPS", 100)
    monkeypatch.setattr(sqlite_snapshot, "check_schema", lambda *_: setattr(member.store, flag, value))
    monkeypatch.setattr(sqlite_history, "read", mock.Mock(side_effect=sqlite3.ProgrammingError))
    member.tick(EVERY_S)
    assert not sqlite_history.read.called and not member.replica.mark_corrupt.called


@pytest.mark.parametrize("accident", ["deleted", "replaced", "replaced at the last moment"])
def test_a_file_that_another_program_deleted_or_replaced_is_not_damage(member, monkeypatch, caplog, accident):
    def replace():
        member.store.path.unlink()
        member.store.path.write_bytes(b"garbage" * 1000)

    connect = sqlite_snapshot.connect
    if accident == "deleted":
        member.wal.unlink()
    elif accident == "replaced":
        replace()
    else:
        monkeypatch.setattr(sqlite_snapshot, "connect", lambda *arguments: replace() or connect(*arguments))
    assert member.ask() == {"ok": True, "finished": False, "damage": None}
    member.tick(1)
    assert caplog.text.count("deleted or replaced") == 1 and not member.replica.mark_corrupt.called
    assert accident != "deleted" or not member.wal.exists()


def test_the_damage_warning_lasts_a_day_after_the_repair_even_if_no_scrub_found_the_damage(member):
    member.replica.state.corrupt = True
    member.tick()
    member.replica.state.corrupt = False
    member.tick(WARN_S - 1)
    assert "found damage" in member.ask()["damage"]
    member.tick(1)
    assert member.ask()["damage"] is None
