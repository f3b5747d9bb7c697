"""Each name, parameter and field that a release offered to Python programs is still offered.

surface/python.txt records them, and python_surface.py explains its lines.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

import ddb
from ddb.client.aio import operations
from ddb.client.runtime import aio as aio_runtime
from tests.compatibility import python_surface
from tests.compatibility.recorded import assert_kept, assert_recorded
from tests.support import processes, releases
from tests.support.proving import few


@pytest.mark.slow
@pytest.mark.parametrize("release", few(releases.since("4.0.0")))
def test_the_recorded_api_covers_everything_each_release_offered(release: str) -> None:
    command = [sys.executable, python_surface.__file__]
    done = subprocess.run(command, env=releases.environment(release), capture_output=True, text=True, timeout=120)
    lines = done.stdout.splitlines()
    assert "aio.Task.guard" in lines, done.stderr
    assert ("Client.snapshot()" in lines) == (release != "5.0.0"), "these are the lines of that release"
    assert_recorded("python", lines)


def test_the_recorded_api_covers_everything_the_current_version_offers() -> None:
    assert_recorded("python", python_surface.surface())


def test_everything_in_the_recorded_api_still_exists() -> None:
    assert_kept("python", python_surface.surface())


def swapped(self: Any, limit: int | None = None, from_: int | None = None, *, at: Any = None, timeout_s: Any = None):
    """`log`, with its parameters in another order."""


BREAKS: dict[str, Callable[[pytest.MonkeyPatch], None]] = {
    "from ddb.aio import Lease": lambda patch: patch.delattr(ddb.aio, "Lease"),
    "from ddb.client import * gives connect": lambda patch: patch.setattr(ddb.client, "__all__", ["Client"]),
    "aio.Client.snapshot()": lambda patch: patch.delattr(operations.Operations, "snapshot"),
    "aio.Client.log(from_, limit)": lambda patch: patch.setattr(operations.Operations, "log", swapped),
    "aio.Client.__aiter__": lambda patch: patch.delattr(aio_runtime.Dictionary, "__aiter__"),
    "Client.lock(wait_s=)": lambda patch: patch.setattr(ddb.Client, "lock", ddb.Client.party),
    "Client.lock(ttl_s=10.0)": lambda patch: patch.setattr(ddb.Client.lock.__wrapped__, "__defaults__", (5.0,)),
    "Client.lock(name)": lambda patch: patch.setattr(ddb.Client.lock.__wrapped__, "__defaults__", None),
    "Task.guard": lambda patch: patch.delattr(ddb.Task, "guard"),
    "Timeout.code == 'timeout'": lambda patch: patch.setattr(ddb.Timeout, "code", "late"),
}
"""A line of the list, and a change that takes it away."""


@pytest.mark.slow
@pytest.mark.parametrize("line", BREAKS)
def test_a_change_that_breaks_programs_is_noticed(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    BREAKS[line](monkeypatch)
    with pytest.raises(AssertionError) as caught:
        assert_kept("python", python_surface.surface())
    assert line in [said.strip() for said in str(caught.value).splitlines()]


def test_the_documentation_names_the_public_modules() -> None:
    text = (processes.REPOSITORY / "docs/python.md").read_text(encoding="utf-8")
    assert tuple(re.findall(r"^\| `(ddb[\w.]*)` \|", text, re.MULTILINE)) == python_surface.MODULES
