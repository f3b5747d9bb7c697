"""TLS on the server's port: the same dialects inside, whatever the client and the network do."""

from __future__ import annotations

import contextlib
import select
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from ddb import strict_json, wire
from ddb.net.access import Access
from ddb.security import tls
from ddb.security.certificates import Authority
from ddb.security.joining import Issuer
from tests.support.harness import wait
from tests.support.serving import TIMEOUT_S, Running, frames, read_all, read_frames, running

ECHO = {"op": "echo", "value": 'ü"\\\0 😀'}
ECHOED = {"ok": True, "value": ECHO["value"]}
SIZES = (0, 1, 16_383, 16_384, 65_535, 65_536, 65_537, 1, 5_000_000, 3, 300_000)


@pytest.fixture(scope="module")
def issuer(tmp_path_factory: pytest.TempPathFactory) -> Issuer:
    return Issuer(tmp_path_factory.mktemp("registry"), ["127.0.0.1"], Authority.new())


@pytest.fixture
def server(issuer: Issuer) -> Iterator[Running]:
    """A server that takes both plain and encrypted connections."""
    with running(access=Access(issuer.certificate.accept)) as one:
        yield one


@pytest.fixture(params=[ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3], ids=str)
def context(issuer: Issuer, request: pytest.FixtureRequest) -> ssl.SSLContext:
    """The TLS context of a client."""
    made = ssl.create_default_context(cadata=issuer.authority.certificate)
    made.minimum_version = made.maximum_version = request.param
    return made


def connect(server: Running, context: ssl.SSLContext) -> ssl.SSLSocket:
    return context.wrap_socket(server.connect(), server_hostname="127.0.0.1")


def is_alone(server: Running) -> bool:
    """Whether no connection is left."""
    return bool(server.call(lambda: not server.server.connections))


def test_all_protocols_work_over_tls(server: Running, context: ssl.SSLContext) -> None:
    line = strict_json.encode(ECHO) + b"\n"
    page = b"POST /rpc HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(line), line)
    for stream, reply in (
        (frames(ECHO), wire.frame(strict_json.encode(ECHOED))),
        (line, strict_json.encode(ECHOED) + b"\n"),
        (page, b"\r\n\r\n" + strict_json.encode(ECHOED)),
    ):
        with connect(server, context) as client:
            client.sendall(stream)
            received = b""
            while not received.endswith(reply):
                data = client.recv(1 << 16)
                assert data, received
                received += data
    with server.connect() as client:  # a client without TLS is still served
        client.sendall(frames(ECHO))
        assert read_frames(client, 1) == [ECHOED]


def test_the_stream_may_come_byte_by_byte(server: Running, context: ssl.SSLContext) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    speaker = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
    with server.connect() as client:
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def push() -> None:
            for byte in outgoing.read():
                client.sendall(bytes([byte]))

        while True:
            try:
                speaker.do_handshake()
                break
            except ssl.SSLWantReadError:
                push()
                incoming.write(client.recv(7))
        speaker.write(frames(ECHO, ECHO))
        push()
        parser, replies = wire.FrameBuffer(1 << 20), []
        while len(replies) < 2:
            incoming.write(client.recv(1))
            with contextlib.suppress(ssl.SSLWantReadError):
                replies += parser.feed(speaker.read(1 << 16))
        assert replies == [strict_json.encode(ECHOED)] * 2


@pytest.mark.slow
def test_large_messages_of_all_sizes_arrive_whole_both_ways(server: Running, context: ssl.SSLContext) -> None:
    texts = ["x" * size for size in SIZES]
    with connect(server, context) as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)  # or it may grow to hold all replies
        for text in texts:
            client.sendall(frames({"op": "echo", "value": text}))
            assert read_frames(client, 1)[0]["value"] == text
        client.sendall(frames(*({"op": "large", "size": size} for size in SIZES)))  # the replies have to wait
        wait(lambda: server.call(lambda: any(one.output_bytes for one in server.server.connections)))
        assert [reply["value"] for reply in read_frames(client, len(SIZES))] == texts


def test_a_client_that_half_closes_still_gets_its_replies(server: Running, context: ssl.SSLContext) -> None:
    context.options &= ~getattr(ssl, "OP_IGNORE_UNEXPECTED_EOF", 0)  # the end must be TLS's own, close_notify
    with context.wrap_socket(server.connect(), server_hostname="127.0.0.1", suppress_ragged_eofs=False) as client:
        client.sendall(frames(*[ECHO] * 3, {"op": "large", "size": 1_000_000}))
        socket.socket.shutdown(client, socket.SHUT_WR)  # close without TLS's close_notify, as many programs do
        assert len(read_frames(client, 4)) == 4
        assert client.recv(1) == b""
    wait(lambda: is_alone(server), TIMEOUT_S)


def test_clients_that_hang_up_during_the_handshake_do_no_harm(server: Running, context: ssl.SSLContext) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1").do_handshake()
    hello = outgoing.read()
    with contextlib.ExitStack() as stack:
        silent = stack.enter_context(server.connect())
        silent.sendall(hello[:1])  # this client stalls after one byte of the handshake
        for end in (1, 5, 6, len(hello) // 2, len(hello) - 1, len(hello)):
            for resets in (False, True):
                client = server.connect()
                client.sendall(hello[:end])
                if resets:
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
                client.close()
        with connect(server, context) as client:
            client.sendall(frames(ECHO))
            assert read_frames(client, 1) == [ECHOED]
        silent.sendall(hello[1:])
        assert silent.recv(1) == b"\x16"
    wait(lambda: is_alone(server), TIMEOUT_S)


def test_a_client_that_sends_too_many_empty_records_is_disconnected(
    server: Running, context: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The records without data are those of the handshake, because Python can't send any others."""
    monkeypatch.setattr(tls, "EMPTY_RECORDS_MAX", 1)
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):
            stack.enter_context(connect(server, context))
        wait(lambda: is_alone(server), TIMEOUT_S)


def test_connecting_to_the_wrong_machine_fails_with_both_names_in_the_error(server: Running, issuer: Issuer) -> None:
    with server.connect() as client, pytest.raises(ConnectionAbortedError, match="belongs to registry, not node 7"):
        issuer.certificate.dial(client, "node 7")


@pytest.mark.slow
def test_an_outgoing_connection_sends_and_receives_messages_of_all_sizes(server: Running, issuer: Issuer) -> None:
    with issuer.certificate.dial(server.connect(), "registry") as client:
        parser = wire.FrameBuffer(1 << 23)
        for size in SIZES:
            unsent = memoryview(frames({"op": "echo", "value": "x" * size}))
            replies: list[bytes] = []
            while not replies:
                readable, writable, _ = select.select([client], [client] if unsent else [], [], TIMEOUT_S)
                assert readable or writable
                with contextlib.suppress(BlockingIOError):
                    if writable:
                        unsent = unsent[client.send(unsent) :]
                    else:
                        replies = parser.feed(client.recv(1 << 18))
            assert replies == [strict_json.encode({"ok": True, "value": "x" * size})]


@pytest.mark.parametrize(("said", "reason"), [(b"", tls.CLOSED_EARLY), (b"This is no TLS.", tls.NO_TLS), (None, "")])
def test_an_outgoing_connection_reports_why_the_handshake_failed(
    issuer: Issuer, said: bytes | None, reason: str
) -> None:
    client, other = socket.socketpair()
    with client, other:
        client.settimeout(0.05 if said is None else TIMEOUT_S)
        if said is not None:
            other.sendall(said)
            other.shutdown(socket.SHUT_WR)
        with pytest.raises(TimeoutError if said is None else ConnectionAbortedError, match=reason or None):
            issuer.certificate.dial(client, "registry")
        other.settimeout(TIMEOUT_S)
        assert read_all(other)  # so it has closed its side


def test_a_machine_refuses_a_server_of_another_authority(server: Running, tmp_path: Path) -> None:
    stranger = Issuer(tmp_path, ["127.0.0.1"], Authority.new())
    with pytest.raises(ConnectionAbortedError, match="not from the authority that this cluster trusts"):
        stranger.certificate.dial(server.connect(), "registry")
    wait(lambda: is_alone(server), TIMEOUT_S)


def test_an_invalid_handshake_closes_the_connection_with_at_most_an_alert(server: Running) -> None:
    for nonsense in (b"\x16\x03\x01\x00\x05hello", b"\x16\x03\x01\xff\xff" + b"x" * 70_000, b"\x16" * 1000):
        with server.connect() as client:
            client.sendall(nonsense)
            with contextlib.suppress(OSError):  # a reset, if it came before all of this was sent
                client.shutdown(socket.SHUT_WR)
                received = client.recv(1 << 16)
                assert not received or received[0] == 0x15
    wait(lambda: is_alone(server), TIMEOUT_S)


def test_older_versions_of_tls_are_refused(server: Running, issuer: Issuer) -> None:
    context = ssl.create_default_context(cadata=issuer.authority.certificate)
    context.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.warns(DeprecationWarning):
        context.minimum_version = ssl.TLSVersion.TLSv1
        context.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises(ssl.SSLError, match=r"(?i)protocol.version"):
        connect(server, context)


def test_a_server_that_requires_tls_rejects_plaintext_with_a_helpful_error_in_each_protocol(
    issuer: Issuer, context: ssl.SSLContext
) -> None:
    closed = Access(issuer.certificate.accept, lambda: True)
    with running(access=closed) as server:
        for said in (frames(ECHO), strict_json.encode(ECHO) + b"\n", b"GET /kv/a HTTP/1.1\r\nHost: localhost\r\n\r\n"):
            with server.connect() as client:
                client.sendall(said)
                answer = b"".join(iter(lambda: client.recv(1 << 16), b""))
                assert b'"unauthorized"' in answer and b"--credentials" in answer and b"--cacert" in answer
        with connect(server, context) as client:
            client.sendall(frames(ECHO))
            assert read_frames(client, 1) == [ECHOED]
