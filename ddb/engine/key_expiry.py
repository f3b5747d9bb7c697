"""Key expiry: the leader proposes the entries that delete keys whose time is over (state/expiry.py).

Those deletions may fall behind, so no request relies on them. If a write would use an overdue key, the leader first
logs that key's end. If a read would, it waits for the deletion. No member hides a key by its own clock, because the
next leader's clock may be further back, and the key would return.

While any key has a `ttl`, the leader also logs the expiry clock once a second. After a restart, the clock goes on from
the last logged reading, so without these entries a key's time would start over.

Invariants:
- At most one entry of `tick` is under way, and its size is limited. So other writes wait for one such entry at most,
  however many keys end together.
- While the deletions are behind, fewer keys get a `ttl` than are deleted (backpressure).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import islice
from typing import Final

from ddb.engine.checkpoint_schedule import has_much_to_remove
from ddb.engine.checkpoints import REMOVED_HELD
from ddb.engine.overdue_keys import FEW_KEYS, GRACE_MS, is_overdue, overdue_keys
from ddb.errors import CorruptStore, NoLeader, Overloaded
from ddb.protocol.codec import decode_batch
from ddb.protocol.grammar import KEY, KEY_WRITES, OP, Command, with_parts
from ddb.protocol.messages import Batch, FreeSpace
from ddb.replica.replica import Replica
from ddb.replica.write_queue import Write
from ddb.state.expiry import was_ttl_used
from ddb.state.kv import DELETED_ROWS_MAX
from ddb.state.table import ENDS
from ddb.storage.expiry_index import KEYS_MAX
from ddb.store import Store
from ddb.strict_json import encode

LOOK_EVERY_S: Final = 0.1  # how often the leader looks for keys whose time is over
LOG_EVERY_MS: Final = 1000  # how often it logs the clock, and so how much time a restart can lose
BEHIND_MS: Final = GRACE_MS // 2  # the deletions are behind if a full entry leaves keys that are overdue by this much
NEW_KEYS_SHARE: Final = 0.75  # then this many keys may get a `ttl` for each one that is deleted
REMOVED_MAX: Final = REMOVED_HELD * 9 // 10  # this leaves room for the deletions of clients


class KeyExpiry:
    """Ends the keys in `store` while `replica` leads. `wall_ms` is the time that a leader stamps into entries."""

    def __init__(self, replica: Replica, store: Store, wall_ms: Callable[[], int]) -> None:
        self._replica = replica
        self._store = store
        self._wall_ms = wall_ms
        self.has_keys = False  # whether the latest look found keys with a `ttl`
        self._look_at = 0.0
        self._proposed = (0, 0)  # the term and the index of the latest entry of `tick`
        self._awaited: list[str] = []  # overdue keys for which reads wait here
        self._allowance: float | None = None  # while the deletions are behind, how many more keys may get a `ttl`

    # --- delete the keys in the order of their ends ---------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Propose an `expire` entry if keys have ended, or if it is time to log the clock."""
        replica = self._replica
        if now < self._look_at or not self._may_propose:
            return
        clock_ms = replica.clock.read_ms()
        try:
            keys, next_ms = self._store.ended(clock_ms, KEYS_MAX)
        except CorruptStore as error:
            replica.mark_corrupt(error.message)
            return
        self.has_keys = bool(keys) or next_ms is not None
        has_more = next_ms is not None and next_ms < clock_ms
        self._look_at = now if has_more else now + LOOK_EVERY_S
        is_behind = bool(keys) and next_ms is not None and next_ms < clock_ms - BEHIND_MS
        self._allowance = (self._allowance or 0) + NEW_KEYS_SHARE * len(keys) if is_behind else None
        unlogged_ms = clock_ms - replica.machine.clock.read_ms()
        if keys or (next_ms is not None and unlogged_ms >= LOG_EVERY_MS):
            batch = self._propose(clock_ms, keys + self._awaited)
            self._proposed = (batch.term, batch.last)
        self._awaited = []

    @property
    def _may_propose(self) -> bool:
        replica = self._replica
        state = replica.state
        if not replica.clock.may_log or state.corrupt or replica.raft.transfer_to is not None:
            return False
        # Too many deletions that wait for a checkpoint make the leader hold back all writes. So wait for it instead.
        store = self._store
        is_behind = store.checkpointing and (len(store.changed.removed) > REMOVED_MAX or has_much_to_remove(store))
        is_under_way = self._proposed > (replica.raft.term, replica.machine.applied)
        return not (is_behind or is_under_way or state.space_for_writes is FreeSpace.NOTHING)

    def _propose(self, clock_ms: int, keys: Iterable[str]) -> Batch:
        command = ["expire", clock_ms, list(dict.fromkeys(keys))]
        return self._replica.raft.propose([encode(command)], [command], self._wall_ms())

    def lag_s(self) -> float | None:
        """For how long the most overdue key has been so. Only the leader tells."""
        if not self._replica.clock.may_log:
            return None
        clock_ms = self._replica.clock.read_ms()
        try:
            keys, _ = self._store.ended(clock_ms, 1)
            row = self._store.row(keys[0]) if keys else None
        except CorruptStore:
            return None  # `tick` deals with that
        return 0.0 if row is None else (clock_ms - row[ENDS]) / 1000

    # --- keep requests from using overdue keys --------------------------------------------------------------------

    def holds_read(self, command: Command) -> bool:
        """Whether a linearizable read must wait for the deletion of a key. Raises CorruptStore."""
        if not was_ttl_used(self._store.system_records):
            return False
        late_ms = self._replica.clock.leaders_ms() - GRACE_MS
        if command[OP] == "get" and not is_overdue(self._store, command[KEY], late_ms):
            return False  # the usual case, without the cost of a search
        try:
            keys = list(islice(overdue_keys(self._store, command, late_ms, late_ms), FEW_KEYS))
        except Overloaded:
            return True
        self._awaited += keys[: KEYS_MAX - len(self._awaited)]
        return bool(keys)

    def holds_ttl(self) -> bool:
        """Whether writes with a `ttl` must wait, so that the deletions can catch up."""
        return self._allowance is not None and self._allowance <= 0

    def clear_way(self, writes: list[Write]) -> list[Write]:
        """As the leader, log the end of the overdue keys that `writes` would use. Returns the writes to propose next,
        and fails the others."""
        if not was_ttl_used(self._store.system_records):
            return writes
        clock_ms = self._replica.clock.read_ms()
        deleted_before = cache(lambda: self._deletions([write.command for write in writes]))
        keys: list[str] = []
        cleared = []
        for write in writes:
            try:
                if not write.is_sure_put:
                    keys += [*overdue_keys(self._store, write.command, clock_ms, clock_ms - GRACE_MS, deleted_before)]
                cleared.append(write)
            except Overloaded as error:
                write.waiter.fail(error)
            except CorruptStore as error:
                self._replica.mark_corrupt(error.message)
                for refused in (one for one in writes if not one.waiter.done):
                    refused.waiter.fail(
                        NoLeader("The write was not applied because this node's data is corrupt; use another node.")
                    )
                return []
        if keys:
            self._propose(clock_ms, keys)
        if self._allowance is not None:
            timed = with_parts([write.command for write in cleared if write.has_ttl])
            self._allowance -= sum(part[OP] in KEY_WRITES for part in timed)
        return cleared

    def _deletions(self, commands: Sequence[Command]) -> int:
        """At most how many keys that have not expired are deleted by `commands`, and by the entries before them that
        are not applied yet."""
        log, machine = self._replica.raft.log, self._replica.machine
        pending = list(commands)
        for batch in log.batches(machine.applied):
            pending += batch.commands or decode_batch(batch.data or log.bytes_of(batch.first)).commands or ()
        count = 0
        for part in with_parts(pending):
            match part:
                case ["delete", *_]:
                    count += 1
                case ["delete_range", *_]:
                    count += DELETED_ROWS_MAX
                case ["lease_revoke", *leases] | ["lease_expire", leases]:
                    count += sum(map(machine.leases.key_count, leases))
        return count
