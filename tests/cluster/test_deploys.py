"""Two workers share a queue, and are replaced at random moments. The long form has 50 deploys for each kind."""

import collections
import contextlib
import random
import shutil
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
    "wrapper": f"(trap '' TERM; {JOB}); true",
}
PYTHON = """
import asyncio, contextlib, fcntl, sys, time, ddb, ddb.aio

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

if sys.argv[2] == "blocking":
    ddb.connect(sys.argv[1]).queue("q", attempts_max=1).work(blocking)
else:
    asyncio.run(ddb.aio.connect(sys.argv[1]).queue("q", attempts_max=1).work(awaiting))
"""


@pytest.mark.parametrize(
    ("kind", "fits"), [*((kind, fits) for kind in SCRIPTS for fits in (True, False)), ("blocking", True), ("aio", True)]
)
def test_a_deploy_loses_no_item_and_repeats_none_that_fits_the_grace(client, tmp_path, kind, fits):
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
            old.terminate()
            workers.append(start())
            old.wait(HANG_S)
        wait(lambda: not queue.size(), HANG_S)
    counts = collections.Counter(events.read_text().splitlines())
    assert set(counts) == {f"{event} {number}" for number in numbers for event in ("begin", "end")}
    assert not queue.failed() and (not fits or set(counts.values()) == {1})
