"""A registry without sockets, and the requests that nodes send to it."""

from __future__ import annotations

import json
from types import SimpleNamespace
from typing import Any

from ddb.discovery.founder_grant import GrantFile
from ddb.net.addresses import Ends
from ddb.registry import Registry

ID = "01234567-89ab-cdef-0123-456789abcdef"


def node(number: int, cluster: str | None = None, **changes: Any) -> dict[str, Any]:
    """The fields of a `register` request."""
    return {
        "id": f"id{number}",
        "name": f"n{number}",
        "address": f"10.0.0.{number}:8050",
        "cluster": cluster,
        **changes,
    }


def founding(number: int, **more: Any) -> dict[str, Any]:
    """The fields of a `bootstrap` request."""
    return {"id": f"id{number}", "cluster": f"proposal{number}", **more}


class FakeResponder:
    """Keeps the reply."""

    connection = SimpleNamespace(is_local=True, is_encrypted=True, sock=None, ends=Ends())

    def __init__(self) -> None:
        self.reply_json: dict[str, Any] = {}

    def reply(self, body: bytes) -> None:
        self.reply_json = json.loads(body)


class Service:
    """A registry without sockets, with a clock that the test moves."""

    def __init__(self, file: GrantFile) -> None:
        self.now_s = 0.0
        self.file = file
        self.registry = Registry(file, now=lambda: self.now_s)

    def ask(self, op: str, **request: Any) -> dict[str, Any]:
        responder = FakeResponder()
        self.registry.request({"op": op, **request}, responder)  # type: ignore[arg-type]
        return responder.reply_json

    def register(self, number: int, cluster: str | None = None, **changes: Any) -> dict[str, Any]:
        return self.ask("register", **node(number, cluster, **changes))

    def may_found(self, number: int, **more: Any) -> bool:
        return bool(self.ask("bootstrap", **founding(number, **more))["granted"])

    @property
    def listed(self) -> list[str]:
        return [one["id"] for one in self.ask("nodes")["nodes"]]
