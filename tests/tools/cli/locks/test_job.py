"""The job of `ddb lock` and `ddb elect` ends with ddb, however that ends, and so does all that the job has started."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ddb.client.generated.client import Client
from ddb.tools.cli.locks import job_guard
from tests.support.guarded_job import JOB, runs, started
from tests.support.harness import wait
from tests.support.processes import environment
from tests.support.terminal import Terminal

pytestmark = pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="there is no /proc that shows processes")


def holding(client: Client, command: str, script: str = JOB) -> list[str]:
    return [sys.executable, "-m", "ddb", "--server", client.servers[0], command, "a 'job' 🔒", "--", "sh", "-c", script]


@pytest.mark.parametrize("command", ["lock", "elect"])
def test_the_job_and_its_children_end_if_ddb_is_killed(client: Client, tmp_path: Path, command: str) -> None:
    argv = holding(client, command)
    ddb = subprocess.Popen(argv, cwd=tmp_path, env=environment(), stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        with started(tmp_path / "pids") as pids:
            os.killpg(ddb.pid, signal.SIGKILL)  # as `kill -9 %1` does
            wait(lambda: not any(map(runs, pids)), 30, "the job and its guard have ended")
    finally:
        ddb.kill()
        ddb.wait()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["killed", "lost"])
def test_killing_a_job_at_a_terminal_spares_the_rest_of_its_process_group(
    client: Client, tmp_path: Path, end: str
) -> None:
    script = '"$@"; echo "ddb ended with $?"; read line; echo "then $line"'
    argv = holding(client, "lock")
    argv[-4:-4] = ["--ttl", "3"] if end == "lost" else []
    with (
        Terminal(["sh", "-c", script, "sh", *argv], tmp_path, environment(), False) as terminal,
        started(tmp_path / "pids") as pids,
    ):
        if end == "killed":
            os.kill(pids[0], signal.SIGKILL)
        else:
            for lease in client.leases():
                client.lease_revoke(lease.id)
        wait(lambda: not any(map(runs, pids)), 30, "the job and its guard have ended")
        terminal.wait_for(f"ddb ended with {137 if end == 'killed' else 1}", 30)
        terminal.type("more\n")
        terminal.wait_for("then more", 30)


def test_a_normal_job_exit_stops_the_guard_but_leaves_background_processes_running(
    client: Client, tmp_path: Path
) -> None:
    argv = holding(client, "lock", "sleep 1000 & echo $DDB_GUARD $! > pids; exit 7")
    done = subprocess.run(argv, cwd=tmp_path, env=environment(), stdin=subprocess.DEVNULL, start_new_session=True)
    with started(tmp_path / "pids") as (guard, left):
        assert (done.returncode, runs(guard), runs(left)) == (7, False, True)


@pytest.mark.skipif(not Path("/bin/ps").exists(), reason="there is no ps")
def test_processes_are_listed_with_ps_if_proc_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    ours = os.getpid(), os.getppid(), os.getpgrp()
    assert ours in list(job_guard._processes())
    with monkeypatch.context() as patch:
        patch.setattr(os.path, "exists", lambda path: False)
        patch.setattr(job_guard, "_read", lambda path: b"")
        assert ours in list(job_guard._processes())
