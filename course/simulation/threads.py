"""Locks and threads that wait in virtual time.

Python builds `Condition`, `Event`, `Semaphore`, `Timer`, `Queue`, futures and pools on these two, so they need no
replacement. Some of them also have C implementations, which would block without yielding to the scheduler, so `install`
selects the pure Python versions.
"""

import _threading_local
import itertools
import sys
import threading
from collections.abc import Callable, Iterable, Mapping
from types import CodeType, FrameType
from typing import Any

from course.simulation.program import Line, program
from course.simulation.scheduler import Task, scheduler


class Signal:
    """A lock without an owner. A thread in `Condition.wait` blocks on one until `notify` releases it."""

    def __init__(self) -> None:
        self._is_held = False
        self._waiters: list[Task] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock, and return whether that succeeded."""
        if self._is_held and blocking:
            scheduler.wait(lambda: not self._is_held, None if timeout < 0 else timeout, self._waiters)
        if self._is_held:
            return False
        self._is_held = True
        return True

    def release(self) -> None:
        """Release the lock."""
        if not self._is_held:
            raise RuntimeError("release unlocked lock")
        self._is_held = False
        if self._waiters:
            scheduler.wake(self._waiters)

    def locked(self) -> bool:
        """Return whether the lock is held."""
        return self._is_held

    _at_fork_reinit = __init__


class Lock(Signal):
    """A replacement for `threading.Lock` that tracks its holder and waiters, so that deadlocks can be reported."""

    holder: Task
    taken_in: tuple[CodeType, int] | None = None  # uses a bytecode offset, as line numbers are slow to compute

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Acquire the lock, and return whether that succeeded."""
        task = scheduler.current
        task.wanted_lock = self
        has_it = Signal.acquire(self, blocking, timeout)
        task.wanted_lock = None
        if has_it:
            self.holder = task
            task.locks.append(self)
            frame: FrameType | None = None if task.owner is scheduler.driver else sys._getframe(1)
            while frame and frame.f_code.co_filename not in program.codes:
                frame = frame.f_back
            self.taken_in = (frame.f_code, frame.f_lasti) if frame else None
        return has_it

    def taken(self) -> Line | None:
        """Return the line of the program that last acquired the lock."""
        if self.taken_in is None:
            return None
        code, offset = self.taken_in
        number = next(number for _, end, number in code.co_lines() if offset < end)
        return Line(code.co_filename, code.co_name, number or code.co_firstlineno)

    def release(self, *_: object) -> None:
        """Release the lock."""
        Signal.release(self)
        self.holder.locks.remove(self)

    __enter__, __exit__ = acquire, release


def _reentrant_lock() -> Any:
    lock = vars(threading)["_PyRLock"]()
    lock._block = Lock()
    return lock


class Thread:
    """A replacement for `threading.Thread`. Programs subclass it, so its internal attributes have private names."""

    __numbers = itertools.count(1)

    def __init__(
        self,
        group: None = None,
        target: Callable[..., object] | None = None,
        name: str | None = None,
        args: Iterable[object] = (),
        kwargs: Mapping[str, object] | None = None,
        *,
        daemon: bool | None = None,
        context: Any = None,
    ) -> None:
        self.__number = next(self.__numbers)
        self.__task: Task | None = None
        self.__context = context
        self._target, self._args, self._kwargs = target, args, kwargs or {}
        self.name = name or f"Thread-{self.__number}"
        self.daemon: bool = current_thread().daemon if daemon is None else daemon
        self.ident: int | None = None
        self.native_id: int | None = None

    def __hash__(self) -> int:
        return self.__number  # hashing by memory address would order a set of threads differently in each run

    def start(self) -> None:
        """Start `run` in a new task."""
        if self.__task is not None:
            raise RuntimeError("threads can only be started once")
        self._attach_to_task(scheduler.spawn(scheduler.current.owner, self.__live))

    def _attach_to_task(self, task: Task) -> None:
        self.__task, task.thread = task, self
        self.ident = self.native_id = task.carrier.ident

    def __live(self) -> None:
        try:
            self.run() if self.__context is None else self.__context.run(self.run)
        except BaseException as error:
            if scheduler.current.owner is scheduler.driver:
                raise
            threading.excepthook(threading.ExceptHookArgs((type(error), error, error.__traceback__, self)))
        self._target, self._args, self._kwargs = None, (), {}

    def run(self) -> None:
        """Call the thread's target."""
        if self._target is not None:
            self._target(*self._args, **self._kwargs)

    def join(self, timeout: float | None = None) -> None:
        """Wait for the thread to finish."""
        task = self.__task
        if task is None:
            raise RuntimeError("cannot join thread before it is started")
        if task is scheduler.current:
            raise RuntimeError("cannot join current thread")
        scheduler.wait(lambda: task.is_done, timeout, task.joiners)

    def is_alive(self) -> bool:
        """Return whether the thread has started and not yet finished."""
        return self.__task is not None and not self.__task.is_done


def current_thread() -> Thread:
    """Return the thread that is currently running."""
    return _thread_of(scheduler.current)


def _thread_of(task: Task) -> Thread:
    if task.thread is None:
        Thread(name="MainThread", daemon=False)._attach_to_task(task)
    thread: Thread = task.thread
    return thread


def install() -> None:
    """Replace Python's locks and threads with the simulated ones."""
    for old_name in ("getName", "setName", "isDaemon", "setDaemon"):
        setattr(Thread, old_name, getattr(threading.Thread, old_name, None))
    threading.Timer.__bases__ = (Thread,)
    vars(threading).update(
        Lock=Lock,
        RLock=_reentrant_lock,
        _allocate_lock=Signal,
        Thread=Thread,
        current_thread=current_thread,
        main_thread=lambda: _thread_of(scheduler.current.owner.tasks[0]),
        enumerate=lambda: list(map(_thread_of, scheduler.current.owner.tasks)),
        active_count=lambda: len(scheduler.current.owner.tasks),
        local=_threading_local.local,  # the C version would leak values to the next task on the same real thread
    )
    vars(_threading_local).update(current_thread=current_thread, RLock=_reentrant_lock)
    vars(sys)["modules"]["_queue"] = None
    sys.modules.pop("queue", None)
