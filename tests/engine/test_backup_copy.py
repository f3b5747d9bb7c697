"""The node's side of `ddb backup`, in a simulated cluster."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ddb.engine import backup_copy
from ddb.engine.backup_copy import IN_USE_S
from ddb.errors import BadRequest, Compacted, DdbError, Overloaded, ReadOnly
from tests.support.simulated import Simulated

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
        while True:
            reply = self.ask(copy=number)
            assert isinstance(reply, dict), reply
            if reply["size"] is not None:
                return reply
            self.cluster.run(0.1)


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
    assert isinstance(failure, ReadOnly) and "no space" in failure.message
    reader.disk.room_bytes = None
    reader.cluster.run(10.0)
    assert reader.read(1)["size"]


def test_a_node_with_a_full_disk_makes_no_copy_which_it_would_remove_at_once() -> None:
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
