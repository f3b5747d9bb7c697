"""Tells the workers in the main thread of SIGTERM and Ctrl-C, and then gives those signals back to the program.

A process has one handler for a signal, but an event loop may run many workers. So they share one.

Invariants:
- A forked child gets each signal as it would without the workers.
- The handler takes no lock, because the code that it has interrupted may hold that lock.
"""

from __future__ import annotations

import _thread
import contextlib
import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

_log = logging.getLogger("ddb.client")
NUMBERS: Final = (signal.SIGTERM, signal.SIGINT)
LOG_WAIT_S: Final = 1.0

_listeners: Final[list[Callable[[], None]]] = []
_stopping: Final[set[Callable[[], None]]] = set()  # the listeners that have heard a signal
_held_back: Final[dict[int, Any]] = {}  # those signals, each with the handler that would have got it
_announcements: Final[list[_thread.LockType]] = []  # each is locked until its line is logged
_forking: Final = threading.local()


@contextlib.contextmanager
def listening(listener: Callable[[], None], pass_on: Callable[[int, Any], None]) -> Iterator[None]:
    """Call `listener` for each signal during the block. Does nothing outside of the main thread.

    When the last block that has heard a signal ends, it calls `pass_on` with the signal and the replaced handler.
    """
    try:
        if threading.current_thread() is threading.main_thread():
            _listeners.append(listener)
            for number in NUMBERS:
                handler = signal.getsignal(number)
                # None stands for a handler that is not written in Python, and could not be put back.
                if handler not in (signal.SIG_IGN, None) and not isinstance(handler, _Handler):
                    signal.signal(number, _Handler(handler))
        yield
    finally:
        if listener in _listeners:
            _listeners.remove(listener)
            if not _listeners:
                restore()
        if listener in _stopping:
            _stopping.remove(listener)
            if not _stopping:
                _finish(pass_on)


def restore() -> None:
    """Give later signals to the program's own handlers."""
    for number in NUMBERS:
        if isinstance(handler := signal.getsignal(number), _Handler):
            signal.signal(number, handler.replaced)


class _Handler:
    """The workers' handler, which has `replaced` that of the program."""

    def __init__(self, replaced: Any) -> None:
        self.replaced = replaced

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if _listeners:
            if not _stopping:
                _announce(number)
            _stopping.update(_listeners)
            _held_back[number] = self.replaced
            for listener in list(_listeners):
                listener()
        # A server that started after the workers, as uvicorn may, has saved this handler and outlived them.
        elif callable(self.replaced):
            self.replaced(number, frame)
        elif signal.getsignal(number) is self:
            restore()
            signal.raise_signal(number)


def _announce(number: int) -> None:
    """Log the signal from another thread, because `logging` and `threading` take locks."""
    pending = _thread.allocate_lock()
    pending.acquire()

    def log() -> None:
        _log.warning(
            "Got %s; workers in this process will stop after their current items.", signal.Signals(number).name
        )
        pending.release()

    with contextlib.suppress(RuntimeError):  # no thread can start
        _thread.start_new_thread(log, ())
        _announcements.append(pending)


def _finish(pass_on: Callable[[int, Any], None]) -> None:
    handlers = dict(_held_back)
    _held_back.clear()
    while _announcements:
        _announcements.pop().acquire(timeout=LOG_WAIT_S)
    for number, handler in handlers.items():
        pass_on(number, handler)


# A child begins with the workers' handler. If `terminate()` came before that is gone, Python would drop the signal, and
# the child would live on. So the signals are blocked during a fork.


def _before_fork() -> None:
    if _listeners:
        _forking.blocked = set(NUMBERS) - signal.pthread_sigmask(signal.SIG_BLOCK, ())
        signal.pthread_sigmask(signal.SIG_BLOCK, NUMBERS)


def _after_fork() -> None:
    if blocked := vars(_forking).pop("blocked", None):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)


def _in_child() -> None:
    for state in (_listeners, _stopping, _held_back, _announcements):
        state.clear()
    restore()
    _after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
