"""Each rule of the migration from 4.0.0, on small made-up directories. tests/compatibility/test_migration.py uses files
that 4.0.0 itself wrote."""

import errno
import json
import os
import re
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from ddb.engine import migration
from ddb.engine.migration import OLD, WORK, migrate
from ddb.errors import CorruptLog, CorruptStore, StartupError
from ddb.protocol.codec import decode_batch, encode_config
from ddb.protocol.messages import Configuration, HardState, Member
from ddb.state.kv import StateMachine
from ddb.state.table import VALUE
from ddb.storage import log_record, sqlite_snapshot
from ddb.storage.data_directory import Identity, read_identity
from ddb.storage.log import Log
from ddb.store import Store
from ddb.tools.sim.disk import Crash
from ddb.tools.sim.sqlite import sqlite_error
from tests.support.file_faults import QuickDisk, alerts
from tests.support.files_of_4 import entries, write_identity, write_segment, write_snapshot

PATH, MISREAD = "C:\\temp\\new", "C:\temp\new"


@pytest.fixture
def empty(tmp_path, monkeypatch):
    """A directory of 4.0.0 that has only its identity."""
    monkeypatch.setattr(sqlite_snapshot, "SYNCHRONOUS", "OFF")
    monkeypatch.setattr("ddb.storage.log.RESERVE_BYTES", 100)
    write_identity(tmp_path)
    return tmp_path


@pytest.fixture
def data(empty):
    """A directory with the key "a" in its snapshot, and "b" and "c" only in its log."""
    write_snapshot(empty, {"a": "1"})
    write_segment(empty, put(1, "a"), put(2, "b"), put(3, "c"))
    return empty


def put(index, key, term=1):
    return entries(index, ["put", key, 1], term=term)


def files(directory):
    found = {str(path.relative_to(directory)): path for path in directory.rglob("*") if path.is_file()}
    return {name: path.read_bytes() for name, path in found.items() if name != "lock"}


def migrated(directory, disk=None):
    """Migrate `directory`, replay its new log, and return what a node would find."""
    migrate(directory, disk or QuickDisk())
    with Log(directory / "log", QuickDisk()) as log, Store.open(directory / "state.db", disk=QuickDisk()) as store:
        machine = StateMachine(store, store.meta.applied)
        changed = []
        machine.on_changes = lambda batch, changes: changed.extend(key for _, key, *_ in changes)
        batches = [decode_batch(log.read(batch.first)) for batch in log.batches]
        return SimpleNamespace(
            replies=[json.loads(reply) for batch in batches for reply in machine.apply_batch(batch)],
            commands=[command for batch in batches for command in batch.commands or ()],
            values={key: json.loads(row[VALUE]) for key, row in store.rows()},
            history={key: row and json.loads(row[VALUE]) for _, key, row, *_ in store.history(*store.history_span)},
            changed=changed,
            leases=machine.leases.of,
            hard_state=log.hard_state,
        )


def refusal(directory, disk=None):
    """The error of a migration that must fail and change nothing."""
    before = files(directory)
    with pytest.raises(StartupError) as refused:
        migrate(directory, disk or QuickDisk())
    assert files(directory) == before
    return refused.value


def execute(directory, sql):
    with closing(sqlite3.connect(directory / "state.db")) as snapshot:
        snapshot.executescript(f"PRAGMA synchronous=OFF; {sql}")


# --- the steps ----------------------------------------------------------------------------------------------------


class Ordered(QuickDisk):
    """Checks that each rename is durable before the next one, so that no power cut can reorder them. The process dies
    once, right after it has renamed something to `fatal`."""

    def __init__(self, fatal):
        super().__init__()
        self.fatal = fatal
        self.unsynced = set()
        self.durable_names = {}  # by the inode of their directory

    def rename(self, old, new):
        assert not self.unsynced
        super().rename(old, new)
        self.unsynced = {old.parent.stat().st_ino, new.parent.stat().st_ino}
        if new == self.fatal:
            self.fatal = None
            raise Crash

    def fsync_dir(self, handle):
        inode = os.fstat(handle).st_ino
        self.unsynced.discard(inode)
        self.durable_names[inode] = set(os.listdir(handle))


def test_each_step_is_durable_before_the_next_even_after_a_crash_at_the_commit_point(data):
    disk = Ordered(fatal=data / "identity.json")
    with pytest.raises(Crash):
        migrate(data, disk)
    migrate(data, disk)
    assert disk.durable_names[data.stat().st_ino] == {"identity.json", "lock", "log", "state.db", OLD}


@pytest.mark.parametrize("fatal", [f"{OLD}/state.db", f"{OLD}/log"])
def test_the_next_start_finishes_moving_the_files(data, fatal):
    before = files(data)
    with pytest.raises(Crash):
        migrate(data, Ordered(data / fatal))
    assert list(migrated(data).values) == ["a", "b", "c"]
    assert files(data / OLD) == {**before, "why.txt": migration.WHY.encode()}


def test_no_file_is_moved_while_the_identity_is_unreadable(data):
    write_segment(data / WORK)
    (data / "identity.json").write_text("[]")
    before = files(data)
    migrate(data, QuickDisk())
    assert files(data) == before


def test_a_retried_migration_discards_unfinished_files_and_keeps_earlier_backups(data):
    for name in (WORK, OLD):
        write_segment(data / name, put(1, "earlier"))
    earlier = files(data / OLD)
    assert list(migrated(data).values) == ["a", "b", "c"]
    assert files(data / f"{OLD}-1") == earlier


def test_another_process_may_finish_the_migration_first(data):
    class Overtaken(QuickDisk):
        def lock(self, path):
            migrate(data, QuickDisk())
            return super().lock(path)

    assert list(migrated(data, Overtaken()).values) == ["a", "b", "c"]


def test_a_directory_without_old_data_is_not_touched(tmp_path):
    migrate(tmp_path / "n1")
    assert not any(tmp_path.iterdir())


def test_a_log_may_be_missing_only_if_the_node_never_had_one(empty):
    assert isinstance(refusal(empty).__cause__, CorruptLog)
    write_identity(empty, born=False)
    assert migrated(empty).values == {}
    assert read_identity(empty, QuickDisk(), str) == Identity("n1", "c", born=True)


def test_a_log_on_its_own_file_system_is_refused(data, monkeypatch):
    monkeypatch.setattr(os.path, "ismount", lambda path: path == data / "log")
    assert str(data / "log") in refusal(data).message


@pytest.mark.parametrize(
    ("operation", "error", "is_full"),
    [
        ("make_directory", OSError(errno.ENOSPC, "details"), True),
        ("database", sqlite_error(sqlite3.SQLITE_FULL, "details"), True),
        ("make_directory", OSError(errno.EIO, "details"), False),
    ],
)
def test_a_full_disk_gets_its_own_error_message_and_other_failures_show_the_original_error(
    data, operation, error, is_full
):
    def fail(path):
        if WORK in path.parts:
            raise error

    disk = QuickDisk()
    setattr(disk, operation, fail)
    assert ("details" in refusal(data, disk).message) is not is_full


@pytest.mark.parametrize(("records", "lost"), [([], b'"n1"'), ([put(1, "a"), put(2, "b")], b'"b"')])
def test_a_new_log_that_has_lost_the_vote_or_an_entry_is_not_used(empty, monkeypatch, records, lost):
    class Forgetful(QuickDisk):
        def pwrite(self, handle, data, offset):
            return len(data) if lost in data else super().pwrite(handle, data, offset)

    monkeypatch.setattr(migration, "GROUP_BYTES", 1)
    write_segment(empty, *records)
    refusal(empty, Forgetful())


def test_a_new_snapshot_that_has_lost_its_history_is_not_used(data):
    class Forgetful(QuickDisk):
        def make_directory(self, path):
            super().make_directory(path)
            if path == data / WORK / "log":
                execute(data / WORK, "DELETE FROM history")

    refusal(data, Forgetful())


# --- the log ------------------------------------------------------------------------------------------------------


def test_several_segments_are_copied_unchanged_in_groups_of_limited_size(empty, monkeypatch):
    monkeypatch.setattr(migration, "GROUP_BYTES", 100)  # two batches
    command = ["incr", '"😀\\', 1]
    for index in range(1, 7):
        write_segment(empty, entries(index, command), number=index, after=[index - 1, min(index - 1, 1)])
    new = migrated(empty)
    assert (new.commands, new.hard_state) == ([command] * 6, HardState(2, "n1"))
    _, *lines = log_record.lines(files(empty)["log/00000001.log"])
    assert len({line.group for line in lines}) == 3


def test_a_configuration_may_contain_escaped_characters(empty):
    config = Configuration("c", "bully", (Member("n1", '"n1"', "host:1", True),))
    write_segment(empty, json.loads(encode_config(1, 1, 1, config).data), put(2, "a"))
    assert migrated(empty).values == {"a": 1}


def test_a_log_truncation_record_may_point_before_the_oldest_segment(data):
    write_segment(data, put(3, "void"), {"cut": {"index": 1, "term": 1}}, put(2, "b", term=2), after=[2, 1])
    assert list(migrated(data).values) == ["a", "b"]


def test_a_log_that_contradicts_the_snapshot_is_void(data):
    write_segment(data, put(1, "void", term=2), put(2, "void", term=2))
    assert list(migrated(data).values) == ["a"]


def change(path, old, new):
    path.write_bytes(path.read_bytes().replace(old, new))


def test_a_torn_final_write_is_discarded_even_if_its_second_record_is_intact(data):
    path = data / "log/00000001.log"
    content = path.read_bytes().rstrip() + b"\n"
    path.write_bytes(content + b"\0\0" + log_record.encode_group([b'{"term":9}'], len(content))[0])
    assert list(migrated(data).values) == ["a", "b", "c"]


def tear_an_older_segment(data):
    change(data / "log/00000001.log", b'"c"', b'"x"')
    write_segment(data, number=2, after=[2, 1])


def remove_the_header(data):
    batch = json.dumps(put(1, "a"), separators=(",", ":")).encode()
    (data / "log/00000001.log").write_bytes(log_record.encode_group([batch], 0)[0])


DAMAGED_LOGS = {
    "a changed byte": lambda data: change(data / "log/00000001.log", b'"b"', b'"x"'),
    "a torn older segment": tear_an_older_segment,
    "no header": remove_the_header,
    "an empty segment": lambda data: (data / "log/00000002.log").touch(),
    "a missing segment": lambda data: write_segment(data, number=3, after=[9, 1]),
    "a missing entry": lambda data: write_segment(data, put(1, "a"), put(3, "c")),
    "an unknown record": lambda data: write_segment(data, {"what": 1}),
    "another format": lambda data: write_segment(data, ddb=2),
}


@pytest.mark.parametrize("damage", DAMAGED_LOGS.values(), ids=DAMAGED_LOGS)
def test_a_damaged_log_is_refused(data, damage):
    damage(data)
    assert isinstance(refusal(data).__cause__, CorruptLog)


def test_a_repaired_log_is_refused_until_a_leader_has_restored_the_lost_entries(empty):
    (empty / "state.db.damaged").touch()
    write_segment(empty, doubt=True)
    assert isinstance(refusal(empty).__cause__, CorruptLog)
    write_segment(empty, {"term": 3, "vote": None, "doubt": False}, doubt=True)
    assert migrated(empty).hard_state == HardState(3)


def test_a_log_flagged_as_doubtful_is_migrated_if_the_node_was_never_repaired(empty):
    write_segment(empty, put(1, "a"), doubt=True)
    assert migrated(empty).values == {"a": 1}


# --- the effects of entries ---------------------------------------------------------------------------------------


def test_migrated_entries_keep_their_original_effects_and_replies(empty):
    huge, short, long = 10**150, "s" * 60, "l" * 61  # today, no counter may be so large
    then = [["incr", "huge", 2], ["incr", "new", 3], ["get", "new"], ["delete", short]]
    conditions = [{"key": key, "op": "=", "exists": True} for key in ("huge", "absent")]
    commands = [
        ["session_open"],
        ["lease_grant", 1000],
        ["put", "huge", huge, {"lease": 2}],
        ["batch", [["put", short, PATH], ["put", long, PATH]]],
        ["txn", conditions, [["put", "then", 1]], [["put", "else", 1]]],
        ["once", 1, 1, ["incr", short, 1]],
        ["once", 1, 2, ["incr", long, 1]],
        ["once", 1, 3, ["txn", [], then, []]],
    ]
    write_segment(empty, entries(1, *commands))
    new = migrated(empty)
    assert new.values == {"huge": huge + 2, "new": 3, "else": 1, long: PATH} and new.leases == {"huge": 2}
    *_, short_error, long_error, txn = new.replies
    # Sessions store these replies, so they are part of the digest and can never be reworded.
    assert repr(short) in short_error["message"] and repr(long[:57] + "…") in long_error["message"]
    assert [result.get("value") for result in txn["results"]] == [huge + 2, 3, 3, None]


def test_changes_that_cancel_each_other_out_are_kept_for_watchers(empty, monkeypatch):
    monkeypatch.setattr("ddb.state.kv.REPLY_BYTES_MAX", 1)  # so that today's rules refuse the txn
    write_segment(empty, entries(1, ["txn", [], [["put", "a", 1], ["delete", "a"]], []]))
    assert migrated(empty).changed == ["a", "a"]


def test_migrated_entries_keep_the_old_limits_on_reply_size(empty):
    def txn(key, kib):
        return ["txn", [], [*[["get", "16 KiB"]] * (kib // 16), ["put", key, 1]], []]

    first = entries(
        1,
        ["session_open"],
        ["put", "16 KiB", "x" * (16 << 10)],
        txn("too long for a txn", 16 << 10),
        ["once", 1, 1, txn("too long for a session", 2 << 10)],
        *[txn("fits", 1 << 10)] * 31,
        txn("too long for the batch", 1 << 10),
        txn("short", 0),
        ["once", 1, 2, txn("in a session", 16)],
    )
    write_segment(empty, first, entries(first["last"] + 1, txn("in the next batch", 16)))
    assert set(migrated(empty).values) == {"16 KiB", "fits", "short", "in a session", "in the next batch"}


def test_conditions_on_wrongly_escaped_strings_still_hold_and_ambiguous_ones_are_logged(empty, caplog):
    def put_if(name, key, op, value):
        return ["put", name, 1, {"if": [{"key": key, "op": op, "value": value}]}]

    write_segment(
        empty,
        entries(1, ["put", "old", PATH], ["put", "plain", "text"], ["put", "list", [PATH]]),
        entries(4, ["put", "new", PATH], term=2),
        entries(
            5,
            put_if("doubtful", "old", "=", PATH),
            put_if("doubtful order", "old", "<", "D:"),
            put_if("misread", "old", "=", MISREAD),
            put_if("same term", "new", "=", PATH),
            put_if("no escapes", "plain", "<", "z"),
            put_if("no string", "list", "=", [PATH]),
            put_if("another value", "old", "=", "D:"),
            put_if("no key", "absent", "=", PATH),
            term=2,
        ),
    )
    done = {key for key, value in migrated(empty).values.items() if value == 1}
    assert done == {"doubtful", "doubtful order", "misread", "same term", "no escapes", "no string"}
    assert re.findall(r"'(\w+)'\D+(\d+)", caplog.text) == [("old", "5"), ("old", "6")]


# --- the snapshot -------------------------------------------------------------------------------------------------


def test_damaged_strings_are_repaired_in_the_rows_and_in_the_history(empty, caplog):
    damaged = {"put": PATH, "batch": PATH, "invalid": 'say "hi" 😀', "unusual": "\\u0041"}
    intact = {"tab": MISREAD, "list": [PATH]}
    texts = {key: f'"{value}"' for key, value in damaged.items()} | {key: json.dumps(intact[key]) for key in intact}
    write_snapshot(empty, {**texts, "deleted": None})
    write_segment(empty, entries(1, ["put", "put", PATH], ["once", 9, 1, ["batch", [["put", "batch", PATH]]]]))
    new = migrated(empty)
    assert new.values == damaged | intact
    assert new.history == {**new.values, "deleted": None} and not alerts(caplog)


def test_history_is_dropped_up_to_a_damaged_string_that_looks_like_a_change_record(empty, caplog):
    write_snapshot(empty, {"before": "1", "lines": '"a\n7 0 "b""', "after": "1"})
    write_segment(empty, after=[3, 1])
    assert migrated(empty).history == {"after": 1} and alerts(caplog) == ["WARNING"]


@pytest.mark.parametrize(
    "damage",
    [
        "UPDATE kv SET value = '2'",
        "UPDATE kv SET rev = 'x'",
        "DELETE FROM kv",
        "UPDATE history SET changes = changes || '1'",
        "DELETE FROM history",
        "UPDATE meta SET value = '2' WHERE name = 'applied'",
    ],
)
def test_a_damaged_snapshot_is_refused_by_name(data, damage):
    execute(data, damage)
    error = refusal(data)
    assert isinstance(error.__cause__, CorruptStore) and str(data / "state.db") in error.message


def test_a_snapshot_that_ends_before_the_log_begins_is_refused(data):
    write_segment(data, put(3, "c"), after=[2, 1])
    assert isinstance(refusal(data).__cause__, CorruptStore)


def test_a_snapshot_of_another_format_is_refused(empty):
    write_snapshot(empty, {"a": "1"}, format=2)
    write_segment(empty)
    assert "state.db" in refusal(empty).message
