"""A server whose connections are all taken says so, and still serves its Unix socket."""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path

import pytest

from ddb.net.limits import RESERVED_MAX, SURPLUS_MAX, Limits
from tests.support.harness import ask, exchange, wait
from tests.support.serving import TIMEOUT_S, frames, running, talk


def test_the_unix_socket_has_reserved_connection_slots(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "ddb.sock"
    with running(limits=Limits(connections_max=2), socket_path=path) as server, contextlib.ExitStack() as stack:
        for _ in range(3 * SURPLUS_MAX):
            stack.enter_context(server.connect())
        wait(lambda: len(server.server.connections) == 2 + SURPLUS_MAX)
        for _ in range(RESERVED_MAX):
            local = stack.enter_context(socket.socket(socket.AF_UNIX))
            local.settimeout(TIMEOUT_S)
            local.connect(path.name)
            assert exchange(local, {"op": "echo"})["ok"]
        assert ask(str(path), TIMEOUT_S, op="echo")["error"] == "overloaded"
        local.close()
        wait(lambda: ask(str(path), TIMEOUT_S, op="echo")["ok"], what="its place is free again")


@pytest.mark.parametrize("is_silent", [False, True])
def test_reaching_the_connection_limit_is_logged_only_once(caplog: pytest.LogCaptureFixture, is_silent: bool) -> None:
    with running(limits=Limits(connections_max=1)) as server, contextlib.ExitStack() as stack:
        for _ in range(2 * SURPLUS_MAX if is_silent else 1):
            stack.enter_context(server.connect())
        wait(lambda: server.server.connections)
        for _ in range(0 if is_silent else 5):
            assert b"overloaded" in talk(server, frames({"op": "echo"}))
        wait(lambda: "all 1 connection slots are in use" in caplog.text)
    assert caplog.text.count("connection slots are in use") == 1
