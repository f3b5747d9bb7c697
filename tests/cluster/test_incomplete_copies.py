"""Real nodes on copies of their directories that lack writes. tests/engine/test_outdated_copy.py has the rules."""

from __future__ import annotations

import shutil
import subprocess

import pytest

from tests.support import releases
from tests.support.alone import node_alone
from tests.support.copies import TRANSIENT, bring_back
from tests.support.harness import Cluster, wait

VALUE = ['"\\😀', 10**30]


def put(node, *keys):
    for key in keys:
        wait(lambda key=key: node.ask(op="put", key=key, value=VALUE)["ok"])


def keys_of(node):
    wait(lambda: node.ask(op="ready")["ok"])
    return {item["key"] for item in node.ask(op="scan")["items"] if item["value"] == VALUE}


def copy_of(node):
    node.stop_signal()
    copy = shutil.copytree(node.directory, node.directory.with_name(f"copy-{node.name}"), ignore=TRANSIENT)
    node.cont()
    return copy


@pytest.mark.parametrize("accident", ["copied while its node was running", "has lost its end"])
def test_a_lone_node_refuses_to_start_until_the_loss_is_accepted(tmp_path, accident):
    with node_alone(tmp_path) as node:
        put(node, "before")
        copy = copy_of(node)
        put(node, "after")
        node.term()
        if "copied" in accident:
            bring_back(node, copy)
        else:
            file = node.directory / "log/00000001.log"
            file.write_bytes(file.read_bytes().rpartition(b"after")[0])
        for _ in range(2):
            node.spawn()
            assert node.wait_ended() == 1 and accident in node.log and "--accept-outdated" in node.log
            assert "became the leader" not in node.log and "leads term" not in node.log
        for node.flags in ["--accept-outdated"], []:
            node.restart()
            assert keys_of(node) == {"before"}


@pytest.mark.slow
@pytest.mark.parametrize("others", [None, releases.PREVIOUS])
def test_a_member_recovers_from_the_others_even_if_they_have_restarted(tmp_path, others):
    with Cluster(tmp_path, 3) as cluster:
        n1, *rest = cluster.nodes
        put(n1, "before")
        id, copy = n1.status()["id"], copy_of(n1)
        put(n1, "after")
        cluster.wait_equal()
        for node in cluster.nodes:
            node.kill()
        bring_back(n1, copy)
        for node in rest if others else ():
            releases.install(others, node)
        for node in cluster.nodes:
            node.start()
        wait(lambda: n1.status()["id"] != id)
        assert keys_of(n1) == {"before", "after"}


@pytest.mark.slow
def test_a_cluster_on_copies_waits_for_the_operator(tmp_path):
    with Cluster(tmp_path, 3, tuned={"ddb.cluster.incarnations.REFUSED_TIMEOUT_S": 3}) as cluster:
        put(cluster.leader(), "before")
        cluster.wait_equal()
        copies = [copy_of(node) for node in cluster.nodes]
        put(cluster.leader(), "after")
        for node, copy in zip(cluster.nodes, copies, strict=True):
            node.term()
            bring_back(node, copy)
        for node in cluster.nodes:
            node.start()
            assert "data is outdated" in node.ask(op="status")["message"]
        for node in cluster.nodes:
            assert node.wait_ended() == 1 and "--accept-outdated" in node.log and "running for leader" not in node.log
        for node in cluster.nodes:
            node.flags.append("--accept-outdated")
            node.start()
        assert keys_of(cluster.leader()) == {"before"}


@pytest.mark.slow
def test_a_moved_cluster_gets_all_its_writes_back_with_the_printed_commands(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        put(cluster.leader(), "before")
        copies = [copy_of(node) for node in cluster.nodes]
        put(cluster.leader(), "after")
        cluster.wait_equal()
        for node in cluster.nodes:
            node.stop_signal()
            shutil.rmtree(node.directory)
        for node in cluster.nodes:
            node.cont()
        assert [node.wait_ended() for node in cluster.nodes] == [1, 1, 1]
        for node, node.directory in zip(cluster.nodes, copies, strict=True):
            node.start()
            wait(lambda node=node: "the node saved its data in" in node.log)
            node.term()
            subprocess.run(["sh", "-c", node.log.rpartition("stop the node and run `")[2].split("`")[0]], check=True)
        for node in cluster.nodes:
            node.start()
        assert keys_of(cluster.leader()) == {"before", "after"}


@pytest.mark.slow
def test_a_copy_that_replaces_only_the_changed_files_of_a_crashed_node_is_refused(tmp_path):
    """As rsync does."""
    with node_alone(tmp_path) as node:
        copy = copy_of(node)

        def differs(path):
            return int(path.stat().st_mtime) != int((node.directory / path.relative_to(copy)).stat().st_mtime)

        wait(lambda: put(node, "after") or differs(copy / "running"))
        node.kill()
        for path in [path for path in copy.rglob("*") if path.is_file() and differs(path)]:
            path.replace(node.directory / path.relative_to(copy))
        node.spawn()
        assert node.wait_ended() == 1 and "was copied while its node was running" in node.log


@pytest.mark.slow
def test_a_record_ends_when_the_previous_release_runs(tmp_path):
    with node_alone(tmp_path) as node:
        put(node, "new")
        node.kill()
        old = type(node)(node.name, node.directory)
        releases.install(releases.PREVIOUS, old)
        old.start()
        try:
            put(old, "old")
        finally:
            old.term()
        shutil.move(node.directory, tmp_path / "elsewhere")
        shutil.copytree(tmp_path / "elsewhere", node.directory, ignore=TRANSIENT)
        node.start()
        assert keys_of(node) == {"new", "old"}
