"""Scans jump over gaps, and a gap never hides a key."""

import pytest

from ddb.storage.gaps import Gaps


@pytest.fixture
def gaps():
    two = Gaps()
    two.add("m", "p")
    two.add("c", "f")
    return two


@pytest.mark.parametrize(("start", "end", "bounds"), [("g", "h", "cfghmp"), ("f", "m", "cp"), ("a", "d", "afmp")])
def test_gaps_that_touch_are_joined(gaps, start, end, bounds):
    gaps.add(start, end)
    assert gaps.bounds == list(bounds)


@pytest.mark.parametrize(("key", "left"), [("d", ["c", "d", "d\0", "f"]), ("c", ["c\0", "f"]), ("f", ["c", "f"])])
def test_a_new_key_splits_its_gap(gaps, key, left):
    gaps.split(key, lambda start, end: start < end)
    assert gaps.bounds == [*left, "m", "p"]


def test_a_gap_that_saves_no_work_is_forgotten(gaps):
    gaps.prune(lambda start, end: start == "m")
    assert gaps.bounds == ["m", "p"]


@pytest.mark.parametrize(
    ("scanned", "trimmed", "forwards", "backwards"),
    [(("a", "😀"), ("a", "😀"), "c", "p"), (("c", None), ("f", None), "m", "p"), (("d", "p"), ("f", "m"), None, None)],
)
def test_a_scan_range_is_trimmed_by_gaps_at_its_edges_and_split_at_the_next_gap(
    gaps, scanned, trimmed, forwards, backwards
):
    assert gaps.trim(*scanned) == trimmed
    assert (gaps.cut(*trimmed, reverse=False), gaps.cut(*trimmed, reverse=True)) == (forwards, backwards)
