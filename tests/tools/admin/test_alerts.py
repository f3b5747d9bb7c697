"""The alerts in prometheus/ddb-rules.yml fire when they should. Prometheus's own promtool judges, if it is installed."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from ddb.activity.activity import Work
from ddb.service import metrics
from ddb.tools.admin import doctor
from ddb.tracing import prometheus
from ddb.util.age import Age
from ddb.util.histogram import Histogram
from tests.support.manual import blocks
from tests.support.processes import REPOSITORY

GUIDE = (REPOSITORY / "docs" / "monitoring.md").read_text(encoding="utf-8")
RULES = (REPOSITORY / "prometheus/ddb-rules.yml").read_text(encoding="utf-8")
MINUTES = 90


def fsyncs(took_s: float) -> dict[str, float]:
    """The metrics of a hundred fsyncs that take so long."""
    times = Histogram()
    for _ in range(100):
        times.add(took_s)
    return doctor.samples(prometheus.text([("ddb_log_fsync_seconds", "", times)]))


@pytest.mark.parametrize(("took_s", "is_slow"), [(0.066, False), (0.1, False), (0.101, True), (100, True)])
def test_a_disk_is_slow_above_a_tenth_of_a_second(took_s: float, is_slow: bool) -> None:
    shown = fsyncs(took_s)
    assert shown['ddb_log_fsync_seconds_bucket{le="0.1"}'] == (0 if is_slow else 100)
    assert any(doctor.CHECKS["fsync"]([doctor.Member("n1", {}, shown, 0.0)])) is is_slow


def expect(tmp_path, series, firing, *summaries):
    """Have promtool check that just the alerts `firing` do so, after the `series`."""
    expected = [{"labels": f'ALERTS{{alertstate="firing",{labels}}}', "value": 1} for labels in firing]
    judge(tmp_path, series, {"ALERTS": expected}, summaries)


def judge(tmp_path, series, results, summaries=()):
    """Have promtool check the `results` of queries. The `series` have a sample per minute, as Prometheus's default and
    the manual's configuration give them."""
    if shutil.which("promtool") is None:
        pytest.skip("there is no promtool here")
    ((_, config),) = blocks(GUIDE, "yaml")
    assert "scrape_interval" not in config
    for name, content in (("prometheus.yml", config), ("ddb-rules.yml", RULES), ("ddb-token", "")):
        (tmp_path / name).write_text(content)
    # Half a minute after a scrape, because a range that ends exactly at one may include an extra sample.
    cases = [{"expr": expr, "eval_time": f"{MINUTES}m30s", "exp_samples": found} for expr, found in results.items()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": cases, "alert_rule_test": summaries}
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": ["ddb-rules.yml"], "tests": [test]}))
    for command in (["check", "config", "prometheus.yml"], ["test", "rules", "test.yml"]):
        done = subprocess.run(["promtool", *command], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_a_healthy_cluster_does_not_mask_alerts_for_other_clusters(tmp_path: Path) -> None:
    series = []

    def add(name: str, labels: str, first: float, step: float = 0) -> None:
        name = f"{name[:-1]},{labels}}}" if "{" in name else f"{name}{{{labels}}}"
        series.append({"series": name, "values": f"{first:.0f}+{step:.0f}x{MINUTES}"})

    for labels, tolerance, backup_s, took_s in (
        ('job="ddb"', 1, 0, 0.099),
        ('job="ddb-old"', 0, -3 * 86400, 0.101),
        ('job="ddb",cluster="never"', 0, None, 0.066),
    ):
        leader, follower = (f'{labels},instance="{name}"' for name in ("n1", "n2"))
        for node in (leader, follower):
            add("ddb_has_leader", node, 1)
            add("up", node, node == leader or "old" not in labels)
        add("ddb_failure_tolerance", leader, tolerance)
        if backup_s is not None:
            add("ddb_last_backup_timestamp_seconds", leader, -5 * 86400)
            add("ddb_last_backup_timestamp_seconds", follower, backup_s)
        for name, count in fsyncs(took_s).items():
            add(name, leader, 0, count)
    firing = [
        'alertname="DdbDown",job="ddb-old",instance="n2"',
        'alertname="DdbSlowDisk",job="ddb-old",instance="n1"',
        *(
            f'alertname="{name}",{labels}'
            for name in ("DdbNoFailureTolerated", "DdbNoBackup")
            for labels in ('job="ddb-old"', 'job="ddb",cluster="never"')
        ),
    ]
    expect(tmp_path, series, firing)


def test_stuck_work_alerts_fire_once_per_cluster_and_ignore_a_partitioned_node(tmp_path):
    stuck = Work(1, 1, 1, 5050, 1, 1, 1, 1, *[Age(901, True)] * 3)
    busy = Work(10**6, 50, 10**6, 0, 0, 0, 0, 0, *[Age(899, True)] * 3)
    series = []
    for node, staleness_s, photos in (("n1", 0, busy), ("n2", 1, busy), ("n3", 600, stuck)):
        works = {"": stuck, "mail": stuck, "photos": photos}
        text = prometheus.text([*metrics._of_queues(works), *metrics._of_jobs(works)])
        for name, value in [*doctor.samples(text).items(), ("ddb_staleness_seconds{}", staleness_s)]:
            if "{" in name:
                name = name.replace("{", f'{{job="ddb",instance="{node}",')
                series.append({"series": name, "values": f"{value:.0f}+0x{MINUTES}"})
    alerts = {"queue": "ItemsFailed ItemsKeepFailing ItemsWait ItemRunsLong", "name": "JobFailed JobOverdue"}
    firing = [
        f'alertname="Ddb{alert}",job="ddb"{named}'
        for label, names in alerts.items()
        for alert in names.split()
        for named in ("", f',{label}="mail"')
    ]
    firing.append('alertname="DdbLags",job="ddb",instance="n3"')
    told = [
        {
            "exp_labels": {"job": "ddb", **named},
            "exp_annotations": {"summary": f"{who} has 5050 failed items. Run `ddb doctor`."},
        }
        for who, named in (("The cluster", {}), ("mail", {"queue": "mail"}))
    ]
    expect(tmp_path, series, firing, {"alertname": "DdbItemsFailed", "eval_time": "1m", "exp_alerts": told})


def test_each_alert_of_a_node_fires_just_beyond_its_threshold(tmp_path):
    series, firing = [], []
    for job, (alert, metric, quiet, loud) in enumerate(
        [
            ("LeaderChanges", "ddb_leader_changes_total{", "5+0x80 6 7 8+0x7", "5+0x80 6 7 8 9+0x6"),
            ("LeaderChanges", "ddb_leader_changes_total{", "_x86 0 1 2 4", "_x86 0 1 2 5"),  # a new cluster
            ("LeaderChanges", "ddb_leader_changes_total{", "9+0x80 1 2+0x8", "9+0x80 1 5+0x8"),  # a restart
            ("LeaderChanges", "ddb_leader_changes_total{", "1+0x70 9+0x19", "1+0x78 9+0x11"),
            ("Bug", 'ddb_requests_total{error="internal",', "0+0x80 1+0x9", "0+0x88 1 1"),
            ("Down", "up{", "1+0x80 0 1+0x8", "1+0x88 0 0"),
            ("Lags", "ddb_staleness_seconds{", "10+0x90", "0+0x88 11 11"),
            ("Warns", "ddb_warnings{", "1+0x8 0+0x81", "0+0x79 1+0x10"),
            ("DiskFull", "ddb_read_only{", "0+0x90", "0+0x89 1"),
            ("DiskFull", "ddb_disk_free_bytes{", "400000000+0x90", "390000000+0x90"),
            ("NoLeader", "ddb_has_leader{", "1+0x80 0 1+0x8", "1+0x88 0 0"),
        ]
    ):
        for cluster, values in (("quiet", quiet), ("loud", loud)):
            labels = f'job="ddb{job}",cluster="{cluster}"'
            for name, samples in (
                (metric, values),
                ("ddb_snapshot_bytes{", "100000000+0x90"),
                ("ddb_last_backup_timestamp_seconds{", "0+0x90"),
            ):
                series.append({"series": f'{name}{labels},instance="n1"}}', "values": samples})
        more = {"LeaderChanges": "", "Bug": ',instance="n1",error="internal"'}.get(alert, ',instance="n1"')
        firing.append(f'alertname="Ddb{alert}",{labels}{more}')
    expect(tmp_path, series, firing)


def test_the_manuals_queries_return_results_for_a_real_node(tmp_path, alone):
    node = alone.nodes[0]
    with alone.client() as db:
        db.queue("mail").put("hello")
        db.get("a")
    assert not node.ask(op="get")["ok"]
    series = []
    for name, value in doctor.samples(node.ask(op="metrics")["text"]).items():
        name, _, labels = name.partition("{")
        series.append({"series": f'{name}{{job="ddb",{labels or "}"}', "values": f"0+{value:.0f}x{MINUTES}"})
    queries = re.findall(r"^\| .* \| `(.*)` \|$", GUIDE.partition("| panel | query |")[2], re.MULTILINE)
    assert len(queries) == 6
    one = [{"labels": "{}", "value": 1}]
    judge(tmp_path, series, {f"count(({query}) >= 0) > bool 0": one for query in queries})
