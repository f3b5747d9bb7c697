"""The rule that says when a job is due, without a cluster."""

from __future__ import annotations

import itertools
import random
import re
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from ddb.client import periods
from ddb.errors import BadRequest
from ddb.tools.cli.arguments import duration

HOUR_S, DAY_S = 3600.0, 86400.0
TODAY_AT = 1_800_000_000.0


class Job:
    """A job whose runs take no time."""

    def __init__(self) -> None:
        self.record: periods.Record | None = None

    def ask(self, at: float, every_s: float, result: periods.Result = "ok") -> bool:
        self.record = self.record and periods.adjusted(self.record, every_s, at)
        if not periods.is_due(self.record, every_s, at):
            return False
        run = periods.Run(host="h", token=1, started_at=at, duration_s=None, result="running", error=None)
        self.record = periods.ended(periods.started(self.record, every_s, at, run), {**run, "result": result})
        return True

    def runs(self, moments: Iterable[float], every_s: float) -> list[float]:
        return [at for at in sorted(moments) if self.ask(at, every_s)]


def cron(rng: random.Random, at: float, every_s: float) -> list[float]:
    """When some hosts call whose schedulers should fire at `at`."""
    return [at + every_s * rng.choice([-0.1, 0.1, rng.uniform(-0.1, 0.1)]) for _ in range(rng.randint(1, 3))]


def test_calls_within_a_tenth_of_a_period_of_the_scheduled_time_cause_exactly_one_run() -> None:
    rng = random.Random(1)
    for _ in range(200):
        job, every_s, first_at = Job(), rng.choice([1, 60, HOUR_S, DAY_S]), TODAY_AT + rng.uniform(0, DAY_S)
        for number in range(30):
            if rng.random() < 0.9:  # otherwise all hosts are down
                assert len(job.runs(cron(rng, first_at + number * every_s, every_s), every_s)) == 1


@pytest.mark.parametrize("has_run_before", [False, True])
def test_a_manual_run_replaces_at_most_the_next_cron_run(has_run_before: bool) -> None:
    rng = random.Random(2)
    for percent in range(100):
        job = Job()
        job.runs([TODAY_AT - 9 * HOUR_S, TODAY_AT - 8 * HOUR_S] * has_run_before, HOUR_S)
        assert job.ask(TODAY_AT - HOUR_S * (0.1 + percent / 100), HOUR_S)
        counts = [len(job.runs(cron(rng, TODAY_AT + number * HOUR_S, HOUR_S), HOUR_S)) for number in range(30)]
        assert counts[0] <= 1 and set(counts[1:]) == {1}, percent


def test_daylight_saving_changes_neither_repeat_nor_skip_a_daily_run() -> None:
    days_s = [DAY_S] * 5 + [23 * HOUR_S] + [DAY_S] * 5 + [25 * HOUR_S]
    nights = list(itertools.accumulate(days_s * 2, initial=TODAY_AT))
    for minutes in range(10, 24 * 60, 10):
        job = Job()
        job.runs([TODAY_AT - 60 * minutes, nights[0]], DAY_S)
        assert job.runs([at + late_s for at in nights[1:] for late_s in (0, 1, HOUR_S)], DAY_S) == nights[1:]


def test_no_caller_gets_more_than_one_run_a_period() -> None:
    rng = random.Random(3)
    for percent in range(1, 130):
        for spread in (0, 1):
            gaps_s = [HOUR_S * percent / 100 * (1 + spread * rng.uniform(-1, 1)) for _ in range(2000 // percent)]
            runs = Job().runs(itertools.accumulate(gaps_s), HOUR_S)
            for (before, first_at), (after, last_at) in itertools.combinations(enumerate(runs), 2):
                assert last_at - first_at >= max(after - before - 0.5, 0.75) * HOUR_S - 1e-6


def test_a_caller_that_asks_every_minute_gets_a_run_each_hour() -> None:
    runs = Job().runs(range(0, 24 * 3600, 60), HOUR_S)
    assert [later - at for at, later in itertools.pairwise(runs)] == [2700] * 2 + [3600] * 22


def test_a_clock_that_was_a_year_ahead_blocks_the_job_for_one_period() -> None:
    job = Job()
    assert job.ask(TODAY_AT + 365 * DAY_S, HOUR_S)
    assert not job.ask(TODAY_AT, HOUR_S) and periods.overdue_at(job.record) == TODAY_AT + 1.5 * HOUR_S
    assert job.runs([TODAY_AT + 1, TODAY_AT + HOUR_S], HOUR_S) == [TODAY_AT + HOUR_S]


def test_a_new_period_counts_from_the_last_start() -> None:
    job = Job()
    last_at = job.runs([0, DAY_S, 1.8 * DAY_S], DAY_S)[2]  # this run counts for a moment that is hours ahead
    assert job.runs([last_at + 1, last_at + 60], 60) == [last_at + 60]
    assert job.runs([last_at + 120, last_at + HOUR_S], HOUR_S) == [last_at + HOUR_S]


def test_only_a_success_extends_the_overdue_deadline_and_only_recent_runs_are_kept() -> None:
    job = Job()
    for hour in range(30):
        job.ask(hour * HOUR_S, HOUR_S, "ok" if hour == 3 else "failed")
        assert periods.overdue_at(job.record) == (1.5 if hour < 3 else 4.5) * HOUR_S
    assert [run["started_at"] / HOUR_S for run in job.record["runs"]] == list(range(10, 30))


@pytest.mark.parametrize("value", [None, "text", [], {}, dict.fromkeys(periods.Record.__annotations__, 1)])
def test_a_value_that_is_not_a_job_record_is_rejected(value: object) -> None:
    with pytest.raises(BadRequest, match="Delete it"):
        periods.record_of("key", value)


# The guide's table of cron lines, played through calendars with daylight saving

GUIDE = (Path(__file__).parents[3] / "docs" / "jobs.md").read_text(encoding="utf-8")
TABLE = re.findall(r"^\| `(.+?)` \|.+?\| `(.+?)` \| `?(.*?)`? ?\|$", GUIDE, re.MULTILINE)
FIRST_AT = int(datetime(2027, 1, 1, tzinfo=UTC).timestamp())


def numbers(field: str) -> list[int]:
    if field.startswith("*"):
        return list(range(0, 60, int(field[2:] or 1)))
    spans = [part.split("-") for part in field.split(",")]
    return [number for span in spans for number in range(int(span[0]), int(span[-1]) + 1)]


def calls(line: str, zone: str) -> list[int]:
    """When cron starts `line`, in three years or until there are 10,000 starts."""
    minutes, hours, days, _, weekdays = map(numbers, line.split())
    found = []
    for at in range(FIRST_AT, FIRST_AT + 1096 * 86400, 3600):
        local = datetime.fromtimestamp(at, ZoneInfo(zone))
        if local.hour in hours and local.day in days and local.isoweekday() % 7 in weekdays:
            found += [at + 60 * minute for minute in minutes]
    return found[:10_000]


def faults(line: str, every: str, overdue: str, zone: str) -> set[str]:
    job, found, every_s = Job(), set(), duration(every)
    overdue_s = duration(overdue) if overdue else None
    for at in calls(line, zone):
        if job.record and at >= periods.overdue_at(periods.with_overdue(job.record, overdue_s)):
            found.add("overdue")
        if (count := len(job.runs([at, at + 20], every_s))) != 1:
            found.add("doubled" if count else "lost")
    return found


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/New_York"])
def test_every_cron_schedule_in_the_guide_runs_once_per_trigger_and_is_never_overdue(zone: str) -> None:
    assert len(TABLE) == GUIDE.count("\n| `") > 0
    wrong = {row: found for row in TABLE if (found := faults(*row, zone))}
    assert wrong == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "every", "fault"),
    [
        ("0 9,17 * * *", "12h", "lost"),
        ("0 3 1 * *", "31d", "lost"),
        ("0 */2 * * *", "2h", "lost"),
        ("0 3 * * 1-5", "1d", "overdue"),
    ],
)
def test_an_irregular_schedule_misses_runs_or_goes_overdue_if_its_usual_gap_is_the_period(
    line: str, every: str, fault: str
) -> None:
    assert fault in faults(line, every, "", "Europe/Berlin")
