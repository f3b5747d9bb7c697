"""A length of time is printed with its largest units, in a form that options accept."""

import pytest

from ddb.util.durations import duration
from ddb.util.ranges import seconds_in


@pytest.mark.parametrize(
    ("seconds", "short", "prose"),
    [
        (0, "0s", "0 s"),
        (0.8, "0.8s", "0.8 s"),
        (60, "1m", "1 min"),
        (302, "5m2s", "5 min 2 s"),
        (3601, "1h", "1 h"),
        (5400, "1h30m", "1 h 30 min"),
        (273_659, "3d4h", "3 d 4 h"),
    ],
)
def test_only_the_two_largest_units_are_shown(seconds, short, prose):
    assert (duration(seconds), duration(seconds, is_prose=True)) == (short, prose)


@pytest.mark.parametrize("seconds", [0.001, 1, 90.1, 3601, 86400, 90_061, 10**9])
def test_with_all_units_an_option_reads_the_same_time_back(seconds):
    assert seconds_in(duration(seconds, units_max=4)) == seconds
