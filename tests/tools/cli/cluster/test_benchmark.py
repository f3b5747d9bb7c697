"""`ddb bench`: its figures are of what was answered, failures are told, and it leaves nothing behind."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from ddb.errors import DdbError
from ddb.tools.cli import main
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster, wait
from tests.support.histories import Database
from tests.support.processes import DDB, Forked, ddb
from tests.support.proving import few


class FakeCluster:
    """A whole database behind a fake server. What `spoil` returns for a request, if anything, is the reply."""

    def __init__(self, **spoiled: Any) -> None:
        self.database, self.lock, self.spoiled = Database(), threading.Lock(), spoiled
        self.server = FakeServer(self.answer)

    def answer(self, request: dict[str, Any]) -> Any:
        op = request["op"]
        if op == "status":
            leads = self.spoiled.get("role", "leader")
            return {"ok": True, "node": "n1", "id": "1", "role": leads, "term": 1, "members": [], "leader": None}
        if op in self.spoiled:
            return self.spoiled[op]
        if op == "ping":
            return {"ok": True, "node": "n1"}
        with self.lock:
            try:
                return self.database({name: request[name] for name in request if name not in ("timeout", "read")})
            except DdbError as error:
                return failure(error.code)

    def __enter__(self) -> FakeCluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.server.close()

    def bench(self, *arguments: str) -> int:
        command = ["bench", "--server", self.server.address, "--json", "--seconds", "0.5", "--clients", "3"]
        return main.main([*command, *arguments])

    def keys(self) -> list[str]:
        return [item["key"] for item in self.database({"op": "scan", "prefix": ""})["items"]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("bench"), 3) as cluster:
        yield cluster


def command(cluster: Cluster, *arguments: str) -> list[str]:
    return [*DDB, "bench", "--server", cluster.addresses, *arguments]


def test_a_real_cluster_is_measured_and_left_as_it_was(cluster: Cluster) -> None:
    with cluster.client() as client:
        client.put("mine", 1)
        said = ddb(cluster.addresses, "bench", "--seconds", "0.5", "--clients", "4", "--keys", "250", "-o", "table")
        assert said.returncode == 0, said.stderr
        assert [line.split()[0] for line in said.stdout.splitlines()[1:5]] == ["ping", "put", "put", "get"]
        assert " for a majority of disks: " in said.stdout.splitlines()[-1]
        assert client.count() == 1


@pytest.mark.slow
def test_bench_json_output_includes_every_measurement(cluster: Cluster) -> None:
    report = json.loads(ddb(cluster.addresses, "bench", "--seconds", "0.5", "--clients", "2", "--json").stdout)
    assert report["ok"] and report["nodes"] == 3 and report["disk"]["ms"] > 0
    assert [(f["name"], f["clients"]) for f in report["figures"]] == [
        ("ping", 1), ("put", 1), ("put", 2), ("get", 2), ("stale get", 2),
    ]  # fmt: skip
    assert all(f["ops"] > 0 and not f["errors"] and f["p50_ms"] <= f["max_ms"] for f in report["figures"])


def test_ctrl_c_stops_bench_and_removes_its_keys(cluster: Cluster) -> None:
    argv = command(cluster, "--seconds", "60", "--clients", "2")
    process = Forked(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        with cluster.client() as client:
            wait(lambda: client.count(prefix="bench/"), what="keys of the benchmark")
            process.send_signal(signal.SIGINT)
            _, err = process.communicate(timeout=20)
            assert process.returncode == 130 and err == ""
            assert client.count(prefix="bench/") == 0
    finally:
        process.kill()
        process.wait()


@pytest.mark.slow
def test_bench_touches_only_its_own_keys_and_removes_them_all(capsys: pytest.CaptureFixture[str]) -> None:
    with FakeCluster() as cluster:
        cluster.database({"op": "put", "key": "bench/other", "value": 1})
        assert cluster.bench("--keys", "7") == 0
        assert cluster.keys() == ["bench/other"]
        asked = [request for request in cluster.server.requests if request["op"] in ("put", "get")]
        touched = {request["key"] for request in asked if "key" in request}
        assert len(touched) == 7 and all(re.match("bench/[0-9a-f]{8}/", key) for key in touched)
        counted = Counter(request["op"] for request in asked)
        for figures in json.loads(capsys.readouterr().out)["figures"][1:]:  # the first are pings
            counted[figures["name"].removeprefix("stale ")] -= figures["ops"]
        assert not any(counted.values())  # each figure counts what was answered


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reply", "code", "said"),
    few(
        [
            (failure("no_leader"), 1, r"Some operations failed: \d+ no_leader\."),
            (None, 5, "The connection to a node was lost"),
            (b"3\n[1]\n", 1, "Is it a ddb server"),
            (b"", 6, "A node has not answered for 2 s"),
        ],
        2,
    ),
)
def test_a_failed_run_prints_an_error_and_removes_its_keys(
    capsys: pytest.CaptureFixture[str], reply: Any, code: int, said: str
) -> None:
    with FakeCluster(get=reply) as cluster:
        assert cluster.bench("--timeout", "2" if code == 6 else "60") == code
        out, err = capsys.readouterr()
        assert re.match(f"ddb: .*{said}", err)
        assert not json.loads(out)["ok"] and re.search(said, json.loads(out)["message"])
        assert cluster.keys() == []


def test_bench_exits_5_if_there_is_no_leader(capsys: pytest.CaptureFixture[str]) -> None:
    with FakeCluster(role="follower") as cluster:
        assert cluster.bench() == 5
        assert "no leader" in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments", [["--seconds", "1e9"], ["--clients", "0"], ["--clients", "100000"], ["--keys", "x"]]
)
def test_out_of_range_or_invalid_load_options_are_rejected(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.main(["bench", *arguments]) == 2
    assert capsys.readouterr().err.count("\n") == 1
