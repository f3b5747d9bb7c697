"""Real nodes send heartbeats while they are busy, and clients leave those that are frozen.

Each timeout that must not count is an hour. In tests/client/, test_heartbeats.py and test_failover.py have the exact
times.
"""

from __future__ import annotations

import contextlib
import json
import math
import socket
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import pytest

import ddb
from ddb import aio, errors, strict_json
from ddb.client.transport.connections import Link
from ddb.net.loop import PAUSE_S
from tests.support.either_client import Program
from tests.support.harness import Cluster, NodeServer, wait
from tests.support.timeouts import HANG_S, HOUR_S

VALUE = ['"\\', 10**30, "😀"]


HEARTBEAT = {"event": "heartbeat"}


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("three"), 3) as cluster:
        yield cluster


@contextlib.contextmanager
def frozen(*nodes: NodeServer) -> Iterator[None]:
    for node in nodes:
        node.stop_signal()
    try:
        yield
    finally:
        for node in nodes:
            node.cont()


class Lines(contextlib.closing["Lines"]):
    """A connection in the lines dialect that has asked `node` for heartbeats."""

    def __init__(self, node: NodeServer) -> None:
        super().__init__(self)
        self.socket = socket.create_connection((node.host, node.port), HANG_S)
        self._lines = self.socket.makefile("rb")
        self.send(op="ping", heartbeats=True)
        self.pong = self.reply()

    def send(self, **request: Any) -> None:
        self.socket.sendall(json.dumps(request).encode() + b"\n")

    def message(self) -> Any:
        return json.loads(self._lines.readline())

    def reply(self) -> Any:
        return next(message for message in iter(self.message, None) if message != HEARTBEAT)

    def close(self) -> None:
        self._lines.close()
        self.socket.close()


@pytest.mark.slow
def test_secured_calls_and_watches_fail_over_from_a_frozen_leader(
    cluster: Callable[..., Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("generated.watch", "aio.watch"):
        monkeypatch.setattr(f"ddb.client.{module}.SILENCE_S", HOUR_S)
    with contextlib.ExitStack() as stack:
        three = cluster(3, secure=True)
        options = {"credentials": three.registry.directory / "admin.ddb"}
        leader, clients = three.wait_ready(), []
        for module in (ddb, aio):
            do = stack.enter_context(contextlib.closing(Program(module)))
            db = do.connect(leader.address, discover=False, timeout_s=HOUR_S, **options)
            clients.append((do, db, do(db.watch("left"))))
            do(db.get("left"))
            db._cluster.given += tuple(node.address for node in three.nodes if node is not leader)
        stack.enter_context(frozen(leader))
        for do, db, _ in clients:
            db._cluster.heard(leader.address)  # its watch may have noticed first
            db._cluster.leader = leader.address
            with contextlib.suppress(errors.Timeout):  # without a connection, it is not sent there, and succeeds
                do(db.put("lost", VALUE))
            assert db._cluster.leader != leader.address
        for do, db, watch in clients:
            do(db.put("left", VALUE, repeat=True))
            assert do(watch.wait(HANG_S)).value == VALUE


def test_a_node_sends_heartbeats_while_a_write_waits_for_a_majority(three: Cluster) -> None:
    leader = three.wait_ready()
    with Lines(leader) as lines:
        told = {"heartbeats": True, "address": leader.address, "members": 3, "election_timeout": 0.75}
        assert lines.pong.items() >= told.items()
        with frozen(*[node for node in three.nodes if node is not leader]):
            lines.send(op="put", key="waits", value=VALUE, timeout=HOUR_S)
            assert [lines.message() for _ in range(2)] == [HEARTBEAT] * 2
        assert lines.reply().get("error") in (None, "timeout")  # a timeout only if another node has taken over


def test_a_node_sends_heartbeats_while_a_request_arrives_and_none_when_it_is_idle(three: Cluster) -> None:
    with Lines(three.nodes[0]) as idle, Lines(three.nodes[0]) as slow:
        slow.socket.sendall(b'{"op":')
        for _ in range(2):
            slow.socket.sendall(b" ")
            assert slow.message() == HEARTBEAT
        idle.socket.setblocking(False)
        with pytest.raises(BlockingIOError):
            idle.socket.recv(1)


@pytest.mark.slow
def test_a_node_sends_heartbeats_while_a_tls_record_arrives(cluster: Callable[..., Cluster]) -> None:
    db = cluster(1, secure=True).client(timeout_s=HANG_S)
    db.put("ready", True, repeat=True)
    link = Link(db._cluster, db.given[0], HANG_S, math.inf)
    with contextlib.closing(link):
        link.shake_hands(link.handshake.questions(False, False, 0.0), (), HANG_S, math.inf)
        unsent = link._framed(strict_json.encode({"op": "put", "key": "slow", "value": "x" * 10_000}))
        heard = []
        feed = link._parser.feed
        link._parser = mock.Mock(feed=lambda data: heard.extend(feed(data)) or [], error=None)
        link._socket.sendall(unsent[:200])
        trickle = iter(unsent[200:-1])

        def has_heartbeat() -> bool:
            link._socket.sendall(bytes([next(trickle)]))
            link._receive()
            return strict_json.encode(HEARTBEAT) in heard

        wait(has_heartbeat, HANG_S)


def test_a_node_resuming_from_a_freeze_drops_the_write_of_a_disconnected_client(three: Cluster) -> None:
    three.wait_ready()
    node = three.followers()[0]
    with Lines(node) as lines, frozen(node):
        time.sleep(1.5 * PAUSE_S)
        lines.send(op="put", key="abandoned", value=1, timeout=HOUR_S)
        lines.close()
    db = three.client(three.nodes.index(node), discover=False, timeout_s=HANG_S)
    db.put("later", 1, repeat=True)
    assert db.get("abandoned") is None


@pytest.mark.parametrize("timeout_max", [0, -1, "1", True, 10**400])
def test_a_wrong_timeout_max_is_refused(three: Cluster, timeout_max: object) -> None:
    assert three.nodes[0].ask(HANG_S, op="put", key="k", value=1, timeout_max=timeout_max)["error"] == "bad_request"
