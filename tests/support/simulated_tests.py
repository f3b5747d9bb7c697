"""Tests that are programs on simulated time, and that see or disturb single requests where the nodes receive them.

    @simulated()
    async def test_a_get_is_one_request(sim):
        await sim.connect().get("k")
        assert sim.ops == ["get"]

simulated.py has the hosts, and the faults of nodes and networks.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import random
from collections.abc import Callable, Coroutine, Iterator
from typing import Any
from unittest import mock

from ddb import wire
from ddb.config import Timing
from ddb.errors import DdbError
from ddb.service.handlers import NodeService
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.host import Host
from ddb.tools.sim.network import Network
from tests.support.sim_loop import SimEventLoop, simulated_library
from tests.support.simulated import SimulatedPrograms

TIMING = Timing(tick_s=0.1, heartbeat_s=0.2)  # fewer ticks than by default, because they take most of the time
ASIDES = ("ping", "status", "watch")  # a client sends these to get to know a node, and to wait
LOST_AFTER_S = 0.02  # by then a node has applied a request


class Asked(dict[str, Any]):
    """A request that a program has sent to the node `at`."""

    def __init__(self, request: dict[str, Any], responder: Any) -> None:
        super().__init__(request)
        self.responder = responder
        self.connection = responder.connection.accepted
        self.at = self.connection.host.name

    @property
    def reply(self) -> Any:
        """What the node has answered."""
        return wire.decode(self.responder.out.partition(b"\n")[2])

    def lose_reply(self) -> None:
        """Drop what the node sends from now on, and soon end the connection."""
        flow = self.connection.far.flows["down"]
        put = flow.put
        flow.put = lambda data: data or put(data)
        host = self.connection.host
        host.clock.after(LOST_AFTER_S, host, self.connection.close)


class Observed(SimulatedPrograms):
    """`asked` has the requests of the programs, without the ASIDES.

    `on_request` gets each of these before its node does. It may answer in the node's place, with `responder.reply`.
    A node begins the operations in `delays_s` so much later, and sends heartbeats meanwhile. The share `loss` of the
    replies is lost, if the client can repeat the request.
    """

    def __init__(self, nodes: int, seed: int, **plan: Any) -> None:
        super().__init__(nodes, seed, **{"timing": TIMING, **plan})
        self.rng = random.Random(seed)
        self.asked: list[Asked] = []
        self.on_request: Callable[[Asked], object] = lambda request: None
        self.delays_s: dict[str, float] = {}
        self.loss = 0.0

    def __enter__(self) -> Observed:
        super().__enter__()
        begin = NodeService.request

        def receive(service: NodeService, request: dict[str, Any], responder: Any) -> None:
            if responder.connection.accepted.far.host.name in self.loops and request["op"] not in ASIDES:
                self._receive(Asked(request, responder), functools.partial(begin, service))
            else:
                begin(service, request, responder)

        self._exit.enter_context(mock.patch.object(NodeService, "request", receive))
        return self

    def _receive(self, request: Asked, begin: Callable[[dict[str, Any], Any], None]) -> None:
        def begin_late() -> None:
            request.responder.connection.arrived_at = request.connection.host.now()
            try:  # it was in time, and only the commit is slow
                begin({**request, "deadline": None}, request.responder)
            except DdbError as error:
                request.responder.fail(error)

        self.asked.append(request)
        self.on_request(request)
        if ("seq" in request or request["op"] in ("get", "scan", "txn")) and self.rng.random() < self.loss:
            request.lose_reply()
        if request["op"] in self.delays_s:
            self.clock.after(self.delays_s[request["op"]], request.connection.host, begin_late)
        elif not request.responder.done:
            begin(dict(request), request.responder)

    @property
    def ops(self) -> list[str]:
        """The operations that were asked for, in order."""
        return [request["op"] for request in self.asked]

    @property
    def leases(self) -> dict[int, int]:
        """The milliseconds of each lease's ttl, as the leader has them."""
        return dict(self.node(self.leader).engine.replica.machine.leases.ttl_ms)

    async def operate(self, **request: Any) -> dict[str, Any]:
        """Send a request from outside the programs, and return the reply."""
        replies = list[Any]()
        self.cluster.ask(request, done=replies.append)
        await self.until(lambda: replies)
        assert isinstance(replies[0], dict), replies[0]
        return replies[0]

    async def end_lease(self, lease: int) -> None:
        """End a lease behind its holder's back."""
        await self.operate(op="lease_revoke", lease=lease)

    async def fail_leader(self, fault: str = "kill") -> None:
        """Kill or freeze the leader for two seconds, and wait until it follows the next one."""
        await self.until(lambda: self.cluster.leader)
        if fault == "kill":
            self.kill(self.leader, restart_s=2.0)
        else:
            self.pause(self.leader, 2.0)
        await asyncio.sleep(2.5)

    @contextlib.contextmanager
    def takes(self, least_s: float, most_s: float) -> Iterator[None]:
        """Assert how long the block takes."""
        began_at = self.now
        yield
        assert least_s <= self.now - began_at <= most_s, f"it took {self.now - began_at:.3f} s"


def simulated(nodes: int = 1, **plan: Any) -> Callable[[Callable[..., Any]], Callable[..., None]]:
    """Run an `async` test as a program on the host "main". Its first argument is an `Observed` cluster, which takes
    the test's argument `seed` if it has one."""

    def decorate(test: Callable[..., Any]) -> Callable[..., None]:
        @functools.wraps(test)
        def play(**arguments: Any) -> None:
            with Observed(nodes, arguments.get("seed", 1), **plan) as sim:
                sim.play(test(sim, **arguments))

        parameters = list(inspect.signature(test).parameters.values())[1:]
        play.__signature__ = inspect.Signature([one.replace(kind=one.KEYWORD_ONLY) for one in parameters])
        del play.__wrapped__
        return play

    return decorate


def play_alone(work: Coroutine[Any, Any, Any], within_s: float = 600.0) -> Any:
    """Run `work` on simulated time, in a network without nodes. Returns its result."""
    clock, rng = Clock(), random.Random(1)
    loop = SimEventLoop(Host("main", clock, Network(clock, rng, lambda fault: None), rng))
    with simulated_library(clock, rng), contextlib.closing(loop):
        task = loop.create_task(work)
        while not task.done():
            assert clock.step(within_s), f"not within {within_s} s"
        return task.result()
