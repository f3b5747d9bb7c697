"""The parser of times accepts the usual spellings, and refuses typos."""

import argparse

import pytest

from ddb.util.ranges import seconds

TIMES = {
    "90": 90, "1e3": 1000, "+5.": 5, " 1_0\n": 10, "0s": 0, ".5m": 30, "007s": 7, "1w": 604800, "1.1h": 1.1 * 3600,
    "500ms": 0.5, "9ms": 0.009, "0.5ms": 0.0005, "90min": 5400, "1h30m": 5400, "1m30s": 90, "1m5ms": 60.005,
    "31d2h20m30s": 2686830, "4m 59s": 299, "2 days": 172800, "30s\r": 30,
}  # fmt: skip
NO_TIMES = [
    "", "s", "1h30", "1h0", "1m30m", "30m1h", "1M", "1mo", "1y", "2mss", "f2ms", "5m!", "-5s", "1h-5m", "1,5h", "1.2.3s",
    "1 5s", "2:30", "infs", "1e3s", "9" * 400 + "w", "9" * 100_000 + "!", "1s" * 100_000,
]  # fmt: skip


@pytest.mark.parametrize("text", TIMES)
def test_a_time_is_read_exactly(text):
    assert seconds(0, 1e9)(text) == TIMES[text]


@pytest.mark.parametrize("text", NO_TIMES, ids=lambda text: text[-12:])
def test_a_near_miss_is_refused_with_examples(text):
    with pytest.raises(argparse.ArgumentTypeError, match="a time such as 90s"):
        seconds(0, 1e9)(text)


@pytest.mark.parametrize("text", ["2d", "50ms", "0", "-1", "inf", "nan"])
def test_an_out_of_range_duration_is_rejected_with_the_allowed_range(text):
    with pytest.raises(argparse.ArgumentTypeError, match=r"a time between 0\.1 and 86400 seconds"):
        seconds(0.1, 86400)(text)
