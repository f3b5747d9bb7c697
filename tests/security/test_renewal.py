"""Without a join code, a certificate gains only a current member's own IP address. The registry here speaks real TLS."""

from __future__ import annotations

import threading
from contextlib import closing

import pytest

from ddb.discovery.founder_grant import GrantFile
from ddb.discovery.registry_requests import RENEW_AFTER_S
from ddb.errors import StartupError
from ddb.net.access import Access
from ddb.net.limits import Limits
from ddb.net.loop import Loop
from ddb.net.server import Server
from ddb.registry import Registry
from ddb.security.certificates import Authority, Key
from ddb.security.credentials import ADMIN, Credentials
from ddb.security.joining import RENEWED_HOSTS_MAX, ask, install_renewed
from ddb.security.tls import Certificate, machine_of, unverified

ID = "01234567-89ab-cdef-0123-456789abcdef"
SOURCE = "127.0.0.1"
STARTED_AT = 1000.0
HOSTS = ["db.example", "bücher.example", "10.0.0.1", "fd00::1"]


class Secured:
    def __init__(self, file, server):
        self.now_s = STARTED_AT
        self.directory = file.path.parent
        self.address = server.address
        self.service = Registry(file, now=lambda: self.now_s)
        security = self.service.security
        security.instructions.listens_on(*server.address, ())
        self.issuer = security.begin([SOURCE])
        accept = self.issuer.certificate.accept
        server.serve(self.service, Access(accept, requires_tls=lambda: security.requires_tls, admits=security.admits))
        self.now_s += RENEW_AFTER_S

    def certify(self, id, hosts=HOSTS, authority=None):
        key = Key.new()
        path = self.directory / f"{key.public.hex()}.pem"
        issued = (authority or self.issuer.authority).issue(machine_of(id), key.public, hosts)
        path.write_text(key.pem + issued + self.issuer.authority.certificate)
        return Certificate(path)

    def member(self, id=ID, hosts=HOSTS, **fields):
        certificate = self.certify(id, hosts)
        request = {"op": "register", "id": id, "name": id, "address": f"{id}:1", "cluster": "c", **fields}
        ask(self.address, certificate.client, request)
        return certificate

    def renew(self, context, **fields):
        return ask(self.address, context, {"op": "renew", "id": ID, "ip": SOURCE, **fields})["certificate"]

    def refuses(self, context, why, **fields):
        with pytest.raises(StartupError, match=why):
            self.renew(context, **fields)


@pytest.fixture
def registry(tmp_path):
    with Loop() as loop, closing(GrantFile(tmp_path)) as file, closing(Server(loop, SOURCE, 0, Limits())) as server:
        secured = Secured(file, server)
        thread = threading.Thread(target=loop.run)
        thread.start()
        yield secured
        loop.post(loop.stop)
        thread.join()


def test_renewal_adds_only_the_source_ip_of_the_member_to_its_certificate(registry):
    own = registry.member()
    assert not own.covers(SOURCE)
    install_renewed(own, registry.renew(own.client, hosts=["bank.example"], key=Key.new().public.hex()))
    for certificate in (own, Certificate(own.path)):
        assert all(map(certificate.covers, [SOURCE, *HOSTS]))
        assert not certificate.covers("bank.example")
    assert own.path.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("ip", ["10.0.0.9", "localhost", "*.example"])
def test_other_addresses_and_names_are_refused(registry, ip):
    registry.refuses(registry.member().client, f"sees this node connect from {SOURCE}", ip=ip)


def test_another_key_is_refused(registry):
    registry.member()
    registry.refuses(registry.certify(ID).client, "not the key")
    registry.refuses(registry.member("other").client, "requires the certificate of")
    with pytest.raises(OSError, match=r"(?i)unknown.ca|authority|EOF|reset|pipe"):
        registry.renew(registry.certify(ID, authority=Authority.new()).client)


def test_a_token_is_refused(registry):
    registry.member()
    token = Credentials.load(registry.directory / ADMIN).token
    registry.refuses(unverified(), "requires the certificate of", token=token)


@pytest.mark.parametrize("removed", [ID, machine_of(ID)])
def test_a_removed_machine_is_refused(registry, removed):
    own = registry.member()
    registry.member("other", removed=[removed])
    registry.refuses(own.client, "was removed")
    registry.service.security.invite({"cluster_of": ID})
    registry.refuses(own.client, "current member")


def test_a_machine_that_has_not_joined_is_refused(registry):
    registry.refuses(registry.member(cluster=None).client, "current member")
    registry.refuses(registry.certify("unlisted").client, "current member", id="unlisted")


def test_renewal_is_refused_if_the_registry_may_have_missed_a_removal(registry):
    own = registry.member()
    registry.now_s = STARTED_AT
    registry.refuses(own.client, "just started")
    registry.now_s += RENEW_AFTER_S
    registry.service._bootstrap.change(open=True)
    registry.refuses(own.client, "ddb secure")
    registry.refuses(None, "current certificate")


def test_renewal_in_a_multi_node_cluster_requires_another_running_member(registry):
    own = registry.member()
    other = registry.member("other")
    assert registry.renew(own.client)
    ask(registry.address, other.client, {"op": "unregister", "id": "other"})
    registry.refuses(own.client, "Another member must be running")


def test_a_certificate_does_not_grow_forever(registry):
    own = registry.member(hosts=[f"10.0.1.{number}" for number in range(RENEWED_HOSTS_MAX)])
    registry.refuses(own.client, "already has 200")


def test_a_file_that_the_operator_replaced_is_kept(registry):
    own = registry.member()
    own.path.write_text("another certificate")
    with pytest.raises(StartupError, match="has changed"):
        install_renewed(own, registry.renew(own.client))
    assert own.path.read_text() == "another certificate"


def test_a_member_of_a_replaced_cluster_cannot_renew_its_certificate(registry):
    own = registry.member()
    registry.service._bootstrap.change(cluster="successor")
    registry.refuses(own.client, "current member")
