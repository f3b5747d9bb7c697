"""The asyncio client's tools for waiting and for background work. threads.py defines the same names with threads.

The asyncio client is written with these names, and the blocking one is generated from it (bin/blocking_client.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import inspect
import itertools
import logging
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from typing import Any

from ddb.client.callbacks import check_function, check_result
from ddb.client.runtime.blocks import without_guards
from ddb.client.runtime.owner import Owner

_log = logging.getLogger("ddb.client")
sleep = asyncio.sleep
INTERRUPTS = (asyncio.CancelledError, KeyboardInterrupt)
"""The exceptions that can interrupt a call at any `await`."""


def this_task() -> object:
    """The current task, or None outside of tasks."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def has_ended(holder: object) -> bool:
    """Whether the task `holder` has ended, so that it can no longer release the locks that it holds."""
    return not isinstance(holder, asyncio.Task) or holder.done()


def share_thread(one: object, other: object) -> bool:
    """Whether two holders are calls in the same thread of a thread pool. That is never true of tasks."""
    return False


def interrupt_safe_exit[F](leave: F) -> F:
    """Mark an `__aexit__` that must run even if the program is interrupted just as the block ends. A task can be
    interrupted only at an `await`, so this decorator does nothing. The one in threads.py does real work."""
    return leave


def check_callback(name: str, callback: Callable[..., object], arguments: int | None) -> None:
    """Raise BadRequest if this client could not run a program's `callback` with that many `arguments`."""
    check_function(name, callback, arguments, is_awaited=True)


async def run_callback(name: str, callback: Callable[..., object], *arguments: object) -> None:
    """Call a program's `callback`, and await its result if that is awaitable. An exception is logged under `name`, and
    not raised."""
    try:
        result = callback(*arguments)
        if inspect.isawaitable(result):
            check_result("The callback", await result)
    except (Exception, asyncio.CancelledError) as error:
        task = asyncio.current_task()
        if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
            raise  # this task was cancelled; any other CancelledError is the callback's own failure
        _log.exception("a callback of %s failed", name)


async def run_job(job: Callable[[], object]) -> None:
    """Run a program's `job` to its end.

    A plain function runs in a thread, because it would otherwise keep the event loop from renewing the job's lock. If
    it returns an awaitable, as `lambda: send(report)` may, that is awaited.
    """
    result = job() if inspect.iscoroutinefunction(job) else await _in_thread(job)
    if inspect.isawaitable(result):
        check_result("The job", await result)


async def _in_thread(function: Callable[[], object]) -> object:
    """Call `function` in a thread. Nothing can stop a thread, so a cancellation takes effect only at the first `await`
    after its end."""
    future = asyncio.get_running_loop().run_in_executor(None, contextvars.copy_context().run, function)
    is_cancelled = False
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError:
            is_cancelled = True
    if is_cancelled and (task := asyncio.current_task()) is not None:
        task.uncancel()  # so that `asyncio.timeout` counts one cancellation, and not two
        task.cancel()
    return future.result()


class Monitor:
    """Guards state that tasks share, and wakes those who wait for it to change.

    Change the state only in a `with monitor.lock` block. Here the lock does nothing, because no other task runs between
    two awaits. It exists for the blocking client, which is generated from the same code.
    """

    lock = contextlib.nullcontext()

    def __init__(self) -> None:
        self._waiting: dict[object, asyncio.Future[None]] = {}  # the waiters, in order of arrival

    def notify(self, count: int = sys.maxsize) -> None:
        """Wake the first `count` waiters, so that they check their conditions again. Call it with the lock held."""
        for one in list(itertools.islice((one for one in self._waiting.values() if not one.done()), count)):
            one.set_result(None)

    async def wait_for(self, ready: Callable[[], object], timeout_s: float, in_line: bool = False) -> bool:
        """Wait until `ready()` is true, for at most `timeout_s`, and return whether it is. Call it with the lock held.
        With `in_line`, waiters are served in order of arrival. A waiter then checks `ready()` only when it has waited
        longest, or when its time is up."""
        place = object()
        try:
            async with asyncio.timeout(timeout_s):
                while (in_line and next(iter(self._waiting), place) is not place) or not ready():
                    self._waiting[place] = asyncio.get_running_loop().create_future()
                    await self._waiting[place]
        except TimeoutError:
            return bool(ready())
        finally:
            self._waiting.pop(place, None)
        return True


class Background:
    """A task that runs `work` in the background, until that returns or is stopped."""

    def __init__(
        self, work: Callable[[Background], Coroutine[Any, Any, None]], name: str, cleans_up: bool = False
    ) -> None:
        """Start the task. `cleans_up` is ignored here. It guards against a failed or interrupted start, which only a
        thread can have (threads.py)."""
        self._loop = asyncio.get_running_loop()
        self._owner = Owner()
        with without_guards():
            self._task = self._loop.create_task(work(self), name=name)

    @property
    def gone(self) -> bool:
        """Whether the task can't run here any more: its event loop is closed, or this process is a forked child."""
        return self._loop.is_closed() or self._owner.is_inherited

    @property
    def stands_still(self) -> bool:
        """Whether the task is `gone`, has ended, or belongs to an event loop that does not run at the moment."""
        return self.gone or self._task.done() or not self._loop.is_running()

    async def sleep(self, seconds: float) -> None:
        """Sleep, as `work` does between its steps. If the task is stopped meanwhile, this raises CancelledError."""
        await asyncio.sleep(seconds)
        if self.gone:
            raise asyncio.CancelledError

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the work has ended by itself, at most `timeout_s`."""
        await asyncio.wait([self._task], timeout=timeout_s)

    def end(self) -> None:
        """Cancel the task, without waiting for it. Does nothing if the task itself calls this."""
        if not self.gone and self._task is not asyncio.current_task(self._loop):
            self._task.cancel()

    async def stop(self) -> None:
        """Cancel the task, and wait until it has ended. Does nothing if the task itself calls this."""
        self.end()
        if not self.gone and self._task is not asyncio.current_task(self._loop):
            await asyncio.wait([self._task])


def can_start_background() -> bool:
    """Whether the caller can start a `Background`. That takes a running event loop."""
    return _running_loop() is not None


def resume_after_fork(work: object) -> None:
    """Do nothing, because a forked child has no event loop yet. The blocking client restarts `work` in the child."""


class Starter:
    """Starts background work that begins with a long sleep, such as the renewal of a lease. The blocking client
    postpones the thread for such work. A task costs little, so this class starts it at once."""

    def start(self, work: Callable[[Background], Coroutine[Any, Any, None]], name: str, due_at: float) -> Background:
        """Start `work`, which has nothing to do before `due_at`."""
        return Background(work, name)

    async def close(self) -> None:
        """Do nothing, because no work was postponed."""


async def stop_all(*backgrounds: Background | None) -> None:
    """Cancel the `backgrounds`, and wait until they have ended. All are cancelled even if that wait is interrupted."""
    for background in filter(None, backgrounds):
        background.end()
    for background in filter(None, backgrounds):
        await background.stop()


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class Opening[E]:
    """The result of a call such as `db.watch()`. A program can await it (`watch = await db.watch()`), or use it
    directly (`async with db.watch() as watch`, or `async for event in db.watch()`)."""

    def __init__(self, work: Coroutine[Any, Any, E]) -> None:
        self._work = work
        self._made: Any = None

    def __await__(self) -> Generator[Any, None, E]:
        return self._work.__await__()

    async def __aenter__(self) -> E:
        self._made = made = await self._work
        await self._made.__aenter__()
        return made

    async def __aexit__(self, kind: type[BaseException] | None, *rest: Any) -> None:
        await self._made.__aexit__(kind, *rest)

    async def __aiter__(self) -> AsyncIterator[Any]:
        async with self as made:
            async for one in made:  # type: ignore[attr-defined]
                yield one


def opening[**P, E](work: Callable[P, Coroutine[Any, Any, E]]) -> Callable[P, Opening[E]]:
    """Make an async method return an `Opening`, so that `async with` and `async for` need no extra `await`."""

    @functools.wraps(work)
    def open(*arguments: P.args, **named: P.kwargs) -> Opening[E]:
        return Opening(work(*arguments, **named))

    return open


class Subscripts:
    """An empty base class. In the blocking client it provides `db["a"] = 1`. The asyncio client has no subscripts,
    because an assignment can't be awaited."""


class Dictionary(Subscripts):
    """The base class that makes the blocking client work like a dictionary. For asyncio it only provides `async for key
    in db`."""

    def __aiter__(self) -> AsyncIterator[str]:
        """`async for key in db` iterates over all keys in order."""
        return aiter(self.keys())  # type: ignore[attr-defined, no-any-return]
