"""The files that each release wrote open whole: data directories, exports, backups and credentials (fixtures.py)."""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import Any

import pytest

import ddb
from ddb.protocol.grammar import LEVEL_MIN
from tests.compatibility import queue_data, recipe_data, typed_data
from tests.compatibility.fixtures import DATA, DAY_S, answer, ask_front, front_of, unpack
from tests.compatibility.recipe_data import NAME, Diary
from tests.support import processes
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.proving import few
from tests.support.releases import RELEASES, since

WITH_CREDENTIALS = since("5.0.0")
WITH_RECIPES = since("5.1.0")
WITH_TYPES = since("5.2.0")
WITH_ATTEMPTS = since("5.3.0")
WITH_REPAIRS = since("5.4.0")
WITH_VERSIONS = since("5.8.0")


def cluster_on(directory: Path) -> Cluster:
    """The cluster whose data directories are in `directory`."""
    return Cluster(directory, 3, secure=(directory / "registry" / "authority.pem").exists(), expect=None)


def recorded(answers: dict[str, Any], op: str) -> dict[str, Any]:
    return next(reply for request, reply in answers["replies"] if request["op"] == op)


def assert_same_answers(node: NodeServer, answers: dict[str, Any]) -> None:
    """Reads first, because a repeated write of a session takes a revision."""
    for request, reply in sorted(answers["replies"], key=lambda pair: "client" in pair[0]):
        today = answer(node, request)
        # A node that replays the old log learns from it who made each change. Releases before 5.2.0 did not tell that.
        if answers["statuses"]["n1"]["version"] not in WITH_TYPES:
            for change in today.get("changes", ()):
                change.pop("user", None)
        # The time that a replaced value has left runs with the time of day, so it shrinks as these files grow older.
        # It does not if 5.2.0 has checkpointed the value.
        for change, then in zip(today.get("changes", ()), reply.get("changes", ()), strict=True):
            if ttl_s := (then.get("previous") or {}).get("ttl"):
                age_s = max(time.time() - then["at"] / 1000, 0)
                assert ttl_s - age_s - DAY_S <= change["previous"]["ttl"] <= ttl_s
                change["previous"]["ttl"] = ttl_s
        assert {name: today.get(name) for name in reply} == reply, (node.name, request)


def assert_new_cluster_has_the_keys(release: str, node: NodeServer, answers: dict[str, Any]) -> None:
    """From level 5 on, a restore or a recovery sets the counters of the queues to its own revision."""
    today, then = answer(node, {"op": "scan"}), recorded(answers, "scan")
    for item, old in zip(today["items"], then["items"], strict=True):
        if release in WITH_REPAIRS and re.fullmatch("ddb/queue/[^/]+/tickets", old["key"]):
            assert item["rev"] > answers["statuses"]["n1"]["log"]["last"]
            old.update(value=item["rev"], rev=item["rev"], version=old["version"] + 1)
    assert today == then


def assert_object_and_queue_go_on(db: ddb.Client, first_items: list[Any]) -> None:
    """`db` has what recipe_data.py left behind, apart from what it held."""
    diary = db.replicated(NAME, Diary)
    assert diary.read() == Diary(recipe_data.entries())
    assert diary.call(Diary.add, "today") == recipe_data.CALLS + 1
    items = [*first_items, *recipe_data.VALUES]
    assert [db.queue(NAME).get(30) for _ in items] == items
    assert db.counter(NAME).incr() == 10**30 + 1


def assert_types_jobs_and_times_go_on(db: ddb.Client) -> None:
    """`db` has what typed_data.py left behind, and the keys that expire."""
    shelf, expected = db.replicated(typed_data.NAME, typed_data.Shelf), typed_data.Shelf()
    for thing in typed_data.things():
        expected.add(thing)
    assert shelf.read() == expected
    assert shelf.call(typed_data.Shelf.add, {"today"}) == typed_data.CALLS + 1
    for result in ("ok", "failed", "interrupted", "running"):
        assert not db.once(typed_data.NAME + result, list, every_s=typed_data.EVERY_S)
    for result, is_retried in (("ok", False), ("failed", False), ("interrupted", True)):
        assert db.once(typed_data.NAME + result, list, every_s=typed_data.EVERY_S, retry=True) == is_retried
    assert round(db.get("a/expiring").ttl_s / DAY_S) == 200 and db.get("a/permanent").ttl_s is None


def assert_items_keep_their_states(db: ddb.Client) -> None:
    """`db` has what queue_data.py left behind."""
    queue = db.queue(queue_data.NAME)
    failed = [(item.number, item.attempts, item.error) for item in queue.failed()]
    assert failed == [(queue_data.FAILED, 1, f"OSError: {queue_data.NAME}")]
    assert queue.drop(queue_data.RUNNING)
    for number, attempt in ((queue_data.TRIED, 2), (queue_data.ENQUEUED, 1)):
        with queue.take(0, 600) as task:
            assert (task.number, task.value, task.attempt) == (number, [number, queue_data.VALUE], attempt)
    for number in (queue_data.BACKING_OFF, queue_data.FAILED):
        assert queue.retry(number) and queue.get(0) == [number, queue_data.VALUE]
    assert queue.drop(queue_data.DELAYED) and queue.size() == 0
    assert queue.put("today") == queue_data.ENQUEUED + 1


def test_every_release_has_a_data_fixture() -> None:
    assert {path.stem for path in DATA.iterdir()} == RELEASES.keys()


@pytest.mark.parametrize("release", few(RELEASES))
def test_a_cluster_started_on_old_release_data_keeps_its_keys_history_leases_sessions_and_members(
    release: str, tmp_path: Path
) -> None:
    answers = unpack(release, tmp_path)
    with cluster_on(tmp_path) as cluster:
        cluster.wait_equal()
        for node in cluster.nodes:
            before, now = answers["statuses"][node.name], node.status()
            for field in ("id", "cluster", "keys", "sessions"):  # the leases are compared one by one below
                assert now[field] == before[field], (node.name, field)
            assert now["level"] == LEVEL_MIN
            assert [(m["id"], m["role"]) for m in now["members"]] == [(m["id"], m["role"]) for m in before["members"]]
            assert now["term"] > before["term"]
            assert now["snapshot"] == before["snapshot"], "no node needed the data of another"
        assert cluster.registry and cluster.registry.ask(op="status")["cluster"] == before["cluster"]
        for node in cluster.nodes:
            assert_same_answers(node, answers)

        newcomer = cluster.new_node()
        newcomer.start()
        cluster.wait_ready()
        assert_same_answers(newcomer, answers)

        written = cluster.leader().ask(op="incr", key="c/counter")
        assert (written["value"], written["version"]) == (2, 2)
        assert written["rev"] > before["log"]["last"]


@pytest.mark.slow
@pytest.mark.parametrize("release", few(RELEASES))
def test_replaying_old_log_entries_gives_the_original_digest(release: str, tmp_path: Path) -> None:
    answers = unpack(release, tmp_path)
    if release in WITH_RECIPES:
        written = b"".join(path.read_bytes() for path in (tmp_path / "n3" / "log").iterdir())
        for entry in (b'["level",2,["once",', b'["level",2,["put",', b'["lease_time",'):
            assert entry in written, entry
    if release in WITH_TYPES:
        assert b'["timed",' in written and b'["expire",' in written
        assert re.search(rb'\["once",\d+,\d+,\[\d', written), "a write that follows another"
    if release in WITH_ATTEMPTS:
        assert b'["queue_take",' in written and b'["queue_give_back",' in written
    if release in WITH_REPAIRS:
        assert b'["queue_promote",' in written and b'["queue_retry_all",' in written
    cluster = cluster_on(tmp_path)
    for node in cluster.nodes:
        node.module = "tests.support.without_logged_time"
    with cluster:
        for node in cluster.nodes:
            before = answers["statuses"][node.name]
            wait(lambda node=node, before=before: node.status(10)["log"]["applied"] > before["log"]["last"], 30)
            assert node.status(10)["digest"] == before["digest"], node.name


@pytest.mark.slow
@pytest.mark.parametrize("release", WITH_VERSIONS)
def test_the_versions_in_an_old_snapshot_outlast_its_history(release: str, tmp_path: Path) -> None:
    unpack(release, tmp_path)
    with Cluster(tmp_path, 3, secure=True, expect=None, retain=10, keep_versions_for=10**9) as cluster:
        db = cluster.client(timeout_s=30)
        n1 = cluster.nodes[0]  # its snapshot covers "a/", so it can't take these versions from the log

        def values(**options: Any) -> list[Any]:
            return [change["value"] for change in n1.ask(10.0, op="history", key="a/changed", **options)["changes"]]

        wait(lambda: db.incr("traffic") and not values(), 30, "the history moves on")
        assert values(versions=True) == ["first", "C:\\temp\\new"]


@pytest.mark.parametrize("release", few(RELEASES))
def test_a_cluster_can_be_recovered_from_one_data_directory_of_each_release(release: str, tmp_path: Path) -> None:
    answers = unpack(release, tmp_path)
    done = processes.run("ddb.tools.cli.main", "recover", "--data-dir", tmp_path / "n1", "--yes")
    assert done.returncode == 0, done.stderr
    cluster = Cluster(tmp_path, 1, registry=False)
    cluster.nodes[0].is_secured = release in WITH_CREDENTIALS
    with cluster:
        assert_new_cluster_has_the_keys(release, cluster.nodes[0], answers)


@pytest.mark.parametrize("release", few(RELEASES))
def test_an_export_is_imported(release: str, tmp_path: Path) -> None:
    answers = unpack(release, tmp_path)
    (tmp_path / "empty").mkdir()
    with Cluster(tmp_path / "empty", 1, registry=False) as cluster:
        done = processes.ddb(cluster.addresses, "import", str(tmp_path / "export.jsonl"))
        assert done.returncode == 0, done.stderr
        imported = cluster.nodes[0].ask(op="scan")["items"]
        if release in WITH_RECIPES:
            db = cluster.client(timeout_s=30)
            assert_object_and_queue_go_on(db, ["urgent", "claimed"])
            assert db.lock(NAME).acquire(30) and db.barrier(NAME).wait(30), "an export leaves out what programs hold"
        if release in WITH_TYPES:
            assert_types_jobs_and_times_go_on(db)
        if release in WITH_ATTEMPTS:
            assert_items_keep_their_states(db)

    def ordinary(items: list[dict[str, Any]]) -> list[tuple[str, Any]]:
        return [(item["key"], item["value"]) for item in items if not item["key"].startswith(("ddb/", "consul/alive/"))]

    assert ordinary(imported) == ordinary(recorded(answers, "scan")["items"])


@pytest.mark.parametrize("release", few(WITH_CREDENTIALS))
def test_a_backup_is_restored(release: str, tmp_path: Path) -> None:
    answers = unpack(release, tmp_path)
    (tmp_path / "restored").mkdir()
    cluster = Cluster(tmp_path / "restored", 1, registry=False)
    (node,) = cluster.nodes
    node.is_secured = True  # it has no certificate, so it serves only its socket
    done = processes.run("ddb.tools.cli.main", "restore", tmp_path / "backup.db", "--data-dir", node.directory)
    assert done.returncode == 0, done.stderr
    with cluster:
        assert_new_cluster_has_the_keys(release, node, answers)
        assert answer(node, {"op": "lease_list"}) == recorded(answers, "lease_list")


@pytest.mark.slow
@pytest.mark.parametrize("release", few(WITH_CREDENTIALS))
def test_credentials_keep_their_rights(release: str, tmp_path: Path) -> None:
    unpack(release, tmp_path)
    with cluster_on(tmp_path) as cluster:
        wait(lambda: cluster.nodes[0].ask(op="ready")["ok"], what="the log is applied")
        app = cluster.client(credentials=tmp_path / "app.ddb")
        assert app["a/changed"] == "C:\\temp\\new"
        assert app.put("app/1", 1).version == 1
        with pytest.raises(ddb.Forbidden):
            app.put("a/changed", 1)
        assert cluster.client(credentials=tmp_path / "registry" / "admin.ddb").put("a/changed", 1).version == 3


@pytest.mark.slow
@pytest.mark.parametrize("release", few(WITH_RECIPES))
def test_recipes_replicated_objects_and_the_consul_gateway_work_on_old_release_data(
    release: str, tmp_path: Path
) -> None:
    answers = unpack(release, tmp_path)
    with cluster_on(tmp_path) as cluster:
        db = cluster.client(timeout_s=30)
        if release in WITH_REPAIRS:
            (failed,) = db.queue(queue_data.NAME).failed()
            assert "in fail" in failed.traceback
        assert_object_and_queue_go_on(db, ["urgent"])
        if release in WITH_TYPES:
            assert_types_jobs_and_times_go_on(db)
        if release in WITH_ATTEMPTS:
            assert_items_keep_their_states(db)
        assert not db.lock(NAME).acquire(0) and not db.write_lock(NAME).acquire(0)
        assert db.semaphore(NAME, 2, 60).acquire(30) and not db.semaphore(NAME, 2).acquire(0)
        assert not db.barrier(NAME).wait(0)
        assert db.election(NAME).leader().value == "holder"
        assert db.party(NAME).members() == ["holder"]
        with front_of(cluster) as front:
            assert {target: ask_front(front, "GET", target) for target in answers["consul"]} == answers["consul"]
