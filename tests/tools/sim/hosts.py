"""Three simulated hosts on one network, each with a small program that records what happens to it."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from typing import Any

from ddb import wire
from ddb.errors import BadRequest
from ddb.net.client_connection import Responder
from ddb.net.limits import Limits
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.host import PORT, Host, SimOperatingSystem
from ddb.tools.sim.network import Connection, Network

SOON_S = 0.01


class Program:
    """A server. A connection that says "hello" belongs to another member: its frames are recorded. Other requests are
    kept."""

    def __init__(self, system: SimOperatingSystem) -> None:
        self.system = system
        self.loop = system.sim_loop
        self.routes = ()
        self.requests: list[Any] = []
        self.pending: list[Responder] = []
        self.members: list[Any] = []  # their connections
        self.received: list[bytes] = []
        self.ended: list[str] = []  # why those connections have ended
        self.calls: list[Any] = []  # for the tests
        self.on_close: Callable[[], object] = lambda: None
        self.closed = 0
        self.listener = system.listen("", PORT, Limits())
        self.listener.serve(self)

    def request(self, request: dict[str, Any], responder: Responder) -> None:
        self.requests.append(request)
        if request["op"] == "wrong":
            raise BadRequest("no")
        if request["op"] == "hello":
            connection = responder.connection.hand_over()
            self.members.append(connection)
            connection.on_payload = self.received.append
            connection.on_close = lambda: self.ended.append(connection.reason)
        else:
            self.pending.append(responder)

    def close(self) -> None:
        self.closed += 1
        self.on_close()
        self.listener.close()


class Dialled:
    """A connection that one host has opened."""

    def __init__(self, host: Host, to: str, timeout_s: float) -> None:
        self.opened_at: float | None = None
        self.closed_at: float | None = None
        self.received: list[bytes] = []
        self.host = host
        assert isinstance(host.program, Program)
        self.channel: Connection = host.program.loop.connect((to, PORT), timeout_s)
        self.channel.on_open, self.channel.on_close = self._open, self._close
        self.channel.on_payload = self.received.append

    def _open(self) -> None:
        self.opened_at = self.host.clock.now

    def _close(self) -> None:
        assert self.closed_at is None, "on_close is called once"
        self.closed_at = self.host.clock.now

    def send(self, *payloads: bytes) -> None:
        self.host.happens(lambda: [self.channel.send(wire.frame(payload)) for payload in payloads], ())

    def close(self) -> None:
        self.host.happens(self.channel.close, ())


class Hosts:
    """The hosts a, b and c."""

    def __init__(self, seed: int = 2) -> None:
        self.clock = Clock()
        self.faults = Counter[str]()
        self.exits: list[tuple[str, type]] = []  # the host, and the type of its error
        self.turns = Counter[str]()
        self.network = Network(self.clock, random.Random(1), lambda kind: self.faults.update([kind]))
        self.hosts = {name: Host(name, self.clock, self.network, random.Random(seed)) for name in "abc"}
        for host in self.hosts.values():
            host.boot = Program
            host.on_exit = lambda host, error: self.exits.append((host.name, type(error)))
            host.on_turn_done = lambda host: self.turns.update([host.name])
            host.start()
        self.turns.clear()

    def __getitem__(self, name: str) -> Host:
        return self.hosts[name]

    def program(self, name: str) -> Program:
        program = self.hosts[name].program
        assert isinstance(program, Program)
        return program

    def wait(self, seconds: float = SOON_S) -> None:
        """Let simulated time pass."""
        end = self.clock.now + seconds
        while self.clock.step(end):
            pass

    def dial(self, src: str = "a", dst: str = "b", timeout_s: float = 1.0) -> Dialled:
        return Dialled(self.hosts[src], dst, timeout_s)

    def connect(self, src: str = "a", dst: str = "b") -> Dialled:
        """A connection on which `src` has said hello to `dst`."""
        dialled = self.dial(src, dst)
        dialled.send(b'{"op":"hello"}')
        self.wait()
        assert dialled.opened_at is not None and self.program(dst).members
        return dialled
