"""Helpers for the local clusters that ddb starts itself, through `ddb up` or `ddb.testing`."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import signal
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from tests.support.harness import wait
from tests.support.processes import DDB, HAS_PROC, Forked, environment, gone, servers_of

READY = "Ctrl-C stops all of it."

_numbers = itertools.count()


def forked_servers() -> contextlib.AbstractContextManager[object]:
    """Return a context manager that makes `ddb.testing` start its servers through the fork server."""
    return mock.patch("ddb.local.child.subprocess", SimpleNamespace(Popen=Forked))


class Up:
    """Runs `ddb up` in the background on free ports, and captures its output in `said`.

    If `is_forked` is false, the command and each of its servers start a fresh Python interpreter. Exiting the `with`
    block kills them all.
    """

    def __init__(self, directory: Path, *arguments: str, is_forked: bool = True) -> None:
        self.said_in = directory / f"up{next(_numbers)}.txt"
        command = [*DDB, "up", "--port", "0", *arguments]
        start = Forked if is_forked else subprocess.Popen
        with self.said_in.open("w") as output:
            self.process = start(
                command, cwd=directory, env=environment(), stdout=output, stderr=output, start_new_session=True
            )

    @property
    def said(self) -> str:
        return self.said_in.read_text(encoding="utf-8")

    def wait_ready(self) -> None:
        def ready() -> bool:
            assert self.process.poll() is None, self.said
            return READY in self.said

        wait(ready, 30, "ddb up is ready")

    @property
    def addresses(self) -> list[str]:
        """The node addresses that `ddb up` printed."""
        found = re.search(r"export DDB_SERVER=(\S+)", self.said)
        assert found is not None
        return found[1].split(",")

    def children(self) -> dict[str, int]:
        """Return the process ids of the servers that `ddb up` started, keyed by name."""
        return servers_of(self.process.pid)

    def stop(self, number: int = signal.SIGINT) -> int:
        self.process.send_signal(number)
        return self.process.wait(30)

    def __enter__(self) -> Up:
        return self

    def __exit__(self, *_: object) -> None:
        children = self.children() if HAS_PROC and self.process.poll() is None else {}
        self.process.kill()
        self.process.wait()
        for pid in children.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait(lambda: all(map(gone, children.values())), what="the servers have ended")
