"""`ddb queue work` meets deploys, hangs and outages, with a real node and real processes."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import ddb
from ddb.tools.admin import queue_summary
from ddb.tools.cli.locks import job_guard
from ddb.tools.cli.queues.queue_worker import UNREAD, UNRUNNABLE_ITEMS
from tests.support.guarded_job import runs, started
from tests.support.harness import wait
from tests.support.processes import environment
from tests.support.proving import few
from tests.support.terminal import Terminal
from tests.support.timeouts import HANG_S

pytestmark = pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="there is no /proc that shows processes")

NAME = 'a/"queue" \\ %2F 😀'
WAITS = "echo $$ $PPID > pids.new; mv pids.new pids; until test -e go; do sleep 0.02; done"
TRAPS = f"trap 'exit 0' INT TERM; {WAITS}"
UNTOUCHED = ("waiting", 0, None)


def ddb_at(client):
    return [sys.executable, "-m", "ddb", "--server", client.servers[0], "--timeout", str(HANG_S)]


@pytest.fixture
def start(client, tmp_path):
    """Starts ddb, whose output goes to the file `log`."""
    with contextlib.ExitStack() as stack, (tmp_path / "log").open("w") as log:

        def start(*words, **variables):
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            argv, env = [*ddb_at(client), *words], environment(**variables)
            process = stack.enter_context(
                subprocess.Popen(argv, cwd=tmp_path, env=env, start_new_session=True, **streams)
            )
            stack.callback(process.kill)
            return process

        yield start


def work(script, *options):
    return ["queue", "work", NAME, "--attempts-max=1", *options, "--", "sh", "-c", script]


def items(client):
    found = queue_summary.first_items(client, client.queue(NAME).prefix, 99, whole=True)
    return [(item["state"], item["attempts"], item["error"]) for item in found]


def says(directory, text):
    return text in (directory / "log").read_text()


@pytest.mark.parametrize(("code", "left"), few([(0, []), (3, [("failed", 1, "exit code 3")])]))
def test_a_command_may_finish_normally_during_the_grace_period(client, start, tmp_path, code, left):
    client.queue(NAME).put_all([1, 2])
    worker = start(*work(f"{TRAPS}; touch done; exit {code}", "--grace=1h"))
    wait((tmp_path / "pids").exists)
    worker.terminate()
    wait(lambda: says(tmp_path, "has 3600 s to finish"))
    (tmp_path / "go").touch()
    assert worker.wait(HANG_S) == 0 and (tmp_path / "done").exists() and items(client) == [*left, UNTOUCHED]


@pytest.mark.slow
@pytest.mark.parametrize("how", few(["grace", "second signal", "whole service"]))
def test_a_command_that_gets_the_signal_does_not_complete_its_item(client, start, tmp_path, how):
    client.queue(NAME).put_all([1, 2])
    worker = start(*work(TRAPS, "--grace=100ms" if how == "grace" else "--grace=1h"))
    wait((tmp_path / "pids").exists)
    worker.terminate()
    if how != "grace":
        wait(lambda: says(tmp_path, "to finish"))
        children = [pid for pid, parent, _ in job_guard._processes() if parent == worker.pid]
        command = int((tmp_path / "pids").read_text().split()[0])
        for pid in [worker.pid] if how == "second signal" else sorted(children, key=command.__eq__):
            os.kill(pid, signal.SIGTERM)
    assert worker.wait(HANG_S) == 0 and items(client) == [UNTOUCHED] * 2 and says(tmp_path, "is not completed")


@pytest.mark.slow
@pytest.mark.parametrize("how", few(["Ctrl-C", "kill %1"]))
def test_signaling_the_whole_process_group_at_a_terminal_does_not_complete_the_item(client, tmp_path, how):
    client.queue(NAME).put(1)
    with (
        Terminal([*ddb_at(client), *work(TRAPS, "--grace=1h")], tmp_path, environment(), False) as terminal,
        started(tmp_path / "pids") as (_, worker),
    ):
        terminal.type("\x03") if how == "Ctrl-C" else os.killpg(worker, signal.SIGTERM)
        terminal.wait_ended()
    assert items(client) == [UNTOUCHED]


@pytest.mark.slow
@pytest.mark.ci_cases(2)
@pytest.mark.parametrize("ends", few([True, False]))
@pytest.mark.parametrize("how", few(["stopped", "lock", "failed"]))
def test_a_lock_or_claim_is_held_until_the_child_of_a_wrapper_script_exits(client, start, tmp_path, how, ends):
    client.queue(NAME).put(1)
    (tmp_path / "child").write_text(f"trap '' TERM; {WAITS}; touch done")
    daemon = "(setsid sh -c 'echo $$ > daemon.new; mv daemon.new daemon; exec sleep 999' 2>/dev/null &)"
    script = f"{daemon}; env -i sh child; true"
    process = start(*(["lock", NAME, "--", "sh", "-c", script] if how == "lock" else work(script, "--grace=0")))
    with started(tmp_path / "pids") as (child, wrapper), started(tmp_path / "daemon") as (detached,):
        os.kill(wrapper if how == "failed" else process.pid, signal.SIGTERM)
        wait(lambda: not runs(wrapper))
        if ends:
            (tmp_path / "go").touch()
        wait(lambda: not client.lock(NAME).holders() and not client.count(client.queue(NAME).prefix + "claim/"))
        assert (runs(child), runs(detached), (tmp_path / "done").exists()) == (False, True, ends)


@pytest.mark.slow
def test_a_command_that_hangs_is_killed_with_its_children_and_the_worker_goes_on(client, start, tmp_path):
    number = client.queue(NAME).put_all([1, 2])
    script = "trap '' TERM; echo connecting >&2; sleep 999 & echo $! >> pids; wait"
    assert start(*work(script, "--time-limit=1s", "--limit=2", "--json")).wait(HANG_S) == 0
    error = "The time limit of 1 s ran out, so the command was killed: connecting"
    with started(tmp_path / "pids") as pids:
        assert not any(map(runs, pids)) and items(client) == [("failed", 1, error)] * 2
    last = json.loads((tmp_path / "log").read_text().splitlines()[-1])
    assert last == {"number": number, "attempt": 1, "exit_code": 137, "error": error}


@pytest.mark.slow
@pytest.mark.parametrize("values", few([["missing", "/", "true"], ["true", *["missing"] * UNRUNNABLE_ITEMS, "true"]]))
def test_a_program_missing_for_only_some_items_does_not_stop_the_worker(client, start, values):
    client.queue(NAME).put_all(values)
    assert start(*work('"$DDB_VALUE"', f"--limit={len(values)}")).wait(HANG_S) == 0
    assert [state for state, *_ in items(client)] == ["failed" for value in values if value != "true"]


@pytest.mark.parametrize(
    ("script", "failed"), few([("#!/usr/bin/env missing", 1), ("#!/bin/sh\nmissing", UNRUNNABLE_ITEMS)])
)
def test_an_unrunnable_script_stops_the_worker_before_it_fails_the_whole_backlog(
    client, start, tmp_path, script, failed
):
    client.queue(NAME).put_all(range(20))
    (tmp_path / "job").write_text(script + "\n")
    (tmp_path / "job").chmod(0o755)
    assert start("queue", "work", NAME, "--attempts-max=1", "./job").wait(HANG_S) == 127
    assert items(client).count(UNTOUCHED) == 20 - failed


@pytest.mark.slow
def test_the_item_value_is_passed_in_an_environment_variable_if_it_fits(client, start, tmp_path):
    last = client.queue(NAME).put_all([f"$(x) {NAME}\n", "", [10**30], "a\0b", "x" * 200_000, b"\0\xff"])
    assert start(*work('printf %s "${DDB_VALUE-unset}" > $DDB_ITEM', "--limit=6"), DDB_VALUE="outer").wait(HANG_S) == 0
    got = [(tmp_path / str(number)).read_text() for number in range(last - 5, last + 1)]
    assert got == [f"$(x) {NAME}\n", "", f"[{10**30}]", "unset", "unset", '{"$b64":"AP8="}']


def test_only_a_single_line_gets_a_newline_on_standard_input(client, start, tmp_path):
    lines = [(NAME, NAME), ("", ""), ("x" * 150_000,) * 2, (10**30, str(10**30)), ({"a": "\n"}, r'{"a":"\n"}')]
    cases = [(value, f"{text}\n".encode()) for value, text in lines]
    cases += [(text, text.encode()) for text in ("a\n", "a\nb", "a\r\nb\r\n", "a\0b\0")]
    cases += [(data, data) for data in (b"", b"abc", b"\xff" * 150_000)]
    last = client.queue(NAME).put_all([value for value, _ in cases])
    assert start(*work("cat > $DDB_ITEM", f"--limit={len(cases)}")).wait(HANG_S) == 0 and items(client) == []
    got = [(tmp_path / str(number + 1)).read_bytes() for number in range(last - len(cases), last)]
    assert got == [data for _, data in cases]


def test_a_loop_with_read_gets_the_item(client, start, tmp_path):
    client.queue(NAME).put(NAME)
    assert start(*work('while read -r line; do printf %s "$line" > got; done', "--limit=1")).wait(HANG_S) == 0
    assert (tmp_path / "got").read_text() == NAME


def work_with_retries(script, runs):
    return ["queue", "work", NAME, "--backoff=0", f"--limit={runs}", "--", "sh", "-c", script]


@pytest.mark.parametrize("script", ['printf %s "$DDB_VALUE"', ': "${DDB_VALUE?}"', ": < /dev/stdin"])
def test_an_item_that_the_command_never_saw_fails_without_a_retry(client, start, script):
    unseen = ["😀" * 40_000, "a\0b", b"\xff" * 90_000, ["x" * 150_000], "x" * (2 << 20)]
    queue = client.queue(NAME)
    for value in (*unseen, "fits", b"\0"):
        queue.put(value)
    assert start(*work_with_retries(script, len(unseen) + 2)).wait(HANG_S) == 0
    assert items(client) == [("failed", 1, UNREAD)] * len(unseen)
    assert [item.value for item in queue.failed()] == unseen
    assert start("queue", "retry", NAME, "--all").wait(HANG_S) == 0
    assert start(*work_with_retries("value=$(cat)", len(unseen))).wait(HANG_S) == 0 and items(client) == []


READERS = [
    "cat /dev/stdin > out",
    "cat /dev/fd/0 | wc -c",
    "cp /dev/stdin out",
    "head -1",
    "head -c 1 /dev/stdin",
    "read -r line",
    "wc -l",
    f"{sys.executable} -c 'import os; os.read(0, 9); os.lseek(0, 0, 0)'",
    f"{sys.executable} -c 'import mmap; mmap.mmap(0, 0, prot=mmap.PROT_READ)[0]'",
]


@pytest.mark.parametrize("access_times", ["true", "chattr +A ."], ids=["usual", "like noatime"])
def test_any_way_to_read_a_part_of_the_input_counts(client, start, tmp_path, access_times):
    subprocess.run(access_times, shell=True, cwd=tmp_path)  # not every file system has this attribute
    last = client.queue(NAME).put_all(["first\n" + "x" * 150_000] * len(READERS))
    cases = " ".join(f"{number}) {reader};;" for number, reader in enumerate(READERS, last - len(READERS) + 1))
    words = work(f"case $DDB_ITEM in {cases} esac", f"--limit={len(READERS)}")
    assert start(*words, TMPDIR=str(tmp_path)).wait(HANG_S) == 0 and items(client) == []


def test_a_command_that_fails_before_it_reads_a_large_item_is_retried(client, start, tmp_path):
    client.queue(NAME).put("x" * 150_000)
    assert start(*work_with_retries("test $DDB_ATTEMPT = 2 && cat > got", 2)).wait(HANG_S) == 0
    assert items(client) == [] and (tmp_path / "got").stat().st_size == 150_001


@pytest.mark.slow
def test_work_that_ends_during_a_restart_is_completed(cluster, start, tmp_path):
    node = cluster(1, registry=False).nodes[0]
    with ddb.connect(node.address, timeout_s=HANG_S) as db:
        db.queue(NAME).put(1)
        worker = start(
            *work(f"{WAITS}; echo >> runs", "--server", node.address, "--timeout=2", "--ttl=60", "--limit=1")
        )
        wait((tmp_path / "pids").exists)
        node.kill()
        (tmp_path / "go").touch()
        wait(lambda: says(tmp_path, "The worker goes on"))
        node.start()
        assert worker.wait(HANG_S) == 0 and items(db) == [] and (tmp_path / "runs").read_text() == "\n"


@pytest.mark.slow
def test_a_child_in_another_process_group_is_told_to_end_before_it_is_killed(client, start, tmp_path):
    client.queue(NAME).put(1)
    (tmp_path / "child").write_text(f"trap ': > told; exit' TERM; {WAITS}")
    worker = start(*work("timeout 999 sh child; true", "--grace=0"))
    with started(tmp_path / "pids"):
        worker.terminate()
        assert worker.wait(HANG_S) == 0 and (tmp_path / "told").exists()


@pytest.mark.slow
@pytest.mark.skipif(signal.getsignal(signal.SIGHUP) is signal.SIG_IGN, reason="SIGHUP is ignored")
def test_a_lock_command_can_leave_a_background_process_running_after_sighup(start, tmp_path):
    process = start("lock", NAME, "--", "sh", "-c", f"trap ': > go' HUP; {WAITS}; sleep 999 & echo $! > left")
    wait((tmp_path / "pids").exists)
    process.send_signal(signal.SIGHUP)
    assert process.wait(HANG_S) == 0
    with started(tmp_path / "left") as (left,):
        assert runs(left)
