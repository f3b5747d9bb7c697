"""Runs a program's function so that the asyncio client can interrupt it. runner.py does that for threads."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import signal
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from ddb.client.runtime import runner
from ddb.client.runtime.aio import run_job

EXIT_DELAY_S: Final = 5.0  # Docker kills a container after 10
_CTRL_C: Final = (signal.SIGINT, signal.default_int_handler)  # Python's own handler


class Runner:
    """The task that creates this object, or the one in which `run` calls a function."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.cancellation: BaseException | None = None  # the caller of `run` was cancelled, and must raise this
        self._task = task
        self._cancelled_before = task.cancelling()
        self._interrupts = 0
        self._thread: runner.Runner | None = None  # while a plain function runs

    @property
    def was_interrupted(self) -> bool:
        """Whether `interrupt` has reached the function."""
        return self._interrupts > 0

    async def run(self, function: Callable[[Any], object], argument: object, end_at: float) -> BaseException | None:
        """Call `function`, and return what it has raised. It gets a task of its own, so that its cancellation can't be
        mistaken for the caller's."""
        raised: BaseException | None = asyncio.CancelledError()  # if the task never starts

        def in_thread() -> object:
            self._thread = runner.Runner()
            try:
                return runner.no_generator(function(argument))
            except StopIteration as error:  # a future can't carry it, and would never end
                raise RuntimeError("the function raised StopIteration") from error
            finally:
                self._thread = None

        async def call() -> None:
            nonlocal raised
            job = functools.partial(function, argument)
            try:
                await run_job(job if inspect.iscoroutinefunction(function) else in_thread)
                raised = None
            except BaseException as error:
                raised = error

        caller, self._task = self._task, asyncio.create_task(call(), name="ddb-work")
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        if caller.cancelling() > self._cancelled_before:
            self.cancellation = asyncio.CancelledError()
        return raised

    def interrupt(self) -> bool:
        """Cancel the task. Returns False if that would not stop its work."""
        is_cancelled = self._thread is None and self._task.cancel()
        self._interrupts += is_cancelled
        return is_cancelled

    def interrupt_from_handler(self) -> None:
        """Like `interrupt`, from a signal's handler."""
        self._task.get_loop().call_soon_threadsafe(self.interrupt)

    def takes_back(self, error: BaseException | None) -> bool:
        """Take back the cancellations of a block, as `asyncio.timeout` does. Returns whether only they caused its
        `error`."""
        for _ in range(self._interrupts):
            self._task.uncancel()
        return isinstance(error, asyncio.CancelledError) and self._task.cancelling() <= self._cancelled_before

    def frames(self) -> list[FrameType]:
        """The task's current frames, the innermost first."""
        if (thread := self._thread) is not None:
            return thread.frames()
        frames = []
        awaited: Any = self._task.get_coro()
        while (frame := getattr(awaited, "cr_frame", None)) is not None:
            frames.append(frame)
            awaited = awaited.cr_await
        return frames[::-1]


def pass_on(number: int, handler: Any) -> None:
    """Give the signal that has stopped the workers to `handler`, if the program or its framework has installed that."""
    module = getattr(getattr(handler, "func", handler), "__module__", None)  # a `partial` has `func`
    if not callable(handler) or (number, handler) == _CTRL_C or module == "asyncio.runners":
        return
    try:
        # Don't raise the signal again, because a callback of `add_signal_handler` has already got it.
        handler(number, inspect.currentframe())
    except (SystemExit, KeyboardInterrupt) as error:
        # The code after `work` may still have results to save, and then end the program by itself.
        asyncio.get_running_loop().call_later(EXIT_DELAY_S, _raise, error)


def _raise(error: BaseException) -> None:
    raise error
