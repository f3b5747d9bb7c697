"""Nobody meets silence, and nothing that looks like HTTP is ever run as words."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

from ddb import strict_json
from ddb.net.http import HttpParser, Request
from ddb.net.limits import Limits
from ddb.protocol.host_port import format_address
from tests.support.raw_connection import Talk, frame, http
from tests.support.serving import Echo, running

Served = tuple[Talk, list[dict[str, Any]]]


@pytest.fixture
def served() -> Iterator[Served]:
    """A connection to a server that answers each request with that request, and the requests that it has got."""
    service, got = Echo(), []
    service.other = lambda request, responder: (
        got.append(request),
        responder.reply(strict_json.encode({"ok": True, **request})),
    )  # type: ignore[assignment]
    with (
        running(service, Limits(frame_bytes_max=10_000)) as server,
        Talk(format_address(*server.server.address)) as talk,
    ):
        yield talk, got


def bytewise(data: bytes) -> list[bytes]:
    return [bytes([byte]) for byte in data]


@pytest.mark.parametrize(
    ("request_", "reply"),
    [
        (frame({"op": "ping"}), b"23"),
        (b'{"op":"ping"}\n', b'{"ok"'),
        (b"ping\r\n", b'{"ok"'),
        (http("GET", "/status"), b"HTTP/1.1 200"),
    ],
)
def test_blanks_before_the_first_request_are_skipped(served: Served, request_: bytes, reply: bytes) -> None:
    assert served[0].send(*bytewise(b"\n \r\n\t " + request_)).line().startswith(reply)


@pytest.mark.parametrize("first", [b"PING\n", b"GET city\r\n", b"GET /status\n", b"Help\n"])
def test_an_uppercase_first_command_is_answered_and_the_connection_stays_open(served: Served, first: bytes) -> None:
    talk, _ = served
    assert json.loads(talk.send(*bytewise(first)).line())["op"] == first.split()[0].decode()
    assert json.loads(talk.send(b"get city\n").line())["key"] == "city"


def test_a_very_long_uppercase_first_line_gets_http_400(served: Served) -> None:
    assert served[0].send(b"SET a " + b"x" * 5000 + b"\n").response().status == 400


def test_text_and_json_commands_can_be_mixed_and_errors_keep_the_connection_open(served: Served) -> None:
    talk, _ = served
    talk.send(b'{"op":"ping"}\nput a b c\n[1]\n  get a id=7\n {"op":"ping"}\nput p HTTP/1.1\n')
    assert [json.loads(talk.line())["ok"] for _ in range(6)] == [True, False, False, True, True, True]


@pytest.mark.parametrize(
    "head",
    [
        b"put /a HTTP/1.1\r\n",
        b"incr http://localhost/a HTTP/1.0\r\n",
        b"patch * HTTP/1.1\r\n",
        b"Foo /a HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"x y z\r\nhOsT: localhost\r\n",
        b"POST /a\r\nHost:localhost\r\n",
        b"\na\0\1binary\n",
        b"\x16\x03\x01\n",
        b"put /" + b"a" * 20_000 + b" HTTP/1.1\r\n",
    ],
    ids=lambda head: repr(head[:20]),
)
def test_no_command_is_executed_after_a_line_from_another_protocol(served: Served, head: bytes) -> None:
    talk, got = served
    talk.send(head + b'\r\nput a 1\n{"op":"put","key":"a","value":1}\nget a')
    with pytest.raises(EOFError):
        while True:
            talk.line()
    assert [request for request in got if len(request) > 1] == []


def test_a_write_without_a_trailing_newline_is_rejected(served: Served) -> None:
    talk, got = served
    talk.send(b"del user/1\ndel user/2").finish()
    assert json.loads(talk.line())["ok"] and "cut off" in json.loads(talk.line())["message"]
    assert got == [{"op": "delete", "key": "user/1"}]


def test_a_read_without_a_line_feed_is_answered(served: Served) -> None:
    assert json.loads(served[0].send(b"get a").finish().line())["key"] == "a"


def test_the_parser_takes_unescaped_utf8_in_the_target() -> None:
    data = "GET /kv/café?key=🐬%21 HTTP/1.1\r\nHost: localhost\r\nNote: é\r\n\r\n".encode()
    (request,) = HttpParser(100).feed(data)
    assert isinstance(request, Request) and (request.path, request.query) == ("/kv/caf%C3%A9", {"key": "🐬!"})
    assert request.headers["note"].encode("latin-1") == "é".encode()
