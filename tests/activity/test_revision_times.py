"""The table from revisions to times is right within a second or 5 %, and stays small."""

import random

import pytest

from ddb.activity.census import Arrivals
from ddb.activity.revision_times import UNKNOWN, RevisionTimes
from ddb.util.ranges import seconds

START_MS = 1_800_000_000_000
YEAR_MS = 365 * 86_400_000


@pytest.mark.slow
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("pace", ["random", "quickening"])
def test_revision_ages_stay_accurate_over_ten_years(seed, pace):
    rng = random.Random(seed)
    ago_ms = [
        (10 * YEAR_MS) ** rng.random() if pace == "quickening" else 10 * YEAR_MS * rng.random() for _ in range(9000)
    ]
    moments = sorted(START_MS - int(ms) for ms in ago_ms)
    times = RevisionTimes((), 0)
    for rev, now_ms in enumerate(moments, 1):
        times.note(rev, now_ms)
        earlier = rng.randint(1, rev)
        age, right_s = times.age(earlier, now_ms), (now_ms - moments[earlier - 1]) / 1000
        assert age.is_exact and 0 <= right_s - age.seconds <= max(1, 0.05 * right_s)
        assert seconds(0, 1e9)(str(age)) == pytest.approx(right_s, abs=1, rel=0.05)
        assert len(times.spans) < 1500


def test_setting_the_clock_back_causes_no_negative_ages_and_keeps_later_ages_accurate():
    times = RevisionTimes((), 0)
    times.note(1, START_MS + YEAR_MS)
    for rev in range(2, 5000):
        times.note(rev, START_MS + 1000 * rev)
    assert times.age(1, START_MS + 5_000_000).seconds == 0 and times.age(4990, START_MS + 5_000_000) == (10, True)
    assert len(times.spans) < 500


def test_a_located_revision_is_never_later_than_the_time():
    times = RevisionTimes([], 0)
    for rev, at_ms in ((5, 1000), (7, 1100), (10, UNKNOWN), (20, 5000), (30, 2000)):
        times.note(rev, at_ms)
    assert [times.revision_before(at_ms, 35) for at_ms in (999, 1050, 1100, 4999, 5000)] == [0, 0, 9, 9, 35]


def test_an_unknown_time_gives_a_lower_bound():
    times = RevisionTimes((), START_MS)
    assert str(times.age(5, START_MS + 9000)) == ">9s"
    times.note(10, START_MS - 3_600_000)
    times.note(20, UNKNOWN)
    for rev in range(30, 300):
        times.note(rev, START_MS + 1000 * (rev - 30))
    assert [str(times.age(rev, START_MS + 7_200_000)) for rev in (5, 19, 20)] == [">3h", "3h", ">2h"]


def test_the_oldest_item_of_a_multi_day_backlog_is_tracked_with_little_memory():
    times = RevisionTimes((), 0)
    arrivals, revs = Arrivals(times), [*range(1, 3000)]
    for rev in revs:
        times.note(rev, START_MS + 100_000 * rev)
        arrivals.add(rev, 1)
    assert len(arrivals.starts) < 900
    random.Random(1).shuffle(revs)
    while revs:
        assert times.span_start(arrivals.oldest()) == times.span_start(min(revs))
        arrivals.add(revs.pop(), -1)
    assert arrivals.oldest() is None
