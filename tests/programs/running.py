"""Runs other people's programs: to their end, or in the background."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from pathlib import Path
from typing import Any

TIMEOUT_S = 180.0


class Program:
    """A program in the background, in a process group of its own. `options` are those of `subprocess.Popen`."""

    def __init__(self, log_path: Path, *command: object, **options: Any) -> None:
        self.log_path = log_path
        with log_path.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._process = subprocess.Popen(list(map(str, command)), start_new_session=True, **streams, **options)

    @property
    def log(self) -> str:
        """Its output and its errors."""
        return self.log_path.read_text(errors="replace")

    @property
    def alive(self) -> bool:
        return self._process.poll() is None

    def wait_ended(self) -> int:
        """Wait until it ends by itself, and return its exit status."""
        return self._process.wait(TIMEOUT_S)

    def kill(self) -> None:
        """kill -9 its whole group, and wait until it is gone."""
        if self._process.returncode is None:  # afterwards its id may be another process's
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def print_log(self, lines: int = 60) -> None:
        """Print the end of its log: pytest shows that if the test failed."""
        print(f"--- {self.log_path}", *self.log.splitlines()[-lines:], sep="\n")


def attempt(*command: object, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run a command to its end. `options` are those of `subprocess.run`."""
    options.setdefault("input", "")
    return subprocess.run(list(map(str, command)), capture_output=True, text=True, timeout=TIMEOUT_S, **options)


def run(*command: object, **options: Any) -> str:
    """Run a command that must succeed, and return its output."""
    done = attempt(*command, **options)
    assert done.returncode == 0, f"{done.args} failed:\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
    return done.stdout
