"""How long something takes, counted in buckets for `GET /metrics`."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

BOUNDS_S: Final = tuple(sorted([0.1, *(2**n / 1e6 for n in range(6, 25))]))
"""The upper bounds of the buckets, doubling from 64 µs to 17 s. The extra bound at 0.1 s lets an alert count exactly
the fsyncs that took longer, which indicate a slow disk."""


class Histogram:
    """Counts durations in buckets. `counts[n]` is the number above `BOUNDS_S[n - 1]` and up to `BOUNDS_S[n]`."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)  # the extra bucket counts durations above the highest bound
        self.sum_s = 0.0

    def add(self, took_s: float) -> None:
        """Count one duration of `took_s` seconds."""
        self.counts[bisect_left(BOUNDS_S, took_s)] += 1
        self.sum_s += took_s
