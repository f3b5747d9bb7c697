"""Names that stand for several addresses: a server listens on all, and a connection tries all."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from ddb.errors import StartupError
from ddb.net.addresses import dial, listen_at
from tests.support.harness import hold_port
from tests.support.loopback import needs_loopback_range
from tests.support.names.sitecustomize import resolver

ELSEWHERE = "198.51.100.7"  # an address reserved for documentation; nothing is sent there
NAMES = {
    "two.example": ["127.0.0.21", "127.0.0.22", "127.0.0.21"],
    "both.example": ["::1", "127.0.0.21"],
    "partly.example": [ELSEWHERE, "127.0.0.21"],
    "other.example": [ELSEWHERE],
}

pytestmark = needs_loopback_range
needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="there is no IPv6 here")


@pytest.fixture
def stack(monkeypatch: pytest.MonkeyPatch) -> Iterator[ExitStack]:
    monkeypatch.setattr(socket, "getaddrinfo", resolver(NAMES))
    with ExitStack() as stack:
        yield stack


def listen(stack: ExitStack, host: str, port: int = 0) -> list[tuple[str, int]]:
    return [stack.enter_context(listener).getsockname()[:2] for listener in listen_at(host, port)]


@pytest.mark.parametrize("name", ["two.example", pytest.param("both.example", marks=needs_ipv6)])
def test_a_server_listens_on_every_address_of_its_name(stack: ExitStack, name: str) -> None:
    found = listen(stack, name)
    assert found == [(address, found[0][1]) for address in NAMES[name][:2]]


def test_a_server_reports_addresses_that_are_loopback_only_or_cannot_be_bound(
    stack: ExitStack, caplog: pytest.LogCaptureFixture
) -> None:
    for host in ("127.0.0.21", "localhost"):
        listen(stack, host)
    assert not caplog.text
    listen(stack, "partly.example")
    assert f"also resolves to {ELSEWHERE}, which this machine can't bind to" in caplog.text
    listen(stack, "two.example")  # Debian maps the machine's own name to a loopback address like this
    assert "two.example resolves to 127.0.0.21, 127.0.0.22, so other machines can't reach this server" in caplog.text
    for name, cause in (("other.example", "Cannot assign|Can't assign"), ("no.example", "Name or service not known")):
        with pytest.raises(StartupError, match=f"({cause}).* belongs to this machine"):
            listen(stack, name)


def test_a_port_that_is_taken_at_one_address_is_refused(stack: ExitStack) -> None:
    port = hold_port(stack, "0.0.0.0")
    listen(stack, "127.0.0.22", port)
    with pytest.raises(StartupError, match=r"in use\. Stop the program"):
        listen(stack, "two.example", port)
    assert listen(stack, "127.0.0.21", port), "the first address is free again"


@needs_ipv6
def test_a_connection_tries_every_address_regardless_of_the_source_address_family(stack: ExitStack) -> None:
    for address, source in (("::1", "127.0.0.23"), ("127.0.0.21", "::1")):
        port = hold_port(stack, "::")
        listen(stack, address, port)
        with dial(("both.example", port), 30, source, None) as connection:
            assert connection.getpeername()[0] == address


def test_a_failed_handshake_falls_back_to_the_next_address_and_the_error_lists_every_failure(stack: ExitStack) -> None:
    def encrypt(sock: socket.socket) -> socket.socket:
        if sock.getpeername()[0] == "127.0.0.21":
            raise ConnectionAbortedError("another one answers")
        return sock

    port = hold_port(stack, "0.0.0.0")
    listen(stack, "127.0.0.21", port)
    with pytest.raises(OSError) as caught:
        dial(("two.example", port), 30, None, encrypt)
    assert str(caught.value) == "127.0.0.21: another one answers; 127.0.0.22: Connection refused"
    listen(stack, "127.0.0.22", port)
    with dial(("two.example", port), 30, None, encrypt) as connection:
        assert connection.getpeername()[0] == "127.0.0.22"
