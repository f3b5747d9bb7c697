"""An asyncio event loop on the simulator's clock and network, on which `ddb.aio` runs unchanged.

Each simulated program has a host and a loop of its own, so one can be paused or killed while the others go on. A turn
of the loop is one event of the simulated clock. As in asyncio's own loops, it handles input before timers.

The client also asks the standard library for the time, random numbers and sockets. `simulated_library` gives its
modules stand-ins for those, so that a run depends on its seed alone.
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

import ddb.aio  # noqa: F401  (loads the modules that get stand-ins)
from ddb.client import undo
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.host import Host
from ddb.util import clock as real_clock
from tests.support.sim_sockets import Line, Socket, Transport

TURN_S = 0.00002  # so that time passes for a program that never waits
LAST_TURNS_MAX = 10_000
PID = -1  # no real process has it, so the end of this one cleans up for no simulated client


class SimEventLoop(asyncio.BaseEventLoop):
    """The loop of the program on `host`. The simulated clock drives it. `errors` collects what asyncio would log."""

    def __init__(self, host: Host) -> None:
        super().__init__()
        self.host = host
        self.line = Line(host)
        self.errors: list[dict[str, Any]] = []
        self.set_exception_handler(lambda _, context: self.errors.append(context))
        self._soon = deque[asyncio.Handle]()
        self._due = list[asyncio.TimerHandle]()
        self._has_turn = False  # the next one is scheduled
        self._is_dead = False
        self._thread_id = threading.get_ident()  # it counts as running until it is closed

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
        """End the program at once, as SIGKILL does. With `power`, nobody closes its connections."""
        self._is_dead = True
        self.host.die(power)
        self.host.down = True

    def close(self) -> None:
        """Kill the program, and let its tasks unwind. They reach nobody any more, and no time passes."""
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
            self.host.clock.after(TURN_S, self.host, self.host.post, self._turn)  # behind the input of a paused host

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
    """Within it, the asyncio client has the simulated `clock`, random numbers from `rng`, and simulated sockets."""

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
            inet_pton=lambda *_: b"",  # the name of a simulated host needs no look-up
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
