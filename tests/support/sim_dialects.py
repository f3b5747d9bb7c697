"""Connections to simulated nodes that speak lines or HTTP. They have the same `ask` as `Talk`, which speaks frames."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

from ddb import strict_json
from tests.support.raw_connection import words
from tests.support.secured import Reply, Talk
from tests.support.simulated import Simulated


class _RawTalk(Talk):
    """Sends and receives bytes, without frames. A simulated node sends each reply in one piece."""

    def __init__(self, simulated: Simulated, at: str, token: str | None) -> None:
        super().__init__(simulated, at, None if token is None else "")
        self.pieces: list[bytes] = []
        self._channel.parser = SimpleNamespace(feed=lambda piece: [piece], error=None)
        self._channel.on_payload = self.pieces.append
        served = self._channel.far.served
        served.service = simulated.node(at).service  # the simulated listener has no routes, and knows no words

    def exchange(self, data: bytes) -> bytes:
        count = len(self.pieces)
        self._host.post(self._channel.send, data)
        self._simulated.wait(lambda: len(self.pieces) > count)
        return self.pieces[count]


class LineTalk(_RawTalk):
    """Sends each request as a line of words, as a person at `nc` does."""

    def __init__(self, simulated: Simulated, at: str, token: str | None) -> None:
        super().__init__(simulated, at, token)
        if token:
            self.greeting = self.ask(op="auth", token=token)

    def ask(self, **request: Any) -> Reply:
        # Send these two as JSON: in words, `help` replies with plain text, and `peer` takes no fields.
        is_special = request["op"] in ("help", "peer")
        return json.loads(
            self.exchange(strict_json.encode(request) + b"\n" if is_special else words(request)).splitlines()[0]
        )


class HttpTalk(_RawTalk):
    """Sends each request to `POST /rpc`, with the current `token` as its bearer token."""

    def __init__(self, simulated: Simulated, at: str, token: str | None) -> None:
        super().__init__(simulated, at, token)
        self.token = token

    def ask(self, **request: Any) -> Reply:
        _, body = self.http("POST", "/rpc", strict_json.encode(request))
        return json.JSONDecoder().raw_decode(body[body.index("{") :])[0]  # a stream wraps its first reply in an event

    def http(
        self, method: str, target: str, body: bytes = b"", headers: dict[str, str] | None = None
    ) -> tuple[int, str]:
        """Send a request, and return the status and the body of its response."""
        bearer = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        fields = {"Host": "127.0.0.1", "Content-Length": len(body), **bearer, **(headers or {})}
        head = "\r\n".join([f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items())])
        response = self.exchange(f"{head}\r\n\r\n".encode() + body).decode()
        return int(response.split()[1]), response.partition("\r\n\r\n")[2]


DIALECTS: dict[str, type[Talk]] = {"frames": Talk, "words": LineTalk, "HTTP": HttpTalk}
