"""The versions of keys outlast heavy traffic, restarts, new members, backups and a rollback."""

import json
import re
import sqlite3
from collections import Counter
from contextlib import closing

import pytest

from ddb import Forbidden
from tests.support import processes, releases, upgrading
from tests.support.changes import both, delete, put
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb
from tests.support.timeouts import HANG_S

pytestmark = pytest.mark.slow

EDITS = ["3.9", 'a "\\ 🦉', "3.11", "3.12"]


def versions(node, key):
    reply = node.ask(op="history", key=key, versions=True)
    return [change.get("value") for change in reply["changes"]]


def stored(node):
    with closing(sqlite3.connect(node.directory / "state.db")) as connection:
        return connection.execute("SELECT count(*) FROM versions").fetchone()[0]


def traffic(db, writes):
    """Counters, queue items, locks, new keys and a hot key, each write a revision of its own."""
    queue = db.queue("jobs")
    for step in range(writes // 1000):
        with db.lock(f"lock-{step}"), db.pipeline(timeout_s=HANG_S) as pipeline:
            for number in range(330):
                pipeline.incr(f"count/{number}")
                pipeline.put(f"new/{step}/{number}", "x" * 100)
                pipeline.put("config/hot", number)
        for _ in range(3):
            queue.put("job")
            with queue.take():
                pass


@pytest.mark.parametrize("writes", [3000, pytest.param(200_000, marks=pytest.mark.release)])
def test_yesterdays_settings_can_be_seen_and_restored(tmp_path, writes):
    with Cluster(tmp_path, 3, secure=True, retain=writes // 10) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        admin = cluster.registry.directory / "admin.ddb"

        def run(*words, credentials=admin):
            done = ddb(cluster.addresses, "--credentials", str(credentials), "--timeout", str(HANG_S), *map(str, words))
            assert done.returncode == 0, done.stderr
            return done.stdout

        ada = tmp_path / "ada.ddb"
        run("user", "add", "ada", "--allow", "config/:rw", "--file", ada)
        revs = [int(run("put", "config/python", value, "-o", "raw", credentials=ada)) for value in EDITS]
        city = db.put("config/city", "Oslo").rev
        run("del", "config/city", credentials=ada)
        before = {key: run("history", key) for key in ("config/python", "config/city")}
        assert before["config/python"].count("ada") == 4

        traffic(db, writes)
        for node in cluster.nodes:
            node.kill()
        cluster.start_nodes()
        cluster.wait_ready()
        for node in cluster.nodes:
            assert not json.loads(run("history", "config/python", "--json", "--server", node.address))["changes"]
            for key, listing in before.items():
                assert run("history", key, "--server", node.address, credentials=ada) == listing
        with pytest.raises(Forbidden):
            cluster.client(credentials=ada).history(key="count/1", versions=True)

        run("revert", "config/python", "--to", revs[1], credentials=ada)
        run("revert", "config/city", "--to", city, credentials=ada)
        assert (db.get("config/python").value, db.get("config/city").value) == (EDITS[1], "Oslo")


def test_a_new_member_and_a_backup_get_the_versions(tmp_path):
    with Cluster(tmp_path / "old", 1, retain=0) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        for value in EDITS:
            db.put("k", value)
        assert ddb(cluster.addresses, "backup", str(tmp_path / "backup.db")).returncode == 0
        new = cluster.new_node()
        new.start()
        cluster.wait_equal()
        assert "installed the snapshot" in new.log and versions(new, "k") == EDITS

    cluster = Cluster(tmp_path / "new", 1, registry=False, retain=0)
    (node,) = cluster.nodes
    assert processes.run("ddb", "restore", tmp_path / "backup.db", "--data-dir", node.directory).returncode == 0
    with cluster:
        db = cluster.client(timeout_s=HANG_S)
        db.put("k", "later")
        db.snapshot()
        assert versions(node, "k") == [*EDITS, "later"]

        node.flags += ["--keep-versions-for", "0"]
        node.restart()
        wait(lambda: stored(node) == 0, what="the node has deleted its versions, without any write")


def test_a_lone_node_keeps_its_data_if_its_versions_are_destroyed(tmp_path):
    with Cluster(tmp_path, 1, registry=False, retain=0) as cluster:
        (node,) = cluster.nodes
        db = cluster.client(timeout_s=HANG_S)
        db.put("k", 1)
        db.snapshot()
        assert node.term() == 0
        with closing(sqlite3.connect(node.directory / "state.db")) as connection:
            ((page,),) = connection.execute("SELECT rootpage FROM sqlite_master WHERE name = 'versions'")
        with (node.directory / "state.db").open("r+b") as file:
            file.seek((page - 1) * 4096)
            file.write(bytes(4096))
        node.start()
        assert db.get("k").value == 1
        wait(lambda: "are damaged. Dropping them" in node.log)
        db.snapshot()
        node.restart()
        assert db.get("k").value == 1


def test_a_value_from_a_release_without_versions_can_be_restored(tmp_path):
    cluster = Cluster(tmp_path, 1, retain=0)
    (node,) = cluster.nodes
    releases.install("5.7.0", node)
    with cluster:
        old = node.ask(op="put", key="k", value="before")["rev"]
        assert node.ask(op="snapshot")["ok"]
        upgrading.replace(None, node)
        db = cluster.client(timeout_s=HANG_S)
        db.put("k", "upgraded")
        db.snapshot()
        assert versions(node, "k") == ["upgraded"]
        listed = ddb(cluster.addresses, "history", "k")
        assert listed.stdout.count("(not kept)") == 1 and "changes may be missing" in listed.stderr
        assert ddb(cluster.addresses, "revert", "k", "--to", str(old)).returncode == 0
        assert db.get("k").value == "before"


def test_an_undo_refuses_the_versions_of_the_previous_release_but_a_revert_uses_them(tmp_path):
    cluster = Cluster(tmp_path, 1, retain=0)
    (node,) = cluster.nodes
    releases.install(releases.PREVIOUS, node)
    with cluster:
        good, bad = (str(node.ask(op="put", key="a/k", value=value)["rev"]) for value in ("right", "wrong"))
        assert node.ask(op="snapshot")["ok"]
        for _ in ("before the upgrade", "after it"):
            refused = ddb(node.address, "undo", bad, "--prefix", "a/", "--yes")
            assert refused.returncode == 4 and "a release before 6.0" in refused.stderr
            upgrading.replace(None, node)
            cluster.wait_ready()
        assert ddb(node.address, "revert", "--prefix", "a/", "--to", good, "--yes").returncode == 0
        assert node.ask(op="get", key="a/k")["value"] == "right"


def test_default_settings_keep_the_versions_of_a_large_import_beside_other_writes(tmp_path):
    def import_all(value):
        file = tmp_path / "tenants.json"
        file.write_text(json.dumps({f"tenant/{n}": value * 1000 for n in range(5000)}))
        return ddb(cluster.addresses, "import", str(file)).stderr

    with Cluster(tmp_path, 1, registry=False) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        import_all("r")
        revisions = re.search("undo ([0-9,-]+) --prefix tenant/", import_all("w"))[1]
        db.put("tenant/7", "edited")
        for first in range(0, 25_000, 500):
            with db.pipeline() as pipeline:
                for number in range(first, first + 500):
                    pipeline.put(f"log/{number}", number)
        db.snapshot()
        assert db.status()["history"]["oldest"] > db.get("tenant/7").rev
        assert (
            ddb(cluster.addresses, "undo", revisions, "--prefix", "tenant/", "--skip-changed", "--yes").returncode == 0
        )
        assert Counter(db.values(prefix="tenant/")) == {"r" * 1000: 4999, "edited": 1}


def test_after_a_gap_in_its_versions_the_other_members_prove_what_one_cannot(tmp_path):
    with Cluster(tmp_path, 3, retain=0) as cluster:
        db = cluster.client(timeout_s=HANG_S)
        node = cluster.followers()[0]
        db.put("config/timed", "permanent")
        db.put("config/timed", "temporary", ttl_s=3600)
        db.put("config/gone", EDITS[1])
        good = db.put("config/python", "3.11").rev
        cluster.wait_equal()
        db.snapshot(at=node.address)

        upgrading.replace(releases.PREVIOUS, node)
        cluster.wait_ready()
        assert versions(node, "config/timed") == ["permanent"]
        assert ddb(node.address, "get", "config/gone", "--rev", str(good), "--no-discover").stdout == f"{EDITS[1]}\n"
        node.flags += ["--keep-versions-for", "0"]
        node.restart()
        db.call(both(put("config/python", "2.7"), delete("config/gone"), put("config/added")))
        cluster.wait_equal()
        db.snapshot(at=node.address)
        del node.flags[-2:]
        upgrading.replace(None, node)
        cluster.wait_ready()

        revert = ["revert", "--prefix", "config/", "--to", str(good), "--yes"]
        alone = ddb(node.address, *revert, "--no-discover")
        assert alone.returncode == 4 and "'config/added', 'config/python'" in alone.stderr
        assert "deleted keys may be missing" in alone.stderr
        assert ddb(node.address, "get", "config/python", "--rev", str(good), "--no-discover").returncode == 1
        assert ddb(node.address, "get", "config/python", "--rev", str(good)).stdout == "3.11\n"
        assert "3.11" in ddb(node.address, "history", "config/python").stdout
        assert ddb(node.address, *revert).returncode == 0
        expected = {"config/gone": EDITS[1], "config/python": "3.11", "config/timed": "temporary"}
        assert dict(db.items(prefix="config/")) == expected
        upgrading.agreed(cluster)
