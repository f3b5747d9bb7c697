"""On a server that requires TLS, an unauthenticated client costs 64 KB and ten seconds at most."""

from __future__ import annotations

import contextlib
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ddb import strict_json
from ddb.net import server as server_module
from ddb.net.access import Access
from ddb.net.client_connection import UNAUTHENTICATED_BYTES_MAX, Responder
from ddb.net.limits import Limits
from ddb.net.unix_socket import short_name
from ddb.security.certificates import Authority, Key
from ddb.security.joining import Issuer
from tests.support.harness import wait
from tests.support.serving import Echo, Running, frames, read_all, read_frames, running

LARGE = {"op": "echo", "value": '"' * UNAUTHENTICATED_BYTES_MAX}


def authenticate(request: dict[str, Any], responder: Responder) -> None:
    """Authenticate the client as the user whose id equals the token."""
    responder.connection.set_user(request["token"])
    responder.reply(b'{"ok":true}')


@pytest.fixture(scope="module")
def issuer(tmp_path_factory: pytest.TempPathFactory) -> Issuer:
    return Issuer(tmp_path_factory.mktemp("registry"), ["127.0.0.1"], Authority.new())


@pytest.fixture
def server(issuer: Issuer, tmp_path: Path) -> Iterator[Running]:
    """A server that requires TLS, and takes at most 40 connections."""
    echo = Echo()
    echo.other = authenticate
    closed = Access(
        issuer.certificate.accept,
        lambda: True,
        lambda token: token == "known",
        lambda machine: machine == "node 1",
    )
    with running(echo, Limits(connections_max=40), access=closed, socket_path=tmp_path / "ddb.sock") as one:
        yield one


def connect(server: Running, issuer: Issuer, certificate: Path | None = None) -> ssl.SSLSocket:
    context = ssl.create_default_context(cadata=issuer.authority.certificate)
    if certificate is not None:
        context.load_cert_chain(certificate)
    return context.wrap_socket(server.connect(), server_hostname="127.0.0.1")


def test_only_an_authenticated_client_may_send_large_requests(server: Running, issuer: Issuer) -> None:
    with connect(server, issuer) as client:
        client.sendall(frames({"op": "auth", "token": 7}, LARGE))
        assert read_frames(client, 2)[1]["value"] == LARGE["value"]
    with connect(server, issuer) as anonymous:
        anonymous.sendall(frames(LARGE)[: UNAUTHENTICATED_BYTES_MAX + 100])
        assert read_frames(anonymous, 1)[0]["error"] == "unauthorized"


@pytest.mark.parametrize(("token", "status"), [("known", b"200"), ("unknown", b"401")])
def test_a_large_http_body_is_accepted_only_with_a_valid_bearer_token(
    server: Running, issuer: Issuer, token: str, status: bytes
) -> None:
    body = strict_json.encode(LARGE)
    head = (
        f"POST /rpc HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    with connect(server, issuer) as client:
        client.sendall(head.encode() + body[: UNAUTHENTICATED_BYTES_MAX + 100])
        if token == "known":
            client.sendall(body[UNAUTHENTICATED_BYTES_MAX + 100 :])
        answer = client.recv(1 << 16)
        assert answer.split()[1] == status
        assert (b"WWW-Authenticate: Bearer" in answer) is (status == b"401")


def test_a_client_that_does_not_authenticate_in_time_is_disconnected(
    server: Running, issuer: Issuer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with connect(server, issuer) as user, connect(server, issuer) as anonymous, server.connect() as silent:
        local = socket.socket(socket.AF_UNIX)
        with short_name(str(tmp_path / "ddb.sock")) as name:
            local.connect(name)
        anonymous.sendall(frames({"op": "echo"}))  # the service decides what unauthenticated clients may ask
        user.sendall(frames({"op": "auth", "token": 7}))
        assert read_frames(user, 1) == [{"ok": True}] and read_frames(anonymous, 1)
        server.call(server.server._end_unauthenticated)
        assert server.call(lambda: len(server.server.connections)) == 4
        monkeypatch.setattr(server_module, "AUTHENTICATION_TIMEOUT_S", 0.0)
        server.call(server.server._end_unauthenticated)
        assert read_all(silent) == b"" == anonymous.recv(1)
        for known in (user, local):
            known.sendall(frames({"op": "echo", "value": 1}))
            assert read_frames(known, 1) == [{"ok": True, "value": 1}]
        local.close()


@pytest.mark.parametrize("announced", [131_000, 16_385])
@pytest.mark.parametrize("first", [1, 2, 16_000])
def test_openssl_does_not_wait_for_a_long_client_hello(server: Running, announced: int, first: int) -> None:
    """OpenSSL would allocate as much memory as the ClientHello announces."""
    message = b"\x01" + announced.to_bytes(3, "big") + b"\x03\x03" + bytes(20_000)
    records = (message[:first], message[first:16_000])
    with server.connect() as client:
        client.sendall(b"".join(b"\x16\x03\x01" + len(part).to_bytes(2, "big") + part for part in records if part))
        # The server may close with unread input, which resets the connection.
        with contextlib.suppress(ConnectionResetError):
            assert read_all(client) == b""


def test_a_flood_of_unauthenticated_clients_does_not_lock_out_users(
    server: Running, issuer: Issuer, tmp_path: Path
) -> None:
    with contextlib.ExitStack() as stack:
        for _ in range(200):
            stack.enter_context(server.connect())
        local = stack.enter_context(socket.socket(socket.AF_UNIX))
        with short_name(str(tmp_path / "ddb.sock")) as name:
            local.connect(name)
        for client in (stack.enter_context(connect(server, issuer)), local):
            client.sendall(frames({"op": "auth", "token": 7}))
            assert read_frames(client, 1) == [{"ok": True}]


def test_a_client_certificate_authenticates_a_machine_unless_it_was_removed(
    server: Running, issuer: Issuer, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def certified(machine: str) -> ssl.SSLSocket:
        key, path = Key.new(), tmp_path / f"{machine}.pem"
        path.write_text(key.pem + issuer.authority.issue(machine, key.public, ["localhost"]))
        client = connect(server, issuer, path)
        client.sendall(frames({"op": "echo", "value": 1}))
        assert read_frames(client, 1) == [{"ok": True, "value": 1}]
        return client

    with certified("node 1") as node, certified("node 2") as removed:
        monkeypatch.setattr(server_module, "AUTHENTICATION_TIMEOUT_S", 0.0)
        server.call(server.server._end_unauthenticated)
        assert removed.recv(1) == b""
        node.sendall(frames({"op": "echo", "value": 2}))
        assert read_frames(node, 1) == [{"ok": True, "value": 2}]


@pytest.mark.slow
def test_a_slow_upload_with_a_known_token_counts_as_authenticated(
    server: Running, issuer: Issuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    body = strict_json.encode(LARGE)
    with connect(server, issuer) as known, connect(server, issuer) as other:
        for client, token in ((known, "known"), (other, "other")):
            head = f"POST /rpc HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n"
            client.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body[:1000])
        wait(lambda: server.call(lambda: not all(one.is_unauthenticated for one in server.server.connections)))
        monkeypatch.setattr(server_module, "AUTHENTICATION_TIMEOUT_S", 0.0)
        assert read_all(other) == b"", "the server's timer has ended it"
        known.sendall(body[1000:])
        assert known.recv(1 << 16).split()[1] == b"200"
