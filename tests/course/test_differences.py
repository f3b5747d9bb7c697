"""When two JSON values differ, the check points to the difference."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from course.checker.differences import difference
from course.rules import promises
from course.runners.runner import Runner
from tests.course.programs import changed, program

KEYS = st.sampled_from(["", "a", "🚢"])
VALUES = st.recursive(
    st.sampled_from([None, True, 0, 1, 1.0, 10**30, "", "1", '"\\\n']),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner),
    max_leaves=4,
)
LONG = "x" * 500


@given(VALUES, VALUES)
def test_a_difference_is_reported_if_and_only_if_the_values_are_unequal(one, other) -> None:
    assert bool(difference({"value": one}, {"value": other, "more": 1})) == (one != other)
    assert difference({"value": one}, {"value": one}) == ""


@pytest.mark.parametrize(
    ("expected", "actual", "said"),
    [
        ([[1, {"n": 2}]], [[1, {"n": 3}]], "`value[0][1].n` should be 2, but is 3."),
        (2, "2", '`value` should be 2, but is a string: "2".'),
        (int, 1.5, "`value` should be an integer, but is a float: 1.5."),
        ("Oslo", "Oslo ", '`value` should be "Oslo", but is "Oslo ".'),
        ([1], [], "`value[0]` is missing. It should be 1."),
        ([], [None], "`value[0]` should not be there. It is null."),
        ({}, {"a": 1}, "`value.a` should not be there."),
        ({"term": 1}, {"trem": 1}, "`value.term` is missing. Is `trem` a misspelling of it?"),
        pytest.param(f"{LONG}a{LONG}", f"{LONG}b{LONG}", 'Starting at character 501, `value` should be "ax', id="long"),
    ],
)
def test_a_difference_is_described_by_its_path_and_expected_value(expected, actual, said: str) -> None:
    assert difference({"value": expected}, {"value": actual}).startswith(said)


@pytest.mark.slow
def test_the_error_for_a_wrong_client_reply_ends_with_the_differing_field(tmp_path: Path) -> None:
    copy = changed(program("1.0"), [('"found":', '"fuond":')], tmp_path)
    wrong = Runner(copy, "1.0").run(promises.answers).wrong
    assert wrong.endswith("difference:  `found` is missing. Is `fuond` a misspelling of it?")
