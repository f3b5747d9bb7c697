"""`ddb queue work`: the client's worker, whose function runs COMMAND (queue_job.py).

Invariants:
- COMMAND runs only while its item is claimed, as far as this process can know (locks/job.py).
- An item is completed only if COMMAND has exited with 0, and no signal to end has reached it.
- An item is completed only if COMMAND had its value in DDB_VALUE, or has read at least a part of its input.
- An item loses no attempt if COMMAND did not start, or if such a signal has reached it.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shutil
import sys
from collections.abc import Sequence
from typing import Final

from ddb.client.generated.client import Client
from ddb.client.generated.queues.queue_claim import Claim
from ddb.client.generated.queues.queue_worker import BACKOFF_S, Worker
from ddb.client.generated.queues.queues import Task, unwrapped
from ddb.client.job_endings import Failure, FinalFailure
from ddb.client.runtime.runner import CutShort
from ddb.errors import BadRequest, LockLost
from ddb.tools.cli.console import ERROR, OK, complain, one_line, say_json
from ddb.tools.cli.formats import VARIABLE_BYTES_MAX
from ddb.tools.cli.locks import job
from ddb.tools.cli.queues.queue_job import ItemJob
from ddb.tools.local.interrupts import Interrupts

TTL_S: Final = 10.0
GRACE_S: Final = 8.0  # Docker kills a container after 10
UNRUNNABLE_ITEMS: Final = 10  # a worker stops if COMMAND has given nothing but 126 or 127, for this many items
UNREAD: Final = (
    "The command did not read its input, and DDB_VALUE was unset because the value has more than "
    f"{VARIABLE_BYTES_MAX:,} bytes, a NUL, or a character that the locale lacks. Read standard input, as in "
    "`value=$(cat)`, and then use `ddb queue retry`."
)


def work(client: Client, args: argparse.Namespace) -> int:
    """Work on items until a signal, --limit or an error that waiting can't cure. Returns the exit code."""
    client.call({"op": "ping"})  # a wrong address is an error, and no outage
    worker = _CommandWorker(client, args)
    with worker.signals, contextlib.suppress(KeyboardInterrupt), worker.signals.deferred():
        worker.run()
    if worker.error is not None:
        raise worker.error
    return worker.exit_code


class _CommandWorker(Worker[Task]):
    """If COMMAND can't be run, this worker stops with an `exit_code` or an `error`."""

    def __init__(self, client: Client, args: argparse.Namespace) -> None:
        backoff_s = BACKOFF_S if args.backoff is None else args.backoff
        queue = client.queue(args.queue, attempts_max=args.attempts_max, backoff_s=backoff_s)
        ttl_s = args.ttl or TTL_S
        super().__init__(queue._inner, lambda: unwrapped(queue.take(None, ttl_s)), self._execute, self._is_done)
        self.signals = Interrupts()
        self.exit_code = OK
        self.error: Exception | None = None
        self._args = args
        self._runs = 0
        self._code = OK  # of the last run
        self._has_run = False  # whether COMMAND has ever ended otherwise than with 126 or 127
        self._unrunnable: set[int] = set()  # the items until then

    def _is_done(self) -> bool:
        return self.signals.requested or self.exit_code != OK or self._runs == self._args.limit

    def _wants_another(self) -> bool:
        return super()._wants_another() and self._runs + 1 != self._args.limit

    def _execute(self, task: Task) -> None:
        """Run COMMAND, and raise unless it succeeds."""
        args = self._args
        run = ItemJob(args.argument, task, self.signals, GRACE_S if args.grace is None else args.grace, args.time_limit)
        try:
            self._code = run.execute()
        except job.NotStarted as error:
            complain(f"{error} The item stays in the queue.")
            self.exit_code = error.code
            raise CutShort from None
        except (job.NoGuard, BadRequest, OSError) as error:  # the next item would fail, too
            if not self.signals.requested:  # or else the signal has hit the guard
                self.exit_code, self.error = ERROR, error
            raise CutShort from None
        if run.is_out_of_time:
            reason = f"The time limit of {args.time_limit:g} s ran out, so the command was killed"
        elif self._code != OK and task.lost:
            raise LockLost(
                f"The claim on item {task.number} may have been lost, so the command was killed. {job.WHY_LOST}"
            )
        elif run.was_cut_short:
            raise CutShort
        else:
            reason = f"exit code {self._code}"
        self._check_runnable(task.number, run.last_line)
        # A command that fails for another reason may not have come to its input yet, so it gets its retries.
        if run.missed_value and not run.is_out_of_time and (self._code == OK or "DDB_VALUE" in run.last_line):
            raise FinalFailure(UNREAD)
        if self._code != OK or run.is_out_of_time:
            failure = Failure(f"{reason}: {run.last_line}".removesuffix(": "))
            failure.traceback = run.last_lines
            raise failure

    def _check_runnable(self, number: int, complaint: str) -> None:
        """A shell or `env` exits with 126 or 127 if it can't run a program. That may be COMMAND's own, or one that only
        this item needs."""
        self._has_run |= self._code not in (job.NOT_EXECUTABLE, job.NOT_THERE)
        if not self._has_run:
            self._unrunnable.add(number)
            if len(self._unrunnable) == UNRUNNABLE_ITEMS or _misses_own_program(self._args.argument, complaint):
                self.exit_code = self._code

    def _not_done(self, claim: Claim, error: BaseException, is_cut_short: bool) -> None:
        if isinstance(error, Failure):
            complain(f"Attempt {claim.attempt} at item {claim.number} failed: {one_line(str(error))}")
            if self.exit_code != OK:
                complain(f"Stopping the worker: exit code {self.exit_code} means that a program can't be run.")
        elif isinstance(error, LockLost):
            self._warn(error)
        elif self.exit_code == OK:
            super()._not_done(claim, error, is_cut_short)

    def _ended(self, claim: Claim, error: BaseException | None) -> None:
        if error is None or isinstance(error, Failure):
            self._runs += 1
            if self._args.json:
                text = None if error is None else str(error)
                say_json({"number": claim.number, "attempt": claim.attempt, "exit_code": self._code, "error": text})
                sys.stdout.flush()


def _misses_own_program(words: Sequence[str], complaint: str) -> bool:
    """Whether a `complaint` such as "sh: 1: NAME: not found" is about a program that COMMAND always needs: one with
    which an argument begins, as after `env` or `sh -c`, or one in its `#!` line."""
    needed = [first for word in words[1:] for first in word.split()[:1]]
    with contextlib.suppress(OSError), open(shutil.which(words[0]) or words[0], "rb") as script:
        if script.read(2) == b"#!":
            needed += os.fsdecode(script.readline(256)).split()
    return any(name.strip("'‘’") in needed for name in complaint.split(": ")[-2:-1])
