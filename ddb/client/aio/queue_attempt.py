"""One attempt at an item of a queue, from its claim to its end. The block of `take` and the workers all use it.

| the work                                        | the item                          | request           |
|-------------------------------------------------|-----------------------------------|-------------------|
| succeeds                                        | is completed                      | `queue_complete`  |
| raises, is cancelled, or runs out of time       | has used an attempt               | `queue_give_back` |
| is cut short because its worker is told to stop | waits again, and loses no attempt | `queue_release`   |

The end of a lease fails its claims. So a lease carries the requests that must come before its revocation.

Invariants:
- Work never begins with a claim that is known to be lost.
- A lease passes to the next attempt only after a completion. So the guard of a failed attempt never holds again.
"""

from __future__ import annotations

import logging
import sys
import traceback
from typing import Any, Final, NamedTuple

from ddb.client import deferred, requests, results
from ddb.client.aio.insisting import Insisting, Patience, may_pass
from ddb.client.aio.leases import KEEPALIVES_PER_TTL, TRIES_PER_TTL, Lease
from ddb.client.aio.queue_line import QueueLine
from ddb.client.aio.recipe import putting
from ddb.client.aio.time_limit import TimeLimit
from ddb.client.job_endings import Failure, OutOfTime, package_of, was_told_to_stop
from ddb.client.recipe_keys import whoami
from ddb.client.results import Item
from ddb.client.runtime.aio import sleep
from ddb.client.runtime.aio_runner import Runner
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import Deadline
from ddb.errors import BadRequest, DdbError, LockLost, SessionExpired
from ddb.state.commands import NOTE_LENGTH_MAX, traceback_end
from ddb.state.queue_keys import number_of

_log = logging.getLogger("ddb.client")
FINISH_WRITES: Final = 2  # the transaction that completes an item needs at most this many operations for that


class Claim(NamedTuple):
    """A consumer's claim on an `item`. It lasts as long as `lease`, and was made at the revision `token`. `attempt` is
    0 if the cluster does not count them."""

    item: Item
    lease: Lease
    token: int
    attempt: int

    @property
    def number(self) -> int:
        """The item's number."""
        return number_of(self.item.key)


class Attempt:
    """The steps of a `Task`: `_take`, `_begin`, `_time_up` and `_end`."""

    def __init__(self, queue: QueueLine, wait_s: float | None, ttl_s: float) -> None:
        self._queue = queue
        self._db = queue._db
        self._wait_s = wait_s
        self._ttl_s = ttl_s
        self._options = queue._options
        self._patience: Patience | None = None  # a worker's, with which all requests wait through an outage
        self._claimed: Claim | None = None
        self._writes = deferred.Writes(FINISH_WRITES)
        self._limit: TimeLimit | None = None
        self._earlier: BaseException | None = None  # the program was handling it before the work began

    @property
    def _claim(self) -> Claim:
        if self._claimed is None:
            raise BadRequest("Take an item in an `async with` statement, and use it within.")
        return self._claimed

    # --- the claim

    async def _take(self, deadline: Deadline) -> None:
        """Claim the first free item. Raises NotInTime at the `deadline`."""

        async def claim(lease: Lease) -> bool:
            lease._on_lost = lambda: None  # a consumer that loses its lease while it waits just gets a new one
            lease.keep()
            await self._queue._first(
                lambda: self._take_first(lease), lambda item: self._take_plainly(item, lease), deadline, self._wait_s
            )
            return True

        await self._queue._with_lease(self._ttl_s, deadline, claim)

    async def _take_first(self, lease: Lease) -> bool:
        """Claim the first free item, and return whether there was one. Raises LockLost if the lease may have ended."""

        def patience(error: DdbError, waited_s: float) -> float:
            return 0.0 if error.definite or self._patience is None else self._patience(error, waited_s)

        self._check(lease)
        take = self._taking(lease)
        (outcome,) = await Insisting(self._db, patience).send(take)
        if isinstance(outcome, BadRequest):  # an old node would also refuse the release, and the revocation with it
            lease._last_requests = []
        with putting(self._queue.prefix):
            return self._taken(lease, take, _reply(outcome))

    def _taking(self, lease: Lease) -> dict[str, Any]:
        """Build a take. Until the work begins, the end of `lease` costs the item no attempt."""
        if self._options:
            lease._last_requests = [self._queue._request("queue_release", lease=lease.id)]
        return self._queue._request("queue_take", lease=lease.id, worker=whoami(), **self._options)

    def _taken(self, lease: Lease, take: dict[str, Any], reply: dict[str, Any]) -> bool:
        def read(reply: dict[str, Any]) -> Claim | None:
            item = self._queue._item(reply)
            return None if item is None else Claim(item, lease, reply["rev"], reply["attempt"])

        claim = results.read(take, read, reply)
        if claim is None:
            lease._last_requests = []
        return self._hold(claim)

    async def _take_plainly(self, item: Item, lease: Lease) -> bool:
        self._check(lease)
        token = await self._queue._plain.claim(item, lease)
        return self._hold(None if token is None else Claim(item, lease, token, 0))

    def _hold(self, claim: Claim | None) -> bool:
        if claim is not None:
            item, lease, token, _ = claim
            self._check(lease)
            lease._stands_for = {self._queue._plain.claim_key(item): token, item.key: item.created}
            lease._on_lost = lambda: self._lost(lease)
            self._claimed = claim
        return claim is not None

    def _check(self, lease: Lease) -> None:
        if lease.lost:
            raise LockLost(f"The lease for an item of the queue {self._queue.name!r} ran out; give it more `ttl_s`.")

    async def _lost(self, lease: Lease) -> None:
        claimed = self._claimed
        if claimed is not None and claimed.lease is lease and lease._stands_for:
            _log.warning(
                "the claim on %s is lost: it was deleted, or lease %d may have ended", claimed.item.key, lease.id
            )
        # A lease does not age while the whole cluster is down, so it may well exist. A worker's function runs on, and
        # another worker would get its item if the renewals ended here.
        while self._patience is not None and self._claimed is not None and not lease._has_stopped_renewing:
            try:
                await self._db.lease_keepalive(lease.id, timeout_s=lease.ttl_s / KEEPALIVES_PER_TTL)
            except DdbError as error:
                if not may_pass(error):
                    return
            await sleep(lease.ttl_s / TRIES_PER_TTL)

    # --- the work

    def _begin(self, runner: Runner | None = None) -> None:
        """Note that the work begins, in `runner` or else in the caller."""
        claim = self._claim

        def give_up(error: OutOfTime) -> None:
            _log.warning("Item %d of the queue %r loses its claim. %s", claim.number, self._queue.name, error)
            self._fail(claim, error)
            claim.lease._give_back()

        claim.lease._last_requests = []
        self._earlier = sys.exception()
        if limit_s := self._queue._time_limit_s:
            self._limit = TimeLimit(limit_s, runner or Runner(), self._db._starter, give_up)

    def _time_up(self, raised: BaseException | None) -> OutOfTime | None:
        """Note that the work has ended. Returns an error if that was too late."""
        limit, self._limit = self._limit, None
        return None if limit is None else limit.end(raised)

    # --- the end

    async def _end(self, error: BaseException | None, following: Attempt | None = None) -> None:
        """End the attempt as the table says for the work's `error`. A completion also tries to claim an item for the
        `following` attempt. Raises a DdbError if the completion fails."""
        claim = self._claim
        lease = claim.lease
        is_reusable = False
        try:
            lease._stands_for = {}  # deleting the claim and the item is no loss from here on
            if error is None:
                is_reusable = await self._complete(following)
            else:
                await self._report(error)
        except BaseException as failure:
            if error is None:
                self._not_completed(claim, failure)
            raise
        finally:
            if following is not None and following._claimed is not None:
                self._claimed = None
            else:
                await self._end_lease(claim, is_reusable)

    async def _end_lease(self, claim: Claim, is_reusable: bool) -> None:
        lease = claim.lease
        lease._stop_renewing()
        # Only a lease with a claim blocks an item. Its revocation must go on even if this task is interrupted.
        ending = None if is_reusable else lease._give_back()
        self._writes = deferred.Writes(FINISH_WRITES)
        self._claimed = None
        if ending is not None:
            await ending.wait()
        elif not claim.attempt:  # without a session, a delayed copy of a failed claim could still use this lease
            await self._db._end_and_prefetch(lease)
        else:
            await self._db._reuse_or_end(lease)

    async def _complete(self, following: Attempt | None) -> bool:
        """Complete the item. Returns False if the lease may now have a claim that nobody holds."""
        claim, queue, writes = self._claim, self._queue, self._writes.operations
        lease = claim.lease
        if lease._owner.is_inherited:
            raise LockLost("This item was taken by the process from which this one was forked.")
        self._writes.originals.warn_of_changes()
        if claim.attempt:
            complete = queue._request("queue_complete", number=claim.number, lease=lease.id)
            completion = requests.txn((), [complete, *writes], ()) if writes else complete
        else:
            completion = queue._plain.completion(claim.item, lease.id, writes)
        take = [following._taking(lease)] if following is not None and claim.attempt and not lease.lost else []
        patience = self._patience or (lambda _, waited_s: self._ttl_s - waited_s)
        outcome, *taken = await Insisting(self._db, patience).send(completion, *take)
        if (isinstance(outcome, BadRequest) and "number" in outcome.fields) or not _reply(outcome).get("succeeded", 1):
            raise queue._claim_lost()
        if following is None or not taken:
            lease._last_requests = []
        # The take gets the same item if it overtakes the completion, and somebody has deleted the first claim.
        elif isinstance(taken[0], DdbError) or lease.lost or taken[0].get("number") == claim.number:
            self._release(claim)
        else:
            queue._remember(was_empty=not following._taken(lease, take[0], taken[0]))
        return not lease._last_requests

    def _not_completed(self, claim: Claim, error: BaseException) -> None:
        """The work has succeeded, but its completion has raised `error`."""
        if may_pass(error) or isinstance(error, SessionExpired) or was_told_to_stop(error, self._earlier):
            self._release(claim)  # the item is not to blame
        elif not isinstance(error, LockLost):
            self._fail(claim, error)
        elif claim.lease._last_requests:
            # Only the following take must be released, and that may have got the same item. This claim still exists if
            # somebody has overwritten its item.
            key = self._queue._plain.claim_key(claim.item)
            claim.lease._last_requests.insert(0, requests.delete(key, {"rev": claim.token}))

    async def _report(self, error: BaseException) -> None:
        """Tell the cluster why the item is not completed. A block does that with the revocation of its lease."""
        claim = self._claim
        if was_told_to_stop(error, self._earlier):
            self._release(claim)
        else:
            self._fail(claim, error)
        if self._patience is not None and claim.attempt:
            (outcome,) = await Insisting(self._db, self._patience).send(claim.lease._last_requests[0])
            if not may_pass(outcome):
                claim.lease._last_requests = []

    def _fail(self, claim: Claim, error: BaseException) -> None:
        if claim.attempt:
            fields = {"number": claim.number, "lease": claim.lease.id, "error": described(error)}
            fields["traceback"] = traceback_end(_traceback_of(error))
            claim.lease._last_requests.insert(0, self._queue._request("queue_give_back", **fields))

    def _release(self, claim: Claim) -> None:
        if claim.attempt:
            claim.lease._last_requests = [self._queue._request("queue_release", lease=claim.lease.id)]


def _reply(outcome: Outcome) -> dict[str, Any]:
    if isinstance(outcome, DdbError):
        requests.explain(outcome)
        raise outcome
    return outcome


def described(error: BaseException) -> str:
    """The text that the cluster keeps of `error`."""
    try:
        text = str(error)[:NOTE_LENGTH_MAX]
    except Exception:
        text = ""
    if not isinstance(error, Failure):
        text = f"{type(error).__name__}: {text}".removesuffix(": ")
    return text.encode(errors="backslashreplace").decode()


def _traceback_of(error: BaseException) -> str:
    """The traceback of `error` and its causes, from the program's first frame on."""
    if isinstance(error, Failure):
        return error.traceback
    first = error.__traceback__
    while first is not None and package_of(first.tb_frame) == "ddb":
        first = first.tb_next
    try:
        parts = traceback.format_exception(type(error), error, first)
    except Exception:  # an attribute of the exception has raised
        return ""
    half = NOTE_LENGTH_MAX // 2  # a long message loses its middle, or it would push all frames out
    return "".join(part if len(part) <= NOTE_LENGTH_MAX else f"{part[:half]}…{part[-half:]}" for part in parts).rstrip()
