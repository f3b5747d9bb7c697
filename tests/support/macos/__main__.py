"""Runs pytest under the macOS emulation: `python -m tests.support.macos ARGUMENTS`."""

import os
import subprocess
import sys

from tests.support.macos import emulation

with emulation() as (python, temporary):
    sys.exit(subprocess.call([python, "-m", "pytest", *sys.argv[1:]], env={**os.environ, "TMPDIR": temporary}))
