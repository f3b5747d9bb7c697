"""Holds: which task has acquired a lock or a barrier through a shared object, and who may release it.

Invariants:
- Each acquisition has a `Hold` of its own, even if tasks share the object.
- `release` ends the caller's own hold. If the caller has none, it ends another task's, unless that task is still inside
  its `async with` block.
- A task whose hold another has released can find that out (`Holdable._deprived`).
- A release does not overtake a write that carries the hold's guard (guards.py).
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from ddb.client import requests
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease, end_all
from ddb.client.aio.recipe import Recipe
from ddb.client.runtime.aio import (
    INTERRUPTS,
    Background,
    has_ended,
    share_thread,
    sleep,
    this_task,
)
from ddb.client.runtime.blocks import Block, without_guards
from ddb.client.runtime.owner import Owner
from ddb.client.transport.timeouts import POLL_S, countdown
from ddb.errors import BadRequest, LockLost

_log = logging.getLogger("ddb.client")
_TITLES: Final = {"once": "lock of the job", "rwlock": "read-write lock"}
# The holds of all objects and clients in this process, by prefix and token.
_all_holds: Final[weakref.WeakValueDictionary[tuple[str, int], Hold]] = weakref.WeakValueDictionary()


@dataclass(slots=True, eq=False, weakref_slot=True)
class Hold:
    """One acquisition of a lock or a barrier by the task `holder`. It lasts as long as `key` exists. Only a barrier can
    be held without a lease."""

    holder: object
    key: str
    token: int
    lease: Lease | None
    owner: Owner = field(default_factory=Owner)
    # The tasks that it has kept out, and whether each has since seen that `held` is true, and may take it for its own.
    is_misled: weakref.WeakKeyDictionary[object, bool] = field(default_factory=weakref.WeakKeyDictionary)
    blocks: list[Block] = field(default_factory=list)  # the open blocks of the object that has acquired it
    writers: list[object] = field(default_factory=list)  # the tasks that have a write with its guard in flight
    has_refused_helper: bool = False  # whether the guard has refused the write of a task other than the holder

    @property
    def lost(self) -> bool:
        """Whether another program may hold the lock now, because the lease is lost or this process is a forked
        child."""
        return self.owner.is_inherited or (self.lease is not None and self.lease._is_lost)

    def lose(self) -> None:
        """Note that the program is being told of the loss."""
        if self.lease is not None:
            self.lease._see_loss()

    def refuse(self, is_lost: bool) -> None:
        """Note that the caller's write is being refused. Unless this hold `is_lost`, another one may be the cause."""
        if is_lost:
            self.lose()
        self.has_refused_helper |= this_task() is not self.holder

    @property
    def is_in_block(self) -> bool:
        """Whether its holder is inside an `async with` block, so that no other task can release it."""
        return any(block.holder is self.holder for block in self.blocks)

    @property
    def is_kept(self) -> bool:
        """Whether it will last until it is released. After `lease.close()`, it expires by itself."""
        return not self.lost and (self.lease is None or self.lease._is_kept)


def _is_true_of(holder: object, facts: weakref.WeakKeyDictionary[object, bool]) -> bool:
    return holder is not None and facts.get(holder, False)  # None can't be weakly referenced


class Holdable(Recipe):
    """The base of locks and barriers. Several tasks may share one such object, and each gets a `Hold` of its own."""

    _guards_writes: ClassVar[bool] = False  # whether the writes inside its blocks carry its guard

    def __init__(self, db: Core, name: str) -> None:
        super().__init__(db, name)
        self._holds: tuple[Hold, ...] = ()
        self._blocks: list[Block] = []  # its open `async with` blocks
        # Maps a task that is running `on_lost` to the task that lost its hold. If the callback acquires the lock again,
        # it does so on that task's behalf.
        self._acts_for: dict[object, object] = {}
        # The tasks whose hold another task has released, and whether that was a mistake. It was if that task was
        # misled. Otherwise the hold was handed over, and the former holder may still help under a later one.
        self._deprived: weakref.WeakKeyDictionary[object, bool] = weakref.WeakKeyDictionary()

    def _holder(self) -> object:
        """Return the task on whose behalf the current task acts, which is usually itself.

        Call this before the first suspension of a public method. `asyncio.wait_for(lock.acquire(), 5)` may run the
        coroutine in a helper task, but the lock must belong to the task that called `acquire`.
        """
        task = this_task()
        return self._acts_for.get(task, task)

    def _hold_of(self, holder: object) -> Hold | None:
        """Return the latest `Hold` of `holder`, or None if it has none."""
        return next((hold for hold in reversed(self._holds) if hold.holder is holder), None)

    def _holding(self) -> Hold | None:
        """Return the current task's own hold. `interrupt_safe_exit` uses this to tell whether the block's exit still
        has to run."""
        return self._hold_of(self._holder())

    def _current_hold(self) -> Hold | None:
        """Return the current task's hold. If it has none, return another task's, because a helper task may be working
        under that one's lock."""
        holder = self._holder()
        if self._is_released_by_mistake(holder):
            return None
        return self._hold_of(holder) or min(
            self._holds, key=lambda hold: not share_thread(hold.holder, holder), default=None
        )

    def _is_released_by_mistake(self, holder: object) -> bool:
        return _is_true_of(holder, self._deprived)

    @property
    def _required_hold(self) -> Hold:
        hold = self._current_hold()
        if hold is None:
            raise BadRequest(f"The {self.kind} {self.name!r} is not held here.")
        return hold

    @property
    def token(self) -> int:
        """The fencing token, a revision that increases with each holder. Raises `BadRequest` if not held."""
        return self._required_hold.token

    async def _prepare_to_acquire(self, holder: object) -> Hold | None:
        """Prepare for `holder` to acquire again. Returns its earlier hold if that was lost, or None if it has none.
        Raises BadRequest if it still holds the lock, because it would wait for itself."""
        hold = self._hold_of(holder)
        if hold is not None:
            if hold.lease is None or not hold.lost:
                raise self._not_reentrant()
            await hold.lease._abandon()  # the old key may still exist in the cluster, and would block the new one
        return hold

    def _not_reentrant(self) -> BadRequest:
        return BadRequest(
            f"You hold {self.name!r} already, and it is not reentrant. Release it before acquiring it again."
        )

    def _check_deadlock(self, tokens: Iterable[int], is_endless: bool, limit: int = 1) -> bool:
        """Check whether the current task has `limit` of the holds with these `tokens`, for which it will wait. Raises
        BadRequest if that wait could never end. Otherwise it only logs a warning, and returns whether it has."""
        holder = self._holder()
        holds = filter(None, (_all_holds.get((self.prefix, token)) for token in tokens))
        own = [hold for hold in holds if hold.holder is holder and hold.is_kept]
        if is_endless and sum(hold.is_in_block for hold in own) >= limit:
            raise self._not_reentrant()
        if len(own) < limit:
            return False
        _log.warning(
            "Possible deadlock: this thread or task is waiting for %r, which it already holds. Locks and other "
            "recipes are not reentrant, so release it first.",
            self.name,
        )
        return True

    def _record_hold(self, hold: Hold, lost: Hold | None) -> bool:
        """Record the new `hold`, which replaces the `lost` one if there is any. Returns False, and records nothing, if
        the lost hold has been released or replaced meanwhile, because nobody would then release the new one."""
        with self._state.lock:
            if lost is not None and lost not in self._holds:
                return False
            if hold.lease is not None:
                hold.lease._stands_for = {hold.key: hold.token}
            hold.blocks = self._blocks
            _all_holds[self.prefix, hold.token] = hold
            self._start_afresh(hold.holder)
            self._holds = (*(other for other in self._holds if other is not lost), hold)
        return True

    def _releasable(self, holder: object) -> Hold | None:
        """Return the hold that a `release` by `holder` should end: its own, or else one that it takes over from another
        task. Raises BadRequest if all holds belong to tasks that are still inside their `async with` blocks."""
        with self._state.lock:
            free = [hold for hold in self._holds if not hold.is_in_block or has_ended(hold.holder)]
            hold = self._hold_of(holder) or self._take_over(holder, free)
            if hold is None and self._holds:
                raise BadRequest(
                    f"Only the task or thread that holds {self.name!r} can release it during its `async with` block."
                )
            return hold

    def _take_over(self, holder: object, holds: list[Hold]) -> Hold | None:
        """Transfer one of `holds` to `holder`, and return it. Prefer a hold from the same thread, and then one whose
        task has ended, because a task that still runs may release its own."""
        if not holds:
            return None
        hold = min(holds, key=lambda hold: (not share_thread(hold.holder, holder), not has_ended(hold.holder)))
        former, hold.holder = hold.holder, holder
        if not has_ended(former) and not share_thread(former, holder):
            self._deprive(former, _is_true_of(holder, hold.is_misled) or self._is_released_by_mistake(holder))
        # Move it to the end, so that a concurrent `release` picks a different hold.
        self._holds = (*(other for other in self._holds if other is not hold), hold)
        return hold

    def _deprive(self, holder: object, by_mistake: bool) -> None:
        self._deprived[holder] = by_mistake

    def _start_afresh(self, holder: object) -> None:
        if holder in self._deprived:
            del self._deprived[holder]

    def _begin_block(self) -> None:
        """Record that the current task has entered an `async with` block, so that no other task releases its hold."""
        holder = self._holder()
        block = Block(holder, f"{_TITLES.get(self.kind, self.kind)} {self.name!r}", lambda: self._hold_of(holder))
        with self._state.lock:
            self._blocks.append(block)
        if self._guards_writes:
            block.guard(self._db)

    def _end_block(self, error: object = None) -> Hold | None:
        """Record that an `async with` block ends, and return the hold to release, if any. The program may have released
        the lock within the block, and acquired it again in a helper task that has ended since. That hold then counts as
        the block's."""
        holder = self._holder()
        with self._state.lock:
            block = next((block for block in self._blocks if block.holder is holder), None)
            if block is None and self._hold_of(holder) is None and self._blocks:
                block = self._blocks[0]  # it began in another task
            if block is not None:
                holder = block.holder
                hold = self._hold_of(holder)
                block.end(hold if hold and hold.has_refused_helper and isinstance(error, LockLost) else None)
                self._blocks.remove(block)
            return self._hold_of(holder) or self._take_over(
                holder, [hold for hold in self._holds if has_ended(hold.holder)]
            )

    def release(self) -> Coroutine[Any, Any, None]:
        """Release it. If that fails, the client finishes it in the background. Raises `BadRequest` if another task
        holds it in an `async with` block."""
        return self._release(self._holder())

    async def _release(self, holder: object, must_be_held: bool = False) -> None:
        """End a hold. With `must_be_held`, raise LockLost if it was lost, and the program has not seen that."""
        lease = None
        was_lost = False
        try:
            # One atomic step. Otherwise `on_lost` could acquire the lock again in between, and nobody would release it.
            with self._state.lock:
                hold = self._releasable(holder)
                self._start_afresh(holder)
                if hold is not None and (lease := hold.lease) is not None:
                    was_lost = lease._is_lost
                    lease._stop_renewing()
                    self._forget(hold)
            if hold is not None and lease is not None:
                left_s = countdown(self._db.timeout_s)
                while not was_lost and any(task is not this_task() for task in hold.writers) and left_s():
                    await sleep(POLL_S)
                await self._end(lease)
        except INTERRUPTS:
            if lease is not None:
                lease._give_back()
            raise
        if must_be_held and lease is not None and (was_lost or lease._had_no_keys) and lease._hides_loss:
            raise LockLost(
                f"The {self.kind} {self.name!r} was lost before its release; another holder may have run concurrently."
            )
        if hold is not None and lease is None:
            try:
                if not hold.owner.is_inherited:
                    self._support.begin_risk(hold)
                    with without_guards():
                        await self._db.delete(hold.key, repeat=True)
            except BaseException:
                self._drop(hold.key)
                raise
            finally:
                self._support.end_risk(hold)
                self._forget(hold)

    def _drop(self, key: str) -> Background:
        """Delete `key` in the background, and keep trying. It has no lease, so it would otherwise stay for ever."""
        risk = f"{self.kind} {self.name!r} may stay held until it is cleared"
        return self._support.undo([requests.delete(key)], risk)

    async def _end(self, lease: Lease) -> None:
        """Revoke the `lease` of a released lock or barrier, which deletes its key."""
        await end_all(self._db, [lease], None)

    def _forget(self, hold: Hold) -> None:
        with self._state.lock:
            self._holds = tuple(other for other in self._holds if other is not hold)
