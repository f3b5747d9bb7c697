"""Every operation of docs/protocol.md, in every dialect, at leader and follower, live, after a restart of all nodes,
and with full disks: one table, held against one cluster of three.

`table` says for each operation the request, what the reply must hold, and the HTTP status. A row may name the
operation's own HTTP path, its command line and its method of the Python client; where it names none, this pass sends
the row as a frame, since later rows rely on it.
"""

from __future__ import annotations

import contextlib
import http.client
import io
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, fields, is_dataclass, replace
from itertools import count
from typing import Any
from unittest.mock import Mock
from urllib.parse import quote

import pytest

from ddb.cli import main
from ddb.client.generated.client import Client, connect
from ddb.client.results import IncrResult
from ddb.errors import DdbError
from ddb.protocol import OPERATIONS
from ddb.registry import Registry
from ddb.state.commands import REMOVALS, WRITES
from ddb.verify import hostile_values
from tests.cluster.test_disk_full import Disk
from tests.support.harness import Cluster, NodeServer, Server
from tests.support.proving import few
from tests.support.talk import Talk, line

Reply = dict[str, Any]
READS = ("get", "scan", "count", "history")
_prefixes = count(1)


@dataclass(frozen=True)
class Place:
    """An operation's own place in HTTP: `body` is text if it is a string, else JSON."""

    method: str
    target: str
    status: int = 200
    body: Any = None
    headers: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Row:
    """`reply` holds what the reply must say; a type stands for any value of it. `status` is that of POST /rpc."""

    op: str
    fields: Reply
    reply: Reply
    status: int = 200
    place: Place | None = None
    command: list[str] | None = None
    method: Callable[[Client], Any] | None = None


@dataclass(frozen=True)
class Given:
    """What is there before a pass: a prefix of its own, under it the key `a` in its second version, which had its first
    at `rev`, two leases and two sessions."""

    prefix: str = "p"
    leader: str = "n1"
    rev: int = 1
    lease: int = 1
    ending_lease: int = 2
    session: int = 3
    ending_session: int = 4

    def key(self, name: str) -> str:
        """A hostile key under the prefix."""
        return f'{self.prefix}{name}"\\\n\0 /%+é\u2028🐬'


def table(g: Given) -> list[Row]:
    """All operations, in an order in which each finds what it needs."""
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
        Row("lease_revoke", {"lease": g.ending_lease}, {"deleted": 0}, 200, None, ["lease", "revoke", str(g.ending_lease)],
            lambda c: c.lease_revoke(g.ending_lease)),
        Row("lease_revoke", {"lease": g.ending_lease}, {"error": "bad_request", "lease": g.ending_lease}, 400, None,
            ["lease", "revoke", str(g.ending_lease)], lambda c: c.lease_revoke(g.ending_lease)),
        Row("session_open", {}, {"client": int}),
        Row("session_close", {"client": g.ending_session}, {"closed": 1}),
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
        Row("snapshot", {}, {"rev": int}, 200),
        Row("backup", {"copy": 7}, {"ok": True}),
        Row("log", {"limit": 1}, {"entries": [{"index": int}]}, 200, None, ["log", "--limit", "1"]),
        Row("peer", {"id": "x"}, {"error": "bad_request"}, 400),
        Row("user_add", {"name": user, "hash": "0" * 64, "allow": {g.prefix: "rw"}}, {"rev": int}),
        Row("user_allow", {"name": user, "allow": {a: "r"}}, {"allow": {g.prefix: "rw", a: "r"}}, 200, None,
            ["user", "allow", user, "--allow", f"{a}:r"]),
        Row("user_list", {}, {"users": list}, 200, None, ["user", "list"]),
        Row("user_remove", {"name": user}, {"rev": int}, 200, None, ["user", "remove", user]),
        Row("auth", {}, {"error": "bad_request"}, 400),
        Row("authority", {}, {"error": "bad_request"}, 400),
        Row("secure", {}, {"error": "bad_request"}, 400, None, ["secure"]),
        Row("upgrade", {}, {"rev": int}, 200, None, ["upgrade"]),
    ]  # fmt: skip


def _of_a_value(key: str, value: Any) -> Iterator[Row]:
    """It is put, and comes back as it was."""
    url = f"/kv/{quote(key, safe='')}"
    words = ["put", key, value] if isinstance(value, str) else ["put", key, json.dumps(value), "-t", "json"]
    yield Row("put", {"key": key, "value": value}, {"version": 1}, 200, Place("PUT", url, 201, value), words,
              lambda c: c.put(key, value))  # fmt: skip
    yield Row("get", {"key": key}, {"value": value, "version": 1}, 200,
              Place("GET", url, headers={"Accept": "application/json"}), ["get", key], lambda c: c.get(key))  # fmt: skip


# ---------------------------------------------------------------- dialects


def fits(said: Any, wanted: Any, strictly: bool = True) -> bool:
    """Whether `said` holds all that is `wanted`. Not `strictly`, it may lack fields, and have more items."""
    if isinstance(wanted, type):
        return isinstance(said, wanted)
    if isinstance(wanted, dict) and isinstance(said, dict) and wanted:
        return all(fits(said[name], wanted[name], strictly) for name in wanted if strictly or name in said)
    if isinstance(wanted, list) and isinstance(said, list):
        if not strictly:
            return all(any(fits(one, other, False) for one in said) for other in wanted)
        return len(said) == len(wanted) and all(map(fits, said, wanted))
    return type(said) is type(wanted) and repr(said) == repr(wanted)


def by_frames(node: Server, row: Row) -> None:
    with Talk(node.address) as talk:
        said = talk.ask(op=row.op, **row.fields)
    assert fits(said, row.reply), said


def by_lines(node: Server, row: Row) -> None:
    with Talk(node.address) as talk:
        said = json.loads(talk.send(line({"op": row.op, **row.fields})).line())
    assert fits(said, row.reply), said


def by_rpc(node: Server, row: Row) -> None:
    status, said = requested(node, Place("POST", "/rpc", body={"op": row.op, **row.fields}))
    assert status == row.status and fits(said, row.reply), (status, said)


def by_place(node: Server, row: Row) -> None:
    assert row.place is not None
    status, said = requested(node, row.place)
    assert status == row.place.status, (status, said)
    if status == 200:
        assert fits(said, row.reply["value"] if row.op == "get" else row.reply), said


def requested(node: Server, place: Place) -> tuple[int, Any]:
    """The status and the JSON of an HTTP response, or of the first event in it."""
    is_text = isinstance(place.body, str)
    headers = {"Accept": "application/json", "Content-Type": "text/plain" if is_text else "application/json"}
    body = None if place.method in ("GET", "DELETE") else place.body if is_text else json.dumps(place.body)
    connection = http.client.HTTPConnection(node.host, node.port, timeout=10)
    try:
        connection.request(place.method, place.target, body and body.encode(), headers | place.headers)
        response = connection.getresponse()
        if response.headers["Content-Type"] != "text/event-stream":
            return response.status, json.loads(response.read() or b"null")
        while not (said := response.readline()).startswith(b"data: "):
            pass
        return response.status, json.loads(said.removeprefix(b"data: "))
    finally:
        connection.close()


def by_command(node: Server, row: Row) -> None:
    words = row.command or []
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.StringIO()) as complaint:
        code = main.guarded(lambda: main.run(["--server", node.address, "--json", *words]))
    if "error" in row.reply:
        assert code != 0 and complaint.getvalue()
    else:
        assert fits(json.loads(output.getvalue().partition("\n")[0]), row.reply, strictly=False), output.getvalue()


def by_method(node: Server, row: Row) -> None:
    assert row.method is not None
    with connect(node.address, discover=False) as client:
        try:
            result = _plain(row.method(client))
        except DdbError as error:
            result = {"error": error.code}
    wanted = row.reply if isinstance(result, dict) else next(iter(row.reply.values()))
    assert result is None or fits(result, wanted, strictly=False), result


def _plain(result: Any) -> Any:
    """What a client's method returned, without its classes."""
    if is_dataclass(result) and not isinstance(result, type):
        return {each.name: _plain(getattr(result, each.name)) for each in fields(result)}
    if isinstance(result, IncrResult):
        return result.value
    return [_plain(each) for each in result] if isinstance(result, tuple | list) else result


DIALECTS: dict[str, tuple[Callable[[Server, Row], None], str]] = {
    "frames": (by_frames, "op"),
    "lines": (by_lines, "op"),
    "rpc": (by_rpc, "op"),
    "HTTP": (by_place, "place"),
    "command line": (by_command, "command"),
    "client": (by_method, "method"),
}
"""How a row is asked, and the column without which it can't be."""


def ask(dialect: str, node: Server, row: Row) -> None:
    """Ask `node` for what the row says, and hold the reply against it."""
    way, column = DIALECTS[dialect]
    (way if getattr(row, column) is not None else by_frames)(node, row)


# ------------------------------------------------------------------- stages


class Stages:
    """The cluster, and all passes that were made while it was well: what each read said at the end of its pass."""

    def __init__(self, cluster: Cluster, disks: list[Disk]) -> None:
        self.cluster = cluster
        self.disks = disks
        self.passes: list[tuple[Given, list[Row]]] = []

    def node(self, role: str) -> NodeServer:
        """The leader or a follower."""
        return self.cluster.leader() if role == "leader" else self.cluster.followers()[0]

    def given(self) -> Given:
        """What a new pass needs, made by frames."""
        leader = self.cluster.leader()
        g = Given(f"p{next(_prefixes)}/")
        put, _, lease, ending_lease, session, ending_session = (
            leader.ask(**request)
            for request in (
                {"op": "put", "key": g.key("a"), "value": "old"},
                {"op": "put", "key": g.key("a"), "value": "older"},
                {"op": "lease_grant", "ttl": 3600},
                {"op": "lease_grant", "ttl": 3600},
                {"op": "session_open"},
                {"op": "session_open"},
            )
        )
        return Given(
            g.prefix, leader.name, put["rev"], lease["lease"], ending_lease["lease"],
            session["client"], ending_session["client"],
        )  # fmt: skip

    def remember(self, g: Given) -> None:
        """Note what the reads of a pass say from now on."""
        leader = self.cluster.leader()
        rows = []
        for row in table(g):
            if row.op in READS and not row.fields.get("key", "").startswith(g.prefix + "v"):
                reply = leader.ask(op=row.op, **row.fields)
                volatile = ("ok", "leader") if row.op == "get" else ("ok", "leader", "rev", "oldest")
                place = replace(row.place, status=404) if reply.get("found") is False and row.place else row.place
                rows.append(replace(row, reply={n: reply[n] for n in reply if n not in volatile}, place=place))
        self.passes.append((g, rows))


@pytest.fixture(scope="module")
def stages(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stages]:
    cluster = Cluster(tmp_path_factory.mktemp("operations"), 3, expect=3)
    with contextlib.ExitStack() as stack:
        disks = [Disk(node.directory) for node in cluster.nodes] if os.geteuid() == 0 else []
        for disk in disks:
            stack.callback(disk.close)
        yield Stages(stack.enter_context(cluster), disks)


@pytest.fixture(scope="module")
def restarted(stages: Stages) -> Stages:
    """The cluster after all of its nodes were killed at once and started again."""
    for node in stages.cluster.nodes:
        node.kill()
    stages.cluster.start_nodes()
    stages.cluster.wait_ready()
    return stages


def go_through_table(stages: Stages, dialect: str, role: str) -> None:
    g = stages.given()
    node = stages.node(role)
    for row in table(g):
        ask(dialect, node, row)
    stages.remember(g)


def read_again(stages: Stages) -> None:
    """Every node must answer the reads of all passes as the leader did then."""
    for node in stages.cluster.nodes:
        for _, rows in stages.passes:
            for row in rows:
                by_frames(node, row)


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("dialect", DIALECTS)
def test_every_operation_answers_as_the_table_says(stages: Stages, dialect: str, role: str) -> None:
    go_through_table(stages, dialect, role)


def test_every_node_answers_the_same(stages: Stages) -> None:
    read_again(stages)


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("dialect", few(DIALECTS))
def test_every_operation_answers_as_the_table_says_after_a_restart(restarted: Stages, dialect: str, role: str) -> None:
    go_through_table(restarted, dialect, role)


def test_every_node_answers_the_same_after_a_restart(restarted: Stages) -> None:
    read_again(restarted)


@contextlib.contextmanager
def full_disks(stages: Stages) -> Iterator[None]:
    """Within it, no disk has room, and every node knows it."""
    for disk in stages.disks:
        disk.fill()
    leader = stages.cluster.leader()
    stages.cluster.wait(  # the log may have space in reserve
        lambda: leader.ask(op="put", key="filler", value="x" * 20_000, timeout=0.5).get("error") == "read_only",
        what="writes are refused",
    )

    def recoveries() -> int:
        return sum(node.log.count("the disk has free space again") for node in stages.cluster.nodes)

    before = recoveries()
    try:
        yield
    except (AssertionError, KeyError):  # a reply that should have been an error
        if recoveries() == before:
            raise
        pytest.skip("this machine is so slow that the nodes made room by themselves before the test ended")
    finally:
        for disk in stages.disks:
            disk.free()
    stages.cluster.wait(lambda: leader.ask(op="put", key="filler", value=1, timeout=0.5)["ok"], what="writes go on")
    stages.cluster.wait(lambda: leader.ask(op="members")["survives"] == 1, what="the last node has recovered, too")


def test_with_full_disks_all_writes_but_deletions_are_refused_and_reads_go_on(stages: Stages) -> None:
    if not stages.disks:
        pytest.skip("a small file system can't be mounted here: that needs root")
    g = stages.given()
    for row in table(g):
        by_frames(stages.node("leader"), row)
    stages.remember(g)
    # A node whose disk is full may give up its history.
    reads = [row for row in stages.passes[-1][1] if row.op != "history" and "rev" not in row.fields]
    writes = {
        row.op: replace(
            row, reply={"error": "read_only"}, status=503, place=row.place and replace(row.place, status=503)
        )
        for row in reversed(table(g))
        if row.op in WRITES - REMOVALS
    }
    deletion = next(row for row in table(g) if row.op == "delete" and row.reply == {"deleted": 0})
    with full_disks(stages):
        for dialect in DIALECTS:
            for role in ("leader", "follower"):
                node = stages.node(role)
                for row in [*writes.values(), deletion, *reads]:
                    ask(dialect, node, row)


# ------------------------------------------------------------ the registry


def registry_table(node: Reply) -> list[Row]:
    """All operations of the registry, which knows `node` (its `status`) and its cluster."""
    who = {name: node[name] for name in ("id", "address", "cluster")} | {"name": node["node"]}
    known = {"nodes": list, "cluster": node["cluster"]}
    return [
        Row("register", who, {"ttl": 3.0, **known}),
        Row("register", {"id": 1}, {"error": "bad_request"}, 400),
        Row("unregister", {"id": "nobody"}, {"ok": True}),
        Row("nodes", {}, known, place=Place("GET", "/nodes")),
        Row("bootstrap", {"id": node["id"], "cluster": "another"}, {"granted": False, "cluster": node["cluster"]}),
        Row("status", {}, {"role": "registry"}, place=Place("GET", "/status")),
        Row("metrics", {}, {"text": str}),
        Row("ping", {}, {"node": "registry"}),
        Row("ready", {}, {"ok": True}, place=Place("GET", "/readyz")),
        Row("authority", {}, {"error": "bad_request"}, 400),
        Row("join", {}, {"error": "bad_request"}, 400),
        Row("invite", {}, {"error": "forbidden"}, 403),
    ]


def test_every_operation_of_the_registry_answers_as_its_table_says(stages: Stages) -> None:
    registry = stages.cluster.registry
    assert registry is not None
    for dialect in ("frames", "lines", "rpc", "HTTP"):
        for row in registry_table(stages.node("leader").status()):
            ask(dialect, registry, row)


def test_a_node_and_the_registry_refuse_a_host_that_is_not_theirs(stages: Stages) -> None:
    for server in stages.cluster.servers:
        rebound = {"Host": "evil.example", "Origin": "http://evil.example"}
        assert requested(server, Place("POST", "/rpc", body={"op": "ping"}, headers=rebound))[0] == 403
        assert requested(server, Place("GET", "/status", headers=rebound))[0] == 403


def test_the_tables_have_every_operation_of_the_services() -> None:
    status = dict.fromkeys(("id", "address", "cluster", "node"), "")
    assert {row.op for row in table(Given())} == OPERATIONS.keys()
    assert {row.op for row in registry_table(status)} == Registry(Mock(), Mock())._operations.keys()


def test_a_member_is_removed_through_a_follower(stages: Stages) -> None:
    asked, removed = stages.cluster.followers()
    by_rpc(asked, Row("member_remove", {"name": removed.name}, {"ok": True, "rev": int}))
    removed.wait_ended()
