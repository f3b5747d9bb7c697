"""Revisions and times on the command line."""

import argparse
import time

import pytest

from ddb.tools.cli.moments import revision_or_time, shown


@pytest.fixture(autouse=True)
def in_central_europe():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        patch.setattr(time, "time", lambda: 1_800_000_000.0)  # 2027-01-15 08:00 UTC
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("2h", "2027-01-15 07:00:00+01:00 (CET)"),
        ("1h30m ago", "2027-01-15 07:30:00+01:00 (CET)"),
        ("2027-01-05T09:00", "2027-01-05 09:00:00+01:00 (CET)"),
        ("2026-07-05 09:00:00.123", "2026-07-05 09:00:00+02:00 (CEST)"),
        ("2027-01-05T09:00Z", "2027-01-05 09:00:00+00:00 (UTC)"),
        ("2026-10-25T02:30+01:00", "2026-10-25 02:30:00+01:00 (UTC+01:00)"),
    ],
)
def test_a_time_is_shown_with_its_zone(text, expected):
    assert shown(revision_or_time(text)) == expected


def test_digits_are_always_a_revision():
    assert revision_or_time("20270105") == 20270105


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("2026-10-25T02:30", "ambiguous"),
        ("2026-03-29T02:30", "ambiguous"),
        ("2027-01-15T09:01", "and now"),
        ("1969-01-01", "1970"),
        ("99999999d", "neither"),
        ("01/05/2027", "neither"),
        ("1.5", "neither"),
    ],
)
def test_a_doubtful_time_is_refused(text, message):
    with pytest.raises(argparse.ArgumentTypeError, match=message):
        revision_or_time(text)
