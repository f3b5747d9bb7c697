"""The command once: it runs a job once in each period, shows the job's last runs, or lists all jobs.

ddb/client/aio/locks/once.py decides who runs the job, and job.py runs COMMAND, as for `ddb lock`.

Invariants:
- A caller that does not run COMMAND prints nothing except at a terminal, because cron mails all output.
- Showing a job writes nothing, so a monitor needs only the right to read.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from collections.abc import Sequence
from typing import Final

from ddb.client import periods
from ddb.client.generated.client import Client
from ddb.client.generated.locks.once import Once, State, read_state, read_time
from ddb.client.job_endings import ENDING
from ddb.client.recipe_keys import prefix_of
from ddb.errors import LockLost
from ddb.tools.admin.job_summary import moment, summaries, summary
from ddb.tools.cli.arguments import Argument, command, duration, utf8
from ddb.tools.cli.console import CONDITION_NOT_MET, OK, WHO_STOPS, NotFound, UsageError, complain, one_line, say_json
from ddb.tools.cli.formats import ALL_FORMATS, Sheet
from ddb.tools.cli.hidden_names import hidden, partial, warn
from ddb.tools.local.interrupts import Interrupts
from ddb.util import durations
from ddb.util.ranges import seconds
lazy from ddb.tools.cli.locks import job

TTL_S: Final = 10.0
COLUMNS: Final = ("host", "started", "seconds", "result", "error")
LIST_COLUMNS: Final = ("name", "every", "started", "result", "overdue", "error")


@command(
    Argument("[NAME]", "the job's name (default: list all jobs)", utf8),
    Argument("--every PERIOD", "the shortest gap between runs, e.g. 5m or 1d", duration),
    Argument(
        "--overdue TIME",
        "report the job as overdue this long after its last success, or after its first start if it never "
        "succeeded (default: 1.5 periods)",
        duration,
    ),
    Argument("--force", "run even if not due, after any run in progress; the schedule is unaffected"),
    Argument("--retry", "stand by, and rerun the job if its host dies"),
    Argument(
        "--ttl TIME", "how long before an unresponsive host is considered dead (default: 10s)", seconds(0.1, 86400)
    ),
    Argument("[-- COMMAND …]", "the command to run"),
    examples=(
        "ddb once backup --every 1d -- ./backup.sh /data",
        "ddb once report --every 8h --overdue 17h -- ./report.sh",
        "ddb once backup --every 1d --force -- ./backup.sh /data",
        "ddb once backup",
        "ddb once",
    ),
    formats=ALL_FORMATS,
    exit_codes="that of COMMAND, 0 if skipped, 1 if the lock may have been lost.\n"
    "Without COMMAND: 3 if the job has never run, 4 if it is overdue. Without NAME: 4 if any job is overdue",
    discover=True,
    note=WHO_STOPS,
)
def once(client: Client, args: argparse.Namespace) -> int:
    """Run a scheduled job on one host per period, or list jobs.

    Add the same crontab line on several hosts. One runs COMMAND; the others exit with 0, silently unless in a terminal.
    To allow for clock skew, a run may start up to a quarter of a period early. Runs hold a lock, as with `ddb lock`, so
    they never overlap. If the host dies, the run is missed unless the others use --retry. A failing COMMAND is not
    retried.

    Set --every to the shortest gap in the schedule, or runs will be skipped. Set --overdue slightly above the longest
    gap. docs/jobs.md has values for common schedules.

    Without COMMAND, show the last 20 runs and the last skipped call. `ddb del --prefix ddb/once/NAME/` deletes a job
    and releases its lock.
    """
    if any("\0" in text for text in (args.name or "", *args.command)):
        raise UsageError("Neither the name nor COMMAND can contain a NUL character.")
    if args.command and args.every is None:
        raise UsageError("--every is missing. Specify the shortest gap between runs, such as --every 1h.")
    if args.command:
        return _run(client, args)
    if args.every or args.overdue or args.force or args.retry or args.ttl:
        raise UsageError("COMMAND is missing. Put it after --, or omit the options to see recent runs.")
    return _list(client, args) if args.name is None else _show(client, args)


# ------------------------------------------------------------------ running


class _Failed(Exception):
    """COMMAND has failed by itself."""


class _Interrupted(BaseException):
    """COMMAND has failed after ddb was told to end, as at the shutdown of its host, or it had no guard. Like
    KeyboardInterrupt, this is no Exception, so the run may get another attempt."""


class _OnceCommand(Once):
    """A job that is another program. `exit_code` is that of the program, or None if it has not run."""

    exit_code: int | None = None
    _keeps_trying = ""  # the command exits

    def execute(self, words: Sequence[str]) -> None:
        """Run the program, and raise unless it succeeds."""
        signals: set[int] = set()
        try:
            self.exit_code = job.run(words, self.lock, signals.add)
        except job.NoGuard as error:
            complain(error.message)
            self.exit_code = error.exit_code
            raise _Interrupted from None
        if self.lock.lost:
            end = ", so the command was killed" if self.exit_code == job.KILLED else ""
            raise LockLost(f"The lock for job {self.name!r} may have been lost{end}. {job.WHY_LOST}")
        if self.exit_code != OK:
            raise _Interrupted if signals & ENDING else _Failed

    def _describe(self, error: BaseException) -> str:
        return f"exit code {self.exit_code}" if self.exit_code else super()._describe(error)


def _run(client: Client, args: argparse.Namespace) -> int:
    """Run COMMAND if it is this caller's turn, and return the exit code."""
    job = _OnceCommand(client, args.name, args.every, args.retry, args.ttl or TTL_S, None, args.overdue, args.force)
    with Interrupts(), contextlib.suppress(_Failed, _Interrupted):
        if args.force and sys.stderr.isatty():
            record, token, *_ = read_state(client, job.prefix)
            if record and periods.is_running(record, token):
                complain(f"Waiting for the current run to finish. It {_start_of(record['runs'][-1])}.")
        if not job.run(lambda: job.execute(args.command)) and sys.stderr.isatty():
            complain(f"The job {args.name!r} did not run. {_reason(read_state(client, job.prefix))}")
    return job.exit_code or OK


def _reason(state: State) -> str:
    """Say why a call was turned away, and what helps."""
    if state.record is None:
        return "Its record was just deleted. Try again."
    last = periods.marked_dead(state.record["runs"])[-1]
    if periods.is_running(state.record, state.token):
        return f"The run that {_start_of(last)} is still in progress. To run the job again afterwards, add --force."
    allowed_at = periods.allowed_at(state.record, state.record["every_s"])
    return (
        f"It is not due before {moment(allowed_at)}. Its last run {_start_of(last)} (result: {last['result']}). "
        "To run it now without affecting the schedule, add --force."
    )


def _start_of(run: periods.Run) -> str:
    return f"started at {moment(run['started_at'])} on {one_line(run['host'])}"


# ------------------------------------------------------------------ showing


def _show(client: Client, args: argparse.Namespace) -> int:
    """Print the last runs, oldest first, and return the exit code for a monitor."""
    record, token, *_ = read_state(client, prefix_of(Once.kind, args.name))
    if record is None:
        raise NotFound(f"The job {args.name!r} has never run.")
    job = summary(args.name, record, token, read_time(client))
    if args.json:
        say_json({"ok": True, **job._asdict()})
    else:
        Sheet(args.output or "table", COLUMNS, "result").show([_row(run) for run in job.runs])
        if job.turned_away_at is not None and args.output in (None, "table"):
            complain(f"A call was last turned away at {moment(job.turned_away_at)}.")
    if job.overdue:
        complain(f"The job {args.name!r} has been overdue since {moment(job.overdue_at)}.")
        return CONDITION_NOT_MET
    return OK


def _list(client: Client, args: argparse.Namespace) -> int:
    """Print each job with its last run, and return the exit code for a monitor."""
    jobs = summaries(client, complain)
    warning = hidden(client, "jobs", "once")
    if args.json:
        say_json({"ok": True, "jobs": [job._asdict() for job in jobs], **partial(warning)})
    else:
        rows = [
            {
                "name": job.name,
                "every": durations.duration(job.every_s, units_max=4),
                "overdue": "yes" if job.overdue else "no",
                **_row(job.runs[-1]),
            }
            for job in jobs
        ]
        Sheet(args.output or "table", LIST_COLUMNS, "name").show(rows)
    warn(args, warning)
    return CONDITION_NOT_MET if any(job.overdue for job in jobs) else OK


def _row(run: periods.Run) -> dict[str, object]:
    cells = run["host"], moment(run["started_at"]), run["duration_s"], run["result"], run["error"]
    return {column: cell for column, cell in zip(COLUMNS, cells, strict=True) if cell is not None}
