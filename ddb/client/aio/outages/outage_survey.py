"""How a new client with `fail_fast` learns of an outage that began before it started.

Each node knows how long it has been without a leader. One node's word is not enough, because it may be cut off from a
majority that works. So the client asks all nodes that it can find, in parallel, and believes the shortest report.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, Final

from ddb.client.runtime.aio import Background
from ddb.client.transport.aio_connections import Connections
from ddb.client.transport.availability import is_outage
from ddb.client.transport.final_error import cause
from ddb.client.transport.routing import failover_s
from ddb.client.transport.servers import ClusterView, is_local
from ddb.client.transport.steps import Outcome
from ddb.client.transport.timeouts import POLL_S
from ddb.errors import DdbError, NoLeader
from ddb.protocol.phrases import NO_SERVER
from ddb.util import real_time as time

HEAD_START_S: Final = 0.1  # the program's first call usually finds a leader in this time, so no survey is needed

Start = Callable[[Callable[[Background], Coroutine[Any, Any, None]]], object]


async def survey(connections: Connections, background: Background, start: Start, timeout_s: float) -> None:
    """Ask the nodes, each in a task that `start` creates. If none has a leader, record since when."""
    cluster = connections.cluster
    outcomes: dict[str, Outcome] = {}
    asked: set[str] = set()

    async def ask(address: str, _: Background) -> None:
        request = {"op": "nodes"} if address in cluster.registries else {"op": "ping", "heartbeats": True}
        try:
            outcomes[address] = await connections.call(request, address, timeout_s)
        except DdbError as error:
            outcomes[address] = type(error)(error.message.removeprefix(NO_SERVER).rstrip("."))

    end_at = time.monotonic() + timeout_s
    await background.sleep(HEAD_START_S)
    while cluster.availability.needs_survey and time.monotonic() < end_at:
        known = outcomes.copy()
        addresses = {*cluster.servers, *cluster.registries, *_named(cluster, known)}
        if addresses <= known.keys():
            _conclude(cluster, {address: known[address] for address in sorted(addresses - {*cluster.registries})})
            return
        for address in sorted(addresses - asked):
            start(functools.partial(ask, address))
        asked |= addresses
        await background.sleep(POLL_S)


def _named(cluster: ClusterView, outcomes: Mapping[str, Outcome]) -> Iterator[str]:
    """The addresses in the replies so far that the client may use."""
    for reply in outcomes.values():
        if isinstance(reply, dict):
            yield from (node["address"] for node in reply.get("nodes", ()))
            yield from reply.get("addresses", ()) if cluster.discover else ()


def _conclude(cluster: ClusterView, outcomes: Mapping[str, Outcome]) -> None:
    """Record an outage if the `outcomes` of all nodes show one."""
    availability, now = cluster.availability, time.monotonic()
    pongs = {address: pong for address, pong in outcomes.items() if isinstance(pong, dict)}
    errors = {address: error for address, error in outcomes.items() if isinstance(error, DdbError)}
    # A load balancer may hide working nodes behind the address at which an isolated one has answered.
    is_direct = any(address == pong.get("address") or is_local(address) for address, pong in pongs.items())
    if pongs and (is_direct or len(cluster.given) >= cluster.members) and all(map(is_outage, errors.values())):
        availability.cause = cause([*(NoLeader(f"{address} has no leader.") for address in pongs), *errors.values()])
        availability.failover_s = failover_s(cluster)
        leaderless_s = min(pong.get("leaderless", 0) for pong in pongs.values())
        availability.failing_since = min(availability.failing_since, now - leaderless_s)
