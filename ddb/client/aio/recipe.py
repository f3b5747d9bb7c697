"""The base of locks, barriers, queues and jobs: keys below a prefix, a lease for them, and waiting for a change.

A watch only tells a waiter when to look again. A node that is cut off reports no changes, so a waiter also rereads
the keys every POLL_S.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, ClassVar, Final, Self

from ddb.client import requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease
from ddb.client.aio.recipe_support import RecipeSupport
from ddb.client.aio.watch import DirectWatch, Watch
from ddb.client.recipe_keys import (
    line_of,
    prefix_of,
)
from ddb.client.results import Event, Item, PutResult
from ddb.client.retrying import is_transient
from ddb.client.runtime.aio import (
    Monitor,
    sleep,
)
from ddb.client.runtime.blocks import without_guards
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.timeouts import LOOK_S, SECONDS_MAX, Deadline
from ddb.errors import BadRequest, Compacted, DdbError, LockLost
from ddb.util import real_time as time
from ddb.util.clock import now

POLL_S: Final = 15.0  # a waiter rereads the recipe's keys this often, even if its watch reports nothing
# A waiter retries for this long while the cluster does not answer, and then raises. It exceeds the default `ttl_s`.
OUTAGE_S: Final = 15.0
OUTAGE_PAUSE_S: Final = 0.1
# `acquire` raises LockLost after LOSSES_MAX leases in a row were lost early. A loss is early if it comes within
# SOON_TTLS times `ttl_s`, plus the client's `timeout_s`, of the request for the lease.
LOSSES_MAX: Final = 10
SOON_TTLS: Final = 5


@contextlib.contextmanager
def putting(key: str) -> Iterator[None]:
    """Wrap the request that puts `key` with a lease, and turn the error "no such lease" into LockLost."""
    try:
        yield
    except BadRequest as error:
        if "lease" not in error.fields:
            raise
        raise LockLost(f"The lease for {key} has expired or been revoked.") from None


def waiting_s(cluster: ClusterView) -> float:
    """How long a waiter may sleep before it calls this again. With `fail_fast`, an outage raises an error."""
    availability = cluster.availability
    availability.require(time.monotonic())
    return POLL_S if availability.resume_monitor is None else LOOK_S


async def outlast_outage(db: Core, prefix: str, deadline: Deadline) -> None:
    """Wait until the cluster answers a read of `prefix`. A waiter calls this when its watch has been quiet, because an
    outage may be the reason, and its next request would then fail. Raises the last error after OUTAGE_S, or at the
    `deadline`."""
    end_at = now() + OUTAGE_S
    while deadline.wait_s:
        RecipeSupport(db).cluster.availability.require(time.monotonic())
        try:
            await db.get(prefix)
            return
        except DdbError as error:
            if not is_transient(error) or now() >= end_at or not deadline.wait_s:
                raise
        await sleep(OUTAGE_PAUSE_S)


class Recipe:
    """The base of locks, barriers and queues: a name, and the keys below their prefix."""

    kind: ClassVar[str]  #: The recipe type, as it appears in `prefix`.
    _prefetches: ClassVar[bool] = False  # whether it uses the client's prefetched leases

    def __init__(self, db: Core, name: str) -> None:
        self.name = name  #: The name shared by all clients.
        self.prefix = prefix_of(self.kind, name)  #: The prefix of the recipe's keys.
        self._db = db
        self._support = RecipeSupport(db)
        self._state = Monitor()
        self._waiting: dict[Deadline, Watch | None] = {}  # the waits in progress, which `cancel` ends

    async def _line(self, below: str = "") -> tuple[list[Item], int]:
        """Return the items of all holders and waiters, oldest first, and the revision of that state."""
        prefix = self.prefix + below
        items, rev = await self._support.read(prefix, self._db.timeout_s)  # a watch from `rev` on reports later changes
        return line_of(items, prefix), rev

    async def _put_own(self, key: str, value: Any, lease: Lease, exists: bool = False) -> PutResult:
        """Put `key`, attached to `lease`. The key must not exist yet, or with `exists`, it must. Only this program
        writes the key, so the put is safe to retry. Raises LockLost if the lease has ended."""
        request = requests.put(key, value, {"exists": exists}, lease)
        with putting(key), without_guards():
            return await self._support.ask(request, results.put_result, self._db.timeout_s, repeat=True)

    async def _with_lease(self, ttl_s: float, deadline: Deadline, take: Callable[[Lease], Awaitable[bool]]) -> bool:
        """Get a new lease, and call `take` to acquire something with it, such as a lock. Returns whether `take`
        succeeded. If not, the lease is revoked.

        If `take` raises LockLost, this tries again with another lease. That would never end if `ttl_s` is too short for
        this cluster. So it raises LockLost if the losses continue for `timeout_s` beyond the `deadline`, or if many
        leases in a row are lost soon after they were granted.
        """
        end_at = math.inf
        losses = 0
        while True:
            asked_at = now()
            lease = await self._new_lease(ttl_s)
            try:
                if await take(lease):
                    return True
                await lease.give_back()
                return False
            except BaseException as error:
                await lease._abandon()
                if not deadline.wait_s:
                    end_at = min(end_at, now() + self._db.timeout_s)
                losses = losses + 1 if now() < asked_at + SOON_TTLS * ttl_s + self._db.timeout_s else 0
                if not isinstance(error, LockLost) or now() > end_at or losses == LOSSES_MAX:
                    raise

    async def _new_lease(self, ttl_s: float) -> Lease:
        """Get a lease for `_with_lease`: a prefetched one if possible."""
        prefetched = self._support.take_prefetched(ttl_s) if self._prefetches else None
        if prefetched is None:
            lease = await self._db.lease(ttl_s, timeout_s=self._db.timeout_s)
            lease._may_recover = False
            return lease
        return Lease(self._db, prefetched.id, prefetched.ttl_s, prefetched.asked_at, None, is_brief=True)

    async def _until(
        self,
        wanted: Callable[[Event], object],
        rev: int,
        deadline: Deadline,
        lease: Lease | None = None,
        key: str | None = None,
        kind: type[Watch] = Watch,
    ) -> bool:
        """Watch `key`, or all keys of this recipe, until a change after `rev` is `wanted`, the deadline passes, or the
        `lease` ends. Returns False if the cluster no longer has the changes since `rev`.

        It also returns after POLL_S, because a node that is cut off from the others reports no changes. So the caller
        must always read the keys again afterwards.
        """
        end_at = now() + POLL_S
        try:
            request = {"op": "watch", "prefix": self.prefix} if key is None else {"op": "watch", "key": key}
            async with await self._support.open_watch(kind, request, rev + 1, self._db.timeout_s) as watch:
                if deadline in self._waiting:
                    self._waiting[deadline] = watch
                while not watch.closed:
                    left_s = min(deadline.wait_s, end_at - now(), SECONDS_MAX if lease is None else lease.remaining_s)
                    event = await watch.wait(min(max(left_s, 0.0), waiting_s(self._support.cluster)))
                    if event is None and left_s <= 0:
                        break
                    if event is not None and wanted(event):
                        return True
        except Compacted:
            return False
        await outlast_outage(self._db, self.prefix, deadline)
        return True

    async def _until_left(
        self, keys: Iterable[str], rev: int, deadline: Deadline, count: int = 0, lease: Lease | None = None
    ) -> bool:
        """Wait until at most `count` of the `keys` that existed at `rev` are left. Returns whether that is so. It
        also returns after POLL_S, at the `deadline`, or when the `lease` ends."""
        left = set(keys)

        def enough(event: Event) -> bool:
            if event.kind == "delete":
                left.discard(event.key)
            return len(left) <= count

        await self._until(enough, rev, deadline, lease, min(left) if len(left) == 1 else None, DirectWatch)
        return len(left) <= count


class ExactlyOnceRecipe(Recipe):
    """A recipe whose writes are applied exactly once, in the caller's `session` block if there is one, or else in a
    session that the client opens. Tasks may share it. It works in an `async with` statement, but needs no closing."""

    def __init__(self, db: Core, name: str) -> None:
        super().__init__(db, name)
        self.client: Final = db  #: The `Client` that created this object.

    async def close(self) -> None:
        """Do nothing; the client owns and closes the sessions."""

    async def _once[T](self, request: dict[str, Any], read: Callable[[dict[str, Any]], T]) -> T:
        """Apply the write `request` exactly once, and `read` the reply."""
        try:
            reply = await self._db.call_once(request)
        except BadRequest as error:
            requests.explain(error)
            raise
        return results.read(request, read, reply)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        pass
