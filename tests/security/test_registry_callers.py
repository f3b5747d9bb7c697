"""Every operation of a secured registry, against every kind of caller."""

from __future__ import annotations

import json
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest

from ddb.discovery.founder_grant import LISTEN_S, GrantFile
from ddb.discovery.host_names import HostNames
from ddb.discovery.registry_requests import RENEW_AFTER_S
from ddb.discovery.secured_registry import CONSENT_S
from ddb.errors import DdbError
from ddb.net.addresses import Ends
from ddb.protocol.operations import REGISTRY_OPERATIONS
from ddb.registry import Registry
from ddb.security.tls import machine_of

A, B, C, GONE = (letter * 36 for letter in "abcd")


def connection(machine="", is_encrypted=True, is_local=False):
    return SimpleNamespace(
        machine=machine, is_encrypted=is_encrypted, is_local=is_local, sock=None, ends=Ends(), closed=True
    )


def of(id):
    return connection(machine_of(id))


LOCAL = connection(is_local=True)
PLAIN = connection(is_encrypted=False)


class Secured:
    """A secured registry without sockets, whose clock the test moves."""

    def __init__(self, file):
        self.now_s = 0.0
        self.registry = Registry(file, now=lambda: self.now_s)
        self.registry.security.instructions.listens_on("127.0.0.1", 8080, ())
        self.issuer = self.registry.security.begin(["127.0.0.1"])
        self.now_s = max(RENEW_AFTER_S, LISTEN_S)

    def ask(self, caller, op, **fields):
        replies = []
        responder = mock.Mock(connection=caller, reply=lambda body: replies.append(json.loads(body)))
        try:
            self.registry.request({"op": op, **fields}, responder)
        except DdbError as error:
            return {"error": error.code, "message": error.message}
        return replies[0] if replies else {}

    def register(self, id, caller=None, **fields):
        own = {"id": id, "name": id[:1], "address": f"{id[:1]}:1", "cluster": "ours", "secured": True}
        return self.ask(caller or of(id), "register", **own | fields)

    def wait(self, seconds):
        self.now_s += seconds
        self.registry.tick()


@pytest.fixture
def file(tmp_path):
    with closing(GrantFile(tmp_path)) as one:
        yield one


@pytest.fixture
def secured(file):
    """A registry whose cluster has the members A and B, and has removed GONE."""
    one = Secured(file)
    assert one.register(A, removed=[machine_of(GONE)])["ok"] and one.register(B)["ok"]
    return one


PUBLIC = {"nodes", "status", "ping", "ready", "metrics", "help", "authority", "join"}
OF_A_NODE = {"register", "resolve", "unregister", "bootstrap"}
CALLERS = {  # the caller, the node that its requests are about, and what it may do
    "no certificate": (connection(), A, PUBLIC),
    "another machine": (of(B), A, PUBLIC),
    "the node's machine": (of(A), A, PUBLIC | OF_A_NODE),
    "a removed machine": (of(GONE), GONE, PUBLIC | {"unregister"}),
    "a removed machine with a new id": (of(GONE), f"{GONE}+12345678", PUBLIC | {"unregister"}),
    "Unix socket": (LOCAL, A, PUBLIC | OF_A_NODE | {"invite"}),
}


def test_each_caller_can_use_only_the_operations_meant_for_it(secured):
    """`renew` needs a real certificate, so it is refused here. test_renewal.py tests the rest of it."""
    fields = {"name": "n", "address": "a:1", "cluster": "ours", "host": "a", "ip": "10.0.0.1"}
    with mock.patch.object(HostNames, "resolve"):
        for name, (caller, id, allowed) in CALLERS.items():
            for op, operation in REGISTRY_OPERATIONS.items():
                known = {field: fields[field] for field in operation.fields if field in fields}
                reply = secured.ask(caller, op, id=id, **known)
                assert (reply.get("error") in ("unauthorized", "forbidden")) is (op not in allowed), (name, op, reply)


def test_only_machines_that_were_not_removed_count_as_authenticated(secured):
    security = secured.registry.security
    assert security.requires_tls
    assert [security.admits(machine) for machine in (machine_of(A), "", machine_of(GONE))] == [True, False, False]


def test_a_machine_cannot_push_another_off_the_list_by_claiming_its_address(secured):
    assert secured.register(B, address="a:1")["ok"] and A in secured.registry.nodes


def test_only_a_member_of_the_cluster_can_report_a_removal(secured):
    secured.register(C, cluster=None, removed=[machine_of(A)])
    secured.register(C, cluster="other", removed=[machine_of(A)])
    assert secured.register(A)["ok"]
    assert secured.register(B, removed=[machine_of(A)])["ok"]
    assert secured.register(A)["error"] == secured.register(GONE)["error"] == "forbidden"


def test_while_a_cluster_is_being_secured_nobody_can_report_a_removal(file):
    Registry(file)._bootstrap.change(cluster="ours", seen=True)
    secured = Secured(file)
    assert secured.register(B, PLAIN, secured=False, removed=[machine_of(A)])["ok"]
    assert not secured.registry.security.requires_tls
    assert secured.ask(PLAIN, "invite")["error"] == "forbidden"
    assert secured.register(A)["ok"] and secured.registry.security.requires_tls


def test_another_cluster_takes_over_only_with_the_operators_recent_consent_for_that_node(secured):
    def takes_over(id):
        return "ok" in secured.register(id, cluster="other", former="ours")

    secured.wait(5), secured.wait(100)  # the members have expired, and were forgotten
    assert not takes_over(C)
    assert secured.ask(LOCAL, "invite", cluster_of=C)["ok"]
    assert not takes_over(B) and not takes_over(GONE)
    secured.wait(CONSENT_S)
    assert not takes_over(C)
    assert secured.ask(LOCAL, "invite", cluster_of=C)["ok"]
    assert takes_over(C) and secured.registry.cluster == "other"
    assert "ok" not in secured.register(C, cluster="third", former="other"), "the consent is used up"
    assert secured.register(GONE, cluster="other")["error"] == "forbidden"


def test_a_registry_that_lost_its_record_serves_no_cluster_without_consent(secured, file):
    file.path.unlink()
    lost = Secured(file)
    assert lost.register(GONE)["error"] == "wrong_cluster"
    assert not lost.ask(of(GONE), "bootstrap", id=GONE, cluster="new")["granted"]
    assert lost.ask(LOCAL, "invite", cluster_of=A)["ok"] and lost.register(A)["ok"]


def test_only_the_founder_gets_the_hash_of_the_administrators_token(file):
    secured = Secured(file)
    assert "admin" in secured.ask(of(A), "bootstrap", id=A, cluster="ours")
    assert "admin" not in secured.ask(of(B), "bootstrap", id=B, cluster="other")


def test_the_public_status_does_not_describe_a_clusters_data(secured):
    holds = {"members": 3, "keys": 4711, "rev": 9}
    assert "4,711 keys" in secured.register(C, cluster="other", holds=holds)["message"]
    warning = secured.ask(connection(), "status")["warning"]
    assert "second cluster" in warning and "4,711" not in warning
