"""Deadlines of writes: why a write that was given up never comes back (docs/protocol.md, "Deadlines").

A write that got no answer may still be on its way, in a proxy or in the kernel. If it arrived a minute later, it would
overwrite what the program has written since. So each attempt carries a deadline, and the node refuses it after that. A
call whose attempt got no answer ends only when that deadline has passed (abandoned_writes.py).

The deadline should be short, or a call would wait long after a node has died. But it must be long enough for the write
to reach the leader's log. `Pace` estimates how long that takes. A wrong estimate costs only time: a write that was
refused as too late is sent again, with twice as much time.

Nothing here does I/O or reads a clock.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

WINDOW_MIN_S: Final = 0.2  # the least time between sending a write and its deadline
WRITE_MAX_S: Final = 2.0  # the cap on the estimate, because a write that took longer is an outlier
ROUND_TRIPS: Final = 4  # one to reach the node, and three more in case it must forward the write to a distant leader
EACH_S: Final = 0.0002  # more time for each write of a pipeline
SMALL_BYTES: Final = 8 << 10  # an attempt below this size gets no extra time for its bytes
LARGE_BYTES: Final = 64 << 10  # an attempt of this size takes long enough to measure the link's speed
# If other large writes are under way, more are likely to follow and share the link. So allow time for this many times
# their bytes.
BURST: Final = 4
BYTE_FIRST_S: Final = 8 / 1e6  # the time per byte: 1 Mbit/s is assumed until the client has measured the link


@dataclass(slots=True, eq=False)
class Expiry:
    """When the writes of one attempt expire: `window_s` after they are sent, but not after `latest_at`."""

    window_s: float
    latest_at: float
    size: int  # of the attempt, in bytes
    sharing: int = 0  # the bytes of other large attempts that were under way when it began
    fields: bytes = b""  # encoded fields that are added to each write, but only if the node supports deadlines
    sent_at: float = 0.0
    at: float = -math.inf  # the deadline on the client's clock; it stays unset if the node does not support deadlines


class Pace:
    """How long the writes of one client have taken lately."""

    def __init__(self) -> None:
        self.write_s = 0.0  # the estimate for a write that is not large
        self._byte_s = BYTE_FIRST_S
        self.under_way: set[Expiry] = set()  # the running attempts of at least SMALL_BYTES

    def expiry(self, count: int, size: int, round_trip_s: float, latest_at: float) -> Expiry:
        """Estimate how long `count` writes with a total of `size` bytes may need to reach the leader's log."""
        window_s = max(WINDOW_MIN_S + ROUND_TRIPS * round_trip_s, 2 * self.write_s) + count * EACH_S
        if size < SMALL_BYTES:
            return Expiry(window_s, latest_at, size)
        sharing = sum(other.size for other in list(self.under_way))
        return Expiry(window_s + (size - SMALL_BYTES + BURST * sharing) * self._byte_s, latest_at, size, sharing)

    def answered(self, expiry: Expiry, now: float) -> None:
        """Update the estimates, because the attempt with this `expiry` has just succeeded."""
        took_s = now - expiry.sent_at
        if expiry.size + expiry.sharing >= LARGE_BYTES:
            self._byte_s = 3 * took_s / (expiry.size + expiry.sharing)
        else:  # a slow write raises the estimate at once, and each faster one lowers it by up to a fifth
            self.write_s = min(max(took_s, 0.8 * self.write_s), WRITE_MAX_S)
