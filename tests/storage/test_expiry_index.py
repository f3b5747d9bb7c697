"""The store finds the keys whose time is over, wherever their rows are, and its file changes format only when it may."""

import random
import sqlite3
from contextlib import closing

import pytest

from ddb.errors import CorruptStore
from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare
from ddb.protocol.grammar import timed
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.state.table import ENDS
from ddb.storage import expiry_index
from ddb.storage.expiry_index import ExpiryIndex
from ddb.store import Store
from ddb.strict_json import encode
from tests.support.proving import few
from tests.support.stores import CONFIGURATION

KEYS = ['"', "\\", "🦉", "\0", *(f"k{number}" for number in range(40))]


class Db:
    def __init__(self, path):
        self.store = Store.open(path)
        self.machine = StateMachine(self.store, self.store.meta.applied)
        self.history = History(self.machine.applied, stored=self.store)
        self.machine.on_changes = self.history.take

    def apply(self, entry):
        self.machine.apply_batch(encode_batch(self.machine.applied + 1, 1, 0, [entry]))

    def write(self, clock_ms, **request):
        """The reading of the clock comes first, so that a put takes the fast path."""
        self.apply(timed(clock_ms, b'["noop"]', ["noop"])[0])
        self.apply(prepare(request)[0])

    def begin(self):
        applied = self.machine.applied
        return self.store.begin_checkpoint(applied, 1, CONFIGURATION, self.history.extract(applied))

    def checkpoint(self):
        begun = self.begin()
        begun.write()
        self.store.finish_checkpoint(begun)


@pytest.mark.parametrize("seed", few(range(12)))
def test_an_expired_key_is_reported_until_it_is_deleted(seed, tmp_path):
    rng = random.Random(seed)
    db = Db(tmp_path / "store.db")
    begun, is_written = None, False
    for clock_ms in range(0, 6000, 10):
        key = rng.choice(KEYS)
        put = {"op": "put", "key": key, "value": rng.choice([1, 1, "x" * 5000]), "ttl": rng.choice([None, 0.05, 0.9])}
        undone = {"op": "txn", "then": [put, {**put, "value": "text"}, {"op": "incr", "key": key}]}
        db.write(
            clock_ms, **rng.choice([put, put, undone, {"op": "incr", "key": key, "ttl": 0.3}, {**put, "op": "delete"}])
        )
        if rng.random() < 0.1:
            if begun is None:
                begun, is_written = db.begin(), False
            elif not is_written and rng.random() < 0.7:
                begun.write()
                is_written = True
            else:
                (db.store.finish_checkpoint if is_written else db.store.abandon_checkpoint)(begun)
                begun = None
        ends = sorted((row[ENDS], key) for key, row in db.store.rows() if row[ENDS])
        keys, next_ms = db.store.ended(clock_ms)
        assert keys == [key for ends_ms, key in ends if ends_ms < clock_ms]
        later = [ends_ms for ends_ms, _ in ends if ends_ms >= clock_ms]
        assert clock_ms <= next_ms <= later[0] if later else next_ms is None
        if rng.random() < 0.3:
            db.apply(encode(["expire", clock_ms, keys]))
    db.store.close()


@pytest.mark.parametrize(("value", "at_once"), [(1, expiry_index.KEYS_MAX), ("x" * 600_000, 2)], ids=["many", "large"])
def test_keys_that_expire_together_are_returned_in_bounded_batches(value, at_once, tmp_path):
    db = Db(tmp_path / "store.db")
    db.write(
        0, op="batch", ops=[{"op": "put", "key": f"k{n}", "value": value, "ttl": 1} for n in range(2 * at_once + 1)]
    )
    db.checkpoint()
    steps = []
    while db.store.key_count:
        keys, next_ms = db.store.ended(2000)
        db.apply(encode(["expire", 2000, keys]))
        steps.append((len(keys), next_ms))
    assert steps == [(at_once, 1000), (at_once, 1000), (1, None)]
    db.store.close()


def test_the_file_format_is_upgraded_only_when_a_ttl_is_used_and_then_preserves_expiry_data(tmp_path):
    db = Db(tmp_path / "store.db")
    db.apply(prepare({"op": "put", "key": "old", "value": "x" * 5000})[0])
    db.checkpoint()
    assert db.store.meta.format == 5
    for key in ("gone", "stays"):
        db.write(0, op="put", key=key, value="🦉" * 2000, ttl=len(key))
    db.apply(encode(["expire", 4500, ["gone", "stays"]]))
    rows, changes = list(db.store.rows()), list(db.history.records(0))
    db.checkpoint()
    db.store.close()

    db = Db(tmp_path / "store.db")
    assert db.store.meta.format == 6 and db.store.verified
    assert list(db.store.rows()) == rows and list(db.history.records(0)) == changes
    assert db.machine.clock.read_ms() == 4500 and db.store.ended(5001) == (["stays"], None)
    db.store.close()


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE kv SET ends = ends - 1",
        "UPDATE history SET ends = 0",
        "DROP INDEX expiring",
        # This rebuilds the index without one key, and then hides that.
        "DROP INDEX expiring; CREATE INDEX expiring ON kv (ends) WHERE ends > 1000; PRAGMA writable_schema=ON; "
        "UPDATE sqlite_master SET sql = replace(sql, '1000', '0') WHERE name = 'expiring'",
    ],
)
def test_a_corrupt_expiry_time_or_expiry_index_is_detected(damage, tmp_path):
    db = Db(tmp_path / "store.db")
    for ttl in (1, 2):
        db.write(0, op="put", key=f"k{ttl}", value=1, ttl=ttl)
    db.checkpoint()
    db.store.close()
    with closing(sqlite3.connect(tmp_path / "store.db", isolation_level=None)) as connection:
        connection.executescript(damage)
    with pytest.raises(CorruptStore):
        Store.open(tmp_path / "store.db")


def index_of(ends):
    """The index of a file with these `ends`, which it reads two at a time, and the list of those reads."""
    reads = []

    def ends_after(last):
        reads.append(last)
        return [end for end in ends if end > last][:2]

    return ExpiryIndex(ends_after), reads


def rows_ending(**ends):
    return {key: (b"1234", 1, 1, 1, 0, ends_ms) for key, ends_ms in ends.items()}


@pytest.mark.parametrize(
    ("in_file", "in_memory", "now", "expected"),
    [
        ([(1, "a"), (3, "c")], [(2, "b"), (5, "d")], rows_ending(a=1, b=2, c=3, d=5), (["a", "b", "c"], 5)),
        ([(1, "a")], [(2, "b")], {}, ([], None)),
        ([], [(1, "a")], rows_ending(a=0), ([], None)),
        ([], [(1, "a")], rows_ending(a=9), ([], 9)),
        ([(1, "a"), (2, "b"), (3, "c")], [(9, "a")], rows_ending(a=9, b=2, c=3), (["b", "c"], 9)),
    ],
    ids=["in order", "deleted", "made permanent", "renewed", "a renewed key does not hide the next page"],
)
def test_an_expiry_search_ignores_stale_index_entries_and_is_repeatable(in_file, in_memory, now, expected):
    index, _ = index_of(in_file)
    heaps = [list(in_memory)]
    for _ in range(2):
        assert index.ended(5, heaps, now.get, 10) == expected


def test_a_search_that_finds_nothing_reads_one_page_and_one_row():
    index, reads = index_of([(7, "a"), (8, "b"), (9, "c")])
    assert index.ended(5, [], rows_ending(a=7).pop, 10) == ([], 7)
    assert len(reads) == 1


@pytest.mark.parametrize(("keys_max", "bytes_max"), [(2, 100), (100, 10)])
def test_a_search_stops_at_either_limit(monkeypatch, keys_max, bytes_max):
    monkeypatch.setattr(expiry_index, "BYTES_MAX", bytes_max)
    index, _ = index_of([(1, "a"), (2, "b"), (3, "c")])
    assert index.ended(5, [], rows_ending(a=1, b=2, c=3).get, keys_max) == (["a", "b"], 3)
