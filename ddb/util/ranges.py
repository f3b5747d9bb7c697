"""Parsers for options whose value is a number within a range. The servers and the command line share them."""

from __future__ import annotations

import argparse
from collections.abc import Callable


def whole(least: int, most: int) -> Callable[[str], int]:
    """Make an argparse `type` that accepts whole numbers from `least` to `most`."""

    def parse(text: str) -> int:
        digits = text.lstrip("0") or "0"
        if not text.isascii() or not text.isdigit() or not least <= int(digits[:20]) <= most:
            raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from {least} to {most}")
        return int(digits)

    return parse


def seconds(least: float, most: float) -> Callable[[str], float]:
    """Make an argparse `type` that accepts a number of seconds from `least` to `most`."""

    def parse(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = float("nan")
        if not least <= value <= most:
            raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds from {least:.10g} to {most:.10g}")
        return value

    return parse
