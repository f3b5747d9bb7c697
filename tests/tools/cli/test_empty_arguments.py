"""An unset shell variable, quoted or not, never widens or redirects a write. Nor does a pipe that gives nothing."""

import os
import subprocess

import pytest

from ddb.tools.cli.arguments import COMMANDS, find, parse
from ddb.tools.cli.console import UsageError
from tests.support.processes import DDB, ddb, environment

KEY = 'a "b" \\ 🌊'
TEXT_OPTIONS = ("--key", "--value", "--if-value")
# These are texts to store or pass on, the ranges of reads, and an option whose default is empty.
MAY_BE_EMPTY = {
    "put": "VALUE --value --if-value",
    "del": "--if-value",
    "scan": "PREFIX --start --end",
    "count": "PREFIX --start --end",
    "watch": "PREFIX",
    "history": "--prefix",
    "diff": "PREFIX",
    "lock": "--value COMMAND",
    "elect": "--value COMMAND",
    "once": "COMMAND",
    "queue": "ARGUMENT --value",
    "mirror": "--target-credentials",
    "completion": "LINE",
}


@pytest.mark.parametrize("name", COMMANDS)
def test_only_the_listed_arguments_may_be_empty(name):
    command = find(name)
    for argument in (*command.positionals, *(one for one in command.options if one.value)):
        named = argument.flags[-1] if argument.flags else argument.value
        if named in MAY_BE_EMPTY.get(name, "").split():
            assert argument.convert("") == ""
            continue
        with pytest.raises(UsageError, match="is empty, so nothing was done"):
            parse(command, [named, ""]) if argument.flags else argument.convert("")


@pytest.mark.parametrize("name", COMMANDS)
def test_no_option_takes_the_next_option_as_its_value(name):
    command = find(name)
    flags = [flag for one in command.options for flag in one.flags]
    for flag in flags:
        if (one := command.option(flag)).value and not one.is_optional and flag not in TEXT_OPTIONS:
            for following in (*flags, f"{flags[0]}=x", "--"):
                with pytest.raises(UsageError, match=f"{flag} needs a value, but {following} follows"):
                    parse(command, [flag, following])


def test_a_value_may_still_begin_with_dashes():
    assert parse(find("undo"), ["1", "--prefix=--yes"]).prefix == "--yes"
    assert parse(find("undo"), ["1", "--prefix", "--old/"]).prefix == "--old/"
    put = parse(find("put"), ["--key", "--json", "--value", "--ttl", "--if-value", "--"])
    assert (put.key, put.value, put.if_value) == ("--json", "--ttl", "--")


def test_an_unset_variable_changes_nothing(client, tmp_path):
    rev = str(client.put(KEY, "kept").rev)
    (tmp_path / "in.jsonl").write_text('{"key":"new","value":1}\n')
    for words in (
        ["undo", rev, "--prefix", "", "--yes"],
        ["undo", rev, "--yes", "--prefix", "--dry-run"],
        ["import", "in.jsonl", "--into", ""],
        ["import", "in.jsonl", "--into", "--dry-run"],
        ["mirror", client.servers[0], "", "--into", "copy/", "--once"],
        ["del", "--all", "--credentials", ""],
        ["revert", "--prefix", "a", "--to", "0", "--yes"],
    ):
        assert ddb(client.servers[0], *words, cwd=tmp_path).returncode == 2, words
    assert dict(client.items()) == {KEY: "kept"}


def piped(client, *words, **stdin):
    """Unlike `ddb`, this can give the command a real pipe."""
    command = [*DDB, "--server", client.servers[0], *words]
    return subprocess.run(command, env=environment(), capture_output=True, timeout=60, **(stdin or {"input": b""}))


@pytest.mark.parametrize(
    "words",
    [
        ["put", KEY, "--file", "-"],
        ["put", KEY, "--file", "/dev/stdin"],
        ["put", KEY, "--file", "-", "--bytes"],
        ["put", KEY, "--file", "-", "-t", "base64"],
        ["put", KEY, "new", "--if-file", "-"],
        ["queue", "put", "mail", "--file", "-"],
    ],
)
def test_an_empty_pipe_is_no_value(client, words):
    client.put(KEY, "kept")
    for ran in (piped(client, *words), piped(client, *words, stdin=subprocess.DEVNULL)):
        assert ran.returncode == 2 and b"pass ''" in ran.stderr
    assert dict(client.items()) == {KEY: "kept"}


def test_an_import_fails_on_an_empty_pipe_but_not_on_an_empty_file(client, tmp_path):
    (tmp_path / "empty").touch()
    assert [piped(client, "import", name, "-q").returncode for name in ("-", tmp_path / "empty")] == [2, 0]


def test_an_empty_value_can_be_written_on_purpose(client, tmp_path):
    empty = tmp_path / "empty"
    empty.touch()
    with empty.open() as stdin:
        for words in ([""], ["--file", str(empty)], ["--file", os.devnull], ["--file", "-"]):
            client.put(KEY, "old")
            assert piped(client, "put", KEY, *words, stdin=stdin).returncode == 0
            assert client.get(KEY, None) == ""


def test_an_empty_list_of_keys_deletes_nothing_and_succeeds(client):
    client.put(KEY, "kept")
    assert piped(client, "del", "-").returncode == 0
    assert client.get(KEY, None) == "kept"
