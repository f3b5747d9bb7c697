"""Real connections of both clients: what is sent again if one fails, and who gets which reply."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

import ddb
from ddb import aio, errors, wire
from ddb.client.aio import client
from ddb.client.transport import aio_connections
from ddb.client.transport.aio_connections import Link
from ddb.client.transport.connections import ready
from ddb.client.transport.servers import ClusterView
from ddb.security.credentials import Credentials
from tests.support.either_client import aio_of, client_of
from tests.support.fake_server import FakeServer, failure
from tests.support.harness import Cluster, wait
from tests.support.proving import size
from tests.support.simulated_tests import Observed, simulated
from tests.support.timeouts import HANG_S, HOUR_S, bytes_take, each_request_takes


def free_address() -> str:
    """An address on which nobody listens."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def test_a_write_whose_answer_is_lost_is_never_sent_again(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: None
    with client_of(server, other) as db, pytest.raises(errors.OutcomeUnknown) as caught:
        db.put("k", "v")
    assert caught.value.definite is False
    assert (server.ops, other.ops) == (["put"], [])


def test_an_unknown_operation_is_treated_like_a_write(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: None
    with client_of(server, other) as db, pytest.raises(errors.OutcomeUnknown):
        db.call({"op": "frobnicate"})
    assert other.ops == []


def test_a_write_to_an_unresponsive_server_times_out_with_outcome_unknown(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    each_request_takes(100, server, monkeypatch)  # so its time is not over before it is sent
    server.silent = True
    with client_of(server, timeout_s=HOUR_S) as db:
        db.ping()  # so that the write is the next thing to be sent
        with pytest.raises(errors.OutcomeUnknown):
            db.put("k", "v", timeout_s=0.05)


def test_a_read_whose_answer_is_lost_is_asked_elsewhere(server: FakeServer, other: FakeServer) -> None:
    server.answer = lambda request: None
    other.answer = lambda request: {"ok": True, "count": 3, "rev": 1}
    with client_of(server, other) as db:
        assert db.count() == 3


def test_a_read_that_times_out_raises_unreachable_rather_than_outcome_unknown(server: FakeServer) -> None:
    server.answer = lambda request: failure("timeout")
    with client_of(server) as db, pytest.raises(errors.Unreachable) as caught:
        db.get("k", timeout_s=0.05)
    assert caught.value.exit_code == 5


@pytest.mark.parametrize("code", ["no_leader", "overloaded", "shutting_down"])
def test_a_definite_failure_is_retried_until_it_passes(server: FakeServer, code: str) -> None:
    server.answer = lambda request: failure(code) if len(server.requests) < 4 else {"ok": True, "rev": 9}
    with client_of(server) as db:
        assert db.put("k", "v").rev == 9
    assert server.ops == ["put"] * 4


def test_a_persistent_no_leader_error_is_raised_when_the_timeout_expires(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.answer = lambda request: failure("no_leader")
    each_request_takes(100, server, monkeypatch)
    with client_of(server, timeout_s=HOUR_S) as db, pytest.raises(errors.NoLeader) as caught:
        db.put("k", "v", timeout_s=350)
    assert caught.value.definite and caught.value.message == "The fake server says no_leader."
    assert len(server.requests) == 4


@pytest.mark.parametrize("code", ["bad_request", "too_large", "read_only", "timeout", "internal", "session_expired"])
def test_non_retryable_errors_are_raised_immediately_as_the_matching_exception(server: FakeServer, code: str) -> None:
    server.answer = lambda request: failure(code)
    with client_of(server) as db, pytest.raises(errors.BY_CODE[code]):
        db.put("k", "v")
    assert server.ops == ["put"]


def test_a_connection_closed_while_idle_is_noticed_before_a_write_is_sent(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1}
    with client_of(server) as db:
        db.put("k", 1)
        (link,) = db._connections.idle[server.address]
        server.hang_up()
        wait(lambda: not link.usable(), what="the reset arrives")
        assert db.put("k", 2).rev == 1


@pytest.mark.parametrize("surplus", [b'11\n{"ok":true}\n', b'30\n{"ok":true,"rev":99'])
def test_an_unsolicited_reply_is_not_mistaken_for_the_reply_to_the_next_request(
    server: FakeServer, surplus: bytes
) -> None:
    server.answer = lambda request: wire.frame(b'{"ok":true,"rev":1}') + surplus
    with client_of(server) as db:
        assert db.put("k", 1).rev == 1
        server.answer = lambda request: {"ok": True, "rev": 2}
        assert db.put("k", 2).rev == 2


def test_a_write_is_sent_when_another_server_can_not_be_reached(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1}
    with ddb.connect([free_address(), server.address], discover=False) as db:
        assert db.put("k", 1).rev == 1


def test_a_refused_connection_raises_a_definite_unreachable_error() -> None:
    address = free_address()
    with ddb.connect(address, unreachable_s=0) as db, pytest.raises(errors.Unreachable) as caught:
        db.put("k", 1)
    assert caught.value.definite and address in caught.value.message


def test_the_client_gives_up_after_the_unreachable_timeout_if_no_server_is_listening() -> None:
    with ddb.connect(free_address(), unreachable_s=0.05, timeout_s=HOUR_S) as db, pytest.raises(errors.Unreachable):
        db.put("k", 1)


def test_an_invalid_hostname_raises_unreachable() -> None:
    with ddb.connect(f"{'a' * 70}.example:80") as db, pytest.raises(errors.Unreachable):
        db.put("k", 1, timeout_s=0.05)


def test_connecting_to_a_non_ddb_server_reports_a_protocol_mismatch(server: FakeServer) -> None:
    server.answer = lambda request: b"220 mail.example ESMTP\r\n"
    with client_of(server, unreachable_s=0) as db, pytest.raises(errors.Unreachable, match="does not speak ddb's"):
        db.get("k")


def test_a_partially_sent_write_fails_with_a_definite_error() -> None:
    """The server never reads, so the frame's end never leaves this machine."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        with ddb.connect(address) as db, pytest.raises(errors.Unreachable) as caught:
            db.put("k", "x" * (32 << 20), timeout_s=0.3)
    assert caught.value.definite


def test_threads_may_share_a_client(server: FakeServer) -> None:
    answers: list[Any] = []

    def read(key: str) -> None:
        for _ in range(50):
            item = db.get(key)
            answers.append(item is not None and item.key == key)

    server.answer = lambda request: {
        "ok": True,
        "found": True,
        "key": request["key"],
        "value": 1,
        "rev": 1,
        "created": 1,
        "version": 1,
    }
    with client_of(server) as db:
        threads = [threading.Thread(target=read, args=(f"key{n}",)) for n in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert len(answers) == 200 and all(answers)


def test_a_blocking_client_receives_a_large_value_over_a_slow_link(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.answer = lambda request: {"ok": True, "value": "x" * 1000}
    bytes_take(HOUR_S / 100, monkeypatch)  # ten times as long as one attempt
    with client_of(server, timeout_s=100 * HOUR_S) as db:
        assert db.call({"op": "get", "key": "k"})["value"] == "x" * 1000
    assert server.ops == ["get"], "it was asked once"


def test_a_call_to_a_unix_socket_with_a_full_backlog_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    with contextlib.ExitStack() as stack:
        listener, *others = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(5))
        listener.bind("socket")
        listener.listen(0)
        for other in others:  # until nobody else can wait there
            other.setblocking(False)
            other.connect_ex("socket")
        with ddb.connect(str(tmp_path / "socket"), timeout_s=HOUR_S) as db, pytest.raises(errors.Unreachable):
            db.ping(timeout_s=0.05)


def test_connections_to_a_server_that_has_left_are_closed(server: FakeServer) -> None:
    with FakeServer() as other:
        with client_of(server) as db:
            db.ping(at=other.address)
            db._cluster.learnt = [other.address]
            db.ping(at=server.address)
            assert {*db._connections.idle} == {server.address, other.address}
            db._cluster.learnt = []
            server.hang_up()
            db.ping(at=server.address)
            assert {*db._connections.idle} == {server.address}

        async def work() -> None:
            async with aio_of(server) as db:
                await db.ping(at=other.address)
                db._cluster.learnt = [other.address]
                (link,) = db._connections.links[other.address]
                db._cluster.learnt = []
                await db.ping(at=server.address)
                assert {*db._connections.links} == {server.address} and link.retired

        asyncio.run(work())


# asyncio


def test_many_tasks_share_few_connections_and_each_gets_its_own_answer(server: FakeServer) -> None:
    server.answer = lambda r: {
        "ok": True,
        "found": True,
        "key": r["key"],
        "value": r["key"],
        "rev": 1,
        "created": 1,
        "version": 1,
    }

    async def work() -> None:
        async with aio_of(server, timeout_s=30) as db:
            items = await asyncio.gather(*(db.get(f"k{n}") for n in range(500)))
        assert [item.value for item in items if item is not None] == [f"k{n}" for n in range(500)]

    asyncio.run(work())
    assert len(server._connections) <= 8


def test_a_lease_is_kept_alive_and_ended_while_many_calls_wait(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio_connections, "UNDER_WAY_MAX", 1)
    server.answer = lambda request: {"ok": True, "ttl": 9} if "lease" in request else None

    async def work() -> None:
        async with aio_of(server) as db:
            waiting = [asyncio.create_task(db.get("k")) for _ in range(2)]
            await asyncio.sleep(0)
            await db.lease_keepalive(5)
            await db.lease_revoke(5)
            assert not any(task.done() for task in waiting)
            for task in waiting:
                task.cancel()

    asyncio.run(work())


def test_a_cancelled_task_disturbs_no_other_on_its_connection(server: FakeServer) -> None:
    gate = threading.Event()

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        gate.wait(10)
        return {"ok": True, "rev": request["value"]}

    server.answer = answer

    async def work() -> list[int]:
        async with aio_of(server, timeout_s=30) as db:
            tasks = [asyncio.create_task(db.put("k", n)) for n in range(40)]
            while len(server.requests) < 8:
                await asyncio.sleep(0.01)
            for task in tasks[::2]:
                task.cancel()
            await asyncio.sleep(0)
            gate.set()
            done = await asyncio.gather(*tasks, return_exceptions=True)
        assert all(isinstance(one, asyncio.CancelledError) for one in done[::2])
        return [one.rev for one in done[1::2] if not isinstance(one, BaseException)]

    assert asyncio.run(work()) == list(range(1, 40, 2))


@simulated()
async def test_cancelling_a_call_and_its_pending_connection_does_not_hang(sim: Observed) -> None:
    sim.kill("n1", power=True)
    db = sim.connect()
    call = asyncio.create_task(db.get("k"))
    await asyncio.sleep(0.1)
    (link,) = db._connections.links[sim.address("n1")]
    for task in (link.opening, call):  # as asyncio.run does when the program ends
        task.cancel()
    with sim.takes(0, 0.001), pytest.raises(asyncio.CancelledError):
        await call


def test_a_name_whose_first_address_is_dead_is_reached_at_its_second(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ddb.client.transport.timeouts.READ_ATTEMPT_S", 0.1)
    addresses = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", port)) for port in (1, server.port)]
    connect = asyncio.SelectorEventLoop.sock_connect

    async def work() -> None:
        async with client.connect("both:1", discover=False, timeout_s=HANG_S) as db:
            await db.ping()

    async def connected(loop: Any, sock: socket.socket, address: Any) -> None:
        await (asyncio.sleep(60) if address[1] == 1 else connect(loop, sock, address))

    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: addresses)
    monkeypatch.setattr(asyncio.SelectorEventLoop, "sock_connect", connected)
    asyncio.run(work())


@simulated()
async def test_a_timed_out_write_raises_outcome_unknown_and_its_late_reply_is_discarded(sim: Observed) -> None:
    db = sim.connect()
    await db.put("k", 1)
    sim.line().hold(0.55, "down")
    with sim.takes(0.5, 0.51), pytest.raises(errors.OutcomeUnknown):
        await db.put("k", 2, timeout_s=0.5)
    sim.delays_s["put"] = 0.1
    assert (await db.put("k", 3)).version == 3


def test_a_partially_sent_async_write_fails_with_a_definite_error() -> None:
    async def work() -> errors.DdbError:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            async with client.connect(f"127.0.0.1:{listener.getsockname()[1]}") as db:
                with pytest.raises(errors.Unreachable) as caught:
                    await db.put("k", "x" * (32 << 20), timeout_s=0.3)
                return caught.value

    assert asyncio.run(work()).definite


@pytest.mark.parametrize("secured", [False, True])
def test_a_buffered_request_counts_as_possibly_sent_only_with_tls(secured: bool) -> None:
    async def work() -> Any:
        link = Link(ClusterView([]), "a:1")
        link._transport = mock.Mock()
        link._transport.get_write_buffer_size.return_value = 100  # after encryption, if there is any
        link._transport.get_extra_info = {"sslcontext": object()}.get if secured else {}.get
        return await link.request(b"{}", 0.0, time.monotonic())

    assert asyncio.run(work()).sent == secured


def test_invalid_credentials_raise_bad_request_on_every_call() -> None:
    async def work() -> None:
        async with client.connect("h:1", credentials=Credentials(("h:1",), "no certificate", "token")) as db:
            for _ in range(2):
                with pytest.raises(errors.BadRequest, match="no certificate"):
                    await db.get("k")

    asyncio.run(work())


@simulated()
async def test_a_connection_is_dropped_if_a_cancelled_call_never_gets_a_reply(sim: Observed) -> None:
    db = sim.connect()
    await db.ping()
    (link,) = db._connections.links[sim.address("n1")]
    sim.line().hold(600)
    call = asyncio.create_task(db.get("k"))
    await asyncio.sleep(0.1)
    call.cancel()
    await sim.until(lambda: link.retired, 1.0)


def test_a_connection_closed_while_idle_is_noticed_before_a_task_writes(server: FakeServer) -> None:
    server.answer = lambda request: {"ok": True, "rev": 1}

    async def work() -> None:
        async with aio_of(server) as db:
            await db.put("k", 1)
            (link,) = db._connections.links[server.address]
            server.hang_up()
            assert link._transport is not None
            assert ready(link._transport.get_extra_info("socket"), False, 5)[0], "it arrived, unseen by the loop"
            assert (await db.put("k", 2)).rev == 1

    asyncio.run(work())


@pytest.mark.slow
@pytest.mark.proof
def test_thousands_of_calls_at_once_all_get_their_answer(alone: Cluster) -> None:
    reads, writes = size(1_000, 10_000), size(200, 1_000)  # more than a client, and a session, send at a time

    async def work() -> None:
        async with aio.connect(alone.addresses, timeout_s=HANG_S) as db:
            items = await asyncio.gather(*(db.get("none") for _ in range(reads)))
            assert items == [None] * reads
            async with db.session():
                values = await asyncio.gather(*(db.incr("many") for _ in range(writes)))
            assert sorted(value.value for value in values) == list(range(1, writes + 1))

    asyncio.run(work())


@simulated()
async def test_an_async_client_receives_a_large_value_over_a_slow_link(sim: Observed) -> None:
    await sim.operate(op="put", key="k", value="x" * 400_000)
    sim.line().bytes_per_s = 100_000
    with sim.takes(4, 4.1):
        assert await sim.connect().get("k", "") == "x" * 400_000
    assert sim.ops == ["get"], "it was asked once"
