"""`ddb status` tells the truth about real processes whose disks stall or go back in time."""

from __future__ import annotations

import json
import re
import shutil

import pytest

from tests.support.copies import TRANSIENT, bring_back
from tests.support.faulting import FailingDisk, shim
from tests.support.harness import Cluster, wait
from tests.support.processes import ddb, run

__all__ = ["shim"]


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_spare_replaces_a_voter_with_a_hung_disk_and_status_reports_the_disk(shim, tmp_path, role) -> None:
    cluster = Cluster(tmp_path, 3)
    hung = cluster.nodes[0]
    disk = FailingDisk(hung, shim)
    with cluster:
        cluster.new_node().start()
        others, leader = cluster.nodes[1:], hung if role == "leader" else cluster.nodes[1]
        cluster.wait_ready()
        wait(lambda: leader.ask(op="transfer", to=leader.name)["ok"] and cluster.leader() is leader)
        disk.order("sync /log/ delay_ms 600000")

        def is_replaced() -> bool:
            others[0].ask(op="put", key="k", value=1, timeout=1)
            members = others[0].status()["members"]
            return sorted(m["name"] for m in members if m["role"] == "voter") == [node.name for node in others]

        wait(is_replaced, 25.0, "the spare votes")  # sooner than a silent voter would be replaced
        named = f"The disk on {hung.name} has stalled"
        row = re.compile(rf"^{hung.name} +\w+, disk stalled ", re.MULTILINE)
        wait(lambda: row.search((shown := ddb(others[0].address, "status")).stdout) and named in shown.stderr, 20.0)
        wait(lambda: named in ddb(others[0].address, "doctor").stdout, 20.0)
        if role == "leader":
            assert hung.ask(op="put", key="k", value=2)["error"] == "shutting_down", "clients go elsewhere at once"


@pytest.mark.slow
def test_writes_lost_by_restoring_an_old_copy_are_reported_and_recoverable(tmp_path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        a, b, c = cluster.nodes
        c.kill()
        b.term()
        shutil.copytree(b.directory, tmp_path / "copy", ignore=TRANSIENT)
        b.start()
        last = [wait(lambda n=n: a.ask(op="put", key=f'lost "{n}" 😀', value=n).get("rev")) for n in range(3)][-1]
        a.kill()
        b.kill()
        bring_back(b, tmp_path / "copy")
        b.start()
        c.start()
        wait(lambda: c.ask(op="count")["ok"], 20.0)
        a.start()
        (warning,) = wait(lambda: [w for w in a.status()["warnings"] if "may be lost" in w], 30.0, "it warns")
        assert int(re.search(r"without revisions \d+ to (\d+), which n1 had", warning)[1]) >= last
        wait(lambda: a.status()["role"] != "learner" and cluster.leader().status()["survives"] == 1, 30.0, "it heals")
        wait(lambda: warning in ddb(c.address, "status").stderr, 20.0)

        (folder,) = a.directory.glob("set-aside-*")
        assert sum(path.read_bytes().count(b'["put","lost ') for path in folder.glob("log/*.log")) >= 3
        old = cluster.new_node("old")
        shutil.move(folder, old.directory)
        assert warning not in a.status()["warnings"]
        assert run("ddb.tools.cli.main", "recover", "--data-dir", old.directory, "--yes").returncode == 0
        old.registry = None
        old.start()
        assert json.loads(ddb(old.socket, "get", 'lost "2" 😀').stdout) == 2
