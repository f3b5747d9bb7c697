"""Commands follow a registry's address, and accept a host without a port."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb.tools.cli import main
from ddb.tools.cli.arguments import with_ports
from tests.support.harness import Cluster
from tests.support.netns import Namespace, Unavailable

Capture = pytest.CaptureFixture[str]


@pytest.fixture(scope="module", params=[False, True], ids=["open", "secured"])
def one(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("one"), 1, secure=request.param) as cluster:
        cluster.client().put("k", "v")
        yield cluster


def credentials(cluster: Cluster) -> list[str]:
    return ["--credentials", str(cluster.registry.directory / "admin.ddb")] if cluster.registry.is_secured else []


@pytest.mark.slow
@pytest.mark.parametrize(
    "line",
    [
        "status", "doctor", "members", "get k", "incr n", "history k", "diff 1 2", "log", "locks", "lock l -- true",
        "backup {}/b", "export {}/e", "import {}/in.json", "queue put q x",
        "verify --seconds 0.2", "bench --seconds 0.5",
    ],
)  # fmt: skip
def test_commands_find_the_nodes_through_a_registry_address(
    one: Cluster, line: str, tmp_path: Path, capsys: Capture
) -> None:
    (tmp_path / "in.json").write_text('{"a": 1}')
    code = main.main(["--server", one.registry.address, *credentials(one), *line.format(tmp_path).split()])
    assert code == (1 if line == "doctor" else 0), capsys.readouterr()


@pytest.mark.slow
def test_watch_finds_the_nodes_through_a_registry_address(one: Cluster) -> None:
    argv = [sys.executable, "-m", "ddb", "watch", "k", "--from", "1", "--server", one.registry.address]
    with subprocess.Popen([*argv, *credentials(one)], stdout=subprocess.PIPE) as process:
        try:
            assert b"put" in process.stdout.readline()
        finally:
            process.kill()


@pytest.mark.slow
def test_an_unsecured_registry_answers_ping_itself(one: Cluster) -> None:
    argv = [sys.executable, "-m", "ddb", "shell", "--server", one.registry.address, *credentials(one)]
    out = subprocess.run(argv, input="ping\nget k\nstatus\n", text=True, capture_output=True, check=True).stdout
    assert out.startswith("n1 answered" if one.registry.is_secured else "registry answered") and "\nv\n" in out


@pytest.mark.slow
@pytest.mark.parametrize("line", ["-ra {} status", "status -ra {}", "--server 127.0.0.1:1 --registry {} status"])
def test_the_registry_option_can_come_before_or_after_the_command(one: Cluster, line: str, capsys: Capture) -> None:
    assert main.main([*line.format(one.registry.address).split(), *credentials(one)]) == 0
    assert one.addresses in capsys.readouterr().out


def test_the_default_port_is_added_only_to_bare_host_names() -> None:
    assert with_ports("h1, 10.0.0.1,[::1],registry=h") == "h1:8050,10.0.0.1:8050,[::1]:8050,registry=h:8080"
    unchanged = "8050,registry=8080,h:1,[::1]:1,./ddb.sock,"
    assert with_ports(unchanged) == unchanged


@pytest.mark.slow
def test_a_host_running_only_a_registry_gets_a_working_hint_to_use_the_registry_option(
    tmp_path: Path, capsys: Capture
) -> None:
    try:
        with Namespace(), Cluster(tmp_path, 1, registry_flags=["--port", "8080"]):
            assert main.main(["status", "--server", "127.0.0.1"]) == 5
            assert "use -ra 127.0.0.1." in capsys.readouterr().err
            assert main.main(["status", "-ra", "127.0.0.1"]) == 0
    except Unavailable as error:
        pytest.skip(str(error))
