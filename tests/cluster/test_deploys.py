"""Two workers share a queue, and are replaced at random moments. The long form has 50 deploys for each kind."""

import collections
import contextlib
import os
import random
import shutil
import signal
import subprocess
import sys
import time

import pytest

from tests.support.harness import wait
from tests.support.processes import environment
from tests.support.proving import size
from tests.support.timeouts import HANG_S

pytestmark = [pytest.mark.proof, pytest.mark.slow, pytest.mark.skipif(not shutil.which("flock"), reason="needs flock")]

# Every process of an attempt holds the item's file lock, so an overlap can't go unseen.
JOB = """
exec 9> "lock$DDB_ITEM"; flock -n -E 9 9 || test $? != 9 || echo "overlap $DDB_ITEM" >> events
echo "begin $DDB_ITEM" >> events; sleep "$DDB_VALUE"; echo "end $DDB_ITEM" >> events
"""
SCRIPTS = {
    "plain": f"set -e; {JOB}",
    "trap": f"set -e; trap 'rm -f temporary; exit 0' INT TERM; {JOB}",
    "tool": f"set -e; trap 'exit 255' TERM; {JOB}",
    "wrapper": f"(trap '' TERM; {JOB}); true",
}
PYTHON = """
import asyncio, contextlib, fcntl, subprocess, sys, time, ddb, ddb.aio

@contextlib.contextmanager
def noted(task):
    with open(f"lock{task.number}", "w") as lock, open("events", "a", 1) as events:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        events.write(f"begin {task.number}\\n")
        yield
        events.write(f"end {task.number}\\n")

def blocking(task):
    with noted(task):
        time.sleep(task.value)

async def awaiting(task):
    with noted(task):
        await asyncio.sleep(task.value)

def with_tool(task):  # like ffmpeg and ssh, the tool answers SIGTERM with exit code 255
    with noted(task):
        subprocess.run(f"trap 'exit 255' TERM; sleep {task.value}", shell=True, check=True)

is_aio = sys.argv[2].startswith("aio")
function = with_tool if sys.argv[2].endswith("tool") else awaiting if is_aio else blocking
if is_aio:
    asyncio.run(ddb.aio.connect(sys.argv[1]).queue("q", attempts_max=1).work(function))
else:
    ddb.connect(sys.argv[1]).queue("q", attempts_max=1).work(function)
"""


def terminate_service(worker):
    """As systemd does by default: the main process first, and then all others, whatever their process groups."""
    worker.terminate()
    for pid in sorted(int(name) for name in os.listdir("/proc") if name.isdigit()):
        with contextlib.suppress(ProcessLookupError):
            if pid != worker.pid and os.getsid(pid) == worker.pid:
                os.kill(pid, signal.SIGTERM)


STOPS = {
    "worker": subprocess.Popen.terminate,
    "group": lambda worker: os.killpg(worker.pid, signal.SIGTERM),
    "service": terminate_service,
}


@pytest.mark.ci_cases(2)
@pytest.mark.parametrize(
    ("kind", "fits", "target"),
    [
        *((kind, fits, "worker") for kind in ("plain", "trap", "wrapper") for fits in (True, False)),
        *((kind, True, "worker") for kind in ("blocking", "aio")),
        *((kind, True, target) for kind in ("tool", "blocking tool", "aio tool") for target in ("group", "service")),
    ],
)
def test_redeploying_workers_loses_no_item_and_repeats_none_that_finishes_within_the_grace_period(
    client, tmp_path, kind, fits, target
):
    rng, queue, events = random.Random(kind), client.queue("q"), tmp_path / "events"
    words = ["-c", PYTHON, client.servers[0], kind]
    if kind in SCRIPTS:
        words = ["-m", "ddb", "--server", client.servers[0], "queue", "work", "q", "--attempts-max=1"]
        words += [f"--grace={HANG_S if fits else 0}", "--", "bash", "-c", SCRIPTS[kind]]
    events.touch()
    with contextlib.ExitStack() as stack:

        def start():
            options = {"cwd": tmp_path, "env": environment(), "stdin": subprocess.DEVNULL, "start_new_session": True}
            worker = stack.enter_context(subprocess.Popen([sys.executable, *words], **options))
            stack.callback(worker.kill)
            return worker

        workers, numbers = [start(), start()], []
        for _ in range(size(3, 50)):
            before = events.stat().st_size
            while queue.size() < 8:
                numbers.append(queue.put(rng.choice([0, 0, 0.05, 0.3])))
            wait(lambda before=before: events.stat().st_size > before)
            time.sleep(rng.uniform(0, 0.4))
            old = workers.pop(0)
            STOPS[target](old)
            workers.append(start())
            old.wait(HANG_S)
        wait(lambda: not queue.size(), HANG_S)
    counts = collections.Counter(events.read_text().splitlines())
    assert set(counts) == {f"{event} {number}" for number in numbers for event in ("begin", "end")}
    assert not queue.failed() and (not fits or target != "worker" or set(counts.values()) == {1})
