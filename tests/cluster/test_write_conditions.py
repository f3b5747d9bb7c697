"""A real node does a write as its sender meant it, or refuses it: conditions in every dialect, and HTTP's statuses."""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.harness import Cluster, wait
from tests.support.processes import ddb
from tests.support.raw_connection import Talk, frame, http, line

KEY = 'meant "\\🦉'
PUT = {"op": "put", "key": KEY, "value": "overwritten"}
CONDITION = {"key": KEY, "rev": 1}


@pytest.fixture
def talk(alone: Cluster) -> Iterator[Talk]:
    with Talk(alone.addresses) as one:
        yield one


def in_each_dialect(address: str, request: dict[str, Any]) -> list[dict[str, Any]]:
    with Talk(address) as frames, Talk(address) as lines, Talk(address) as web:
        return [
            frames.send(frame(request)).reply(),
            json.loads(lines.send(line(request)).line()),
            web.send(http("POST", "/rpc", json.dumps(request).encode())).response().json,
        ]


MISNAMED = [
    *[({**PUT, name: CONDITION}, name, "if") for name in ("If", "IF", "if ", "iff", "when", "Condition", "only_if")],
    *[({**PUT, name: 0}, name, "if") for name in ("cas", "prevValue", "prev_index", "rev", "version", "ModifyIndex")],
    *[({**PUT, name: True}, name, "if") for name in ("NX", "if_not_exists", "ifAbsent", "If-Match", "prevExist")],
    ({**PUT, "iif": {"exists": False}}, "iif", "if"),
    ({"op": "txn", "of": [{"key": KEY, "rev": 1}], "then": [PUT]}, "of", "if"),
    ({"op": "delete", "key": KEY, "expected_version": 1}, "expected_version", "if"),
    ({"op": "incr", "key": KEY, "unless": CONDITION}, "unless", "if"),
    ({"op": "delete_range", "prefix": KEY, "If": CONDITION}, "If", "if"),
    ({**PUT, "if": CONDITION, "else": [PUT]}, "else", "else"),
    ({"op": "batch", "ops": [PUT], "compare": [CONDITION]}, "compare", "if"),
    ({"op": "batch", "ops": [{**PUT, "rev": 1}]}, "rev", "if"),
    ({"op": "txn", "compare": [CONDITION], "then": [PUT]}, "compare", "if"),
    ({"op": "txn", "success": [PUT]}, "success", "then"),
    ({"op": "txn", "Then": [PUT]}, "Then", "then"),
    ({"op": "txn", "ops": [PUT]}, "ops", "then"),
    ({"op": "txn", "then": [PUT], "failure": []}, "failure", "else"),
    ({"op": "txn", "then": [PUT, {**PUT, "prevValue": "x"}]}, "prevValue", "if"),
    ({"op": "txn", "then": [PUT], "else": [{"op": "delete", "key": KEY, "rev": 1}]}, "rev", "if"),
]


def test_a_misnamed_condition_or_branch_is_refused_with_the_correct_field_name(alone: Cluster, talk: Talk) -> None:
    rev = talk.ask(**{**PUT, "value": "kept"})["rev"]
    for request, name, word in MISNAMED:
        for reply in in_each_dialect(alone.addresses, request):
            assert reply.get("error") == "bad_request", request
            assert (
                f"`{name}` is not supported" in reply["message"]
                and f" `{word}`" in reply["message"].partition("done.")[2]
            )
    assert talk.ask(op="get", key=KEY)["rev"] == rev


def test_other_unknown_fields_are_still_ignored(alone: Cluster, talk: Talk) -> None:
    others = {"comment": 1, "iface": "eth0", "preview": 1, "prev_kv": True, "checksum": 7, "cas": None, "🦉" * 99: 1}
    others |= {"agent": {"version": 2}, "tags": [{"key": "env", "value": "prod"}]}
    assert all(reply["ok"] for reply in in_each_dialect(alone.addresses, {**PUT, **others}))
    assert talk.ask(**{**PUT, "value": {"If": 1, "compare": 2}})["ok"], "a value is no request"
    item = talk.ask(op="get", key=KEY, compare=1)
    assert talk.ask(op="put", **item)["ok"], "a whole item may be put back"


def test_a_charset_in_the_content_encoding_header_is_ignored(talk: Talk) -> None:
    assert talk.send(http("PUT", "/kv/coding", b"v", content_encoding="UTF-8")).response().status == 201


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (["del", "dashes", "—if-value", "other"], "Write --if-value with two plain dashes"),
        (["put", "dashes", "new", "--if-value", "other", "--if-value", "old"], "--if-value is given twice"),
    ],
)
def test_the_command_line_rejects_a_malformed_or_repeated_condition_flag(
    alone: Cluster, talk: Talk, words: list[str], cause: str
) -> None:
    rev = talk.ask(op="put", key="dashes", value="old")["rev"]
    refused = ddb(alone.addresses, *words)
    assert refused.returncode == 2 and cause in refused.stderr
    assert talk.ask(op="get", key="dashes")["rev"] == rev


def test_a_condition_in_the_query_is_refused(talk: Talk) -> None:
    assert talk.send(http("PUT", "/kv/query?comment=1&_=2", b"kept")).response().status == 201
    for method, target, word in (
        ("PUT", "/kv/query?cas=0", "If-Match"),
        ("PUT", "/kv?key=query&prevValue=", "If-Match"),
        ("PUT", "/kv/query?nx", "If-None-Match"),
        ("PUT", "/kv/query?if=7", "If-Match"),
        ("DELETE", "/kv/query?rev=1", "If-Match"),
        ("DELETE", "/kv?prefix=query&prevIndex=1", "If-Match"),
        ("POST", "/rpc?cas=1", "`if`"),
    ):
        response = talk.send(http(method, target, b'{"op":"delete","key":"query"}')).response()
        assert response.status == 400 and word in response.json["message"], target
    assert talk.send(http("GET", "/kv/query?cas=1")).response().body == b"kept"


def test_if_match_succeeds_if_any_listed_revision_matches(alone: Cluster, talk: Talk) -> None:
    def put(value: bytes, tags: str, query: str = "") -> bytes:
        return http("PUT", f"/kv/list{query}", value, if_match=tags)

    assert talk.send(put(b"new", '"1", "2"')).response().status == 412
    tag = talk.send(http("PUT", "/kv/list", b"v")).response().headers["etag"]
    for tags in ('{}, "1"', '"1",{}', '"999999", W/"3", {}, "x", "2"'):
        response = talk.send(put(b"w", tags.format(tag))).response()
        assert response.status == 200
        assert talk.send(put(b"stale", tags.format(tag))).response().status == 412
        tag = response.headers["etag"]

    once = put(b"once", f'"1", {tag}', f"?client={alone.leader().ask(10, op='session_open')['client']}&seq=1")
    talk.send(once + once + http("PUT", "/kv/list", b"later") + http("GET", "/kv/list"))
    first, repeated, later, read = (talk.response() for _ in range(4))
    assert (first.status, repeated.status, repeated.body, read.body) == (200, 200, first.body, b"later")
    assert talk.send(http("DELETE", "/kv/list", if_match=f"{tag}, {later.headers['etag']}")).response().status == 204


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_a_write_with_an_unknown_outcome_gets_504_and_a_session_retry_applies_it_once(
    cluster: Callable[..., Cluster],
) -> None:
    three = cluster(3)
    three.wait_ready(30)
    client = wait(lambda: three.leader().ask(10, op="session_open").get("client"), 30, "a session")
    incr = {"op": "incr", "key": "n", "client": client, "seq": 1, "timeout": 0.3}

    def without_a_majority() -> dict[str, str] | None:
        leader = three.leader(30)
        followers = [node for node in three.nodes if node is not leader]
        with Talk(leader.address) as talk:
            for node in followers:
                node.stop_signal()
            response = talk.send(http("POST", "/rpc", json.dumps(incr).encode())).response()
        for node in followers:
            node.cont()
        assert (response.status == 504) == (response.json.get("error") == "timeout")
        return response.headers if response.status == 504 else None

    assert "retry-after" not in (wait(without_a_majority, 60, "a write whose outcome is not known") or {})
    body, url = json.dumps({**incr, "timeout": 5}), f"http://{three.nodes[0].address}/rpc"
    command = ["curl", "-sf", "--noproxy", "*", "--retry", "30", "--retry-delay", "1", "-d", body, url]
    assert json.loads(subprocess.run(command, capture_output=True, check=True, timeout=200).stdout)["value"] == 1
