"""The command line's promises: what goes to which stream, and what each exit code means."""

from __future__ import annotations

import ast
import json
import os
import re
import runpy
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from ddb import errors
from ddb.tools.cli import main
from ddb.tools.cli.arguments import COMMANDS, find, parse
from ddb.util.terminal import wants_colour
from tests.support import patient_cli, processes
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import wait
from tests.support.processes import REPOSITORY, Forked, environment
from tests.support.proving import size
from tests.support.terminal import CTRL_D, ENTER, Terminal
from tests.tools.cli.closed_ports import NOBODY, NOBODY_2, NOBODY_3


@dataclass
class Ran:
    code: int
    out: str
    err: str


Run = Callable[..., Ran]


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as one:
        yield one


@pytest.fixture
def frozen_servers():
    with patient_cli.patient_clock() as addresses:
        yield addresses


@pytest.fixture
def run_here(
    server: FakeServer, frozen_servers, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> Run:
    """Runs a command line in this process against the fake server."""
    monkeypatch.setenv("DDB_SERVER", server.address)

    def run_main(*argv: str) -> Ran:
        code = main.main(list(argv))
        return Ran(code, *capsys.readouterr())

    return run_main


def item(key: str, value: Any, rev: int = 7) -> dict[str, Any]:
    return {"key": key, "value": value, "rev": rev, "created": 3, "version": 2}


def command(*argv: str | bytes, server: str = NOBODY, input: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Runs a command line as a process of its own."""
    return processes.run(patient_cli.__name__, "--server", server, *map(os.fsdecode, argv), stdin=input)


# Values in and out


def test_a_value_has_the_type_that_is_named(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "rev": 12}
    assert run_here("put", "n", "5", "--type", "text") == Ran(0, "revision 12\n", "")
    run_here("put", "n", "5", "--type", "json")
    run_here("put", "n", "5", "--type", "bytes")
    assert [r["value"] for r in server.requests] == ["5", 5, {"$b64": "NQ=="}]


@pytest.mark.parametrize(
    ("value", "shown"), [("Oslo", "Oslo\n"), ("", "\n"), ("1\n2", "1\n2\n"), ({"a": [1, "ø"]}, '{"a":[1,"ø"]}\n')]
)
def test_get_shows_text_as_it_is_and_anything_else_as_json(
    server: FakeServer, run_here: Run, value: Any, shown: str
) -> None:
    server.answer = lambda request: {"ok": True, "found": True, **item("k", value)}
    assert run_here("get", "k") == Ran(0, shown, "")


def test_bytes_pass_through_put_and_get_unchanged(server: FakeServer) -> None:
    kept: list[Any] = []

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if request["op"] == "put":
            kept.append(request["value"])
            return {"ok": True, "rev": 1}
        return {"ok": True, "found": True, **item("k", kept[-1])}

    server.answer = answer
    raw = bytes(range(256))
    assert command("put", "k", "--file", "-", "--type", "bytes", server=server.address, input=raw).returncode == 0
    assert command("get", "k", server=server.address).stdout == raw


def test_a_dash_reads_the_value_from_standard_input(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1}
    command("put", "k", "--file", "-", "--type", "text", server=server.address, input="på\n".encode())
    command("put", "k", "--file", "-", "--type", "json", server=server.address, input=b' {"a": 1}\n')
    assert [r["value"] for r in server.requests] == ["på\n", {"a": 1}]


def test_non_utf_8_standard_input_is_a_usage_error(client) -> None:
    ran = command("put", "k", "--file", "-", server=client.servers[0], input=b"\xff\xfe")
    assert (ran.returncode, ran.stdout) == (2, b"")
    assert ran.stderr == b"ddb: Standard input is not UTF-8. To store other bytes, use -t bytes.\n"


@pytest.mark.parametrize(
    "words",
    [
        ["scan", "\udcff"], ["scan", "--start", "\udcff"], ["count", "\udcff"], ["incr", "\udcff"], ["watch", "\udcff"],
        ["watch", "--key", "\udcff"], ["history", "\udcff"], ["history", "--prefix", "\udcff"], ["diff", "1", "2", "\udcff"],
        ["export", "-", "--prefix", "\udcff"], ["import", "-", "--into", "\udcff"],
    ],
)  # fmt: skip
def test_a_non_utf_8_key_is_a_usage_error(run_here: Run, words: list[str]) -> None:
    ran = run_here(*words)
    assert (ran.code, ran.out) == (2, "")
    assert ran.err.count("\n") == 1 and "b'\\xff' is not UTF-8." in ran.err


def test_json_prints_the_reply_as_it_came(server: FakeServer, run_here: Run) -> None:
    reply = {"ok": True, "found": True, **item("k", {"$b64": "AQ=="}), "new": "field"}
    server.answer = lambda request: reply
    assert json.loads(run_here("get", "k", "--json").out) == reply
    assert json.loads(run_here("--json", "get", "k").out) == reply


def test_output_is_utf_8_whatever_the_locale_says(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "found": True, **item("k", "Ærø \U0001f30a")}
    argv = [sys.executable, "-m", patient_cli.__name__, "--server", server.address, "get", "k"]
    env = environment(PYTHONIOENCODING="ascii", LC_ALL="C")
    assert subprocess.run(argv, capture_output=True, env=env, check=True).stdout.decode() == "Ærø \U0001f30a\n"


def test_rows_are_aligned_for_people_and_have_tabs_for_programs(server: FakeServer, tmp_path: Path) -> None:
    items = [item("a", 1), item("日本", "x"), item("long key", "two\nlines")]
    server.answer = lambda request: {"ok": True, "items": items, "more": False, "rev": 9}
    assert command("scan", server=server.address).stdout.decode() == 'a\t1\n日本\tx\nlong key\t"two\\nlines"\n'
    argv = [sys.executable, "-m", patient_cli.__name__, "--server", server.address, "scan"]
    with Terminal(argv, tmp_path, environment(), False) as terminal:
        terminal.wait_for('long key  "two')
        assert "\na         1\n日本      x\n" in f"\n{terminal.screen()}"


def test_several_keys_are_shown_each_with_its_value(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "found": request["key"] != "c", **item(request["key"], request["key"])}
    ran = run_here("get", "a", "b", "c")
    assert ran == Ran(3, "a\ta\nb\tb\n", "ddb: There is no key 'c'.\n")


def test_del_reports_a_lower_bound_if_the_deleted_count_is_uncertain(server: FakeServer, run_here: Run) -> None:
    late = {"ok": False, "error": "timeout", "message": "Too late."}
    steps = [{"ok": True, "deleted": n, "more": n > 1, "rev": 7} for n in (2, 1)]
    answers = iter([*steps, steps[0], late, steps[1]])
    server.answer = lambda request: next(answers) if request["op"] == "delete_range" else {"ok": True}
    assert run_here("del", "--prefix", "a").out == "3 keys deleted\n"
    assert run_here("del", "--prefix", "a").out == "at least 3 keys deleted\n"


def test_all_keys_are_deleted_only_if_the_user_says_all(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "deleted": 2, "more": False, "rev": 7}
    for arguments in ("--prefix=", "--all k", "--all --prefix a", "--all --if-rev 7", "--all --prefix=", ""):
        ran = run_here("del", *arguments.split())
        assert ran.code == 2 and ("--all" in ran.err or "--prefix is empty" in ran.err), arguments
    assert not server.requests
    assert run_here("del", "--all").out == "2 keys deleted\n"
    assert [(r["op"], r["prefix"]) for r in server.requests] == [("delete_range", "")]


# Keys and values from elsewhere


def test_keys_and_values_come_from_files_and_standard_input(server: FakeServer, run_here: Run, tmp_path: Path) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1, "deleted": 1, "found": True, **item("k", "v"), "version": 1}
    text, raw, keys = tmp_path / "text", tmp_path / "raw", tmp_path / "keys"
    text.write_text("på\n")
    raw.write_bytes(b"\x00\xff")
    keys.write_text("one\ntwo words\n@odd\n")
    run_here("put", "k", "--file", str(text), "-t", "text")
    run_here("put", "--file", str(raw), "k", "-t", "bytes")
    assert [(r["key"], r["value"]) for r in server.requests] == [("k", "på\n"), ("k", {"$b64": "AP8="})]
    server.requests.clear()
    run_here("del", "first", "--file", str(keys), "--key", "@three", "--key", "-", "last")
    assert [r["key"] for r in server.requests] == ["first", "one", "two words", "@odd", "@three", "-", "last"]
    server.requests.clear()
    command("get", "-", server=server.address, input=b"a\nb\n")
    assert [r["key"] for r in server.requests] == ["a", "b"]


@pytest.mark.parametrize(
    ("argv", "code"),
    [
        (["put", "k", "--file", "-", "--if-file", "-"], 2),
        (["put", "k", "--file", ""], 2),
        (["put", "k", "--file", "/nonexistent"], 2),
    ],
)
def test_unreadable_input_prints_a_one_line_error(run_here: Run, argv: list[str], code: int) -> None:
    ran = run_here(*argv)
    assert ran.code == code and re.fullmatch(r"ddb: [^\n]+\n", ran.err)


def test_a_non_utf_8_argument_is_accepted_only_as_a_bytes_value(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1}
    assert command("get", b"\xff", server=server.address).stderr.startswith(
        b"ddb: A key or value on the command line is"
    )
    assert command("put", "k", b"\xff", "-t", "bytes", server=server.address).returncode == 0
    assert [r["value"] for r in server.requests] == [{"$b64": "/w=="}]


def test_bytes_are_shown_as_base64_on_a_terminal(server: FakeServer, tmp_path: Path) -> None:
    server.answer = lambda request: {"ok": True, "found": True, **item("k", {"$b64": "G1sySg=="})}
    argv = [sys.executable, "-m", patient_cli.__name__, "--server", server.address, "get", "k"]
    with Terminal(argv, tmp_path, environment(), False) as terminal:
        terminal.wait_for('{"$b64":"G1sySg=="}')


# Exit codes


def test_a_missing_key_exits_3(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "found": False, "key": "k", "deleted": 0, "rev": 4}
    assert run_here("get", "k") == Ran(3, "", "ddb: There is no key 'k'.\n")
    assert run_here("del", "k") == Ran(3, "", "ddb: There was no key 'k'.\n")
    assert run_here("get", "k", "--json").code == 3


def test_a_failed_condition_exits_4(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "applied": False, "found": True, "value": "x", "rev": 9}
    ran = run_here("put", "k", "v", "--if-rev", "8")
    assert ran == Ran(4, "", "ddb: The condition does not hold, so nothing was changed: 'k' is at revision 9.\n")
    server.answer = lambda request: {"ok": True, "applied": False, "found": False, "rev": 0, "deleted": 0}
    assert run_here("del", "k", "--if-rev", "7").code == 4
    server.answer = lambda request: {"ok": True, "succeeded": False, "results": [], "rev": 9}
    assert run_here("txn", '{"if":[{"key":"a","exists":true}]}').code == 4


def test_an_unconditional_put_sends_no_conditions_and_still_prints_applied(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "rev": 9, "version": 1}
    ran = run_here("put", "k", "v", "-t", "text", "--json")
    assert "if" not in server.requests[0]
    assert ran == Ran(0, '{"ok":true,"applied":true,"rev":9,"version":1}\n', "")


def test_the_conditions_of_a_write_all_reach_the_server(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "rev": 9}
    run_here("put", "k", "1", "--type", "json", "--if-rev", "8", "--if-value", "0", "--if-exists")
    run_here("put", "k", "v", "-t", "text", "--if-absent")
    assert server.requests[0]["if"] == [{"rev": 8}, {"value": 0}, {"exists": True}]
    assert server.requests[1]["if"] == [{"exists": False}]


@pytest.mark.parametrize("write", [["put", "k", "new"], ["del", "k"]], ids=["put", "del"])
@pytest.mark.parametrize("condition", [["--if-rev", "0"], ["--if-value", ""]], ids=["rev", "value"])
def test_a_zero_or_empty_condition_still_protects_the_key(client, run_here: Run, write, condition) -> None:
    client.put("k", "old")
    assert run_here("--server", client.servers[0], *write, *condition).code == 4
    assert client["k"] == "old"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "exit_code"), [("no_leader", 5), ("timeout", 6), ("bad_request", 2), ("too_large", 2), ("read_only", 1)]
)
def test_a_server_error_prints_one_line_and_sets_the_matching_exit_code(
    server: FakeServer, run_here: Run, code: str, exit_code: int
) -> None:
    server.answer = lambda request: failure(code)
    assert run_here("put", "k", "v", "-t", "text") == Ran(exit_code, "", f"ddb: The fake server says {code}.\n")
    assert exit_code == errors.BY_CODE[code].exit_code


def test_an_unanswered_write_exits_6_and_an_unanswered_read_exits_5(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: None
    assert run_here("incr", "n").code == 6
    assert run_here("get", "n", "--timeout", "0.1").code == 5


@pytest.mark.slow
def test_an_unreachable_server_exits_5(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: status_of("n1", "leader", 9, 9, [voter("n1", server.address)])
    ran = run_here("mirror", NOBODY)
    assert ran == Ran(5, "", f"ddb: No server answered: {NOBODY} can't be reached (connection refused).\n")
    server.close()
    for command in (["get", "k"], ["status"]):
        ran = run_here(*command, "--timeout", "0.5")
        assert ran.code == 5
        assert ran.err == (
            f"ddb: No server answered: {server.address} can't be reached (connection refused). "
            "These addresses come from DDB_SERVER.\n"
        )


@pytest.mark.parametrize(
    "argv",
    [
        ["frobnicate"],
        ["get"],
        ["get", "k", "--frobnicate"],
        ["put", "k", "{", "--type", "json"],
        ["put", "k", "NaN", "--type", "json"],
        ["put", "k", "v", "--if-rev", "-1"],
        ["put", "k", "v", "--if-rev"],
        ["put", "k", "v", "w"],
        ["put", "k"],
        ["incr", "k", "much"],
        ["scan", "a", "--start", "b"],
        ["scan", "--limit", "0"],
        ["txn", "{}"],
        ["txn", "{nonsense"],
        ["get", "k", "--timeout", "nan"],
        ["get", "k", "--timeo", "1"],
        ["get", "k", "--server", "nowhere"],
        ["get", "k", "--timeout", "-1"],
        ["up", "--nodes", "0"],
        ["up", "--port", "70000"],
        ["up", "--election", "coin"],
        ["up", "-o", "csv"],
    ],
)
def test_bad_usage_exits_2_with_a_one_line_error(run_here: Run, argv: list[str]) -> None:
    ran = run_here(*argv)
    assert (ran.code, ran.out) == (2, "")
    assert re.fullmatch(r"ddb[^\n]*: [^\n]+\n", ran.err)


def test_a_missing_file_prints_a_one_line_error(run_here: Run) -> None:
    assert run_here("txn", "/nonexistent/txn.json") == Ran(
        2, "", "ddb: No such file or directory: /nonexistent/txn.json.\n"
    )


def test_ctrl_c_exits_130(server: FakeServer) -> None:
    server.silent = True
    argv = [sys.executable, "-m", "ddb", "--server", server.address, "put", "k", "v", "--timeout", "60"]
    with Forked(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        wait(lambda: server.requests, what="the request arrives")
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=10)
    assert (process.returncode, out, err) == (130, b"", b"")


@pytest.mark.slow
def test_ctrl_c_during_startup_exits_130(tmp_path: Path) -> None:
    (tmp_path / "argparse.py").write_text("raise KeyboardInterrupt  # as if it had come just here")
    env = {**environment(), "PYTHONPATH": f"{tmp_path}{os.pathsep}{REPOSITORY}"}
    for argv in ([sys.executable, "-m", "ddb"], [sys.executable, "-S", str(REPOSITORY / "bin/ddb")]):
        ran = subprocess.run([*argv, "--help"], env=env, capture_output=True, timeout=30)
        assert (ran.returncode, ran.stdout, ran.stderr) == (130, b"", b"")


def test_a_broken_pipe_exits_141_without_a_traceback(server: FakeServer) -> None:
    page = [item(f"key{n}", "x" * 1000) for n in range(1000)]
    server.answer = lambda request: {"ok": True, "items": page, "more": False, "rev": 1}
    argv = [sys.executable, "-m", patient_cli.__name__, "--server", server.address, "scan"]
    with Forked(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stderr is not None
        assert process.stdout.readline().startswith(b"key0\t")
        process.stdout.close()
        assert process.stderr.read() == b""
    assert process.returncode == 141


# Commands


def test_scan_prints_one_line_per_item_across_all_pages(server: FakeServer, run_here: Run) -> None:
    pages = [
        {"ok": True, "items": [item("a", "one"), item("b", "two\nlines")], "more": True, "rev": 9},
        {"ok": True, "items": [item("c", 3)], "more": False, "rev": 9},
    ]
    server.answer = lambda request: pages[len(server.requests) - 1]
    assert run_here("scan").out == 'a\tone\nb\t"two\\nlines"\nc\t3\n'
    assert server.requests[1]["start"] == "b\0"


def test_a_text_that_could_be_taken_for_json_is_shown_in_quotes(server: FakeServer, run_here: Run) -> None:
    """So that people see why they can't add to a "5"."""
    values = [
        "5",
        5,
        '{"a":1}',
        {"a": 1},
        "null",
        None,
        '"q"',
        " 5",
        "5 ",
        "Oslo",
        "[",
        "",
        "a b",
        "\t",
        {"$b64": "AQ=="},
    ]
    items = [item(key, value) for key, value in zip("5bcdefghijklmno", values, strict=True)]
    server.answer = lambda request: {"ok": True, "items": items, "more": False, "rev": 9}
    shown = [line.split("\t") for line in run_here("scan").out.splitlines()]
    assert [key for key, _ in shown] == list("5bcdefghijklmno")
    assert [text for _, text in shown] == [
        '"5"', "5", '"{\\"a\\":1}"', '{"a":1}', '"null"', "null", '"\\"q\\""', '" 5"', '"5 "', "Oslo", "[", "", "a b",
        '"\\t"', '{"$b64":"AQ=="}',
    ]  # fmt: skip


def test_json_output_merges_all_pages_into_one_document(server: FakeServer, run_here: Run) -> None:
    """So that any program can read it."""
    pages = {
        "scan": [{"items": [item("a", 1), item("b", '"')]}, {"items": [item("c", None)]}],
        "lease list": [{"leases": [{"lease": 1}]}, {"leases": [{"lease": 2}, {"lease": 3}]}],
        "history": [{"changes": [{"rev": 1}]}, {"changes": [{"rev": 2}]}],
        "scan none": [{"items": []}],
    }
    for words, these in pages.items():
        answers = iter({"ok": True, **page, "more": page is not these[-1], "rev": 9} for page in these)
        server.answer = lambda request, answers=answers: (  # type: ignore[misc]
            {"ok": True} if request["op"] == "status" else next(answers)
        )
        name = next(iter(these[0]))
        ran = run_here(*words.split(), "--json")
        whole = [one for page in these for one in page[name]]
        assert json.loads(ran.out) == {"ok": True, "rev": 9, name: whole, "more": False}


def test_the_too_large_error_for_bytes_explains_the_base64_overhead(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: failure("too_large")
    assert run_here("put", "k", "v").err == "ddb: The fake server says too_large.\n"
    assert run_here("put", "k", "v", "-t", "bytes").err.endswith(
        " Bytes are sent as base64, which adds a third to their size.\n"
    )


def test_scan_explains_that_a_prefix_is_not_a_glob_pattern(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "items": [], "more": False, "rev": 9}
    said = "ddb: No key begins with 'user*'. A prefix is not a pattern, so leave out the *.\n"
    assert run_here("scan", "user*") == Ran(0, "", said)
    assert run_here("scan", "user") == Ran(0, "", "")


def test_scan_takes_no_more_than_its_limit(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "items": [item("a", 1)], "more": True, "rev": 9}
    assert run_here("scan", "a", "--limit", "2", "--keys-only", "--reverse").out == "a\na\n"
    assert [r["limit"] for r in server.requests] == [2, 1]
    assert server.requests[1] == {**server.requests[0], "limit": 1, "end": "a", "rev": 9, "timeout": mock.ANY}


def test_del_accepts_every_key_as_printed_by_scan(server: FakeServer, run_here: Run) -> None:
    keys = ["tmp/a", "tmp/b\nprod", "tmp/\t\r\u2028å", '"tmp/"', '"', "\\n"]
    server.answer = lambda request: {"ok": True, "items": [item(key, 1) for key in keys], "more": False, "rev": 9}
    shown = run_here("scan", "--keys-only").out
    server.requests.clear()
    server.answer = lambda request: {"ok": True, "deleted": 1, "rev": 9}
    command("del", "-", server=server.address, input=shown.encode())
    assert [request["key"] for request in server.requests] == keys


def test_count_incr_and_the_cluster_commands_show_their_result(server: FakeServer, run_here: Run) -> None:
    replies: dict[str, dict[str, Any]] = {
        "count": {"count": 4},
        "incr": {"value": -2, "rev": 8},
        "members": {"members": [voter(f"n{n}", "h:1") | {"alive": True} for n in (1, 2, 3)]},
        "member_remove": {"rev": 9},
        "transfer": {"leader": "h:2", "name": "n2"},
    }
    server.answer = lambda request: {"ok": True, **replies[request["op"]]}
    assert run_here("count", "user/", "--stale").out == "4\n"
    assert server.requests[0]["read"] == "stale"
    assert run_here("incr", "n", "-3").out == "-2\n"
    assert server.requests[1]["by"] == -3
    outlook = "The cluster cannot survive another failure.\n"
    assert run_here("remove", "n3").out == f"n3 was removed at revision 9\n{outlook}"
    assert run_here("transfer").out == "the leader is n2 at h:2\n"


@pytest.mark.slow
def test_a_member_that_runs_is_removed_only_if_the_user_agrees(server: FakeServer, tmp_path: Path) -> None:
    members = [voter(f"n{n}", "h:1") | {"alive": n > 1} for n in range(1, 6)]
    server.answer = lambda request: {"ok": True, "rev": 9, "members": members}
    for words, answer, said in (
        (["n2"], "n", "n2 is still running. Without it, the cluster cannot survive another failure."),
        (["n2"], "y", "n2 was removed at revision"),
        (["n2", "--yes"], "", "n2 was removed at revision"),
        (["n1"], "", "The cluster survives 1 more failure."),
    ):
        server.requests.clear()
        argv = [sys.executable, "-m", patient_cli.__name__, "--server", server.address, "remove", *words]
        with Terminal(argv, tmp_path, environment(), False) as terminal:
            if answer:
                terminal.wait_for("Remove it permanently? [y/N]")
                terminal.type(answer + ENTER)
            terminal.wait_for("Nothing was changed." if answer == "n" else said)
            assert said in terminal.screen()
        assert [r["op"] for r in server.requests] == ["members", *([] if answer == "n" else ["member_remove"])]


def test_incr_explains_that_a_number_was_stored_as_text(server: FakeServer, run_here: Run) -> None:
    refused = {"ok": False, "error": "bad_request", "message": "The value under 'n' is not an integer."}
    server.answer = lambda request: (
        refused if request["op"] == "incr" else {"ok": True, "found": True, **item("n", "5")}
    )
    ran = run_here("incr", "n")
    assert (ran.code, ran.out) == (2, "")
    assert ran.err.endswith("is not an integer. It is text. To store a number: ddb put n 5 -t json --if-rev 7\n")


def test_a_transaction_comes_from_the_argument_a_file_or_standard_input(
    server: FakeServer, run_here: Run, tmp_path: Path
) -> None:
    server.answer = lambda request: {"ok": True, "succeeded": True, "results": [{"ok": True, "rev": 5}], "rev": 5}
    text = '{"then":[{"op":"put","key":"a","value":1}]}'
    file = tmp_path / "txn.json"
    file.write_text(text)
    shown = 'succeeded at revision 5\n{"ok":true,"rev":5}\n'
    assert run_here("txn", text) == Ran(0, shown, "")
    assert run_here("txn", str(file)) == Ran(0, shown, "")
    piped = command("txn", server=server.address, input=text.encode())
    assert (piped.stdout.decode(), piped.stderr) == (shown, b"")
    argv = [sys.executable, "-m", patient_cli.__name__, "--server", server.address, "txn"]
    with Terminal(argv, tmp_path, environment(), False) as terminal:
        terminal.wait_for("Type the transaction as a JSON object")
        terminal.type(text + ENTER + CTRL_D)
        terminal.wait_for("succeeded at revision 5")
    assert [r["then"] for r in server.requests] == [[{"op": "put", "key": "a", "value": 1}]] * 4


def status_of(name: str, role: str, commit: int, applied: int, members: list[dict[str, Any]]) -> dict[str, Any]:
    log = {"first": 1, "last": commit, "commit": commit, "applied": applied, "persisted": commit}
    common = {"ok": True, "node": name, "id": name * 2, "role": role, "term": 4, "log": log, "version": "5.0.0"}
    return {**common, "members": members}


def voter(name: str, address: str) -> dict[str, Any]:
    return {"name": name, "id": name * 2, "address": address, "role": "voter"}


def test_status_asks_every_member_and_shows_one_aligned_table(
    server: FakeServer, run_here: Run, frozen_servers
) -> None:
    with FakeServer() as other, socket.create_server(("127.0.0.1", 0)) as frozen:
        frozen_servers.add(frozen.getsockname())
        silent = f"127.0.0.1:{frozen.getsockname()[1]}"
        named = {"n1": server.address, "n2": other.address, "n3": silent}
        members = [voter(name, address) for name, address in named.items()]
        server.answer = lambda request: {**status_of("n1", "follower", 90, 88, members), "read_only": True}
        other.answer = lambda request: {**status_of("n2", "leader", 100, 100, members), "survives": 0}
        ran = run_here("status", "--timeout", "1")
        frozen.close()
        shown = json.loads(run_here("status", "--json").out)
    width = max(map(len, named.values()))
    assert ran.code == 0
    assert ran.out.splitlines() == [
        f"NAME  ROLE                 TERM  {'ADDRESS':{width}}  VERSION  REVISION  LAG",
        f"n1    follower, read-only     4  {server.address:{width}}  5.0.0          88   12",
        f"n2    leader                  4  {other.address:{width}}  5.0.0         100    0",
        f"n3    unreachable             -  {silent:{width}}  -               -    -",
        "The cluster cannot survive another failure.",
    ]
    assert shown["ok"] and shown["warnings"] == []
    assert [(one["ok"], one["node"]) for one in shown["members"]] == [(True, "n1"), (True, "n2"), (False, "n3")]
    assert shown["members"][2]["error"] == "unreachable"


def test_status_shows_spares_failure_tolerance_and_warnings(server: FakeServer, run_here: Run) -> None:
    with FakeServer() as other:
        members = [voter("n1", server.address), {**voter("n2", other.address), "spare": True}]
        leader = status_of("n1", "leader", 9, 9, members)
        server.answer = lambda request: {**leader, "survives": 1, "warnings": ["Mind the gap."], "cluster": "a"}
        other.answer = lambda request: {
            **status_of("n2", "learner", 9, 9, members), "warnings": ["Mind the gap."], "cluster": "b"
        }  # fmt: skip
        ran = run_here("status", "--server", f"{server.address},{other.address}")
    assert [line.split()[1] for line in ran.out.splitlines()] == ["ROLE", "leader", "spare", "cluster"]
    assert ran.out.endswith("\nThe cluster survives 1 more failure.\n")
    assert ran.err == "ddb: Mind the gap.\nddb: These are 2 clusters, which share no data: n1 and n2.\n"


def test_status_leaves_out_removed_members_and_warns_of_equal_names(server: FakeServer, run_here: Run) -> None:
    with FakeServer() as other:
        members = [voter("n1", server.address), {**voter("n1", other.address), "id": "second"}]
        status = {**status_of("n1", "leader", 9, 9, members), "cluster": "a"}
        server.answer = lambda request: status
        other.answer = lambda request: {**status, "id": "second", "role": "follower"}
        servers = f"{NOBODY},{server.address}"
        ran = run_here("status", "--server", servers)
        (warning,) = json.loads(run_here("status", "--server", servers, "--json").out)["warnings"]
    assert [line.split()[:2] for line in ran.out.splitlines()[1:]] in (
        [["n1", "leader"], ["n1", "follower"]],
        [["n1", "follower"], ["n1", "leader"]],
    )
    assert ran.err == f"ddb: {warning}\n" and "2 members are called n1: " in warning
    assert f"n1n1 at {server.address}" in warning and f"second at {other.address}" in warning


@pytest.mark.slow
@pytest.mark.proof
def test_without_a_majority_commands_list_the_voters_to_restart(server: FakeServer, run_here: Run) -> None:
    members = [voter("n1", server.address), voter("n3", NOBODY_3), voter("n2", NOBODY_2)]
    members += [{**voter("n4", NOBODY), "role": "learner"}]
    server.answer = lambda request: (
        status_of("n1", "candidate", 3, 3, members) if request["op"] == "status" else failure("no_leader")
    )
    reason = f"There is no majority: 2 of 3 voters don't answer. Start n2 at {NOBODY_2} and n3 at {NOBODY_3} again."
    for words in [["status"], ["get", "k"], *size([], [["scan"], ["lease", "list"], ["export", "-"]])]:
        ran = run_here(*words, "--timeout", "1")
        assert (ran.code, ran.err) == (5, f"ddb: {reason}\n")
    server.answer = lambda request: status_of("n1", "candidate", 3, 3, members) if request["op"] == "status" else None
    assert run_here("incr", "k", "--timeout", "1") == Ran(6, "", f"ddb: The outcome is unknown. {reason}\n")


def test_status_explains_how_to_recover_when_nodes_have_lost_their_data(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {**status_of("n1", "learner", 0, 0, []), "cluster": None}
    assert re.match("ddb: These nodes are new .* create a new cluster: .* start it again\\.", run_here("status").err)
    with FakeServer() as emptied:
        members = [voter("n1", server.address), voter("n2", emptied.address), voter("n3", NOBODY_3)]
        server.answer = lambda request: status_of("n1", "candidate", 3, 3, members)
        emptied.answer = lambda request: {**status_of("n2", "learner", 0, 0, []), "id": "new"}
        ran = run_here("status", "--timeout", "1")
    assert ran.code == 5 and ran.err.endswith(
        f"2 of 3 voters don't answer. Start n3 at {NOBODY_3} again. "
        f"Start n2 at {emptied.address} with the old data: only new nodes answer there.\n"
    )


def test_during_an_election_status_advises_retrying_instead_of_restarting_nodes(
    server: FakeServer, run_here: Run
) -> None:
    members = [voter("n1", server.address), voter("n2", NOBODY_2), voter("n3", NOBODY_3)]
    with FakeServer() as other:
        members[1]["address"] = other.address
        server.answer = lambda request: status_of("n1", "candidate", 3, 3, members)
        other.answer = lambda request: status_of("n2", "follower", 3, 3, members)
        ran = run_here("status")
    assert (ran.code, ran.err) == (
        5, "ddb: There is no leader now. The cluster is electing one, so try again in a moment.\n"
    )  # fmt: skip


def test_status_names_a_pending_move_as_the_reason_that_there_is_no_leader(server: FakeServer, run_here: Run) -> None:
    members = [voter("n1", server.address), voter("n2", NOBODY_2), voter("n3", NOBODY_3)]
    members[0]["address"] = NOBODY  # where n1 was
    moves = [voter("n1", server.address), voter("n3", "127.0.0.1:4")]
    status = {**status_of("n1", "follower", 3, 0, members), "address": server.address, "lag": None, "moves": moves}
    server.answer = lambda request: status
    ran = run_here("status")
    assert [re.split("  +", line) for line in ran.out.splitlines()[1:]] == [
        ["n1", "move pending", "4", server.address, "5.0.0", "-", "-"],
        ["n2", "unreachable", "-", NOBODY_2, "-", "-", "-"],
        ["n3", "move pending", "-", "127.0.0.1:4", "-", "-", "-"],
    ]
    assert ran.code == 5 and "There is no leader, and a move is pending for n1, n3. Start n2. If you" in ran.err
    assert [one["id"] for one in json.loads(run_here("status", "--json").out)["members"]] == ["n1n1", "n2n2", "n3n3"]


def test_status_lists_a_dead_member_whose_address_another_has_taken(server: FakeServer, run_here: Run) -> None:
    members = [voter("n1", NOBODY), voter("n2", server.address)]
    server.answer = lambda request: {
        **status_of("n1", "follower", 3, 3, members),
        "moves": [voter("n1", server.address)],
    }
    rows = [re.split("  +", line)[:2] for line in run_here("status").out.splitlines()[1:]]
    assert rows == [["n1", "move pending"], ["n2", "unreachable"]]
    assert [one["id"] for one in json.loads(run_here("status", "--json").out)["members"]] == ["n1n1", "n2n2"]


def test_status_shows_the_original_and_warns_of_a_copy_that_also_answers(server: FakeServer, run_here: Run) -> None:
    with FakeServer() as original, FakeServer() as copy:
        members = [voter("n1", server.address), voter("n2", original.address)]
        server.answer = lambda request: {
            **status_of("n1", "leader", 3, 3, members),
            "moves": [voter("n2", copy.address)],
        }
        original.answer = copy.answer = lambda request: status_of("n2", "follower", 3, 3, members)
        ran = run_here("status")
    assert re.findall(r"(?m)^n2 +(\w+) +4 +(\S+)", ran.out) == [("follower", original.address)]
    assert f"n2 is running both at {original.address} and at {copy.address}" in ran.err


def test_status_does_not_take_a_warning_for_a_pending_move(server: FakeServer, run_here: Run) -> None:
    members = [voter("n1", server.address), voter("n2", NOBODY_2), voter("n3", NOBODY_3)]
    warning = "The disk on --accept-new-address is slow."
    server.answer = lambda request: {**status_of("n1", "candidate", 3, 3, members), "warnings": [warning]}
    assert "There is no majority" in run_here("status").err


def test_status_only_warns_if_the_leader_is_unreachable_from_this_host_alone(server: FakeServer, run_here: Run) -> None:
    n2 = {**voter("n2", NOBODY), "reached": True}
    leader = {"name": "n2", "address": n2["address"]}
    status = {**status_of("n1", "follower", 3, 3, [voter("n1", server.address), n2]), "leader": leader}
    server.answer = lambda request: status
    ran = run_here("status")
    why = f"n2 is the leader, but can't be reached from here: {NOBODY} can't be reached (connection refused)."
    assert (ran.code, ran.err) == (0, f"ddb: {why}\n")
    assert json.loads(run_here("status", "--json").out)["warnings"] == [why]
    n2["reached"] = False  # nor does n1
    assert run_here("status").code == 5


def test_log_shows_commands_as_json_and_configurations_as_names(server: FakeServer, run_here: Run) -> None:
    config = {"members": [{"name": "n2", "voter": False}, {"name": "n1", "voter": True}]}
    entries = [
        {"index": 9, "term": 2, "at": 1, "command": ["put", "k", {"a": 1}]},
        {"index": 10, "term": 3, "at": 2, "config": config},
    ]
    server.answer = lambda request: {"ok": True, "entries": entries}
    shown = '       9 @2  ["put","k",{"a":1}]\n      10 @3  members: n1, n2 (learner)\n'
    assert run_here("log", "--from", "9", "--limit", "2") == Ran(0, shown, "")
    assert {"from": 9, "limit": 2}.items() <= server.requests[0].items()


def test_color_is_used_only_on_a_terminal_and_honors_no_color(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal:
        def isatty(self) -> bool:
            return True

    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    assert wants_colour(Terminal())  # type: ignore[arg-type]
    with open(os.devnull) as nowhere:
        assert not wants_colour(nowhere)
    monkeypatch.setenv("NO_COLOR", "1")
    assert not wants_colour(Terminal())  # type: ignore[arg-type]


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_command_explains_itself_with_examples_that_parse(run_here: Run, name: str) -> None:
    ran = run_here(name, "--help")
    assert ran.code == 0 and run_here("help", name) == ran
    assert all(argument.help and argument.usage in ran.out for argument in find(name).arguments)
    for example in find(name).examples:
        assert example in ran.out
        words = shlex.split(re.split(r" \| | > | < ", example.partition(f"ddb {name}")[2])[0])
        assert parse(find(name), words)


def test_a_pipeline_timeout_names_the_option(run_here: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def time_out(client: Any, *_: object) -> None:
        raise client.pipeline()._explained(
            errors.Overloaded("Busy."), [mock.Mock(error=None, request={"op": "get"})], 60
        )

    monkeypatch.setattr("ddb.tools.cli.keys.undo._read_plan", time_out)
    said = run_here("undo", "7", "--timeout", "12").err
    assert "Increase --timeout (currently 12 s)." in said and "Busy." in said
    assert "timeout_s" not in said and "at a time" not in said


def test_the_overview_has_every_command_and_fits_a_terminal(run_here: Run) -> None:
    shown = run_here("--help").out
    assert re.findall(r"^  ([a-z]+)  ", shown, re.MULTILINE) == list(COMMANDS)
    assert all(len(line) <= 80 for line in shown.splitlines())
    assert run_here() == Ran(2, "", shown)


IS_EMPTY = "is empty, so nothing was done. Is a shell variable unset?"


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (["scan", "--prefix"], "--prefix needs a value: [PREFIX]"),
        (["sacn"], "There is no command 'sacn'. Did you mean scan?"),
        (["SET", "a", "b"], "There is no command 'SET'. Did you mean put?"),
        (["GET", "a"], "There is no command 'GET'. Did you mean get?"),
        (["scan", "--limt", "3"], "`ddb scan` has no option --limt. Did you mean --limit?"),
        (["scan", "--jsno"], "`ddb scan` has no option --jsno. Did you mean --json?"),
        (["scan", "--keys"], "`ddb scan` has no option --keys. Did you mean --keys-only?"),
        (["import", "f", "--dryrun"], "`ddb import` has no option --dryrun. Did you mean --dry-run?"),
        (["status", "--verbose"], "`ddb status` has no option --verbose. See `ddb status --help`."),
        (
            ["scan", "--rev"],
            "`ddb scan` has no option --rev. See `ddb scan --help`. If --rev is a key or a value, put -- before it.",
        ),
        (["del", "--prefix", "x", "--yes"], "`ddb del` does not ask for confirmation, so leave out --yes."),
        (["del", "--all", "-y"], "`ddb del` does not ask for confirmation, so leave out -y."),
        (["del", "k", "--force"], "`ddb del` does not ask for confirmation, so leave out --force."),
        (["remove", "n3", "-y"], "`ddb remove` has no option -y. To skip its question, use --yes."),
        (
            ["put", "--limt"],
            "`ddb put` has no option --limt. See `ddb put --help`. If --limt is a key or a value, put -- before it.",
        ),
        (
            ["put", "k", "-x"],
            "`ddb put` has no option -x. See `ddb put --help`. If -x is a key or a value, put -- before it.",
        ),
        (["put", "k"], "VALUE is missing. Try: ddb put --help"),
        (["put", "k", "two", "words"], "'words' is one argument too many. Quote text that contains spaces."),
        (["status", "--host"], "`ddb status` has no option --host. See `ddb status --help`."),
        (
            ["consul", "kv", "get", "k"],
            "'kv' is one argument too many. `ddb consul` takes only options. See `ddb consul --help`.",
        ),
        (["scan", "k", "|", "head"], "'|' is one argument too many. `ddb shell` has no pipes."),
        (["incr", "k", "9" * 4400], "BY: the number is too long."),
        (["put", "k", "v", "-t", "jsn"], "--type: 'jsn' is not one of text, json, bytes, base64."),
        (["scan", "--limit"], "--limit needs a value: --limit N"),
        (["del", "--all=false"], "--all takes no value. Leave out =false."),
        (["del", "--all", "--server", ""], f"--server {IS_EMPTY}"),
        (["transfer", ""], f"NAME {IS_EMPTY}"),
        (["lock", "--", "ls"], "LOCK is missing. Try: ddb lock --help"),
        (
            ["put", "k", "{nonsense}", "-t", "json"],
            "The value is not valid JSON: Expecting property name enclosed in double quotes (character 2).",
        ),
    ],
)
def test_a_mistyped_command_or_option_gets_a_suggestion(run_here: Run, argv: list[str], said: str) -> None:
    assert run_here(*argv) == Ran(2, "", f"ddb: {said}\n")


def test_a_prefix_can_be_positional_or_given_with_the_prefix_option(server: FakeServer, run_here: Run) -> None:
    """As other programs want it, and some of our own commands."""
    server.answer = lambda request: {"ok": True, "count": 1}
    for words in (["a/"], ["--prefix", "a/"], ["--prefix=a/"]):
        assert run_here("count", *words) == Ran(0, "1\n", "")
    assert [request["prefix"] for request in server.requests] == ["a/"] * 3


def test_options_can_appear_anywhere_before_a_double_dash(server: FakeServer, run_here: Run) -> None:
    server.answer = lambda request: {"ok": True, "found": True, "rev": 1, **item("k", "v")}
    run_here("--timeout=2", "get", "a", "--stale", "b", "--", "-c", "--stale")
    assert [(r["key"], r["read"]) for r in server.requests] == [(key, "stale") for key in ("a", "b", "-c", "--stale")]


def test_the_commands_that_messages_name_exist() -> None:
    texts = [path.read_text(encoding="utf-8") for path in (REPOSITORY / "ddb").rglob("*.py")]
    named = {name for text in texts for name in re.findall(r"`ddb ([a-z]+)", text)}
    assert "export" in named and named <= {"node", "registry", *COMMANDS}


def test_a_registry_address_is_used_for_discovery_or_produces_a_usage_hint(server: FakeServer, run_here: Run) -> None:
    refused = {"ok": False, "error": "bad_request", "message": "`op` must be one of nodes, register."}
    server.answer = lambda request: refused
    assert run_here("get", "k").err.endswith(f"If it is a registry, use --server registry={server.address}.\n")
    with (
        FakeServer(lambda request: {"ok": True, "cluster": "c", "found": True, **item("k", "v")}) as node,
        FakeServer(lambda request: {"ok": True, "cluster": "another"}) as stranger,
    ):
        nodes = [{"address": stranger.address}, {"address": node.address}]
        server.answer = lambda request: {"ok": True, "cluster": "c", "nodes": nodes}
        assert run_here("get", "k", "--server", f"registry={server.address}").out == "v\n"
        assert stranger.ops == ["status"]
    server.answer = lambda request: {"ok": True, "role": "registry", "version": "5.0.0"}
    assert run_here("status") == Ran(
        2, "", f"ddb: {server.address} is a registry. Use --server registry={server.address}.\n"
    )


# Starting


@pytest.mark.slow
def test_a_command_loads_only_what_it_needs(server: FakeServer) -> None:
    """Or all commands feel slow."""
    code = """if True:
        import sys
        from ddb.client.transport import timeouts
        from ddb.tools.cli.main import main
        timeouts.READ_ATTEMPT_S = timeouts.PROBE_TIMEOUT_S = 60  # patient_cli would import more modules
        main()
        print(*sys.modules)
    """
    server.answer = lambda request: {"ok": True, "found": True, **item("k", "v")}
    argv = [sys.executable, "-c", code, "--server", server.address, "get", "k", "--timeout", "60"]
    loaded = set(subprocess.run(argv, env=environment(), capture_output=True, text=True, timeout=30).stdout.split())
    assert "ddb.tools.cli.keys.data" in loaded
    assert not loaded & {
        "asyncio",
        "ddb.tools.cli.import_export.mirror",
        "ddb.tools.cli.keys.undo",
        "sqlite3",
        "ddb.protocol.messages",
        "ddb.tools.verify",
        "concurrent.futures",
        "difflib",
    }


def test_an_import_does_not_load_the_state_machine() -> None:
    code = "import sys, ddb.tools.cli.import_export.import_data; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], env=environment(), text=True, timeout=30).split()
    assert "ddb.tools.cli.keys.undo" in loaded and "ddb.state.kv" not in loaded


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["ddb", "ddb-node", "ddb-registry"])
def test_the_launchers_work_from_any_directory_and_through_links(launcher: str, tmp_path: Path) -> None:
    link = tmp_path / launcher
    link.symlink_to(REPOSITORY / "bin" / launcher)
    env = {name: value for name, value in environment().items() if name != "PYTHONPATH"}
    ran = subprocess.run([str(link), "--help"], cwd=tmp_path, env=env, capture_output=True, text=True, timeout=30)
    assert ran.returncode == 0, ran.stderr
    assert launcher in ran.stdout


@pytest.mark.parametrize("launcher", ["ddb", "ddb-node", "ddb-registry"])
def test_a_process_that_imports_a_launcher_does_not_run_it(launcher: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process of `sim --jobs` imports it."""
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr(sys, "argv", [launcher, "--help"])
    monkeypatch.setitem(sys.modules, "ddb", sys.modules["ddb"])  # it loads the package anew
    assert "main" in runpy.run_path(str(REPOSITORY / "bin" / launcher), run_name="__mp_main__")


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("way", size(["bin/ddb"], ["bin/ddb", "-m ddb", "ddb.pyz"]))
def test_sim_runs_parallel_jobs_under_every_launcher(way: str, tmp_path: Path) -> None:
    (tmp_path / "bin").symlink_to(REPOSITORY / "bin")
    if way == "ddb.pyz":
        subprocess.run([sys.executable, "bin/build"], cwd=tmp_path, check=True, capture_output=True, timeout=60)
    argv = [sys.executable, *way.split(), "sim", "--seeds", "2", "--jobs", "2", "--until", "50", "--json"]
    ran = subprocess.run(argv, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=120)
    assert (ran.returncode, ran.stderr, json.loads(ran.stdout)["runs"]) == (0, "", 2)


def test_an_unsupported_python_version_prints_a_one_line_error() -> None:
    """Each way reads ddb/__init__.py first, after a file that old Pythons must understand."""
    for path in [REPOSITORY / "ddb" / "__init__.py", *(REPOSITORY / "bin").glob("ddb*")]:
        ast.parse(path.read_text(encoding="utf-8"), feature_version=(3, 6))
        assert "from __future__" not in path.read_text(encoding="utf-8")  # 3.6 does not know `annotations`
    old = "import sys; sys.version_info = (3, 14, 1); import ddb"
    ran = subprocess.run([sys.executable, "-c", old], env=environment(), capture_output=True, text=True, timeout=30)
    assert (ran.returncode, ran.stderr) == (1, "ddb needs Python 3.15 or later; this is Python 3.14.\n")


@pytest.mark.slow
def test_sigint_stops_a_command_that_a_script_started_in_the_background(server: FakeServer) -> None:
    """There SIGINT is ignored at first."""
    server.silent = True
    line = (
        f"{shlex.quote(sys.executable)} -m ddb --server {server.address} get k --timeout 60 & echo $!; wait $!; echo $?"
    )
    with subprocess.Popen(["sh", "-c", line], env=environment(), stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        pid = int(process.stdout.readline())
        wait(lambda: server.requests, what="the request arrives")
        os.kill(pid, signal.SIGINT)
        assert process.stdout.read() == "130\n"


def test_a_missing_lease_names_the_command_that_grants_one(server: FakeServer, run_here: Run) -> None:
    message = "There is no lease 999 (any more); grant one with lease_grant."
    server.answer = lambda request: {"ok": False, "error": "bad_request", "message": message}
    assert "grant one with `ddb lease grant`." in run_here("put", "s", "v", "--lease", "999").err
