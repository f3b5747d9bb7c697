"""A scan costs what it returns, however many keys were rewritten or deleted, and its shortcuts hide no key."""

import json
import random
import tracemalloc
from itertools import islice

import pytest

from ddb.errors import CorruptStore
from ddb.state import queries
from ddb.state.table import checksum
from ddb.storage import sqlite_snapshot
from ddb.storage.memtable import Memtable
from ddb.storage.snapshot_file import SnapshotFile
from ddb.store import Store
from tests.support.proving import few
from tests.support.stores import checkpoint, fill, put, remove, row_of

KEYS = 4000
both_ways = pytest.mark.parametrize("reverse", [False, True])
# Where the old rows are, and where the changes that hide them.
all_layers = pytest.mark.parametrize("layers", ["file changed", "file flushing", "flushing changed"])


@pytest.fixture
def work(monkeypatch):
    """A list that grows with each key that a scan passes, in the file or in memory, and by ten with each query."""
    passed = []

    class Order(list):
        def __getitem__(self, index):
            found = super().__getitem__(index)
            passed.extend(found if isinstance(index, slice) else [found])
            return found

    def counted_bounds(self, start, end, bounds=Memtable._bounds):
        before = len(passed)
        found = bounds(self, start, end)
        del passed[before:]  # a binary search passes no keys
        if type(self._order) is list:
            self._order = Order(self._order)
        return found

    def counted_select(*args, select=sqlite_snapshot.select_rows, **options):
        passed.extend(["query"] * 10)
        return select(*args, **options)

    def counted_keys(*args, keys=SnapshotFile.keys):
        passed.extend(["query"] * 10)
        for found in keys(*args):
            passed.extend(found)
            yield found

    is_changed = Store._is_changed
    monkeypatch.setattr(SnapshotFile, "keys", counted_keys)
    monkeypatch.setattr(Store, "_is_changed", lambda self, key: passed.append(key) or is_changed(self, key))
    monkeypatch.setattr(Memtable, "_bounds", counted_bounds)
    monkeypatch.setattr(sqlite_snapshot, "select_rows", counted_select)
    return passed


@pytest.fixture
def store(tmp_path, work, monkeypatch):
    monkeypatch.setattr("ddb.storage.range_scan.SECTION_KEYS_MIN", 16)  # to scale with KEYS
    monkeypatch.setattr("ddb.storage.range_scan.SECTION_KEYS_PER_ROW", 4)
    monkeypatch.setattr(sqlite_snapshot, "SYNCHRONOUS", "OFF")
    with Store.open(tmp_path / "state.db") as opened:
        yield opened


def arrange(store, layers, change=lambda key: None):
    keys = list(fill(store, KEYS))
    if layers.startswith("file"):
        checkpoint(store, 1)
    else:
        store.begin_checkpoint(1, 1, None)
    for key in keys:
        change(key)
    if layers.endswith("flushing"):
        store.begin_checkpoint(2, 1, None)
    return keys


def page(store, count, reverse=False):
    return [key for key, _ in islice(store.rows("key", "kez", reverse), count)]


def listing(store, **options):
    everything = {"start": "", "end": None, "reverse": False, "limit": 10_000, "keys_only": False}
    return queries.answer(store, ["scan", everything | options], 7, lambda: 0)


def as_item(key, row, keys_only):
    value, rev, created, version, _, ends_ms = row
    item = {"key": key} if keys_only else {"key": key, "value": json.loads(value)}
    return item | {"rev": rev, "created": created, "version": version} | ({"ttl": ends_ms / 1000} if ends_ms else {})


def restart(store, cache_bytes):
    """Write a checkpoint, and start again with an empty cache of this size."""
    checkpoint(store, 0)
    store.memory_bytes = cache_bytes
    store._load()


@both_ways
@all_layers
def test_a_scan_page_does_not_visit_overwritten_keys_outside_the_page(store, work, layers, reverse):
    keys = arrange(store, layers, lambda key: put(store, key, b"2", 2))
    work.clear()
    assert page(store, 10, reverse) == sorted(keys, reverse=reverse)[:10]
    assert len(work) < 100
    assert page(store, KEYS, reverse) == sorted(keys, reverse=reverse)
    assert len(work) < 2.2 * KEYS


@pytest.mark.slow
@both_ways
@pytest.mark.parametrize("layers", ["file changed", "flushing changed"])
@pytest.mark.parametrize("stuck", [0, 2])
def test_taking_the_next_queue_item_does_not_rescan_deleted_items(store, work, layers, reverse, stuck):
    keys = sorted(arrange(store, layers), reverse=reverse)
    for key in keys[stuck:1000]:
        work.clear()
        assert page(store, stuck + 1, reverse) == [*keys[:stuck], key]
        assert len(work) < 300
        remove(store, key)


@pytest.mark.slow
@all_layers
def test_a_drained_queue_is_cheap_to_fill_and_to_count(store, work, layers):
    arrange(store, layers, lambda key: remove(store, key))
    for number in range(KEYS, KEYS + 300):
        work.clear()
        assert page(store, 1, reverse=True) == []
        put(store, f"key{number:05}", b"1", 3)
        assert page(store, 2) == [f"key{number:05}"]
        assert store.count("key", "kez") == 1
        remove(store, f"key{number:05}")
        assert len(work) < 500 or number == KEYS  # the first scan finds the gap


@both_ways
def test_repeated_scans_learn_to_skip_long_runs_of_deleted_keys(store, work, reverse):
    keys = arrange(store, "file changed", lambda key: key.endswith("500") or remove(store, key))
    for _ in range(10):
        work.clear()
        assert page(store, 10, reverse) == sorted(keys[500::1000], reverse=reverse)
    assert len(work) < 500


def test_scattered_deletions_cause_few_queries(store, work):
    keys = arrange(store, "file changed", lambda key: int(key[3:]) % 3 == 0 or remove(store, key))
    work.clear()
    assert page(store, KEYS) == keys[::3]
    assert work.count("query") < 10 * 30


def test_scans_stay_cheap_after_a_deleted_range_is_refilled(store, work):
    keys = arrange(store, "file changed", lambda key: remove(store, key))
    assert page(store, 1) == []
    for key in random.Random(1).sample(keys, KEYS):
        put(store, key, b"3", 3)
    work.clear()
    assert page(store, KEYS) == keys
    assert len(work) < 2.2 * KEYS


def test_a_deleted_range_is_skipped_until_a_checkpoint_removes_its_keys(store, work):
    for key in arrange(store, "flushing changed"):
        remove(store, key)
    assert page(store, 1) == []
    store._checkpoint.write()
    store.finish_checkpoint(store._checkpoint)
    work.clear()
    assert page(store, 1) == [] and len(work) < 100
    checkpoint(store, 2)
    assert store._gaps.bounds == []


def test_a_single_key_scan_does_not_sort_the_memtable(store):
    rows = fill(store, 100)
    remove(store, "key00008")
    assert list(store.rows("key00007", "key00007\0")) == [("key00007", rows["key00007"])]
    assert list(store.rows("key00008", "key00008\0")) == []
    assert store.changed._order == []


def test_a_scan_after_a_few_hundred_new_keys_does_not_compare_all_others():
    compared = []

    class Key(str):
        def __lt__(self, other):
            compared.append(self)
            return str.__lt__(self, other)

    changes = Memtable()
    for numbers in (range(20_000), range(20_000, 20_300)):
        compared.clear()
        for number in numbers:
            changes.put(Key(number), row_of("k", b"1", 1), None)
        assert changes.keys("", None)[0] == "0"
    assert len(compared) < 300 * 20


@pytest.mark.slow
@pytest.mark.parametrize("cache_bytes", [0, 8000, 1 << 20])
@pytest.mark.parametrize("seed", few(range(12)))
def test_scans_and_counts_agree_with_a_dict(store, seed, cache_bytes, monkeypatch):
    restart(store, cache_bytes)
    monkeypatch.setattr("ddb.storage.snapshot_file.LISTED_KEYS_MAX", 2 + seed)
    monkeypatch.setattr("ddb.storage.range_scan.SECTION_KEYS_MIN", 1 + seed % 3)
    monkeypatch.setattr("ddb.store.was_ttl_used", lambda records: True)
    monkeypatch.setattr("ddb.storage.memtable.REMOVALS_MIN", 30)
    monkeypatch.setattr("ddb.storage.memtable.INSERTED_MAX", 8)
    monkeypatch.setattr("ddb.storage.memtable.MOVES_PER_COMPARISON", 1)
    chance = random.Random(seed)
    keys = sorted(first + rest for first in '\0"\\aé\uffff😀' for rest in ("", "\0", "\0\0", "'", "z", "😀"))
    rows, durable, running, is_written, jumps = {}, {}, None, False, 0

    def change(key, row):
        old = rows.pop(key, None)
        if row:
            store.put(key, row, old)
            rows[key] = row
        elif old:
            store.remove(key, old)

    def check():
        start, end = chance.choice(["", chance.choice(keys)]), chance.choice([None, chance.choice(keys)])
        end = start + "\0" if chance.random() < 0.1 else end
        reverse, limit = chance.random() < 0.5, chance.choice([1, 3, None])
        inside = [item for item in rows.items() if start <= item[0] and (end is None or item[0] < end)]
        assert list(islice(store.rows(start, end, reverse), limit)) == sorted(inside, reverse=reverse)[:limit]
        limit, keys_only = chance.choice([1, 2, 7, 100]), chance.random() < 0.3
        items = [as_item(*item, keys_only) for item in sorted(inside, reverse=reverse)]
        reply = {"ok": True, "items": items[:limit], "more": len(items) > limit, "rev": 7}
        text = json.dumps(reply, ensure_ascii=False, separators=(",", ":"))
        options = {"start": start, "end": end, "reverse": reverse, "limit": limit, "keys_only": keys_only}
        assert listing(store, **options) == text.encode()
        fields = ["key"] if keys_only else ["key", "value"]
        columns = {f"{field}s": [item[field] for item in items[:limit]] for field in fields}
        del reply["items"]
        assert json.loads(listing(store, **options, columns=True)) == reply | columns
        store.prefetch(chance.sample(keys, 2))
        key = chance.choice(keys)
        assert store.row(key) == rows.get(key)
        assert store.count(start, end) == len(inside)
        assert min(store.count(start, end, 2), 3) == min(len(inside), 3)
        assert store._gaps.bounds == sorted(set(store._gaps.bounds))

    for rev in range(1, 400):
        (step,) = chance.choices(["write", "undo", "checkpoint", "install"], [20, 6, 6, 1])
        if step in ("write", "undo"):
            before = dict(rows)
            some = keys[chance.randrange(len(keys)) :][: chance.choice([1, 1, 8, 25])]
            deletes = chance.random() < 0.55
            for key in some:
                value = json.dumps([key, "%b", 10**30 + rev], ensure_ascii=False, separators=(",", ":")).encode()
                fields, ends_ms = (value, rev, 1, rev + 2), chance.choice([0, 0, 1000 * rev + 250])
                change(key, None if deletes else (*fields, checksum(key, *fields, ends_ms), ends_ms))
            check()
            for key in reversed(some) if step == "undo" else ():
                change(key, before.get(key))
        elif running is None and step == "install":
            store.install(sqlite_snapshot.copy(store.disk, store.path, store.path.with_name("copy.db")).path)
            rows = dict(durable)
        elif running is None:
            running, flushing, is_written = store.begin_checkpoint(rev, 1, None), dict(rows), False
        elif chance.random() < 0.3:
            running = store.abandon_checkpoint(running)
        elif is_written:
            running = store.finish_checkpoint(running)
        else:
            running.write()
            durable, is_written = flushing, True
        check()
        jumps += bool(store._gaps.bounds)
    assert jumps > 20


# ------------------------------------------------------------ the row cache


@pytest.fixture
def read(monkeypatch):
    """The keys whose rows were read from the file."""
    keys, is_intact = [], sqlite_snapshot.is_intact
    monkeypatch.setattr(sqlite_snapshot, "is_intact", lambda key, row: keys.append(key) or is_intact(key, row))
    return keys


@both_ways
def test_a_listing_reads_only_its_page_from_the_file_and_only_once(store, work, read, reverse):
    keys = sorted(fill(store, 500), reverse=reverse)
    restart(store, 1 << 20)
    work.clear()
    assert listing(store, limit=20, reverse=reverse) == listing(store, limit=20, reverse=reverse)
    assert read == keys[:21] and len(work) < 100


@pytest.mark.parametrize("earlier_gets", [0, 100, 1000])
def test_exports_do_not_evict_the_hot_keys(store, read, earlier_gets):
    rows = fill(store, 1500)
    restart(store, 200_000)
    hot = list(rows)[::10]
    for key in [*list(rows)[:earlier_gets], *hot]:
        store.row(key)
    for _ in range(3):
        assert dict(store.rows()) == rows
    read.clear()
    assert all(store.row(key) == rows[key] for key in hot)
    assert read == [] and store._cache.bytes <= 200_000


def test_a_full_cache_makes_room_for_a_listing_after_an_export(store, read):
    rows = fill(store, 1500)
    restart(store, 200_000)
    listing(store)
    for key in rows:
        store.row(key)
    listing(store, limit=20)
    read.clear()
    listing(store, limit=20)
    assert read == [] and store._cache.bytes <= 200_000


@pytest.mark.slow
@both_ways
@pytest.mark.parametrize(("keys_only", "count"), [(False, 3), (True, 40)])
def test_a_listing_holds_few_large_values_at_a_time(store, reverse, keys_only, count):
    for number in range(40):
        put(store, str(number), b'"%b"' % (b"x" * (1 << 20)), 1)
    restart(store, 16 << 20)
    tracemalloc.start()
    try:
        reply = listing(store, reverse=reverse, keys_only=keys_only)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(json.loads(reply)["items"]) == count and peak < 12 << 20


def damage(store, old, new):
    with store.file_closed():
        data = store.path.read_bytes()
        assert data.count(old) == 1
        store.path.write_bytes(data.replace(old, new))


@both_ways
@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize("key", [b"key00002", b"key00008", b"key00010", b"key00017", b"key0000x", b"key0000\xff"])
def test_a_scan_of_any_page_size_never_silently_skips_a_damaged_key(store, reverse, is_cached, key):
    fill(store, 20)
    pages = {limit: listing(store, limit=limit, reverse=reverse) for limit in range(1, 21)}
    if is_cached:
        checkpoint(store, 1)
    else:
        restart(store, 0)
    assert store.row("key0000x") is None
    damage(store, b"key00009", key)
    with pytest.raises(CorruptStore):
        for limit, right in pages.items():
            assert listing(store, limit=limit, reverse=reverse) == right


@pytest.mark.parametrize(("reverse", "key"), [(False, b"zey00013"), (True, b"aey00013")])
@pytest.mark.parametrize("cache_bytes", [0, 1 << 20])
def test_a_key_corrupted_to_lie_outside_the_range_fails_the_scan_instead_of_truncating_it(
    store, reverse, key, cache_bytes
):
    fill(store, 20)
    restart(store, cache_bytes)
    listing(store)
    damage(store, b"key00013", key)
    with pytest.raises(CorruptStore, match="out of order"):
        listing(store, start="key", end="kez", reverse=reverse)


def test_a_damaged_value_is_neither_listed_nor_cached(store):
    fill(store, 20)
    restart(store, 1 << 20)
    damage(store, b'"1 9"', b'"1 8"')
    for _ in range(2):
        with pytest.raises(CorruptStore, match="key00009"):
            listing(store)


def test_a_partial_scan_does_not_pin_later_reads_to_an_old_checkpoint(store):
    fill(store, 100)
    restart(store, 0)
    listing(store, limit=5)
    row = put(store, "key00050", b"2", 2)
    checkpoint(store, 2)
    assert store.row("key00050") == row
