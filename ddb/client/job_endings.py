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
from collections.abc import Iterator
from types import FrameType
from typing import Final, Literal

from ddb.client.runtime.owner import Owner

ENDING: Final = {one for one in signal.Signals if one.name in ("SIGTERM", "SIGHUP", "SIGINT", "SIGQUIT")}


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


def _is_signal_handler(caller: FrameType, frame: FrameType) -> bool:
    """Whether `frame` has interrupted `caller`. Python passes each handler the frame that it interrupts."""
    names, rest_name, _, values = inspect.getargvalues(frame)
    rest = values.get(rest_name) if rest_name else ()
    arguments = [*map(values.get, names), *(rest if isinstance(rest, tuple) else ())]
    if any(argument is caller for argument in arguments):
        return True
    # Some handlers begin with `del number, frame`.
    return (rest is None or any(name not in values for name in names)) and frame.f_code in _code_of_handlers()


def _code_of_handlers() -> Iterator[object]:
    for handler in map(signal.getsignal, signal.valid_signals()):
        yield getattr(getattr(handler, "func", handler), "__code__", None)  # a `partial` has `func`
