"""What the clients do differently with tasks and with threads. threads.py has the same names for threads.

The asyncio client is written with these names, and the blocking one is generated from it (bin/blocking_client.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import itertools
import logging
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Generator
from typing import Any, Generic, ParamSpec, TypeAlias, TypeVar

from ddb.client.runtime.owner import Owner

_log = logging.getLogger("ddb.client")
E = TypeVar("E")
F = TypeVar("F")
P = ParamSpec("P")
sleep = asyncio.sleep
INTERRUPTS = (asyncio.CancelledError, KeyboardInterrupt)
"""What may end a call at any `await`."""


def this_task() -> object:
    """The current task, or None outside of tasks."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def has_ended(holder: object) -> bool:
    """Whether `holder` can no longer release what it holds."""
    return not isinstance(holder, asyncio.Task) or holder.done()


def share_thread(one: object, other: object) -> bool:
    """Whether two owners are calls in the same thread of a pool. Tasks never are."""
    return False


def interrupt_safe_exit(leave: F) -> F:
    """Decorates an `__aexit__` that must run. Nothing but an `await` interrupts a task, so there is nothing to do."""
    return leave


async def run_callback(name: str, callback: Callable[..., object], *arguments: object) -> None:
    """Call the `callback` called `name`, and await what it returns if that is needed. Its exceptions are logged."""
    try:
        result = callback(*arguments)
        if inspect.isawaitable(result):
            await result
    except (Exception, asyncio.CancelledError) as error:
        task = asyncio.current_task()
        if isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling():
            raise  # else the callback awaited something that was cancelled
        _log.exception("a callback of %s failed", name)


class Monitor:
    """Guards state that tasks share, and wakes those who wait for it to change.

    Change the state only in a `with monitor.lock` block. Tasks need no lock, because nobody else runs between two
    awaits. Threads do.
    """

    lock = contextlib.nullcontext()

    def __init__(self) -> None:
        self._waiting: dict[object, asyncio.Future[None]] = {}  # in order

    def notify(self, count: int = sys.maxsize) -> None:
        """Let the first `count` of those who wait look again. Call it in the `with` block."""
        for one in list(itertools.islice((one for one in self._waiting.values() if not one.done()), count)):
            one.set_result(None)

    async def wait_for(self, ready: Callable[[], object], timeout_s: float, in_line: bool = False) -> bool:
        """Wait until `ready()` is true, at most `timeout_s`. Returns whether it is. Call it in the `with` block. With
        `in_line`, it is only asked when nobody waits who came before."""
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
    """Work that goes on beside the program until it ends or is stopped."""

    def __init__(
        self, work: Callable[[Background], Coroutine[Any, Any, None]], name: str, cleans_up: bool = False
    ) -> None:
        """`cleans_up` matters only for threads, because nothing interrupts the start of a task."""
        self._loop = asyncio.get_running_loop()
        self._owner = Owner()
        self._task = self._loop.create_task(work(self), name=name)

    @property
    def gone(self) -> bool:
        """Whether its event loop has ended, and the work with it, or this process was forked from the one that does
        the work."""
        return self._loop.is_closed() or self._owner.is_inherited

    async def sleep(self, seconds: float) -> None:
        """Pause the work. `stop` ends it here."""
        await asyncio.sleep(seconds)
        if self.gone:
            raise asyncio.CancelledError

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the work has ended by itself, at most `timeout_s`."""
        await asyncio.wait([self._task], timeout=timeout_s)

    def end(self) -> None:
        """Let the work end soon. It may call this itself."""
        if not self.gone and self._task is not asyncio.current_task(self._loop):
            self._task.cancel()

    async def stop(self) -> None:
        """End the work, and wait until it has ended, unless it calls this itself."""
        self.end()
        if not self.gone and self._task is not asyncio.current_task(self._loop):
            await asyncio.wait([self._task])


class Starter:
    """Starts work that begins with a long pause, and is mostly ended within it. A task costs little, so it starts at
    once."""

    def start(self, work: Callable[[Background], Coroutine[Any, Any, None]], name: str, due_at: float) -> Background:
        """Start `work`, which has nothing to do before `due_at`."""
        return Background(work, name)

    async def close(self) -> None:
        """Start no more work."""


class Ending(Coroutine[Any, Any, None]):
    """The result of a call that takes effect at once. A program may await it, to `wait` until its tasks have ended. It
    may also drop it, and Python does not warn. So it is a coroutine that is only made when somebody runs it."""

    def __init__(self, wait: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.wait = wait

    @functools.cached_property
    def _waiting(self) -> Coroutine[Any, Any, None]:
        return self.wait()

    def __await__(self) -> Generator[Any, None, None]:
        return self._waiting.__await__()

    def send(self, value: Any) -> Any:
        return self._waiting.send(value)

    def throw(self, *error: Any) -> Any:
        return self._waiting.throw(*error)

    def close(self) -> None:
        self._waiting.close()


Closing: TypeAlias = Ending
"""What `close_with` returns."""


def close_with(end: Callable[[], None], *backgrounds: Background | None) -> Closing:
    """Call `end`, and end the `backgrounds`. Await the result to wait until they have ended."""
    begun = [background for background in backgrounds if background is not None and not background.gone]

    def end_all() -> None:
        end()
        for background in begun:
            background.end()

    async def wait() -> None:
        for background in begun:
            await background.stop()

    loop = begun[0]._loop if begun else None
    if loop is not None and loop.is_running() and loop is not _running_loop():
        loop.call_soon_threadsafe(end_all)  # another thread calls, as for `asyncio.run_coroutine_threadsafe`
    else:
        end_all()
    return Ending(wait)


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


class Opening(Generic[E]):
    """The result of a call that is awaited (`x = await opening`), or entered at once (`async with opening as x`, or
    `async for event in opening`)."""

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


def opening(work: Callable[P, Coroutine[Any, Any, E]]) -> Callable[P, Opening[E]]:
    """Decorates a method whose result can be awaited, or entered at once."""

    @functools.wraps(work)
    def open(*arguments: P.args, **named: P.kwargs) -> Opening[E]:
        return Opening(work(*arguments, **named))

    return open


class Subscripts:
    """The blocking client has `db["a"]`. For asyncio that is impossible, because Python can't await it."""


class Dictionary(Subscripts):
    """The blocking client can be used like a dictionary. This one can only be iterated over."""

    def __aiter__(self) -> AsyncIterator[str]:
        keys: AsyncIterator[str] = self.keys()  # type: ignore[attr-defined]
        return keys
