"""On a Python that is too old, the course says what it needs. Its `nc` simply works there."""

from __future__ import annotations

import ast
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes import REPOSITORY

COURSE = REPOSITORY / "course"
PROGRAMS = sorted(COURSE.glob("v*.py"))
SENTENCE = "The course needs Python 3.15 or later, and this is {}: get one at python.org.\n"
OLD_PYTHONS = [
    pytest.param(python, id=python.parents[1].name, marks=[pytest.mark.slow] * (minor > 6))
    for minor in range(6, 15)
    for python in sorted(Path.home().glob(f".pyenv/versions/3.{minor}.*/bin/python3"))[-1:]
]


def outcome_of(python: str | Path, *arguments: str | Path) -> tuple[int, str, str]:
    """The exit code and both outputs. Without the variables of the tests, `python` finds its own bytecode."""
    command = [python, "-B", "-E", "-S", *arguments]
    ran = subprocess.run(command, cwd=REPOSITORY, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60)
    return ran.returncode, ran.stdout, ran.stderr


def test_entry_point_files_parse_on_python_3_6() -> None:
    for path in [*PROGRAMS, COURSE / "__init__.py", COURSE / "nc.py"]:
        text = path.read_text(encoding="utf-8")
        ast.parse(text, path.name, feature_version=(3, 6))
        assert "from __future__" not in text  # 3.6 does not know `annotations`


@pytest.mark.slow
def test_python_3_14_exits_with_a_message_about_the_required_version() -> None:
    disguise = "import runpy, sys; sys.version_info, sys.version = (3, 14, 9), '3.14.9 (main)'"
    for start in ["import course", *(f"runpy.run_path({str(path)!r}, run_name='__main__')" for path in PROGRAMS)]:
        assert outcome_of(sys.executable, "-c", f"{disguise}; {start}") == (1, "", SENTENCE.format("3.14.9")), start


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("python", OLD_PYTHONS)
def test_every_program_and_tool_reports_the_required_version_on_an_old_python(python: Path) -> None:
    version = outcome_of(python, "--version")[1].split()[1]
    tools = [["-m", f"course.{path.stem}"] for path in COURSE.glob("[!_v]*.py")]
    for arguments in [*([path] for path in PROGRAMS), *tools]:
        assert outcome_of(python, *arguments) == (1, "", SENTENCE.format(version)), arguments


@pytest.mark.parametrize("python", [*OLD_PYTHONS, pytest.param(sys.executable, id="this")])
def test_the_nc_script_works_on_old_and_current_python_versions(python: Path) -> None:
    sent = '{"key":"\\"Ørsta\\" 🚢"}\n'.encode() + b"\xff and no end of the line"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        command = [python, "-B", "-E", "-S", COURSE / "nc.py", "127.0.0.1", str(listener.getsockname()[1])]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as nc:
            assert nc.stdin is not None and nc.stdout is not None
            with nc.stdin:
                nc.stdin.write(sent)
            with listener.accept()[0] as connection, connection.makefile("rb") as received:
                connection.sendall(received.read())
            assert nc.stdout.read() == sent
    assert nc.returncode == 0
