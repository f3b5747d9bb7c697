"""What Prometheus reads of a running cluster."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb.tools.admin.doctor import samples
from ddb.tools.verify import hostile_values
from tests.support.harness import Cluster, Server, wait
from tests.support.processes import REPOSITORY
from tests.support.raw_connection import Talk, frame, http, line

NUMBER = r"(?:\+Inf|-?\d+(?:\.\d+)?(?:e-?\d+)?)"
SAMPLE = re.compile(rf'(\w+?)(?:_bucket|_sum|_count)?(?:\{{\w+="[^"\\]*"(?:,\w+="[^"\\]*")*\}})? {NUMBER}')


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("metrics"), 3, election_timeout=5) as cluster:
        yield cluster


def scrape(server: Server) -> str:
    with Talk(server.address) as talk:
        response = talk.send(http("GET", "/metrics")).response()
    assert response.status == 200 and response.headers["content-type"].startswith("text/plain; version=0.0.4")
    return response.body.decode()


def test_every_metric_is_in_prometheus_text_format_and_has_help_text(three: Cluster) -> None:
    for server in three.servers:
        explained = ""
        for one in scrape(server).splitlines():
            if one.startswith("# HELP "):
                explained = one.split()[2]
            elif one.startswith("# TYPE "):
                assert one.split()[2] == explained and one.split()[3] in ("gauge", "counter", "histogram")
            else:
                found = SAMPLE.fullmatch(one)
                assert found and found[1] == explained.removesuffix("_count"), one


def test_requests_are_counted_where_they_arrive_by_operation_and_error(three: Cluster) -> None:
    follower, leader = three.followers()[0], three.leader()
    before = {server: samples(scrape(server)) for server in (follower, leader)}
    assert before[leader]['ddb_requests_total{op="put",error="internal"}'] == 0, "the first bug must be an increase"
    text = {"op": "put", "key": 'a"\\\n🐬', "value": "text"}
    incr = {"op": "incr", "key": text["key"]}  # fails at the leader, when it is applied
    for encode in (frame, line):
        with Talk(follower.address) as talk:
            talk.send(*map(encode, [text, incr, {"op": "no such"}, {"op": "get"}])).finish().rest()
    with Talk(follower.address) as talk:
        assert talk.send(http("POST", "/rpc", frame(incr).split(b"\n", 1)[1])).response().status == 400
    after = {server: samples(scrape(server)) for server in (follower, leader)}

    def counted(server: Server, op: str, error: str = "") -> float:
        name = f'ddb_requests_total{{op="{op}",error="{error}"}}'
        return after[server].get(name, 0) - before[server].get(name, 0)

    assert counted(follower, "put") == 2
    assert counted(follower, "incr", "bad_request") == 3
    assert counted(follower, "get", "bad_request") == 2
    assert not any(counted(leader, op, error) for op in ("put", "incr") for error in ("", "bad_request"))
    assert after[leader]["ddb_commit_seconds_count"] > before[leader]["ddb_commit_seconds_count"]
    fsyncs = "ddb_log_fsync_seconds_count"  # a majority may have done without one of the two
    wait(lambda: all(samples(scrape(server))[fsyncs] > before[server][fsyncs] for server in before))


def test_the_metrics_in_the_documentation_exist(three: Cluster) -> None:
    pages = ("docs/monitoring.md", "prometheus/ddb-rules.yml")
    text = "".join((REPOSITORY / page).read_text(encoding="utf-8") for page in pages)
    assert three.registry is not None
    servers = three.leader(), three.registry
    shown = {name.partition("{")[0] for server in servers for name in samples(scrape(server))}
    assert set(re.findall(r"\bddb_[a-z_]+", text)) - shown == {"ddb_last_backup_timestamp_seconds"}  # there is none
    reference = (REPOSITORY / "docs" / "metrics.md").read_text(encoding="utf-8")
    for name in shown:
        assert f"`{name}`" in reference or f"`{re.sub('_(bucket|sum|count)$', '', name)}`" in reference


def test_writing_new_keys_does_not_add_metric_series(three: Cluster) -> None:
    with Talk(three.nodes[0].address) as talk:
        for key in hostile_values.STRINGS:
            talk.ask(op="put", key=key, value=key)
        before = samples(scrape(three.nodes[0])).keys()
        for number in range(3):
            for key in hostile_values.STRINGS:
                talk.ask(op="put", key=f"{number}{key}", value=key)
    assert samples(scrape(three.nodes[0])).keys() == before


@pytest.mark.slow
def test_without_a_majority_a_node_is_up_and_not_ready(tmp_path: Path) -> None:
    with Cluster(tmp_path, 3) as cluster:
        stays, *others = cluster.nodes
        wait(lambda: samples(scrape(cluster.leader()))["ddb_failure_tolerance"] == 1)
        for node in others:
            node.kill()
        cluster.wait(lambda: samples(scrape(stays))["ddb_has_leader"] == 0)
        for path, status in (("/healthz", 200), ("/readyz", 503)):
            with Talk(stays.address) as talk:
                assert talk.send(http("GET", path)).response().status == status
        wait(lambda: samples(scrape(stays))["ddb_unreached_members"] == 2)
