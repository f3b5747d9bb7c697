"""Every operation of docs/protocol.md, in every dialect, at leader and follower, live, after a restart of all nodes,
and with full disks: one table, held against one cluster of three.

The table is in tests/support/operations.py. If a row has nothing for a dialect, that pass sends the row as a frame,
since later rows rely on it.
"""

from __future__ import annotations

import contextlib
import http.client
import io
import json
import os
from collections.abc import Callable, Iterator
from dataclasses import fields, is_dataclass, replace
from itertools import count
from typing import Any
from unittest.mock import Mock

import pytest

from ddb.client.generated.client import connect
from ddb.client.results import IncrResult
from ddb.errors import DdbError
from ddb.protocol.commands import WRITES
from ddb.protocol.grammar import REMOVALS
from ddb.protocol.operations import OPERATIONS
from ddb.registry import Registry
from ddb.replica.full_disks import BEGIN_WORK
from ddb.tools.cli import main
from tests.support.harness import Cluster, NodeServer, Server
from tests.support.operations import Given, Place, Reply, Row, table
from tests.support.proving import few, size
from tests.support.raw_connection import Talk, line, words
from tests.support.small_disks import Disk

READS = ("get", "scan", "count", "history")
_prefixes = count(1)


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
    assert fits(said, row.reply) and "ignored" not in said, said


def by_lines(node: Server, row: Row) -> None:
    with Talk(node.address) as talk:
        said = json.loads(talk.send(line({"op": row.op, **row.fields})).line())
    assert fits(said, row.reply), said


def by_words(node: Server, row: Row) -> None:
    request = {"op": row.op, **row.fields}
    with Talk(node.address) as talk:
        said = json.loads(talk.send(line(request) if row.op == "help" else words(request)).line())  # help gives text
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
    connection = http.client.HTTPConnection(node.host, node.port, timeout=30)
    try:
        connection.request(place.method, place.target, body and body.encode(), headers | place.headers)
        response = connection.getresponse()
        if response.headers["Content-Type"] != "text/event-stream; charset=utf-8":
            return response.status, json.loads(response.read() or b"null")
        while not (said := response.readline()).startswith(b"data: "):
            pass
        return response.status, json.loads(said.removeprefix(b"data: "))
    finally:
        connection.close()


def by_command(node: Server, row: Row) -> None:
    arguments = row.command or []
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.StringIO()) as complaint:
        code = main.guarded(lambda: main.run(["--server", node.address, "--json", *arguments]))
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
    "words": (by_words, "op"),
    "rpc": (by_rpc, "op"),
    "HTTP": (by_place, "place"),
    "command line": (by_command, "command"),
    "client": (by_method, "method"),
}
"""How a row is asked, and the column without which it can't be."""
PASSES = [(dialect, role) for role in ("follower", "leader") for dialect in DIALECTS]


def ask_in(dialect: str, node: Server, row: Row) -> None:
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
    cluster = Cluster(tmp_path_factory.mktemp("operations"), 3, election_timeout=1.5)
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
        ask_in(dialect, node, row)
    stages.remember(g)


def read_again(stages: Stages) -> None:
    """Every node must answer the reads of all passes as the leader did then."""
    for node in stages.cluster.nodes:
        for _, rows in stages.passes:
            for row in rows:
                by_frames(node, row)


@pytest.mark.parametrize(("dialect", "role"), few(PASSES, len(DIALECTS) + 1))
def test_every_operation_returns_the_expected_reply(stages: Stages, dialect: str, role: str) -> None:
    go_through_table(stages, dialect, role)


def test_every_node_answers_the_same(stages: Stages) -> None:
    read_again(stages)


@pytest.mark.slow
@pytest.mark.proof
@pytest.mark.ci_cases(1)
@pytest.mark.parametrize(("dialect", "role"), few(size([*PASSES[:6:2], *PASSES[7::2]], PASSES)))  # each dialect once
def test_every_operation_returns_the_expected_reply_after_a_restart(restarted: Stages, dialect: str, role: str) -> None:
    go_through_table(restarted, dialect, role)


@pytest.mark.slow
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
    except AssertionError, KeyError:  # a reply that should have been an error
        if recoveries() == before:
            raise
        pytest.skip("this machine is so slow that the nodes made room by themselves before the test ended")
    finally:
        for disk in stages.disks:
            disk.free()
    stages.cluster.wait(lambda: leader.ask(op="put", key="filler", value=1, timeout=0.5)["ok"], what="writes go on")
    stages.cluster.wait(lambda: leader.ask(op="members")["survives"] == 1, what="the last node has recovered, too")


@pytest.mark.slow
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
        if row.op in WRITES - REMOVALS - BEGIN_WORK
    }
    deletion = next(row for row in table(g) if row.op == "delete" and row.reply == {"deleted": 0})
    with full_disks(stages):
        for dialect in DIALECTS:
            for role in ("leader", "follower"):
                node = stages.node(role)
                for row in [*writes.values(), deletion, *reads]:
                    ask_in(dialect, node, row)


# ------------------------------------------------------------ the registry


def registry_table(node: Reply) -> list[Row]:
    """All operations of the registry, which knows `node` (its `status`) and its cluster."""
    who = {name: node[name] for name in ("id", "address", "cluster")} | {"name": node["node"]}
    known = {"nodes": list, "cluster": node["cluster"]}
    return [
        Row("register", who, {"ttl": 3.0, **known}),
        Row("register", {"id": 1}, {"error": "bad_request"}, 400),
        Row("resolve", {"id": "nobody", "host": "localhost"}, {"resolves": False, "from": "", "to": ""}),
        Row("unregister", {"id": "nobody"}, {"ok": True}),
        Row("nodes", {}, known, place=Place("GET", "/nodes")),
        Row("bootstrap", {"id": node["id"], "cluster": "another"}, {"granted": False, "cluster": node["cluster"]}),
        Row("status", {}, {"role": "registry"}, place=Place("GET", "/status")),
        Row("metrics", {}, {"text": str}),
        Row("ping", {}, {"node": "registry"}),
        Row("ready", {}, {"ok": True}, place=Place("GET", "/readyz")),
        Row("authority", {}, {"error": "bad_request"}, 400),
        Row("help", {"about": "nodes"}, {"operations": [{"op": "nodes"}]}),
        Row("renew", {"id": "nobody", "ip": "10.0.0.9"}, {"error": "bad_request"}, 400),
        Row("join", {}, {"error": "bad_request"}, 400),
        Row("invite", {}, {"error": "forbidden"}, 403),
    ]


def test_every_registry_operation_returns_the_expected_reply(stages: Stages) -> None:
    registry = stages.cluster.registry
    assert registry is not None
    for dialect in ("frames", "lines", "words", "rpc", "HTTP"):
        for row in registry_table(stages.node("leader").status()):
            ask_in(dialect, registry, row)


def test_nodes_and_the_registry_reject_an_unknown_http_host_header(stages: Stages) -> None:
    for server in stages.cluster.servers:
        rebound = {"Host": "evil.example", "Origin": "http://evil.example"}
        assert requested(server, Place("POST", "/rpc", body={"op": "ping"}, headers=rebound))[0] == 403
        assert requested(server, Place("GET", "/status", headers=rebound))[0] == 403


def test_the_test_tables_cover_every_node_and_registry_operation() -> None:
    status = dict.fromkeys(("id", "address", "cluster", "node"), "")
    assert {row.op for row in table(Given())} == OPERATIONS.keys()
    assert {row.op for row in registry_table(status)} == Registry(Mock(), Mock()).operations.keys()


def test_a_member_is_removed_through_a_follower(stages: Stages) -> None:
    asked, removed = stages.cluster.followers()
    by_rpc(asked, Row("member_remove", {"name": removed.name}, {"ok": True, "rev": int}))
    removed.wait_ended()
