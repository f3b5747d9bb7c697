"""Whenever a client hangs up, the node's event loop goes idle and the connection is freed.

The test turns the loop of a real node by hand, so it can hang up between any two iterations.
"""

import contextlib
import gc
import itertools
import socket
import struct
import weakref

import pytest

from ddb.config import NodeSettings
from ddb.net.client_connection import LONG_BYTES
from ddb.node import Node
from ddb.service import watchers
from tests.support.operations import Given, table
from tests.support.raw_connection import frame, http, line, words
from tests.support.serving import turn_until

KEY = 'a"\\🌊'
GET, PUT, WATCH = {"op": "get", "key": KEY}, {"op": "put", "key": KEY, "value": 10**30}, {"op": "watch", "key": KEY}
CONVERSATIONS = [
    *{row.op: [{"op": row.op, **row.fields}] for row in table(Given())}.values(),
    [WATCH],
    [{"op": "watch", "queue": KEY}],
    [{"op": "trace"}],
    [{"op": "unknown"}],
    [{**PUT, "key": "long", "value": "x" * LONG_BYTES}],
    [PUT, GET, WATCH, PUT],
]
DIALECTS = {
    "frames": frame,
    "heartbeats": lambda request: frame({"op": "ping", "heartbeats": True}) + frame(request),
    "lines": line,
    "words": words,
    "http": lambda request: http("POST", "/rpc", line(request), content_type="application/json"),
}
STEPS = [(0.5, 1), *[(1, turns) for turns in range(4)]]  # the share of the bytes that is sent, and the turns after that


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(watchers, "PROGRESS_S", 0.05)  # only a failed send tells a closed socket from a half-closed one
    with contextlib.closing(Node(NodeSettings(tmp_path, port=0, name="n1"))) as node:
        turn_until(node.loop, node._can_answer)
        yield node


def abandon(node, data, turns, is_reset):
    """Send `data`, and hang up after `turns`. Returns a weak reference to the node's side of the connection."""
    others = set(node.server.connections)
    with socket.create_connection(node.server.address, timeout=10) as client:
        turn_until(node.loop, lambda: set(node.server.connections) - others)
        (connection,) = set(node.server.connections) - others
        client.sendall(data)
        for _ in range(turns):
            node.loop.turn(0)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
    return weakref.ref(connection)


@pytest.mark.slow
@pytest.mark.parametrize("dialect", DIALECTS)
def test_a_client_that_hangs_up_at_any_step_leaves_nothing_behind(node, dialect):
    abandoned = []
    for requests, (share, turns), is_reset in itertools.product(CONVERSATIONS, STEPS, (True, False)):
        data = b"".join(map(DIALECTS[dialect], requests))
        abandoned.append(abandon(node, data[: int(share * len(data))], turns, is_reset))
    turn_until(node.loop, lambda: not node.server.connections)
    turn_until(node.loop, lambda: not node.loop.unserved() and not node.loop.dirty)
    assert node.server.limiter.held_bytes == 0
    node.loop.every(0.5, gc.collect)
    turn_until(node.loop, lambda: not any(connection() for connection in abandoned))
