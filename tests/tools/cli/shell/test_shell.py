"""The shell: in a real terminal as a person uses it, and fed by a script."""

from __future__ import annotations

import io
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from ddb.client.generated.client import Client
from ddb.tools.cli import main
from ddb.tools.cli.shell import shell
from ddb.tools.cli.shell.completion import last_word
from ddb.tools.cli.shell.shell_words import words_of
from tests.support.processes import ddb, environment
from tests.support.proving import size
from tests.support.terminal import ENTER, TAB, TMUX, UP, Terminal
from tests.tools.cli.closed_ports import NOBODY

KINDS = [
    pytest.param(False, id="pty"),
    pytest.param(True, id="tmux", marks=pytest.mark.skipif(not TMUX, reason="no tmux")),
]
SOME_KINDS = size(KINDS[:1], KINDS)


@pytest.fixture
def client(client: Client) -> Client:
    for key in ("user/7/name", "user/7/age", "user/8/name", "city", "two words"):
        client.put(key, f"<{key}>")
    return client


def in_terminal(client: Client, directory: Path, tmux: bool) -> Terminal:
    env = environment(
        DDB_SERVER=client.servers[0], XDG_STATE_HOME=str(directory / "state"), HOME=str(directory), LC_ALL="C.UTF-8"
    )
    env["SHELL"] = "/bin/sh"  # tmux runs its command with that, and the user may have none
    return Terminal([sys.executable, "-m", "ddb", "shell"], directory, env, tmux)


def script(client: Client, text: str) -> subprocess.CompletedProcess[str]:
    return ddb(client.servers[0], "shell", stdin=text.encode())


# In a terminal


@pytest.mark.parametrize("tmux", KINDS)
def test_commands_options_and_keys_are_completed(client: Client, tmp_path: Path, tmux: bool) -> None:
    with in_terminal(client, tmp_path, tmux) as terminal:
        terminal.wait_for("ddb>")
        terminal.type("sca" + TAB + "user/8" + TAB + "n" + TAB + ENTER)
        terminal.wait_for("<user/8/name>")
        terminal.type("get us" + TAB)
        terminal.wait_for("get user/")
        terminal.type("7" + TAB + TAB + TAB)
        terminal.wait_for("user/7/age")  # both are listed
        terminal.type("n" + TAB + ENTER)
        terminal.wait_for("<user/7/name>")
        terminal.type("get tw" + TAB + ENTER)
        terminal.wait_for("<two words>")
        terminal.type("put x y --if-ab" + TAB + ENTER)
        terminal.wait_for("--if-absent")
        terminal.wait_for("revision")


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("tmux", SOME_KINDS)
def test_a_command_goes_on_until_its_quotes_are_closed(client: Client, tmp_path: Path, tmux: bool) -> None:
    with in_terminal(client, tmp_path, tmux) as terminal:
        terminal.wait_for("ddb>")
        terminal.type('txn \'{"then": [' + ENTER)
        terminal.wait_for("...>")
        terminal.type('{"op": "put", "key": "multi", "value": {"n": [1,' + ENTER + "2]}}" + ENTER + "]}'" + ENTER)
        terminal.wait_for("succeeded at revision")
        item = client.get("multi")
        assert item is not None and item.value == {"n": [1, 2]}


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("tmux", SOME_KINDS)
def test_ctrl_c_cancels_a_line_and_a_command_but_not_the_shell(client: Client, tmp_path: Path, tmux: bool) -> None:
    with in_terminal(client, tmp_path, tmux) as terminal:
        terminal.wait_for("ddb>")
        terminal.type("put never done")
        terminal.wait_for("never done")
        terminal.interrupt("ddb>")
        terminal.type("txn '{" + ENTER)
        terminal.wait_for("...>")
        terminal.interrupt("ddb>")
        terminal.type("watch live/ --json" + ENTER)
        terminal.wait_for("watch live/ --json")
        terminal.interrupt("ddb>")
        terminal.type("lock x" + ENTER)
        terminal.wait_for("press Ctrl-C")
        terminal.interrupt("ddb>")
        assert "^Cddb>" not in terminal.screen()
        terminal.type("get city" + ENTER)
        terminal.wait_for("<city>")
        assert client.get("never") is None
        terminal.leave("ddb>")


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("tmux", SOME_KINDS)
def test_history_persists_across_sessions_and_is_private(client: Client, tmp_path: Path, tmux: bool) -> None:
    with in_terminal(client, tmp_path, tmux) as terminal:
        terminal.wait_for("ddb>")
        terminal.type("get city" + ENTER)
        terminal.wait_for("<city>")
        terminal.type(" put secret s3cret" + ENTER)
        terminal.wait_for("revision")
        terminal.type("exit" + ENTER)
        terminal.wait_ended()
    file = tmp_path / "state" / "ddb" / "history"
    assert file.stat().st_mode & 0o777 == 0o600
    text = file.read_text()
    assert "get city" in text and "s3cret" not in text
    with in_terminal(client, tmp_path, tmux) as terminal:
        terminal.wait_for("ddb>")
        terminal.type(UP + UP + ENTER)
        terminal.wait_for("<city>")


# By a script


def test_a_script_runs_without_a_prompt_and_exits_with_the_code_of_the_failed_command(client: Client) -> None:
    ran = script(client, "get city\nput j '{\"a\":\n[1]}' \\\n-t json\nget j\nget nothing\ncount user/\n")
    assert ran.stdout.splitlines() == ["<city>", ran.stdout.splitlines()[1], '{"a":[1]}', "3"]
    assert ran.stderr == "ddb: There is no key 'nothing'.\n"
    assert ran.returncode == 3
    assert script(client, "# a comment's quote\n  # another\ncount\n\n   \n").returncode == 0
    assert script(client, "ddb get city\nexit\nget nothing\n").stdout == "<city>\n"  # as people copy it from the docs


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("del f/x # keep f/y", ["del", "f/x"]),
        ("del f/x\t#", ["del", "f/x"]),
        ("del f/x # it's {\\", ["del", "f/x"]),
        ("put colour #ff0000", ["put", "colour", "#ff0000"]),
        (r"""del '#' \# "a # b" a\ # c#""", ["del", "#", "#", "a # b", "a #", "c#"]),
        ('put k -t json [ # it\'s one\n"\\" # \'"] # two', ["put", "k", "-t", "json", '[ \n"\\" # \'"]']),
    ],
)
def test_a_standalone_hash_starts_a_comment(line: str, words: list[str]) -> None:
    assert words_of(line) == words


@pytest.mark.parametrize(("encoding", "end"), [("utf-8-sig", "\n"), ("utf-8", "\r"), ("utf-16", "\r\n")])
def test_a_script_runs_however_it_was_saved(client: Client, encoding: str, end: str) -> None:
    lines = ["put f/x 1", "# seed", "put f/y '🌊", "'", "put f/a \\", "  Oslo", "del f/x # keep f/y", ""]
    ran = ddb(client.servers[0], "shell", stdin=end.join(lines).encode(encoding))
    assert (ran.returncode, ran.stderr) == (0, "")
    assert {item.key: item.value for item in client.scan_all("f/")} == {"f/a": "Oslo", "f/y": "🌊\n"}


def test_a_script_truncated_mid_character_does_not_run_its_last_line(client: Client) -> None:
    ran = ddb(client.servers[0], "shell", stdin="del cityx".encode("utf-16")[:-1])
    assert ran.returncode == 2 and "not valid UTF-16" in ran.stderr
    assert client.get("city") is not None


def test_an_unclosed_quote_skips_the_rest_of_the_script(client: Client) -> None:
    ran = script(client, '# one\nget city\nput half \'{"a":\nget city\n')
    assert (ran.returncode, ran.stdout) == (2, "<city>\n")
    assert ran.stderr == "ddb: A quote on line 3 is not closed, so the rest of the script was not run.\n"
    assert client.get("half") is None


@pytest.mark.parametrize("line", ["export all.jsonl", "bench"])
def test_ctrl_c_ends_a_script(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    def execute(words: Sequence[str]) -> int:
        assert words == line.split()
        if words == ["bench"]:
            return 130  # it shows what it has
        raise KeyboardInterrupt

    monkeypatch.setattr(sys, "stdin", io.StringIO(f"{line}\ndel --all\n"))
    assert shell.Shell(cast(Any, None), execute).run() == 130


def test_a_command_in_a_script_cannot_consume_the_script_as_standard_input(client: Client) -> None:
    refused = ["put city --file -", "put city Rome --if-file -", "get -", "del -", "txn", "import -"]
    ran = script(client, "\n".join([*refused, "export - -q", "lock a -- echo -", "get city"]))
    assert ran.stderr == "ddb: Standard input is the script itself. Read a file instead.\n" * len(refused)
    assert ran.stdout.splitlines()[-2:] == ["-", "<city>"] and '{"key":"city","value":"<city>"}' in ran.stdout


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ('put k {"a": ["it\'s", "\\"}🌊"]} -t json', ["put", "k", '{"a": ["it\'s", "\\"}🌊"]}', "-t", "json"]),
        ('put k -t json [\n"a",\n1]', ["put", "k", "-t", "json", '[\n"a",\n1]']),
        ('ddb txn {"then":[]}', ["txn", '{"then":[]}']),
        ('put k {"a": 1}', ["put", "k", '{"a": 1}']),
        ("put 'a {\"b\"} c' '[1]' -t json", ["put", 'a {"b"} c', "[1]", "-t", "json"]),
        (r"put {k}:1 [\"a\"] -t json", ["put", "{k}:1", '["a"]', "-t", "json"]),
        ('put k {"a":1}', ["put", "k", '{"a":1}']),
        (r'put k [[1],"it\\","🌊 # b"]', ["put", "k", r'[[1],"it\\","🌊 # b"]']),
        ('put k 2 --if-value={"a":1}', ["put", "k", "2", '--if-value={"a":1}']),
        ('put {user}:"a b" [1,2]', ["put", "{user}:a b", "[1,2]"]),
        ('lock a -- [ "x" ]', ["lock", "a", "--", "[", "x", "]"]),
        ("scan {", ["scan", "{"]),
    ],
)
def test_unambiguous_json_needs_no_shell_quoting(line: str, words: list[str]) -> None:
    assert words_of(line) == words


def test_unquoted_json_is_kept_verbatim_or_rejected_if_invalid(client: Client) -> None:
    wrong = ["{'a':1}", '{"a":1,}', '{a:"b"}', '["a"]x', "['1'] -t json", '1 --if-value={"a":}']
    lines = [
        *(f"put j/no {value}" for value in wrong),
        'put j/a {"a":1}',
        'put j/b {"a":',
        "1}",
        'put j/c ["c",\\',
        "2]",
    ]
    ran = script(client, "\n".join(lines))
    assert ran.returncode == 2 and ran.stderr.count("does not begin valid JSON") == len(wrong)
    assert [item.value for item in client.scan("j/")] == ['{"a":1}', '{"a":\n1}', '["c",2]']


def test_a_tilde_is_the_home_directory_in_the_names_of_files_only(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "v").write_text("from a file")
    lines = ["put ~/a ~/v", "put ~/b --file ~/v", "export ~/all.jsonl --prefix ~/", "import ~/all.jsonl --into copy"]
    ran = script(client, "\n".join(lines))
    assert ran.returncode == 0 and (tmp_path / "all.jsonl").exists(), ran.stderr
    assert {item.key: item.value for item in client.scan("copy")} == {"copy~/a": "~/v", "copy~/b": "from a file"}


def test_json_can_span_multiple_lines(client: Client) -> None:
    ran = script(client, 'txn {\n"then": [{"op": "put", "key": "j", "value": "#\\\\"}\n]}\ntxn {"then":\n')
    assert ran.stdout.startswith("succeeded") and script(client, "get j").stdout == "#\\\n"
    assert ran.stderr == "ddb: A bracket on line 4 is not closed, so the rest of the script was not run.\n"


def test_the_shell_keeps_a_format_until_another_one_is_chosen(client: Client) -> None:
    lines = (
        r"\o raw",
        "get city",
        "count --json",
        "export - -q --prefix x",
        r"\o xml",
        r"\o",
        "get city",
        r"\q",
        "count",
    )
    ran = script(client, "\n".join(lines))
    assert ran.stdout.startswith('<city>{"ok":true,"count":5,') and ran.stdout.endswith("}\n<city>\n")
    assert ran.stderr == "ddb: \\o can't be used like this. See `help`.\n"


def test_timing_is_switched_on_and_off(client: Client) -> None:
    said = script(client, "\\timing\ncount\n\\timing\ncount\n").stdout
    assert re.fullmatch(r"timing is on\n5\ntook \d+\.\d ms\ntiming is off\n5\n", said)


def test_a_command_is_repeated_until_ctrl_c(monkeypatch: pytest.MonkeyPatch) -> None:
    done: list[object] = []

    def sleep(seconds: float) -> None:
        done.append(seconds)
        if len(done) == 4:
            raise KeyboardInterrupt

    monkeypatch.setattr(shell.time, "sleep", sleep)
    monkeypatch.setattr(sys, "stdin", io.StringIO("\\watch soon count\n\\watch 2\n\\watch 2.5 count 'a b'\n"))
    assert shell.Shell(cast(Any, None), lambda words: done.append(words) or 0).run() == 130
    assert done == [["count", "a b"], 2.5] * 2


def test_shell_help_matches_the_command_line_help(client: Client) -> None:
    said = script(client, "help\nhelp put\nhelp nonsense\n")
    assert said.stdout.startswith(main.overview()) and "ddb put city Oslo" in said.stdout
    assert script(client, "?\n\\? put\n").stdout == said.stdout and r"\timing" in script(client, "help timing").stdout
    assert said.stderr == "ddb: There is no command 'nonsense'. `ddb --help` lists them all.\n"


def test_a_bad_command_prints_a_one_line_error_and_the_shell_continues(client: Client) -> None:
    ran = script(
        client,
        "frobnicate\nget a --frob\nput\nget city --timeout x\nput city {nonsense} -t json\nget city --timeout 2\n",
    )
    assert ran.stdout == "<city>\n"
    assert len(ran.stderr.splitlines()) == 5
    assert all(line.startswith("ddb") for line in ran.stderr.splitlines())


def test_another_server_may_be_named_for_one_command(client: Client) -> None:
    ran = script(client, f"get city --server {NOBODY} --timeout 0.2\nget city\n")
    assert ran.stdout == "<city>\n" and f"{NOBODY} can't be reached" in ran.stderr


@pytest.mark.slow
def test_the_shell_works_without_readline(client: Client, tmp_path: Path) -> None:
    code = (
        "import sys; sys.modules['readline'] = None\n"
        "from ddb.tools.cli.main import main\n"
        f"sys.exit(main(['--server', {client.servers[0]!r}, 'shell']))"
    )
    env = environment(XDG_STATE_HOME=str(tmp_path / "state"), HOME=str(tmp_path))
    with Terminal([sys.executable, "-c", code], tmp_path, env, False) as terminal:
        terminal.wait_for("ddb>")
        terminal.type("get city" + ENTER)
        terminal.wait_for("<city>\nddb>")
        terminal.interrupt("ddb>")
        terminal.type("count user/" + ENTER)
        terminal.wait_for("3")
        terminal.leave("ddb>")


@pytest.mark.parametrize("sign", [{"__doc__": "editing using libedit readline."}, {"backend": "editline"}])
def test_libedit_completes_with_tab_and_keeps_the_history(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sign: dict[str, str]
) -> None:
    history, bound = [], []
    libedit = SimpleNamespace(
        **sign, parse_and_bind=bound.append, add_history=history.append, set_completer=id, set_completer_delims=id
    )
    monkeypatch.setattr(shell, "readline", libedit)
    monkeypatch.setattr(shell, "HISTORY_LINES", 2)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(sys, "stdin", io.StringIO("count\nget 🌊\n"))
    (tmp_path / "ddb").mkdir()
    shell.history_file().write_text("_HiStOrY_V2_\nold\nget\\040a\ncount\n")
    one = shell.Shell(client, lambda words: 0)
    one.interactive = True
    assert one.run() == 0
    assert bound == ["bind ^I rl_complete"]
    assert history == shell.history_file().read_text("utf-8").splitlines() == ["get a", "count", "get 🌊"]


@pytest.mark.slow
def test_the_shell_starts_even_if_no_server_is_reachable(tmp_path: Path) -> None:
    argv = [sys.executable, "-m", "ddb", "--server", NOBODY, "--timeout", "0.2", "shell"]
    env = environment(XDG_STATE_HOME=str(tmp_path), HOME=str(tmp_path))
    with Terminal(argv, tmp_path, env, False) as terminal:
        terminal.wait_for("No server has answered yet")
        terminal.type("get us" + TAB + ENTER)
        terminal.wait_for("can't be reached")
        terminal.leave("ddb>")


def test_completions_match_the_typed_context_and_quoting(client: Client) -> None:
    one = shell.Shell(client, lambda words: 0)

    def offered(line: str) -> list[str]:
        begin = max(line.rfind(blank) for blank in " \t") + 1
        return one.candidates(line, begin, len(line) - begin)

    assert offered("get 'two w") == ["words'"]
    assert offered('get "two w') == ['words"']
    assert offered("get tw") == ["'two words'"]
    assert offered("put city -t by") == ["bytes "]
    assert offered("put city u") == []
    assert offered("nonsense u") == []
    assert offered("help pu") == ["purge ", "put "]
    assert offered("lease ke") == ["keepalive "]
    assert offered("transfer ") == ["n1 "]
    assert offered(r"\t") == [r"\timing "]
    assert offered(r"\watch 2 get ci") == ["city"]


def test_the_history_file_is_where_xdg_says(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "x"))
    assert shell.history_file() == tmp_path / "x" / "ddb" / "history"
    monkeypatch.setenv("XDG_STATE_HOME", "relative/is/ignored")
    assert shell.history_file() == tmp_path / ".local" / "state" / "ddb" / "history"


@given(st.lists(st.text(st.characters(blacklist_categories=["Cs"]), max_size=12), min_size=1, max_size=4))
def test_quoted_text_parses_back_to_the_same_single_word(texts: list[str]) -> None:
    for mark in "'\"":
        line = " ".join(shell.quoted(text, mark) for text in texts)
        assert shlex.split(line) == texts
        assert last_word(line)[:2] == (texts[:-1], texts[-1])


@given(st.text("abc'\"\\ \t", max_size=12))
@example("\\  ")
def test_completion_can_parse_any_partial_line(line: str) -> None:
    before, typed, start = last_word(line)
    assert shlex.split(line[:start]) == before and (start or not before)
    assert len(typed) <= len(line) - start
