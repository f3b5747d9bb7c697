"""A job for `ddb lock` whose processes are hard to kill, with helpers to check that they have exited."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

from tests.support.harness import wait

JOB = """
trap '' HUP TERM
sleep 1000 & child=$!
setsid sleep 1000 & other_session=$!
orphan=$(sleep 1000 >/dev/null & echo $!)
other_group=$(timeout 1000 sleep 1000 >/dev/null & echo $!)
echo $PPID $DDB_GUARD $$ $child $other_session $orphan $other_group > pids.new; mv pids.new pids
wait
"""


def runs(pid: int) -> bool:
    try:
        return ") Z " not in Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False


@contextlib.contextmanager
def started(file: Path) -> Iterator[list[int]]:
    """Wait for `file` to appear and yield the process ids in it. Kill any surviving processes when the block exits."""
    pids = [int(word) for word in wait(file.read_text, 30, "the job has started").split()]
    try:
        yield pids
    finally:
        for pid in filter(runs, pids):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
