"""The scripted traces (tests/scripts/*.txt) tell what really happens. tests/support/scripts.py explains their form.

If a change of the code is meant to change what happens,

    DDB_REWRITE=1 pytest tests/test_scripts.py

writes the new trace into the scripts, and `git diff` shows the difference.
"""

from __future__ import annotations

import difflib
import os
import re
from pathlib import Path

import pytest

from tests.support import scripts
from tests.support.processes import REPOSITORY
from tests.support.scripts import SCRIPTS, Script, perform


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_each_script_produces_its_recorded_trace(path: Path) -> None:
    expected = path.read_text()
    happened = perform(expected)
    if os.environ.get("DDB_REWRITE"):
        path.write_text(happened)
        return
    diff = difflib.unified_diff(expected.splitlines(), happened.splitlines(), "expected", "happened", lineterm="", n=8)
    assert happened == expected, f"{path.name} (DDB_REWRITE=1 rewrites it):\n" + "\n".join(diff)


@pytest.mark.slow
@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_each_script_produces_the_same_trace_with_the_standard_raft_election(path: Path) -> None:
    assert perform(path.read_text(), election="raft") == path.read_text()


def test_every_script_starts_with_a_two_sentence_summary_and_the_rule_it_shows() -> None:
    for path in SCRIPTS:
        opening, rule, _ = path.read_text().partition("\n#\n# The rule")
        assert rule and len(re.findall(r"\.(?:\s|$)", opening)) == 2, path.name


def test_the_tour_links_every_script_and_no_other() -> None:
    tour = (REPOSITORY / "docs" / "course" / "reading.md").read_text(encoding="utf-8")
    assert set(re.findall(r"\]\(\.\./\.\./tests/scripts/(.+?)\)", tour)) == {path.name for path in SCRIPTS}


def test_every_command_is_explained() -> None:
    commands = [name.removeprefix("do_") for name in dir(Script) if name.startswith("do_")]
    missing = [c for c in commands if not re.search(rf"^ {{4}}.*\b{c}\b", scripts.__doc__ or "", re.MULTILINE)]
    assert commands and missing == []


def test_running_a_script_replaces_its_outdated_trace_with_the_actual_one() -> None:
    told = "# Alone.\n\ncluster n1\n    * n1 is leader @3\n    and more\nquietly pass 1\nshow\n"
    happened = "# Alone.\n\ncluster n1\n    * n1 is follower @0\nquietly pass 1\n    * n1 is leader @1\nshow\n"
    happened += "    n1@1 leader last=1@1 commit=1  | 1\n"
    assert perform(told) == happened
    assert perform(happened) == happened


@pytest.mark.parametrize("command", ["dance", "put", "deliver gossip", "start nobody", "log n1 one"])
def test_an_invalid_script_command_raises_an_error(command: str) -> None:
    with pytest.raises((AssertionError, AttributeError, KeyError, TypeError, ValueError)):
        perform(f"cluster n1 down\n{command}\n")
