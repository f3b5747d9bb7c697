"""A memtable tracks its keys, ends and size. The row cache serves no outdated row, and stays within its memory."""

from __future__ import annotations

import random
import threading
from heapq import heappop

import pytest

from ddb.storage import checkpoint_writer, memtable
from ddb.storage.memtable import END_BYTES, ROW_OVERHEAD_BYTES, UNKNOWN, Memtable, RowCache, row_bytes
from tests.support.proving import few

KEYS = [f'"\\😀{number}' for number in range(150)]
BYTES_MAX = 40_000


@pytest.mark.parametrize("seed", few(range(20), 4))
def test_the_row_cache_never_returns_a_stale_row_or_exceeds_its_changing_limit(seed, monkeypatch):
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


def test_lowering_the_cache_limit_evicts_little_more_than_necessary():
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


def row(value=b"1", ends_ms=0):
    return value, 1, 1, 1, 0, ends_ms


def with_new(keys, **ends):
    """A memtable with new `keys`, of which some have `ends`."""
    changes = Memtable()
    for key in keys:
        changes.put(key, row(ends_ms=ends.get(key, 0)), None)
    return changes


def scan(changes, start="", end=None):
    return changes.keys(start, end)


def test_the_size_follows_the_latest_value_of_a_key():
    changes, key, old = Memtable(), KEYS[0], None
    for new, size in [(row(b"123"), 3), (row(b"12345"), 5), (None, 0), (row(b"1", 9), 1 + END_BYTES + len(key))]:
        changes.put(key, new, old)
        assert changes.bytes == ROW_OVERHEAD_BYTES + len(key) + size
        old = new


@pytest.mark.parametrize(("ends", "entries"), [([6, 7, 7], [6]), ([7, 6], [6, 7]), ([0, 6], [6])])
def test_a_key_gets_a_second_expiry_entry_only_if_its_expiry_time_moves_earlier(ends, entries):
    changes, old = Memtable(), row(ends_ms=5)  # this row is in the file
    for ends_ms in ends:
        changes.put(KEYS[0], row(ends_ms=ends_ms), old)
        old = row(ends_ms=ends_ms)
    assert [ends_ms for ends_ms, _ in changes.ends] == entries


def test_the_changes_of_a_failed_checkpoint_merge_with_later_ones():
    older, newer = with_new("a", a=9), with_new("bd", d=3)
    for key in "bc":
        older.put(key, None, row())
    both = older.under(newer)
    assert (scan(both), both.growth("", None)) == (["a", "b", "d"], 1)
    assert [heappop(both.ends), heappop(both.ends)] == [(3, "d"), (9, "a")]
    assert both.bytes > 4 * ROW_OVERHEAD_BYTES


def test_a_range_can_be_scanned_counted_and_split_from_either_end():
    changes = with_new("hgfedcba")
    assert scan(changes, "b", "g") == list("bcdef")
    assert changes.sorted_between("b", "g") == 5
    assert [changes.cut("b", "g", reverse, 2) for reverse in (False, True)] == ["d", "e"]
    assert changes.cut("b", "g", False, 5) is None


@pytest.mark.parametrize(("start", "end", "keys"), [("b", "h", "b"), ("b", None, "bh"), ("g", "i", "gh")])
def test_the_search_for_expired_keys_uses_the_shorter_of_the_key_range_and_the_expiry_list(start, end, keys):
    changes = with_new("abcdefgh", a=1, b=1, c=5, h=1)
    assert sorted(changes.may_have_ended(start, end, 5)) == list(keys)


@pytest.mark.parametrize("inserted_max", [0, 100])
def test_new_keys_are_merged_into_the_sorted_order(monkeypatch, inserted_max):
    monkeypatch.setattr(memtable, "INSERTED_MAX", inserted_max)
    changes = with_new("db")
    scan(changes)
    for key in "eac":
        changes.put(key, row(), None)
    assert scan(changes) == list("abcde")


def test_deleted_keys_are_purged_in_batches_and_can_be_added_again(monkeypatch):
    monkeypatch.setattr(memtable, "REMOVALS_MIN", 2)
    changes, sorted_counts = with_new(KEYS[:30]), []
    for key in KEYS[:8]:
        changes.put(key, None, row())
        scan(changes)
        sorted_counts.append(changes.sorted_between("", "z"))
    assert sorted_counts == [30, 30, 30, 26, 26, 26, 26, 22]
    for first in (7, 6):
        changes.put(KEYS[first], row(), None)
        assert scan(changes) == sorted(KEYS[first:30])


def test_a_row_that_is_read_often_stays_in_the_cache():
    cache = RowCache(BYTES_MAX)
    cache.add("hot", row())
    for key in KEYS:
        cache.add(key, None)
        assert cache.get("hot") == row()
    assert cache.get(KEYS[0]) is UNKNOWN
    assert len(cache.pick(KEYS[-65:])) == 65, "three quarters of the cache hold the latest rows"


def test_a_cache_that_is_over_its_limit_makes_room_for_several_rows(monkeypatch):
    monkeypatch.setattr(memtable, "SLACK_PART", 4)
    cache = RowCache(BYTES_MAX)
    cache.absorb(with_new(KEYS[:40]))
    cache.limit_to(10_000)
    assert 7000 < cache.bytes <= 7500


def test_many_evicted_rows_are_freed_in_slices_on_another_thread(monkeypatch):
    monkeypatch.setattr(memtable, "MOVED_MAX", 5)
    monkeypatch.setattr(memtable, "SLICE_KEYS", 10)
    cache, changes, pauses = RowCache(BYTES_MAX), with_new(KEYS[:25]), []
    monkeypatch.setattr(
        memtable, "pause", lambda: pauses.append((len(changes.rows), threading.current_thread().daemon))
    )
    cache.absorb(changes)
    cache.limit_to(0)
    for thread in threading.enumerate():
        if thread.name == "ddb-free":
            thread.join(10)
    assert pauses == [(15, True), (5, True), (0, True)]


def test_the_rows_of_a_checkpoint_do_not_overfill_the_cache():
    cache = RowCache(BYTES_MAX)
    cache.absorb(with_new(KEYS))
    assert 0 < cache.bytes <= BYTES_MAX


def test_the_cache_keeps_only_a_few_generations_because_a_miss_searches_them_all(monkeypatch):
    monkeypatch.setattr(memtable, "MOVED_MAX", 1)
    cache = RowCache(BYTES_MAX)
    for keys in ("ab", "cd", "ef", "gh", "ij"):
        cache.absorb(with_new(keys))
    assert sorted(cache.pick("abcdefghij")) == list("cdefghij")
