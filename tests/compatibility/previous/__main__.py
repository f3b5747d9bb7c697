"""`bin/test -e previous` runs this. Arguments go to pytest.

Today's tests change together with the code, so they can't show that a behaviour has changed. The old ones can. They run
in a copy of this checkout in which `tests/` is that of the release.

With `--changed`, slow tests run only if their file has changed since the release. Today's tests include the others.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.compatibility.previous.unchanged import unchanged
from tests.support import processes, releases

FOLDERS = "tests/client tests/tools/cli"


def main(arguments):
    *_, release = releases.RELEASES
    with tempfile.TemporaryDirectory() as name:
        copy = Path(name).resolve()
        left_out = shutil.ignore_patterns(".*", "__pycache__", "tests")
        shutil.copytree(processes.REPOSITORY, copy, symlinks=True, ignore=left_out, dirs_exist_ok=True)
        try:
            releases.extract(release, "tests", copy)
        except pytest.skip.Exception as reason:
            return f"The tests of {release} can't run: {reason}"
        (copy / ".git").symlink_to(processes.REPOSITORY / ".git")  # they run the code of still earlier releases
        shutil.copy(Path(__file__).with_name("differences.py"), copy / "conftest.py")
        bytecode = copy / processes.BYTECODE.relative_to(processes.REPOSITORY)
        variables = {**os.environ, "PYTHONPATH": str(copy), "PYTHONPYCACHEPREFIX": str(bytecode)}
        command = [sys.executable, "-m", "pytest", "-o", f"testpaths={FOLDERS}", "-rfEsx", "-m", "slow or not slow"]
        command += [argument for argument in arguments if argument != "--changed"]
        if "--changed" in arguments:
            command += [f"--quick-only={file}" for file in unchanged(copy, processes.REPOSITORY)]
        return subprocess.call(command, cwd=copy, env=variables)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
