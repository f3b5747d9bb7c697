"""The migration of a data directory of 4.0.0: interrupted, without room, with damaged files, and with what 4.0.0 did
otherwise than today's version. test_data.py starts whole clusters on such directories."""

from __future__ import annotations

import errno
import itertools
import json
import os
import re
import shutil
import sqlite3
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ddb.engine.migration import OLD, WORK, migrate
from ddb.errors import StartupError
from ddb.protocol.codec import decode_batch
from ddb.protocol.messages import HardState
from ddb.state.kv import StateMachine
from ddb.storage import log_record
from ddb.storage.data_directory import DataDirectory
from ddb.storage.disk import Disk
from ddb.storage.log import Log
from ddb.store import Store
from ddb.tools.verify.hostile_values import STRINGS
from tests.compatibility.fixtures import answer, unpack
from tests.support import releases
from tests.support.harness import Cluster, NodeServer, wait

SEGMENT = "log/00000001.log"


@pytest.fixture
def before(tmp_path: Path) -> dict[str, Any]:
    """The status of n1 under 4.0.0. Its files are in `tmp_path`."""
    return unpack("4.0.0", tmp_path)["statuses"]["n1"]


@pytest.fixture
def data(tmp_path: Path, before: dict[str, Any]) -> Path:
    """The data directory of n1, which has a snapshot and a log behind it."""
    return tmp_path / "n1"


def old_files(directory: Path) -> dict[str, bytes]:
    return {name: (directory / name).read_bytes() for name in ("identity.json", SEGMENT, "state.db")}


def opened(directory: Path) -> tuple[HardState, int, str]:
    """The term and vote in a migrated directory, its last index, and the digest there."""
    with (
        closing(DataDirectory(directory, Interrupting())) as data,
        Log(data.log_path) as log,
        Store.open(data.store_path) as store,
    ):
        machine = StateMachine(store, store.meta.applied)
        for batch in log.batches:
            machine.apply_batch(decode_batch(log.read(batch.first)))
        return log.hard_state, machine.applied, f"{store.digest:016x}"


def assert_migrated(directory: Path, before: dict[str, Any], files: dict[str, bytes]) -> None:
    term, vote = re.findall(rb'\{"term":(\d+),"vote":"([^"]+)"', files[SEGMENT])[-1]
    assert opened(directory) == (HardState(int(term), vote.decode()), before["log"]["last"], before["digest"])
    assert old_files(directory / OLD) == files
    assert not (directory / WORK).exists()


def append(directory: Path, *records: dict[str, Any]) -> None:
    """Add a group of records to the old log."""
    content = (directory / SEGMENT).read_bytes().rstrip(b"\n") + b"\n"
    payloads = [json.dumps(record, separators=(",", ":")).encode() for record in records]
    (directory / SEGMENT).write_bytes(content + b"".join(log_record.encode_group(payloads, len(content))))


def batch(index: int, term: int, key: str) -> dict[str, Any]:
    return {"first": index, "last": index, "term": term, "at": 1, "entries": [["put", key, 1]]}


# --- interruptions ------------------------------------------------------------------------------------------------


class Interrupting(Disk):
    """Calls `interrupt(method)` before each call that changes something. It syncs nothing, which is quicker, and makes no
    difference unless the power fails."""

    def __init__(self, interrupt: Callable[[str], object] = lambda method: None) -> None:
        def call(name: str, *arguments: Any) -> Any:
            interrupt(name)
            return None if "sync" in name else getattr(Disk, name)(self, *arguments)

        for name in ("make_directory", "open", "pwrite", "truncate", "rename", "remove", "fdatasync", "fsync_dir"):
            setattr(self, name, partial(call, name))


def assert_old_or_new(directory: Path, files: dict[str, bytes]) -> bool:
    """Returns whether `directory` is still one of 4.0.0. Then its files are as they were."""
    is_old = "format" not in json.loads((directory / "identity.json").read_bytes())
    if is_old:
        assert old_files(directory) == files
    return is_old


@pytest.mark.slow
def test_a_crash_at_any_step_leaves_the_old_state_or_the_new(data: Path, before: dict[str, Any]) -> None:
    """A copy that is made between two steps is what SIGKILL would leave there."""
    files, copies = old_files(data), {}

    def copy(method: str) -> None:
        content = frozenset((path, path.is_dir() or path.read_bytes()) for path in data.rglob("*"))
        if content not in copies:
            copies[content] = shutil.copytree(data, data.with_name(f"crashed{len(copies)}"))

    migrate(data, Interrupting(copy))
    are_old = [assert_old_or_new(crashed, files) for crashed in copies.values()]
    assert are_old == sorted(are_old, reverse=True) and set(are_old) == {True, False}
    for crashed in copies.values():
        migrate(crashed, Interrupting())
        assert_migrated(crashed, before, files)


@pytest.mark.slow
def test_running_out_of_disk_space_at_any_migration_step_loses_no_data(data: Path, before: dict[str, Any]) -> None:
    def fill(steps: Iterator[int], method: str) -> None:
        if method in ("make_directory", "pwrite", "rename") and next(steps) <= 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    files = old_files(data)
    for step in itertools.count():
        directory = shutil.copytree(data, data.with_name(f"full{step}"))
        try:
            migrate(directory, Interrupting(partial(fill, itertools.count(step, -1))))
            break
        except StartupError as error:
            assert re.search("disk is full|No space left", error.message)
        if assert_old_or_new(directory, files):
            assert not (directory / WORK).exists(), "the space is free again"
        else:
            migrate(directory, Interrupting())
            assert_migrated(directory, before, files)
    assert step > 10
    assert_migrated(directory, before, files)


def test_migration_on_a_real_nearly_full_file_system_loses_no_data(data: Path, before: dict[str, Any]) -> None:
    """SQLite writes past `Disk`, so only this reaches its failures."""
    small = data.with_name("small")
    small.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", small]
    if not shutil.which("mount") or subprocess.run(mount, capture_output=True).returncode:
        pytest.skip("a small file system can't be mounted here: that needs root on Linux")
    try:
        files, directory = old_files(data), shutil.copytree(data, small / "n1")
        for free_kib in itertools.count(0, 8):
            (small / "filler").write_bytes(b"")
            (small / "filler").write_bytes(bytes(shutil.disk_usage(small).free - (free_kib << 10)))
            try:
                migrate(directory)
                break
            except StartupError as error:
                assert "The disk is full" in error.message
                assert assert_old_or_new(directory, files)
        assert free_kib > 0
        (small / "filler").unlink()
        assert_migrated(directory, before, files)
    finally:
        subprocess.run(["umount", "-l", small], check=True)


def test_a_directory_in_use_is_left_alone(data: Path) -> None:
    files, disk = old_files(data), Disk()
    lock = disk.lock(data / "lock")
    with pytest.raises(StartupError, match="in use by another process"):
        migrate(data)
    disk.close(lock)
    assert old_files(data) == files


@pytest.mark.slow
def test_rolling_back_and_migrating_again_keeps_both_old_copies(data: Path, before: dict[str, Any]) -> None:
    files = old_files(data)
    migrate(data)
    shutil.rmtree(data / "log")
    shutil.copytree(data / OLD, data, dirs_exist_ok=True)
    migrate(data)
    assert_migrated(data, before, files)
    assert old_files(data / f"{OLD}-1") == files


# --- the old log --------------------------------------------------------------------------------------------------


def keys_in_log(directory: Path, after: int) -> list[str]:
    with Log(directory / "log") as log:
        return [json.loads(log.read(one.first))["entries"][0][1] for one in log.batches if one.first > after]


def test_migration_does_not_resurrect_entries_overwritten_by_a_later_leader(data: Path, before: dict[str, Any]) -> None:
    last, term = before["log"]["last"], before["term"]
    append(data, batch(last + 1, term, "kept"), batch(last + 2, term, "void"))
    append(data, {"term": term + 1, "vote": "n9", "doubt": False}, {"cut": {"index": last + 1, "term": term}})
    append(data, batch(last + 2, term + 1, "instead"))
    migrate(data)
    assert keys_in_log(data, last) == ["kept", "instead"]
    assert opened(data)[0] == HardState(term + 1, "n9")


@pytest.mark.parametrize("is_reset", [True, False])
def test_a_snapshot_from_the_leader_replaces_the_log(data: Path, tmp_path: Path, is_reset: bool) -> None:
    """Also if the node died before it could write the `reset`."""
    shutil.copy(tmp_path / "n2" / "state.db", data / "state.db")
    with closing(sqlite3.connect(data / "state.db")) as snapshot:
        meta = dict(snapshot.execute("SELECT name, value FROM meta"))
    applied, term = int(meta["applied"]), int(meta["term"])
    content = (data / SEGMENT).read_bytes()
    (data / SEGMENT).write_bytes(content[: content.rindex(b"\n", 0, content.index(b'{"first":20,')) + 1])
    if is_reset:
        append(data, {"reset": {"index": applied, "term": term}}, batch(applied + 1, term, "next"))
    migrate(data)
    assert keys_in_log(data, 0) == ["next"] * is_reset
    assert opened(data)[1] == applied + is_reset


def test_a_write_that_a_crash_tore_is_dropped(data: Path, before: dict[str, Any]) -> None:
    append(data, batch(before["log"]["last"] + 1, before["term"], "torn"))
    (data / SEGMENT).write_bytes((data / SEGMENT).read_bytes()[:-9] + b"\n" * 100)
    files = old_files(data)
    migrate(data)
    assert_migrated(data, before, files)


def change_log(data: Path) -> None:
    (data / SEGMENT).write_bytes((data / SEGMENT).read_bytes().replace(b'"b/changed"', b'"b/chonged"', 1))


def leave_in_doubt(data: Path) -> None:
    append(data, {"term": 9, "vote": None, "doubt": True})
    (data / f"{SEGMENT}.damaged").touch()


def execute(sql: str) -> Callable[[Path], None]:
    def change(data: Path) -> None:
        with closing(sqlite3.connect(data / "state.db", isolation_level=None)) as snapshot:
            assert snapshot.execute(sql).rowcount

    return change


DAMAGE = {
    "invalid record": change_log,
    "never restored from a leader": leave_in_doubt,
    "is missing": lambda data: shutil.rmtree(data / "log"),
    "'a/once' failed its integrity check": execute("UPDATE kv SET value = '1' WHERE key = 'a/once'"),
    "digest mismatch": execute("DELETE FROM kv WHERE key = 'a/once'"),
    "record 'lease/": execute("UPDATE ledger SET value = '1' WHERE name LIKE 'lease/%'"),
    "the history of revisions": execute("UPDATE history SET changes = changes || '1'"),
    "history checksum mismatch": execute("DELETE FROM history"),
    "mismatch in the meta table": execute("UPDATE meta SET value = '1' WHERE name = 'applied'"),
    "not a database": lambda data: (data / "state.db").write_bytes(b"x" * 4096),
}


@pytest.mark.slow
@pytest.mark.parametrize("cause", DAMAGE)
def test_damaged_data_is_refused_and_stays_as_it_is(data: Path, cause: str) -> None:
    def files() -> dict[Path, bytes]:
        return {p: p.read_bytes() for p in data.rglob("*") if p.is_file() and not p.name.endswith(("-wal", "-shm"))}

    DAMAGE[cause](data)
    damaged = files()
    with pytest.raises(StartupError, match=f"{re.escape(cause)}.* was not migrated.* join as a new member"):
        migrate(data)
    assert files() == damaged


# --- with the real 4.0.0 ------------------------------------------------------------------------------------------


@pytest.fixture
def old(tmp_path: Path) -> Iterator[NodeServer]:
    """A node of 4.0.0 that is a database of its own, and not started yet."""
    cluster = Cluster(tmp_path, 1, registry=False)
    releases.install("4.0.0", *cluster.nodes)
    yield cluster.nodes[0]
    cluster.print_logs()
    cluster.close()


def start(node: NodeServer, release: str | None, keeps_digest: bool = False) -> None:
    """Kill `node`, and start `release` in its place. With `keeps_digest`, the new leader neither raises the feature
    level nor logs leases as overdue, as it would after a leader that lasted only briefly."""
    quiet = {"ddb.engine.engine.LEVEL_MIN": 1, "ddb.engine.lease_expiry.NOTICE_S": -3600}
    node.tuned = quiet if keeps_digest else None
    releases.install(release, node)
    node.restart()
    wait(lambda: node.ask(op="ready")["ok"], 30, f"{node} serves")


def ask_ok(node: NodeServer, **request: Any) -> dict[str, Any]:
    reply = node.ask(30.0, **request)
    assert reply["ok"], reply
    return reply


@pytest.mark.slow
def test_migration_repairs_strings_that_4_0_0_corrupted_on_restart(old: NodeServer) -> None:
    start(old, "4.0.0")
    for number, text in enumerate(STRINGS):
        ask_ok(old, op="put", key=f"put/{number}", value=text)
    ask_ok(old, op="batch", ops=[{"op": "put", "key": f"batch/{n}", "value": text} for n, text in enumerate(STRINGS)])
    client = ask_ok(old, op="session_open")["client"]
    ask_ok(old, op="batch", ops=[{"op": "put", "key": "once", "value": "a\\tb"}], client=client, seq=1)
    then, otherwise = ([{"op": "put", "key": "txn", "value": text}] for text in ("a\tb", "a\\tb"))
    ask_ok(old, op="txn", then=then, **{"else": otherwise})
    questions = [{"op": "scan"}, {"op": "history"}]
    right = [answer(old, question) for question in questions]
    start(old, "4.0.0")
    assert ask_ok(old, op="get", key="put/4")["value"] == "C:\temp\new"
    ask_ok(old, op="snapshot")

    start(old, None)
    assert [answer(old, question) for question in questions] == right


@pytest.mark.slow
def test_migration_keeps_writes_conditioned_on_a_corrupted_string_and_logs_ambiguous_ones(old: NodeServer) -> None:
    def put(key: str, **condition: Any) -> dict[str, Any]:
        return ask_ok(old, op="put", key=key, value=1, **{"if": {"key": "path", **condition}})

    path = "C:\\temp\\new"
    start(old, "4.0.0")
    ask_ok(old, op="put", key="path", value=path)
    assert put("before the restart", value=path)["applied"]
    start(old, "4.0.0")
    misread = ask_ok(old, op="get", key="path")["value"]
    assert put("equal", value=misread)["applied"]
    assert not put("unequal", value=misread, op="!=")["applied"]
    assert not put("another value", value="D:")["applied"]
    assert not put("doubtful", value=path)["applied"]
    doubtful = old.status()["log"]["last"]

    start(old, None)
    items = {item["key"]: item["value"] for item in ask_ok(old, op="scan")["items"]}
    assert items == {"path": path, "before the restart": 1, "equal": 1, "doubtful": 1}
    assert f"(1 in total): 'path' at {doubtful}\n" in old.log


@pytest.mark.slow
def test_migration_repairs_broken_json_without_the_log_and_drops_ambiguous_history(old: NodeServer) -> None:
    start(old, "4.0.0")
    values = {"quotes": 'say "hi"', "lines": 'a\n7 0 "b"', "plain": "plain"}
    for key, value in values.items():
        ask_ok(old, op="put", key=key, value=value)
    start(old, "4.0.0")
    applied, term = ask_ok(old, op="snapshot")["rev"], old.status()["term"]
    old.kill()
    append(old.directory, {"reset": {"index": applied, "term": term}})

    start(old, None)
    assert {item["key"]: item["value"] for item in ask_ok(old, op="scan")["items"]} == values
    assert f"is ambiguous up to revision {applied - 1}" in old.log
    assert old.status()["history"]["oldest"] == applied


@pytest.mark.slow
def test_migration_preserves_writes_that_exceed_current_limits(old: NodeServer) -> None:
    start(old, "4.0.0")
    lease = ask_ok(old, op="lease_grant", ttl=3600)["lease"]
    for part in range(3):
        ask_ok(old, op="batch", ops=[{"op": "put", "key": f"k/{part}/{n}", "value": n} for n in range(7000)])
    then = [
        {"op": "count", "prefix": "k/"},
        {"op": "put", "key": "counted", "value": '"yes"', "lease": lease},
        {"op": "delete", "key": "k/0/0"},
    ]
    in_session = {"op": "txn", "then": then, "client": ask_ok(old, op="session_open")["client"], "seq": 1}
    reply = answer(old, in_session)
    assert reply["results"][0]["count"] == 21_000
    ask_ok(old, op="txn", then=[{"op": "scan", "prefix": "k/", "limit": 5000}, {"op": "incr", "key": "scanned"}])
    digest = old.status()["digest"]

    for _ in ("migrates", "reads the new log"):
        start(old, None, keeps_digest=True)
        assert old.status()["digest"] == digest
    assert answer(old, in_session) == reply
    assert ask_ok(old, op="get", key="scanned")["value"] == 1
    assert ask_ok(old, op="lease_list", lease=lease)["leases"][0]["attached"] == ["counted"]
    assert old.ask(op="outcome", writes=[])["error"] == "bad_request", "no client may send one"


@pytest.mark.slow
def test_migration_reads_every_log_segment_and_fails_if_one_is_missing(old: NodeServer, tmp_path: Path) -> None:
    start(old, "4.0.0")
    for number in range(40):
        ask_ok(old, op="put", key=f"k{number % 3}", value=f"{number}".ljust(1 << 20, "x"))
    digest = old.status()["digest"]
    old.kill()
    with_gap = shutil.copytree(old.directory, tmp_path / "gap")
    (with_gap / "log" / "00000002.log").unlink()
    with pytest.raises(StartupError, match=r"00000003\.log, byte 0: the segment starts after"):
        migrate(with_gap)

    start(old, None, keeps_digest=True)
    assert old.status()["digest"] == digest


@pytest.mark.slow
def test_after_migration_4_0_0_can_open_the_old_files_and_the_previous_release_the_new_ones(old: NodeServer) -> None:
    start(old, "4.0.0")
    ask_ok(old, op="put", key="city", value="Oslo")
    start(old, None)
    ask_ok(old, op="put", key="city", value="Rome")
    start(old, releases.PREVIOUS)
    assert ask_ok(old, op="get", key="city")["value"] == "Rome"
    old.kill()
    releases.install("4.0.0", old)
    old.spawn()
    assert old.wait_ended() == 1, "it must not take the new files for its own"
    old.directory /= OLD
    start(old, "4.0.0")
    assert ask_ok(old, op="get", key="city")["value"] == "Oslo"
