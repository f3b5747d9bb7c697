"""A header is the newest one of its key or is missing, and a put has the same effect with it as with the whole row."""

from __future__ import annotations

import random

import pytest

from ddb.protocol.codec import encode_batch
from ddb.protocol.commands import prepare
from ddb.protocol.grammar import overwritten_keys, written_keys
from ddb.state.kv import StateMachine
from ddb.storage.header_cache import HeaderCache
from ddb.store import Store
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.proving import few

KEYS = [
    *("a", "aa", "a 1 2", "1", "\xff", "\xfe", "\xffa\xfe", '"', "\\", "😀", "\0", "\n", "%b", "\U0010ffff"),
    *("long" * 250, "long" * 251, "long" * 1000),
    *(f"k{number}" for number in range(60)),
]


@pytest.mark.parametrize("bytes_max", [0, 3000, 1 << 20])
def test_the_header_cache_never_returns_a_stale_header(bytes_max):
    rng = random.Random(bytes_max)
    cache = HeaderCache(bytes_max)
    truth = {}
    for _ in range(300):
        rows = {
            key: rng.choice([None, *[(b"1", 7, rng.getrandbits(62), rng.getrandbits(9), rng.getrandbits(32), 0)] * 3])
            for key in rng.sample(KEYS, 9)
        }
        cache.update(rows, rows)
        truth |= rows
        for key in KEYS:
            header = truth.get(key) and (range(1), 0, *truth[key][2:])
            has_space = bytes_max == 1 << 20 and len(key) < 100
            assert cache.get(key) in ([header] if has_space else [header, None])
        assert cache.size_bytes <= max(bytes_max, 1200)


def test_a_full_cache_keeps_the_newest_headers():
    cache = HeaderCache(0)
    rows = {f"k{number}": (b"1", 1, 1, 1, number, 0) for number in range(1000)}
    cache.update(rows, rows)
    assert cache.get("k0") is None and cache.get("k999") == (range(1), 0, 1, 1, 999, 0)


def apply(machine, requests):
    entries, commands = zip(*map(prepare, requests), strict=True)
    return machine.apply_batch(encode_batch(machine.applied + 1, 1, 0, list(entries), list(commands)))


def checkpoint(store, machine):
    begun = store.begin_checkpoint(machine.applied, 1, None)
    begun.write()
    store.finish_checkpoint(begun)


def test_a_plain_put_does_not_read_the_row_that_it_replaces(tmp_path):
    puts = [{"op": "put", "key": f"k{number}", "value": "x" * 5000} for number in range(50)]
    with Store.open(tmp_path / "state.db", cache_bytes_max=50_000) as store:
        machine = StateMachine(store)
        apply(machine, puts)
        checkpoint(store, machine)
        statements = []
        store._file._connection.set_trace_callback(statements.append)
        commands = [prepare(put)[1] for put in puts]
        store.prefetch(written_keys(commands), overwritten_keys(commands))
        assert all(reply.endswith(b'"version":2}') for reply in apply(machine, puts))
        assert not statements


@pytest.mark.slow
@pytest.mark.parametrize("seed", few(range(10), 2))
def test_a_store_with_little_memory_answers_like_a_table_in_memory(tmp_path, seed):
    rng = random.Random(seed)

    def request():
        key = rng.choice(KEYS[:30])
        put = {"op": "put", "key": key, "value": rng.choice(['"\\😀' * 200, 10**30, None, ""])}
        undone = {"op": "txn", "then": [put, {"op": "put", "key": "n", "value": "text"}, {"op": "incr", "key": "n"}]}
        others = [{"op": "delete", "key": key}, {"op": "batch", "ops": [put]}, {**put, "if": {"value": ""}}, undone]
        return rng.choice([put] * 4 + others)

    expected = StateMachine(MemoryTable())
    with Store.open(tmp_path / "state.db", cache_bytes_max=8000) as store:
        machine = StateMachine(store)
        begun = None
        for _ in range(80):
            requests = [request() for _ in range(5)]
            if rng.random() < 0.5:
                commands = [prepare(one)[1] for one in requests]
                store.prefetch(written_keys(commands), overwritten_keys(commands))
            assert apply(machine, requests) == apply(expected, requests)
            assert store.digest == expected.table.digest
            if begun is not None:
                rng.choice([store.finish_checkpoint, store.abandon_checkpoint])(begun)
                begun = None
            elif rng.random() < 0.7:
                begun = store.begin_checkpoint(machine.applied, 1, None)
                begun.write()
        assert list(store.rows()) == list(expected.table.rows())


def test_a_full_cache_uses_nearly_all_of_its_memory_and_no_more():
    cache = HeaderCache(11_500)
    rows = {f'"\\😀{number}': (b"1", 1, 1, 1, number, 0) for number in range(1000)}
    cache.update(rows, rows)
    assert 11_000 < cache.size_bytes <= 11_500
    assert cache.cached(['"\\😀0', '"\\😀999']) == ['"\\😀999']
