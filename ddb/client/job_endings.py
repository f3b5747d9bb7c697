"""Tells from a job's exception whether the job came to its own end, or was interrupted.

`sys.exit(0)` may mean either: a command line program ends with it, and so does many a handler of SIGTERM. The traceback
shows which it was. But click catches Ctrl-C, and later exits with 1 without a trace of it. So an exit with a failure
also counts as an interruption if the process was told to end, as in `ddb once`.

No signal handler is replaced for this, because `asyncio.run` and others act on which handler they find.
"""

from __future__ import annotations

import contextlib
import inspect
import io
import itertools
import os
import signal
import sys
import traceback
from collections.abc import Collection, Iterator
from types import FrameType
from typing import Final, Literal

from ddb.client.runtime.owner import Owner
from ddb.client.runtime.runner import CutShort
from ddb.errors import LockLost

ENDING: Final = {one for one in signal.Signals if one.name in ("SIGTERM", "SIGHUP", "SIGINT", "SIGQUIT")}


class Failure(Exception):
    """Work has failed, and the message alone says why. A queue keeps `traceback` in the place of Python's."""

    traceback = ""


class FinalFailure(Failure):
    """A failure that every retry would repeat, so a worker's item gets none."""


class OutOfTime(LockLost, Failure, TimeoutError):
    """An attempt has lasted longer than its queue's `time_limit_s`."""

    PREFIX: Final = "The time limit of"  # a later attempt recognises the error by this


class Ending:
    """The end of a job that is about to begin."""

    def __init__(self) -> None:
        self.owner = Owner()
        self._earlier = sys.exception()  # the caller is handling it, so it says nothing about the job
        self._signals = b""

    def result_of(self, error: BaseException) -> Literal["ok", "failed", "interrupted"]:
        """Return the result of the job, which has raised `error`."""
        if isinstance(error, Exception):
            return "failed"
        if not isinstance(error, SystemExit) or any(map(_is_interruption, _chain(error, self._earlier))):
            return "interrupted"
        if error.code is None or (isinstance(error.code, int) and error.code == 0):
            return "ok"
        return "failed" if ENDING.isdisjoint(self._signals) else "interrupted"

    @contextlib.contextmanager
    def noting_signals(self) -> Iterator[None]:
        """Note the signals that arrive during the block, if Python can tell them."""
        with contextlib.ExitStack() as stack:
            if os.name == "posix":
                with contextlib.suppress(ValueError, OSError):  # only the main thread may listen
                    self._listen(stack)
            yield

    def _listen(self, stack: contextlib.ExitStack) -> None:
        """Let Python write the number of each signal to a pipe, until `stack` ends."""
        reader, writer = map(stack.enter_context, map(io.FileIO, os.pipe(), "rw"))
        for end in (reader, writer):
            os.set_blocking(end.fileno(), False)

        def stop() -> None:
            with contextlib.suppress(ValueError, OSError):
                if (current := signal.set_wakeup_fd(-1)) != writer.fileno():
                    signal.set_wakeup_fd(current)
            if not self.owner.is_inherited:
                self._signals = reader.read() or b""

        stack.callback(stop)
        if (other := signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)) != -1:
            # A process has one listener. An event loop needs its place back, and any signal that it has just missed.
            signal.set_wakeup_fd(other)
            if missed := reader.read():
                os.write(other, missed)


def was_told_to_stop(error: BaseException, earlier: BaseException | None) -> bool:
    """Whether the work on an item has raised `error` because its program was told to stop. A cancellation or an alarm
    alone does not say that: both also enforce time limits, and an item that hangs must use up its attempts."""
    return isinstance(error, CutShort) or any(map(_is_stop, _chain(error, earlier)))


def ending_worker(error: BaseException | None, earlier: BaseException | None) -> BaseException | None:
    """Return the `error` of a worker's function if it is meant for the worker, too."""
    if type(error).__name__ == "GreenletExit":  # gevent's cancellation
        return error
    is_for_program = not isinstance(error, CutShort) and any(map(_is_stop, _chain(error, earlier)))
    return error if is_for_program else None


def package_of(frame: FrameType) -> str:
    """The top-level package or module whose code runs in `frame`."""
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def is_of_stopped_process(error: BaseException | None) -> bool:
    """Whether `error` says, as `subprocess` does, that a signal to end has killed a process or its shell."""
    return any(getattr(error, "returncode", 0) in (-number, 128 + number) for number in ENDING) if error else False


def _is_stop(error: BaseException) -> bool:
    if isinstance(error, KeyboardInterrupt) or (type(error).__name__ == "CancelledError" and _asyncio_got_ctrl_c()):
        return True
    if isinstance(error, CutShort):  # the worker's own handler has raised it
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if isinstance(error, SystemExit) and _ends_in_loop_callback(frames):
        return True
    return any(_is_signal_handler(*pair, ENDING) for pair in itertools.pairwise(frames))


def _asyncio_got_ctrl_c() -> bool:
    """`asyncio.run` turns Ctrl-C into a cancellation, and only its handler's object knows of that."""
    method = getattr(signal.getsignal(signal.SIGINT), "func", None)
    return bool(getattr(getattr(method, "__self__", None), "_interrupt_count", 0))


def _chain(error: BaseException | None, earlier: BaseException | None) -> Iterator[BaseException]:
    """Yield `error` and the job's exceptions that led to it."""
    seen = {id(earlier)}
    # A time limit is the job's own failure, even though a cancellation or a signal enforces it.
    while error is not None and id(error) not in seen and not isinstance(error, TimeoutError):
        yield error
        seen.add(id(error))
        error = error.__cause__ or error.__context__


def _is_interruption(error: BaseException) -> bool:
    if not isinstance(error, Exception | SystemExit):
        return True
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return _ends_in_loop_callback(frames) or any(itertools.starmap(_is_signal_handler, itertools.pairwise(frames)))


def _ends_in_loop_callback(frames: list[FrameType]) -> bool:
    """Whether an event loop of the job was running no task, but a callback, as it does for `add_signal_handler`."""
    outside_tasks = itertools.takewhile(lambda frame: not frame.f_code.co_flags & inspect.CO_COROUTINE, frames[::-1])
    return any(frame.f_code.co_qualname == "Handle._run" for frame in outside_tasks)


def _is_signal_handler(caller: FrameType, frame: FrameType, numbers: Collection[int] = ()) -> bool:
    """Whether `frame` has interrupted `caller`, for one of the signals `numbers` if there are any. Python passes each
    handler the signal, and the frame that it interrupts."""
    names, rest_name, _, values = inspect.getargvalues(frame)
    rest = values.get(rest_name) if rest_name else ()
    arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
    if any(argument is caller for argument in arguments):
        return not numbers or any(isinstance(argument, int) and argument in numbers for argument in arguments)
    # Some handlers begin with `del number, frame`.
    return (rest is None or any(name not in values for name in names)) and frame.f_code in _code_of_handlers(numbers)


def _code_of_handlers(numbers: Collection[int]) -> Iterator[object]:
    for handler in map(signal.getsignal, numbers or signal.valid_signals()):
        yield getattr(getattr(handler, "func", handler), "__code__", None)  # a `partial` has `func`
