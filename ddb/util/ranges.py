"""Parsers for the numbers and times that people type. The servers and the command line share them."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Callable
from typing import Final

UNITS_S: Final[dict[str, float]] = {
    **dict.fromkeys(("w", "week", "weeks"), 7 * 86400),
    **dict.fromkeys(("d", "day", "days"), 86400),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    "ms": 0.001,
}
"""The units of time. They are in lower case only, because `1M` is a month in other programs."""
A_TIME: Final = "a time such as 90s, 5m, 1h30m or 500ms"


def whole(least: int, most: int) -> Callable[[str], int]:
    """Make an argparse `type` that accepts whole numbers from `least` to `most`."""

    def parse(text: str) -> int:
        digits = text.lstrip("0") or "0"
        if not text.isascii() or not text.isdigit() or not least <= int(digits[:20]) <= most:
            raise argparse.ArgumentTypeError(f"{text!r} is not an integer from {least} to {most}")
        return int(digits)

    return parse


def seconds(least: float, most: float) -> Callable[[str], float]:
    """Make an argparse `type` that accepts a time from `least` to `most` seconds. A bare number is seconds."""

    def parse(text: str) -> float:
        value: float | None
        try:
            value = float(text)
        except ValueError:
            value = seconds_in(text)
        if value is None:
            raise argparse.ArgumentTypeError(f"{text!r} is not {A_TIME}")
        if not least <= value <= most:
            raise argparse.ArgumentTypeError(f"{text!r} is not a time between {least:.10g} and {most:.10g} seconds")
        return value

    return parse


def seconds_in(text: str) -> float | None:
    """The seconds in a time with units, such as `1.5h`, `90min` or `4m 59s`. None if `text` is anything else.

    Each number needs a unit, which is smaller than the one before it. So the typos `1h30` and `1m30m` are no times.
    """
    rest, total_s, previous_s = text.strip(), 0.0, math.inf
    while term := re.match(r"([0-9]*+\.[0-9]++|[0-9]++) ?([a-z]++) ?", rest):
        number, unit_s = float(term[1]), UNITS_S.get(term[2], math.inf)
        if unit_s >= previous_s:
            break
        total_s += number / 1000 if term[2] == "ms" else number * unit_s  # 9 * 0.001 would be more than 0.009
        rest, previous_s = rest[term.end() :], unit_s
        if not rest and total_s < math.inf:
            return total_s
    return None
