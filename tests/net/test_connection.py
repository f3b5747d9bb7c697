"""Outgoing connections."""

from __future__ import annotations

import contextlib
import socket
from typing import Any

from ddb.net.connection import Connection
from ddb.net.loop import Loop
from tests.support.harness import hold_port, wait
from tests.support.loopback import needs_loopback_range
from tests.support.serving import TIMEOUT_S, frames, running, turn_until

ECHO = {"op": "echo", "value": 1}


class Peer:
    """Opens an outgoing connection, and records its events."""

    def __init__(self, loop: Loop, address: tuple[str, int], timeout_s: float = TIMEOUT_S, **options: Any) -> None:
        self.events: list[Any] = []
        self.connection: Connection = loop.connect(address, timeout_s, **options)
        self.connection.on_open = lambda: self.events.append("open")
        self.connection.on_close = lambda: self.events.append("close")
        self.connection.on_payload = lambda payload: self.events.append(payload)


def test_an_outgoing_connection_opens_talks_and_closes() -> None:
    with running() as server, Loop() as loop:
        peer = Peer(loop, server.server.address)
        peer.connection.send(frames(ECHO))  # output is buffered until the connection is open
        assert peer.events == []  # no callback runs in the middle of the call
        turn_until(loop, lambda: len(peer.events) == 2)
        assert peer.events == ["open", b'{"ok":true,"value":1}']
        server.call(server.server.close)
        turn_until(loop, lambda: "close" in peer.events)
        assert peer.events.count("close") == 1 and peer.connection.reason


def test_a_refused_connection_closes_with_its_reason() -> None:
    with Loop() as loop:
        with socket.create_server(("127.0.0.1", hold_port(loop, "127.0.0.1"))) as listener:
            address = listener.getsockname()
        peer = Peer(loop, address)
        turn_until(loop, lambda: peer.events)
        assert peer.events == ["close"] and "refused" in peer.connection.reason


def test_an_unanswered_connection_attempt_times_out() -> None:
    with Loop() as loop, socket.socket() as listener, contextlib.ExitStack() as stack:
        listener.bind(("127.0.0.1", 0))
        listener.listen(0)
        for _ in range(4):  # fill the backlog: further connections get no answer
            filler = stack.enter_context(socket.socket())
            filler.setblocking(False)
            filler.connect_ex(listener.getsockname())
        peer = Peer(loop, listener.getsockname(), timeout_s=0.05)
        turn_until(loop, lambda: "close" in peer.events)
        assert peer.events == ["close"] and "in time" in peer.connection.reason


def test_a_connection_by_name_tries_every_address() -> None:
    with running() as server, Loop() as loop:
        # If localhost resolves to ::1 first, that address refuses, and the next one must be tried.
        peer = Peer(loop, ("localhost", server.server.address[1]))
        turn_until(loop, lambda: peer.events)
        assert peer.events == ["open"]


def test_connecting_to_an_invalid_hostname_fails_with_a_reason() -> None:
    with Loop() as loop:
        peer = Peer(loop, ("a" * 70 + ".invalid", 1))
        turn_until(loop, lambda: peer.events)
        assert peer.events == ["close"] and peer.connection.reason


def test_a_connection_closed_while_it_opens_never_opens() -> None:
    with running() as server, Loop() as loop:
        peer = Peer(loop, server.server.address)
        peer.connection.close()
        peer.connection.close()
        turn_until(loop, lambda: peer.events)
        for _ in range(3):
            loop.turn(0.02)
        assert peer.events == ["close"]


@needs_loopback_range
def test_an_outgoing_connection_comes_from_the_address_it_is_bound_to() -> None:
    with running() as server, Loop() as loop:
        peer = Peer(loop, server.server.address, bind_host="127.0.0.3")
        turn_until(loop, lambda: peer.events)
        wait(lambda: server.server.connections)
        assert server.call(lambda: [c.peer.split(":")[0] for c in server.server.connections]) == ["127.0.0.3"]
