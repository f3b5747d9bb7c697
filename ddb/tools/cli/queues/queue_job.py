"""The run of COMMAND for one item of a queue. It differs from the job of a lock (locks/job.py) in three ways:

- The first signal to end is held back for the grace period, so that COMMAND can finish.
- COMMAND is killed at its time limit.
- If COMMAND fails, all its processes must end, because the next attempt may begin at once.

A script that is told to end may exit with 0 in the middle of its work. So the worker must know whether a signal has
reached COMMAND, also one that it has not sent: Ctrl-C and `kill %1` hit a terminal's whole job, and systemd by default
a whole service. A *witness* shows that. It is an idle process beside COMMAND, which such a signal kills.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from typing import Final

from ddb.client.generated.queues.queues import Task
from ddb.client.job_endings import ENDING
from ddb.client.values import to_wire
from ddb.protocol.commands import TRACEBACK_BYTES_MAX
from ddb.tools.cli.console import OK, complain
from ddb.tools.cli.formats import as_variables, raw_bytes
from ddb.tools.cli.input_file import file_of, was_read
from ddb.tools.cli.locks.job import KILLED, OF_SIGNAL, Job
from ddb.tools.local.interrupts import Interrupts
from ddb.util.clock import now

LAST_LINE_BYTES: Final = 900  # with the exit code, this fits into the error that the cluster keeps
TAIL_WAIT_S: Final = 1.0  # a process that COMMAND has left behind may keep its standard error open
WITNESS_S: Final = 0.1  # the time for the witness to die of a signal


class ItemJob(Job):
    """Runs COMMAND for `task`. A signal to end sets `stop.requested`."""

    def __init__(
        self, words: Sequence[str], task: Task, stop: Interrupts, grace_s: float, time_limit_s: float | None
    ) -> None:
        super().__init__(words, task, lambda number: None)
        self.is_out_of_time = False
        self.was_cut_short = False  # whether a signal has kept COMMAND from starting, or has reached it before its end
        self.missed_value = False  # whether DDB_VALUE was unset, and COMMAND has read none of its input
        self._task = task
        self._stop = stop
        self._grace_s = grace_s
        self._time_limit_s = time_limit_s or math.inf
        self._held_back: int | None = None
        self._pass_on_at = self._kill_at = math.inf
        self._tail = bytearray()
        self._witness: subprocess.Popen[bytes] | None = None

    @property
    def last_line(self) -> str:
        """The last line of COMMAND's standard error."""
        return "".join(self._tail[-LAST_LINE_BYTES:].decode(errors="replace").strip().splitlines()[-1:])

    @property
    def last_lines(self) -> str:
        """The end of COMMAND's standard error."""
        return self._tail.decode(errors="replace").rstrip()

    def execute(self) -> int:
        """Run COMMAND, and return its exit code. Raises NoGuard or NotStarted."""
        task, value = self._task, to_wire(self._task.value)
        named = {
            "DDB_QUEUE": task._queue.name,
            "DDB_ITEM": task.number,
            "DDB_ATTEMPT": task.attempt,
            "DDB_VALUE": value,
        }
        env = {name: text for name, text in os.environ.items() if name not in named} | as_variables(named)
        data = raw_bytes(value)
        if not isinstance(task.value, bytes) and b"\n" not in data and b"\0" not in data:
            data += b"\n"  # the shell's `read` fails on a line without one
        with file_of(data) as stdin, _copied_stderr(self._tail) as stderr, self._witnessing():
            code = self.run(env, stdin.fileno(), stderr)
            self.missed_value = "DDB_VALUE" not in env and not was_read(stdin.fileno())
            return code

    def _may_start(self) -> bool:
        self._kill_at = now() + self._time_limit_s
        self.was_cut_short = self._stop.requested
        return super()._may_start() and not self.was_cut_short

    def _receive(self, number: int) -> None:
        if number not in ENDING:
            self._pending.append(number)
        elif self._stop.requested:
            self._held_back = None
            self._pending.append(number)
        else:
            self._stop.requested = True
            self._held_back = number

    def _steer(self) -> None:
        if (number := self._held_back) is not None:
            self._hold_back(number)
        if now() >= self._kill_at:
            self.is_out_of_time = True
            self._pending.append(signal.SIGKILL)
        super()._steer()

    def _hold_back(self, number: int) -> None:
        if self._pass_on_at == math.inf:
            self._pass_on_at = now() + self._grace_s
            if self._has_witness_died():
                self._held_back = None
            elif self._grace_s:
                complain(f"Stopping. Item {self._task.number} has {self._grace_s:g} s to finish.")
        elif now() >= self._pass_on_at:
            self._held_back = None
            self._pending.append(number)

    def _has_got(self, number: int) -> bool:
        return super()._has_got(number) and (number not in ENDING or self._has_witness_died())

    def _must_end_whole(self, code: int) -> bool:
        self.is_out_of_time &= code == KILLED or not self._is_ours  # or else it has just made it
        self._held_back, self._kill_at = None, math.inf
        is_hit = self._stop.requested and (code - OF_SIGNAL in ENDING or self._has_witness_died(is_last=True))
        self.was_cut_short = bool(self._endings) or is_hit
        return self.was_cut_short or code != OK

    @contextlib.contextmanager
    def _witnessing(self) -> Iterator[None]:
        cat = shutil.which("cat", path=os.defpath)
        with subprocess.Popen(
            [cat] if cat else [sys.executable, "-I", "-S", "-c", "open(0).read()"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=None if self._at_terminal else 0,
        ) as self._witness:
            try:
                yield
            finally:
                self._witness.kill()

    def _has_witness_died(self, is_last: bool = False) -> bool:
        """The last answer is certain: the witness is let go, and a signal that it has got kills it first."""
        assert self._witness is not None and self._witness.stdin is not None
        if is_last:
            self._witness.stdin.close()
            self._witness.send_signal(signal.SIGCONT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._witness.wait(None if is_last else WITNESS_S)
        return -(self._witness.returncode or 0) in ENDING


@contextlib.contextmanager
def _copied_stderr(tail: bytearray) -> Iterator[int]:
    """Yield a file descriptor whose bytes go on to standard error. The last ones stay in `tail`."""
    reading, writing = os.pipe()

    def copy() -> None:
        while data := os.read(reading, 1 << 16):
            tail[:] = (tail + data)[-TRACEBACK_BYTES_MAX:]
            with contextlib.suppress(OSError):
                while data:
                    data = data[os.write(2, data) :]
        os.close(reading)

    copier = threading.Thread(target=copy, daemon=True)
    copier.start()
    try:
        yield writing
    finally:
        os.close(writing)
        copier.join(TAIL_WAIT_S)
