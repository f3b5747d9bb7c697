"""A credentials file may list several addresses of its registry, of which only one needs to work."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ddb.client.transport.servers import new_cluster_view
from ddb.security.credentials import Credentials
from ddb.tools.cli import main
from tests.support.either_client import Program
from tests.support.harness import Cluster


@pytest.fixture
def file(secured: Cluster, alone: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Credentials in which only the first address works. The others fail in all possible ways."""
    real, gate = socket.getaddrinfo, threading.Event()

    def look_up(host: str, *rest: Any, **named: Any) -> Any:
        if host == "127.0.0.1":
            return real(host, *rest, **named)
        if host == "hangs.test":
            gate.wait()
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    with socket.create_server(("127.0.0.1", 0)) as silent, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        mute = [f"127.0.0.1:{one.getsockname()[1]}" for one in (silent, closed)]
        addresses = [secured.registry.address, alone.addresses, *mute, "unknown.test:1", "hangs.test:1"]
        admin = Credentials.load(secured.registry.directory / "admin.ddb")
        replace(admin, servers=[f"registry={one}" for one in addresses]).save(tmp_path / "admin.ddb")
        yield str(tmp_path / "admin.ddb")
    gate.set()


@pytest.mark.slow
def test_a_client_and_its_clone_both_fall_back_to_the_working_registry_address(
    do: Program, file: str, secured: Cluster
) -> None:
    db = do.connect(credentials=file, timeout_s=5)
    do(db.put("k", 1))
    assert db._cluster.registries[0] == secured.registry.address
    assert db.given == ("registry=hangs.test:1",)
    assert do(do.connect(db.given, credentials=file).get("k")).value == 1


@pytest.mark.slow
@pytest.mark.usefixtures("capsys")
def test_cli_commands_use_fallback_addresses_and_copy_them_into_new_credentials(file: str, tmp_path: Path) -> None:
    for words in (["status"], ["put", "k", "2"], ["user", "add", "ann", "--admin", "--file", str(tmp_path / "ann")]):
        assert main.main([*words, "--credentials", file]) == 0
    assert Credentials.load(tmp_path / "ann").servers[1:] == Credentials.load(file).servers


def test_registry_fallbacks_apply_only_to_addresses_from_the_credentials_file() -> None:
    listed = ["registry=a:1", "registry=b:1", "registry=c:1"]
    credentials = Credentials(listed, "", "token")
    assert new_cluster_view(None, None, credentials, True, 1).registries == ["c:1", "b:1", "a:1"]
    assert new_cluster_view(None, "b:1", credentials, True, 1).registries == ["b:1"]
    assert new_cluster_view(listed, None, "", True, 1).registries == ["c:1"]
