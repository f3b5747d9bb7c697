"""Leases: a key attached to a lease is deleted when the lease ends.

This is the part that every node agrees on: which leases exist, the ttl that each was granted with, and the keys
attached to it. Only the leader knows how much time a lease has left (engine/lease_expiry.py). If the keepalives have
stopped, the lease is *overdue*, and the leader logs its end: `["lease_time", CLOCK, [[LEASE, END], …], [RENEWED, …]]`.
These times are readings of the *lease clock*, a replicated clock that runs only while there is a leader. Logging one
new reading is enough to bring all overdue leases closer to their ends.

Invariants:
- A lease ends only by an entry of the log, `lease_revoke` or `lease_expire`, which deletes all its keys, too.
- A key is attached to at most one lease. A put attaches or detaches it, a delete detaches it, an `incr` changes
  nothing.
- A lease's id is the revision of the entry that granted it, so no id is used twice.
- A user can't see the leases of other users. It has the right to write every key that is attached to its own leases.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final

from ddb.errors import BadRequest, Overloaded, TooLarge
from ddb.state.system_records import SystemRecords
from ddb.strict_json import decode_trusted

LEASES_MAX: Final = 100_000
# Attaching more keys than this to one lease fails with TooLarge, because a single log entry must delete them all.
KEYS_MAX: Final = 10_000

_KIND: Final = "lease/"
_KEY_KIND: Final = "leased/"
_OVERDUE_KIND: Final = "overdue/"
_CLOCK: Final = "lease_clock"


class Leases:
    """All leases, kept in `records`.

    `ttl_ms` maps each lease to its time to live, in the order of the ids. `owner` maps each lease to its user, or to 0.
    `of` maps each attached key to its lease. `overdue` maps each overdue lease to its end on the lease clock, and
    `clock_ms` is the last logged reading of that clock.
    """

    def __init__(self, records: SystemRecords) -> None:
        self._records = records
        self._keys: dict[int, set[str]] = {}
        self.ttl_ms: dict[int, int] = {}
        self.owner: dict[int, int] = {}
        self.of: dict[str, int] = {}
        self.overdue: dict[int, int] = {}
        self.clock_ms = int(records.by_name.get(_CLOCK, 0))
        for name, value in records.by_name.items():
            if name.startswith(_KIND):
                lease = int(name[len(_KIND) :])
                fields = decode_trusted(value)
                self.ttl_ms[lease], self.owner[lease] = fields if type(fields) is list else (fields, 0)
            elif name.startswith(_KEY_KIND):
                key = name[len(_KEY_KIND) :]
                lease = int(value)
                self.of[key] = lease
                self._keys.setdefault(lease, set()).add(key)
            elif name.startswith(_OVERDUE_KIND):
                self.overdue[int(name[len(_OVERDUE_KIND) :])] = int(value)
        self.ttl_ms = dict(sorted(self.ttl_ms.items()))
        self._counts = Counter(self.owner.values())

    def __len__(self) -> int:
        return len(self.ttl_ms)

    def grant(self, rev: int, ttl_ms: int, owner: int = 0) -> None:
        """Create a lease whose id is `rev`, the revision of the entry that grants it. Raises Overloaded if there are
        LEASES_MAX leases, or if the user `owner` holds more leases than remain free."""
        if owner and self._counts[owner] > LEASES_MAX - len(self.ttl_ms):
            raise Overloaded(f"You have {self._counts[owner]} leases, and fewer are left for all others; revoke some.")
        if len(self.ttl_ms) >= LEASES_MAX:
            raise Overloaded(f"There are {LEASES_MAX} leases already; revoke some, or wait until they expire.")
        self.ttl_ms[rev] = ttl_ms
        self.owner[rev] = owner
        self._counts[owner] += 1
        self._records.set(f"{_KIND}{rev}", b"[%d,%d]" % (ttl_ms, owner) if owner else b"%d" % ttl_ms)

    def require(self, lease: int, owner: int | None = None) -> None:
        """Raise BadRequest unless `lease` exists and belongs to `owner`. If `owner` is None, any owner will do."""
        if lease not in self.ttl_ms or owner not in (self.owner[lease], None):
            raise unknown_lease(lease)

    def note_time(self, clock_ms: int, overdue: list[list[int]], renewed: list[int]) -> None:
        """Apply a `lease_time` entry: set the replicated lease clock, and record which leases are `overdue` (their
        keepalives have stopped) or `renewed`. Some of its leases may have been revoked since it was proposed."""
        self.clock_ms = clock_ms
        self._records.set(_CLOCK, b"%d" % clock_ms)
        for lease, end_ms in overdue:
            if lease in self.ttl_ms:
                self.overdue[lease] = end_ms
                self._records.set(f"{_OVERDUE_KIND}{lease}", b"%d" % end_ms)
        self.renew(renewed)

    def renew(self, leases: list[int]) -> None:
        """Mark `leases` as no longer overdue, so that the next leader gives them their full ttl."""
        for lease in leases:
            if self.overdue.pop(lease, None) is not None:
                self._records.set(f"{_OVERDUE_KIND}{lease}", None)

    def take_away(self, owner: int, may_write: Callable[[str], bool]) -> None:
        """Take from the user `owner` each lease with a key that it may no longer write. The user can then neither renew
        nor revoke that lease, so the lease expires."""
        for lease in [lease for lease, of in self.owner.items() if of == owner]:
            if not all(map(may_write, self._keys.get(lease, ()))):
                self.owner[lease] = 0
                self._counts[owner] -= 1
                self._records.set(f"{_KIND}{lease}", b"%d" % self.ttl_ms[lease])

    def end_unused(self, owner: int) -> None:
        """End those leases of the removed user `owner` that have no keys attached."""
        for lease in [lease for lease, of in self.owner.items() if of == owner and lease not in self._keys]:
            self.end(lease)

    def end(self, lease: int) -> None:
        """Forget `lease`, and detach its keys. The caller deletes them."""
        del self.ttl_ms[lease]
        self.renew([lease])
        self._counts[self.owner.pop(lease)] -= 1
        self._records.set(f"{_KIND}{lease}", None)
        for key in self.keys(lease):
            self.attach(key, 0)

    def keys(self, lease: int) -> list[str]:
        """The keys attached to `lease`, in order."""
        return sorted(self._keys.get(lease, ()))

    def key_count(self, lease: int) -> int:
        """How many keys are attached to `lease`."""
        return len(self._keys.get(lease, ()))

    def attach(self, key: str, lease: int) -> int:
        """Attach `key` to `lease`, or to none if that is 0. Returns the lease that it had before, or 0. Raises TooLarge
        if `lease` has KEYS_MAX keys already."""
        old = self.of.get(key, 0)
        if old == lease:
            return old
        if lease:
            keys = self._keys.setdefault(lease, set())
            if len(keys) >= KEYS_MAX:
                raise TooLarge(f"Lease {lease} has {KEYS_MAX} keys already; grant another for more.")
            keys.add(key)
            self.of[key] = lease
            self._records.set(_KEY_KIND + key, b"%d" % lease)
        else:
            del self.of[key]
            self._records.set(_KEY_KIND + key, None)
        if old:
            self._keys[old].discard(key)
            if not self._keys[old]:
                del self._keys[old]
        return old


def unknown_lease(lease: int) -> BadRequest:
    """The error for a request that names a lease which does not exist."""
    return BadRequest(f"There is no lease {lease} (any more); grant one with lease_grant.", lease=lease)


def seconds(ttl_ms: int) -> int | float:
    """Convert a time to live to seconds for a reply: 2000 gives 2, and 2500 gives 2.5."""
    return ttl_ms // 1000 if ttl_ms % 1000 == 0 else ttl_ms / 1000
