"""Signals for commands that must clean up, like removing the keys that they put into a user's cluster."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator
from types import FrameType

from ddb.util.system import IS_UNIX


class Interrupts:
    """Within the `with` block, Ctrl-C, SIGTERM and SIGHUP raise KeyboardInterrupt, unless they are deferred.

    SIGINT is handled even if it was ignored before, as it is for a script's background jobs.
    """

    def __init__(self) -> None:
        self.requested = False
        """Whether a signal has arrived within `deferred()`. The code in that block should poll this, and stop."""
        self._deferring = False
        self._before: dict[int, signal._HANDLER] = {}

    @contextlib.contextmanager
    def deferred(self) -> Iterator[None]:
        """Within this block, the first signal only sets `requested`. The second one raises KeyboardInterrupt."""
        self._deferring = True
        try:
            yield
        finally:
            self._deferring = False

    def __enter__(self) -> Interrupts:
        if threading.current_thread() is threading.main_thread():
            numbers = [signal.SIGINT, signal.SIGTERM]
            if IS_UNIX and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # under nohup, SIGHUP stays ignored
                numbers.append(signal.SIGHUP)
            self._before = {number: signal.signal(number, self._handle) for number in numbers}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if not self._deferring:
            raise KeyboardInterrupt
        self._deferring = False
        self.requested = True
