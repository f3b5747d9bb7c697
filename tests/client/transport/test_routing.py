"""Which server a call goes to, and how a client learns of servers."""

from __future__ import annotations

import socket
from typing import Any

import pytest

import ddb
from ddb import errors
from tests.support.either_client import client_of
from tests.support.fake_server import FakeServer, failure
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import each_request_takes


def free_address() -> str:
    """An address on which nobody listens."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def test_it_follows_the_leader_that_a_reply_names(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1, "leader": other.address}
    other.answer = lambda request: {"ok": True, "rev": 2}
    with client_of(server, other) as db:
        assert [db.put("k", 1).rev, db.put("k", 2).rev, db.put("k", 3).rev] == [1, 2, 2]


def test_it_goes_at_once_to_the_leader_that_a_refusal_names(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: failure("not_leader", leader=other.address)
    other.answer = lambda request: {"ok": True, "rev": 2}
    with client_of(server, other) as db:
        assert db.put("k", 1).rev == 2
    assert server.ops == ["put"]


def test_a_dead_leader_is_forgotten(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1, "leader": other.address}
    with client_of(server, other) as db:
        db.put("k", 1)
        other.close()
        server.answer = lambda request: {"ok": True, "rev": 3}
        assert db.put("k", 2).rev == 3


def test_stale_reads_and_status_requests_stay_on_the_first_server(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1, "found": False, "leader": other.address}
    with client_of(server, other) as db:
        db.put("k", 1)
        db.get("k", read="stale", max_lag_s=0.5)
        db.status()
    assert server.ops == ["put", "get", "status"]
    assert server.requests[1]["read"] == "stale" and server.requests[1]["max_lag"] == 0.5


def test_a_request_pinned_to_an_address_is_sent_only_to_that_address(server: FakeServer, other: FakeServer) -> None:
    with client_of(server) as db:
        db.status(at=other.address)
        with pytest.raises(errors.Unreachable):
            db.status(at=free_address())
    assert (server.ops, other.ops) == ([], ["status"])


def test_one_address_is_enough_to_learn_the_others(server: FakeServer, other: FakeServer) -> None:
    def answer(request: dict[str, Any]) -> dict[str, Any]:
        members = [{"address": server.address}, {"address": other.address}, {"address": "nonsense"}, 7]
        return {
            "ok": True,
            "rev": 1,
            "members": members,
            "leader": None if request["op"] == "status" else server.address,
        }

    server.answer = answer
    other.answer = lambda request: {"ok": True, "rev": 2}
    with client_of(server, discover=True) as db:
        assert db.put("k", 1).rev == 1
        assert db.servers == (server.address, other.address)
        server.close()
        assert db.put("k", 2).rev == 2


def test_the_registry_tells_where_the_nodes_are(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "cluster": "c", "nodes": [{"address": other.address}]}
    other.answer = lambda request: {"ok": True, "rev": 2, "cluster": "c"}
    with ddb.connect(registry=f"http://{server.address}", discover=False) as db:
        assert db.put("k", 1).rev == 2
    assert (server.ops, other.ops) == (["nodes"], ["status", "put"])


def test_using_a_node_address_as_the_registry_raises_a_clear_error(server: FakeServer) -> None:
    server.answer = lambda request: failure("bad_request")
    with ddb.connect(registry=server.address) as db, pytest.raises(errors.BadRequest, match="is no registry"):
        db.get("k")


def test_a_registry_without_nodes_is_asked_until_time_is_up(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.answer = lambda request: {"ok": True, "cluster": None, "nodes": []}
    each_request_takes(100, server, monkeypatch)
    db = ddb.connect(registry=server.address, timeout_s=350)
    with db, pytest.raises(errors.Unreachable, match="names no node"):
        db.put("k", 1)
    assert len(server.requests) == 4


def test_the_ddb_server_variable_is_used_only_when_no_address_is_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DDB_SERVER", "h:1,h:2")
    for connect in (ddb.connect, ddb.aio.connect):
        assert connect().servers == ("h:1", "h:2")
        assert connect("other:1").servers == ("other:1",)
        assert connect(registry="other:1").servers == ()
        assert connect("other:1, registry=other:2, /a/socket").servers == ("other:1", "/a/socket")
        assert connect("other:1", registry="other:2").given == ("other:1", "registry=other:2")


@pytest.mark.parametrize("servers", ["", ",", "host:", "host:port", "host:99999", ":80", 9050, [5], [None], [b"h:1"]])
def test_an_invalid_address_is_rejected_by_connect(servers: Any) -> None:
    with pytest.raises(errors.BadRequest):
        ddb.connect(servers)


@simulated(3)
async def test_an_unresponsive_first_address_causes_only_a_short_delay_and_no_error(sim: Observed) -> None:
    frozen = sim.followers[0]
    sim.pause(frozen, 600)
    with sim.takes(0, 1.3):
        assert await sim.connect(frozen, sim.leader, timeout_s=600).incr("first") == 1
