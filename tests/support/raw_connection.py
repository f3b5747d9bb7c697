"""Raw connections to a server, for tests that need to send arbitrary bytes, whether valid or not.

A `Talk` is one connection. It sends bytes exactly as given, and splits the incoming bytes into lines, frames or HTTP
responses without checking their contents. Every operation has a timeout, so an unresponsive server fails the test
instead of hanging it.
"""

from __future__ import annotations

import json
import socket
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

TIMEOUT_S = 15.0


def frame(content: Any) -> bytes:
    """Wrap `content` in a frame. Bytes are used unchanged, and anything else is encoded as JSON."""
    payload = content if isinstance(content, bytes) else json.dumps(content).encode()
    return b"%d\n%b\n" % (len(payload), payload)


def line(content: Any) -> bytes:
    """Return `content` as a line. Bytes are used unchanged, and anything else is encoded as JSON."""
    return (content if isinstance(content, bytes) else json.dumps(content).encode()) + b"\n"


def words(request: dict[str, Any]) -> bytes:
    """Encode `request` as a line with the operation followed by `name=value` pairs."""
    fields = [f"{name}={json.dumps(value)}" for name, value in request.items() if name != "op"]
    return " ".join([request["op"], *fields]).encode() + b"\n"


def http(method: str, target: str, body: bytes = b"", **headers: str) -> bytes:
    """Build an HTTP/1.1 request with a Host header, a Content-Length if needed, and the given `headers`.

    Underscores in header names become hyphens, so `if_match` is sent as `if-match`.
    """
    head = [f"{method} {target} HTTP/1.1", "Host: localhost"]
    if body or method in ("PUT", "POST"):
        head.append(f"Content-Length: {len(body)}")
    head += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([*head, "", ""]).encode() + body


@dataclass(frozen=True)
class Response:
    """An HTTP response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        """The body, decoded as JSON."""
        return json.loads(self.body)


class Talk:
    """A raw connection to `address` ("HOST:PORT"). It is closed when the `with` block exits."""

    def __init__(self, address: str, timeout_s: float = TIMEOUT_S) -> None:
        host, _, port = address.rpartition(":")
        self.socket = socket.create_connection((host, int(port)), timeout=timeout_s)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._received = bytearray()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.socket.close()

    def send(self, *parts: bytes) -> Self:
        """Send each of `parts` with a separate socket call."""
        for part in parts:
            self.socket.sendall(part)
        return self

    def finish(self) -> Self:
        """Shut down the sending side of the connection, so that the server sees EOF."""
        self.socket.shutdown(socket.SHUT_WR)
        return self

    # -- receiving

    def line(self) -> bytes:
        """Read the next line and return it without its newline. Raises EOFError if the stream ends first."""
        return self._until(b"\n")

    def frame(self) -> bytes:
        """Read the next frame and return its payload."""
        size = int(self._until(b"\n"))
        payload = self._exactly(size + 1)
        assert payload.endswith(b"\n"), "a frame ends with a line feed"
        return payload[:-1]

    def reply(self) -> Any:
        """Read the next frame and return its payload, decoded as JSON."""
        return json.loads(self.frame())

    def ask(self, **request: Any) -> Any:
        """Send one request as a frame and return its reply, skipping any heartbeats that arrive first."""
        self.send(frame(request))
        while (reply := self.reply()) == {"event": "heartbeat"}:
            pass
        return reply

    def response(self, method: str = "GET") -> Response:
        """Read the next HTTP response. `method` is the method of the corresponding request."""
        head = self._until(b"\r\n\r\n").decode("latin-1")
        status_line, *lines = head.split("\r\n")
        headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        status = int(status_line.split(" ")[1])
        bodiless = method == "HEAD" or status in (100, 204, 304)
        if not bodiless and headers.get("content-type", "").startswith("text/event-stream"):
            # An event stream never ends, so return its first event as the body.
            return Response(status, headers, self._until(b"\n\n").partition(b"data: ")[2])
        body = b"" if bodiless else self._exactly(int(headers["content-length"]))
        return Response(status, headers, body)

    def rest(self) -> bytes:
        """Read until the server closes the connection. Raises ConnectionResetError if the server resets it instead."""
        while data := self.socket.recv(1 << 16):
            self._received += data
        rest = bytes(self._received)
        self._received.clear()
        return rest

    def _until(self, end: bytes) -> bytes:
        while end not in self._received:
            self._receive()
        found, _, rest = bytes(self._received).partition(end)
        self._received[:] = rest
        return found

    def _exactly(self, size: int) -> bytes:
        while len(self._received) < size:
            self._receive()
        found = bytes(self._received[:size])
        del self._received[:size]
        return found

    def _receive(self) -> None:
        data = self.socket.recv(1 << 20)
        if not data:
            raise EOFError(f"the server closed the connection after {bytes(self._received)!r}")
        self._received += data
