"""`ddb doctor` finds each fault that is planted, says what to do, and finds nothing else."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ddb.errors import Unreachable
from ddb.tools.admin import cluster_status, doctor
from ddb.tools.admin.cluster_status import View
from ddb.tools.admin.doctor import Member, findings
from ddb.tools.cli import main
from tests.support.harness import Cluster, wait

Views = list[View]
Answers = tuple[Views, list[Member]]


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("doctor"), 3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def healthy(three: Cluster) -> Answers:
    """The answers of a healthy cluster that has a backup."""
    three.wait_equal()
    wait(lambda: all(m["reached"] for node in three.nodes for m in node.status()["members"]), 10, "all are connected")
    views = cluster_status.ask_all([three.addresses.split(",")[0]])
    members = [doctor.ask(view) for view in views]
    for member in members:
        member.metrics.update(ddb_log_fsync_seconds_count=0)  # the disk here may be slow
    return views, [_with(member, backup={"at": time.time() * 1000, "rev": 1}) for member in members]


def _with(member: Member, **status: Any) -> Member:
    return replace(member, status={**member.status, **status})


def _measuring(member: Member, **metrics: float) -> Member:
    return replace(member, metrics={**member.metrics, **metrics})


def _cut_off(member: Member) -> Member:
    members = deepcopy(member.status["members"])
    next(other for other in members if other["name"] == "n3")["reached"] = False
    return _with(member, members=members)


def _slow(member: Member) -> Member:
    buckets = {name: 88.0 for name in member.metrics if name.startswith("ddb_log_fsync_seconds_bucket")}
    return _measuring(member, **buckets, ddb_log_fsync_seconds_count=100)


FAULTS: dict[str, tuple[Callable[[Member], Member], str]] = {
    "metrics": (lambda n1: replace(n1, refusal="Ask an administrator."), "unavailable. Ask an administrator."),
    "digests": (lambda n1: _with(n1, digest="00"), "The data on n1 and on n2, n3 differ"),
    "versions": (lambda n1: _with(n1, version="99.0.0"), "n1 99.0.0, n2"),
    "clocks": (lambda n1: replace(n1, ahead_s=3600.0), "The clock on n1 is 3600 s ahead"),
    "fsync": (_slow, "The disk on n1 is slow: 12 of 100"),
    "space": (lambda n1: _measuring(n1, ddb_disk_free_bytes=2.0**20), "The disk on n1 has only 1 MiB left"),
    "expiry": (lambda n1: _measuring(n1, ddb_expiry_lag_seconds=7), "n1 is 7 s behind on deleting expired keys"),
    "files": (lambda n1: _measuring(n1, ddb_data_exposed=1), "n1's data is readable by other users on its host"),
    "certificates": (lambda n1: _measuring(n1, ddb_has_certificate=1), "have no certificate: n2, n3"),
    "ports": (lambda n1: _measuring(n1, ddb_port_exposed=1), "can read and change everything"),
    "connections": (_cut_off, "n1 can't reach n3"),
}


def test_nothing_is_found_in_a_healthy_cluster(healthy: Answers) -> None:
    assert findings(*healthy) == []


@pytest.mark.parametrize("check", FAULTS)
def test_each_injected_fault_triggers_only_its_own_check(healthy: Answers, check: str) -> None:
    views, (n1, *others) = healthy
    plant, sentence = FAULTS[check]
    ((found, message),) = findings(views, [plant(n1), *others])
    assert found == check and sentence in message


@pytest.mark.parametrize(("age_s", "sentence"), [(None, "has a record of a backup"), (3 * 86400, "is 3 days old")])
def test_a_backup_must_be_there_and_recent(healthy: Answers, age_s: float | None, sentence: str) -> None:
    views, members = healthy
    last = None if age_s is None else {"at": (time.time() - age_s) * 1000, "rev": 1}
    ((found, message),) = findings(views, [_with(one, backup=last) for one in members])
    assert found == "backup" and sentence in message


def test_a_member_without_metrics_triggers_only_the_metrics_finding(healthy: Answers) -> None:
    views, (n1, *others) = healthy
    silent = replace(n1, metrics={}, refusal="Its disk is full.")
    others = [replace(_measuring(other, ddb_has_certificate=1), ahead_s=60.0) for other in others]
    assert [check for check, _ in findings(views, [silent, *others])] == ["metrics"]


def test_it_exits_with_0_if_nothing_is_wrong(
    three: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(doctor, "examine", lambda views: [])
    assert main.main(["doctor", "--server", three.addresses]) == 0
    assert "All 3 members are responding, and the cluster can survive losing 1." in capsys.readouterr().out
    assert main.main(["doctor", "--server", three.addresses, "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"ok": True, "members": 3, "survives": 1, "findings": [], "work": []}


def test_past_outages_change_neither_the_verdict_nor_the_exit_code(three, monkeypatch, capsys):
    outage = {"at": 10**12, "text": "No leader for 36 s", "details": ["n1 restarted."]}
    monkeypatch.setattr(doctor, "examine", lambda views: [])
    monkeypatch.setattr(doctor, "recent_outages", lambda views: [outage] * 5)
    assert main.main(["doctor", "--server", three.addresses]) == 0
    said = capsys.readouterr().out
    assert said.splitlines()[-1].startswith("Nothing is wrong.")
    assert said.count("No leader for 36 s") == 3 and "5 outages" in said
    assert main.main(["doctor", "--server", three.addresses, "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["ok"], report["findings"], report["outages"]) == (True, [], [outage] * 5)


def test_a_member_unreachable_only_from_this_host_is_not_reported_as_down(healthy: Answers) -> None:
    views, members = healthy
    silent = next(view for view in views if not view.leads)
    seen = [View(view.address, view.name, None, Unreachable("No.")) if view is silent else view for view in views]
    ((found, message),) = findings(seen, members)
    assert found == "quorum" and message.startswith(f"{silent.name} at {silent.address} is not responding to this host")


def test_there_is_a_planted_fault_for_each_check() -> None:
    assert {*FAULTS, "backup"} == doctor.CHECKS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["registry", "nowhere"])
def test_doctor_reports_an_error_for_a_registry_address_or_an_unreachable_server(
    three: Cluster, capsys: pytest.CaptureFixture[str], place: str
) -> None:
    registry = three.registry.address
    address, code, sentence = {
        "registry": (f"{three.nodes[0].address},{registry}", 2, f"Use --server registry={registry}"),
        "nowhere": ("127.0.0.1:1", 5, "127.0.0.1:1"),
    }[place]
    assert main.main(["doctor", "--server", address]) == code
    assert sentence in capsys.readouterr().err


def test_doctor_reports_dead_nodes_and_world_readable_files(three: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    n1, _, n3 = three.nodes
    n1.directory.chmod(0o755)
    n3.kill()
    three.wait(lambda: any(status.get("survives") == 0 for status in three.statuses().values()))
    assert main.main(["doctor", "--server", n1.address, "--json"]) == 1
    said = json.loads(capsys.readouterr().out)
    assert (said["ok"], said["survives"], said["members"]) == (False, 0, 3)
    messages = [found["message"] for found in said["findings"] if found["check"] in ("quorum", "files")]
    assert len(messages) == 3 and "n3 at" in messages[0] and "another failure" in messages[1] and "n1" in messages[2]
    three.leader().kill()
    (survivor,) = three.running

    def reached() -> list[str]:
        return [member["name"] for member in survivor.status()["members"] if member["reached"]]

    wait(lambda: reached() == [survivor.name], what="the survivor has noticed the leader's death")
    assert main.main(["doctor", "--server", survivor.address]) == 1
    assert "There is no majority" in capsys.readouterr().out


@pytest.mark.slow
def test_the_advice_for_a_stopped_member_does_not_remove_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def advice() -> list[str]:
        main.main(["doctor", "--server", cluster.addresses])
        return re.findall(r"is not responding\. .*`ddb (.*)`", capsys.readouterr().out)

    with Cluster(tmp_path, 3) as cluster:
        cluster.nodes[2].kill()
        (command,) = wait(advice, 60, "doctor misses the member")
        assert main.main(["--server", cluster.addresses, *command.split()]) == 0
        assert [len(node.status()["members"]) for node in cluster.nodes[:2]] == [3, 3]
