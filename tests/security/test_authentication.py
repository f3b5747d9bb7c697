"""Authentication tells users apart, and serves some requests without credentials."""

from __future__ import annotations

from unittest import mock

import pytest

from ddb.cluster.advertising import Advertising
from ddb.config import NodeSettings
from ddb.protocol.grammar import LEVELS
from ddb.security.joining import CERTIFICATE
from ddb.security.tls import machine_of
from ddb.storage.disk import Disk
from ddb.tools.sim.server import ServedConnection
from tests.support.secured import Reply, Talk, add_user, always, secured
from tests.support.simulated import CALM, Simulated

ID = "12345678-1234-1234-1234-123456789abc"


def test_a_machine_with_a_certificate_sees_the_status_until_it_is_removed(secured_nodes: None) -> None:
    """A node with damaged data asks for the status before it rejoins, even if the cluster has forgotten that node."""
    one = Simulated(1)
    one.settle()

    def status_for(machine: str) -> Reply:
        with mock.patch.object(ServedConnection, "machine", machine):
            return Talk(one, one.leader, "").ask(op="status")

    assert status_for("")["error"] == "unauthorized"
    assert status_for(f"node {ID}")["cluster"] == one.node(one.leader).identity.cluster_id
    assert Talk(one, one.leader, None).ask(op="member_remove", name=ID)["ok"]
    assert status_for(f"node {ID}")["error"] == "unauthorized"


def test_a_client_that_comes_before_the_first_administrator_is_told_to_try_again(secured_nodes: None) -> None:
    """A script uses admin.ddb as soon as it has started the nodes."""
    three = Simulated(3, expect=3)
    three.settle()
    assert {Talk(three, name, "admin").greeting["error"] for name in three.cluster.nodes} == {"no_leader"}
    assert Talk(three, three.leader, None).ask(op="put", key="k", value=1)["ok"]
    assert "has no users yet" in Talk(three, three.leader, "admin").greeting["message"]


def test_a_node_with_a_certificate_warns_while_it_accepts_anonymous_remote_clients() -> None:
    one = Simulated(1)
    one.settle()
    node = one.node(one.leader)
    for is_secured in (False, True):
        for address in ("127.0.0.1", "10.0.0.1"):
            with (
                mock.patch.object(node.service.status, "_host", address),
                mock.patch.object(node.identity, "is_insecure", True),
                mock.patch.object(type(node.identity), "has_certificate", is_secured),
            ):
                warned = any("run `ddb secure`" in warning for warning in node.service.status.warnings())
            assert warned is (is_secured and address == "10.0.0.1")


@pytest.mark.parametrize("asked", [{"op": "get", "key": "a"}, {"op": "auth", "token": "bob"}], ids=["get", "auth"])
def test_the_connection_of_a_removed_user_is_unauthenticated(secured_nodes: None, asked: dict[str, str]) -> None:
    simulated = Simulated(1)
    simulated.settle()
    add_user(simulated, "bob", {"": "rw"})
    bob, local = (Talk(simulated, simulated.leader, token) for token in ("bob", None))
    served = bob._channel.far.served
    assert served.user is not None
    assert bob.ask(op="get", key="a")["ok"]
    assert local.ask(op="user_remove", name="bob")["ok"]
    assert bob.ask(**asked)["error"] == "unauthorized"
    assert served.user is None


@pytest.mark.parametrize(
    "asked", [{"op": "get", "key": "a"}, {"op": "put", "key": "a", "value": 1}], ids=["get", "put"]
)
def test_permissions_are_rechecked_on_every_repeat_of_the_same_request(secured_nodes: None, asked: Reply) -> None:
    simulated = Simulated(1)
    simulated.settle()
    add_user(simulated, "bob", {"a": "rw"})
    bob, local = (Talk(simulated, simulated.leader, token) for token in ("bob", None))
    assert bob.ask(**asked)["ok"] and bob.ask(**asked)["ok"]
    assert bob.ask(**{**asked, "key": "b"})["error"] == "forbidden"
    with mock.patch.object(ServedConnection, "is_encrypted", always(False)):
        assert bob.ask(**asked)["error"] == "unauthorized"
    assert local.ask(op="user_allow", name="bob", allow={"a": ""})["ok"]
    assert bob.ask(**asked)["error"] == "forbidden"
    assert local.ask(op="user_remove", name="bob")["ok"]
    assert bob.ask(**asked)["error"] == "unauthorized"


@pytest.mark.parametrize("is_probe", [False, True])
def test_a_peer_must_show_its_own_certificate_and_a_probe_never_becomes_a_peer(
    secured_nodes: None, is_probe: bool
) -> None:
    one = Simulated(1)
    one.settle()
    node = one.node(one.leader)
    introduction = {"op": "peer", "id": ID, "name": "n9", "address": "n9:1", "to": node.identity.id, "probe": is_probe}
    with mock.patch("ddb.cluster.admission.machine_of", machine_of):
        for machine in ("", "node other"):
            with mock.patch.object(ServedConnection, "machine", machine):
                assert Talk(one, one.leader, "").ask(**introduction)["error"] == "unauthorized"
    if is_probe:
        assert Talk(one, one.leader, "").ask(**introduction, levels=list(LEVELS), log_end=[])["ok"]
        assert ID not in node.cluster.peers.introduced()


@pytest.mark.parametrize("id", [ID, f"{ID}+12345678"], ids=["same id", "new id"])
@pytest.mark.parametrize("witness", ["its log", "the registry", "nobody"])
def test_a_peer_is_admitted_only_if_its_machine_is_known_not_to_have_been_removed(
    secured_nodes: None, witness: str, id: str
) -> None:
    two = Simulated(2, expect=2, timing=CALM)
    two.settle()
    (name,) = two.followers
    if witness == "its log":
        assert Talk(two, two.leader, None).ask(op="member_remove", name=ID)["ok"]
        two.settle()
    else:  # the node may have missed the removal, and is only half of the voters
        two.registry.service._bootstrap.change(removed=(machine_of(ID),) if witness == "the registry" else ())
        for down in [two.leader] + ["registry"] * (witness == "nobody"):
            two.cluster.kill(down, False, 1e9)
        two.run(5.0)
    introduction = {
        "id": id,
        "name": "n9",
        "address": "n9:1",
        "to": two.node(name).identity.id,
        "levels": list(LEVELS),
        "log_end": [],
    }
    with (
        mock.patch("ddb.cluster.admission.machine_of", machine_of),
        mock.patch.object(ServedConnection, "machine", machine_of(ID)),
    ):
        error = Talk(two, name, "").ask(op="peer", **introduction)["error"]
    assert error == ("forbidden" if witness == "its log" else "shutting_down")


@pytest.mark.parametrize("id", [ID, f"{ID}+12345678"], ids=["same id", "new id"])
def test_removing_a_machine_closes_its_open_peer_connection(secured_nodes: None, id: str) -> None:
    one = Simulated(1)
    one.settle()
    peer, to = Talk(one, one.leader, ""), one.node(one.leader).identity.id
    assert peer.ask(op="peer", id=id, name="n9", address="n9:1", to=to, levels=list(LEVELS), log_end=[], welcome=True)[
        "ok"
    ]
    assert Talk(one, one.leader, None).ask(op="member_remove", name=ID)["ok"]
    one.wait(lambda: peer.is_over, within_s=1)
    assert peer.received[-1]["error"] == "forbidden"


def test_secure_ends_anonymous_access_but_only_once_there_is_an_administrator() -> None:
    one = Simulated(1)
    one.settle()
    one.node(one.leader).identity.is_insecure = True
    with secured(), mock.patch.object(one.node(one.leader).service, "_has_certificate", True):
        anonymous = Talk(one, one.leader, "")
        add_user(one, "bob", {"": "rw"})
        assert "no administrator" in anonymous.ask(op="secure")["message"]
        add_user(one, "admin", {"": "admin"})
        assert anonymous.ask(op="get", key="a")["ok"] and anonymous.ask(op="secure")["ok"]
        assert anonymous.ask(op="get", key="a")["error"] == "unauthorized"


@pytest.mark.parametrize(("join", "has_file"), [("CODE", False), (None, True), (None, False)])
def test_a_node_with_a_join_code_or_a_certificate_never_starts_open(tmp_path, join, has_file) -> None:
    if has_file:
        (tmp_path / CERTIFICATE).touch()
    system = mock.Mock(disk=Disk())
    advertising = Advertising(NodeSettings(tmp_path, join=join), mock.Mock(path=tmp_path), system)
    assert advertising.needs_certificate is bool(join or has_file)
