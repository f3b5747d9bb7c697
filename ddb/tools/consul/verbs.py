"""Writes and transactions. A PUT or DELETE of one key is a transaction with one operation.

This module reads the keys, decides what Consul would do, and commits on the condition that nothing it read has changed.
After a conflict it starts again (`Client.transact`).

Invariants:
- A refusal is always based on a value that was read, and writes nothing. Any failure of the cluster raises a DdbError
  instead, so an unknown outcome never looks like a refusal.
- For each key that a session has locked, the *mark* `consul/held/SESSION/KEY` exists. Only a live session gets new
  marks.
- A write that changes nothing leaves the key's revision as it is, and so wakes no query.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from ddb.aio import Attempt, Client, Overloaded, TooLarge
from ddb.net.http import HttpError
from ddb.tools.consul.formats import quoted, session_id
from ddb.tools.consul.layout import ALIVE, KV, UNCOMMITTED, Entry, delay_of, marks_of

RESULTS_MAX: Final = 20_000
RESULT_BYTES_MAX: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation of a transaction."""

    verb: str
    key: str
    value: bytes = b""
    flags: int = 0
    index: int = 0
    session: str = ""


class Refused(Exception):
    """The condition of an operation does not hold. Outside a transaction, Consul answers `false`."""


class RolledBack(Exception):
    """Nothing was written. `errors` has the cause for each operation that failed, by its position."""

    def __init__(self, errors: dict[int, Refused | HttpError]) -> None:
        self.errors = errors


class Entries:
    """The Consul entries as one attempt of a transaction sees them. Its own writes are buffered here until `save`."""

    def __init__(self, tx: Attempt) -> None:
        self.tx = tx
        self._written: dict[str, Entry | None] = {}

    async def get(self, key: str) -> Entry | None:
        return self._written[key] if key in self._written else await self._stored(key)

    async def tree(self, prefix: str) -> list[Entry]:
        keys = {key.removeprefix(KV) async for key, _ in self.tx.items(KV + prefix)}
        keys.update(key for key in self._written if key.startswith(prefix))
        return [entry for key in sorted(keys) if (entry := await self.get(key))]

    def put(self, old: Entry | None, new: Entry) -> Entry:
        """Write `new` over `old`, and return it with its indexes."""
        if old is not None and old == new:
            return old
        new = replace(new, create_index=old.create_index if old else UNCOMMITTED, modify_index=UNCOMMITTED)
        self._written[new.key] = new
        return new

    def delete(self, old: Entry) -> None:
        self._written[old.key] = None

    async def save(self) -> None:
        """Add the buffered writes to the transaction. For each lock that they take or release, also write or delete its
        `held/` key."""
        for key, new in self._written.items():
            old = await self._stored(key)
            if new is None:
                self.tx.delete(KV + key)
            else:
                self.tx.put(KV + key, new.stored(), anew=old is not None and new.create_index == UNCOMMITTED)
            old_session, new_session = (entry.session if entry else "" for entry in (old, new))
            if old_session not in ("", new_session):
                self.tx.delete(marks_of(old_session) + key)
            if new_session not in ("", old_session):
                self.tx.put(marks_of(new_session) + key, None)

    async def _stored(self, key: str) -> Entry | None:
        item = await self.tx.item(KV + key)
        return None if item is None else Entry.of(item)


# --- the verbs: each gets the key's present entry, and returns the entries for the response -------------------------


async def _set(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    # A plain write keeps the lock's holder, but resets LockIndex to 0, as in Consul.
    return [entries.put(old, Entry(op.key, op.value, op.flags, 0, old.session if old else ""))]


async def _cas(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    if op.index != (old.modify_index if old else 0):
        raise Refused(f"failed to set key {quoted(op.key)}, index is stale")
    return await _set(entries, op, old)


async def _lock(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    session = session_id(_session_in(op))
    if await entries.tx.item(ALIVE + session) is None:
        raise HttpError(500, f"invalid session {quoted(op.session)}")
    before = old or Entry(op.key)
    if before.session not in ("", session):
        raise Refused(f"failed to lock key {quoted(op.key)}, lock is already held")
    lock_index = before.lock_index if before.session else before.lock_index + 1
    return [entries.put(old, Entry(op.key, op.value, op.flags, lock_index, session))]


async def _unlock(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    session = _session_in(op).lower()
    if old is None or old.session != session:
        raise Refused(f"failed to unlock key {quoted(op.key)}, lock isn't held, or is held by another session")
    return [entries.put(old, Entry(op.key, op.value, op.flags, old.lock_index))]


def _session_in(op: Operation) -> str:
    if not op.session:
        raise HttpError(500, "missing session")
    return op.session


async def _delete(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    if old is not None:
        entries.delete(old)
    return []


async def _delete_cas(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    if old is not None and old.modify_index != op.index:
        raise Refused(f"failed to delete key {quoted(op.key)}, index is stale")
    return await _delete(entries, op, old)


async def _delete_tree(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    for entry in await entries.tree(op.key):
        entries.delete(entry)
    return []


async def _get(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    if old is None:
        raise Refused(f"key {quoted(op.key)} doesn't exist")
    return [old]


async def _get_or_empty(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    return [old or Entry(op.key, create_index=0, modify_index=0)]


async def _get_tree(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    return await entries.tree(op.key)


async def _check_session(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    if old is None:
        raise Refused(f"failed to check session, key {quoted(op.key)} doesn't exist")
    if old.session != op.session.lower():
        sessions = f"{quoted(old.session)} != {quoted(op.session)}"
        raise Refused(f"failed session check for key {quoted(op.key)}, current session {sessions}")
    return [old]


async def _check_index(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    if old is None:
        raise Refused(f"failed to check index, key {quoted(op.key)} doesn't exist")
    if old.modify_index != op.index:
        indexes = f"{old.modify_index} != {op.index}"
        raise Refused(f"failed index check for key {quoted(op.key)}, current modify index {indexes}")
    return [old]


async def _check_not_exists(entries: Entries, op: Operation, old: Entry | None) -> list[Entry]:
    if old is not None:
        raise Refused(f"key {quoted(op.key)} exists")
    return []


Verb = Callable[[Entries, Operation, Entry | None], Awaitable[list[Entry]]]
WRITES: Final[dict[str, Verb]] = {
    "set": _set,
    "cas": _cas,
    "lock": _lock,
    "unlock": _unlock,
    "delete": _delete,
    "delete-cas": _delete_cas,
    "delete-tree": _delete_tree,
}
GETS: Final[dict[str, Verb]] = {"get": _get, "get-or-empty": _get_or_empty, "get-tree": _get_tree}
VERBS: Final[dict[str, Verb]] = {
    **WRITES,
    **GETS,
    "check-session": _check_session,
    "check-index": _check_index,
    "check-not-exists": _check_not_exists,
}


# --- transactions ---------------------------------------------------------------------------------------------------


async def _admit(entries: Entries, op: Operation) -> list[Entry]:
    """Raise Refused if `op` lacks a key that it needs, or locks a key during its lock delay. Consul checks this for all
    operations before it runs any."""
    if not op.key and op.verb != "delete-tree":
        raise Refused("Must provide key")
    if op.verb == "lock" and await entries.tx.item(delay_of(op.key)) is not None:
        raise Refused(f"failed to lock key {quoted(op.key)} due to lock delay")
    return []


async def _apply(entries: Entries, op: Operation) -> list[Entry]:
    if op.verb not in VERBS:
        raise Refused(f"unknown KV verb {quoted(op.verb)}")
    found = await VERBS[op.verb](entries, op, await entries.get(op.key))
    return found if op.verb in GETS else [replace(entry, value=b"") for entry in found]


async def _attempt(operations: Sequence[Operation], tx: Attempt) -> tuple[Attempt, list[Entry]]:
    """Run the `operations`, and return `tx` with their results. Raises RolledBack if any has failed, and TooLarge if
    the results exceed RESULTS_MAX entries or RESULT_BYTES_MAX."""
    await asyncio.gather(*(tx.item(KV + key) for key in {op.key for op in operations}))  # prefetch all keys at once
    entries = Entries(tx)
    results: list[Entry] = []
    errors: dict[int, Refused | HttpError] = {}
    size = 0
    for phase in (_admit, _apply):
        for position, op in enumerate(operations):
            try:
                found = await phase(entries, op)
            except (Refused, HttpError) as error:
                errors[position] = error
            else:
                results += found
                size += sum(len(entry.key) + len(entry.value) for entry in found)
            if size > RESULT_BYTES_MAX or len(results) > RESULTS_MAX:
                raise TooLarge(f"It may return {RESULTS_MAX} entries, with {RESULT_BYTES_MAX} bytes in all.")
        if errors:
            raise RolledBack(errors)
    await entries.save()
    return tx, results


def _committed(entry: Entry, rev: int) -> Entry:
    created, modified = (rev if index == UNCOMMITTED else index for index in (entry.create_index, entry.modify_index))
    return replace(entry, create_index=created, modify_index=modified)


class Transactions:
    """Runs Consul's writes and transactions as ddb transactions."""

    def __init__(self, db: Client) -> None:
        self._db = db
        self._queues: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def run(self, operations: Sequence[Operation]) -> list[Entry]:
        """Run the `operations` atomically, and return their results. Raises RolledBack if an operation fails, and a
        DdbError if the cluster does."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._db.timeout_s
        keys = {op.key for op in operations if op.verb in WRITES}
        if any(op.verb.endswith("-tree") for op in operations):
            keys.add("")  # all tree operations queue on this one key, because each may need much memory
        async with self._locked(keys, deadline):
            tx, results = await self._db.transact(partial(_attempt, operations), timeout_s=max(deadline - clock(), 0.0))
        return [_committed(entry, tx.commit_rev) for entry in results]

    async def delete_tree(self, prefix: str) -> None:
        """Delete all keys with `prefix`, without reading them. This is atomic, unless they are too many for one
        transaction."""
        try:
            await self._db.txn(then={"op": "delete_range", "prefix": KV + prefix})
        except TooLarge:
            await self._db.delete_prefix(KV + prefix)

    @contextlib.asynccontextmanager
    async def _locked(self, keys: set[str], deadline: float) -> AsyncIterator[None]:
        """Hold a local lock for each of `keys`, so that this process's writes to one key run one at a time. Otherwise
        the optimistic transactions would keep conflicting, and some would starve."""
        async with contextlib.AsyncExitStack() as queues:
            try:
                async with asyncio.timeout_at(deadline):
                    for key in sorted(keys):  # a fixed order prevents deadlocks
                        await queues.enter_async_context(self._queues.setdefault(key, asyncio.Lock()))
            except TimeoutError:
                raise Overloaded("Earlier writes to this key are still waiting, so this one was not sent.") from None
            yield
