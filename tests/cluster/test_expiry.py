"""Keys that expire, with real processes: every way to set and read the time, copies of the data, and older nodes."""

import json
import time
import urllib.request

import pytest

import ddb as library
from tests.support import releases
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb, run
from tests.support.upgrading import agreed, replace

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


@pytest.mark.slow
@pytest.mark.parametrize("release", ["4.0.0", "5.0.0", "5.1.0"])
def test_the_client_refuses_to_send_a_ttl_to_a_node_too_old_to_support_it(cluster, release):
    one = cluster(1, start=False)
    releases.install(release, *one.servers)
    one.start()
    put = {"op": "put", "key": "k", "value": 1, "ttl": 60}
    with one.client(exactly_once=True) as db:
        for write in (put, {**put, "op": "incr"}, {"op": "batch", "ops": [put]}, {"op": "txn", "else": [put]}):
            with pytest.raises(library.BadRequest, match=r"too old .* run `ddb upgrade`") as raised:
                db.call(write)
            assert raised.value.definite
        assert db.count() == 0 and db.put("k", 1)


@pytest.mark.slow
def test_ttls_are_refused_until_ddb_upgrade_so_rollback_remains_possible(cluster):
    three = cluster(3, start=False)
    releases.install("5.1.0", *three.nodes)
    three.start()
    put = {"op": "put", "key": KEY, "value": 1, "ttl": 3600}
    follower = three.followers()[0]
    replace(None, follower)
    three.wait_ready()
    assert follower.ask(**put)["error"] == "bad_request"

    replace(None, *three.nodes)
    three.wait_ready()
    for node in three.nodes:
        assert "requires running `ddb upgrade`" in node.ask(**put)["message"]
        assert node.ask(op="put", key="plain", value=1)["ok"] and node.ask(op="snapshot")["ok"]
    for release in ("5.1.0", None):
        replace(release, follower)
        three.wait_ready()
        assert [item["key"] for item in follower.ask(op="scan")["items"]] == ["plain"]

    assert ddb(three.addresses, "upgrade").returncode == 0
    assert follower.ask(**put)["ok"] and follower.ask(op="get", key=KEY)["ttl"] == HOUR
    agreed(three)


@pytest.mark.slow
def test_an_upgraded_leader_expires_keys_for_5_2_0_followers_and_can_be_rolled_back(cluster):
    three = cluster(3, start=False)
    releases.install("5.2.0", *three.nodes)
    three.start()
    new, old, _ = three.nodes
    replace(None, new)
    wait(lambda: ddb(new.address, "transfer", new.name).returncode == 0, 30, "the transfer")
    for _ in range(10):
        assert old.ask(30, op="incr", key=KEY, ttl=0.001)["value"] == 1
        time.sleep(0.003)  # the window is over, but the leader looks for such keys only ten times a second
    assert "\nddb_expiry_lag_seconds " in new.ask(30, op="metrics")["text"]
    wait(lambda: old.ask(30, op="count")["count"] == 0, 30, "the last window has ended")
    assert new.ask(30, op="put", key=KEY, value=1, ttl=3600)["ok"]
    rev = new.ask(30, op="delete", key=KEY)["rev"]
    assert new.ask(30, op="snapshot")["ok"]
    agreed(three)

    replace("5.2.0", new)
    agreed(three)
    (change,) = new.ask(30, op="history", previous=True, **{"from": rev})["changes"]
    assert change["previous"]["ttl"] == HOUR and "leased" not in change["previous"]
