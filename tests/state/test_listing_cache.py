"""A cached listing equals an uncached one byte for byte, and the cache keeps to its memory."""

import json
import random
import tracemalloc
from collections import Counter
from contextlib import suppress

import pytest

from ddb.errors import CorruptStore
from ddb.protocol.commands import prepare_read
from ddb.state import listing_cache, queries
from ddb.state.history import History
from ddb.state.kv import StateMachine
from ddb.state.listing_cache import ListingCache
from ddb.storage import sqlite_snapshot
from ddb.store import Store
from ddb.tools.sim.run import Options, run
from ddb.tools.verify import hostile_values
from tests.support.proving import few
from tests.support.simulated import CALM, SimulatedPrograms
from tests.support.state_machines import MemoryMachine
from tests.support.stores import checkpoint, fill, put

FORMS = [{}, {"keys_only": True}, {"columns": True}, {"columns": True, "keys_only": True}]
PREFIXES = [*hostile_values.KEYS[:4], "\U0010ffff"]
KEYS = sorted(prefix + rest for prefix in PREFIXES for rest in ("", "\0", "\U0010ffff", *"0123456789"))
every_form = pytest.mark.parametrize("form", FORMS, ids=str)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(sqlite_snapshot, "SYNCHRONOUS", "OFF")
    with Store.open(tmp_path / "state.db") as opened:
        yield opened


@pytest.fixture
def encoded(monkeypatch):
    """The keys that scans have encoded."""
    keys, quote = [], queries.quote_string
    monkeypatch.setattr(queries, "quote_string", lambda key: keys.append(key) or quote(key))
    return keys


def scan(**fields):
    return prepare_read({"op": "scan", "limit": 10_000, **fields})


def listing(store, clock_ms=0, **fields):
    return store.listings.answer(store, scan(**fields), 7, lambda: clock_ms)


class Search(MemoryMachine):
    """A state machine on `store`, to which random things happen."""

    def __init__(self, store, seed):
        self.table = store
        self.rng = random.Random(seed)
        self.clock_ms = 0
        self.running = None
        self.history = History()
        self.history.clock_ms = lambda: self.clock_ms
        self.load()

    def load(self):
        self.machine = StateMachine(self.table, self.table.meta.applied)
        self.machine.on_changes = self.history.take
        self.history.reset(0, self.machine.applied)

    def put(self):
        value = hostile_values.marked("v" * self.rng.choice([0, 0, 0, 0, 700]), self.rng.randrange(1000))
        return {"op": "put", "key": self.rng.choice(KEYS), "value": value}

    def bounds(self):
        start, end = sorted(self.rng.sample(KEYS, 2))
        prefix = self.rng.choice(PREFIXES)
        return self.rng.choice([{}, {"prefix": prefix}, {"start": start}, {"start": start, "end": end}, {"end": end}])

    def step(self):
        rng = self.rng
        event = rng.choice(["put", "batch", "delete", "range", "rollback", "ttl", "expire", "checkpoint", "install"])
        if event == "put":
            self.ask(**self.put())
        elif event == "batch":
            self.ask("batch", ops=list({put["key"]: put for put in (self.put() for _ in range(20))}.values()))
        elif event == "delete":
            self.ask("delete", key=rng.choice(KEYS))
        elif event == "range":
            self.ask("delete_range", prefix=rng.choice(PREFIXES))
        elif event == "rollback":
            writes = [self.put(), {"op": "delete", "key": rng.choice(KEYS)}, {"op": "scan"}]
            failure = [{"op": "put", "key": "n", "value": "text"}, {"op": "incr", "key": "n"}]
            assert not self.ask("txn", then=writes + failure)["ok"]
        elif event == "ttl":
            self.apply(["timed", self.clock_ms, ["put", rng.choice(KEYS), 1, {"ttl": rng.randrange(1, 99)}]])
        elif event == "expire":
            self.apply(["expire", self.clock_ms, KEYS])
        elif self.running:
            self.running.write()
            self.table.finish_checkpoint(self.running)
            self.running = None
        elif event == "checkpoint":
            self.running = self.table.begin_checkpoint(self.machine.applied, 1, None)
        else:
            self.table.install(None)
            self.load()

    def compare(self, form):
        self.clock_ms += 1
        read = scan(**self.bounds(), **form, limit=self.rng.choice([1, 2, 3, 7, 20, 100]))
        if self.rng.random() < 0.2:
            read = ["at", max(self.history.floor, self.machine.applied - self.rng.randrange(3)), read]
        replies = []
        for read_table in (self.table.listings.answer, queries.answer):
            self.history.read_table = read_table
            replies.append(self.history.answer(self.table, read, self.machine.applied))
        assert replies[0] == replies[1], read


@pytest.mark.parametrize("seed", few(range(24), 4))
def test_cached_listings_equal_uncached_ones_whatever_happens(store, seed, monkeypatch):
    monkeypatch.setattr(listing_cache, "RUN_KEYS", [4, 1, 64][seed % 3])
    monkeypatch.setattr(queries, "SCAN_BYTES_MAX", [100_000, 600, 2000, 0, 1500][seed % 5])
    copies, extend = [], queries.ScanPage.extend
    monkeypatch.setattr(queries.ScanPage, "extend", lambda *given: copies.append(1) or extend(*given))
    store.listings.bytes_max = 40_000 if seed % 4 == 3 else 1 << 20
    search = Search(store, seed)
    for _ in range(100):
        search.step()
        for form in FORMS * 3:
            search.compare(form)
        assert store.listings.memory_bytes <= store.listings.bytes_max
    assert len(copies) > 200


@pytest.fixture
def compared(monkeypatch):
    """Nodes answer each read with and without their cache. They also list all keys in both ways before each batch, and
    so after each snapshot that they install. This counts the pairs of replies by whether they are equal."""
    outcomes, answer, apply_batch = Counter(), ListingCache.answer, StateMachine.apply_batch
    monkeypatch.setattr(listing_cache, "RUN_KEYS", 2)

    def comparing(self, *read):
        reply = answer(self, *read)
        outcomes[reply == queries.answer(*read)] += 1
        return reply

    def listing_first(self, batch):
        if isinstance(self.table, Store):
            with suppress(CorruptStore):  # leave the damage for the node to find
                for form in FORMS:
                    listing(self.table, self.clock.read_ms(), **form)
        return apply_batch(self, batch)

    monkeypatch.setattr(ListingCache, "answer", comparing)
    monkeypatch.setattr(StateMachine, "apply_batch", listing_first)
    return outcomes


@pytest.mark.slow
def test_cached_listings_equal_uncached_ones_in_the_simulator(compared):
    events = Counter()
    for seed in range(40):
        result = run(Options(seed))
        assert result.violation is None and not compared[False], seed
        events += result.events
        if seed >= 3 and events["snapshot installed"] and events["lease expired"]:
            break
    assert events["snapshot installed"] and events["lease expired"] and compared[True] > 1000


def test_a_purge_leaves_no_old_value_in_the_cache(compared):
    with SimulatedPrograms(1, timing=CALM) as sim:
        db = sim.connect(timeout_s=60)
        for value in ("hunter2", "current"):
            sim.play(db.update({"a": 1, "password": value, "z": 2}))
            sim.play(db.call({"op": "purge", "key": "password"}))
            for _ in range(3):
                assert [item.value for item in sim.play(db.scan())] == [1, value, 2]
        runs = [runs._by_start for runs in sim.node("n1").engine.store.listings.by_form.values()]
        assert "current" in repr(runs) and "hunter2" not in repr(runs) and not compared[False]


# ------------------------------------------------------------ what a listing costs


@every_form
def test_a_repeated_listing_encodes_only_the_run_of_a_changed_key(store, encoded, form):
    fill(store, 1000)
    assert listing(store, **form, limit=500) == listing(store, **form, limit=500)
    encoded.clear()
    listing(store, **form, limit=500)
    assert encoded == []
    put(store, "key00300", b"2", 2)
    listing(store, **form, limit=500)
    assert "key00300" in encoded and len(encoded) == listing_cache.RUN_KEYS


def test_short_listings_leave_long_runs(store):
    keys = list(fill(store, 1000))
    for start in random.Random(1).choices(keys, k=3000):
        listing(store, start=start, limit=3)
    (runs,) = store.listings.by_form.values()
    assert 1000 // listing_cache.RUN_KEYS <= len(runs._starts) < 40


@every_form
def test_exports_of_more_than_fits_take_no_memory_from_the_rows(store, form):
    fill(store, 3000)
    store.listings.bytes_max = 100_000
    for _ in range(3):
        for first in range(0, 3000, 100):
            listing(store, start=f"key{first - 1:05}\0", limit=100, **form)
            assert not store.listings.by_form and store.listings.memory_bytes < 10_000


def test_the_row_cache_gives_up_as_much_memory_as_the_listings_take(store):
    fill(store, 500)
    checkpoint(store, 1)
    store.memory_bytes = store._cache.bytes_max = store._cache.bytes + store._headers.size_bytes
    listing(store), listing(store)
    store.fit_memory()
    assert 0 < store.listings.memory_bytes <= store.memory_bytes - store._cache.bytes


@every_form
@pytest.mark.parametrize("key", ["k", "\U0001f600" + "k" * 300])
def test_the_estimated_memory_is_near_the_real_one(store, form, key):
    for number in range(2000):
        put(store, f"{key}{number:04}", b'"%b"' % (b"x" * 200), 1)
    checkpoint(store, 1)
    store.memory_bytes = 0
    store._load()  # so that the runs share nothing with cached rows
    listing(store, **form)
    tracemalloc.start()
    try:
        listing(store, **form)
        real_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.95 * real_bytes < store.listings.memory_bytes < 2 * real_bytes


def test_a_damaged_row_between_cached_runs_is_reported_every_time(store):
    fill(store, 300)
    checkpoint(store, 1)
    store.memory_bytes = 0
    store._load()
    for bounds in ({"end": "key00100"}, {"start": "key00200"}) * 2:
        assert len(json.loads(listing(store, **bounds))["items"]) == 100
    with store.file_closed():
        store.path.write_bytes(store.path.read_bytes().replace(b'"1 150"', b'"1 151"'))
    for _ in range(3):
        with pytest.raises(CorruptStore, match="key00150"):
            listing(store)
