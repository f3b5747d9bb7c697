"""Keys that expire, with real processes: every way to set and read the time, copies of the data, and older nodes."""

import json
import urllib.request

import pytest

import ddb as library
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb, run

KEY = 'a "\\🦉'
HOUR = pytest.approx(3600, abs=120)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with (
        Cluster(tmp_path_factory.mktemp("source"), 1, registry=False) as source,
        Cluster(tmp_path_factory.mktemp("target"), 1, registry=False) as target,
    ):
        yield source, target


def times(db):
    return {item.key: item.ttl_s for item in db.scan_all() if not item.key.startswith("ddb.mirror/")}


def test_the_python_client_sets_and_reads_ttls(source):
    source.put("put", b"\0", ttl_s=3600)
    assert source.incr("incr", ttl_s=3600).ttl_s == HOUR and source.incr("permanent").ttl_s is None
    with source.pipeline() as pipe:
        pipe.put("pipe/put", 1, ttl_s=3600)
        pipe.incr("pipe/incr", ttl_s=3600)
    source.transact(lambda tx: tx.put("tx", 1, ttl_s=3600))
    assert times(source) == {**dict.fromkeys(["put", "incr", "pipe/put", "pipe/incr", "tx"], HOUR), "permanent": None}
    assert source.history(key="put").changes[-1].ttl_s == HOUR
    for wrong in (0, "5", object(), float("inf")):
        with pytest.raises(library.BadRequest, match=r"`ttl_s` (is|must be)"):
            source.put("wrong", 1, ttl_s=wrong)


def test_a_ttl_can_be_set_and_read_over_http(source):
    url = f"http://{source.servers[0]}/kv/k"
    urllib.request.urlopen(urllib.request.Request(f"{url}?ttl=3600", b"1", method="PUT")).close()
    with urllib.request.urlopen(url) as response:
        assert float(response.headers["X-Ddb-Ttl"]) == HOUR
    urllib.request.urlopen(urllib.request.Request(url, b"1", method="PUT")).close()
    with urllib.request.urlopen(url) as response:
        assert "X-Ddb-Ttl" not in response.headers


def test_the_command_line_sets_ttls_and_shows_that_a_key_expired(source):
    server = source.servers[0]
    ddb(server, "put", KEY, "1", "--ttl", "1h")
    ddb(server, "incr", "incr", "--ttl", "3600")
    ddb(server, "txn", '{"then":[{"op":"put","key":"txn","value":1,"ttl":3600}]}')
    assert times(source) == dict.fromkeys([KEY, "incr", "txn"], HOUR)
    assert json.loads(ddb(server, "get", KEY, "--json").stdout)["ttl"] == HOUR
    rev = source.put("short", 1, ttl_s=0.01).rev
    watch = ("watch", "--key", "short", "--from", str(rev + 1), "--limit", "1")
    assert ddb(server, *watch).stdout.endswith("\tdelete\tshort\t(expired)\n")
    assert json.loads(ddb(server, *watch, "--json").stdout)["reason"] == "expired"
    assert ddb(server, "history", "short").stdout.endswith("(expired)\n")


def test_export_and_import_preserve_ttls(source, target, tmp_path):
    source.put(KEY, 1, ttl_s=3600)
    source.put("permanent", 1)
    file = tmp_path / "all.jsonl"
    assert ddb(source.servers[0], "export", str(file)).returncode == 0
    assert ddb(target.servers[0], "import", str(file), "--quiet").stderr == ""
    assert times(target) == {KEY: HOUR, "permanent": None}

    foreign = ddb(target.servers[0], "import", "-", stdin=b'{"key":"redis","value":1,"ttl":-1}\n')
    assert "left out" in foreign.stderr and target.get("redis").ttl_s is None


def test_a_mirror_copies_the_ttl_even_if_the_value_is_unchanged(source, target):
    source.put(KEY, 1, ttl_s=3600)
    source.put("other", 1)
    target.put(KEY, 1)
    target.put("other", 1, ttl_s=3600)
    mirror = (source.servers[0], "mirror", target.servers[0], "--once", "--force")
    assert ddb(*mirror).returncode == 0 and times(target) == {KEY: HOUR, "other": None}
    source.put(KEY, 1)
    source.put("other", 1, ttl_s=3600)
    assert ddb(*mirror).returncode == 0 and times(target) == {KEY: None, "other": HOUR}


@pytest.mark.slow
def test_a_key_restored_from_a_backup_keeps_its_remaining_ttl(cluster, tmp_path):
    one = cluster(1, registry=False)
    (node,) = one.nodes
    with one.client() as db:
        db.put(KEY, 1, ttl_s=3600)
        db.put("short", 1, ttl_s=2)
    assert ddb(node.address, "backup", str(tmp_path / "backup.db")).returncode == 0
    node.kill()
    node.wipe()
    assert run("ddb.tools.cli.main", "restore", tmp_path / "backup.db", "--data-dir", node.directory).returncode == 0
    node.start()
    with one.client(timeout_s=30) as db:
        wait(lambda: times(db) == {KEY: HOUR}, 30, "only the key with the long time is left")
