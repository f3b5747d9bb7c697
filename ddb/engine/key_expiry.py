"""Key expiry: the leader finds the keys whose time is over, and proposes the entry that deletes them (state/expiry.py).

While any key has a `ttl`, the leader also logs the expiry clock once a second. After a restart, the clock goes on from
the last logged reading, so without these entries a key's time would start over.

Invariant: at most one `expire` entry is under way, and its size is limited. So other writes wait for one such entry at
most, however many keys end together.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ddb.engine.checkpoints import REMOVED_HELD
from ddb.errors import CorruptStore
from ddb.protocol.messages import FreeSpace
from ddb.replica.replica import Replica
from ddb.store import Store
from ddb.wire import encode

LOOK_EVERY_S: Final = 0.1  # how often the leader looks for keys whose time is over
LOG_EVERY_MS: Final = 1000  # how often it logs the clock, and so how much time a restart can lose


class KeyExpiry:
    """Ends the keys in `store` while `replica` leads. `wall_ms` is the time that a leader stamps into entries."""

    def __init__(self, replica: Replica, store: Store, wall_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._store = store
        self._wall_ms = wall_ms
        self.has_keys = False  # whether the latest look found keys with a `ttl`
        self._look_at = 0.0
        self._proposed = (0, 0)  # the term and the index of the latest `expire` entry

    def tick(self, now: float) -> None:
        """Propose an `expire` entry if keys have ended, or if it is time to log the clock."""
        replica = self._replica
        if now < self._look_at or not self._may_propose:
            return
        clock_ms = replica.clock.read_ms()
        try:
            keys, next_ms = self._store.ended(clock_ms)
        except CorruptStore as error:
            replica.mark_corrupt(error.message)
            return
        self.has_keys = bool(keys) or next_ms is not None
        has_more = next_ms is not None and next_ms < clock_ms
        self._look_at = now if has_more else now + LOOK_EVERY_S
        unlogged_ms = clock_ms - replica.machine.clock.read_ms()
        if keys or (next_ms is not None and unlogged_ms >= LOG_EVERY_MS):
            command = ["expire", clock_ms, keys]
            batch = replica.raft.propose([encode(command)], [command], self._wall_ms())
            self._proposed = (batch.term, batch.last)

    @property
    def _may_propose(self) -> bool:
        replica = self._replica
        state = replica.state
        if not replica.clock.may_log or state.corrupt or replica.raft.transfer_to is not None:
            return False
        # Too many deletions that wait for a checkpoint make the leader hold back all writes. So wait for it instead.
        is_behind = self._store.checkpointing and 2 * len(self._store.changed.removed) > REMOVED_HELD
        is_under_way = self._proposed > (replica.raft.term, replica.machine.applied)
        return not (is_behind or is_under_way or state.space_for_writes is FreeSpace.NOTHING)
