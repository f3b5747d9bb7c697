"""A frames server that answers by script: what a real server does only in bad moments, it does on demand."""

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
    """Answers each request with what `answer` returns: an object as a frame, bytes as they are, None by closing.

    A context manager. `requests` are those received; `silent` requests are read and never answered. A `ping` is always
    answered and not among the requests, because a client sends one before its first write.
    """

    def __init__(self, answer: Answer | None = None, port: int = 0) -> None:
        self.answer = answer or (lambda request: {"ok": True})
        self.pong: dict[str, Any] = {"ok": True, "node": "n1"}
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
        """The operations asked for, in order."""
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
            except (OSError, ValueError):
                return

    def hang_up(self) -> None:
        """Reset every open connection; go on listening."""
        for connection in self._connections:
            try:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                connection.shutdown(socket.SHUT_RDWR)
            except OSError:
                continue  # closed already
        self._connections.clear()

    def close(self) -> None:
        """Stop listening and close every connection."""
        try:
            self._listener.shutdown(socket.SHUT_RDWR)
        except OSError:
            pass  # not every system lets a listener be shut down
        self._listener.close()
        self.hang_up()
        for thread in self._threads:
            thread.join(5)

    def __enter__(self) -> FakeServer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def failure(code: str, **fields: Any) -> dict[str, Any]:
    """A reply that says no."""
    return {"ok": False, "error": code, "message": f"The fake server says {code}.", **fields}


def frames(*messages: dict[str, Any]) -> bytes:
    """The `messages` as they travel."""
    return b"".join(wire.frame(json.dumps(message).encode()) for message in messages)


def put_event(rev: int, value: Any = None) -> dict[str, Any]:
    """The message of a watch that tells a change of the key "k"."""
    return {"event": "put", "key": "k", "value": value, "rev": rev, "version": 1}


def watch_stream(*messages: dict[str, Any]) -> Callable[[dict[str, Any]], bytes]:
    """An `answer` that begins each watch, and tells it the `messages`."""
    return lambda request: frames(WATCH_HEAD, *messages) if request["op"] == "watch" else frames({"ok": True})


class FakeLeases:
    """A server of leases that answers signs of life as long as it is `willing`."""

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
