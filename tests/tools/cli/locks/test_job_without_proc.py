"""At a terminal, the orphans of a job end with it on a system like macOS, which has ps but no /proc."""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import sys
from pathlib import Path

import pytest

from ddb.client.generated.client import Client
from tests.support.guarded_job import runs, started
from tests.support.harness import wait
from tests.support.processes import HAS_PROC, REPOSITORY, environment
from tests.support.terminal import CTRL_C, Terminal
from tests.support.timeouts import HANG_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (HAS_PROC and Path("/bin/ps").exists()), reason="this needs the ps of Linux"),
]

ORPHAN = "$(trap '' HUP INT; sleep 1000 >/dev/null & echo $!)"
JOB = f"echo $PPID $DDB_GUARD $$ {ORPHAN} > pids.new; mv pids.new pids; exec sleep 1000"
STRANGER = f"until [ -e pids ]; do sleep 0.05; done; echo {ORPHAN} > other.new; mv other.new other; cat"
POSIX_PS = 'exec /bin/ps "$@"'  # it has no -E, so it shows no environment
APPLE_PS = 'for word; do shift; [ "$word" = -E ] && word=e; set -- "$@" "$word"; done; exec /bin/ps "$@"'


def at_terminal(client: Client, folder: Path, ps: str | None, line: str) -> Terminal:
    """Run `line` in a shell with job control. Its "$@" is `ddb lock`, from a copy that finds no /proc, and this `ps`."""
    shutil.copytree(REPOSITORY / "ddb", folder / "ddb")
    guard = folder / "ddb/tools/cli/locks/job_guard.py"
    guard.write_text(guard.read_text().replace('"/proc', '"/no-proc').replace("os.defpath", repr(str(folder))))
    job = folder / "ddb/tools/cli/locks/job.py"
    job.write_text(job.read_text() + "LEFT_BEHIND_S = 0.2\n")
    if ps:
        (folder / "ps").write_text(f"#!/bin/sh\n{ps}\n")
        (folder / "ps").chmod(0o700)
    argv = [sys.executable, "-m", "ddb", "--server", client.servers[0], "lock", "a", "--", "sh", "-c", JOB]
    script = f'trap : INT; {line}; echo "ended with $?"; read line'
    return Terminal(["sh", "-mc", script, "sh", *argv], folder, {**environment(), "PYTHONPATH": str(folder)}, False)


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("end", ["killed", "lost", "interrupted"])
@pytest.mark.parametrize(("ps", "line"), [(POSIX_PS, '"$@"'), (APPLE_PS, 'set +m; "$@"')], ids=["prompt", "script"])
def test_an_orphan_ends_with_its_job(client: Client, tmp_path: Path, ps: str, line: str, end: str) -> None:
    with at_terminal(client, tmp_path, ps, line) as terminal, started(tmp_path / "pids") as pids:
        if end == "killed":
            os.kill(pids[0], signal.SIGKILL)
        elif end == "lost":
            for lease in client.leases():
                client.lease_revoke(lease.id)
        else:
            terminal.type(CTRL_C)
        wait(lambda: not any(map(runs, pids[:3])), HANG_S, "ddb, its guard and COMMAND have ended")
        wait(lambda: not runs(pids[3]), 30, "the orphan has ended")


@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("ps", [POSIX_PS, APPLE_PS, None], ids=["posix", "apple", "no-ps"])
def test_an_orphan_of_another_program_in_the_pipeline_is_not_killed(
    client: Client, tmp_path: Path, ps: str | None
) -> None:
    with (
        at_terminal(client, tmp_path, ps, f'"$@" | sh -c {shlex.quote(STRANGER)}'),
        started(tmp_path / "pids") as pids,
        started(tmp_path / "other") as (other,),
    ):
        os.kill(pids[0], signal.SIGKILL)
        wait(lambda: not any(map(runs, pids if ps == APPLE_PS else pids[:3])), HANG_S, "the job has ended")
        assert runs(other)
