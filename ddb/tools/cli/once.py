"""The command once: it runs a job once in each period, or shows the job's last runs.

ddb/client/aio/once.py decides who runs the job, and job.py runs COMMAND, as for `ddb lock`.

Invariants:
- A caller that does not run COMMAND prints nothing, because cron mails all output.
- Showing a job writes nothing, so a monitor needs only the right to read.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import time
from collections.abc import Sequence
from typing import Final

from ddb.client import periods
from ddb.client.generated.client import Client
from ddb.client.generated.once import Once, read_state, read_time
from ddb.client.recipe_keys import prefix_of
from ddb.errors import LockLost
from ddb.tools.cli.arguments import Argument, command, duration, utf8
from ddb.tools.cli.console import CONDITION_NOT_MET, OK, NotFound, UsageError, complain, say_json
from ddb.tools.cli.formats import ALL_FORMATS, Sheet
from ddb.tools.local.interrupts import Interrupts
from ddb.util.ranges import seconds

TTL_S: Final = 10.0
COLUMNS: Final = ("host", "started", "seconds", "result", "error")


@command(
    Argument("NAME", "the job's name", utf8),
    Argument("--every PERIOD", "how often the job should run: 90s, 5m, 1h, 1d or 1w", duration),
    Argument("--retry", "wait for the host that runs the job, and make another attempt if it dies"),
    Argument("--ttl S", "a host counts as dead after S seconds of silence (default: 10)", seconds(0.1, 86400)),
    Argument("[-- COMMAND …]", "the command to run (default: show the last runs)"),
    examples=("ddb once backup --every 1d -- ./backup.sh /data", "ddb once backup"),
    formats=ALL_FORMATS,
    exit_codes="that of COMMAND, 0 if it was not this host's turn, 1 if the lock may have been lost.\n"
    "Without COMMAND: 3 if the job has never run, 4 if it is overdue",
    discover=True,
)
def once(client: Client, args: argparse.Namespace) -> int:
    """Run a command on one host in each period, or show its last runs.

    Put the same line into the crontab of several hosts. One of them runs COMMAND, and the others print nothing and exit
    with 0. The cluster's clock decides, and a start may be a tenth of the period early or late. COMMAND never overlaps
    itself: it runs under a lock, and ends with ddb, as under `ddb lock`. If its host dies, the run is missed, unless
    the others have --retry. A COMMAND that fails by itself gets no other attempt.

    Without COMMAND, ddb shows the last 20 runs. The job is overdue if no run has ended successfully in the last one and
    a half periods. A run that has failed or is still under way does not count. If no run has ever succeeded, that time
    counts from the first start.
    """
    if any("\0" in text for text in (args.name, *args.command)):
        raise UsageError("Neither the name nor COMMAND can contain a NUL character.")
    if args.command and args.every is None:
        raise UsageError("--every is missing. Say how often COMMAND should run, as in --every 1h.")
    if args.command:
        return _run(client, args)
    if args.every is not None or args.retry or args.ttl is not None:
        raise UsageError("COMMAND is missing. Put it after --, or leave out the options to see the last runs.")
    return _show(client, args)


# ------------------------------------------------------------------ running


class _Failed(Exception):
    """COMMAND has failed by itself."""


class _Interrupted(BaseException):
    """COMMAND has failed after ddb was told to end, as at the shutdown of its host, or it had no guard. Like
    KeyboardInterrupt, this is no Exception, so the run may get another attempt."""


class _OnceCommand(Once):
    """A job that is another program. `exit_code` is that of the program, or None if it has not run."""

    exit_code: int | None = None

    def execute(self, words: Sequence[str]) -> None:
        """Run the program, and raise unless it succeeds."""
        from ddb.tools.cli import job  # imported here because most calls do not run COMMAND

        signals: set[int] = set()
        try:
            self.exit_code = job.run(words, self.lock, signals.add)
        except job.NoGuard as error:
            complain(error.message)
            self.exit_code = error.exit_code
            raise _Interrupted from None
        if self.lock.lost:
            end = ", so the command was killed" if self.exit_code == job.KILLED else ""
            raise LockLost(f"The lock of the job {self.name!r} may have been lost{end}.")
        if self.exit_code != OK:
            is_ending = signals & {signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT}
            raise _Interrupted if is_ending else _Failed

    def _describe(self, error: BaseException) -> str:
        return f"exit code {self.exit_code}" if self.exit_code else super()._describe(error)


def _run(client: Client, args: argparse.Namespace) -> int:
    """Run COMMAND if it is this caller's turn, and return the exit code."""
    job = _OnceCommand(client, args.name, args.every, args.retry, args.ttl or TTL_S, None)
    with Interrupts(), contextlib.suppress(_Failed, _Interrupted):
        job.run(lambda: job.execute(args.command))
    return job.exit_code or OK


# ------------------------------------------------------------------ showing


def _show(client: Client, args: argparse.Namespace) -> int:
    """Print the last runs, oldest first, and return the exit code for a monitor."""
    record, token, *_ = read_state(client, prefix_of(Once.kind, args.name))
    if record is None:
        raise NotFound(f"The job {args.name!r} has never run.")
    runs = record["runs"] if periods.is_running(record, token) else periods.marked_dead(record["runs"])
    overdue_at = periods.overdue_at(record)
    is_overdue = read_time(client) > overdue_at
    if args.json:
        times = {"every_s": record["every_s"], "succeeded_at": record["succeeded_at"], "overdue_at": overdue_at}
        say_json({"ok": True, "name": args.name, **times, "overdue": is_overdue, "runs": runs})
    else:
        Sheet(args.output or "table", COLUMNS, "result").show([_row(run) for run in runs])
    if is_overdue:
        complain(f"The job {args.name!r} has been overdue since {_shown(overdue_at)}.")
        return CONDITION_NOT_MET
    return OK


def _row(run: periods.Run) -> dict[str, object]:
    cells = run["host"], _shown(run["started_at"]), run["duration_s"], run["result"], run["error"]
    return {column: cell for column, cell in zip(COLUMNS, cells, strict=True) if cell is not None}


def _shown(at: float) -> str:
    """Format a moment as ISO 8601, in this machine's time zone."""
    return time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(at))
