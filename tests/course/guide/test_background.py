"""Background work ends when the guide cancels it or dies."""

import os
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.support.harness import wait
from tests.support.processes import HAS_PROC, REPOSITORY, gone

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not HAS_PROC, reason="needs /proc")]

GUIDE = """
import os, pathlib, sys, threading, time
from course.check import run_command
from course.guide import background

def work(send):
    try:
        if sys.argv[2] == "stuck":  # Python waits for this thread before it exits
            threading.Thread(target=threading.Event().wait).start()
        send(os.getpid())
        while True:
            time.sleep(0.01)
    finally:
        pathlib.Path(sys.argv[1]).touch()

def guide(_):
    background.CLEANUP_S = 0.5 if sys.argv[2] == "stuck" else 600
    job = background.Background(work)
    print(job.messages.recv(), flush=True)
    for _ in sys.stdin:
        job.cancel()

run_command(guide)
"""


@pytest.mark.parametrize("work", ["tidy", "stuck"])
@pytest.mark.parametrize("end", ["cancel", "kill"])
def test_a_background_job_exits_when_cancelled_or_orphaned_even_if_it_is_stuck(tmp_path, end, work):
    cleaned_up = tmp_path / "cleaned up"
    command = [sys.executable, "-c", GUIDE, cleaned_up, work]
    with subprocess.Popen(command, cwd=REPOSITORY, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as guide:
        pid = int(guide.stdout.readline())
        try:
            if end == "cancel":
                guide.stdin.write(b"\n")
            else:
                guide.kill()
            wait(lambda: gone(pid), 30, "the work has ended")
        except AssertionError:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            raise
    assert work == "stuck" or cleaned_up.exists()
