"""How a cluster forms, serves and changes its members: real processes on loopback.

All that depends on a timer is in test_membership_simulated.py.
"""

from __future__ import annotations

import json
import socket
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

from tests.support import hostile_data
from tests.support.harness import Cluster, NodeServer, RegistryServer, exchange, hold_port
from tests.support.load import Load, rows
from tests.support.proving import few

Clusters = Callable[..., Cluster]


@pytest.fixture(scope="module")
def three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """One cluster for the tests that break nothing."""
    with Cluster(tmp_path_factory.mktemp("three"), 3, election_timeout=3) as running:
        yield running


def one_cluster(nodes: Cluster) -> None:
    """All running nodes are in the same cluster, under the same leader, who alone leads."""
    statuses = nodes.statuses()
    assert len(statuses) == len(nodes.running)
    assert len({s["cluster"] for s in statuses.values()}) == 1, statuses
    assert len({(s["leader"] or {}).get("name") for s in statuses.values()}) == 1, statuses
    assert [s["role"] for s in statuses.values()].count("leader") == 1, statuses


# Formation


@pytest.mark.parametrize(("count", "election"), few([(3, "raft"), (5, "bully")]))
def test_nodes_given_nothing_but_the_registry_form_one_cluster(cluster: Clusters, count: int, election: str) -> None:
    some = cluster(count, start=False, election=election, expect=None)
    assert some.registry is not None
    some.registry.start()
    for node in some.nodes:
        node.spawn()
    for node in some.nodes:
        node.wait_listening()
    some.wait_ready()
    one_cluster(some)
    assert {s["election"] for s in some.statuses().values()} == {election}


def test_a_node_without_a_registry_is_a_complete_database(cluster: Clusters) -> None:
    alone = cluster(1, registry=False)
    client = alone.client()
    values = [*hostile_data.STRINGS, *hostile_data.SCALARS, hostile_data.DEEP]
    revs = [client.put(f"k{i:02d}", value).rev for i, value in enumerate(values)]
    for _ in range(2):  # from the log, and then from a checkpoint
        alone.nodes[0].restart()
        assert [(item.value, item.rev) for item in client.scan()] == list(zip(values, revs, strict=True))
        assert alone.nodes[0].status()["role"] == "leader"
        assert alone.nodes[0].ask(op="snapshot")["ok"]


@pytest.mark.slow
def test_a_node_serves_and_exits_cleanly_while_sqlite3_has_its_snapshot_open(cluster: Clusters) -> None:
    (node,) = cluster(1, registry=False).nodes
    assert node.ask(op="put", key="k", value=1)["ok"]
    with closing(sqlite3.connect(node.directory / "state.db", isolation_level=None)) as other:
        other.execute("BEGIN IMMEDIATE")
        refused = node.ask(op="snapshot")
        assert refused["error"] == "read_only" and "locked by another program" in refused["message"]
        assert node.ask(op="put", key="k", value=2)["ok"]
        other.execute("ROLLBACK")
        other.execute("BEGIN")
        other.execute("SELECT count(*) FROM kv").fetchone()
        assert node.ask(op="snapshot")["ok"]
        assert node.term() == 0


@pytest.mark.slow
def test_a_database_of_one_node_becomes_a_cluster_with_all_its_data(cluster: Clusters) -> None:
    three = cluster(1, registry=False)
    first = three.nodes[0]
    rev = first.ask(op="put", key="k", value="from when it was alone")["rev"]
    id = first.status()["cluster"]
    first.kill()
    three.registry = first.registry = RegistryServer("registry", three.directory / "registry")
    three.registry.start()
    first.start()
    three.wait(lambda: three.registry.ask(op="nodes")["cluster"] == id, what="the registry has learnt the cluster")  # type: ignore[union-attr]
    for _ in range(2):
        three.new_node().start()
    three.wait_ready(voters=3)
    one_cluster(three)
    for node in three.nodes:
        got = node.ask(op="get", key="k")
        assert (got["value"], got["rev"]) == ("from when it was alone", rev)
    first.kill()
    assert three.leader().ask(op="put", key="k", value="without the first")["ok"]


@pytest.mark.slow
def test_nodes_listening_on_all_interfaces_are_reached_at_their_advertised_addresses(cluster: Clusters) -> None:
    three = cluster(3, start=False, hosts=["0.0.0.0"] * 3, insecure=True)
    for node in three.nodes:  # the port must be known to be advertised
        node.address = f"0.0.0.0:{hold_port(node, '0.0.0.0')}"
        node.flags += ["--advertise", f"127.0.0.1:{node.port}"]
    three.start()
    one_cluster(three)
    assert {m["address"] for m in three.leader().status()["members"]} == {f"127.0.0.1:{n.port}" for n in three.nodes}
    three.leader().kill()
    assert three.leader().ask(op="put", key="k", value=1)["ok"]


@pytest.mark.slow
@pytest.mark.skipif(not socket.has_ipv6, reason="this Python has no IPv6")
def test_nodes_form_a_cluster_over_ipv6(cluster: Clusters) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError as error:
        pytest.skip(f"there is no IPv6 loopback here: {error}")
    three = cluster(3, hosts=["::1"] * 3)
    one_cluster(three)
    assert three.leader().ask(op="put", key="k", value=1)["ok"]
    assert all(m["address"].startswith("[::1]:") for m in three.leader().status()["members"])


# Where requests run


def test_any_node_takes_any_request(three: Cluster) -> None:
    leader = three.leader()
    for n, node in enumerate(three.nodes):
        put = node.ask(op="put", key=f"k{n}", value=n)
        assert put["ok"] and put.get("leader") == (None if node is leader else leader.address)
        for other in three.nodes:  # at once, at every node: that's what linearizable means
            got = other.ask(op="get", key=f"k{n}")
            assert (got["value"], got["rev"]) == (n, put["rev"]), (node, other, got)
            assert got.get("leader") == (None if other is leader else leader.address)
            assert other.ask(op="count", prefix="k")["count"] == n + 1
    assert leader.ask(op="put", key="k", value=1, forward=False)["ok"]
    follower = three.followers()[0]
    refused = follower.ask(op="put", key="k", value=2, forward=False)
    assert (refused["error"], refused["leader"]) == ("not_leader", leader.address)
    assert follower.ask(op="get", key="k")["value"] == 1


def test_status_and_members_report_the_actual_cluster_state(three: Cluster) -> None:
    leader = three.leader()
    three.wait_equal()
    for node in three.nodes:
        status = node.status()
        assert (status["node"], status["address"]) == (node.name, node.address)
        assert status["role"] == ("leader" if node is leader else "follower")
        assert status["leader"] == {"name": leader.name, "address": leader.address}
        assert {(m["name"], m["address"], m["role"]) for m in status["members"]} == {
            (n.name, n.address, "voter") for n in three.nodes
        }
        log = status["log"]
        assert log["first"] == 1 and log["last"] >= log["commit"] >= log["applied"] > 0
        members = node.ask(op="members")["members"]  # a follower asks the leader
        assert all(m["alive"] and m["last_heard"] >= 0 and m["match"] > 0 for m in members), members


def member(asked: NodeServer, name: str) -> dict[str, object]:
    """The member called `name` as `asked` shows it. Raises LookupError."""
    return next(iter([m for m in asked.ask(op="members")["members"] if m["name"] == name] or {}[name]))


def voters(asked: NodeServer) -> set[str]:
    """The names of the voters, as `asked` knows them."""
    return {m["name"] for m in asked.status()["members"] if m["role"] == "voter"}


# Members that are removed


@pytest.mark.slow
def test_a_removed_leader_exits_and_cannot_rejoin_with_its_old_data(cluster: Clusters) -> None:
    three = cluster(3)
    removed, others = three.leader(), three.followers()
    with Load(three, nodes=others) as load:
        reply = others[0].ask(op="member_remove", name=removed.name)
        assert reply["ok"] and reply["rev"] > 0, reply
        assert_one_sentence(removed, "was removed from its cluster")
        load.wait_for(10, since_s=time.monotonic())
    rest = three.wait_ready(voters=2)
    assert removed.name not in voters(rest)
    removed.spawn()  # the same data directory, the same id: refused again
    assert_one_sentence(removed, "was removed from its cluster")
    assert voters(rest) == {n.name for n in three.running}
    removed.wipe()
    removed.start()  # a new member under the old name
    three.wait_ready()
    three.wait_equal()
    load.check(three.nodes)


def assert_one_sentence(node: NodeServer, words: str) -> None:
    """The node has ended with exit code 3 and one line that holds `words`, without a traceback."""
    assert node.wait_ended() == 3, node.log
    assert "Traceback" not in node.log, node.log
    assert len([line for line in node.log.splitlines() if words in line]) == 1, node.log


# Members that come back otherwise


@pytest.mark.slow
def test_a_node_that_returns_on_another_port_is_found_again(cluster: Clusters) -> None:
    three = cluster(3)
    moved = three.followers()[0]
    before = moved.address
    moved.kill()
    moved.address = f"{moved.host}:0"
    moved.start()
    assert moved.address != before
    three.wait(lambda: member(three.leader(), moved.name)["address"] == moved.address, what="the new address is known")
    three.wait_ready()
    assert moved.ask(op="put", key="k", value=1)["ok"]
    three.wait_equal()


@pytest.mark.slow
def test_the_cluster_recovers_when_all_nodes_change_address_simultaneously(cluster: Clusters) -> None:
    three = cluster(3)
    three.client().put("k", 1)
    for node in three.nodes:
        node.kill()
        node.address = f"{node.host}:0"
    three.start_nodes()
    leader = three.wait_ready()
    assert leader.ask(op="get", key="k")["value"] == 1
    three.wait(
        lambda: {m["address"] for m in leader.status()["members"]} == {n.address for n in three.nodes},
        what="the configuration has the new addresses",
    )


@pytest.mark.slow
def test_nodes_of_different_clusters_refuse_to_merge(three: Cluster, cluster: Clusters) -> None:
    ours, theirs = three, cluster(1, registry=False)
    stranger = theirs.nodes[0]
    their_id = stranger.status()["cluster"]
    assert stranger.ask(op="put", key="k", value="in use")["ok"]
    stranger.kill()
    stranger.registry = ours.registry  # somebody has given it the wrong one
    stranger.start()
    ours.wait(lambda: "not this node's registry" in stranger.log, what="the stranger says why it can't register")
    assert "Traceback" not in stranger.log
    assert stranger.status()["cluster"] == their_id
    assert stranger.ask(op="put", key="k", value="theirs")["ok"], "its own cluster, of one, goes on"
    assert "not this node's registry" in stranger.status()["warnings"][0]
    assert voters(ours.leader()) == {"n1", "n2", "n3"}
    our_id = ours.leader().status()["cluster"]
    introduction = {"op": "peer", "to": ours.nodes[0].status()["id"], "id": "x", "name": "x", "cluster": their_id}
    with socket.create_connection(("127.0.0.1", ours.nodes[0].port), timeout=30) as connection:
        assert exchange(connection, {**introduction, "address": "127.0.0.1:1"})["error"] == "wrong_cluster"
    assert our_id != their_id


def test_the_same_log_gives_the_same_rows_on_every_node(three: Cluster) -> None:
    client = three.client()
    client.delete_prefix("k")
    client.put("a", 1)
    client.incr("a", 41)
    client.batch([{"op": "put", "key": f"b{n}", "value": n} for n in range(50)])
    client.txn({"key": "a", "value": 42}, [{"op": "delete", "key": "b7"}, {"op": "put", "key": "c", "value": "Ø\n"}])
    client.put("a", "no", if_={"key": "a", "rev": 1})
    three.wait_equal()
    first, *others = (json.dumps(rows(node), sort_keys=True) for node in three.nodes)
    assert set(others) == {first}
    assert len(json.loads(first)) == 51
