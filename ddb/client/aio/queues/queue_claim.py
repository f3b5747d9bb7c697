"""A consumer's claim on an item of a queue, and the lease that holds it.

The end of a lease fails its claims. So this lease carries the requests that must come before its revocation, whoever
revokes it: the attempt, its time limit, or the client's `close`.
"""

from __future__ import annotations

import logging
from typing import Any, NamedTuple

from ddb.client.aio.leases import KEEPALIVES_PER_TTL, TRIES_PER_TTL, Lease, LeaseOwner
from ddb.client.results import Item
from ddb.client.retrying import may_pass
from ddb.client.runtime.aio import Background, sleep
from ddb.errors import DdbError
from ddb.protocol.queue_keys import PLACE_LENGTH, number_of

_log = logging.getLogger("ddb.client")


class Claim(NamedTuple):
    """A claim on `item`, stored under `key`. It lasts as long as `lease`, and was made at the revision `token`."""

    item: Item
    key: str
    lease: ClaimLease
    token: int
    attempt: int

    @property
    def number(self) -> int:
        """The item's number."""
        return number_of(self.item.key)

    @property
    def place(self) -> str:
        """The end of all the item's keys (protocol/queue_keys.py)."""
        return self.key[-PLACE_LENGTH:]


class ClaimLease(Lease):
    """A consumer's lease, which holds one claim at a time."""

    def __init__(self, db: LeaseOwner, lease: int, ttl_s: float, asked_at: float, is_brief: bool = False) -> None:
        # A consumer that loses its lease while it waits just gets another, so that loss is not logged.
        super().__init__(db, lease, ttl_s, asked_at, lambda: None, is_brief)
        self.last_requests: list[dict[str, Any]] = []  # they must be safe to repeat

    def _before_revocation(self) -> list[dict[str, Any]]:
        return self.last_requests

    @property
    def is_inherited(self) -> bool:
        """Whether the lease belongs to the process from which this one was forked."""
        return self._owner.is_inherited

    def hold(self, claim: Claim, queue: str, outlasts_outages: bool) -> None:
        """From now on, the lease is lost if somebody deletes `claim` or its item."""
        self._stands_for = {claim.key: claim.token, claim.item.key: claim.item.created}
        self._on_lost = lambda: self._after_loss(claim, queue, outlasts_outages)

    def expect_deletion(self) -> None:
        """Note that the consumer itself is about to end the claim, which is no loss."""
        self._stands_for = {}

    async def _after_loss(self, claim: Claim, queue: str, outlasts_outages: bool) -> None:
        if self._stands_for:
            _log.warning(
                "Lost the claim on item %d in queue %r: the item or claim was deleted, or lease %d may have expired.",
                claim.number,
                queue,
                self.id,
            )
        # A lease does not age while the whole cluster is down, so it may well exist. A worker's function runs on, and
        # another worker would get its item if the renewals ended here.
        while outlasts_outages and not self._has_stopped_renewing:
            try:
                await self._db.lease_keepalive(self.id, timeout_s=self.ttl_s / KEEPALIVES_PER_TTL)
            except DdbError as error:
                if not may_pass(error):
                    return
            await sleep(self.ttl_s / TRIES_PER_TTL)

    def stop_renewing(self) -> None:
        """Stop the keep-alives, so that the lease expires even if it can't be revoked."""
        self._stop_renewing()

    def revoke_in_background(self) -> Background:
        """Send the last requests and the revocation. That continues if the caller is interrupted."""
        return self._give_back()
