"""Which overdue keys a command would use, and how much of the store is read to find them."""

from pathlib import Path
from unittest import mock

import pytest

from ddb.engine import overdue_keys
from ddb.errors import Overloaded
from ddb.protocol.commands import prepare, prepare_read
from ddb.protocol.grammar import READS
from ddb.state.table import checksum
from ddb.storage.snapshot_file import SnapshotFile
from ddb.store import Store
from ddb.tools.sim.disk import SimDisk
from tests.support import stores

PREFIX = 'k/"\\🌊'
VALUE = b'"10 bytes"'
CLOCK_MS = 1000
LATE_MS = CLOCK_MS - overdue_keys.GRACE_MS
ENDS_MS = {".": 0, "g": LATE_MS, "x": 200, "X": 1}
BACKLOG_MS = 100
SCAN = {"op": "scan", "prefix": PREFIX}
COUNT = {"op": "count", "prefix": PREFIX}


def key(number):
    return f"{PREFIX}{number}"


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(overdue_keys, "FEW_KEYS", 4)
    monkeypatch.setattr(overdue_keys, "SEARCHED_ROWS_MAX", 3)
    disk = SimDisk()
    disk.make_directory(Path("/data"))
    with Store.open("/data/state.db", disk=disk) as store:
        yield store


@pytest.fixture
def backlog(store):
    """So many keys outside PREFIX are overdue that a range must be searched."""
    for number in range(overdue_keys.FEW_KEYS + 1):
        store.put(f"backlog/{number}", (VALUE, 1, 1, 1, 0, BACKLOG_MS), None)


def found(store, rows, request, deleted_before=0):
    """Put a key for each character of `rows`. Return the numbers of those found for `request`, or Overloaded.

    "." never expires, "g" is in its grace period, "x" is past it, and "X" is even older than the backlog.
    """
    for number, kind in enumerate(rows):
        store.put(key(number), (VALUE, 1, 1, 1, 0, ENDS_MS[kind]), None)
    command = prepare_read(request) if request["op"] in READS else prepare(request)[1]
    keys = overdue_keys.overdue_keys(store, command, CLOCK_MS, LATE_MS, lambda: deleted_before)
    try:
        return [int(one.removeprefix(PREFIX)) for one in keys]
    except Overloaded:
        return Overloaded


@pytest.mark.parametrize(
    ("rows", "asked", "expected"),
    [
        ("", {"op": "get", "key": key(0)}, []),
        (".x", {"op": "get", "key": key(0)}, []),
        ("gx", {"op": "incr", "key": key(0)}, [0]),
        ("x", {"op": "put", "key": key(0), "value": 1}, []),
        ("xxxx", {"op": "count", "start": key(1), "end": key(3)}, [1, 2]),
        ("xxxx", {"op": "count", "start": key(2)}, [2, 3]),
        ("x.......", COUNT, [0]),
        ("x......g", COUNT, [0]),
    ],
)
def test_without_a_backlog_the_expired_keys_a_command_uses_are_found_in_any_range(store, rows, asked, expected):
    assert found(store, rows, asked) == expected


@pytest.mark.parametrize(
    ("rows", "asked", "deleted_before", "expected"),
    [
        ("..x", COUNT, 0, [2]),
        ("x.x.x", {**SCAN, "limit": 1}, 0, [0, 2]),
        ("x.x.x", {**SCAN, "limit": 1, "reverse": True}, 0, [4, 2]),
        ("..x.x", {**SCAN, "limit": 1}, 1, [2]),
        ("x.x", COUNT, 0, [0, 2]),
    ],
)
def test_the_search_covers_the_keys_that_the_command_will_read(store, backlog, rows, asked, deleted_before, expected):
    assert found(store, rows, asked, deleted_before) == expected


@pytest.mark.parametrize(
    ("keys_only", "deleted_before", "expected"), [(False, 0, [1]), (True, 0, [1, 3, 5]), (False, 1, [1, 3, 5])]
)
def test_the_search_stops_once_the_scan_reply_would_reach_its_size_limit(
    store, backlog, monkeypatch, keys_only, deleted_before, expected
):
    monkeypatch.setattr(overdue_keys, "SCAN_BYTES_MAX", len(VALUE))
    assert found(store, ".x.x.x", {**SCAN, "keys_only": keys_only}, deleted_before) == expected


@pytest.mark.parametrize(
    ("rows", "asked", "expected"),
    [
        ("....", COUNT, []),
        ("...x", COUNT, Overloaded),
        ("...X", COUNT, Overloaded),
        ("xxxxx", {**SCAN, "limit": 1}, [0, 1, 2, 3, 4]),
        ("xxxxxx", {**SCAN, "limit": 1}, Overloaded),
    ],
)
def test_a_range_with_too_many_rows_is_refused_if_one_is_overdue(store, backlog, rows, asked, expected):
    assert found(store, rows, asked) == expected


def test_a_large_range_is_refused_if_its_expired_keys_are_only_on_disk(store):
    store.system_records.set("expiry_clock", b"0")
    for number in range(5):
        name, ends_ms = key(number), number + 1
        store.put(name, (VALUE, 1, 1, 1, checksum(name, VALUE, 1, 1, 1, ends_ms), ends_ms), None)
    stores.checkpoint(store, 1)
    assert found(store, "", {"op": "count", "end": key(4)}) is Overloaded


@pytest.mark.parametrize(("rows", "expected"), [(".x", [1]), ("..x", Overloaded)])
def test_a_search_gives_up_after_too_many_bytes(store, backlog, monkeypatch, rows, expected):
    monkeypatch.setattr(overdue_keys, "SEARCHED_BYTES_MAX", len(VALUE))
    assert found(store, rows, COUNT) == expected


def test_the_keys_of_a_large_batch_are_not_read_from_the_file_one_by_one(store, monkeypatch):
    monkeypatch.setattr(overdue_keys, "PREFETCHED_AT_ONCE", 2)
    stores.fill(store, 1)
    stores.checkpoint(store, 1)
    with mock.patch.object(SnapshotFile, "row", side_effect=AssertionError("a single read")):
        assert found(store, "x", {"op": "batch", "ops": [{"op": "delete", "key": key(n)} for n in range(3)]}) == [0]
