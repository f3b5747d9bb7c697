"""A server as a child process: its start, its signals, its log, and its end."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from ddb.errors import StartupError
from ddb.local.child import Child, server_command
from ddb.process import parent
from tests.support.harness import ask, wait

Make = Callable[..., Child]
DEAF = """
import signal, sys, time
from ddb.process import parent
signal.signal(signal.SIGTERM, signal.SIG_IGN)
parent.LEAVE_S = 0.1
print("listening on 127.0.0.1:1")
parent.follow()
time.sleep(600)
"""


@pytest.fixture
def started(tmp_path: Path) -> Iterator[Make]:
    """Starts a command, or else a registry, and waits until it listens."""
    children: list[Child] = []

    def start(*command: str) -> Child:
        registry = server_command("ddb.registry", "--port", "0", "--data-dir", str(tmp_path / "data"))
        children.append(Child("one", list(command) or registry, tmp_path / "log"))
        children[-1].start()
        children[-1].wait_listening(60)
        return children[-1]

    yield start
    for child in children:
        child.kill()


def test_a_server_can_be_frozen_resumed_and_stopped_and_keeps_its_port(started: Make) -> None:
    child = started()
    address = child.address
    child.freeze()
    with pytest.raises(TimeoutError):
        ask(address, 0.1, op="ping")
    assert child.running
    child.resume()
    assert ask(address, 60, op="ping")["ok"]
    child.freeze()
    child.stop(60)
    assert (child.running, child.exit_code) == (False, 0)
    assert child.command[child.command.index("--port") + 1] == address.rpartition(":")[2]
    for does_nothing in (child.freeze, child.resume, child.stop, child.kill):
        does_nothing()


def test_a_server_that_does_not_stop_in_time_is_killed(started: Make) -> None:
    child = started(sys.executable, "-c", DEAF)
    child.stop(0.05)
    assert child.exit_code == -signal.SIGKILL


def test_a_hung_server_kills_itself_if_its_parent_died_during_startup(
    started: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "getpid", os.getppid)
    child = started(sys.executable, "-c", DEAF)
    monkeypatch.undo()
    assert child.wait(60) and child.exit_code == -signal.SIGKILL


def test_a_failed_start_reports_the_last_error_and_ignores_earlier_runs(started: Make, tmp_path: Path) -> None:
    (tmp_path / "log").write_text("listening on 127.0.0.1:1\n")
    lines = "2030-01-01 10:00:00,000 ERROR No.\n  Try this.\n2030-01-01 10:00:00,001 INFO left"
    with pytest.raises(StartupError) as raised:
        started(sys.executable, "-c", f"print({lines!r})")
    assert raised.value.message == f"one did not start: No.\n  Try this. (its log: {tmp_path / 'log'})"


@pytest.mark.slow
def test_the_log_is_truncated_at_startup_and_while_the_server_runs(started: Make, tmp_path: Path) -> None:
    log = tmp_path / "log"
    line = b"x" * 999 + b"\n"
    log.write_bytes(line * 2000)
    child = started()
    assert parent.LOG_BYTES_KEPT - len(line) < child.log_start <= parent.LOG_BYTES_KEPT
    with log.open("ab") as file:
        file.write(line * (parent.LOG_BYTES_MAX // len(line)))
    wait(lambda: 0 < log.stat().st_size <= parent.LOG_BYTES_KEPT, 60, "the log is cut")
    child.stop(60)
    assert log.read_bytes().startswith(line) and log.read_bytes().endswith(b"stopped\n")
