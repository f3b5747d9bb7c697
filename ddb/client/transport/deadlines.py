"""Deadlines of writes: why a write that was given up never comes back (docs/protocol.md, "Deadlines").

A write that got no answer may still be on its way, in a proxy or in the kernel. If it arrived a minute later, it would
overwrite what the program has written since. So each attempt carries a deadline, and the node refuses it after that.
A call whose attempt got no answer ends only when that deadline has passed.

So the deadline should be short, or a call would wait long after a node has died. But it must be long enough for the
write to reach the leader's log. `Pace` guesses how long that takes. A wrong guess costs only time: a write that was
refused is sent again, with twice as much.

Nothing here does I/O or reads a clock.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

WINDOW_MIN_S: Final = 0.2
WRITE_MAX_S: Final = 2.0  # a write that took longer says little about the next one
ROUND_TRIPS: Final = 4  # one to the node, and three if that is a follower as far from its leader
EACH_S: Final = 0.0002  # for each write of a pipeline
SMALL_BYTES: Final = 8 << 10  # so many take no time of their own
LARGE_BYTES: Final = 64 << 10  # so many show how fast the link is
BURST: Final = 4  # if other large writes are under way, so many times as much may be about to share the link
BYTE_FIRST_S: Final = 8 / 1e6  # 1 Mbit/s, until the client knows better


@dataclass(slots=True, eq=False)
class Expiry:
    """When the writes of one attempt expire: `window_s` after they are sent, but not after `latest_at`."""

    window_s: float
    latest_at: float
    size: int  # of the attempt, in bytes
    sharing: int = 0  # the bytes of other large attempts that were under way when it began
    fields: bytes = b""  # more fields for each write, which only a node with deadlines may get
    sent_at: float = 0.0
    at: float = -math.inf  # set when they are sent, unless the node is too old to know deadlines


class Pace:
    """How long the writes of one client have taken lately."""

    def __init__(self) -> None:
        self.write_s = 0.0  # one that is not large
        self._byte_s = BYTE_FIRST_S
        self.under_way: set[Expiry] = set()  # the attempts that are not small

    def expiry(self, count: int, size: int, round_trip_s: float, latest_at: float) -> Expiry:
        """How much time `count` writes of `size` bytes in all get to reach the leader's log."""
        window_s = max(WINDOW_MIN_S + ROUND_TRIPS * round_trip_s, 2 * self.write_s) + count * EACH_S
        if size < SMALL_BYTES:
            return Expiry(window_s, latest_at, size)
        sharing = sum(other.size for other in list(self.under_way))
        return Expiry(window_s + (size - SMALL_BYTES + BURST * sharing) * self._byte_s, latest_at, size, sharing)

    def answered(self, expiry: Expiry, now: float) -> None:
        """The writes of the attempt with this `expiry` have succeeded."""
        took_s = now - expiry.sent_at
        if expiry.size + expiry.sharing >= LARGE_BYTES:
            self._byte_s = 3 * took_s / (expiry.size + expiry.sharing)
        else:  # one slow write counts at once, and is forgotten over the next few
            self.write_s = min(max(took_s, 0.8 * self.write_s), WRITE_MAX_S)
