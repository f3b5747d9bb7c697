"""Every operation of a secured registry, against every kind of caller."""

from __future__ import annotations

import json
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import pytest

from ddb import registry as registry_module
from ddb.discovery import registry_process
from ddb.discovery.founder_grant import LISTEN_S, GrantFile
from ddb.discovery.host_names import HostNames
from ddb.discovery.registry_requests import RENEW_AFTER_S
from ddb.discovery.secured_registry import CONSENT_S
from ddb.errors import DdbError, ReadOnly
from ddb.net.addresses import Ends
from ddb.net.loop import Loop
from ddb.net.server import Server
from ddb.protocol.operations import REGISTRY_OPERATIONS
from ddb.registry import Registry
from ddb.security.credentials import ADMIN, Credentials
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


def test_an_open_registry_believes_no_report_of_a_removal(file):
    """It would still refuse those machines after it was secured."""
    registry = Registry(file)
    request = {"op": "register", "id": A, "name": "a", "address": "a:1", "cluster": "ours", "removed": [B]}
    registry.request(request, mock.Mock(connection=PLAIN))
    assert file.load().removed == ()


def test_a_removal_survives_a_restart_of_the_registry(secured, file):
    assert Secured(file).register(GONE)["error"] == "forbidden"


def test_a_removal_takes_effect_even_if_it_cannot_be_saved(secured, file):
    with mock.patch.object(file, "save", side_effect=ReadOnly("The disk is full.")):
        assert secured.register(A, removed=[machine_of(B)])["ok"]
        assert secured.register(B)["error"] == "forbidden"


def test_a_member_learns_of_removals_from_the_registry(secured):
    assert secured.register(B)["removed"] == [machine_of(GONE)]


def test_the_administrators_file_lists_only_members_that_were_not_removed(secured, file):
    secured.register(C, cluster=None)
    secured.register(C, cluster="other")
    assert Credentials.load(file.path.with_name(ADMIN)).members.keys() == {A, B}
    secured.register(A, removed=[machine_of(B)])
    assert Credentials.load(file.path.with_name(ADMIN)).members.keys() == {A}


def test_a_clone_can_neither_replace_nor_unregister_the_original(file):
    secured = Secured(file)
    original, clone = of(A), of(A)
    original.closed = clone.closed = False
    for error in ("identity_in_use", "outdated"):
        assert secured.register(A, original)["ok"]
        assert secured.register(A, clone, address="clone:1")["error"] == error
        secured.wait(0.1)
        secured.ask(clone, "unregister", id=A)
        assert secured.registry.nodes[A].address == "a:1"
    original.closed = True
    assert secured.register(A, clone, address="clone:1")["error"] == "outdated"


@pytest.mark.parametrize(
    ("caller", "is_secured", "gives_way"), [(of(B), True, True), (of(B), False, False), (PLAIN, True, False)]
)
def test_an_unused_cluster_gives_way_only_to_a_secured_one_that_shows_a_certificate(
    file, caller, is_secured, gives_way
):
    secured = Secured(file)
    unused = {"holds": {"members": 1, "unused": True}}
    assert secured.register(A, **unused)["ok"]
    secured.register(B, caller, cluster="other", secured=is_secured, holds={"members": 3})
    secured.register(A, **unused)
    assert secured.registry.cluster == ("other" if gives_way else "ours")


@pytest.mark.parametrize("fenced", [None, True])
def test_a_new_registry_refuses_a_restored_node_whose_old_cluster_may_still_work(file, fenced):
    secured = Secured(file)
    holds = {"members": 1, "restored": True, "fenced": fenced}
    assert secured.register(A, holds=holds)["error"] == "wrong_cluster"
    assert secured.register(A, holds={**holds, "fenced": False})["ok"]


def test_consent_does_not_replace_a_cluster_whose_majority_is_running(secured):
    secured.wait(100)
    holds = {"members": 3, "voters": 3}
    assert secured.register(A, holds=holds)["ok"] and secured.register(B, holds={**holds, "voters": 5})["ok"]
    assert secured.ask(LOCAL, "invite", cluster_of=C)["ok"]
    assert secured.register(C, cluster="other")["error"] == "wrong_cluster"
    assert secured.ask(of(B), "unregister", id=B)["ok"]
    assert secured.register(C, cluster="other")["ok"]


def test_an_open_registry_needs_consent_to_replace_a_running_minority(file):
    now_s = 0.0
    registry = Registry(file, now=lambda: now_s)
    now_s = 100.0
    fields = {"op": "register", "name": "n", "holds": {"members": 3, "voters": 3}}
    registry.request({**fields, "id": A, "address": "a:1", "cluster": "ours"}, mock.Mock(connection=PLAIN))
    with pytest.raises(DdbError, match="To switch it to"):
        restored = {**fields, "id": C, "address": "c:1", "cluster": "other", "holds": {"restored": True}}
        registry.request(restored, mock.Mock(connection=PLAIN))


def test_another_cluster_takes_over_only_with_the_operators_recent_consent_for_that_node(secured):
    def takes_over(id):
        return "ok" in secured.register(id, cluster="other", holds={"restored": True})

    secured.wait(5), secured.wait(100)  # the members have expired, and were forgotten
    assert not takes_over(C)
    assert secured.ask(LOCAL, "invite", cluster_of=C)["ok"]
    assert not takes_over(B) and not takes_over(GONE)
    secured.wait(CONSENT_S)
    assert not takes_over(C)
    assert secured.ask(LOCAL, "invite", cluster_of=C)["ok"]
    assert takes_over(C) and secured.registry.cluster == "other"
    assert "ok" not in secured.register(C, cluster="third"), "the consent is used up"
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


@pytest.mark.parametrize(
    ("before", "is_exposed", "options", "outcome"),
    [
        ("empty", False, [], "open"),
        ("empty", False, ["--secure"], "secured"),
        ("empty", True, [], "secured"),
        ("empty", True, ["--insecure"], "open"),
        ("open", True, [], "exits"),
        ("secured", False, ["--insecure"], "secured"),
    ],
)
def test_a_registry_is_open_to_the_network_only_on_request(tmp_path, monkeypatch, before, is_exposed, options, outcome):
    with closing(GrantFile(tmp_path)) as file:
        if before == "secured":
            Secured(file)
        elif before == "open":
            Registry(file)._bootstrap.change(cluster="ours", seen=True)
    for name in ("logs", "end_on_signals", "raise_descriptor_limit", "own_code", "systemd"):  # they change the process
        monkeypatch.setattr(registry_process, name, mock.Mock())
    monkeypatch.setattr(registry_process, "is_exposed", lambda host: is_exposed)
    monkeypatch.setattr(Loop, "run", mock.Mock())
    monkeypatch.setattr(Server, "serve", serve := mock.Mock())
    exit_code = registry_module.main(["--port", "0", "--data-dir", str(tmp_path), *options])
    assert (exit_code != 0) is (outcome == "exits") is not serve.called
    if serve.called:
        _, access = serve.call_args.args
        assert (
            access.requires_tls() is (access.encrypt is not None) is access.admits("node a") is (outcome == "secured")
        )
