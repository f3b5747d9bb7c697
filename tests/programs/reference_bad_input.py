"""Requests that are wrong, or nearly so. None of them creates a session."""

from __future__ import annotations

from typing import Any

from tests.programs.reference_answers import NO_SESSION, Request

VALUE_BYTES_MAX = 512 * 1024
NO_UUID = "1" * 36


def _txn(*operations: dict[str, Any]) -> Request:
    return Request("PUT", "txn", body=[{"KV": operation} for operation in operations])


def _create(body: Any) -> Request:
    return Request("PUT", "session/create", body=body)


BAD_INPUT = [
    # Methods and paths
    *(Request(method, "kv/") for method in ("GET", "PUT", "DELETE")),
    *(Request("POST", path) for path in ("kv/k", "txn", "session/create", "session/list")),
    *(
        Request("GET", path)
        for path in ("txn", "session/create", f"session/renew/{NO_SESSION}", f"session/destroy/{NO_SESSION}")
    ),
    *(
        Request("PUT", path)
        for path in ("session/list", f"session/info/{NO_SESSION}", "session/renew/", "session/destroy/")
    ),
    *(Request("GET", path) for path in ("session/info/", "session/node/", "kv/k%00", "kv/k%0A")),
    # Parameters
    *(Request("GET", "kv/k", {"index": text}) for text in ("x", "-1", "1.0", "", 2**64)),
    *(Request("GET", "kv/k", {"wait": text}) for text in ("x", "5", "1 s", "", "0")),
    Request("GET", "session/list", {"index": "x"}),
    Request("GET", "kv/k", {"stale": None, "consistent": None}),
    *(
        Request("PUT", "kv/k", {name: text}, b"v")
        for name in ("flags", "cas")
        for text in ("x", "-1", "", "1_0", "٣", 2**64)
    ),
    Request("DELETE", "kv/k", {"cas": "x"}),
    Request("DELETE", "kv/k", {"cas": 1, "recurse": None}),
    Request("PUT", "kv/k", {"cas": 0, "acquire": NO_SESSION}),
    Request("PUT", "kv/k", {"release": NO_SESSION, "acquire": NO_SESSION}),
    *(Request(method, "kv/k", {"dc": "other"}) for method in ("GET", "PUT", "DELETE")),
    Request("GET", "session/list", {"dc": "other"}),
    # Session ids
    *(Request("PUT", "kv/k", {name: text}) for name in ("acquire", "release") for text in ("", NO_UUID)),
    Request("GET", f"session/info/{NO_UUID}"),
    Request("PUT", f"session/renew/{NO_UUID}"),
    Request("PUT", f"session/destroy/{NO_UUID}"),
    # Settings of sessions
    *(_create({"TTL": ttl}) for ttl in ("9s", "24h1s", "-10s", "x", "10", 10)),
    *(
        _create(body)
        for body in (
            {"Behavior": "x"},
            {"Node": "other"},
            {"Checks": ["x"]},
            {"LockDelay": "x"},
            {"Name": 1},
            b"{",
            b"[]",
        )
    ),
    # Transactions
    *(Request("PUT", "txn", body=body) for body in (b"", b"[", b"{}", b"[1]", b"[]", b"null", b"\xff")),
    *(_txn({"Verb": verb, "Key": ""}) for verb in ("set", "get", "delete", "check-not-exists")),
    *(_txn({"Verb": verb, "Key": "k"}) for verb in ("x", "", "SET", "lock", "unlock")),
    *(
        _txn({"Verb": "set", "Key": "k", **fields})
        for fields in (
            {"Value": "!"},
            {"Value": "eA"},
            {"Value": 1},
            {"Flags": -1},
            {"Flags": 2**64},
            {"Flags": "1"},
            {"Index": 1.5},
            {"Key": 1},
        )
    ),
    _txn({"Verb": "set", "Key": "k"}, {"Verb": "x", "Key": "k"}),
    _txn({"Verb": "lock", "Key": "k", "Session": NO_UUID}),
    # Limits
    Request("PUT", "kv/k", body=b"x" * (VALUE_BYTES_MAX + 1)),
    _txn({"Verb": "set", "Key": "k", "Value": "eHh4" * (VALUE_BYTES_MAX // 4)}),
    _txn(*[{"Verb": "set", "Key": "k"}] * 129),
]
