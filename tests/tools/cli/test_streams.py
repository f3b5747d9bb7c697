"""Standard streams that are full, closed or gone: a sentence and an exit code, never a traceback, and nothing half
done."""

from __future__ import annotations

import json
import os
import resource
import shlex
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from ddb.tools.cli import console, main
from tests.support.fake_server import FakeServer
from tests.support.processes import environment
from tests.support.proving import size

FULL = Path("/dev/full")
CLOSED = "ddb: Standard input or output is closed.\n"
ITEM = {"key": "a", "value": "x" * 100, "rev": 7, "created": 3, "version": 2}


def answer(request: dict[str, Any]) -> dict[str, Any]:
    match request["op"]:
        case "get":
            return {"ok": True, "found": request["key"] == "a", **(ITEM if request["key"] == "a" else {})}
        case "scan":
            return {"ok": True, "items": [ITEM] * 300, "more": False, "rev": 7}
    return {"ok": True, "rev": 12, "value": 1, "count": 1, "client": 3}


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as one:
        one.answer = answer
        yield one


both_bufferings = pytest.mark.parametrize("unbuffered", ["", "1"], ids=["buffered", "unbuffered"])


def lines(first: str, *more: str) -> pytest.MarkDecorator:
    """Runs a test with the `first` command line, and in the long form with all."""
    return pytest.mark.parametrize("line", size([first], [first, *more]))


@pytest.fixture(params=size([""], ["", "1"]))
def unbuffered(request: pytest.FixtureRequest) -> str:
    """The value of PYTHONUNBUFFERED."""
    return str(request.param)


@pytest.fixture
def ran(server: FakeServer, unbuffered: str) -> Any:
    """Runs a command line behind which the shell closes or redirects streams."""

    def run(line: str, redirections: str = "", **options: Any) -> tuple[int, str, str]:
        python, address = shlex.quote(sys.executable), server.address
        script = f"{python} -m ddb --server {address} {line} {redirections}"
        env = environment(PYTHONUNBUFFERED=unbuffered)
        settings = {"capture_output": True, "text": True, "timeout": 30, "stdin": subprocess.DEVNULL, **options}
        done = subprocess.run(["sh", "-c", script], env=env, **settings)
        return done.returncode, done.stdout, done.stderr

    return run


needs_full = pytest.mark.skipif(not FULL.exists(), reason="no /dev/full")


@pytest.mark.slow
@needs_full
@both_bufferings
@lines("get a", "scan", "scan --json", "scan -o csv", "put a b", "incr a", "count")
@pytest.mark.proof
def test_output_to_a_full_disk_prints_a_one_line_error(ran: Any, line: str) -> None:
    assert ran(line, ">/dev/full") == (1, "", "ddb: No space left on device.\n")


@pytest.mark.slow
@both_bufferings
@lines("scan", "get a", "scan --json")
@pytest.mark.proof
def test_a_partial_write_of_the_output_is_reported(ran: Any, tmp_path: Path, line: str) -> None:
    limit = partial(resource.setrlimit, resource.RLIMIT_FSIZE, (50, 50))
    assert ran(line, f"> {tmp_path}/out", preexec_fn=limit) == (1, "", "ddb: File too large.\n")


@needs_full
@pytest.mark.proof
def test_a_script_on_a_full_disk_fails(ran: Any) -> None:
    code, _, said = ran("shell", ">/dev/full", input="get a\n", stdin=None)
    assert (code, said) == (1, "ddb: No space left on device.\n")


@pytest.mark.slow
@needs_full
@pytest.mark.proof
@pytest.mark.parametrize(("line", "code"), [("get nothing", 3), *size([], [("put", 2), ("get a", 0)])])
@pytest.mark.parametrize("redirection", ["2>/dev/full", "2>&-"])
def test_the_exit_code_is_preserved_when_stderr_is_unwritable(ran: Any, line: str, code: int, redirection: str) -> None:
    assert ran(line, redirection)[0] == code


@lines("get a", "scan", "put a b")
@pytest.mark.proof
def test_closed_stdout_prints_a_one_line_error(ran: Any, line: str) -> None:
    assert ran(line, ">&-") == (1, "", CLOSED)


@lines("put a --file -", "get -", "txn -", "import -", "shell")
@pytest.mark.proof
def test_closed_stdin_is_an_error_rather_than_empty_input(ran: Any, server: FakeServer, line: str) -> None:
    assert ran(line, "<&-") == (1, "", CLOSED)
    assert not {request["op"] for request in server.requests} - {"session_open", "session_close", "status"}


@pytest.mark.proof
def test_closed_stdin_is_harmless_if_the_command_does_not_read_it(ran: Any) -> None:
    assert ran("get a", "<&-") == (0, "x" * 100 + "\n", "")


@pytest.mark.proof
def test_a_socket_never_reuses_the_descriptor_of_a_closed_standard_stream(ran: Any, server: FakeServer) -> None:
    """Or what is said to a closed stream would be said to the server."""
    assert ran("get nothing", "<&- >&- 2>&-")[0] == 3
    assert [request["op"] for request in server.requests] == ["get"]


def test_a_pipe_closed_before_any_output_exits_141_silently(server: FakeServer) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    argv = [sys.executable, "-m", "ddb", "--server", server.address, "scan"]
    try:
        done = subprocess.run(
            argv, stdout=writing, stderr=subprocess.PIPE, env=environment(PYTHONUNBUFFERED=""), timeout=30
        )
    finally:
        os.close(writing)
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.parametrize("encoding", ["utf-16", *size([], ["ascii", "latin-1:strict"])])
def test_a_script_is_utf_8_whatever_the_locale_says(server: FakeServer, encoding: str) -> None:
    argv = [sys.executable, "-m", "ddb", "--server", server.address, "shell"]
    env = environment(PYTHONIOENCODING=encoding, LC_ALL="C")
    script = 'put ø "→" -t text\n'.encode() + b"put \xff x -t text\n"
    done = subprocess.run(argv, input=script, capture_output=True, env=env, timeout=30)
    assert (done.returncode, done.stdout) == (2, b"revision 12\n")
    assert done.stderr.count(b"\n") == 1 and b"is not UTF-8" in done.stderr
    written = [(r["key"], r["value"]) for r in server.requests if r["op"] == "put"]
    assert written == [("ø", "→")]


@pytest.mark.slow
def test_a_command_that_the_locale_cannot_encode_prints_a_one_line_error(server: FakeServer) -> None:
    line = {"ok": True, "items": [{**ITEM, "key": f"ddb/lock/l/{5:016x}"}], "more": False, "rev": 9}
    replies = {"lease_grant": {"lease": 5, "ttl": 10.0}, "txn": {"succeeded": True, "results": [{"ok": True}, line]}}
    server.answer = lambda request: {**line, "deleted": 1, **replies.get(request["op"], {})}
    argv = [sys.executable, "-m", "ddb", "--server", server.address, "shell"]
    env = environment(LC_ALL="C", PYTHONUTF8="0", PYTHONCOERCECLOCALE="0")
    script = "lock l -- true →\n"
    done = subprocess.run(argv, input=script.encode(), capture_output=True, env=env, timeout=30)
    assert done.stderr.decode() == "ddb: true can't be run: this locale can't encode '→'.\n" and done.returncode == 126


@pytest.mark.parametrize("line", ["put k --file -", "put k --file FILE -t bytes", "get -", "get --file FILE", "txn -"])
def test_an_input_without_an_end_is_refused_before_it_fills_the_memory(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], line: str
) -> None:
    monkeypatch.setattr(console, "INPUT_BYTES_MAX", 3 << 20)
    with open("/dev/zero") as endless:
        monkeypatch.setattr(sys, "stdin", endless)
        code = main.main(["--server", server.address, *line.replace("FILE", "/dev/zero").split()])
    name = "/dev/zero" if "FILE" in line else "Standard input"
    assert (code, *capsys.readouterr()) == (
        2,
        "",
        f"ddb: {name} is larger than 3 MiB. Send it in smaller parts.\n",
    )
    assert not server.requests


@pytest.mark.parametrize("text", ["\x1b[2J", "\x9b31m", "a\x7f", "\u202eevil", "\U000e0001", 'ø"\n→'])
def test_control_characters_in_keys_and_values_are_escaped(text: str) -> None:
    for shown, back in ((console.one_key(text), text), (console.one_line([text]), [text])):
        assert shown.isprintable() and json.loads(shown) == back
