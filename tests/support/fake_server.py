"""A scripted server for the frame protocol. It reproduces, on demand, failures that are rare on a real server."""

from __future__ import annotations

import json
import socket
import struct
import threading
from collections.abc import Callable
from typing import Any

from ddb import wire

Answer = Callable[[dict[str, Any]], "dict[str, Any] | bytes | None"]


WATCH_HEAD = {"ok": True, "watch": True, "rev": 7}


class FakeServer:
    """A server that responds to each request with the return value of `answer`. Use it as a context manager.

    A dict is sent as a frame, bytes are sent unchanged, and None closes the connection. `requests` lists the requests
    received. While `silent` is set, the server reads requests but doesn't answer them.

    A `ping` is always answered and never recorded, because a client sends one before its first write.
    """

    def __init__(self, answer: Answer | None = None, port: int = 0) -> None:
        self.answer = answer or (lambda request: {"ok": True})
        self.pong: dict[str, Any] = {"ok": True, "node": "n1", "leaderless": 0}
        self.requests: list[dict[str, Any]] = []
        self.silent = False
        self._listener = socket.create_server(("127.0.0.1", port))
        self.port = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        self._connections: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    @property
    def ops(self) -> list[str]:
        """The operation names of the received requests, in order."""
        return [request["op"] for request in self.requests]

    def _accept(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return
            self._connections.append(connection)
            thread = threading.Thread(target=self._serve, args=(connection,), daemon=True)
            self._threads.append(thread)
            thread.start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, connection.makefile("rb") as stream:
            try:
                for head in stream:
                    request = json.loads(stream.read(int(head) + 1))
                    if request["op"] == "ping":
                        connection.sendall(frames(self.pong))
                        continue
                    self.requests.append(request)
                    if self.silent:
                        continue
                    reply = self.answer(request)
                    if reply is None:
                        return
                    if isinstance(reply, dict):
                        payload = json.dumps(reply).encode()
                        reply = b"%d\n%b\n" % (len(payload), payload)
                    connection.sendall(reply)
            except OSError, ValueError:
                return

    def hang_up(self) -> None:
        """Reset every open connection, but keep listening."""
        for connection in self._connections:
            try:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                continue  # already closed
        self._connections.clear()

    def close(self) -> None:
        """Stop listening and close every connection."""
        try:
            self._listener.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # some systems don't allow shutting down a listening socket
        self._listener.close()
        self.hang_up()
        for thread in self._threads:
            thread.join(5)

    def __enter__(self) -> FakeServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def failure(code: str, **fields: Any) -> dict[str, Any]:
    """Return an error reply with the given `code`."""
    return {"ok": False, "error": code, "message": f"The fake server says {code}.", **fields}


def frames(*messages: dict[str, Any]) -> bytes:
    """Encode `messages` as frames."""
    return b"".join(wire.frame(json.dumps(message).encode()) for message in messages)


def put_event(rev: int, value: Any = None) -> dict[str, Any]:
    """Return the watch event for a put to the key "k"."""
    return {"event": "put", "key": "k", "value": value, "rev": rev, "version": 1}


def watch_stream(*messages: dict[str, Any]) -> Callable[[dict[str, Any]], bytes]:
    """Return an `answer` function that accepts every watch and sends it `messages`."""
    return lambda request: frames(WATCH_HEAD, *messages) if request["op"] == "watch" else frames({"ok": True})


class FakeLeases:
    """Makes a `FakeServer` grant leases, and accept keep-alives as long as `willing` is true."""

    def __init__(self, server: FakeServer) -> None:
        self.willing = True
        self.known = True
        self.server = server
        server.answer = self.answer

    def answer(self, request: dict[str, Any]) -> dict[str, Any] | None:
        if request["op"] == "lease_grant":
            return {"ok": True, "lease": 5, "ttl": request["ttl"]}
        if not self.known:
            return failure("bad_request", lease=5)
        if request["op"] == "lease_keepalive":
            return {"ok": True, "ttl": 1} if self.willing else failure("no_leader")
        return {"ok": True}

    @property
    def beats(self) -> int:
        return self.server.ops.count("lease_keepalive")
