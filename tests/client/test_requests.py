"""What the client sends for each call, what it makes of the reply, and which arguments it refuses."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any
from unittest import mock

import pytest

from ddb import errors
from ddb.client import next_page
from ddb.client.results import Item
from ddb.client.values import from_wire, to_wire
from tests.support.either_client import client_of
from tests.support.fake_server import FakeServer, failure


def test_each_method_sends_its_request_and_returns_a_typed_result(server: FakeServer) -> None:
    replies: dict[str, dict[str, Any]] = {
        "put": {"rev": 7, "version": 2},
        "get": {"found": True, "key": "k", "value": {"a": 1}, "rev": 7, "created": 3, "version": 2},
        "delete": {"deleted": 1, "rev": 8},
        "scan": {"items": [{"key": "k", "value": 1, "rev": 7, "created": 3, "version": 2}], "more": True, "rev": 9},
        "count": {"count": 4, "rev": 9},
        "incr": {"value": 5, "rev": 10},
        "batch": {"rev": 11},
        "txn": {"succeeded": True, "results": [{"ok": True, "rev": 12}], "rev": 12},
        "status": {"node": "n1"},
        "members": {"members": [{"name": "n1", "id": "u", "address": "h:1", "role": "voter", "alive": True}]},
        "transfer": {"leader": "h:2", "name": "n2"},
        "log": {"entries": [{"index": 1}]},
    }
    server.answer = lambda request: {"ok": True, **replies[request["op"]]}
    with client_of(server) as db:
        assert db.put("k", "v").rev == 7
        assert db.get("k") == Item("k", {"a": 1}, 7, 3, 2)
        assert db.delete("k").deleted == 1
        assert [item.key for item in db.scan("k", limit=1, reverse=True)] == ["k"]
        assert db.count(start="a", end="b") == 4
        assert db.incr("n", 2).value == 5
        assert db.batch([{"op": "delete", "key": "k"}]) == 11
        assert db.txn({"key": "k", "exists": True}, [{"op": "get", "key": "k"}]).succeeded
        assert db.status()["node"] == "n1"
        assert db.members()[0].alive is True
        assert db.transfer("n2") == "n2"
        assert db.call({"op": "log", "from": 1})["entries"] == [{"index": 1}]
    sent = {r["op"]: {k: v for k, v in r.items() if k not in ("op", "timeout")} for r in server.requests}
    assert sent["put"] == {"key": "k", "value": "v"}
    assert sent["scan"] == {"prefix": "k", "limit": 1, "reverse": True}
    assert sent["count"] == {"start": "a", "end": "b"}
    assert sent["incr"] == {"key": "n", "by": 2}
    assert sent["txn"] == {"if": {"key": "k", "exists": True}, "then": [{"op": "get", "key": "k"}], "else": []}
    assert sent["log"] == {"from": 1}
    assert sent["transfer"] == {"to": "n2"}


def test_an_argument_that_does_not_exist_is_refused(server: FakeServer) -> None:
    with client_of(server) as db:
        calls: list[Callable[..., object]] = [
            *(db.get, db.scan, db.count, db.lock, db.read_lock, db.write_lock, db.election),
            lambda key, **named: db.semaphore(key, 2, **named),
        ]
        for call in calls:
            with pytest.raises(TypeError, match="unexpected keyword argument 'sort_order'"):
                call("k", sort_order="descend")
    assert not server.requests


def test_a_missing_key_is_none(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "found": False, "key": "k", "value": None}
    with client_of(server) as db:
        assert db.get("k") is None


def test_a_put_whose_condition_fails_returns_the_current_value(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "applied": False, "found": True, "value": {"$b64": "AQI="}, "rev": 4}
    with client_of(server) as db:
        result = db.put("k", 1, if_={"rev": 3})
    assert (result.applied, result.found, result.value, result.rev) == (False, True, b"\x01\x02", 4)
    assert server.requests[0]["if"] == {"rev": 3}


@pytest.mark.parametrize(
    "value", [b"", b"\x00\xff", [b"a", {"x": b"b"}], {"$b64": 3}, {"$b64": "AA==", "y": 1}, "s", None]
)
def test_bytes_round_trip_through_the_wire_format_at_any_nesting_level(value: Any) -> None:
    assert from_wire(json.loads(json.dumps(to_wire(value)))) == value


def test_an_object_that_only_looks_like_bytes_stays_an_object() -> None:
    assert from_wire({"$b64": "not base64!"}) == {"$b64": "not base64!"}


def test_scan_all_resumes_each_page_after_the_last_key(server: FakeServer) -> None:
    keys = ["a1", "a2", "a3"]

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        rest = [k for k in keys if k >= request.get("start", "")]
        items = [{"key": k, "value": k, "rev": 1, "created": 1, "version": 1} for k in rest[:1]]
        return {"ok": True, "items": items, "more": len(rest) > 1, "rev": 9}

    server.answer = answer
    with client_of(server) as db:
        assert [item.key for item in db.scan_all("a")] == keys
    assert server.requests[1] == {**server.requests[0], "start": "a1\0", "timeout": mock.ANY}


def test_a_scan_at_a_revision_shows_one_moment(server: FakeServer) -> None:
    def answer(request: dict[str, Any]) -> dict[str, Any]:
        item = {"key": f"a{request.get('start', '')}", "value": 1, "rev": 1, "created": 1, "version": 1}
        return {"ok": True, "items": [item], "more": "start" not in request, "rev": request["rev"]}

    server.answer = answer
    with client_of(server) as db:
        assert [item.key for item in db.scan_all("a", rev=7)] == ["a", "aa\0"]
        assert [request["rev"] for request in server.requests] == [7, 7]


def test_the_next_page_goes_on_from_the_last_key_and_stays_in_the_range() -> None:
    for given in ({"prefix": "ab"}, {"prefix": "ab", "start": "aba", "end": "abd"}, {"start": "aba", "end": "abd"}, {}):
        assert next_page(given, "abc") == {**given, "start": "abc\0"}
        assert next_page({**given, "reverse": True}, "abc") == {**given, "end": "abc", "reverse": True}


@pytest.mark.parametrize("reply", [{}, {"found": True}, {"count": "many"}, {"items": 1}])
def test_a_reply_without_the_expected_fields_raises_a_descriptive_error(
    server: FakeServer, reply: dict[str, Any]
) -> None:
    server.answer = lambda request: {"ok": True, **reply}
    with client_of(server) as db:
        calls: list[Callable[[], object]] = [lambda: db.put("k", 1), lambda: db.incr("k"), db.count, db.scan]
        for call in calls:
            with pytest.raises(errors.BadFrame, match="is not one of ddb's"):
                call()
        with db.pipeline() as pipe:
            put = pipe.put("k", 1)
        with pytest.raises(errors.BadFrame, match="answer to 'put'"):
            _ = put.result


def test_a_bytes_key_is_rejected_with_a_hint_to_decode_it(server: FakeServer) -> None:
    with client_of(server) as db, pytest.raises(errors.BadRequest, match=r"use key.decode\(\)"):
        db.get(b"k")  # type: ignore[call-overload]


@pytest.mark.parametrize("condition", ["", b"", "rev", 5, True, object()])
def test_a_condition_that_is_none_is_refused_rather_than_left_out(server: FakeServer, condition: Any) -> None:
    with client_of(server) as db:
        for call in (lambda: db.put("a", 1, if_=condition), lambda: db.delete("a", if_=condition)):
            with pytest.raises(errors.BadRequest, match="A condition is an object like"):
                call()
        with pytest.raises(errors.BadRequest, match="A condition is an object like"):
            db.txn(condition, [])
    assert not server.requests


@pytest.mark.parametrize("lease", [1.5, "7", b"7"])
def test_an_invalid_lease_argument_raises_bad_request(server: FakeServer, lease: Any) -> None:
    server.answer = lambda request: failure("bad_request")
    with client_of(server) as db, pytest.raises(errors.BadRequest):
        db.put("a", 1, lease=lease)
