"""Runs programs as a user does: with cached bytecode, and without the settings of whoever started the benchmark."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

SETTINGS = ("DDB_", "ETCD", "PYTHONDONTWRITEBYTECODE", "PYTHONPATH", "PYTHONSAFEPATH")


@dataclass(frozen=True, slots=True)
class Programs:
    """The programs keep their files and their bytecode in `directory`. So the first run of each is slow."""

    directory: Path

    def run(self, command: Sequence[str | Path], checkout: Path | None = None) -> str:
        """The output of `command`, which imports ddb from `checkout`. Raises RuntimeError if it fails."""
        settings = {name: value for name, value in os.environ.items() if not name.startswith(SETTINGS)}
        settings["PYTHONPYCACHEPREFIX"] = str(self.directory / "bytecode")
        if checkout is not None:
            settings["PYTHONPATH"] = str(checkout)
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, cwd=self.directory, env=settings
        )
        if done.returncode:
            raise RuntimeError(f"`{' '.join(map(str, command))}` failed:\n{done.stderr[-2000:]}")
        return done.stdout

    def time_s(self, command: Sequence[str | Path], checkout: Path | None = None) -> float:
        """Like `run`, but returns the time from the start of the process to its end."""
        began_at = time.perf_counter()
        self.run(command, checkout)
        return time.perf_counter() - began_at


@contextlib.contextmanager
def programs_in(parent: Path | None) -> Iterator[Programs]:
    """`Programs` with a temporary directory in `parent`."""
    with tempfile.TemporaryDirectory(prefix="bench-programs-", dir=parent) as directory:
        yield Programs(Path(directory).resolve())
