"""`ddb consul` as a process, and plain HTTP requests to it or to Consul."""

from __future__ import annotations

import http.client
import json
from pathlib import Path
from typing import Any

from tests.support.harness import Server
from tests.support.raw_connection import Response


class Reply(Response):
    """A response of Consul's API."""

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
    """Send one request on a new connection. A list or a dictionary goes as JSON. Raises OSError and HTTPException."""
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
    """The reply of `node`, for a `FakeServer` that stands before it. A watch begins, but tells of no change."""
    return {"ok": True, "watch": True, "rev": 0} if request["op"] == "watch" else node.ask(30, **request)


class Front(Server):
    """A front of the nodes at `servers`. It listens inside a `with` block, and keeps its port when it restarts."""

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
