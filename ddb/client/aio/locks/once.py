"""A job that runs once in each period, however many programs ask for it. docs/jobs.md shows how to use it.

A job has a lock, and a record of its runs. periods.py says what the record holds, and when a run is due. A caller
learns the leader's time and reads the record. If a run is due, it takes the lock, records the start, calls the job,
records the end, and releases the lock.

Invariants:
- Only the leader's clock tells the time of day. A caller's own clock only measures how much time has passed.
- The moment at which a caller asked decides whether it may run the job, however long it has waited since.
- A job begins only after its start is recorded, and only the holder of the lock can record a start.
- A caller gives up because of the record, never because the lock is taken. The holder may yet die before it starts.
- The holder releases the lock only after it has recorded the end, even if an outage delays both.
- Each change of the record is conditional on the revision that was read, and has no further effect if it is repeated.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import traceback
from collections.abc import Awaitable, Callable
from typing import Any, Final, NamedTuple

from ddb.client import guards, periods, requests, results
from ddb.client.aio.core import Core
from ddb.client.aio.late_releases import Recording
from ddb.client.aio.leases import Lease
from ddb.client.aio.locks.locks import Lock
from ddb.client.aio.recipe import OUTAGE_PAUSE_S, OUTAGE_S, Recipe
from ddb.client.aio.recipe_support import RecipeSupport
from ddb.client.job_endings import Ending
from ddb.client.periods import Record, Run
from ddb.client.recipe_keys import ASKED, RECORD, line_of, whoami
from ddb.client.requests import Condition
from ddb.client.results import TxnResult
from ddb.client.retrying import is_transient, may_pass
from ddb.client.runtime.aio import check_callback, run_job, sleep
from ddb.client.runtime.blocks import holds_of
from ddb.client.transport.timeouts import Deadline, seconds
from ddb.errors import BadRequest, Compacted, DdbError, LockLost
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
CLOCK_TRIES: Final = 5  # a busy cluster may drop a write from its history before the caller has read its time
ERROR_CHARACTERS_MAX: Final = 200
UNRECORDED: Final = (
    "the result of job %r may be missing from its run history; %sthe run may count as died and be retried: %s"
)


class JobLock(Lock):
    """The lock of a job. Its keys are next to the job's record, so that one scan reads both."""

    kind = "once"
    unrecorded: Recording | None = None  # stores the result of the run, if an outage has prevented that

    async def _end(self, lease: Lease) -> None:
        if self.unrecorded is None:
            await super()._end(lease)
        else:
            lease._detach()  # or the client's `close` would revoke it first
            lease._release_later([], self.unrecorded)


class State(NamedTuple):
    """The keys of a job at the revision `rev`. `token` is that of the lock's holder, or None if the lock is free. The
    condition `unchanged` holds until somebody writes the record."""

    record: Record | None
    token: int | None
    rev: int
    unchanged: Condition


async def read_state(db: Core, prefix: str, timeout_s: float | None = None) -> State:
    """Read the record and the lock of the job whose keys have `prefix`."""
    items, rev = await RecipeSupport(db).read(prefix, timeout_s)
    token = next((item.created for item in line_of(items, prefix)), None)
    for item in items:
        if item.key == prefix + RECORD:
            return State(periods.record_of(item.key, item.value), token, rev, {"key": item.key, "rev": item.rev})
    return State(None, token, rev, {"key": prefix + RECORD, "exists": False})


async def read_time(db: Core) -> float:
    """Return the cluster's time without a write, for a program that only looks at a job. It is the leader's time if the
    client can reach the leader, and else that of another node."""
    support = RecipeSupport(db)
    if (leader := support.cluster.leader) in db.servers:
        with contextlib.suppress(DdbError):
            return float((await db.ping(at=leader, timeout_s=support.brief_s))["time"])
    return float((await db.ping())["time"])


class Once(Recipe):
    """One call of `Client.once`. With `force`, it runs the job as soon as the lock is free, outside the schedule."""

    kind = JobLock.kind
    _keeps_trying = "the client keeps trying, but if it is closed first, "

    def __init__(
        self,
        db: Core,
        name: str,
        every_s: float,
        retry: bool,
        ttl_s: float,
        on_lost: Callable[[], object] | None,
        overdue_s: float | None = None,
        force: bool = False,
    ) -> None:
        super().__init__(db, name)
        if seconds(ttl_s, "ttl_s") <= 0:  # say so now, and not only in the call that is due
            raise BadRequest("`ttl_s` must be greater than 0.")
        self.lock = JobLock(db, name, ttl_s=ttl_s, on_lost=on_lost)
        self._every_s = periods.period(every_s)
        self._overdue_s = None if overdue_s is None else periods.period(overdue_s, "overdue_s")
        self._retry = retry
        self._force = force
        self._leader_ahead_s = 0.0  # add this to `now()` to get the leader's time
        self._asked_at = 0.0  # by the leader's clock

    async def run(self, job: Callable[[], object]) -> bool:
        """Call `job` if it is this caller's turn. Returns whether it was."""
        check_callback("The job", job, 0)
        if not self._wants_to_run(record := await self._ask()):
            await self._record_turned_away(record)
            return False
        has_warned = False
        while True:
            state = await read_state(self._db, self.prefix)
            if not self._wants_to_run(state.record):
                return False
            if periods.is_running(state.record, state.token) and self._is_skipped(state.record):
                await self._record_turned_away(state.record)
                return False  # the run of an earlier period is still under way
            if state.token is not None:
                # The holder is about to start the job, or has just ended it. Or this caller waits for the end of a run.
                has_warned = has_warned or self.lock._check_deadlock([state.token], is_endless=True)
                await self._until(lambda event: event.key != self.prefix + ASKED, state.rev, Deadline(None))
            elif await self.lock.acquire(wait_s=0):
                try:
                    return await self._run_with_lock(lambda: run_job(job))
                finally:
                    await self.lock._release(self.lock._holder())

    def _is_due(self, record: Record | None) -> bool:
        return self._force or periods.is_due(record, self._every_s, self._asked_at)

    def _is_skipped(self, record: Record | None) -> bool:
        return not self._force and periods.is_skipped(record, self._every_s, self._asked_at)

    def _wants_to_run(self, record: Record | None) -> bool:
        """Whether this caller would start the job now, if it had the lock."""
        return self._is_due(record) or (self._retry and periods.is_unfinished(record, self._every_s, self._asked_at))

    async def _record_turned_away(self, record: Record | None) -> None:
        """Note the time of this call, unless it is just another host's call for the same run. The note decides
        nothing, so there is one brief attempt, which may fail."""
        if record is None or not periods.is_separate(record, self._asked_at):
            return
        with contextlib.suppress(DdbError):
            state = await read_state(self._db, self.prefix, self._support.brief_s)
            if state.record is not None:
                put = requests.put(self.prefix + RECORD, {**state.record, "turned_away_at": self._asked_at})
                await self._txn([state.unchanged], [put], self._support.brief_s)

    # ------------------------------------------------------- the leader's time

    async def _ask(self) -> Record | None:
        """Find out when this call began by the leader's clock, and return the job's record."""
        began_at = now()
        key = self.prefix + RECORD
        found, now_at = await self._get_with_time(key)
        self._asked_at = round(began_at + self._leader_ahead_s, 3)
        if not found["found"]:
            return None
        record = periods.record_of(key, found["value"])
        if self._force:
            return record
        adjusted = periods.with_overdue(periods.adjusted(record, self._every_s, now_at), self._overdue_s)
        if adjusted != record:
            # If another program has changed the record meanwhile, this does nothing, and the next call tries again.
            await self._txn([{"key": key, "rev": found["rev"]}], [requests.put(key, adjusted)])
        return adjusted

    async def _get_with_time(self, key: str) -> tuple[dict[str, Any], float]:
        """Return the reply to a get of `key`, and the leader's time at that get.

        A ping would tell the time of whichever node answers. But the leader stamps each write, and the history shows
        that stamp at every node. So the get shares a transaction with a write.
        """
        asked = self.prefix + ASKED
        for _ in range(CLOCK_TRIES):
            done = await self._txn([], [requests.put(asked, whoami()), requests.get(key)])
            answered_at = now()
            try:
                page = await self._db.history(key=asked, from_rev=done.rev, to_rev=done.rev)
            except Compacted:
                continue
            for change in page.changes:
                self._leader_ahead_s = change.at_ms / 1000 - answered_at
                return done.results[1], change.at_ms / 1000
        raise Compacted(
            "Could not read a write's timestamp because history is compacted too quickly. Configure the nodes to "
            "retain more history."
        )

    # ------------------------------------------------------------------ a run

    async def _run_with_lock(self, work: Callable[[], Awaitable[object]]) -> bool:
        """Record the start, call `work`, and record the end. Returns False if another caller has been quicker."""
        guards.require(holds_of(self._db))  # inside a lost lock, the job would use up its period, and then fail
        started_at = round(now() + self._leader_ahead_s, 3)
        run = Run(
            host=whoami(), token=self.lock.token, started_at=started_at, duration_s=None, result="running", error=None
        )
        if self._force:
            run["forced"] = True
        if not await self._outlasting(lambda: self._record_start(run)):
            return False
        began_at, ending = now(), Ending()
        success: SystemExit | None = None
        try:
            self._check_lock("before the job began")
            try:
                self.lock._begin_block()
                with ending.noting_signals():
                    await work()
            except SystemExit as error:
                if ending.owner.is_inherited or ending.result_of(error) != "ok":
                    raise
                success = error
            finally:
                self.lock._end_block(sys.exception())
            self._check_lock("while the job ran; another process may also have run the job")
            run["result"] = "ok"
        except BaseException as error:
            run["result"] = "lost" if self.lock.lost else ending.result_of(error)
            # Python keeps undecodable bytes in a message as lone surrogates, which JSON can't carry.
            run["error"] = self._describe(error).encode(errors="backslashreplace").decode()[:ERROR_CHARACTERS_MAX]
            raise
        finally:
            run["duration_s"] = round(now() - began_at, 3)
            if not ending.owner.is_inherited:  # a child that the job has forked also passes here when it exits
                await self._end_run(run)
        if run["result"] == "lost":
            raise LockLost(f"The lock for job {self.name!r} was deleted while the job ran.")
        if success is not None:
            raise success
        return True

    def _check_lock(self, when: str) -> None:
        if self.lock.lost:
            raise LockLost(f"The lock for job {self.name!r} was lost {when}.")

    def _describe(self, error: BaseException) -> str:
        """Return what the record says about a job that has raised `error`."""
        return "".join(traceback.format_exception_only(error)).strip()

    async def _record_start(self, run: Run) -> bool:
        """Add `run` to the record, if this caller still wants to run. Returns whether the record has it."""
        while True:
            state = await read_state(self._db, self.prefix)
            if periods.place_of(state.record, run) is not None:
                return True  # an earlier attempt was applied, and only its reply was lost
            if not self._wants_to_run(state.record):
                return False
            if state.token != run["token"]:
                raise LockLost(f"The lock for job {self.name!r} was lost before the job began.")
            record = periods.started(state.record, self._every_s, self._asked_at, run)
            if self._overdue_s is not None:
                record = periods.with_overdue(record, self._overdue_s)
            if await self._txn([state.unchanged, self.lock.guard], [requests.put(self.prefix + RECORD, record)]):
                return True

    async def _end_run(self, run: Run) -> None:
        """Record the end of `run`. A failure is only logged, because the caller must learn what the job has done."""
        is_recorded = False
        try:
            if run["result"] != "interrupted":  # a program that is told to end should not wait through an outage
                with contextlib.suppress(DdbError):
                    await self._outlasting(lambda: self._record_end(run))
                    is_recorded = True
        finally:
            # Try briefly even after an interrupt. Without its result, a job that is done would get another attempt.
            try:
                if not is_recorded:
                    await self._record_end(run, self._support.brief_s)
            except DdbError as error:
                if may_pass(error):
                    self.lock.unrecorded = lambda timeout_s: self._record_end(run, timeout_s)
                _log.warning(UNRECORDED, self.name, self._keeps_trying if may_pass(error) else "", error.message)

    async def _record_end(self, run: Run, timeout_s: float | None = None) -> None:
        """Put the result of `run` into the record. That needs no lock, because it changes no other run."""
        while True:
            state = await read_state(self._db, self.prefix, timeout_s)
            if run["result"] == "ok" and state.token != run["token"] and not (self.lock.lost or self.lock.unrecorded):
                run["result"] = "lost"  # somebody has removed the lock since its last renewal
            if state.record is None or (record := periods.ended(state.record, run)) == state.record:
                return
            if await self._txn([state.unchanged], [requests.put(self.prefix + RECORD, record)], timeout_s):
                return

    # --------------------------------------------------------------- requests

    async def _txn(self, if_: list[Condition], then: list[dict[str, Any]], timeout_s: float | None = None) -> TxnResult:
        """Send a transaction that is safe to repeat. It bypasses any session, which would repeat an old reply."""
        request = requests.txn(if_, then, ())
        reply = await self._support.call_outside_sessions(request, timeout_s)
        return results.read(request, results.txn_result, reply)

    async def _outlasting[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Call `step`, and call it again while the cluster does not answer: for OUTAGE_S, or for as long as the lock
        may last if that is longer."""
        end_at = now() + max(OUTAGE_S, self.lock.ttl_s)
        while True:
            try:
                return await step()
            except DdbError as error:
                if not is_transient(error) or now() >= end_at:
                    raise
            await sleep(OUTAGE_PAUSE_S)
