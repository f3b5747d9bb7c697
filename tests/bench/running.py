"""A benchmark as a process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.processes import REPOSITORY, Forked

TIMEOUT_S = 200  # less than the time after which pytest ends its process


def start(module: str, directory: Path, *arguments: str, **options: Any) -> Forked:
    command = [sys.executable, "-m", f"bench.{module}", "--dir", directory, *arguments]
    return Forked(command, stdout=subprocess.PIPE, text=True, cwd=REPOSITORY, **options)


def output_of(module: str, directory: Path, *arguments: str) -> str:
    """The output of a quick benchmark. It must succeed, and leave `directory` empty."""
    with start(module, directory, "--seconds", "0.1", *arguments) as process:
        try:
            output, _ = process.communicate(timeout=TIMEOUT_S)
        finally:
            process.terminate()  # if it hangs, it ends its servers
    assert process.returncode == 0 and not list(directory.iterdir())
    return output
