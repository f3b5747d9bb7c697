"""Runs a program's function so that the blocking client can interrupt it. aio_runner.py does that for asyncio.

Only a signal can interrupt a function safely, and only in the main thread. The signal is SIGVTALRM, which leaves
SIGALRM to the program. Its timer counts processor time, so it also reaches a function that lets no other thread run,
such as a regular expression that backtracks.
"""

from __future__ import annotations

import math
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from types import AsyncGeneratorType, FrameType, GeneratorType
from typing import Any, Final

from ddb.client.callbacks import check_result
from ddb.errors import BadRequest
from ddb.util.clock import now

CLEANUP_S: Final = 3.0  # work that has run out of time is interrupted again after this long


class CutShort(BaseException):
    """The worker interrupts its function. This is no Exception, so that the function does not swallow it by mistake."""


class Runner:
    """The thread that creates this object."""

    def __init__(self) -> None:
        self.was_interrupted = False
        self.cancellation: BaseException | None = None  # only a task of asyncio can have one
        self._thread = threading.get_ident()
        self._due_at = math.inf  # from then on, the signal interrupts the function

    def run(self, function: Callable[[Any], object], argument: object, end_at: float) -> BaseException | None:
        """Call `function`, and return what it has raised. Other threads can interrupt it from `end_at` on."""
        is_timed = end_at < math.inf and _handles_signal()
        try:
            if is_timed:
                self._due_at = end_at
                signal.setitimer(signal.ITIMER_VIRTUAL, max(end_at - now(), 0.001), CLEANUP_S)
            _interruptible(self, function, argument)
        except BaseException as error:
            return error
        finally:
            if is_timed:
                self._due_at = math.inf
                signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        return None

    def interrupt(self) -> bool:
        """From another thread, raise CutShort in the function. Returns False if that is not possible."""
        if self._due_at == math.inf:
            return False
        if self._thread in sys._current_frames():
            signal.pthread_kill(self._thread, signal.SIGVTALRM)  # a signal ends only a wait in the thread that gets it
        else:  # a green thread, whose number the system does not know; the caller runs in the same real thread
            signal.raise_signal(signal.SIGVTALRM)
        return True

    def interrupt_from_handler(self) -> None:
        """From a signal's handler, raise CutShort in the function, if that runs."""
        if self in _running():
            self.was_interrupted = True
            raise CutShort

    def takes_back(self, error: BaseException | None) -> bool:
        """Whether only `interrupt` has caused the `error` of a block. A thread's block is never interrupted."""
        return False

    def frames(self) -> list[FrameType]:
        """The thread's current frames, the innermost first."""
        return list(outwards(sys._current_frames().get(self._thread)))


def pass_on(number: int, handler: Any) -> None:
    """Don't call the program's `handler`. The program waits for a blocking worker, whose return tells it to stop."""


def no_generator(result: object) -> object:
    """Return a function's `result`. Raises BadRequest for a generator, whose work has not been done."""
    if isinstance(result, (GeneratorType, AsyncGeneratorType)):
        raise BadRequest("The function returned a generator, so its body never ran. Use a regular function.")
    return result


def outwards(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield `frame` and its callers."""
    while frame is not None:
        yield frame
        frame = frame.f_back


def _interruptible(runner: Runner, function: Callable[[Any], object], argument: object) -> None:
    """A handler raises only while this frame is on the stack. So a late signal can't hit the worker's own code."""
    check_result("The job", no_generator(function(argument)))


def _running() -> list[Runner]:
    frames = outwards(sys._getframe(1))
    return [frame.f_locals["runner"] for frame in frames if frame.f_code is _interruptible.__code__]


def _handles_signal() -> bool:
    """Install the handler if possible. It stays, because a signal that came after its removal would end the process."""
    if not hasattr(signal, "SIGVTALRM") or threading.current_thread() is not threading.main_thread():
        return False
    if signal.getsignal(signal.SIGVTALRM) is signal.SIG_DFL:
        signal.signal(signal.SIGVTALRM, _on_signal)
    return signal.getsignal(signal.SIGVTALRM) is _on_signal


def _on_signal(number: int, frame: FrameType | None) -> None:
    for runner in _running():
        if now() >= runner._due_at:
            runner._due_at = now() + CLEANUP_S / 2  # the timer and `interrupt` may both send the signal
            runner.interrupt_from_handler()
