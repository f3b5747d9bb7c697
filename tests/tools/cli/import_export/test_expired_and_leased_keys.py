"""An import revives nothing that would be gone by now. Time passes only on the clock of the importing host."""

import io
import json
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

import ddb
from ddb.storage import sqlite_times
from ddb.tools.cli import main
from ddb.tools.cli.import_export import export_data, import_data, import_source
from ddb.tools.cli.keys.leased_keys import leased_among
from tests.support import processes
from tests.support.fake_server import failure
from tests.support.harness import Cluster
from tests.support.lost_replies import Relay
from tests.tools.cli.import_export.reading import read

HOUR = 3600
CODE = 'code/"\\🌊'
both = pytest.mark.parametrize("save", ["export", "backup"])


@pytest.fixture
def run(client, capsys, tmp_path, monkeypatch):
    def run_main(*words, code=0):
        assert main.main(["--server", client.servers[0], *words]) == code
        return "".join(capsys.readouterr())

    monkeypatch.chdir(tmp_path)
    return run_main


@pytest.fixture
def after(monkeypatch):
    def set_clock(hours):
        monkeypatch.setattr(import_source, "time", SimpleNamespace(time=lambda: time.time() + hours * HOUR))

    return set_clock


def hours_left(client):
    return {item.key: item.ttl_s and round(item.ttl_s / HOUR) for item in client.scan_all()}


@both
@pytest.mark.parametrize(
    ("hours", "wanted"), [(2, {"login": 3}), (0, {CODE: 1, "login": 5}), (-9, {CODE: 1, "login": 5})]
)
def test_a_ttl_counts_from_the_time_of_the_file_and_never_grows(client, run, after, save, hours, wanted):
    client.put(CODE, 10**30, ttl_s=HOUR)
    client.put("login", 1, ttl_s=5 * HOUR)
    client.put("plain", 1)
    run(save, "saved")
    client.delete_prefix("", all_keys=True)
    after(hours)
    for options in (["--dry-run"], []):
        said = run("import", "saved", "--all", *options)
        assert f"{len(wanted) + 1} keys w" in said and "fields" not in said
        assert ("Left out 1 key whose TTL has run out." in said) == (CODE not in wanted)
    assert hours_left(client) == {**wanted, "plain": None}


@both
def test_an_expired_key_leaves_the_current_one_alone_and_counts_as_not_found(client, run, after, save):
    client.put(CODE, "old", ttl_s=HOUR)
    run(save, "saved")
    client.put(CODE, "new")
    after(2)
    assert "TTL has run out" in run("import", "saved", "--prefix", "code/", code=3)
    run("import", "saved", "--all")
    assert client[CODE] == "new"


@both
def test_a_delayed_item_becomes_due_and_is_never_dropped(client, run, after, save):
    queue = client.queue(f"{save} 🌊")
    queue.put("due", delay_s=HOUR)
    queue.put("later", delay_s=5 * HOUR)
    run(save, "saved")
    client.delete_prefix(queue.prefix)
    after(2)
    assert "Left out" not in run("import", "saved", "--all") + run("import", "saved", "--into", "old/")
    assert queue.get(wait_s=30) == "due"
    assert [round(item.ttl_s / HOUR) for item in client.scan(f"{queue.prefix}later/")] == [3]
    copies = client.scan(f"old/{queue.prefix}later/")
    assert [(item.value, item.ttl_s) for item in copies] == [("due", None), ("later", None)]


@both
def test_an_import_resumes_after_its_first_keys_have_expired(alone, client, run, after, monkeypatch, save):
    monkeypatch.setattr(import_data, "BATCH_OPS", 2)
    for key, hours in {"a": 1, "b": 5, "c": 1, "d": 5}.items():
        client.put(key, 1, ttl_s=hours * HOUR)
    run(save, "saved")
    client.delete_prefix("", all_keys=True)
    with Relay(alone.nodes[0]) as relay:
        relay.answer = lambda one: failure("forbidden") if one.get("seq") == 2 else relay.passed_on(one)
        run("import", "saved", "--all", "--server", relay.address, code=1)
    after(2)
    client.delete("a")
    assert "Resuming after" in run("import", "saved", "--all")
    assert hours_left(client) == {"b": 5, "d": 3}


def test_joined_and_filtered_exports_keep_their_own_times(client, run, monkeypatch):
    client.put("old", 1, ttl_s=HOUR)
    client.put("new", 1, ttl_s=HOUR)
    run("export", "new", "--prefix", "new")
    monkeypatch.setattr(export_data, "time", SimpleNamespace(time=lambda: 1000.0, monotonic=time.monotonic))
    run("export", "old", "--prefix", "old")
    joined = Path("old").read_text() + Path("new").read_text()
    records = [record for record in map(json.loads, joined.splitlines()) if "key" in record]
    for content in (joined, json.dumps(records, indent=1), "\n".join(map(json.dumps, records))):
        found, source = read(content)
        assert found == {"new": 1} and not source.export_problem


@pytest.mark.parametrize(
    ("fields", "is_kept"),
    [
        ({"ttl": 60}, True),
        ({"expires_at": 1}, True),
        ({"ttl": -1, "expires_at": 1}, True),
        ({"ttl": 60, "expires_at": "yesterday"}, True),
        ({"ttl": 60, "expires_at": 10**400}, True),
        ({"ttl": 60, "expires_at": -(10**400)}, False),
        ({"lease": 7}, True),
        ({"lease": 7, "mod_revision": 2}, False),
        ({"lease": "0", "mod_revision": 2}, True),
        ({"value": "T3Nsbw==", "flags": 0, "Session": "adf4238a"}, False),
        ({"value": "T3Nsbw==", "flags": 0, "Session": ""}, True),
    ],
)
def test_only_a_record_that_surely_has_ended_or_had_a_lease_is_skipped(fields, is_kept):
    assert bool(read(json.dumps({"key": "a/b", "value": 1, **fields}))[0]) == is_kept


@pytest.mark.parametrize("kind", ["scan", "backup without a time", "backup with the time of an earlier one"])
def test_without_a_time_the_ttl_counts_from_the_import(client, run, after, kind):
    client.put(CODE, 1, ttl_s=HOUR)
    if kind == "scan":
        Path("saved").write_text(run("scan", "--json"))
    else:
        run("backup", "saved")
        with closing(sqlite3.connect("saved", isolation_level=None)) as connection:
            connection.execute("DROP TABLE backup")
            if "earlier" in kind:
                sqlite_times.write(connection, 1, {"at_ms": 0, "clock_ms": 0}, "backup")
    client.delete(CODE)
    after(2)
    run("import", "saved", "--all")
    assert hours_left(client) == {CODE: 1}


@both
def test_leased_keys_and_claims_are_left_out(client, run, save):
    queue = client.queue(f"held {save}")
    queue.put("job")
    with client.lease(600) as lease, queue.take():
        client.put(CODE, "service", lease=lease)
        said = run(save, "saved")
    client.delete_prefix("", all_keys=True)
    assert "Left out 2 keys that belonged to a lock or a lease." in said + run("import", "saved", "--all")
    assert client.get(CODE) is None and queue.get(wait_s=0) == "job"


def test_writes_during_an_export_revive_no_older_value_and_delete_no_newer_one(client, run, after, monkeypatch):
    monkeypatch.setattr(export_data, "PAGE_ITEMS", 4)
    lease = client.lease(600)
    client.put("a/leased", "old")
    client.put("a/shortened", "old")
    client.put("a/renewed", "old", ttl_s=HOUR)
    client.put("a/detached", "old", lease=lease)
    client.put("z/detached", "old", lease=lease)

    def write(_):
        if client.get("a/created") is None:
            for key in ("a/shortened", "a/renewed", "a/created"):
                client.put(key, "new", ttl_s=HOUR)
            for key in ("a/leased", "z/leased"):
                client.put(key, "new", lease=lease)
            for key in ("a/detached", "z/detached"):
                client.put(key, "new")

    out = io.BytesIO()
    export_data.Exporter(client, {}, 10.0, write).to_stream(out)
    Path("saved").write_bytes(out.getvalue())
    client.delete_prefix("", all_keys=True)
    client.put("a/renewed", "today")
    client.put("a/created", "today")
    after(2)
    run("import", "saved")
    assert dict(client.items()) == {
        "a/created": "today",
        "a/renewed": "today",
        "a/detached": "new",
        "z/detached": "new",
    }


@pytest.mark.slow
def test_an_export_leaves_out_the_leased_keys_of_other_users(tmp_path):
    with Cluster(tmp_path, 1, secure=True) as cluster, cluster.client() as admin:
        server, file = admin.servers[0], str(tmp_path / "reader.ddb")
        as_admin = "--credentials", str(cluster.registry.directory / "admin.ddb")
        assert processes.ddb(server, *as_admin, "user", "add", "r", "--allow", "a/:r", "--file", file).returncode == 0
        admin.put("a/online", 1, lease=admin.lease(600))
        admin.put("a/plain", 1)
        ran = processes.ddb(server, "--credentials", file, "export", "-", "--prefix", "a/")
        with ddb.connect(server, credentials=file) as reader, pytest.raises(ddb.Forbidden):
            reader.call({"op": "lease_list", "among": ["a/online", "b/hidden"]})
    assert read(ran.stdout)[0] == {"a/plain": 1}


@pytest.mark.parametrize("unknown_field", ["", "among"], ids=["today", "5.9.0"])
def test_leased_keys_are_found_among_many(client, monkeypatch, unknown_field):
    keys = [f'"{number}\\🦉' for number in range(2100)]
    with client.lease(600) as lease:
        for key in keys[::700]:
            client.put(key, 1, lease=lease)
        client.put(keys[1], 1)
        call = client.call
        with monkeypatch.context() as patch:
            patch.setattr(client, "call", lambda request: call({**request, unknown_field: None}))
            assert leased_among(client, keys) == set(keys[::700])
    for among in ("a", [1], ["a"] * 10_001):
        with pytest.raises(ddb.BadRequest, match="must be a list of at most 10,000 keys"):
            client.call({"op": "lease_list", "among": among})
