"""The simulated network fails as TCP does, and tells those whom TCP would tell.

test_contract.py compares it with real sockets.
"""

from __future__ import annotations

import random

import pytest

from ddb import wire
from ddb.net.connection import PEER_TIMEOUT_S
from ddb.protocol import codec
from ddb.protocol.messages import (
    Append,
    AppendReply,
    Call,
    DiskFull,
    ElectionReply,
    ElectionRequest,
    Forward,
    ForwardReply,
    InstallSnapshot,
    Message,
    ReadReply,
    ReadRequest,
    SnapshotReply,
    SnapshotRequest,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from ddb.tools.sim.network import LATENCY_S, RETRANSMISSION_S
from tests.tools.sim.hosts import SOON_S, Hosts

RAFT: list[Message] = [
    Append("a", "b", 1, 0, 0, 0, 1, ()),
    AppendReply("a", "b", 1, True, 1, 1),
    VoteRequest("a", "b", 1, 0, 0, False),
    VoteReply("a", "b", 1, True),
    ElectionRequest("a", "b", 1, 0, 0, "a", 1),
    ElectionReply("a", "b", 1, "yield", 1),
    TimeoutNow("a", "b", 1),
    ReadRequest("a", "b", 1, 1),
    ReadReply("a", "b", 1, 1, 1, 1),
    InstallSnapshot("a", "b", 1, 1, 1, 0, 1, "", b"x"),
    SnapshotReply("a", "b", 1, 1, 1),
    SnapshotRequest("a", "b", 1),
]
OTHERS: list[Message] = [
    Forward("a", "b", 1, 1, (1,), (b'["noop"]',), ()),
    ForwardReply("a", "b", 1, (b'{"ok":true}',)),
    Call("a", "b", 1, 1, {"op": "members"}),
    DiskFull("a", "b", 1),
]
THERE = [("a", "b")]
BACK = [("b", "a")]
BOTH = THERE + BACK


@pytest.fixture
def hosts() -> Hosts:
    return Hosts()


# --- opening


def test_a_connection_opens_after_one_round_trip(hosts: Hosts) -> None:
    dialled = hosts.dial()
    hosts.wait()
    assert dialled.opened_at is not None and LATENCY_S <= dialled.opened_at <= 3 * LATENCY_S


@pytest.mark.parametrize("why", ["blocked there", "blocked back", "no power"])
def test_a_host_that_cannot_be_reached_is_dialled_until_the_timeout(hosts: Hosts, why: str) -> None:
    if why == "no power":
        hosts["b"].die(power=True)
    else:
        hosts.network.block(THERE if why == "blocked there" else BACK)
    dialled = hosts.dial(timeout_s=0.7)
    hosts.wait(2.0)
    assert (dialled.channel.reason, dialled.opened_at) == ("no answer in time", None)
    assert dialled.closed_at == pytest.approx(0.7)


def test_a_killed_program_refuses_connections_and_a_paused_one_accepts_them(hosts: Hosts) -> None:
    hosts["b"].die(power=False)
    hosts["c"].pause()
    refused, accepted = hosts.dial("a", "b"), hosts.dial("a", "c")
    hosts.wait()
    assert refused.channel.reason == "Connection refused"
    assert accepted.opened_at is not None


# --- blocked links


def test_bytes_arrive_in_order_whatever_the_links_do(hosts: Hosts) -> None:
    dialled = hosts.connect()
    sent = [b"%d" % number for number in range(300)]
    rng = random.Random(5)
    for number, payload in enumerate(sent):
        if number % 50 == 10:
            hosts.network.block(THERE)
        if number % 50 == 30:
            hosts.network.unblock(THERE)
        hosts.network.slow[("a", "b")] = rng.random() * 0.1
        dialled.send(payload)
        hosts.wait(rng.random() * 0.02)
    hosts.wait(2.0)
    assert hosts.program("b").received == sent


def test_data_on_a_blocked_link_arrives_once_all_blocks_are_removed(hosts: Hosts) -> None:
    dialled = hosts.connect()
    hosts.network.block(THERE)
    hosts.network.block(BOTH)
    dialled.send(b"1")
    hosts.network.unblock(BOTH)
    hosts.wait(1.0)
    assert hosts.program("b").received == []
    hosts.network.unblock(THERE)
    dialled.send(b"2")
    hosts.wait(RETRANSMISSION_S + SOON_S)
    assert hosts.program("b").received == [b"1", b"2"] and dialled.channel.reason == ""


@pytest.mark.parametrize("links", [BOTH, THERE, BACK])
def test_a_connection_times_out_without_an_acknowledgement(hosts: Hosts, links: list[tuple[str, str]]) -> None:
    dialled = hosts.connect()
    for _ in range(4):  # an acknowledgement in between starts the time-out again
        hosts.network.block(links)
        dialled.send(b"x")
        hosts.wait(0.9 * PEER_TIMEOUT_S)
        hosts.network.unblock(links)
        hosts.wait(RETRANSMISSION_S + SOON_S)
    assert dialled.channel.reason == "" and not hosts.faults
    hosts.network.block(links)
    began = hosts.clock.now
    dialled.send(b"y")
    hosts.wait(2 * PEER_TIMEOUT_S)
    assert dialled.channel.reason == "Connection timed out"
    assert dialled.closed_at == pytest.approx(began + PEER_TIMEOUT_S)
    assert hosts.faults == {"connection timed out": 1}


def test_a_connection_without_traffic_survives_any_partition(hosts: Hosts) -> None:
    dialled = hosts.connect()
    hosts.network.block(BOTH)
    hosts.wait(10 * PEER_TIMEOUT_S)
    hosts.network.unblock(BOTH)
    dialled.send(b"1")
    hosts.wait(1.0)
    assert hosts.program("b").received == [b"1"] and dialled.channel.reason == ""


def test_after_a_timeout_the_peer_gets_a_reset_when_it_next_sends(hosts: Hosts) -> None:
    dialled = hosts.connect()
    hosts.network.block(BOTH)
    dialled.send(b"1")
    hosts.wait(PEER_TIMEOUT_S + 1.0)
    hosts.network.unblock(BOTH)
    hosts.wait(5.0)
    program = hosts.program("b")
    assert dialled.closed_at is not None and program.ended == [] == program.received
    hosts["b"].happens(program.members[0].send, (wire.frame(b"2"),))
    hosts.wait()
    assert program.ended == ["Connection reset by peer"]


@pytest.mark.parametrize("killed", [False, True])
def test_buffered_data_is_still_delivered_after_the_sender_closes_or_is_killed(hosts: Hosts, killed: bool) -> None:
    dialled = hosts.connect()
    hosts.network.block(THERE)
    dialled.send(b"last")
    if killed:
        hosts["a"].die(power=False)
    else:
        dialled.close()
    hosts.wait(1.0)
    hosts.network.unblock(THERE)
    hosts.wait(1.0)
    assert hosts.program("b").received == [b"last"]
    assert hosts.program("b").ended == ["closed by the other side"]


def test_a_reset_affects_only_connections_opened_in_the_given_direction(hosts: Hosts) -> None:
    there, back = hosts.connect("a", "b"), hosts.connect("b", "a")
    hosts.network.reset("a", "b")
    hosts.wait()
    assert there.channel.reason == "Connection reset by peer" == hosts.program("b").members[0].reason
    assert back.channel.reason == ""


# --- dead and paused hosts


def test_a_killed_program_is_noticed_at_once_and_a_loss_of_power_only_by_a_timeout(hosts: Hosts) -> None:
    killed, off = hosts.connect("a", "b"), hosts.connect("a", "c")
    hosts["b"].die(power=False)
    hosts["c"].die(power=True)
    hosts.wait(5.0)
    assert (killed.channel.reason, off.channel.reason) == ("closed by the other side", "")
    off.send(b"1")
    hosts.wait(PEER_TIMEOUT_S + SOON_S)
    assert off.channel.reason == "Connection timed out"


def test_a_rebooted_host_resets_old_connections_when_they_carry_traffic(hosts: Hosts) -> None:
    active, silent = hosts.connect("a"), hosts.connect("c")
    hosts["b"].die(power=True)
    active.send(b"1")
    hosts.wait(2.0)
    hosts["b"].start()
    hosts.wait(RETRANSMISSION_S + SOON_S)
    assert (active.channel.reason, silent.channel.reason) == ("Connection reset by peer", "")
    silent.send(b"2")
    hosts.wait()
    assert silent.channel.reason == "Connection reset by peer"
    assert hosts.program("b").received == [] == hosts.program("b").requests


@pytest.mark.parametrize("power", [False, True])
@pytest.mark.parametrize("delay_s", [0.0, 1.0])
def test_nothing_reaches_a_dead_program_or_its_successor(hosts: Hosts, power: bool, delay_s: float) -> None:
    dialled, dead = hosts.connect(), hosts.program("b")
    hosts.network.block(BACK)  # so that the sender does not hear of the death
    dialled.send(b"under way")
    hosts["b"].die(power)
    hosts["b"].start()
    hosts.wait(delay_s)
    dialled.send(b"late", b'{"op":"x"}')
    hosts.wait(1.0)
    assert dead.received == [] == dead.ended and len(dead.requests) == 1
    assert hosts.program("b").received == [] == hosts.program("b").requests


@pytest.mark.parametrize("power", [False, True])
def test_a_dead_program_sends_nothing(hosts: Hosts, power: bool) -> None:
    dialled, dead = hosts.connect(), hosts.program("b")
    connection = dead.members[0]
    hosts["b"].happens(connection.send, (wire.frame(b"alive"),))
    dead.loop.call_later(0.5, lambda: connection.send(wire.frame(b"dead")))
    hosts["b"].die(power)
    hosts["b"].start()
    connection.send(wire.frame(b"dead"))
    connection.flush()
    hosts.wait(2.0)
    assert dialled.received == [b"alive"]


def test_power_loss_discards_unsent_kernel_buffers(hosts: Hosts) -> None:
    dialled = hosts.connect()
    hosts.network.block(THERE)
    dialled.send(b"1")
    hosts["a"].die(power=False)
    hosts["a"].start()
    hosts["a"].die(power=True)
    hosts.network.unblock(THERE)
    hosts.wait(2.0)
    assert hosts.program("b").received == [] == hosts.program("b").ended


@pytest.mark.parametrize("pause_s", [0.5, 2 * PEER_TIMEOUT_S])
def test_a_paused_host_keeps_its_connections_and_reads_later(hosts: Hosts, pause_s: float) -> None:
    dialled = hosts.connect()
    hosts["b"].pause()
    dialled.send(b"1", b"2")
    hosts.wait(pause_s)
    assert hosts.program("b").received == [] and dialled.channel.reason == ""
    hosts["b"].resume()
    hosts.wait()
    assert hosts.program("b").received == [b"1", b"2"] and not hosts.faults


# --- lost, repeated and reordered messages


def arrived(hosts: Hosts, messages: list[Message]) -> list[bytes]:
    dialled = hosts.connect()
    dialled.send(*map(codec.encode_message, messages))
    hosts.wait(1.0)
    return hosts.program("b").received


@pytest.mark.parametrize("message", RAFT, ids=lambda m: type(m).__name__)
def test_every_raft_message_can_be_lost_and_repeated(hosts: Hosts, message: Message) -> None:
    hosts.network.chances.loss = 1.0
    assert arrived(hosts, [message]) == []
    assert hosts.faults == {"message lost": 1}
    hosts.network.chances.loss, hosts.network.chances.repeat = 0.0, 1.0
    assert arrived(hosts, [message]) == 2 * [codec.encode_message(message)]


def test_reordered_messages_all_arrive(hosts: Hosts) -> None:
    hosts.network.chances.reorder = 0.5
    sent = [ReadRequest("a", "b", 1, number) for number in range(100)]
    received, expected = arrived(hosts, list(sent)), list(map(codec.encode_message, sent))
    assert received != expected and sorted(received) == sorted(expected)


def test_no_other_message_is_lost_repeated_or_reordered(hosts: Hosts) -> None:
    chances = hosts.network.chances
    chances.loss = chances.repeat = chances.reorder = 1.0
    assert arrived(hosts, OTHERS) == list(map(codec.encode_message, OTHERS))
    assert not hosts.faults


def test_no_message_overtakes_the_hello_message(hosts: Hosts) -> None:
    hosts.network.chances.repeat = hosts.network.chances.reorder = 1.0
    hosts.network.slow[("a", "b")] = 0.3
    dialled = hosts.dial()
    hosts.wait(1.0)
    dialled.send(b'{"op":"hello"}', *map(codec.encode_message, RAFT))
    hosts.wait(2.0)
    assert [request["op"] for request in hosts.program("b").requests] == ["hello"]
    assert len(hosts.program("b").received) == 2 * len(RAFT)
