"""Runs tests as programs on simulated time, and lets them inspect or disrupt each request as it reaches a node.

    @simulated()
    async def test_a_get_is_one_request(sim):
        await sim.connect().get("k")
        assert sim.ops == ["get"]

See simulated.py for the hosts, and for node and network faults.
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

from ddb import strict_json
from ddb.config import Timing
from ddb.errors import DdbError
from ddb.service.handlers import NodeService
from ddb.tools.sim.clock import Clock
from ddb.tools.sim.host import Host
from ddb.tools.sim.network import Network
from tests.support.sim_loop import SimEventLoop, simulated_library
from tests.support.simulated import SimulatedPrograms

TIMING = Timing(tick_s=0.1, heartbeat_s=0.2)  # tick less often than usual, because ticks dominate the run time
ASIDES = ("ping", "status", "watch")  # not recorded; clients use these to probe a node or to wait for changes
LOST_AFTER_S = 0.02  # long enough for a node to apply a request


class Asked(dict[str, Any]):
    """A request that a program has sent to the node `at`."""

    def __init__(self, request: dict[str, Any], responder: Any) -> None:
        super().__init__(request)
        self.responder = responder
        self.connection = responder.connection.accepted
        self.at = self.connection.host.name

    @property
    def reply(self) -> Any:
        """The node's reply to this request."""
        return strict_json.decode(self.responder.out.partition(b"\n")[2])

    def lose_reply(self) -> None:
        """Drop everything that the node sends on this connection from now on, and close it shortly afterwards."""
        flow = self.connection.far.flows["down"]
        put = flow.put
        flow.put = lambda data: data or put(data)
        host = self.connection.host
        host.clock.after(LOST_AFTER_S, host, self.connection.close)


class Observed(SimulatedPrograms):
    """A simulated cluster that records the programs' requests in `asked`, except for the operations in ASIDES.

    `on_request` is called with each recorded request before the node sees it. It can use `responder.reply` to answer
    instead of the node. `delays_s` maps operations to the time that a node waits before starting them, during which it
    sends heartbeats. `loss` is the fraction of replies to drop, among requests that the client can safely retry.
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
            try:  # clear the deadline: the request arrived in time, and the delay simulates a slow commit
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
        """The operation names of the recorded requests, in order."""
        return [request["op"] for request in self.asked]

    @property
    def leases(self) -> dict[int, int]:
        """The TTL of each lease in milliseconds, according to the leader."""
        return dict(self.node(self.leader).engine.replica.machine.leases.ttl_ms)

    async def operate(self, **request: Any) -> dict[str, Any]:
        """Send a request from outside the programs, and return the reply."""
        replies = list[Any]()
        self.cluster.ask(request, done=replies.append)
        await self.until(lambda: replies)
        assert isinstance(replies[0], dict), replies[0]
        return replies[0]

    async def end_lease(self, lease: int) -> None:
        """Revoke a lease without telling its holder."""
        await self.operate(op="lease_revoke", lease=lease)

    async def fail_leader(self, fault: str = "kill") -> None:
        """Kill or freeze the leader for two seconds, then allow half a second for it to rejoin as a follower."""
        await self.until(lambda: self.cluster.leader)
        if fault == "kill":
            self.kill(self.leader, restart_s=2.0)
        else:
            self.pause(self.leader, 2.0)
        await asyncio.sleep(2.5)

    @contextlib.contextmanager
    def takes(self, least_s: float, most_s: float) -> Iterator[None]:
        """Assert that the block takes between `least_s` and `most_s` simulated seconds."""
        began_at = self.now
        yield
        assert least_s <= self.now - began_at <= most_s, f"it took {self.now - began_at:.3f} s"


def simulated(nodes: int = 1, **plan: Any) -> Callable[[Callable[..., Any]], Callable[..., None]]:
    """Return a decorator that runs an `async` test as a program on the host "main".

    The test's first argument is an `Observed` cluster. If the test has a `seed` argument, the cluster uses that seed.
    """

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
    """Run `work` on simulated time, in a network with no nodes, and return its result."""
    clock, rng = Clock(), random.Random(1)
    loop = SimEventLoop(Host("main", clock, Network(clock, rng, lambda fault: None), rng))
    with simulated_library(clock, rng), contextlib.closing(loop):
        task = loop.create_task(work)
        while not task.done():
            assert clock.step(within_s), f"not within {within_s} s"
        return task.result()
