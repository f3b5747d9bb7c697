"""The check starts thousands of nodes in these tests, so they come from the fork server."""

from __future__ import annotations

import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest

from course.checker import processes
from tests.support.processes import Forked


def start(command: list[str], **options: Any) -> Forked:
    if command[1] == str(processes.LAUNCH):
        command = [sys.executable, "-m", "course.checker.launch", *command[2:]]
    return Forked(command, **options)


@pytest.fixture(autouse=True)
def forked_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A check that runs as a command still starts a new Python for each node."""
    monkeypatch.setattr(processes, "subprocess", SimpleNamespace(Popen=start, DEVNULL=subprocess.DEVNULL))
