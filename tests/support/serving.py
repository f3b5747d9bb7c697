"""Runs an in-process server on a background thread, with helpers for talking to it over plain sockets."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ddb import strict_json, wire
from ddb.errors import BadRequest
from ddb.net.access import Access
from ddb.net.client_connection import Responder
from ddb.net.http_api import Routes, node_routes
from ddb.net.limits import Limits
from ddb.net.loop import Loop
from ddb.net.server import Server
from ddb.protocol.operations import OPERATIONS

TIMEOUT_S = 10.0


class Echo:
    """A test service that echoes requests, delays them, or fails.

    `echo` returns its `value`, `hold` gets no reply until a `release` request arrives, and `bug` raises an exception.
    """

    def __init__(self, routes: Routes | None = None) -> None:
        self.routes = node_routes(lambda: "c1") if routes is None else routes
        self.operations = OPERATIONS
        self.held: list[tuple[dict[str, Any], Responder]] = []
        self.most_held = 0
        self.other: Callable[[dict[str, Any], Responder], None] | None = None

    def request(self, request: dict[str, Any], responder: Responder) -> None:
        match request.get("op"):
            case "echo":
                responder.reply(strict_json.encode({"ok": True, "value": request.get("value")}))
            case "large":
                responder.reply(b'{"ok":true,"value":"%b"}' % (b"x" * request["size"]))
            case "hold":
                self.held.append((request, responder))
                self.most_held = max(self.most_held, len(self.held))
            case "release":
                for held, one in reversed(self.held):
                    one.reply(strict_json.encode({"ok": True, "value": held.get("value")}))
                self.held.clear()
                responder.reply(b'{"ok":true}')
            case "bug":
                raise ZeroDivisionError("a secret of the inside")
            case _ if self.other is not None:
                self.other(request, responder)
            case _:
                raise BadRequest("`op` is not known.")


class Running:
    """A server whose event loop runs on its own thread."""

    def __init__(
        self,
        service: Any,
        limits: Limits | None = None,
        host: str = "127.0.0.1",
        access: Access | None = None,
        socket_path: Path | None = None,
    ) -> None:
        self.loop = Loop()
        self.server = Server(self.loop, host, 0, limits, socket_path)
        self.server.serve(service, access)
        self.failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name="loop")
        self._thread.start()

    def _run(self) -> None:
        try:
            self.loop.run()
        except BaseException as error:
            self.failure = error

    def connect(self) -> socket.socket:
        """Open a connection to the server."""
        return socket.create_connection(self.server.address, timeout=TIMEOUT_S)

    def call(self, fn: Callable[[], Any]) -> Any:
        """Call `fn` on the event loop's thread, and return its result."""
        answered = threading.Event()
        box: list[Any] = []

        def answer() -> None:
            box.append(fn())
            answered.set()

        self.loop.post(answer)
        assert answered.wait(TIMEOUT_S), "the loop does not turn"
        return box[0]

    def join(self) -> BaseException | None:
        """Wait for the event loop to exit on its own. Return the exception that it raised, if any."""
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive()
        return self.failure

    def close(self) -> None:
        """Stop the event loop and close the server."""
        self.loop.stop()
        self._thread.join(TIMEOUT_S)
        self.server.close()
        self.loop.close()


@contextlib.contextmanager
def running(
    service: Any = None,
    limits: Limits | None = None,
    host: str = "127.0.0.1",
    access: Access | None = None,
    socket_path: Path | None = None,
) -> Iterator[Running]:
    """Run a server for the duration of the block. Any exception from its event loop is stored in its `failure`."""
    one = Running(service or Echo(), limits, host, access, socket_path)
    try:
        yield one
    finally:
        one.close()


def read_all(client: socket.socket) -> bytes:
    """Read from `client` until the server closes the connection, and return the data."""
    received = bytearray()
    while data := client.recv(1 << 20):
        received += data
    return bytes(received)


def read_frames(client: socket.socket, count: int) -> list[dict[str, Any]]:
    """Read the next `count` frames and return the decoded replies."""
    parser = wire.FrameBuffer(1 << 30)
    replies: list[bytes] = []
    while len(replies) < count:
        data = client.recv(1 << 20)
        assert data, f"the server closed after {len(replies)} of {count} replies"
        replies += parser.feed(data)
    assert len(replies) == count and not len(parser)
    return [strict_json.decode_trusted(reply) for reply in replies]


def frames(*requests: dict[str, Any]) -> bytes:
    """Encode `requests` as frames."""
    return b"".join(wire.frame(strict_json.encode(request)) for request in requests)


def talk(server: Running, data: bytes) -> bytes:
    """Send `data`, shut down the sending side of the connection, and return everything that the server sends back."""
    with server.connect() as client:
        client.sendall(data)
        client.shutdown(socket.SHUT_WR)
        return read_all(client)


def turn_until(loop: Loop, condition: Callable[[], object]) -> None:
    """Run `loop` one turn at a time until `condition` holds."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s, "it never came"
        loop.turn(0.05)
