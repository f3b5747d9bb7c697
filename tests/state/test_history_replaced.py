"""The history keeps the row that each change replaced, and the user who made it."""

import random
import sqlite3
from contextlib import closing

import pytest

from ddb.errors import Compacted, TooLarge
from ddb.state import history
from tests.support.changes import KEYS, both, delete, put
from tests.support.proving import few
from tests.support.stored_state import Db

NAME = 'Ada "🦉"'


@pytest.fixture
def db(tmp_path):
    db = Db(tmp_path / "store.db", retain_entries=20, retain_bytes=100_000)
    yield db
    db.store.close()


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("seed", few(range(8), 2))
def test_every_key_can_be_read_at_every_revision_that_the_history_covers(db, seed):
    """Puts that see only a header come at every moment of a checkpoint, also the one that changes the file's format."""
    rng = random.Random(seed)
    keys = [*KEYS, *map(str, range(12))]
    states = {0: {}}
    begun, is_written, headers = None, False, 0
    client = db.write({"op": "session_open"})["client"]
    for step in range(150):
        key, value = rng.choice(keys), rng.choice([step, f'"\\🦉{step}', ["x" * 1500, step]])
        expiring = {**put(key, value), "ttl": 60 if step > 50 else None}
        in_session = {**put(key, value), "client": client, "seq": step + 1}
        db.write(rng.choice([put(key, value), in_session, expiring, delete(key), both(delete(key), put(key))]))
        states[db.machine.applied] = {item["key"]: item for item in db.read(op="scan", rev=db.machine.applied)["items"]}
        if rng.random() < 0.3:
            if begun is None:
                begun, is_written = db.begin(), False
            elif not is_written and rng.random() < 0.8:
                begun.write()
                is_written = True
            else:
                (db.store.finish_checkpoint if is_written else db.store.abandon_checkpoint)(begun)
                begun = None
                if rng.random() < 0.1:
                    db.restart()
        changes = db.changes()  # this notices if a written checkpoint has dropped some
        headers += sum(old is not None and not old[1] for *_, old, _ in db.history.records(db.history.floor))
        for rev in [rev for rev in states if rev >= db.history.floor][:: 1 if step % 10 == 0 else 7]:
            assert db.read(op="scan", rev=rev)["items"] == list(states[rev].values()), (step, rev)
        assert all("previous" in change for change in changes)
    assert headers > 20


@pytest.mark.parametrize("restarts", [False, True])
def test_a_deleted_keys_last_value_is_readable_even_if_its_put_was_compacted(db, restarts):
    db.write(put("setting", "right"))
    for number in range(50):
        db.write(put("busy", number))
    rev = db.write(delete("setting"))["rev"]
    if restarts:
        db.restart()
    assert db.history.floor > 1 and db.read(op="get", key="setting", rev=rev - 1)["value"] == "right"
    assert db.changes()[-1]["previous"] == {"value": "right", "rev": 1, "created": 1, "version": 1}
    assert "previous" not in db.read(op="history")["changes"][-1]


def test_a_change_records_its_user_and_the_previous_values_lease_or_ttl(db):
    user = db.write({"op": "user_add", "name": NAME, "hash": "0" * 64, "allow": {"": "rw"}})["rev"]
    lease = db.write({"op": "lease_grant", "ttl": 60}, user)["lease"]
    for key in "abc":
        db.write({**put(key), "lease": lease}, user)
    db.write({**put("d"), "ttl": 60})
    db.checkpoint()
    db.write(put("a"), user)
    db.write(both(put("b"), put("d")), user)
    db.write({"op": "lease_revoke", "lease": lease})
    db.write(put("a"))
    db.write({"op": "user_remove", "name": NAME})
    changes = db.changes()
    assert [change.get("user") for change in changes] == [NAME] * 3 + [None] + [NAME] * 3 + [None] * 2
    assert [change["previous"] for change in changes[:4]] == [None] * 4
    ends = [(change["previous"].get("leased"), change["previous"].get("ttl")) for change in changes[4:]]
    assert ends == [(True, None), (True, None), (None, 60), (True, None), (None, None)]
    db.restart()
    assert db.changes() == changes


@pytest.mark.parametrize("write", [put, delete])
def test_replaced_values_count_towards_the_limit_of_bytes(db, write):
    for key in range(10):
        db.write(put(str(key), "x" * 30_000))
    db.checkpoint()
    for key in range(10):
        db.write(write(str(key)))
    for _ in ("in memory", "in the file"):
        assert [len(change["previous"]["value"]) for change in db.changes()] == [30_000] * 3
        db.restart()


def test_a_batch_whose_replaced_values_exceed_the_limit_is_recorded_without_them(db, monkeypatch):
    for key in range(5):
        db.write(put(str(key), "x" * 30_000))
    db.write(both(delete("4"), put("4", "y" * 30_000)))
    with monkeypatch.context() as patch, pytest.raises(TooLarge, match="fewer keys"):
        patch.setattr(history, "PAGE_BYTES_MAX", 1000)
        db.read(op="history", previous=True, reverse=True)
    rev = db.write({"op": "delete_range", "prefix": ""})["rev"]
    assert ["previous" in change for change in db.changes()[-5:]] == [False] * 5
    with pytest.raises(Compacted):
        db.read(op="get", key="0", rev=rev - 1)


@pytest.mark.parametrize(
    "change",
    ["DROP TABLE replaced", "DELETE FROM replaced", "UPDATE replaced SET value = '2'", "UPDATE replaced SET user = 7"],
)
def test_a_replaced_row_that_is_missing_or_damaged_is_never_shown(db, change):
    db.write(put("old"))
    for number in range(30):
        db.write(put("a", number))
    rev = db.write(delete("old"))["rev"]
    db.checkpoint()
    db.store.close()
    with closing(sqlite3.connect(db.path, isolation_level=None)) as connection:
        connection.execute(change)
    db.open()
    assert "previous" not in db.changes()[-1] and "user" not in db.changes()[-1]
    assert db.read(op="get", key="a", rev=rev - 3)["value"] == 27, "an earlier change has this value"
    with pytest.raises(Compacted):
        db.read(op="get", key="old", rev=rev - 1)
