"""Surveys: going through all queues and jobs, for `work_status` and the metrics, without holding other requests up.

Surveys run one after another, for SLICE_S in each iteration of the event loop. So each queue's figures are from one
moment, but two queues may be from different ones. An incomplete census (activity/census.py) comes first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from ddb import strict_json
from ddb.activity.activity import Work
from ddb.activity.census import JOBS
from ddb.engine.engine import Engine
from ddb.errors import CorruptStore, DdbError, NoLeader, Overloaded
from ddb.net.loop import Loop
from ddb.protocol.queue_keys import QUEUES
from ddb.protocol.waiter import Waiter
from ddb.util.age import Age

SLICE_S: Final = 0.002


class Surveys:
    """The surveys at one node."""

    def __init__(self, engine: Engine, loop: Loop) -> None:
        self._engine = engine
        self._loop = loop
        self._waiting: deque[tuple[Iterator[None], Waiter]] = deque()
        self._is_posted = False

    @property
    def is_ready(self) -> bool:
        """Whether a survey need not wait for the census, or for sound data."""
        return self._engine.activity.census.is_complete and not self._engine.replica.state.corrupt

    def add(self, steps: Iterator[None], waiter: Waiter) -> None:
        """Run the `steps` of a survey, the last of which answers `waiter`."""
        self._waiting.append((steps, waiter))
        self.tick()

    def tick(self) -> None:
        """Go on soon, if there is something to do."""
        must_count = not (self._engine.activity.census.is_complete or self._engine.replica.state.corrupt)
        if (self._waiting or must_count) and not self._is_posted:
            self._is_posted = True
            self._loop.post(self._run_slice)

    def _run_slice(self) -> None:
        ends_at = self._loop.now() + SLICE_S
        try:
            while self._step() and self._loop.now() < ends_at:
                pass
        except CorruptStore as error:
            self._engine.replica.mark_corrupt(error.message)
        self._is_posted = False
        self.tick()

    def _step(self) -> bool:
        """Do a little work, and return whether there was any."""
        is_corrupt = self._engine.replica.state.corrupt
        if self._waiting:
            steps, waiter = self._waiting[0]
            if is_corrupt:
                waiter.fail(NoLeader("This node is restoring its data from the leader; use another node."))
            elif waiter.reply_by < self._loop.now():
                waiter.fail(Overloaded("This node is still counting queue items; try again in a moment."))
            if waiter.done or (self.is_ready and not _advance(steps, waiter)):
                self._waiting.popleft()
                return True
        if self.is_ready or is_corrupt:
            return bool(self._waiting)
        self._engine.activity.census.read_more()
        return True

    def readable(self, user: int) -> tuple[str, ...]:
        """The prefixes that `user` may read. Raises Unauthorized if it was removed."""
        return self._engine.replica.machine.users.require(user).rights.readable if user else ("",)

    def each(self) -> Iterator[tuple[str, Work]]:
        """The prefix and the state of each job and each queue, by name."""
        census = self._engine.activity.census
        for prefix in sorted([*census.jobs, *census.queues]):
            yield prefix, self._engine.activity.work(prefix)

    def work_status(self, prefix: str | None, user: int, reply: dict[str, Any], waiter: Waiter) -> Iterator[None]:
        """The steps that complete `reply` with the queue at `prefix`, or else with all that `user` may read."""
        if prefix:
            total = self._engine.activity.work(prefix)
            reply["idle"] = self._engine.activity.idle_s(prefix)
        else:
            total = Work()
            readable = self.readable(user)
            reply["partial"] = not (QUEUES.startswith(readable) and JOBS.startswith(readable))
            for one, work in self.each():
                if one.startswith(readable):
                    total = total.plus(work)
                yield
        for name, value in total._asdict().items():
            if not (prefix and name.endswith("_jobs")):
                reply |= value.fields(name) if isinstance(value, Age) else {name: value}
        waiter.reply(strict_json.encode(reply))


def _advance(steps: Iterator[None], waiter: Waiter) -> bool:
    """Take one of the `steps`, and return whether there are more."""
    try:
        return next(steps, False) is None
    except CorruptStore:
        raise
    except DdbError as error:
        waiter.fail(error)
        return False
