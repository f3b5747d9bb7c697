"""A leader that dies, freezes or leaves, and what its cluster makes of it: real processes on loopback.

How long each of these takes is tested on the simulated clock, in tests/test_timing.py.
"""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

import pytest

from ddb import wire
from tests.support.harness import Cluster, NodeServer, exchange, read_reply
from tests.support.load import Load, Register
from tests.support.proving import few, size
from tests.support.relay import Network

Clusters = Callable[..., Cluster]


@pytest.mark.proof
@pytest.mark.parametrize("election", few(["bully", "raft"]))
def test_after_kill_9_of_the_leader_writes_go_on_and_none_is_lost(cluster: Clusters, election: str) -> None:
    three = cluster(3, election=election)
    with Load(three) as load, Register(three) as register:
        for _ in range(size(2, 10)):
            leader = three.wait_ready()
            leader.kill()
            load.wait_for(1, since_s=time.monotonic())
            leader.start()
    three.wait_ready()
    three.wait_equal()
    load.check(three.nodes)
    assert min(register.reads.values()) > 0


@pytest.mark.proof
def test_a_frozen_leader_is_replaced_and_steps_down_when_it_goes_on(cluster: Clusters) -> None:
    three = cluster(3)
    with Load(three, writers=6, stays=True) as load, Register(three) as register:
        for _ in range(size(1, 5)):
            leader = three.wait_ready()
            term = leader.status()["term"]
            leader.stop_signal()
            load.wait_for(1, since_s=time.monotonic())
            three.wait(lambda old=leader: (three.find_leader() or old) is not old, what="another leader")
            leader.cont()
            # Whatever had queued up at the old leader is answered now: the register's readers hold it to the truth.
            three.wait(lambda old=leader, before=term: old.status()["term"] > before, what="it follows the new term")
    three.wait_ready()
    three.wait_equal()
    load.check(three.nodes)
    assert min(register.reads.values()) > 0


def test_two_nodes_that_were_started_by_mistake_keep_their_votes_until_they_are_removed(cluster: Clusters) -> None:
    one = cluster(1)
    mistakes = [one.new_node(), one.new_node()]
    for node in mistakes:
        node.start()
    one.wait_ready(voters=3)
    for node in mistakes:
        node.ask_to_leave()
    for node in mistakes:
        assert node.wait_ended() == 0, node.log
    first = one.nodes[0]
    assert [member["role"] for member in first.status()["members"]] == ["voter"] * 3
    assert not first.ask(op="put", key="on one disk", value=1, timeout=0.2)["ok"]
    mistakes[0].start()
    for node in reversed(mistakes):
        one.wait(lambda node=node: first.ask(6.0, op="member_remove", name=node.name)["ok"], 20.0)
    assert mistakes[0].wait_ended() == 3
    one.client(0).put("still", "writable")


@pytest.mark.proof
def test_sigterm_of_the_leader_fails_no_request_that_is_retried_once(cluster: Clusters) -> None:
    three = cluster(3)
    with Load(three) as load, Register(three):
        for _ in range(size(2, 10)):
            leader = three.wait_ready()
            load.wait_for(20, since_s=time.monotonic())
            assert leader.term() == 0, leader.log
            load.wait_for(20, since_s=time.monotonic())
            leader.start()
    three.wait_ready()
    three.wait_equal()
    load.check(three.nodes)
    assert not [w for w in load.writes if w.unknown]
    assert [w for w in load.writes if w.tries > 2 and w.rev] == []


def test_a_leader_cut_off_from_the_rest_answers_neither_a_write_nor_a_linearizable_read(cluster: Clusters) -> None:
    three = cluster(3, start=False, hosts=["127.0.0.11", "127.0.0.12", "127.0.0.13"])
    with Network(three) as network:
        three.start()
        old = three.leader()
        others = three.followers()
        assert old.ask(op="put", key="k", value="before")["ok"]
        network.cut(old)
        late = [in_background(old, 6.0, op=op, key="k", value="lost?", timeout=5) for op in ("put", "get")]
        new = three.wait(lambda: next((n for n in others if n.role() == "leader"), None), what="another leader")
        assert new.ask(op="put", key="k", value="after")["ok"]
        # The old one knows no better yet, or has just found out; either way it must not answer from what it has.
        for request in ({"op": "put", "key": "k", "value": "wrong"}, {"op": "get", "key": "k"}):
            reply = old.ask(**request, timeout=0.5)
            assert reply["error"] in ("no_leader", "timeout"), reply
        stale = old.ask(op="get", key="k", read="stale")
        assert stale["value"] == "before" and stale["lag"] > 0
        assert new.ask(op="get", key="k")["value"] == "after"
        network.heal()
        three.wait(lambda: old.role() == "follower", what="the old leader follows")
        written, read = (reply.result() for reply in late)
        assert read.get("value") != "before", (
            "a read that waited through the cut missed what was acknowledged meanwhile"
        )
        final = {node.ask(op="get", key="k")["value"] for node in three.nodes}
        assert final == {"lost?"} if written.get("ok") else final in ({"after"}, {"lost?"})
        three.wait_ready()


def in_background(node: NodeServer, timeout_s: float, **request: object) -> Future[dict[str, object]]:
    """The reply of `node` to `request`, when it comes."""
    future: Future[dict[str, object]] = Future()

    def run() -> None:
        try:
            future.set_result(node.ask(timeout_s, **request))
        except OSError as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def test_on_equal_logs_the_highest_living_name_wins_after_the_leaders_death(cluster: Clusters) -> None:
    five = cluster(5)
    for _ in range(2):
        leader = five.wait_ready()
        five.wait_equal()
        leader.kill()
        highest = max(five.running, key=lambda node: node.name)
        assert five.leader() is highest
        leader.start()


def test_a_node_that_returns_with_an_older_log_and_the_highest_name_neither_wins_nor_blocks(cluster: Clusters) -> None:
    three = cluster(3)
    client = three.client()
    returning = three.node("n3")
    returning.kill()
    for n in range(20):
        client.put(f"k{n}", n)
    leader = three.leader()
    # It comes back in the very moment of an election, behind everybody.
    term = leader.status()["term"]
    leader.kill()
    returning.start()
    new = three.leader()
    assert new is not returning and new is not leader, repr(new)
    assert client.put("after", 1).rev > 0
    leader.start()
    assert three.wait_ready().status()["term"] - term <= 5
    assert returning.ask(op="count")["count"] == 21


@pytest.mark.parametrize("wiped", few([True, False]))
def test_without_its_registry_a_cluster_reads_writes_and_fails_over(cluster: Clusters, wiped: bool) -> None:
    three = cluster(3)
    client = three.client()
    client.put("before", 1)
    id = three.nodes[0].status()["cluster"]
    assert three.registry is not None
    if wiped:
        three.registry.wipe()
    else:
        three.registry.kill()
    three.leader().kill()
    client.put("during", 2)
    assert [client.get(key).value for key in ("before", "during")] == [1, 2]  # type: ignore[union-attr]
    for node in three.nodes:
        if not node.alive:
            node.start()
    three.wait_ready()
    three.registry.start()
    # A node without a cluster comes at the same time: it must not be granted one of its own.
    newcomer = three.new_node()
    newcomer.start()

    def listed() -> bool:
        reply = three.registry.ask(op="nodes")  # type: ignore[union-attr]
        return reply["cluster"] == id and {n["name"] for n in reply["nodes"]} == {"n1", "n2", "n3", "n4"}

    three.wait(listed, what="all nodes are in the registry")
    three.wait_ready()
    assert {s["cluster"] for s in three.statuses().values()} == {id}
    assert newcomer.ask(op="get", key="during")["value"] == 2


@pytest.mark.proof
@pytest.mark.parametrize("election", few(["bully", "raft"]))
def test_a_transfer_under_load_loses_nothing(cluster: Clusters, election: str) -> None:
    three = cluster(3, election=election)
    with Load(three) as load, Register(three):
        for _ in range(size(2, 10)):
            target = three.followers()[0]
            reply = three.leader().ask(op="transfer", to=target.name)
            assert (reply["name"], reply["leader"]) == (target.name, target.address)
            load.wait_for(10, since_s=time.monotonic())
            assert three.leader() is target
    three.wait_equal()
    load.check(three.nodes)
    assert [w for w in load.writes if w.unknown] == []


def test_a_node_that_stands_still_twice_does_no_write_that_waited_too_long(cluster: Clusters) -> None:
    node = cluster(1).nodes[0]
    for pause_s in (0.4, 0.8):
        node.stop_signal()
        with socket.create_connection((node.host, node.port), timeout=10) as connection:
            connection.sendall(wire.frame(wire.encode({"op": "put", "key": "k", "value": 1, "timeout": 0.1})))
            time.sleep(pause_s)
            node.cont()
            assert read_reply(connection).get("error") == "overloaded"


def test_a_node_that_wakes_up_does_no_old_write_and_says_how_old_its_data_are(cluster: Clusters) -> None:
    three = cluster(3)
    sleeper = three.leader()
    with socket.create_connection((sleeper.host, sleeper.port), timeout=10) as connection:
        assert exchange(connection, {"op": "put", "key": "k", "value": "first"})["ok"]
        sleeper.stop_signal()
        requests = [
            {"op": "get", "key": "k", "read": "stale"},
            {"op": "put", "key": "k", "value": "old", "timeout": 0.5},
        ]
        connection.sendall(b"".join(wire.frame(wire.encode(request)) for request in requests))
        awake = [node for node in three.nodes if node is not sleeper]
        three.wait(lambda: awake[0].ask(op="put", key="k", value="new")["ok"], what="another node leads")
        sleeper.cont()
        replies = connection.makefile("rb")
        stale, late = [wire.decode(replies.read(int(replies.readline()) + 1)) for _ in requests]
    assert stale["lag"] > 0.5
    assert late["error"] in ("overloaded", "no_leader")
    assert awake[0].ask(op="get", key="k")["value"] == "new"
