"""Leases: keys that are deleted when their owner is gone.

A background task keeps each lease alive, even if the program has dropped the lease and its client.

The client regards a lease as lost before the cluster can end it. The client counts the time to live from just before it
sent the last keep-alive, and the cluster from some time after that arrived.

The cluster may still have such a lease, because leases don't age while it is down. So a program's own lease *recovers*
if a later keep-alive succeeds, unless the program has seen the loss. It may then have registered again.

The lease of a lock or a claim stands for its keys, which somebody may delete while the lease lives on. So each
keep-alive also looks for those keys, in the same round trip, and the lease is lost if one of them is gone.
"""

from __future__ import annotations

import contextlib
import logging
import math
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from ddb.client.aio.cleanup import send_last
from ddb.client.aio.late_releases import LateReleases, Recording, Release
from ddb.client.aio.operations import Operations
from ddb.client.keywords import explains_attributes, explains_keywords
from ddb.client.prefetched_leases import PrefetchedLease, PrefetchedLeases
from ddb.client.requests import explain, ranged
from ddb.client.retrying import may_pass
from ddb.client.runtime.aio import (
    INTERRUPTS,
    Background,
    Monitor,
    Starter,
    check_callback,
    interrupt_safe_exit,
    opening,
    run_callback,
    stop_all,
)
from ddb.client.runtime.owner import Owner
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.steps import CLOSED, Outcome
from ddb.client.transport.timeouts import brief_s, countdown
from ddb.errors import BadRequest, DdbError, LockLost
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
KEEPALIVES_PER_TTL: Final = 3  # a lease is renewed when a third of its time to live has passed
TRIES_PER_TTL: Final = 20  # a failed keep-alive is retried after a twentieth of the time to live
ENDED: Final = "This lease has been closed or lost. Create a new one."


class Closable(Protocol):
    """A lease or a watch: it has a task that must end with the client."""

    async def close(self) -> None:
        """End its background task. The client calls this when it closes."""


@explains_keywords
class LeaseOwner(Operations):
    """The part of a client that grants leases, and remembers which tasks must end when the client closes."""

    def __init__(self, connections: Connections) -> None:
        super().__init__(connections)
        self._state = Monitor()
        self._kept: set[Lease] = set()  # the leases that are being kept alive
        self._closables: weakref.WeakSet[Closable] = weakref.WeakSet()
        self._closing = False
        self._prefetched = PrefetchedLeases()
        self._late_releases = LateReleases(connections)
        self._starter = Starter()

    @opening
    async def lease(
        self, ttl_s: float, *, on_lost: Callable[[], object] | None = None, timeout_s: float | None = None
    ) -> Lease:
        """Create a `Lease`. Keys attached to it are deleted unless it is renewed within `ttl_s` seconds.

        An `async with` block renews it in a background task and revokes it on exit. That task calls `on_lost` if the
        cluster is unreachable for so long that the lease may have expired. If the lease is gone and your program hasn't
        seen that, the block raises `LockLost` on exit.

        >>> async with db.lease(10) as lease:
        ...     _ = await db.put("here", "I am", lease=lease)
        ...     (await db.get("here")).value
        'I am'
        >>> await db.get("here")
        """
        if on_lost is not None:
            check_callback("`on_lost`", on_lost, 0)
        asked_at = now()
        left_s = countdown(self.timeout_s if timeout_s is None else timeout_s)
        request = {"op": "lease_grant", "ttl": ttl_s}
        lease = await self._ask(request, lambda reply: int(reply["lease"]), timeout_s)
        granted_at = now()
        # The time to live counts from before the request. If the grant was slow, renew the lease at once, or the
        # program would get one that is nearly over.
        if granted_at > asked_at + ttl_s / KEEPALIVES_PER_TTL and left_s():
            with contextlib.suppress(DdbError):
                await self.lease_keepalive(lease, timeout_s=left_s())
                asked_at = granted_at
        made = Lease(self, lease, ttl_s, asked_at, on_lost)
        made._may_recover = on_lost is None
        return made

    async def lease_revoke(self, lease: int, *, timeout_s: float | None = None) -> None:
        """Revoke a lease by ID and delete its keys. Raises `BadRequest` if it doesn't exist. Code that relies on the
        lease is not interrupted."""
        for kept in list(self._kept):
            kept._is_end_expected |= kept.id == lease
        await self.call({"op": "lease_revoke", "lease": lease}, timeout_s=timeout_s)

    @property
    def _brief_s(self) -> float:
        return brief_s(self._cluster.round_trip_s())

    def _take_prefetched(self, ttl_s: float) -> PrefetchedLease | None:
        """Return a prefetched lease for a lock, or None if there is none."""
        with self._state.lock:
            return self._prefetched.take(ttl_s, now())

    async def _end_and_prefetch(self, lease: Lease) -> None:
        """Revoke the `lease` of a lock. In the same round trip, revoke the prefetched leases that have become too old,
        and prefetch a new one if another lock is likely to follow."""
        asked_at = now()
        with self._state.lock:
            extra = [_revoke(prefetched.id) for prefetched in self._prefetched.remove(asked_at)]
            is_wanted = self._prefetched.release(lease.ttl_s, asked_at)
        if is_wanted:
            extra.append({"op": "lease_grant", "ttl": lease.ttl_s})
        outcomes = await end_all(self, [lease], None, extra)
        if is_wanted and outcomes and isinstance(outcomes[-1], dict) and "lease" in outcomes[-1]:
            with self._state.lock:
                self._prefetched.add(outcomes[-1]["lease"], self._cluster.cluster_id, lease.ttl_s, asked_at)

    async def _reuse_or_end(self, lease: Lease) -> None:
        """Store `lease`, which has no keys, as a prefetched one. Revoke it if it is too old, or unlikely to be used."""
        asked_at = lease.until_s - lease.ttl_s
        with self._state.lock:
            is_wanted = self._prefetched.wants_back(lease.ttl_s, asked_at, now())
        if not is_wanted:
            await self._end_and_prefetch(lease)
            return
        await lease._close()
        lease._lose()
        with self._state.lock:
            self._prefetched.add(lease.id, self._cluster.cluster_id, lease.ttl_s, asked_at)

    async def _end_leases(self) -> None:
        """Revoke the leases that are being kept alive, and the prefetched ones. A prefetched lease has no keys, so its
        revocation is not worth a retry."""
        with self._state.lock:
            extra = [_revoke(prefetched.id) for prefetched in self._prefetched.remove(now(), young_too=True)]
        if self._kept:
            await end_all(self, list(self._kept), None, extra, is_last=True)
        elif extra:
            with contextlib.suppress(DdbError):
                await self._connections.call_many(extra, None, len(extra))
        await self._late_releases.finish()

    def enter(self, closable: Closable) -> None:
        """Close `closable` together with the client. Raises BadRequest if the client is closed."""
        with self._state.lock:
            if self._closing:
                raise BadRequest(CLOSED)
            self._closables.add(closable)

    def _begin_closing(self) -> list[Closable]:
        """Make `enter` raise BadRequest from now on. Returns the leases and watches that are registered, for the caller
        to close."""
        with self._state.lock:
            self._closing = True
            closables = list(self._closables)
            self._closables.clear()
        return closables


@explains_keywords
@explains_attributes
class Lease:
    """A lease, returned by `Client.lease`."""

    def __init__(
        self,
        db: LeaseOwner,
        lease: int,
        ttl_s: float,
        asked_at: float,
        on_lost: Callable[[], object] | None,
        is_brief: bool = False,
    ) -> None:
        """`asked_at` is a moment before the grant was requested. `is_brief` says that the lease will probably end
        before its first keep-alive, so the start of its background task can be postponed."""
        self.id = lease  #: The lease ID.
        self.ttl_s = ttl_s  #: The TTL in seconds.
        self.until_s = asked_at + ttl_s  #: The earliest possible expiry time, as measured by `ddb.util.clock.now`.
        self._db = db
        self._owner = Owner()
        self._cluster_id = db._cluster.known.id
        self._due_at = asked_at + ttl_s / KEEPALIVES_PER_TTL
        self._on_lost = on_lost
        self._background: Background | None = None
        self._stands_for: dict[str, int] = {}  # keys that must stay, each with the revision that has created it
        self._had_no_keys = False  # whether its revocation has shown that somebody else had removed its keys
        self._is_brief = is_brief
        self._has_stopped_renewing = False
        self._may_recover = False
        self._is_loss_seen = False  # whether the program has learnt that the lease is lost
        self._is_end_expected = False  # whether the program itself has closed or revoked it
        self._is_gone = False  # whether the cluster has said that it has no such lease
        self._state = Monitor()

    @property
    def lost(self) -> bool:
        """Whether the lease may have expired. Once you have seen it true, it stays true."""
        if self._is_lost:
            self._see_loss()
        return self._is_loss_seen

    @property
    def _is_lost(self) -> bool:
        # A forked child can't know whether the parent still renews it.
        if now() >= self.until_s or self._owner.is_inherited or self._is_loss_seen:
            self.until_s = 0.0
        return not self.until_s

    @property
    def _is_lost_for_good(self) -> bool:
        return not self._may_recover and self._is_lost

    @property
    def _hides_loss(self) -> bool:
        """Whether a loss would be news to the program."""
        return not (self._is_loss_seen or self._is_end_expected or self._owner.is_inherited or self._db._closing)

    def _lose(self) -> None:
        self._may_recover = False
        self.until_s = 0.0

    def _see_loss(self) -> None:
        self._is_loss_seen = True
        self._lose()

    @property
    def remaining_s(self) -> float:
        """The guaranteed remaining lifetime, in seconds."""
        return 0.0 if self.lost else max(self.until_s - now(), 0.0)

    async def keepalive(self, *, timeout_s: float | None = None) -> float:
        """Renew the lease once and return the new `remaining_s`. Raises `BadRequest` if it no longer exists."""
        try:
            await self._keepalive(timeout_s)
        except BadRequest:
            self._is_loss_seen |= self._is_gone
            raise
        return self.remaining_s

    async def _keepalive(self, timeout_s: float | None) -> None:
        sent_at = now()
        try:
            await self._send_keepalive(timeout_s)
        except DdbError as error:
            self._is_gone |= "lease" in error.fields
            if self._is_gone or (self._is_lost and not may_pass(error)):
                self._lose()
            self._due_at = now() + self.ttl_s / TRIES_PER_TTL
            raise
        if not self._is_lost_for_good:
            self.until_s = sent_at + self.ttl_s
            self._due_at = sent_at + self.ttl_s / KEEPALIVES_PER_TTL

    async def _send_keepalive(self, timeout_s: float | None) -> None:
        """Send a keep-alive, and mark the lease as lost if a key that it stands for is gone."""
        keys = self._stands_for
        looks = [ranged("scan", start=key, end=key + "\0", keys_only=True) for key in keys]
        outcomes = await self._db._connections.call_many(
            [{"op": "lease_keepalive", "lease": self.id}, *looks], timeout_s
        )
        found: dict[str, int] = {}
        for outcome in outcomes:
            if isinstance(outcome, DdbError):
                explain(outcome)
                raise outcome
            found |= {item["key"]: item["created"] for item in outcome.get("items", ())}
        if found != keys and keys is self._stands_for:
            self._lose()

    async def keys(self) -> list[str]:
        """Return the keys attached to the lease. Raises `BadRequest` if it no longer exists.

        >>> async with db.lease(10) as lease:
        ...     _ = await db.put("here", 1, lease=lease)
        ...     await lease.keys()
        ['here']
        """
        request = {"op": "lease_list", "lease": self.id}
        return await self._db._ask(request, lambda reply: list(reply["leases"][0]["attached"]), None)

    async def revoke(self, *, timeout_s: float | None = None) -> None:
        """Revoke the lease, if it still exists, and delete its keys. Code that relies on the lease is not
        interrupted. If this fails in an outage, the client keeps trying in the background."""
        try:
            # Don't wait for the task of a lost lease. It ends by itself, and it may be the caller, in `on_lost`.
            if not self._is_lost_for_good:
                await self.close()
            await self._db.lease_revoke(self.id, timeout_s=timeout_s)
        except DdbError as error:
            if may_pass(error):
                self._release_later([])
            if not (isinstance(error, BadRequest) and "lease" in error.fields):
                raise
        finally:
            self._see_loss()

    def keep(self) -> Lease:
        """Keep the lease alive until `close`, `revoke` or the end of an `async with` block. Calling it again after that
        raises `BadRequest`."""
        if self._owner.is_inherited:
            raise BadRequest(
                "This lease belongs to the parent process. A forked child needs its own; call `db.lease` to get one "
                "here."
            )
        with self._state.lock:
            if self._background is None:
                self._db.enter(self)
                self._db._kept.add(self)
                name = f"ddb-lease-{self.id}"
                if self._is_brief:
                    self._background = self._db._starter.start(self._keep, name, self._due_at)
                else:
                    self._background = Background(self._keep, name)
            elif self._background.gone or not self._is_kept:
                raise BadRequest(ENDED)
        return self

    async def close(self) -> None:
        """Stop renewing the lease and let it expire. Safe to call more than once."""
        self._is_end_expected |= not self._stands_for  # a lock's `release` must still report the loss
        await self._close()

    async def _close(self) -> None:
        self._detach()
        await stop_all(self._background)

    async def give_back(self, timeout_s: float | None = None) -> None:
        """Like `revoke`, but never raises. In an outage, the client keeps trying until it is closed."""
        self._is_end_expected = True
        await self._give_back(timeout_s).wait()

    @property
    def _is_kept(self) -> bool:
        """Whether the client keeps the lease alive, and revokes it when it closes."""
        return self in self._db._kept

    def _detach(self) -> None:
        """Make `_is_kept` false."""
        self._db._kept.discard(self)

    def _give_back(self, timeout_s: float | None = None) -> Background:
        """End the lease in a background task, which continues if the caller is interrupted."""

        async def end(_: Background) -> None:
            await end_all(self._db, [self], timeout_s)

        self._stop_renewing()  # do this first, so that the lease expires even if the background work can't start
        return Background(end, "ddb-lease-ends", cleans_up=True)

    def _before_revocation(self) -> Sequence[dict[str, Any]]:
        """The requests to send just before the revocation. Only the lease of a claim has any
        (queues/queue_claim.py)."""
        return ()

    def _release_later(self, before: Sequence[dict[str, Any]], record: Recording | None = None) -> None:
        """Once the cluster is back, call `record`, send the requests `before`, and then the revocation."""
        self._db._late_releases.add(self.id, Release(self._cluster_id, [*before, _revoke(self.id)], record))

    async def _abandon(self) -> None:
        """Revoke the lease, but wait only briefly for that, because the caller has failed or was interrupted. The
        revocation continues in the background, and the client's `close` repeats it if necessary."""
        await self._give_back().wait(self._db._brief_s)

    def _stop_renewing(self) -> None:
        """Stop the keep-alives, so that the lease expires even if it can't be revoked."""
        self._has_stopped_renewing = True
        if self._background is not None and not self._is_lost_for_good:
            self._background.end()

    async def __aenter__(self) -> Lease:
        if self.lost and not self._owner.is_inherited:  # `keep` has a better message for that
            raise BadRequest(ENDED)
        return self.keep()

    @interrupt_safe_exit
    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._give_back().wait()
        if self._is_gone and self._hides_loss and kind is None:
            raise LockLost(
                f"Lease {self.id} expired or was revoked before the block finished, and its keys were deleted."
            )

    def __repr__(self) -> str:
        state = "lost" if self._is_lost else f"{self.until_s - now():.1f} s"
        return f"<Lease {self.id} {state}>"

    def _holding(self) -> object:
        """Return the task that renews the lease, or None if there is none or the lease has ended.
        `interrupt_safe_exit` uses this to tell whether the block's exit still has to run."""
        return self._background if self.until_s or self._may_recover else None

    async def _keep(self, background: Background) -> None:
        """Keep the lease alive until it is lost, or the task is ended."""
        pause_s: float | None = 0.0
        try:
            while pause_s is not None:
                await background.sleep(pause_s)
                pause_s = await self._renew(background)
        except INTERRUPTS:
            # Warn if the task is ended from outside while the program still relies on the lease. That happens when an
            # event loop shuts down.
            if self._is_kept and not (self._has_stopped_renewing or self._owner.is_inherited):
                _log.warning("lease %d is no longer being renewed; its keys and locks will expire", self.id)
            raise

    async def _renew(self, background: Background) -> float | None:
        """Send a keep-alive if it is due. Returns when to call this again, in seconds, or None if the renewals must
        stop."""
        with self._state.lock:
            if self._background is not background:
                return None  # `keep` was interrupted before it recorded this task, so nobody could stop it later
        if not self._is_lost_for_good and now() >= self._due_at:
            left_s = 2 * self._db._brief_s if self._is_lost else max(self.until_s - now(), 0.0)
            try:
                # With each retry, a call waits longer for a silent node. So give this call only half of the lease's
                # remaining time, and a second call can start again with short waits.
                await self._keepalive(min(left_s, max(left_s / 2, 2 * self._db._brief_s)))
            except DdbError as error:
                _log.debug("could not renew lease %d: %s", self.id, error)
        await background.sleep(0)  # this raises if the task was stopped during the keep-alive
        if not self._is_lost_for_good:
            return max(min(self._due_at, self.until_s or math.inf) - now(), 0.0)
        self._detach()
        if self._on_lost is not None:
            self._is_loss_seen |= not self._stands_for  # a lock's callback is the program's only if that has passed one
            await run_callback("on_lost", self._on_lost)
        else:
            _log.warning("lease %d may have expired, along with its keys", self.id)
        return None


def _revoke(lease: int) -> dict[str, Any]:
    return {"op": "lease_revoke", "lease": lease}


async def end_all(
    db: LeaseOwner,
    leases: Sequence[Lease],
    timeout_s: float | None,
    extra: Sequence[dict[str, Any]] = (),
    is_last: bool = False,
) -> list[Outcome]:
    """Revoke `leases` in one round trip. If that fails, late_releases.py takes over. A forked child leaves its parent's
    leases alone.

    The `extra` requests get one attempt in the same round trip. Returns their outcomes, or an empty list if nothing was
    sent. `is_last` says that the client is closing. Then this gives up sooner on a dead cluster, and leaves stopping
    the leases' tasks to the client.
    """
    own = [
        lease for lease in leases if not (lease._owner.is_inherited or (lease._background and lease._background.gone))
    ]
    if not own or db._cluster.closed:  # the client's `close` has already revoked them
        return []
    # Don't stop the task of a lost lease. It ends by itself, and its `on_lost` may be waiting for this call.
    kept = [lease for lease in own if not lease._is_lost_for_good]
    for lease in kept:
        lease._stop_renewing()
    last = [request for lease in own for request in lease._before_revocation()]
    requests = [*extra, *last, *(_revoke(lease.id) for lease in own)]
    try:
        if is_last:
            outcomes = await send_last(db._connections, requests, len(extra))
        else:
            outcomes = await db._connections.call_many(requests, timeout_s, len(extra))
    except DdbError as error:
        outcomes = [error] * len(requests)
    for lease, outcome in zip(own, outcomes[-len(own) :], strict=True):
        if isinstance(outcome, DdbError):  # unless the error is definite, an earlier attempt may have revoked it
            lease._is_gone |= "lease" in outcome.fields and outcome.definite
            lease._had_no_keys = lease._is_gone and not lease._is_lost
        else:
            lease._had_no_keys = outcome.get("deleted") == 0
        lease._lose()
        is_retried = may_pass(outcome) and not is_last
        if is_retried:
            lease._release_later(lease._before_revocation())
        if isinstance(outcome, DdbError) and "lease" not in outcome.fields:
            _log.warning(
                "could not revoke lease %d or release its keys and locks; %sit ends only when its time is over: %s",
                lease.id,
                "the client keeps trying, but if it is closed first, " if is_retried else "",
                outcome,
            )
    for lease in () if is_last else kept:
        await lease._close()
    return outcomes[: len(extra)]
