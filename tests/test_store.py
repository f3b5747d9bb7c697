"""The store behaves like a dict, and survives crashes, a full disk and flipped bits."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import random
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from ddb.errors import CorruptStore, InvariantError, ReadOnly, StartupError
from ddb.state.kv import StateMachine
from ddb.state.table import Row
from ddb.storage import checkpoint_writer, memtable, range_scan, sqlite_snapshot
from ddb.storage import disk as disks
from ddb.storage import sqlite_rows as stored_rows
from ddb.storage.checkpoint_writer import Checkpoint
from ddb.storage.disk import Disk
from ddb.storage.snapshot_file import SnapshotFile
from ddb.storage.sqlite_snapshot import Meta, verify
from ddb.store import Store
from ddb.tools.sim.disk import SimDisk, sqlite_error
from ddb.tools.sim.memory_table import MemoryTable
from tests.support.processes import environment
from tests.support.proving import few, size
from tests.support.random_requests import REQUESTS, cut
from tests.support.state_machines import batch_of, digest_of
from tests.support.stores import CONFIGURATION, checkpoint, fill, put, remove, row_of


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "store.db"


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shrink the store's step sizes from thousands to a few, so that small tests cross every boundary."""
    for patch in small_step_patches():
        monkeypatch.setattr(patch[0], patch[1], patch[2])


def small_step_patches() -> list[tuple[Any, str, Any]]:
    return [
        (checkpoint_writer, "KEYS_AT_ONCE", 3),
        (stored_rows, "STATEMENT_ROWS", (2, 1)),
        (stored_rows, "ROW_BYTES_MAX", 12),
        (stored_rows, "PART_BYTES_MAX", 50),
        (checkpoint_writer, "COPIED_AT_ONCE", 3),
        (checkpoint_writer, "RUN_KEYS", 4),
        (checkpoint_writer, "SAMPLED_EVERY", 2),
        (range_scan, "SECTION_KEYS_MIN", 1),
        (memtable, "SLICE_KEYS", 3),
        (disks, "PAUSE_S", 0),
        (sqlite_snapshot, "SYNCHRONOUS", "OFF"),  # only power failures would show the difference
        (sqlite_snapshot, "PAUSE_EVERY_ROWS", 3),
        (memtable, "INSERTED_MAX", 2),
        (memtable, "MOVED_MAX", 4),
    ]


# ------------------------------------------------------------ checkpoints


def test_reopening_restores_the_last_checkpoint_but_not_later_changes(path: Path) -> None:
    with Store.open(path) as first:
        rows = fill(first, 10)
        remove(first, "key00003")
        del rows["key00003"]
        checkpoint(first, 7, CONFIGURATION)
        put(first, "later", b"1", 8)
        digest = first.meta.digest
    with Store.open(path) as second:
        assert second.meta == Meta(7, 1, CONFIGURATION, digest, 9)
        assert dict(second.rows()) == rows
        assert second.row("later") is None
        assert (second.digest, second.key_count) == (digest_of(iter(rows.items())), 9)


def test_an_empty_store_can_be_read_reopened_and_checkpointed(path: Path) -> None:
    for _ in range(2):
        with Store.open(path) as empty:
            assert empty.meta == Meta()
            assert empty.row("a") is None
            assert list(empty.rows()) == []
            assert empty.count() == empty.count("a", "b") == 0
    with Store.open(path) as empty:
        checkpoint(empty, 5)
        assert empty.meta.applied == 5


def test_plain_sqlite_shows_readable_json(path: Path) -> None:
    with Store.open(path) as target:
        put(target, "città", '{"name":"Zürich","old":null}'.encode(), 12)
        checkpoint(target, 12, CONFIGURATION)
    with contextlib.closing(sqlite3.connect(path)) as plain:
        assert plain.execute("SELECT key, value, typeof(value), rev, version FROM kv").fetchall() == [
            ("città", '{"name":"Zürich","old":null}', "text", 12, 1)
        ]
        meta = dict(plain.execute("SELECT name, value FROM meta"))
    assert (meta["applied"], meta["term"], meta["count"]) == ("12", "1", "1")
    assert meta["configuration"].startswith('{"cluster":"c1",')


def test_a_checkpoint_excludes_changes_made_after_it_began(path: Path) -> None:
    with Store.open(path) as target:
        put(target, "a", b"1", 1)
        begun = target.begin_checkpoint(1, 1, None)
        put(target, "a", b"2", 2)
        put(target, "b", b"2", 2)
        begun.write()
        assert target.row("a") == row_of("a", b"2", 2, row_of("a", b"1", 1))
        target.finish_checkpoint(begun)
        assert dict(target.rows()).keys() == {"a", "b"}
    with Store.open(path) as again:
        assert dict(again.rows()) == {"a": row_of("a", b"1", 1)}


def test_checkpoints_cannot_overlap_or_go_back_to_an_earlier_revision(path: Path) -> None:
    with Store.open(path) as target:
        begun = target.begin_checkpoint(5, 1, None)
        assert target.checkpointing
        with pytest.raises(InvariantError):
            target.begin_checkpoint(6, 1, None)
        begun.write()
        target.finish_checkpoint(begun)
        assert not target.checkpointing
        with pytest.raises(InvariantError):
            target.finish_checkpoint(begun)
        with pytest.raises(InvariantError):
            target.begin_checkpoint(4, 1, None)


def test_a_commit_is_fsynced(path: Path) -> None:
    with Store.open(path), contextlib.closing(sqlite_snapshot.connect(Disk(), path)) as connection:
        assert connection.execute("PRAGMA synchronous").fetchone() == (2,)  # FULL
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("wal",)


def test_values_and_keys_of_every_size_and_kind_come_back(path: Path) -> None:
    values = [b'""', b"0", b'"%b"' % (b"x" * 5000), b'"%b"' % (b"y" * 3_000_000), '"\U0001f600\u2028"'.encode()]
    keys = ["k", "k\0", "k\0\0", "\n", "x" * 4096, "\U0001f600", "\ud7ff", "\ue000", "\uffff"]
    with Store.open(path) as target:
        for i, key in enumerate(keys):
            put(target, key, values[i % len(values)], 2**62 + i)
        expected = dict(target.rows())
        checkpoint(target, 1)
    with Store.open(path) as again:
        assert dict(again.rows()) == expected
        assert {key: again.row(key) for key in keys} == expected
        assert [key for key, _ in again.rows()] == sorted(keys, key=lambda key: key.encode())


def test_a_value_can_be_overwritten_by_a_value_of_any_other_size(path: Path) -> None:
    sizes = [0, 10, 900, 950, 1000, 1008, 1009, 2500, 4030, 4033, 9000, 70_000]
    text = b"".join(b"%d," % i for i in range(20_000))
    with Store.open(path, cache_bytes_max=0) as target:
        for shift in range(len(sizes)):
            expected = {
                key: put(target, key, b'"%b"' % text[:size], shift + 1)
                for i, key in enumerate(["k", "é" * 200, "z" * 1000, *map(str, range(9))])
                for size in [sizes[(i + shift) % len(sizes)]]
            }
            checkpoint(target, shift + 1)
            assert dict(target.rows()) == expected
        assert target.verify() == target.meta
        for key in expected:
            remove(target, key)
        checkpoint(target, shift + 2)
        assert target._file._connection.execute("SELECT count(*) FROM parts").fetchone() == (0,)


@pytest.mark.slow
@pytest.mark.parametrize("size", few([1000, 100_000, 100, 950, 1100, 2100, 2700, 4100, 5200, 10_000], 2))
def test_a_file_is_little_larger_than_its_data_and_shrinks_when_they_are_deleted(path: Path, size: int) -> None:
    count = min(6000, 3_000_000 // size)
    with Store.open(path) as target:
        for rev in range(2):  # keys that come later lie between the others
            for i in range(rev, count, 2):
                put(target, f"key{i:06d}", b'"%b"' % (b"x" * size), rev + 1)
            checkpoint(target, rev + 1)
        full_bytes = path.stat().st_size
        assert full_bytes <= 1.5 * count * (size + 11)
        for i in range(count):
            remove(target, f"key{i:06d}")
        checkpoint(target, 3)
        with mock.patch.object(checkpoint_writer, "UNUSED_PAGES_MIN", 0):
            while target.shrink():
                pass
        assert path.stat().st_size <= full_bytes / 10
        target.verify()


def test_a_scan_does_not_load_rows_deleted_or_overwritten_since_the_checkpoint(path: Path) -> None:
    with Store.open(path, cache_bytes_max=0) as target:
        keys = ["a\x00b", "a\x00c", *(f"k{number:03}" for number in range(500)), "ключ"]
        for key in keys:
            put(target, key, b"1", 1)
        checkpoint(target, 1)
        for key in keys[1:300]:
            remove(target, key)
        target.begin_checkpoint(2, 1, None)
        for key in keys[300:400]:
            remove(target, key)
        for key in (keys[1], keys[400]):
            put(target, key, b"2", 3)
        found = [*keys[:2], *keys[400:]]
        with mock.patch.object(sqlite_snapshot, "is_intact", wraps=sqlite_snapshot.is_intact) as sound:
            assert [key for key, _ in target.rows()] == found
            assert [key for key, _ in target.rows(reverse=True)] == found[::-1]
        assert sound.call_count == 2 * (len(found) - 2)


@pytest.mark.slow
def test_reads_are_right_while_a_worker_writes(path: Path) -> None:
    with Store.open(path, cache_bytes_max=0) as target:
        for rev in range(1, 6):
            rows = fill(target, 3000, rev)
            begun = target.begin_checkpoint(rev, 1, None)
            worker = threading.Thread(target=begun.write)
            worker.start()
            checks = 0
            while worker.is_alive() or not checks:
                for key in random.sample(sorted(rows), 100):
                    assert target.row(key) == rows[key]
                assert target.count("key00100", "key00200") == 100
                assert [key for key, _ in target.rows("key02990")] == [f"key{i:05d}" for i in range(2990, 3000)]
                checks += 1
            worker.join()
            target.finish_checkpoint(begun)
            assert target.row("key00007") == rows["key00007"]


def test_data_may_be_larger_than_the_cache(path: Path) -> None:
    with Store.open(path, cache_bytes_max=100_000) as target:
        rows: dict[str, Row] = {}
        for rev in range(1, 11):
            rows |= {
                key: put(target, key, b'"%b"' % (b"x" * 200), rev) for key in [f"k{rev:02d}{i:03d}" for i in range(100)]
            }
            checkpoint(target, rev)
            assert target._cache.bytes <= 100_000
        for _ in range(3):
            assert all(target.row(key) == row for key, row in rows.items())
            assert target._cache.bytes <= 100_000


def test_another_program_that_reads_the_file_does_not_delete_the_wal(path: Path) -> None:
    look = f"import sqlite3; sqlite3.connect({str(path)!r}).execute('SELECT count(*) FROM kv').fetchone()"
    with Store.open(path) as target:
        fill(target, 10)
        checkpoint(target, 1)
        subprocess.run([sys.executable, "-c", look], check=True)
        assert path.with_name(path.name + "-wal").exists(), "the last one to close a database removes its log"
        assert path.with_name(path.name + "-shm").exists()


def test_a_checkpoint_does_not_wait_for_another_program_that_reads(path: Path) -> None:
    wal = Path(f"{path}-wal")
    with Store.open(path) as target, contextlib.closing(sqlite3.connect(path, isolation_level=None)) as other:
        other.execute("BEGIN")
        other.execute("SELECT count(*) FROM kv").fetchone()
        fill(target, 10)
        checkpoint(target, 1)  # returns while the other program still reads
        with closing(target.disk.database(path)) as ours:
            assert ours.execute("PRAGMA busy_timeout").fetchone()[0] < 5000, "so many milliseconds it has waited"
        assert wal.stat().st_size > 0 and target.count("key") == 10
        other.execute("COMMIT")
        fill(target, 10, 2)
        checkpoint(target, 2)
        assert wal.stat().st_size == 0


def test_a_checkpoint_blocked_by_an_external_writer_fails_and_the_retry_loses_nothing(path: Path) -> None:
    with Store.open(path) as target, contextlib.closing(sqlite3.connect(path, isolation_level=None)) as other:
        fill(target, 10)
        other.execute("BEGIN IMMEDIATE")
        begun = target.begin_checkpoint(1, 1, None)
        with pytest.raises(ReadOnly, match="locked by another program"):
            begun.write()
        target.abandon_checkpoint(begun)
        other.execute("ROLLBACK")
        checkpoint(target, 1)
    with Store.open(path) as again:
        assert again.count() == 10


def test_a_snapshot_is_installed_while_another_program_reads_the_old_one(path: Path, tmp_path: Path) -> None:
    with Store.open(path) as target, contextlib.closing(sqlite3.connect(path, isolation_level=None)) as other:
        fill(target, 10)
        checkpoint(target, 1)
        copied = sqlite_snapshot.copy(target.disk, path, tmp_path / "copy.db")
        other.execute("BEGIN")
        other.execute("SELECT count(*) FROM kv").fetchone()
        put(target, "later", b"1", 2)
        checkpoint(target, 2)  # which stays in the write-ahead log
        target.install(copied.path)
        assert (target.meta.applied, target.count()) == (1, 10)
        assert other.execute("SELECT count(*) FROM kv").fetchone() == (10,)
        put(target, "later", b"1", 3)
        checkpoint(target, 3)
        other.close()
        assert target.row("later") is not None
        fill(target, 5, 4)
        checkpoint(target, 4)
    with Store.open(path) as again:
        assert (again.meta.applied, again.count()) == (4, 11)


def test_the_wal_does_not_grow_from_checkpoint_to_checkpoint(path: Path) -> None:
    with Store.open(path) as target:
        for rev in range(1, 4):
            fill(target, 2000, rev)
            checkpoint(target, rev)
            assert Path(f"{path}-wal").stat().st_size == 0


# ---------------------------------------------------------------- a model


LETTERS: Final = bytes(range(97, 123))


class StoreModel(RuleBasedStateMachine):
    """Compares a store with a dict that serves as its model, through checkpoints, failures and restarts."""

    keys = st.sampled_from([f"{a}{b}" for a in "abé" for b in ("", "x", "\0", "\U0010ffff")] + ["c", "d", "e"])

    @initialize(cache=st.sampled_from([0, 1500, 10**6]), small_file=st.booleans())
    def start(self, cache: int, small_file: bool) -> None:
        self.stack = contextlib.ExitStack()
        self.path = Path(self.stack.enter_context(small_steps_taken())) / "store.db"
        self.options = {"cache_bytes_max": cache, "verified_at_open_bytes_max": 10**6 if small_file else 0}
        self.store = Store.open(self.path, **self.options)
        self.now: dict[str, Row] = {}
        self.durable: tuple[int, dict[str, Row]] = (0, {})
        self.writing: tuple[Checkpoint, int, dict[str, Row], bool] | None = None
        self.rev = 0

    def teardown(self) -> None:
        if hasattr(self, "store"):
            self.store.close()
            self.stack.close()

    @rule(key=keys, size=st.integers(0, 300))
    def put(self, key: str, size: int) -> None:
        self.rev += 1
        assert self.store.row(key) == self.now.get(key)
        self.now[key] = put(self.store, key, b'"%b"' % (LETTERS * 12)[:size], self.rev)

    @rule(key=keys)
    def delete(self, key: str) -> None:
        self.rev += 1
        if key in self.now:
            remove(self.store, key)
            del self.now[key]

    @precondition(lambda self: self.writing is None)
    @rule()
    def begin(self) -> None:
        begun = self.store.begin_checkpoint(self.rev, 1, None)
        self.writing = (begun, self.rev, dict(self.now), False)

    @precondition(lambda self: self.writing is not None and not self.writing[3])
    @rule()
    def write(self) -> None:
        assert self.writing is not None
        begun, rev, rows, _ = self.writing
        begun.write()
        self.durable = (rev, rows)
        self.writing = (begun, rev, rows, True)

    @precondition(lambda self: self.writing is not None and self.writing[3])
    @rule(after_failure=st.booleans())
    def finish(self, after_failure: bool) -> None:
        assert self.writing is not None
        done = self.store.abandon_checkpoint if after_failure else self.store.finish_checkpoint
        done(self.writing[0])
        assert self.store.meta.applied == self.writing[1]
        self.writing = None

    @precondition(lambda self: self.writing is not None and not self.writing[3])
    @rule()
    def abandon(self) -> None:
        assert self.writing is not None
        self.store.abandon_checkpoint(self.writing[0])
        self.writing = None

    @rule(some=st.sets(keys))
    def prefetch(self, some: set[str]) -> None:
        self.store.prefetch(some)
        assert {key: self.store.row(key) for key in some} == {key: self.now.get(key) for key in some}

    @rule()
    def restart(self) -> None:
        self.store.close()
        self.writing = None
        self.rev, rows = self.durable
        self.now = dict(rows)
        self.store = Store.open(self.path, **self.options)

    @rule()
    def verify(self) -> None:
        assert self.store.verify().applied == self.durable[0]
        assert self.store.verified

    @precondition(lambda self: self.writing is None)
    @rule()
    def install_own_copy(self) -> None:
        copied = sqlite_snapshot.copy(self.store.disk, self.store.path, self.path.with_name("copy.db"))
        assert verify(Disk(), copied.path) == copied.meta == self.store.meta
        self.store.install(copied.path)
        self.rev, rows = self.durable
        self.now = dict(rows)

    @rule(start=keys | st.just(""), end=keys | st.none(), reverse=st.booleans())
    def scan(self, start: str, end: str | None, reverse: bool) -> None:
        inside = [(key, row) for key, row in self.now.items() if start <= key and (end is None or key < end)]
        assert list(self.store.rows(start, end, reverse)) == sorted(inside, reverse=reverse)
        assert self.store.count(start, end) == len(inside)

    @invariant()
    def the_sums_are_right(self) -> None:
        if hasattr(self, "store"):
            assert self.store.key_count == len(self.now)
            assert self.store.digest == digest_of(iter(self.now.items()))
            assert (self.store.changed.bytes == 0) <= (self.now == self.durable[1] or self.writing is not None)


@contextlib.contextmanager
def small_steps_taken() -> Iterator[str]:
    """Like `small_steps`, but for each example that hypothesis runs. It also provides a fresh directory."""
    with contextlib.ExitStack() as stack:
        for target, name, value in small_step_patches():
            stack.enter_context(mock.patch.object(target, name, value))
        yield stack.enter_context(tempfile.TemporaryDirectory(prefix="ddb-test-"))


TestStoreIsADict = pytest.mark.proof(StoreModel.TestCase)
TestStoreIsADict.settings = settings(
    max_examples=size(20, 60), stateful_step_count=40, deadline=None, suppress_health_check=list(HealthCheck)
)


def change_some(target: Store, rows: dict[str, Row], chance: random.Random, rev: int) -> None:
    """Put, change and remove some keys of the alphabet, in `target` and in `rows`."""
    for key in chance.sample("abcdefghijklmnop", 6):
        if key in rows and chance.random() < 0.5:
            remove(target, key)
            del rows[key]
        else:
            rows[key] = put(target, key, b"%d" % rev, rev)


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("seed", few(range(size(8, 25)), 2))
def test_scans_and_counts_see_every_layer_in_order(path: Path, seed: int, small_steps: None) -> None:
    chance = random.Random(seed)
    rows: dict[str, Row] = {}
    with Store.open(path) as target:

        def check() -> None:
            for start, end in [("", None), ("d", "m"), ("f", None), ("", "k"), ("m", "d")]:
                inside = sorted((key, row) for key, row in rows.items() if start <= key and (end is None or key < end))
                assert list(target.rows(start, end)) == inside
                assert list(target.rows(start, end, reverse=True)) == inside[::-1]
                assert target.count(start, end) == target.counting(start, end)() == len(inside)
                for most in (0, len(inside) - 1, len(inside)):
                    count = target.count(start, end, most)
                    assert count == len(inside) or len(inside) > most < count

        for rev in range(1, 30, 4):
            change_some(target, rows, chance, rev)
            check()
            begun = target.begin_checkpoint(rev, 1, None)
            change_some(target, rows, chance, rev + 1)
            check()
            if chance.random() < 0.4:
                target.abandon_checkpoint(begun)
                change_some(target, rows, chance, rev + 2)
                check()
                begun = target.begin_checkpoint(rev + 2, 1, None)
                check()
            begun.write()
            check()
            target.finish_checkpoint(begun)
            check()


@pytest.mark.parametrize("seed", range(5))
def test_scans_and_counts_are_right_while_keys_come_and_go(
    path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.storage.memtable.REMOVALS_MIN", 1)
    monkeypatch.setattr("ddb.storage.memtable.INSERTED_MAX", 2)
    chance = random.Random(seed)
    rows: dict[str, Row] = {}
    with Store.open(path) as target:
        for rev in range(1, 100):
            change_some(target, rows, chance, rev)
            if rev % 25 == 0:
                begun = target.begin_checkpoint(rev, 1, None)
                begun.write()
                target.finish_checkpoint(begun)
            if chance.random() < 0.5:
                assert list(target.rows()) == sorted(rows.items())
                assert target.count("d", "m") == sum("d" <= key < "m" for key in rows)


def test_deleted_keys_do_not_pile_up_and_slow_down_scans(path: Path) -> None:
    with Store.open(path) as target:
        for rev in range(1, 2000):
            put(target, f"lock/{rev}", b"1", rev)
            assert len(list(target.rows("lock/"))) == 1
            remove(target, f"lock/{rev}")
        assert len(target.changed._order) < 300


@pytest.mark.proof
@settings(max_examples=size(15, 60), deadline=None, suppress_health_check=list(HealthCheck))
@given(st.lists(REQUESTS, max_size=40), st.integers(1, 5))
def test_the_state_machine_gives_the_same_results_on_disk_and_in_memory(
    requests: list[dict[str, Any]], size: int
) -> None:
    with small_steps_taken() as directory, Store.open(Path(directory) / "store.db", cache_bytes_max=2000) as target:
        on_disk, in_memory = StateMachine(target), StateMachine(MemoryTable())
        begun: Checkpoint | None = None
        for step, some in enumerate(cut(requests, size)):
            batch = batch_of(in_memory.applied + 1, *some)
            assert on_disk.apply_batch(batch) == in_memory.apply_batch(batch)
            assert target.digest == in_memory.table.digest
            if step % 3 == 0:
                begun = target.begin_checkpoint(on_disk.applied, 1, None)
            elif step % 3 == 1 and begun is not None:
                begun.write()
            elif begun is not None:
                target.finish_checkpoint(begun)
                begun = None
        assert list(target.rows()) == list(in_memory.table.rows())


# ----------------------------------------------------------------- crashes

CRASHER = """
import sys
from ddb.state.table import checksum
from ddb.store import Store
target = Store.open(sys.argv[1])
rev = target.meta.applied
while True:
    rev += 1
    for i in range(3000):
        key = f"key{i:05d}"
        if i % 7 == rev % 7:
            old = target.row(key)
            if old is not None:
                target.remove(key, old)
                target.digest = (target.digest - old[4] ** 2) % 2**64
            continue
        old = target.row(key)
        created, version = (rev, 1) if old is None else (old[2], old[3] + 1)
        row = (b"%d" % rev, rev, created, version, checksum(key, b"%d" % rev, rev, created, version), 0)
        target.put(key, row, old)
        target.digest = (target.digest + row[4] ** 2 - (0 if old is None else old[4] ** 2)) % 2**64
    begun = target.begin_checkpoint(rev, 1, None)
    print("begun", rev, flush=True)
    sys.stdin.readline()
    begun.write()
    target.finish_checkpoint(begun)
    print("done", rev, flush=True)
    sys.stdin.readline()
"""


@pytest.mark.slow
@pytest.mark.proof
def test_a_kill_during_a_checkpoint_leaves_one_whole_checkpoint(path: Path) -> None:
    chance = random.Random(4)
    between = 0
    # Without a delay, the child stands still after its last line. So one kill comes before a commit, and one after.
    kills = [(1, None), (2, None), (3, 0.0), (4, 0.0)] + [(3, chance.uniform(0, 0.04)) for _ in range(size(3, 8))]
    for lines, delay_s in kills:
        with subprocess.Popen(
            [sys.executable, "-c", CRASHER, str(path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment(),
        ) as child:
            assert child.stdin is not None and child.stdout is not None
            child.stdin.write("\n" * (lines - 1 if delay_s is None else 1000))
            child.stdin.flush()
            said: list[str] = []
            try:
                for _ in range(lines):
                    said.append(child.stdout.readline())
                time.sleep(delay_s or 0.0)  # the test varies the moment of the kill
            finally:
                child.send_signal(signal.SIGKILL)
            said += child.stdout.readlines()
        done = max((int(line.split()[1]) for line in said if line.startswith("done")), default=0)
        begun = max(int(line.split()[1]) for line in said if line.startswith("begun"))
        with Store.open(path) as after:
            rev = after.meta.applied
            assert rev in {done, begun} if done else rev in {begun - 1, begun}
            between += rev != begun
            rows = dict(after.rows())
            expected = {f"key{i:05d}" for i in range(3000) if i % 7 != rev % 7} if rev else set()
            assert set(rows) == expected
            assert all(row[0] == b"%d" % rev for row in rows.values())
            assert after.count() == len(rows)
    assert 0 < between < len(kills), "some kills came before the commit, and some after it"


class Crash(Exception):
    pass


class CrashingDisk(Disk):
    """From `point` on, no name is changed or made durable any more."""

    point: int | None = None

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []

    def fsync_dir(self, handle: int) -> None:
        self._note("fsync")
        super().fsync_dir(handle)

    def rename(self, old: Path, new: Path) -> None:
        self._note("rename")
        super().rename(old, new)

    def _note(self, name: str) -> None:
        if self.point is not None:
            self.calls.append(name)
            if len(self.calls) > self.point:
                raise Crash


@pytest.mark.parametrize("point", range(5))
def test_a_crash_during_an_install_leaves_the_old_file_or_the_new(path: Path, tmp_path: Path, point: int) -> None:
    with Store.open(tmp_path / "other.db") as other:
        fill(other, 50, 9)
        checkpoint(other, 9)
        copied = sqlite_snapshot.copy(other.disk, other.path, tmp_path / "copied.db")
    disk = CrashingDisk()
    target = Store.open(path, disk=disk)
    fill(target, 10)
    checkpoint(target, 5)
    disk.point = point
    with pytest.raises(Crash):
        target.install(copied.path)
    target.close()
    with Store.open(path) as after:
        assert disk.calls == ["rename", "fsync", "fsync", "rename", "fsync"][: point + 1]
        assert (after.meta.applied, after.count()) == ((9, 50) if point else (5, 10))


def test_leftover_files_from_a_crash_are_cleaned_up_and_do_no_harm(path: Path) -> None:
    Path(f"{path}.new").write_bytes(b"half a database")
    Path(f"{path}-wal").write_bytes(b"of a file that is gone")
    with Store.open(path) as target:
        fill(target, 5)
        checkpoint(target, 5)
    with Store.open(path) as again:
        assert again.count() == 5
    assert sorted(file.name for file in path.parent.iterdir()) == ["store.db"]


# --------------------------------------------------------------- full disk


@pytest.fixture
def full_disk(monkeypatch: pytest.MonkeyPatch) -> Callable[[bool], None]:
    """Call it with True, and a new connection finds no room for one page more; with False, it does again."""
    real = sqlite_snapshot.connect
    full = False

    def connect(disk: Disk, path: Path) -> sqlite3.Connection:
        connection = real(disk, path)
        if full:
            connection.execute("PRAGMA max_page_count=1")
        return connection

    def switch(on: bool) -> None:
        nonlocal full
        full = on

    monkeypatch.setattr(sqlite_snapshot, "connect", connect)
    return switch


def test_a_full_disk_fails_a_checkpoint_and_loses_nothing(path: Path, full_disk: Callable[[bool], None]) -> None:
    with Store.open(path) as target:
        rows = fill(target, 3)
        checkpoint(target, 1)
        rows |= fill(target, 2000, 2)
        full_disk(True)
        for rev in (2, 3):
            begun = target.begin_checkpoint(rev, 1, None)
            with pytest.raises(ReadOnly, match="free some space"):
                begun.write()
            rows["key00001"] = put(target, "key00001", b'"%d"' % rev, rev)
            target.abandon_checkpoint(begun)
            assert target.meta.applied == 1
            assert dict(target.rows()) == rows
            assert target.changed.bytes > 2000
            remove(target, f"key0000{rev}")
            del rows[f"key0000{rev}"]
            assert target.count("key00000", "key00010") == 10 - rev + 1
        full_disk(False)
        checkpoint(target, 4)
        assert dict(target.rows()) == rows
    with Store.open(path) as again:
        assert (again.meta.applied, dict(again.rows())) == (4, rows)


def test_a_quota_fails_a_checkpoint_like_a_full_disk() -> None:
    disk, path = SimDisk(), Path("/data/state.db")
    disk.make_directory(path.parent)
    with Store.open(path, disk=disk) as target:
        rows = fill(target, 3)
        disk.fail("commit", errno.EDQUOT)
        begun = target.begin_checkpoint(1, 1, None)
        with pytest.raises(ReadOnly, match="free some space"):
            begun.write()
        target.abandon_checkpoint(begun)
        disk.faults.clear()
        checkpoint(target, 1)
        assert dict(target.rows()) == rows


def test_a_disk_that_is_broken_is_not_taken_for_a_full_one() -> None:
    disk, path = SimDisk(), Path("/data/state.db")
    disk.make_directory(path.parent)
    with Store.open(path, disk=disk) as target:
        fill(target, 3)
        disk.fail("commit", errno.EDQUOT)  # SQLite reports the same error for both causes
        disk.fail("pwrite", errno.EIO)
        with pytest.raises(OSError, match=r"state\.db"):
            target.begin_checkpoint(1, 1, None).write()


def test_a_full_disk_after_the_commit_is_logged_but_does_not_fail_the_checkpoint(
    path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class Full:
        def execute(self, sql: str) -> None:
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
            raise error

    assert not checkpoint_writer._empty_wal(Full(), SnapshotFile(path, Disk()))  # type: ignore[arg-type]
    assert "disk is full" in caplog.text


def test_a_checkpoint_that_fails_after_its_commit_counts_as_finished(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(connection: sqlite3.Connection, path: Path) -> bool:
        raise OSError("the disk failed")

    monkeypatch.setattr(checkpoint_writer, "_empty_wal", fail)
    with Store.open(path) as target:
        rows = fill(target, 10)
        begun = target.begin_checkpoint(1, 1, None)
        with pytest.raises(OSError, match="the disk failed"):
            begun.write()
        target.abandon_checkpoint(begun)
        assert target.meta.applied == 1
        assert target.count("key", "kez") == 10
        assert dict(target.rows()) == rows


# --------------------------------------------------------------------- rot


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> tuple[bytes, dict[str, Row]]:
    """A database file of three levels, with overflow pages and free pages, and what it holds."""
    path = tmp_path_factory.mktemp("healthy") / "store.db"
    chance = random.Random(7)
    with Store.open(path) as target:
        for i in range(600):
            size = chance.choice((3, 100, 300, 300, 300, 6000 if i % 50 == 0 else 30))
            put(target, f"key{i * 7919 % 10007:05d}", b'"%b"' % (b"v" * size), i + 1)
        checkpoint(target, 600, CONFIGURATION)
        for key in [key for key, _ in target.rows("key04000", "key06000")]:
            remove(target, key)
        checkpoint(target, 601, CONFIGURATION)
        rows = dict(target.rows())
    return path.read_bytes(), rows


def flipped(data: bytes, position: int) -> bytes:
    changed = bytearray(data)
    changed[position // 8] ^= 1 << position % 8
    return bytes(changed)


def positions(data: bytes, chance: random.Random, count: int) -> list[int]:
    """Bits all over the file, and more of them in the headers of pages, where most of the harm is done."""
    anywhere = [chance.randrange(len(data) * 8) for _ in range(count)]
    pages = len(data) // 4096
    headers = [chance.randrange(pages) * 4096 * 8 + chance.randrange(16 * 8) for _ in range(count // 3)]
    return [*anywhere, *headers, *[chance.randrange(100 * 8) for _ in range(count // 6)]]


@pytest.mark.slow
@pytest.mark.proof
def test_a_verified_store_never_returns_data_with_a_flipped_bit(
    path: Path, healthy: tuple[bytes, dict[str, Row]]
) -> None:
    data, rows = healthy
    chance = random.Random(11)
    refused = 0
    for position in positions(data, chance, count := size(90, 300)):
        remove_files(path)
        path.write_bytes(flipped(data, position))
        try:
            target = Store.open(path)
        except StartupError:
            refused += 1
            continue
        with target:
            assert target.meta.applied == 601 and target.meta.configuration == CONFIGURATION, position
            assert dict(target.rows()) == rows, position
            for key in rows:
                assert target.row(key) == rows[key], position
            assert target.row("key05000") is None
    assert refused > 2 * count // 3  # the rest hit free space


def test_prefetching_large_values_stops_at_its_budget_and_all_rows_stay_readable(path: Path) -> None:
    with Store.open(path) as target:
        rows = {f"k{n}": put(target, f"k{n}", b'"%b"' % (b"x" * 30_000), 1) for n in range(50)}
        checkpoint(target, 5)
    with Store.open(path, cache_bytes_max=400_000) as target:
        target.prefetch([*rows, "none"])
        assert len(target._cache.prefetched) == 4
        assert {key: target.row(key) for key in rows} == rows and target.row("none") is None
        fill(target, 10, rev=6)
        checkpoint(target, 10)
        assert target.count("k", "l") == 60, "an unfinished statement would still see the old file"


def test_no_damaged_row_is_prefetched(path: Path) -> None:
    with Store.open(path) as target:
        rows = fill(target, 10)
        checkpoint(target, 5)
    tamper(path, "UPDATE kv SET value = '\"other\"' WHERE key = 'key00007'")
    with Store.open(path, verified_at_open_bytes_max=0) as target:
        target.prefetch(["key00001", "key00002"])
        with pytest.raises(CorruptStore, match="key00007"):
            target.prefetch(rows)


def test_shutdown_aborts_checkpoints_and_verification_and_keeps_the_last_checkpoint(path: Path) -> None:
    with Store.open(path) as target:
        fill(target, 10)
        checkpoint(target, 5)
        fill(target, 2000, rev=6)
        begun = target.begin_checkpoint(2000, 1, None)
        target.ending = True
        for work in (begun.write, target.verify):
            with pytest.raises(ReadOnly, match="node is shutting down"):
                work()
        target.abandon_checkpoint(begun)
        assert target.meta.applied == 5
    with Store.open(path) as target:
        assert target.meta.applied == 5 and target.verify().count == target.key_count == 10


@pytest.mark.parametrize("together", [False, True])
def test_a_store_reports_progress_while_it_reads_many_rows_from_the_file(path: Path, together: bool) -> None:
    with Store.open(path) as target:
        rows = fill(target, 1100)
        checkpoint(target, 5)
    with Store.open(path) as target:
        calls: list[None] = []
        target.on_progress = lambda: calls.append(None)
        if together:
            target.prefetch(rows)
        assert {key: target.row(key) for key in rows} == rows
        assert len(calls) == (2 if together else 4)


def test_the_cold_flag_is_set_only_while_reads_miss_the_cache(path: Path) -> None:
    with Store.open(path) as target:
        rows = fill(target, 700)
        checkpoint(target, 5)
        assert all(target.row(key) == row for key, row in rows.items()) and not target.cold, "all of it is in memory"
    with Store.open(path) as target:
        some = sorted(rows)
        assert target.row(some[0]) == rows[some[0]] and target.cold
        for count in (2, 3, 4, 63, 600):  # one statement, padded or not, or two statements
            target.prefetch(some[:count])
            assert target.cold
        statements: list[str] = []
        target._file._connection.set_trace_callback(statements.append)
        assert {key: target.row(key) for key in some[:600]} == {key: rows[key] for key in some[:600]}
        target.prefetch(some[:600])
        assert not target.cold and not statements
        target.prefetch(rows)
        assert target.cold and {key: target.row(key) for key in some} == rows


def test_a_prefetched_row_is_not_served_after_a_checkpoint_has_replaced_it(path: Path) -> None:
    with Store.open(path) as target:
        before = fill(target, 10)
        checkpoint(target, 5)
    with Store.open(path) as target:
        target.prefetch(before)
        after = fill(target, 5, rev=6)
        checkpoint(target, 10)
        assert {key: target.row(key) for key in before} == {**before, **after}


def test_changed_rows_take_their_memory_from_the_cache(path: Path) -> None:
    with Store.open(path, cache_bytes_max=400_000) as target:
        fill(target, 700)
        checkpoint(target, 5)
        assert target._cache.bytes > 200_000
        fill(target, 700, rev=6)
        target.fit_memory()
        assert 0 < target._cache.bytes <= 400_000 - target.changed.bytes


def test_prefetching_does_not_load_stale_versions_of_changed_rows(path: Path) -> None:
    with Store.open(path) as target:
        before = fill(target, 10)
        checkpoint(target, 5)
    with Store.open(path) as target:
        after = fill(target, 5, rev=6)
        begun = target.begin_checkpoint(10, 1, None)
        target.prefetch([*before, "none"])
        begun.write()
        target.finish_checkpoint(begun)
        assert {key: target.row(key) for key in before} == {**before, **after}
        assert target.row("none") is None


def test_a_damaged_schema_is_rejected_even_if_the_sqlite_error_is_not_valid_utf_8(
    path: Path, healthy: tuple[bytes, dict[str, Row]]
) -> None:
    data, _ = healthy
    start = data.index(b"CREATE TABLE")
    for position in range(start, data.index(b"WITHOUT ROWID", start)):
        remove_files(path)
        path.write_bytes(data[:position] + b"\xd4" + data[position + 1 :])
        with pytest.raises(CorruptStore):
            Store.open(path)


@pytest.mark.slow
@pytest.mark.proof
def test_no_flipped_bit_is_served_before_a_store_was_verified(
    path: Path, healthy: tuple[bytes, dict[str, Row]]
) -> None:
    """A row that is answered is right. One that can't be found is noticed at the latest by `verify`."""
    data, rows = healthy
    chance = random.Random(13)
    noticed_late = 0
    for position in (8 * data.rindex(max(rows).encode()) + 4, *positions(data, chance, size(80, 200))):
        remove_files(path)
        path.write_bytes(flipped(data, position))
        missed = False
        try:
            with Store.open(path, verified_at_open_bytes_max=0) as target:
                missed = target.count("key", "kez") != len(rows)  # a count compares no checksums
                for key in rows:
                    row = target.row(key)
                    assert row is None or row == rows[key], position
                    missed = missed or row is None
                scanned = dict(target.rows())
                assert scanned.items() <= rows.items(), position
                missed = missed or scanned != rows
                target.verify()
        except StartupError:
            noticed_late += missed
            continue
        assert not missed, position
    assert noticed_late > 0  # so `verify` is needed, and this test would see its absence


def remove_files(path: Path) -> None:
    for suffix in ("", "-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)


def tamper(path: Path, *statements: str) -> None:
    with contextlib.closing(sqlite3.connect(path)) as connection:
        for statement in statements:
            connection.execute(statement)
        connection.commit()


@pytest.mark.parametrize(
    ("statement", "part"),
    [
        ("UPDATE kv SET value = '\"other\"' WHERE key = 'key00002'", "'key00002' failed its integrity check"),
        ("UPDATE kv SET rev = 99 WHERE key = 'key00002'", "'key00002' failed its integrity check"),
        ("UPDATE kv SET value = NULL WHERE key = 'key00002'", "'key00002' failed its integrity check"),
        ("UPDATE kv SET crc = 'x' WHERE key = 'key00002'", "'key00002' failed its integrity check"),
        ("UPDATE kv SET key = 'key00002x' WHERE key = 'key00002'", "'key00002x' failed its integrity check"),
        ("DELETE FROM kv WHERE key = 'key00002'", "9 valid rows found, 10 written"),
        ("DELETE FROM kv", "0 valid rows found, 10 written"),
        ("UPDATE meta SET value = '6' WHERE name = 'applied'", "checksum mismatch in the meta table"),
        ("DELETE FROM meta WHERE name = 'digest'", "checksum mismatch in the meta table"),
        ("DROP TABLE meta", "its tables don't match"),
    ],
)
def test_a_changed_file_is_refused(path: Path, statement: str, part: str) -> None:
    with Store.open(path) as target:
        fill(target, 10)
        checkpoint(target, 5)
    tamper(path, statement)
    with pytest.raises(CorruptStore) as caught:
        Store.open(path)
    assert part in caught.value.message
    assert str(path) in caught.value.message and caught.value.fields["file"] == str(path)


def test_a_file_with_a_part_that_cant_be_read_is_damaged(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Store.open(path).close()
    unreadable = sqlite_error(8458, "disk I/O error")  # as SQLite 3.40 says for a bad sector
    monkeypatch.setattr(sqlite_snapshot, "check_schema", mock.Mock(side_effect=unreadable))
    with pytest.raises(CorruptStore, match="disk I/O error"):
        Store.open(path)


def test_rows_out_of_order_are_refused(path: Path) -> None:
    """Every row has a correct checksum and none is missing, but a look-up would not find all of them."""
    with Store.open(path) as target:
        for key in ("B", "a"):
            put(target, key, b"1", 1)
        checkpoint(target, 1)
    tamper(
        path,
        "DROP VIEW data",
        sqlite_snapshot.KV.replace("kv", "other").replace("key TEXT", "key TEXT COLLATE NOCASE"),
        "INSERT INTO other SELECT * FROM kv",
        "DROP TABLE kv",
        "ALTER TABLE other RENAME TO kv",
        sqlite_snapshot.DATA,
        "PRAGMA writable_schema=ON",
        f"UPDATE sqlite_master SET sql = '{sqlite_snapshot.KV}' WHERE name = 'kv'",
    )
    with pytest.raises(CorruptStore):
        Store.open(path)
    with Store.open(path, verified_at_open_bytes_max=0) as target, pytest.raises(CorruptStore, match="'B'"):
        list(target.rows())


def test_a_free_list_that_holds_a_used_page_is_refused(path: Path, healthy: tuple[bytes, dict[str, Row]]) -> None:
    """Every row still reads right, but the next write would overwrite some (SQLite file format §1.5)."""
    data = bytearray(healthy[0])
    data[32:36] = (2).to_bytes(4, "big")
    path.write_bytes(data)
    with pytest.raises(CorruptStore, match=r"[Ff]reelist"):
        Store.open(path)


def test_a_corrupt_row_is_detected_when_it_is_read(path: Path) -> None:
    with Store.open(path) as target:
        fill(target, 10)
        checkpoint(target, 5)
    tamper(path, "UPDATE kv SET value = '7' WHERE key = 'key00004'")
    with Store.open(path, verified_at_open_bytes_max=0) as target:
        assert target.row("key00003") is not None
        for read in (lambda: target.row("key00004"), lambda: list(target.rows()), target.verify):
            with pytest.raises(CorruptStore, match="key00004"):
                read()


@pytest.mark.parametrize(
    "content", [b"", b"x", b"SQLite format 3\0", b"SQLite format 3\0" + b"\0" * 5000, b"hello" * 2000]
)
def test_a_file_that_is_not_a_database_is_rejected(path: Path, content: bytes) -> None:
    path.write_bytes(content)
    with pytest.raises(CorruptStore):
        Store.open(path)
    assert path.read_bytes() == content


def test_a_truncated_file_is_refused(path: Path, healthy: tuple[bytes, dict[str, Row]]) -> None:
    data, _ = healthy
    for length in range(4096, len(data), 16 * 4096 + 512):
        remove_files(path)
        path.write_bytes(data[:length])
        with pytest.raises(CorruptStore):
            Store.open(path)


def test_a_file_in_a_newer_format_is_rejected_with_a_clear_error(path: Path) -> None:
    Store.open(path).close()
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        sqlite_snapshot.write_meta(connection, Meta(format=9))
    with pytest.raises(StartupError, match="format 9, but this version of ddb supports only formats 5 and 6"):
        Store.open(path)


@pytest.mark.parametrize(
    "script",
    [
        "ANALYZE", "VACUUM", "REINDEX", "PRAGMA user_version=7", "PRAGMA journal_mode=DELETE", "CREATE TABLE notes (x)",
        "CREATE INDEX by_revision ON kv (rev)", "CREATE VIEW k AS SELECT key FROM kv", "PRAGMA page_size=8192; VACUUM",
    ],
)  # fmt: skip
def test_harmless_changes_made_with_sqlite3_are_not_reported_as_corruption(path: Path, script: str) -> None:
    Store.open(path).close()
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.executescript(script)
    with closing(Store.open(path)) as store:
        store.verify()


def test_a_path_may_begin_with_two_slashes(path: Path) -> None:
    Store.open(path).close()
    Store.open(Path(f"/{path}")).close()


def test_an_unwritable_path_raises_a_clear_startup_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    (tmp_path / "directory").mkdir()
    for path in (tmp_path / "missing" / "store.db", tmp_path / "file" / "store.db", tmp_path / "directory"):
        with pytest.raises(StartupError, match="can't be opened for writing"):
            Store.open(path)


# ------------------------------------------------------- copies, installed


def test_a_copy_is_one_file_with_the_last_checkpoint(path: Path, tmp_path: Path) -> None:
    with Store.open(path) as target:
        rows = fill(target, 500)
        checkpoint(target, 5, CONFIGURATION)
        put(target, "later", b"1", 6)
        copied = sqlite_snapshot.copy(target.disk, target.path, tmp_path / "copy.db")
    assert copied.size_bytes == copied.path.stat().st_size
    assert copied.sha256 == sha256(copied.path)
    assert copied.path.read_bytes()[18:20] == b"\1\1", "it needs no write-ahead log (SQLite file format §1.3.3)"
    assert verify(Disk(), copied.path) == copied.meta == Meta(5, 1, CONFIGURATION, digest_of(iter(rows.items())), 500)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["copy.db", "store.db"]


def test_a_copy_can_be_made_while_checkpoints_go_on(path: Path, tmp_path: Path) -> None:
    with Store.open(path) as target:
        fill(target, 2000)
        checkpoint(target, 1)
        copies: list[sqlite_snapshot.Copy] = []
        for rev in range(2, 5):
            fill(target, 2000, rev)
            begun = target.begin_checkpoint(rev, 1, None)
            threads = [
                threading.Thread(target=begun.write),
                threading.Thread(
                    target=lambda rev=rev: copies.append(
                        sqlite_snapshot.copy(target.disk, target.path, tmp_path / f"copy{rev}.db")
                    )
                ),  # type: ignore[misc]
            ]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
            target.finish_checkpoint(begun)
            assert verify(Disk(), copies[-1].path).applied in (rev - 1, rev)


def test_an_installed_copy_replaces_everything(path: Path, tmp_path: Path) -> None:
    with Store.open(tmp_path / "leader.db") as leader:
        rows = fill(leader, 300, 9)
        checkpoint(leader, 9, CONFIGURATION)
        copied = sqlite_snapshot.copy(leader.disk, leader.path, tmp_path / "received.db")
    with Store.open(path) as target:
        fill(target, 1000)
        checkpoint(target, 2)
        put(target, "key00001", b"1", 3)
        put(target, "stray", b"1", 3)
        assert target.row("key00999") is not None
        target.install(copied.path)
        assert target.meta == copied.meta
        assert (dict(target.rows()), target.count(), target.count("key00100", "key00200")) == (rows, 300, 100)
        assert target.row("stray") is None and target.row("key00999") is None
        assert target.digest == digest_of(iter(rows.items()))
        put(target, "next", b"1", 10)
        checkpoint(target, 10)
    with Store.open(path) as again:
        assert again.count() == 301
    assert not copied.path.exists()


def test_a_corrupt_or_truncated_copy_is_rejected(tmp_path: Path, path: Path) -> None:
    with Store.open(path) as target:
        fill(target, 300)
        checkpoint(target, 1)
        copied = sqlite_snapshot.copy(target.disk, target.path, tmp_path / "copy.db")
    data = copied.path.read_bytes()
    chance = random.Random(3)
    refused = 0
    for _ in range(60):
        copied.path.write_bytes(flipped(data, chance.randrange(len(data) * 8)))
        try:
            assert verify(Disk(), copied.path) == copied.meta
        except StartupError:
            refused += 1
    assert refused > 10  # the rest hit free space
    copied.path.write_bytes(data[: len(data) // 2])
    with pytest.raises(CorruptStore):
        verify(Disk(), copied.path)
    assert sorted(file.name for file in tmp_path.iterdir()) == ["copy.db", "store.db"]


def test_a_copy_that_fails_leaves_no_file(path: Path, tmp_path: Path) -> None:
    with Store.open(path) as target:
        with pytest.raises(OSError, match="missing"):
            sqlite_snapshot.copy(target.disk, target.path, tmp_path / "missing" / "copy.db")
        with mock.patch.object(sqlite_snapshot, "read_meta", side_effect=ReadOnly("full")), pytest.raises(ReadOnly):
            sqlite_snapshot.copy(target.disk, target.path, tmp_path / "copy.db")
    assert sorted(file.name for file in tmp_path.iterdir()) == ["store.db"]


def test_no_install_while_a_checkpoint_is_under_way(path: Path, tmp_path: Path) -> None:
    with Store.open(path) as target:
        copied = sqlite_snapshot.copy(target.disk, target.path, tmp_path / "copy.db")
        begun = target.begin_checkpoint(1, 1, None)
        with pytest.raises(InvariantError, match="checkpoint"):
            target.install(copied.path)
        target.abandon_checkpoint(begun)
        target.install(copied.path)


def test_a_copy_can_be_made_while_the_file_is_being_verified(path: Path, tmp_path: Path) -> None:
    """A member may want it when a node that was started just now has its million rows to look at."""
    with Store.open(path) as target:
        fill(target, 5000)
        checkpoint(target, 1)
    with Store.open(path, verified_at_open_bytes_max=0) as target:
        with mock.patch.object(
            target, "pause_or_cancel", lambda: sqlite_snapshot.copy(target.disk, path, tmp_path / "copy.db")
        ):
            target.verify()
        assert target.verified and verify(Disk(), tmp_path / "copy.db") == target.meta


def test_a_count_that_fails_does_not_pin_later_reads_to_an_old_checkpoint(tmp_path: Path) -> None:
    read_meta = sqlite_snapshot.read_meta

    def read_then_fail(connection: sqlite3.Connection, path: Path) -> Meta:
        read_meta(connection, path)
        raise ReadOnly("full")

    with closing(Store.open(tmp_path / "state.db", cache_bytes_max=0)) as target:
        fill(target, 10)
        checkpoint(target, 1)
        with mock.patch.object(sqlite_snapshot, "read_meta", read_then_fail), pytest.raises(ReadOnly):
            target.count("key", "kez")
        rows = fill(target, 12, rev=2)
        checkpoint(target, 2)
        assert dict(target.rows()) == rows
        assert target.count("key", "kez") == 12
