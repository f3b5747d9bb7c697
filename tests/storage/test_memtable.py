"""The row cache never serves an outdated row, and stays within its memory. Keys are sorted in small steps."""

from __future__ import annotations

import random

import pytest

from ddb.storage import checkpoint_writer, memtable
from ddb.storage.memtable import UNKNOWN, Memtable, RowCache, row_bytes
from tests.support.proving import few

KEYS = [f'"\\😀{number}' for number in range(150)]
BYTES_MAX = 40_000


@pytest.mark.parametrize("seed", few(range(20), 4))
def test_the_cache_has_the_newest_row_or_none_however_it_shrinks(seed, monkeypatch):
    monkeypatch.setattr(memtable, "MOVED_MAX", 12)
    rng = random.Random(seed)
    cache = RowCache(BYTES_MAX)
    truth = dict.fromkeys(KEYS)
    limit = BYTES_MAX
    hits = 0
    for step in range(400):
        if step % 5 == 0:
            changes = Memtable()
            for key in rng.sample(KEYS, rng.randrange(30)):
                row = rng.choice([None, (b"1" * rng.randrange(300), step, 1, 1, 0, 0)])
                changes.put(key, row, truth[key])
                truth[key] = row
            cache.absorb(changes)
        elif step % 7 == 0:
            taken = rng.randrange(2 * BYTES_MAX // rng.choice([1, 10]))
            limit = max(BYTES_MAX - taken, BYTES_MAX // memtable.KEPT_PART)
            cache.limit_to(BYTES_MAX - taken)
        for key in rng.sample(KEYS, 3):
            if (row := cache.get(key)) is UNKNOWN:
                cache.add(key, truth[key])
            else:
                assert row == truth[key]
                hits += 1
        known = cache.pick(KEYS)
        assert known.items() <= truth.items()
        assert sum(row_bytes(*item) for item in known.items()) <= cache.bytes <= limit
    assert hits > 100


def test_a_cache_gives_up_only_as_much_as_the_changes_take():
    cache = RowCache(BYTES_MAX)
    for key in KEYS:
        cache.add(key, None)
    cache.limit_to(BYTES_MAX - 15_000)
    assert BYTES_MAX - 15_500 < cache.bytes <= BYTES_MAX - 15_000


@pytest.mark.parametrize("count", [0, 1, 63, 2048, 2049, 20_000])
@pytest.mark.parametrize("order", [sorted, reversed, lambda keys: random.Random(1).sample(keys, len(keys))])
def test_a_checkpoint_gets_all_keys_in_order(count, order):
    keys = [f"{KEYS[number % 7]}/{number:05}" for number in range(count)]
    parts = list(checkpoint_writer.sorted_keys(dict.fromkeys(order(keys))))
    assert [key for part in parts for key in part] == sorted(keys)
    assert all(0 < len(part) <= checkpoint_writer.KEYS_AT_ONCE for part in parts)
