"""Counts in messages have the right grammatical number."""

from __future__ import annotations

import pytest

from ddb.util.plural import plural


@pytest.mark.parametrize(
    ("count", "text"), [(0, "0 keys"), (1, "1 key"), (2, "2 keys"), (21, "21 keys"), (1001, "1,001 keys")]
)
def test_only_a_count_of_one_uses_the_singular(count: int, text: str) -> None:
    assert plural(count, "key") == text


def test_thousands_separators_can_be_turned_off() -> None:
    assert plural(2500, "key", commas=False) == "2500 keys"
