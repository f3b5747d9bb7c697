"""The history equals a list of all changes, in memory and on disk, through checkpoints and restarts."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ddb import strict_json
from ddb.config import CheckpointPolicy
from ddb.errors import BadRequest, Compacted, CorruptStore, TooLarge
from ddb.protocol import commands
from ddb.protocol.commands import prepare_read
from ddb.protocol.messages import Batch
from ddb.service.watchers import prepare_watch
from ddb.state import history
from ddb.state.history import CHANGE_BYTES, History, Record, prepare_history
from ddb.state.kv import StateMachine
from ddb.state.queries import answer
from ddb.state.table import Row
from ddb.storage import sqlite_history, sqlite_snapshot
from ddb.storage.checkpoint_writer import Checkpoint
from ddb.store import Store
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.changes import KEYS, batch_of, both, delete, put, requests


def short(records: Any) -> list[Any]:
    """`records` without their users and replaced rows, which test_history_replaced.py checks."""
    return [record[:6] for record in records]


class Machine:
    """A state machine with its history. `all` is the list of all changes that there ever were."""

    def __init__(self, policy: CheckpointPolicy | None = None) -> None:
        self.table: Any = MemoryTable()
        self.machine = StateMachine(self.table)
        self.history = History(0, policy)
        self.all: list[Record] = []
        self.states: dict[int, dict[str, Row]] = {0: {}}
        self.machine.on_changes = self._take

    def _take(self, batch: Batch, changes: list[Any]) -> None:
        self.all += [(rev, key, row, client, batch.term, batch.at_ms) for rev, key, row, _, client, *_ in changes]
        self.history.take(batch, changes)

    def apply(self, *requests: dict[str, Any], term: int = 1) -> None:
        batch = batch_of(self.machine.applied + 1, list(requests), term)
        self.machine.apply_batch(batch)
        self.states[self.machine.applied] = dict(self.table.rows())

    def ask(self, **request: Any) -> dict[str, Any]:
        applied = self.machine.applied
        reply: dict[str, Any] = strict_json.decode(self.history.answer(self.table, prepare_history(request), applied))
        return reply

    def check(self) -> None:
        """Read everything that is kept, in both directions."""
        floor = self.history.floor
        kept = [record for record in self.all if record[0] > floor]
        for after in {floor, floor + 1, (floor + self.machine.applied) // 2, self.machine.applied} - {floor - 1}:
            if after >= floor:
                assert short(self.history.records(after)) == [record for record in kept if record[0] > after]
                back = [record for record in reversed(kept) if record[0] < after]
                assert short(self.history.backwards(after)) == back
        some = [record for record in kept if "ab" <= record[1] < "ac"]
        assert short(self.history.records(floor, "ab", "ac")) == some
        assert short(self.history.backwards(self.machine.applied + 1, "ab", "ac")) == some[::-1]


class StoredMachine(Machine):
    """A state machine with its history on a store, which can be closed and opened again."""

    def __init__(self, path: Path, policy: CheckpointPolicy) -> None:
        super().__init__(policy)
        self.path = path
        self.policy = policy
        self._open()

    def _open(self) -> None:
        self.table = Store.open(self.path)
        self.machine = StateMachine(self.table, self.table.meta.applied)
        self.machine.on_changes = self._take
        self.history = History(self.machine.applied, self.policy, self.table)

    def checkpoint(self, *, fails: bool = False) -> None:
        begun: Checkpoint = self.begin()
        if fails:
            self.table.abandon_checkpoint(begun)
        else:
            begun.write()
            self.table.finish_checkpoint(begun)

    def begin(self) -> Checkpoint:
        applied = self.machine.applied
        begun: Checkpoint = self.table.begin_checkpoint(applied, 1, None, self.history.extract(applied))
        return begun

    def restart(self) -> None:
        """Start with the last checkpoint, and apply what the log has after it."""
        lost = self.machine.applied
        self.table.close()
        self._open()
        again = [batch for first, batch in sorted(self.log.items()) if self.machine.applied < first <= lost]
        self.all = [record for record in self.all if record[0] <= self.machine.applied]
        for batch in again:
            self.machine.apply_batch(batch)

    @property
    def log(self) -> dict[int, Batch]:
        """All batches that were applied, by their first revision."""
        if not hasattr(self, "_log"):
            self._log: dict[int, Batch] = {}
        return self._log

    def apply(self, *requests: dict[str, Any], term: int = 1) -> None:
        batch = batch_of(self.machine.applied + 1, list(requests), term)
        self.log[batch.first] = batch
        self.machine.apply_batch(batch)
        self.states[self.machine.applied] = dict(self.table.rows())


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sqlite_history, "READ_AT_ONCE", 3)
    monkeypatch.setattr(sqlite_history, "WRITTEN_AT_ONCE", 4)
    monkeypatch.setattr("ddb.storage.disk.PAUSE_S", 0)
    monkeypatch.setattr(sqlite_snapshot, "SYNCHRONOUS", "OFF")


# --------------------------------------------------------------- in memory


def test_changes_are_in_order_with_their_term_and_time() -> None:
    db = Machine()
    db.apply(put("a", 1), put("b", [2]))
    db.apply(both(put("a", 3), delete("b"), delete("nothing")), term=4)
    reply = db.ask(op="history")
    assert reply["changes"] == [
        {"event": "put", "key": "a", "value": 1, "rev": 1, "version": 1, "created": 1, "term": 1, "at": 1001},
        {"event": "put", "key": "b", "value": [2], "rev": 2, "version": 1, "created": 2, "term": 1, "at": 1001},
        {"event": "put", "key": "a", "value": 3, "rev": 3, "version": 2, "created": 1, "term": 4, "at": 1003},
        {"event": "delete", "key": "b", "rev": 3, "term": 4, "at": 1003},
    ]
    assert (reply["more"], reply["oldest"], reply["rev"]) == (False, 1, 3)
    assert db.ask(op="history", reverse=True)["changes"] == reply["changes"][::-1]
    assert [c["rev"] for c in db.ask(op="history", key="a")["changes"]] == [1, 3]
    assert [c["rev"] for c in db.ask(op="history", key="b", to=2)["changes"]] == [2]
    assert [c["rev"] for c in db.ask(op="history", prefix="", **{"from": 3})["changes"]] == [3, 3]
    assert db.ask(op="history", **{"from": 99})["changes"] == []


def test_a_reply_never_splits_a_revision() -> None:
    db = Machine()
    db.apply(put("a"))
    db.apply(both(*[put(f"k{i}") for i in range(5)]))
    db.apply(put("z"))
    first = db.ask(op="history", limit=2)
    assert ([c["rev"] for c in first["changes"]], first["more"]) == ([1, 2, 2, 2, 2, 2], True)
    rest = db.ask(op="history", limit=2, **{"from": 3})
    assert ([c["rev"] for c in rest["changes"]], rest["more"]) == ([3], False)
    back = db.ask(op="history", limit=1, reverse=True)
    assert ([c["rev"] for c in back["changes"]], back["more"]) == ([3], True)


def test_a_reply_has_a_limit_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ddb.state.history.SCAN_BYTES_MAX", 1000)
    db = Machine()
    for _ in range(5):
        db.apply(put("a", "v" * 600))
    reply = db.ask(op="history")
    assert (len(reply["changes"]), reply["more"]) == (2, True)


def test_requesting_history_before_the_oldest_revision_raises_compacted() -> None:
    db = Machine(CheckpointPolicy(retain_entries=2))
    for i in range(5):
        db.apply(put("a", i))
    with pytest.raises(Compacted) as caught:
        db.ask(op="history", **{"from": 3})
    assert caught.value.fields == {"oldest": 4}
    reply = db.ask(op="history")
    assert ([c["value"] for c in reply["changes"]], reply["oldest"]) == ([3, 4], 4)


def test_from_0_means_the_same_as_from_1() -> None:
    db = Machine()
    db.apply(put("a", 1))
    assert db.ask(op="history", **{"from": 0}) == db.ask(op="history", **{"from": 1}) == db.ask(op="history")
    assert prepare_watch({"key": "a", "from": 0}) == prepare_watch({"key": "a", "from": 1})


def test_memory_has_a_limit_in_bytes() -> None:
    db = Machine(CheckpointPolicy(retain_entries=1000, retain_bytes=20 * (CHANGE_BYTES + 1100)))
    for _ in range(200):
        db.apply(put("a", "v" * 1000))
        assert db.history._bytes <= db.history.policy.retain_bytes
    assert 180 <= db.history.floor < 200
    db.apply(*[put("k" * 1000 + str(i)) for i in range(20)])
    db.apply({"op": "delete_range", "prefix": "k"})
    assert 20_000 < db.history._bytes <= db.history.policy.retain_bytes, "the deleted keys are counted"


def test_the_latest_batch_is_retained_even_if_it_exceeds_the_byte_limit() -> None:
    db = Machine(CheckpointPolicy(retain_entries=1000, retain_bytes=100))
    db.apply(put("a", "v" * 5000))
    db.apply(put("b", "v" * 5000))
    assert [record[1] for record in db.history.records(db.history.floor)] == ["b"]


def test_with_a_retention_of_0_there_is_no_history() -> None:
    db = Machine(CheckpointPolicy(retain_entries=0))
    pages: list[Any] = []
    db.history.on_page = pages.append
    db.apply(put("a"))
    assert db.history.floor == 1 and len(pages) == 1, "who is live gets it all the same"


def state_of(db: Machine, key: str, rev: int) -> dict[str, Any]:
    states = [state for index, state in sorted(db.states.items()) if index <= rev]
    row = states[-1].get(key)
    found = row is not None
    value, changed, created, version = (None, 0, 0, 0) if row is None else (strict_json.decode_value(row[0]), *row[1:4])
    shown = {"found": found, "key": key, "value": value, "rev": changed, "created": created, "version": version}
    return {"ok": True, **shown}


def test_a_get_at_a_revision_returns_the_key_as_it_was_at_that_revision() -> None:
    db = Machine()
    for request in (put("a", 1), put("b", 2), put("a", 3), delete("a"), put("a", 4)):
        db.apply(request)
    for rev in range(6):
        for key in ("a", "b", "c"):
            assert db.ask(op="get", key=key, rev=rev) == state_of(db, key, rev), (key, rev)
    with pytest.raises(BadRequest, match="the latest is 5"):
        db.ask(op="get", key="a", rev=6)


def test_a_historical_get_works_back_to_the_compaction_point_and_raises_compacted_before_it() -> None:
    db = Machine(CheckpointPolicy(retain_entries=3))
    for request in (put("a", 1), put("old", 2), put("x", 3), put("a", 4), put("new", 5), delete("x")):
        db.apply(request)
    assert db.history.floor == 3
    assert db.ask(op="get", key="old", rev=5)["value"] == 2
    assert db.ask(op="get", key="new", rev=3)["found"] is False, "it was created later"
    assert db.ask(op="get", key="never", rev=4)["found"] is False
    assert [db.ask(op="get", key=key, rev=3)["value"] for key in ("a", "x")] == [1, 3]
    for key in ("never", "old"):  # a key's old row does not tell what was there if the cluster began with a backup
        with pytest.raises(Compacted):
            db.ask(op="get", key=key, rev=2)


@given(st.lists(st.lists(requests, min_size=1, max_size=3), max_size=12), st.integers(0, 8))
@settings(deadline=None)
def test_the_history_in_memory_equals_a_list_of_all_changes(batches: list[list[dict[str, Any]]], entries: int) -> None:
    db = Machine(CheckpointPolicy(retain_entries=entries))
    for batch in batches:
        db.apply(*batch)
        db.check()
        kept = {record[0] for record in db.all if record[0] > db.machine.applied - entries}
        assert kept <= {record[0] for record in db.history.records(db.history.floor)}


@given(st.lists(st.lists(requests, min_size=1, max_size=1), min_size=1, max_size=15), st.integers(0, 12))
@settings(deadline=None)
def test_a_read_at_a_revision_returns_the_state_at_that_revision_or_raises_compacted(
    batches: list[list[dict[str, Any]]], entries: int
) -> None:
    db = Machine(CheckpointPolicy(retain_entries=entries))
    for batch in batches:
        db.apply(*batch)
    for rev in range(db.machine.applied + 1):
        for key in KEYS:
            try:
                assert db.ask(op="get", key=key, rev=rev) == state_of(db, key, rev)
            except Compacted:
                assert db.history.floor > rev
        then = MemoryTable()
        for key, row in db.states[rev].items():
            then.put(key, row, None)
        for request in (
            {"op": "scan"}, {"op": "scan", "reverse": True, "limit": 2}, {"op": "scan", "prefix": "a", "limit": 1},
            {"op": "scan", "start": "ab", "end": "b", "keys_only": True}, {"op": "count"}, {"op": "count", "prefix": "a"},
        ):  # fmt: skip
            try:
                assert db.ask(**request, rev=rev) == strict_json.decode(
                    answer(then, prepare_read(request), rev, lambda: 0)
                ), request
            except Compacted as error:
                assert db.history.floor > rev and error.fields["oldest"] > rev


def test_a_historical_scan_that_must_examine_too_many_changes_raises_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "LOOKED_AT_MAX", 3)
    db = Machine()
    for value in range(10):
        db.apply(put("a", value))
    assert db.ask(op="get", key="a", rev=2)["value"] == 1, "one key is found at once"
    assert db.ask(op="scan", rev=7)["items"][0]["value"] == 6
    with pytest.raises(TooLarge):
        db.ask(op="scan", rev=6)


# ----------------------------------------------------------------- on disk


@pytest.mark.parametrize("reverse", [False, True])
def test_history_stays_readable_while_a_checkpoint_drops_the_oldest_changes(
    tmp_path: Path, small_pages: None, reverse: bool
) -> None:
    db = StoredMachine(tmp_path / "store.db", CheckpointPolicy(retain_entries=6))
    for value in range(6):
        db.apply(put("a", value))
    db.checkpoint()
    db.restart()  # memory has none of it
    for value in range(6, 9):
        db.apply(put("a", value))
    begun = db.begin()
    before = db.ask(op="history", reverse=reverse)
    begun.write()  # the loop does not know it yet
    after = db.ask(op="history", reverse=reverse)
    assert (before["oldest"], after["oldest"]) == (1, 4)
    assert sorted(change["value"] for change in after["changes"]) == [3, 4, 5, 6, 7, 8]
    assert db.ask(op="get", key="a", rev=5)["value"] == 4
    with pytest.raises(Compacted):
        db.ask(op="history", **{"from": 2})
    db.table.finish_checkpoint(begun)
    assert db.ask(op="history", reverse=reverse) == after
    db.table.close()


steps = st.one_of(
    st.lists(requests, min_size=1, max_size=3), st.sampled_from(["checkpoint", "checkpoint", "fails", "restart"])
)


@pytest.mark.slow
@given(st.lists(steps, max_size=25), st.integers(0, 10))
@settings(deadline=None, max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_the_history_on_disk_and_in_memory_equals_a_list_of_all_changes(
    tmp_path_factory: pytest.TempPathFactory, small_pages: None, script: list[Any], entries: int
) -> None:
    db = StoredMachine(tmp_path_factory.mktemp("db") / "store.db", CheckpointPolicy(retain_entries=entries))
    try:
        for step in script:
            if step == "checkpoint":
                db.checkpoint()
            elif step == "fails":
                db.checkpoint(fails=True)
            elif step == "restart":
                before = db.history.floor if db.table.meta.kept.floor == db.history.floor else None
                db.restart()
                assert before is None or db.history.floor <= max(before, db.machine.applied - entries)
            else:
                db.apply(*step)
            db.check()
            assert db.history.floor <= max(0, db.machine.applied - min(entries, 1)) or entries == 0
        db.checkpoint()
        db.table.verify()
    finally:
        db.table.close()


@pytest.fixture
def stored(tmp_path: Path, small_pages: None) -> Iterator[StoredMachine]:
    db = StoredMachine(tmp_path / "store.db", CheckpointPolicy(retain_entries=10))
    yield db
    db.table.close()


@pytest.mark.slow
def test_the_last_entries_survive_checkpoints_and_restarts(stored: StoredMachine) -> None:
    chance = random.Random(5)
    for i in range(200):
        stored.apply(put(chance.choice(KEYS), i))
        if chance.random() < 0.1:
            stored.checkpoint()
        if chance.random() < 0.05:
            stored.restart()
        assert stored.history.floor <= max(0, stored.machine.applied - 10)
        stored.check()
    stored.checkpoint()
    assert 10 <= stored.table.meta.kept.change_count <= 12 and stored.history.floor == 190


def test_a_checkpoint_drops_history_that_has_a_gap(stored: StoredMachine) -> None:
    for value in range(4):
        stored.apply(put("a", value))
    stored.checkpoint()
    with closing(sqlite3.connect(stored.path, isolation_level=None)) as other:
        other.execute("DELETE FROM history WHERE id = (SELECT min(id) + (2 << 20) FROM history)")
    stored.apply(put("a", 4))
    stored.checkpoint()
    stored.restart()
    assert [change["rev"] for change in stored.ask(op="history")["changes"]] == [5]


def test_a_revision_is_never_split_between_file_and_memory(stored: StoredMachine) -> None:
    stored.apply(both(put("a", 1), put("b", 2), delete("a"), put("ab", 3), put("ac", 4), delete("ab")))
    stored.checkpoint()
    stored.check()
    stored.apply(both(put("a", 3), delete("a"), put("a", 4)))
    stored.restart()
    stored.check()
    assert [(c["event"], c["rev"]) for c in stored.ask(op="history", key="a")["changes"]] == [
        ("put", 1), ("delete", 1), ("put", 2), ("delete", 2), ("put", 2),
    ]  # fmt: skip


def test_history_can_be_queried_across_the_revision_jump_of_a_restored_backup(stored: StoredMachine) -> None:
    """A restored cluster goes on with revisions far above those that the old one may have used."""
    stored.apply(put("a"))
    stored.machine.applied = 1 << 60
    stored.history.forget(1 << 60)
    stored.apply(put("a", 2))
    stored.checkpoint()
    stored.restart()
    assert len(stored.ask(op="history", reverse=True)["changes"]) == 1
    assert stored.ask(op="history", reverse=True, to=7)["changes"] == []


def test_the_file_has_a_limit_in_bytes(tmp_path: Path) -> None:
    db = StoredMachine(tmp_path / "store.db", CheckpointPolicy(retain_entries=1000, retain_bytes=10_000))
    for _ in range(10):
        for _ in range(5):
            db.apply(put("a", "v" * 800))
        db.checkpoint()
        assert db.table.meta.kept.change_count <= 12
        assert db.history.floor < db.machine.applied
        db.check()
    db.table.close()
    with closing(sqlite3.connect(tmp_path / "store.db")) as connection:
        (size,) = connection.execute("SELECT sum(size) FROM history").fetchone()
    assert 7_000 < size <= 10_000


def test_after_a_gap_the_file_is_ignored(stored: StoredMachine) -> None:
    stored.apply(put("a"))
    stored.checkpoint()
    for _ in range(30):
        stored.apply(put("b"))
    assert stored.history.floor == 21, "memory has forgotten what the file never had"
    stored.check()
    stored.checkpoint()
    stored.check()
    assert stored.table.meta.kept.floor == 21
    stored.restart()
    stored.check()
    assert stored.history.floor == 21


def test_a_reader_gets_an_error_if_a_checkpoint_drops_what_it_reads(stored: StoredMachine) -> None:
    for i in range(10):
        stored.apply(put("a", i))
    stored.checkpoint()
    for i in range(10):
        stored.apply(put("b", i))
    begun = stored.begin()
    records = stored.history.records(0)
    assert next(records)[0] == 1
    begun.write()  # a worker has done it; the loop does not know it yet
    assert [next(records)[0] for _ in range(2)] == [2, 3], "they were read in one go"
    with pytest.raises(Compacted) as caught:
        next(records)
    assert caught.value.fields == {"oldest": 11}
    stored.table.finish_checkpoint(begun)
    stored.check()


def test_a_snapshot_copy_includes_the_history(stored: StoredMachine, tmp_path: Path) -> None:
    for i in range(5):
        stored.apply(put("a", i))
    stored.checkpoint()
    copied = sqlite_snapshot.copy(stored.table.disk, stored.table.path, tmp_path / "copy.db")
    assert sqlite_snapshot.verify(stored.table.disk, copied.path).kept.change_count == 5
    with Store.open(tmp_path / "other.db") as other:
        history = History(0, CheckpointPolicy(), other)
        other.install(copied.path)
        history.reset(0, other.meta.applied, other)
        assert history.floor + 1 == 1
        assert short(history.records(0)) == stored.all


def _written(checkpoint: Checkpoint) -> Checkpoint:
    checkpoint.write()
    return checkpoint


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "part"),
    [
        ("UPDATE history SET value = '7' WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET value = NULL WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET key = 'b' WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET value = '' WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET term = 9 WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET client = 'x' WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET created = NULL WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET id = id + 1 WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("UPDATE history SET crc = 'x' WHERE id >> 20 = 3", "revision 3 failed its integrity check"),
        ("DELETE FROM history WHERE id >> 20 = 3", "4 changes found, 5 written"),
        ("DELETE FROM history", "0 changes found, 5 written"),
    ],
)
def test_a_damaged_history_is_refused(stored: StoredMachine, statement: str, part: str) -> None:
    for i in range(5):
        stored.apply(put("a", i))
    stored.checkpoint()
    stored.table.close()
    with closing(sqlite3.connect(stored.path)) as connection:
        connection.execute(statement)
        connection.commit()
    with pytest.raises(CorruptStore) as caught:
        Store.open(stored.path)
    assert part in caught.value.message
    stored.path.unlink()
    stored._open()


def test_corruption_found_while_reading_discards_only_the_on_disk_history(stored: StoredMachine) -> None:
    for i in range(8):
        stored.apply(put("a", i))
    stored.checkpoint()
    stored.restart()
    stored.apply(put("b", "new"))
    with closing(sqlite3.connect(stored.path)) as connection:
        connection.execute("UPDATE history SET value = 7 WHERE id >> 20 = 6")
        connection.commit()
    told: list[Record] = []
    with pytest.raises(Compacted) as caught:
        told.extend(stored.history.records(0))
    assert caught.value.fields == {"oldest": 9}
    assert [record[0] for record in told] == [1, 2, 3], "what was read before the damage"
    assert [c["value"] for c in stored.ask(op="history")["changes"]] == ["new"]
    assert stored.table.row("a") is not None
    stored.checkpoint()  # this drops the damaged part
    stored.restart()
    stored.check()


def test_the_history_table_is_readable_with_plain_sqlite(stored: StoredMachine) -> None:
    stored.apply(both(put("a", {"b": 1}), delete("a")))
    stored.checkpoint()
    with closing(sqlite3.connect(stored.path)) as connection:
        rows = connection.execute("SELECT id >> 20, key, value, created, version, client, term, at FROM history")
        assert rows.fetchall() == [(1, "a", '{"b":1}', 1, 1, 0, 1, 1001), (1, "a", None, 0, 0, 0, 1, 1001)]


def test_an_extra_history_row_is_detected_even_with_a_valid_checksum(stored: StoredMachine) -> None:
    for i in range(5):
        stored.apply(put("a", i))
    stored.checkpoint()
    stored.table.close()
    record = (6, "a", None, 0, 1, 1001, "", None, False)
    id = sqlite_history.Kept().first_id(6)
    forged = (id, "a", 0, 0, 0, 1, 1001, 1, sqlite_history._checksum(id, record), None)
    with closing(sqlite3.connect(stored.path)) as connection:
        connection.execute("INSERT INTO history VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", forged)
        connection.commit()
    with pytest.raises(CorruptStore, match="6 changes found, 5 written"):
        Store.open(stored.path)
    stored.path.unlink()
    stored._open()


ODD_KEYS = ["a", "a\n", "ä", "\U0001f600", '"', "\\", "a\tb", "a ", "@", " ", "\x00", "a\x00", "\x7f", "\u2028"]


@pytest.mark.slow
@pytest.mark.parametrize("key", ODD_KEYS)
def test_the_history_of_a_key_with_special_characters_survives_a_restart(stored: StoredMachine, key: str) -> None:
    stored.policy = CheckpointPolicy()
    stored.restart()
    for other in ODD_KEYS:
        stored.apply(both(put(other, f'{key} "{other}"'), put("z", [other, "\n\t"])))
    stored.apply(delete(key))
    stored.checkpoint()
    stored.restart()
    stored.check()
    assert [c["event"] for c in stored.ask(op="history", key=key)["changes"]] == ["put", "delete"]
    assert [c["event"] for c in stored.ask(op="history", prefix=key, reverse=True)["changes"] if c["key"] == key] == [
        "delete", "put",
    ]  # fmt: skip


# ---------------------------------------------------------------- requests


@pytest.mark.parametrize(
    "request_",
    [
        {"op": "history", "key": "a", "prefix": "b"},
        {"op": "history", "key": 1},
        {"op": "history", "key": ""},
        {"op": "history", "limit": 0},
        {"op": "history", "limit": 1001},
        {"op": "history", "limit": True},
        {"op": "history", "reverse": 1},
        {"op": "history", "from": -1},
        {"op": "history", "to": "x"},
        {"op": "history", "from": 1 << 63},
        {"op": "get", "key": "a", "rev": -1},
        {"op": "get", "rev": 1},
    ],
)
def test_a_wrong_history_request_is_refused(request_: dict[str, Any]) -> None:
    with pytest.raises(BadRequest):
        prepare_history(request_)


@pytest.mark.parametrize(
    "request_",
    [{}, {"key": "a", "prefix": "b"}, {"key": ""}, {"key": 1}, {"prefix": []}, {"key": "a", "from": 1.5}, {"prefix": "", "from": True}],
)  # fmt: skip
def test_a_wrong_watch_is_refused(request_: dict[str, Any]) -> None:
    with pytest.raises(BadRequest):
        prepare_watch({"op": "watch", **request_})


def test_a_watch_of_a_key_that_is_too_long_is_refused() -> None:
    with pytest.raises(TooLarge):
        prepare_watch({"op": "watch", "key": "k" * 5000})


def test_a_get_inside_a_transaction_cannot_specify_a_revision() -> None:
    for field in ("then", "else"):
        with pytest.raises(BadRequest, match="not allowed on a read inside a transaction"):
            commands.prepare({"op": "txn", field: [{"op": "get", "key": "a", "rev": 1}]})
