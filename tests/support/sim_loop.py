"""An asyncio event loop that uses the simulator's clock and network, so that `ddb.aio` can run on it unchanged.

Each simulated program has its own host and loop, so it can be paused or killed while the others keep running. Each turn
of the loop is one event on the simulated clock. Like asyncio's own loops, it handles input before timers.

The client also gets the time, random numbers and sockets from the standard library. `simulated_library` replaces those
in the client's modules, so that a run depends only on its seed.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import os
import random
import socket
import sys
import threading
import types
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import ddb.aio  # noqa: F401  (loads the modules that `simulated_library` patches)
from ddb.client import undo
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.host import Host
from ddb.util import clock as real_clock
from tests.support.sim_sockets import Line, Socket, Transport

TURN_S = 0.00002  # each turn takes some time, so the clock advances even if a program never waits
LAST_TURNS_MAX = 10_000
PID = -1  # not a real pid, so the test process doesn't clean up simulated clients when it exits


class SimEventLoop(asyncio.BaseEventLoop):
    """The event loop of the program on `host`, driven by the simulated clock.

    `errors` collects the errors that asyncio would normally log.
    """

    def __init__(self, host: Host) -> None:
        super().__init__()
        self.host = host
        self.line = Line(host)
        self.errors: list[dict[str, Any]] = []
        self.set_exception_handler(lambda _, context: self.errors.append(context))
        self._soon = deque[asyncio.Handle]()
        self._due = list[asyncio.TimerHandle]()
        self._has_turn = False  # whether the next turn is already scheduled
        self._is_dead = False
        self._thread_id = threading.get_ident()  # makes `is_running()` true until the loop is closed

    def time(self) -> float:
        return self.host.clock.now

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None) -> Any:
        handle = asyncio.Handle(callback, args, self, context)
        self._soon.append(handle)
        self._wake()
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: contextvars.Context | None = None
    ) -> Any:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        self.host.clock.at(max(when, self.time()), None, self._ring, timer)
        return timer

    async def sock_connect(self, sock: Any, address: Any) -> None:
        answered = self.create_future()
        sock.on_event = lambda: answered.done() or answered.set_result(None)
        sock.connect(address)
        await answered
        if not sock.established:
            raise sock.error or ConnectionResetError()

    async def create_connection(self, factory: Callable[[], Any], *, sock: Socket) -> Any:
        protocol = factory()
        transport = Transport(self, sock, protocol)
        try:
            await asyncio.sleep(0)
        except BaseException:
            transport.close()
            raise
        return transport, protocol

    def kill(self, power: bool = False) -> None:
        """Kill the program, as SIGKILL would.

        With `power`, simulate a power failure instead, so that peers aren't told that its connections have closed.
        """
        self._is_dead = True
        self.host.die(power)
        self.host.down = True

    def close(self) -> None:
        """Kill the program and let its tasks unwind. They can no longer use the network, and no time passes."""
        if self.is_closed():
            return
        self.kill()
        self.host.network.block([(self.host.name, other) for other in self.host.network.hosts])
        for _ in range(LAST_TURNS_MAX):
            tasks = asyncio.all_tasks(self)
            if not tasks and not self._soon:
                break
            for task in tasks:
                task.cancel()
            self._turn()
        self._thread_id = None
        super().close()

    def _ring(self, timer: asyncio.TimerHandle) -> None:
        if not timer.cancelled():
            self._due.append(timer)
            self._wake()

    def _wake(self) -> None:
        if not self._has_turn and not self._is_dead:
            self._has_turn = True
            # Use `post`, so that a host that was paused handles its queued input first.
            self.host.clock.after(TURN_S, self.host, self.host.post, self._turn)

    def _turn(self) -> None:
        self._has_turn = False
        handles = [*self._soon, *self._due]
        self._soon.clear()
        self._due.clear()
        outer, hooks = asyncio._get_running_loop(), sys.get_asyncgen_hooks()
        asyncio._set_running_loop(self)
        sys.set_asyncgen_hooks(self._asyncgen_firstiter_hook, self._asyncgen_finalizer_hook)
        try:
            for handle in handles:
                if not handle.cancelled():
                    handle._run()
        finally:
            sys.set_asyncgen_hooks(*hooks)
            asyncio._set_running_loop(outer)


def _like(module: types.ModuleType, **changes: Any) -> Any:
    return types.SimpleNamespace(**{**vars(module), **changes})


@contextlib.contextmanager
def simulated_library(clock: Clock, rng: random.Random) -> Iterator[None]:
    """Patch the asyncio client to use the simulated `clock`, random numbers from `rng`, and simulated sockets."""

    def now() -> float:
        return clock.now

    def select(readers: list[Socket], *_: object) -> tuple[list[Socket], list[Socket], list[Socket]]:
        return [sock for sock in readers if sock.is_readable], [], []

    seeded = {name: getattr(rng, name) for name in ("random", "randrange", "shuffle", "uniform")}
    stand_ins = {
        "time": types.SimpleNamespace(monotonic=now),
        "thread_time": now,
        "random": types.SimpleNamespace(Random=lambda: random.Random(rng.random()), **seeded),
        "os": _like(os, getpid=lambda: PID, urandom=rng.randbytes),
        "select": types.SimpleNamespace(select=select),
        "socket": _like(
            socket,
            socket=lambda *_: Socket(asyncio.get_running_loop().line),
            inet_pton=lambda *_: b"",  # simulated host names need no DNS lookup
            gethostname=lambda: asyncio.get_running_loop().host.name,
        ),
    }
    with contextlib.ExitStack() as patches:
        patches.enter_context(mock.patch.dict(undo._undos))
        for name, module in list(sys.modules.items()):
            if name.startswith("ddb.client.") and not name.startswith("ddb.client.generated"):
                found = {name: stand_in for name, stand_in in stand_ins.items() if name in vars(module)}
                if vars(module).get("now") is real_clock.now:
                    found["now"] = now
                patches.callback(vars(module).update, {name: vars(module)[name] for name in found})
                vars(module).update(found)
        yield
