"""`ddb once`, with real processes."""

from __future__ import annotations

import contextlib
import csv
import dataclasses
import json
import os
import pty
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import ddb
from ddb.client.generated.client import Client
from ddb.client.recipe_keys import ASKED, RECORD, is_held, prefix_of
from ddb.security.credentials import Credentials, hash_token
from ddb.tools.admin.job_summary import findings
from ddb.tools.cli.arguments import duration
from ddb.tools.cli.main import main
from tests.support import releases
from tests.support.harness import hold_port, wait
from tests.support.processes import environment, gone
from tests.support.timeouts import HANG_S

JOB = 'a/"job" \\ 😀'
PREFIX = prefix_of("once", JOB)
KEY = PREFIX + RECORD
HANGS = "echo $$ > pid.new; mv pid.new pid; exec sleep 1000"
WITH_WRONG_CLOCK = """
import sys, time
real, real_ns, off_s = time.time, time.time_ns, int(sys.argv.pop(1)) * 3600
time.time, time.time_ns = lambda: real() + off_s, lambda: real_ns() + off_s * 10**9
from ddb.tools.cli.main import main
sys.exit(main())
"""
Start = Callable[..., subprocess.Popen]


@pytest.fixture
def start(client: Client, tmp_path: Path) -> Iterator[Start]:
    """Starts `ddb once` with a shell script, on a host whose clock is `off_h` hours off."""
    with contextlib.ExitStack() as stack:

        def start(script: str, *options: str, off_h: int = 0) -> subprocess.Popen:
            argv = [sys.executable, "-c", WITH_WRONG_CLOCK, str(off_h), "once", JOB, "--every", "1h", *options]
            argv += ["--server", client.servers[0], "--timeout", str(HANG_S), "--", "sh", "-c", script]
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            process = subprocess.Popen(argv, cwd=tmp_path, env=environment(), start_new_session=True, **streams)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


@pytest.fixture
def once(client: Client, capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """Runs `ddb once` in this process, and returns its exit code, output and messages."""

    def once(*words: str) -> tuple[int, str, str]:
        code = main(["--server", client.servers[0], "--timeout", str(HANG_S), "once", JOB, *words])
        return code, *capsys.readouterr()

    return once


def end_of(process: subprocess.Popen) -> tuple[int, str]:
    said = process.communicate(timeout=HANG_S)[0].decode()
    return process.returncode, said


def wait_for_job(tmp_path: Path) -> int:
    return int(wait((tmp_path / "pid").read_text, HANG_S, "the job has started"))


@pytest.mark.slow
def test_three_hosts_with_skewed_clocks_run_a_short_job_only_once(start: Start, once) -> None:
    hosts = [start("echo ran", off_h=off_h) for off_h in (-5, 0, 7)]
    assert sorted(map(end_of, hosts)) == [(0, ""), (0, ""), (0, "ran\n")]
    assert end_of(start("echo ran", off_h=30)) == (0, "")
    assert once("-o", "raw") == (0, "ok\n", "")


def test_the_exit_code_is_that_of_the_command_and_a_failure_is_not_retried(start: Start, once) -> None:
    assert end_of(start('printf %s "$DDB_LOCK"; exit 7', "--retry")) == (7, JOB)
    assert once("--every", "1h", "--retry", "--", "false") == (0, "", "")
    (row,) = csv.DictReader(once("-o", "csv")[1].splitlines())
    assert (row["result"], row["error"]) == ("failed", "exit code 7") and float(row["seconds"]) >= 0
    heading, line = once()[1].splitlines()
    assert heading.split() == ["HOST", "STARTED", "SECONDS", "RESULT", "ERROR"]
    assert line.split()[:2] == [row["host"], row["started"]]


@pytest.mark.slow
def test_after_sigkill_the_command_stops_and_the_run_is_not_repeated(start: Start, once, tmp_path: Path) -> None:
    first = start(HANGS, "--ttl", "3")
    pid = wait_for_job(tmp_path)
    assert once("--every", "1h", "--", "false") == (0, "", "") and once("-o", "raw")[1] == "running\n"
    first.kill()
    wait(lambda: gone(pid) and once("-o", "raw")[1] == "died\n", HANG_S, "the run has died")
    assert once("--every", "1h", "--", "false") == (0, "", "")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "code", "result"),
    [pytest.param(signal.SIGKILL, -9, "died", marks=pytest.mark.slow), (signal.SIGTERM, 143, "interrupted")],
)
def test_with_retry_exactly_one_waiter_reruns_an_interrupted_job(
    start: Start, once, client: Client, tmp_path: Path, number: int, code: int, result: str
) -> None:
    first = start(HANGS, "--ttl", "3")
    wait_for_job(tmp_path)
    waiters = [start("echo ran", "--retry") for _ in range(2)]
    wait(lambda: client.get(PREFIX + ASKED).version >= 3, HANG_S, "both have asked")
    first.send_signal(number)
    assert end_of(first) == (code, "")
    assert sorted(map(end_of, waiters)) == [(0, ""), (0, "ran\n")]
    assert once("-o", "raw")[1].split() == [result, "ok"]


@pytest.mark.slow
def test_a_lost_lock_kills_the_command(start: Start, once, client: Client, tmp_path: Path) -> None:
    first = start(HANGS, "--ttl", "3")
    pid = wait_for_job(tmp_path)
    (key,) = filter(is_held, client.keys())
    client.lease_revoke(int(key[-16:], 16))
    code, said = end_of(first)
    assert code == 1 and "so the command was killed" in said and gone(pid)
    assert once("-o", "raw")[1] == "lost\n"


def test_job_status_exits_nonzero_for_an_unknown_or_overdue_job(once, client: Client) -> None:
    assert once() == (3, "", f"ddb: The job {JOB!r} has never run.\n")
    client.once(JOB, int, every_s=3600)
    record = client.get(KEY).value
    for periods, code in ((1.4, 0), (1.6, 4)):
        client.put(KEY, {**record, "succeeded_at": record["succeeded_at"] - periods * 3600})
        found, out, said = once("--json")
        assert (found, json.loads(out)["overdue"], "overdue" in said) == (code, bool(code), bool(code))
        assert json.loads(out)["runs"] == record["runs"]


@pytest.mark.slow
def test_a_monitor_needs_only_the_right_to_read(cluster, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    secured = cluster(1, secure=True)
    node, admin = secured.nodes[0], Credentials.load(secured.directory / "registry" / "admin.ddb")
    with ddb.connect(node.address, credentials=admin, timeout_s=HANG_S) as db:
        db.once(JOB, int, every_s=3600)
        db.once("hidden", int, every_s=3600)
    assert node.ask(HANG_S, op="user_add", name="monitor", hash=hash_token("monitor"), allow={PREFIX: "r"})["ok"]
    dataclasses.replace(admin, token="monitor").save(tmp_path / "monitor.ddb")
    words = ["once", JOB, "--server", node.address, "--credentials", str(tmp_path / "monitor.ddb")]
    assert main([*words, "-o", "raw"]) == 0 and capsys.readouterr().out == "ok\n"
    assert main(["once", *words[2:], "-o", "raw"]) == 0 and capsys.readouterr().out == f"{JOB}\n"
    assert main([*words, "--every", "1h", "--", "true"]) == 1 and "may not write" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--every 1h", "COMMAND is missing"),
        ("--every 1h --", "COMMAND is missing"),
        ("--retry", "COMMAND is missing"),
        ("--force", "COMMAND is missing"),
        ("--overdue 1h", "COMMAND is missing"),
        ("-- true", "--every is missing"),
        *((f"--every={text} -- true", "is not a time") for text in ("0", "-1h", "1M", "h", "nan", "9999w")),
    ],
)
def test_invalid_arguments_exit_2_and_change_nothing(once, client: Client, words: str, message: str) -> None:
    code, out, said = once(*words.split())
    assert (code, out, client.count()) == (2, "", 0) and message in said


def test_a_period_accepts_a_unit_suffix_and_defaults_to_seconds() -> None:
    assert list(map(duration, ["90", "90s", "5m", "1.5h", "1d", "2w"])) == [90, 90, 300, 5400, 86400, 1209600]


def test_an_unreachable_cluster_is_an_error(once, client: Client, tmp_path: Path) -> None:
    nowhere = f"127.0.0.1:{hold_port(client, '127.0.0.1')}"
    code, _, said = once("--server", nowhere, "--timeout", "1", "--every", "1h", "--", "touch", str(tmp_path / "ran"))
    assert code == 5 and nowhere in said and not (tmp_path / "ran").exists()


def move_back(client: Client, by_s: float) -> None:
    """Make the job's record look `by_s` older."""
    record = client.get(KEY).value
    for part in (record, *record["runs"]):
        part.update({name: at - by_s for name, at in part.items() if name.endswith("_at") and at})
    client.put(KEY, record)


@pytest.mark.slow
def test_a_skipped_run_is_explained_on_a_terminal_and_can_be_forced(start: Start, once, client: Client) -> None:
    assert end_of(start("exit 7")) == (7, "")
    move_back(client, 1200)
    assert once()[2] == ""
    ours, theirs = pty.openpty()
    with open(ours, "rb") as screen, open(theirs, "w", encoding="utf-8") as terminal:
        with contextlib.redirect_stderr(terminal):
            assert once("--every", "1h", "--", "false") == (0, "", "")
        os.write(theirs, b"\n")
        said = screen.readline().decode()
    assert "not due before" in said and "failed" in said and "--force" in said
    assert "last turned away at" in once()[2] and json.loads(once("--json")[1])["turned_away_at"]
    assert end_of(start("echo forced", "--force")) == (0, "forced\n")
    move_back(client, 2400)
    assert end_of(start("echo scheduled")) == (0, "scheduled\n")


@pytest.mark.slow
def test_the_job_list_and_doctor_respect_the_overdue_limit(start: Start, client: Client, capsys) -> None:
    def listed() -> tuple[int, list[tuple[str, ...]]]:
        code = main(["once", "--server", client.servers[0], "-o", "csv"])
        rows = csv.DictReader(capsys.readouterr().out.splitlines())
        return code, [(row["name"], row["every"], row["result"], row["overdue"]) for row in rows]

    assert listed() == (0, [])
    assert end_of(start("true", "--overdue", "3h")) == (0, "")
    move_back(client, 7200)
    assert listed() == (0, [(JOB, "1h", "ok", "no")]) and findings(client) == []
    move_back(client, 7200)
    client.put(prefix_of("once", "damaged") + RECORD, 1)
    assert listed() == (4, [(JOB, "1h", "ok", "yes")])
    (_, overdue), (_, damaged) = findings(client)
    assert shlex.split(overdue.split("`")[3]) == ["ddb", "once", JOB, "--every", "1h", "--force", "--", "COMMAND"]
    assert "does not hold the record" in damaged
    assert end_of(start("true", "--force")) == (0, "")
    assert listed()[0] == 0 and client.get(KEY).value["overdue_s"] == 10800
    client.once(JOB, int, every_s=3600)
    move_back(client, 7200)
    assert listed()[0] == 4


@pytest.mark.slow
def test_doctor_does_not_suggest_force_while_an_overdue_job_is_still_running(
    start: Start, client: Client, tmp_path: Path
) -> None:
    start(HANGS, "--ttl", str(HANG_S))
    wait((tmp_path / "pid").exists, HANG_S, "the job runs")
    move_back(client, 7200)
    ((_, advice),) = findings(client)
    assert "still running" in advice and "--force" not in advice


@pytest.mark.slow
def test_the_previous_release_shares_the_job(start: Start, client: Client, tmp_path: Path) -> None:
    assert end_of(start("true", "--force")) == (0, "")
    words = ["once", JOB, "--server", client.servers[0], "--every", "1h", "--", "echo", "ran"]
    assert releases.ddb(releases.PREVIOUS, *words, cwd=tmp_path).strip() == "ran"
    assert not client.once(JOB, int, every_s=3600)
