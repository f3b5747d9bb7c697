"""How long something takes, counted in buckets for `GET /metrics`."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

BOUNDS_S: Final = tuple(sorted([0.1, *(2**n / 1e6 for n in range(6, 25))]))
"""From 64 µs to 17 s, each twice the one before. A disk is slow above 0.1 s, and only a bound makes that exact."""


class Histogram:
    """`counts[n]` says how often something took at most `BOUNDS_S[n]`, and longer than the bound before."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)  # the last one is for all that takes longer
        self.sum_s = 0.0

    def add(self, took_s: float) -> None:
        """It took `took_s` once more."""
        self.counts[bisect_left(BOUNDS_S, took_s)] += 1
        self.sum_s += took_s
