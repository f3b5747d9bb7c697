"""System records: what the state machine remembers besides the users' keys, such as sessions, leases and users.

A record is a short compact JSON text under a name that begins with its kind:

    session/12       [LAST REVISION THAT USED IT, HIGHEST SEQ WHOSE REPLY IS FORGOTTEN, ID OF ITS USER?]
    session/12/5     the reply to write 5 of session 12
    lease/14         its ttl in milliseconds, or [TTL, ID OF ITS USER]
    leased/KEY       the lease that KEY is attached to
    overdue/14       when lease 14 ends, by the lease clock
    lease_clock      the reading of the lease clock in milliseconds (leases.py)
    expiry_clock     the reading of the expiry clock in milliseconds (expiry.py)
    user/NAME        [ID, HASH OF THE TOKEN, {PREFIX: RIGHT, …}]
    numbered/PREFIX  the highest number that an item of this queue has had (queue_numbers.py)
    failing/PREFIX   true, once an attempt at an item of this queue has failed in this cluster (queues.py)
    numbered_from    in a restored cluster, the number above which all queues go on (queue_numbers.py)
    feature_level    the cluster's feature level, from level 4 on (queues.py)

There is one record for each fact, so a write costs the same however many replies a session keeps, or keys a lease has.

Invariants:
- A record changes only when an entry of the log is applied, so every node has the same ones. The digest covers them.
- All of them are in memory. A checkpoint writes those that have changed, in one transaction with the rows (store.py).
"""

from __future__ import annotations

from zlib import crc32

Records = dict[str, bytes | None]


def record_checksum(name: str, value: bytes) -> int:
    """The CRC-32 of a record's name and value. A line feed separates them, because compact JSON never contains one."""
    return crc32(name.encode() + b"\n" + value)


class SystemRecords:
    """All system records. `growth` collects how much their changes alter the table's digest. The state machine adds it
    to the digest after each batch, and resets it to 0."""

    def __init__(self, by_name: dict[str, bytes] | None = None) -> None:
        self.by_name: dict[str, bytes] = by_name or {}
        self.growth = 0
        self._changed: Records = {}
        self._unwritten: set[str] = set()  # the names in `_changed` that the snapshot file certainly lacks

    def set(self, name: str, value: bytes | None) -> None:
        """Make `value`, which is compact JSON, the record under `name`. None removes the record."""
        old = self.by_name.get(name)
        if old is not None:
            crc = record_checksum(name, old)
            self.growth -= crc * crc
        elif name not in self._changed:
            self._unwritten.add(name)
        if value is not None:
            crc = record_checksum(name, value)
            self.growth += crc * crc
            self.by_name[name] = value
        elif old is not None:
            del self.by_name[name]
            # Most replies of a busy session come and go between two checkpoints, which need not hear of them.
            if name in self._unwritten:
                self._unwritten.remove(name)
                del self._changed[name]
                return
        self._changed[name] = value

    def take_changes(self) -> Records:
        """Return the records that changed since the last call, for a checkpoint to write. None marks a removed one."""
        changes, self._changed = self._changed, {}
        self._unwritten = set()
        return changes

    def give_back(self, changes: Records) -> None:
        """Take back the `changes` that a checkpoint failed to write, so that the next checkpoint writes them."""
        self._changed = {**changes, **self._changed}
        self._unwritten = set()  # the file still has the records that the checkpoint should have removed
