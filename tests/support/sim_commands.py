"""Runs real `ddb` commands on simulated time.

Commands block, so each one runs in its own thread. That thread and the simulator take turns, and never run
concurrently. The command gets a stand-in client, which hands each call to a simulated program that uses the asyncio
client.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import io
import queue
import random
import sys
import threading
import types
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple
from unittest import mock

from ddb import aio
from ddb.tools.cli import arguments
from ddb.tools.cli.main import guarded
from ddb.tools.sim.host import WALL_MS
from ddb.util import clock


class Result(NamedTuple):
    code: int
    stdout: str
    stderr: str


async def run_command(db: aio.Client, words: Sequence[str], rng: random.Random) -> Result:
    """Run `ddb WORDS` with the client `db`. Call this from a simulated program, one command at a time."""
    command = arguments.find(words[0])
    args = arguments.parse(command, words[1:])
    args.timeout = args.timeout or command.timeout_s
    thread = _LockStep()
    with _simulated_library(thread, rng):
        code = await thread.run(lambda: guarded(lambda: command.run(_Blocking(db, thread), args)))
    return Result(code, thread.stdout.getvalue(), thread.stderr.getvalue())


class _LockStep:
    """A thread that runs only while the simulator is waiting for it. It has its own `stdout` and `stderr`."""

    def __init__(self) -> None:
        self.stdout, self.stderr = io.StringIO(), io.StringIO()
        self._calls = queue.SimpleQueue()  # calls requested by the thread, then None when it exits
        self._outcomes = queue.SimpleQueue()  # (result, error) pairs sent back to the thread

    async def run(self, work: Callable[[], Any]) -> Any:
        """Run `work` in the thread, and execute the calls that it requests.

        If this coroutine is cancelled, the thread's pending call raises CancelledError.
        """
        ending = []

        def main() -> None:
            self._outcomes.get()
            try:
                ending.extend([work(), None])
            except BaseException as error:
                ending.extend([None, error])
            self._calls.put(None)

        thread = threading.Thread(target=main, daemon=True)
        thread.start()
        outcome = None
        while call := self._give_turn(outcome):
            try:
                result = call()
                outcome = (await result if inspect.isawaitable(result) else result), None
            except (Exception, asyncio.CancelledError) as error:
                outcome = None, error
        thread.join()
        return _unwrap(*ending)

    def _give_turn(self, outcome: object) -> Callable[[], Any] | None:
        with contextlib.redirect_stdout(self.stdout), contextlib.redirect_stderr(self.stderr):
            self._outcomes.put(outcome)
            return self._calls.get()

    def call(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Ask the simulated program to call `function`, and block until the result is ready. Runs in the thread."""
        self._calls.put(lambda: function(*args, **options))
        result = _unwrap(*self._outcomes.get())
        return _Blocking(result, self) if hasattr(result, "__aenter__") or hasattr(result, "__anext__") else result


def _unwrap(result: Any, error: BaseException | None) -> Any:
    if error is not None:
        raise error
    return result


class _Blocking:
    """Wraps an object from the asyncio client so that it behaves like its counterpart in the blocking client."""

    def __init__(self, twin: Any, thread: _LockStep) -> None:
        self._twin = twin
        self._thread = thread

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._twin, name)
        return (lambda *args, **options: self._thread.call(found, *args, **options)) if callable(found) else found

    def __enter__(self) -> Any:
        return self.__aenter__()

    def __exit__(self, *error: object) -> Any:
        return self.__aexit__(*error)

    def __iter__(self) -> Iterator[Any]:
        with contextlib.suppress(StopAsyncIteration):
            while True:
                yield self.__anext__()


@contextlib.contextmanager
def _simulated_library(thread: _LockStep, rng: random.Random) -> Iterator[None]:
    """Patch the CLI modules to use the simulated clock and to take random numbers from `rng`."""
    now = asyncio.get_running_loop().time
    time = types.SimpleNamespace(
        monotonic=now, time=lambda: WALL_MS / 1000 + now(), sleep=lambda for_s: thread.call(asyncio.sleep, for_s)
    )
    stand_ins = [("time", sys.modules["time"], time), ("now", clock.now, now), ("random", random, rng)]
    with contextlib.ExitStack() as patches:
        for module in [module for name, module in sys.modules.items() if name.startswith("ddb.tools.cli.")]:
            for name, real, stand_in in stand_ins:
                if vars(module).get(name) is real:
                    patches.enter_context(mock.patch.object(module, name, stand_in))
        yield
