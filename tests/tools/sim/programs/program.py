"""A simulated program. It repeats the step of its workload, and treats its client as careless programs do: it cancels a
step at any `await`, and closes the client right after an error.

`Program.expecting` surrounds each call, and holds it to the promises about time.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
from typing import TYPE_CHECKING, Any

from ddb import aio
from ddb.client.transport.timeouts import READ_ATTEMPT_S
from ddb.tools.sim.invariants import Violation
from tests.tools.sim.programs.faults import Conditions, Trouble

if TYPE_CHECKING:
    from tests.tools.sim.programs.run import Run

IN_TIME = "a call ends by its timeout (docs/client.md)"
SUCCEEDS = "a call succeeds if a majority served and there was time (docs/client.md)"
CAUSE = "a call that fails for want of a majority says so (docs/client.md)"
KEPT = "a lease is lost only if the cluster could not be reached for long (docs/client.md)"
CANCELLED = "a cancelled call raises CancelledError (docs/client.md)"
WAITS = "a call waits for other programs as long as `wait_s` says (docs/recipes.md)"
SLACK_S = 0.02  # for the turns of the event loop
FAILOVER_S = 3.2  # with `fail_fast`, calls wait through a shorter fault
NOTICE_S = 2.0  # and work again this soon after a longer one
UNUSED_S = 1.0  # of its timeout, which a failing call may leave: a last pause, and the time for an answer


class Program:
    """The program on the host `name`. `db` is its present client."""

    def __init__(self, run: Run, name: str, rng: random.Random) -> None:
        self.run = run
        self.name = name
        self.rng = rng
        self.exactly_once = rng.random() < 0.6
        self.timeout_s = rng.choice(run.scenario.timeouts_s)
        self._discover = rng.random() < run.scenario.discovering
        nodes = run.sim.cluster.nodes if self._discover else run.sim.followers
        self._nodes = rng.sample(nodes, len(nodes))
        self.db = self.connect()
        self._cancelled_at = -1.0  # of the last call that was cancelled
        self._served: aio.Client | None = None  # the last client that has completed a call

    def __repr__(self) -> str:
        return f"{self.name} (exactly_once={self.exactly_once}, timeout_s={self.timeout_s}, discover={self._discover})"

    def connect(self, **changed: bool) -> aio.Client:
        options = {"timeout_s": self.timeout_s, "exactly_once": self.exactly_once, "discover": self._discover}
        return self.run.sim.connect(*self._nodes, **{**options, "fail_fast": self.run.fail_fast, **changed})

    def require(self, holds: object, invariant: str, evidence: object) -> None:
        if not holds:
            self.run.fail(Violation(invariant, self.name, str(evidence)))

    async def repeat(self, step: Callable[[Program], Awaitable[None]], until_at: float) -> None:
        """Do one `step` after the other. The client stays open at the end, so that it can finish what it has left."""
        run, rng = self.run, self.rng
        while run.sim.now < until_at:
            is_cancelled = run.scenario.cancels and rng.random() < 0.3
            cancel_at = int(rng.expovariate(1 / rng.choice([1, 8]))) if is_cancelled else None
            run.faults.before_step(self.name)
            task = asyncio.create_task(self._step(step(self), cancel_at))
            await asyncio.wait([task])
            has_failed = task.cancelled() or not task.result()
            self.require(task.cancelled() or not task.cancelling(), CANCELLED, "the step went on")
            if run.scenario.closes and has_failed and rng.random() < 0.5:
                await self.db.close()
                run.note(self.name, "has closed its client")
                self.db = self.connect()
            elif not has_failed or rng.random() < 0.3:
                await asyncio.sleep(rng.choice(run.workload.pauses_s))

    async def _step(self, work: Coroutine[Any, Any, None], cancel_at: int | None) -> bool:
        """Do `work`, and return whether no call failed."""
        try:
            await (work if cancel_at is None else self._cancelling(work, cancel_at))
        except aio.DdbError:
            return False
        return True

    @types.coroutine
    def _cancelling(self, work: Coroutine[Any, Any, None], number: int) -> Generator[Any]:
        """Await `work`, and cancel it in its wait with this `number`: at once, a little later, or as the wait ends."""
        error = None
        for count in itertools.count():
            try:
                awaited = work.send(None) if error is None else work.throw(error)
            except StopIteration:
                return
            if count == number:
                self._cancel(awaited)
            try:
                error = None
                yield awaited
            except BaseException as thrown:
                error = thrown

    def _cancel(self, awaited: asyncio.Future[Any] | None) -> None:
        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        if awaited is not None and self.rng.random() < 0.3:
            awaited.add_done_callback(lambda _: task.cancel())
        else:
            loop.call_later(self.rng.choice([0.0, 0.001, 0.001, self.rng.random() * 0.3]), task.cancel)

    @contextlib.contextmanager
    def expecting(
        self, what: str, *, retried: bool = True, limited: bool = False, size: int = 0, requests: int = 1
    ) -> Iterator[None]:
        """Surrounds a call. It is `limited` if one `timeout_s` covers all of its `requests`, which have `size` bytes.
        A call that is not `retried` may also fail because a connection broke."""
        run = self.run
        began_at = run.sim.now
        run.note(self.name, f"begins {what}")
        try:
            yield
        except (aio.Conflict, aio.NotInTime, aio.LockLost) as error:  # the workload judges those
            run.note(self.name, f"{what}: {error!r}")
            raise
        except aio.DdbError as error:
            run.note(self.name, f"{what}: {error!r}")
            needed_s = run.conditions.request_s(size) + (requests - 1) * run.conditions.request_s()
            took_s = run.sim.now - began_at
            # A client that was idle when a node went silent must still wait for that node once, however late it calls.
            # In a call of several requests, that may happen to the last one.
            asked_at = (began_at, max(began_at, run.sim.now - self.timeout_s))
            leave_s = READ_ATTEMPT_S if any(map(self._met_a_silent_node, asked_at)) else 0.0
            had_no_time = leave_s + needed_s > self.timeout_s or self.was_unserved(needed_s)
            is_excused = had_no_time and took_s >= self.timeout_s - UNUSED_S - 2 * run.conditions.round_trip_s
            is_excused &= not (limited and requests == 1 and size < 1000 and self._had_only_a_failover(began_at))
            # The next write waits until a cancelled one can't begin any more, and a fault makes that take long.
            is_excused |= (
                self._cancelled_at >= began_at - SLACK_S
                and self.was_unserved(took_s)
                and took_s > self.timeout_s - UNUSED_S
            )
            if run.fail_fast and (took_s < self.timeout_s or not limited):
                is_excused |= self.had_an_outage()
            if not retried and not error.definite:
                is_excused |= any(trouble.over_at > began_at for trouble in self._troubles)
            self.require(is_excused, SUCCEEDS, f"{what} raised {error!r} after {took_s:.2f} s")
            self.require(not ("resend" in error.fields and self._had_no_majority(began_at)), CAUSE, repr(error))
            raise
        except asyncio.CancelledError:
            run.note(self.name, f"{what} is cancelled")
            self._cancelled_at = run.sim.now
            raise
        else:
            run.note(self.name, f"{what} is done")
            run.done += 1
            self._served = self.db
        finally:
            if limited and not self.was_paused(began_at):
                took_s = run.sim.now - began_at
                self.require(took_s <= self.timeout_s + SLACK_S, IN_TIME, f"{what} took {took_s:.2f} s")

    @contextlib.contextmanager
    def waiting(self, wait_s: float | None) -> Iterator[None]:
        """Surrounds a call that raises NotInTime when its `wait_s` is over."""
        began_at = self.run.sim.now
        try:
            yield
        except aio.NotInTime:
            self.explain_giving_up(wait_s, began_at)
            raise

    def explain_giving_up(self, wait_s: float | None, began_at: float) -> None:
        """A call has stopped waiting for others. That may come late by a few requests, and by leases that it lost."""
        took_s = self.run.sim.now - began_at
        late_s = self.timeout_s + 4 * self.run.conditions.request_s()
        is_right = wait_s is not None and wait_s <= took_s + SLACK_S
        is_right = is_right and (took_s < wait_s + late_s or self.was_unserved(took_s))
        self.require(is_right, WAITS, f"it gave up after {took_s:.2f} s of {wait_s}")

    def was_undisturbed(self, since_at: float) -> bool:
        """Whether no fault has come near this program since then."""
        return all(trouble.over_at < since_at for trouble in self._troubles)

    def explain_loss(self, ttl_s: float) -> None:
        """A lease has been lost. Its keep-alives had two thirds of `ttl_s`, so something must have been in their way."""
        now = self.run.sim.now
        unserved_s = sum(one.served_at - one.began_at for one in self._troubles if one.served_at > now - 2 * ttl_s)
        spare_s = 2 / 3 * ttl_s - unserved_s - self.run.conditions.request_s()
        self.require(spare_s < 0, KEPT, f"a lease of {ttl_s} s was lost with {spare_s:.2f} s to spare")

    def was_unserved(self, within_s: float) -> bool:
        """Whether a fault may have kept the cluster from serving this program during the last `within_s`."""
        return any(trouble.served_at > self.run.sim.now - within_s for trouble in self._troubles)

    def had_an_outage(self) -> bool:
        """Whether faults have lately kept this program from being served for so long that its calls may fail fast."""
        since_at = self.run.sim.now - NOTICE_S - FAILOVER_S - 4 * self.run.conditions.round_trip_s
        lately = [one for one in self._troubles if one.served_at > since_at]
        return sum(one.served_at - one.began_at for one in lately) > FAILOVER_S

    def _met_a_silent_node(self, at: float) -> bool:
        """Whether a node gave this program no answer at that moment, without closing its connections."""
        silent = ("pause", "power", "drop packets")
        return any(one.kind in silent and one.began_at <= at < one.ends_at for one in self._troubles)

    def _had_only_a_failover(self, since_at: float) -> bool:
        """Whether a connected client with the default timeout has only lost one node. The manual promises that it
        survives that at any of our round trips."""
        during = [one for one in self._troubles if one.over_at > since_at]
        is_only_far = self.run.conditions == Conditions(round_trip_s=self.run.conditions.round_trip_s)
        is_one_node = len(during) == 1 and during[0].program is None and during[0].kind not in ("outage", "slow disks")
        return is_one_node and is_only_far and self.timeout_s >= 5 and self._served is self.db

    def _had_no_majority(self, since_at: float) -> bool:
        """Whether one outage is all that has happened since then."""
        now = self.run.sim.now
        during = [one for one in self._troubles if one.over_at > since_at]
        return (
            len(during) == 1 and during[0].kind == "outage" and during[0].began_at < since_at < now < during[0].ends_at
        )

    def was_paused(self, since_at: float) -> bool:
        return any(trouble.kind == "pause program" and trouble.served_at >= since_at for trouble in self._troubles)

    @property
    def _troubles(self) -> list[Trouble]:
        return [trouble for trouble in self.run.faults.troubles if trouble.program in (None, self.name)]
