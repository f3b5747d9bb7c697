"""The state of scheduled jobs, for `ddb once` and `ddb doctor`. Nothing here writes."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from typing import NamedTuple

from ddb.client import periods
from ddb.client.generated.client import Client
from ddb.client.generated.locks.once import Once, read_state, read_time
from ddb.client.recipe_keys import RECORD
from ddb.errors import BadRequest
from ddb.tools.admin.recipes import ask, prefixes
from ddb.util.durations import duration


class Job(NamedTuple):
    """A job, as `ddb once --json` prints it."""

    name: str
    every_s: float
    succeeded_at: float | None
    turned_away_at: float | None
    overdue_at: float
    overdue: bool
    runs: list[periods.Run]


def summary(name: str, record: periods.Record, token: int | None, now_at: float) -> Job:
    """Describe a job whose lock is held with `token`, at the cluster's time `now_at`."""
    overdue_at = periods.overdue_at(record)
    return Job(
        name=name,
        every_s=record["every_s"],
        succeeded_at=record["succeeded_at"],
        turned_away_at=record.get("turned_away_at"),
        overdue_at=overdue_at,
        overdue=now_at > overdue_at,
        runs=record["runs"] if periods.is_running(record, token) else periods.marked_dead(record["runs"]),
    )


def summaries(client: Client, on_damaged: Callable[[str], object]) -> list[Job]:
    """The jobs that the user may read, by name. `on_damaged` gets a message for each record that is none."""
    found = prefixes(client, Once.kind)
    if not found:
        return []
    now_at = read_time(client)
    replies = ask(client, {name: {"op": "get", "key": prefix + RECORD} for name, prefix in found.items()})
    jobs = []
    for name, prefix in found.items():
        reply = replies[name]
        try:
            record = periods.record_of(prefix + RECORD, reply["value"]) if reply["found"] else None
            token = None
            if record and record["runs"][-1]["result"] == "running":  # only the lock tells whether it has died
                record, token, *_ = read_state(client, prefix)
            if record:
                jobs.append(summary(name, record, token, now_at))
        except BadRequest as error:
            on_damaged(error.message)
    return jobs


def findings(client: Client, ddb: str = "ddb") -> list[tuple[str, str]]:
    """The check's name and a message for each job that is overdue, has failed, or whose record is damaged.
    An advised command that writes begins with `ddb`, which has the options to reach this cluster."""
    damaged: list[str] = []
    jobs = summaries(client, damaged.append)
    unwell = [_advice(job, ddb) for job in jobs if job.overdue or job.runs[-1]["result"] not in ("ok", "running")]
    return [("jobs", message) for message in unwell + damaged]


def _advice(job: Job, ddb: str) -> str:
    last = job.runs[-1]
    state = f"has been overdue since {moment(job.overdue_at)}" if job.overdue else "did not succeed on its last run"
    said = f"The job {job.name!r} {state}."
    if last["result"] == "running":
        said += f" It is still running on {last['host']!r}."
    if job.name.startswith("-"):  # such a name reads as an option, so Python runs this job
        return f"{said} View its history with `ddb once --name={shlex.quote(job.name)}`."
    once = f"ddb once {shlex.quote(job.name)}"
    if last["result"] == "running":  # a forced run would wait for this one, and then repeat its work
        return f"{said} View its history with `{once}`."
    force = f"{ddb} once {shlex.quote(job.name)} --every {duration(job.every_s, units_max=4)} --force -- COMMAND"
    return f"{said} View its history with `{once}`, or run it now with `{force}`."


def moment(at: float) -> str:
    """Format a moment as ISO 8601, in this machine's time zone."""
    return time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(at))
