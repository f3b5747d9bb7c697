"""A call leaves a silent node and waits for a busy one. Time is simulated here, so the bounds are exact.

tests/cluster/test_silence.py freezes real nodes.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import pytest

from ddb import errors, strict_json, wire
from ddb.client.transport import aio_connections, attempts, connections, failover, timeouts
from ddb.client.transport.connecting import ChosenServer
from ddb.client.transport.servers import NO_HEARTBEAT_S, ClusterView
from ddb.client.transport.steps import Answer, Exchange, Failed
from ddb.protocol.host_port import parse_address
from ddb.protocol.operations import HEARTBEAT
from ddb.tools.sim.host import Host, SimLoop
from ddb.tools.sim.server import Listener
from ddb.util import real_time
from tests.support.scripted_servers import GET, LOST, PUT, A, B, C, World, knowing, no, ok
from tests.support.simulated_tests import play_alone

PROMISE = strict_json.encode(ok(heartbeats=True, address=A, members=3, leaderless=0))


OF_REGISTRY = strict_json.encode(ok(node="registry"))


REPLY = strict_json.encode(ok(rev=7))


IN_SESSION = {**PUT, "client": 7, "seq": 1}


Script = Sequence[tuple[float, bytes | float]]
"""When the node sends which payload. A number in its place pauses both sides for so long."""


def with_threads(script: Script) -> tuple[Answer, float, bytes]:
    """The answer that the blocking client gets from a node that follows `script`, when, and what it has sent."""
    near, far = socket.socketpair()
    now, left = 0.0, list(script)

    def readable(link: object, timeout_s: float) -> bool:
        nonlocal now
        until_s = now + max(timeout_s, 0)
        while left and left[0][0] <= until_s:
            at_s, what = left.pop(0)
            now = max(now, at_s)
            if isinstance(what, bytes):
                far.sendall(wire.frame(what))
                return True
            now += what
        now = max(now, until_s)
        return False

    with (
        near,
        far,
        mock.patch.object(real_time, "monotonic", lambda: now),
        mock.patch.object(connections, "_dial", lambda *_: (near, None)),
        mock.patch.object(connections.Link, "_readable", readable),
    ):
        return connections.Connections(knowing(A, B), 5.0)._exchange(write(0.0))[0], now, far.recv(1000)


def with_asyncio(script: Script) -> tuple[Answer, float, bytes]:
    """The same for asyncio."""

    async def work() -> tuple[Answer, float, bytes]:
        program = asyncio.get_running_loop().host  # type: ignore[attr-defined]
        clock, node, service = program.clock, Host("a", program.clock, program.network, program.rng), mock.Mock()
        Listener(node, SimLoop(node), parse_address(A)).serve(service)

        def happen(what: bytes | float) -> None:
            if isinstance(what, bytes):
                for end in node.ends.values():
                    end.send(wire.frame(what))
            else:
                program.pause()
                clock.after(what, None, program.resume)

        for at_s, what in script:
            clock.at(at_s, node, happen, what)
        (answer,) = await aio_connections.Connections(knowing(A, B), 5.0)._exchange(write(0.0))
        return answer, clock.now, strict_json.encode([call.args[0] for call in service.request.call_args_list])

    return play_alone(work())


def write(now: float) -> Exchange:
    return attempts.next_attempt(A, [failover.Call(knowing(A, B), PUT, None, 5.0, lambda: now, mock.Mock())])


def beats(first_s: float, last_s: float) -> Script:
    return [(first_s + n / 4, HEARTBEAT) for n in range(int(4 * (last_s - first_s)) + 1)]


SCRIPTS: dict[str, tuple[Script, bytes | None, float]] = {
    "frozen at once": ([(0.1, PROMISE)], None, 1.7),
    "frozen later": ([(0.1, PROMISE), *beats(0.25, 2.0)], None, 3.6),
    "busy": ([(0.1, PROMISE), *beats(0.25, 4.5), (4.6, REPLY)], REPLY, 4.6),
    "a heartbeat before the promise": ([(0.1, HEARTBEAT), (0.2, PROMISE), (0.3, REPLY)], REPLY, 0.3),
    "busy beyond the deadline": ([(0.1, PROMISE), *beats(0.2, 6.0)], None, 5.0),
    "far away": ([(0.9, PROMISE), *beats(1.0, 2.5), (2.6, REPLY)], REPLY, 2.6),
    "its loop stalls": ([(0.1, PROMISE), (1.6, REPLY)], REPLY, 1.6),
    "paused with the client": ([(0.1, PROMISE), (0.2, 3.0), (3.4, HEARTBEAT), (3.9, REPLY)], REPLY, 3.9),
    "a busy registry": ([(0.1, OF_REGISTRY), (4.6, REPLY)], REPLY, 4.6),
    "a server that knows no ping": ([(0.1, strict_json.encode(no("bad_request"))), (3.0, REPLY)], REPLY, 3.0),
}


@pytest.mark.parametrize("client", [with_threads, with_asyncio])
@pytest.mark.parametrize("node", SCRIPTS)
def test_a_write_waits_as_long_as_heartbeats_come(
    client: Callable[..., tuple[Answer, float, bytes]], node: str
) -> None:
    script, reply, ends_s = SCRIPTS[node]
    answer, took_s, _ = client(script)
    assert took_s == pytest.approx(ends_s, abs=0.01)
    assert answer == reply if reply else isinstance(answer, Failed) and answer.late and answer.sent


@pytest.mark.parametrize("client", [with_threads, with_asyncio])
@pytest.mark.parametrize(
    ("script", "failure", "ends_s"),
    [([], Failed, 1.2), ([(0.1, strict_json.encode(no("overloaded")))], errors.Overloaded, 0.1)],
)
def test_a_write_is_not_sent_to_a_node_that_is_frozen_or_overloaded_at_connect_time(
    client: Callable[..., tuple[Answer, float, bytes]], script: Script, failure: type, ends_s: float
) -> None:
    answer, took_s, sent = client(script)
    assert b'"ping"' in sent and b'"put"' not in sent
    assert took_s == pytest.approx(ends_s, abs=0.01)
    assert isinstance(answer, failure) and not getattr(answer, "sent", False)


@pytest.mark.parametrize(
    ("cluster", "at", "silence_s"),
    [
        (knowing(A, B), None, NO_HEARTBEAT_S),
        (knowing(A, learnt=(A, B)), None, NO_HEARTBEAT_S),
        (knowing(A, members=3), None, NO_HEARTBEAT_S),  # a balancer, perhaps
        (knowing(A, learnt=(B,), members=1), None, None),  # two names of a single node
        (knowing(A, B), A, None),
    ],
)
def test_a_write_gives_up_on_a_silent_node_early_only_if_another_node_is_available(
    cluster: ClusterView, at: str | None, silence_s: float | None
) -> None:
    world = World(a=[ok()])
    world.call(cluster, PUT, at=at)
    assert world.exchanges[0].silence_s == silence_s


@pytest.mark.parametrize(("election_timeout_s", "silence_s"), [(0.1, NO_HEARTBEAT_S), (0.75, NO_HEARTBEAT_S), (5, 10)])
def test_the_heartbeat_timeout_grows_with_the_election_timeout(election_timeout_s: float, silence_s: float) -> None:
    cluster = knowing(A, B)
    cluster.introduce(A, {"election_timeout": election_timeout_s})
    world = World(a=[ok()])
    world.call(cluster, PUT)
    assert world.exchanges[0].silence_s == silence_s


@pytest.mark.slow
def test_pipelining_many_reads_does_not_delay_failover_from_a_silent_node() -> None:
    calls = [failover.Call(knowing(A, B), GET, None, 5.0, lambda: 0.0, mock.Mock()) for _ in range(2000)]
    assert attempts.next_attempt(A, calls).silence_s == timeouts.READ_ATTEMPT_S


@pytest.mark.parametrize("request_", [IN_SESSION, {"op": "session_open"}, {"op": "delete_range"}])
def test_a_busy_leader_may_use_the_full_call_timeout_for_a_write_with_a_deadline(request_: dict[str, Any]) -> None:
    world = World(a=[ok()])
    world.call(knowing(A), request_)
    (exchange,) = world.exchanges
    sent = json.loads(exchange.payloads[0])
    assert sent["timeout"] == 0.9 and "timeout_max" not in sent
    assert exchange.expiry.fields == b',"timeout_max":4.5'


def test_later_calls_avoid_every_address_of_a_silent_node_even_if_it_is_reported_as_leader() -> None:
    world = World(a=[LOST], b=[LOST], c=[ok(leader=B)])
    cluster = knowing(A, B, C, leader=B, sticky_node=A)
    for address, own_address in ((A, B), (B, B), (C, C)):
        cluster.introduce(address, {"address": own_address, "members": 3})
    with pytest.raises(errors.OutcomeUnknown):
        world.call(cluster, PUT)
    for _ in range(3):
        world.call(cluster, PUT)
    assert [address for address, _ in world.asked] == [B, C, C, C]


def test_an_unreachable_advertised_address_does_not_penalize_a_tunnel_to_the_same_node() -> None:
    cluster = knowing(A, learnt=(B,))
    cluster.introduce(A, {"address": B, "members": 3})
    cluster.missed(B, 100.0, late=True)
    assert cluster.answering == {A} and not cluster.should_back_off(A, 100.0)


def test_a_timeout_invalidates_older_connections_to_the_same_address() -> None:
    """Behind a balancer, each of them may lead to the frozen node."""
    cluster = knowing(A)
    with mock.patch.object(real_time, "monotonic", side_effect=[99.0, 101.0]):
        older, newer = ChosenServer(cluster, A), ChosenServer(cluster, A)
    cluster.missed(A, 100.0, late=True)
    assert older.has_failed and not newer.has_failed


def test_the_write_after_a_timeout_goes_to_another_node() -> None:
    world = World(a=[no("timeout")], b=[ok()])
    cluster = knowing(A, B, leader=A)
    with pytest.raises(errors.Timeout):
        world.call(cluster, PUT)
    world.call(cluster, PUT)
    assert [exchange.address for exchange in world.exchanges] == [A, B]
