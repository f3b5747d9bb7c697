"""Extracts the code of earlier releases from this repository's git history, and runs it."""

from __future__ import annotations

import contextlib
import io
import shutil
import subprocess
import sys
import tempfile
import zipfile
from functools import cache
from pathlib import Path

import pytest

from tests.support import processes
from tests.support.harness import Server

CHECKOUTS = processes.BYTECODE.with_name("releases")
RELEASES = {
    "4.0.0": "2a09397",
    "5.0.0": "111e4fc",
    "5.1.0": "9f87714",
    "5.2.0": "295e97b",
    "5.3.0": "623db47",
    "5.4.0": "57ca75c",
    "5.5.0": "9a0840f",
    "5.6.0": "0fa3689",
    "5.7.0": "40eb816",
    "5.8.0": "08e2e78",
    "5.9.0": "e2cc3143",
}
*_, PREVIOUS = RELEASES


def since(first: str) -> list[str]:
    """Return the release `first` and all later releases, newest first."""
    names = list(RELEASES)
    return names[names.index(first) :][::-1]


def extract(release: str, folder: str, directory: Path) -> None:
    """Extract `folder` from `release` into `directory`. Skips the test if the git history isn't available."""
    if shutil.which("git") is None:
        pytest.skip(f"git is not installed, so the code of {release} can't be taken from the history")
    command = ["git", "-C", str(processes.REPOSITORY), "archive", "--format=zip", RELEASES[release], folder]
    archive = subprocess.run(command, capture_output=True)
    if archive.returncode != 0:
        cause = archive.stderr.decode(errors="replace").strip().splitlines()[0]
        pytest.skip(f"the code of {release} needs a clone with the whole history ({cause})")
    zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(directory)


@cache
def checkout(release: str) -> Path:
    """Return a directory that contains the `ddb` package from `release`.

    The directory is kept for other workers and later runs, because compiling a release takes longer than most tests.
    """
    directory = CHECKOUTS / RELEASES[release]
    if directory.exists():
        return directory
    CHECKOUTS.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=CHECKOUTS) as draft:
        extract(release, "ddb", Path(draft, "all"))
        with contextlib.suppress(OSError):  # another worker created the directory first
            Path(draft, "all").rename(directory)
    return directory


def environment(release: str, **extra: str) -> dict[str, str]:
    """Return an environment in which `python -m ddb` and `import ddb` load `release`, from any working directory."""
    return processes.environment(PYTHONPATH=str(checkout(release)), PYTHONSAFEPATH="1", **extra)


def install(release: str | None, *servers: Server) -> None:
    """Make `servers` run `release` the next time they start. None selects the current code."""
    for server in servers:
        server.environment = environment(release) if release else processes.environment()


def ddb(release: str, *arguments: object, cwd: Path) -> str:
    """Run a ddb command using `release`, assert that it succeeds, and return its output."""
    command = [sys.executable, "-m", "ddb", *map(str, arguments)]
    done = subprocess.run(command, env=environment(release), cwd=cwd, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return done.stdout
