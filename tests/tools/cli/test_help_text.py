"""Help fits a terminal, and each action has its own."""

import re
import shlex

import pytest

from ddb.tools.cli import help_text
from ddb.tools.cli.arguments import COMMANDS, find, parse
from ddb.tools.cli.main import main
from ddb.tools.cli.shell import shell

ACTIONS = [f"{name} {action.name}" for name in COMMANDS for action in find(name).actions]


@pytest.fixture
def shown(capsys):
    def shown(line):
        assert main(line.split()) == 0
        return capsys.readouterr().out

    return shown


def test_all_help_fits_80_columns(shown):
    texts = [shell.OWN_HELP, *(shown(f"{subject} --help") for subject in ["", *COMMANDS, *ACTIONS])]
    assert [line for text in texts for line in text.splitlines() if len(line) > 80] == []


@pytest.mark.parametrize("name", ["queue", "user", "lease", "locks"])
def test_every_action_is_described(name):
    assert tuple(action.name for action in find(name).actions) == find(name).positionals[0].choices


@pytest.mark.parametrize("subject", ACTIONS)
def test_an_action_shows_only_its_own_examples(shown, subject):
    name, action = subject.split()
    text = shown(f"{subject} --help")
    assert f"Usage: ddb {subject}" in text and shown(f"help {subject}") == text
    examples = re.findall(rf"(?m)^  ddb {name}(.*)", text)
    assert {parse(find(name), shlex.split(example)).choice or "list" for example in examples} == {action}


def test_an_action_shows_only_its_own_options(shown):
    own = shown("queue work --help").partition("Common options")[0]
    assert re.findall(r"(?m)^  --(\S+)", own) == ["limit", "attempts-max", "backoff", "ttl", "time-limit", "grace"]
    assert "N runs" in own and "N runs" not in shown("queue show --help")


@pytest.mark.parametrize(
    ("line", "subject"),
    [
        ("queue -h work", "queue work"),
        ("--credentials put queue --limit 3 --json work show --help -- true", "queue work"),
        ("queue nonsense work --help", "queue"),
        ("queue --help -- work", "queue"),
    ],
)
def test_the_action_is_the_first_positional_word(shown, line, subject):
    assert shown(line) == shown(f"help {subject}")


def test_wrapping_keeps_options_quoted_commands_and_indented_lines_whole():
    start, indented = "x" * 70, "  ddb" + " word" * 20
    for end in ("--skip-changed", "`ddb undo 12`"):
        assert help_text.wrapped(f"{start} {end}\nmore\n\n{indented}") == f"{start}\n{end} more\n\n{indented}"
