"""The time limit of one attempt at a queue's item.

When the time is over, the work is interrupted, and keeps its claim for CLEANUP_S. So it does not overlap with the next
attempt. Work that can't be interrupted, or still runs after that, *hangs* (queue_hang.py).
"""

from __future__ import annotations

import functools
import sys
import traceback
from collections.abc import Callable, Coroutine, Iterable
from types import FrameType
from typing import Any

from ddb.client.job_endings import OutOfTime, package_of
from ddb.client.runtime.aio import Background, Starter
from ddb.client.runtime.aio_runner import Runner
from ddb.client.runtime.runner import CLEANUP_S, CutShort
from ddb.util.clock import now


class TimeLimit:
    """Gives `runner` the next `limit_s` seconds. `while_hung` runs in the background for as long as the work hangs."""

    def __init__(
        self,
        limit_s: float,
        runner: Runner,
        starter: Starter,
        while_hung: Callable[[OutOfTime, Background], Coroutine[Any, Any, None]],
    ) -> None:
        self.end_at = now() + limit_s
        self.runner = runner
        self._limit_s = limit_s
        self._while_hung = while_hung
        self._error: OutOfTime | None = None
        self._background = starter.start(self._enforce, "ddb-time-limit", self.end_at)

    def end(self, raised: BaseException | None) -> OutOfTime | None:
        """Note that the work has ended, and what it has `raised`. Returns an error if that was too late."""
        self._background.end()  # before reading the clock, so that work which is in time can't lose its claim
        if self._error is None and now() < self.end_at:
            return None
        # The work may have kept the background task from running.
        lines = list(traceback.walk_tb(raised.__traceback__)) if isinstance(raised, CutShort) else []
        error = self._error or self._error_at(reversed(lines))
        error.__cause__ = raised
        return error

    async def _enforce(self, background: Background) -> None:
        await background.sleep(max(self.end_at - now(), 0.0))
        self._error = self._error_at((frame, frame.f_lineno) for frame in self.runner.frames())
        if self.runner.interrupt():
            await background.sleep(CLEANUP_S)
        hang = Background(functools.partial(self._while_hung, self._error), "ddb-hang")
        try:
            while True:
                self.runner.interrupt()  # the work may have swallowed the interrupt, or hang in its cleanup
                await background.sleep(CLEANUP_S)
        finally:
            hang.end()

    def _error_at(self, lines: Iterable[tuple[FrameType, int]]) -> OutOfTime:
        """The error for work that is at `lines`, the innermost first."""
        places: list[str] = []
        stack = traceback.StackSummary()
        for frame, line in lines:
            package, code = package_of(frame), frame.f_code
            if package == "ddb" and places:  # the worker, which has called the function
                break
            if package != "ddb":
                stack.insert(0, traceback.FrameSummary(code.co_filename, line, code.co_name, lookup_line=False))
                if package not in sys.stdlib_module_names:
                    places.append(f" at {code.co_filename}, line {line}, in {code.co_name}")
        # Name the first place that is the program's own, or else the first in an installed package.
        place = min(places, key=lambda place: "-packages" in place, default="")
        error = OutOfTime(f"{OutOfTime.PREFIX} {self._limit_s:g} s ran out{place}.")
        if stack:
            error.traceback = "".join(["Traceback (most recent call last):\n", *stack.format(), str(error)])
        return error
