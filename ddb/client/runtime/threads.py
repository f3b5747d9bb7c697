"""The blocking client's tools for waiting and for background work. aio.py defines the same names with tasks.

A forked child has none of its parent's threads, so any lock that they held would stay locked for ever. Therefore each
`Monitor` gets a new lock in the child, and `Background.gone` reports that the thread is missing there. The green
threads of gevent and eventlet do survive a fork, so their work ends itself at its next sleep.

eventlet and gevent may replace parts of `threading` and `time` after this module was imported. So this module never
imports names from them, but looks each one up when it is needed.
"""

from __future__ import annotations

import _thread
import contextlib
import contextvars
import importlib
import itertools
import logging
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from typing import Any, Final

from ddb.client.callbacks import check_function, check_result
from ddb.client.runtime import uwsgi
from ddb.client.runtime.imported import imported
from ddb.client.runtime.owner import Owner, renewed_after_fork
from ddb.util.clock import now

_log = logging.getLogger("ddb.client")
INTERRUPTS = (BaseException,)
"""The exceptions that can interrupt a call at any moment: KeyboardInterrupt, and whatever else a signal handler raises,
such as a test runner's timeout."""
MISSING: Final = object()
STOP_S: Final = 3.0  # how long `Background.stop` waits for a thread
# Work resumes this long after a fork. By then the child has set itself up: it may close the files that it has
# inherited, or let gevent patch Python, and neither is safe while another thread works.
RESUME_S: Final = 1.0
POLL_S: Final = 1.0  # how often a Starter checks whether postponed work is due


def sleep(seconds: float) -> None:
    """Pause this thread."""
    time.sleep(seconds)


class Caller:
    """Identifies the holder of a lock: a thread, or a single call that `asyncio.to_thread` runs in a pool thread.

    One pool thread works for many asyncio tasks in turn. A later call must not be mistaken for the holder of a lock
    that an earlier call acquired. Each call runs in its own `contextvars` context, which tells them apart.
    """

    def __init__(self) -> None:
        self.thread = threading.current_thread()
        self.context: weakref.ref[_Context] | None = None


class _Context:
    """A marker stored in the `contextvars` context of `caller`. When the weak reference to it dies, the call has
    ended."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        caller.context = weakref.ref(self)


_context: contextvars.ContextVar[_Context] = contextvars.ContextVar("ddb_context")


def this_task() -> object:
    """The `Caller` that stands for the running thread or call. A lock records it as its holder."""
    of_thread = vars(threading.current_thread())
    first: Caller = of_thread.get("ddb_caller") or of_thread.setdefault("ddb_caller", Caller())
    asyncio = imported("asyncio")
    if asyncio is not None and asyncio._get_running_loop() is not None:
        # All tasks of an event loop count as one caller. If one made a blocking wait for another's lock, the loop would
        # deadlock.
        return first
    context = _context.get(None)
    if context is None or context.caller.thread is not first.thread:  # a context can be copied between threads
        context = _Context(first if first.context is None else Caller())
        _context.set(context)
    return context.caller


def has_ended(holder: object) -> bool:
    """Whether the thread or call `holder` has ended, so that it can no longer release the locks that it holds."""
    if not isinstance(holder, Caller):
        return False
    return not holder.thread.is_alive() or (holder.context is not None and holder.context() is None)


def share_thread(one: object, other: object) -> bool:
    """Whether two holders run in the same thread."""
    return isinstance(one, Caller) and isinstance(other, Caller) and one.thread is other.thread


class interrupt_safe_exit:
    """Decorates an `__exit__` method so that it runs even if Ctrl-C arrives just as the `with` block ends.

    A signal handler can raise an exception at the first instruction of `__exit__`, before any `try` could catch it. A
    lock would then stay held. But Python looks `__exit__` up when the block begins, and drops that object when the
    block has ended, however it ended. So this descriptor returns a new object for each block, whose `__del__` calls
    `__exit__` if the block still holds something.

    The context manager must have a method `_holding()`, which returns what the caller holds at the moment, such as a
    lock. It returns None if the caller holds nothing.
    """

    _manager: Any = None

    def __init__(self, leave: Callable[..., None], manager: Any = None) -> None:
        self._leave = leave
        self._before = None if manager is None else manager._holding()
        self._manager = manager

    def __get__(self, manager: Any, kind: type) -> Callable[..., None]:
        return self._leave if manager is None else interrupt_safe_exit(self._leave, manager)

    def __call__(self, *reason: object) -> None:
        try:
            self._leave(self._manager, *reason)
        finally:
            if self._manager._holding() in (None, self._before):
                # The release is done, so disarm `__del__`. A traceback may keep this object alive, and `__del__` would
                # then release what the thread has acquired since.
                self._manager = None

    def __del__(self) -> None:
        if self._manager is not None and self._manager._holding() not in (None, self._before):
            self._leave(self._manager, GeneratorExit, None, None)


def check_callback(name: str, callback: Callable[..., object], arguments: int | None) -> None:
    """Raise BadRequest if this client could not run a program's `callback` with that many `arguments`."""
    check_function(name, callback, arguments)


def run_callback(name: str, callback: Callable[..., object], *arguments: object) -> None:
    """Call a program's `callback`. An exception is logged under `name`, and not raised."""
    try:
        check_result("The callback", callback(*arguments))
    except Exception:
        _log.exception("a callback of %s failed", name)


def run_job(job: Callable[[], object]) -> None:
    """Run a program's `job` to its end."""
    check_result("The job", job())


class Monitor:
    """Guards state that threads share, and wakes those who wait for it to change.

    Change the state only in a `with monitor.lock` block.
    """

    def __init__(self) -> None:
        self._renew()
        renewed_after_fork.add(self)

    def _renew(self) -> None:
        # Callers use this lock directly. If Monitor wrapped it in its own `__enter__`, Ctrl-C could arrive after the
        # lock was taken but before the block began, and leave it locked.
        self.lock = threading.RLock()
        self._waiting: weakref.WeakKeyDictionary[threading.Condition, bool] = weakref.WeakKeyDictionary()
        """The waiters in order of arrival, and whether each has been woken. The references are weak, because Ctrl-C can
        keep a waiter from removing its entry."""

    def notify(self, count: int = sys.maxsize) -> None:
        """Wake the first `count` waiters, so that they check their conditions again. Call it with the lock held."""
        if self._waiting:
            for place in list(itertools.islice((place for place, woken in self._waiting.items() if not woken), count)):
                place.notify()
                self._waiting[place] = True

    def wait_for(self, ready: Callable[[], object], timeout_s: float, in_line: bool = False) -> bool:
        """Wait until `ready()` is true, for at most `timeout_s`, and return whether it is. Call it with the lock held.
        With `in_line`, waiters are served in order of arrival. A waiter then checks `ready()` only when it has waited
        longest, or when its time is up."""
        if not (in_line and self._waiting) and ready():
            return True
        waiting = self._waiting
        place = threading.Condition(self.lock)

        def is_ready() -> object:
            waiting[place] = False
            return not (in_line and next(iter(waiting)) is not place) and ready()

        try:
            return bool(place.wait_for(is_ready, min(timeout_s, threading.TIMEOUT_MAX)) or ready())
        except BaseException:
            # If Ctrl-C arrives just after `Condition.wait` releases the lock, Python doesn't reacquire it.
            try:
                place.notify(0)  # raises unless this thread holds the lock
            except RuntimeError:
                place.acquire()
            raise
        finally:
            waiting.pop(place, None)


_resumed_after_fork: Final[weakref.WeakSet[Any]] = weakref.WeakSet()


def resume_after_fork(work: object) -> None:
    """In each forked child, call `work.resume()` after RESUME_S, if `work.stands_still` by then."""
    _resumed_after_fork.add(work)


def can_start_background() -> bool:
    """Whether the caller can start a `Background`. Any thread can."""
    return True


def _forked() -> None:
    # With `preexec_fn`, `subprocess` runs this hook, too. Its child is about to become another program.
    forker = sys._getframe().f_back
    is_subprocess = forker is not None and forker.f_globals.get("__name__") in ("subprocess", "gevent.subprocess")
    if not is_subprocess and any(work.stands_still for work in _resumed_after_fork):
        _Resumption().start()


class _Resumption:
    """Resumes the work of `resume_after_fork` in a forked child, on a thread that first sleeps for RESUME_S.

    The child may let gevent or eventlet patch Python meanwhile, as gunicorn's workers do. The real thread must then do
    nothing, because a green socket that two real threads share can crash the process. gevent announces its patch, so a
    green thread takes over. Under eventlet, the work resumes when it is next used.
    """

    def __init__(self) -> None:
        self._starter: object = None  # the function that has started the thread which may resume the work
        if imported("gevent"):
            importlib.import_module("gevent.events").subscribers.append(self._on_gevent)

    def start(self) -> None:
        """Start the thread. `threading` would wait for that, and so let other green threads run within the fork."""
        self._starter = _thread.start_new_thread
        with contextlib.suppress(RuntimeError):
            _thread.start_new_thread(self._resume, (self._starter,))

    def _on_gevent(self, event: object) -> None:
        if type(event).__name__ == "GeventWillPatchAllEvent":
            self._starter = None
        elif type(event).__name__ == "GeventDidPatchAllEvent":
            self.start()

    def _resume(self, started_by: object) -> None:
        time.sleep(RESUME_S)
        if started_by is self._starter is _thread.start_new_thread:
            for work in [work for work in _resumed_after_fork if work.stands_still]:
                with contextlib.suppress(RuntimeError):  # no thread can start, so the work resumes when it is next used
                    work.resume()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)


class Stopped(BaseException):
    """Raised by `Background.sleep` to unwind work that has been stopped."""


class Background:
    """A daemon thread that runs `work`, until that returns or is stopped."""

    def __init__(self, work: Callable[[Background], None], name: str, cleans_up: bool = False) -> None:
        """Start the thread. Raises RuntimeError if no thread can start, as at the end of the program.

        Work that `cleans_up`, such as releasing a lock, must not be skipped. If no thread can start, the caller runs
        it, up to its first sleep. And it is not stopped if Ctrl-C interrupts the start.
        """
        self._work = work
        self._name = name
        self._owner = Owner()
        self._ended = threading.Event()
        self._thread: threading.Thread | None = None
        try:
            if cleans_up and uwsgi.will_fork():
                raise RuntimeError("the thread might still be running when uWSGI forks")
            self._begin()
        except RuntimeError:
            self._ended.set()
            if not cleans_up:
                raise
            self._thread = None
            with contextlib.suppress(Stopped):
                work(self)
        except BaseException:
            # Ctrl-C came during the start. The caller never gets this object, so it could not stop the thread later.
            if not cleans_up:
                self._ended.set()
            raise

    def _begin(self) -> None:
        if sys.is_finalizing():  # Python refuses a new thread by itself, but gevent and eventlet don't
            raise RuntimeError("can't create new thread at interpreter shutdown")
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()
        uwsgi.note_thread(self._thread, self.end)

    def _run(self) -> None:
        try:
            if not self._ended.is_set():
                self._work(self)
        except Stopped:
            pass
        finally:
            del self._work  # its object refers to this one, and that cycle would keep a closed view's keys in memory
        # This is a green thread that has survived a fork. `threading` forgot it at the fork, and would raise an error
        # when it ends. So block it for ever.
        if self.gone:
            threading.Event().wait()

    @property
    def gone(self) -> bool:
        """Whether this process is a forked child, in which the work does not continue."""
        return self._owner.is_inherited

    @property
    def stands_still(self) -> bool:
        """The same as `gone`. Only a task of asyncio can stand still for other reasons."""
        return self.gone

    def sleep(self, seconds: float) -> None:
        """Sleep, as `work` does between its steps. If the work is stopped meanwhile, this raises Stopped."""
        if self._ended.wait(min(seconds, threading.TIMEOUT_MAX)) or self.gone:
            raise Stopped

    def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the work has ended by itself, at most `timeout_s`."""
        if self._thread is not None and not sys.is_finalizing():  # at shutdown, daemon threads no longer run
            self._thread.join(timeout_s)

    def end(self) -> None:
        """Ask the work to end at its next sleep, without waiting for that. The work itself may call this."""
        self._ended.set()

    def stop(self) -> None:
        """Ask the work to end, and wait for its thread, unless that thread is the caller. The wait is limited to
        STOP_S, because the work may be in a callback that waits for the caller."""
        self.end()
        thread = self._thread
        if thread is not None and not self.gone and thread.is_alive() and thread is not threading.current_thread():
            self.wait(STOP_S)


class _Postponed(Background):
    """Work that has no thread until a Starter gives it one."""

    def _begin(self) -> None:
        """Start no thread yet. `start` does that later."""

    @property
    def is_wanted(self) -> bool:
        """Whether the work still needs a thread: it has none yet, and was neither stopped nor left behind by a fork."""
        return not (self._ended.is_set() or self.gone or self._thread)

    def start(self) -> None:
        """Start the thread. If that fails, `is_wanted` stays true, so the Starter tries again."""
        try:
            super()._begin()
        except RuntimeError as error:
            self._thread = None
            _log.warning("could not start thread %s yet: %s", self._name, error)


class Starter:
    """Postpones the thread for background work that begins with a long sleep, such as the renewal of a lease.

    Most locks are released long before their first keep-alive, so a thread for each would be wasted. One polling thread
    watches all such work, and starts a thread for it only shortly before its sleep is over.
    """

    def __init__(self) -> None:
        self._state = Monitor()
        self._due_at: dict[_Postponed, float] = {}
        self._poller: Background | None = None

    def start(self, work: Callable[[Background], None], name: str, due_at: float) -> Background:
        """Start `work`, which has nothing to do before `due_at`."""
        if due_at < now() + POLL_S or uwsgi.will_fork():  # the polling thread outlasts the work
            return Background(work, name)
        postponed = _Postponed(work, name)
        with self._state.lock:
            if self._poller is None or self._poller.gone:
                self._poller = Background(self._poll, "ddb-starter")
            self._due_at[postponed] = due_at
        return postponed

    def _poll(self, poller: Background) -> None:
        """Run in the polling thread: start the work that is due before the next poll. Returns when no work is left."""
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
        """Stop the polling thread, and drop the work that has not started."""
        poller = self._poller
        if poller is not None:
            poller.stop()
        with self._state.lock:
            self._due_at.clear()


def stop_all(*backgrounds: Background | None) -> None:
    """End the `backgrounds`, and wait until they have ended."""
    for background in filter(None, backgrounds):
        background.stop()


class Subscripts:
    """Makes `x["a"]` work for a class with the methods `get`, `put` and `pop`."""

    def __getitem__(self, key: str) -> Any:
        """Return the value, or raise `KeyError`."""
        value = self.get(key, MISSING)  # type: ignore[attr-defined]
        if value is MISSING:
            raise KeyError(key)
        return value

    def __setitem__(self, key: str, value: Any) -> None:
        """Equivalent to `put`."""
        self.put(key, value)  # type: ignore[attr-defined]

    def __delitem__(self, key: str) -> None:
        """Delete the key, or raise `KeyError`."""
        if self.pop(key, MISSING) is MISSING:  # type: ignore[attr-defined]
            raise KeyError(key)

    def __contains__(self, key: object) -> bool:
        """Whether the key exists."""
        return isinstance(key, str) and self.get(key, MISSING) is not MISSING  # type: ignore[attr-defined]


class Dictionary(Subscripts):
    """Adds iteration and `len` to `Subscripts`, for a class that also has the methods `keys` and `count`."""

    def __iter__(self) -> Iterator[str]:
        """Iterate over all keys in order."""
        return iter(self.keys())  # type: ignore[attr-defined, no-any-return]

    def __len__(self) -> int:
        """The number of keys."""
        count: int = self.count()  # type: ignore[attr-defined]
        return count

    def __bool__(self) -> bool:
        """Always True, even if the database is empty."""
        return True  # otherwise `if db:` would call `__len__`, send a request, and be false for an empty database
