"""When a job of `Client.once` is due, and the record of its runs. Nothing here does I/O: aio/locks/once.py does that.

The rule is the generic cell rate algorithm (GCRA), a leaky bucket. The record has an *anchor*, the moment for which the
last run counts. The next run is due one period later, and may start up to a quarter of a period early. An early run
counts for the moment at which it was due, so a caller gains nothing by asking often. A late run moves the anchor to its
own time. There is no fixed grid, such as full hours, whose edge could fall between the clocks of two hosts.

Invariants, while the period stays the same and the leader's clock does not jump:
- Two runs are asked for at least three quarters of a period apart, unless the second is another attempt at the first.
- From the first to the last of n + 1 runs, at least n periods pass, less half a period.
- Callers that come once a period, each up to a tenth of it early or late, get exactly one run each time.

A *forced* run is outside these rules, and does not move the anchor.

All moments are seconds since 1970 by the leader's clock. protocol/job_records.py defines the record.
"""

from __future__ import annotations

from typing import Final

from ddb.errors import BadRequest
from ddb.protocol.job_records import Record as Record
from ddb.protocol.job_records import Result as Result
from ddb.protocol.job_records import Run as Run
from ddb.protocol.job_records import is_running as is_running
from ddb.protocol.job_records import overdue_at as overdue_at
from ddb.protocol.job_records import record_of as record_of

EARLY: Final = 0.25  # a run may start this share of a period before it is due
EVERY_S_MIN: Final = 0.001  # the leader's clock counts milliseconds
EVERY_S_MAX: Final = 1e9
RUNS_MAX: Final = 20
TOGETHER_S: Final = 30.0  # calls this close to each other come from the same minute of a crontab

FINISHED: Final = ("ok", "failed")
"""The results of a job that has come to its own end. Such a run gets no other attempt."""


def period(every_s: float, name: str = "every_s") -> float:
    """Return `every_s`, the argument called `name`. Raises BadRequest if it can't be a period."""
    if not isinstance(every_s, int | float) or isinstance(every_s, bool) or not EVERY_S_MIN <= every_s <= EVERY_S_MAX:
        raise BadRequest(f"`{name}` must be a number of seconds from {EVERY_S_MIN} to {EVERY_S_MAX:.0f}.")
    return every_s


# ------------------------------------------------------------------ questions


def is_due(record: Record | None, every_s: float, asked_at: float) -> bool:
    """Whether a caller that has asked at `asked_at` may start the run of a new period."""
    return record is None or asked_at >= allowed_at(record, every_s)


def allowed_at(record: Record, every_s: float) -> float:
    """The earliest moment at which a caller may start the run of a new period."""
    return record["anchor_at"] + (1 - EARLY) * every_s


def is_skipped(record: Record | None, every_s: float, asked_at: float) -> bool:
    """Whether a caller gives up a new period because the last run is still under way."""
    if record is None or not is_due(record, every_s, asked_at):
        return False
    # A forced run must not cost the next scheduled one, so its callers wait. Later ones don't, or they would pile up.
    last = record["runs"][-1]
    return not last.get("forced") or asked_at > last["started_at"] + every_s


def is_separate(record: Record, asked_at: float) -> bool:
    """Whether a call came well after the last start, and after the last call that is recorded as turned away."""
    return asked_at > max(record["runs"][-1]["started_at"], record.get("turned_away_at", 0.0)) + TOGETHER_S


def is_unfinished(record: Record | None, every_s: float, asked_at: float) -> bool:
    """Whether the last run belongs to the period of `asked_at`, and has not come to its own end so far."""
    if record is None or is_due(record, every_s, asked_at):
        return False
    # A forced run can finish the work of its period, but gets no other attempt itself.
    results = [run["result"] for run in record["runs"] if run["result"] == "ok" or not run.get("forced")]
    # A caller of an earlier period leaves this run to the callers of its own. So waiters do not pile up.
    return asked_at >= record["anchor_at"] - EARLY * every_s and bool(results) and results[-1] not in FINISHED


def place_of(record: Record | None, run: Run) -> int | None:
    """Return the index of `run` among the record's runs, whatever its result is by now, or None if it is not there."""
    starts = [(one["token"], one["started_at"]) for one in record["runs"]] if record else []
    start = run["token"], run["started_at"]
    return starts.index(start) if start in starts else None


def marked_dead(runs: list[Run]) -> list[Run]:
    """Return `runs`, none of which holds the lock any more, with "died" in place of "running"."""
    return [{**run, "result": "died"} if run["result"] == "running" else run for run in runs]


# -------------------------------------------------------------------- changes


def adjusted(record: Record, every_s: float, now_at: float) -> Record:
    """Return the record, adapted to a new period or to a clock that was set back.

    Read the clock for `now_at` with the record or after it. Otherwise a run that began in between would lie in the
    future, as if the clock had been set back.
    """
    record = record.copy()
    if record["every_s"] != every_s:
        # An early run leaves the anchor up to a quarter of a period ahead. If a daily job becomes hourly, that would
        # skip six runs. So count from the start of the last run.
        record["anchor_at"] = min(record["anchor_at"], record["runs"][-1]["started_at"])
        record["anchor_is_provisional"] = True
        record["every_s"] = every_s
    if record["anchor_at"] > now_at + every_s:
        # The clock was set back, so nobody knows how long ago the last run was. Count a period from now. Otherwise a
        # clock that was a year ahead for a moment would block the job for a year.
        record["anchor_at"] = record["created_at"] = now_at
        record["anchor_is_provisional"] = True
        record.pop("turned_away_at", None)
        if record["succeeded_at"] is not None:
            record["succeeded_at"] = min(record["succeeded_at"], now_at)
    return record


def with_overdue(record: Record, overdue_s: float | None) -> Record:
    """Return the record with this limit for `overdue_at`. None stands for the default."""
    return record if record.get("overdue_s") == overdue_s else {**record, "overdue_s": overdue_s}


def started(record: Record | None, every_s: float, asked_at: float, run: Run) -> Record:
    """Return the record after the start of `run`. If no new run is due, it is another attempt at the last one."""
    if record is None:
        return Record(
            every_s=every_s,
            anchor_at=0.0 if run.get("forced") else asked_at,
            anchor_is_provisional=True,
            created_at=run["started_at"],
            succeeded_at=None,
            runs=[run],
        )
    record = record.copy()
    record["runs"] = [*marked_dead(record["runs"]), run][-RUNS_MAX:]
    if run.get("forced"):
        return record
    if is_due(record, every_s, asked_at):
        due_at = record["anchor_at"] + every_s
        # Beyond GCRA: the first run, or one that is very late, may have been started by hand at any moment. Its anchor
        # is provisional, and the next run replaces it. Otherwise cron could stay almost a quarter of a period early for
        # good, and lose a run months later, when daylight saving makes a day shorter.
        record["anchor_at"] = asked_at if record["anchor_is_provisional"] else max(due_at, asked_at)
        record["anchor_is_provisional"] = asked_at > due_at + EARLY * every_s
    record["every_s"] = every_s
    return record


def ended(record: Record, run: Run) -> Record:
    """Return the record with the result of `run`. It is unchanged if newer runs have pushed that one out."""
    record = record.copy()
    if (place := place_of(record, run)) is not None:
        record["runs"] = [run if index == place else one for index, one in enumerate(record["runs"])]
        if run["result"] == "ok":
            record["succeeded_at"] = round(run["started_at"] + (run["duration_s"] or 0.0), 3)
    return record
