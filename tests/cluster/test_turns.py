"""How long one turn of the loop takes: nothing that clients send may keep a node from its heartbeats."""

from __future__ import annotations

import itertools
import socket
import threading
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from ddb.errors import BadRequest, TooLarge
from ddb.net.client_connection import Responder
from ddb.net.connection import PEER_FRAME_BYTES_MAX
from ddb.net.limits import Limits
from ddb.protocol.codec import decode_batch, encode_batch, encode_message
from ddb.protocol.commands import prepare
from ddb.protocol.messages import ElectionRequest, Forward, ForwardReply, Role
from ddb.replica.writes import _ForwardedGroup
from ddb.state.kv import StateMachine
from ddb.strict_json import VALUES_MAX, decode, encode
from ddb.tools.sim.memory_table import MemoryTable
from ddb.tools.verify import hostile_values
from tests.support.harness import Cluster, wait
from tests.support.raft_net import led_by, take
from tests.support.replica_cluster import ReplicaCluster
from tests.support.serving import Echo, frames, read_frames, running

TURN_S = 0.1


def slowness() -> float:
    """How much slower the processor is now than one that nobody else uses, which takes 7 ms for each look."""
    looks_s = [time.thread_time()]
    for _ in range(10):
        {number & 1023: str(number).encode() for number in range(20_000)}
        looks_s.append(time.thread_time())
    return max(1.0, max(b - a for a, b in pairwise(looks_s)) / 0.007)


@pytest.mark.slow
def test_pipelined_requests_of_many_connections_do_not_hold_back_the_timers() -> None:
    served = 0

    def work(request: dict[str, Any], responder: Responder) -> None:
        nonlocal served
        served += 1
        time.sleep(0.0005)
        responder.reply(b'{"ok":true}')

    service = Echo()
    service.other = work
    with running(service) as server:
        at_turns, at_timer = [0], [0]  # how many requests had been served by then
        server.call(lambda: server.loop.on_turn.append(lambda: at_turns.append(served)))
        clients = [server.connect() for _ in range(20)]
        server.call(lambda: [client.sendall(frames(*[{"op": "work"}] * 50)) for client in clients])
        timer = server.call(lambda: server.loop.every(0.001, lambda: at_timer.append(served)))
        for client in clients:
            assert len(read_frames(client, 50)) == 50
            client.close()
        server.call(timer.cancel)
    assert max(b - a for a, b in pairwise(at_turns)) <= 100  # a slow machine serves fewer in a turn, never more
    assert any(0 < count < 1000 for count in at_timer)


def test_a_burst_of_reads_is_spread_over_several_event_loop_turns() -> None:
    cluster = ReplicaCluster()
    replica = cluster.replicas[cluster.leader()]
    looked = itertools.count()
    cluster.turn_clock = lambda: next(looked) * 0.006  # so the second look finds that the time is up
    asked = [cluster.read(replica.raft.id, "k") for _ in range(100)]
    answered = [0]
    while answered[-1] < 100:
        cluster.turn()
        answered.append(sum(one.done for one in asked))
    assert max(b - a for a, b in pairwise(answered)) <= 40
    assert all(one.body and one.body["ok"] for one in asked)


def test_log_replay_at_startup_is_spread_over_several_event_loop_turns() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    for number in range(20):
        cluster.answer(cluster.write(leader, key=f"k{number}", value="x" * 50_000))
    for name in cluster.replicas:
        cluster.start(name)
    for name, replica in cluster.replicas.items():
        for other in cluster.replicas.keys() - {name}:
            replica.connected(other)
    applied = [0]
    while applied[-1] < 20:
        cluster.turn()
        applied.append(cluster.replicas[leader].machine.applied)
    assert max(b - a for a, b in pairwise(applied)) <= 5


@pytest.mark.slow
def test_entries_that_exceed_the_time_budget_of_a_turn_are_applied_in_later_turns() -> None:
    cluster = ReplicaCluster()
    leader = cluster.leader()
    for value in [*hostile_values.STRINGS, [*hostile_values.STRINGS], 10**30, ""]:
        for key in hostile_values.KEYS:
            cluster.answer(cluster.write(leader, key=key, value=value))
    before = cluster.replicas[leader].machine
    for name in cluster.replicas:
        cluster.start(name)
    looked = itertools.count()
    cluster.turn_clock = lambda: next(looked) * 0.02  # so each batch takes too long
    for name, replica in cluster.replicas.items():
        for other in cluster.replicas.keys() - {name}:
            replica.connected(other)
    applied = [0]
    while applied[-1] < before.applied:
        cluster.turn()
        applied.append(cluster.replicas[leader].machine.applied)
    assert max(b - a for a, b in pairwise(applied)) <= 2
    assert list(cluster.replicas[leader].machine.table.rows()) == list(before.table.rows())


@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_busy_follower_reads_pending_heartbeats_before_starting_an_election(election: str) -> None:
    net = led_by("n1", 3, election)
    take(net, ElectionRequest)
    net.now += 2.0
    net.tick("n2")
    assert not take(net, ElectionRequest)


@pytest.mark.slow
@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_leader_allows_followers_extra_time_to_acknowledge_a_large_entry(election: str) -> None:
    net = led_by("n1", 3, election)
    net["n1"].propose([encode(["put", "k", "x" * (16 << 20)])], [["noop"]], 0)
    for _ in range(50):
        net.tick("n1", 0.025)
    assert net["n1"].role is Role.LEADER
    for _ in range(80):
        net.tick("n1", 0.025)
    assert net["n1"].role is Role.FOLLOWER  # that was enough


def test_a_message_of_a_million_values_is_refused_before_it_is_decoded() -> None:
    with pytest.raises(TooLarge, match="separators"):
        decode(b'{"op":"put","key":"k","value":[%b1]}' % (b"1," * VALUES_MAX))
    text = "," * (VALUES_MAX + 1)
    assert decode(encode({"value": text})) == {"value": text}


@pytest.mark.parametrize("key", ["k", 'a "quoted" \\ key', "ключ\u2028\x00"])
@pytest.mark.parametrize("value", ["x" * 100_000, 'a "\\\n' * 30_000, [10**30, {"é": [1.5, None]}] * 5000])
def test_a_large_value_is_stored_identically_whether_applied_directly_or_decoded_from_the_log(
    key: str, value: Any
) -> None:
    entry, command = prepare({"op": "put", "key": key, "value": value})
    batch = encode_batch(1, 1, 0, [entry], [command])
    tables = MemoryTable(), MemoryTable()
    StateMachine(tables[0]).apply_batch(batch)
    StateMachine(tables[1]).apply_batch(decode_batch(batch.data))
    assert tables[0].row(key) == tables[1].row(key)
    assert decode_batch(batch.data).commands == [command]  # and it was not decoded for nothing


def machine_with(rows: int, value: Any = "x") -> tuple[StateMachine, Callable[..., dict[str, Any]]]:
    """A machine whose keys are k00000, k00001, …, and what applies a request to it."""
    machine = StateMachine(MemoryTable())

    def apply(**request: Any) -> dict[str, Any]:
        entry, command = prepare(request)
        (reply,) = machine.apply_batch(encode_batch(machine.applied + 1, 1, 0, [entry], [command]))
        return decode(reply)

    for first in range(0, rows, 10_000):
        keys = range(first, min(rows, first + 10_000))
        apply(op="batch", ops=[{"op": "put", "key": f"k{number:05}", "value": value} for number in keys])
    return machine, apply


def test_a_transaction_that_examines_too_many_keys_is_rejected() -> None:
    machine, apply = machine_with(10_001)
    digest = machine.table.digest
    assert apply(op="txn", then=[{"op": "count", "prefix": "k0"}] * 2)["ok"]
    assert apply(op="txn", then=[{"op": "count"}] * 20)["ok"]  # the number of all keys is known
    for look in ({"op": "count", "prefix": "k"}, {"op": "scan", "limit": 10_000}):
        reply = apply(op="txn", then=[{"op": "put", "key": "new", "value": 1}, *[look] * 3])
        assert reply["error"] == "too_large" and "20000 keys" in reply["message"]
    for conditions, error in ((1, None), (2, "too_large")):
        reply = apply(op="txn", **{"if": [{"prefix": "k", "count": 10_001}] * conditions})
        assert reply.get("error") == error
    assert machine.table.digest == digest  # nothing was done


@pytest.mark.slow
def test_conditions_decode_each_value_once_and_limit_the_total_bytes_compared() -> None:
    _, apply = machine_with(3, [1] * 100_000)
    started = time.thread_time()
    assert apply(op="txn", **{"if": [{"key": "k00000", "value": [1]}] * 10_000})["succeeded"] is False
    assert apply(op="txn", **{"if": [{"key": "k00000", "value": [1], "op": "!="}] * 10_000})["succeeded"] is True
    assert time.thread_time() - started < 2.0  # each by itself would take a minute
    with mock.patch("ddb.state.conditions.COMPARED_BYTES_MAX", 300_000):
        unequal = [{"key": f"k0000{number}", "value": [1], "op": "!="} for number in range(3)]
        assert apply(op="txn", **{"if": unequal[:1]})["succeeded"] is True
        assert apply(op="txn", **{"if": unequal})["error"] == "too_large"


def test_a_large_range_is_deleted_in_resumable_steps() -> None:
    machine, apply = machine_with(5001)
    apply(op="put", key="other", value=1)
    first = apply(op="delete_range", prefix="k")
    assert (first["deleted"], first["next"]) == (2000, "k02000")
    assert apply(op="delete_range", start="k02000", end="k02001")["deleted"] == 1
    assert [apply(op="delete_range", prefix="k")["deleted"] for _ in range(3)] == [2000, 1000, 0]
    assert [key for key, _ in machine.table.rows()] == ["other"]


@pytest.mark.parametrize(
    "request_", [{}, {"prefix": "a", "client": 1, "seq": 1}, {"prefix": "a", "if": {"key": "a", "rev": 1}}]
)
def test_a_range_delete_requires_a_range_and_rejects_conditions_and_sessions(request_: dict[str, Any]) -> None:
    with pytest.raises(BadRequest):
        prepare({"op": "delete_range", **request_})


@pytest.mark.release
def test_expensive_requests_do_not_block_heartbeats(tmp_path: Path) -> None:
    """Requests that once deposed a leader. Each turn has 100 ms of processor time, and takes in one large message
    besides."""
    slownesses = []
    cluster = Cluster(tmp_path, 3, election_timeout=3)
    for node in cluster.nodes:
        node.module = "tests.support.timed_node"
    with cluster:
        leader, follower = cluster.leader(), cluster.followers()[0]
        terms = {status["term"] for status in cluster.statuses().values()}

        def longest_turn_s() -> float:
            slownesses.append(slowness())
            return max(status["longest_turn"] for status in cluster.statuses().values()) / max(slownesses)

        reads = frames(*[{"op": "get", "key": "k", "timeout": 30}] * 300)
        clients = [socket.create_connection((leader.host, leader.port), timeout=30) for _ in range(50)]
        for client in clients:
            threading.Thread(target=client.sendall, args=(reads,)).start()
        for client in clients:
            assert all(reply["ok"] for reply in read_frames(client, 300))
            client.close()
        assert longest_turn_s() < TURN_S, "many reads"
        for first in range(0, 30_000, 3000):
            ops = [{"op": "put", "key": f"k{number}", "value": "x"} for number in range(first, first + 3000)]
            assert leader.ask(30, op="batch", ops=ops, timeout=30)["ok"]
        assert longest_turn_s() < TURN_S, "batches"
        assert leader.ask(30, op="txn", then=[{"op": "count", "prefix": "k"}] * 100)["error"] == "too_large"
        assert leader.ask(30, op="put", key="z", value=[1] * 20_000)["ok"]
        assert leader.ask(30, op="txn", **{"if": [{"key": "z", "value": [1]}] * 1000})["succeeded"] is False
        assert longest_turn_s() < TURN_S, "transactions"
        scans = [{"op": "scan", "prefix": "k1", "limit": limit} for limit in (1500, 1000)]
        looks = {"op": "txn", "if": [{"prefix": "k1", "count": 0, "op": ">"}], "then": scans, "timeout": 30}
        with socket.create_connection((leader.host, leader.port), timeout=30) as client:
            client.sendall(frames(*[looks] * 16))
            assert all(reply["succeeded"] for reply in read_frames(client, 16))
        assert longest_turn_s() < TURN_S, "pipelined transactions that scan"
        for node in (leader, follower):
            assert node.ask(30, op="snapshot", timeout=30)["ok"]  # so the rows are in the file
        deleted = follower.ask(30, op="delete_range", prefix="k", timeout=30)
        assert deleted["deleted"] == 30_000 and deleted["more"] is False
        for node in (leader, follower):
            assert [item["key"] for item in node.ask(30, op="scan")["items"]] == ["z"]
        assert longest_turn_s() < TURN_S, "deletions, and a scan over them"
        large = {"op": "put", "key": "large", "value": "x" * 4_000_000, "timeout": 30}
        payload, looks_s = encode(large), [time.thread_time()]
        for _ in range(5):
            prepare(decode(payload))
            looks_s.append(time.thread_time())
        parsing_s = max(b - a for a, b in pairwise(looks_s))  # it varies with what else the machine does
        assert leader.ask(30, **large)["ok"]
        assert longest_turn_s() < parsing_s + TURN_S, "a large value"
        assert leader.ask(30, **{**large, "value": "x" * 16_000_000})["ok"]
        assert {status["term"] for status in cluster.statuses().values()} == terms


@pytest.mark.parametrize("election", ["bully", "raft"])
def test_a_follower_starts_no_election_while_receiving_a_long_message_from_the_leader(election: str) -> None:
    net = led_by("n1", 3, election)
    for _ in range(100):
        net["n2"].receiving("n1", net.now)
        net.tick("n2", 0.025)
    assert not take(net, ElectionRequest)


@pytest.mark.slow
@pytest.mark.parametrize("first", [[], [{"op": "hold"}]])
def test_unread_replies_use_bounded_memory_even_when_queued_behind_a_pending_request(
    first: list[dict[str, Any]],
) -> None:
    with running(limits=Limits(held_bytes_max=8 << 20)) as server:
        clients = [server.connect() for _ in range(6)]
        for client in clients:
            client.sendall(frames(*first, {"op": "large", "size": 6 << 20}))

        def held_bytes() -> tuple[int, int]:
            connections = server.server.connections
            return len(connections), sum(connection.output_bytes for connection in connections)

        wait(lambda: server.call(held_bytes)[0] < 6 and server.call(held_bytes)[1] <= 14 << 20, what="some are ended")
        for client in clients:
            client.close()


@pytest.mark.slow
def test_the_combined_replies_to_forwarded_writes_fit_in_one_frame() -> None:
    """Replies of 32 KiB escape the limit of a batch if a session repeats them, and a message forwards 4,096 writes."""
    sent: list[ForwardReply] = []
    request = Forward("b", "a", 1, 1, (0,) * 4096, (b"",) * 4096)
    group = _ForwardedGroup(mock.Mock(send=sent.append), request)
    body = encode({"ok": True, "value": "x" * (32_000)})
    for position in range(4096):
        group.take(position, body)
    (reply,) = sent
    assert len(encode_message(reply)) < PEER_FRAME_BYTES_MAX
    assert reply.replies[0] == body and decode(reply.replies[-1])["error"] == "timeout"
