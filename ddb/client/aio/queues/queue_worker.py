"""The loop of `Queue.work` and of `ddb queue work`. queue_attempt.py has the rule for how each attempt ends.

A worker knows that it wants another item, so it sends a completion and the next take in one round trip.

Invariants:
- No work begins after the worker was told to stop. An item that it has already claimed then loses no attempt.
- No item and no passing trouble of the cluster ends the loop.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Callable
from typing import Final

from ddb.client import guards, job_endings
from ddb.client.aio.queues.queue_attempt import Attempt, described
from ddb.client.aio.queues.queue_claim import Claim
from ddb.client.aio.queues.queue_line import QueueLine
from ddb.client.retrying import may_pass
from ddb.client.runtime import blocks, stop_signals
from ddb.client.runtime.aio import sleep
from ddb.client.runtime.aio_runner import Runner, pass_on
from ddb.client.runtime.runner import CutShort
from ddb.client.transport.timeouts import Until
from ddb.errors import DdbError, Internal, LockLost, SessionExpired
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
BACKOFF_S: Final = 1.0  # for a queue without options, whose first bad item would otherwise keep the worker busy
PAUSE_S: Final = 1.0  # after a trouble of the cluster
WARN_EVERY_S: Final = 60.0  # of the same kind of trouble


class Worker[T]:
    """Calls `function` for each item of `queue`. `new` returns an attempt, and the argument that stands for it. The
    worker stops when `is_stopped` says so, or without that at a signal."""

    def __init__(
        self,
        queue: QueueLine,
        new: Callable[[], tuple[Attempt, T]],
        function: Callable[[T], object],
        is_stopped: Callable[[], bool] | None,
    ) -> None:
        self._queue = queue
        self._new = new
        self._function = function
        self._is_stopped = is_stopped
        self._until = Until(self._must_stop)
        self._signals = 0
        self._runner: Runner | None = None
        self._warned_at: dict[str, float] = {}  # by the code of an error

    async def run(self) -> None:
        """Work until told to stop. Raises the errors that waiting can't cure, such as Forbidden."""
        following, next_task = self._attempt()
        current = following
        with contextlib.nullcontext() if self._is_stopped else stop_signals.listening(self._on_signal, pass_on):
            try:
                while not self._must_stop():
                    # Inside the block of a lost lock, the function's writes would fail one item after the other.
                    guards.require(blocks.holds_of(self._queue.client))
                    if following.claimed is None:
                        await self._take(following)
                    else:
                        current, task = following, next_task
                        following, next_task = self._attempt()
                        await self._work(current, task, following)
            finally:
                for attempt in (current, following):
                    if attempt.claimed is not None:
                        attempt.patience = None
                        await attempt.end(attempt.end_work(None) or CutShort())

    def _attempt(self) -> tuple[Attempt, T]:
        attempt, task = self._new()
        attempt.options = attempt.options or {"backoff": BACKOFF_S if self._queue.backoff_s is None else 0}
        ttl_s = attempt.ttl_s
        attempt.patience = lambda error, waited_s: self._patience(error, ttl_s - waited_s)
        return attempt, task

    async def _take(self, attempt: Attempt) -> None:
        try:
            await attempt.take(self._until)
        except DdbError as error:
            if self._must_stop():
                return
            if not (may_pass(error) or isinstance(error, LockLost | SessionExpired | Internal)):
                raise
            self._warn(error)
            await self._pause()

    async def _work(self, attempt: Attempt, task: T, following: Attempt) -> None:
        claim = attempt.claim
        self._warned_at.clear()
        runner = self._runner = Runner()
        end_at = attempt.begin_work(runner)
        raised = await runner.run(self._function, task, end_at)
        if claim.lease.is_inherited:  # a child that the function has forked must not become a second worker
            raise SystemExit if raised is None else raised
        error = attempt.end_work(raised) or self._judge(raised, runner)
        leaving = runner.cancellation or job_endings.ending_worker(raised, attempt.earlier)
        if leaving is not None:
            attempt.patience = None
        if error is not None:
            self._not_done(claim, error, job_endings.was_told_to_stop(error, attempt.earlier))
        try:
            await attempt.end(error, following if leaving is None and self._wants_another() else None)
        except DdbError as failure:
            _log.warning("Processed %s, but recording its completion has failed. %s", self._name(claim), failure)
            error = failure
        self._ended(claim, error)
        if leaving is not None:
            raise leaving

    def _judge(self, raised: BaseException | None, runner: Runner) -> BaseException | None:
        """Return the error of work that has ended in time, or None if it has succeeded."""
        if not runner.was_interrupted:  # an interrupted function may swallow that and return
            if raised is None or (isinstance(raised, SystemExit) and job_endings.Ending().result_of(raised) == "ok"):
                return None
            # A signal may also have reached the function's subprocesses, which then fail in their own ways. A worker
            # with a `stop` event sees no signals, so it has only the return code to go by.
            if not (self._signals or (job_endings.is_of_stopped_process(raised) and self._must_stop())):
                return raised
        cut_short = CutShort()
        cut_short.__cause__ = raised if isinstance(raised, Exception) else None
        return cut_short

    # --- stopping and waiting

    def _must_stop(self) -> bool:
        return self._is_stopped() if self._is_stopped else self._signals > 0

    def _wants_another(self) -> bool:
        return not self._must_stop()

    def _on_signal(self) -> None:
        self._signals += 1
        if self._signals > 1:
            stop_signals.restore()
            if self._runner is not None:
                self._runner.interrupt_from_handler()

    def _patience(self, error: DdbError, claim_left_s: float) -> float:
        """A lease does not age while the whole cluster is down, so a claim may outlast any outage."""
        if not self._must_stop():
            self._warn(error)
            return math.inf
        return 0.0 if self._signals > 1 else claim_left_s

    async def _pause(self) -> None:
        end_at = now() + PAUSE_S
        while now() < end_at and (wait_s := self._until.wait_s):
            await sleep(wait_s)

    # --- what the worker says

    def _name(self, claim: Claim) -> str:
        return f"item {claim.number} in queue {self._queue.name!r}"

    def _warn(self, error: DdbError) -> None:
        if now() >= self._warned_at.get(error.code, -math.inf) + WARN_EVERY_S:
            self._warned_at[error.code] = now()
            _log.warning("%s The worker goes on retrying.", error.message)

    def _not_done(self, claim: Claim, error: BaseException, is_cut_short: bool) -> None:
        """Say why the work has not succeeded, before the cluster is told."""
        if is_cut_short:
            message = "The worker is stopping and %s is not completed. This attempt will not be counted."
            _log.warning(message, self._name(claim), exc_info=error.__cause__)
        else:
            message = "Attempt %d failed for %s: %s"
            _log.error(message, claim.attempt, self._name(claim), described(error), exc_info=error)

    def _ended(self, claim: Claim, error: BaseException | None) -> None:
        """Note the end of an attempt, after the cluster was told. The shell worker counts and prints it."""
