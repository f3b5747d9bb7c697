"""A key or a value on the command line is stored as it is, or refused. Only `--file` reads a value from elsewhere."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli.main import main
from tests.support.timeouts import HANG_S

Run = Callable[..., tuple[int, str, str]]
TEXTS = ["@secret", "@@a", "@", "-", "--", "-h", "--help", "--file", "--file=secret", "--value", "~", '@"\\\n🌊']


@pytest.fixture
def run(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a command beside the file `secret`. Reading standard input fails the test."""
    (tmp_path / "secret").write_text("private")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "stdin", object())

    def run(*words: str) -> tuple[int, str, str]:
        return main(["--server", client.servers[0], "--timeout", str(HANG_S), *words]), *capsys.readouterr()

    return run


@pytest.mark.parametrize("text", TEXTS)
def test_the_text_of_an_option_stands_for_itself(client: Client, run: Run, text: str) -> None:
    assert run("put", "--key", text, "--value", text)[0] == 0
    assert {item.key: item.value for item in client.scan_all()} == {text: text}
    assert run("get", "--key", text) == (0, f"{text}\n", "")
    assert run("del", "--key", text, "--if-value", "@other")[0] == 4
    assert run("del", "--key", text, "--if-value", text)[0] == 0
    assert run("incr", "--key", text, "5") == (0, "5\n", "")
    assert run("put", "--key", text, "v", "-t", "text")[0] == run("put", "--value", text, "k")[0] == 0
    assert {item.key: item.value for item in client.scan_all()} == {text: "v", "k": text}
    assert run("queue", "put", "mail", "--value", text)[0] == 0
    assert client.queue("mail").get() == text


@pytest.mark.parametrize("dashes", ["", "--"])
@pytest.mark.parametrize(
    ("line", "ways"),
    [
        *(
            (f"{command} {text}", ("--value VALUE", "--file PATH"))
            for command in ("put % bio", "put bio %", "put --key bio %", "put -t bytes % bio", "queue put mail %")
            for text in ("@secret", "@missing", "@@a", "@", "-")
        ),
        *((line, ("--key KEY", "$(cat FILE)")) for line in ("put % @secret v", "put % - v", "incr % @@a", "incr % -")),
        *((line, ("--key KEY", "--file PATH")) for line in ("get % @secret", "del % a @secret", "del @a --key b %")),
        *((line, ("--key KEY", "standard input")) for line in ("get -- -", "del -- a -")),
        *((line, ("two words", "--value")) for line in ("put bio --file=secret", "del a --if-file=-")),
    ],
)
def test_an_ambiguous_positional_is_refused_with_both_ways_to_write_it(
    client: Client, run: Run, line: str, ways: tuple[str, str], dashes: str
) -> None:
    code, out, err = run(*line.replace("%", dashes).split())
    assert (code, out, client.count()) == (2, "", 0)
    assert all(way in err for way in ways), err


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("put bio --file=secret", "Write --file PATH as two words"),
        ("queue put mail --file=secret", "or pass the text with --key or --value"),
        ("del --file=secret", "or pass the text with --key or --value"),
        ("put bio text --file secret", "--file already gives the value"),
        ("put bio --value text --file secret", "VALUE is given twice"),
        ("put --key a --key b text", "KEY is given twice"),
        ("put --key a", "VALUE is missing"),
        ("put --value a", "KEY is missing"),
        ("queue put mail text --file secret", "Usage: ddb queue put QUEUE VALUE"),
        ("queue put --value text", "Usage: ddb queue put QUEUE VALUE"),
        ("queue show mail --file secret", "has no option --value or --file"),
    ],
)
def test_a_line_without_exactly_one_key_and_value_is_refused(client: Client, run: Run, line: str, cause: str) -> None:
    code, _, err = run(*line.split())
    assert (code, client.count()) == (2, 0) and cause in err


def test_a_file_gives_an_item_or_a_condition(client: Client, run: Run) -> None:
    assert run("queue", "put", "mail", "--file", "secret")[0] == 0
    assert client.queue("mail").get() == "private"
    client.put("k", "private")
    assert [run("put", "k", "new", "--if-file", "secret")[0] for _ in range(2)] == [0, 4]


def test_text_that_never_named_a_file_needs_no_option(client: Client, run: Run) -> None:
    assert run("put", "ada@example.com", "-5")[0] == run("put", "list", "- @ada")[0] == 0
    assert {item.key: item.value for item in client.scan_all()} == {"ada@example.com": "-5", "list": "- @ada"}
    rev = client.put("@scope/package", "old").rev
    client.put("@scope/package", "new")
    assert "old" in run("history", "@scope/package")[1]
    assert run("revert", "@scope/package", "--to", str(rev))[0] == 0
    assert "@scope/package\told" in run("scan", "@scope/")[1]


def test_asking_for_help_never_runs_the_command(run: Run) -> None:
    assert "Usage: ddb del" in run("help", "del", "--key")[1]
    assert "Usage: ddb put" in run("put", "--key", "k", "--help")[1]
