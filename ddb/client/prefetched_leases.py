"""Prefetched leases: a client that takes one lock after another asks for the next lease while it releases a lock.

That saves a round trip, and each acquisition still has its own lease. A queue's worker also stores its lease here when
an item is finished, because the lease then has no keys. Nothing here does I/O or reads a clock.

Invariants:
- A prefetched lease has no keys. It has one user at a time, in the process that asked for it.
- A prefetched lease is not renewed while it waits. So it is used only while it is *young*, long before its first
  keep-alive is due.
- `leases()` hides the prefetched leases of all clients of the program, because the program has not asked for them.
"""

from __future__ import annotations

import math
import weakref
from dataclasses import dataclass
from typing import Final

from ddb.client.runtime.owner import Owner
from ddb.client.runtime.threads import Monitor

SERIES_MIN: Final = 3  # a client starts to prefetch leases once it has taken this many locks in quick succession
PREFETCHED_MAX: Final = 16  # a client that keeps this many unused leases prefetches no more
# A prefetched lease may be used only during this first fraction of its time to live, and for at most YOUNG_MAX_S.
YOUNG_SHARE: Final = 0.1
YOUNG_MAX_S: Final = 1.0


@dataclass(eq=False)
class PrefetchedLease:
    """A lease that waits for its next user. The client sent the request for it just after `asked_at`."""

    id: int
    cluster_id: object
    ttl_s: float
    asked_at: float
    owner: Owner


_of_program: Final[weakref.WeakSet[PrefetchedLease]] = weakref.WeakSet()
_of_program_lock: Final = Monitor()


def prefetched_in(cluster_id: object) -> set[int]:
    """Return the ids of the prefetched leases that any client of this program keeps in the cluster `cluster_id`."""
    with _of_program_lock.lock:
        return {prefetched.id for prefetched in _of_program if prefetched.cluster_id == cluster_id}


class PrefetchedLeases:
    """The prefetched leases of one client. The class is not thread-safe, so the caller must hold a mutex."""

    def __init__(self) -> None:
        self._leases: list[PrefetchedLease] = []
        self._ttl_s: float | None = None  # the `ttl_s` of the last lock that was released
        self._released_at = -math.inf
        self._series = 0  # how many locks in a row were requested soon after a release

    def take(self, ttl_s: float, now: float) -> PrefetchedLease | None:
        """Record that a lock needs a lease, and return a prefetched one with this `ttl_s` that is still fresh enough to
        use, or None."""
        follows = ttl_s == self._ttl_s and _is_young(ttl_s, now - self._released_at)
        self._series = self._series + 1 if follows else 1
        for prefetched in self._own():
            if prefetched.ttl_s == ttl_s and _is_young(ttl_s, now - prefetched.asked_at):
                self._leases.remove(prefetched)
                return prefetched
        return None

    def release(self, ttl_s: float, now: float) -> bool:
        """Record that a lock is released. Returns whether to prefetch a lease for the next one."""
        self._ttl_s = ttl_s
        self._released_at = now
        return self._series >= SERIES_MIN and len(self._leases) < PREFETCHED_MAX

    def wants_back(self, ttl_s: float, asked_at: float, now: float) -> bool:
        """Like `release`, for a lease that has no keys left. Returns whether to `add` that lease itself."""
        return self.release(ttl_s, now) and _is_young(ttl_s, now - asked_at)

    def add(self, lease: int, cluster_id: object, ttl_s: float, asked_at: float) -> None:
        """Store a lease for a later `take`, and hide it from `leases()`."""
        prefetched = PrefetchedLease(lease, cluster_id, ttl_s, asked_at, Owner())
        self._leases.append(prefetched)
        with _of_program_lock.lock:
            _of_program.add(prefetched)

    def remove(self, now: float, young_too: bool = False) -> list[PrefetchedLease]:
        """Forget the leases that are too old to be used, or all with `young_too`. Returns those among them that have
        not expired yet, which the caller should revoke."""
        removed = [one for one in self._own() if young_too or not _is_young(one.ttl_s, now - one.asked_at)]
        self._leases = [one for one in self._own() if one not in removed]
        return [one for one in removed if now < one.asked_at + one.ttl_s]

    def _own(self) -> list[PrefetchedLease]:
        """Return the leases that this process has prefetched. Those inherited through a fork belong to the parent."""
        return [prefetched for prefetched in self._leases if not prefetched.owner.is_inherited]


def _is_young(ttl_s: float, age_s: float) -> bool:
    return age_s < min(YOUNG_SHARE * ttl_s, YOUNG_MAX_S)
