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
# The estimate of a write's duration (`Pace.write_s`) never exceeds this, because a slower write is an outlier.
WRITE_MAX_S: Final = 2.0
# A write's deadline allows for this many round trips: one to reach the node, and three more in case the node must
# forward the write to a distant leader.
ROUND_TRIPS: Final = 4
EACH_S: Final = 0.0002  # each write in an attempt extends its deadline by this much
SMALL_BYTES: Final = 8 << 10  # an attempt below this size gets no extra time for its bytes
LARGE_BYTES: Final = 64 << 10  # an attempt of at least this size takes long enough to measure the network's speed
# If other large writes are under way, more are likely to follow and share the bandwidth. So a write's deadline allows
# time to send this many times the bytes of those other writes.
BURST: Final = 4
BYTE_FIRST_S: Final = 8 / 1e6  # the seconds to send one byte (1 Mbit/s), until the client has measured the speed


@dataclass(slots=True, eq=False)
class Expiry:
    """When the writes of one attempt expire: `window_s` after they are sent, but not after `latest_at`."""

    window_s: float
    latest_at: float
    size: int  # of the attempt, in bytes
    sharing: int = 0  # the bytes of other large attempts that were under way when it began
    fields: bytes = b""  # encoded fields that are added to each write along with its deadline
    sent_at: float = 0.0
    at: float = -math.inf  # the deadline on the client's clock, once the writes are sent to a node


class Pace:
    """How long the writes of one client have taken lately."""

    def __init__(self) -> None:
        self.write_s = 0.0  # the estimated duration of an attempt below LARGE_BYTES
        self._byte_s = BYTE_FIRST_S
        self.under_way: set[Expiry] = set()  # the running attempts of at least SMALL_BYTES

    def expiry(self, count: int, size: int, round_trip_s: float, latest_at: float) -> Expiry:
        """Return the `Expiry` for `count` writes with a total of `size` bytes. It allows the time that they may need to
        reach the leader's log."""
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
