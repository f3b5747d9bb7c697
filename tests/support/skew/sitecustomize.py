"""Skews the clocks of a process. Python imports this file at startup if its directory is on PYTHONPATH.

DDB_TEST_CLOCK_FILE names a file that is reread every 20 ms. It holds two numbers: the wall clock's offset in seconds,
and the rate at which time passes (1.5 means 50% faster). The wall clock jumps when the offset changes. The monotonic
clock never jumps or runs backwards. Waits inside the kernel still use the kernel's real clock.
"""

from __future__ import annotations

import os
import threading
import time

READ_EVERY_S = 0.02

_path = os.environ["DDB_TEST_CLOCK_FILE"]
_monotonic, _time, _clock_gettime = time.monotonic, time.time, time.clock_gettime
_STEADY = (time.CLOCK_MONOTONIC, getattr(time, "CLOCK_BOOTTIME", None))  # ddb/util/clock.py reads one of these


class Clocks:
    """The skewed clocks. They extrapolate from their last recorded readings at the configured rate."""

    def __init__(self) -> None:
        now_s = _monotonic()
        # A single tuple, so that updates are atomic: (real time, monotonic time, wall time, offset, rate).
        self._set = (now_s, now_s, _time(), 0.0, 1.0)
        self._setting = threading.Lock()
        self._read_at_s = 0.0

    def _look(self) -> tuple[float, float, float]:
        """Return the skewed time elapsed since the last update, and the monotonic and wall times at that update."""
        now_s = _monotonic()
        if now_s - self._read_at_s > READ_EVERY_S and self._setting.acquire(blocking=False):
            self._read_at_s = now_s
            real_s, steady_s, wall_s, _, rate = self._set
            passed_s = (now_s - real_s) * rate
            self._set = (now_s, steady_s + passed_s, wall_s + passed_s, *self._ordered())
            self._setting.release()
        real_s, steady_s, wall_s, off_s, rate = self._set
        return (now_s - real_s) * rate, steady_s, wall_s + off_s

    def _ordered(self) -> tuple[float, float]:
        try:
            with open(_path, encoding="ascii") as file:
                off_s, rate = (float(word) for word in file.read().split())
            return off_s, rate
        except OSError, ValueError:
            return self._set[3:]  # the file is missing or invalid, so keep the current settings

    def monotonic(self) -> float:
        """Return the skewed monotonic time."""
        passed_s, steady_s, _ = self._look()
        return steady_s + passed_s

    def time(self) -> float:
        """Return the skewed wall-clock time."""
        passed_s, _, wall_s = self._look()
        return wall_s + passed_s


_clocks = Clocks()
time.monotonic = _clocks.monotonic
time.monotonic_ns = lambda: int(_clocks.monotonic() * 1e9)
time.clock_gettime = lambda clock: _clocks.monotonic() if clock in _STEADY else _clock_gettime(clock)
time.time = _clocks.time
time.time_ns = lambda: int(_clocks.time() * 1e9)
