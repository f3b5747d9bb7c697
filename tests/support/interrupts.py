"""Simulates Ctrl-C in the blocking client, either with real signals or at a chosen call, return or line."""

from __future__ import annotations

import contextlib
import gc
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ddb.client import prefetched_leases
from ddb.client.generated import core
from ddb.client.runtime import threads


@contextlib.contextmanager
def interrupting(
    every_s: float, error: type[BaseException] = KeyboardInterrupt
) -> Iterator[Callable[[Callable[[], Any]], Any]]:
    """Send SIGINT periodically, and yield a wrapper that runs a function while exposed to those signals.

    The wrapper returns the function's result, or None if a signal raised `error` inside it. Each call is interrupted at
    most twice, because no Python code can clean up under an endless stream of interrupts. The interval between signals
    grows until a call completes, so that the test also makes progress on a slow machine.
    """
    left, pause_s, stop = 0, every_s, threading.Event()

    def interrupt(_: int, frame: Any) -> None:
        nonlocal left
        if any(caller.f_code.co_name == "unraisable_hook" for caller, _ in traceback.walk_stack(frame)):
            return  # the previous interrupt hit a finalizer, and pytest is reporting that
        if left:  # never interrupt the test's own code, where the client couldn't handle it
            left -= 1
            raise error

    def call(work: Callable[[], Any]) -> Any:
        nonlocal left, pause_s
        result = None
        try:
            left = 2
            result = work()
            left = 0
            pause_s = every_s
        except error:
            left = 0
            pause_s *= 1.5
            interrupts.append(1)
        return result

    def send() -> None:
        while not stop.wait(pause_s):
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    interrupts: list[int] = []
    handler, thread = signal.signal(signal.SIGINT, interrupt), threading.Thread(target=send)
    thread.start()
    try:
        yield call
    finally:
        stop.set()
        thread.join()
        signal.signal(signal.SIGINT, handler)
    assert interrupts


# `interrupted_at` skips these modules. Every request passes through them, so the same points would be tested many times
# over. Also, an interrupt inside `numbering.end` makes the session's `with` block wait for the client's full timeout.
# `interrupting` does cover these modules.
EXCLUDED = {"core", "operations", "numbering", "sessions", "session_pool"}
OWN = {str(path) for path in Path(core.__file__).parent.rglob("*.py") if path.stem not in EXCLUDED}
OWN |= {threads.__file__, prefetched_leases.__file__}


def interrupted_at(moment: int, work: Callable[[], object]) -> bool:
    """Run `work`, and raise KeyboardInterrupt on entry to or exit from a client function, as a signal might.

    `moment` selects which entry or exit, counting from 0. Returns whether `work` got that far.
    """

    def look(frame: Any, event: str, _argument: object) -> None:
        nonlocal moment
        if event in ("call", "return") and frame.f_code.co_filename in OWN:
            moment -= 1
            if moment < 0:
                sys.setprofile(None)
                raise KeyboardInterrupt

    sys.setprofile(look)
    try:
        work()
    except KeyboardInterrupt:
        pass
    finally:
        sys.setprofile(None)
    return moment < 0  # true even if Python discarded the exception, as it does in a finalizer


def methods(cls: type, *prefixes: str) -> tuple[str, ...]:
    """Return the `names` argument that makes `interrupted_at_line` select the methods of `cls`.

    If `prefixes` are given, select only the methods whose names start with one of them.
    """
    for prefix in prefixes:
        assert any(name.startswith(prefix) for name in vars(cls)), f"{cls} has no method that begins with {prefix}"
    return tuple(f"{cls.__qualname__}.{prefix}" for prefix in prefixes or [""])


def interrupted_at_line(
    moment: int, work: Callable[[], object], names: tuple[str, ...], error: type[BaseException] = KeyboardInterrupt
) -> bool:
    """Run `work`, and raise `error` just before the `moment`th executed line, counting from 0.

    Only lines in functions whose qualified names start with one of `names` are counted. Returns whether `work` got that
    far. Fails if `work` swallows the error.
    """

    def look(frame: Any, event: str, _argument: object) -> Any:
        nonlocal moment
        if event == "line":
            moment -= 1
            if moment == -1:
                raise error
        return look if frame.f_code.co_qualname.startswith(names) else None

    before = sys.gettrace()
    # Disable garbage collection, which would close generators left over from earlier calls. Python would discard an
    # error raised during that cleanup.
    gc.disable()
    sys.settrace(look)
    try:
        work()
    except error:
        assert moment < 0
        return True
    finally:
        sys.settrace(before)
        gc.enable()
    assert moment >= 0, "the interrupt was swallowed"
    return False
