"""The versions of keys, in memory and in a real snapshot file."""

import random
import sqlite3
from contextlib import closing
from dataclasses import replace

import pytest

from ddb.errors import Compacted, CorruptStore
from ddb.storage import bursts, sqlite_snapshot, sqlite_versions, version_gaps, versions
from ddb.storage.disk import Disk
from tests.support import stored_state
from tests.support.changes import KEYS, both, delete, put
from tests.support.proving import few

DAY_MS = 86_400_000


class Db(stored_state.Db):
    """Every write is made at the time 0."""

    now_ms = 0

    def open(self):
        super().open()
        self.history.versions = self.store.versions.records
        self.history.version_gaps = self.store.versions.gaps
        self.history.trimmed = self.store.versions.trimmed
        self.store.versions.policy = self.policy
        self.store.versions.wall_ms = lambda: self.now_ms
        self.machine.on_changes = lambda *taken: self.store.versions.take(
            self.history.take(*taken), self.machine.leases.of
        )

    def versions(self, **fields):
        return self.read(**{"op": "history", "versions": True, "previous": True, "limit": 1000, **fields})["changes"]

    def values(self, key):
        return [change.get("value") for change in self.versions(key=key)]

    def sql(self, statement):
        with closing(sqlite3.connect(self.path, isolation_level=None)) as connection:
            return connection.execute(statement).fetchall()

    def stored_bytes(self):
        return self.sql("SELECT total(size) FROM versions")[0][0]


def set_limits(monkeypatch, **limits):
    for name, value in limits.items():
        monkeypatch.setattr(bursts, name, value)


@pytest.fixture
def db(tmp_path):
    db = Db(tmp_path / "store.db", retain_entries=0)
    yield db
    db.store.close()


@pytest.mark.parametrize("seed", few(range(8), 2))
def test_each_keys_last_ten_changes_are_as_a_complete_history_shows_them(tmp_path, seed):
    """Reads come at every moment of a checkpoint, and some puts see only the header of the row that they replace."""
    rng = random.Random(seed)
    db, complete = Db(tmp_path / "a.db", retain_entries=3), Db(tmp_path / "b.db")
    begun, is_written = None, False
    with db.store, complete.store:
        for step in range(120):
            key, value = rng.choice(KEYS), rng.choice([10**30 + step, f'"\\🦉{step}', ["x" * 1500, step]])
            request = rng.choice(
                [*[put(key, value)] * 3, delete(key), both(delete(key), put(key, -step), put("c", step))]
            )
            assert db.write(request) == complete.write(request)
            if rng.random() < 0.4:
                if begun is None:
                    begun, is_written = db.begin(), False
                elif not is_written and rng.random() < 0.8:
                    begun.write()
                    is_written = True
                    continue  # until the checkpoint is finished, the row that a put replaced may be missing
                else:
                    (db.store.finish_checkpoint if is_written else db.store.abandon_checkpoint)(begun)
                    begun = None
            if begun and is_written:
                assert db.values(key)[-10:] == complete.values(key)[-10:]
                continue
            found = db.versions(key=key)
            assert found[-10:] == complete.versions(key=key)[-10:]
            assert db.versions(key=key, reverse=True) == found[::-1]


def test_only_ten_versions_of_a_key_are_stored_and_pages_split_no_revision(db):
    for number in range(25):
        db.write(both(put("a", number), put("b", number)))
        if number % 7 == 0:
            db.checkpoint()
    db.restart()
    assert db.values("a") == db.values("b") == [*range(15, 25)]
    page = db.read(op="history", versions=True, limit=3, to=20, **{"from": 17})
    assert [change["rev"] for change in page["changes"]] == [17, 17, 18, 18]
    assert (page["more"], page["oldest"]) == (True, 26)


def test_other_requests_never_see_versions(db):
    db.write(put("a", 1))
    db.write(put("a", 2))
    db.restart()
    assert db.values("a") == [1, 2] and db.read(op="history", key="a")["changes"] == []
    for request in ({"op": "history", "from": 1}, {"op": "get", "key": "a", "rev": 1}, {"op": "scan", "rev": 1}):
        with pytest.raises(Compacted):
            db.read(**request)


def test_temporary_keys_and_those_of_recipes_have_no_versions(db):
    lease = db.write({"op": "lease_grant", "ttl": 60})["lease"]
    db.write(put("overwritten by mistake", "right"))
    for _ in range(2):
        db.write({**put("overwritten by mistake", "wrong"), "ttl": 60})
        db.write({"op": "incr", "key": "rate", "ttl": 60})
        db.write({**put("held"), "lease": lease})
        db.write(put("ddb/counter/c/value"))
    db.write({"op": "txn", "then": [{**put("briefly held"), "lease": lease}, delete("briefly held")]})
    db.write({"op": "lease_revoke", "lease": lease})
    db.write(put("rate", "made permanent"))
    db.restart()
    assert [change["value"] for change in db.versions()] == ["right", "made permanent"]
    assert "previous" not in db.versions(key="rate")[0]


@pytest.mark.parametrize("checkpoint_every", [1, 4, 100])
def test_writes_that_change_nothing_displace_no_version(db, checkpoint_every):
    """After a checkpoint, a put sees only the header of the old row."""
    for number, value in enumerate([1, True, 1.0, *["wrong"] * 25]):
        db.write(put("setting", value))
        if number % checkpoint_every == 0:
            db.checkpoint()
            db.store._cache.limit_to(0)
    db.restart()
    assert repr(db.values("setting")) == "[1, True, 1.0, 'wrong']"


@pytest.mark.parametrize("kind", ["ttl", "lease"])
def test_an_old_value_that_gets_a_ttl_or_a_lease_is_kept_but_the_new_one_is_not(db, kind):
    lease = db.write({"op": "lease_grant", "ttl": 60})["lease"]
    db.write(put("setting", "long-standing"))
    db.checkpoint()
    db.sql("DELETE FROM versions")
    db.write({**put("setting", "one-time code"), kind: lease})
    db.restart()
    (change,) = db.versions(gaps=True)
    assert (change["event"], change["previous"]["value"]) == ("put", "long-standing") and "value" not in change
    assert db.versions() == [] and "one-time" not in str(db.sql("SELECT * FROM versions"))


def test_a_page_of_versions_lists_few_rows(db):
    for number in range(10):
        db.write(both(*(put(f"{number}/{n}") for n in range(150))))
    db.checkpoint()
    statements = []
    db.store._file._connection.set_trace_callback(statements.append)
    assert len(db.versions(limit=1, previous=False, prefix="0/1")) == 61
    assert [sql.rpartition(" ")[2] for sql in statements if "ORDER BY rev" in sql] == ["128"]
    keys = [change["key"] for change in db.versions(to=7)]
    assert keys == [f"{number}/{n}" for number in range(7) for n in sorted(range(150), key=str)]
    assert [change["key"] for change in db.versions(to=7, reverse=True)] == keys[::-1]


def test_gaps_are_bounded_and_name_no_key_outside_of_the_request(db):
    keys = [f"{folder}/{n:05}" for folder in ("user", "jobs") for n in range(3000)]
    gaps = version_gaps.merged(dict.fromkeys(keys, 1), {"config/a": 2, "user/00007": 3})
    assert len(gaps) <= version_gaps.GAPS_MAX and gaps["config/a"] == 2 and gaps["user/000"] == 3
    assert all(key.startswith(tuple(gaps)) for key in keys) and "" not in gaps
    db.write(put("a"))
    db.store.versions.add_gap("secret/", 1)
    db.restart()
    for prefix, expected in (("", ["secret/"]), ("secret/x/", ["secret/x/"]), ("public/", [])):
        reply = db.read(op="history", prefix=prefix, versions=True, gaps=True)
        assert reply["gaps"] == [{"prefix": one, "to": 1} for one in expected]


@pytest.mark.parametrize("versions_s", [30 * 86400, 0])
def test_old_versions_are_hidden_immediately_and_then_deleted(db, versions_s):
    db.write(put("secret", "hunter2"))
    db.write(delete("secret"))
    db.now_ms = 30 * DAY_MS - 1
    db.restart()
    assert db.values("secret") == ["hunter2", None] and not db.store.versions.need_checkpoint()
    db.store.versions.policy = replace(db.policy, versions_s=versions_s)
    db.now_ms += versions.OVERDUE_MS + 1 if versions_s else 0
    db.write(put("new"))
    assert db.versions() == [] and db.store.versions.need_checkpoint()
    db.checkpoint()
    assert db.stored_bytes() == 0 and not db.store.versions.need_checkpoint()


def test_constant_overwrites_stay_within_the_limits_and_displace_no_setting(tmp_path, monkeypatch):
    set_limits(monkeypatch, ADDED_BYTES_MAX=200_000, RESERVE_BYTES=0, BULK_BYTES_MAX=0)
    db = Db(tmp_path / "store.db", retain_entries=0, versions_bytes=500_000)
    with db.store:
        db.write(put("config/python", "3.11"))
        for number in range(40):
            db.write(both(*(put(f"user/{n:03}", number) for n in range(150))))
            db.write(put("config/hot", number))
            assert len(db.store.versions._new) < 1500
            if number < 20:
                db.checkpoint()
                assert db.stored_bytes() <= 500_000
        db.checkpoint()
        assert db.values("config/python") == ["3.11"] and db.values("config/hot") == [*range(30, 40)]
        assert db.values("user/100")[-1] >= 19


@pytest.mark.parametrize("id", ["{}", "{:032x}"])
def test_a_flood_is_dropped_on_arrival_but_only_for_a_while(db, monkeypatch, id):
    set_limits(monkeypatch, ADDED_BYTES_MAX=1_000_000, RESERVE_BYTES=0, BULK_BYTES_MAX=0)
    db.write(both(*(put(f"(a.{id.format(n)}\\") for n in range(9000))))
    others = ["(a.7\\/", "(a.b\\", "(ax7\\"]
    db.write(both(*(put(key, "new") for key in ["(a.7\\", *others])))
    assert [change["key"] for change in db.versions(**{"from": 2})] == others
    monkeypatch.setattr(versions, "FLOOD_MS", -1)
    db.write(put("(a.7\\", "edited"))
    assert db.values("(a.7\\")[-1] == "edited"


def rewrite(db, value, folder="tenant/", keys_at_once=10):
    """Write a burst of 200 keys, or 100 KB of versions, with a checkpoint whenever one is due. Returns their number."""
    checkpoints = 0
    for first in range(0, 200, keys_at_once):
        db.write(both(*(put(f"{folder}{first + n}", value) for n in range(keys_at_once))))
        if db.store.versions.has_burst:
            db.checkpoint()
            checkpoints += 1
    return checkpoints


def test_bursts_get_checkpoints_until_the_reserve_is_used_up_and_again_after_a_rest(tmp_path, monkeypatch):
    set_limits(monkeypatch, ADDED_BYTES_MAX=20_000, RESERVE_BYTES=250_000, REFILL_BYTES_PER_S=1000)
    db = Db(tmp_path / "store.db", retain_entries=0)
    db.now_ms = DAY_MS
    assert rewrite(db, 1) and rewrite(db, 2) and db.values("tenant/0") == db.values("tenant/199") == [1, 2]
    assert db.store.versions.losses() == {}
    assert [rewrite(db, 3, f"load/{round}/") for round in range(6)][2:] == [0] * 4
    db.now_ms += 300_000
    assert rewrite(db, 4) and db.values("tenant/0") == db.values("tenant/199") == [1, 2, 4]
    db.restart()
    losses = db.store.versions.losses()
    assert set(losses.values()) == {DAY_MS} and all(folder.startswith("load/") for folder in losses)
    db.now_ms += 30 * DAY_MS
    assert db.store.versions.losses() == {}
    db.store.close()


def test_sustained_load_gets_no_checkpoints_from_the_refill_of_the_reserve(tmp_path, monkeypatch):
    set_limits(monkeypatch, ADDED_BYTES_MAX=20_000, RESERVE_BYTES=50_000, REFILL_BYTES_PER_S=1000)
    db = Db(tmp_path / "store.db", retain_entries=0)
    due = []
    with db.store:
        for number in range(600):
            db.now_ms += 50
            db.write(put(f"k{number % 200}", f"{number:500}"))
            if db.store.versions.has_burst:
                db.checkpoint()
                due.append(number)
    assert max(due, default=0) < 200


def test_bulk_writes_get_their_allowance_again_only_after_a_pause(tmp_path, monkeypatch):
    set_limits(monkeypatch, ADDED_BYTES_MAX=20_000, RESERVE_BYTES=0, BULK_BYTES_MAX=150_000)
    db = Db(tmp_path / "store.db", retain_entries=0)
    with db.store:
        assert [rewrite(db, value, keys_at_once=200) for value in range(4)] == [1, 0, 0, 0]
        monkeypatch.setattr(bursts, "PAUSE_MS", 0)
        assert [rewrite(db, value, "next/", keys_at_once=200) for value in range(10)] == [1] * 10
        assert db.values("next/0") == [*range(10)]


def test_a_gap_of_one_key_covers_no_longer_key_but_an_older_release_still_sees_it(db):
    db.write(put("a"))
    db.write(put("a"))
    for gap, rev in (("tenant/1\0", 2), ("both", 1), ("both\0", 2)):
        db.store.versions.add_gap(gap, rev)
    for _ in range(2):
        db.restart()
        for which, expected in (
            ({"prefix": "tenant/12/"}, []),
            ({"key": "tenant/12"}, []),
            ({"key": "tenant/1"}, [{"prefix": "tenant/1", "to": 2}]),
            ({"prefix": "tenant/1"}, [{"prefix": "tenant/1", "to": 2, "exact": True}]),
            ({"prefix": "both/"}, [{"prefix": "both/", "to": 2}]),
        ):
            assert db.read(op="history", versions=True, gaps=True, **which)["gaps"] == expected
    assert '"tenant/1":2' in db.sql("SELECT value FROM gaps")[0][0]


def test_the_node_names_the_keys_whose_earlier_versions_it_may_have_trimmed(db):
    for number in range(14):
        db.write(both(put("hot", number), put("warm", min(number, 8))))
        if number in (3, 11):
            db.checkpoint()
    assert db.read(op="history", versions=True, gaps=True)["trimmed"] == {"hot": 5}


@pytest.mark.parametrize("slice_rows", [300, 40_000])
@pytest.mark.parametrize("cause", ["lower limit", "full disk"])
def test_the_stored_versions_shrink_with_their_space(db, cause, slice_rows, monkeypatch):
    monkeypatch.setattr(sqlite_versions, "SHRUNK_AT_ONCE", slice_rows)
    db.write(put("config/python", "3.11"))
    db.write(both(*(put(f"user/{n}") for n in range(1000))))
    db.checkpoint()
    assert db.stored_bytes() > 500_000
    if cause == "full disk":
        db.store.disk.free_bytes = lambda directory: 500_000
    else:
        db.store.versions.policy = replace(db.policy, versions_bytes=versions.BYTES_MIN)
    db.checkpoint()
    assert db.stored_bytes() <= versions.BYTES_MIN and db.values("config/python") == ["3.11"]
    assert list(db.store.versions.losses()) == ["user/"]


# --- damage -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("column", ["key", "rev", "at", "facts", "crc", "value", "old_rev", "old_value", "size"])
@pytest.mark.parametrize("wrong", ["NULL", "7", "x'ff'", "'b'"])
def test_a_damaged_version_is_never_served(db, column, wrong):
    for key, value in zip("aab", ["first", "second", "secret"], strict=True):
        db.write(put(key, value))
    db.checkpoint()
    right = db.versions()
    db.sql(f"UPDATE versions SET {column} = {wrong} WHERE rev = 2")
    db.restart()
    without_previous = {name: value for name, value in right[1].items() if name != "previous"}
    assert db.versions() in (right, right[::2], [right[0], without_previous, right[2]])
    assert db.values("b") == ["secret"]
    reply = db.read(op="history", versions=True, gaps=True)
    assert len(reply["changes"]) == 3 or reply["gaps"] or column in ("key", "rev")  # those hide it from the index


def fill(db):
    """Returns the keys, and the offsets of the pages of the versions and their index."""
    keys = {f"k{n:03}": "v" * (n * 37 % 6000) for n in range(200)}
    for _ in range(2):
        db.write(both(*map(delete, keys), *(put(*pair) for pair in keys.items())))
    db.checkpoint()
    db.store.close()
    before = db.path.read_bytes()
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.deserialize(before[:18] + b"\1\1" + before[20:])  # a database in memory has no write-ahead log
        copy.executescript("PRAGMA secure_delete=ON; DELETE FROM versions")
        after = copy.serialize()
    offsets = range(8192, len(before), 4096)  # after the first page and the pointer map
    return keys, [at for at in offsets if before[at : at + 4096] != after[at : at + 4096]]


@pytest.mark.parametrize("is_verified", [True, False])
@pytest.mark.parametrize("seed", few(range(20), 4))
def test_a_destroyed_page_of_the_versions_costs_no_key(db, seed, is_verified, monkeypatch):
    keys, offsets = fill(db)
    rng = random.Random(seed)
    with db.path.open("r+b") as file:
        file.seek(rng.choice([at for at in offsets if file.seek(at) and file.read(1) in b"\2\5\12\15"]))
        file.write(rng.choice([bytes(4096), rng.randbytes(4096)]))
    with monkeypatch.context() as patch:
        if not is_verified:  # as with a large file, or damage that happens later
            patch.setattr(sqlite_snapshot, "verify", lambda *_: sqlite_snapshot.Meta())
        db.open()
    assert all(change["value"] == keys[change["key"]] for change in db.versions() if change["event"] == "put")
    assert db.store.versions.need_checkpoint() or not is_verified
    keys["new"] = "x" * 3_000_000
    db.store.versions.policy = replace(db.policy, versions_bytes=50_000)
    db.write(put("new", keys["new"]))
    db.checkpoint()
    db.store.verify()
    db.checkpoint()
    assert not db.store.versions.need_checkpoint() and db.sql("PRAGMA integrity_check") == [("ok",)]
    assert {key: row[0][1:-1].decode() for key, row in db.store.rows()} == keys
    db.write(put("later"))
    db.restart()
    assert db.values("later") == [1]


def test_a_pointer_into_another_table_frees_none_of_its_pages(db):
    db.write(put("setting", "s" * 9000))
    db.checkpoint()
    db.write(put("ddb/without versions", "d" * 9000))
    db.checkpoint()
    db.store.close()
    content = bytearray(db.path.read_bytes())
    ((root,),) = db.sql("SELECT rootpage FROM sqlite_master WHERE name = 'versions'")
    page = content.index(b"d" * 4000) // 4096 + 1  # the first overflow page of that value
    content[root * 4096 - 4 : root * 4096] = page.to_bytes(4, "big")  # the only version's overflow pointer
    db.open()
    with db.path.open("r+b") as file:
        file.write(content)
    db.store.versions.policy = replace(db.policy, versions_s=0)
    db.restart()
    assert db.store.row("ddb/without versions")[0] == b'"%b"' % (b"d" * 9000)


def test_damaged_versions_hide_no_other_damage(db):
    fill(db)
    pages = db.sql("SELECT rootpage FROM sqlite_master WHERE name IN ('versions', 'history')")
    with db.path.open("r+b") as file:
        for (page,) in pages:
            file.seek((page - 1) * 4096)
            file.write(bytes(4096))
    with pytest.raises(CorruptStore, match="is damaged"):
        sqlite_snapshot.verify(Disk(), db.path)
