"""The record of a job's runs. Clients write it (client/periods.py), and nodes read it to tell how the job fares.

All moments are seconds since 1970 by the leader's clock. The record is plain JSON (docs/protocol-data.md).
"""

from __future__ import annotations

from typing import Any, Final, Literal, TypedDict, cast

from ddb.errors import BadRequest

OVERDUE: Final = 1.5  # by default, a job is overdue after this many periods without a success

Result = Literal["running", "ok", "failed", "interrupted", "lost", "died"]


class _OptionalInRun(TypedDict, total=False):
    forced: bool


class _OptionalInRecord(TypedDict, total=False):
    """A client of 5.2.0 does not know these fields, but keeps them."""

    overdue_s: float | None
    turned_away_at: float


class Run(_OptionalInRun):
    """One attempt at a job. `token` is the fencing token of the lock under which it ran."""

    host: str
    token: int
    started_at: float
    duration_s: float | None
    result: Result
    error: str | None


class Record(_OptionalInRecord):
    """The record of a job in the cluster. `runs` has the last runs, oldest first, and is never empty."""

    every_s: float
    anchor_at: float
    anchor_is_provisional: bool
    created_at: float
    succeeded_at: float | None
    runs: list[Run]


def record_of(key: str, value: Any) -> Record:
    """Return the `value` of `key` as a record. Raises BadRequest if some other program has written it."""
    runs = value.get("runs") if _has_fields(value, Record.__required_keys__) else None
    if not (isinstance(runs, list) and runs and all(_has_fields(run, Run.__required_keys__) for run in runs)):
        raise BadRequest(f"The key {key!r} does not hold the record of a job. Delete it to start over.")
    return cast(Record, value)


def _has_fields(value: Any, names: frozenset[str]) -> bool:
    return isinstance(value, dict) and value.keys() >= names


def is_running(record: Record | None, token: int | None) -> bool:
    """Whether the last run is still under way, if the job's lock is now held with `token`."""
    return record is not None and record["runs"][-1]["result"] == "running" and record["runs"][-1]["token"] == token


def overdue_at(record: Record) -> float:
    """The moment from which the job is overdue, unless a run succeeds."""
    since_at = record["created_at"] if record["succeeded_at"] is None else record["succeeded_at"]
    return since_at + (record.get("overdue_s") or OVERDUE * record["every_s"])
