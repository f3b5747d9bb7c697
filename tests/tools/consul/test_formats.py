"""Durations and numbers as Go reads them."""

from __future__ import annotations

import pytest

from ddb.tools.consul.formats import duration_ns, quoted, unsigned


@pytest.mark.parametrize(
    ("text", "ns"),
    [
        ("0", 0),
        ("20.0s", 20 * 10**9),
        ("5000ms", 5 * 10**9),
        ("1h2m.5s", 3_720_500_000_000),
        ("-1.µs", -1000),
        ("+1.9ns", 1),
    ],
)
def test_go_durations_are_parsed_to_nanoseconds(text, ns):
    assert duration_ns(text) == ns


@pytest.mark.parametrize(
    "text",
    ["", "5", "s", ".s", "1 s", "1d", "1e3s", "--1s", "١s", "1s\n", "3000000h", "9" * 9999 + "s"],
    ids=lambda text: text[:9],
)
def test_invalid_durations_are_rejected(text):
    with pytest.raises(ValueError, match="invalid duration"):
        duration_ns(text)


def test_numbers_have_64_bits_and_no_sign():
    assert [unsigned(text) for text in ("0", "0" * 9999 + "7", str(2**64 - 1))] == [0, 7, 2**64 - 1]
    for text in ("", "-1", "+1", "1_0", " 1", "١", str(2**64), "9" * 9999):
        with pytest.raises(ValueError, match="ParseUint"):
            unsigned(text)


def test_strings_are_quoted_as_in_go():
    assert quoted('é🦀 "\\\n\v\0\x7f\xa0\u2028\U000e0001') == r'"é🦀 \"\\\n\v\x00\x7f\u00a0\u2028\U000e0001"'
