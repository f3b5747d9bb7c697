"""A queue in a cluster that has not had `ddb upgrade`, built from transactions as clients up to 5.2.0 build it.

A producer draws numbers from the counter, and then puts its items. Consumers read the first free items, and race for
them. No put replaces an item, even if somebody has deleted the counter or set it back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

from ddb.client import requests, results
from ddb.client.aio.leases import Lease
from ddb.client.aio.recipe import ExactlyOnceRecipe, putting
from ddb.client.requests import Condition
from ddb.client.results import Event, Item
from ddb.client.transport.timeouts import Deadline
from ddb.errors import TooLarge
from ddb.protocol.phrases import LONG_REPLY
from ddb.state.queue_keys import CLAIM, ITEM, PLACE_LENGTH, TICKETS, parse, place_of
from ddb.state.queue_orders import completing

# A consumer asks for this many items in one scan, plus two for each item that another consumer has claimed.
PAGE: Final = 16


class PlainQueue(ExactlyOnceRecipe):
    """The steps that a `Queue` takes if the cluster refuses its operations."""

    kind = "queue"

    async def put_all(self, values: Sequence[Any], priority: int) -> int:
        """Append `values`, and return the last one's number."""
        while True:
            last = await self._reserve(len(values), priority)
            numbered = enumerate(values, last - len(values) + 1)
            create = creation({self.prefix + ITEM + place_of(priority, number): value for number, value in numbered})
            try:
                # This fails only if the counter has started over meanwhile, and another producer got the same numbers.
                if await self._once(create, results.txn_result):
                    return last
            except TooLarge as error:
                if LONG_REPLY not in error.message:
                    raise
                # The keys are free, but at feature level 1 a session can't keep the reply to so many puts.
                await self._once({"op": "batch", "ops": create["then"]}, results.rev)
                return last

    async def _reserve(self, count: int, priority: int) -> int:
        """Take `count` numbers from the counter, and return the last. They become part of the keys, so they must be
        higher than those of all queued items with this `priority`."""
        newest = requests.ranged("scan", f"{self.prefix}{ITEM}{priority:02x}", limit=1, reverse=True, keys_only=True)
        behind = 0  # how far the counter is behind the newest item, because somebody has deleted it or set it back
        while True:
            reserve = requests.incr(self.prefix + TICKETS, behind + count)
            done = await self._once(requests.txn((), [reserve, newest], ()), results.txn_result)
            counted, found = done.results
            last = int(counted["value"])
            used = max((key.number for item in found["items"] if (key := parse(item["key"]))), default=0)
            if last - count >= used:
                return last
            behind = max(used - last, 0)

    async def race(self, take: Callable[[Item], Awaitable[bool]]) -> int | None:
        """Call `take` with one free item after another. Returns None once it succeeds, or else a revision at which
        nothing was free."""
        while True:
            items, rev = await self._unclaimed()
            if not items:
                return rev
            for item in items:
                if await take(item):
                    return None

    async def _unclaimed(self) -> tuple[list[Item], int]:
        claims, rev = await self._line(CLAIM)
        claimed = {claim.key for claim in claims}
        wanted = requests.ranged("scan", self.prefix + ITEM, limit=PAGE + 2 * len(claimed))
        # Read further pages if necessary. A page of large items is short, and all of them may be claimed.
        async for page in self._db._pages(wanted, results.scan_result, self._db.timeout_s):
            if free := [item for item in page if parse(item.key) and self.claim_key(item) not in claimed]:
                return free, rev
        return [], rev

    async def wait(self, rev: int, deadline: Deadline) -> None:
        """Wait until an item may have become free since `rev`."""

        def offers(event: Event) -> bool:
            return event.kind == ("put" if event.key.startswith(self.prefix + ITEM) else "delete")

        await self._until(offers, rev, deadline)

    async def claim(self, item: Item, lease: Lease) -> int | None:
        """Claim `item`, and return the claim's revision. Returns None if another consumer was faster."""
        key = self.claim_key(item)
        claim = requests.txn(self._is_free(item), requests.put(key, lease.id, lease=lease), {"op": "get", "key": key})
        with putting(key):
            done = await self._db._ask(claim, results.txn_result, self._db.timeout_s, repeat=True)
        (reply,) = done.results
        # If the reply to an earlier attempt was lost, the retry finds this worker's own claim.
        return int(reply["rev"]) if done or reply.get("value") == lease.id else None

    def removal(self, item: Item) -> dict[str, Any]:
        """Build the transaction that deletes `item` unless another consumer has it."""
        return requests.txn(self._is_free(item), requests.delete(item.key), ())

    def completion(self, item: Item, lease: int, writes: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Build the transaction that removes `item` and applies `writes`, if `lease` still has its claim."""
        claim = self.claim_key(item)
        mine: list[Condition] = [{"key": claim, "value": lease}, {"key": item.key, "rev": item.rev}]
        remove = [requests.delete(write.key) for write in completing(item.key, claim)]
        return requests.txn(mine, [*remove, *writes], ())

    def claim_key(self, item: Item) -> str:
        """The key with which a consumer claims `item`."""
        return self.prefix + CLAIM + item.key[-PLACE_LENGTH:]

    def _is_free(self, item: Item) -> list[Condition]:
        return [{"key": item.key, "rev": item.rev}, {"key": self.claim_key(item), "exists": False}]


def creation(items: Mapping[str, Any]) -> dict[str, Any]:
    """Build the transaction that puts `items` unless one of their keys exists."""
    absent: list[Condition] = [{"key": key, "exists": False} for key in items]
    return requests.txn(absent, [{"op": "put", "key": key, "value": value} for key, value in items.items()], ())
