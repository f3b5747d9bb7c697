"""The finer points of HTTP, at a real node: readiness, conditional requests, keep-alive and unusual requests."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from ddb.security.credentials import Credentials, hash_token
from tests.support.harness import Cluster
from tests.support.raw_connection import Response, Talk, http


@pytest.fixture
def talk(alone: Cluster) -> Iterator[Talk]:
    with Talk(alone.addresses) as one:
        yield one


def response_to(talk: Talk, method: str, target: str, body: bytes = b"", **headers: str) -> Response:
    return talk.send(http(method, target, body, **headers)).response(method)


def test_readyz_returns_a_zero_count_and_the_current_revision(talk: Talk) -> None:
    rev = talk.send(http("PUT", "/kv/a", b"v")).response().json["rev"]
    assert response_to(talk, "GET", "/readyz").json == {"ok": True, "count": 0, "rev": rev}


@pytest.mark.slow
def test_a_secured_node_answers_readyz_for_anyone_but_shows_the_revision_only_to_users(
    cluster: Callable[..., Cluster],
) -> None:
    secured = cluster(1, secure=True, registry_flags=["--ttl", "0.5"])
    node, registry = secured.servers
    context = Credentials.load(registry.directory / "admin.ddb").context()
    assert node.ask(op="user_add", name="ada", hash=hash_token("ada"), allow={"a/": "r"})["ok"]

    def encrypted() -> Talk:
        talk = Talk(node.address)
        talk.socket = context.wrap_socket(talk.socket, server_hostname=node.host)
        return talk

    with encrypted() as web, encrypted() as frames, Talk(node.address) as plain:
        assert response_to(web, "GET", "/status", authorization="Bearer ada").status == 200
        assert response_to(web, "GET", "/readyz", authorization="Bearer ada").json.keys() == {"ok", "count", "rev"}
        assert response_to(web, "GET", "/readyz").json == {"ok": True}  # a proxy's next request may be a stranger's
        assert response_to(web, "GET", "/readyz", authorization="Bearer eve").json == {"ok": True}
        assert "rev" not in response_to(plain, "GET", "/readyz", authorization="Bearer ada").json
        assert frames.ask(op="ready") == {"ok": True}
        assert frames.ask(op="auth", token="ada")["ok"] and "rev" in frames.ask(op="ready")
        assert node.ask(op="user_remove", name="ada")["ok"] and "rev" in node.ask(op="ready")
        assert frames.ask(op="ready") == {"ok": True}


def test_a_read_honors_if_none_match_and_ignores_if_match(talk: Talk) -> None:
    assert response_to(talk, "PUT", "/kv/read", b"v").status == 201
    assert response_to(talk, "GET", "/kv/read", if_match='"1"').status == 200
    assert response_to(talk, "GET", "/kv/nothing", if_match="*").status == 404
    assert response_to(talk, "GET", "/kv/read", if_none_match="*").status == 304


def test_a_write_fails_if_its_if_none_match_lists_the_current_revision(talk: Talk) -> None:
    tag = response_to(talk, "PUT", "/kv/write", b"v").headers["etag"]
    assert response_to(talk, "PUT", "/kv/write", b"w", if_none_match=f'"1", {tag}').status == 412
    assert response_to(talk, "PUT", "/kv/write", b"w", if_match=f'"foreign", {tag}').status == 200
    assert response_to(talk, "DELETE", "/kv/write", if_none_match=tag).status == 204


@pytest.mark.parametrize(
    "target", ["/kv/missing", "/kv", "/kv?limit=x", "/history?key=a", "/watch?key=a", "/status", "/metrics", "/", "x"]
)
def test_no_response_may_be_cached(talk, target):
    assert response_to(talk, "GET", target).headers["cache-control"] == "no-store"


@pytest.mark.slow
def test_an_etag_works_on_every_member_but_not_after_starting_over(cluster):
    def ask(node, method, body=b"", **headers):
        with Talk(node.address) as talk:
            return response_to(talk, method, "/kv/city", body, **headers)

    old, (first, second) = cluster(1, registry=False).nodes[0], cluster(2).nodes
    tag = ask(first, "PUT", b"Cusco").headers["etag"]
    assert ask(second, "GET", if_none_match=tag).status == 304
    current = ask(old, "PUT", b"Lima").headers
    foreign = f'"{current["x-ddb-rev"]}@{tag.partition("@")[2]}'  # the same revision in another cluster
    assert ask(old, "GET", if_none_match=foreign).body == b"Lima"
    assert ask(old, "PUT", b"Quito", if_match=foreign).status == 412
    assert ask(old, "PUT", b"Quito", if_match=current["etag"]).status == 200
    assert ask(second, "PUT", b"Quito", if_match=tag).status == 200


def test_query_parameters_accept_numbers_that_are_not_valid_json(talk: Talk) -> None:
    for key in "12":
        response_to(talk, "PUT", f"/kv/n/{key}", b"v")
    assert len(response_to(talk, "GET", "/kv?prefix=n/&limit=01&timeout=9.&read=stale&max_lag=.9e9").json["items"]) == 1


def test_an_options_request_lists_the_allowed_methods(talk: Talk) -> None:
    assert response_to(talk, "OPTIONS", "/kv/a").headers["allow"] == "DELETE, GET, HEAD, PUT"


def test_a_connection_of_http_1_0_stays_open_if_the_client_asks(talk: Talk) -> None:
    for _ in range(2):
        response = talk.send(b"GET /healthz HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\n").response()
        assert response.headers["connection"] == "keep-alive"


def test_an_absolute_request_url_is_accepted_only_if_it_points_to_this_server(talk: Talk) -> None:
    assert response_to(talk, "GET", "http://localhost:1/kv?limit=1").status == 200
    assert response_to(talk, "GET", "http://other.example/kv").status == 403


def test_chunked_trailers_are_skipped_and_not_treated_as_headers(talk: Talk) -> None:
    head = b"PUT /kv/chunks HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
    assert talk.send(head, b'2\r\n"\\\r\n0\r\nIf-Match: "1"\r\n\r\n').response().status == 201
    assert response_to(talk, "GET", "/kv/chunks").body == b'"\\'
    assert talk.send(head, b"0\r\n", b"X: %b\r\n" % (b"x" * 4000) * 17).response().status == 431
