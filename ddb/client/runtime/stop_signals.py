"""Tells the workers in the main thread of SIGTERM and Ctrl-C.

A process has one handler for a signal, but an event loop may run many workers. So they share one.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any, Final

_listeners: Final[list[Callable[[], None]]] = []
_replaced: Final[dict[int, Any]] = {}  # the program's own handlers


@contextlib.contextmanager
def listening(listener: Callable[[], None]) -> Iterator[None]:
    """Call `listener` for each signal during the block. Does nothing outside of the main thread."""
    try:
        if threading.current_thread() is threading.main_thread():
            _listeners.append(listener)
            for number in (signal.SIGTERM, signal.SIGINT):
                # None stands for a handler that is not written in Python, and could not be put back.
                if signal.getsignal(number) not in (_handle, signal.SIG_IGN, None):
                    _replaced[number] = signal.signal(number, _handle)
        yield
    finally:
        if listener in _listeners:
            _listeners.remove(listener)
            if not _listeners:
                restore()


def restore() -> None:
    """Give the signals back to the program's own handlers."""
    _listeners.clear()
    while _replaced:
        number, handler = _replaced.popitem()
        if signal.getsignal(number) is _handle:
            signal.signal(number, handler)


def _handle(number: int, frame: object) -> None:
    for listener in list(_listeners):
        listener()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=restore)  # or `multiprocessing` could not terminate a job's processes
