"""Long requests are decoded one at a time, after the small ones that wait."""

import math
import select
from contextlib import ExitStack

import pytest

from ddb.net.client_connection import LONG_BYTES
from ddb.net.heartbeats import Heartbeats
from ddb.net.long_requests import WAIT_FACTOR, LongRequests
from ddb.protocol.waiter import Continuation
from tests.support.harness import wait
from tests.support.serving import TIMEOUT_S, Echo, frames, read_frames, running, talk

LONG = {"op": "echo", "value": '"\\🌊' * (LONG_BYTES // 7)}
SHORT = {"op": "echo", "value": 1}


def test_a_large_request_waits_only_for_small_ones_that_arrived_during_the_previous_large_one():
    requests, small = LongRequests(), [Continuation(math.inf)]
    requests.goes_first = small.copy
    assert requests.wait_s(10.0) == 0
    requests.decoded(10.0, 10.2)
    assert requests.wait_s(10.2) > 0 and requests.wait_s(10.3) > 0
    small.append(Continuation(math.inf))
    small[0].reply(b"")
    assert requests.wait_s(10.31) == 0


def test_a_stuck_small_request_does_not_starve_large_requests():
    requests = LongRequests()
    requests.goes_first = lambda: [Continuation(math.inf)]
    requests.decoded(10.0, 10.25)
    due_at = 10.25 + WAIT_FACTOR * 0.25
    assert requests.wait_s(10.5) == pytest.approx(due_at - 10.5) and requests.wait_s(due_at) == 0


@pytest.fixture
def server():
    service = Echo()
    with running(service) as server:
        server.service, server.heartbeats = service, Heartbeats(server.loop)
        service.other = lambda _, responder: server.heartbeats.add(responder) and responder.reply(b'{"ok":true}')
        yield server


def hold(server, client, *requests):
    server.loop.long_requests.wait_s = lambda now: 0.01
    held = len(server.loop._deferred_long)
    client.sendall(frames(*requests))
    wait(lambda: server.call(lambda: len(server.loop._deferred_long) > held))


def test_a_deferred_large_request_blocks_only_its_own_connection_and_counts_towards_the_memory_limit(server):
    with server.connect() as client, server.connect() as other:
        hold(server, client, LONG, SHORT)
        other.sendall(frames(SHORT))
        assert read_frames(other, 1)[0]["ok"] and server.server.limiter.held_bytes > LONG_BYTES
        del server.loop.long_requests.wait_s
        assert [reply["value"] for reply in read_frames(client, 2)] == [LONG["value"], 1]


def test_cheap_and_expensive_large_requests_are_served_alternately(server, monkeypatch):
    order = []
    server.service.other = lambda request, _: order.append(request["n"])
    with ExitStack() as stack:
        for n, value in enumerate([[10**9] * 20_000] * 3 + [LONG["value"] * 2] * 2):
            hold(server, stack.enter_context(server.connect()), {"op": "note", "n": n, "value": value})
        monkeypatch.setattr("ddb.net.loop.SLICE_S", 0.0)  # one request in each turn
        del server.loop.long_requests.wait_s
        wait(lambda: len(order) == 5)
    assert order == [0, 3, 1, 4, 2]


def test_a_long_request_is_dropped_if_its_client_has_given_up_meanwhile(server):
    with server.connect() as client:
        client.sendall(frames({"op": "ping"}))
        read_frames(client, 1)
        hold(server, client, {**LONG, "op": "hold"})
    (connection,) = server.server.connections
    assert select.select([connection.sock], [], [], TIMEOUT_S)[0]
    del server.loop.long_requests.wait_s
    wait(lambda: not server.server.connections)
    assert not server.service.held


@pytest.mark.parametrize("end", [b"", b"\n"])
def test_large_line_requests_are_answered_after_the_client_half_closes(server, end):
    line = frames(LONG).split(b"\n")[1]
    assert talk(server, line + b"\n" + line + end).count(b'{"ok":true') == 2


def test_a_busy_server_sends_heartbeats_to_clients_with_unread_requests_but_not_to_idle_ones(server):
    with server.connect() as client, server.connect() as idle:
        for one in (client, idle):
            one.sendall(frames({"op": "ping"}))
            read_frames(one, 1)

        def work():
            client.sendall(frames(SHORT))
            select.select([one.sock for one in server.server.connections], [], [], TIMEOUT_S)
            server.heartbeats.tick(server.loop.now(), True)
            return read_frames(client, 1)

        assert server.call(work) == [{"event": "heartbeat"}]
        assert not select.select([idle], [], [], 0)[0]
