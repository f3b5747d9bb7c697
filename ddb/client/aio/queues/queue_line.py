"""The inside of a `Queue`: its options, and how a consumer waits for the first free item.

A take is a log entry even if it finds nothing. So a consumer that polls reads first, and takes only if an item is free.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, cast

from ddb.client import guards, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.leases import Lease
from ddb.client.aio.queues.queue_claim import ClaimLease
from ddb.client.aio.recipe import POLL_S, ExactlyOnceRecipe, outlast_outage, waiting_s
from ddb.client.aio.watch import DirectWatch
from ddb.client.requests import given
from ddb.client.results import Item, ScanResult
from ddb.client.runtime.blocks import holds_of
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import Deadline
from ddb.client.values import from_wire
from ddb.errors import BadRequest, LockLost, NotInTime
from ddb.protocol.commands import TTL_MS_MAX, WHOLE_MAX
from ddb.protocol.queue_keys import (
    CLAIM,
    ITEM,
    PLACE_LENGTH,
    place_of,
)
from ddb.util.clock import now

LOOKED_AT_MAX: Final = 200  # if a queue has more items than this, a consumer takes without reading their claims
REMEMBERED_MAX: Final = 10_000  # a client remembers of this many queues whether they were empty


class QueueLine(ExactlyOnceRecipe):
    """The part of a queue that its consumers need. Programs never see it, so its names are not public."""

    kind = "queue"

    def __init__(
        self, db: Core, name: str, attempts_max: int | None, backoff_s: float | None, time_limit_s: float | None
    ) -> None:
        super().__init__(db, name)
        self.support = self._support  # for the other parts of the queue
        self.options = given(attempts_max=attempts_max, backoff=checked_wait_s(backoff_s, "backoff_s"))
        self.backoff_s = backoff_s
        self.time_limit_s = checked_wait_s(time_limit_s, "time_limit_s")
        if time_limit_s == 0:
            raise BadRequest("`time_limit_s` must be greater than 0, or None for no limit.")
        is_whole = isinstance(attempts_max, int) and not isinstance(attempts_max, bool)
        if attempts_max is not None and not (is_whole and 1 <= attempts_max <= WHOLE_MAX):
            raise BadRequest(f"`attempts_max` must be an integer from 1 to {WHOLE_MAX}, or None for no limit.")

    def request(self, op: str, **fields: Any) -> dict[str, Any]:
        """Build a request about this queue."""
        return {"op": op, "queue": self.name, **fields}

    def claim_key(self, item: Item) -> str:
        """The key of the claim on `item`."""
        return self.prefix + CLAIM + item.key[-PLACE_LENGTH:]

    def completion(self, number: int, lease: int, writes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Build the request that removes the item `number` and applies `writes`, if `lease` still has its claim."""
        complete = self.request("queue_complete", number=number, lease=lease)
        return requests.txn((), [complete, *writes], ()) if writes else complete

    def check_claim(self, outcome: Outcome) -> None:
        """Raise LockLost if the `outcome` of a completion shows that it came too late."""
        if isinstance(outcome, BadRequest) and "number" in outcome.fields:
            raise LockLost(
                f"The claim on an item in queue {self.name!r} expired or was deleted before the item was completed."
            ) from None

    async def with_lease(self, ttl_s: float, deadline: Deadline, take: Callable[[ClaimLease], Awaitable[None]]) -> None:
        """Call `take` with a lease that is kept alive, and with another one if it raises LockLost."""

        async def keep_and_take(lease: Lease) -> bool:
            await take(cast(ClaimLease, lease.keep()))
            return True

        await self._with_lease(ttl_s, deadline, keep_and_take)

    async def _new_lease(self, ttl_s: float) -> ClaimLease:
        if (prefetched := self._support.take_prefetched(ttl_s)) is not None:
            return ClaimLease(self._db, prefetched.id, prefetched.ttl_s, prefetched.asked_at, is_brief=True)
        granted = await super()._new_lease(ttl_s)
        return ClaimLease(self._db, granted.id, ttl_s, granted.until_s - ttl_s)

    async def first(self, take_first: Callable[[], Awaitable[bool]], deadline: Deadline, wait_s: float | None) -> None:
        """Call `take_first` until it has got an item, and wait while there is none. Raises NotInTime at the
        `deadline`."""
        # A consumer that will wait must have tried one take, which shows whether the user has the right to it.
        reads_first = self._support.was_empty.get(self.prefix, not deadline.wait_s)
        while not deadline.is_withdrawn:
            guards.require(holds_of(self._db))  # a take can't carry a guard
            if not (reads_first and await self._has_nothing_free()):
                is_taken = await take_first()
                self.remember(was_empty=not is_taken)
                if is_taken:
                    return
            if not deadline.wait_s:
                break
            await self._wait_for_turn(deadline)
            reads_first = not deadline.wait_s
        raise NotInTime(f"No item became available in queue {self.name!r} within {wait_s} s.")

    def remember(self, was_empty: bool) -> None:
        """Note the result of a take. If it found nothing, the next consumer reads before it takes."""
        if len(self._support.was_empty) > REMEMBERED_MAX:
            self._support.was_empty.clear()
        self._support.was_empty[self.prefix] = was_empty

    async def _has_nothing_free(self) -> bool:
        """Whether reads prove that no item was free at some moment of this call."""
        items = await self._first_keys(ITEM)
        if items.more or not items.items:
            return not items.more
        claims = await self._first_keys(CLAIM)
        # A newer claim does not count, because its item was free at the first read.
        claimed = {claim.key for claim in claims.items if claim.rev <= items.rev}
        return claimed.issuperset(map(self.claim_key, items.items))

    async def _first_keys(self, folder: str) -> ScanResult:
        request = requests.ranged("scan", self.prefix + folder, limit=LOOKED_AT_MAX, keys_only=True)
        return await self._support.ask(request, results.scan_result, self._db.timeout_s)

    async def _wait_for_turn(self, deadline: Deadline) -> None:
        """Wait until a node tells this consumer of a free item (service/idle_workers.py), or until the `deadline`."""
        async with await self._support.open_watch(
            DirectWatch, self.request("watch"), None, self._db.timeout_s
        ) as watch:
            look_at = now() + POLL_S
            while deadline.wait_s and not watch.closed:
                if await watch.wait(min(deadline.wait_s, waiting_s(self._support.cluster))):
                    return
                if now() >= look_at:
                    await outlast_outage(self._db, self.prefix, deadline)
                    look_at = now() + POLL_S

    def item(self, reply: Mapping[str, Any]) -> Item | None:
        """Read the reply to `queue_take` or `queue_get`."""
        if not reply["found"]:
            return None
        key = self.prefix + ITEM + place_of(reply["priority"], reply["number"])
        return Item(key, from_wire(reply["value"]), reply["created"], reply["created"], 1)


def checked_wait_s(wait_s: float | None, name: str) -> float | None:
    """Check the argument `name`. Returns None if it asks for no wait."""
    if wait_s is None:
        return None
    if isinstance(wait_s, bool) or not isinstance(wait_s, int | float) or not 0 <= wait_s <= TTL_MS_MAX // 1000:
        raise BadRequest(f"`{name}` must be a number of seconds from 0 to {TTL_MS_MAX // 1000}, not {wait_s!r:.60}.")
    return wait_s or None
