"""What the clients do differently with threads and with tasks. aio.py has the same names for tasks.

After a fork, the child has none of its parent's threads, and locks that these held stay locked. So each monitor gets a
new lock there, and `Background.gone` tells that the work does not go on. Green threads survive a fork, so the work ends
at its next pause.

eventlet and gevent may replace parts of `threading` and `time` after this module was imported. So it looks them up each
time that it needs them.
"""

from __future__ import annotations

import contextlib
import contextvars
import itertools
import logging
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final, TypeAlias

from ddb.client.runtime.owner import Owner
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
INTERRUPTS = (BaseException,)
"""What may end a call at any moment: Ctrl-C, and whatever else a signal handler raises, such as a time limit."""
MISSING: Final = object()
STOP_S: Final = 3.0
POLL_S: Final = 1.0  # between two looks of a Starter


def sleep(seconds: float) -> None:
    """Pause this thread."""
    time.sleep(seconds)


class Caller:
    """A thread, or one call that `asyncio.to_thread` runs in it. Such calls work for different tasks, so one must not
    be taken for the holder of a lock that an earlier one acquired. Their contexts tell them apart."""

    def __init__(self) -> None:
        self.thread = threading.current_thread()
        self.context: weakref.ref[_Context] | None = None


class _Context:
    """Lives as long as the context in which `caller` runs."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        caller.context = weakref.ref(self)


_context: contextvars.ContextVar[_Context] = contextvars.ContextVar("ddb_context")


def this_task() -> object:
    """The current caller."""
    of_thread = vars(threading.current_thread())
    first: Caller = of_thread.get("ddb_caller") or of_thread.setdefault("ddb_caller", Caller())
    asyncio = sys.modules.get("asyncio")
    if asyncio is not None and asyncio._get_running_loop() is not None:
        return first  # the tasks of a loop are one caller, because one that waited for another would block that
    context = _context.get(None)
    if context is None or context.caller.thread is not first.thread:  # a context may be copied to another thread
        context = _Context(first if first.context is None else Caller())
        _context.set(context)
    return context.caller


def has_ended(holder: object) -> bool:
    """Whether `holder` can no longer release what it holds."""
    if not isinstance(holder, Caller):
        return False
    return not holder.thread.is_alive() or (holder.context is not None and holder.context() is None)


def share_thread(one: object, other: object) -> bool:
    """Whether two owners are calls in the same thread."""
    return isinstance(one, Caller) and isinstance(other, Caller) and one.thread is other.thread


class interrupt_safe_exit:
    """Decorates an `__exit__` that must run, because it gives back what `_taken()` returns.

    A signal's handler may raise an exception at the first instruction of `__exit__`, before any `try`. But Python asks
    for `__exit__` when a `with` block begins, and drops it when the block has ended, however that happened. So each
    block gets an object of its own, which leaves for it if need be.
    """

    _manager: Any = None

    def __init__(self, leave: Callable[..., None], manager: Any = None) -> None:
        self._leave = leave
        self._before = None if manager is None else manager._taken()
        self._manager = manager

    def __get__(self, manager: Any, kind: type) -> Callable[..., None]:
        return self._leave if manager is None else interrupt_safe_exit(self._leave, manager)

    def __call__(self, *reason: object) -> None:
        try:
            self._leave(self._manager, *reason)
        finally:
            if self._manager._taken() in (None, self._before):
                self._manager = None  # a traceback may keep this object, and the thread may take the thing again

    def __del__(self) -> None:
        if self._manager is not None and self._manager._taken() not in (None, self._before):
            self._leave(self._manager, GeneratorExit, None, None)


def run_callback(name: str, callback: Callable[..., object], *arguments: object) -> None:
    """Call the `callback` called `name`. Its exceptions are logged."""
    try:
        callback(*arguments)
    except Exception:
        _log.exception("a callback of %s failed", name)


class Monitor:
    """Guards state that threads share, and wakes those who wait for it to change.

    Change the state only in a `with monitor.lock` block.
    """

    def __init__(self) -> None:
        self._renew()
        renewed_after_fork.add(self)

    def _renew(self) -> None:
        self.lock = threading.RLock()  # used itself, because Ctrl-C in a wrapper's __enter__ would leave it locked
        self._waiting: weakref.WeakKeyDictionary[threading.Condition, bool] = weakref.WeakKeyDictionary()
        """For each waiter, in order: whether it was woken. Weak, because Ctrl-C may keep one from leaving."""

    def notify(self, count: int = sys.maxsize) -> None:
        """Let the first `count` of those who wait look again. Call it in the `with` block."""
        if self._waiting:
            for place in list(itertools.islice((place for place, woken in self._waiting.items() if not woken), count)):
                place.notify()
                self._waiting[place] = True

    def wait_for(self, ready: Callable[[], object], timeout_s: float, in_line: bool = False) -> bool:
        """Wait until `ready()` is true, at most `timeout_s`. Returns whether it is. Call it in the `with` block. With
        `in_line`, it is only asked when nobody waits who came before."""
        if not (in_line and self._waiting) and ready():
            return True
        waiting = self._waiting
        place = threading.Condition(self.lock)

        def is_ready() -> object:
            waiting[place] = False
            return not (in_line and next(iter(waiting)) is not place) and ready()

        try:
            return bool(place.wait_for(is_ready, min(timeout_s, threading.TIMEOUT_MAX)) or ready())
        finally:
            waiting.pop(place, None)


renewed_after_fork: Final[weakref.WeakSet[Any]] = weakref.WeakSet()
"""Monitors and connections. A forked process calls their `_renew`."""


def _forked() -> None:
    for one in list(renewed_after_fork):
        one._renew()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)


class Stopped(BaseException):
    """Ends background work from within."""


class Background:
    """Work that goes on beside the program until it ends or is stopped."""

    def __init__(self, work: Callable[[Background], None], name: str, cleans_up: bool = False) -> None:
        """If the start is interrupted, the work is not done, unless it `cleans_up`. If no thread can start, as at the
        end of the program, the caller does such work itself, up to its first pause."""
        self._work = work
        self._name = name
        self._owner = Owner()
        self._ended = threading.Event()
        self._thread: threading.Thread | None = None
        try:
            self._begin()
        except RuntimeError:
            self._ended.set()
            if not cleans_up:
                raise
            self._thread = None
            with contextlib.suppress(Stopped):
                work(self)
        except BaseException:  # an interrupt, whether it runs already or not: nobody will have it
            if not cleans_up:
                self._ended.set()
            raise

    def _begin(self) -> None:
        if sys.is_finalizing():  # Python 3.11 would wait for ever for the new thread
            raise RuntimeError("can't create new thread at interpreter shutdown")
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        try:
            if not self._ended.is_set():
                self._work(self)
        except Stopped:
            pass
        if self.gone:  # a green thread: `threading` has forgotten it at the fork, and would fail at its end
            threading.Event().wait()

    @property
    def gone(self) -> bool:
        """Whether this process was forked from the one that does the work."""
        return self._owner.is_inherited

    def sleep(self, seconds: float) -> None:
        """Pause the work. `stop` ends it here."""
        if self._ended.wait(min(seconds, threading.TIMEOUT_MAX)) or self.gone:
            raise Stopped

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the work has ended by itself, at most `timeout_s`."""
        if self._thread is not None and not sys.is_finalizing():  # then no other thread runs any more
            self._thread.join(timeout_s)

    def end(self) -> None:
        """Let the work end at its next pause. It may call this itself."""
        self._ended.set()

    def stop(self) -> None:
        """End the work, and wait until it has ended, unless it calls this itself. Don't wait for ever: it may be in a
        callback that waits for the caller."""
        self.end()
        thread = self._thread
        if thread is not None and not self.gone and thread.is_alive() and thread is not threading.current_thread():
            self.wait(STOP_S)


class _Postponed(Background):
    """Work that has no thread until a Starter gives it one."""

    def _begin(self) -> None:
        """Not yet."""

    @property
    def is_wanted(self) -> bool:
        """Whether it still needs a thread."""
        return not (self._ended.is_set() or self.gone or self._thread)

    def start(self) -> None:
        """Give it a thread. If none can start, it stays wanted."""
        try:
            super()._begin()
        except RuntimeError as error:
            self._thread = None
            _log.warning("%s has to wait for a thread: %s", self._name, error)


class Starter:
    """Starts work that begins with a long pause, and is mostly ended within it. Such work gets its thread only shortly
    before the pause is over. Until then, one thread looks after all of it."""

    def __init__(self) -> None:
        self._state = Monitor()
        self._due_at: dict[_Postponed, float] = {}
        self._poller: Background | None = None

    def start(self, work: Callable[[Background], None], name: str, due_at: float) -> Background:
        """Start `work`, which has nothing to do before `due_at`."""
        if due_at < now() + POLL_S:
            return Background(work, name)
        postponed = _Postponed(work, name)
        with self._state.lock:
            if self._poller is None or self._poller.gone:
                self._poller = Background(self._poll, "ddb-starter")
            self._due_at[postponed] = due_at
        return postponed

    def _poll(self, poller: Background) -> None:
        """Start the work that is due before the next look. Ends when no work is left."""
        while True:
            poller.sleep(POLL_S)
            with self._state.lock:
                self._start_due()
                if not self._due_at:
                    self._poller = None
                    return

    def _start_due(self) -> None:
        for postponed, due_at in list(self._due_at.items()):
            if postponed.is_wanted and due_at < now() + POLL_S:
                postponed.start()
            if not postponed.is_wanted:
                del self._due_at[postponed]

    def close(self) -> None:
        """Start no more work."""
        poller = self._poller
        if poller is not None:
            poller.stop()
        with self._state.lock:
            self._due_at.clear()


class Ending:
    """The result of a call that asyncio programs may await. A thread waits at once."""

    def __init__(self, wait: Callable[[], None]) -> None:
        self.wait = wait
        wait()


Closing: TypeAlias = None
"""What `close_with` returns."""


def close_with(end: Callable[[], None], *backgrounds: Background | None) -> Closing:
    """Call `end`, end the `backgrounds`, and wait until they have ended."""
    end()
    for background in backgrounds:
        if background is not None:
            background.stop()


class Subscripts:
    """Makes `x["a"]` work for a class with the methods `get`, `put` and `pop`."""

    def __getitem__(self, key: str) -> Any:
        value = self.get(key, MISSING)  # type: ignore[attr-defined]
        if value is MISSING:
            raise KeyError(key)
        return value

    def __setitem__(self, key: str, value: Any) -> None:
        self.put(key, value)  # type: ignore[attr-defined]

    def __delitem__(self, key: str) -> None:
        if self.pop(key, MISSING) is MISSING:  # type: ignore[attr-defined]
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self.get(key, MISSING) is not MISSING  # type: ignore[attr-defined]


class Dictionary(Subscripts):
    """The same for a class that also has `keys` and `count`."""

    def __iter__(self) -> Iterator[str]:
        keys: Iterator[str] = self.keys()  # type: ignore[attr-defined]
        return keys

    def __len__(self) -> int:
        count: int = self.count()  # type: ignore[attr-defined]
        return count

    def __bool__(self) -> bool:
        return True  # also if the database is empty, and without asking it
