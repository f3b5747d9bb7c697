"""Both clients on other people's networks: addresses that lead to another cluster or nowhere, and names."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ddb
from ddb import errors
from ddb.client.transport.servers import FIRST_CONTACT
from ddb.client.transport.timeouts import READ_ATTEMPT_S
from ddb.protocol.host_port import parse_address
from tests.support.either_client import Program
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster, hold_port
from tests.support.timeouts import HANG_S

VALUE = ['"\\', 10**30, "😀"]


def is_told(do: Program, cause: str, call: Callable[..., object]) -> None:
    """`call` reaches nobody, and says the `cause`. On a slow machine, it needs more time to find that."""
    for timeout_s in (0.025, 0.1, 0.4, 1.6, 6.4, 25.6):
        with pytest.raises(errors.Unreachable) as caught:
            do(call("k", timeout_s=timeout_s))
        if cause in caught.value.message:
            return
    raise caught.value


def node_of(cluster: str, *members: FakeServer, leader: FakeServer | None = None) -> Callable[[Any], dict[str, Any]]:
    """How a node of `cluster` answers, or its registry. Each value is the cluster's id."""
    listed = [{"address": member.address} for member in members]
    reply = {"ok": True, "cluster": cluster, "members": listed, "nodes": listed, "rev": 1}
    item = {"found": True, "key": "k", "value": cluster, "version": 1, "created": 1}
    return lambda request: {**reply, **item, "leader": leader and leader.address}


# Another cluster


@pytest.fixture(scope="module")
def far(alone: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster whose node calls itself by the address at which `alone` answers here."""
    cluster = Cluster(tmp_path_factory.mktemp("far"), 1, registry=False, advertise=alone.addresses)
    with cluster:
        yield cluster


@pytest.mark.usefixtures("patient")
def test_a_client_stays_in_the_cluster_that_it_was_given(do: Program, far: Cluster, client: ddb.Client) -> None:
    db, before = do.connect(far.addresses), client.status()["log"]["last"]
    do(db.delete_prefix("", all_keys=True))
    watches = [do(db.watch("k")) for _ in range(3)]
    assert client.servers[0] in db.servers
    do(db.put("k", VALUE))
    assert do(db.lock("l", 600).acquire())
    assert [do(watch.wait(HANG_S)).value for watch in watches] == [VALUE] * 3
    assert far.client(discover=False).count() == 2 and client.status()["log"]["last"] == before


@pytest.mark.parametrize("stranger", [node_of("near"), lambda request: failure("unauthorized")])
def test_a_foreign_node_at_a_discovered_address_gets_only_status_requests(do: Program, stranger: Any) -> None:
    with FakeServer(stranger) as near, FakeServer(node_of("far", near, leader=near)) as given:
        db = do.connect(given.address)
        assert [do(db.get("k", None)) for _ in range(3)] == ["far"] * 3
        given.close()
        with pytest.raises(errors.DdbError):
            do(db.put("k", 1, timeout_s=0.1))
        assert set(near.ops) <= {"status"}


def test_a_write_addressed_to_a_discovered_node_of_another_cluster_is_not_sent(do: Program) -> None:
    with FakeServer(node_of("near")) as near, FakeServer(node_of("far", near)) as given:
        db = do.connect(given.address)
        do(db.get("k"))
        assert db.servers == (given.address, near.address)
        with pytest.raises(errors.Unreachable):
            do(db.call({"op": "put", "key": "k", "value": 1}, at=near.address, timeout_s=0.2))
        assert set(near.ops) <= {"status"}


def test_a_registry_entry_that_points_to_another_cluster_is_rejected_and_reported(do: Program) -> None:
    with FakeServer(node_of("near")) as near, FakeServer(node_of("far", near)) as registry:
        db = do.connect(registry=registry.address, discover=False)
        for call in (db.delete, db.watch):
            is_told(do, "a node of another cluster answers there", call)
        assert set(near.ops) == {"status"}


@pytest.mark.usefixtures("patient")
def test_each_new_connection_to_a_learnt_address_is_checked(do: Program) -> None:
    with FakeServer(node_of("ours")) as learnt, FakeServer(node_of("ours", learnt, leader=learnt)) as given:
        db = do.connect(given.address)
        while "get" not in learnt.ops:
            do(db.get("k"))
        learnt.answer = node_of("another")
        learnt.hang_up()
        assert [do(db.get("k", None)) for _ in range(3)] == ["ours"] * 3


@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.usefixtures("patient")
def test_after_a_restore_the_client_adopts_the_new_cluster_id_from_its_seed_address(do: Program, leads: bool) -> None:
    with FakeServer() as learnt, FakeServer() as given:
        db = do.connect(given.address)
        for cluster in ("old", "restored"):
            for server in (given, learnt):
                server.answer = node_of(cluster, given, learnt, leader=given if leads else learnt)
                server.hang_up()
            assert [do(db.get("k", None)) for _ in range(2)] == [cluster] * 2
        given.close()
        assert do(db.get("k", None)) == "restored"


# Addresses that lead nowhere


def test_an_unresponsive_advertised_leader_is_not_retried_on_every_call_or_watch(do: Program) -> None:
    with FakeServer() as nowhere, FakeServer(node_of("ours", nowhere, leader=nowhere)) as balancer:
        nowhere.silent = True
        db, began_at = do.connect(balancer.address), time.monotonic()
        for n in range(15):
            do(db.put("k", n))
            do(db.watch("k"))
        assert set(nowhere.ops) <= {"status"} and len(nowhere.ops) <= 1 + (time.monotonic() - began_at) / 2


# Names


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> dict[str, Callable[[], list[str]]]:
    """The system's look-up by script: for each name, a function that returns its addresses, as HOST:PORT."""
    known: dict[str, Callable[[], list[str]]] = {}
    real = socket.getaddrinfo

    def look_up(host: str, *rest: Any, **named: Any) -> Any:
        if host == "127.0.0.1":
            return real(host, *rest, **named)
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", parse_address(address)) for address in known[host]()]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr("ddb.client.transport.dns._look_ups", {})
    return known


def test_calls_time_out_during_a_slow_dns_lookup_and_succeed_once_it_finishes(do: Program, names: Any) -> None:
    gate, asked = threading.Event(), []
    with FakeServer(node_of("ours")) as server:
        names["slow.test"] = lambda: (asked.append(1), gate.wait(), [server.address])[2]
        db = do.connect(f"slow.test:{server.port}", discover=False)
        try:
            for call in (db.get, db.delete):
                is_told(do, "did not look up its name in time", call)
            is_told(do, "in time", db.watch)
            assert len(asked) <= 1
        finally:
            gate.set()
        assert do(db.get("k", None)) == "ours"


def test_an_unresolvable_hostname_is_reported_in_the_error(do: Program, names: Any) -> None:
    is_told(do, "name or service not known", do.connect("nobody.test:1").get)


@pytest.mark.parametrize("trouble", ["refuses", "is silent", "has no leader"])
def test_a_name_works_if_any_of_its_addresses_does(
    do: Program, names: Any, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.transport.timeouts.READ_ATTEMPT_S", 0.05)
    with FakeServer(lambda request: failure("no_leader")) as bad, FakeServer(node_of("ours")) as good:
        bad.silent = trouble == "is silent"
        first = f"127.0.0.1:{hold_port(bad, '127.0.0.1')}" if trouble == "refuses" else bad.address
        names["both.test"] = lambda: [first, good.address]
        assert do(do.connect("both.test:1", discover=False).get("k", None)) == "ours"


def test_a_name_whose_first_address_drops_packets_is_reached_at_its_second(
    names: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect, waits = socket.socket.connect, []

    def dropping(sock: socket.socket, address: Any) -> None:
        if address[1] == 1:
            waits.append(sock.gettimeout())
            raise TimeoutError
        connect(sock, address)

    monkeypatch.setattr(socket.socket, "connect", dropping)
    with FakeServer(node_of("ours")) as server, ddb.connect("both.test:1", discover=False, timeout_s=HANG_S) as db:
        names["both.test"] = lambda: ["127.0.0.1:1", server.address]
        assert db.get("k", None) == "ours" and waits[0] <= FIRST_CONTACT * READ_ATTEMPT_S / 2


def admin(cluster: Cluster) -> Path:
    assert cluster.registry
    return cluster.registry.directory / "admin.ddb"


@pytest.mark.slow
def test_a_hostname_mismatch_in_the_registry_certificate_is_reported_in_the_error(
    do: Program, names: Any, secured: Cluster
) -> None:
    assert secured.registry
    names["other.test"] = lambda: [secured.registry.address]
    db = do.connect(registry="other.test:1", credentials=admin(secured))
    for call in (db.get, db.watch):
        is_told(
            do,
            "its certificate is for other names or addresses; to add one, restart the server with --allow-host",
            call,
        )


@pytest.mark.slow
def test_a_name_whose_first_address_fails_at_tls_is_reached_at_its_second(
    do: Program, names: Any, secured: Cluster, alone: Cluster
) -> None:
    names["localhost"] = lambda: [alone.addresses, secured.addresses]
    db = do.connect("localhost:1", credentials=admin(secured), discover=False)
    do(db.put("k", [VALUE] * 10_000))
    assert do(db.get("k", None)) == [VALUE] * 10_000


def test_a_refused_connection_is_reported_in_the_error(do: Program) -> None:
    is_told(do, "(connection refused)", do.connect(f"127.0.0.1:{hold_port(do, '127.0.0.1')}").get)
