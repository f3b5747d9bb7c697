"""The node's side of `ddb backup`, in a simulated cluster and on a member without consensus."""

from __future__ import annotations

import base64
import hashlib
import json
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ddb.engine import backup_copy
from ddb.engine.backup_copy import IN_USE_S, KEPT_S, BackupCopy
from ddb.errors import BadRequest, Compacted, DdbError, Overloaded, ReadOnly
from ddb.tools.sim.disk import SimDisk
from tests.support.pausable_worker import PausableWorker
from tests.support.simulated import Simulated
from tests.support.storing_member import HOME, StoringMember

COPY = Path("/n1/backup.db")


class Reader:
    """Asks n1 for its copy."""

    def __init__(self, nodes: int = 1) -> None:
        self.cluster = Simulated(nodes)
        self.cluster.settle()
        self.disk = self.cluster.cluster.hosts["n1"].disk

    def ask(self, **fields: Any) -> dict[str, Any] | DdbError:
        replies: list[dict[str, Any] | DdbError] = []
        self.cluster.cluster.ask({"op": "backup", **fields}, "n1", 1.0, replies.append)
        self.cluster.wait(lambda: replies)
        return replies[0]

    def read(self, number: int) -> dict[str, Any]:
        """The first piece, once there is one."""
        for _ in range(20):
            reply = self.ask(copy=number)
            assert isinstance(reply, dict), reply
            if reply["size"] is not None:
                return reply
            self.cluster.run(0.1)
        raise AssertionError("the copy is never finished")


def test_a_node_makes_one_copy_at_a_time_and_removes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_copy, "KEPT_S", 30.0)
    reader = Reader()
    for wrong in ({}, {"copy": 0}, {"copy": 1 << 31}, {"copy": True}, {"copy": 1, "offset": -1}, {"copy": "1"}):
        assert isinstance(reader.ask(**wrong), BadRequest), wrong
    assert isinstance(reader.ask(copy=1, offset=5), Compacted)
    first = reader.read(1)
    assert isinstance(reader.ask(copy=2), Overloaded)
    assert reader.read(1) == first
    reader.cluster.run(IN_USE_S)
    reader.read(2)
    assert isinstance(reader.ask(copy=1, offset=5), Compacted)
    assert reader.disk.exists(COPY)
    assert reader.ask(copy=2, done=True)["ok"]  # type: ignore[index]
    assert not reader.disk.exists(COPY)
    made = reader.cluster.node("n1").engine.backup.last
    assert made is not None and made["rev"] == first["rev"]
    reader.read(3)
    reader.cluster.run(31.0)
    assert not reader.disk.exists(COPY)
    reader.read(4)
    reader.cluster.cluster.kill("n1", power=False, restart_s=1.0)
    reader.cluster.run(2.0)
    assert not reader.disk.exists(COPY)
    assert reader.cluster.node("n1").engine.backup.last == made


def test_a_node_without_room_for_a_copy_says_so_and_tries_again_when_asked() -> None:
    reader = Reader()
    reader.disk.room_bytes = 100
    reader.ask(copy=1)
    reader.cluster.run(1.0)
    failure = reader.ask(copy=1)
    assert isinstance(failure, ReadOnly) and "Not enough disk space" in failure.message
    reader.disk.room_bytes = None
    reader.cluster.run(10.0)
    assert reader.read(1)["size"]


def test_a_node_with_a_full_disk_refuses_to_make_a_backup_copy() -> None:
    reader = Reader()
    reader.read(1)
    reader.ask(copy=1, done=True)
    reader.cluster.node("n1").engine.checkpoints.lacks_space = True
    reader.cluster.run(0.1)
    assert isinstance(reader.ask(copy=2), ReadOnly)
    reader.cluster.node("n1").engine.checkpoints.lacks_space = False
    reader.cluster.run(0.1)
    assert reader.read(2)["size"]


def test_a_node_that_finds_damage_in_its_copy_gets_the_data_of_another_member() -> None:
    reader = Reader(3)
    reader.cluster.cluster.ask({"op": "put", "key": "it's", "value": "\\"}, "n1", 1.0, lambda reply: None)
    reader.cluster.run(1.0)
    reader.read(1)
    reader.ask(copy=1, done=True)
    with closing(reader.disk.database(Path("/n1/state.db"))) as connection:
        connection.execute("UPDATE kv SET value = '1'")
    reader.ask(copy=2)
    reader.cluster.run(1.0)
    failure = reader.ask(copy=2)
    assert isinstance(failure, ReadOnly) and "is damaged" in failure.message and not reader.disk.exists(COPY)
    reader.cluster.run(5.0)
    assert reader.read(3)["size"]


def test_a_backup_starts_over_if_its_copy_is_deleted() -> None:
    reader = Reader()
    reader.read(1)
    reader.disk.remove(COPY)
    assert isinstance(reader.ask(copy=1, offset=5), Compacted)
    reader.read(2)


class Member(StoringMember):
    """A member with one key. It is up to date, and makes its copies on `worker`."""

    def __init__(self):
        self.disk = SimDisk()
        self.disk.make_directory(HOME)
        super().__init__(self.disk)
        self.put(1, 'a "key" \\ 🗝')
        self.worker = PausableWorker()
        self.replica.state.read_only = False
        self.replica.reads.confirm = lambda waiter, answer: waiter.reply(answer())
        self.backup = BackupCopy(self.replica, self.store, self.checkpoints, HOME, self.worker, lambda: 1234)
        self.backup.tick(1000.0)

    def ask(self, **request):
        replies = []
        self.backup.answer(request, SimpleNamespace(reply=replies.append))
        (reply,) = replies
        return json.loads(reply)

    @property
    def has_copy(self):
        return self.disk.exists(HOME / "backup.db")


@pytest.fixture
def member():
    with closing(Member()) as one:
        yield one


def test_the_downloaded_pieces_match_the_announced_size_and_checksum(member, monkeypatch):
    monkeypatch.setattr(backup_copy, "PIECE_BYTES", 10_000)
    first = member.ask(copy=7)
    pieces = [member.ask(copy=7, offset=offset)["data"] for offset in range(0, first["size"], 10_000)]
    content = b"".join(map(base64.b64decode, pieces))
    sha256 = hashlib.sha256(content).hexdigest()
    assert first == {"ok": True, "rev": 1, "size": len(content), "sha256": sha256, "data": pieces[0]}


@pytest.mark.parametrize("fields", [{"offset": 1}, {"done": True}])
def test_an_unknown_copy_can_be_neither_continued_nor_completed(member, fields):
    with pytest.raises(Compacted):
        member.ask(copy=1, **fields)


def test_a_copy_that_takes_long_to_make_is_not_replaced(member):
    member.worker.pause()
    assert member.ask(copy=1) == {"ok": True, "size": None}
    member.backup.tick(1000.0 + KEPT_S)
    with pytest.raises(Overloaded):
        member.ask(copy=2)


def test_a_copy_gives_way_to_another_once_its_reader_has_gone_silent(member):
    member.ask(copy=1)
    member.backup.tick(999.0 + IN_USE_S)
    with pytest.raises(Overloaded):
        member.ask(copy=2)
    member.backup.tick(1000.0 + IN_USE_S)
    member.worker.pause()
    assert member.ask(copy=2)["size"] is None and not member.has_copy


def test_each_read_extends_the_life_of_the_copy(member):
    now = 1000.0
    for silent_s, has_copy in ((KEPT_S - 1, True), (KEPT_S - 1, True), (KEPT_S, False)):
        member.ask(copy=1)
        now += silent_s
        member.backup.tick(now)
        assert member.has_copy is has_copy


def test_a_full_disk_removes_the_copy_and_its_reader_is_told(member):
    member.ask(copy=1)
    member.replica.state.read_only = True
    member.backup.tick(1000.0)
    assert not member.has_copy
    with pytest.raises(Compacted):
        member.ask(copy=1, offset=5)


def test_a_failure_that_nobody_has_collected_does_not_block_the_next_backup(member):
    member.worker.pause()
    member.ask(copy=1)
    member.worker.fail(OSError("I/O error"))
    member.worker.resume()
    assert member.ask(copy=2)["size"]


def test_a_lagging_member_catches_up_before_it_makes_the_copy(member):
    waiters = []
    member.replica.reads.confirm = lambda waiter, answer: waiters.append(waiter)
    member.ask(copy=1)
    (waiter,) = waiters
    assert waiter.reply_by == 1000.0 + backup_copy.CONFIRM_S
    member.put(2)
    waiter.reply(b"")
    assert member.ask(copy=1)["rev"] == 3


def test_a_backup_can_be_marked_done_even_if_its_copy_is_gone_and_the_disk_is_full(member):
    member.ask(copy=1)
    member.disk.remove(HOME / "backup.db")
    member.disk.room_bytes = 0
    assert member.ask(copy=1, done=True) == {"ok": True, "rev": 1}
    assert member.backup.last == {"at": 1234, "rev": 1}


def test_damage_in_the_copy_makes_the_member_check_its_own_snapshot(member):
    member.checkpoints.checkpoint(None, 0.0)
    with closing(member.disk.database(member.store.path)) as connection:
        connection.execute("UPDATE kv SET value = '2'")
    with pytest.raises(ReadOnly):
        member.ask(copy=1)
    assert member.replica.mark_corrupt.called and not member.has_copy
