"""Scripted servers for testing the client's failover decisions (client/transport/failover.py).

They use neither sockets nor a real clock.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Iterable
from typing import Any

from ddb.client.transport import failover
from ddb.client.transport.servers import ClusterView
from ddb.client.transport.steps import Exchange, Failed, Sleep, Steps

A, B, C, REGISTRY = "a:1", "b:2", "c:3", "registry:9"


REFUSED = Failed("connection refused", sent=False, connected=False)


CUT = Failed("connection reset by peer", sent=False)


LOST = Failed("no answer in time", sent=True)


MOMENT_S = 0.001


Answer = dict[str, Any] | bytes | Failed


Step = Exchange | Sleep


Server = Callable[[dict[str, Any]], Answer]


class Highest(random.Random):
    """A fake random number generator that always picks the largest possible value."""

    def uniform(self, a: float, b: float) -> float:
        """Return the upper bound."""
        return b


class World:
    """A scripted network, with a clock that advances by MOMENT_S on each exchange.

    `servers` maps each server to a sequence of answers, the last of which repeats forever, or to a function that takes
    the request and returns the answer. If an answer is LOST, the clock advances to the exchange's deadline.
    """

    def __init__(self, **servers: Iterable[Answer] | Server) -> None:
        self.now = 100.0
        self.rng: random.Random = Highest()
        self.servers: dict[str, Server] = {}
        self.effects: list[Step] = []
        for name, answers in servers.items():
            address = {"a": A, "b": B, "c": C, "registry": REGISTRY}[name]
            self.servers[address] = answers if callable(answers) else in_turn(list(answers))

    def begin(
        self, cluster: ClusterView, request: dict[str, Any], timeout_s: float = 5.0, at: str | None = None
    ) -> Steps[dict[str, Any]]:
        return failover.Call(cluster, request, at, timeout_s, lambda: self.now, self.rng).run()

    def call(
        self, cluster: ClusterView, request: dict[str, Any], timeout_s: float = 5.0, at: str | None = None
    ) -> dict[str, Any]:
        return dict(self.drive(self.begin(cluster, request, timeout_s, at)))

    def drive(self, steps: Steps[Any]) -> Any:
        answers: Any = None
        while True:
            try:
                step = steps.send(answers)
            except StopIteration as end:
                return end.value
            answers = self.perform(step)

    def perform(self, step: Step) -> list[bytes | Failed] | None:
        self.effects.append(step)
        if isinstance(step, Sleep):
            self.now += step.seconds
            return None
        answers = [self.servers[step.address](json.loads(payload)) for payload in step.payloads]
        self.now = max(self.now, step.deadline_at) if LOST in answers else self.now + MOMENT_S
        return [json.dumps(answer).encode() if isinstance(answer, dict) else answer for answer in answers]

    @property
    def asked(self) -> list[tuple[str, str]]:
        """The (address, operation) of each request sent, in order."""
        return [(e.address, json.loads(payload)["op"]) for e in self.exchanges for payload in e.payloads]

    @property
    def exchanges(self) -> list[Exchange]:
        return [e for e in self.effects if isinstance(e, Exchange)]

    @property
    def pauses(self) -> list[float]:
        return [e.seconds for e in self.effects if isinstance(e, Sleep)]


def in_turn(answers: list[Answer]) -> Server:
    return lambda request: answers.pop(0) if len(answers) > 1 else answers[0]


def ok(**fields: Any) -> dict[str, Any]:
    return {"ok": True, **fields}


def no(code: str, **fields: Any) -> dict[str, Any]:
    return {"ok": False, "error": code, "message": f"The script says {code}.", **fields}


def knowing(*addresses: str, **fields: Any) -> ClusterView:
    """Return a `ClusterView` that knows only `addresses`, has discovery off, and treats every server as responsive."""
    return ClusterView(addresses, **{"discover": False, "answering": set(addresses), **fields})


PUT = {"op": "put", "key": "k", "value": 1}


GET = {"op": "get", "key": "k"}


STALE = {**GET, "read": "stale"}


def eventful() -> tuple[World, ClusterView]:
    """Return a world and a cluster view in which a single call goes through every kind of step."""
    puts = in_turn([no("no_leader"), REFUSED, ok(rev=1)])
    status = ok(members=[{"address": A}, {"address": B}], leader={"address": B})
    world = World(
        registry=[ok(nodes=[{"address": A}])], a=lambda r: status if r["op"] == "status" else puts(r), b=[ok(rev=2)]
    )
    return world, ClusterView([], REGISTRY, answering={A, B})
