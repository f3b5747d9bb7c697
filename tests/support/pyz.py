"""Builds the single-file distribution of ddb."""

import subprocess
import sys
from pathlib import Path

from tests.support.processes import REPOSITORY


def build(directory: Path, repository: Path = REPOSITORY) -> Path:
    """Build ddb.pyz in `directory`."""
    directory.mkdir(exist_ok=True)
    subprocess.run([sys.executable, repository / "bin" / "build"], cwd=directory, check=True, stdout=subprocess.DEVNULL)
    return directory / "ddb.pyz"
