"""`ddb queue work`: runs COMMAND for each item of a queue.

Invariants:
- COMMAND runs only while its item is claimed, as far as this process can know (job.py).
- An item is completed only if COMMAND has exited with 0.
- An item loses no attempt if COMMAND did not start, or if it failed after the worker was told to stop.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Final

from ddb.client.generated.client import Client
from ddb.client.generated.queues import Queue, Task
from ddb.client.values import to_wire
from ddb.errors import DdbError, LockLost, SessionExpired, Timeout, Unreachable
from ddb.tools.cli import job
from ddb.tools.cli.console import OK, complain, one_line, say_json
from ddb.tools.cli.formats import raw_bytes
from ddb.tools.local.interrupts import Interrupts

TTL_S: Final = 10.0
BACKOFF_S: Final = 1.0
OUTAGE_PAUSE_S: Final = 1.0
TAIL_BYTES: Final = 900  # with the exit code, this fits into the error that the cluster keeps
TAIL_WAIT_S: Final = 1.0  # a process that COMMAND has left behind may keep its standard error open
ENDING: Final = frozenset({signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT})


class _Failed(Exception):
    """COMMAND has failed by itself, with the exit code `code`."""

    def __init__(self, code: int, stderr: bytes) -> None:
        last_line = stderr.decode(errors="replace").strip().splitlines()[-1:]
        super().__init__(": ".join([f"exit code {code}", *last_line]))
        self.code = code


class _CommandTask(Task):
    """An item on which another program works."""

    def execute(self, words: Sequence[str], signals: set[int]) -> None:
        """Run the program, and raise unless it succeeds. The signals that arrive meanwhile are added to `signals`."""
        variables = {"DDB_QUEUE": self._queue.name, "DDB_ITEM": str(self.number), "DDB_ATTEMPT": str(self.attempt)}
        tail = bytearray()
        # Unlike a pipe, a file can't block this process if the program does not read it.
        with tempfile.TemporaryFile() as value, _copied_stderr(tail) as stderr:
            value.write(raw_bytes(to_wire(self.value)))
            value.seek(0)
            code = job.run_guarded(words, self, variables, signals.add, value.fileno(), stderr)
        if code == OK:
            return
        if self.lost:
            raise LockLost(
                f"The claim on item {self.number} may have been lost, so the command was killed. {job.WHY_LOST}"
            )
        raise KeyboardInterrupt if signals & ENDING else _Failed(code, bytes(tail))

    def _report(self, error: BaseException) -> None:
        _, lease, _, attempt = self._claim
        request = self._queue._request
        if isinstance(error, _Failed):
            lease._last_requests = [request("queue_give_back", number=self.number, lease=lease.id, error=str(error))]
        elif isinstance(error, DdbError) and not isinstance(error, job.NoGuard):
            super()._report(error)
        elif attempt:
            lease._last_requests = [request("queue_release", lease=lease.id)]


def work(client: Client, args: argparse.Namespace) -> int:
    """Work on items until a signal, --limit or an error that waiting can't cure. Returns the exit code."""
    backoff_s = BACKOFF_S if args.backoff is None else args.backoff
    queue = client.queue(args.queue, attempts_max=args.attempts_max, backoff_s=backoff_s)
    client.call({"op": "ping"})  # a wrong address is an error, and no outage
    signals: set[int] = set()
    attempts = 0
    last_message = ""
    with Interrupts(), contextlib.suppress(KeyboardInterrupt):
        while attempts != args.limit and not signals & ENDING:
            try:
                code = _attempt(queue, args, signals)
            except job.NotStarted as error:
                complain(f"{error} The item stays in the queue.")
                return error.code
            except DdbError as error:
                if not (error.retry or isinstance(error, Timeout | Unreachable | LockLost | SessionExpired)):
                    raise
                if error.message != last_message:
                    complain(f"{error.message} The worker goes on.")
                last_message = error.message
                time.sleep(OUTAGE_PAUSE_S)
                continue
            if code in (job.NOT_EXECUTABLE, job.NOT_THERE):  # from a shell or `env`; the next item would fail, too
                complain(f"The worker stops, because exit code {code} means that a program can't be run.")
                return code
            attempts += 1
            last_message = ""
    return OK


def _attempt(queue: Queue, args: argparse.Namespace, signals: set[int]) -> int:
    """Wait for an item, run COMMAND, and report the outcome. Returns COMMAND's exit code."""
    task = _CommandTask(queue, None, args.ttl or TTL_S)
    code, error = OK, None
    try:
        with task:
            number, attempt = task.number, task.attempt
            task.execute(args.argument, signals)
    except _Failed as failure:
        code, error = failure.code, str(failure)
        complain(f"Attempt {attempt} at item {number} has failed: {one_line(error)}")
    if args.json:
        say_json({"number": number, "attempt": attempt, "exit_code": code, "error": error})
        sys.stdout.flush()
    return code


@contextlib.contextmanager
def _copied_stderr(tail: bytearray) -> Iterator[int]:
    """Yield a file descriptor whose bytes go on to standard error. The last ones stay in `tail`."""
    reading, writing = os.pipe()

    def copy() -> None:
        while data := os.read(reading, 1 << 16):
            tail[:] = (tail + data)[-TAIL_BYTES:]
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
