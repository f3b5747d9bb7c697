"""Commands within messages. tests/cluster/test_installs.py runs them in real installations."""

import ast
import io
import re
import sys

import pytest

from ddb.tools.cli.arguments import COMMANDS
from ddb.tools.cli.shell import shell_words
from ddb.util.launcher import MENTION, command_of, spelled_out
from ddb.util.terminal import runnable
from tests.support.processes import REPOSITORY


@pytest.mark.parametrize(
    "message",
    [
        "If you won't roll back, run `{ddb} upgrade`. It's final.",
        "KEY is missing. Try: {ddb} get --help",
        "Examples:\n  {ddb} export - | {ddb} import - && echo $({ddb} count)",
        "Run `{ddb} del 'note: ddb put, `ddb get`'`.",
        'There is no key "it\'s: ddb put".',
        "ddb: This needs ddb 5.2.0, admin.ddb and `ddb.connect`.",
    ],
)
def test_only_ddb_commands_in_a_message_are_rewritten_to_the_full_invocation(message):
    assert spelled_out(message.format(ddb="ddb")) == message.format(ddb=command_of())


def test_a_script_gets_the_message_unchanged():
    assert runnable(io.StringIO(), "Run `ddb upgrade`.") == "Run `ddb upgrade`."


def test_the_shell_accepts_a_command_from_a_message():
    assert shell_words._split(f"{command_of(same_shell=True)} get k") == ["get", "k"]


def test_a_command_survives_the_deletion_of_its_script_and_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["bin/ddb"])
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    assert command_of("node").endswith(" -m ddb.node")


@pytest.mark.slow
def test_no_message_has_prose_that_looks_like_a_command():
    words = set()
    for path in (REPOSITORY / "ddb").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for text in (str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings):
            rests = [text[found.end() :] for found in MENTION.finditer(text) if found[0] == "ddb"]
            words.update(re.match(r" ([\w-]+)", rest)[1] for rest in rests)
    assert {word for word in words - {*COMMANDS} if word[0] != "-"} == {"node", "registry", "COMMAND"}
