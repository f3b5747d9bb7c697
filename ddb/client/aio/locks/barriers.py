"""Barriers. docs/groups.md shows how to use them."""

from __future__ import annotations

import os
import weakref
from collections.abc import Coroutine
from typing import Any

from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease
from ddb.client.aio.locks.holds import Hold, Holdable
from ddb.client.aio.locks.locks import Semaphore
from ddb.client.keywords import explains_keywords
from ddb.client.recipe_keys import at_least_one, whoami
from ddb.client.results import Event
from ddb.client.runtime.aio import interrupt_safe_exit
from ddb.client.transport.timeouts import Deadline
from ddb.errors import BadRequest, LockLost


@explains_keywords
class Barrier(Holdable):
    """A barrier that blocks waiters while any client holds it. Returned by `Client.barrier`; can be shared between
    tasks."""

    kind = "barrier"

    def __init__(self, db: Core, name: str, ttl_s: float | None = None) -> None:
        super().__init__(db, name)
        self.ttl_s = ttl_s  #: The TTL of the holder's lease in seconds, or None.

    def hold(self) -> Coroutine[Any, Any, None]:
        """Hold the barrier. It opens once all holders have released it."""
        return self._hold_for(self._holder())

    async def _hold_for(self, holder: object, is_block: bool = False) -> None:
        lost = None if is_block else self._hold_of(holder)
        # Somebody may have cleared it.
        if lost is not None and not lost.lost and await self._db.get(lost.key) is not None:
            return
        if self.ttl_s is None:
            await self._hold_for_ever(holder, lost)
        else:
            await self._with_lease(self.ttl_s, Deadline(0), lambda lease: self._hold_with(lease, holder, lost))

    async def _hold_with(self, lease: Lease, holder: object, lost: Hold | None) -> bool:
        """Hold the barrier with a key that is attached to `lease`. Raises LockLost if the lease has ended."""
        key = f"{self.prefix}{lease.id:016x}"
        done = await self._put_own(key, whoami(), lease.keep())
        if lease.lost:
            raise LockLost(f"The lease for barrier {self.name!r} expired before the barrier could be held.")
        return self._record_hold(Hold(holder, key, done.rev, lease), lost)

    async def _hold_for_ever(self, holder: object, lost: Hold | None) -> None:
        """Hold the barrier with a key that has no lease. If the call fails, delete the key, because the put may have
        been applied, and nothing else would ever remove it."""
        key = f"{self.prefix}{os.urandom(8).hex()}"
        is_sent = is_held = False
        try:
            # In a session, a delayed duplicate of the put is ignored. Otherwise it could recreate the key after the
            # release.
            async with self._db.session():
                self._support.begin_risk(key)
                is_sent = True
                done = await self._db.put(key, whoami())
            is_held = self._record_hold(Hold(holder, key, done.rev, None), lost)
        finally:
            try:
                dropping = self._drop(key) if is_sent and not is_held else None
            finally:  # this must run even after a second Ctrl-C, or the client's `close` would wait for the key
                self._support.end_risk(key)
            if dropping is not None:
                await dropping.wait(self._support.brief_s)

    async def wait(self, wait_s: float | None = None) -> bool:
        """Wait up to `wait_s` seconds for the barrier to open. Returns False on timeout."""
        deadline = Deadline(wait_s)
        has_warned = False
        while True:
            line, rev = await self._line()
            if not line or not deadline.wait_s:
                return not line
            has_warned = has_warned or self._check_deadlock((item.created for item in line), deadline.is_endless)
            await self._until_left([item.key for item in line], rev, deadline)

    async def clear(self) -> None:
        """Force the barrier open, for example after a holder without `ttl_s` has died. Running holders are not
        interrupted."""
        line, _ = await self._line()
        for item in line:
            await self._db.delete(item.key, repeat=True)

    async def __aenter__(self) -> Barrier:
        await self._hold_for(self._holder(), is_block=True)  # each block gets its own hold, so blocks can be nested
        self._begin_block()
        return self

    @interrupt_safe_exit
    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        hold = self._end_block()
        if hold is not None:
            await self._release(hold.holder)


@explains_keywords
class DoubleBarrier(Semaphore):
    """A barrier that `count` participants enter and leave together, returned by `Client.double_barrier`. Each task
    using the object counts as one participant.
    """

    kind = "double"
    _stores_limit = False

    def __init__(self, db: Core, name: str, count: int, ttl_s: float = 10.0) -> None:
        super().__init__(db, name, limit=at_least_one(count, "count", "the number of participants"), ttl_s=ttl_s)
        # For each participant's lease, the keys of all who entered together with it.
        self._met: weakref.WeakKeyDictionary[Lease, set[str]] = weakref.WeakKeyDictionary()

    @property
    def count(self) -> int:
        """The number of participants required to enter."""
        return self.limit

    def enter(self, wait_s: float | None = None) -> Coroutine[Any, Any, bool]:
        """Wait up to `wait_s` seconds for `count` participants to arrive. Returns False on timeout."""
        return self.acquire(wait_s)

    async def _wait_for_turn(self, key: str, lease: Lease, deadline: Deadline, lost: Hold | None) -> int | None:
        """Put `key`, and wait until the keys of `count` participants exist at the same moment. Returns the revision of
        the put, or None if the `deadline` passes first.

        It replays all changes since before its own put. Reading only the current keys could miss that moment, because a
        fast participant may have entered and left again.
        """
        line, rev = await self._line()
        token = (await self._put_own(key, None, lease)).rev
        lease._stands_for = {key: token}  # without its key, this participant and all others would wait for ever
        met: set[str] = set()
        while not met and deadline.wait_s and not lease.lost:
            here = {item.key for item in line}

            def complete(event: Event | None = None, here: set[str] = here) -> bool:
                if event is not None and event.kind == "put":
                    here.add(event.key)
                elif event is not None:
                    here.discard(event.key)
                if key in here and len(here) >= self.limit:
                    met.update(here)
                return bool(met)

            # If the cluster no longer has the changes since `rev`, start again from the current keys.
            if not (complete() or await self._until(complete, rev, deadline, lease)):
                line, rev = await self._line()
        if not met:  # the time is up, but the last participant may have arrived just now
            line, _ = await self._line()
            here = {item.key for item in line}
            if key in here and len(here) >= self.limit:
                met = here
        if lease.lost:
            raise LockLost(f"The lease expired while waiting to enter barrier {self.name!r}.")
        self._met[lease] = met
        return token if met else None

    def leave(self, wait_s: float | None = None) -> Coroutine[Any, Any, bool]:
        """Leave, then wait up to `wait_s` seconds for all other participants to leave or die. Returns False on timeout.

        Raises `LockLost` if this participant's lease expired, since the others may have left without it.
        """
        return self._leave(wait_s, self._holder())

    async def _leave(self, wait_s: float | None, holder: object) -> bool:
        mine = self._releasable(holder)
        if mine is None or mine.lease is None:
            raise BadRequest(f"Can't leave barrier {self.name!r} without entering it first.")
        deadline = Deadline(wait_s)
        try:
            line, rev = await self._line()
        finally:
            await self._release(holder)
        if mine.owner.is_inherited:
            raise LockLost(f"Barrier {self.name!r} was entered by the parent process; a forked child can't leave it.")
        if mine.key not in {item.key for item in line}:
            raise LockLost("This participant's lease expired inside the barrier, so the others took it for dead.")
        others = self._met[mine.lease] - {mine.key}
        while (left := {item.key for item in line} & others) and deadline.wait_s:
            await self._until_left(left, rev, deadline)
            line, rev = await self._line()
        return not left

    @interrupt_safe_exit
    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        hold = self._end_block()
        if hold is not None:
            await (self._leave(None, hold.holder) if kind is None else self._release(hold.holder))
