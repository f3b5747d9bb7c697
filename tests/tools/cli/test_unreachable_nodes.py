"""If no member answers, `status` and `doctor` say where they looked, and what to do."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb.tools.cli import main
from tests.support.harness import Cluster, exchange, wait
from tests.support.netns import Namespace, Unavailable

pytestmark = pytest.mark.slow
Capture = pytest.CaptureFixture[str]


@pytest.fixture
def network() -> Iterator[None]:
    try:
        with Namespace("10.0.0.1"):
            yield
    except Unavailable as error:
        pytest.skip(str(error))


@pytest.mark.parametrize(
    ("address", "fix"),
    [
        ("", "ddb node -ra"),
        ("127.0.0.1:8050", "--host"),
        ("h.invalid:8050", "/etc/hosts"),
        ("10.0.0.1:8050", "port 8050"),
    ],
)
def test_status_and_doctor_suggest_a_fix_if_only_the_registry_responds(
    network: None, tmp_path: Path, capsys: Capture, address: str, fix: str
) -> None:
    cluster = Cluster(tmp_path, 0, registry_flags=["--insecure", "--ttl", "60"])
    cluster.registry.address = "10.0.0.1:0"
    try:
        cluster.start(ready=False)
        if address:
            with socket.create_connection(("10.0.0.1", cluster.registry.port)) as connection:
                assert exchange(connection, {"op": "register", "id": "n1", "name": "n1", "address": address})["ok"]
        with socket.create_server(("10.0.0.1", 8050)):
            for words in (["status", "-ra"], ["doctor", "--server"]):
                assert main.main([*words, cluster.registry.address, "--timeout", "2"]) == 5
                said = capsys.readouterr().err
                assert fix in said and address in said
    finally:
        cluster.close()


@pytest.mark.parametrize("secure", [False, True])
def test_status_and_doctor_report_a_node_that_is_still_waiting_to_join(
    tmp_path: Path, capsys: Capture, secure: bool
) -> None:
    cluster = Cluster(tmp_path, 1, secure=secure, expect=3)
    options = ["--credentials", str(cluster.registry.directory / "admin.ddb")] if secure else []
    try:
        cluster.start(ready=False)
        wait(lambda: cluster.registry.ask(op="nodes")["nodes"])
        for words in (["status", "-ra", cluster.registry.address], ["doctor", "--server", cluster.addresses]):
            assert main.main([*words, *options]) != 0
            assert f"waiting to join a cluster: {cluster.addresses}" in "".join(capsys.readouterr())
    finally:
        cluster.close()


def test_a_user_without_credentials_learns_where_they_are(tmp_path: Path, capsys: Capture) -> None:
    with Cluster(tmp_path, 1, secure=True) as cluster:
        for command in ("status", "doctor"):
            for options in (["--server", cluster.addresses], ["-ra", cluster.registry.address]):
                assert main.main([command, *options]) != 0
                assert "ddb-data-registry/admin.ddb" in capsys.readouterr().err
