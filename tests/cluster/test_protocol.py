"""The data operations as docs/protocol.md promises them, over the wire, against one real node.

A contract test: it is written from that page alone, so that a client written from it by somebody else works. Each test
has keys of its own under a prefix, since all share one node.
"""

from __future__ import annotations

import json
import math
from typing import Any

import pytest

from tests.support.contract import Ask, ask, failed, node, ok, p
from tests.support.harness import NodeServer
from tests.support.raw_connection import Talk, frame

__all__ = ["ask", "node", "p"]  # the fixtures


# ------------------------------------------------------------- put and get


VALUES: list[Any] = [
    None, True, False, 0, -0.0, 1, -1, 1.5, 1e300, 5e-324, 2**63, -(2**200), 10**4299, "", "x", "zwölf 🐬 \u0000\u001f\u2028",
    [], {}, [1, [2, [3]]], {"a": {"b": [None, True, 1.25, "x"]}}, {"": 0, "ключ": 1}, "x" * 100_000, list(range(10_000)),
]  # fmt: skip


@pytest.mark.parametrize("value", VALUES, ids=lambda value: str(value)[:20] if value != 10**4299 else "4300 digits")
def test_any_json_value_comes_back_as_it_was(ask: Ask, p: str, value: Any) -> None:
    ok(ask(op="put", key=p + "v", value=value))
    got = ok(ask(op="get", key=p + "v"))["value"]
    assert type(got) is type(value) and got == value
    if type(value) is float:
        assert math.copysign(1, got) == math.copysign(1, value)


def test_a_value_at_the_maximum_nesting_depth_round_trips(ask: Ask, p: str) -> None:
    deep: Any = 0
    for _ in range(127):  # and the request around it is the 128th level
        deep = [deep]
    ok(ask(op="put", key=p + "deep", value=deep))
    assert ok(ask(op="get", key=p + "deep"))["value"] == deep
    assert ok(ask(op="scan", prefix=p))["items"][0]["value"] == deep
    assert "128" in failed(ask(op="put", key=p + "deep", value=[deep]), "bad_request")


def test_the_last_duplicate_json_field_wins(node: NodeServer, p: str) -> None:
    with Talk(node.address) as talk:
        talk.send(frame(b'{"op":"put","key":"%bwrong","key":"%ba","value":1,"value":2}' % (p.encode(), p.encode())))
        ok(talk.reply())
        assert talk.ask(op="get", key=p + "a")["value"] == 2
        assert talk.ask(op="count", prefix=p)["count"] == 1


def test_unknown_fields_are_ignored(ask: Ask, p: str) -> None:
    ok(ask(op="put", key=p + "a", value=1, colour="red", ttl=None))
    assert ok(ask(op="get", key=p + "a", verbose=True))["value"] == 1


# ----------------------------------------------------------- reads and time


def test_a_stale_read_says_how_old_it_may_be(ask: Ask, p: str) -> None:
    ok(ask(op="put", key=p + "a", value=1))
    for request in ({"op": "get", "key": p + "a"}, {"op": "scan", "prefix": p}, {"op": "count", "prefix": p}):
        reply = ok(ask(**request, read="stale", max_lag=60))
        assert reply["lag"] >= 0
        assert "lag" not in ok(ask(**request, read="linearizable"))
    assert ask(op="get", key=p + "a", read="stale")["value"] == 1
    for bad in ("fresh", "", 1, True, ["stale"]):
        failed(ask(op="get", key=p + "a", read=bad), "bad_request")
    for bad in (-1, "1", True, []):
        failed(ask(op="get", key=p + "a", read="stale", max_lag=bad), "bad_request")


@pytest.mark.parametrize("bad", [0, -1, 3601, 10**400, "5", True, [5], {}])
def test_an_invalid_timeout_is_rejected(ask: Ask, p: str, bad: Any) -> None:
    for request in ({"op": "put", "key": p, "value": 1}, {"op": "get", "key": p}, {"op": "status"}):
        failed(ask(**request, timeout=bad), "bad_request")
    assert ok(ask(op="get", key=p))["found"] is False


def test_a_timeout_may_be_a_fraction(ask: Ask, p: str) -> None:
    ok(ask(op="put", key=p + "a", value=1, timeout=2.5))
    ok(ask(op="get", key=p + "a", timeout=3600))


def test_null_means_absent(ask: Ask, p: str) -> None:
    nothing = dict.fromkeys(
        ("timeout", "forward", "read", "max_lag", "rev", "from", "to", "limit", "reverse", "keys_only")
    )
    rev = ok(ask(op="put", key=p + "a", value=None, **nothing))["rev"]
    for request in (
        {"op": "get", "key": p + "a"}, {"op": "scan", "prefix": p}, {"op": "count", "prefix": p},
        {"op": "history", "prefix": p}, {"op": "lease_list"}, {"op": "log"},
    ):  # fmt: skip
        assert ok(ask(**request, **nothing)) == ok(ask(**request)), request
    assert ask(op="get", key=p + "a")["rev"] == rev


def test_a_prefix_is_read_page_by_page_at_one_revision(ask: Ask, p: str) -> None:
    for n in range(7):
        ok(ask(op="put", key=f"{p}{n}", value=n))
    page = ok(ask(op="scan", prefix=p, limit=3))
    rev, found = page["rev"], page["items"]
    while page["more"]:
        ok(ask(op="delete", key=f"{p}{len(found)}"))
        ok(ask(op="put", key=f"{p}6", value="new"))
        page = ok(ask(op="scan", prefix=p, limit=3, rev=rev, start=found[-1]["key"] + "\0"))
        assert page["rev"] == rev
        found += page["items"]
    assert [item["value"] for item in found] == list(range(7))
    assert ok(ask(op="count", prefix=p, rev=rev))["count"] == 7 > ok(ask(op="count", prefix=p))["count"]
    failed(ask(op="scan", prefix=p, rev=rev + 1000), "bad_request")


def test_a_single_node_serves_requests_without_forwarding(ask: Ask, p: str) -> None:
    reply = ok(ask(op="put", key=p + "a", value=1, forward=False))
    assert "leader" not in reply and "leader" not in ok(ask(op="get", key=p + "a"))


def test_revisions_only_grow(ask: Ask, p: str) -> None:
    revs = [ok(ask(op="put", key=p + "a", value=n))["rev"] for n in range(20)]
    revs += [
        ok(ask(op="incr", key=p + "n"))["rev"],
        ok(ask(op="delete", key=p + "a"))["rev"],
        ok(ask(op="batch", ops=[]))["rev"],
    ]
    assert revs == sorted(set(revs))
    assert ok(ask(op="count", prefix=p))["rev"] >= revs[-1]


# ------------------------------------------------------------ the envelope


@pytest.mark.parametrize(
    "id",
    [0, 7, -1.5, "x", "", None, True, [], {"a": [1, "é"]}, 10**4299],
    ids=lambda id: str(id)[:9] if id != 10**4299 else "4300 digits",
)
def test_an_id_is_echoed_in_every_kind_of_reply(ask: Ask, p: str, id: Any) -> None:
    for request in (
        {"op": "put", "key": p, "value": 1},
        {"op": "get", "key": p},
        {"op": "ping"},
        {"op": "get"},
        {"op": "nonsense"},
        {},
    ):
        reply = ask(**request, id=id)
        assert reply["id"] == id and type(reply["id"]) is type(id)
    assert "id" not in ask(op="get", key=p)


def test_replies_come_in_the_order_of_the_requests(node: NodeServer, p: str) -> None:
    requests: list[Any] = []
    for n in range(100):
        requests += [
            {"op": "put", "key": p + "k", "value": n, "id": len(requests)},
            {"op": "get", "key": p + "k", "id": len(requests) + 1, "read": "stale" if n % 3 == 0 else "linearizable"},
            {"op": "nonsense", "id": len(requests) + 2},
            {"op": "incr", "key": p + "n", "id": len(requests) + 3},
        ]
    with Talk(node.address) as talk:  # they wait for one another, so the last ones wait for long on a slow disk
        talk.send(b"".join(frame({**request, "timeout": 60}) for request in requests))
        replies = [talk.reply() for _ in requests]
    assert [reply["id"] for reply in replies] == list(range(len(requests)))
    assert [reply["value"] for reply in replies[3::4]] == list(range(1, 101))
    assert not any(reply["ok"] for reply in replies[2::4])
    # A read may or may not see a write that was not acknowledged when it was sent; but no read sees less than one
    # before it.
    seen = [-1 if reply["value"] is None else reply["value"] for n, reply in enumerate(replies[1::4]) if n % 3]
    assert seen == sorted(seen)
    with Talk(node.address) as talk:
        assert talk.ask(op="get", key=p + "k")["value"] == 99


# ------------------------------------------------------------- the cluster


def test_status_returns_the_documented_fields(ask: Ask, node: NodeServer) -> None:
    rev = ok(ask(op="put", key="status/a", value=1))["rev"]
    status = ok(ask(op="status"))
    assert status["node"] == "n1" and status["role"] == "leader" and status["election"] == "bully"
    assert status["leader"] == {"name": "n1", "address": node.address}
    assert status["term"] >= 1 and status["uptime"] >= 0 and status["keys"] >= 1
    assert isinstance(status["id"], str) and isinstance(status["cluster"], str) and isinstance(status["version"], str)
    log = status["log"]
    assert log["first"] <= rev <= log["applied"] <= log["commit"] <= log["last"] and log["persisted"] <= log["last"]
    assert [(m["name"], m["role"], m["address"]) for m in status["members"]] == [("n1", "voter", node.address)]
    assert 0 <= status["snapshot"]["rev"] <= log["applied"]


def test_a_snapshot_reports_the_revision_it_covers(ask: Ask) -> None:
    rev = ok(ask(op="put", key="snapshot/a", value=1))["rev"]
    assert ok(ask(op="snapshot", timeout=20))["rev"] >= rev
    assert ok(ask(op="status"))["snapshot"]["rev"] >= rev


def test_the_log_shows_what_was_written(ask: Ask, p: str) -> None:
    rev = ok(ask(op="put", key=p + "a", value={"n": [1]}))["rev"]
    ok(ask(op="delete", key=p + "a"))
    entries = ok(ask(op="log", **{"from": rev, "limit": 2}))["entries"]
    assert [entry["index"] for entry in entries] == [rev, rev + 1]
    assert entries[0]["command"] == ["put", p + "a", {"n": [1]}]
    assert entries[1]["command"] == ["delete", p + "a"]
    ok(ask(op="put", key=p + "large", value="x" * 100_000))
    assert ok(ask(op="log", limit=1))["entries"][0]["command"] == ["put", p + "large", "x" * 100_000]
    assert ok(ask(op="log", **{"from": 2**53 - 1}))["entries"] == []
    assert ok(ask(op="log", limit=0))["entries"] == []
    for bad in (
        {"from": -1},
        {"from": "1"},
        {"from": 1.5},
        {"limit": -1},
        {"limit": "all"},
        {"limit": 10**9},
        {"from": 2**70},
    ):
        failed(ask(op="log", **bad), "bad_request")


def test_a_single_node_refuses_member_removal_and_leadership_transfer(ask: Ask) -> None:
    failed(ask(op="member_remove", name="n1"), "bad_request")
    failed(ask(op="member_remove", name="nobody"), "bad_request")
    failed(ask(op="transfer"), "bad_request")
    failed(ask(op="transfer", to="nobody"), "bad_request")
    for bad in (None, 7, "", [], {}):
        failed(ask(op="member_remove", name=bad), "bad_request")
        failed(ask(op="member_promote", name=bad), "bad_request")
    assert ok(ask(op="status"))["role"] == "leader"


# -------------------------------------------------------------- pipelining


def test_a_pipelined_read_sees_earlier_writes_but_not_later_ones(node: NodeServer, p: str) -> None:
    with Talk(node.address) as talk:
        for number in range(20):
            reads = {"op": "get", "key": p + "n", **({"read": "stale"} if number % 2 else {})}
            talk.send(frame({"op": "incr", "key": p + "n"}) + frame(reads))
        talk.finish()
        values = [ok(json.loads(talk.frame()))["value"] for _ in range(40)]
    assert values == [number for n in range(1, 21) for number in (n, n)]


def test_a_bad_request_in_a_pipeline_fails_alone(node: NodeServer, p: str) -> None:
    with Talk(node.address) as talk:
        talk.send(
            frame({"op": "put", "key": p + "a", "value": 1}),
            frame({"op": "get", "key": ""}),
            frame({"op": "put", "key": p + "a"}),
            frame({"op": "get", "key": p + "a"}),
        )
        replies = [json.loads(talk.frame()) for _ in range(4)]
    assert [reply["ok"] for reply in replies] == [True, False, False, True]
    assert replies[3]["value"] == 1
