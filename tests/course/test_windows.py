"""On Windows, the course says that it needs WSL. Here, a Python claims to run on Windows, and lacks its Unix modules."""

import subprocess
import sys

import pytest

from tests.support.processes import REPOSITORY
from tests.support.proving import few

COURSE = REPOSITORY / "course"
DISGUISE = """
import runpy, signal, socket, subprocess, sys  # which would look for the modules of a real Windows
sys.platform = "win32"
sys.modules.update(fcntl=None, resource=None)
del signal.SIGHUP, socket.socket  # without sockets, a program that goes on fails at once
"""
SENTENCE = "On Windows, the course needs WSL: install it with `wsl --install`, and run this there.\n"


@pytest.mark.parametrize("name", few([path.stem for path in sorted(COURSE.glob("[!_]*.py"))], 2))
def test_every_program_and_tool_exits_on_windows_with_a_message_to_use_wsl(name: str) -> None:
    path = COURSE / f"{name}.py"
    start = f"run_path({str(path)!r}" if name.startswith("v") else f"run_module('course.{name}'"
    command = [sys.executable, "-B", "-E", "-S", "-c", f"{DISGUISE}runpy.{start}, run_name='__main__')"]
    ran = subprocess.run(command, cwd=REPOSITORY, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60)
    assert (ran.returncode, ran.stdout, ran.stderr) == (1, "", SENTENCE)
