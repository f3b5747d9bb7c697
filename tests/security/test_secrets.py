"""A secret goes only to the server that it is meant for, and only its owner can read it from a file."""

from __future__ import annotations

import os
import socket
import ssl
from contextlib import closing, nullcontext
from unittest import mock

import pytest

from ddb import strict_json
from ddb.cluster.renewal import Renewal
from ddb.discovery.founder_grant import GrantFile
from ddb.errors import StartupError
from ddb.net.access import Access
from ddb.registry import Registry
from ddb.security.certificates import Authority, Key
from ddb.security.credentials import ADMIN, Credentials
from ddb.security.joining import REGISTRY, Issuer, ask, is_exposed, own_certificate
from ddb.security.tls import Certificate, machine_of
from tests.support.serving import Echo, running

ID = "01234567-89ab-cdef-0123-456789abcdef"


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    return Issuer(tmp_path_factory.mktemp("ours"), ["127.0.0.1"], Authority.new())


@pytest.fixture(scope="module")
def impostors(issuer, tmp_path_factory):
    """The certificates of a member of our cluster, and of another cluster's registry."""
    key = Key.new()
    path = tmp_path_factory.mktemp("member") / "certificate.pem"
    issued = issuer.authority.issue(machine_of("member"), key.public, ["127.0.0.1"])
    path.write_text(key.pem + issued + issuer.authority.certificate)
    other = Issuer(tmp_path_factory.mktemp("theirs"), ["127.0.0.1"], Authority.new())
    return {"member": Certificate(path), "other registry": other.certificate}


@pytest.mark.parametrize(
    ("impostor", "shown", "error"),
    [
        ("member", "{ours}", "belongs to node member, not the registry"),
        ("other registry", "{theirs}", "not the registry that issued this join code"),
        ("other registry", "{ours}", "not from the authority"),
        ("other registry", "{ours}{theirs}", "Could not get a certificate|not the registry"),
    ],
)
def test_a_join_code_is_never_sent_to_an_impostor(issuer, impostors, tmp_path, impostor, shown, error):
    authority = shown.format(ours=issuer.authority.certificate, theirs=impostors["other registry"].authority)
    service, received = Echo(), []

    def answer(request, responder):
        received.append(request["op"])
        responder.reply(strict_json.encode({"ok": True, "authority": authority, "certificate": ""}))

    service.other = answer
    with (
        mock.patch("ddb.security.joining.PATIENCE_S", 0.0),
        running(service, access=Access(impostors[impostor].accept)) as server,
        pytest.raises(StartupError, match=error),
    ):
        own_certificate(tmp_path, server.server.address, issuer.invite(), ID, ["127.0.0.1"])
    assert received == ["authority"]


def test_a_machine_does_not_trust_a_server_of_another_authority_with_the_right_name(issuer, impostors):
    with (
        running(access=Access(impostors["other registry"].accept)) as server,
        server.connect() as sock,
        pytest.raises(OSError, match="not from the authority"),
    ):
        impostors["member"].dial(sock, REGISTRY)


def test_a_member_does_not_ask_another_member_to_renew_its_certificate(impostors):
    member = impostors["member"]
    identity = mock.Mock(certificate=member, host="10.0.0.9")
    with mock.patch("ddb.cluster.renewal.inquire") as inquire:
        Renewal(identity, *(mock.Mock() for _ in range(3))).tick(0.0)
    _, _, encrypt, *_ = inquire.call_args.args
    with (
        running(access=Access(member.accept)) as server,
        server.connect() as sock,
        pytest.raises(OSError, match="belongs to node member, not registry"),
    ):
        encrypt(sock)


def test_a_client_trusts_only_its_own_authority_and_the_host_that_it_asked_for(issuer, impostors):
    context = Credentials(["127.0.0.1:1"], issuer.authority.certificate, "token").context()
    for certificate, host in [(impostors["other registry"], "127.0.0.1"), (issuer.certificate, "db.example")]:
        with (
            running(access=Access(certificate.accept)) as server,
            server.connect() as sock,
            pytest.raises(ssl.SSLCertVerificationError),
        ):
            context.wrap_socket(sock, server_hostname=host)


def test_a_certificate_of_another_authority_names_no_machine(issuer, impostors):
    service, machines = Echo(), []

    def answer(request, responder):
        machines.append(responder.connection.machine)
        responder.reply(b'{"ok":true}')

    service.other = answer
    forged = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    forged.check_hostname, forged.verify_mode = False, ssl.CERT_NONE
    forged.load_cert_chain(impostors["other registry"].path)
    with running(service, access=Access(issuer.certificate.accept)) as server:
        for context in (forged, impostors["member"].client):
            with pytest.raises(OSError) if context is forged else nullcontext():
                ask(server.server.address, context, {"op": "who"})
    assert machines == [machine_of("member")]


@pytest.fixture
def permissive_umask():
    before = os.umask(0)
    yield
    os.umask(before)


def test_the_files_of_a_registry_and_a_joined_node_are_private(tmp_path, permissive_umask):
    (tmp_path / "node").mkdir()
    with closing(GrantFile(tmp_path / "registry")) as file:
        registry = Registry(file)
        registry.security.instructions.listens_on("127.0.0.1", 8080, ())
        issuer = registry.security.begin(["127.0.0.1"])
        with running(registry, access=Access(issuer.certificate.accept)) as server:
            certificate = own_certificate(tmp_path / "node", server.server.address, issuer.invite(), ID, ["db.example"])
    assert certificate.covers("db.example") and not certificate.covers("other.example") and not certificate.covers("")
    credentials = Credentials.load(tmp_path / "registry" / ADMIN)
    credentials.save(tmp_path / "copy.ddb")
    secret = [*tmp_path.rglob("*.pem"), *tmp_path.rglob("*.ddb"), tmp_path / "registry/codes.json"]
    assert len(secret) == 6 and {path.stat().st_mode & 0o777 for path in secret} == {0o600}
    assert credentials.token not in repr(credentials) + file.path.read_text()
    with pytest.raises(FileExistsError):  # somebody else may own that file
        credentials.save(tmp_path / "copy.ddb")


def test_a_name_is_exposed_if_any_of_its_addresses_is():
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in ("127.0.0.1", "10.0.0.1")]
    with mock.patch("socket.getaddrinfo", return_value=found):
        assert is_exposed("db.example")
