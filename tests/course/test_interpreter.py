"""The commands that the course prints work when pasted, even if `python3` is broken."""

import html
import os
import re
import shlex
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from course import handout
from course.guide.terminal import PADDING, wrap
from course.interpreter import python
from course.player.server import Server
from course.reporting.ending import ending
from tests.support.processes import REPOSITORY

REAL = Path(sys.executable).resolve()
SPACES = "'my env/bin/python'"


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A handout with two virtual environments, and a `bin` in which `python3` fails."""
    root = tmp_path_factory.mktemp("student").resolve() / "Ada's class"
    assert handout.main([str(root)]) == 0
    for name in (".venv", "my env"):
        venv.create(root / name, symlinks=True)
    (root / "bin").mkdir()
    for name in ("python", "python3.15"):
        (root / "bin" / name).symlink_to(REAL)
    (root / "pyenv").mkdir()
    (root / "pyenv/shimmed").symlink_to(REAL)
    scripts = {
        "python3": "exit 99",
        "shimmed": 'PATH="$PWD/pyenv:$PATH" exec "$PWD/pyenv/shimmed" "$@"',
        "uv": 'shift; export UV_RUN_RECURSION_DEPTH=1 PATH="$PWD/${ENVIRONMENT:-.venv}/bin:$PATH"; exec "$@"',
    }
    for name, script in scripts.items():
        (root / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (root / "bin" / name).chmod(0o755)
    return root


def paste(home, command, cwd=None):
    variables = {"PATH": f"{home}/bin:{os.defpath}", "PYTHONPYCACHEPREFIX": str(home / ".bytecode")}
    ran = subprocess.run(
        command, shell=True, cwd=cwd or home, env=variables, input="", capture_output=True, text=True, timeout=120
    )
    assert ran.returncode in (0, 1, 2) and "Traceback" not in ran.stderr, (command, ran.stderr)
    return ran.stdout + ran.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("typed", "printed"),
    [
        *((word, word) for word in ("python3.15", "python", "shimmed", ".venv/bin/python", SPACES)),
        ("bin/python3.15", "python3.15"),
        ("uv run python3", ".venv/bin/python3"),
        ("ENVIRONMENT='my env' uv run python3", shlex.quote(str(REAL))),
    ],
)
def test_the_next_hint_can_be_pasted(home, typed, printed):
    command = paste(home, f"{typed} -m course.hint voting").rpartition("The next hint: ")[2]
    assert command == f"{printed} -m course.hint voting 2\n"
    assert "course.hint voting 3" in paste(home, command)


@pytest.mark.slow
def test_the_printed_commands_work_when_pasted_in_sequence(home):
    check = paste(home, f"{SPACES} -m course.skeleton 'my raft.py'").rpartition("progress: ")[2]
    said = paste(home, check)
    assert "python3 " not in said and f"{SPACES} -m course.play" in said
    paste(home, re.search("draw it: (.*)", said)[1])
    assert (home / "story.html").exists()
    guide = paste(home, f"{SPACES} course").rpartition(": ")[2]
    assert paste(home, guide).endswith(f"{SPACES} -m course raft\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    "tool", ["", *[".bug", ".check", ".handout", ".hint", ".intro", ".network", ".play", ".skeleton", ".split"]]
)
def test_usage_text_shows_the_python_command_that_the_user_ran(home, tool):
    said = paste(home, f"python3.15 -m course{tool} --help", REPOSITORY)
    assert f"python3.15 -m course{tool}" in said and "python3 " not in said


@pytest.fixture
def odd_path(monkeypatch):
    monkeypatch.delenv("UV_RUN_RECURSION_DEPTH", raising=False)
    monkeypatch.setattr(sys, "executable", '/Ada\'s "课程" <1>/bin/python')
    return shlex.quote(sys.executable)


def test_a_macos_framework_build_prints_its_executable_instead_of_the_app_bundle(home, odd_path, monkeypatch):
    monkeypatch.setattr(sys, "orig_argv", ["/Library/Python.app/Contents/MacOS/Python"])
    assert python() == odd_path
    monkeypatch.setattr(sys, "executable", str(home / "bin/python3.15"))
    monkeypatch.setenv("PATH", str(home / "bin"))
    assert python() == "python3.15"


def test_wrapping_a_long_command_preserves_its_text(odd_path):
    first, *rows = wrap(f"Run: {odd_path} -m course raft", 20)
    assert first == "Run:" and "".join(rows).replace(PADDING, "") == f"  {odd_path} -m course raft"
    assert ending("saving", "mine.py", []).count(odd_path) == 3


def test_served_pages_show_the_current_python_command(odd_path):
    with Server({}, "") as server:
        intro, chapter = (server.pages[path].decode() for path in ("/intro", "/v1_0.md"))
    assert html.unescape(re.search('data-python="(.*?)"', intro)[1]) == odd_path
    assert "python3" not in chapter
    assert shlex.split(re.search("alias nc=(.*)", chapter)[1]) == [f"{odd_path} course/nc.py"]
