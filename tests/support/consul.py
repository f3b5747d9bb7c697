"""Runs `ddb consul` as a process, and sends plain HTTP requests to it or to a real Consul server."""

from __future__ import annotations

import http.client
import json
from pathlib import Path
from typing import Any

from tests.support.harness import Server
from tests.support.raw_connection import Response


class Reply(Response):
    """A response from the Consul API."""

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def index(self) -> int:
        return int(self.headers["x-consul-index"])


def send(
    address: str,
    method: str,
    target: str,
    body: Any = None,
    headers: dict[str, str] | None = None,
    timeout_s: float = 30.0,
) -> Reply:
    """Send one request on a new connection and return the response.

    A list or dict `body` is sent as JSON. May raise OSError or HTTPException.
    """
    if isinstance(body, list | dict):
        body = json.dumps(body)
    connection = http.client.HTTPConnection(address, timeout=timeout_s)
    try:
        connection.request(method, target, body.encode() if isinstance(body, str) else body, headers or {})
        response = connection.getresponse()
        return Reply(response.status, {name.lower(): text for name, text in response.getheaders()}, response.read())
    finally:
        connection.close()


def relayed(node: Server, request: dict[str, Any]) -> dict[str, Any]:
    """Forward `request` to `node` and return the reply, for a `FakeServer` that acts as a proxy.

    A watch is not forwarded. It is acknowledged, but never reports any changes.
    """
    return {"ok": True, "watch": True, "rev": 0} if request["op"] == "watch" else node.ask(30, **request)


class Front(Server):
    """A Consul gateway (`ddb consul`) for the nodes at `servers`.

    It runs for the duration of a `with` block, and keeps its port across restarts.
    """

    def __init__(self, directory: Path, servers: str, *flags: object, name: str = "front") -> None:
        super().__init__(name, directory / name)
        self.flags = ["--server", servers, *map(str, flags)]

    def arguments(self) -> list[str]:
        return ["ddb.tools.cli.main" if self.is_forked else "ddb", "consul"]

    def listening_at(self, port: int) -> list[str]:
        return ["--port", str(port)]

    def send(self, method: str, target: str, body: Any = None, **more: Any) -> Reply:
        return send(self.address, method, target, body, **more)

    def __enter__(self) -> Front:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
