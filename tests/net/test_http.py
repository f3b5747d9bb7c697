"""HTTP: each request has one meaning, and the API does what docs/protocol.md says."""

from __future__ import annotations

import http.client
import itertools
import json
import re
import socket
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ddb import strict_json
from ddb.errors import (
    BY_CODE,
    BadRequest,
    DdbError,
    Forbidden,
    NoLeader,
    NotLeader,
    Overloaded,
    ReadOnly,
    Timeout,
    TooLarge,
    WrongCluster,
)
from ddb.net import http as ddb_http
from ddb.net.client_connection import Responder
from ddb.net.http import CONTINUE, HttpError, HttpParser, Request, Response
from ddb.net.http_api import STATUS, NativeRequest, Routes, node_routes, refusal, registry_routes, translate
from ddb.net.limits import Limits
from tests.support.proving import examples
from tests.support.serving import Echo, read_all, running, talk


def cut(stream: bytes, limit: int = 1000) -> tuple[list[Any], DdbError | None]:
    """Parse `stream`. Returns the requests, and the parser's error if it has one."""
    parser = HttpParser(limit, {"localhost", "here"})
    return parser.feed(stream), parser.error


def one(stream: bytes) -> Request:
    """The one request in `stream`."""
    (request,), error = cut(stream)
    assert error is None and isinstance(request, Request)
    return request


# --- bytes to requests


def test_a_long_whitespace_header_is_rejected_quickly() -> None:
    began_s = time.process_time()
    _, error = cut(b"GET / HTTP/1.1\r\nA:" + b" " * 60_000 + b"\x01\r\n\r\n")
    assert error is not None and time.process_time() - began_s < 1


def test_a_plain_request_is_understood() -> None:
    request = one(b"GET /kv/a%20b?read=stale&x=%C3%A9&y HTTP/1.1\r\nHost: here:1\r\nX-Thing:  two words \r\n\r\n")
    assert (request.method, request.path) == ("GET", "/kv/a%20b")
    assert request.query == {"read": "stale", "x": "é", "y": ""}
    assert request.headers == {"host": "here:1", "x-thing": "two words"}
    assert request.body == b"" and request.keep_alive


@pytest.mark.parametrize(
    ("head", "keep_alive"),
    [
        (b"GET / HTTP/1.1\r\nHost: localhost", True),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close", False),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade, CLOSE", False),
        (b"GET / HTTP/1.0", False),
        (b"GET / HTTP/1.0\r\nConnection: keep-alive", True),
        (b"GET / HTTP/1.9\r\nHost: localhost", True),
    ],
)
def test_keep_alive_follows_the_http_version_and_connection_header(head: bytes, keep_alive: bool) -> None:
    assert one(head + b"\r\n\r\n").keep_alive is keep_alive


def test_content_length_and_chunked_encoding_yield_the_same_body() -> None:
    by_length = one(b"PUT /a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 11\r\n\r\nhello world")
    in_chunks = one(
        b"PUT /a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: Chunked\r\n\r\n"
        b"6;name=value\r\nhello \r\n005\r\nworld\r\n0\r\n\r\n"
    )
    assert by_length.body == in_chunks.body == b"hello world"


def test_requests_may_be_pipelined_and_parted_by_empty_lines() -> None:
    requests, error = cut(
        b"GET /1 HTTP/1.1\r\nHost: localhost\r\n\r\n\r\n\r\nGET /2 HTTP/1.1\r\nHost: localhost\r\n\r\n"
    )
    assert [request.path for request in requests] == ["/1", "/2"] and error is None


@pytest.mark.parametrize(
    "host",
    ["here", "here:8050", "HERE.:1", "localhost", "127.0.0.1:8050", "10.1.2.3", "[::1]:8050", "[fe80::1]", "[::]"],
)
def test_a_host_that_is_an_address_or_the_servers_own_name_is_served(host: str) -> None:
    assert one(f"GET / HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()).path == "/"


@pytest.mark.parametrize(
    "host",
    [
        "evil.example",
        "EVIL.example:8050",
        "here.evil.example",
        "127.0.0.1.evil.example",
        "evil.example:",
        "",
        ":80",
        "evil@here",
        "here@evil.example",
        "here, evil.example",
        "1.2.3",
        "::1",
        "[here]:x",
        "[evil.example]",
        "here..",
        "\xe9",
    ],
)
def test_another_host_is_refused_so_that_no_web_page_can_rebind_its_name_to_this_server(host: str) -> None:
    origin = f"Origin: http://{host}\r\n"
    for method in ("GET", "PUT", "OPTIONS", "NONSENSE"):
        head = f"{method} /kv/a HTTP/1.1\r\nHost: {host}\r\n{origin}Content-Length: 0\r\n\r\n".encode("latin-1")
        requests, error = cut(head)
        assert not requests and isinstance(error, Forbidden if method in ddb_http.METHODS else HttpError)
    assert "--allow-host" in cut(f"GET / HTTP/1.0\r\nHost: {host}\r\n\r\n".encode("latin-1"))[1].message  # type: ignore[union-attr]


def test_a_program_that_speaks_http_1_0_may_leave_the_host_out() -> None:
    assert one(b"GET /kv/a HTTP/1.0\r\n\r\n").path == "/kv/a"


def test_a_server_answers_to_its_own_names_and_to_those_that_it_was_given() -> None:
    limits = Limits(host_names=("DB.example",), allow_hosts=("Proxy.example",))
    with running(Store(), limits, host="localhost") as server:
        for host, page, status in (
            (socket.gethostname(), socket.gethostname(), b"201"),
            ("db.example:80", "db.example:80", b"200"),
            ("DB.example:80", "db.example:80", b"200"),
            ("db.example", "db.example:3000", b"403"),
            ("proxy.example", "proxy.example", b"200"),
            ("127.0.0.1:8050", "proxy.example:81", b"200"),  # a proxy has put its own Host there
            ("127.0.0.1:8050", "db.example", b"403"),
            ("127.0.0.1:8050", "localhost:3000", b"403"),
            ("evil.example", "evil.example", b"403"),
        ):
            request = f"PUT /kv/a HTTP/1.1\r\nHost: {host}\r\nOrigin: http://{page}\r\nContent-Length: 1\r\n\r\nv"
            assert talk(server, request.encode()).startswith(b"HTTP/1.1 " + status), (host, page)


def test_http_100_continue_is_sent_only_if_the_body_has_not_arrived_yet() -> None:
    parser = HttpParser(1000)
    head = b"PUT /a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\nExpect: 100-continue\r\n\r\n"
    assert parser.feed(head) == [CONTINUE]
    (request,) = parser.feed(b"ok")
    assert isinstance(request, Request) and request.body == b"ok"
    assert parser.feed(head.replace(b"100-continue", b"100-Continue, 100-continue")) == [CONTINUE]
    assert len(parser.feed(b"ok")) == 1
    assert len(parser.feed(head + b"ok")) == 1  # the body is here already, so the client does not wait


GOOD = (
    b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n"
    b"GET /kv/b?x=1 HTTP/1.1\r\nHost: localhost\r\n\r\nPOST /rpc HTTP/1.1\r\nHost: localhost\r\nContent-Length: 4\r\n\r\nbody"
)


@given(st.lists(st.integers(0, len(GOOD))))
def test_requests_parse_the_same_no_matter_how_the_input_is_split(cuts: list[int]) -> None:
    places = sorted({0, len(GOOD), *cuts})
    parser = HttpParser(1000)
    requests: list[Any] = [r for a, b in itertools.pairwise(places) for r in parser.feed(GOOD[a:b])] + parser.finish()
    assert [(r.method, r.path, r.body) for r in requests] == [
        ("PUT", "/kv/a", b"abcde"),
        ("GET", "/kv/b", b""),
        ("POST", "/rpc", b"body"),
    ]
    assert parser.error is None and len(parser) == 0


@given(
    st.lists(
        st.sampled_from(
            [b"GET ", b"/ ", b"HTTP/1.1\r\n", b"Host: localhost\r\n", b"\r\n", b"\n", b"Content-Length: 1\r\n"]
        )
        | st.sampled_from([b"Transfer-Encoding: chunked\r\n", b"1\r\n", b"x", b"0\r\n", b"POST ", b" ", b"\x00"])
        | st.binary(max_size=5)
    ),
    st.lists(st.integers(0)),
)
@examples(300)
def test_invalid_input_gives_the_same_error_no_matter_how_it_is_split(parts: list[bytes], cuts: list[int]) -> None:
    stream = b"".join(parts)
    whole = HttpParser(100)
    expected = whole.feed(stream) + whole.finish()
    places = sorted({0, len(stream), *(c % (len(stream) + 1) for c in cuts)})
    parser = HttpParser(100)
    got = [r for a, b in itertools.pairwise(places) for r in parser.feed(stream[a:b])] + parser.finish()
    assert [r for r in got if isinstance(r, Request)] == [r for r in expected if isinstance(r, Request)]
    assert type(parser.error) is type(whole.error)


H = b" HTTP/1.1\r\nHost: localhost\r\n"


@pytest.mark.parametrize(
    ("stream", "status"),
    [
        (b"GET /\r\n\r\n", 400),
        (b"GET  / HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"GET / x HTTP/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"GET / HTTP/1.1 \r\nHost: localhost\r\n\r\n", 400),
        (b"GET / http/1.1\r\nHost: localhost\r\n\r\n", 400),
        (b"GET nowhere" + H + b"\r\n", 400),
        (b"GET ftp://localhost/" + H + b"\r\n", 400),
        (b"GET /#fragment" + H + b"\r\n", 400),
        (b"GET /?x=%ff" + H + b"\r\n", 400),
        (b"GET /?" + b"x=1&" * 200 + H + b"\r\n", 400),
        (b"GET /\xc3\xa9\x7f" + H + b"\r\n", 400),
        (b"GET / HTTP/1.1\r\n\r\n", 400),  # no Host
        (b"GET /" + H + b"Host: y\r\n\r\n", 400),
        (b"GET / HTTP/2.0\r\nHost: localhost\r\n\r\n", 505),
        (b"BREW /pot" + H + b"\r\n", 501),
        (b"GET /" + H + b"Bad Header: x\r\n\r\n", 400),
        (b"GET /" + H + b"Name : x\r\n\r\n", 400),
        (b"GET /" + H + b": x\r\n\r\n", 400),
        (b"GET /" + H + b"no colon\r\n\r\n", 400),
        (b"GET /" + H + b"A: b\r\n folded\r\n\r\n", 400),
        (b"GET /" + H + b"A: b\x00c\r\n\r\n", 400),
        (b"GET /" + H + b"A: b\rc\r\n\r\n", 400),
        (b"GET / HTTP/1.1\nHost: localhost\n\n", 400),
        (b"GET / HTTP/1.1\r\nHost: localhost\n\r\n", 400),
        (b"GET / HTTP/1.1\nHost: localhost\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n\n", 400),
        (b"\nGET /" + H + b"\r\n", 400),
        (b"GET /" + H + b"A: " + b"x" * 65536, 431),
        (b"GET /" + H + b"A: x\r\n" * 101 + b"\r\n", 431),
        (b"PUT /a" + H + b"\r\n", 411),
        (b"POST /rpc" + H + b"\r\n", 411),
        (b"PUT /a" + H + b"Content-Length: 1\r\nContent-Length: 1\r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: 1, 1\r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: +1\r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: -1\r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: 0x1\r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: 1_0\r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: \r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: \xb2\r\n\r\nx", 400),
        (b"PUT /a" + H + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        (b"PUT /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n", 400),
        (b"PUT /a" + H + b"Transfer-Encoding: gzip, chunked\r\n\r\n", 501),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n", 400),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n-1\r\n", 400),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n0x1\r\n", 400),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n\r\n", 400),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n1\nx\r\n", 400),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n1\r\nxy\r\n", 400),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n" + b"1" * 5000, 400),
        (b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n0\r\nno trailer\r\n\r\n", 400),
    ],
)
def test_an_ambiguous_request_is_refused(stream: bytes, status: int) -> None:
    for before in (b"", b"GET /before" + H + b"\r\n"):
        requests, error = cut(before + stream + b"GET /smuggled" + H + b"\r\n")
        assert isinstance(error, HttpError) and error.status == status
        assert [request.path for request in requests] == (["/before"] if before else [])
        assert error.message.endswith(".")


@pytest.mark.parametrize(
    "stream",
    [
        b"PUT /a" + H + b"Content-Length: 1001\r\n\r\n",
        b"PUT /a" + H + b"Content-Length: 99999999999999999\r\n\r\n",
        b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n3e9\r\n",
        b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\nfffffffffffffff0\r\n",
    ],
)
def test_a_body_over_the_limit_is_refused_before_it_is_sent(stream: bytes) -> None:
    requests, error = cut(stream)
    assert type(error) is TooLarge and not requests


def test_many_small_chunks_do_not_escape_the_limit() -> None:
    _, error = cut(b"PUT /a" + H + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 1001)
    assert type(error) is TooLarge


# --- requests to answers


def routed(
    method: str,
    target: str,
    body: bytes = b"",
    headers: dict[str, str] | None = None,
    routes: Routes | None = None,
) -> Any:
    """Route a request. Returns the NativeRequest or the Response, or the error response if the handler raises."""
    path, _, _ = target.partition("?")
    request = ddb_http.parse_head(f"{method} {target} HTTP/1.1\r\nHost: here".encode())
    names = {name.replace("_", "-"): value for name, value in (headers or {}).items()}
    request = Request(method, target, path, request.query, {"host": "here", **names}, body)
    try:
        return translate(node_routes(lambda: "c1") if routes is None else routes, request)
    except DdbError as error:
        return refusal(error)


@pytest.mark.parametrize(
    ("method", "target", "expected"),
    [
        ("GET", "/kv/a", {"op": "get", "key": "a"}),
        ("HEAD", "/kv/a", {"op": "get", "key": "a"}),
        ("GET", "/kv/a/b//c", {"op": "get", "key": "a/b//c"}),
        ("GET", "/kv/%C3%A9%2F%25+x", {"op": "get", "key": "é/%+x"}),
        ("GET", "/kv/", {"op": "get", "key": ""}),  # the service refuses the empty key
        ("GET", "/kv/a?read=stale&max_lag=0.5", {"op": "get", "key": "a", "read": "stale", "max_lag": 0.5}),
        ("GET", "/kv/a?timeout=2&forward=false", {"op": "get", "key": "a", "timeout": 2.0, "forward": False}),
        ("DELETE", "/kv/a", {"op": "delete", "key": "a"}),
        ("GET", "/kv?key=..%2F%20&rev=3", {"op": "get", "key": "../ ", "rev": 3}),
        ("PUT", "/kv?key=..", {"op": "put", "key": "..", "value": ""}),
        ("DELETE", "/kv?key=.", {"op": "delete", "key": "."}),
        ("DELETE", "/kv?prefix=a", {"op": "delete_range", "prefix": "a"}),
        ("DELETE", "/kv?start=", {"op": "delete_range", "start": ""}),
        ("GET", "/kv/a?key=b", {"op": "get", "key": "a"}),
        ("GET", "/kv?prefix=a&start=ab&rev=7", {"op": "scan", "prefix": "a", "start": "ab", "rev": 7}),
        ("GET", "/kv", {"op": "scan"}),
        ("GET", "/kv?prefix=p%2F&limit=10", {"op": "scan", "prefix": "p/", "limit": 10}),
        ("GET", "/kv?start=a&end=b&reverse=1", {"op": "scan", "start": "a", "end": "b", "reverse": True}),
        ("GET", "/kv?columns", {"op": "scan", "columns": True}),
        ("GET", "/kv?keys_only&read=stale", {"op": "scan", "keys_only": True, "read": "stale"}),
        ("GET", "/status", {"op": "status"}),
        ("GET", "/members", {"op": "members"}),
        ("GET", "/metrics", {"op": "metrics"}),
        ("GET", "/readyz", {"op": "ready"}),
    ],
)
def test_each_route_maps_to_the_right_operation(method: str, target: str, expected: dict[str, Any]) -> None:
    asked = routed(method, target)
    assert isinstance(asked, NativeRequest) and asked.request == expected


@pytest.mark.parametrize(
    ("body", "content_type", "value"),
    [
        (b"plain \xc3\xa9", None, "plain é"),
        (b'{"a":1}', "text/plain", '{"a":1}'),
        (b'{"a":1}', "application/x-www-form-urlencoded", '{"a":1}'),
        (b'{"a":1}', "application/json", {"a": 1}),
        (b" [1] ", "Application/JSON; charset=utf-8", [1]),
        (b"null", "application/vnd.thing+json", None),
        (b"", None, ""),
        (b"1", "application/json, application/json", 1),  # the header was set twice
        (b"1", 'text/plain; note="a, b; charset=utf-16"', "1"),
        (b"\xc3\xa9", "text/plain; charset=ISO-8859-1", "é"),
        (b"\xc3\xa9", 'text/plain; charset="UTF-8"', "é"),
    ],
)
def test_a_body_is_json_if_the_client_says_so_and_otherwise_text(body: bytes, content_type: str, value: Any) -> None:
    headers = {"content_type": content_type} if content_type else {}
    assert routed("PUT", "/kv/a", body, headers).request == {"op": "put", "key": "a", "value": value}


@pytest.mark.parametrize(
    ("headers", "conditions"),
    [
        ({"if_match": '"12"'}, [{"rev": 12}]),
        ({"if_match": '"7@c2", W/"8@c1", "012@c1"'}, [{"rev": 12}]),
        ({"if_match": "*"}, [{"exists": True}]),
        ({"if_none_match": "*"}, [{"exists": False}]),
        ({"if_none_match": 'W/"12", "x,y",, "13"'}, [{"rev": 12, "op": "!="}, {"rev": 13, "op": "!="}]),
        ({"if_match": '"12"', "if_unmodified_since": "Sat, 29 Oct 1994 19:43:31 GMT"}, [{"rev": 12}]),
        ({"if_modified_since": "0", "content_encoding": "Identity"}, None),
        ({}, None),
    ],
)
def test_etags_become_the_condition_of_the_write(headers: dict[str, str], conditions: list[Any] | None) -> None:
    for method in ("PUT", "DELETE"):
        assert routed(method, "/kv/a", b"v", headers).request.get("if") == conditions


@pytest.mark.parametrize("tag", ['W/"12"', '"12@c2"', '"12@"', '"abc"', '"1e1"', '"-1"', '"99999999999999999999999"'])
def test_a_foreign_etag_matches_nothing(tag: str) -> None:
    assert routed("PUT", "/kv/a", b"v", {"if_match": tag}).status == 412


@pytest.mark.parametrize(
    ("method", "target", "body", "headers", "status"),
    [
        ("GET", "/nowhere", b"", {}, 404),
        ("GET", "/kvx", b"", {}, 404),
        ("POST", "/kv/a", b"", {}, 405),
        ("DELETE", "/watch", b"", {}, 405),
        ("GET", "/rpc", b"", {}, 405),
        ("GET", "/kv/%FF", b"", {}, 400),
        ("GET", "/kv?limit=ten", b"", {}, 400),
        ("GET", "/kv?limit=1_0", b"", {}, 400),
        ("GET", "/kv?limit=", b"", {}, 400),
        ("GET", "/kv?reverse=perhaps", b"", {}, 400),
        ("GET", "/kv/a?timeout=nan", b"", {}, 400),
        ("GET", "/kv/a?max_lag=inf", b"", {}, 400),
        ("PUT", "/kv/a", b"\xff", {}, 400),
        ("PUT", "/kv/a", b"1", {"content_type": "text/plain, application/json"}, 400),
        ("PUT", "/kv/a", b"{", {"content_type": "application/json"}, 400),
        ("PUT", "/kv/a", b"NaN", {"content_type": "application/json"}, 400),
        ("PUT", "/kv/a", b"v", {"if_match": 'W/"1", "x"'}, 412),
        ("PUT", "/kv/a", b"v", {"if_match": "12"}, 400),
        ("PUT", "/kv/a", b"v", {"if_match": ""}, 400),
        ("PUT", "/kv/a", b"v", {"if_none_match": '"x"'}, 400),
        ("PUT", "/kv/a", b"v", {"if_none_match": '"1", 2'}, 400),
        ("PUT", "/kv/a", b"v", {"content_range": "bytes 3-3/4"}, 400),
        ("PUT", "/kv/a", b"v", {"content_encoding": "br"}, 415),
        ("POST", "/rpc", b"{}", {"content_encoding": "gzip"}, 415),
        ("PUT", "/kv/a", "hi".encode("utf-16-le"), {"content_type": "text/plain; charset=UTF-16LE"}, 415),
        ("PUT", "/kv/a", b'{"b":null}', {"content_type": "application/merge-patch+json"}, 415),
        ("PUT", "/kv/a", b"--x", {"content_type": "multipart/form-data; boundary=x"}, 415),
        ("PUT", "/kv/a", b"v", {"if_unmodified_since": "Sat, 29 Oct 1994 19:43:31 GMT"}, 400),
        ("DELETE", "/kv/a", b"", {"if_not_match": "*"}, 400),
        ("PUT", "/kv/a", b"v", {"ifnonematch": "*"}, 400),
        ("DELETE", "/kv/a", b"", {"if": '(["7"])'}, 400),
        ("DELETE", "/kv/a", b'{"if" : {"rev": 7}}', {}, 400),
        ("DELETE", "/kv/a", b"x=1&prevValue=v", {}, 400),
        ("POST", "/rpc", b'{"op":"delete","key":"a"}', {"if_match": '"7"'}, 400),
        ("PUT", "/kv", b"v", {}, 405),
        ("POST", "/rpc", b"[]", {}, 400),
        ("POST", "/rpc", b"", {}, 400),
        ("POST", "/rpc", b"{}", {"origin": "https://evil.example"}, 403),
        ("PUT", "/kv/a", b"v", {"origin": "null"}, 403),
    ],
)
def test_an_invalid_request_gets_the_right_status_code_and_an_error_message(
    method: str, target: str, body: bytes, headers: dict[str, str], status: int
) -> None:
    response = routed(method, target, body, headers)
    assert isinstance(response, Response) and response.status == status
    content = json.loads(response.body)
    assert content["ok"] is False and content["message"].endswith(".")


@pytest.mark.parametrize("path", ["/watch", "/trace"])
def test_a_head_request_to_a_streaming_endpoint_returns_an_empty_response(path: str) -> None:
    response = routed("HEAD", path)
    assert isinstance(response, Response) and (response.status, response.body) == (200, b"")


def test_405_says_what_is_allowed() -> None:
    assert ("Allow", "DELETE, GET, HEAD, PUT") in routed("POST", "/kv/a").headers
    assert ("Allow", "POST") in routed("GET", "/rpc").headers


def test_an_options_health_check_returns_204() -> None:
    with running(Store()) as server:
        assert talk(server, b"OPTIONS / HTTP/1.0\r\n\r\n").startswith(b"HTTP/1.1 204 ")
        assert talk(server, b"OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n").startswith(b"HTTP/1.1 204 ")


def test_a_page_of_the_same_origin_may_write() -> None:
    assert isinstance(routed("POST", "/rpc", b'{"op":"ping"}', {"origin": "http://here"}), NativeRequest)


def test_the_registry_serves_the_node_list_but_no_kv_routes() -> None:
    assert routed("GET", "/kv/a", routes=registry_routes()).status == 404
    assert routed("GET", "/nodes", routes=registry_routes()).request == {"op": "nodes"}


# --- answers to responses


def found(value: Any) -> bytes:
    """A reply to `get`."""
    return strict_json.encode(
        {"ok": True, "found": True, "key": "a", "value": value, "rev": 12, "created": 3, "version": 4}
    )


@pytest.mark.parametrize(
    ("value", "accept", "content_type", "body", "tag"),
    [
        ("text é", None, "text/plain; charset=utf-8", "text é".encode(), '"12"'),
        ("text", "application/json", "application/json", b'"text"', '"012"'),
        ({"b": [1]}, None, "application/json", b'{"b":[1]}', '"12"'),
        ({"b": [1]}, "application/json", "application/json", b'{"b":[1]}', '"12"'),
        (None, None, "application/json", b"null", '"12"'),
    ],
)
def test_the_content_type_and_etag_depend_on_the_value_type_and_accept_header(
    value: Any, accept: str | None, content_type: str, body: bytes, tag: str
) -> None:
    headers = {"accept": accept} if accept else {}
    response = routed("GET", "/kv/a", headers=headers).show(found(value))
    assert (response.status, response.content_type, response.body) == (200, content_type, body)
    assert {("ETag", tag[:-1] + '@c1"'), ("X-Ddb-Rev", "12"), ("X-Ddb-Version", "4")} <= set(response.headers)
    assert routed("GET", "/kv/a", headers={**headers, "if_none_match": tag}).show(found(value)).status == 304
    other = '"12"' if tag == '"012"' else '"012"'
    assert routed("GET", "/kv/a", headers={**headers, "if_none_match": other}).show(found(value)).status == 200
    assert routed("PUT", "/kv/a", b"v", {"if_match": tag}).request["if"] == [{"rev": 12}]


@pytest.mark.parametrize(
    ("accept", "is_json"),
    [
        ("*/*", False),
        ("Application/JSON", True),
        ("application/*", True),
        ("application/json, text/plain, */*", True),  # axios
        ("application/json; charset=utf-8; Q=0.5, */*;q=0.4", True),
        ("text/plain;q=0, */*", True),
        ("application/json;q=nan", True),
        ("application/json;q=0", False),
        ("application/json ; q=0.000, */*", False),
        ("text/plain, application/json;q=0.9", False),
        ("text/*, application/json;q=.2", False),
        ("application/json-seq, application/jsonl", False),
        ('text/plain;note="a\\", application/json, b"', False),
        ("text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8", False),  # browsers
        ("text/html, image/gif, *; q=.2, */*; q=.2", False),  # Java
        pytest.param('"' + '\\"' * 30_000, False, id="an open quote"),
    ],
)
def test_accept_is_a_list_of_weighted_types(accept, is_json):
    assert routed("GET", "/kv/a", headers={"accept": accept}).show(found("v")).body == (b'"v"' if is_json else b"v")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"if_none_match": '"12"'}, 304),
        ({"if_none_match": 'W/"12"'}, 304),
        ({"if_none_match": '"1", "12"'}, 304),
        ({"if_none_match": '"a,b",, W/"12@c1"'}, 304),
        ({"if_none_match": '"12@c2"'}, 200),
        ({"if_none_match": '"a"12"'}, 200),
        ({"if_none_match": '"11"'}, 200),
        ({"if_none_match": '"112"'}, 200),
    ],
)
def test_a_read_may_be_conditional(headers: dict[str, str], status: int) -> None:
    assert routed("GET", "/kv/a", headers=headers).show(found(1)).status == status


@pytest.mark.parametrize(
    ("method", "reply", "status"),
    [
        ("GET", b'{"ok":true,"found":false,"key":"a"}', 404),
        ("PUT", b'{"ok":true,"rev":7,"version":1}', 201),
        ("PUT", b'{"ok":true,"rev":7,"version":2}', 200),
        ("PUT", b'{"ok":true,"applied":false,"rev":7,"found":true,"value":1}', 412),
        ("DELETE", b'{"ok":true,"deleted":1,"rev":7}', 204),
        ("DELETE", b'{"ok":true,"deleted":0,"rev":7}', 404),
        ("DELETE", b'{"ok":true,"applied":false,"rev":7,"found":true,"value":1}', 412),
        ("DELETE", b'{"ok":true,"rev":7,"version":1}', 200),  # a put had the same `seq`
    ],
)
def test_each_reply_maps_to_the_right_http_status(method: str, reply: bytes, status: int) -> None:
    assert routed(method, "/kv/a", b"v").show(reply).status == status


@pytest.mark.parametrize(
    ("error", "status", "header"),
    [
        (BadRequest("No."), 400, None),
        (Forbidden("No."), 403, None),
        (WrongCluster("No."), 409, None),
        (TooLarge("No."), 413, None),
        (NoLeader("No."), 503, ("Retry-After", "1")),
        (Overloaded("No."), 503, ("Retry-After", "1")),
        (ReadOnly("No."), 503, ("Retry-After", "1")),
        (NotLeader("No.", leader="10.0.0.1:8050"), 307, ("Location", "//10.0.0.1:8050/kv/a?forward=false")),
        (NotLeader("No."), 503, ("Retry-After", "1")),
    ],
)
def test_each_error_maps_to_the_right_http_status_and_headers(
    error: DdbError, status: int, header: tuple[str, str] | None
) -> None:
    for method in ("GET", "PUT", "DELETE"):
        response = routed(method, "/kv/a?forward=false", b"v").show(strict_json.failure(error))
        assert response.status == status and response.body == strict_json.failure(error)
        assert response.headers == ((header,) if header else ())


def test_a_write_with_an_unknown_outcome_returns_504_without_retry_after() -> None:
    unknown = strict_json.failure(Timeout("Perhaps."))
    for method, target in (("PUT", "/kv/a"), ("DELETE", "/kv/a"), ("DELETE", "/kv?prefix=a"), ("POST", "/rpc")):
        response = routed(method, target, b"{}").show(unknown)
        assert (response.status, response.headers, response.body) == (504, (), unknown)
    read = routed("GET", "/members").show(unknown)
    assert (read.status, read.headers) == (503, (("Retry-After", "1"),))


def test_only_errors_that_guarantee_no_effect_map_to_503() -> None:
    assert all(BY_CODE[code].definite for code, status in STATUS.items() if status == 503)


@pytest.mark.parametrize(
    ("target", "path"), [("http://here", "/"), ("http://here?a=1", "/"), ("HTTP://here/kv", "/kv")]
)
def test_an_absolute_url_is_accepted_with_or_without_a_path(target: str, path: str) -> None:
    assert one(b"GET %b HTTP/1.1\r\nHost: other\r\n\r\n" % target.encode()).path == path


def test_a_browser_watch_without_a_leader_gets_an_error_event_so_that_it_can_retry() -> None:
    browser = {"accept": "text/event-stream"}
    no_leader, wrong = strict_json.failure(NoLeader("No.")), strict_json.failure(BadRequest("No."))
    response = routed("GET", "/watch", headers=browser).show(no_leader)
    assert (response.status, response.content_type) == (200, "text/event-stream; charset=utf-8")
    assert response.body == b"event: error\ndata: " + no_leader + b"\n\n"
    assert routed("GET", "/watch").show(no_leader).status == 503
    assert routed("GET", "/watch", headers=browser).show(wrong).status == 400


def test_responses_have_the_right_connection_header_and_no_forbidden_body() -> None:
    def head_and_body(response: Response, request: Request | None) -> tuple[bytes, bytes]:
        head, _, body = ddb_http.render(response, request).partition(b"\r\n\r\n")
        return head, body

    get = one(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
    head, body = head_and_body(Response(200, b"{}"), get)
    assert re.match(rb"HTTP/1.1 200 OK\r\nDate: \w{3}, \d\d \w{3} \d{4} [\d:]{8} GMT\r\n", head) and body == b"{}"
    assert b"Content-Length: 2" in head and b"Connection" not in head
    head, body = head_and_body(Response(200, b"{}"), one(b"HEAD / HTTP/1.1\r\nHost: localhost\r\n\r\n"))
    assert b"Content-Length: 2" in head and body == b""
    for status in (204, 304):
        head, body = head_and_body(Response(status), get)
        assert b"Content-Length" not in head and body == b""
    assert b"Connection: close" in head_and_body(Response(400, b"{}"), None)[0]


# --- over a socket


class Store(Echo):
    """A small key/value service, to try real HTTP clients on."""

    def __init__(self) -> None:
        super().__init__()
        self.values: dict[str, Any] = {}
        self.other = self.serve

    def serve(self, request: dict[str, Any], responder: Responder) -> None:
        op, key = request["op"], request.get("key")
        if op == "put":
            version = 2 if key in self.values else 1
            self.values[str(key)] = request["value"]
            responder.reply(b'{"ok":true,"rev":7,"version":%d}' % version)
        elif op == "get" and key in self.values:
            responder.reply(
                strict_json.encode({"ok": True, "found": True, "value": self.values[key], "rev": 7, "version": 1})
            )
        elif op == "get":
            responder.reply(b'{"ok":true,"found":false}')
        elif op == "delete":
            responder.reply(b'{"ok":true,"deleted":%d}' % (self.values.pop(str(key), None) is not None))
        elif op == "ready":
            raise NoLeader("No leader is known yet; wait a moment.")
        elif op == "watch":
            responder.open(b'{"ok":true,"watch":true,"rev":7}', 7).close()


def test_the_standard_librarys_client_is_served_over_one_connection() -> None:
    with running(Store()) as server:
        client = http.client.HTTPConnection(*server.server.address, timeout=10)
        client.connect()
        sock = client.sock

        def call(method: str, path: str, body: Any = None, **headers: str) -> tuple[int, bytes]:
            client.request(method, path, body, headers)
            response = client.getresponse()
            return response.status, response.read()

        assert call("PUT", "/kv/caf%C3%A9", "crème".encode())[0] == 201
        assert call("PUT", "/kv/caf%C3%A9", b"[1,2]", **{"Content-Type": "application/json"})[0] == 200
        assert call("GET", "/kv/caf%C3%A9") == (200, b"[1,2]")
        assert call("HEAD", "/kv/caf%C3%A9") == (200, b"")
        assert call("PUT", "/kv/parts", iter([b"one", b" ", b"two"]))[0] == 201  # in chunks
        assert call("GET", "/kv/parts") == (200, b"one two")
        assert call("DELETE", "/kv/parts") == (204, b"")
        assert call("DELETE", "/kv/parts")[0] == 404
        assert call("GET", "/kv/none")[0] == 404
        assert call("GET", "/nowhere")[0] == 404
        assert call("GET", "/readyz")[0] == 503
        assert call("GET", "/healthz") == (200, b'{"ok":true}')
        status, body = call("POST", "/rpc", b'{"op":"echo","value":[null],"id":"x"}')
        assert (status, json.loads(body)) == (200, {"ok": True, "value": [None], "id": "x"})
        status, body = call("POST", "/rpc", b'{"op":"bug","id":7}')
        assert (status, json.loads(body)["id"]) == (500, 7)
        assert client.sock is sock, "the connection did not persist"
        client.close()


def test_a_proxy_is_told_to_pass_events_on_at_once() -> None:
    with running(Store()) as server:
        head, _, events = talk(server, b"GET /watch HTTP/1.0\r\n\r\n").partition(b"\r\n\r\n")
    assert b"X-Accel-Buffering: no" in head
    assert events == b'event: watch\nid: 7\ndata: {"ok":true,"watch":true,"rev":7}\n\n'


def test_connection_close_ends_the_connection_and_drops_what_follows() -> None:
    with running(Store()) as server, server.connect() as client:
        client.sendall(
            b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
            b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv"
        )
        assert read_all(client).count(b"HTTP/1.1 ") == 1
        assert server.server.service.values == {}  # type: ignore[attr-defined]


def test_pipelined_requests_are_answered_in_order() -> None:
    with running(Store()) as server:
        said = talk(
            server,
            b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv"
            b"GET /kv/a HTTP/1.1\r\nHost: localhost\r\n\r\nGET /none HTTP/1.1\r\nHost: localhost\r\n\r\nNONSENSE\r\n\r\n",
        )
        assert [part[:3] for part in said.split(b"HTTP/1.1 ")[1:]] == [b"201", b"200", b"404", b"400"]


def test_http_100_continue_is_sent_after_the_responses_to_earlier_requests() -> None:
    with running(Store()) as server, server.connect() as client:
        client.sendall(
            b"GET /kv/x HTTP/1.1\r\nHost: localhost\r\n\r\n"
            b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n"
        )
        said = b""
        while not said.endswith(b"100 Continue\r\n\r\n"):
            said += client.recv(1000)
        assert said.startswith(b"HTTP/1.1 404")
        client.sendall(b"body")
        client.shutdown(socket.SHUT_WR)
        assert read_all(client).startswith(b"HTTP/1.1 201")


def test_a_client_that_sends_an_oversized_body_receives_413() -> None:
    with running(Store(), Limits(frame_bytes_max=1000)) as server, server.connect() as client:
        client.sendall(b"PUT /kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1001\r\n\r\n" + b"x" * 1001)
        assert read_all(client).startswith(b"HTTP/1.1 413")
