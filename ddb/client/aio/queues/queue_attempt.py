"""One attempt at an item of a queue, from its claim to its end. The block of `take` and the workers all use it.

| the work                                        | the item                          | request           |
|-------------------------------------------------|-----------------------------------|-------------------|
| succeeds                                        | is completed                      | `queue_complete`  |
| raises, is cancelled, or runs out of time       | has used an attempt               | `queue_give_back` |
| changes a value after its `put`; `FinalFailure` | fails without a retry             | `txn`             |
| is cut short because its worker is told to stop | waits again, and loses no attempt | `queue_release`   |

Invariants:
- Work never begins with a claim that is known to be lost.
- A lease passes to the next attempt only after a completion. So the guard of a failed attempt never holds again.
"""

from __future__ import annotations

import functools
import logging
import math
import sys
import traceback
from typing import Any, Final

from ddb.client import deferred, guards, requests, results
from ddb.client.aio.queues.insisting import Insisting, Patience
from ddb.client.aio.queues.queue_claim import Claim, ClaimLease
from ddb.client.aio.queues.queue_hang import Hang
from ddb.client.aio.queues.queue_line import QueueLine
from ddb.client.aio.queues.time_limit import TimeLimit
from ddb.client.aio.recipe import putting
from ddb.client.job_endings import Failure, FinalFailure, OutOfTime, package_of, was_told_to_stop
from ddb.client.recipe_keys import whoami
from ddb.client.results import Item
from ddb.client.retrying import may_pass
from ddb.client.runtime import blocks
from ddb.client.runtime.aio import Background, this_task
from ddb.client.runtime.aio_runner import Runner
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import Deadline
from ddb.errors import BadRequest, DdbError, LockLost, SessionExpired
from ddb.protocol.commands import NOTE_LENGTH_MAX, traceback_end
from ddb.protocol.queue_keys import DEAD, INFO

_log = logging.getLogger("ddb.client")
FINISH_WRITES: Final = 2  # the transaction that completes an item needs at most this many operations for that
KEEPS_CLAIM: Final = (
    "Item %d in queue %r is stuck again, and its handler can't be interrupted. The item is not handed out again "
    "until the handler returns or this process is killed. %s"
)


class Attempt:
    """The steps of an attempt, in this order: `take`, `begin_work`, `end_work` and `end`. A `Task` wraps this class."""

    def __init__(self, queue: QueueLine, wait_s: float | None, ttl_s: float) -> None:
        self.wait_s = wait_s
        self.ttl_s = ttl_s
        self.options = queue.options  # of the take
        self.patience: Patience | None = None  # a worker's, with which all requests wait through an outage
        self.claimed: Claim | None = None
        self.writes = deferred.Writes(FINISH_WRITES)  # to apply with the completion
        self._holds: blocks.Holds = {}  # under which they were buffered
        self.earlier: BaseException | None = None  # the program was handling it before the work began
        self._queue = queue
        self._db = queue.client
        self._support = queue.support
        self._limit: TimeLimit | None = None
        self._failed_claim: Claim | None = None  # kept only so that no other worker gets the item
        self._completion: dict[str, Any] | None = None  # the request, once the work has succeeded
        self._is_refused = False  # whether the completion has failed because a lock around the attempt was lost
        self._fencing: Background | None = None  # disables the guard of that claim

    @property
    def is_lost(self) -> bool:
        """Whether the attempt may be unable to complete its item."""
        return self.claim.lease.lost or self.claimed is self._failed_claim

    @property
    def claim(self) -> Claim:
        """The claim. Raises BadRequest before `take` and after `end`."""
        if self.claimed is None:
            raise BadRequest("A task can be used only inside its `async with` block or worker function.")
        return self.claimed

    # --- the claim

    async def take(self, deadline: Deadline) -> None:
        """Claim the first free item. Raises NotInTime at the `deadline`."""

        async def claim(lease: ClaimLease) -> None:
            await self._queue.first(lambda: self._take_first(lease), deadline, self.wait_s)

        await self._queue.with_lease(self.ttl_s, deadline, claim)

    async def _take_first(self, lease: ClaimLease) -> bool:
        """Claim the first free item, and return whether there was one. Raises LockLost if the lease may have ended."""

        def patience(error: DdbError, waited_s: float) -> float:
            return 0.0 if error.definite or self.patience is None else self.patience(error, waited_s)

        self._check(lease)
        take = self.build_take(lease)
        (outcome,) = await Insisting(self._db, patience).send(take)
        with putting(self._queue.prefix):
            return self.read_take(lease, take, _reply(outcome))

    def build_take(self, lease: ClaimLease) -> dict[str, Any]:
        """Build a take. Until the work begins, the end of `lease` costs the item no attempt."""
        if self.options:
            lease.last_requests = [self._queue.request("queue_release", lease=lease.id)]
        return self._queue.request("queue_take", lease=lease.id, worker=whoami(), **self.options)

    def read_take(self, lease: ClaimLease, take: dict[str, Any], reply: dict[str, Any]) -> bool:
        """Hold the claim that the `reply` to `take` grants. Returns False if no item was free."""

        def read(reply: dict[str, Any]) -> tuple[Item, int, int] | None:
            item = self._queue.item(reply)
            return None if item is None else (item, reply["rev"], reply["attempt"])

        taken = results.read(take, read, reply)
        if taken is None:
            lease.last_requests = []
        else:
            self._hold(lease, *taken)
        return taken is not None

    def _hold(self, lease: ClaimLease, item: Item, token: int, attempt: int) -> None:
        self._check(lease)
        claim = Claim(item, self._queue.claim_key(item), lease, token, attempt)
        lease.hold(claim, self._queue.name, outlasts_outages=self.patience is not None)
        self.claimed = claim

    def _check(self, lease: ClaimLease) -> None:
        if lease.lost:
            raise LockLost(
                f"The lease expired while claiming an item from queue {self._queue.name!r}. Allow more `ttl_s`."
            )

    # --- the work

    def begin_work(self, runner: Runner | None = None) -> float:
        """Note that the work begins, in `runner` or else in the caller. Returns the moment of its time limit."""
        claim = self.claim
        claim.lease.last_requests = []
        self.earlier = sys.exception()
        if limit_s := self._queue.time_limit_s:
            while_hung = functools.partial(self._while_hung, claim)
            self._limit = TimeLimit(limit_s, runner or Runner(), self._support.starter, while_hung)
        return math.inf if self._limit is None else self._limit.end_at

    def write(self, operation: dict[str, Any]) -> None:
        """Buffer a put or delete until the completion."""
        self.writes.add(operation)
        self._holds |= blocks.holds_of(self._db)

    async def _while_hung(self, claim: Claim, error: OutOfTime, background: Background) -> None:
        def patience(error: DdbError, waited_s: float) -> float:
            return math.inf if self.claimed is claim else 0.0

        hang = Hang(self._queue, claim)
        keeps_claim = await hang.keeps_claim()
        await background.sleep(0)  # this raises if the work has ended meanwhile
        if keeps_claim:
            self._fencing = Background(lambda _: hang.fence(patience), "ddb-fence")
            await self._fencing.wait(self._db.timeout_s)
            self._failed_claim = claim
            _log.error(KEEPS_CLAIM, claim.number, self._queue.name, error)
        else:
            _log.warning("Releasing the claim on item %d in queue %r. %s", claim.number, self._queue.name, error)
            self._fail(claim, error)
            claim.lease.revoke_in_background()
        await hang.advertise(described(error), background)

    def takes_back(self, error: BaseException | None) -> bool:
        """Take back the time limit's interrupts of a block. Returns whether only they have caused its `error`."""
        return self._limit is not None and self._limit.runner.takes_back(error)

    def end_work(self, raised: BaseException | None) -> OutOfTime | None:
        """Note that the work has ended. Returns an error if that was too late."""
        limit, self._limit = self._limit, None
        return None if limit is None else limit.end(raised)

    # --- the end

    async def end(self, error: BaseException | None, following: Attempt | None = None) -> None:
        """End the attempt as the table says for the work's `error`. A completion also tries to claim an item for the
        `following` attempt. Raises a DdbError if the completion fails."""
        claim = self.claim
        lease = claim.lease
        is_reusable = False
        try:
            lease.expect_deletion()
            if error is None:
                is_reusable = await self._complete(following)
            else:
                await self._report(error)
        except BaseException as failure:
            if error is None:
                self._not_completed(claim, failure)
            raise
        finally:
            if following is not None and following.claimed is not None:
                self.claimed = None
            else:
                await self._end_lease(claim, is_reusable)

    async def _end_lease(self, claim: Claim, is_reusable: bool) -> None:
        lease = claim.lease
        lease.stop_renewing()
        # Only a lease with a claim blocks an item. Its revocation must go on even if this task is interrupted.
        ending = None if is_reusable else lease.revoke_in_background()
        self.writes, self._holds = deferred.Writes(FINISH_WRITES), {}
        self.claimed = None
        if ending is not None:
            await ending.wait()
        else:
            await self._support.reuse_or_end(lease)

    async def _complete(self, following: Attempt | None) -> bool:
        """Complete the item. Returns False if the lease may now have a claim that nobody holds."""
        claim, queue, writes = self.claim, self._queue, self.writes.operations
        lease = claim.lease
        if lease.is_inherited:
            raise LockLost("This item was claimed by the parent process; a forked child can't complete it.")
        patience = self.patience or (lambda _, waited_s: self.ttl_s - waited_s)
        holds = blocks.holds_of(self._db)
        try:
            self.writes.originals.check()
            guards.require_open(self._holds, holds)
        except BadRequest as error:  # a retry would repeat the work, and meet the same bug
            await self._set_aside(error, patience)
            raise
        completion = queue.completion(claim.number, lease.id, writes)
        completion = guards.guarded(completion, holds) if writes else completion
        take = [following.build_take(lease)] if following is not None and not lease.lost else []
        self._completion = completion
        with blocks.writing(holds, this_task()):
            outcome, *taken = await Insisting(self._db, patience).send(completion, *take)
        queue.check_claim(outcome)
        outcome = guards.unguarded(completion, _reply(outcome))
        self._is_refused = isinstance(outcome, LockLost)
        _reply(outcome)
        if following is None or not taken:
            lease.last_requests = []
        # The take gets the same item if it overtakes the completion, and somebody has deleted the first claim.
        elif isinstance(taken[0], DdbError) or lease.lost or taken[0].get("number") == claim.number:
            self._release(claim)
        else:
            queue.remember(was_empty=not following.read_take(lease, take[0], taken[0]))
        return not lease.last_requests

    async def _set_aside(self, error: Exception, patience: Patience) -> None:
        """Move the item to the failed ones, whatever attempts it has left. No command does that, so this makes the same
        writes as the state machine. If they are refused, the attempt fails like any other."""
        claim, prefix = self.claim, self._queue.prefix
        key, dead = claim.item.key, prefix + DEAD + claim.place
        # Read the value again, because the work may have changed its own copy.
        (item,) = await Insisting(self._db, patience).send({"op": "get", "key": key})
        if isinstance(item, DdbError) or not item["found"] or item["rev"] > claim.token:
            return
        unchanged = {key: item["rev"], claim.key: claim.token, dead: 0}
        info = {"attempts": claim.attempt, "error": described(error)}
        writes = [
            {"op": "delete", "key": key},
            {"op": "put", "key": dead, "value": item["value"]},
            {"op": "put", "key": prefix + INFO + claim.place, "value": info},
            {"op": "delete", "key": claim.key},
        ]
        conditions = [{"key": one, "rev": rev} for one, rev in unchanged.items()]
        await Insisting(self._db, patience).send({"op": "txn", "if": conditions, "then": writes})

    def _not_completed(self, claim: Claim, error: BaseException) -> None:
        """The work has succeeded, but its completion has raised `error`."""
        is_passing = may_pass(error) or isinstance(error, SessionExpired)
        if is_passing or self._is_refused or was_told_to_stop(error, self.earlier):
            self._release(claim)  # the item is not to blame
            # A block raises the error, so its program may undo the work and expect the item again. A worker doesn't.
            if self.patience is not None and self._completion is not None:
                claim.lease.last_requests.insert(0, self._completion)
        elif not isinstance(error, LockLost):
            self._fail(claim, error)
        elif claim.lease.last_requests:
            # Only the following take must be released, and that may have got the same item. This claim still exists if
            # somebody has overwritten its item.
            claim.lease.last_requests.insert(0, requests.delete(claim.key, {"rev": claim.token}))

    async def _report(self, error: BaseException) -> None:
        """Tell the cluster why the item is not completed. A block does that with the revocation of its lease."""
        claim = self.claim
        if isinstance(error, FinalFailure) and self.patience is not None:
            await self._set_aside(error, self.patience)
        if was_told_to_stop(error, self.earlier):
            self._release(claim)
        else:
            self._fail(claim, error)
        if self._fencing is not None:  # between its two writes, the cluster would not record the failure
            await self._fencing.wait(self._db.timeout_s)
        if self.patience is not None and claim.lease.last_requests:
            (outcome,) = await Insisting(self._db, self.patience).send(claim.lease.last_requests[0])
            if not may_pass(outcome):
                claim.lease.last_requests = []

    def _fail(self, claim: Claim, error: BaseException) -> None:
        fields = {"number": claim.number, "lease": claim.lease.id, "error": described(error)}
        fields["traceback"] = traceback_end(_traceback_of(error))
        claim.lease.last_requests.insert(0, self._queue.request("queue_give_back", **fields))

    def _release(self, claim: Claim) -> None:
        claim.lease.last_requests = [self._queue.request("queue_release", lease=claim.lease.id)]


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
