"""The clock by which nodes and clients measure how long something takes."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Final

from ddb.util import real_time

_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", None) or getattr(time, "CLOCK_MONOTONIC", None)

now: Final[Callable[[], float]] = real_time.monotonic if _CLOCK is None else partial(time.clock_gettime, _CLOCK)
"""Returns monotonic time in seconds. Setting the system time does not affect it. It keeps counting while the machine
is suspended, which `time.monotonic` does not do on Linux."""
