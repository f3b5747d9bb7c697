"""Asks the real servers of a release what they offer: operations, routes, parameters, headers and reply fields."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from ddb.security.credentials import hash_token
from tests.support.harness import hold_port, wait
from tests.support.raw_connection import Response, Talk, http

Request = dict[str, Any]

UNKNOWN = ("There is no operation", "`op` must be one of")
PARAMETERS = (
    "key", "prefix", "start", "end", "limit", "reverse", "keys_only", "rev", "from", "to",
    "read", "max_lag", "timeout", "forward", "client", "seq", "lease", "ttl", "keep_ttl", "previous", "versions",
)  # fmt: skip
COMMON_ROUTES = ("GET /", "GET /status", "GET /healthz", "GET /readyz", "GET /metrics", "POST /rpc", "OPTIONS /rpc")
NODE_ROUTES = (
    "PUT /kv/a", "GET /kv/a", "HEAD /kv/a", "GET /kv", "GET /history", "GET /members", "GET /watch", "GET /trace",
    "DELETE /kv/gone", "DELETE /kv?prefix=gone", "PUT /kv?key=a", *COMMON_ROUTES,
)  # fmt: skip
DATA = {"value", "old", "new", "command", "errors", "events", "asked", "allow", "latency_ms"}
"""The names within these fields depend on the data."""


def fields(value: Any, path: str = "") -> Iterator[str]:
    """The paths of all fields in `value`, like `.members[].name`."""
    if isinstance(value, list):
        for item in value:
            yield from fields(item, f"{path}[]")
    elif isinstance(value, dict):
        for name, inner in value.items():
            yield f"{path}.{name}"
            yield from () if name in DATA else fields(inner, f"{path}.{name}")


def node_requests(session: int, lease: int, rev: int) -> list[Request]:
    """At least one request for each operation. The last one removes the member n2."""
    reads: list[Request] = [{"op": "get", "key": "a"}, {"op": "scan"}, {"op": "count"}]
    return [
        {"op": "put", "key": "a", "value": 1, "id": 1, "client": session, "seq": 1},
        {"op": "put", "key": "t", "value": 1, "ttl": 3600},
        {"op": "incr", "key": "t", "ttl": 3600},
        {"op": "get", "key": "t"},
        {"op": "put", "key": "z", "value": 1, "lease": lease, "if": {"exists": False}},
        {"op": "put", "key": "a", "value": 1, "if": {"exists": False}},
        {"op": "delete", "key": "a", "if": {"exists": False}},
        {"op": "delete", "key": "gone"},
        {"op": "delete_range", "prefix": "gone"},
        {"op": "incr", "key": "a"},
        {"op": "batch", "ops": [{"op": "put", "key": "y", "value": 1}]},
        {"op": "txn", "then": [*reads, {"op": "incr", "key": "a"}, {"op": "delete", "key": "gone"}]},
        *reads,
        *({**read, "read": "stale"} for read in reads),
        {"op": "history", "from": rev},
        {"op": "watch", "prefix": "", "from": rev},
        {"op": "session_open"},
        {"op": "session_close", "client": session},
        {"op": "lease_grant", "ttl": 60},
        {"op": "lease_keepalive", "lease": lease},
        {"op": "lease_list", "lease": lease},
        *({**request, "queue": "probe"} for request in _queue_requests(lease)),
        {"op": "lease_revoke", "lease": lease},
        {"op": "lease_revoke", "lease": lease},
        *({"op": op} for op in ("ping", "ready", "status", "members", "snapshot", "metrics", "upgrade", "trace")),
        {"op": "scrub"},
        {"op": "ping", "heartbeats": True},
        {"op": "help", "about": "get"},
        {"op": "count", "prefix": "a", "prefx": "a"},  # its reply has `ignored` and `hint`
        {"op": "log", "from": 1, "limit": 10_000},
        {"op": "user_add", "name": "ada", "hash": hash_token("ada"), "allow": {"a": "r"}},
        {"op": "user_allow", "name": "ada", "allow": {"b": "r"}},
        {"op": "user_list"},
        {"op": "user_remove", "name": "ada"},
        *({"op": op} for op in ("auth", "authority", "secure", "fault", "backup", "purge")),  # refused, but known
        {"op": "health", "name": "nobody"},
        {"op": "health"},
        {"op": "transfer", "to": "n1"},
        {"op": "member_promote", "name": "n1"},
        {"op": "member_remove", "name": "n2"},
    ]


def _queue_requests(lease: int) -> list[Request]:
    return [
        {"op": "queue_put", "values": [1, 2, 3, 4]},
        {"op": "queue_take", "lease": lease},
        {"op": "queue_complete", "number": 1, "lease": lease},
        {"op": "queue_complete", "number": 1, "lease": lease},  # its error has `number`
        {"op": "queue_take", "lease": lease, "attempts_max": 1},
        {"op": "queue_give_back", "number": 2, "lease": lease, "error": "no paper"},
        {"op": "queue_retry", "number": 2},
        {"op": "queue_release", "lease": lease},
        {"op": "queue_get"},
        {"op": "queue_drop", "number": 3},
        {"op": "work_status"},
        {"op": "queue_clear"},
        {"op": "queue_retry_all"},
        {"op": "queue_promote"},
    ]


def registry_requests(unused: str) -> list[Request]:
    """A request for each operation. Nobody listens at the address `unused`."""
    return [
        {"op": "register", "id": "probe", "name": "probe", "address": unused, "cluster": None},
        {"op": "bootstrap", "id": "probe", "cluster": "proposed"},
        {"op": "unregister", "id": "probe"},
        *({"op": op} for op in ("nodes", "status", "ping", "ready", "metrics", "invite")),
        {"op": "help", "about": "unregister"},
    ]


def of_node(address: str) -> Iterator[str]:
    """The surface of the leader n1 at `address`."""
    with Talk(address) as talk:
        session = talk.ask(op="session_open")["client"]
        granted = talk.ask(op="lease_grant", ttl=60)
    for request in node_requests(session, granted["lease"], granted["rev"]):
        yield from _of_operation("node", address, request)
    for route in NODE_ROUTES:
        yield from _of_route("node", address, route)
    for route in ("GET /kv", "GET /history", "GET /watch", "GET /kv/a", "PUT /kv/a", "DELETE /kv/gone"):
        yield from _of_parameters(address, route)


def of_registry(address: str) -> Iterator[str]:
    """The surface of the registry at `address`."""
    for request in registry_requests(f"127.0.0.1:{hold_port(of_registry, '127.0.0.1')}"):
        yield from _of_operation("registry", address, request)
    for route in ("GET /nodes", *COMMON_ROUTES):
        yield from _of_route("registry", address, route)


def _of_operation(server: str, address: str, request: Request) -> Iterator[str]:
    name = f"{server} {request['op']}"
    with Talk(address) as talk:
        reply = wait(lambda: _settled(talk.ask(**request)), what=f"an answer to {request}")
        if any(sentence in reply.get("message", "") for sentence in UNKNOWN):
            return
        yield name
        yield from (f"{name} answers {path}" for path in fields(reply))
        if request["op"] == "watch":
            yield from (f"{name} sends {path}" for path in fields(talk.reply()))


def _settled(reply: Request) -> Request | None:
    """`reply`, unless it says to try again."""
    return None if reply.get("error") in ("no_leader", "overloaded", "timeout") else reply


def _of_route(server: str, address: str, route: str) -> Iterator[str]:
    response = _response(address, route)
    if response.status in (404, 405) and route != "DELETE /kv/gone":
        return
    name = f"{server} {route}"
    yield f"{name} answers {response.status}"
    yield from (f"{name} has the header {header}" for header in response.headers)
    if response.body.startswith(b"{"):
        yield from (f"{name} answers {path}" for path in fields(json.loads(response.body)))


def _of_parameters(address: str, route: str) -> Iterator[str]:
    """A route takes a parameter if that changes the answer. `m` is no number, and lies between the keys."""

    def outcome(query: str) -> object:
        response = _response(address, route + query)
        # Refused as a misnamed condition, or as a typo. Releases up to 5.5.0 use the first wording.
        if b"in the query has no effect" in response.body or b"in the query is not supported" in response.body:
            return without
        listed = response.json if route in ("GET /kv", "GET /history") else {}
        found = listed.get("items", listed.get("changes", ()))
        return response.status, [{**one, "ttl": None} for one in found]  # the time that a key has left keeps changing

    without = outcome("")
    yield from (f"node {route} takes {name}" for name in PARAMETERS if outcome(f"?{name}=m") != without)


def _response(address: str, route: str) -> Response:
    method, target = route.split()
    body = b'{"op":"ping"}' if method in ("PUT", "POST") else b""
    if target.startswith(("/watch", "/trace")):
        with Talk(address) as talk:
            if (head := talk.send(http(method, target, body)).response("HEAD")).status != 400:
                return head  # the body of a stream never ends
    with Talk(address) as talk:
        return talk.send(http(method, target, body)).response(method)
