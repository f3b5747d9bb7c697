"""A server asks every client for a certificate, except a browser."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
from contextlib import closing, suppress

import pytest

from ddb import strict_json
from ddb.net.access import Access
from ddb.protocol.host_port import format_address
from ddb.security.certificates import Authority
from ddb.security.joining import Issuer
from tests.support.browser import Browser, needs_chromium
from tests.support.harness import Cluster
from tests.support.serving import TIMEOUT_S, Echo, running

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ["certutil", "curl", "openssl"])), reason="certutil, curl or openssl is missing"
)

# Options of `openssl s_client`. With -serverinfo, it sends an empty extension of that type.
CHROMIUM = ["-alpn", "h2,http/1.1", "-serverinfo", str(0x3A3A)]
FIREFOX = ["-alpn", "h2,http/1.1", "-serverinfo", "34"]
CERTIFICATE_REQUEST = 13  # the type of that handshake message


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path, ["127.0.0.1"], Authority.new())


@pytest.fixture
def server(issuer):
    """A server that tells each client which machine it takes that client for."""

    def answer(request, responder):
        responder.reply(strict_json.encode({"ok": True, "machine": responder.connection.machine}))
        responder.connection.finish()

    service = Echo()
    service.other = answer
    with running(service, access=Access(issuer.certificate.accept)) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("secured"), 1, secure=True) as cluster:
        yield cluster


def run(*command, input=""):
    done = subprocess.run(list(map(str, command)), input=input, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


def visit(server, issuer, *options):
    """Connect with the registry's certificate. Returns the reply, and what `openssl` says about the handshake."""
    address = format_address(*server.server.address)
    command = ["openssl", "s_client", "-ign_eof", "-connect", address, "-cert", issuer.certificate.path, *options]
    output = run(*command, input='{"op":"who"}\n')
    return json.loads(next(line for line in output.splitlines() if line.startswith("{"))), output


@pytest.mark.parametrize("version", ["-tls1_2", "-tls1_3"])
@pytest.mark.parametrize(
    ("options", "machine"),
    [([], "registry"), (CHROMIUM[:2], "registry"), (CHROMIUM[2:], "registry"), (CHROMIUM, ""), (FIREFOX, "")],
)
def test_a_client_that_poses_as_a_browser_is_no_machine(server, issuer, version, options, machine):
    assert visit(server, issuer, version, *options)[0]["machine"] == machine


@pytest.mark.parametrize("tickets", [[], ["-no_ticket"]])
@pytest.mark.parametrize(("first", "second", "machine"), [([], CHROMIUM, ""), (CHROMIUM, [], "registry")])
def test_browsers_and_machines_do_not_share_tls_sessions(server, issuer, tmp_path, tickets, first, second, machine):
    visit(server, issuer, "-tls1_2", *tickets, *first, "-sess_out", tmp_path / "session")
    reply, output = visit(server, issuer, "-tls1_2", *tickets, *second, "-sess_in", tmp_path / "session")
    assert reply["machine"] == machine and "\nReused," not in output


def test_a_browser_gets_the_renewed_certificate(server, issuer, tmp_path_factory):
    renewed = Issuer(tmp_path_factory.mktemp("renewed"), ["127.0.0.1"], Authority.new()).certificate
    shutil.copy(renewed.path, issuer.certificate.path)
    issuer.certificate.reload()
    reply, output = visit(server, issuer, *CHROMIUM)
    assert reply["machine"] == "" and output.split("-----")[2] in renewed.pem


@pytest.mark.parametrize(("last_extension", "is_asked"), [(0x3A3A, False), (0x3A3B, True)])
def test_a_long_hello_may_arrive_in_pieces(issuer, last_extension, is_asked):
    """Post-quantum key shares make a browser's ClientHello longer than a TCP segment."""

    def sized(length_bytes, data):
        return len(data).to_bytes(length_bytes) + data

    extensions = {
        21: bytes(2000),  # padding
        10: sized(2, b"\x00\x17"),  # the curve P-256
        13: sized(2, b"\x04\x03"),  # signatures with ECDSA and SHA-256
        16: sized(2, sized(1, b"h2")),
        last_extension: b"",
    }
    # The client offers only TLS 1.2, in which the server's handshake messages are not encrypted.
    hello = b"\3\3" + bytes(32) + sized(1, bytes(32)) + sized(2, b"\xc0\x2b") + sized(1, b"\0")
    hello += sized(2, b"".join(kind.to_bytes(2) + sized(2, data) for kind, data in extensions.items()))
    client, accepted = socket.socketpair()
    with client, issuer.certificate.accept(accepted) as encrypted:
        for byte in b"\x16\3\1" + sized(2, b"\1" + sized(3, hello)):
            client.send(bytes([byte]))
            with suppress(BlockingIOError):
                encrypted.recv()
        answer = client.recv(1 << 16, socket.MSG_DONTWAIT)
    messages = []
    while answer:
        messages.append(answer[5])
        answer = answer[5 + int.from_bytes(answer[3:5]) :]
    assert len(messages) >= 4 and (CERTIFICATE_REQUEST in messages) is is_asked


@pytest.mark.slow
def test_curl_may_still_use_the_certificate_of_a_node(cluster):
    node = cluster.nodes[0]
    curl = ["curl", "-sS", "--noproxy", "*", "--cacert", cluster.registry.directory / "authority.pem"]
    curl.append(f"https://{node.address}/status")
    assert json.loads(run(*curl))["error"] == "unauthorized"
    assert json.loads(run(*curl, "--cert", node.directory / "certificate.pem"))["ok"]


@pytest.mark.slow
@needs_chromium
def test_chromium_with_a_company_certificate_signs_in_with_a_token(cluster, tmp_path, monkeypatch):
    store = tmp_path / ".pki/nssdb"
    store.mkdir(parents=True)
    (tmp_path / "noise").write_bytes(bytes(range(64)))
    certutil = ["certutil", "-d", f"sql:{store}"]
    run(*certutil, "-N", "--empty-password")
    new_key = ["-k", "ec", "-q", "nistp256", "-z", tmp_path / "noise"]
    run(*certutil, "-S", "-x", "-n", "company", "-s", "CN=employee", "-t", ",,", *new_key)
    monkeypatch.setenv("HOME", str(tmp_path))
    with Browser(tmp_path) as browser:
        with closing(browser.open(f"https://{cluster.registry.address}/")) as page:
            page.wait_text("#nodes", "n1 at")
        page = browser.open(f"https://{cluster.nodes[0].address}/")
        page.wait("document.querySelector('#sign-in').open")
        page.type("#sign-in input", (cluster.registry.directory / "admin.ddb").read_text())
        page.click("#sign-in button")
        page.wait_text("#facts", "Leader: n1")
