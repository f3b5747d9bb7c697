"""A default build with a real bundler contains all of the client, so its program runs where ddb isn't installed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import environment
from tests.support.timeouts import HANG_S

pytestmark = pytest.mark.release

PROGRAM = Path(__file__).parent / "client" / "programs" / "bundled.py"
BUILD_S = 1000
# For each bundler's module: its arguments, and the executable that it builds.
BUNDLERS = {
    "cx_Freeze": (["--script", PROGRAM, "--target-dir", "dist"], "dist/bundled"),
    "nuitka": (["--standalone", PROGRAM], "bundled.dist/bundled.bin"),
}


@pytest.mark.parametrize("bundler", BUNDLERS)
def test_a_bundled_program_uses_the_recipes(alone, tmp_path, bundler):
    pytest.importorskip(bundler)
    arguments, executable = BUNDLERS[bundler]
    variables = environment(PATH=f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")  # for patchelf
    options = {"cwd": tmp_path, "capture_output": True, "text": True, "stdin": subprocess.DEVNULL}
    built = subprocess.run([sys.executable, "-m", bundler, *arguments], env=variables, timeout=BUILD_S, **options)
    assert built.returncode == 0, built.stderr
    done = subprocess.run([tmp_path / executable, alone.addresses], env={}, timeout=2 * HANG_S, **options)
    assert (done.stdout, done.stderr) == ("done\n", "")
