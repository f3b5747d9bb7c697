"""A table of test cases that covers every operation in docs/protocol.md.

Each row of `table` gives a request, the expected fields of the reply, and the HTTP status. A row may also give the
equivalent HTTP endpoint, command line and Python client method.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from ddb.client.generated.client import Client
from ddb.tools.verify import hostile_values

Reply = dict[str, Any]


@dataclass(frozen=True)
class Place:
    """A request to an operation's dedicated HTTP endpoint. A string `body` is sent as text, and any other as JSON."""

    method: str
    target: str
    status: int = 200
    body: Any = None
    headers: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Row:
    """One test case: a request and its expected results.

    `reply` holds the expected fields of the reply. If a field is given as a type, any value of that type matches.
    `status` is the HTTP status expected from POST /rpc.
    """

    op: str
    fields: Reply
    reply: Reply
    status: int = 200
    place: Place | None = None
    command: list[str] | None = None
    method: Callable[[Client], Any] | None = None


@dataclass(frozen=True)
class Given:
    """The state that must exist before each run through the table.

    It consists of a unique key prefix, two leases, two sessions, and the key `a` under the prefix. That key is at
    version 2, and its first version was written at revision `rev`.
    """

    prefix: str = "p"
    leader: str = "n1"
    rev: int = 1
    lease: int = 1
    ending_lease: int = 2
    session: int = 3
    ending_session: int = 4

    def key(self, name: str) -> str:
        """Return a key that starts with the prefix and contains hard-to-escape characters."""
        return f'{self.prefix}{name}"\\\n\0 /%+é\u2028🐬'


def table(g: Given) -> list[Row]:
    """Return the rows for all operations.

    The order matters, because later rows depend on the effects of earlier ones.
    """
    a, n, absent = g.key("a"), g.key("n"), g.key("absent")
    url = f"/kv/{quote(a, safe='')}"
    user = f'{g.prefix}"\\🐬'
    condition = {"key": a, "exists": True}
    then = [{"op": "incr", "key": n, "by": 10**30}, {"op": "get", "key": a}]
    r = g.key("r")
    free = [{"prefix": r, "count": 0}, {"start": r, "end": r + "z", "rev": 0}]
    clear = [
        {"op": "put", "key": r + "k", "value": 1},
        {"op": "delete_range", "prefix": r},
        {"op": "count", "prefix": r},
    ]
    return [
        Row("put", {"key": a, "value": 1}, {"version": 3}, 200,
            Place("PUT", url, 200, 1), ["put", a, "1", "-t", "json"], lambda c: c.put(a, 1)),
        Row("put", {"key": a, "value": "", "if": {"exists": False}}, {"applied": False, "value": 1}, 200,
            Place("PUT", url, 412, "", {"If-None-Match": "*"}), ["put", a, "", "--if-absent"],
            lambda c: c.put(a, "", if_={"exists": False})),
        *(row for n, value in enumerate([*hostile_values.STRINGS, *hostile_values.SCALARS, hostile_values.DEEP])
          for row in _of_a_value(g.key(f"v{n:02}"), value)),
        Row("get", {"key": a, "rev": g.rev}, {"value": "old", "version": 1}, 200,
            Place("GET", f"{url}?rev={g.rev}"), ["get", a, "--rev", str(g.rev)], lambda c: c.get(a, rev=g.rev)),
        Row("get", {"key": absent}, {"found": False, "value": None}, 200,
            Place("GET", f"/kv/{quote(absent, safe='')}", 404), ["get", absent], lambda c: c.get(absent)),
        Row("get", {"key": "x" * 4097}, {"error": "too_large"}, 413, Place("GET", f"/kv/{'x' * 4097}", 413),
            ["get", "x" * 4097], lambda c: c.get("x" * 4097)),
        Row("delete", {"key": g.key("v00")}, {"deleted": 1}, 200,
            Place("DELETE", f"/kv/{quote(g.key('v00'), safe='')}", 204), ["del", g.key("v00")],
            lambda c: c.delete(g.key("v00"))),
        Row("delete", {"key": absent}, {"deleted": 0}, 200, Place("DELETE", f"/kv/{quote(absent, safe='')}", 404),
            ["del", absent], lambda c: c.delete(absent)),
        Row("put", {"key": g.key("range"), "value": 1}, {"version": 1}, 200,
            Place("PUT", f"/kv/{quote(g.key('range'), safe='')}", 201, 1), ["put", g.key("range"), "1", "-t", "json"],
            lambda c: c.put(g.key("range"), 1)),
        Row("delete_range", {"prefix": g.prefix + "range"}, {"deleted": 1, "more": False}, 200,
            Place("DELETE", f"/kv?prefix={quote(g.prefix + 'range', safe='')}"), ["del", "--prefix", g.prefix + "range"]),
        Row("incr", {"key": n, "by": 10**30}, {"value": 10**30}, 200, None, ["incr", n, str(10**30)],
            lambda c: c.incr(n, 10**30)),
        Row("incr", {"key": g.key("v01")}, {"error": "bad_request"}, 400, None, ["incr", g.key("v01")],
            lambda c: c.incr(g.key("v01"))),
        Row("batch", {"ops": [{"op": "put", "key": a, "value": '"'}, {"op": "delete", "key": absent}]}, {"rev": int},
            method=lambda c: c.batch([{"op": "put", "key": a, "value": '"'}, {"op": "delete", "key": absent}])),
        Row("txn", {"if": condition, "then": then}, {"succeeded": True, "results": [{"value": 2 * 10**30}, {"value": '"'}]},
            command=["txn", json.dumps({"if": condition, "then": then})], method=lambda c: c.txn(condition, then)),
        Row("txn", {"if": free, "then": clear}, {"succeeded": True, "results": [{"version": 1}, {"deleted": 1}, {"count": 0}]},
            command=["txn", json.dumps({"if": free, "then": clear})], method=lambda c: c.txn(free, clear)),
        Row("put", {"key": n, "value": "once", "client": g.session, "seq": 1}, {"version": 3}, 200,
            Place("PUT", f"/kv/{quote(n, safe='')}?client={g.session}&seq=1", 200, "once")),
        Row("put", {"key": n, "value": "twice", "client": g.session, "seq": 1}, {"version": 3}),
        Row("scan", {"prefix": a}, {"items": [{"key": a, "value": '"', "version": 4}], "more": False}, 200,
            Place("GET", f"/kv?prefix={quote(a, safe='')}"), ["scan", a], lambda c: c.scan(a)),
        Row("scan", {"prefix": g.prefix}, {"items": list, "more": False}, 200,
            Place("GET", f"/kv?prefix={quote(g.prefix, safe='')}"), ["scan", g.prefix], lambda c: c.scan(g.prefix)),
        Row("count", {"prefix": g.prefix + "v"}, {"count": len(hostile_values.STRINGS) + len(hostile_values.SCALARS)}, 200, None,
            ["count", g.prefix + "v"], lambda c: c.count(g.prefix + "v")),
        Row("history", {"key": a, "limit": 1}, {"changes": [{"event": "put", "key": a, "value": "old"}], "more": True}, 200,
            Place("GET", f"/history?key={quote(a, safe='')}&limit=1"), ["history", a, "--limit", "1"],
            lambda c: c.history(key=a, limit=1)),
        Row("watch", {"key": a, "from": g.rev}, {"watch": True}, 200,
            Place("GET", f"/watch?key={quote(a, safe='')}&from={g.rev}"),
            ["watch", "--key", a, "--from", str(g.rev), "--limit", "1"]),
        Row("trace", {"after": 0, "revs": [g.rev]}, {"events": list, "links": dict, "last": int, "status": dict}),
        Row("health", {"name": g.leader}, {"samples": list}),
        Row("fault", {"name": g.leader, "do": "kill"}, {"error": "bad_request"}, 400),
        Row("lease_grant", {"ttl": 60}, {"lease": int, "ttl": 60}, 200, None, ["lease", "grant", "60"]),
        Row("put", {"key": g.key("hangs"), "value": [], "lease": g.lease}, {"version": 1}, 200,
            Place("PUT", f"/kv/{quote(g.key('hangs'), safe='')}?lease={g.lease}", 201, []),
            ["put", g.key("hangs"), "[]", "-t", "json", "--lease", str(g.lease)],
            lambda c: c.put(g.key("hangs"), [], lease=g.lease)),
        Row("lease_keepalive", {"lease": g.lease}, {"ttl": 3600, "lease": g.lease}, 200, None,
            None, lambda c: int(c.lease_keepalive(g.lease))),
        Row("lease_list", {"lease": g.lease}, {"leases": [{"keys": 1, "attached": [g.key("hangs")]}]}, 200, None, None,
            lambda c: c.leases()),
        Row("queue_put", {"queue": r, "values": [10**30, a, None, 4]}, {"number": 4}),
        Row("queue_get", {"queue": r}, {"found": True, "number": 1, "value": 10**30}),
        Row("queue_take", {"queue": r, "lease": g.lease, "attempts_max": 1}, {"value": a, "attempt": 1}),
        Row("queue_give_back", {"queue": r, "number": 2, "lease": g.lease, "error": a, "traceback": a}, {"state": "failed"}),
        Row("queue_retry", {"queue": r, "number": 2}, {"found": True}),
        Row("queue_take", {"queue": r, "lease": g.lease}, {"number": 2}),
        Row("queue_complete", {"queue": r, "number": 2, "lease": g.lease}, {"state": "completed"}),
        Row("queue_complete", {"queue": r, "number": 2, "lease": g.lease}, {"error": "bad_request", "number": 2}, 400),
        Row("queue_take", {"queue": r, "lease": g.lease}, {"number": 3}),
        Row("queue_release", {"queue": r, "lease": g.lease}, {"released": 1}),
        Row("queue_take", {"queue": r, "lease": g.lease, "attempts_max": 1}, {"number": 3}),
        Row("queue_give_back", {"queue": r, "number": 3, "lease": g.lease}, {"state": "failed"}),
        Row("queue_retry_all", {"queue": r}, {"retried": 1, "next": None, "upto": 4}),
        Row("queue_put", {"queue": r, "values": [5, 6], "delay": 3600}, {"number": 6}),
        Row("queue_promote", {"queue": r, "number": 5}, {"promoted": 1, "next": None}),
        Row("queue_promote", {"queue": r}, {"promoted": 1, "next": None, "upto": 6}),
        Row("queue_drop", {"queue": r, "number": 3}, {"found": True}),
        Row("work_status", {"queue": r}, {"waiting": 3, "failed": 0, "longest_running": None}),
        Row("queue_clear", {"queue": r}, {"dropped": 3, "next": None}),
        Row("lease_revoke", {"lease": g.ending_lease}, {"deleted": 0}, 200, None, ["lease", "revoke", str(g.ending_lease)],
            lambda c: c.lease_revoke(g.ending_lease)),
        Row("lease_revoke", {"lease": g.ending_lease}, {"error": "bad_request", "lease": g.ending_lease}, 400, None,
            ["lease", "revoke", str(g.ending_lease)], lambda c: c.lease_revoke(g.ending_lease)),
        Row("session_open", {}, {"client": int}),
        Row("session_close", {"client": g.ending_session}, {"closed": 1}),
        Row("help", {"about": "put"}, {"operations": [{"op": "put", "example": {"op": "put"}}]}),
        Row("ping", {}, {"node": str}, 200, None, None, lambda c: c.ping()),
        Row("ready", {}, {"ok": True}, 200, Place("GET", "/readyz")),
        Row("status", {}, {"leader": {"name": str, "address": str}}, 200, Place("GET", "/status"), ["status"],
            lambda c: c.status()),
        Row("metrics", {}, {"text": str}),
        Row("members", {}, {"members": [{"alive": True, "match": int, "reached": bool}] * 3}, 200, Place("GET", "/members"), None,
            lambda c: c.members()),
        Row("member_promote", {"name": g.leader}, {"rev": int}, 200, None, None),
        Row("member_remove", {"name": absent}, {"error": "bad_request"}, 400, None, ["remove", absent]),
        Row("transfer", {"to": g.leader}, {"name": g.leader, "leader": str}, 200, None, ["transfer", g.leader],
            lambda c: c.transfer(g.leader)),
        Row("scrub", {}, {"finished": bool, "damage": None}, 200),
        Row("snapshot", {}, {"rev": int}, 200),
        Row("backup", {"copy": 7}, {"ok": True}),
        Row("log", {"limit": 1}, {"entries": [{"index": int}]}, 200, None, ["log", "--limit", "1"]),
        Row("purge", {"key": absent}, {"rev": int, "folders": []}, 200),
        Row("peer", {"id": "x"}, {"error": "bad_request"}, 400),
        Row("user_add", {"name": user, "hash": "0" * 64, "allow": {g.prefix: "r"}}, {"rev": int}),
        Row("user_allow", {"name": user, "allow": {a: "rw"}}, {"allow": {g.prefix: "r", a: "rw"}}, 200, None,
            ["user", "allow", user, "--allow", f"{a}:rw"]),
        Row("user_list", {}, {"users": list}, 200, None, ["user", "list"]),
        Row("user_remove", {"name": user}, {"rev": int}, 200, None, ["user", "remove", user]),
        Row("auth", {}, {"error": "bad_request"}, 400),
        Row("authority", {}, {"error": "bad_request"}, 400),
        Row("secure", {}, {"error": "bad_request"}, 400, None, ["secure"]),
        Row("upgrade", {}, {"rev": int}, 200, None, ["upgrade"]),
    ]  # fmt: skip


def _of_a_value(key: str, value: Any) -> Iterator[Row]:
    """Yield two rows that put `value` and check that it is read back unchanged."""
    url = f"/kv/{quote(key, safe='')}"
    words = ["put", key, value] if isinstance(value, str) else ["put", key, json.dumps(value), "-t", "json"]
    yield Row("put", {"key": key, "value": value}, {"version": 1}, 200, Place("PUT", url, 201, value), words,
              lambda c: c.put(key, value))  # fmt: skip
    yield Row("get", {"key": key}, {"value": value, "version": 1}, 200,
              Place("GET", url, headers={"Accept": "application/json"}), ["get", key], lambda c: c.get(key))  # fmt: skip
