"""Today's command line resumes the exports, imports and mirrors that the real 4.0.0 began."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb import Client
from tests.support import processes, releases
from tests.support.harness import Cluster

VALUES = {'a,"b"\\': "C:\\temp\\new\n🌊", "b": b"\x00\xff", "c": {"n": [10**30, None]}, "d": "5", "日本": ""}


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Cluster, Cluster]]:
    one, other = (Cluster(tmp_path_factory.mktemp(name), 1, registry=False) for name in ("one", "other"))
    with one, other:
        yield one, other


@pytest.fixture
def source(source: Client) -> Client:
    for key, value in VALUES.items():
        source.put(key, value)
    return source


def old(client: Client, *argv: object, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    command = [sys.executable, "-m", "ddb", "--server", client.servers[0], *map(str, argv)]
    return subprocess.run(command, input=stdin, env=releases.environment("4.0.0"), capture_output=True, timeout=60)


def new(client: Client, *argv: object, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    return processes.run("ddb.tools.cli.main", "--server", client.servers[0], *argv, stdin=stdin)


def rows(client: Client) -> dict[str, object]:
    return {item.key: item.value for item in client.scan_all() if not item.key.startswith("ddb.mirror/")}


@pytest.mark.slow
def test_an_export_from_4_0_0_can_be_imported_or_resumed(source: Client, target: Client, tmp_path: Path) -> None:
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    assert old(source, "export", whole, "--start", "a", "--end", "🌊").returncode == 0
    assert new(target, "import", whole).returncode == 0
    assert rows(target) == VALUES
    Path(f"{resumed}.part").write_bytes(b"".join(whole.read_bytes().splitlines(keepends=True)[:3]) + b'{"key":"c')
    assert b"after 2 keys" in new(source, "export", resumed, "--start", "a", "--end", "🌊").stderr
    assert resumed.read_bytes() == whole.read_bytes()


@pytest.mark.slow
def test_its_interrupted_import_is_resumed(target: Client, tmp_path: Path) -> None:
    file = tmp_path / "in"
    first, second = (json.dumps({"key": key, "value": key}).encode() + b"\n" for key in ('"\\', "🌊"))
    file.write_bytes(first + b"nonsense\n")
    assert old(target, "import", file).returncode == 1
    target.put('"\\', "newer")
    file.write_bytes(first + second)
    assert new(target, "import", file).returncode == 2
    assert b"Resuming after line 1." in new(target, "import", file, "--resume").stderr
    assert rows(target) == {'"\\': "newer", "🌊": "🌊"}


@pytest.mark.slow
def test_a_mirror_started_by_4_0_0_resumes_without_a_full_copy(source: Client, target: Client) -> None:
    assert old(source, "mirror", target.servers[0], "--once").returncode == 0
    source.delete("d")
    ran = new(source, "mirror", target.servers[0], "--once")
    assert ran.returncode == 0 and b"Copying" not in ran.stderr
    assert rows(target) == rows(source) != VALUES
