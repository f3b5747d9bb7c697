"""Keys that expire: the clock that all members agree on, and how a reply tells the time that a key has left.

A put with a `ttl` stores the key's *end* in its row (table.py), as a reading of the *expiry clock*. The state machine
may not read a real clock, so the leader logs readings of its own (replica/running_clock.py):

    ["timed", CLOCK, WRITE]       sets the clock, and then applies a write that has a `ttl`
    ["expire", CLOCK, [KEY, …]]   sets the clock, and then deletes those of the keys whose time is over

The leader looks for the keys to delete (engine/key_expiry.py).

Invariants:
- The expiry clock never runs fast: between two readings in the log, at least their difference has really passed.
- Only an `expire` entry ends a key, and only if the row that it finds then is past its end. So a key that was written
  again after the leader had proposed that entry stays.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ddb.state.leases import seconds
from ddb.state.system_records import SystemRecords
from ddb.state.table import ENDS, Row

EXPIRED: Final = -1
"""The history notes which session made a change. For a key that has expired, it notes this number instead."""

BEHIND: Final = "Expired keys are not deleted yet, so nothing was done; try again. `ddb doctor` says more."

_CLOCK: Final = "expiry_clock"

ReadClock = Callable[[], int]
"""Returns a reading of the expiry clock, in milliseconds."""


class LoggedClock:
    """The last reading of the expiry clock in the log, kept in `records`. `logged_rev` is the revision of the entry
    with that reading, or 0 if the reading comes from a snapshot."""

    def __init__(self, records: SystemRecords) -> None:
        self._records = records
        self._ms = int(records.by_name.get(_CLOCK, 0))
        self.logged_rev = 0
        self._term = 0
        self.batch_at_ms = 0  # the leader's time of day for the batch that is being applied
        self._read_at_ms = 0  # and for the last reading

    def begin_batch(self, term: int, at_ms: int) -> None:
        """Note that the next entries come from the leader of `term`, at its time of day `at_ms`."""
        self.batch_at_ms = at_ms
        if term != self._term:  # the clock may have stood still since its last reading
            self._term = term
            self._read_at_ms = at_ms

    def time_of_day_ms(self, clock_ms: int) -> int:
        """When the clock would reach `clock_ms` if it ran on. Only the history uses this: members may differ."""
        return self._read_at_ms + clock_ms - self._ms

    def read_ms(self) -> int:
        """The last logged reading."""
        return self._ms

    def set(self, rev: int, clock_ms: int) -> None:
        """Apply the reading `clock_ms`, which the entry `rev` holds."""
        self._ms = clock_ms
        self.logged_rev = rev
        self._read_at_ms = self.batch_at_ms
        self._records.set(_CLOCK, b"%d" % clock_ms)


def was_ttl_used(records: SystemRecords) -> bool:
    """Whether the state with these `records` has ever had a write with a `ttl`."""
    return _CLOCK in records.by_name


def has_ended(row: Row, clock_ms: int) -> bool:
    """Whether the time of `row` is over. Readings are rounded down, so the clock must be past the end, not at it."""
    return 0 < row[ENDS] < clock_ms


def ttl_field(ends_ms: int, clock_ms: ReadClock) -> bytes:
    """The field `ttl` for a reply about a row that ends at `ends_ms`, with the comma before it. It is at least a
    millisecond, so that a client can always pass it on to a put."""
    return b',"ttl":%r' % seconds(max(ends_ms - clock_ms(), 1))
