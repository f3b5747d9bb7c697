"""Sessions and leases on disk: in checkpoints, copies and installed snapshots, after failures and damage."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from ddb.errors import CorruptStore, ReadOnly
from ddb.state.kv import StateMachine
from ddb.state.system_records import SystemRecords
from ddb.storage import sqlite_snapshot
from ddb.storage.disk import Disk
from ddb.storage.sqlite_snapshot import verify
from ddb.store import Store
from tests.support.state_machines import Machine, whole_digest


class StoredMachine(Machine):
    """A state machine on a store, which can be closed and opened again."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._open()

    def _open(self) -> None:
        self.store = Store.open(self.path)
        self.machine = StateMachine(self.store, self.store.meta.applied)

    def checkpoint(self) -> None:
        begun = self.store.begin_checkpoint(self.machine.applied, 1, None)
        begun.write()
        self.store.finish_checkpoint(begun)

    def reopen(self) -> None:
        self.store.close()
        self._open()

    def fill(self) -> tuple[int, int, bytes]:
        """A session with one write, and a lease with one key."""
        client, lease = self.ask("session_open")["client"], self.ask("lease_grant", ttl=60)["lease"]
        first = self.raw("incr", key="n", client=client, seq=1)
        self.ask("put", key="leased", value=1, lease=lease)
        return client, lease, first


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.db"


@pytest.fixture
def db(path: Path) -> Iterator[StoredMachine]:
    db = StoredMachine(path)
    yield db
    assert whole_digest(db.store) == db.store.digest
    db.store.close()


def test_a_checkpoint_holds_sessions_and_leases(db: StoredMachine) -> None:
    client, lease, first = db.fill()
    digest = db.store.digest
    db.checkpoint()
    db.reopen()
    assert db.store.digest == digest
    assert db.raw("incr", key="n", client=client, seq=1) == first
    assert db.ask("lease_revoke", lease=lease)["deleted"] == 1


def test_a_checkpoint_excludes_changes_made_after_it(db: StoredMachine) -> None:
    client, lease, _ = db.fill()
    db.checkpoint()
    db.ask("incr", key="n", client=client, seq=2)
    db.ask("lease_revoke", lease=lease)
    db.ask("session_close", client=client)
    db.reopen()
    assert db.ask("incr", key="n", client=client, seq=2)["value"] == 2
    assert db.ask("lease_revoke", lease=lease)["deleted"] == 1


def test_removed_records_are_removed_from_the_file(db: StoredMachine, path: Path) -> None:
    client, lease, _ = db.fill()
    db.checkpoint()
    db.ask("session_close", client=client)
    db.ask("lease_revoke", lease=lease)
    db.checkpoint()
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT count(*) FROM ledger").fetchone() == (0,)


def test_records_from_a_failed_checkpoint_are_written_by_the_next_checkpoint(db: StoredMachine) -> None:
    client, lease, first = db.fill()
    begun = db.store.begin_checkpoint(db.machine.applied, 1, None)
    with mock.patch.object(sqlite_snapshot, "write_meta", side_effect=ReadOnly("full")), pytest.raises(ReadOnly):
        begun.write()
    second = db.raw("incr", key="n", client=client, seq=2)
    db.store.abandon_checkpoint(begun)
    third = db.raw("incr", key="n", client=client, seq=3)
    db.checkpoint()
    db.reopen()
    for seq, reply in enumerate((first, second, third), 1):
        assert db.raw("incr", key="n", client=client, seq=seq) == reply
    assert db.ask("lease_revoke", lease=lease)["deleted"] == 1


def test_many_records_are_written_and_removed_in_slices(db: StoredMachine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_snapshot, "PAUSE_EVERY_ROWS", 7)
    client, lease, _ = db.fill()
    for seq in range(2, 60):
        db.ask("put", key=f"k{seq}", value=seq, lease=lease, client=client, seq=seq)
    db.checkpoint()
    db.reopen()
    assert db.machine.leases.key_count(lease) == 59
    for seq in range(60, 90):
        db.ask("delete", key=f"k{seq - 50}", client=client, seq=seq)
    db.checkpoint()
    db.reopen()
    db.store.verify()
    assert db.ask("lease_revoke", lease=lease)["deleted"] == 29


def test_abandoning_a_checkpoint_does_not_overwrite_newer_record_changes() -> None:
    records = SystemRecords()
    records.set("a", b"1")
    records.set("b", b"1")
    taken = records.take_changes()
    records.set("a", None)
    records.give_back(taken)
    assert records.take_changes() == {"a": None, "b": b"1"}
    assert records.take_changes() == {}


def test_installing_a_snapshot_replaces_all_sessions_and_leases(db: StoredMachine, tmp_path: Path) -> None:
    client, lease, first = db.fill()
    db.checkpoint()
    copied = sqlite_snapshot.copy(db.store.disk, db.store.path, tmp_path / "copied.db")
    assert verify(Disk(), copied.path) == copied.meta
    other = StoredMachine(tmp_path / "other.db")
    with closing(other.store):
        others = other.ask("session_open")["client"], other.ask("session_open")["client"]
        other.ask("lease_grant", ttl=1)
        other.store.install(copied.path)
        other.machine = StateMachine(other.store, other.store.meta.applied)
        assert other.store.digest == db.store.digest == whole_digest(other.store)
        assert others[1] not in dict(other.machine.sessions.last_uses())
        assert other.raw("incr", key="n", client=client, seq=1) == first
        assert other.ask("lease_revoke", lease=lease)["deleted"] == 1


@pytest.mark.parametrize(
    "harm",
    [
        "UPDATE ledger SET value = '[9,9]' WHERE name LIKE 'session/%' AND value LIKE '[%'",
        "UPDATE ledger SET name = 'lease/7' WHERE name LIKE 'lease/%'",
        "UPDATE ledger SET crc = crc + 1",
        "UPDATE ledger SET crc = NULL",
        "DELETE FROM ledger WHERE name LIKE 'leased/%'",
        "DELETE FROM ledger WHERE name LIKE 'session/%/%'",
        "INSERT INTO ledger VALUES ('lease/99', '5', 0)",
        "DROP TABLE ledger",
    ],
)
def test_damaged_records_are_noticed(path: Path, harm: str) -> None:
    db = StoredMachine(path)
    with closing(db.store):
        db.fill()
        db.checkpoint()
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(harm)
    with pytest.raises(CorruptStore):
        Store.open(path).close()
