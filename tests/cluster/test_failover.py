"""A leader that dies, freezes or leaves, and what its cluster makes of it: real processes on loopback.

How long each of these takes is tested on the simulated clock, in tests/test_timing.py. The
outcome of elections is, too, in test_failover_simulated.py.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable

import pytest

from ddb import strict_json, wire
from tests.support.harness import Cluster, read_reply
from tests.support.load import Load, Register
from tests.support.proving import few, size

Clusters = Callable[..., Cluster]


@pytest.mark.proof
@pytest.mark.parametrize("election", few(["bully", "raft"]))
def test_after_kill_9_of_the_leader_writes_go_on_and_none_is_lost(cluster: Clusters, election: str) -> None:
    three = cluster(3, election=election)
    with Load(three) as load, Register(three) as register:
        for _ in range(size(1, 10)):
            leader = three.wait_ready()
            leader.kill()
            load.wait_for(1, since_s=time.monotonic())
            leader.start()
        three.wait(lambda: min(register.reads.values()) > 0, what="each node has answered a read")
    three.wait_ready()
    three.wait_equal()
    load.check(three.nodes)


@pytest.mark.slow
@pytest.mark.proof
def test_a_frozen_leader_is_replaced_and_steps_down_when_it_resumes(cluster: Clusters) -> None:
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
        three.wait(lambda: min(register.reads.values()) > 0, what="each node has answered a read")
    three.wait_ready()
    three.wait_equal()
    load.check(three.nodes)


@pytest.mark.slow
@pytest.mark.proof
def test_writes_need_at_most_one_retry_when_the_leader_gets_sigterm(cluster: Clusters) -> None:
    three = cluster(3, election_timeout=3)
    with Load(three) as load, Register(three):
        for _ in range(size(1, 10)):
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


@pytest.mark.slow
def test_a_node_paused_twice_rejects_the_writes_that_timed_out_during_each_pause(cluster: Clusters) -> None:
    node = cluster(1, registry=False).nodes[0]
    for pause_s in (0.4, 0.8):
        node.stop_signal()
        with socket.create_connection((node.host, node.port), timeout=30) as connection:
            connection.sendall(wire.frame(strict_json.encode({"op": "put", "key": "k", "value": 1, "timeout": 0.1})))
            time.sleep(pause_s)
            node.cont()
            assert read_reply(connection).get("error") == "overloaded"
