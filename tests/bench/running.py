"""A benchmark as a process."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.processes import REPOSITORY, Forked

TIMEOUT_S = 200  # less than the time after which pytest ends its process


def start(module: str, directory: Path, *arguments: str, forked: bool = True, **options: Any) -> subprocess.Popen:
    """If `forked`, it starts faster, but so does each `python -m ddb` that it runs: as a fork, and not as a command."""
    command = [sys.executable, "-m", f"bench.{module}", "--dir", directory, *arguments]
    kind = Forked if forked else subprocess.Popen
    return kind(command, stdout=subprocess.PIPE, text=True, cwd=REPOSITORY, **options)


def output_of(module: str, directory: Path, *arguments: str, forked: bool = True) -> str:
    """The output of a quick benchmark. It must succeed, and leave `directory` empty."""
    with start(module, directory, "--seconds", "0.1", *arguments, forked=forked) as process:
        try:
            output, _ = process.communicate(timeout=TIMEOUT_S)
        finally:
            process.terminate()  # if it hangs, it ends its servers
    assert process.returncode == 0 and not list(directory.iterdir())
    return output


def rows_of(output: str) -> list[list[str]]:
    """The cells of all tables in `output`, with their headings."""
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in output.splitlines() if line.startswith("| ")]
